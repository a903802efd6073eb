//! Descriptions of corrupt data, as the broker and the CLI report it.
//!
//! The *catalog* is the internal topic that holds the definitions of all topics and deployments.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{Offset, TopicId};

/// The part of an error message that explains the effect of lost records in the catalog.
pub const CATALOG_LOSS: &str = "topics and deployments created, changed or deleted there are unknown and may be missing completely";

/// The part of a message that explains what happens if an operator accepts the loss of records in
/// the catalog.
pub const CATALOG_REPAIR_EFFECT: &str =
    "discards all topics and deployments that are no longer known, with their records";

/// Damaged bytes in a file, and the offsets lost with them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorruptionDescription {
    /// The path of the damaged file, relative to the data directory.
    pub file: String,
    /// The byte position of the damage in the file.
    pub position: u64,
    /// The number of bytes that cannot be read, or 0 if it is unknown.
    pub bytes: u64,
    /// A description of the damage.
    pub what: String,
    /// The offsets that are lost, or may be lost.
    pub lost: Vec<CorruptOffsets>,
}

/// A range of offsets of one partition whose records cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CorruptOffsets {
    /// The name of the topic that has lost records.
    pub topic: String,
    /// The partition that has lost records.
    pub partition: u32,
    /// The first lost offset.
    pub from: Offset,
    /// The offset after the last lost one.
    pub to: Offset,
}

/// The size of a range of lost offsets at or above which the range is only an upper bound, so that
/// the number of lost records is unknown.
const UNCOUNTED: u64 = 1 << 32;

impl CorruptOffsets {
    /// Returns whether the lost offsets belong to the catalog, so that definitions of topics and
    /// deployments may be missing.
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
