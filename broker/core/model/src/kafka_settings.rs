//! The topic settings that Kafka clients set and read by Kafka's names, such as `compression.type`.

mod known;

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{Error, named_enum};

/// The maximum total size of the names and values of a topic's Kafka settings, in bytes.
const BYTES_MAX: usize = 2048;

/// A change of a topic's Kafka settings: the new values by name. `None` resets a setting, and
/// settings that are not listed keep their value.
pub type KafkaChange = BTreeMap<String, Option<String>>;

named_enum! {
    /// A Kafka compression codec: a value of `compression.type` other than `producer`.
    KafkaCodec as "compression type" {
        /// No compression.
        Uncompressed = "uncompressed",
        /// Gzip.
        Gzip = "gzip",
        /// Snappy.
        Snappy = "snappy",
        /// LZ4.
        Lz4 = "lz4",
        /// Zstandard.
        Zstd = "zstd",
    }
}

/// The Kafka settings that were set on a topic, by name. Cleanup, retention and the size of records
/// are part of the topic's [policy](crate::TopicPolicy) instead.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct KafkaSettings(pub BTreeMap<String, String>);

impl KafkaSettings {
    /// Returns the value of a setting, or `None` if it was not set or does not parse as `T`.
    pub fn get<T: FromStr>(&self, name: &str) -> Option<T> {
        self.0.get(name)?.parse().ok()
    }

    /// Returns a change that resets all settings.
    pub fn reset() -> KafkaChange {
        known::SETTINGS.iter().map(|(name, ..)| ((*name).to_owned(), None)).collect()
    }

    /// Returns a change that results in exactly these settings, whatever a topic had before.
    pub fn as_change(&self) -> KafkaChange {
        let mut change = Self::reset();
        change.extend(self.0.iter().map(|(name, value)| (name.clone(), Some(value.clone()))));
        change
    }

    /// Returns these settings with `change` applied.
    ///
    /// # Errors
    /// [`Error::TopicPolicy`] for an unknown name, an invalid value, a conflict or too many bytes.
    pub fn changed(&self, change: &KafkaChange) -> Result<Self, Error> {
        let mut changed = self.clone();
        for (name, value) in change {
            let parsed = known::parse(name, value.as_deref());
            match parsed.map_err(|error| Error::TopicPolicy(error.to_string()))? {
                Some(value) => changed.0.insert(name.clone(), value),
                None => changed.0.remove(name),
            };
        }

        let bytes: usize = changed.0.iter().map(|(name, value)| name.len() + value.len()).sum();
        if bytes > BYTES_MAX {
            let text = format!("the settings of a topic must not exceed {BYTES_MAX} bytes");
            return Err(Error::TopicPolicy(text));
        }

        let min_lag_ms: u64 = changed.get("min.compaction.lag.ms").unwrap_or(0);
        if changed.get::<u64>("max.compaction.lag.ms").is_some_and(|max| max < min_lag_ms) {
            let text = "min.compaction.lag.ms must not exceed max.compaction.lag.ms";
            return Err(Error::TopicPolicy(text.to_owned()));
        }
        Ok(changed)
    }

    /// Iterates over the settings that were set or have a default. Each item has the name, the
    /// value that applies, and whether that value was set explicitly.
    pub fn effective(&self) -> impl Iterator<Item = (&'static str, &str, bool)> {
        known::SETTINGS.iter().filter_map(|(name, _, default)| {
            let set = self.0.get(*name).map(String::as_str);
            Some((*name, set.or(*default)?, set.is_some()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(before: &KafkaSettings, name: &str, value: &str) -> Result<KafkaSettings, Error> {
        before.changed(&[(name.to_owned(), Some(value.to_owned()))].into())
    }

    #[test]
    fn defaults_are_valid_and_can_be_reset() {
        let none = KafkaSettings::default();
        let mut all = KafkaSettings::default();
        for (name, value, _) in none.effective() {
            all = set(&all, name, value).unwrap();
        }
        assert_eq!(all.changed(&KafkaSettings::reset()), Ok(none));
    }

    #[test]
    fn settings_are_canonical_consistent_and_bounded() {
        let settings = set(&KafkaSettings::default(), "min.compaction.lag.ms", " +10").unwrap();
        assert_eq!(settings.0["min.compaction.lag.ms"], "10");
        assert!(set(&settings, "max.compaction.lag.ms", "10").is_ok());
        assert!(set(&settings, "max.compaction.lag.ms", "9").is_err());
        let error = set(&settings, "retention.ms", "9").unwrap_err().to_string();
        assert!(error.contains("set `retention-time` instead"), "{error}");
        let replicas = ["0:1"; 1024].join(",");
        assert!(set(&settings, "leader.replication.throttled.replicas", &replicas).is_err());
    }
}
