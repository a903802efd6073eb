//! Builds the copies that bindings make of the records of a commit.
//!
//! A copy can have *sources*: records of the same commit that lead to it. The sequencer stores the
//! copy only if it stores one of them, so the copies of a duplicate are dropped with it. A record
//! is *unrouted* if no topic stores it or a copy of it. A router's outputs are *merged* with the
//! copies if both go to the same topic, to keep their order.

mod dead_letters;

use std::collections::HashSet;

use logmill_matching::MatchInput;
use logmill_matching::bindings::{
    Destinations, NoQueue, NoRoute, RouteFailures, destinations_until,
};
use logmill_matching::constant_headers::ConstantHeaders;
use logmill_model::internal::TopicRecord;
use logmill_model::limits::{COMMIT_BYTES_MAX, HOPS_MAX};
use logmill_model::{
    DeadLetter, DeathHistory, DeploymentName, Idempotency, PartitionId, PlainBatch, RecordBatch,
    RecordIndex, RecordRef, Timestamp, TopicName,
};
use logmill_state::Append;
use logmill_state::internal::RecordWrite;

use dead_letters::Positions;
pub use dead_letters::{RedriveLetter, RedriveResult};

use super::OnFailure;
use super::deadline::RouteDeadline;
use super::order::{InputBatch, InputOrder};
use super::planned::PlannedCopies;
use super::route_only::{Copied, may_be_unrouted};
use super::table::RoutingTable;
use crate::Error;
use crate::limits::{ATOMIC_APPENDS_MAX, ATOMIC_BYTES_MAX, COPIES_MAX};
use crate::modules::outputs::place;
use crate::modules::pool::yield_if_preempted;

/// Makes the copies for the records of one commit.
pub(super) struct Copier<'a> {
    table: &'a RoutingTable,
    on_failure: OnFailure,
    /// Whether the records join a Kafka transaction, whose copies must be in their commit.
    is_transactional: bool,
    copies: PlannedCopies,
    /// For each record that may be unrouted, the indexes of the appends that have its copies.
    copied: Vec<Copied>,
    deadline: RouteDeadline,
    /// The time at which the records of dead letters have failed.
    now: Timestamp,
    /// Whether a skipped copy has been logged. Once per commit is enough.
    has_logged: bool,
}

/// An append whose records the copier handles: its topic has bindings, or it is merged with the
/// copies.
struct Source<'a> {
    /// The append's index in its commit.
    number: usize,
    append: &'a Append,
    records: PlainBatch,
    topic: &'a TopicName,
    /// The first binding of the topic, which an error names if it concerns all of them. `None` if
    /// no binding applies in this shard.
    binding: Option<&'a DeploymentName>,
    /// Whether the append has outputs of a router that are merged with the copies, instead of
    /// staying an append of their own; see [`move_merged_last`].
    is_merged: bool,
}

/// Moves the outputs of routers to the end of `appends` if bindings may copy to their topic as
/// well, and returns the number of the other appends. The moved outputs are merged with the copies,
/// so that the topic gets both in the order in which the producer listed its records.
///
/// A producer's own batches are exempt: each change of hops starts an append, so they could exceed
/// the limit of a commit, and clients resend a batch unchanged.
pub(super) fn move_merged_last(
    table: &RoutingTable,
    appends: &mut [Append],
    order: &InputOrder,
) -> usize {
    if !order.is_list() || appends.iter().all(|append| append.sources.is_none()) {
        return appends.len();
    }

    let catalog = &table.catalog;
    let topics = appends.iter().filter_map(|append| catalog.topic_name(append.partition.topic));
    let sources: HashSet<&TopicName> = topics.collect();
    let gets_copies = |topic: &TopicName| {
        !catalog.is_route_only(topic) && sources.iter().any(|source| table.leads_to(source, topic))
    };
    let is_merged = |append: &Append| {
        let topic = catalog.topic_name(append.partition.topic);
        append.sources.is_some() && topic.is_some_and(gets_copies)
    };

    appends.sort_by_cached_key(is_merged);
    appends.partition_point(|append| !is_merged(append))
}

/// Why the copies of a commit were not made.
pub(super) enum NotCopied {
    /// This binding cannot decide a record, and must first get its dead-letter topic.
    NeedsDlq(DeploymentName),
    Failed(Error),
}

