//! How fast the log appends batches while its cleaner rewrites everything that survives.
//!
//! ```text
//! cargo bench -p logmill-benches --bench clean
//! ```
//!
//! The records of 51 of 100 partitions expire immediately, so each file is just over half dead when
//! it is sealed, and the unthrottled cleaner rewrites the rest of it once. This is the worst case.
//! The time includes all rewriting. The raw disk writes as many batches after each round, as in the
//! `append` benchmark. `LOGMILL_BENCH_BYTES` sets the bytes per round (1 GiB by default),
//! `LOGMILL_BENCH_TURNS` the number of rounds, and `LOGMILL_BENCH_DIR` the disk.
#![expect(clippy::unwrap_used, reason = "a benchmark fails by panicking")]

use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

use logmill_benches::measure::{self, OpenLog, RawDisk};
use logmill_log::{Cleaner, CleanerInputs, Log as _, Report, Throttle};
use logmill_model::internal::SegmentsRecord;
use logmill_model::{Csn, PartitionId, Record, RecordBatch, Timestamp};

const PARTITIONS: u32 = 100;
/// Number of partitions whose records expire immediately.
const SHORT_LIVED: u32 = 51;
const IN_FLIGHT: u64 = 64;
/// How long the cleaner sleeps when idle.
const PAUSE: Duration = Duration::from_millis(5);

/// The result of a round.
struct Round {
    took: Duration,
    cleaned: Report,
    backlog_bytes_max: u64,
    sync_bytes: usize,
}

/// Records to commit, and a channel that is notified when they are durable.
type Proposal = (Vec<Record>, SyncSender<()>);

fn main() {
    let bytes = measure::setting("LOGMILL_BENCH_BYTES", 1 << 30);
    let rounds = measure::setting("LOGMILL_BENCH_TURNS", 5);
    let batch = measure::batch(64, 1024);
    let batches = bytes / batch.bytes().len() as u64;
    let mut out = std::io::stdout().lock();
    let mut vs_batch_writes = Vec::new();
    let mut vs_sync_writes = Vec::new();
    for _ in 0..rounds {
        let round = run_round(&batch, batches);
        let dir = measure::dir(env!("CARGO_TARGET_TMPDIR"));
        let mut disk = RawDisk::new(dir.path());
        let by_batches = disk.write(batch.bytes(), batches);
        let chunk: Vec<u8> = batch.bytes().iter().copied().cycle().take(round.sync_bytes).collect();
        let by_syncs =
            disk.write(&chunk, (batches * batch.bytes().len() as u64).div_ceil(chunk.len() as u64));
        vs_batch_writes.push(by_batches.as_secs_f64() / round.took.as_secs_f64());
        vs_sync_writes.push(by_syncs.as_secs_f64() / round.took.as_secs_f64());
        let mb = |bytes: u64| bytes as f64 / 1e6;
        let Report { files, bytes: dropped, segment_bytes } = round.cleaned;
        writeln!(
            out,
            "{:.0} MB in {:.2?}: {files} files of {:.0} MB became {:.0} MB, at most {:.0} MB waited",
            mb(bytes),
            round.took,
            mb(dropped),
            mb(segment_bytes),
            mb(round.backlog_bytes_max)
        )
        .unwrap();
    }
    for (label, values) in [
        ("of the disk, a batch and an fdatasync each", &vs_batch_writes),
        ("of the disk, as much to an fdatasync as the log", &vs_sync_writes),
    ] {
        let [median, low, high] = measure::median_and_range(values);
        writeln!(out, "while all is rewritten: {median:.2} ({low:.2} to {high:.2}) {label}")
            .unwrap();
    }
}

/// Appends batches while the cleaner works, and waits until it is finished.
fn run_round(batch: &RecordBatch, batches: u64) -> Round {
    let dir = measure::dir(env!("CARGO_TARGET_TMPDIR"));
    let (mut log, cleaner) = OpenLog::new(dir.path(), PARTITIONS);
    let (propose, proposals) = sync_channel(1);
    let all_appended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let cleaning = scope.spawn(|| clean(cleaner, propose, &all_appended));
        let started = Instant::now();
        let mut appended = 0;
        log.append_with(batch, batches, IN_FLIGHT, &mut |log| {
            appended += 1;
            if appended % u64::from(PARTITIONS) == 0 {
                trim(log);
            }
            while let Ok((records, done)) = proposals.try_recv() {
                commit(log, &records, done);
            }
        });
        trim(&log);
        all_appended.store(true, Ordering::Release);
        commit_all(&mut log, &proposals);
        let (cleaned, backlog_bytes_max) = cleaning.join().unwrap();
        let took = started.elapsed();
        let stats = log.log.stats();
        let sync_bytes = usize::try_from(stats.bytes / stats.syncs).unwrap();
        Round { took, cleaned, backlog_bytes_max, sync_bytes }
    })
}

fn trim(log: &OpenLog) {
    for partition in (0..SHORT_LIVED).map(OpenLog::partition) {
        log.log.trim(partition, log.log.end_offset(partition));
    }
}

fn commit_all(log: &mut OpenLog, proposals: &Receiver<Proposal>) {
    while let Ok((records, done)) = proposals.recv() {
        commit(log, &records, done);
    }
}

fn commit(log: &mut OpenLog, records: &[Record], done: SyncSender<()>) {
    log.commit(PartitionId::SEGMENTS, RecordBatch::from_records(records).unwrap(), done);
}

/// Cleans until everything is appended and nothing is left to clean.
fn clean(
    mut cleaner: Cleaner,
    propose: SyncSender<Proposal>,
    all_appended: &AtomicBool,
) -> (Report, u64) {
    let policies = CleanerInputs {
        now: Timestamp(1),
        views_csn: Csn(u64::MAX),
        is_compacted: &|partition| partition == PartitionId::SEGMENTS,
        rules: Timestamp(1).into(),
    };
    let mut total = Report::default();
    let mut backlog_bytes_max = 0;
    let throttle = Throttle::new(u64::MAX);
    loop {
        let is_last = all_appended.load(Ordering::Acquire);
        let job = cleaner.plan(&policies);
        backlog_bytes_max = cleaner.backlog_bytes().max(backlog_bytes_max);
        let Some(job) = job else {
            if is_last {
                return (total, backlog_bytes_max);
            }
            std::thread::park_timeout(PAUSE);
            continue;
        };
        let cleaned = job.run(&throttle).unwrap();
        let records: Vec<Record> = cleaned.records().iter().map(SegmentsRecord::encode).collect();
        if !records.is_empty() {
            let (done, durable) = sync_channel(1);
            propose.send((records, done)).unwrap();
            durable.recv().unwrap();
        }
        let report = cleaned.report();
        total.files += report.files;
        total.bytes += report.bytes;
        total.segment_bytes += report.segment_bytes;
        cleaner.install(cleaned);
    }
}
