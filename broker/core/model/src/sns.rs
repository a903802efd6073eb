//! How the messages and subscribers of the Amazon SNS API are stored.
//!
//! A message is one record: its value is the text, its key the group ID, and its attributes are headers as
//! for SQS. A subscription [marks](SnsSubscription) its copies with an [`SnsSubscriber`],
//! for which they are rendered when they are delivered.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_with::SerializeDisplay;
use sha2::{Digest as _, Sha256};

use crate::{
    DeploymentName, DeploymentSpec, ForeignName, Header, Record, SecretHeader, Timestamp,
    TopicName, named_enum,
};

/// How long an endpoint has to confirm a subscription: two days, as in AWS.
const CONFIRMATION_TIMEOUT_MS: u64 = 48 * 3_600_000;
/// Precedes the mark of an edited record. No topic's name starts with it.
const EDITED_MARK: &str = "edited:";

/// The names of the headers with the metadata of an SNS message. All are optional.
pub mod sns_header {
    /// The ID that all subscribers see.
    pub const MESSAGE_ID: &str = "sqs-sns-message-id";
    /// The subject.
    pub const SUBJECT: &str = "sqs-sns-subject";
    /// The sequence number in a FIFO topic.
    pub const SEQUENCE: &str = "sqs-sns-sequence";
    /// `2` for SHA-256; otherwise the signature uses SHA-1.
    pub const SIGNATURE_VERSION: &str = "sqs-sns-signature-version";
    /// The [type](super::SnsMessageType) of a confirmation, which is a record for one HTTP subscriber.
    pub const TYPE: &str = "sqs-sns-type";
    /// The token of a confirmation.
    pub const TOKEN: &str = "sqs-sns-token";
}

named_enum! {
    /// How an SNS subscriber receives messages.
    SnsProtocol as "protocol" {
        /// From a queue.
        Sqs = "sqs",
        /// As HTTP requests.
        Http = "http",
        /// As HTTPS requests.
        Https = "https",
    }
}

impl SnsProtocol {
    /// The header whose value replaces that of the record for subscribers with this protocol.
    pub fn message_header(self) -> String {
        format!("sqs-sns-message-for-{self}")
    }
}

named_enum! {
    /// The `Type` of an SNS message.
    SnsMessageType as "message type" {
        /// A published message.
        Notification = "Notification",
        /// A request to an HTTP endpoint to confirm its subscription.
        SubscriptionConfirmation = "SubscriptionConfirmation",
        /// A notice to an HTTP endpoint that its subscription was deactivated.
        UnsubscribeConfirmation = "UnsubscribeConfirmation",
    }
}

/// The SNS subscription that a binding implements.
///
/// The binding makes its own copy of a record even if others lead to the same topic, and puts its source and its
/// subscriber in the header [`MARK`](Header::MARK). No client can set that header, so it proves where a copy comes from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnsSubscription {
    /// Its recipient.
    pub subscriber: SnsSubscriber,
    /// The queue of each output: the subscribed one, and then any dead-letter queue. A record goes to the first that
    /// exists and accepts it, or to the second if the conditions need too much work. Empty for an HTTP subscriber.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub queues: Vec<DeploymentName>,
    /// The topic of an HTTP subscriber's dead-letter queue.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub dead_letters: Option<TopicName>,
    /// Its endpoint.
    pub endpoint: SnsEndpoint,
}

impl SnsSubscription {
    /// A confirmed subscription of these queues, or of a URL if there are none.
    pub fn new(subscriber: SnsSubscriber, address: String, queues: Vec<DeploymentName>) -> Self {
        let endpoint =
            SnsEndpoint { address, is_authenticated: !queues.is_empty(), ..SnsEndpoint::default() };
        Self { subscriber, queues, dead_letters: None, endpoint }
    }

    /// Whether a binding has the name and the topics that derive from its subscriber.
    pub fn fits(&self, name: &DeploymentName, settings: &DeploymentSpec) -> bool {
        let Self { subscriber, queues, .. } = self;
        let has_outputs = match subscriber.protocol {
            SnsProtocol::Sqs => queues.len() <= 2 && settings.outputs().count() == queues.len(),
            _ => queues.is_empty() && settings.outputs().eq([&subscriber.webhook_topic()]),
        };
        has_outputs && *name == subscriber.binding() && settings.on == [subscriber.topic()]
    }
}

named_enum! {
    /// Whether an endpoint has agreed to get messages.
    #[derive(Default)]
    SubscriptionState {
        /// It has. Only then does its binding copy records.
        #[default]
        Confirmed = "confirmed",
        /// It was asked.
        Pending = "pending",
        /// It has unsubscribed through the link in a message, and can undo that.
        Deleted = "deleted",
    }
}

