//! Topics: a stored record never changes, and only the policies of its topic remove it.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::{DeathReason, ShardId};

use super::Model;
use crate::broker::snapshot::Chunk;
use crate::feature::Feature;
use crate::operation::{Input, Policy, RETENTION_MS};
use crate::violation::{Checked, ensure};

/// The parts of a record that the model follows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Content {
    pub(crate) key: String,
    pub(crate) value: String,
    pub(crate) idempotency_key: Option<String>,
    /// Whether it has a TTL of its own.
    pub(crate) ttl: bool,
    /// Whether it has `ttl` and `deliver-at` as application data, which must have no effect.
    pub(crate) data: bool,
    /// The module's count for the key, in an output.
    pub(crate) count: Option<u64>,
    /// The last binding that has set its constant header.
    pub(crate) via: Option<String>,
    pub(crate) letter: Option<Provenance>,
    /// The queues that have routed it, most recent first, each with the reason and its count.
    pub(crate) deaths: Vec<(String, DeathReason, u64)>,
}

/// The deployment and the source record of a dead letter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Provenance {
    pub(crate) deployment: String,
    pub(crate) offset: u64,
    /// Whether its last failure was an expiry.
    pub(crate) is_expired: bool,
}

impl From<&Input> for Content {
    fn from(input: &Input) -> Self {
        let Input { key, value, idempotency_key, ttl, data } = input.clone();
        Self { key, value, idempotency_key, ttl, data, ..Self::default() }
    }
}

impl Content {
    /// What it has in common with its duplicates.
    pub(super) fn identity(&self, layout: crate::operation::Layout) -> Option<String> {
        let scope = if layout.is_per_key() { self.key.as_str() } else { "" };
        Some(format!("{scope}/{}", self.idempotency_key.as_ref()?))
    }

    /// Whether it matches the [`FILTER_POLICY`](crate::operation::FILTER_POLICY).
    pub(crate) fn meets_filter_policy(&self) -> bool {
        let value: serde_json::Value = serde_json::from_str(&self.value).unwrap_or_default();
        value["price"].as_f64().is_some_and(|price| price > 400.0)
            && value["count"].as_u64() == Some(2)
    }

    /// Whether it matches the [`CONDITION`](crate::operation::CONDITION).
    pub(crate) fn meets_condition(&self) -> bool {
        self.key.as_str() < "d"
    }
}

/// A shard, and the number of a commit there.
pub(crate) type Commit = (ShardId, u64);

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Stored {
    pub(crate) content: Content,
    pub(crate) append_ms: u64,
    pub(crate) commit: Commit,
    /// The commit that appended it to a forwarding queue, or else the same.
    pub(crate) origin: Commit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) topic: usize,
    pub(crate) partition: u32,
    pub(crate) offset: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Removal {
    Retention,
    Compaction,
    Processed,
}

#[derive(Clone, Default)]
pub(crate) struct Topic {
    pub(crate) policy: Policy,
    pub(crate) is_owned: bool,
    /// A removal may take effect after the policy has changed again.
    pub(crate) was_compacted: bool,
    pub(crate) had_retention: bool,
    /// Whether retention may have removed unprocessed records: it did not wait, or was set again after a time
    /// without any, which is a confirmed shortening.
    pub(crate) had_dropping: bool,
    pub(crate) removed_processed: bool,
    /// Whether it has lost a closed dead letter, whose source no longer had the record.
    pub(crate) removed_letters: bool,
    pub(crate) partitions: Vec<Partition>,
    /// When each idempotency key was last stored, and whether the topic has had a dedupe window since.
    pub(crate) keys: BTreeMap<String, (u64, bool)>,
    /// The offsets of the group, by partition.
    pub(crate) committed: BTreeMap<u32, u64>,
}

#[derive(Clone, Default)]
pub(crate) struct Partition {
    pub(crate) start: u64,
    pub(crate) end: u64,
    /// All records that it ever had.
    pub(crate) records: BTreeMap<u64, Stored>,
    pub(crate) removed: BTreeMap<u64, Removal>,
}

impl Topic {
    pub(crate) fn alter(&mut self, policy: Policy) {
        let is_shortened = self.had_retention && !self.policy.retention;
        self.had_dropping |= policy.retention && (!policy.waits || is_shortened);
        self.policy = policy;
        self.was_compacted |= policy.compact;
        self.had_retention |= policy.retention;
        self.removed_processed |= policy.processed;
        self.keys.values_mut().for_each(|(_, is_known)| *is_known &= policy.dedupe);
    }

    /// Whether compaction has something to remove.
    pub(crate) fn is_compactable(&self) -> bool {
        self.policy.compact
            && self.partitions.iter().any(|partition| {
                let mut keys = BTreeSet::new();
                !partition.existing(0).all(|(_, stored)| keys.insert(&stored.content.key))
            })
    }

    pub(crate) fn may_remove(&self) -> bool {
        self.was_compacted || self.had_retention || self.removed_processed || self.removed_letters
    }
}

