//! Topics that route records without storing them. Pure, except for the metric.
//!
//! Once its routers and bindings have run, an append to such a topic becomes a batch without records that
//! spans the same offsets, as compaction leaves. Its envelope still has the producer's sequence and the
//! transaction, so retries, recovery and markers work as for any topic. Retention removes these batches.

use std::collections::BTreeSet;

use logmill_model::{DeploymentSpec, RecordBatch, RecordIndex, TopicName};
use logmill_state::views::catalog::Catalog;
use logmill_state::{Append, Committed};

use crate::Error;
use crate::dependencies::{needed_topics, route_only_conflict};

/// Whether a topic is route-only.
pub(crate) fn is_route_only(catalog: &Catalog, topic: &TopicName) -> bool {
    catalog.topic(topic).is_some_and(|topic| topic.policy.route_only)
}

fn is_stored(catalog: &Catalog, append: &Append) -> bool {
    catalog.topic_name(append.partition.topic).is_none_or(|topic| !is_route_only(catalog, topic))
}

/// Removes the records from the appends to route-only topics. A forwarding queue keeps them, and the shard
/// that receives them removes them.
pub(crate) fn omit_records(catalog: &Catalog, appends: &mut [Append]) {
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
pub(crate) struct Reach {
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
    pub(crate) fn unrouted(&self, omitted: &[usize]) -> Vec<RecordIndex> {
        let stored = self.copied.iter().filter(|(_, copy)| omitted.binary_search(copy).is_err());
        let mut reached: BTreeSet<RecordIndex> = stored.map(|(record, _)| *record).collect();
        for (output, source) in &self.outputs {
            if reached.contains(output) {
                reached.insert(*source);
            }
        }
        self.records.iter().copied().filter(|record| !reached.contains(record)).collect()
    }

    /// Counts the records that its commit has left in no topic.
    pub(crate) fn count_unrouted(&self, committed: &Committed) {
        count_unrouted(self.unrouted(&committed.omitted).len());
    }
}

/// Counts committed records that reached no storing topic.
pub(crate) fn count_unrouted(records: usize) {
    if records > 0 {
        metrics::counter!("logmill_unrouted_records_total").increment(records as u64);
    }
}

/// Whether a deployment needs the stored records of a topic.
pub(crate) fn needs_records(settings: &DeploymentSpec, topic: &TopicName) -> bool {
    needed_topics(settings).any(|(needed, _)| needed == topic)
}

/// Checks the settings that a deploy or rollback activates.
///
/// # Errors
/// [`Error::DeploymentRejected`] if they need the records of a route-only topic.
pub(crate) fn check_deploy(catalog: &Catalog, settings: &DeploymentSpec) -> Result<(), Error> {
    let is_route_only =
        |topic: &TopicName| catalog.topic(topic).is_some_and(|record| record.policy.route_only);
    route_only_conflict(settings, is_route_only)
        .map_or(Ok(()), |why| Err(Error::DeploymentRejected(why)))
}

/// Checks that a topic can become route-only.
///
/// # Errors
/// [`Error::InvalidParameter`], which does not name the deployment, since the caller may not see it.
pub(crate) fn check_unread(catalog: &Catalog, topic: &TopicName) -> Result<(), Error> {
    let mut needed = catalog.referrers(topic).flat_map(|(_, settings)| needed_topics(settings));
    match needed.find(|(used, _)| *used == topic) {
        Some((_, role)) => Err(Error::InvalidParameter(format!(
            "topic {topic} cannot become route-only while a deployment uses it as {role}; change or delete the deployment first"
        ))),
        None => Ok(()),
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
