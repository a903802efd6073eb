//! Queries of module state, and their results.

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
/// For a stream module, the keys are record keys, and each has any number of named entries. For other
/// modules, and with `unkeyed`, they are those of the `lane-state` interface, and each has one value per lane.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StateRequest {
    /// The deployment.
    pub name: DeploymentName,
    /// Only this key. It excludes `prefix`.
    pub key: Option<Bytes>,
    /// Only keys that begin with these bytes.
    pub prefix: Option<Bytes>,
    /// Only the entry with this name. It requires a stream module and `key`, and excludes `entry_prefix`.
    pub entry: Option<String>,
    /// Only entries whose names begin with this text. It requires a stream module and `key`.
    pub entry_prefix: Option<String>,
    /// Whether to read the values of the `lane-state` interface, even if the module is a stream module.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unkeyed: bool,
    /// Only lanes that read this source.
    pub topic: Option<TopicName>,
    /// Only lanes that read a partition with this number. Lane `i` of a stream module reads partition `i`.
    pub partition: Option<u32>,
    /// The [`next`](StatePage::next) of the previous page.
    pub after: Option<String>,
    /// Maximum number of values: at least 1. By default, and at most,
    /// [`STATE_ENTRIES_MAX`](crate::limits::STATE_ENTRIES_MAX).
    pub max: Option<u32>,
}

impl StateRequest {
    /// The first page of all of a deployment's state.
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

    /// Whether it lists keys or entries, so that an empty result is no error. Otherwise it names one.
    pub fn is_list(&self) -> bool {
        self.key.is_none() || self.entry_prefix.is_some()
    }
}

/// A page of a module's state. It ends once it has 1 MiB.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StatePage {
    /// The values, ordered by lane, key and entry name. The lanes of a spread module are grouped by shard.
    pub values: Vec<StateValue>,
    /// The opaque position at which to continue; None after the last page, which may be empty.
    pub next: Option<String>,
}

/// The lane that has a value. As text: `TOPIC/PARTITION`, or `lane NUMBER`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
#[serde(untagged)]
pub enum StateLane {
    /// The lane of one source partition.
    #[display("{topic}/{partition}")]
    Partition {
        /// The topic.
        topic: TopicName,
        /// The partition.
        partition: u32,
    },
    /// A lane of a stream module, which reads partitions of all sources.
    #[display("lane {lane}")]
    Stream {
        /// Its number, from 0.
        lane: u32,
    },
}

/// A value of the `lane-state` interface, or an entry of a stream module.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StateValue {
    /// The lane.
    #[serde(flatten)]
    pub lane: StateLane,
    /// The key; for an entry, the record key.
    pub key: Bytes,
    /// The name of an entry.
    pub name: Option<String>,
    /// The value.
    pub value: Bytes,
    /// When an entry is removed, and whether it is a timer.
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
    /// Set if a value that would be shown as JSON is not JSON.
    raw: Option<bool>,
    due: Option<DueJson>,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
enum ValueJson {
    Json(Box<RawValue>),
    Bytes(BytesJson),
}

#[derive(Debug, Serialize)]
struct DueJson {
    time: TimeDomain,
    at_ts: Timestamp,
    timer: bool,
}

impl<'a> From<&'a StateValue> for StateJson<'a> {
    fn from(found: &'a StateValue) -> Self {
        let json = serde_json::from_slice::<&RawValue>(&found.value).ok();
        // JSON has line breaks only between its tokens.
        let line = json.map(|json| json.get().replace(['\n', '\r'], ""));
        match line.and_then(|line| RawValue::from_string(line).ok()) {
            Some(json) => Self { value: ValueJson::Json(json), ..Self::exact(found) },
            None => Self { raw: Some(true), ..Self::exact(found) },
        }
    }
}

impl<'a> StateJson<'a> {
    /// Shows any value as bytes, for comparing it.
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

/// The position of a record in a deployment's source. As text: `TOPIC/PARTITION@OFFSET`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SourceOffset {
    /// The topic.
    pub topic: TopicName,
    /// The partition.
    pub partition: u32,
    /// The record's offset.
    pub offset: Offset,
}

/// A text is not a [`SourceOffset`].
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
