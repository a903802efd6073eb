//! Renders records as the [messages of Amazon
//! SNS](https://docs.aws.amazon.com/sns/latest/dg/sns-message-and-json-formats.html), for
//! subscribed queues and HTTP endpoints.
//!
//! The log stores only the plain text of a message. Unless a subscriber has requested raw delivery,
//! it gets an *envelope*: a signed JSON object with the text and its metadata, which is built at
//! each delivery.
//!
//! A signature asserts that a message was published to a certain topic. So the subscriber that a
//! message is rendered for must come from a source that clients cannot forge: the record's
//! *subscriber header*, which only the binding of a subscription can set, or the settings of the
//! subscription's webhook.
//!
//! The signing key is derived from the broker's *secrets key*, with which it encrypts the secrets
//! in its log.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use logmill_model::{FanOutSubscriber, Record, SubscriberMessageType, as_uuid};
use logmill_service::{ErrorCode, Fault, SecretsKey};
use quick_cache::sync::Cache;
use serde::Serialize;
use sha2::{Digest as _, Sha256};

use super::signer::{KeyError, SignatureHash, Signer, SigningCertificate};
use super::sns_header;

/// The number of signatures that a broker caches, at about 450 bytes each. A subscriber that lags
/// further behind the others has its messages signed again.
const CACHED_SIGNATURES_MAX: usize = 32_768;

/// Renders and signs SNS messages. Clones share the signing key and the cache of signatures.
#[derive(Clone)]
pub struct NotificationRenderer {
    /// `None` if the broker has no secrets key. Messages then have no signature.
    signing: Option<Arc<Signing>>,
    /// The signing state for each secrets key that only decrypts. Receivers may still ask for its
    /// certificate, for a message from before a rotation or from another broker.
    others: Arc<[Arc<Signing>]>,
}

/// The state that signs envelopes.
struct Signing {
    /// The key from which the RSA key is derived.
    secrets_key: Arc<SecretsKey>,
    /// The RSA key, or the reason that it could not be derived. Empty until its first use.
    signer: OnceLock<Result<Signer, KeyError>>,
    /// Recent signatures. All subscribers of a message share one, because the signed text does not
    /// name them.
    cache: Cache<SignedText, String>,
}

/// Identifies a signature in the cache.
#[derive(Clone, PartialEq, Eq, Hash)]
struct SignedText {
    /// The hash function of the signature.
    hash: SignatureHash,
    /// The SHA-256 digest of the signed text.
    digest: [u8; 32],
}

/// Whether the text of a message is known to come from the subscriber's topic.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    /// The text is as it was published, so its envelope is signed.
    Published,
    /// The text was replaced in a dead letter, possibly by a user without rights on the topic. Its
    /// envelope is not signed.
    Edited,
}

/// A message as its subscriber gets it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Notification {
    /// Whether the message is a published message or a confirmation.
    pub kind: SubscriberMessageType,
    /// The message ID, a UUID.
    pub id: String,
    /// Whether the body is the message itself, and not a JSON envelope.
    pub is_raw: bool,
    /// The body of the SQS message or of the HTTP request.
    pub body: Bytes,
}

/// The JSON object that wraps a message, with the fields that AWS documents.
#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct Envelope {
    #[serde(rename = "Type")]
    kind: SubscriberMessageType,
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

/// The fields of an envelope with which a receiver verifies it.
#[derive(Serialize)]
struct Signature {
    #[serde(rename = "SignatureVersion")]
    version: &'static str,
    #[serde(rename = "Signature")]
    base64: String,
    #[serde(rename = "SigningCertURL")]
    certificate_url: String,
}

/// A message attribute in an envelope. A binary value is encoded in Base64.
#[derive(Serialize)]
struct Attribute {
    #[serde(rename = "Type")]
    data_type: String,
    #[serde(rename = "Value")]
    value: String,
}

