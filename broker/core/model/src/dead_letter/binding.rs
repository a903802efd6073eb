//! The provenance that only the dead letters of bindings have.
//!
//! A binding fails on a record while that record is being written. So the record has no offset yet,
//! and other bindings copy it in the same commit.

use super::{DEPLOYMENT, DeadLetter, RecordSource, SOURCE_APPEND_TS, SOURCE_OFFSET};
use crate::{Header, Offset, Record, RecordView, Timestamp, TopicName};

/// The header that lists the topics to which the binding leads, but which have got the record on
/// another path. The names are separated by spaces.
const COPIED_TO: &str = "dlq-copied-to";
/// In that list, precedes a topic that another dead letter of the record may reach. Alone, it stands
/// for any topic.
const MAYBE: &str = "?";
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

    /// Notes in a dead letter that the topics `reached` already have its record, so that a redrive
    /// does not copy it to them again, and that those `shared` with another dead letter may get it. If
    /// the names exceed the size limit of the list, any topic may have the record.
    pub fn set_copied_to<'a>(
        dead_letter: &mut Record,
        reached: impl IntoIterator<Item = &'a TopicName>,
        shared: impl IntoIterator<Item = &'a TopicName>,
    ) {
        let reached = reached.into_iter().map(ToString::to_string);
        let mut list = String::new();
        for item in reached.chain(shared.into_iter().map(|topic| format!("{MAYBE}{topic}"))) {
            let fits = list.len() + item.len() + MAYBE.len() < COPIED_TO_BYTES_MAX;
            list.push_str(if fits { &item } else { MAYBE });
            list.push(' ');
            if !fits {
                break;
            }
        }
        if list.pop().is_some() {
            dead_letter.headers.push(Header::new(COPIED_TO, list));
        }
    }

    /// Returns whether `topic` [may get](Self::set_copied_to) the record of a dead letter on another
    /// path.
    pub fn may_be_copied_to(dead_letter: &Record, topic: &TopicName) -> bool {
        let list = dead_letter.control(COPIED_TO).map(|list| String::from_utf8_lossy(list));
        let list = list.unwrap_or_default();
        let mut uncertain = list.split(' ').filter_map(|item| item.strip_prefix(MAYBE));
        uncertain.any(|name| name.is_empty() || name == topic.as_str())
    }

    /// Returns the topics that [already have](Self::set_copied_to) the record of a dead letter.
    pub fn copied_to(dead_letter: &Record) -> Vec<TopicName> {
        let list = dead_letter.control(COPIED_TO).map(|list| String::from_utf8_lossy(list));
        list.unwrap_or_default().split(' ').filter_map(|name| name.parse().ok()).collect()
    }

    /// Returns the name of the deployment whose dead letter `record` is, if it is one.
    pub fn deployment_of(record: &impl RecordView) -> Option<&[u8]> {
        record.find_control(DEPLOYMENT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_beyond_its_limit_leaves_every_further_topic_in_doubt() {
        let names: Vec<TopicName> =
            (0..COPIED_TO_BYTES_MAX).map(|number| format!("t{number}").parse().unwrap()).collect();
        let mut short = Record::default();
        DeadLetter::set_copied_to(&mut short, &names[..1], &names[1..2]);
        assert_eq!(DeadLetter::copied_to(&short), names[..1]);
        let doubts = names[..3].iter().map(|name| DeadLetter::may_be_copied_to(&short, name));
        assert_eq!(Vec::from_iter(doubts), [false, true, false]);

        let mut long = Record::default();
        DeadLetter::set_copied_to(&mut long, &names, []);
        assert!(long.control(COPIED_TO).unwrap().len() <= COPIED_TO_BYTES_MAX);
        assert!(DeadLetter::may_be_copied_to(&long, names.last().unwrap()));
    }
}
