//! Fan-out subscriptions: bindings that copy each message of a topic to one subscriber, which is a queue or a URL.
//!
//! The SNS gateway creates these subscriptions and renders their messages. This module has only the facts that the
//! planner and the commit path evaluate. Their stored texts use the vocabulary of SNS, such as the ARN (Amazon Resource
//! Name) that identifies a topic or a subscription.
//!
//! A message is one record. The binding adds the *subscriber header*, [`Header::SUBSCRIBER`], to each copy. The header
//! names the binding's source topic and the subscriber. Clients cannot set it, so it proves which topic a copy came from.
//!
//! The binding of an HTTP subscriber copies to a dedicated topic, which a webhook reads. It copies nothing until the
//! endpoint has confirmed the subscription.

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
/// The prefix of the subscriber header of a dead letter whose value was edited. No topic name starts with it.
const EDITED_PREFIX: &str = "edited:";

named_enum! {
    /// How a fan-out subscriber receives messages.
    SubscriberProtocol as "protocol" {
        /// The subscriber receives messages from a queue.
        Queue = "sqs",
        /// The subscriber receives messages as HTTP requests.
        Http = "http",
        /// The subscriber receives messages as HTTPS requests.
        Https = "https",
    }
}

impl SubscriberProtocol {
    /// The header whose value replaces that of the record for subscribers with this protocol.
    pub fn message_header(self) -> String {
        format!("sqs-sns-message-for-{self}")
    }
}

named_enum! {
    /// Whether a message for a subscriber was published, or concerns the subscription itself.
    SubscriberMessageType as "message type" {
        /// A published message.
        Notification = "Notification",
        /// A request to an HTTP endpoint to confirm its subscription.
        SubscriptionConfirmation = "SubscriptionConfirmation",
        /// A notice to an HTTP endpoint that its subscription was deactivated.
        UnsubscribeConfirmation = "UnsubscribeConfirmation",
    }
}

impl SubscriberMessageType {
    /// The header with the type of a confirmation. A published message has no such header.
    pub const HEADER: &str = "sqs-sns-type";

    /// Returns the type of the message that `record` stores.
    ///
    /// A binding's copy of a published record is never a confirmation, whatever headers its producer has set.
    pub fn from_record(record: &Record) -> Self {
        if record.control(Header::SUBSCRIBER).is_some() {
            return Self::Notification;
        }
        let name = record.control(Self::HEADER).and_then(|name| str::from_utf8(name).ok());
        name.and_then(|name| name.parse().ok()).unwrap_or(Self::Notification)
    }
}

/// The fan-out subscription that a binding implements.
///
/// The binding makes its own copy of a record even if others lead to the same topic, and adds
/// [`Header::SUBSCRIBER`] to that copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct FanOutSubscription {
    /// The recipient of the copies.
    pub subscriber: FanOutSubscriber,
    /// The queue that reads each of the binding's outputs: the subscribed queue, and then any
    /// dead-letter queue. A record goes to the first that exists and accepts it, or to the second
    /// if evaluating the conditions needs too much work. It is empty for an HTTP subscriber.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub queues: Vec<DeploymentName>,
    /// The topic of an HTTP subscriber's dead-letter queue.
    #[serde(default, skip_serializing_if = "crate::is_default")]
    pub dead_letters: Option<TopicName>,
    /// The subscriber's address, and whether it has confirmed the subscription.
    pub endpoint: SubscriberEndpoint,
}

crate::strict_fields!(FanOutSubscription);

impl FanOutSubscription {
    /// A confirmed subscription of these queues, or of a URL if there are none.
    pub fn new(subscriber: FanOutSubscriber, address: String, queues: Vec<DeploymentName>) -> Self {
        let endpoint = SubscriberEndpoint {
            address,
            is_authenticated: !queues.is_empty(),
            ..SubscriberEndpoint::default()
        };
        Self { subscriber, queues, dead_letters: None, endpoint }
    }

    /// Returns whether the binding with this `name` and these `settings` is consistent with this
    /// subscription: its name and source are those that the subscriber's ARN determines, and it has
    /// one output for each queue, or else the topic of the subscriber's webhook.
    pub fn fits(&self, name: &DeploymentName, settings: &DeploymentSpec) -> bool {
        let Self { subscriber, queues, .. } = self;
        let has_outputs = match subscriber.protocol {
            SubscriberProtocol::Queue => {
                queues.len() <= 2 && settings.outputs().count() == queues.len()
            }
            _ => queues.is_empty() && settings.outputs().eq([&subscriber.webhook_topic()]),
        };
        has_outputs && *name == subscriber.binding() && settings.on == [subscriber.topic()]
    }
}

named_enum! {
    /// Whether an endpoint has agreed to get messages.
    #[derive(Default)]
    SubscriptionState {
        /// The endpoint has agreed. Only in this state does the binding copy records.
        #[default]
        Confirmed = "confirmed",
        /// The endpoint was sent a confirmation request, and has not confirmed yet.
        Pending = "pending",
        /// The endpoint has unsubscribed through the link in a message, and can undo that.
        Deleted = "deleted",
    }
}

