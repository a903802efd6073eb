//! Builds the copies that bindings make of the records of a commit.

use std::time::Instant;

use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{
    DeadLetter, DeathHistory, DeploymentName, Idempotency, PlainBatch, RecordBatch, RecordIndex,
    RecordRef, TopicName,
};
use logmill_state::Append;
use logmill_state::delivery::RecordWrite;

use super::OnFailure;
use super::route_only::{Copied, is_route_only, may_be_unrouted};
use super::table::RoutingTable;
use crate::Error;
use crate::limits::{
    HOPS_MAX, LONE_RECORD_BYTES_MAX, RECORD_COPIES_MAX, ROUTE_BYTES_MAX, ROUTE_TIME_MAX,
};
use crate::matching::MatchInput;
use crate::matching::bindings::{Destinations, NoQueue, NoRoute, RouteFailures};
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
    /// Size of its appends to internal topics, in bytes.
    internal_bytes: usize,
    started: Instant,
    /// Whether a skipped copy was logged. Once per commit is enough.
    has_logged: bool,
}

/// An append to a topic with bindings.
struct Source<'a> {
    /// Its index in the commit.
    number: usize,
    append: &'a Append,
    records: PlainBatch,
    topic: &'a TopicName,
    /// The first binding of the topic, which errors name if they concern all of them.
    binding: &'a DeploymentName,
}

impl<'a> Copier<'a> {
    /// The copies of all records, to follow these appends in their commit, and where those of the records
    /// that may be unrouted are.
    pub(super) fn copy_all(
        table: &'a RoutingTable,
        appends: &[Append],
        on_failure: OnFailure,
    ) -> Result<(BatchAccumulator, Vec<Copied>), Error> {
        let routed = appends.iter().filter(|append| append.sources.is_some());
        let is_transactional = appends.iter().any(|append| append.transaction.is_some());
        let is_internal = |append: &&Append| append.partition.topic.is_internal();
        let internal = appends.iter().filter(is_internal);
        let external = appends.iter().filter(|append| !is_internal(append));
        let mut copier = Self {
            table,
            on_failure,
            copies: BatchAccumulator::after(appends.len(), is_transactional),
            copied: Vec::new(),
            bytes: routed.map(|append| append.batch.bytes().len()).sum(),
            is_lone: external.map(|append| append.batch.record_count()).eq([1_u32]),
            internal_bytes: internal.map(|append| append.batch.bytes().len()).sum(),
            started: Instant::now(),
            has_logged: false,
        };
        for (number, append) in appends.iter().enumerate() {
            let Some(topic) = table.catalog.topic_name(append.partition.topic) else { continue };
            let Some((binding, _)) = table.bindings.first_of(topic) else { continue };
            let records = append.batch.decompressed(BATCH_BYTES_MAX)?;
            let source = Source { number, append, records, topic, binding };
            for record in &source.records {
                // Expressions cannot be preempted, so yield between records.
                yield_if_preempted(&|| false);
                copier.copy(&source, record)?;
            }
        }
        Ok((copier.copies, copier.copied))
    }

