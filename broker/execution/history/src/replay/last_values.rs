//! Gives each key of a compacted output topic the *last value* that the replayed version has for
//! it.
//!
//! **Problem.** Readers of a compacted topic keep only the last value of each key, so corrections
//! of single outputs would not help them. Compaction has also removed most of those outputs.
//!
//! **Approach.** For each key, a repair compares the last *replayed* output with the last *stored*
//! record in the topic. It repeats that in each *round* in which it catches up with the lanes. The
//! *swap*, which applies the repair before the lanes resume, writes the keys that differ.
//!
//! **Invariant.** A record that another writer has written is never replaced. The writer of a
//! record is known from the number of the commit that appended it, or from the header that a repair
//! adds.

use std::collections::HashMap;

use bytes::Bytes;
use logmill_catalog::Role;
use logmill_model::{Csn, DeadLetter, Header, PartitionId, Record, Timestamp, TopicName, World};
use logmill_runtime::spans;
use logmill_state::database::Database;
use logmill_state::internal::{RecordWrite, SwapStep};
use logmill_wire::RepairSummary;
use serde::{Deserialize, Serialize};

use super::hash::{hash_bytes, hash_numbers};
use super::job::Job;
use super::outputs::{DestinationReader, WrittenBy, end_of_outputs};
use super::pages::Pages;
use super::{Result, rejected};
use crate::spill::SpillMap;

/// The header of the records that a repair writes to a compacted topic. Its value is the name of the deployment.
const REPAIRED_BY: &str = "logmill-repaired-by";

/// Identifies a key of a topic, by the hash of the topic's name and the hash of the key.
type KeyId = [u64; 2];

/// The replayed and the stored last value of each key, in all compacted outputs of one repair. The
/// repair's lanes share this.
pub(super) struct LastValues {
    keys: SpillMap<KeyState>,
    /// The keys that differed in the last comparison, or have changed since. No other key needs to be compared again.
    candidates: SpillMap<KeyId>,
    /// Who counts as the writer of the records that each of the lanes' commits in the range has
    /// appended, by commit number. It depends on whether all successful attempts of the commit were
    /// replayed.
    commits: SpillMap<Writer>,
    readers: HashMap<PartitionId, DestinationReader>,
}

/// The replayed and the stored last value of one key, and how the repair has changed the key's
/// outputs.
#[derive(Serialize, Deserialize)]
struct KeyState {
    topic: TopicName,
    key: Bytes,
    replayed: Option<ReplayedValue>,
    /// The key's last record in the topic. `None` if none was appended since the start of the
    /// range.
    stored: Option<StoredValue>,
    /// Whether several lanes have replayed outputs with this key, so that their order is unknown.
    has_several_lanes: bool,
    /// Whether any replayed output of the key equals a recorded one, which proves that the topic
    /// has had the key.
    has_kept_output: bool,
    has_added_output: bool,
    has_retracted_output: bool,
}

/// The last output of the replay for a key.
#[derive(Serialize, Deserialize)]
struct ReplayedValue {
    lane: PartitionId,
    /// The number that orders the output's outcome among those of its lane, by when they took
    /// effect.
    sequence: u64,
    write: RecordWrite,
}

/// The last record that a topic has for a key.
#[derive(Serialize, Deserialize)]
struct StoredValue {
    /// The record's [`content_hash`], or `None` for a tombstone.
    hash: Option<u64>,
    append_ts: Timestamp,
    writer: Writer,
}

/// The writer of a stored record, which decides whether a repair may replace the record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Writer {
    /// A lane, in a commit whose outputs were all replayed.
    Lane,
    /// An earlier repair of the deployment.
    Repair,
    /// Possibly a lane, in an attempt that was not replayed. Its value may be newer than the replay's.
    Unknown,
    /// A client, another deployment or another shard; or the broker, if the record is a dead letter.
    Other,
}

