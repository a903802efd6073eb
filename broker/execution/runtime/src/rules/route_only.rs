//! Handles *route-only* topics, which pass records to their routers and bindings without storing
//! them, and finds the *unrouted* records that no topic stores.
//!
//! Once its routers and bindings have run, an append to such a topic becomes a batch without
//! records that spans the same offsets, like those that compaction leaves. Its envelope still has
//! the producer's sequence and the transaction, so retries, recovery and transaction markers work
//! as for any topic. Retention removes these batches.

use std::collections::BTreeSet;

use logmill_catalog::Catalog;
use logmill_model::{RecordBatch, RecordIndex};
use logmill_state::{Append, Committed};

/// Whether the topic of an append stores its records, which it does unless it is route-only.
fn is_stored(catalog: &Catalog, append: &Append) -> bool {
    catalog.topic_name(append.partition.topic).is_none_or(|topic| !catalog.is_route_only(topic))
}

/// Removes the records from the appends to route-only topics. A forwarding queue keeps them, and
/// the shard that receives them removes them.
pub fn omit_records(catalog: &Catalog, appends: &mut [Append]) {
    for append in appends {
        if is_stored(catalog, append) || catalog.forwarded_to(append.partition).is_some() {
            continue;
        }
        append.batch = RecordBatch::empty(append.batch.last_delta());
        // The sequencer rebuilds a batch from these records if a source is a duplicate.
        if let Some(outputs) = &mut append.sources
            && let Some(records) = append.batch.plain()
        {
            outputs.records = records;
        }
    }
}

/// Whether the records of an append may end up in no topic: its topic is route-only, or the
/// sequencer may omit the append, as it does with the routed dead letters for a deleted topic.
pub(super) fn may_be_unrouted(catalog: &Catalog, append: &Append) -> bool {
    append.ends_with_topic || !is_stored(catalog, append)
}

/// The position of a record that [may be unrouted](may_be_unrouted), and the index of an append
/// that has the record or a copy of it.
pub(super) type Copied = (RecordIndex, usize);

/// Tracks where the records of one commit that may be unrouted go. Whether they reach a topic that
/// stores them is known only once the commit is sequenced, since the sequencer omits the copies for
/// a deleted topic or queue.
#[derive(Debug, Default)]
pub struct Reach {
    /// The records that may be unrouted, in ascending order. Those for which a router has a stored
    /// or delayed output are left out.
    records: Vec<RecordIndex>,
    /// The outputs of routers that may themselves be unrouted, each paired with the record from
    /// which it stems.
    outputs: Vec<(RecordIndex, RecordIndex)>,
    /// The appends that store each of those records or outputs, or a copy of it.
    copied: Vec<Copied>,
}

impl Reach {
    /// Finds the records of a commit that may be unrouted. `appends` are those that precede the
    /// copies, and `copied` says where the copies are.
    pub(super) fn new(catalog: &Catalog, appends: &[Append], mut copied: Vec<Copied>) -> Self {
        if !appends.iter().any(|append| may_be_unrouted(catalog, append)) {
            return Self::default();
        }

        let mut reached = BTreeSet::new();
        let mut records = Vec::new();
        let mut outputs = Vec::new();
        for (number, append) in appends.iter().enumerate() {
            let sources = append.sources.iter().flat_map(|routed| &routed.sources);
            if !may_be_unrouted(catalog, append) {
                reached.extend(sources.map(|(_, source)| *source));
                continue;
            }

            let own = |index: u32| RecordIndex { append: number, index };
            let indices = 0..append.batch.record_count();
            if is_stored(catalog, append) {
                copied.extend(indices.clone().map(|index| (own(index), number)));
            }
            outputs.extend(sources.map(|(index, source)| (own(*index), *source)));
            records.extend(indices.map(own));
        }

        records.retain(|record| !reached.contains(record));
        Self { records, outputs, copied }
    }

    /// Returns the records that reach no topic that stores them, in ascending order. `omitted` has
    /// the indexes of the appends that the sequencer left out of the commit, in ascending order.
    pub fn unrouted(&self, omitted: &[usize]) -> Vec<RecordIndex> {
        let stored = self.copied.iter().filter(|(_, copy)| omitted.binary_search(copy).is_err());
        let mut reached: BTreeSet<RecordIndex> = stored.map(|(record, _)| *record).collect();
        for (output, source) in &self.outputs {
            if reached.contains(output) {
                reached.insert(*source);
            }
        }
        self.records.iter().copied().filter(|record| !reached.contains(record)).collect()
    }

    /// Returns the records that may be unrouted, and that have a copy in the append with this
    /// index.
    pub fn copied_to(&self, append: usize) -> impl Iterator<Item = RecordIndex> {
        self.copied.iter().filter(move |(_, copy)| *copy == append).map(|(record, _)| *record)
    }

    /// Adds the records that the commit has left in no topic to the metric of unrouted records.
    pub fn count_unrouted(&self, committed: &Committed) {
        count_unrouted(self.unrouted(&committed.omitted).len());
    }
}

/// Adds a number of committed `records` that no topic stores to the metric of unrouted records.
pub fn count_unrouted(records: usize) {
    if records > 0 {
        metrics::counter!("logmill_unrouted_records_total").increment(records as u64);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_is_unrouted_once_all_copies_of_it_and_of_its_outputs_are_omitted() {
        let [direct, routed, output] =
            [(0, 0), (0, 1), (1, 0)].map(|(append, index)| RecordIndex { append, index });
        let reach = Reach {
            records: vec![direct, routed, output],
            outputs: vec![(output, routed)],
            copied: vec![(direct, 2), (direct, 3), (output, 3)],
        };
        assert!(reach.unrouted(&[]).is_empty() && reach.unrouted(&[2]).is_empty());
        assert_eq!(reach.unrouted(&[3]), [routed, output]);
        assert_eq!(reach.unrouted(&[2, 3]), [direct, routed, output]);
    }
}
