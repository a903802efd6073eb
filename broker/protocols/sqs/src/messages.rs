//! Converts between SQS messages and log records.
//!
//! | a message | its record |
//! |---|---|
//! | body | value |
//! | group | key |
//! | attributes | headers, see `attributes.rs` |
//! | deduplication id | header `idempotency-key` |
//! | the name of its sender's token | header `sqs-sender` |

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use logmill_model::{
    DeadLetter, DedupeScope, FanOutSubscriber, Header, Idempotency, Offset, Record, RecordOrigin,
    Timestamp, as_uuid,
};
use logmill_service::{Queue as Handle, QueuedRecord};
use ring::digest;
use serde::{Deserialize, Serialize};

use crate::attributes::{self, Attribute, AttributeJson, MESSAGE_ID, TRACE, TRACE_ATTRIBUTE};
use crate::checksum;
use crate::notifications::SENDER;
use crate::settings::{ACCOUNT, Queue, arn};
use crate::{Client, Error, Kind};

/// The maximum length of a message group ID or deduplication ID, in bytes.
const ID_BYTES_MAX: usize = 128;
/// The record header with a message's `SenderId`, which is the name of the sender's token.
const SENDER_HEADER: &str = "sqs-sender";

/// The parameters of `SendMessage`, or one entry of `SendMessageBatch`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct NewMessage {
    pub(crate) queue_url: String,
    /// The ID of the batch entry; empty outside a batch.
    pub(crate) id: String,
    pub(crate) message_body: String,
    pub(crate) delay_seconds: Option<i64>,
    message_attributes: BTreeMap<String, AttributeJson>,
    message_system_attributes: BTreeMap<String, AttributeJson>,
    message_deduplication_id: Option<String>,
    message_group_id: Option<String>,
}

/// The response to `SendMessage`, or the result of a successful entry of `SendMessageBatch`.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Sent {
    /// The ID of the batch entry; empty outside a batch.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(crate) id: String,
    #[serde(rename = "MD5OfMessageBody")]
    body_sum: String,
    #[serde(rename = "MD5OfMessageAttributes", skip_serializing_if = "Option::is_none")]
    attributes_sum: Option<String>,
    #[serde(rename = "MD5OfMessageSystemAttributes", skip_serializing_if = "Option::is_none")]
    system_sum: Option<String>,
    pub(crate) message_id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sequence_number: Option<String>,
}

/// A validated message that is ready to be stored.
pub(crate) struct Prepared {
    pub(crate) record: Record,
    /// The response for the message, still without its message ID and sequence number.
    pub(crate) sent: Sent,
}

/// The values by which a queue orders and deduplicates a message.
struct MessageKeys {
    /// The `MessageGroupId`, which becomes the record's key. Optional in a standard queue.
    group: Option<String>,
    /// The record's idempotency key, which contains the deduplication ID. `None` in a standard
    /// queue.
    idempotency_key: Option<String>,
}

impl NewMessage {
    /// Validates the message for `queue`, and converts it to a record.
    pub(crate) fn prepare(
        self,
        handle: &Handle,
        queue: &Queue,
        client: &Client,
    ) -> Result<Prepared, Error> {
        check_body(&self.message_body)?;
        let MessageKeys { group, idempotency_key } = self.keys(handle, queue)?;
        let attributes = attributes::parse(self.message_attributes)?;
        let system = system_attributes(self.message_system_attributes)?;

        let size_of = |(name, attribute): (&String, &Attribute)| attribute.bytes(name);
        let size = self.message_body.len() + attributes.iter().map(size_of).sum::<usize>();
        let max = queue.attributes.number("MaximumMessageSize");
        if size as u64 > max {
            let hint = format!("must be at most {max} bytes, including attributes");
            return Err(Error::parameter("message", format!("of {size} bytes"), &hint));
        }

        let sent = Sent {
            id: self.id,
            body_sum: checksum::body_md5(self.message_body.as_bytes()),
            attributes_sum: checksum::attributes_md5(&attributes),
            system_sum: checksum::attributes_md5(&system),
            ..Sent::default()
        };

        let mut headers = attributes::to_headers(&attributes);
        if let Some(own_trace) = system.into_values().next() {
            headers.push(Header::new(TRACE, own_trace.value));
        } else if let Some(request_trace) = &client.trace {
            headers.push(Header::new(TRACE, request_trace.clone()));
        }
        headers.extend(idempotency_key.map(|key| Header::new(Idempotency::HEADER, key)));
        headers.push(Header::new(
            SENDER_HEADER,
            client.caller.identity().principal().name().to_owned(),
        ));

        let value = Some(self.message_body.into());
        let record =
            Record { key: group.map(Bytes::from), value, headers, create_ts: client.now() };
        Ok(Prepared { record, sent })
    }