/// How a repair changes one output.
#[derive(Clone, Copy)]
pub(super) enum OutputStatus {
    /// Both the recorded and the replayed outcome have the output.
    Kept,
    /// Only the replayed outcome has the output.
    Added,
    /// Only the recorded outcome has the output.
    Retracted,
}

/// The action that a repair takes for one key.
#[derive(Debug, PartialEq, Eq)]
enum Resolution {
    /// The stored value is right, or the repair has no reason to change it.
    Keep,
    /// The repair writes the replayed value.
    WriteReplayed,
    /// The repair writes a tombstone, because it has replayed the whole history and has no output
    /// for the key.
    Delete,
    /// The stored value may be wrong, but the right one is unknown.
    Unresolved,
    /// The key differs, but a client has written or deleted it since.
    Overwritten,
    /// The key differs, and several lanes or deployments write it in an unknown order.
    SeveralWriters,
}

/// The facts about a compacted topic that decide the [`Resolution`] of all its keys.
#[derive(Clone, Copy)]
struct TopicFacts {
    /// Whether the repair has replayed each lane from its first attempt.
    is_from_beginning: bool,
    /// Whether another deployment, or this one in another shard, also writes the topic.
    has_other_writers: bool,
    /// Whether a binding copies records to the topic. A copy is in the commit of its original, and
    /// so looks like a lane's output.
    has_copies: bool,
}

impl TopicFacts {
    fn read(job: &Job, topic: &TopicName, coverage: Coverage) -> Self {
        let catalog = job.db.views.catalog();
        let name = &job.record.name;
        let mut facts = Self {
            is_from_beginning: coverage.is_from_beginning,
            has_other_writers: catalog.deployment(name).is_some_and(|own| own.shards.len() > 1),
            has_copies: false,
        };
        for (writer, settings) in catalog.users_in(topic, &[Role::Output]) {
            facts.has_other_writers |= writer != name;
            facts.has_copies |= settings.world() == World::Binding;
        }
        facts
    }
}

/// The part of the history that a comparison covers.
#[derive(Clone, Copy)]
pub(super) struct Coverage {
    /// The last commit that is covered.
    pub(super) end: Csn,
    /// Whether the repair has replayed each lane from its first attempt.
    pub(super) is_from_beginning: bool,
}

impl KeyState {
    fn new(topic: &TopicName, key: &[u8]) -> Self {
        Self {
            topic: topic.clone(),
            key: Bytes::copy_from_slice(key),
            replayed: None,
            stored: None,
            has_several_lanes: false,
            has_kept_output: false,
            has_added_output: false,
            has_retracted_output: false,
        }
    }

    /// Decides what the repair does with this key.
    fn resolve(&self, topic: TopicFacts) -> Resolution {
        let is_changed = self.has_added_output || self.has_retracted_output;
        // Some results matter only if the repair has changed one of the key's outputs.
        let if_changed = |resolution| if is_changed { resolution } else { Resolution::Keep };
        if self.has_several_lanes || topic.has_copies {
            return if_changed(Resolution::SeveralWriters);
        }

        let replayed_hash =
            self.replayed.as_ref().and_then(|value| content_hash(&value.write.record));
        if replayed_hash == self.stored.as_ref().and_then(|stored| stored.hash) {
            return Resolution::Keep;
        }

        let overwritten = if topic.has_other_writers {
            Resolution::SeveralWriters
        } else {
            Resolution::Overwritten
        };
        // A record before the range may have written the key.
        let absent =
            if topic.is_from_beginning { Resolution::Delete } else { Resolution::Unresolved };
        match (&self.replayed, self.stored.as_ref().map(|stored| stored.writer)) {
            (_, Some(Writer::Unknown)) => if_changed(Resolution::Unresolved),
            (Some(_), Some(Writer::Lane | Writer::Repair)) => Resolution::WriteReplayed,
            (Some(_), Some(Writer::Other)) => if_changed(overwritten),
            // The topic has had the key, so it was deleted, and its tombstone has expired.
            (Some(_), None) if self.has_kept_output => if_changed(overwritten),
            (Some(_), None) => Resolution::WriteReplayed,
            (None, Some(Writer::Lane)) => absent,
            // Without a retraction, that repair wrote the key for a record before this range.
            (None, Some(Writer::Repair)) => if_changed(absent),
            (None, Some(Writer::Other) | None) => Resolution::Keep,
        }
    }
}

