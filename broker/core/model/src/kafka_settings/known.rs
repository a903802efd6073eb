//! Kafka's topic settings, and the values that Kafka accepts.
//!
//! Source: <https://kafka.apache.org/documentation/#topicconfigs>.

use std::fmt;

use self::Values::{Between, Boolean, Matching, OneOf};

/// The largest value of a Kafka setting of type `int`.
const INT: i64 = 0x7fff_ffff;
/// The largest value of a Kafka setting of type `long`.
const LONG: i64 = i64::MAX;
/// The default of a Kafka setting that imposes no limit: the largest `long`.
const UNLIMITED: Option<&str> = Some("9223372036854775807");

const REPLICAS: Values = Matching("* or a list of PARTITION:BROKER", is_replica_list);

/// The name, the valid values and the default of each Kafka topic setting. A setting without a
/// default tunes Kafka's own storage or replication.
pub(super) const SETTINGS: &[(&str, Values, Option<&str>)] = &[
    (
        "compression.type",
        OneOf(&["uncompressed", "zstd", "lz4", "snappy", "gzip", "producer"]),
        Some("producer"),
    ),
    ("delete.retention.ms", Between(0, LONG), Some("86400000")),
    ("max.compaction.lag.ms", Between(1, LONG), UNLIMITED),
    ("min.compaction.lag.ms", Between(0, LONG), Some("0")),
    ("message.timestamp.type", OneOf(&["CreateTime", "LogAppendTime"]), Some("CreateTime")),
    ("message.timestamp.after.max.ms", Between(0, LONG), UNLIMITED),
    ("message.timestamp.before.max.ms", Between(0, LONG), UNLIMITED),
    ("message.timestamp.difference.max.ms", Between(0, LONG), UNLIMITED),
    ("message.downconversion.enable", Boolean, Some("false")),
    // Kafka also ignores it since 3.0.
    ("message.format.version", Matching("a Kafka version", is_version), Some("3.0-IV1")),
    ("min.insync.replicas", Between(1, INT), Some("1")),
    ("compression.gzip.level", OneOf(&["-1", "1", "2", "3", "4", "5", "6", "7", "8", "9"]), None),
    ("compression.lz4.level", Between(1, 17), None),
    ("compression.zstd.level", Between(-131_072, 22), None),
    ("file.delete.delay.ms", Between(0, LONG), None),
    ("flush.messages", Between(1, LONG), None),
    ("flush.ms", Between(0, LONG), None),
    ("follower.replication.throttled.replicas", REPLICAS, None),
    ("index.interval.bytes", Between(0, INT), None),
    ("leader.replication.throttled.replicas", REPLICAS, None),
    ("local.retention.bytes", Between(-2, LONG), None),
    ("local.retention.ms", Between(-2, LONG), None),
    ("min.cleanable.dirty.ratio", Matching("between 0 and 1", is_ratio), None),
    ("preallocate", Boolean, None),
    ("remote.log.copy.disable", Boolean, None),
    ("remote.log.delete.on.disable", Boolean, None),
    ("remote.storage.enable", Boolean, None),
    ("segment.bytes", Between(14, INT), None),
    ("segment.index.bytes", Between(4, INT), None),
    ("segment.jitter.ms", Between(0, LONG), None),
    ("segment.ms", Between(1, LONG), None),
    ("unclean.leader.election.enable", Boolean, None),
];

/// The valid values of a Kafka topic setting. `Display` describes them for an error message.
pub(super) enum Values {
    /// `true` or `false`, in any case.
    Boolean,
    /// The integers between a minimum and a maximum, including both.
    Between(i64, i64),
    /// The texts in this list.
    OneOf(&'static [&'static str]),
    /// The texts that the predicate accepts. The string describes them in error messages.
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

/// Returns whether `value` is empty, `*`, or a comma-separated list of `PARTITION:BROKER`.
fn is_replica_list(value: &str) -> bool {
    let is_replica = |entry: &str| entry.trim().split_once(':').is_some_and(are_numbers);
    matches!(value, "" | "*") || value.split(',').all(is_replica)
}

/// Returns whether `value` starts with a major and a minor version number, as in `0.11.0` or
/// `3.0-IV1`.
fn is_version(value: &str) -> bool {
    let mut parts = value.split(['.', '-']);
    parts.next().zip(parts.next()).is_some_and(are_numbers)
}

fn are_numbers((first, second): (&str, &str)) -> bool {
    first.parse::<u32>().is_ok() && second.parse::<u32>().is_ok()
}

/// Why the name or the value of a Kafka topic setting is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SettingError {
    #[error("unknown topic setting {0:?}")]
    UnknownName(String),
    /// Logmill has this setting in the topic's policy, under the name `option`.
    #[error("{name} is part of the topic's policy; set `{option}` instead")]
    PartOfPolicy { name: String, option: &'static str },
    #[error("{name} must be {expected}, got {value:?}")]
    InvalidValue { name: String, expected: String, value: String },
}

/// Validates the name and the value of a setting, and returns the value in its canonical form. With
/// `None`, which resets the setting, only the name is validated.
pub(super) fn parse(name: &str, value: Option<&str>) -> Result<Option<String>, SettingError> {
    let Some((_, valid, _)) = SETTINGS.iter().find(|(known, ..)| *known == name) else {
        let option = match name {
            "cleanup.policy" => "compact",
            "max.message.bytes" => "max-record-size",
            "retention.ms" => "retention-time",
            "retention.bytes" => "retention-bytes",
            _ => return Err(SettingError::UnknownName(name.to_owned())),
        };
        return Err(SettingError::PartOfPolicy { name: name.to_owned(), option });
    };

    let Some(value) = value.map(str::trim) else { return Ok(None) };
    if !valid.contains(value) {
        return Err(SettingError::InvalidValue {
            name: name.to_owned(),
            expected: valid.to_string(),
            value: value.to_owned(),
        });
    }

    let canonical = match (valid, value.parse::<i64>()) {
        (Boolean, _) => value.to_ascii_lowercase(),
        (_, Ok(number)) => number.to_string(),
        _ => value.to_owned(),
    };
    Ok(Some(canonical))
}
