//! How long a killed broker takes to be ready again.
//!
//! ```text
//! LOGMILL_BENCH_BYTES=10737418240 cargo bench -p logmill-benches --bench recovery
//! ```
//!
//! Another process fills a data directory with this many bytes (256 MiB by default) in 1000
//! partitions, and kills itself like `kill -9` with commits in flight. Then an engine opens the
//! directory: first with nothing in the page cache, then with everything in it, after some more
//! writes and another kill. This is done with batches of 16 KiB, and with commits of a single
//! record of 1 KiB. `LOGMILL_BENCH_DIR` selects the disk.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use logmill_benches::measure::{self, ProduceOptions};
use logmill_model::RecordBatch;
use rustix::process::{Signal, getpid, kill_process};
use tokio::runtime::Runtime;

const PARTITIONS: u32 = 1000;
const IN_FLIGHT: u64 = 2048;
const MORE_BYTES: u64 = 64 << 20;
/// The argument that starts the process which fills the directory.
const FILL: &str = "fill-and-die";

/// A workload that fills the directory.
struct Workload {
    name: &'static str,
    /// Records per batch.
    records: usize,
    target: Duration,
}

const WORKLOADS: [Workload; 2] = [
    Workload { name: "batches of 16 KiB", records: 16, target: Duration::from_secs(2) },
    Workload { name: "single records", records: 1, target: Duration::from_secs(10) },
];

fn main() {
    let args: Vec<String> = std::env::args().collect();
    if let [_, command, dir, records, bytes] = &args[..]
        && command == FILL
    {
        let batch = measure::batch(records.parse().unwrap(), 1024);
        Runtime::new().unwrap().block_on(fill_and_die(dir.into(), batch, bytes.parse().unwrap()));
    }
    let bytes = measure::setting("LOGMILL_BENCH_BYTES", 256 << 20);
    for workload in &WORKLOADS {
        measure_workload(workload, bytes);
    }
}

fn measure_workload(workload: &Workload, bytes: u64) {
    let dir = measure::dir(env!("CARGO_TARGET_TMPDIR"));
    let mut out = std::io::stdout().lock();
    let mut open = |cache_state: &str| {
        let (took, last_csn) = Runtime::new().unwrap().block_on(open(dir.path()));
        let held: u64 = logmill_tests::files(dir.path()).iter().map(|path| length(path)).sum();
        let verdict = if took < workload.target { "under" } else { "OVER" };
        writeln!(
            out,
            "{}, {:.2} GiB, {last_csn} commits, {cache_state}: ready in {took:.2?}, {verdict} {:.0?}",
            workload.name,
            held as f64 / (1 << 30) as f64,
            workload.target
        )
        .unwrap();
    };
    fill(dir.path(), workload, bytes);
    measure::evict_page_cache(dir.path());
    open("page cache cold");
    fill(dir.path(), workload, MORE_BYTES);
    for path in logmill_tests::files(dir.path()) {
        std::io::copy(&mut std::fs::File::open(path).unwrap(), &mut std::io::sink()).unwrap();
    }
    open("page cache warm");
}

fn length(path: &Path) -> u64 {
    path.metadata().unwrap().len()
}

/// Fills the directory in another process that kills itself.
fn fill(dir: &Path, workload: &Workload, bytes: u64) {
    let mut child = Command::new(std::env::current_exe().unwrap());
    child.arg(FILL).arg(dir).arg(workload.records.to_string()).arg(bytes.to_string());
    let exit = child.status().unwrap();
    assert!(!exit.success(), "expected the process to be killed, got {exit}");
}

async fn fill_and_die(dir: PathBuf, batch: RecordBatch, bytes: u64) {
    let engine = measure::engine(&dir).await;
    measure::create_topic(&engine, PARTITIONS).await;
    let batches = bytes / batch.bytes().len() as u64;
    let options = ProduceOptions { partitions: PARTITIONS, batches, in_flight: IN_FLIGHT };
    measure::produce(&engine, &batch, options).await;
    // The process dies during writes.
    let endless = ProduceOptions { batches: u64::MAX / 2, ..options };
    let dying = async {
        let written = engine.durable_csn().0 + IN_FLIGHT;
        while engine.durable_csn().0 < written {
            tokio::task::yield_now().await;
        }
        kill_process(getpid(), Signal::KILL).unwrap();
    };
    tokio::join!(measure::produce(&engine, &batch, endless), dying);
}

async fn open(dir: &Path) -> (Duration, u64) {
    let started = Instant::now();
    let engine = measure::engine(dir).await;
    let took = started.elapsed();
    let last_csn = engine.recovered().last_csn.0;
    assert!(engine.recovered().unclean, "expected an unclean shutdown");
    engine.shutdown().await.unwrap();
    (took, last_csn)
}
