//! Resumes a deployment, and reports the lanes that stay halted.
//!
//! A *lane* processes one partition for a deployment. It is *lost* if retention has removed its
//! next record.

use logmill_model::{DeploymentName, TopicName, World};
use logmill_wire::{LaneDescription, LaneState, LostOffsets, SkippedLane, ops};
use serde::Serialize;

use crate::{Output, Result, Session};

// The arguments of `resume` for modules, queues, webhooks and bindings, which each have their own
// help.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The deployment
    name: DeploymentName,
}

// The arguments of `module resume`. Only the lanes of a module halt when they are lost.
#[derive(Debug, clap::Args)]
pub(crate) struct ModuleArgs {
    #[command(flatten)]
    deployment: Args,
    /// Resume lost lanes at the first available record; skipped source records count as lost
    #[arg(long)]
    skip_lost: bool,
}

/// The result of resuming a deployment, as `-o json` prints it.
#[derive(Serialize)]
struct Resumed<'a> {
    resumed: &'a DeploymentName,
    /// The lanes that have skipped removed records, because of `--skip-lost`.
    skipped: Vec<SkippedLane>,
    /// The lanes that are still halted because retention has removed their next records.
    lost: Vec<SkippedLane>,
    /// The lanes that are halted because they need corrupt data.
    corrupt: Vec<CorruptLane>,
    /// Whether all lanes are halted.
    #[serde(skip)]
    is_halted: bool,
}

#[derive(Serialize)]
struct CorruptLane {
    topic: TopicName,
    partition: u32,
    /// A description of the corruption, with remediation advice.
    why: String,
}

impl ModuleArgs {
    /// Resumes the deployment, which may be of any kind.
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        self.deployment.resume(session, None, self.skip_lost).await
    }
}

impl Args {
    /// Resumes the deployment. With a `world`, fails unless it is of that kind.
    pub(crate) async fn run(self, session: &mut Session, world: Option<World>) -> Result<()> {
        self.resume(session, world, false).await
    }

    async fn resume(
        self,
        session: &mut Session,
        world: Option<World>,
        skip_lost: bool,
    ) -> Result<()> {
        let admin = session.admin().await?;
        super::require(&admin, &self.name, world).await?;
        let resume = ops::ModuleResume { name: self.name.clone(), skip_lost, owner: None };
        let skipped = admin.call(resume).await?.unwrap_or_default();

        let mut lost = Vec::new();
        let mut corrupt = Vec::new();
        let deployment = admin.deployment(self.name.clone()).await?;
        let lanes = deployment.lanes;
        let is_halted = !lanes.is_empty()
            && lanes.iter().all(|lane| matches!(lane.state, LaneState::Lost | LaneState::Corrupt));
        for LaneDescription { topic, partition, state, waiting, lost: offsets, .. } in lanes {
            match (state, offsets) {
                (LaneState::Lost, Some(offsets)) => {
                    lost.push(SkippedLane { topic, partition, lost: offsets });
                }
                (LaneState::Corrupt, _) => {
                    let why = waiting.unwrap_or_default();
                    corrupt.push(CorruptLane { topic, partition, why });
                }
                _ => {}
            }
        }
        // Several lanes of a stream module may report the same partition of a table.
        lost.extend(deployment.stream_lanes.into_iter().filter_map(|lane| lane.lost_table));
        lost.dedup();

        let resumed = &self.name;
        show(&mut session.output, &Resumed { resumed, skipped, lost, corrupt, is_halted })
    }
}

fn show(output: &mut Output, report: &Resumed<'_>) -> Result<()> {
    let name = report.resumed;
    let but = if report.is_halted { ", but all its lanes are halted" } else { "" };
    output.show(report, format_args!("resumed {name}{but}"))?;
    for SkippedLane { topic, partition, lost: LostOffsets { from, to } } in &report.skipped {
        let records = from.distance_to(*to);
        output.text(format_args!(
            "  {topic}/{partition} continues at {to}: {records} offsets from {from} are lost"
        ))?;
    }
    for SkippedLane { topic, partition, lost: LostOffsets { from, to } } in &report.lost {
        output.text(format_args!(
            "  {topic}/{partition} is lost: its next record was {from}, the first available one is \
             {to}; `logmill module resume {name} --skip-lost` continues there"
        ))?;
    }
    for CorruptLane { topic, partition, why } in &report.corrupt {
        output.text(format_args!("  {topic}/{partition} is halted: {why}"))?;
    }
    Ok(())
}
