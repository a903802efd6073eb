//! Commit latency and throughput on an object store with simulated write latency.
//!
//! `cargo bench -p logmill-benches --bench commits` prints, for each store latency and write interval, the commit
//! latency at 2,000 records of 1 KB per second, and the peak throughput with batches of 64 records.

#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::{Duration, Instant};

use logmill_cluster::{Bucket, Ownership, SlateStore};
use logmill_log::{
    Durability, ExpectedState, LogStore as _, LogWriter, NewEntry, OpenLog, StoredBatch,
};
use logmill_model::{
    Csn, Envelope, Offset, PartitionId, Record, RecordBatch, ShardId, Timestamp, TopicId,
};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::throttle::{ThrottleConfig, ThrottledStore};
use tokio::runtime::Runtime;
use tokio::time::sleep_until;

const RECORD_BYTES: usize = 1000;
const SECONDS: u64 = 5;
/// The broker's limit on in-flight bytes.
const IN_FLIGHT: usize = 32 << 20;

struct Commits {
    writer: Box<dyn LogWriter>,
    csn: Csn,
    end: Offset,
}

impl Commits {
    /// Appends a batch of `records` records. The receiver yields the commit latency.
    fn append(&mut self, records: usize) -> Receiver<Duration> {
        let value = vec![7; RECORD_BYTES];
        let record = Record { value: Some(value.into()), ..Record::default() };
        let batch = RecordBatch::from_records(&vec![record; records]).unwrap();
        self.csn = self.csn.next();
        let envelope = Envelope {
            base_offset: self.end,
            append_ts: Timestamp(self.csn.0),
            csn: self.csn,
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
        self.end = envelope.end_offset();
        let partition = PartitionId::new(TopicId(36), 0);
        let appends = vec![StoredBatch { partition, envelope, batch }];
        let (durable, receiver) = sync_channel(1);
        let begin = Instant::now();
        let done = Box::new(move |durability| {
            assert_eq!(durability, Durability::Durable);
            durable.send(begin.elapsed()).unwrap();
        });
        let csn = self.csn;
        let time = Timestamp(self.csn.0);
        self.writer.append(NewEntry { csn, time, appends }, done).unwrap();
        receiver
    }
}

async fn open(put: Duration, write_interval: Duration) -> Commits {
    let slow = ThrottleConfig {
        wait_put_per_call: put,
        wait_get_per_call: put / 2,
        ..ThrottleConfig::default()
    };
    let store = Arc::new(ThrottledStore::new(InMemory::new(), slow));
    let bucket = Bucket::in_store(store, Path::default(), "memory:", false).await.unwrap();
    let alone = Arc::new(Ownership::alone("memory:"));
    let store =
        SlateStore::new(Arc::new(bucket.with_write_interval(write_interval)), ShardId(0), alone);
    let opened = store.open(ExpectedState::default(), Arc::new(|_| {})).await.unwrap();
    let OpenLog { writer, .. } = opened;
    Commits { writer, csn: Csn::ZERO, end: Offset::ZERO }
}

fn latency(runtime: &Runtime, commits: &mut Commits) -> (Duration, Duration) {
    let begin = Instant::now();
    let waiting: Vec<_> = (0..SECONDS * 2000)
        .map(|nth| {
            let due = begin + Duration::from_micros(500 * nth);
            runtime.block_on(async { sleep_until(due.into()).await });
            commits.append(1)
        })
        .collect();
    let mut times: Vec<Duration> =
        waiting.into_iter().map(|pending| pending.recv().unwrap()).collect();
    times.sort_unstable();
    (times[times.len() / 2], times[times.len() * 99 / 100])
}

fn bytes_per_second(commits: &mut Commits) -> f64 {
    const RECORDS: usize = 64;
    let batches_max = IN_FLIGHT / (RECORDS * RECORD_BYTES);
    let begin = Instant::now();
    let mut waiting = std::collections::VecDeque::new();
    let mut done = 0;
    while begin.elapsed() < Duration::from_secs(SECONDS) {
        waiting.push_back(commits.append(RECORDS));
        if waiting.len() == batches_max {
            waiting.pop_front().unwrap().recv().unwrap();
            done += RECORDS * RECORD_BYTES;
        }
    }
    let rate = done as f64 / begin.elapsed().as_secs_f64();
    waiting.into_iter().for_each(|pending| assert!(pending.recv().is_ok()));
    rate
}

fn main() {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    eprintln!("write latency | write interval | durable p50 | p99 | MB/s");
    for put in [0, 20, 50, 80].map(Duration::from_millis) {
        for interval in [100, 0].map(Duration::from_millis) {
            let mut commits = runtime.block_on(open(put, interval));
            let (p50, p99) = latency(&runtime, &mut commits);
            let megabytes = bytes_per_second(&mut commits) / 1e6;
            eprintln!("{put:?} | {interval:?} | {p50:.1?} | {p99:.1?} | {megabytes:.0}");
        }
    }
}