/// The endpoint of a subscription, and its consent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SnsEndpoint {
    /// Its queue's ARN or its URL. The password is masked if there are `credentials`.
    pub address: String,
    /// The encrypted `authorization` header of a URL with a password.
    pub credentials: Option<SecretHeader>,
    /// Whether it gets messages.
    pub state: SubscriptionState,
    /// The secret part of the token that confirms it.
    pub secret: String,
    /// When it was last asked for a confirmation.
    pub confirmation_requested_ts: Option<Timestamp>,
    /// Whether only a signed request can unsubscribe it.
    pub is_authenticated: bool,
    /// The URL of the SNS API, for the links in its messages.
    pub api_url: String,
    /// Whether it may have a private address.
    pub allow_private: bool,
}

impl SnsEndpoint {
    /// Whether it has failed to confirm its subscription in time, which then counts as deleted.
    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.expires_at().is_some_and(|at| at <= now)
    }

    /// When it [expires](Self::has_expired); `None` unless it awaits a confirmation.
    pub fn expires_at(&self) -> Option<Timestamp> {
        let since = self.confirmation_requested_ts?;
        (self.state != SubscriptionState::Confirmed).then(|| since.plus_ms(CONFIRMATION_TIMEOUT_MS))
    }
}

/// The settings of a webhook that sends SNS messages.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnsWebhook {
    /// Their recipient.
    pub subscriber: SnsSubscriber,
    /// The URL of the SNS API, for their links.
    pub api_url: String,
}

/// The recipient of an SNS message. As text: `sns PROTOCOL raw|envelope ARN`.
#[derive(Debug, Clone, PartialEq, Eq, SerializeDisplay, Deserialize)]
#[serde(try_from = "String")]
pub struct SnsSubscriber {
    /// How it receives messages.
    pub protocol: SnsProtocol,
    /// Whether it gets the text of a message without the JSON envelope.
    pub is_raw: bool,
    /// The ARN of the topic, whose last part is its name.
    pub topic_arn: String,
    /// The last part of the subscription's ARN.
    pub id: String,
}

impl SnsSubscriber {
    /// Parses the text form, which has only printable ASCII characters.
    pub fn parse(text: &str) -> Option<Self> {
        let ["sns", protocol, format @ ("raw" | "envelope"), arn] =
            text.split(' ').collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let (topic_arn, id) = arn.rsplit_once(':')?;
        let subscriber = Self {
            protocol: protocol.parse().ok()?,
            is_raw: format == "raw",
            topic_arn: topic_arn.to_owned(),
            id: id.to_owned(),
        };
        let is_part =
            |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_graphic());
        (arn.split(':').count() == 7 && arn.split(':').all(is_part)).then_some(subscriber)
    }

    /// The subscriber that a record was copied for. None unless the copy is from the topic that its mark
    /// names, so that a client without rights on a topic cannot forge its messages.
    pub fn from_record(record: &Record) -> Option<Self> {
        Self::from_mark(mark_text(record)?)
    }

    /// The subscriber that a record was copied for before it was [edited](crate::DeadLetter::edited). Its value
    /// is not from the topic, so it must not be signed for that.
    pub fn from_edited(record: &Record) -> Option<Self> {
        Self::from_mark(mark_text(record)?.strip_prefix(EDITED_MARK)?)
    }

    fn from_mark(mark: &str) -> Option<Self> {
        let (source, text) = mark.split_once(' ')?;
        let subscriber = Self::parse(text)?;
        (subscriber.topic().as_str() == source).then_some(subscriber)
    }

    /// The ARN of its subscription.
    pub fn arn(&self) -> String {
        format!("{}:{}", self.topic_arn, self.id)
    }

    /// The binding that stores the subscription with this ID, of the topic with this name in the SNS API.
    pub fn binding_name(topic: &str, id: &str) -> DeploymentName {
        ForeignName::Subscription(&[topic.as_bytes(), id.as_bytes()]).deployment("")
    }

    /// The binding that stores its subscription.
    pub fn binding(&self) -> DeploymentName {
        Self::binding_name(self.topic_name(), &self.id)
    }

    /// The topic for the webhook of an HTTP subscriber. Its name starts with that of the SNS topic, so one
    /// grant covers both. It ends with 128 bits of the ID's SHA-256: the status and the metrics show names, and
    /// the ID itself authorizes an `UnsubscribeURL`.
    pub fn webhook_topic(&self) -> TopicName {
        ForeignName::Subscriber(self.topic_name(), &self.hashed_id()).topic("")
    }

    /// Its webhook, which has the name of the [topic that it reads](Self::webhook_topic).
    pub fn webhook(&self) -> DeploymentName {
        ForeignName::Subscriber(self.topic_name(), &self.hashed_id()).deployment("")
    }

    fn hashed_id(&self) -> String {
        hex::encode(&Sha256::digest(self.id.as_bytes())[..16])
    }

    /// Its topic.
    pub fn topic(&self) -> TopicName {
        ForeignName::Topic(self.topic_name()).topic("")
    }

    /// The name of its topic in the SNS API.
    pub fn topic_name(&self) -> &str {
        self.topic_arn.rsplit(':').next().unwrap_or_default()
    }
}

