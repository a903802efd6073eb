//! What each topic must have in the end, given the records that were acknowledged.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::partition_of_key;

use crate::model::topics::Content;
use crate::violation::{Checked, Violation, ensure};

/// An acknowledged record of `in`, or with the verb [`DIRECT`] of `pinned`.
pub(super) struct Input {
    pub(super) id: String,
    pub(super) verb: &'static str,
    pub(super) key: String,
    pub(super) idempotency_key: Option<String>,
    pub(super) partition: u32,
}

pub(super) const DIRECT: &str = "direct";

/// A partition as it was read.
pub(super) struct Found {
    pub(super) end: u64,
    pub(super) records: Vec<Content>,
}

struct Expected<'a> {
    input: &'a Input,
    /// Grows with the order in which a lane writes. None if it need not keep that order.
    rank: Option<(usize, u32)>,
    /// The state of `count` that it reports.
    count: Option<u64>,
    /// Of the records that share this, exactly one is stored.
    identity: String,
}

#[derive(Default)]
pub(super) struct Model {
    /// In the order of their acknowledgments.
    pub(super) inputs: Vec<Input>,
    /// The partition counts that each topic has had.
    pub(super) partitions: BTreeMap<&'static str, Vec<u32>>,
}

/// The ID of a record's input, followed by `#` and its index if it is an output.
fn name(record: &Content) -> String {
    let id = record.value.split([' ', '/']).next().unwrap_or_default();
    match record.value.rsplit_once('#') {
        Some((_, index)) => format!("{id}#{index}"),
        None => id.to_owned(),
    }
}

impl Model {
    fn expected(&self, topic: &str) -> BTreeMap<String, Expected<'_>> {
        let mut all = BTreeMap::new();
        let mut counts = BTreeMap::<(u32, &str), u64>::new();
        let is_pinned = matches!(topic, "pinned" | "audit");
        for (at, input) in self.inputs.iter().enumerate() {
            let is_kept = match (topic, input.verb) {
                (_, DIRECT) => is_pinned,
                ("in" | "unique", _) | ("count-dead" | "pin-dead", "reject") => true,
                _ => false,
            };
            if is_kept {
                let window = input.idempotency_key.as_ref().filter(|_| topic == "unique");
                let identity = window.unwrap_or(&input.id).clone();
                let kept = Expected { input, rank: Some((at, 0)), count: None, identity };
                all.insert(input.id.clone(), kept);
            }
            let has_outputs = is_pinned || matches!(topic, "out" | "copies" | "brief" | "latest");
            if !has_outputs || matches!(input.verb, DIRECT | "drop" | "reject") {
                continue;
            }
            let count = counts.entry((input.partition, input.key.as_str())).or_default();
            *count += 1;
            for index in 0..=u32::from(input.verb == "fan") {
                let name = format!("{}#{index}", input.id);
                let is_deduplicated = is_pinned && input.verb == "rekey";
                let identity = if is_deduplicated { "own".to_owned() } else { name.clone() };
                let rank = (input.verb != "later").then_some((at, index));
                all.insert(name, Expected { input, rank, count: Some(*count), identity });
            }
        }
        all
    }

    pub(super) fn check(&self, topic: &str, partitions: &[Found]) -> Checked {
        let expected = self.expected(topic);
        let mut seen = BTreeSet::new();
        for (partition, found) in (0_u32..).zip(partitions) {
            let mut lanes = BTreeMap::new();
            for record in &found.records {
                let name = name(record);
                let at = format!("{name} in {topic}/{partition}");
                let Some(Expected { input, rank, count, identity }) = expected.get(&name) else {
                    return Err(Violation::new("each record has a cause", at));
                };
                ensure!(seen.insert(identity), "a record arrives once", "{at}");
                ensure!(record.key == input.key, "a record keeps its key", "{at}: {record:?}");
                ensure!(record.count == *count, "state is exact", "{at}: {record:?}, {count:?}");
                ensure!(
                    self.may_have(topic, partition, input),
                    "a record is in the partition of its key",
                    "{at}: {record:?}, with {:?} partitions",
                    self.partitions[topic]
                );
                if let Some(rank) = *rank {
                    // A binding copies one partition of its source after another, so it keeps only the order of a key.
                    let key = matches!(topic, "copies" | "brief" | "latest" | "audit")
                        .then_some(&input.key);
                    let before = lanes.insert((input.verb == DIRECT, input.partition, key), rank);
                    ensure!(before < Some(rank), "the records of a lane stay in order", "{at}");
                }
            }
        }
        if matches!(topic, "brief" | "latest") {
            return self.check_cleaned(topic, partitions, &expected);
        }
        let missing = expected.iter().filter(|(_, record)| !seen.contains(&record.identity));
        let missing: Vec<_> = missing.map(|(name, _)| name).collect();
        ensure!(missing.is_empty(), "each record arrives", "{topic} lacks {missing:?}");
        Ok(())
    }

    fn may_have(&self, topic: &str, partition: u32, input: &Input) -> bool {
        let is_of_key = |count: &u32| partition_of_key(input.key.as_bytes(), *count) == partition;
        match topic {
            "in" => partition == input.partition,
            "count-dead" | "pin-dead" => {
                let shards = u32::from(super::SHARDS);
                partition % shards == input.partition % shards
            }
            _ => self.partitions[topic].iter().any(is_of_key),
        }
    }

    /// Retention and compaction remove records, but the ends still count them.
    fn check_cleaned(
        &self,
        topic: &str,
        partitions: &[Found],
        expected: &BTreeMap<String, Expected<'_>>,
    ) -> Checked {
        for (partition, Found { end, records }) in (0_u32..).zip(partitions) {
            let inputs = expected.values().map(|record| record.input);
            let own: Vec<_> =
                inputs.filter(|input| self.may_have(topic, partition, input)).collect();
            let (at, count) = (format!("{topic}/{partition}"), own.len() as u64);
            ensure!(*end == count, "each record arrives once", "{at} ends at {end}, not {count}");
            for input in own.iter().filter(|_| topic == "latest") {
                let is_kept = records.iter().any(|record| record.key == input.key);
                ensure!(is_kept, "compaction keeps each key", "{at} lacks {}", input.key);
            }
        }
        Ok(())
    }
}
