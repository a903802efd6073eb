//! Queries of a module's durable state, and their results.
//!
//! A *lane* runs a module on a share of its input, and has its own state. Any module can store
//! plain keys and values there through the `lane-state` interface. A *stream module* also has
//! *entries*: named values per record key, which may expire or be timers. A *source* is a topic
//! that the module reads.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use derive_more::Display;
use logmill_model::{DeploymentName, Due, Offset, TimeDomain, Timestamp, TopicName};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_with::skip_serializing_none;

use crate::BytesJson;

/// A request for a page of a module's state.
///
/// For a stream module, the keys are record keys, and each has any number of named entries. For
/// other modules, and with `unkeyed`, the keys belong to the `lane-state` interface, and each has
/// one value per lane.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StateRequest {
    /// The deployment whose state to read.
    pub name: DeploymentName,
    /// The only key to return. Cannot be combined with `prefix`.
    pub key: Option<Bytes>,
    /// The bytes with which the returned keys begin. `None` selects all keys.
    pub prefix: Option<Bytes>,
    /// The name of the only entry to return. Requires a stream module and `key`, and cannot be
    /// combined with `entry_prefix`.
    pub entry: Option<String>,
    /// The text with which the names of the returned entries begin. Requires a stream module and
    /// `key`.
    pub entry_prefix: Option<String>,
    /// Whether to read the values of the `lane-state` interface, even if the module is a stream module.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unkeyed: bool,
    /// Restricts the result to the lanes that read this source.
    pub topic: Option<TopicName>,
    /// Restricts the result to the lanes that read a partition with this number. Lane `i` of a
    /// stream module reads partition `i`.
    pub partition: Option<u32>,
    /// The [`next`](StatePage::next) of the previous page, or `None` for the first page.
    pub after: Option<String>,
    /// The maximum number of values to return, from 1 to
    /// [`STATE_ENTRIES_MAX`](crate::limits::STATE_ENTRIES_MAX), which is also the default.
    pub max: Option<u32>,
}

impl StateRequest {
    /// Creates a request for the first page of all of a deployment's state.
    pub fn new(name: DeploymentName) -> Self {
        Self {
            name,
            key: None,
            prefix: None,
            entry: None,
            entry_prefix: None,
            unkeyed: false,
            topic: None,
            partition: None,
            after: None,
            max: None,
        }
    }

    /// Whether the request lists keys or entries, so that an empty result is no error. Otherwise it
    /// looks up one key or entry.
    pub fn is_list(&self) -> bool {
        self.key.is_none() || self.entry_prefix.is_some()
    }
}

/// A page of a module's state. The broker ends a page once it has 1 MiB.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StatePage {
    /// The values, ordered by lane, key and entry name. In a cluster, the lanes are grouped by
    /// shard.
    pub values: Vec<StateValue>,
    /// The opaque position at which to continue; None after the last page, which may be empty.
    pub next: Option<String>,
}

/// The lane whose state holds a value. It displays as `TOPIC/PARTITION`, or `lane NUMBER`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(untagged)]
pub enum StateLane {
    /// The lane of one source partition.
    #[display("{topic}/{partition}")]
    Partition {
        /// The topic that the lane reads.
        topic: TopicName,
        /// The partition that the lane reads.
        partition: u32,
    },
    /// A lane of a stream module, which reads partitions of all sources.
    #[display("lane {lane}")]
    Stream {
        /// The lane's number, from 0.
        lane: u32,
    },
}

/// A value of the `lane-state` interface, or an entry of a stream module.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateValue {
    /// The lane whose state holds the value.
    #[serde(flatten)]
    pub lane: StateLane,
    /// The value's key. For an entry of a stream module, this is the record key.
    pub key: Bytes,
    /// The entry's name, or `None` for a value of the `lane-state` interface.
    pub name: Option<String>,
    /// The bytes that the module has stored.
    pub value: Bytes,
    /// The time at which the entry expires, or fires if it is a timer. `None` if it has no such
    /// time.
    pub due: Option<Due>,
}

/// A [`StateValue`] as the HTTP API and the command line print it. A value that is JSON appears as such, with all
/// its digits. Any other has the form of [`BytesJson`], and `"raw":true`.
#[skip_serializing_none]
#[derive(Debug, Serialize)]
pub struct StateJson<'a> {
    #[serde(flatten)]
    lane: &'a StateLane,
    key: BytesJson,
    name: Option<&'a str>,
    value: ValueJson,
    /// `Some(true)` if the value is shown as bytes because it is not valid JSON.
    raw: Option<bool>,
    due: Option<DueJson>,
}