    /// Validates the message's group ID and deduplication ID for `queue`, and derives the record's
    /// keys from them.
    fn keys(&self, handle: &Handle, queue: &Queue) -> Result<MessageKeys, Error> {
        let group = self.message_group_id.clone();
        let id = self.message_deduplication_id.clone();
        check_message_id("MessageGroupId", group.as_deref())?;
        check_message_id("MessageDeduplicationId", id.as_deref())?;
        if !queue.is_fifo() {
            return match id {
                Some(id) => {
                    let hint = "only FIFO queues (named *.fifo) support deduplication";
                    Err(Error::parameter("MessageDeduplicationId", id, hint))
                }
                None => Ok(MessageKeys { group, idempotency_key: None }),
            };
        }

        let missing = |text: &str| Error::new(Kind::NoParameter, text);
        let group = group.ok_or_else(|| missing("MessageGroupId is required for FIFO queues"))?;
        let id = match id {
            Some(id) => id,
            None if queue.attributes.is_true("ContentBasedDeduplication") => {
                hex::encode(digest::digest(&digest::SHA256, self.message_body.as_bytes()).as_ref())
            }
            None => {
                let text = "MessageDeduplicationId is required unless the queue has ContentBasedDeduplication enabled";
                return Err(missing(text));
            }
        };

        let is_per_group =
            queue.settings.queue().is_some_and(|queue| queue.dedupe_scope == DedupeScope::Key);
        let scope = is_per_group.then_some(group.as_str());
        let mut key = Idempotency::key_in_queue(scope, &id);
        // The topic may still remember the IDs from before the queue was purged or replaced. They
        // must not match.
        if let Some(emptied) = handle.emptied_ts() {
            key = format!("{key}{}{}", Idempotency::AFTER, emptied.0);
        }
        Ok(MessageKeys { group: Some(group), idempotency_key: Some(key) })
    }
}

/// Validates a message group ID or deduplication ID, if there is one. `name` is the parameter to
/// name in an error.
///
/// # Errors
/// [`Kind::BadParameter`] unless `id` has 1 to 128 printable ASCII characters other than spaces.
pub fn check_message_id(name: &str, id: Option<&str>) -> Result<(), Error> {
    let Some(id) = id else { return Ok(()) };
    if (1..=ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(());
    }
    Err(Error::parameter(name, format!("{id:?}"), "use 1 to 128 letters, digits and punctuation"))
}

/// Validates the `MessageSystemAttributes` of an incoming message, which may only have
/// `AWSTraceHeader`.
fn system_attributes(
    attributes: BTreeMap<String, AttributeJson>,
) -> Result<BTreeMap<String, Attribute>, Error> {
    match attributes.keys().find(|name| *name != TRACE_ATTRIBUTE) {
        Some(name) => {
            Err(Error::parameter("system attribute", name, "only AWSTraceHeader can be sent"))
        }
        None => attributes::parse(attributes),
    }
}