fn mark_text(record: &Record) -> Option<&str> {
    std::str::from_utf8(record.control(Header::MARK)?).ok()
}

/// Updates the headers of a record whose value was replaced. A mark attests that the value comes from a certain
/// topic, so only its subscriber remains. The messages for single protocols would hide the new value.
pub(crate) fn mark_edited(record: &mut Record) {
    let original = mark_text(record).map(|mark| mark.strip_prefix(EDITED_MARK).unwrap_or(mark));
    let mark = original
        .filter(|mark| SnsSubscriber::from_mark(mark).is_some())
        .map(|mark| Header::new(Header::MARK, format!("{EDITED_MARK}{mark}")));
    let messages =
        [SnsProtocol::Sqs, SnsProtocol::Http, SnsProtocol::Https].map(SnsProtocol::message_header);
    record.headers.retain(|header| {
        !header.is_control(Header::MARK) && !messages.iter().any(|name| header.is_control(name))
    });
    record.headers.extend(mark);
}

impl TryFrom<String> for SnsSubscriber {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text).ok_or("expected sns PROTOCOL raw|envelope ARN")
    }
}

impl fmt::Display for SnsSubscriber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let format = if self.is_raw { "raw" } else { "envelope" };
        write!(f, "sns {} {format} {}", self.protocol, self.arn())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{DeadLetter, Offset};

    const STORED: &str = "sns https raw arn:aws:sns:eu-west-1:000000000000:orders:1a";

    #[test]
    fn a_subscriber_has_a_stable_text_and_stable_names() {
        let subscriber = SnsSubscriber::parse(STORED).unwrap();
        assert_eq!((subscriber.protocol, subscriber.is_raw), (SnsProtocol::Https, true));
        assert_eq!(subscriber.to_string(), STORED);
        let hashed = "topic..orders_sa73fcf339640929207281fb8e0388848";
        assert_eq!(subscriber.webhook_topic().as_str(), hashed);
        assert_eq!(subscriber.webhook().as_str(), hashed);
        for (good, bad) in
            [("https", "sms"), ("raw", "xml"), ("orders", "a:b"), ("orders", ""), ("1a", "\n")]
        {
            assert_eq!(SnsSubscriber::parse(&STORED.replace(good, bad)), None, "{bad:?}");
        }
    }

    #[test]
    fn a_mark_counts_only_for_its_own_topic_and_only_from_the_broker() {
        let read = |header| {
            SnsSubscriber::from_record(&Record { headers: vec![header], ..Record::default() })
        };
        assert!(read(Header::new(Header::MARK, format!("topic..orders {STORED}"))).is_some());
        assert!(read(Header::new(Header::MARK, format!("topic..mine {STORED}"))).is_none());
        assert!(read(Header::data(Header::MARK, format!("topic..orders {STORED}"))).is_none());
        assert!(Header::new(Header::MARK, "x").check_produced().is_err());
    }

    #[test]
    fn an_edited_dead_letter_loses_its_mark() {
        let record = Record { headers: vec![Header::new(Header::MARK, "x")], ..Record::default() };
        let edited = DeadLetter::edited(&record, "forged".into(), Offset::ZERO, Timestamp::ZERO);
        assert_eq!(edited.control(Header::MARK), None);
    }

    #[test]
    fn an_edited_dead_letter_keeps_its_subscriber_but_not_the_proof_of_its_topic() {
        let headers = vec![Header::new(Header::MARK, format!("topic..orders {STORED}"))];
        let mut record = Record { headers, ..Record::default() };
        assert_eq!(SnsSubscriber::from_edited(&record), None);
        for _ in 0..2 {
            record = DeadLetter::edited(&record, "new".into(), Offset::ZERO, Timestamp::ZERO);
            assert_eq!(mark_text(&record).unwrap(), format!("edited:topic..orders {STORED}"));
            assert_eq!(SnsSubscriber::from_record(&record), None);
            assert_eq!(SnsSubscriber::from_edited(&record), SnsSubscriber::parse(STORED));
        }
    }
}
