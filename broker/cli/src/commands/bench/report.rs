//! The report of a benchmark, as JSON or a table, including its bottleneck.
//!
//! The *raw* disk and raw QUIC are baselines that are measured without a broker. They write or send
//! *chunks*, each the size of one batch as it is sent and stored.

use logmill_model::{StartPosition, as_ms, counted};
use serde::Serialize;

use super::latency::{Percentiles, Tail};
use super::load::LoadResult;
use super::machine::Machine;
use super::plan::Plan;
use super::raw_disk::RawDisk;
use super::raw_quic::RawQuic;
use super::target::Target;
use crate::output::row;
use crate::quantity::format_bytes;
use crate::{Output, Result};

/// The kind of workload.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    Produce,
    /// Subscribers read records that were produced beforehand.
    CatchUp,
    /// Subscribers read records while they are produced.
    Follow,
    Roundtrip,
}

impl Work {
    /// Returns the subcommand name.
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Produce => "produce",
            Self::CatchUp | Self::Follow => "consume",
            Self::Roundtrip => "roundtrip",
        }
    }

    /// Returns the subscribers' start position, or `None` if there are no subscribers.
    pub(super) fn from(self) -> Option<StartPosition> {
        match self {
            Self::Produce => None,
            Self::CatchUp => Some(StartPosition::Earliest),
            Self::Follow | Self::Roundtrip => Some(StartPosition::Latest),
        }
    }
}

/// The utilization, from 0 to 1, at which a resource counts as the bottleneck.
const SATURATED: f64 = 0.8;
/// The fraction of the requested rate that a benchmark must achieve for that rate to count as its
/// limit.
const REACHED: f64 = 0.98;

/// The measurements of one run.
#[derive(Debug)]
pub(super) struct Measured {
    pub(super) done: LoadResult,
    /// The size of one batch as it is sent and stored, in bytes.
    pub(super) chunk_bytes: usize,
    pub(super) quic: RawQuic,
    /// The raw disk's performance in chunks of one batch, if the data directory is on this machine.
    pub(super) disk: Option<RawDisk>,
    pub(super) synced: Option<Synced>,
    /// CPU utilization of this machine, from 0 to 1.
    pub(super) cpu: Option<f64>,
}

/// The average number of bytes that the broker wrote per sync, and the raw disk's performance in
/// chunks of that size.
#[derive(Debug)]
pub(super) struct Synced {
    pub(super) bytes: u64,
    pub(super) disk: RawDisk,
}

/// The result of one benchmark, as `-o json` prints it. Field names are stable.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    /// The description of the benchmarked broker, for the text output.
    #[serde(skip)]
    description: String,
    work: &'static str,
    /// The subscribers' start position.
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<StartPosition>,
    #[serde(flatten)]
    plan: Plan,
    broker: String,
    elapsed_ms: u64,
    records_per_s: f64,
    /// The throughput of record values before compression, in MB/s.
    mb_per_s: f64,
    /// The latency percentiles of the records. `None` when reading existing records, which has no
    /// latency.
    latency_us: Option<Percentiles>,
    raw: Raw,
    ratio: Ratio,
    cpu_busy: Option<f64>,
    limit: Limit,
    machine: Machine,
    command: String,
}

/// The baselines of a [`Report`], measured without a broker.
#[derive(Debug, Serialize)]
struct Raw {
    /// The size of one batch as it is sent and stored, in bytes. The raw figures and ratios refer
    /// to it.
    chunk_bytes: usize,
    disk_mb_s: Option<f64>,
    fdatasync_us: Option<Tail>,
    quic_mb_s: f64,
    quic_echo_us: Option<Tail>,
    /// The average number of bytes that the broker wrote per sync.
    sync_bytes: Option<u64>,
    /// The raw disk's throughput in MB/s, when it writes as many bytes per sync as the broker did
    /// on average.
    disk_at_sync_bytes_mb_s: Option<f64>,
}

/// The broker's throughput as fractions of the raw disk's and of raw QUIC's.
#[derive(Debug, Serialize)]
struct Ratio {
    of_disk: Option<f64>,
    of_quic: f64,
}