    fn copy(&mut self, source: &Source<'_>, record: RecordRef<'_>) -> Result<(), Error> {
        let failure = |reason: &'static str, detail: String| NoRoute {
            binding: source.binding.clone(),
            reason,
            detail,
        };
        if let Err(limit) = check_hops(source.append.hops) {
            self.report_skipped(source.topic, &failure("hops", limit.to_string()));
            return Ok(());
        }
        let table = self.table;
        let mut destinations = table.bindings.destinations(source.topic, &MatchInput::new(record));
        if let Some(skipped) = &destinations.failures.subscriber {
            self.report_skipped(source.topic, skipped);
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
                let index = source.produced_index(record.offset_delta);
                let reason = reason.to_owned();
                return Err(Error::RouterRejected { deployment: binding, index, reason, detail });
            }
        }
        report_undelivered(table, &destinations.failures.undelivered);
        self.add(source, record, &destinations, deaths.as_ref())
    }

    /// Adds the copies of a record. Each is stored only if the record is stored in a topic that leads to it.
    fn add(
        &mut self,
        source: &Source<'_>,
        record: RecordRef<'_>,
        destinations: &Destinations<'_>,
        deaths: Option<&DeathHistory>,
    ) -> Result<(), Error> {
        if destinations.found.len() == 1 {
            return Ok(());
        }
        let catalog = &self.table.catalog;
        let Source { number, append, .. } = *source;
        let has_key = record.control(Idempotency::HEADER).is_some();
        let may_be_dropped = append.sources.is_some() || (has_key && append.keys.is_some());
        let own = RecordIndex { append: number, index: record.offset_delta };
        let needs_copy = may_be_unrouted(catalog, append);
        // For each destination so far: it stores the record if any of these is stored; empty for always.
        let mut conditions: Vec<Option<Vec<RecordIndex>>> = vec![None; destinations.found.len()];
        conditions[0] = Some(may_be_dropped.then_some(own).into_iter().collect());
        let mut write = RecordWrite {
            topic: source.topic.clone(),
            record: record.to_record(source.records.bytes()),
            hops: 0,
            deliver_at: None,
        };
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
                let copy = RecordWrite {
                    topic: write.topic.clone(),
                    record,
                    hops: write.hops,
                    deliver_at: None,
                };
                self.copies.add(catalog, &copy, keyless)
            };
            let partition = added.map_err(|TopicMissing(topic)| Error::RouterNotReady {
                deployment: destination.binding.unwrap_or(source.binding).clone(),
                state: format!("waiting for topic {topic}, which does not exist"),
            })?;
            if needs_copy {
                self.copied.extend(self.copies.newest(partition).map(|copy| (own, copy.append)));
            }
            let is_checked = has_key && catalog.dedupe_window_ms(partition.topic).is_some();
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

impl Source<'_> {
    /// The index of a record in its producer's batch. For a router's output, that of its source.
    fn produced_index(&self, index: u32) -> u32 {
        let mut sources = self.append.sources.iter().flat_map(|outputs| &outputs.sources);
        sources.find(|(output, _)| *output == index).map_or(index, |(_, source)| source.index)
    }
}

fn count_skipped(reason: &'static str) {
    metrics::counter!("logmill_skipped_copies_total", "reason" => reason).increment(1);
}

/// Reports the queues that miss a record. It is not logged, since every later record may miss them too.
pub(crate) fn report_undelivered(table: &RoutingTable, undelivered: &[(DeploymentName, NoQueue)]) {
    for (binding, why) in undelivered {
        table.record_undelivered(binding, *why);
    }
    for kind in [NoQueue::Missing, NoQueue::Denied, NoQueue::TooLarge] {
        if undelivered.iter().any(|(_, why)| *why == kind) {
            count_skipped(kind.reason());
        }
    }
}

/// The number and the bytes of the copies of a record that are stored.
fn measure(
    table: &RoutingTable,
    destinations: &Destinations<'_>,
    record: RecordRef<'_>,
    deaths: Option<&DeathHistory>,
) -> (usize, usize) {
    let stored = destinations.found[1..].iter().filter(|to| stores(table, to.topic, deaths));
    stored.fold((0, 0), |(copies, bytes), to| {
        (copies + 1, bytes + record.encoded().len() + to.headers.bytes())
    })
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
    let own = if is_route_only(&table.catalog, topic) { 0 } else { record.encoded().len() };
    LONE_RECORD_BYTES_MAX - own
}

/// Which commits have room for the copies of a record.
pub(super) fn fit(table: &RoutingTable, write: &RecordWrite) -> Result<Fit, Error> {
    let records = RecordBatch::from_records([&write.record])?.decompressed(BATCH_BYTES_MAX)?;
    let Some(record) = records.iter().next() else { return Ok(Fit::Shared) };
    let input = MatchInput::new(record);
    let mut destinations = table.bindings.destinations(&write.topic, &input);
    if let Some(NoRoute { binding, detail, .. }) = destinations.failures.missing_copy.take() {
        return Ok(Fit::Incomplete { binding, detail });
    }
    let deaths = DeathHistory::from_record(&write.record);
    let (copies, bytes) = measure(table, &destinations, record, deaths.as_ref());
    let checked = check_hops(write.hops).and_then(|()| check_count(copies));
    if let (Err(limit), Some((binding, _))) = (checked, table.bindings.first_of(&write.topic)) {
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
    !is_route_only(&table.catalog, topic) && !deaths.is_some_and(|deaths| deaths.is_cycle(topic))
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
