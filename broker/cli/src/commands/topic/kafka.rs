//! The flags of a topic's Kafka settings.

use logmill_model::{KafkaChange, KafkaSettings};

use crate::{Result, usage};

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct KafkaFlags {
    /// Set a Kafka topic setting, e.g. compression.type=zstd; repeatable
    ///
    /// Retention, compaction and the record size have their own flags.
    #[arg(long, value_name = "NAME=VALUE")]
    kafka_setting: Vec<String>,
}

impl KafkaFlags {
    /// Returns the change that sets the settings of `--kafka-setting`, and resets those named in
    /// `resets`. Fails if one is invalid or given twice.
    pub(super) fn change(&self, resets: Vec<String>) -> Result<KafkaChange> {
        let mut change: KafkaChange = resets.into_iter().map(|name| (name, None)).collect();
        for text in &self.kafka_setting {
            let Some((name, value)) = text.split_once('=') else {
                return Err(usage(format!("invalid Kafka setting {text:?}; use NAME=VALUE")));
            };
            if change.insert(name.to_owned(), Some(value.to_owned())).is_some() {
                return Err(usage(format!("the Kafka setting {name} is given twice")));
            }
        }
        KafkaSettings::default().changed(&change).map_err(usage)?;
        Ok(change)
    }
}
