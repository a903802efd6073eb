//! How fast the log and the engine make batches durable, without a network, compared with the raw
//! disk writing the same chunks.
//!
//! ```text
//! cargo bench -p logmill-benches --bench append
//! ```
//!
//! Log and disk take turns of some milliseconds, so both run under the same load. The disk writes
//! chunks with an `fdatasync` after each: chunks of a batch's size, and chunks of the size that the
//! log wrote per sync. It prints the median and range of ten samples.
//! Times are per batch of 64 records of 1 KiB. `LOGMILL_BENCH_DIR` selects the disk.
#![expect(clippy::unwrap_used, reason = "a bench fails as a test does")]

use std::io::Write as _;
use std::time::Duration;

use logmill_benches::measure::{self, OpenLog, Producing, RawDisk};
use logmill_engine::Engine;
use logmill_log::{Log as _, Stats};
use logmill_model::RecordBatch;
use tokio::runtime::Runtime;

const PARTITIONS: u32 = 16;
const RECORDS: usize = 64;
const RECORD_BYTES: usize = 1024;
/// Unacknowledged batches at a time: 4 MiB.
const MANY: u64 = 64;
const SAMPLES: usize = 10;
/// Batches per sample: 128 MiB.
const BATCHES: u64 = 2048;

/// Batches that are appended before the disk's turn.
const fn turn(in_flight: u64) -> u64 {
    if in_flight == 1 { 16 } else { 4 * in_flight }
}

/// Makes batches durable.
trait Door {
    fn in_flight(&self) -> u64;
    fn append(&mut self, batches: u64) -> Duration;
    fn stats(&self) -> Stats;
}

struct LogDoor<'a> {
    log: OpenLog,
    batch: &'a RecordBatch,
    in_flight: u64,
}

impl Door for LogDoor<'_> {
    fn in_flight(&self) -> u64 {
        self.in_flight
    }

    fn append(&mut self, batches: u64) -> Duration {
        self.log.append(self.batch, batches, self.in_flight)
    }

    fn stats(&self) -> Stats {
        self.log.log.stats()
    }
}

struct EngineDoor<'a> {
    runtime: &'a Runtime,
    engine: Engine,
    batch: &'a RecordBatch,
    in_flight: u64,
}

impl Door for EngineDoor<'_> {
    fn in_flight(&self) -> u64 {
        self.in_flight
    }

    fn append(&mut self, batches: u64) -> Duration {
        let how = Producing { partitions: PARTITIONS, batches, in_flight: self.in_flight };
        self.runtime.block_on(measure::produce(&self.engine, self.batch, how))
    }

    fn stats(&self) -> Stats {
        self.engine.log_stats()
    }
}

/// The ratios of one bench, one per sample.
#[derive(Default)]
struct Ratios {
    /// Compared with the disk writing chunks of a batch.
    of_batches: Vec<f64>,
    /// Compared with the disk writing chunks of a sync.
    of_syncs: Vec<f64>,
    sync_bytes: Vec<f64>,
    batch_micros: Vec<f64>,
}

impl Ratios {
    fn sample(&mut self, door: &mut dyn Door, batch: &[u8]) {
        let dir = measure::dir(env!("CARGO_TARGET_TMPDIR"));
        let mut disk = RawDisk::new(dir.path());
        let [mut took, mut by_batches, mut by_syncs] = [Duration::ZERO; 3];
        let before = door.stats();
        let mut left = BATCHES;
        while left > 0 {
            let turn = left.min(turn(door.in_flight()));
            took += door.append(turn);
            by_batches += disk.write(batch, turn);
            let sync_bytes = mean_sync(before, door.stats());
            let chunk: Vec<u8> = batch.iter().copied().cycle().take(sync_bytes).collect();
            let bytes = turn as f64 * batch.len() as f64;
            let chunks = (bytes / sync_bytes as f64).ceil();
            // The last chunk is complete.
            by_syncs +=
                disk.write(&chunk, chunks as u64).mul_f64(bytes / (chunks * sync_bytes as f64));
            left -= turn;
        }
        self.of_batches.push(by_batches.as_secs_f64() / took.as_secs_f64());
        self.of_syncs.push(by_syncs.as_secs_f64() / took.as_secs_f64());
        self.sync_bytes.push(mean_sync(before, door.stats()) as f64 / 1024.0);
        self.batch_micros.push(took.as_secs_f64() * 1e6 / BATCHES as f64);
    }

    fn print(&self, name: &str) {
        let mut out = std::io::stdout().lock();
        for (what, values) in [
            ("µs per batch", &self.batch_micros),
            ("of the disk, a batch and an fdatasync each", &self.of_batches),
            ("of the disk, as much to an fdatasync as the log", &self.of_syncs),
            ("KiB to an fdatasync", &self.sync_bytes),
        ] {
            let [middle, low, high] = measure::middle(values);
            writeln!(out, "{name}: {middle:.2} ({low:.2} to {high:.2}) {what}").unwrap();
        }
        writeln!(out).unwrap();
    }
}

fn mean_sync(before: Stats, after: Stats) -> usize {
    usize::try_from((after.bytes - before.bytes) / (after.syncs - before.syncs)).unwrap()
}

fn bench_log(batch: &RecordBatch, name: &str, in_flight: u64) {
    let mut ratios = Ratios::default();
    for _ in 0..SAMPLES {
        let dir = measure::dir(env!("CARGO_TARGET_TMPDIR"));
        let (log, _) = OpenLog::new(dir.path(), PARTITIONS);
        ratios.sample(&mut LogDoor { log, batch, in_flight }, batch.bytes());
    }
    ratios.print(name);
}

fn bench_engine(batch: &RecordBatch, name: &str, in_flight: u64) {
    let mut ratios = Ratios::default();
    let runtime = Runtime::new().unwrap();
    for _ in 0..SAMPLES {
        let dir = measure::dir(env!("CARGO_TARGET_TMPDIR"));
        let engine = runtime.block_on(measure::engine(dir.path()));
        runtime.block_on(measure::create_topic(&engine, PARTITIONS));
        let mut door = EngineDoor { runtime: &runtime, engine, batch, in_flight };
        ratios.sample(&mut door, batch.bytes());
        runtime.block_on(door.engine.shutdown()).unwrap();
    }
    ratios.print(name);
}

fn main() {
    let batch = measure::batch(RECORDS, RECORD_BYTES);
    bench_log(&batch, "log, one at a time", 1);
    bench_engine(&batch, "engine, one at a time", 1);
    bench_log(&batch, "log, many in flight", MANY);
    bench_engine(&batch, "engine, many in flight", MANY);
}