/// Rejects a message body that is empty, or has a character that XML 1.0 does not allow.
fn check_body(body: &str) -> Result<(), Error> {
    if body.is_empty() {
        return Err(Error::new(Kind::NoParameter, "MessageBody is required"));
    }
    match body.chars().find(|character| !is_xml_character(*character)) {
        Some(bad) => {
            let text = format!(
                "the message contains the invalid character U+{:04X}; encode the body, for example as base64",
                u32::from(bad)
            );
            Err(Error::new(Kind::BadContents, text))
        }
        None => Ok(()),
    }
}

/// Whether XML 1.0, and so the body of a message, may contain a character.
#[must_use]
pub fn is_xml_character(character: char) -> bool {
    (' '..'\u{fffe}').contains(&character)
        || matches!(character, '\t' | '\n' | '\r')
        || character >= '\u{10000}'
}

/// Derives a message ID from a record's position and append time. The time distinguishes records
/// that get the same offset before and after a restore from a backup.
pub(crate) fn message_id(
    topic_id: u64,
    partition: u32,
    offset: Offset,
    append_ts: Option<Timestamp>,
) -> String {
    let mut input =
        [&topic_id.to_be_bytes()[..], &partition.to_be_bytes(), &offset.0.to_be_bytes()].concat();
    if let Some(time) = append_ts {
        input.extend(time.0.to_be_bytes());
    }
    as_uuid(digest::digest(&digest::SHA256, &input).as_ref())
}

/// Returns the `SequenceNumber` of the message at `offset` of a FIFO queue. It increases within
/// each message group.
pub(crate) fn sequence_number(offset: Offset) -> String {
    format!("{:020}", offset.0)
}

/// The parameters of `ReceiveMessage` that select which attributes to return with each message.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct AttributeFilter {
    /// The older name of `message_system_attribute_names`. Both lists apply.
    attribute_names: Vec<String>,
    message_system_attribute_names: Vec<String>,
    message_attribute_names: Vec<String>,
}

impl AttributeFilter {
    /// Whether the client has requested the system attribute `name`, such as `SentTimestamp`.
    fn has_system(&self, name: &str) -> bool {
        let mut patterns = self.attribute_names.iter().chain(&self.message_system_attribute_names);
        patterns.any(|pattern| pattern == name || pattern == "All")
    }

    /// Whether the client has requested the message attribute `name`: by that name, with `All` or
    /// `*`, or with a prefix as in `trace.*`.
    fn has(&self, name: &str) -> bool {
        self.message_attribute_names.iter().any(|pattern| {
            pattern == name
                || pattern == "All"
                || pattern == "*"
                || pattern.strip_suffix(".*").is_some_and(|prefix| name.starts_with(prefix))
        })
    }
}

/// A message in the response to `ReceiveMessage`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Message {
    message_id: String,
    receipt_handle: String,
    #[serde(rename = "MD5OfBody")]
    body_sum: String,
    body: String,
    /// The requested system attributes, such as `SentTimestamp`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    attributes: BTreeMap<&'static str, String>,
    #[serde(rename = "MD5OfMessageAttributes", skip_serializing_if = "Option::is_none")]
    attributes_sum: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    message_attributes: BTreeMap<String, AttributeJson>,
}

/// What all messages of one `ReceiveMessage` response have in common. It converts their records to
/// messages.
pub(crate) struct Received<'a> {
    pub(crate) queue: &'a Queue,
    pub(crate) region: &'a str,
    /// The partition of the queue's topic that the records were read from.
    pub(crate) partition: u32,
    pub(crate) now: Timestamp,
    /// The visibility timeout of this receive, in milliseconds.
    pub(crate) visibility_ms: u64,
}