impl LastValues {
    pub(super) fn new(db: &Database) -> Self {
        Self {
            keys: SpillMap::new(db),
            candidates: SpillMap::new(db),
            commits: SpillMap::new(db),
            readers: HashMap::new(),
        }
    }

    /// Applies `change` to what is known about a key, and marks the key to be compared again in the
    /// next round.
    fn update(
        &self,
        topic: &TopicName,
        key: &[u8],
        change: impl FnOnce(&mut KeyState),
    ) -> Result<()> {
        let id = [hash_bytes(topic.as_str().as_bytes()), hash_bytes(key)];
        let mut state = self.keys.get(&id)?.unwrap_or_else(|| KeyState::new(topic, key));
        change(&mut state);
        self.keys.insert(&id, &state)?;
        self.candidates.insert(&id, &id)
    }

    /// Adds a replayed output, which becomes its key's last value unless one with a higher
    /// `sequence` is known. Outputs with the same `sequence` must be added in their order.
    pub(super) fn add_replayed(
        &self,
        lane: PartitionId,
        sequence: u64,
        write: &RecordWrite,
    ) -> Result<()> {
        let key = write.record.key.as_deref().unwrap_or_default();
        self.update(&write.topic, key, |state| {
            if let Some(earlier) = &state.replayed {
                state.has_several_lanes |= earlier.lane != lane;
            }
            if state.replayed.as_ref().is_none_or(|earlier| earlier.sequence <= sequence) {
                state.replayed = Some(ReplayedValue { lane, sequence, write: write.clone() });
            }
        })
    }

    /// Records that the repair has kept, added or retracted an output with this key.
    pub(super) fn note(&self, topic: &TopicName, key: &[u8], status: OutputStatus) -> Result<()> {
        self.update(topic, key, |state| match status {
            OutputStatus::Kept => state.has_kept_output = true,
            OutputStatus::Added => state.has_added_output = true,
            OutputStatus::Retracted => state.has_retracted_output = true,
        })
    }

    /// Sets the writer of the records that a commit has appended.
    pub(super) fn set_writer(&self, commit: Csn, writer: Writer) -> Result<()> {
        self.commits.insert(&[commit.0], &writer)
    }

    /// Compares the replayed with the stored last values, and counts the keys that differ in
    /// `summary`. The final round passes a `swap`, which receives the writes of their new values.
    ///
    /// # Errors
    ///
    /// Rejects the repair if a key differs, and either the repair has an end position, or several
    /// lanes or deployments write the key. No new last value would then be certain to be right.
    pub(super) fn compare(
        &mut self,
        job: &Job,
        coverage: Coverage,
        summary: &mut RepairSummary,
        mut swap: Option<&mut Pages>,
    ) -> Result<()> {
        let mut facts = HashMap::new();
        for topic in &job.record.outputs.compacted {
            self.read_topic(job, topic, coverage.end)?;
            facts.insert(topic, TopicFacts::read(job, topic, coverage));
        }

        let candidates = std::mem::replace(&mut self.candidates, SpillMap::new(&job.db));
        for id in candidates.values(&[]) {
            job.check_running()?;
            let id = id?;
            let Some(state) = self.keys.get(&id)? else { continue };
            let resolution = state.resolve(facts[&state.topic]);
            if resolution == Resolution::Keep {
                continue;
            }
            self.candidates.insert(&id, &id)?;
            if !job.record.order.is_open_ended {
                return Err(rejected(format!(
                    "the last values of the compacted topic {} depend on later records, so --to cannot be used",
                    state.topic
                )));
            }

            let mut write = match resolution {
                Resolution::Keep => continue,
                Resolution::WriteReplayed => state.replayed.expect("it has a replayed value").write,
                Resolution::Delete => {
                    let create_ts = job.db.clock.now();
                    let tombstone = Record { key: Some(state.key), create_ts, ..Record::default() };
                    RecordWrite::new(state.topic, tombstone, 1)
                }
                Resolution::Overwritten => {
                    summary.remaining.overwritten_keys += 1;
                    continue;
                }
                Resolution::SeveralWriters => {
                    return Err(rejected(format!(
                        "a key of the compacted topic {} differs, and several lanes or deployments write it, so its right last value is unknown; to get corrections instead, make the topic uncompacted",
                        state.topic
                    )));
                }
                Resolution::Unresolved => {
                    summary.remaining.unresolved_keys += 1;
                    continue;
                }
            };

            summary.counts.last_values += 1;
            summary.rewritten_topics.insert(write.topic.clone());
            if let Some(swap) = &mut swap {
                write.record.headers.push(Header::new(REPAIRED_BY, job.record.name.to_string()));
                swap.push(&SwapStep::Output(write))?;
            }
        }
        Ok(())
    }

