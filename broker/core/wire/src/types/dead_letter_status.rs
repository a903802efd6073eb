//! The status of dead letters, and the results of redrive and purge requests.

use logmill_model::{DeploymentName, Offset, RecordSource, Timestamp, named_enum};
use serde::{Deserialize, Serialize};

named_enum! {
    /// The status of a dead letter. Its index is its two-bit code in `_letters`.
    #[derive(Default)]
    DeadLetterStatus {
        /// Neither redriven nor purged.
        #[default]
        Open = "open",
        /// Sent back to its deployment.
        Redriven = "redriven",
        /// Discarded by an operator, replaced by an edited one, or superseded.
        Purged = "purged",
    }
}

/// A dead letter, without the record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeadLetterSummary {
    /// Its offset in the dead-letter topic.
    pub offset: Offset,
    /// Its status.
    pub status: DeadLetterStatus,
    /// Why the record failed first.
    pub reason: String,
    /// Why it failed after its last redrive, if that is another reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latest_reason: Option<String>,
    /// The position of the record.
    pub source: RecordSource,
    /// The event time of the record, if the deployment is a stream module with event time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub event_ts: Option<Timestamp>,
}

/// Dead letters of one partition, by offset.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeadLettersPage {
    /// The dead letters of one deployment.
    #[serde(rename = "letters")]
    pub dead_letters: Vec<DeadLetterSummary>,
    /// Where the next page starts; None if this is the last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<Offset>,
}

/// The result of a redrive or purge request.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DeadLettersMarked {
    /// How many changed their status; in a dry run, how many would.
    pub marked: u64,
    /// How many were already redriven or purged.
    pub not_open: u64,
    /// How many a redrive purged instead, because their records were processed again after a reset; in a
    /// dry run, how many it would. They are not counted in `marked`.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub superseded: u64,
    /// Dead letters that cannot be redriven, by reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<SkippedDeadLetters>,
    /// Dead letters whose lanes are full: retry them before any others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub no_room: Vec<SkippedDeadLetters>,
    /// Dead letters whose record is already pending in its lane. They stay open.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub busy: Vec<SkippedDeadLetters>,
}

/// Dead letters whose status did not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedDeadLetters {
    /// The reason.
    pub why: String,
    /// Their offsets, ascending.
    pub offsets: Vec<Offset>,
}

impl SkippedDeadLetters {
    /// Adds a dead letter to the group with the same reason.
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
    /// The deployment.
    pub name: DeploymentName,
    /// The partition of its dead-letter topic.
    pub partition: u32,
    /// The offset.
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
