//! Builds the copies that bindings make of the records of a commit.

use std::collections::HashSet;
use std::time::Instant;

use logmill_catalog::Role;
use logmill_matching::MatchInput;
use logmill_matching::bindings::{
    Destinations, NoQueue, NoRoute, RouteFailures, destinations_until,
};
use logmill_model::limits::{BATCH_BYTES_MAX, HOPS_MAX, excess_bytes};
use logmill_model::{
    DeadLetter, DeathHistory, DeploymentName, Idempotency, PlainBatch, RecordBatch, RecordIndex,
    RecordRef, TopicName,
};
use logmill_state::Append;
use logmill_state::delivery::RecordWrite;

use super::OnFailure;
use super::order::{InputBatch, InputOrder};
use super::route_only::{Copied, may_be_unrouted};
use super::table::RoutingTable;
use crate::Error;
use crate::limits::{LONE_RECORD_BYTES_MAX, RECORD_COPIES_MAX, ROUTE_BYTES_MAX, ROUTE_TIME_MAX};
use crate::modules::outputs::{BatchAccumulator, TopicMissing};
use crate::modules::pool::yield_if_preempted;

/// The commits that have room for all copies of a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Fit {
    /// Also one with other records.
    Shared,
    /// Only one without other records.
    Alone,
    Never,
    /// None, because a binding cannot make its copy.
    Incomplete {
        binding: DeploymentName,
        detail: String,
    },
}

/// A limit that keeps a record from being copied.
#[derive(Debug, thiserror::Error)]
enum CopyLimit {
    #[error("the record has passed more than {HOPS_MAX} hops; check for a loop")]
    Hops,
    #[error("more than {RECORD_COPIES_MAX} copies of one record")]
    Count,
}

/// Copies the records of one commit.
pub(super) struct Copier<'a> {
    table: &'a RoutingTable,
    on_failure: OnFailure,
    copies: BatchAccumulator,
    /// One entry for each copy of a record that may be unrouted.
    copied: Vec<Copied>,
    /// Size of the outputs of routers, and of the copies of records that may be rejected, in bytes.
    bytes: usize,
    /// Whether the commit has only one record for the users' topics.
    is_lone: bool,
    /// Size of its appends to internal topics and of its corrections, in bytes.
    internal_bytes: usize,
    started: Instant,
    /// Whether a skipped copy was logged. Once per commit is enough.
    has_logged: bool,
}

/// An append to a topic with bindings, or one that is merged.
struct Source<'a> {
    /// Its index in the commit.
    number: usize,
    append: &'a Append,
    records: PlainBatch,
    topic: &'a TopicName,
    /// The first binding of the topic, which errors name if they concern all of them.
    binding: Option<&'a DeploymentName>,
    /// Whether its records are stored among the copies: see [`move_merged_last`].
    is_merged: bool,
}

/// Moves the outputs of routers to the end if bindings may copy to their topic as well, and returns the number of
/// the other appends. These outputs are *merged* with the copies, so that the topic gets both in the order of the list.
///
/// A producer's own batches are exempt: each change of hops starts an append, so they could exceed the limit of a
/// commit, and clients resend a batch unchanged.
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