    /// Updates the stored last values from the records that were appended to a topic since the last
    /// call, up to the commit `end`.
    fn read_topic(&mut self, job: &Job, name: &TopicName, end: Csn) -> Result<()> {
        let Some(topic) = job.db.views.catalog().topic(name).cloned() else { return Ok(()) };
        // Another shard's part of the repair has the lanes, if this one has none.
        if job.record.order.lanes.is_empty() {
            return Ok(());
        }

        for partition in topic.partition_ids() {
            let mut reader = self.readers.remove(&partition).unwrap_or_default();
            let end_offset = job.block_on(end_of_outputs(&job.db, partition, end))?;
            while let Some((written_by, envelope, batch)) =
                reader.next_batch(job, partition, end, end_offset)?
            {
                job.check_running()?;
                let batch_writer = match written_by {
                    WrittenBy::Commit(csn) => self.commits.get(&[csn.0])?.unwrap_or(Writer::Other),
                    WrittenBy::UnknownCommit => Writer::Unknown,
                    WrittenBy::OtherShard => Writer::Other,
                };
                let passed = match written_by {
                    WrittenBy::Commit(csn) => csn,
                    WrittenBy::UnknownCommit | WrittenBy::OtherShard => {
                        job.erased.passed_at(envelope.append_ts)
                    }
                };
                for (_, record) in batch.decompressed()?.to_records() {
                    let Some(key) = &record.key else { continue };
                    if job.erased.erases_output(name.as_str(), Some(key), true, passed) {
                        continue;
                    }
                    let is_repaired = record
                        .control(REPAIRED_BY)
                        .is_some_and(|by| by == job.record.name.as_str());
                    let writer = if is_repaired {
                        Writer::Repair
                    } else if DeadLetter::from_record(&record).is_some() {
                        Writer::Other
                    } else {
                        batch_writer
                    };
                    let append_ts = envelope.append_ts;
                    let stored = StoredValue { hash: content_hash(&record), append_ts, writer };
                    self.update(name, key, |state| {
                        // Adding partitions can leave a key in two of them.
                        if state.stored.as_ref().is_none_or(|other| other.append_ts <= append_ts) {
                            state.stored = Some(stored);
                        }
                    })?;
                }
            }
            reader.shrink();
            self.readers.insert(partition, reader);
        }
        Ok(())
    }
}

/// Hashes a record's value and the headers that its module has set. Returns `None` for a tombstone.
fn content_hash(record: &Record) -> Option<u64> {
    let is_own = |header: &&Header| {
        !header.is_reserved() && ![spans::HEADER, spans::STATE_HEADER].contains(&&*header.name)
    };
    let mut combined = hash_bytes(record.value.as_ref()?);
    for header in record.headers.iter().filter(is_own) {
        let name_hash = hash_bytes(header.name.as_bytes());
        combined = hash_numbers([combined, name_hash, hash_bytes(&header.value)]);
    }
    Some(combined)
}