impl From<Error> for NotCopied {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

impl<'a> Copier<'a> {
    /// Creates a copier whose copies will follow the appends `preceding` in their commit.
    fn new(table: &'a RoutingTable, preceding: &[Append], now: Timestamp) -> Self {
        Self {
            table,
            on_failure: OnFailure::Reject,
            is_transactional: false,
            copies: PlannedCopies::after(preceding),
            copied: Vec::new(),
            deadline: RouteDeadline::start(),
            now,
            has_logged: false,
        }
    }

    /// Makes the copies of all records in `appends`, which will follow the first `kept` appends in
    /// their commit. The other appends are merged with the copies. Also returns where the copies of
    /// the records that may be unrouted are.
    pub(super) fn copy_all(
        table: &'a RoutingTable,
        appends: &[Append],
        kept: usize,
        order: &InputOrder,
        on_failure: OnFailure,
        now: Timestamp,
    ) -> Result<(PlannedCopies, Vec<Copied>), NotCopied> {
        let mut copier = Self {
            on_failure,
            is_transactional: appends.iter().any(|append| append.transaction.is_some()),
            ..Self::new(table, &appends[..kept], now)
        };

        let sources = appends.iter().enumerate().filter_map(|(number, append)| {
            let topic = table.catalog.topic_name(append.partition.topic)?;
            let binding = match table.first_of(topic) {
                Some((name, _)) if !table.catalog.is_routed_on_arrival(append.partition) => {
                    Some(name)
                }
                _ => None,
            };
            let is_merged = number >= kept;
            if binding.is_none() && !is_merged {
                return None;
            }
            Some(match append.batch.decompressed() {
                Ok(records) => Ok(Source { number, append, records, topic, binding, is_merged }),
                Err(error) => Err(NotCopied::Failed(error.into())),
            })
        });

        order.visit(sources, |source, record| {
            // Only the loops of expressions yield by themselves, so also yield between records.
            yield_if_preempted(&|| false);
            copier.copy(source, record)
        })?;
        Ok((copier.copies, copier.copied))
    }

    /// Evaluates the bindings for one record, and adds its copies. If a binding fails or a limit is
    /// reached, either rejects the commit or stores the record without some copies.
    fn copy(&mut self, source: &Source<'_>, record: RecordRef<'_>) -> Result<(), NotCopied> {
        let own = if source.is_merged {
            self.merge(source, record)
        } else {
            RecordIndex { append: source.number, index: record.offset_delta }
        };
        let Some(binding) = source.binding else { return Ok(()) };
        let failure = |reason: &'static str, detail: String| NoRoute {
            binding: binding.clone(),
            reason,
            detail,
        };
        if let Some(failure) = too_many_hops(binding, source.append.hops) {
            self.report_skipped(source.topic, &failure);
            return Ok(());
        }
        let too_slow = self.deadline.check().err().map(|detail| failure("deadline", detail));

        let table = self.table;
        let is_last = |name: &TopicName| self.is_routed_on_arrival(name, record);
        let mut destinations =
            destinations_until(table, source.topic, &MatchInput::new(record), &is_last);
        self.require_dlqs(&destinations)?;
        if let Some(skipped) = &destinations.failures.subscriber {
            self.report_skipped(source.topic, skipped);
        }
        // The alternate exchange cannot be reached. This is logged because the `basic.nack` that an
        // AMQP publisher gets has no reason.
        if let Some(NoRoute { binding, reason: NoRoute::UNROUTED, detail }) =
            &destinations.failures.missing_copy
            && !std::mem::replace(&mut self.has_logged, true)
        {
            tracing::warn!(exchange = %binding, %detail, "cannot route a record");
        }

        let deaths = record.control(DeathHistory::HEADER).and_then(DeathHistory::decode);
        let has_failed = deaths.is_some() || record.control(DeadLetter::MARKER).is_some();
        let rejected = |NoRoute { binding, reason, detail }| {
            let index = source.produced(record.offset_delta).index;
            Error::RouterRejected { deployment: binding, index, reason: reason.to_owned(), detail }
        };
        let too_large = self.excess().map(|detail| failure("output-limit", detail));
        let RouteFailures { missing_copy, rejection, .. } = &mut destinations.failures;
        if self.on_failure == OnFailure::Store || has_failed {
            for failure in too_large.iter().chain(&*missing_copy).chain(&*rejection) {
                self.report_skipped(source.topic, failure);
            }
            if too_large.is_some() {
                return Ok(());
            }
        } else if let Some(failure) =
            missing_copy.take().or_else(|| rejection.take()).or(too_large).or(too_slow)
        {
            return Err(rejected(failure).into());
        }

