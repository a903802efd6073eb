//! Shared code of the benches: a directory on the measured disk, batches, and the raw disk, the log
//! and the engine without a network.

use std::collections::HashMap;
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use bytes::Bytes;
use logmill_engine::{CatalogError, Engine, Options};
use logmill_log::storage::DiskStorage;
use logmill_log::{
    Cleaner, Durability, JournalLog, JournalStore, LogWriter, NewEntry, Opened, Settings,
    StoredBatch,
};
use logmill_model::{
    Csn, Envelope, Offset, PartitionId, Record, RecordBatch, Timestamp, TopicId, TopicName,
    TopicPolicy,
};
use logmill_tests::{Rng, files, memory_of};
use rustix::fs::FallocateFlags;
use tempfile::TempDir;
use tokio::task::JoinSet;

/// Size of a record in a batch without its value.
const RECORD_OVERHEAD: usize = logmill_model::RECORD_OVERHEAD_BYTES;
/// The journal preallocates in the same steps.
const STEP_BYTES: u64 = 16 << 20;

/// Parses an environment variable as a number, or returns `default`.
#[must_use]
pub fn setting(name: &str, default: u64) -> u64 {
    let text = std::env::var(name).ok();
    text.map_or(default, |text| text.parse().unwrap_or_else(|_| panic!("{name} must be a number")))
}

/// Median, minimum and maximum.
#[must_use]
pub fn median_and_range(values: &[f64]) -> [f64; 3] {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    [sorted[sorted.len() / 2], sorted[0], sorted[sorted.len() - 1]]
}

/// Creates a temporary directory in `LOGMILL_BENCH_DIR`, or in `fallback` if that is unset.
#[must_use]
pub fn dir(fallback: &str) -> TempDir {
    let parent = std::env::var("LOGMILL_BENCH_DIR").unwrap_or_else(|_| fallback.to_owned());
    std::fs::create_dir_all(&parent).unwrap();
    tempfile::Builder::new().prefix("logmill-bench-").tempdir_in(parent).unwrap()
}

/// A batch of incompressible records of this encoded size.
#[must_use]
pub fn batch(records: usize, record_bytes: usize) -> RecordBatch {
    let mut rng = Rng::from_seed(1);
    let value = |rng: &mut Rng| {
        let words = (record_bytes - RECORD_OVERHEAD).div_ceil(8);
        let mut value: Vec<u8> = (0..words).flat_map(|_| rng.number().to_le_bytes()).collect();
        value.truncate(record_bytes - RECORD_OVERHEAD);
        value
    };
    let records: Vec<Record> = (0..records)
        .map(|_| Record { value: Some(value(&mut rng).into()), ..Record::default() })
        .collect();
    RecordBatch::from_records(&records).unwrap()
}

/// Copies a batch to its own memory, like one received from a network.
#[must_use]
pub fn copy(batch: &RecordBatch) -> RecordBatch {
    RecordBatch::check(Bytes::copy_from_slice(batch.bytes()), batch.crc()).unwrap()
}

/// The raw disk: a file that is preallocated like the journal.
#[derive(Debug)]
pub struct RawDisk {
    file: File,
    end: u64,
    allocated: u64,
}

impl RawDisk {
    /// Uses the disk of this directory, and leaves no file there.
    #[must_use]
    pub fn new(dir: &Path) -> Self {
        Self { file: tempfile::tempfile_in(dir).unwrap(), end: 0, allocated: 0 }
    }

    /// Writes this many chunks with an `fdatasync` after each, to preallocated space. Returns the
    /// time.
    pub fn write(&mut self, chunk: &[u8], chunks: u64) -> Duration {
        let needed = self.end + chunks * chunk.len() as u64;
        if needed > self.allocated {
            self.allocated = needed + STEP_BYTES;
            let none = FallocateFlags::empty();
            rustix::fs::fallocate(&self.file, none, 0, self.allocated).unwrap();
            self.file.sync_all().unwrap();
        }
        let started = Instant::now();
        for _ in 0..chunks {
            self.file.write_all_at(chunk, self.end).unwrap();
            self.file.sync_data().unwrap();
            self.end += chunk.len() as u64;
        }
        started.elapsed()
    }
}

/// A log without an engine.
#[derive(Debug)]
pub struct OpenLog {
    /// Reads the log.
    pub log: JournalLog,
    journal: Box<dyn LogWriter>,
    next: Csn,
    partitions: u32,
    ends: HashMap<PartitionId, Offset>,
    done: (SyncSender<()>, Receiver<()>),
}

/// Maximum number of entries in flight.
const IN_FLIGHT_MAX: usize = 4096;

impl OpenLog {
    /// Creates a log with this many partitions in an empty directory, and its cleaner.
    #[must_use]
    pub fn new(dir: &Path, partitions: u32) -> (Self, Cleaner) {
        let storage = Arc::new(DiskStorage::create(dir).unwrap());
        let opened = logmill_log::open(storage, Settings::default()).unwrap();
        let Opened { log, journal, cleaner, recovered, .. } = opened;
        let next = recovered.last_csn.next();
        let done = sync_channel(IN_FLIGHT_MAX);
        (Self { log, journal, next, partitions, ends: HashMap::new(), done }, cleaner)
    }

