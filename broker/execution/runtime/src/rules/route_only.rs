//! Topics that route records without storing them. Pure, except for the metric.
//!
//! Once its routers and bindings have run, an append to such a topic becomes a batch without records that
//! spans the same offsets, as compaction leaves. Its envelope still has the producer's sequence and the
//! transaction, so retries, recovery and markers work as for any topic. Retention removes these batches.

use std::collections::BTreeSet;

use logmill_catalog::Catalog;
use logmill_model::{RecordBatch, RecordIndex};
use logmill_state::{Append, Committed};

fn is_stored(catalog: &Catalog, append: &Append) -> bool {
    catalog.topic_name(append.partition.topic).is_none_or(|topic| !catalog.is_route_only(topic))
}

/// Removes the records from the appends to route-only topics. A forwarding queue keeps them, and the shard
/// that receives them removes them.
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

/// Whether the records of an append may end up in no topic: its topic is route-only, or the sequencer may omit it,
/// as it does the routed dead letters for a deleted topic.
pub(super) fn may_be_unrouted(catalog: &Catalog, append: &Append) -> bool {
    append.ends_with_topic || !is_stored(catalog, append)
}

/// A record that [may be unrouted](may_be_unrouted), and the index of an append that has it or a copy of it.
pub(super) type Copied = (RecordIndex, usize);

/// Where the records that may be unrouted go in one commit. Whether they reach a storing topic is known only
/// once the commit is sequenced, since the sequencer omits the copies for a deleted topic or queue.
#[derive(Debug, Default)]
pub struct Reach {
    /// The records without a stored or delayed output, in ascending order.
    records: Vec<RecordIndex>,
    /// The outputs of routers to route-only topics, each with its source.
    outputs: Vec<(RecordIndex, RecordIndex)>,
    copied: Vec<Copied>,
}

impl Reach {
    /// `appends` are those that precede the copies, and `delayed` the records with a delayed output.
    pub(super) fn new(
        catalog: &Catalog,
        appends: &[Append],
        delayed: Vec<RecordIndex>,
        mut copied: Vec<Copied>,
    ) -> Self {
        if !appends.iter().any(|append| may_be_unrouted(catalog, append)) {
            return Self::default();
        }
        let mut reached = BTreeSet::from_iter(delayed);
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

    /// The records that reach no storing topic, in ascending order, if the commit lacks the appends at the
    /// ascending indices `omitted`.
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

    /// The records that may be unrouted, and have a copy in the append at this index.
    pub fn copied_to(&self, append: usize) -> impl Iterator<Item = RecordIndex> {
        self.copied.iter().filter(move |(_, copy)| *copy == append).map(|(record, _)| *record)
    }

    /// Counts the records that its commit has left in no topic.
    pub fn count_unrouted(&self, committed: &Committed) {
        count_unrouted(self.unrouted(&committed.omitted).len());
    }
}

/// Counts committed records that reached no storing topic.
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