impl Partition {
    /// The records that it still has, from an offset on.
    pub(crate) fn existing(&self, from: u64) -> impl Iterator<Item = (u64, &Stored)> {
        let records = self.records.range(from..).map(|(offset, stored)| (*offset, stored));
        records.filter(|(offset, _)| !self.removed.contains_key(offset))
    }
}

impl Model {
    pub(crate) fn removal(&self, position: Position) -> Option<Removal> {
        let partition = &self.topics[position.topic].partitions[position.partition as usize];
        partition.removed.get(&position.offset).copied()
    }

    /// Returns the new records, and passes them to the lanes.
    pub(super) fn observe_topics(
        &mut self,
        topics: &[Vec<Chunk>],
    ) -> Checked<Vec<(Position, Stored)>> {
        let mut appended = Vec::new();
        for (topic, chunks) in topics.iter().enumerate() {
            let expected = self.topics[topic].partitions.len();
            ensure!(
                chunks.len() == expected,
                "a topic keeps its partitions",
                "t{topic} has {} instead of {expected}",
                chunks.len()
            );
            for (partition, chunk) in (0..).zip(chunks) {
                let known = &mut self.topics[topic].partitions[partition as usize];
                ensure!(
                    chunk.end >= known.end,
                    "a durable record stays",
                    "t{topic}/{partition} ends at {} instead of {}",
                    chunk.end,
                    known.end
                );
                let is_route_only = self.layout.route_only[topic];
                ensure!(
                    !is_route_only || chunk.records.is_empty(),
                    "a route-only topic stores nothing",
                    "t{topic}/{partition}: {:?}",
                    chunk.records
                );
                for offset in (known.end..chunk.end).filter(|_| !is_route_only) {
                    let position = Position { topic, partition, offset };
                    ensure!(
                        chunk.records.contains_key(&offset),
                        "offsets are dense",
                        "{position:?}"
                    );
                    known.records.insert(offset, chunk.records[&offset].clone());
                    appended.push((position, chunk.records[&offset].clone()));
                }
                known.start = chunk.start;
                known.end = chunk.end;
                self.observe_removals(topic, partition, chunk)?;
            }
        }
        for (position, violation) in std::mem::take(&mut self.unless_removed) {
            self.removal(position).ok_or(violation)?;
        }
        for (position, stored) in &appended {
            self.exercised.forwarded += u64::from(stored.origin != stored.commit);
            if self.layout.foreign_names {
                self.exercised.mark(position.topic, Feature::Names);
            }
            let readers = self.deployments.values_mut();
            for deployment in readers.filter(|deployment| deployment.spec.on == position.topic) {
                deployment.enqueue(*position, stored, self.now_ms);
            }
        }
        Ok(appended)
    }

    fn observe_removals(&mut self, topic: usize, partition: u32, chunk: &Chunk) -> Checked {
        let is_open = |offset| {
            let mut open = self.deployments.values().flat_map(|deployment| &deployment.letters);
            open.any(|(position, _)| *position == Position { topic, partition, offset })
        };
        let Topic {
            was_compacted,
            had_retention,
            partitions,
            removed_processed,
            removed_letters,
            committed,
            ..
        } = &mut self.topics[topic];
        let known = &mut partitions[partition as usize];
        let mut removed = Vec::new();
        for (offset, stored) in known.existing(0) {
            let place = format_args!("t{topic}/{partition}@{offset}: {stored:?}");
            let may_be_compacted = || {
                let mut later = known.records.range(offset + 1..);
                *was_compacted && later.any(|(_, later)| later.content.key == stored.content.key)
            };
            if let Some(found) = chunk.records.get(&offset) {
                ensure!(found == stored, "a record never changes", "{place} is now {found:?}");
            } else if offset < chunk.start
                && *had_retention
                && stored.append_ms + RETENTION_MS <= self.now_ms
            {
                // Compaction may have come first since the last snapshot, and then no reader has lost it.
                let cause =
                    if may_be_compacted() { Removal::Compaction } else { Removal::Retention };
                removed.push((offset, cause));
                self.exercised.mark(topic, Feature::Retention);
            } else if offset < chunk.start && *removed_processed && !may_be_compacted() {
                // The lanes are checked once their decisions are known.
                let is_read = committed.get(&partition).is_some_and(|next| offset < *next);
                ensure!(
                    is_read,
                    "a record stays until its group has committed it",
                    "{place}; {committed:?}"
                );
                removed.push((offset, Removal::Processed));
                self.exercised.mark(topic, Feature::Processed);
            } else if offset >= chunk.start.max(chunk.from)
                && stored.content.letter.is_some()
                && !is_open(offset)
            {
                // Like compaction, this leaves a gap that is no loss for any lane.
                removed.push((offset, Removal::Compaction));
                *removed_letters = true;
            } else if offset < chunk.start || offset >= chunk.from {
                ensure!(
                    may_be_compacted(),
                    "only old or superseded records are removed",
                    "{place}"
                );
                removed.push((offset, Removal::Compaction));
                self.exercised.mark(topic, Feature::Compaction);
            }
        }
        known.removed.extend(removed);
        Ok(())
    }
}
