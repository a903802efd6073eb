//! Renders records as the
//! [messages of Amazon SNS](https://docs.aws.amazon.com/sns/latest/dg/sns-message-and-json-formats.html), for
//! queues and webhooks. The log has each message only in its plain form.

mod signer;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use logmill_model::{Header, Record, SnsMessageType, SnsSubscriber, as_uuid, sns_header};
use logmill_state::secrets_key::Secrets;
use quick_cache::sync::Cache;
use serde::Serialize;
use sha2::{Digest as _, Sha256};

use crate::limits::SNS_SIGNATURES_MAX;
use crate::{Error, StateError};
pub use signer::SigningCertificate;
use signer::{KeyError, Signer};

/// Renders and signs SNS messages. Without a secrets key, they have no signature. Clones share the key.
#[derive(Clone)]
pub struct Notifications {
    secrets: Secrets,
    signer: Arc<OnceLock<DerivedSigner>>,
    /// Recent signatures in base64, which all subscribers of a message share: the signed text does not name them.
    signatures: Arc<Cache<SignedText, Option<String>>>,
}

/// Whether a signature uses SHA-256, and the SHA-256 of its text.
type SignedText = (bool, [u8; 32]);

/// None without a secrets key.
type DerivedSigner = Result<Option<Signer>, Arc<KeyError>>;

/// A message as its subscriber gets it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notification {
    /// Whether it is a published message or a confirmation.
    pub kind: SnsMessageType,
    /// The message ID, a UUID.
    pub id: String,
    /// Whether the body is the message itself, and not a JSON envelope.
    pub is_raw: bool,
    /// The body.
    pub body: Bytes,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Envelope {
    #[serde(rename = "Type")]
    kind: SnsMessageType,
    message_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    sequence_number: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    token: Option<String>,
    topic_arn: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    subject: Option<String>,
    message: String,
    #[serde(rename = "SubscribeURL", skip_serializing_if = "Option::is_none")]
    subscribe_url: Option<String>,
    timestamp: String,
    #[serde(flatten)]
    signature: Option<Signature>,
    #[serde(rename = "UnsubscribeURL", skip_serializing_if = "Option::is_none")]
    unsubscribe_url: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    message_attributes: BTreeMap<String, Attribute>,
}

#[derive(Serialize)]
struct Signature {
    #[serde(rename = "SignatureVersion")]
    version: &'static str,
    #[serde(rename = "Signature")]
    base64: String,
    #[serde(rename = "SigningCertURL")]
    certificate_url: String,
}

#[derive(Serialize)]
struct Attribute {
    #[serde(rename = "Type")]
    data_type: String,
    #[serde(rename = "Value")]
    value: String,
}

impl Notifications {
    pub fn new(secrets: Secrets) -> Self {
        let signatures = Arc::new(Cache::new(SNS_SIGNATURES_MAX));
        Self { secrets, signer: Arc::default(), signatures }
    }

    /// The certificate that verifies signatures; None without a secrets key. The first use of the key
    /// generates it, which takes about a second.
    ///
    /// # Errors
    /// [`StateError::Io`] if the key cannot be generated.
    pub async fn certificate(&self) -> Result<Option<SigningCertificate>, Error> {
        self.with_signer(|signer| Ok(signer.map(|signer| signer.certificate.clone()))).await
    }

    /// Renders a record for a subscriber. `url` is that of the SNS API, without a final slash. `identity`
    /// distinguishes the record from all others, and yields the ID of one that was not published through SNS.
    ///
    /// # Errors
    /// [`StateError::Io`] if the message cannot be signed.
    pub async fn render(
        &self,
        subscriber: &SnsSubscriber,
        record: &Record,
        url: &str,
        identity: &str,
    ) -> Result<Notification, Error> {
        self.render_as(subscriber, record, url, identity, true).await
    }

    async fn render_as(
        &self,
        subscriber: &SnsSubscriber,
        record: &Record,
        url: &str,
        identity: &str,
        may_sign: bool,
    ) -> Result<Notification, Error> {
        let kind = message_type(record);
        let id = message_id(record, identity);
        if subscriber.is_raw && kind == SnsMessageType::Notification {
            return Ok(Notification { kind, id, is_raw: true, body: message(subscriber, record) });
        }
        let mut envelope = Envelope::new(subscriber, record, url, id.clone());
        let is_sha256 = text(record, sns_header::SIGNATURE_VERSION).as_deref() == Some("2");
        // AWS does not sign the messages of FIFO topics.
        if may_sign && envelope.sequence_number.is_none() {
            envelope.signature = self.sign(envelope.signed_text(), is_sha256, url).await?;
        }
        let body = serde_json::to_vec(&envelope).expect("it consists of strings");
        Ok(Notification { kind, id, is_raw: false, body: body.into() })
    }

