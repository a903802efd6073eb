//! Schedules slice deletions and rewrites on top of SlateDB's default compaction.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use slatedb::compactor::{
    CompactionRequest, CompactionScheduler, CompactionSchedulerSupplier, CompactionSpec,
    CompactorStateView, SizeTieredCompactionSchedulerSupplier, SourceId,
};
use slatedb::config::CompactorOptions;
use slatedb::manifest::Segment;

use super::super::Shared;
use super::super::rows::Slice;
use super::Compactions;

/// A smaller slice isn't worth rewriting.
const REWRITE_BYTES_MIN: u64 = 32 << 20;

/// Creates the scheduler.
pub(in super::super) struct SliceScheduler(pub(in super::super) Arc<Compactions>);

impl CompactionSchedulerSupplier for SliceScheduler {
    fn compaction_scheduler(
        &self,
        options: &CompactorOptions,
    ) -> Box<dyn CompactionScheduler + Send + Sync> {
        let merge = SizeTieredCompactionSchedulerSupplier::new().compaction_scheduler(options);
        Box::new(Slices { compactions: Arc::clone(&self.0), merge, rewritten: Mutex::default() })
    }
}

struct Slices {
    compactions: Arc<Compactions>,
    merge: Box<dyn CompactionScheduler + Send + Sync>,
    rewritten: Mutex<HashMap<Slice, Rewritten>>,
}

/// The last rewrite of a slice.
struct Rewritten {
    is_running: bool,
    /// Its size afterwards, in bytes.
    runs: u64,
    /// Its live bytes at the time.
    live: u64,
}

impl Default for Rewritten {
    fn default() -> Self {
        Self { is_running: false, runs: 0, live: u64::MAX }
    }
}

impl CompactionScheduler for Slices {
    fn propose(&self, state: &CompactorStateView) -> Vec<CompactionSpec> {
        let mut specs = self.merge.propose(state);
        let Some(shared) = self.compactions.log() else { return specs };
        let compactions = state
            .compactions()
            .into_iter()
            .flat_map(|compactions| compactions.recent_compactions());
        let active = compactions.filter(|job| job.active()).map(|job| job.spec().segment().clone());
        let busy: HashSet<Bytes> =
            active.chain(specs.iter().map(|spec| spec.segment().clone())).collect();
        for segment in state.manifest().segments() {
            if let Some(slice) = Slice::from_key(segment.prefix())
                && slice != Slice::INDEX
                && !busy.contains(segment.prefix())
            {
                specs.extend(self.clean(state, &shared, slice, segment));
            }
        }
        specs
    }
}

impl Slices {
    fn clean(
        &self,
        state: &CompactorStateView,
        shared: &Shared,
        slice: Slice,
        segment: &Segment,
    ) -> Option<CompactionSpec> {
        let live = shared.partitions.live_bytes(slice);
        let is_growing = slice == Slice::COMPACTED || slice >= shared.current_slice();
        if live == 0 && !is_growing {
            return drain(segment);
        }
        let runs: u64 = segment.compacted().iter().map(|run| run.estimate_size()).sum();
        let mut rewritten = self.rewritten.lock();
        let last = rewritten.entry(slice).or_default();
        if std::mem::take(&mut last.is_running) {
            last.runs = runs;
        }
        let is_worth_it = match slice {
            // The amount of superseded data is only known after the rewrite.
            Slice::COMPACTED => {
                self.compactions.keys().is_some() && runs >= 2 * last.runs + REWRITE_BYTES_MIN
            }
            _ => !is_growing && runs >= 2 * live + REWRITE_BYTES_MIN && last.live >= 2 * live,
        };
        if !is_worth_it {
            return None;
        }
        let segment = segment.prefix().clone();
        let specs = self.merge.generate(state, &CompactionRequest::FullSegment { segment }).ok()?;
        *last = Rewritten { is_running: true, runs, live };
        specs.into_iter().next()
    }
}

/// Removes a whole slice, without reading it.
fn drain(segment: &Segment) -> Option<CompactionSpec> {
    let new = segment.l0().iter().map(|view| SourceId::SstView(view.id));
    let merged = segment.compacted().iter().map(|run| SourceId::SortedRun(run.id));
    let sources: Vec<SourceId> = new.chain(merged).collect();
    (!sources.is_empty()).then(|| CompactionSpec::drain_segment(segment.prefix().clone(), sources))
}
