//! Logs on an in-memory store whose requests are counted. For tests on one thread with a paused clock.
#![expect(clippy::disallowed_methods, reason = "tests may spawn tasks directly")]

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use logmill_cluster::{Bucket, Ownership, Sizes, SlateStore};
use logmill_log::{
    CompactionRules, CompactionTimes, Durability, ExpectedState, Log, LogHost, LogStore as _,
    LogWriter, NewEntry, NotCommitted, OpenLog, StoredBatch, TaskFuture,
};
use logmill_model::internal::SegmentsRecord;
use logmill_model::{Csn, Offset, PartitionId, RecordBatch, ShardId, Timestamp, TopicId};
use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use object_store::{ObjectStore, ObjectStoreExt as _};
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::log::{Ends, stored};

/// The duration of a PUT or a GET.
pub(crate) const LATENCY: Duration = Duration::from_millis(5);
/// The only partition that is compacted by key.
pub(crate) const COMPACTED: PartitionId = PartitionId::new(TopicId(33), 0);

/// Advances the paused clock, which takes no real time. Unlike `tokio::time::advance`, this runs
/// the background tasks at each of their timers on the way.
pub(crate) async fn skip(duration: Duration) {
    tokio::time::timeout(duration, std::future::pending::<()>()).await.unwrap_err();
}

/// A store, and a recorder for the metrics of its requests.
pub(crate) struct CountedStore {
    objects: Arc<dyn ObjectStore>,
    /// By name, operation and kind.
    counters: Mutex<BTreeMap<String, Arc<AtomicU64>>>,
}

impl CountedStore {
    pub(crate) fn new() -> Self {
        let config = ThrottleConfig {
            wait_put_per_call: LATENCY,
            wait_get_per_call: LATENCY,
            ..ThrottleConfig::default()
        };
        let objects = Arc::new(ThrottledStore::new(InMemory::new(), config));
        Self { objects, counters: Mutex::default() }
    }

    /// Connects a broker, whose caches are empty.
    pub(crate) async fn connect(&self, is_local: bool) -> Bucket {
        let objects = Arc::clone(&self.objects);
        Bucket::in_store(objects, Path::default(), "memory:", is_local).await.unwrap()
    }

    /// Connects a broker to the cluster that [`Self::move_to_escaped_prefix`] has moved.
    pub(crate) async fn connect_to_escaped_prefix(&self) -> Bucket {
        let prefix = Path::parse("münchen").unwrap();
        Bucket::in_store(Arc::clone(&self.objects), prefix, "memory:", false).await.unwrap()
    }

    /// Moves all objects to where format 31 has them if the URL has the prefix `münchen`.
    pub(crate) async fn move_to_escaped_prefix(&self) {
        for from in self.paths().await {
            let has_rows = ["/log/wal/", "/log/compacted/"].iter().any(|dir| from.contains(dir));
            let prefix = if has_rows { "m%C3%BCnchen" } else { "münchen" };
            let to = Path::parse(format!("{prefix}/{from}")).unwrap();
            self.objects.rename(&Path::from(from), &to).await.unwrap();
        }
    }

    pub(crate) async fn paths(&self) -> Vec<String> {
        let paths = self.objects.list(None).map_ok(|object| object.location.to_string());
        paths.try_collect().await.unwrap()
    }

    /// Opens shard 0 on another broker.
    pub(crate) async fn open(&self, is_local: bool) -> Shard {
        Shard::open(&Arc::new(self.connect(is_local).await), ShardId(0), Sizes::default()).await
    }

    /// The number of empty objects in a directory.
    pub(crate) async fn count_empty(&self, dir: &str) -> usize {
        let objects = self.objects.list(Some(&Path::from(dir)));
        let objects: Vec<_> = objects.try_collect().await.unwrap();
        objects.iter().filter(|object| object.size == 0).count()
    }

    /// Prints the counters and resets them.
    pub(crate) fn report(&self, title: &str) {
        let counters = std::mem::take(&mut *self.counters.lock());
        eprintln!("{title}: {counters:?}");
    }

    /// The sum of the counters that match, such as `bytes get` or `requests put wal`.
    pub(crate) fn count(&self, prefix: &str) -> u64 {
        let counters = self.counters.lock();
        let matching = counters.iter().filter(|(name, _)| name.starts_with(prefix));
        matching.map(|(_, counter)| counter.load(Ordering::Relaxed)).sum()
    }

    /// Returns the contents of all objects.
    pub(crate) async fn contents(&self) -> Vec<Vec<u8>> {
        let objects: Vec<_> = self.objects.list(None).try_collect().await.unwrap();
        let mut contents = Vec::new();
        for object in objects {
            // The log may have deleted the object since it was listed.
            if let Ok(found) = self.objects.get(&object.location).await {
                contents.push(found.bytes().await.unwrap().into());
            }
        }
        contents
    }

    /// The size of all objects in a directory.
    pub(crate) async fn stored_bytes(&self, dir: &str) -> u64 {
        let objects = self.objects.list(Some(&Path::from(dir)));
        objects.try_fold(0, async |sum, object| Ok(sum + object.size)).await.unwrap()
    }
}