impl NotificationRenderer {
    /// Creates a renderer whose signing key is derived from `secrets_key`. With `None`, messages
    /// are not signed.
    #[must_use]
    pub fn new(secrets_key: Option<Arc<SecretsKey>>) -> Self {
        let signing = |secrets_key: &Arc<SecretsKey>| {
            let (secrets_key, cache) = (Arc::clone(secrets_key), Cache::new(CACHED_SIGNATURES_MAX));
            Arc::new(Signing { secrets_key, signer: OnceLock::new(), cache })
        };
        let others = secrets_key.iter().flat_map(|key| key.others()).map(signing).collect();
        Self { signing: secrets_key.as_ref().map(signing), others }
    }

    /// Returns the certificate with this file name, if one of the broker's secrets keys has it.
    ///
    /// # Errors
    /// Internal, if a key cannot be generated.
    pub async fn find_certificate(&self, name: &str) -> Result<Option<SigningCertificate>, Fault> {
        for signing in self.signing.iter().chain(self.others.iter()) {
            let certificate = signing.with_signer(|signer| Ok(signer.certificate.clone())).await?;
            if certificate.file_name == name {
                return Ok(Some(certificate));
            }
        }
        Ok(None)
    }

    /// Returns the certificate that verifies signatures, or `None` if the broker has no secrets
    /// key. The first use of the signing key generates it, which takes about a second.
    ///
    /// # Errors
    /// Internal, if the key cannot be generated.
    pub async fn certificate(&self) -> Result<Option<SigningCertificate>, Fault> {
        let Some(signing) = &self.signing else { return Ok(None) };
        signing.with_signer(|signer| Ok(signer.certificate.clone())).await.map(Some)
    }

    /// Renders `record` for `subscriber`. The caller must ensure that the record comes from the
    /// subscriber's topic.
    ///
    /// `api_url` is the URL of the SNS API, without a final slash. `identity` distinguishes the
    /// record from all others, and determines the message ID of a record that was not published
    /// through SNS.
    ///
    /// # Errors
    /// Internal, if the message cannot be signed.
    pub async fn render(
        &self,
        subscriber: &FanOutSubscriber,
        record: &Record,
        api_url: &str,
        identity: &str,
    ) -> Result<Notification, Fault> {
        self.render_from(Origin::Published, subscriber, record, api_url, identity).await
    }

    /// Renders `record` like [`render`](Self::render), for the subscriber in its subscriber header.
    /// Returns `None` if it has no valid one. An edited dead letter gets no signature.
    pub(crate) async fn render_copy(
        &self,
        record: &Record,
        api_url: &str,
        identity: &str,
    ) -> Result<Option<Notification>, Fault> {
        let (origin, subscriber) = if let Some(subscriber) = FanOutSubscriber::from_record(record) {
            (Origin::Published, subscriber)
        } else if let Some(subscriber) = FanOutSubscriber::from_edited(record) {
            (Origin::Edited, subscriber)
        } else {
            return Ok(None);
        };
        self.render_from(origin, &subscriber, record, api_url, identity).await.map(Some)
    }

    /// Implements [`render`](Self::render), and signs the envelope only if `origin` allows that.
    async fn render_from(
        &self,
        origin: Origin,
        subscriber: &FanOutSubscriber,
        record: &Record,
        api_url: &str,
        identity: &str,
    ) -> Result<Notification, Fault> {
        let kind = SubscriberMessageType::from_record(record);
        let id = message_id(record, identity);
        if subscriber.is_raw && kind == SubscriberMessageType::Notification {
            let body = message_text(subscriber, record);
            return Ok(Notification { kind, id, is_raw: true, body });
        }

        let mut envelope = Envelope::new(subscriber, record, api_url, id.clone());
        // AWS does not sign the messages of FIFO topics.
        let is_fifo = envelope.sequence_number.is_some();
        if let Some(signing) = &self.signing
            && origin == Origin::Published
            && !is_fifo
        {
            let hash = match header_text(record, sns_header::SIGNATURE_VERSION).as_deref() {
                Some("2") => SignatureHash::Sha256,
                _ => SignatureHash::Sha1,
            };
            envelope.signature = Some(signing.sign(envelope.signed_text(), hash, api_url).await?);
        }

        let body = serde_json::to_vec(&envelope).expect("it consists of strings");
        Ok(Notification { kind, id, is_raw: false, body: body.into() })
    }
}

