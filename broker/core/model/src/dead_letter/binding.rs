//! The provenance that only the dead letters of bindings have.
//!
//! A binding fails on a record while that record is being written. So the record has no offset yet,
//! and other bindings copy it in the same commit.

use super::{DEPLOYMENT, DeadLetter, RecordSource, SOURCE_APPEND_TS, SOURCE_OFFSET};
use crate::{Header, Offset, Record, Timestamp, TopicName};

/// The header that lists the topics to which the binding leads, but which have got the record on
/// another path. The names are separated by spaces.
const COPIED_TO: &str = "dlq-copied-to";
/// The maximum size of that list, in bytes. It takes the room of the list of calls, since a binding
/// makes none.
const COPIED_TO_BYTES_MAX: usize = super::CALLS_BYTES_MAX;

impl RecordSource {
    /// The offset in a binding's dead letter if the commit that wrote it could not tell the offset
    /// of its record, for example because another shard stores that record.
    pub const NO_OFFSET: Offset = Offset(u64::MAX);

    /// Returns whether the offset of the record is known.
    pub fn has_offset(&self) -> bool {
        self.offset != Self::NO_OFFSET
    }
}

impl DeadLetter {
    /// Sets the offset and the append time of the record of a dead letter that has
    /// [none yet](RecordSource::NO_OFFSET). No offset is longer than that placeholder.
    pub fn locate(dead_letter: &mut Record, offset: Offset, append_ts: Timestamp) {
        for header in &mut dead_letter.headers {
            if header.is_control(SOURCE_OFFSET) {
                header.value = offset.to_string().into();
            } else if header.is_control(SOURCE_APPEND_TS) {
                header.value = append_ts.to_string().into();
            }
        }
    }

    /// Notes in a dead letter that these `topics` already have its record, so that a redrive does
    /// not copy it to them again. Omits the names that exceed the size limit of the list.
    pub fn set_copied_to<'a>(
        dead_letter: &mut Record,
        topics: impl IntoIterator<Item = &'a TopicName>,
    ) {
        let mut list = String::new();
        for topic in topics {
            if list.len() + topic.as_str().len() < COPIED_TO_BYTES_MAX {
                list.push_str(topic.as_str());
                list.push(' ');
            }
        }
        if list.pop().is_some() {
            dead_letter.headers.push(Header::new(COPIED_TO, list));
        }
    }

    /// Returns the topics that [already have](Self::set_copied_to) the record of a dead letter.
    pub fn copied_to(dead_letter: &Record) -> Vec<TopicName> {
        let list = dead_letter.control(COPIED_TO).map(|list| String::from_utf8_lossy(list));
        list.unwrap_or_default().split(' ').filter_map(|name| name.parse().ok()).collect()
    }

    /// Returns the name of the deployment whose dead letter `record` is, if it is one.
    pub fn deployment_of(record: &Record) -> Option<&[u8]> {
        record.control(DEPLOYMENT).map(|name| &name[..])
    }
}
