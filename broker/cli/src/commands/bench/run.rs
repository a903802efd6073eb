//! Runs the benchmarks whose clients produce to or consume from a temporary topic.
//!
//! The *raw* disk and raw QUIC are baselines that are measured without a broker, with *chunks* the
//! size of one batch.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use anyhow::Context as _;
use indicatif::ProgressBar;
use logmill_model::{StartPosition, TopicName};
use logmill_server::{Config, Settings};

use super::load::{Load, LoadResult, SendTimes};
use super::machine::{Machine, is_memory};
use super::payload::Payload;
use super::plan::Plan;
use super::raw_disk::RawDisk;
use super::raw_quic;
use super::readers::Readers;
use super::report::{Measured, Report, Synced, Work};
use super::target::Target;
use crate::broker::Stop;
use crate::{Result, Session, terminal};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    plan: Plan,
    /// Start an in-process broker on this data directory
    #[arg(long, value_name = "D")]
    data: Option<PathBuf>,
}

impl Args {
    /// Runs each of `works` on a temporary topic of its own, and prints its report.
    pub(super) async fn run(self, session: &mut Session, works: &[Work]) -> Result<()> {
        let plan = self.plan.check()?;
        let mut stop = Stop::on_signals()?;
        let target = Target::find(session, self.data).await?;
        super::warn_if_unoptimized();
        let machine = Machine::here(target.data.as_deref());
        if machine.fs.as_deref().is_some_and(is_memory) {
            terminal::note(
                "note: the data directory is in memory, so syncs are free; choose a disk with --data D",
            );
        }

        let run = async {
            for work in works {
                let topic = target.create_topic(plan.connections).await?;
                let measuring = Box::pin(measure(*work, plan, &target, &topic));
                let measured = stop.unless_requested(measuring).await;
                let deleted = target.delete_topic(topic).await;
                let measured = measured.context("canceled; nothing was measured")??;
                Report::new(*work, plan, &measured, &target, machine.clone())
                    .show(&mut session.output)?;
                deleted?;
            }
            Ok(())
        };
        let done = run.await;
        target.end().await?;
        done
    }
}

/// Runs one benchmark with its baselines. It measures raw QUIC and the raw disk, then the broker,
/// and then the disk again, since a shared disk may slow down in between.
async fn measure(work: Work, plan: Plan, target: &Target, topic: &TopicName) -> Result<Measured> {
    let payload = Arc::new(Payload::new(plan.size));
    let now = logmill_engine::clock::now();
    let batch = payload.batch(0, plan.batch, now)?;
    let chunk = batch.compress(plan.compression.into()).bytes().clone();
    let settings = Settings::check(Config::new(PathBuf::new()))?;
    let data = target.data.as_deref();

    let quic = raw_quic::measure(&settings, plan.connections, chunk.clone()).await?;
    let mut disk = raw_disk(data, chunk.clone()).await?;

    let load = Load::connect(plan, Arc::clone(&payload), &target.options, topic).await?;
    let progress = terminal::counter("records");
    progress.set_length(plan.records);
    // A catch-up read needs its records beforehand, and producing them is not measured.
    let load = if work == Work::CatchUp {
        load.run(None, &progress).await?;
        progress.reset();
        None
    } else {
        Some(load)
    };

    let synced_before = target.synced();
    let cpu_before = logmill_platform::current().cpu_ticks();
    let done = transfer(plan, load, work.from(), target, topic, &progress).await;
    progress.finish_and_clear();
    let done = done?;
    let synced_after = target.synced();
    let cpu_after = logmill_platform::current().cpu_ticks();

    if let (Some(disk), Some(again)) = (&mut disk, raw_disk(data, chunk.clone()).await?) {
        disk.add(&again);
    }
    let synced = match (synced_before, synced_after) {
        (Some((bytes_before, syncs_before)), Some((bytes, syncs))) => {
            raw_disk_per_sync(bytes - bytes_before, syncs - syncs_before, data, &chunk).await?
        }
        _ => None,
    };
    let cpu = cpu_before.zip(cpu_after).and_then(|(before, after)| after.busy_since(before));
    Ok(Measured { done, chunk_bytes: chunk.len(), quic, disk, synced, cpu })
}

/// Produces the records with `load`, or reads them from the position `from`, or does both at once.
/// If there are subscribers, the result is theirs.
async fn transfer(
    plan: Plan,
    load: Option<Load>,
    from: Option<StartPosition>,
    target: &Target,
    topic: &TopicName,
    progress: &ProgressBar,
) -> Result<LoadResult> {
    let started = Instant::now();
    let Some(from) = from else {
        let load = load.context("a run without subscribers must produce records")?;
        return load.run(None, progress).await;
    };
    let readers = Readers::connect(plan, &target.options, topic, from).await?;
    let Some(load) = load else { return readers.run(started, None, progress).await };

    let started = Instant::now();
    let sent = Arc::new(SendTimes::new(plan));
    let hidden = ProgressBar::hidden();
    let load = load.run(Some(Arc::clone(&sent)), &hidden);
    let (_, read) = tokio::try_join!(load, readers.run(started, Some(sent), progress))?;
    Ok(read)
}

/// Measures the raw disk at the broker's average write size, given that it wrote `bytes` in `syncs`
/// syncs. Returns `None` if there was no sync, or the disk cannot be measured.
async fn raw_disk_per_sync(
    bytes: u64,
    syncs: u64,
    data: Option<&Path>,
    chunk: &[u8],
) -> Result<Option<Synced>> {
    let Some(bytes) = bytes.checked_div(syncs) else { return Ok(None) };
    let length = usize::try_from(bytes).unwrap_or(chunk.len());
    let group: Vec<u8> = chunk.iter().copied().cycle().take(length).collect();
    let disk = raw_disk(data, group.into()).await?;
    Ok(disk.map(|disk| Synced { bytes, disk }))
}

/// Measures the disk of the data directory by writing `chunk` repeatedly. Returns `None` if the
/// directory is on another machine or not writable.
async fn raw_disk(data: Option<&Path>, chunk: bytes::Bytes) -> Result<Option<RawDisk>> {
    let Some(data) = data.map(Path::to_owned) else { return Ok(None) };
    let shown = data.display().to_string();
    let measured = logmill_task::blocking(move || RawDisk::measure(&data, &chunk)).await;
    match measured? {
        Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => Ok(None),
        measured => {
            Ok(Some(measured.with_context(|| format!("cannot measure the disk of {shown}"))?))
        }
    }
}