impl Signing {
    /// Signs `text`. Concurrent calls for the same text wait for the first one, and share its
    /// signature.
    async fn sign(
        self: &Arc<Self>,
        text: String,
        hash: SignatureHash,
        api_url: &str,
    ) -> Result<Signature, Fault> {
        let key = SignedText { hash, digest: Sha256::digest(&text).into() };
        let compute = self.with_signer(move |signer| {
            Ok(BASE64_STANDARD.encode(signer.sign(text.as_bytes(), hash)?))
        });
        let base64 = self.cache.get_or_insert_async(&key, compute).await?;

        let Some(Ok(signer)) = self.signer.get() else {
            unreachable!("the signer has computed each cached signature")
        };
        let certificate_url = format!("{api_url}/{}", signer.certificate.file_name);
        Ok(Signature { version: hash.signature_version(), base64, certificate_url })
    }

    /// Calls `work` with the RSA key on a blocking thread, since a signature takes milliseconds.
    /// Derives the key first if this is its first use.
    async fn with_signer<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Signer) -> Result<T, KeyError> + Send + 'static,
    ) -> Result<T, Fault> {
        let failed = |error: &KeyError| {
            tracing::warn!(%error, "failed to sign an SNS message");
            Fault::new(ErrorCode::Internal, format!("failed to sign an SNS message: {error}"))
        };
        let this = Arc::clone(self);
        let task = logmill_task::blocking(move || {
            let derived = this.signer.get_or_init(|| Signer::derive(&this.secrets_key));
            let signer = derived.as_ref().map_err(failed)?;
            work(signer).map_err(|error| failed(&error))
        });
        task.await.map_err(|logmill_task::Canceled| Fault::shutting_down())?
    }
}

impl Envelope {
    /// Builds the unsigned envelope of `record`. Its links lead to the SNS API at `api_url`.
    fn new(
        subscriber: &FanOutSubscriber,
        record: &Record,
        api_url: &str,
        message_id: String,
    ) -> Self {
        let kind = SubscriberMessageType::from_record(record);
        let topic_arn = subscriber.topic_arn.clone();

        let mut token = None;
        let mut unsubscribe_url = None;
        if kind == SubscriberMessageType::Notification {
            let arn = subscriber.arn();
            unsubscribe_url = Some(format!("{api_url}/?Action=Unsubscribe&SubscriptionArn={arn}"));
        } else {
            token = header_text(record, sns_header::TOKEN);
        }
        let subscribe_url = token.as_ref().map(|token| {
            format!("{api_url}/?Action=ConfirmSubscription&TopicArn={topic_arn}&Token={token}")
        });

        let mut message_attributes = BTreeMap::new();
        for (name, attribute) in record.message_attributes() {
            let value = if attribute.is_binary() {
                BASE64_STANDARD.encode(&attribute.value)
            } else {
                String::from_utf8_lossy(&attribute.value).into_owned()
            };
            message_attributes.insert(name, Attribute { data_type: attribute.data_type, value });
        }

        let message = String::from_utf8(message_text(subscriber, record).to_vec())
            .unwrap_or_else(|error| BASE64_STANDARD.encode(error.as_bytes()));
        // Receivers parse a fixed format, which always has milliseconds.
        let time = record.create_ts.to_rfc3339();
        let timestamp = if time.contains('.') { time } else { time.replace('Z', ".000Z") };

        Self {
            kind,
            message_id,
            sequence_number: header_text(record, sns_header::SEQUENCE),
            token,
            topic_arn,
            subject: header_text(record, sns_header::SUBJECT),
            message,
            subscribe_url,
            timestamp,
            signature: None,
            unsubscribe_url,
            message_attributes,
        }
    }

