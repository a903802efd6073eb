//! The commands that modules, queues, webhooks and bindings share.

pub(crate) mod describe;
pub(crate) mod logs;
mod resume;

use clap::Subcommand;
use logmill_client::Admin;
use logmill_model::{DeploymentName, StartPosition, World};
use logmill_wire::{DeploymentDescription, MovedLane, ResetRequest, ops};

use crate::confirm::ConfirmFlag;
use crate::lane_flags::LaneFlags;
use crate::{Output, Result, Session, usage};

#[derive(Debug, Subcommand)]
pub(crate) enum Commands {
    /// Show its settings, progress and counts
    #[command(
        after_help = "Example:\n  logmill module describe triage\n  logmill queue describe mails"
    )]
    Describe {
        /// The deployment
        name: DeploymentName,
    },
    /// Pause it
    #[command(after_help = "Example:\n  logmill module pause triage\n  logmill queue pause mails")]
    Pause {
        /// The deployment
        name: DeploymentName,
    },
    Resume(resume::Args),
}

impl Commands {
    /// Runs on a deployment of this world, or of any.
    pub(super) async fn run(self, session: &mut Session, world: Option<World>) -> Result<()> {
        let admin = session.admin().await?;
        let (Self::Describe { name }
        | Self::Pause { name }
        | Self::Resume(resume::Args { name, .. })) = &self;
        if let Some(world) = world {
            require(&admin, name, world).await?;
        }
        match self {
            Self::Describe { name } => {
                describe::show(&mut session.output, &admin.deployment(name).await?)
            }
            Self::Pause { name } => {
                admin.pause(name.clone()).await?;
                let paused = serde_json::json!({"paused": name});
                session.output.show(&paused, format_args!("paused {name}"))
            }
            Self::Resume(args) => args.run(session).await,
        }
    }
}

/// Fails unless a deployment is of this world.
pub(super) async fn require(admin: &Admin, name: &DeploymentName, expected: World) -> Result<()> {
    let DeploymentDescription { world, .. } = admin.deployment(name.clone()).await?;
    if world == expected {
        return Ok(());
    }
    let command = if world.has_module() { "module" } else { world.as_str() };
    Err(usage(format!("{name} is a {world}, not a {expected}; use `logmill {command}`")))
}

/// Deletes a deployment of this world, or of any, once that is confirmed.
pub(super) async fn delete(
    session: &mut Session,
    name: DeploymentName,
    world: Option<World>,
    confirm: ConfirmFlag,
) -> Result<()> {
    let admin = session.admin().await?;
    if let Some(world) = world {
        require(&admin, &name, world).await?;
    }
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

impl Reset {
    pub(super) async fn run(
        self,
        session: &mut Session,
        forget_claims: bool,
        forget_state: bool,
    ) -> Result<()> {
        let Self { name, to, lanes: LaneFlags { topic, partition }, confirm } = self;
        let admin = session.admin().await?;
        let reset = async |mode| {
            let (name, topic) = (name.clone(), topic.clone());
            admin
                .reset(ResetRequest {
                    name,
                    to,
                    topic,
                    partition,
                    forget_claims,
                    forget_state,
                    mode,
                })
                .await
        };
        show_moved(&mut session.output, confirm.send(reset).await?)
    }

    /// A queue has its own operation, which needs rights only on the queue's topics.
    pub(super) async fn run_on_queue(self, admin: &Admin, output: &mut Output) -> Result<()> {
        let Self { name, to, lanes: LaneFlags { topic, partition }, confirm } = self;
        let seek = async |mode| {
            let (queue, topic) = (name.clone(), topic.clone());
            admin.call(ops::QueueSeek { queue, to, topic, partition, mode }).await
        };
        show_moved(output, confirm.send(seek).await?)
    }
}

fn show_moved(output: &mut Output, lanes: Vec<MovedLane>) -> Result<()> {
    lanes.into_iter().try_for_each(|lane| {
        let MovedLane { topic, partition, from, to } = &lane;
        output.show(&lane, format!("{topic}/{partition} moved from {from} to {to}"))
    })
}