impl Recorder for CountedStore {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let name = key.name().trim_start_matches("logmill_store_").trim_end_matches("_total");
        let words: Vec<_> =
            [name].into_iter().chain(key.labels().map(metrics::Label::value)).collect();
        Counter::from_arc(Arc::clone(self.counters.lock().entry(words.join(" ")).or_default()))
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

/// Stands in for the engine.
#[derive(Default)]
pub(crate) struct Host {
    log: OnceLock<Arc<dyn Log>>,
    checkpointed: AtomicU64,
    /// Whether [`COMPACTED`] is still an ordinary partition.
    pub(crate) keeps_all: AtomicBool,
    /// Moves the clock forward.
    pub(crate) elapsed_ms: AtomicU64,
    /// The settings of [`COMPACTED`].
    pub(crate) times: Mutex<CompactionTimes>,
}

impl LogHost for Host {
    fn commit(&self, _: Vec<SegmentsRecord>) -> TaskFuture<'_, Result<(), NotCommitted>> {
        Box::pin(async { Ok(()) })
    }

    fn checkpoint(&self) -> TaskFuture<'_, Result<(), NotCommitted>> {
        self.checkpointed.store(self.log.get().unwrap().durable_csn().0, Ordering::Relaxed);
        Box::pin(async { Ok(()) })
    }

    fn checkpointed_csn(&self) -> Csn {
        Csn(self.checkpointed.load(Ordering::Relaxed))
    }

    fn confirmed_now(&self) -> Timestamp {
        Timestamp(1000 + self.elapsed_ms.load(Ordering::Relaxed))
    }

    fn compacted(&self) -> Box<dyn Fn(PartitionId) -> bool> {
        let keeps_all = self.keeps_all.load(Ordering::Relaxed);
        Box::new(move |partition| partition == COMPACTED && !keeps_all)
    }

    fn compaction_rules(&self) -> CompactionRules {
        let topics = BTreeMap::from([(COMPACTED.topic, *self.times.lock())]);
        CompactionRules { topics, ..Timestamp::ZERO.into() }
    }

    fn policies(&self) -> watch::Receiver<()> {
        watch::channel(()).1
    }
}

/// An open log with running maintenance.
pub(crate) struct Shard {
    pub(crate) log: Arc<dyn Log>,
    pub(crate) host: Arc<Host>,
    pub(crate) writer: Box<dyn LogWriter>,
    csn: Csn,
    ends: Ends,
    _maintenance: DropGuard,
}

impl Shard {
    pub(crate) async fn open(bucket: &Arc<Bucket>, shard: ShardId, sizes: Sizes) -> Self {
        let ownership = Arc::new(Ownership::alone("memory:"));
        let store = SlateStore::new(Arc::clone(bucket), shard, ownership).with_sizes(sizes);
        let opened = store.open(ExpectedState::default(), Arc::new(|_| {})).await.unwrap();
        let OpenLog { log, writer, maintenance, recovered } = opened;
        let host = Arc::new(Host { log: Arc::clone(&log).into(), ..Host::default() });
        let stop = CancellationToken::new();
        tokio::spawn(maintenance.attach(Arc::clone(&host) as _)(stop.clone()));
        let ends = log.partitions().into_iter().map(|(id, ends)| (id, ends.end)).collect();
        Self { log, host, writer, csn: recovered.last_csn, ends, _maintenance: stop.drop_guard() }
    }

    /// Submits an entry with one batch.
    pub(crate) fn append(
        &mut self,
        id: PartitionId,
        batch: RecordBatch,
    ) -> oneshot::Receiver<Durability> {
        self.csn = self.csn.next();
        let end = self.ends.entry(id).or_default();
        let stored = stored(id, *end, self.csn, batch);
        *end = stored.envelope.end_offset();
        let time = stored.envelope.append_ts;
        let (done, durability) = oneshot::channel();
        let done = Box::new(move |outcome| done.send(outcome).unwrap_or(()));
        // A failure is reported through the durability.
        let _ = self.writer.append(NewEntry { csn: self.csn, time, appends: vec![stored] }, done);
        durability
    }

    pub(crate) async fn commit(&mut self, id: PartitionId, batch: RecordBatch) {
        assert_eq!(self.append(id, batch).await.unwrap(), Durability::Durable);
    }

    /// Reads the partitions from their starts, in turns, like one consumer each.
    pub(crate) async fn consume(&self, ids: &[PartitionId], bytes_max: usize) -> Vec<StoredBatch> {
        let mut positions: Vec<(PartitionId, Offset)> =
            ids.iter().map(|id| (*id, self.log.start_offset(*id))).collect();
        let mut all = Vec::new();
        while !positions.is_empty() {
            for (id, next) in &mut positions {
                let batches = self.log.read(*id, *next, bytes_max).await.unwrap();
                for stored in &batches {
                    let base = stored.envelope.base_offset;
                    assert!(base == *next || (*id == COMPACTED && base > *next), "{id} at {next}");
                    *next = stored.envelope.end_offset();
                }
                assert!(!batches.is_empty(), "{id} at {next}");
                all.extend(batches);
            }
            positions.retain(|(id, next)| *next < self.log.end_offset(*id));
        }
        all
    }
}
