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

/// Maximum length of a group ID or deduplication ID.
const ID_BYTES_MAX: usize = 128;
/// The header with the `SenderId`.
const SENDER_HEADER: &str = "sqs-sender";

/// A message to send, alone or in a batch.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct NewMessage {
    pub(crate) queue_url: String,
    /// The batch entry ID.
    pub(crate) id: String,
    pub(crate) message_body: String,
    pub(crate) delay_seconds: Option<i64>,
    message_attributes: BTreeMap<String, AttributeJson>,
    message_system_attributes: BTreeMap<String, AttributeJson>,
    message_deduplication_id: Option<String>,
    message_group_id: Option<String>,
}

/// The result of sending a message.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Sent {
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

impl NewMessage {
    /// Validates the message, and returns its record and a partial response.
    pub(crate) fn into_record(
        self,
        handle: &Handle,
        queue: &Queue,
        client: &Client,
    ) -> Result<(Record, Sent), Error> {
        check_body(&self.message_body)?;
        let (group, duplicate_id) = self.ids(handle, queue)?;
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
        let own_trace =
            system.into_values().next().map(|attribute| Header::new(TRACE, attribute.value));
        headers.extend(own_trace.or_else(|| Some(Header::new(TRACE, client.trace.clone()?))));
        headers.extend(duplicate_id.map(|id| Header::new(Idempotency::HEADER, id)));
        headers.push(Header::new(SENDER_HEADER, client.caller.principal().name().to_owned()));
        let value = Some(self.message_body.into());
        let record =
            Record { key: group.map(Bytes::from), value, headers, create_ts: client.now() };
        Ok((record, sent))
    }

    /// Returns the group ID and the idempotency key.
    fn ids(
        &self,
        handle: &Handle,
        queue: &Queue,
    ) -> Result<(Option<String>, Option<String>), Error> {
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
                None => Ok((group, None)),
            };
        }
        let missing = |text: &str| Error::new(Kind::NoParameter, text);
        let group = group.ok_or_else(|| missing("MessageGroupId is required for FIFO queues"))?;
        let content_hash = || {
            let sum = digest::digest(&digest::SHA256, self.message_body.as_bytes());
            queue.attributes.is_true("ContentBasedDeduplication").then(|| hex::encode(sum.as_ref()))
        };
        let id = id.or_else(content_hash).ok_or_else(|| {
            missing("MessageDeduplicationId is required unless the queue has ContentBasedDeduplication enabled")
        })?;
        let is_per_group =
            queue.settings.queue().is_some_and(|queue| queue.dedupe_scope == DedupeScope::Key);
        let scope = is_per_group.then_some(group.as_str());
        let id = Idempotency::key_in_queue(scope, &id);
        let id = match handle.emptied_ts() {
            Some(time) => format!("{id}{}{}", Idempotency::AFTER, time.0),
            None => id,
        };
        Ok((Some(group), Some(id)))
    }
}

/// Validates the group ID or deduplication ID in the parameter with this name.
///
/// # Errors
/// [`Kind::BadParameter`] unless it has 1 to 128 printable ASCII characters other than spaces.
pub fn check_message_id(name: &str, id: Option<&str>) -> Result<(), Error> {
    let Some(id) = id else { return Ok(()) };
    if (1..=ID_BYTES_MAX).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Ok(());
    }
    Err(Error::parameter(name, format!("{id:?}"), "use 1 to 128 letters, digits and punctuation"))
}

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

/// Allows the characters of XML 1.0.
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
/// that get the same offset before and after a restore. `topic` is the topic's identity.
pub(crate) fn message_id(
    topic: u64,
    partition: u32,
    offset: Offset,
    append_ts: Option<Timestamp>,
) -> String {
    let mut input =
        [&topic.to_be_bytes()[..], &partition.to_be_bytes(), &offset.0.to_be_bytes()].concat();
    if let Some(time) = append_ts {
        input.extend(time.0.to_be_bytes());
    }
    as_uuid(digest::digest(&digest::SHA256, &input).as_ref())
}

/// The sequence number of a message in a FIFO queue. It grows within each group.
pub(crate) fn sequence_number(offset: Offset) -> String {
    format!("{:020}", offset.0)
}

