//! Runs the commands that all deployments share: modules, queues, webhooks and bindings.
//!
//! Each kind declares these commands itself, because their help differs: for example, a paused
//! queue lets records wait, and a paused binding rejects them.

pub(crate) mod describe;
pub(crate) mod logs;
pub(crate) mod resume;

use logmill_client::Admin;
use logmill_model::{DeploymentName, StartPosition, World};
use logmill_wire::{DeploymentDescription, MovedLane, ResetRequest, ops};

use crate::confirm::ConfirmFlag;
use crate::lane_flags::LaneFlags;
use crate::{Output, Result, Session, usage};

/// Prints the description of a deployment. With a `world`, fails unless it is of that kind.
pub(super) async fn show(
    session: &mut Session,
    name: DeploymentName,
    world: Option<World>,
) -> Result<()> {
    let admin = session.admin().await?;
    require(&admin, &name, world).await?;
    describe::show(&mut session.output, &admin.deployment(name).await?)
}

/// Pauses a deployment. With a `world`, fails unless it is of that kind.
pub(super) async fn pause(
    session: &mut Session,
    name: DeploymentName,
    world: Option<World>,
) -> Result<()> {
    let admin = session.admin().await?;
    require(&admin, &name, world).await?;
    admin.pause(name.clone()).await?;
    let paused = serde_json::json!({"paused": name});
    session.output.show(&paused, format_args!("paused {name}"))
}

/// Fails with a usage error, which names the right command, unless the deployment is of the kind
/// `expected`. With `None`, any kind will do.
pub(super) async fn require(
    admin: &Admin,
    name: &DeploymentName,
    expected: Option<World>,
) -> Result<()> {
    let Some(expected) = expected else { return Ok(()) };
    let DeploymentDescription { world, .. } = admin.deployment(name.clone()).await?;
    if world == expected {
        return Ok(());
    }
    let command = if world.has_module() { "module" } else { world.as_str() };
    Err(usage(format!("{name} is a {world}, not a {expected}; use `logmill {command}`")))
}

/// Deletes a deployment once the user has confirmed that. With a `world`, fails unless it is of
/// that kind.
pub(super) async fn delete(
    session: &mut Session,
    name: DeploymentName,
    world: Option<World>,
    confirm: ConfirmFlag,
) -> Result<()> {
    let admin = session.admin().await?;
    require(&admin, &name, world).await?;
    let delete = ops::ModuleDelete { name: name.clone(), owner: None, discards_messages: false };
    confirm.destroy(&admin, delete).await?;
    session.output.show(&serde_json::json!({"deleted": name}), format_args!("deleted {name}"))
}

// The arguments of every `reset`.
#[derive(Debug, clap::Args)]
pub(crate) struct Reset {
    /// The deployment
    pub(super) name: DeploymentName,
    /// New position: earliest, latest, an offset, @TIME or -DURATION
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true)]
    to: StartPosition,
    #[command(flatten)]
    lanes: LaneFlags,
    #[command(flatten)]
    confirm: ConfirmFlag,
}

/// The data that a reset deletes in addition to moving the position. `None` means that the user has
/// not chosen, which the broker rejects where the choice matters.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Forget {
    /// Whether to forget the idempotency keys that the deployment has processed.
    pub(super) claims: Option<bool>,
    /// Whether to delete the module's state in the lanes that are reset.
    pub(super) state: Option<bool>,
}

impl Reset {
    /// Resets the deployment's position once the user has confirmed that, and prints how each lane
    /// moved.
    pub(super) async fn run(self, session: &mut Session, forget: Forget) -> Result<()> {
        let Self { name, to, lanes: LaneFlags { topic, partition }, confirm } = self;
        let admin = session.admin().await?;
        let reset = async |mode| {
            let request = ResetRequest {
                name: name.clone(),
                to,
                topic: topic.clone(),
                partition,
                forget_claims: forget.claims,
                forget_state: forget.state,
                mode,
            };
            admin.reset(request).await
        };
        show_moved(&mut session.output, confirm.send(reset).await?)
    }

    /// Resets a queue's position, like [`run`](Self::run). Queues have their own operation, which
    /// needs rights only on the queue's topics.
    pub(super) async fn run_on_queue(self, admin: &Admin, output: &mut Output) -> Result<()> {
        let Self { name, to, lanes: LaneFlags { topic, partition }, confirm } = self;
        let seek = async |mode| {
            let seek =
                ops::QueueSeek { queue: name.clone(), to, topic: topic.clone(), partition, mode };
            admin.call(seek).await
        };
        show_moved(output, confirm.send(seek).await?)
    }
}

fn show_moved(output: &mut Output, lanes: Vec<MovedLane>) -> Result<()> {
    for lane in &lanes {
        let MovedLane { topic, partition, from, to } = lane;
        output.show(lane, format!("{topic}/{partition} moved from {from} to {to}"))?;
    }
    Ok(())
}