    /// Renders a record for the subscriber in its mark; None if it has no such mark. An edited record gets no
    /// signature, because its editor may have no right on the topic.
    ///
    /// # Errors
    /// As [`render`](Self::render).
    pub async fn render_marked(
        &self,
        record: &Record,
        url: &str,
        identity: &str,
    ) -> Result<Option<Notification>, Error> {
        let (subscriber, may_sign) = if let Some(subscriber) = SnsSubscriber::from_record(record) {
            (subscriber, true)
        } else if let Some(subscriber) = SnsSubscriber::from_edited(record) {
            (subscriber, false)
        } else {
            return Ok(None);
        };
        self.render_as(&subscriber, record, url, identity, may_sign).await.map(Some)
    }

    /// Signs a text, or waits for the subscriber that has asked first. None without a secrets key.
    async fn sign(
        &self,
        text: String,
        is_sha256: bool,
        url: &str,
    ) -> Result<Option<Signature>, Error> {
        let key = (is_sha256, Sha256::digest(&text).into());
        let sign = self.with_signer(move |signer| {
            let signature = signer.map(|signer| signer.sign(text.as_bytes(), is_sha256));
            Ok(signature.transpose()?.map(|bytes| BASE64_STANDARD.encode(bytes)))
        });
        let base64 = self.signatures.get_or_insert_async(&key, sign).await?;
        let signer = self.signer.get().and_then(|derived| derived.as_ref().ok()?.as_ref());
        Ok(base64.zip(signer).map(|(base64, signer)| Signature {
            version: if is_sha256 { "2" } else { "1" },
            base64,
            certificate_url: format!("{url}/{}", signer.certificate.file_name),
        }))
    }

    /// Runs on a blocking thread, since a signature takes milliseconds.
    async fn with_signer<T: Send + 'static>(
        &self,
        work: impl FnOnce(Option<&Signer>) -> Result<T, KeyError> + Send + 'static,
    ) -> Result<T, Error> {
        let Self { secrets, signer, .. } = self.clone();
        let task = tokio::task::spawn_blocking(move || {
            let derive = || secrets.0.as_deref().map(Signer::derive).transpose().map_err(Arc::new);
            match signer.get_or_init(derive) {
                Ok(signer) => work(signer.as_ref()).map_err(Arc::new),
                Err(error) => Err(Arc::clone(error)),
            }
        });
        task.await.map_err(|_| StateError::Panicked("signing an SNS message panicked"))?.map_err(
            |error| {
                let what = "failed to sign an SNS message".to_owned();
                Error::State(StateError::Io { what, source: std::io::Error::other(error) })
            },
        )
    }
}

impl Envelope {
    fn new(subscriber: &SnsSubscriber, record: &Record, url: &str, message_id: String) -> Self {
        let kind = message_type(record);
        let topic_arn = subscriber.topic_arn.clone();
        let token =
            text(record, sns_header::TOKEN).filter(|_| kind != SnsMessageType::Notification);
        let attributes = record.message_attributes().into_iter().map(|(name, attribute)| {
            let value = match attribute.is_binary() {
                true => BASE64_STANDARD.encode(&attribute.value),
                false => String::from_utf8_lossy(&attribute.value).into_owned(),
            };
            (name, Attribute { data_type: attribute.data_type, value })
        });
        let message = String::from_utf8(message(subscriber, record).to_vec());
        let time = record.create_ts.to_rfc3339();
        Self {
            kind,
            message_id,
            sequence_number: text(record, sns_header::SEQUENCE),
            subject: text(record, sns_header::SUBJECT),
            message: message.unwrap_or_else(|error| BASE64_STANDARD.encode(error.as_bytes())),
            subscribe_url: token.as_ref().map(|token| {
                format!("{url}/?Action=ConfirmSubscription&TopicArn={topic_arn}&Token={token}")
            }),
            // Receivers parse a fixed format.
            timestamp: if time.contains('.') { time } else { time.replace('Z', ".000Z") },
            signature: None,
            unsubscribe_url: (kind == SnsMessageType::Notification)
                .then(|| format!("{url}/?Action=Unsubscribe&SubscriptionArn={}", subscriber.arn())),
            message_attributes: attributes.collect(),
            token,
            topic_arn,
        }
    }

    /// The text that AWS signs: a line for the name and for the value of these fields.
    fn signed_text(&self) -> String {
        let fields = [
            ("Message", Some(self.message.as_str())),
            ("MessageId", Some(self.message_id.as_str())),
            ("Subject", self.subject.as_deref()),
            ("SubscribeURL", self.subscribe_url.as_deref()),
            ("Timestamp", Some(self.timestamp.as_str())),
            ("Token", self.token.as_deref()),
            ("TopicArn", Some(self.topic_arn.as_str())),
            ("Type", Some(self.kind.as_str())),
        ];
        fields
            .into_iter()
            .filter_map(|(name, value)| Some(format!("{name}\n{}\n", value?)))
            .collect()
    }
}

fn text(record: &Record, header: &str) -> Option<String> {
    record.control(header).map(|value| String::from_utf8_lossy(value).into_owned())
}