/// The attributes that a client requests with its messages.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct AttributeFilter {
    attribute_names: Vec<String>,
    message_system_attribute_names: Vec<String>,
    message_attribute_names: Vec<String>,
}

impl AttributeFilter {
    fn has_system(&self, name: &str) -> bool {
        let all = self.attribute_names.iter().chain(&self.message_system_attribute_names);
        all.into_iter().any(|pattern| pattern == name || pattern == "All")
    }

    /// `All`, a name, or a prefix as in `trace.*`.
    fn has(&self, name: &str) -> bool {
        self.message_attribute_names.iter().any(|pattern| {
            pattern == name
                || pattern == "All"
                || pattern == "*"
                || pattern.strip_suffix(".*").is_some_and(|prefix| name.starts_with(prefix))
        })
    }
}

/// A received message.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Message {
    message_id: String,
    receipt_handle: String,
    #[serde(rename = "MD5OfBody")]
    body_sum: String,
    body: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    attributes: BTreeMap<&'static str, String>,
    #[serde(rename = "MD5OfMessageAttributes", skip_serializing_if = "Option::is_none")]
    attributes_sum: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    message_attributes: BTreeMap<String, AttributeJson>,
}

/// The context of a receive.
pub(crate) struct Received<'a> {
    pub(crate) queue: &'a Queue,
    pub(crate) region: &'a str,
    pub(crate) partition: u32,
    pub(crate) now: Timestamp,
    /// The visibility timeout of this receive.
    pub(crate) visibility_ms: u64,
}

impl Received<'_> {
    /// Converts a record to a message. `identity` maps a topic name to its ID.
    pub(crate) fn message(
        &self,
        topic: &str,
        handle: String,
        queued: &QueuedRecord,
        wanted: &AttributeFilter,
        identity: impl Fn(&str) -> u64,
    ) -> Message {
        let QueuedRecord { offset, record, redriven_from, .. } = queued;
        let body = body_text(record.value.as_deref().unwrap_or_default());
        let dead_letter = DeadLetter::from_record(record);
        // A message keeps its id through all dead-letter queues and redrives.
        let origin = RecordOrigin::from_record(redriven_from.as_deref().unwrap_or(record));
        let id =
            record.control(MESSAGE_ID).map(|bytes| String::from_utf8_lossy(bytes).into_owned());
        let id = id.unwrap_or_else(|| match origin {
            Some(RecordOrigin { source, append_ts, topic_id }) => {
                // The dead letters of HTTP requests have only the topic's name.
                let topic_id = topic_id.unwrap_or_else(|| identity(&source.topic));
                message_id(topic_id, source.partition, source.offset, append_ts)
            }
            None => message_id(identity(topic), self.partition, *offset, Some(queued.append_ts)),
        });
        let attributes = attributes::from_record(record, |name| wanted.has(name));
        let source = dead_letter.map(|letter| arn(self.region, &letter.deployment));
        Message {
            message_id: id,
            receipt_handle: handle,
            body_sum: checksum::body_md5(body.as_bytes()),
            body,
            attributes: self.system(queued, source, wanted),
            attributes_sum: checksum::attributes_md5(&attributes),
            message_attributes: attributes
                .iter()
                .map(|(name, attribute)| (name.clone(), AttributeJson::from(attribute)))
                .collect(),
        }
    }

    fn system(
        &self,
        queued: &QueuedRecord,
        source: Option<String>,
        wanted: &AttributeFilter,
    ) -> BTreeMap<&'static str, String> {
        let QueuedRecord { offset, append_ts, attempt, first_failed_ts, record, .. } = queued;
        let text = |value: &Bytes| String::from_utf8_lossy(value).into_owned();
        let group = record.key.as_ref().map(text);
        let key = record.control(Idempotency::HEADER).map(text);
        let duplicate_id =
            key.map(|key| Idempotency::deduplication_id(&key, group.as_deref()).to_owned());
        let is_fifo = self.queue.is_fifo();
        // The time of a receive is not stored, but most attempts fail when their lease expires.
        let first_receive = first_failed_ts.map_or(self.now, |failed| {
            Timestamp(failed.0.saturating_sub(self.visibility_ms)).max(*append_ts)
        });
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
            ("DeadLetterQueueSourceArn", source),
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