impl Report {
    pub(super) fn new(
        work: Work,
        plan: Plan,
        measured: &Measured,
        target: &Target,
        machine: Machine,
    ) -> Self {
        let Measured { done, chunk_bytes, quic, disk, synced, cpu } = measured;
        let seconds = done.elapsed.as_secs_f64();
        let mb_per_s = plan.bytes() as f64 / 1e6 / seconds;
        // The comparison with the raw figures uses the compressed size, as they do.
        let batches = plan.records as f64 / f64::from(plan.batch);
        let chunks_mb_per_s = batches * *chunk_bytes as f64 / 1e6 / seconds;
        // Reading existing records writes nothing, so it has no ratio to the disk's write
        // throughput.
        let disk_ratio =
            |baseline: f64| (work != Work::CatchUp).then(|| chunks_mb_per_s / baseline);
        let at_sync = synced.as_ref().map(|synced| synced.disk.mb_per_s());
        let utilization = Utilization {
            rate: plan.rate.map(|rate| plan.records as f64 / seconds / rate as f64),
            in_flight: u64::from(plan.connections) * u64::from(plan.in_flight),
            disk: at_sync.and_then(disk_ratio),
            quic: chunks_mb_per_s / quic.mb_per_s,
            cpu: *cpu,
        };

        let round = |value| rounded(value, 1000.0);
        Self {
            description: target.describe(),
            work: work.name(),
            from: work.from(),
            plan,
            broker: target.name(),
            elapsed_ms: as_ms(done.elapsed),
            records_per_s: rounded(plan.records as f64 / seconds, 10.0),
            mb_per_s: round(mb_per_s),
            latency_us: done
                .latencies
                .p50_and_p99()
                .is_some()
                .then(|| done.latencies.percentiles()),
            raw: Raw {
                chunk_bytes: *chunk_bytes,
                disk_mb_s: disk.as_ref().map(|disk| round(disk.mb_per_s())),
                fdatasync_us: disk.as_ref().and_then(|disk| disk.syncs.p50_and_p99()),
                quic_mb_s: round(quic.mb_per_s),
                quic_echo_us: quic.echo,
                sync_bytes: synced.as_ref().map(|synced| synced.bytes),
                disk_at_sync_bytes_mb_s: at_sync.map(round),
            },
            ratio: Ratio {
                of_disk: disk.as_ref().and_then(|disk| disk_ratio(disk.mb_per_s())).map(round),
                of_quic: round(chunks_mb_per_s / quic.mb_per_s),
            },
            cpu_busy: cpu.map(round),
            limit: utilization.limit(),
            machine,
            command: Vec::from_iter(std::env::args_os())
                .join(std::ffi::OsStr::new(" "))
                .display()
                .to_string(),
        }
    }

    /// Prints the report.
    pub(super) fn show(&self, output: &mut Output) -> Result<()> {
        let Plan { records, size, batch, connections, in_flight, .. } = self.plan;
        output.show(self, format_args!("broker   {}", self.description))?;
        output.text(format_args!(
            "work     {records} records of {}, {batch} per batch of {}; {}, {} in flight on each; {:.1} s",
            format_bytes(size as u64),
            format_bytes(self.raw.chunk_bytes as u64),
            counted(connections, "connection"),
            counted(in_flight, "batch"),
            self.elapsed_ms as f64 / 1000.0,
        ))?;
        output.text("")?;
        output
            .table(&["", "MB/s", "records/s", "p50", "p90", "p99", "p99.9", "max"], self.rows())?;
        output.text("")?;
        self.show_raw(output)?;
        let Machine { cores, cpu, fs } = &self.machine;
        output.text(format_args!("limit    {}", self.limit_text()))?;
        output.text(format_args!(
            "machine  {cores} cores, {}, {}",
            cpu.as_deref().unwrap_or("unknown CPU"),
            fs.as_deref().unwrap_or("unknown file system"),
        ))?;
        output.text(format_args!("command  {}", self.command))
    }

    fn rows(&self) -> Vec<Vec<String>> {
        let baseline = |name: &str, mb_s: f64, tail: Option<Tail>| {
            let [p50, p99] = tail.map(|tail| [tail.p50, tail.p99].map(us)).unwrap_or_default();
            row![name, mb(mb_s), "", p50, "", p99, "", ""]
        };
        let raw = &self.raw;
        let [p50, p90, p99, p999, max] = self.latency_us.map_or_else(Default::default, |latency| {
            [latency.p50, latency.p90, latency.p99, latency.p999, latency.max].map(us)
        });
        let records = format!("{:.0}", self.records_per_s);
        let name = match self.from {
            Some(from) => format!("{} from {from}", self.work),
            None => self.work.to_owned(),
        };
        let mut rows = vec![row![name, mb(self.mb_per_s), records, p50, p90, p99, p999, max]];
        rows.extend(raw.disk_mb_s.map(|mb_s| baseline("raw disk", mb_s, raw.fdatasync_us)));
        rows.push(baseline("raw QUIC", raw.quic_mb_s, raw.quic_echo_us));
        rows
    }