/// A copy of a published record has a mark, and is never a confirmation, whatever headers its producer has set.
pub fn message_type(record: &Record) -> SnsMessageType {
    let name = text(record, sns_header::TYPE).filter(|_| record.control(Header::MARK).is_none());
    name.and_then(|name| name.parse().ok()).unwrap_or(SnsMessageType::Notification)
}

fn message_id(record: &Record, identity: &str) -> String {
    let is_uuid = |id: &String| {
        id.len() == 36 && id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
    };
    let published = text(record, sns_header::MESSAGE_ID).filter(is_uuid);
    published.unwrap_or_else(|| as_uuid(&Sha256::digest(identity)))
}

fn message(subscriber: &SnsSubscriber, record: &Record) -> Bytes {
    let own = record.control(&subscriber.protocol.message_header());
    own.or(record.value.as_ref()).cloned().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use logmill_model::{DeadLetter, Offset, SnsProtocol, Timestamp};
    use logmill_state::secrets_key::SecretsKey;
    use serde_json::{Value, json};

    use super::*;

    const TOPIC: &str = "arn:aws:sns:us-east-1:000000000000:t";

    async fn render(format: &str, headers: Vec<Header>) -> Notification {
        let subscriber = SnsSubscriber::parse(&format!("sns http {format} {TOPIC}:1")).unwrap();
        let value = Some(Bytes::from("text"));
        let record = Record { key: None, value, headers, create_ts: Timestamp(1000) };
        let notifications = Notifications::new(Secrets(None));
        notifications.render(&subscriber, &record, "http://h/sns", "0").await.unwrap()
    }

    #[tokio::test]
    async fn an_envelope_has_the_message_and_its_attributes_but_no_metadata() {
        let headers = vec![
            Header::new(sns_header::SUBJECT, "s"),
            Header::data("ttl", vec![2_u8, 3, 4]),
            Header::new("sqs-type-ttl", "Binary"),
        ];
        let rendered = render("envelope", headers).await;
        let expected = json!({
            "Type": "Notification",
            "MessageId": rendered.id,
            "TopicArn": TOPIC,
            "Subject": "s",
            "Message": "text",
            "Timestamp": "1970-01-01T00:00:01.000Z",
            "UnsubscribeURL": format!("http://h/sns/?Action=Unsubscribe&SubscriptionArn={TOPIC}:1"),
            "MessageAttributes": {"ttl": {"Type": "Binary", "Value": "AgME"}},
        });
        assert_eq!(serde_json::from_slice::<Value>(&rendered.body).unwrap(), expected);
    }

    #[tokio::test]
    async fn an_edited_dead_letter_has_an_unsigned_envelope_with_its_new_value() {
        let headers = vec![
            Header::new(Header::MARK, format!("topic..t sns sqs envelope {TOPIC}:1")),
            Header::new(SnsProtocol::Sqs.message_header(), "old"),
        ];
        let record = Record { headers, ..Record::default() };
        let edited = DeadLetter::edited(&record, "new".into(), Offset::ZERO, Timestamp::ZERO);
        let redriven = DeadLetter::original(&edited);
        let notifications = Notifications::new(Secrets(Some(Arc::new(SecretsKey::new(&[7; 32])))));
        let rendered = notifications.render_marked(&redriven, "http://h/sns", "0").await.unwrap();
        let envelope: Value = serde_json::from_slice(&rendered.unwrap().body).unwrap();
        assert_eq!(envelope["Message"], "new");
        assert_eq!(envelope["TopicArn"], TOPIC);
        assert_eq!(envelope.get("Signature"), None);
    }

    #[tokio::test]
    async fn the_subscribers_of_a_message_share_its_signature() {
        let notifications = Notifications::new(Secrets(Some(Arc::new(SecretsKey::new(&[7; 32])))));
        let mut signatures = Vec::new();
        for (subscription, value) in [(1, "a"), (2, "a"), (2, "b")] {
            let mark = format!("sns http envelope {TOPIC}:{subscription}");
            let subscriber = SnsSubscriber::parse(&mark).unwrap();
            let record = Record { value: Some(value.into()), ..Record::default() };
            let rendered = notifications.render(&subscriber, &record, "http://h/sns", "0").await;
            let envelope: Value = serde_json::from_slice(&rendered.unwrap().body).unwrap();
            signatures.push(envelope["Signature"].as_str().unwrap().to_owned());
        }
        assert!(signatures[0] == signatures[1] && signatures[1] != signatures[2]);
        assert_eq!(notifications.signatures.len(), 2);
    }

    #[tokio::test]
    async fn a_published_record_cannot_pose_as_a_confirmation() {
        let mut headers = vec![Header::new(sns_header::TYPE, "SubscriptionConfirmation")];
        let confirmation = render("raw", headers.clone()).await;
        assert_eq!(confirmation.kind, SnsMessageType::SubscriptionConfirmation);
        assert!(!confirmation.is_raw);
        headers.push(Header::new(Header::MARK, "topic..t"));
        assert_eq!(render("raw", headers).await.body, "text");
    }
}
