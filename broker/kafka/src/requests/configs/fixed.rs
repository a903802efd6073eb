//! Kafka's topic settings that Logmill does not store.
//!
//! A value is accepted if it is valid in Kafka, and if Logmill keeps its promise to clients.
//! Source: <https://kafka.apache.org/documentation/#topicconfigs>.

use std::fmt;

use self::Support::{Only, Reported, Tuning};
use self::Values::{Between, Boolean, Matching, OneOf};
use crate::error::{ApiError, INVALID_CONFIG};

const INT: i64 = 0x7fff_ffff;
const LONG: i64 = i64::MAX;
const UNLIMITED: &str = "9223372036854775807";

const NO_TIME_LIMIT: Support =
    Only(UNLIMITED, OneOf(&[UNLIMITED]), "records are accepted with any timestamp");
const REPLICAS: Values = Matching("* or a list of PARTITION:BROKER", is_replica_list);

/// Each setting, the values that Kafka accepts, and those that Logmill supports.
const SETTINGS: &[(&str, Values, Support)] = &[
    (
        "compression.type",
        OneOf(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]),
        Only(
            "uncompressed",
            OneOf(&["uncompressed", "producer"]),
            "consumers get records uncompressed",
        ),
    ),
    (
        "delete.retention.ms",
        Between(0, LONG),
        Only("86400000", Between(0, 86_400_000), "tombstones are kept for one day"),
    ),
    (
        "max.compaction.lag.ms",
        Between(1, LONG),
        Only(UNLIMITED, OneOf(&[UNLIMITED]), "compaction has no deadline"),
    ),
    (
        "min.compaction.lag.ms",
        Between(0, LONG),
        Only("0", OneOf(&["0"]), "compaction may remove a superseded record at any time"),
    ),
    (
        "max.message.bytes",
        Between(0, INT),
        // Kafka's default is the same limit plus the 12 bytes before each batch.
        Only("1048576", OneOf(&["1048576", "1048588"]), "all topics accept records of up to 1 MiB"),
    ),
    (
        "message.timestamp.type",
        OneOf(&["CreateTime", "LogAppendTime"]),
        Only("CreateTime", OneOf(&["CreateTime"]), "records keep the producer's timestamp"),
    ),
    ("message.timestamp.after.max.ms", Between(0, LONG), NO_TIME_LIMIT),
    ("message.timestamp.before.max.ms", Between(0, LONG), NO_TIME_LIMIT),
    ("message.timestamp.difference.max.ms", Between(0, LONG), NO_TIME_LIMIT),
    ("message.downconversion.enable", Boolean, Reported("false")),
    // Kafka also ignores it since 3.0.
    ("message.format.version", Matching("a Kafka version", is_version), Reported("3.0-IV1")),
    ("min.insync.replicas", Between(1, INT), Reported("1")),
    ("compression.gzip.level", OneOf(&["-1", "1", "2", "3", "4", "5", "6", "7", "8", "9"]), Tuning),
    ("compression.lz4.level", Between(1, 17), Tuning),
    ("compression.zstd.level", Between(-131_072, 22), Tuning),
    ("file.delete.delay.ms", Between(0, LONG), Tuning),
    ("flush.messages", Between(1, LONG), Tuning),
    ("flush.ms", Between(0, LONG), Tuning),
    ("follower.replication.throttled.replicas", REPLICAS, Tuning),
    ("index.interval.bytes", Between(0, INT), Tuning),
    ("leader.replication.throttled.replicas", REPLICAS, Tuning),
    ("local.retention.bytes", Between(-2, LONG), Tuning),
    ("local.retention.ms", Between(-2, LONG), Tuning),
    ("min.cleanable.dirty.ratio", Matching("between 0 and 1", is_ratio), Tuning),
    ("preallocate", Boolean, Tuning),
    ("remote.log.copy.disable", Boolean, Tuning),
    ("remote.log.delete.on.disable", Boolean, Tuning),
    ("remote.storage.enable", Boolean, Tuning),
    ("segment.bytes", Between(14, INT), Tuning),
    ("segment.index.bytes", Between(4, INT), Tuning),
    ("segment.jitter.ms", Between(0, LONG), Tuning),
    ("segment.ms", Between(1, LONG), Tuning),
    ("unclean.leader.election.enable", Boolean, Tuning),
];