#[cfg(test)]
mod tests {
    use logmill_model::TopicId;

    use super::Resolution::{Delete, Keep, Overwritten, SeveralWriters, Unresolved, WriteReplayed};
    use super::Writer::{Lane, Other, Repair, Unknown};
    use super::*;
    use crate::replay::amendments::tests::output;

    const OWN: TopicFacts =
        TopicFacts { is_from_beginning: true, has_other_writers: false, has_copies: false };

    fn key(replayed: Option<&'static str>, stored: Option<(&'static str, Writer)>) -> KeyState {
        let lane = PartitionId::new(TopicId(32), 0);
        KeyState {
            replayed: replayed.map(|value| ReplayedValue {
                lane,
                sequence: 1,
                write: output(value),
            }),
            stored: stored.map(|(value, writer)| StoredValue {
                hash: content_hash(&output(value).record),
                append_ts: Timestamp::ZERO,
                writer,
            }),
            ..KeyState::new(&"out".parse().unwrap(), b"ada")
        }
    }

    #[test]
    fn only_a_differing_value_of_the_deployment_itself_is_replaced() {
        for (replayed, stored, if_unchanged, if_changed) in [
            (Some("a"), Some(("a", Lane)), Keep, Keep),
            (Some("a"), Some(("b", Lane)), WriteReplayed, WriteReplayed),
            (Some("a"), Some(("b", Repair)), WriteReplayed, WriteReplayed),
            (Some("a"), Some(("b", Other)), Keep, Overwritten),
            (Some("a"), Some(("b", Unknown)), Keep, Unresolved),
            (None, Some(("b", Lane)), Delete, Delete),
            (None, Some(("b", Repair)), Keep, Delete),
            (None, Some(("b", Other)), Keep, Keep),
        ] {
            let mut state = key(replayed, stored);
            assert_eq!(state.resolve(OWN), if_unchanged, "{replayed:?} and {stored:?}");
            state.has_retracted_output = true;
            assert_eq!(state.resolve(OWN), if_changed, "{replayed:?} and {stored:?}, changed");
        }
    }

    #[test]
    fn a_key_that_has_vanished_from_the_topic_is_not_brought_back() {
        let mut state = KeyState { has_added_output: true, ..key(Some("a"), None) };
        assert_eq!(state.resolve(OWN), WriteReplayed);
        state.has_kept_output = true;
        assert_eq!(state.resolve(OWN), Overwritten);
    }

    #[test]
    fn a_key_of_several_lanes_matters_only_if_its_outputs_change() {
        let mut state = KeyState { has_several_lanes: true, ..key(Some("a"), Some(("b", Lane))) };
        assert_eq!(state.resolve(OWN), Keep);
        state.has_added_output = true;
        assert_eq!(state.resolve(OWN), SeveralWriters);
    }

    #[test]
    fn a_key_is_changed_only_if_the_range_and_the_writers_of_its_topic_make_its_value_certain() {
        let partial = TopicFacts { is_from_beginning: false, ..OWN };
        let shared = TopicFacts { has_other_writers: true, ..OWN };
        let bound = TopicFacts { has_copies: true, ..shared };
        for (case, mut state, topic, if_unchanged, if_changed) in [
            ("a later start", key(None, Some(("b", Lane))), partial, Unresolved, Unresolved),
            (
                "another deployment",
                key(Some("a"), Some(("b", Other))),
                shared,
                Keep,
                SeveralWriters,
            ),
            ("a binding's copy", key(None, Some(("b", Lane))), bound, Keep, SeveralWriters),
        ] {
            assert_eq!(state.resolve(topic), if_unchanged, "{case}");
            state.has_retracted_output = true;
            assert_eq!(state.resolve(topic), if_changed, "{case}, changed");
        }
    }
}