    /// The partition with this number.
    #[must_use]
    pub fn partition(number: u32) -> PartitionId {
        PartitionId::new(TopicId(100), number)
    }

    /// Appends the batch `times` times, one entry each, round-robin to the partitions, with at most
    /// `in_flight` pending. Waits until all are durable.
    pub fn append(&mut self, batch: &RecordBatch, times: u64, in_flight: u64) -> Duration {
        self.append_with(batch, times, in_flight, &mut |_| {})
    }

    /// Like [`Self::append`], but calls `between` after each append.
    pub fn append_with(
        &mut self,
        batch: &RecordBatch,
        times: u64,
        in_flight: u64,
        between: &mut dyn FnMut(&mut Self),
    ) -> Duration {
        let started = Instant::now();
        for number in 0..times {
            if number >= in_flight {
                self.done.1.recv().unwrap();
            }
            let index = u32::try_from(number % u64::from(self.partitions)).unwrap();
            let done = self.done.0.clone();
            self.commit(Self::partition(index), batch.clone(), done);
            between(self);
        }
        for _ in 0..times.min(in_flight) {
            self.done.1.recv().unwrap();
        }
        started.elapsed()
    }

    /// Appends an entry and notifies `done` when it is durable.
    pub fn commit(&mut self, partition: PartitionId, batch: RecordBatch, done: SyncSender<()>) {
        let csn = self.next;
        let time = Timestamp(self.next.0);
        let end = self.ends.entry(partition).or_default();
        let envelope = Envelope {
            base_offset: *end,
            append_ts: time,
            csn,
            producer: None,
            last_delta: batch.last_delta(),
            records: batch.record_count(),
            bytes: u32::try_from(batch.bytes().len()).unwrap(),
            crc: batch.crc(),
            rewritten: false,
            awaits_routing: false,
            has_lineage: false,
            watermark: None,
            compression: batch.compression(),
            hops: 0,
            transaction: None,
        };
        *end = envelope.end_offset();
        let appends = vec![StoredBatch { partition, envelope, batch }];
        let completion = Box::new(move |durability| {
            assert_eq!(durability, Durability::Durable);
            done.send(()).unwrap();
        });
        self.journal.append(NewEntry { csn, time, appends }, completion).unwrap();
        self.next = csn.next();
    }
}

/// The topic of the benches.
#[must_use]
pub fn topic() -> TopicName {
    "bench".parse().unwrap()
}

/// Opens an engine like `serve`, without the network.
pub async fn engine(dir: &Path) -> Engine {
    let storage = Arc::new(DiskStorage::create(dir).unwrap());
    let options =
        Options::new(Arc::new(JournalStore::new(storage, Settings::default())), dir.to_owned());
    Engine::open(options).await.unwrap()
}

/// Creates the topic of the benches, if it is missing.
pub async fn create_topic(engine: &Engine, partitions: u32) {
    match engine.topics().create(&topic(), partitions, TopicPolicy::default()).await {
        Ok(_) | Err(logmill_engine::Error::Catalog(CatalogError::TopicExists(_))) => {}
        Err(error) => panic!("failed to create the topic: {error}"),
    }
}

/// Options for [`produce`].
#[derive(Debug, Clone, Copy)]
pub struct ProduceOptions {
    /// Number of partitions, used round-robin.
    pub partitions: u32,
    /// Number of batches.
    pub batches: u64,
    /// Maximum number of unacknowledged batches.
    pub in_flight: u64,
}

/// Produces a fresh copy of the batch repeatedly through the engine.
pub async fn produce(engine: &Engine, batch: &RecordBatch, options: ProduceOptions) -> Duration {
    let started = Instant::now();
    let mut producers = JoinSet::new();
    for first in 0..options.in_flight.min(options.batches) {
        let engine = engine.clone();
        let batch = batch.clone();
        producers.spawn(async move {
            let topic = topic();
            for number in
                (first..options.batches).step_by(usize::try_from(options.in_flight).unwrap())
            {
                let partition = u32::try_from(number % u64::from(options.partitions)).unwrap();
                let produced =
                    engine.topics().produce(&topic, partition, copy(&batch)).await.unwrap();
                produced.await.unwrap();
            }
        });
    }
    while let Some(produced) = producers.join_next().await {
        produced.unwrap();
    }
    started.elapsed()
}

/// Current and peak memory of this process, in bytes.
#[must_use]
pub fn memory() -> (u64, u64) {
    memory_of(std::process::id())
}

/// Evicts a directory's files from the page cache. On systems other than Linux, it only syncs them.
pub fn evict_page_cache(dir: &Path) {
    for path in files(dir) {
        let file = File::open(path).unwrap();
        // Only clean pages are evicted.
        file.sync_all().unwrap();
        #[cfg(target_os = "linux")]
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed).unwrap();
    }
}