impl<'a> Copier<'a> {
    /// The copies of all records, to follow the first `kept` appends in their commit, and where those of the
    /// records that may be unrouted are. The other appends are merged with the copies.
    pub(super) fn copy_all(
        table: &'a RoutingTable,
        appends: &[Append],
        kept: usize,
        order: &InputOrder,
        on_failure: OnFailure,
    ) -> Result<(BatchAccumulator, Vec<Copied>), Error> {
        let routed = appends.iter().filter(|append| append.sources.is_some());
        let is_transactional = appends.iter().any(|append| append.transaction.is_some());
        let is_internal = |append: &&Append| {
            let topic = append.partition.topic;
            // An output that a repair emits is never without its correction.
            let is_correction = |name| {
                table.catalog.has_user(name, Role::Corrections) && table.first_of(name).is_none()
            };
            topic.is_internal() || table.catalog.topic_name(topic).is_some_and(is_correction)
        };
        let internal = appends.iter().filter(is_internal);
        let external = appends.iter().filter(|append| !is_internal(append));
        let mut copier = Self {
            table,
            on_failure,
            copies: BatchAccumulator::after(kept, is_transactional),
            copied: Vec::new(),
            bytes: routed.map(counted_bytes).sum(),
            is_lone: external.map(|append| append.batch.record_count()).eq([1_u32]),
            internal_bytes: internal.map(counted_bytes).sum(),
            started: Instant::now(),
            has_logged: false,
        };
        let sources = appends.iter().enumerate().filter_map(|(number, append)| {
            let topic = table.catalog.topic_name(append.partition.topic)?;
            let binding = table
                .first_of(topic)
                .filter(|_| !table.catalog.is_routed_on_arrival(append.partition))
                .map(|(name, _)| name);
            let is_merged = number >= kept;
            if binding.is_none() && !is_merged {
                return None;
            }
            let records = append.batch.decompressed(BATCH_BYTES_MAX).map_err(Error::from);
            Some(records.map(|records| Source {
                number,
                append,
                records,
                topic,
                binding,
                is_merged,
            }))
        });
        order.visit(sources, |source, record| {
            // Expressions cannot be preempted, so yield between records.
            yield_if_preempted(&|| false);
            copier.copy(source, record)
        })?;
        Ok((copier.copies, copier.copied))
    }