/// The endpoint of a subscription, and its consent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, remote = "Self", deny_unknown_fields)]
pub struct SubscriberEndpoint {
    /// The ARN of the subscribed queue, or the subscribed URL. The password is masked if there are `credentials`.
    pub address: String,
    /// The encrypted `authorization` header, if the subscribed URL has a password.
    pub credentials: Option<SecretHeader>,
    /// Whether the endpoint has agreed to get messages.
    pub state: SubscriptionState,
    /// The secret part of the token that confirms the subscription.
    pub secret: String,
    /// When the endpoint was last sent a confirmation request; `None` for a queue.
    pub confirmation_requested_ts: Option<Timestamp>,
    /// Whether only a signed request can unsubscribe the endpoint.
    pub is_authenticated: bool,
    /// The URL of the gateway's API, for the confirmation and unsubscribe links in messages.
    pub api_url: String,
    /// Whether the URL may resolve to a private, loopback or link-local address.
    pub allow_private: bool,
}

crate::strict_fields!(SubscriberEndpoint);

impl SubscriberEndpoint {
    /// Whether the endpoint has failed to confirm its subscription in time, which then counts as deleted.
    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.expires_at().is_some_and(|at| at <= now)
    }

    /// Returns when the subscription [expires](Self::has_expired) unless it is confirmed, or `None`
    /// if it awaits no confirmation.
    pub fn expires_at(&self) -> Option<Timestamp> {
        let since = self.confirmation_requested_ts?;
        (self.state != SubscriptionState::Confirmed).then(|| since.plus_ms(CONFIRMATION_TIMEOUT_MS))
    }
}

/// The settings of the webhook that sends messages to an HTTP subscriber.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubscriberWebhook {
    /// The recipient of the messages.
    pub subscriber: FanOutSubscriber,
    /// The URL of the gateway's API, for the confirmation and unsubscribe links in messages.
    pub api_url: String,
}

impl SubscriberWebhook {
    /// The name of the webhook format that renders the messages for HTTP subscribers.
    pub const FORMAT: &str = "subscriber";
}

/// The recipient of a fan-out subscription. Its stored text is `sns PROTOCOL raw|envelope ARN`.
#[derive(Debug, Clone, PartialEq, Eq, SerializeDisplay, Deserialize)]
#[serde(try_from = "String")]
pub struct FanOutSubscriber {
    /// How the subscriber receives messages.
    pub protocol: SubscriberProtocol,
    /// Whether the subscriber gets the text of a message without the JSON envelope.
    pub is_raw: bool,
    /// The ARN of the topic, whose last part is its name.
    pub topic_arn: String,
    /// The last part of the subscription's ARN.
    pub id: String,
}

impl FanOutSubscriber {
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

    /// Returns the subscriber that a record was copied for. `None` unless the copy came from that subscriber's own
    /// topic, so that a client without rights on a topic cannot forge its messages.
    pub fn from_record(record: &Record) -> Option<Self> {
        Self::from_header(subscriber_header(record)?)
    }

    /// Returns the subscriber that a record was copied for before it was
    /// [edited](crate::DeadLetter::edited). The edited value did not come from the topic, so it
    /// must not be signed as one of its messages.
    pub fn from_edited(record: &Record) -> Option<Self> {
        Self::from_header(subscriber_header(record)?.strip_prefix(EDITED_PREFIX)?)
    }

    /// Parses the value of a subscriber header. `None` unless its source topic is the subscriber's own topic.
    fn from_header(value: &str) -> Option<Self> {
        let (source, text) = value.split_once(' ')?;
        let subscriber = Self::parse(text)?;
        (subscriber.topic().as_str() == source).then_some(subscriber)
    }

    /// The ARN of the subscriber's subscription.
    pub fn arn(&self) -> String {
        format!("{}:{}", self.topic_arn, self.id)
    }

    /// Returns the name of the binding that stores the subscription `id` of the SNS topic named
    /// `topic`.
    pub fn binding_name(topic: &str, id: &str) -> DeploymentName {
        ForeignName::Subscription(&[topic.as_bytes(), id.as_bytes()]).deployment("")
    }

    /// The name of the binding that stores the subscriber's subscription.
    pub fn binding(&self) -> DeploymentName {
        Self::binding_name(self.topic_name(), &self.id)
    }

    /// Returns the topic that the webhook of an HTTP subscriber reads. Its name starts with the
    /// name of the SNS topic, so one grant covers both. It ends with 128 bits of the ID's SHA-256
    /// instead of the ID: the status and the metrics show names, and the ID itself authorizes an
    /// `UnsubscribeURL`.
    pub fn webhook_topic(&self) -> TopicName {
        ForeignName::Subscriber(self.topic_name(), &self.hashed_id()).topic("")
    }

