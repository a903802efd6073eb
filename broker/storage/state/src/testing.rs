//! Test support for this crate and the engine: a mock clock, and logs to recover from.

#[cfg(test)]
pub(crate) mod transactions;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use logmill_log::faulty::FaultyStorage;
use logmill_log::{JournalStore, LogStore, MemoryStore, OpenLog, Settings, StoredBatch};
use logmill_model::{
    Csn, DeploymentId, DeploymentName, DeploymentSpec, Envelope, ModuleDigest, ModuleLimits,
    Offset, PartitionId, Record, RecordBatch, Timestamp, TopicId, World,
};
use logmill_wire::{ReplayBaseline, ReplayMode, ReplayState};
use tokio::runtime::Builder;

use crate::Error;
use crate::budget::Budgets;
use crate::clock::{BootId, TimeSource};
use crate::internal::{
    RecordedOrder, RepairPhase, RepairRecord, ReplayRange, ReplayRecord, ReplayedVersion,
    ReplaysRecord, VersionRecord,
};
use crate::recovery::{RecoveredState, recover};

/// Blocks until a future that needs no other task is complete. This works both inside and outside
/// of an async runtime.
pub fn wait<T: Send>(future: impl Future<Output = T> + Send) -> T {
    let run = || Builder::new_current_thread().build().expect("a runtime").block_on(future);
    std::thread::scope(|scope| scope.spawn(run).join().expect("the future does not panic"))
}

/// Wraps a batch as a log would return it from `base_offset`.
pub fn stored_batch(base_offset: Offset, batch: RecordBatch) -> StoredBatch {
    let envelope = Envelope {
        base_offset,
        append_ts: Timestamp(1),
        csn: Csn(1),
        producer: None,
        last_delta: batch.last_delta(),
        records: batch.record_count(),
        bytes: batch.bytes().len() as u32,
        crc: batch.crc(),
        rewritten: false,
        awaits_routing: false,
        has_lineage: false,
        watermark: None,
        compression: batch.compression(),
        hops: 0,
        transaction: None,
    };
    StoredBatch { partition: PartitionId::new(TopicId(32), 0), envelope, batch }
}

/// Creates the record of a replay of the offsets 10 to 20 of one partition.
pub fn replay(state: ReplayState, mode: ReplayMode) -> ReplayRecord {
    let name: DeploymentName = "m".parse().expect("a valid name");
    let settings = DeploymentSpec::new(&name, World::Consumer);
    let digest = Some(ModuleDigest([7; 32]));
    let created_ts = Timestamp(0);
    let version = VersionRecord { digest, settings, created_ts, note: None, records: 0 };
    let limits = ModuleLimits::default();
    let source = PartitionId::new(TopicId(32), 0);
    ReplayRecord {
        rate_shares: None,
        shards: Vec::new(),
        deployment: DeploymentId(3),
        name,
        mode,
        compare: ReplayBaseline::Recorded,
        rate: None,
        options: crate::internal::ReplayOptions::default(),
        version: ReplayedVersion { number: 1, is_candidate: false, limits, version },
        baseline: None,
        ranges: vec![ReplayRange { source, from: Offset(10), to: Offset(20) }],
        removed: Vec::new(),
        order: RecordedOrder::default(),
        outputs: crate::internal::ReplayOutputs::default(),
        hold: None,
        moved_by: None,
        earliest_start: None,
        repair: None,
        choices: None,
        created_ts,
        state,
        reason: None,
        ended_ts: None,
        are_examples_removed: false,
        may_read_erased: false,
    }
}

/// Creates the record in `_replays` of a repair with two pages. `first` is the offset of its first
/// page, and also its ID.
pub fn repair(deployment: DeploymentId, first: Offset, phase: RepairPhase) -> Record {
    let amendments = first..first.next();
    let swap = amendments.end..amendments.end.next();
    let repair = RepairRecord {
        deployment,
        ranges: Vec::new(),
        starts: Default::default(),
        begins_by_time: false,
        applied_ts: Timestamp(1),
        swapped_ts: None,
        corrected_topics: std::collections::BTreeSet::new(),
        rewritten_topics: std::collections::BTreeSet::new(),
        topics_with_delays: std::collections::BTreeSet::new(),
        first_page: first,
        restart_points: first..first,
        amendments,
        swap,
        phase,
    };
    ReplaysRecord::Repair(logmill_wire::ReplayId(first.0), Some(repair)).encode()
}

/// The storage in which a test keeps its log: memory, or a simulated disk that can fail.
pub trait Disk {
    fn store(&self) -> Box<dyn LogStore>;

    /// Opens the log and recovers all state from it.
    fn open_log(&self) -> Result<(OpenLog, RecoveredState), Error> {
        self.open_log_with(Budgets::default())
    }

    /// Like [`open_log`](Self::open_log), with these memory budgets.
    fn open_log_with(&self, budgets: Budgets) -> Result<(OpenLog, RecoveredState), Error> {
        wait(recover(&*self.store(), budgets, Arc::new(|_| {})))
    }
}

impl Disk for MemoryStore {
    fn store(&self) -> Box<dyn LogStore> {
        Box::new(self.clone())
    }
}

impl Disk for FaultyStorage {
    /// Creates a store that writes no checkpoints of its own, so that each sync belongs to a
    /// commit. If the simulated disk stopped at a checkpoint, a lane would retry its reads forever.
    fn store(&self) -> Box<dyn LogStore> {
        let checkpoint_after = Duration::from_secs(3600);
        let settings =
            Settings { journal_file_bytes: 64 << 10, checkpoint_after, ..Settings::default() };
        Box::new(JournalStore::new(Arc::new(self.clone()), settings))
    }
}

/// A time source that tests advance manually.
#[derive(Clone, Default)]
pub struct MockClock(Arc<MockClockInner>);

#[derive(Default)]
struct MockClockInner {
    passed_ms: AtomicU64,
    /// How far the wall clock is ahead of the correct time, in milliseconds.
    ahead_ms: AtomicU64,
    boot: AtomicU64,
}

impl MockClock {
    /// The time at which a mock clock starts. It exceeds the largest accepted jump, so that no time
    /// is before 1970.
    pub const BEGIN: Timestamp = Timestamp(1_000_000_000);

    pub fn new() -> Self {
        Self::default()
    }

    pub fn advance(&self, ms: u64) {
        self.0.passed_ms.fetch_add(ms, Relaxed);
    }

    pub fn now(&self) -> Timestamp {
        Self::BEGIN.plus_ms(self.0.passed_ms.load(Relaxed))
    }

    pub fn set_ahead(&self, ms: u64) {
        self.0.ahead_ms.store(ms, Relaxed);
    }

    pub fn reboot(&self) {
        self.0.boot.fetch_add(1, Relaxed);
    }
}

impl TimeSource for MockClock {
    fn wall(&self) -> Timestamp {
        self.now().plus_ms(self.0.ahead_ms.load(Relaxed))
    }

    fn since_boot_ms(&self) -> u64 {
        self.now().0
    }

    fn boot_id(&self) -> Option<BootId> {
        Some(u128::from(self.0.boot.load(Relaxed)).to_le_bytes())
    }
}
