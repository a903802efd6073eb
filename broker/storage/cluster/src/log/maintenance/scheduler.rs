//! Schedules the deletion and rewriting of slices, on top of SlateDB's default compaction.
//!
//! A *slice* is a separately stored part of a shard's database; SlateDB calls it a segment. Its
//! *live* bytes are those that retention has not trimmed. A slice without any is deleted as a
//! whole. One that stores much more than its live bytes is *wasteful*, and may be rewritten.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use slatedb::compactor::{
    CompactionScheduler, CompactionSchedulerSupplier, CompactionSpec, CompactorStateView,
    SizeTieredCompactionSchedulerSupplier, SourceId,
};
use slatedb::config::CompactorOptions;
use slatedb::manifest::Segment;
use tokio::time::Instant;

use super::super::Shared;
use super::super::rows::Slice;
use super::{Compactions, stored_bytes, table_names};

/// The fewest reclaimable bytes that are worth a rewrite.
const DEAD_BYTES_MIN: u64 = 1 << 20;
/// The minimum time between two rewrites of a slice that remove its trimmed batches.
const REWRITE_EVERY: Duration = Duration::from_secs(600);

/// Creates the compaction scheduler for a shard's database.
pub(in super::super) struct SliceScheduler(pub(in super::super) Arc<Compactions>);

impl CompactionSchedulerSupplier for SliceScheduler {
    fn compaction_scheduler(
        &self,
        options: &CompactorOptions,
    ) -> Box<dyn CompactionScheduler + Send + Sync> {
        let merge = SizeTieredCompactionSchedulerSupplier::new().compaction_scheduler(options);
        Box::new(Slices {
            compactions: Arc::clone(&self.0),
            merge,
            jobs_max: options.max_concurrent_compactions,
            rewritten: Mutex::default(),
        })
    }
}

/// The compaction scheduler of a shard's database.
struct Slices {
    compactions: Arc<Compactions>,
    /// SlateDB's default scheduler, which merges tables of similar sizes.
    merge: Box<dyn CompactionScheduler + Send + Sync>,
    /// The maximum number of concurrent compactions.
    jobs_max: usize,
    rewritten: Mutex<HashMap<Slice, Rewritten>>,
}

/// The last rewrite of a slice.
struct Rewritten {
    time: Instant,
    /// The bytes that had been trimmed from the slice by the time of the rewrite.
    trimmed: u64,
}

impl CompactionScheduler for Slices {
    /// Proposes SlateDB's default merges, and then the deletion or rewrite of each slice that is
    /// due and not already being compacted.
    fn propose(&self, state: &CompactorStateView) -> Vec<CompactionSpec> {
        let mut specs = self.merge.propose(state);
        let Some(shared) = self.compactions.log() else { return specs };

        let jobs = state.compactions().into_iter().flat_map(|jobs| jobs.recent_compactions());
        let active: Vec<_> = jobs.filter(|job| job.active()).map(|job| job.spec()).collect();
        let segments = state.manifest().segments();
        let slices: Vec<_> = segments
            .iter()
            .filter_map(|segment| Some((Slice::from_key(segment.prefix())?, segment)))
            .filter(|(slice, _)| *slice != Slice::INDEX)
            .collect();
        self.rewritten.lock().retain(|known, _| slices.iter().any(|(slice, _)| slice == known));

        // With enough live data elsewhere, a slice can wait until it is deleted as a whole.
        let records = slices.iter().filter(|(slice, _)| *slice >= Slice::FIRST);
        let is_log_wasteful = is_wasteful(
            records.clone().map(|(_, segment)| stored_bytes(segment)).sum(),
            records.map(|(slice, _)| shared.partitions.live_bytes(*slice)).sum(),
        );

        for (slice, segment) in slices {
            let pending = || active.iter().copied().chain(&specs);
            // The compactor would discard further proposals.
            if pending().count() >= self.jobs_max {
                break;
            }
            if pending().any(|spec| spec.segment() == segment.prefix()) {
                continue;
            }
            let sources = sources(segment);
            if sources.is_empty() {
                continue;
            }

            let prefix = segment.prefix().clone();
            let is_closed = (Slice::FIRST..shared.current_slice()).contains(&slice);
            if is_closed && shared.partitions.live_bytes(slice) == 0 {
                specs.push(CompactionSpec::drain_segment(prefix, sources));
                continue;
            }

            let should_rewrite = match slice {
                _ if self.is_wanted(slice, segment) => true,
                Slice::COMPACTED => self.compactions.has_new_keys.swap(false, Ordering::AcqRel),
                _ => is_log_wasteful && self.claim_rewrite(&shared, slice, segment),
            };
            if should_rewrite {
                // A rewrite replaces the oldest run, or creates one with an unused ID.
                let runs = segments.iter().flat_map(Segment::compacted).map(|run| run.id);
                let used = runs.chain(pending().filter_map(CompactionSpec::destination));
                let unused = used.max().map_or(0, |id| id + 1);
                let destination = segment.compacted().last().map_or(unused, |run| run.id);
                specs.push(CompactionSpec::for_segment(prefix, sources, destination));
            }
        }
        self.compactions.has_garbage.fetch_or(!specs.is_empty(), Ordering::AcqRel);
        specs
    }
}

impl Slices {
    /// Whether a purge waits for the rewrite of tables that a slice still has.
    fn is_wanted(&self, slice: Slice, segment: &Segment) -> bool {
        let wanted = self.compactions.wanted.lock();
        wanted.get(&slice).is_some_and(|old| !table_names(segment).is_disjoint(old))
    }

    /// Decides whether to rewrite a slice without its trimmed batches, and if so, records the
    /// rewrite. The slice must be wasteful, and enough must have been trimmed since its last
    /// rewrite.
    fn claim_rewrite(&self, shared: &Shared, slice: Slice, segment: &Segment) -> bool {
        let live = shared.partitions.live_bytes(slice);
        let trimmed = shared.partitions.appended_bytes(slice).saturating_sub(live);
        let mut rewritten = self.rewritten.lock();
        // The stored size includes the overhead of rows, which a rewrite does not remove.
        let has_changed = |last: &Rewritten| {
            last.time.elapsed() >= REWRITE_EVERY && trimmed > last.trimmed + live / 8
        };
        let is_due = is_wasteful(stored_bytes(segment), live)
            && rewritten.get(&slice).is_none_or(has_changed);
        if is_due {
            rewritten.insert(slice, Rewritten { time: Instant::now(), trimmed });
        }
        is_due
    }
}

/// Whether more than 1.4 bytes are stored per live byte, and the excess is more than
/// [`DEAD_BYTES_MIN`].
fn is_wasteful(stored: u64, live: u64) -> bool {
    stored > live + (live / 5 * 2).max(DEAD_BYTES_MIN)
}

/// Lists all tables of a slice as the inputs of a compaction, newest first.
fn sources(segment: &Segment) -> Vec<SourceId> {
    let new = segment.l0().iter().map(|view| SourceId::SstView(view.id));
    new.chain(segment.compacted().iter().map(|run| SourceId::SortedRun(run.id))).collect()
}