impl Received<'_> {
    /// Converts a leased record of `topic` to a message with the `wanted` attributes. `topic_id_of`
    /// returns the ID of the topic with a given name.
    pub(crate) fn message(
        &self,
        topic: &str,
        receipt_handle: String,
        queued: &QueuedRecord,
        wanted: &AttributeFilter,
        topic_id_of: impl Fn(&str) -> u64,
    ) -> Message {
        let QueuedRecord { offset, record, redriven_from, .. } = queued;
        let body = body_text(record.value.as_deref().unwrap_or_default());
        let dead_letter = DeadLetter::from_record(record);

        // A message keeps its ID through all dead-letter queues and redrives.
        let origin = RecordOrigin::from_record(redriven_from.as_deref().unwrap_or(record));
        let id = if let Some(stored) = record.control(MESSAGE_ID) {
            String::from_utf8_lossy(stored).into_owned()
        } else if let Some(RecordOrigin { source, append_ts, topic_id }) = origin {
            // The dead letters of HTTP requests have only the topic's name.
            let topic_id = topic_id.unwrap_or_else(|| topic_id_of(&source.topic));
            message_id(topic_id, source.partition, source.offset, append_ts)
        } else {
            message_id(topic_id_of(topic), self.partition, *offset, Some(queued.append_ts))
        };

        let attributes = attributes::from_record(record, |name| wanted.has(name));
        let source_arn = dead_letter.map(|letter| arn(self.region, &letter.deployment));
        Message {
            message_id: id,
            receipt_handle,
            body_sum: checksum::body_md5(body.as_bytes()),
            body,
            attributes: self.system_attributes(queued, source_arn, wanted),
            attributes_sum: checksum::attributes_md5(&attributes),
            message_attributes: attributes
                .iter()
                .map(|(name, attribute)| (name.clone(), AttributeJson::from(attribute)))
                .collect(),
        }
    }

    /// Returns the `wanted` system attributes of a message. For a dead letter, `source_arn` is the
    /// ARN of the queue in which it failed.
    fn system_attributes(
        &self,
        queued: &QueuedRecord,
        source_arn: Option<String>,
        wanted: &AttributeFilter,
    ) -> BTreeMap<&'static str, String> {
        let QueuedRecord { offset, append_ts, attempt, first_failed_ts, record, .. } = queued;
        let text = |value: &Bytes| String::from_utf8_lossy(value).into_owned();
        let group = record.key.as_ref().map(text);
        let key = record.control(Idempotency::HEADER).map(text);
        let duplicate_id =
            key.map(|key| Idempotency::deduplication_id(&key, group.as_deref()).to_owned());
        let is_fifo = self.queue.is_fifo();

        // The time of the first receive is not stored. Most attempts fail when their lease expires,
        // so this estimates it.
        let first_receive = match first_failed_ts {
            Some(failed) => Timestamp(failed.0.saturating_sub(self.visibility_ms)).max(*append_ts),
            None => self.now,
        };
        let sender = match FanOutSubscriber::from_record(record) {
            Some(_) => SENDER.to_owned(),
            None => record.control(SENDER_HEADER).map_or_else(|| ACCOUNT.to_owned(), text),
        };

        let all = [
            ("SentTimestamp", Some(append_ts.0.to_string())),
            ("ApproximateReceiveCount", Some(attempt.to_string())),
            ("ApproximateFirstReceiveTimestamp", Some(first_receive.0.to_string())),
            ("MessageGroupId", group),
            ("MessageDeduplicationId", duplicate_id),
            ("SequenceNumber", is_fifo.then(|| sequence_number(*offset))),
            (TRACE_ATTRIBUTE, record.control(TRACE).map(text)),
            ("SenderId", Some(sender)),
            ("DeadLetterQueueSourceArn", source_arn),
        ];
        let all = all.into_iter().filter_map(|(name, value)| Some((name, value?)));
        all.filter(|(name, _)| wanted.has_system(name)).collect()
    }
}

/// Returns a record value as text, or as base64 if it is not a valid SQS body.
fn body_text(value: &[u8]) -> String {
    match std::str::from_utf8(value) {
        Ok(text) if text.chars().all(is_xml_character) => text.to_owned(),
        _ => BASE64_STANDARD.encode(value),
    }
}
