//! Describes to users which offsets of a partition are lost because of a damaged file.

use derive_more::Display;
use logmill_model::{Offset, TopicId};

/// Recovery advice for operators, appended to corruption errors.
pub const ADVICE: &str = "restore the data directory from a backup, or stop the broker and run `logmill inspect repair --accept-loss` on it";

/// A range of a partition's offsets that cannot be read, and the location of the damaged bytes.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
#[display(
    "{topic}/{partition} is corrupt from offset {from} to {to} (exclusive), at byte {position} of {path}"
)]
pub struct CorruptRange {
    /// The name of the topic.
    pub topic: String,
    /// The number of the partition.
    pub partition: u32,
    /// The first offset that is lost.
    pub from: Offset,
    /// The first offset after the lost range.
    pub to: Offset,
    /// The path of the damaged file.
    pub path: String,
    /// The position of the damage in the file, in bytes.
    pub position: u64,
}

/// Removes the file's path and the byte position from a message that may include a
/// [`CorruptRange`], so that it can be shown to clients that are not operators.
#[must_use]
pub fn without_location(text: &str) -> String {
    let Some((before, location)) = text.split_once("(exclusive), at byte ") else {
        return text.to_owned();
    };
    let after = location.find([';', ':']).map_or("", |end| &location[end..]);
    format!("{before}(exclusive){after}")
}

impl CorruptRange {
    /// Converts a log error about damaged offsets, and returns any other error unchanged. `name`
    /// returns the name of a topic.
    pub(crate) fn from_log_error(
        error: logmill_log::Error,
        name: impl FnOnce(TopicId) -> String,
    ) -> Result<Self, logmill_log::Error> {
        let logmill_log::Error::CorruptRange { partition, from, to, path, position } = error else {
            return Err(error);
        };
        let topic = name(partition.topic);
        let partition = partition.index;
        Ok(Self { topic, partition, from, to, path, position })
    }
}
