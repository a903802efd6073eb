//! How the messages and subscribers of the Amazon SNS API are stored.
//!
//! A message is one record: its value is the text, its key the group ID, and its attributes are headers as
//! for SQS. A subscription [marks](crate::DeploymentSpec::BINDING_MARK) its copies with an [`SnsSubscriber`],
//! for which they are rendered when they are delivered.

use std::fmt;

use serde::Deserialize;
use sha2::{Digest as _, Sha256};

use crate::{
    DeploymentName, DeploymentSpec, ForeignName, Header, Record, Timestamp, TopicName, World,
    named_enum,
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

/// The part of [`DeploymentSpec::BINDING_SNS_SUBSCRIPTION`] that decides when a subscription expires.
#[derive(Deserialize)]
struct Lifetime {
    settings: Confirmation,
}

#[derive(Deserialize)]
struct Confirmation {
    state: String,
    #[serde(rename = "asked_ts")]
    requested_ts: Timestamp,
}

/// The recipient of an SNS message. As text: `sns PROTOCOL raw|envelope ARN`.
#[derive(Debug, Clone, PartialEq, Eq)]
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
        let topic = ForeignName::Topic(subscriber.topic_name()).topic("");
        (topic.as_str() == source).then_some(subscriber)
    }

    /// The ARN of its subscription.
    pub fn arn(&self) -> String {
        format!("{}:{}", self.topic_arn, self.id)
    }

    /// The binding that stores the subscription with this ID, of the topic with this name in the SNS API.
    pub fn binding_name(topic: &str, id: &str) -> DeploymentName {
        ForeignName::Subscription(&[topic.as_bytes(), id.as_bytes()]).deployment("")
    }

    /// Whether a binding with its mark is its subscription. Any client that may deploy on the topics can write
    /// such a binding under another name.
    pub fn has_binding(
        &self,
        name: &DeploymentName,
        source: &TopicName,
        destination: &TopicName,
    ) -> bool {
        *name == Self::binding_name(self.topic_name(), &self.id)
            && *source == ForeignName::Topic(self.topic_name()).topic("")
            && (self.protocol == SnsProtocol::Sqs || self.has_webhook_topic(destination))
    }

    /// The subscriber of an HTTP subscription, if this deployment is its [binding](Self::has_binding).
    pub fn from_http_binding(name: &DeploymentName, settings: &DeploymentSpec) -> Option<Self> {
        let subscriber = Self::parse(settings.config_entry(DeploymentSpec::BINDING_MARK)?)?;
        let ([source], [output]) = (settings.on.as_slice(), settings.out.as_slice()) else {
            return None;
        };
        let is_genuine = settings.world() == World::Binding
            && subscriber.protocol != SnsProtocol::Sqs
            && subscriber.has_binding(name, source, &output.topic);
        is_genuine.then_some(subscriber)
    }

    /// Whether the endpoint of the subscription whose binding has this config has failed to confirm it in time. It
    /// then counts as deleted. False for other bindings.
    pub fn has_expired(config: &[(String, String)], now: Timestamp) -> bool {
        Self::expiry_ts(config).is_some_and(|expiry_ts| expiry_ts <= now)
    }

    /// When that subscription [expires](Self::has_expired). None if it is confirmed, and for other bindings.
    pub fn expiry_ts(config: &[(String, String)]) -> Option<Timestamp> {
        let entry = config.iter().find(|(key, _)| key == DeploymentSpec::BINDING_SNS_SUBSCRIPTION);
        let Lifetime { settings } = serde_json::from_str::<Lifetime>(&entry?.1).ok()?;
        matches!(settings.state.as_str(), "pending" | "deleted")
            .then(|| settings.requested_ts.plus_ms(CONFIRMATION_TIMEOUT_MS))
    }

    /// The topic for the webhook of a new HTTP subscriber. Its name starts with that of the SNS topic, so one
    /// grant covers both. It ends with 128 bits of the ID's SHA-256: the status and the metrics show names, and
    /// the ID itself authorizes an `UnsubscribeURL`.
    pub fn webhook_topic(&self) -> TopicName {
        ForeignName::Subscriber(self.topic_name(), &self.hashed_id()).topic("")
    }

    /// Whether its webhook may read this topic. Earlier subscribers have one that ends with the ID itself.
    pub fn has_webhook_topic(&self, topic: &TopicName) -> bool {
        self.webhook(topic).as_str() == topic.as_str()
    }

    /// Its webhook, which has the name of the [topic that it reads](Self::has_webhook_topic).
    pub fn webhook(&self, topic: &TopicName) -> DeploymentName {
        let name = |id: &str| ForeignName::Subscriber(self.topic_name(), id).deployment("");
        let earlier = name(&self.id);
        if earlier.as_str() == topic.as_str() { earlier } else { name(&self.hashed_id()) }
    }

    fn hashed_id(&self) -> String {
        hex::encode(&Sha256::digest(self.id.as_bytes())[..16])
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
        for name in [hashed, "topic..orders_s1a"] {
            let topic: TopicName = name.parse().unwrap();
            assert!(subscriber.has_webhook_topic(&topic));
            assert_eq!(subscriber.webhook(&topic).as_str(), name);
        }
        assert!(!subscriber.has_webhook_topic(&"topic..orders_s1b".parse().unwrap()));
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
