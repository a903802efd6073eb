//! `logmill bench`: measures a broker, and its raw disk and raw QUIC for comparison.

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
use run::Work;

pub(crate) use pace::Pace;

/// Measure a broker's throughput and latency next to those of its raw disk and raw QUIC
///
/// Measures the broker that other commands would use. If none is running, or with --data, it starts one in this
/// process. The records go to temporary topics, which are deleted afterwards. For comparison, it also writes the
/// same chunks to the same disk with an fdatasync after each, and sends them over QUIC on loopback.
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Example:\n  logmill bench produce\n  logmill bench produce --rate 20000/s -o json"
)]
pub(crate) enum Commands {
    /// Measure how fast a broker accepts records
    ///
    /// Latency is measured from send to ack; with --rate, from when the record was due, so that a pause counts
    /// for every record it delayed.
    #[command(after_help = "Example:\n  logmill bench produce\n  \
        logmill bench produce --records 200000 --size 100 --batch 500 --connections 4\n  \
        logmill bench produce --rate 20000/s --batch 10 -o json")]
    Produce(run::Args),
    /// Measure how fast subscribers get records
    ///
    /// First they read existing records (from earliest), then new ones while these are produced (from latest).
    #[command(after_help = "Example:\n  logmill bench consume\n  \
        logmill bench consume --size 100 --batch 500 --connections 4 -o json")]
    Consume(run::Args),
    /// Measure how long a record takes from its producer to a subscriber
    #[command(
        mut_arg("records", |it| it.default_value("10000")),
        mut_arg("batch", |it| it.default_value("1")),
        mut_arg("in_flight", |it| it.default_value("1")),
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