    /// Prints how the broker's throughput compares with the raw disk and raw QUIC.
    fn show_raw(&self, output: &mut Output) -> Result<()> {
        let percent = |ratio: f64| format!("{:.0} %", ratio * 100.0);
        match self.ratio.of_disk {
            Some(ratio) => output.text(format_args!(
                "disk     {} of the raw disk, which writes the same chunks with an fdatasync after each",
                percent(ratio)
            ))?,
            None if self.raw.disk_mb_s.is_some() => {}
            None => output.text("disk     not measured: the broker's data directory is not on this machine")?,
        }
        if let (Some(bytes), Some(baseline)) =
            (self.raw.sync_bytes, self.raw.disk_at_sync_bytes_mb_s)
        {
            output.text(format_args!(
                "         the broker wrote {} per fdatasync; at that size the raw disk reaches {} MB/s",
                format_bytes(bytes),
                mb(baseline)
            ))?;
        }
        output.text(format_args!(
            "network  {} of raw QUIC on loopback; its latency is the round trip of a chunk",
            percent(self.ratio.of_quic)
        ))
    }

    fn limit_text(&self) -> String {
        let busy = self.cpu_busy.map_or_else(String::new, |busy| {
            format!(" (CPU utilization was {:.0} %, including other processes)", busy * 100.0)
        });
        let what = match self.limit {
            Limit::Rate => "the requested rate",
            Limit::RoundTrip => "the round trip: only one batch is in flight",
            Limit::Disk => "the disk",
            Limit::Network => "the network",
            Limit::Cpu => "the CPU",
            Limit::Unknown => {
                "unknown: disk, network and CPU had spare capacity; try more --in-flight or --connections"
            }
        };
        format!("{what}{busy}")
    }
}

/// The bottleneck of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
enum Limit {
    Rate,
    Disk,
    Network,
    Cpu,
    RoundTrip,
    Unknown,
}

/// The utilization of each resource, from 0 to 1.
#[derive(Debug, Clone, Copy)]
struct Utilization {
    /// The achieved fraction of the requested rate.
    rate: Option<f64>,
    /// Maximum batches in flight over all connections.
    in_flight: u64,
    disk: Option<f64>,
    quic: f64,
    cpu: Option<f64>,
}

impl Utilization {
    /// Returns the bottleneck: the requested rate if it was reached, the round trip if only one
    /// batch was in flight, and otherwise the first saturated one of disk, network and CPU.
    fn limit(self) -> Limit {
        let is_saturated =
            |fraction: Option<f64>| fraction.is_some_and(|fraction| fraction >= SATURATED);
        if self.rate.is_some_and(|rate| rate >= REACHED) {
            Limit::Rate
        } else if self.in_flight == 1 {
            Limit::RoundTrip
        } else if is_saturated(self.disk) {
            Limit::Disk
        } else if is_saturated(Some(self.quic)) {
            Limit::Network
        } else if is_saturated(self.cpu) {
            Limit::Cpu
        } else {
            Limit::Unknown
        }
    }
}

/// Rounds `value` to a multiple of `1 / steps`, so that 1000 steps keep three decimals.
pub(super) fn rounded(value: f64, steps: f64) -> f64 {
    (value * steps).round() / steps
}

/// Formats a number of MB/s, with more decimals if it is below 1.
fn mb(mb: f64) -> String {
    if mb < 1.0 { format!("{mb:.3}") } else { format!("{mb:.1}") }
}

/// Formats microseconds in the unit that fits.
fn us(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} µs"),
        1_000..1_000_000 => format!("{:.1} ms", us as f64 / 1e3),
        _ => format!("{:.1} s", us as f64 / 1e6),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: Utilization =
        Utilization { rate: None, in_flight: 64, disk: Some(0.3), quic: 0.2, cpu: Some(0.5) };

    #[test]
    fn a_saturated_resource_is_the_limit() {
        for (utilization, limit) in [
            (NONE, Limit::Unknown),
            (Utilization { rate: Some(0.99), disk: Some(1.0), ..NONE }, Limit::Rate),
            (Utilization { rate: Some(0.9), disk: Some(1.0), ..NONE }, Limit::Disk),
            (Utilization { quic: 0.85, ..NONE }, Limit::Network),
            (Utilization { cpu: Some(0.97), ..NONE }, Limit::Cpu),
            (Utilization { disk: None, cpu: None, ..NONE }, Limit::Unknown),
            (Utilization { in_flight: 1, cpu: Some(1.0), ..NONE }, Limit::RoundTrip),
        ] {
            assert_eq!(utilization.limit(), limit, "{utilization:?}");
        }
    }

    #[test]
    fn times_are_shown_in_the_unit_that_fits() {
        for (time, shown) in [(0, "0 µs"), (999, "999 µs"), (1500, "1.5 ms"), (2_500_000, "2.5 s")]
        {
            assert_eq!(us(time), shown);
        }
    }
}
