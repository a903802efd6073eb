//! `logmill queue seek`: moves a queue to a time or another position.

use anyhow::Context as _;
use logmill_client::Admin;
use logmill_model::{DeploymentName, StartPosition, Timestamp};
use logmill_wire::{MovedLane, ops};

use crate::confirm::ConfirmFlag;
use crate::lane_flags::LaneFlags;
use crate::{Output, Result};

/// Move a queue to a time, to deliver records again or to skip them
///
/// Records that were appended before the time count as settled. All later ones that their topic still
/// has are delivered, even if they were acknowledged, starting with attempt 1. Leases are revoked,
/// and pending retries are discarded. Dead letters stay open; a later redrive closes those whose records
/// were processed again.
/// Redriven records that are not settled become open dead letters again. Records past their TTL
/// expire instead of being delivered, and are dead-lettered again if their topic is configured so.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  logmill queue seek mails --time 2026-07-01T12:00:00Z --yes\n  \
    logmill queue seek mails --to -15m --yes"
)]
pub(crate) struct Args {
    /// The queue
    queue: DeploymentName,
    /// A time in RFC 3339 format, with a zone
    #[arg(long, value_parser = parse_time, required_unless_present = "to", conflicts_with = "to")]
    time: Option<StartPosition>,
    /// Any position: earliest, latest, an offset, @TIME or -DURATION
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true)]
    to: Option<StartPosition>,
    #[command(flatten)]
    lanes: LaneFlags,
    #[command(flatten)]
    confirm: ConfirmFlag,
}

fn parse_time(text: &str) -> Result<StartPosition> {
    let time = Timestamp::from_rfc3339(text).map(StartPosition::Time);
    time.context("use a time such as 2026-07-01T12:00:00Z, or --to for other positions")
}

impl Args {
    pub(super) async fn run(self, admin: &Admin, output: &mut Output) -> Result<()> {
        let Self { queue, time, to, lanes: LaneFlags { topic, partition }, confirm } = self;
        let to = time.or(to).context("specify --time or --to")?;
        let seek = async |mode| {
            let (queue, topic) = (queue.clone(), topic.clone());
            admin.call(ops::QueueSeek { queue, to, topic, partition, mode }).await
        };
        for lane in confirm.send(seek).await? {
            let MovedLane { topic, partition, from, to } = &lane;
            output.show(&lane, format!("{topic}/{partition} moved from {from} to {to}"))?;
        }
        Ok(())
    }
}