    /// The name of the webhook of an HTTP subscriber, which is also that of the [topic that it reads](Self::webhook_topic).
    pub fn webhook(&self) -> DeploymentName {
        ForeignName::Subscriber(self.topic_name(), &self.hashed_id()).deployment("")
    }

    fn hashed_id(&self) -> String {
        hex::encode(&Sha256::digest(self.id.as_bytes())[..16])
    }

    /// The Logmill topic that the subscriber is subscribed to.
    pub fn topic(&self) -> TopicName {
        ForeignName::Topic(self.topic_name()).topic("")
    }

    /// The name by which the gateway's clients know the subscribed topic: the last part of its ARN.
    pub fn topic_name(&self) -> &str {
        self.topic_arn.rsplit(':').next().unwrap_or_default()
    }
}

/// The value of a record's subscriber header, if it has one that is UTF-8.
fn subscriber_header(record: &Record) -> Option<&str> {
    std::str::from_utf8(record.control(Header::SUBSCRIBER)?).ok()
}

/// Updates the headers of a record whose value was replaced, so that they no longer prove where the
/// value came from.
///
/// A valid subscriber header gets [`EDITED_PREFIX`], and an invalid one is removed. The headers
/// with a separate message for SQS, HTTP or HTTPS subscribers are removed too, because these
/// subscribers would get them instead of the new value.
pub(crate) fn revoke_origin(record: &mut Record) {
    let mut edited_header = None;
    if let Some(value) = subscriber_header(record) {
        let original = value.strip_prefix(EDITED_PREFIX).unwrap_or(value);
        if FanOutSubscriber::from_header(original).is_some() {
            edited_header =
                Some(Header::new(Header::SUBSCRIBER, format!("{EDITED_PREFIX}{original}")));
        }
    }

    let protocols =
        [SubscriberProtocol::Queue, SubscriberProtocol::Http, SubscriberProtocol::Https];
    let message_headers = protocols.map(SubscriberProtocol::message_header);
    record.headers.retain(|header| {
        !header.is_control(Header::SUBSCRIBER)
            && !message_headers.iter().any(|name| header.is_control(name))
    });
    record.headers.extend(edited_header);
}

impl TryFrom<String> for FanOutSubscriber {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        Self::parse(&text).ok_or("expected sns PROTOCOL raw|envelope ARN")
    }
}

impl fmt::Display for FanOutSubscriber {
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
        let subscriber = FanOutSubscriber::parse(STORED).unwrap();
        assert_eq!((subscriber.protocol, subscriber.is_raw), (SubscriberProtocol::Https, true));
        assert_eq!(subscriber.to_string(), STORED);
        let hashed = "topic..orders_sa73fcf339640929207281fb8e0388848";
        assert_eq!(subscriber.webhook_topic().as_str(), hashed);
        assert_eq!(subscriber.webhook().as_str(), hashed);
        for (good, bad) in
            [("https", "sms"), ("raw", "xml"), ("orders", "a:b"), ("orders", ""), ("1a", "\n")]
        {
            assert_eq!(FanOutSubscriber::parse(&STORED.replace(good, bad)), None, "{bad:?}");
        }
    }

    #[test]
    fn a_subscriber_header_counts_only_for_its_own_topic_and_only_from_the_broker() {
        let read = |header| {
            FanOutSubscriber::from_record(&Record { headers: vec![header], ..Record::default() })
        };
        assert!(read(Header::new(Header::SUBSCRIBER, format!("topic..orders {STORED}"))).is_some());
        assert!(read(Header::new(Header::SUBSCRIBER, format!("topic..mine {STORED}"))).is_none());
        assert!(
            read(Header::data(Header::SUBSCRIBER, format!("topic..orders {STORED}"))).is_none()
        );
        assert!(Header::new(Header::SUBSCRIBER, "x").check_produced().is_err());
    }

    #[test]
    fn an_edited_dead_letter_loses_an_invalid_subscriber_header() {
        let record =
            Record { headers: vec![Header::new(Header::SUBSCRIBER, "x")], ..Record::default() };
        let edited = DeadLetter::edited(&record, "forged".into(), Offset::ZERO, Timestamp::ZERO);
        assert_eq!(edited.control(Header::SUBSCRIBER), None);
    }

    #[test]
    fn an_edited_dead_letter_keeps_its_subscriber_but_not_the_proof_of_its_topic() {
        let headers = vec![Header::new(Header::SUBSCRIBER, format!("topic..orders {STORED}"))];
        let mut record = Record { headers, ..Record::default() };
        assert_eq!(FanOutSubscriber::from_edited(&record), None);
        for _ in 0..2 {
            record = DeadLetter::edited(&record, "new".into(), Offset::ZERO, Timestamp::ZERO);
            assert_eq!(
                subscriber_header(&record).unwrap(),
                format!("edited:topic..orders {STORED}")
            );
            assert_eq!(FanOutSubscriber::from_record(&record), None);
            assert_eq!(FanOutSubscriber::from_edited(&record), FanOutSubscriber::parse(STORED));
        }
    }
}
