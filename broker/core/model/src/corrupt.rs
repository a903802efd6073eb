//! Corrupt data, as the broker and the CLI report it.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Offset, TopicId};

/// The effect of data loss in the catalog, for messages.
pub const CATALOG_LOSS: &str = "topics and deployments created, changed or deleted there are unknown and may be missing completely";

/// The effect of accepting such a loss, for messages.
pub const CATALOG_REPAIR_EFFECT: &str =
    "discards all topics and deployments that are no longer known, with their records";

/// Damaged bytes in a file, and the offsets lost with them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorruptionDescription {
    /// The file, in the data directory.
    pub file: String,
    /// The position in the file.
    pub position: u64,
    /// How many bytes cannot be read; 0 if unknown.
    pub bytes: u64,
    /// A description of the damage.
    pub what: String,
    /// The offsets that are lost, or may be lost.
    pub lost: Vec<CorruptOffsets>,
}

/// Offsets of a partition that cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorruptOffsets {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: u32,
    /// The first offset.
    pub from: Offset,
    /// The offset after the last.
    pub to: Offset,
}

/// From this count on, the offsets are an upper bound: the number of lost records is unknown.
const UNCOUNTED: u64 = 1 << 32;

impl CorruptOffsets {
    /// Whether they are in the catalog, whose loss affects topics and deployments.
    pub fn is_in_catalog(&self) -> bool {
        self.topic == TopicId::CATALOG.to_string()
    }
}

impl fmt::Display for CorruptOffsets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { topic, partition, from, to } = self;
        write!(f, "lost: {topic}/{partition} from offset {from} ")?;
        match from.distance_to(*to) {
            UNCOUNTED.. => {
                write!(f, "on; the number is unknown, and the partition continues at {to}")?
            }
            _ => write!(f, "to {to} (exclusive)")?,
        }
        if self.is_in_catalog() {
            write!(f, ": {CATALOG_LOSS}")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_loss_in_the_catalog_names_its_consequences() {
        let lost = |topic: &str| {
            let topic = topic.to_owned();
            CorruptOffsets { topic, partition: 0, from: Offset(1), to: Offset(3) }.to_string()
        };
        assert_eq!(lost("t"), "lost: t/0 from offset 1 to 3 (exclusive)");
        let from = Offset(7);
        let to = Offset(1 << 40);
        let unknown = CorruptOffsets { topic: "t".to_owned(), partition: 0, from, to }.to_string();
        assert!(
            unknown.starts_with("lost: t/0 from offset 7 on; the number is unknown"),
            "{unknown}"
        );
        let message = lost("_catalog");
        assert!(
            message.starts_with("lost: _catalog/0 from offset 1 to 3 (exclusive): topics"),
            "{message}"
        );
    }
}
