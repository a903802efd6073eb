//! The status of dead letters, and the results of redrive and purge requests.
//!
//! A *dead letter* is a copy of a record that a deployment failed to process, in that deployment's
//! dead-letter topic. It is *open* until it is *redriven* (sent back to the deployment) or *purged*
//! (discarded). It is *superseded* if the deployment has processed the original record again after
//! its position was reset. A *lane* processes one partition for a deployment.

use logmill_model::{DeploymentName, Offset, RecordSource, Timestamp};
use serde::{Deserialize, Serialize};

logmill_model::open_enum! {
    /// The status of a dead letter. The internal topic `_letters` stores the index of the variant
    /// in two bits, so their order must not change.
    #[derive(Default)]
    DeadLetterStatus {
        /// The dead letter is neither redriven nor purged.
        #[default]
        Open = "open",
        /// The dead letter was sent back to its deployment.
        Redriven = "redriven",
        /// The dead letter was discarded by an operator, replaced by an edited one, or superseded.
        Purged = "purged",
    }
}

/// The metadata of a dead letter, without its record's content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterSummary {
    /// The dead letter's offset in the dead-letter topic.
    pub offset: Offset,
    /// Whether the dead letter is open, redriven or purged.
    pub status: DeadLetterStatus,
    /// The reason for the record's first failure.
    pub reason: String,
    /// The reason for the record's failure after its last redrive, if that differs from `reason`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latest_reason: Option<String>,
    /// Whether the dead letter is open, and a redrive must accept `probable-duplicates`: it has
    /// outlasted the idempotency window, or a repair has found that it may have had its effects.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub probable_duplicate: bool,
    /// The topic, partition and offset of the original record.
    pub source: RecordSource,
    /// The event time of the record, if the deployment is a stream module with event time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub event_ts: Option<Timestamp>,
}

/// A page of a deployment's dead letters in one partition of its dead-letter topic.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeadLettersPage {
    /// The dead letters, by ascending offset.
    #[serde(rename = "letters")]
    pub dead_letters: Vec<DeadLetterSummary>,
    /// The offset at which the next page starts, or `None` if this is the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Offset>,
}

/// The result of a redrive or purge request.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeadLettersMarked {
    /// The number of dead letters that the request redrove or purged, or would in a dry run.
    pub marked: u64,
    /// The number of dead letters that were already redriven or purged.
    pub not_open: u64,
    /// The number of superseded dead letters that a redrive purged instead, or would in a dry run.
    /// They are not counted in `marked`.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub superseded: u64,
    /// Dead letters that cannot be redriven, by reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<SkippedDeadLetters>,
    /// Dead letters that were not redriven because their lanes may park no more records, or did not
    /// respond. The client should retry them before any others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub no_room: Vec<SkippedDeadLetters>,
    /// Dead letters that were not redriven because their lane has yet to finish the record anyway:
    /// it has not reached it, or the record is parked or leased. They stay open.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub busy: Vec<SkippedDeadLetters>,
}

/// Dead letters that a request left unchanged for the same reason.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedDeadLetters {
    /// The reason why the dead letters were skipped, as text for the user.
    pub why: String,
    /// The offsets of the skipped dead letters, ascending.
    pub offsets: Vec<Offset>,
}

impl SkippedDeadLetters {
    /// Adds the dead letter at `offset` to the group with the reason `why`, which is created if
    /// necessary.
    pub fn add(groups: &mut Vec<Self>, why: &str, offset: Offset) {
        match groups.iter_mut().find(|group| group.why == why) {
            Some(same) => same.offsets.push(offset),
            None => groups.push(Self { why: why.to_owned(), offsets: vec![offset] }),
        }
    }
}

/// The dead letter to replace with an edited one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterEdit {
    /// The deployment whose dead letter it is.
    pub name: DeploymentName,
    /// The dead letter's partition in the dead-letter topic.
    pub partition: u32,
    /// The dead letter's offset in the dead-letter topic.
    pub offset: Offset,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_has_its_documented_field_names() {
        let json = serde_json::to_string(&DeadLettersPage::default()).unwrap();
        assert_eq!(json, r#"{"letters":[]}"#);
    }
}
