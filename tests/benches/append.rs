//! How fast the log and the engine make batches durable, without a network, compared with the raw
//! disk writing the same chunks.
//!
//! ```text
//! cargo bench -p logmill-benches --bench append
//! ```
//!
//! The log and the disk alternate every few milliseconds, so both run under the same load. The disk
//! writes chunks with an `fdatasync` after each: chunks of a batch's size, and chunks of the size
//! that the log wrote per sync. Prints the median and range of ten samples. Times are per batch of
//! 64 records of 1 KiB. `LOGMILL_BENCH_DIR` selects the disk.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::io::Write as _;
use std::time::Duration;

use logmill_benches::measure::{self, OpenLog, ProduceOptions, RawDisk};
use logmill_engine::Engine;
use logmill_log::{Log as _, Stats};
use logmill_model::RecordBatch;
use tokio::runtime::Runtime;

const PARTITIONS: u32 = 16;
const RECORDS: usize = 64;
const RECORD_BYTES: usize = 1024;
/// Maximum number of unacknowledged batches: 4 MiB.
const IN_FLIGHT_MAX: u64 = 64;
const SAMPLES: usize = 10;
/// Batches per sample: 128 MiB.
const BATCHES: u64 = 2048;

/// Number of batches to append before switching to the raw disk.
const fn batches_per_round(in_flight: u64) -> u64 {
    if in_flight == 1 { 16 } else { 4 * in_flight }
}

/// Makes batches durable.
trait Appender {
    fn in_flight(&self) -> u64;
    fn append(&mut self, batches: u64) -> Duration;
    fn stats(&self) -> Stats;
}

struct LogAppender<'a> {
    log: OpenLog,
    batch: &'a RecordBatch,
    in_flight: u64,
}

impl Appender for LogAppender<'_> {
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

struct EngineAppender<'a> {
    runtime: &'a Runtime,
    engine: Engine,
    batch: &'a RecordBatch,
    in_flight: u64,
}

impl Appender for EngineAppender<'_> {
    fn in_flight(&self) -> u64 {
        self.in_flight
    }

    fn append(&mut self, batches: u64) -> Duration {
        let options = ProduceOptions { partitions: PARTITIONS, batches, in_flight: self.in_flight };
        self.runtime.block_on(measure::produce(&self.engine, self.batch, options))
    }

    fn stats(&self) -> Stats {
        self.engine.log_stats()
    }
}

/// The ratios of one bench, one per sample.
#[derive(Default)]
struct Ratios {
    /// Compared with the disk writing chunks of a batch.
    vs_batch_writes: Vec<f64>,
    /// Compared with the disk writing chunks of a sync.
    vs_sync_writes: Vec<f64>,
    sync_bytes: Vec<f64>,
    batch_micros: Vec<f64>,
}

impl Ratios {
    fn sample(&mut self, appender: &mut dyn Appender, batch: &[u8]) {
        let dir = measure::dir(env!("CARGO_TARGET_TMPDIR"));
        let mut disk = RawDisk::new(dir.path());
        let [mut took, mut by_batches, mut by_syncs] = [Duration::ZERO; 3];
        let before = appender.stats();
        let mut left = BATCHES;
        while left > 0 {
            let batches = left.min(batches_per_round(appender.in_flight()));
            took += appender.append(batches);
            by_batches += disk.write(batch, batches);
            let sync_bytes = mean_sync(before, appender.stats());
            let chunk: Vec<u8> = batch.iter().copied().cycle().take(sync_bytes).collect();
            let bytes = batches as f64 * batch.len() as f64;
            let chunks = (bytes / sync_bytes as f64).ceil();
            // The last chunk is complete.
            by_syncs +=
                disk.write(&chunk, chunks as u64).mul_f64(bytes / (chunks * sync_bytes as f64));
            left -= batches;
        }
        self.vs_batch_writes.push(by_batches.as_secs_f64() / took.as_secs_f64());
        self.vs_sync_writes.push(by_syncs.as_secs_f64() / took.as_secs_f64());
        self.sync_bytes.push(mean_sync(before, appender.stats()) as f64 / 1024.0);
        self.batch_micros.push(took.as_secs_f64() * 1e6 / BATCHES as f64);
    }

    fn print(&self, name: &str) {
        let mut out = std::io::stdout().lock();
        for (label, values) in [
            ("µs per batch", &self.batch_micros),
            ("of the disk, a batch and an fdatasync each", &self.vs_batch_writes),
            ("of the disk, as much to an fdatasync as the log", &self.vs_sync_writes),
            ("KiB to an fdatasync", &self.sync_bytes),
        ] {
            let [median, low, high] = measure::median_and_range(values);
            writeln!(out, "{name}: {median:.2} ({low:.2} to {high:.2}) {label}").unwrap();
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
        ratios.sample(&mut LogAppender { log, batch, in_flight }, batch.bytes());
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
        let mut appender = EngineAppender { runtime: &runtime, engine, batch, in_flight };
        ratios.sample(&mut appender, batch.bytes());
        runtime.block_on(appender.engine.shutdown()).unwrap();
    }
    ratios.print(name);
}

fn main() {
    let batch = measure::batch(RECORDS, RECORD_BYTES);
    bench_log(&batch, "log, one at a time", 1);
    bench_engine(&batch, "engine, one at a time", 1);
    bench_log(&batch, "log, many in flight", IN_FLIGHT_MAX);
    bench_engine(&batch, "engine, many in flight", IN_FLIGHT_MAX);
}