/// A state value in JSON output: embedded as it is if it is JSON, or else as bytes.
#[derive(Debug, Serialize)]
#[serde(untagged)]
enum ValueJson {
    Json(Box<RawValue>),
    Bytes(BytesJson),
}

/// The time at which an entry expires or a timer fires, in JSON output.
#[derive(Debug, Serialize)]
struct DueJson {
    time: TimeDomain,
    at_ts: Timestamp,
    timer: bool,
}

impl<'a> From<&'a StateValue> for StateJson<'a> {
    fn from(found: &'a StateValue) -> Self {
        match single_line_json(&found.value) {
            Some(json) => Self { value: ValueJson::Json(json), ..Self::exact(found) },
            None => Self { raw: Some(true), ..Self::exact(found) },
        }
    }
}

/// Returns `value` without its line breaks, or `None` if it is not valid JSON.
fn single_line_json(value: &[u8]) -> Option<Box<RawValue>> {
    let json: &RawValue = serde_json::from_slice(value).ok()?;
    // JSON has line breaks only between its tokens, so removing them changes no value.
    let line = json.get().replace(['\n', '\r'], "");
    RawValue::from_string(line).ok()
}

impl<'a> StateJson<'a> {
    /// Shows the value as bytes even if it is JSON, so that two values can be compared exactly.
    pub fn exact(StateValue { lane, key, name, value, due }: &'a StateValue) -> Self {
        Self {
            lane,
            key: BytesJson(key.clone()),
            name: name.as_deref(),
            value: ValueJson::Bytes(BytesJson(value.clone())),
            raw: None,
            due: due.map(|due| DueJson { time: due.domain, at_ts: due.at, timer: due.is_timer }),
        }
    }
}

/// The position of a record in a deployment's source. Its text form is `TOPIC/PARTITION@OFFSET`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self", deny_unknown_fields)]
pub struct SourceOffset {
    /// The record's topic.
    pub topic: TopicName,
    /// The record's partition.
    pub partition: u32,
    /// The record's offset.
    pub offset: Offset,
}

logmill_model::strict_fields!(SourceOffset);

/// The error for a text that cannot be parsed as a [`SourceOffset`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid record position {0:?}; use TOPIC/PARTITION@OFFSET, such as orders/0@17")]
pub struct InvalidSourceOffset(String);

impl FromStr for SourceOffset {
    type Err = InvalidSourceOffset;

    fn from_str(text: &str) -> Result<Self, InvalidSourceOffset> {
        let parse = || {
            let (topic, rest) = text.split_once('/')?;
            let (partition, offset) = rest.split_once('@')?;
            Some(Self {
                topic: topic.parse().ok()?,
                partition: partition.parse().ok()?,
                offset: Offset(offset.parse().ok()?),
            })
        };
        parse().ok_or_else(|| InvalidSourceOffset(text.to_owned()))
    }
}

impl fmt::Display for SourceOffset {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}@{}", self.topic, self.partition, self.offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_prints_as_json_or_else_as_that_of_a_record() {
        let line = |value: &StateValue| serde_json::to_string(&StateJson::from(value)).unwrap();
        let mut value = StateValue {
            lane: StateLane::Partition { topic: "t".parse().unwrap(), partition: 3 },
            key: "k".into(),
            name: None,
            value: "v".into(),
            due: None,
        };
        assert_eq!(line(&value), r#"{"topic":"t","partition":3,"key":"k","value":"v","raw":true}"#);
        value.value = "{\n\"n\": 0.10000000000000000000001\n}\n".into();
        assert!(line(&value).ends_with(r#""value":{"n": 0.10000000000000000000001}}"#));
        value.lane = StateLane::Stream { lane: 3 };
        value.key = Bytes::from_static(&[0xff]);
        value.value = Bytes::from_static(&[0xff]);
        value.name = Some("n".to_owned());
        value.due = Some(Due { domain: TimeDomain::Event, at: Timestamp(5), is_timer: true });
        let expected = concat!(
            r#"{"lane":3,"key":{"base64":"/w=="},"name":"n","#,
            r#""value":{"base64":"/w=="},"raw":true,"due":{"time":"event","at_ts":5,"timer":true}}"#
        );
        assert_eq!(line(&value), expected);
    }

    #[test]
    fn a_source_offset_has_three_parts() {
        assert_eq!("a.b/1@17".parse::<SourceOffset>().unwrap().to_string(), "a.b/1@17");
        for bad in ["", "a", "a/1", "a@1", "/1@2", "a/x@2", "a/1@-2"] {
            assert!(bad.parse::<SourceOffset>().is_err(), "{bad}");
        }
    }
}