        report_undelivered(table, &destinations.failures.undelivered);
        self.add(source, binding, record, own, &destinations, deaths.as_ref())?;
        if self.is_transactional && !self.copies.are_atomic() {
            let detail = format!(
                "a batch of a transaction may have {ATOMIC_BYTES_MAX} bytes with its copies, in {ATOMIC_APPENDS_MAX} partitions"
            );
            return Err(rejected(failure("output-limit", detail)).into());
        }
        Ok(())
    }

    /// Whether the copy of a record for the topic `name` is routed on only by the shard that
    /// receives it.
    fn is_routed_on_arrival(&self, name: &TopicName, record: RecordRef<'_>) -> bool {
        let topic = self.table.catalog.topic(name).filter(|topic| topic.policy.dedupes_per_key());
        topic.is_some_and(|topic| topic.is_routed_on_arrival(self.place(topic, record, 0)))
    }

    /// Describes the limit that the commit has reached, if it can take the copies of no more
    /// records.
    fn excess(&self) -> Option<String> {
        if self.copies.count >= COPIES_MAX {
            return Some(format!(
                "more than {COPIES_MAX} copies for one batch; send smaller batches"
            ));
        }
        if self.copies.original_bytes >= COMMIT_BYTES_MAX {
            return Some(format!(
                "more than {COMMIT_BYTES_MAX} bytes to copy for one batch; send smaller batches"
            ));
        }
        None
    }

    /// Returns the index of the partition of `topic` that gets a copy of a record. Without a key,
    /// `keyless` chooses it.
    fn place(&self, topic: &TopicRecord, record: RecordRef<'_>, keyless: u64) -> u32 {
        let is_dead_letter = || record.control(DeadLetter::MARKER).is_some();
        place(topic, record.key, is_dead_letter, self.is_transactional, keyless)
    }

    /// Adds an output of a router among the copies, and returns its new position in the commit.
    fn merge(&mut self, source: &Source<'_>, record: RecordRef<'_>) -> RecordIndex {
        let partition = source.append.partition;
        let produced = source.produced(record.offset_delta);
        self.copies.begin(record.to_record(source.records.bytes()));
        let place = self.copies.add(
            partition,
            source.append.hops,
            &ConstantHeaders::default(),
            &[produced],
        );
        self.copied.push((produced, place.append));
        place
    }

    /// Adds the copies of the record at position `own` for its `destinations`. Each copy is stored
    /// only if the record is stored in a topic that leads to it.
    fn add(
        &mut self,
        source: &Source<'_>,
        binding: &DeploymentName,
        record: RecordRef<'_>,
        own: RecordIndex,
        destinations: &Destinations<'_>,
        deaths: Option<&DeathHistory>,
    ) -> Result<(), Error> {
        // The first destination is the record's own topic.
        if destinations.found.len() == 1 {
            return Ok(());
        }

        let catalog = &self.table.catalog;
        let append = source.append;
        let has_key = record.control(Idempotency::HEADER).is_some();
        let may_be_dropped = append.sources.is_some() || (has_key && append.keys.is_some());
        let needs_copy = may_be_unrouted(catalog, append);

        // For each destination handled so far, the records of which one must be stored for a record
        // to reach it. An empty list means that it is always reached.
        let mut conditions: Vec<Option<Vec<RecordIndex>>> = vec![None; destinations.found.len()];
        conditions[0] = Some(may_be_dropped.then_some(own).into_iter().collect());
        let mut has_begun = source.is_merged;
        let mut positions = Positions::new(destinations, append.partition, own);

        for at in destinations.in_flow_order() {
            let destination = &destinations.found[at];
            let sources =
                any_of(destination.from.iter().filter_map(|from| conditions[*from].as_ref()));
            if !stores(self.table, destination.topic, deaths) {
                conditions[at] = Some(sources);
                continue;
            }

            let topic = catalog.topic(destination.topic).ok_or_else(|| Error::RouterNotReady {
                deployment: destination.binding.unwrap_or(binding).clone(),
                state: format!("waiting for topic {}, which does not exist", destination.topic),
            })?;
            if !std::mem::replace(&mut has_begun, true) {
                self.copies.begin(record.to_record(source.records.bytes()));
            }
            // Records without a key are spread by batch checksum, so retries are deterministic.
            let partition =
                PartitionId::new(topic.id, self.place(topic, record, append.batch.crc().into()));
            let hops = append.hops + destination.hops;
            let copy = if let Some(letter) = destination.dead_letter {
                let (provenance, failed) =
                    self.provenance(source, record, destinations, letter, &positions);
                let headers = destination.headers.with_provenance(&provenance);
                self.copies.add_dead_letter(partition, hops, &headers, &sources, failed)
            } else {
                self.copies.add(partition, hops, &destination.headers, &sources)
            };
            positions.set(at, partition, copy);

            if needs_copy {
                self.copied.push((own, copy.append));
            }
            let is_checked = has_key && catalog.dedupe_window_ms(partition).is_some();
            conditions[at] = Some(if is_checked { vec![copy] } else { sources });
        }
        Ok(())
    }

