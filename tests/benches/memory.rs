//! How much memory the engine uses while 1000 partitions are written at full speed.
//!
//! ```text
//! cargo bench -p logmill-benches --bench memory
//! ```
//!
//! `LOGMILL_BENCH_BYTES` sets how much is written (2 GiB by default), in batches of 16 KiB, with
//! 4096 in flight: the engine's limit in bytes. `LOGMILL_BENCH_DIR` selects the disk.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::io::Write as _;

use logmill_benches::measure::{self, ProduceOptions};
use logmill_log::Settings;

const PARTITIONS: u32 = 1000;
const IN_FLIGHT: u64 = 4096;
const STEPS: u64 = 8;
const TARGET_BYTES: u64 = 300_000_000;

/// Memory of the idle process.
const PROGRAM_BYTES: u64 = 10_000_000;
/// Per partition, in the active file and the 16 files before it, which 2 GiB fill.
const PARTITION_BYTES: u64 = 400 + 300 + 16 * 2 * 64;

/// The memory documented in `broker/internals/memory.md`.
fn planned(batch_bytes: u64) -> u64 {
    let settings = Settings::default();
    let caches = (settings.tail_bytes + settings.points_cache_bytes) as u64;
    PROGRAM_BYTES + caches + IN_FLIGHT * batch_bytes + u64::from(PARTITIONS) * PARTITION_BYTES
}

#[tokio::main]
async fn main() {
    let bytes = measure::setting("LOGMILL_BENCH_BYTES", 2 << 30);
    let batch = measure::batch(16, 1024);
    let planned = planned(batch.bytes().len() as u64);
    let batches = bytes / batch.bytes().len() as u64 / STEPS;
    let dir = measure::dir(env!("CARGO_TARGET_TMPDIR"));
    let mut out = std::io::stdout().lock();
    let engine = measure::engine(dir.path()).await;
    measure::create_topic(&engine, PARTITIONS).await;
    let mb = |bytes: u64| bytes as f64 / 1e6;
    writeln!(out, "before the first write: {:.0} MB", mb(measure::memory().0)).unwrap();
    for step in 1..=STEPS {
        let options = ProduceOptions { partitions: PARTITIONS, batches, in_flight: IN_FLIGHT };
        let took = measure::produce(&engine, &batch, options).await;
        let written = batches * batch.bytes().len() as u64;
        let rate = mb(written) / took.as_secs_f64();
        let (now, peak) = measure::memory();
        writeln!(
            out,
            "after {:.0} MB in {PARTITIONS} partitions, at {rate:.0} MB/s: {:.0} MB, at most {:.0} MB",
            mb(step * written),
            mb(now),
            mb(peak)
        )
        .unwrap();
    }
    engine.shutdown().await.unwrap();
    let (_, peak) = measure::memory();
    let verdict = if peak < TARGET_BYTES { "under" } else { "OVER" };
    writeln!(out, "planned, without what the allocator holds: {:.0} MB", mb(planned)).unwrap();
    writeln!(out, "{verdict} the bar: at most {:.0} MB of {:.0}", mb(peak), mb(TARGET_BYTES))
        .unwrap();
}