    fn copy(&mut self, source: &Source<'_>, record: RecordRef<'_>) -> Result<(), Error> {
        let own = match source.is_merged {
            true => self.merge(source, record),
            false => RecordIndex { append: source.number, index: record.offset_delta },
        };
        let Some(binding) = source.binding else { return Ok(()) };
        let failure = |reason: &'static str, detail: String| NoRoute {
            binding: binding.clone(),
            reason,
            detail,
        };
        if let Err(limit) = check_hops(source.append.hops) {
            self.report_skipped(source.topic, &failure("hops", limit.to_string()));
            return Ok(());
        }
        let table = self.table;
        let is_routed_on_arrival = |name: &TopicName| {
            let topic = table.catalog.topic(name).filter(|topic| topic.policy.dedupes_per_key());
            let is_dead_letter = || record.control(DeadLetter::MARKER).is_some();
            topic.is_some_and(|topic| {
                topic.is_routed_on_arrival(self.copies.place(topic, record.key, is_dead_letter, 0))
            })
        };
        let mut destinations = destinations_until(
            table,
            source.topic,
            &MatchInput::new(record),
            &is_routed_on_arrival,
        );
        if let Some(skipped) = &destinations.failures.subscriber {
            self.report_skipped(source.topic, skipped);
        }
        // The alternate exchange cannot be reached, and a `basic.nack` has no reason.
        if let Some(NoRoute { binding, reason: NoRoute::UNROUTED, detail }) =
            &destinations.failures.missing_copy
            && !std::mem::replace(&mut self.has_logged, true)
        {
            tracing::warn!(exchange = %binding, %detail, "cannot route a record");
        }
        let deaths = record.control(DeathHistory::HEADER).and_then(DeathHistory::decode);
        let (copies, bytes) = measure(table, &destinations, record, deaths.as_ref());
        let bytes_max = match self.is_lone {
            true => lone_bytes_max(table, source.topic, record).saturating_sub(self.internal_bytes),
            false => ROUTE_BYTES_MAX,
        };
        let too_large =
            || failure("output-limit", format!("more than {bytes_max} bytes for one batch"));
        let too_many =
            check_count(copies).err().map(|limit| failure("output-limit", limit.to_string()));
        let has_failed = deaths.is_some() || record.control(DeadLetter::MARKER).is_some();
        if self.on_failure == OnFailure::Store || has_failed {
            if let Some(failure) = too_many.or_else(|| (bytes > bytes_max).then(too_large)) {
                self.report_skipped(source.topic, &failure);
                return Ok(());
            }
            let RouteFailures { missing_copy, rejection, .. } = &destinations.failures;
            for failure in missing_copy.iter().chain(rejection) {
                self.report_skipped(source.topic, failure);
            }
        } else {
            self.bytes += bytes;
            let too_slow = || {
                let seconds = ROUTE_TIME_MAX.as_secs();
                failure("deadline", format!("more than {seconds} s for one batch"))
            };
            let RouteFailures { missing_copy, rejection, .. } = &mut destinations.failures;
            let failure = missing_copy.take().or_else(|| rejection.take());
            let failure = failure.or(too_many).or_else(|| (self.bytes > bytes_max).then(too_large));
            let failure =
                failure.or_else(|| (self.started.elapsed() > ROUTE_TIME_MAX).then(too_slow));
            if let Some(NoRoute { binding, reason, detail }) = failure {
                let index = source.produced(record.offset_delta).index;
                let reason = reason.to_owned();
                return Err(Error::RouterRejected { deployment: binding, index, reason, detail });
            }
        }
        report_undelivered(table, &destinations.failures.undelivered);
        self.add(source, binding, record, own, &destinations, deaths.as_ref())
    }

    /// Adds an output of a router, and returns its new place in the commit.
    fn merge(&mut self, source: &Source<'_>, record: RecordRef<'_>) -> RecordIndex {
        let partition = source.append.partition;
        let produced = source.produced(record.offset_delta);
        self.copies.sources = vec![produced];
        self.copies.add_to(partition, &source.records.share(&record), source.append.hops);
        let place = self.copies.newest(partition).expect("it was just added");
        self.copied.push((produced, place.append));
        place
    }

    /// Adds the copies of a record. Each is stored only if the record is stored in a topic that leads to it.
    fn add(
        &mut self,
        source: &Source<'_>,
        binding: &DeploymentName,
        record: RecordRef<'_>,
        own: RecordIndex,
        destinations: &Destinations<'_>,
        deaths: Option<&DeathHistory>,
    ) -> Result<(), Error> {
        if destinations.found.len() == 1 {
            return Ok(());
        }
        let catalog = &self.table.catalog;
        let append = source.append;
        let has_key = record.control(Idempotency::HEADER).is_some();
        let may_be_dropped = append.sources.is_some() || (has_key && append.keys.is_some());
        let needs_copy = may_be_unrouted(catalog, append);
        // For each destination so far: it stores the record if any of these is stored; empty for always.
        let mut conditions: Vec<Option<Vec<RecordIndex>>> = vec![None; destinations.found.len()];
        conditions[0] = Some(may_be_dropped.then_some(own).into_iter().collect());
        let mut write =
            RecordWrite::new(source.topic.clone(), record.to_record(source.records.bytes()), 0);
        for at in destinations.in_flow_order() {
            let destination = &destinations.found[at];
            let before = destination.from.iter().filter_map(|from| conditions[*from].as_ref());
            self.copies.sources = any_of(before);
            if !stores(self.table, destination.topic, deaths) {
                conditions[at] = Some(std::mem::take(&mut self.copies.sources));
                continue;
            }
            write.topic.clone_from(destination.topic);
            write.hops = append.hops + destination.hops;
            // Records without a key are spread by batch checksum, so retries are deterministic.
            let keyless = u64::from(append.batch.crc());
            let added = if destination.headers.is_empty() {
                self.copies.add(catalog, &write, keyless)
            } else {
                let record = destination.headers.set_on(write.record.clone());
                let copy = RecordWrite::new(write.topic.clone(), record, write.hops);
                self.copies.add(catalog, &copy, keyless)
            };
            let partition = added.map_err(|TopicMissing(topic)| Error::RouterNotReady {
                deployment: destination.binding.unwrap_or(binding).clone(),
                state: format!("waiting for topic {topic}, which does not exist"),
            })?;
            if needs_copy {
                self.copied.extend(self.copies.newest(partition).map(|copy| (own, copy.append)));
            }
            let is_checked = has_key && catalog.dedupe_window_ms(partition).is_some();
            conditions[at] = Some(match is_checked {
                true => self.copies.newest(partition).into_iter().collect(),
                false => std::mem::take(&mut self.copies.sources),
            });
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

/// Reports the queues that miss a record. It is not logged, since every later record may miss them too.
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

/// The size of an append, without the [excess](excess_bytes) of a large record, which has a batch of its own.
fn counted_bytes(append: &Append) -> usize {
    let bytes = append.batch.bytes().len();
    if append.batch.record_count() == 1 { bytes - excess_bytes(bytes) } else { bytes }
}

/// The number and the bytes of the copies of a record that are stored, without the [excess](excess_bytes) of the first.
fn measure(
    table: &RoutingTable,
    destinations: &Destinations<'_>,
    record: RecordRef<'_>,
    deaths: Option<&DeathHistory>,
) -> (usize, usize) {
    let stored = destinations.found[1..].iter().filter(|to| stores(table, to.topic, deaths));
    let size = record.encoded().len();
    let (copies, bytes) =
        stored.fold((0, 0), |(copies, bytes), to| (copies + 1, bytes + size + to.headers.bytes()));
    (copies, bytes.saturating_sub(excess_bytes(size)))
}

/// Checks that a record with this many hops is still copied. This ends cycles that pass a lane. Queues and
/// webhooks have no other limit.
fn check_hops(hops: u8) -> Result<(), CopyLimit> {
    if hops > HOPS_MAX {
        return Err(CopyLimit::Hops);
    }
    Ok(())
}

/// Checks that a commit can hold this many copies of one record.
fn check_count(copies: usize) -> Result<(), CopyLimit> {
    if copies > RECORD_COPIES_MAX {
        return Err(CopyLimit::Count);
    }
    Ok(())
}

/// The bytes that are left for the copies of a record that is alone in its commit.
fn lone_bytes_max(table: &RoutingTable, topic: &TopicName, record: RecordRef<'_>) -> usize {
    let own = if table.catalog.is_route_only(topic) { 0 } else { record.encoded().len() };
    LONE_RECORD_BYTES_MAX - (own - excess_bytes(own))
}

/// Which commits have room for the copies of a record.
pub(super) fn fit(table: &RoutingTable, write: &RecordWrite) -> Result<Fit, Error> {
    let records = RecordBatch::from_records([&write.record])?.decompressed(BATCH_BYTES_MAX)?;
    let Some(record) = records.iter().next() else { return Ok(Fit::Shared) };
    let input = MatchInput::new(record);
    let mut destinations = table.destinations(&write.topic, &input);
    if let Some(NoRoute { binding, detail, .. }) = destinations.failures.missing_copy.take() {
        return Ok(Fit::Incomplete { binding, detail });
    }
    let deaths = DeathHistory::from_record(&write.record);
    let (copies, bytes) = measure(table, &destinations, record, deaths.as_ref());
    let checked = check_hops(write.hops).and_then(|()| check_count(copies));
    if let (Err(limit), Some((binding, _))) = (checked, table.first_of(&write.topic)) {
        return Ok(Fit::Incomplete { binding: binding.clone(), detail: limit.to_string() });
    }
    Ok(if bytes <= ROUTE_BYTES_MAX {
        Fit::Shared
    } else if bytes <= lone_bytes_max(table, &write.topic, record) {
        Fit::Alone
    } else {
        Fit::Never
    })
}

/// Whether a topic stores its copy of a record with this history.
fn stores(table: &RoutingTable, topic: &TopicName, deaths: Option<&DeathHistory>) -> bool {
    !table.catalog.is_route_only(topic) && !deaths.is_some_and(|deaths| deaths.is_cycle(topic))
}

/// Combines conditions of which one must hold. An empty one always holds.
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