    /// Reports a record that is stored without some of its copies.
    fn report_skipped(&mut self, topic: &TopicName, failure: &NoRoute) {
        let NoRoute { binding, reason, detail } = failure;
        count_skipped(reason);
        if !std::mem::replace(&mut self.has_logged, true) {
            tracing::warn!(%topic, %binding, %reason, %detail, "a record is stored without some of its copies");
        }
    }
}

impl InputBatch for Source<'_> {
    fn records(&self) -> &PlainBatch {
        &self.records
    }

    fn produced(&self, index: u32) -> RecordIndex {
        let own = RecordIndex { append: self.number, index };
        let Some(outputs) = &self.append.sources else { return own };
        let found = outputs.sources.binary_search_by_key(&index, |(output, _)| *output);
        found.map_or(own, |at| outputs.sources[at].1)
    }
}

fn count_skipped(reason: &'static str) {
    metrics::counter!("logmill_skipped_copies_total", "reason" => reason).increment(1);
}

/// Counts a record that bindings could not deliver to their queues, in their failures and in the
/// metrics. This is not logged, since every later record may miss those queues too.
pub(crate) fn report_undelivered(table: &RoutingTable, undelivered: &[(DeploymentName, NoQueue)]) {
    for (binding, why) in undelivered {
        table.record_undelivered(binding, why.detail());
    }
    for kind in [NoQueue::Missing, NoQueue::Denied, NoQueue::TooLarge] {
        if undelivered.iter().any(|(_, why)| *why == kind) {
            count_skipped(kind.reason());
        }
    }
}

/// Returns the failure of a record that has too many hops to be copied. This ends cycles that pass
/// through a lane, since queues and webhooks have no other hop limit.
fn too_many_hops(binding: &DeploymentName, hops: u8) -> Option<NoRoute> {
    (hops > HOPS_MAX).then(|| NoRoute {
        binding: binding.clone(),
        reason: "hops",
        detail: format!("the record has passed more than {HOPS_MAX} hops; check for a loop"),
    })
}

/// Returns the failure of the first binding that cannot make its copy of a record; `None` if all
/// can.
pub(super) fn missing(table: &RoutingTable, write: &RecordWrite) -> Result<Option<NoRoute>, Error> {
    let records = RecordBatch::from_records([&write.record])?.decompressed()?;
    let Some(record) = records.iter().next() else { return Ok(None) };
    let failure = table.destinations(&write.topic, &MatchInput::new(record)).failures.missing_copy;
    Ok(failure.or_else(|| too_many_hops(table.first_of(&write.topic)?.0, write.hops)))
}

/// Whether a topic stores its copy of a record. It does unless it is route-only, or the copy would
/// close a cycle: `deaths`, the record's earlier failures in queues, shows that it has failed on
/// this topic before, and that no worker has rejected it since.
fn stores(table: &RoutingTable, topic: &TopicName, deaths: Option<&DeathHistory>) -> bool {
    !table.catalog.is_route_only(topic) && !deaths.is_some_and(|deaths| deaths.is_cycle(topic))
}

/// Combines conditions with "or". Each condition lists records of which one must be stored, and an
/// empty one always holds.
fn any_of<'a>(conditions: impl Iterator<Item = &'a Vec<RecordIndex>>) -> Vec<RecordIndex> {
    let mut all = Vec::new();
    for condition in conditions {
        if condition.is_empty() {
            return Vec::new();
        }
        all.extend_from_slice(condition);
    }
    all.sort_unstable();
    all.dedup();
    all
}
