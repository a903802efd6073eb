//! `logmill bench`: benchmarks a broker against raw disk and raw QUIC baselines.

mod latency;
mod load;
mod machine;
mod module;
mod pace;
mod payload;
mod plan;
mod raw_disk;
mod raw_quic;
mod readers;
mod report;
mod run;
mod target;

use clap::Subcommand;

use crate::{Result, Session, broker, terminal};
use report::Work;

pub(crate) use pace::Pace;

/// Benchmark a broker's throughput and latency against raw disk and raw QUIC baselines
///
/// Uses the same broker as other commands. If none is running, or with --data, starts one
/// in-process. Records go to temporary topics, which are deleted afterward. The baselines write the
/// same chunks to the same disk with an fdatasync after each, and send them over loopback QUIC.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Example:\n  logmill bench produce\n  logmill bench produce --rate 20000/s -o json"
)]
pub(crate) enum Commands {
    /// Benchmark produce throughput and latency
    ///
    /// Latency is measured from send to ack. With --rate, it is measured from the scheduled send
    /// time, so a stall counts against every record it delays.
    #[command(after_help = "Example:\n  logmill bench produce\n  \
        logmill bench produce --records 200000 --size 100 --batch 500 --connections 4\n  \
        logmill bench produce --rate 20000/s --batch 10 -o json")]
    Produce(run::Args),
    /// Benchmark consume throughput and latency
    ///
    /// Subscribers first read existing records (from earliest), then tail new ones (from latest).
    #[command(after_help = "Example:\n  logmill bench consume\n  \
        logmill bench consume --size 100 --batch 500 --connections 4 -o json")]
    Consume(run::Args),
    /// Benchmark end-to-end latency from producer to subscriber
    #[command(
        mut_arg("records", |arg| arg.default_value("10000")),
        mut_arg("batch", |arg| arg.default_value("1")),
        mut_arg("in_flight", |arg| arg.default_value("1")),
        after_help = "Example:\n  logmill bench roundtrip\n  logmill bench roundtrip --rate 500/s -o json"
    )]
    Roundtrip(run::Args),
    Module(module::Args),
}

impl Commands {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        match self {
            Self::Produce(args) => args.run(session, &[Work::Produce]).await,
            Self::Consume(args) => args.run(session, &[Work::CatchUp, Work::Follow]).await,
            Self::Roundtrip(args) => args.run(session, &[Work::Roundtrip]).await,
            Self::Module(args) => args.run(session).await,
        }
    }
}

fn warn_if_unoptimized() {
    if let Some(warning) = broker::UNOPTIMIZED_WARNING {
        terminal::note(&format!("warning: {warning}"));
    }
}