/// How Logmill treats the valid values of a setting.
enum Support {
    /// Accepts all: they tune Kafka's storage or replication.
    Tuning,
    /// Accepts all, and reports this effective value.
    Reported(&'static str),
    /// Reports this effective value, and accepts only these values, because of this behavior.
    Only(&'static str, Values, &'static str),
}

/// A set of values.
enum Values {
    Boolean,
    /// Integers, including both bounds.
    Between(i64, i64),
    OneOf(&'static [&'static str]),
    /// A description and a predicate.
    Matching(&'static str, fn(&str) -> bool),
}

impl Values {
    fn contains(&self, value: &str) -> bool {
        match *self {
            Self::Boolean => value.to_ascii_lowercase().parse::<bool>().is_ok(),
            Self::Between(min, max) => {
                value.parse::<i64>().is_ok_and(|number| (min..=max).contains(&number))
            }
            Self::OneOf(values) => values.contains(&value),
            Self::Matching(_, predicate) => predicate(value),
        }
    }
}

impl fmt::Display for Values {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Boolean => f.write_str("true or false"),
            Self::Between(min, max) => write!(f, "an integer between {min} and {max}"),
            Self::OneOf(values) => f.write_str(&values.join(" or ")),
            Self::Matching(description, _) => f.write_str(description),
        }
    }
}

fn is_ratio(value: &str) -> bool {
    value.parse::<f64>().is_ok_and(|ratio| (0.0..=1.0).contains(&ratio))
}

fn is_replica_list(value: &str) -> bool {
    let is_replica = |entry: &str| entry.trim().split_once(':').is_some_and(are_numbers);
    matches!(value, "" | "*") || value.split(',').all(is_replica)
}

/// Whether it has a major and a minor version, as in `0.11.0` or `3.0-IV1`.
fn is_version(value: &str) -> bool {
    let mut parts = value.split(['.', '-']);
    parts.next().zip(parts.next()).is_some_and(are_numbers)
}

fn are_numbers((first, second): (&str, &str)) -> bool {
    first.parse::<u32>().is_ok() && second.parse::<u32>().is_ok()
}

/// Rejects an unknown name, and an invalid or unsupported value. `None` resets a setting.
pub(super) fn check(name: &str, value: Option<&str>) -> Result<(), ApiError> {
    let setting = SETTINGS.iter().find(|(known, ..)| *known == name);
    let text = match (setting, value.map(str::trim)) {
        (None, _) => format!("unknown topic setting {name:?}"),
        (Some((_, valid, _)), Some(value)) if !valid.contains(value) => {
            format!("{name} must be {valid}, got {value:?}")
        }
        (Some((.., Only(_, supported, behavior))), Some(value)) if !supported.contains(value) => {
            format!("{name}={value} is not supported: {behavior}; omit it, or use {supported}")
        }
        _ => return Ok(()),
    };
    Err((INVALID_CONFIG, Some(text)))
}

/// The settings that describe Logmill's behavior, with their effective values.
pub(super) fn effective() -> impl Iterator<Item = (&'static str, &'static str)> {
    SETTINGS.iter().filter_map(|(name, _, support)| match support {
        Tuning => None,
        Reported(value) | Only(value, ..) => Some((*name, *value)),
    })
}

#[cfg(test)]
mod tests {
    use logmill_model::limits::RECORD_BYTES_MAX;

    use super::*;

    #[test]
    fn effective_values_are_accepted() {
        for (name, value) in effective() {
            assert_eq!(check(name, Some(value)), Ok(()));
        }
        let limit = effective().find(|(name, _)| *name == "max.message.bytes").unwrap().1;
        assert_eq!(limit, RECORD_BYTES_MAX.to_string());
    }
}
