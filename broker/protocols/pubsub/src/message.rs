//! Converts between messages and records, and between the times of Protocol Buffers and
//! milliseconds.
//!
//! The data is the value, the attributes are headers that the broker never interprets, and the
//! ordering key is the key.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use logmill_model::{DeathHistory, Header, Offset, Record, Timestamp, TopicId, format_duration};
use logmill_service::QueuedRecord;

use crate::api::PubsubMessage;
use crate::error::{Error, Result};
use crate::limits::{ATTRIBUTE_NAME_BYTES_MAX, ATTRIBUTE_VALUE_BYTES_MAX, ATTRIBUTES_MAX};
use crate::names::Name;

/// Returns the ID of the message at `offset` of `topic`. It has only digits, as in Pub/Sub.
pub(crate) fn message_id(topic: TopicId, offset: Offset) -> String {
    format!("{}{:012}", topic.0, offset.0)
}

/// Validates a published message, and converts it to a record.
pub(crate) fn to_record(message: PubsubMessage, create_ts: Timestamp) -> Result<Record> {
    let PubsubMessage { data, attributes, ordering_key, .. } = message;
    if data.is_empty() && attributes.is_empty() {
        return Err(Error::invalid("a message must have data or at least one attribute"));
    }
    let is_valid = |(name, value): (&String, &String)| {
        (1..=ATTRIBUTE_NAME_BYTES_MAX).contains(&name.len())
            && value.len() <= ATTRIBUTE_VALUE_BYTES_MAX
    };
    if attributes.len() > ATTRIBUTES_MAX
        || !attributes.iter().all(is_valid)
        || ordering_key.len() > ATTRIBUTE_VALUE_BYTES_MAX
    {
        return Err(Error::invalid(format!(
            "a message has at most {ATTRIBUTES_MAX} attributes, whose names have 1 to {ATTRIBUTE_NAME_BYTES_MAX} \
             bytes; their values and the ordering key have at most {ATTRIBUTE_VALUE_BYTES_MAX}"
        )));
    }

    let key = (!ordering_key.is_empty()).then(|| ordering_key.into());
    let headers = attributes.into_iter().map(|(name, value)| Header::data(name, value)).collect();
    Ok(Record { key, value: Some(data), headers, create_ts })
}

/// Converts a record of `topic` to a message. Another protocol may have put bytes that are not
/// UTF-8 in a header or the key, and those become U+FFFD.
pub(crate) fn from_record(topic: TopicId, queued: &QueuedRecord) -> PubsubMessage {
    let QueuedRecord { record, offset, append_ts, .. } = queued;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    // Inserting in reverse makes the first header of each name win, as it does in a filter.
    let headers =
        record.headers.iter().rev().filter(|header| !header.role.is_metadata(&header.name));
    let mut attributes = BTreeMap::new();
    attributes.extend(headers.map(|header| (header.name.clone(), text(&header.value))));
    attributes.extend(dead_letter_attributes(record).into_iter().flatten());
    PubsubMessage {
        data: record.value.clone().unwrap_or_default(),
        attributes,
        message_id: message_id(topic, *offset),
        publish_time: Some(prost_types::Timestamp {
            seconds: (append_ts.0 / 1000).cast_signed(),
            nanos: (append_ts.0 % 1000 * 1_000_000) as i32,
        }),
        ordering_key: record.key.as_deref().map(text).unwrap_or_default(),
    }
}

/// Returns the attributes that Pub/Sub adds to a message that a subscription has forwarded to its
/// dead-letter topic. `None` for any other record.
fn dead_letter_attributes(record: &Record) -> Option<[(String, String); 4]> {
    let death = DeathHistory::from_record(record)?.deaths.into_iter().next()?;
    let Name { project, id, .. } = Name::subscription(&death.queue).ok()?;
    let attributes = [
        ("DeliveryCount", death.attempts.to_string()),
        ("Subscription", id),
        ("SubscriptionProject", project),
        ("TopicPublishTime", record.create_ts.to_rfc3339()),
    ];
    Some(attributes.map(|(name, value)| (format!("CloudPubSubDeadLetterSource{name}"), value)))
}

/// Converts milliseconds to a Protocol Buffers duration.
pub(crate) fn to_duration(ms: u64) -> prost_types::Duration {
    prost_types::Duration {
        seconds: (ms / 1000).cast_signed(),
        nanos: (ms % 1000 * 1_000_000) as i32,
    }
}

/// Converts `duration` to milliseconds, rounded up. Fails with an error that names `field` if it is
/// negative or outside `range`.
pub(crate) fn to_ms(
    field: &str,
    duration: prost_types::Duration,
    range: RangeInclusive<u64>,
) -> Result<u64> {
    if let Ok(seconds) = u64::try_from(duration.seconds)
        && let Ok(nanos) = u64::try_from(duration.nanos)
    {
        let ms = seconds.saturating_mul(1000).saturating_add(nanos.div_ceil(1_000_000));
        if range.contains(&ms) {
            return Ok(ms);
        }
    }
    let min = format_duration(*range.start());
    let max = format_duration(*range.end());
    Err(Error::invalid(format!("{field} must be between {min} and {max}")))
}