    /// Returns the text that AWS signs: for each signed field that is present, a line with its name
    /// and one with its value.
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

/// Returns the value of a record's metadata header as text, with invalid UTF-8 replaced.
fn header_text(record: &Record, header: &str) -> Option<String> {
    record.control(header).map(|value| String::from_utf8_lossy(value).into_owned())
}

/// Returns the UUID that `Publish` gave a message. For any other record, derives one from its
/// `identity`.
fn message_id(record: &Record, identity: &str) -> String {
    let is_uuid = |id: &String| {
        id.len() == 36 && id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
    };
    let published = header_text(record, sns_header::MESSAGE_ID).filter(is_uuid);
    published.unwrap_or_else(|| as_uuid(&Sha256::digest(identity)))
}

/// Returns the text that the publisher has provided for the subscriber's protocol, or else the
/// record's value.
fn message_text(subscriber: &FanOutSubscriber, record: &Record) -> Bytes {
    let own = record.control(&subscriber.protocol.message_header());
    own.or(record.value.as_ref()).cloned().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use logmill_model::{DeadLetter, Header, Offset, SubscriberProtocol, Timestamp};
    use serde_json::{Value, json};

    use super::*;

    const TOPIC: &str = "arn:aws:sns:us-east-1:000000000000:t";

    async fn render(format: &str, headers: Vec<Header>) -> Notification {
        let subscriber = FanOutSubscriber::parse(&format!("sns http {format} {TOPIC}:1")).unwrap();
        let value = Some(Bytes::from("text"));
        let record = Record { key: None, value, headers, create_ts: Timestamp(1000) };
        let renderer = NotificationRenderer::new(None);
        renderer.render(&subscriber, &record, "http://h/sns", "0").await.unwrap()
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
            Header::new(Header::SUBSCRIBER, format!("topic..t sns sqs envelope {TOPIC}:1")),
            Header::new(SubscriberProtocol::Queue.message_header(), "old"),
        ];
        let record = Record { headers, ..Record::default() };
        let edited = DeadLetter::edited(&record, "new".into(), Offset::ZERO, Timestamp::ZERO);
        let redriven = DeadLetter::original(&edited);
        let renderer = NotificationRenderer::new(Some(Arc::new(SecretsKey::new(&[7; 32]))));
        let rendered = renderer.render_copy(&redriven, "http://h/sns", "0").await.unwrap();
        let envelope: Value = serde_json::from_slice(&rendered.unwrap().body).unwrap();
        assert_eq!(envelope["Message"], "new");
        assert_eq!(envelope["TopicArn"], TOPIC);
        assert_eq!(envelope.get("Signature"), None);
    }

    #[tokio::test]
    async fn the_subscribers_of_a_message_share_its_signature() {
        let renderer = NotificationRenderer::new(Some(Arc::new(SecretsKey::new(&[7; 32]))));
        let mut signatures = Vec::new();
        for (subscription, value) in [(1, "a"), (2, "a"), (2, "b")] {
            let text = format!("sns http envelope {TOPIC}:{subscription}");
            let subscriber = FanOutSubscriber::parse(&text).unwrap();
            let record = Record { value: Some(value.into()), ..Record::default() };
            let rendered = renderer.render(&subscriber, &record, "http://h/sns", "0").await;
            let envelope: Value = serde_json::from_slice(&rendered.unwrap().body).unwrap();
            signatures.push(envelope["Signature"].as_str().unwrap().to_owned());
        }
        assert!(signatures[0] == signatures[1] && signatures[1] != signatures[2]);
        assert_eq!(renderer.signing.unwrap().cache.len(), 2);
    }

    #[tokio::test]
    async fn a_published_record_cannot_pose_as_a_confirmation() {
        let mut headers =
            vec![Header::new(SubscriberMessageType::HEADER, "SubscriptionConfirmation")];
        let confirmation = render("raw", headers.clone()).await;
        assert_eq!(confirmation.kind, SubscriberMessageType::SubscriptionConfirmation);
        assert!(!confirmation.is_raw);
        headers.push(Header::new(Header::SUBSCRIBER, "topic..t"));
        assert_eq!(render("raw", headers).await.body, "text");
    }
}
