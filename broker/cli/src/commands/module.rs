//! `logmill module`: builds, deploys and manages modules.

mod advance;
mod check;
pub(crate) mod deploy;
pub(crate) mod new;
mod reset;
pub(crate) mod state;
pub(crate) mod test;
mod versions;

use std::path::{Path, PathBuf};

use clap::Subcommand;
use logmill_model::{DeploymentName, LimitsChange};
use logmill_wire::{Change, Mode, ops};

use super::deployment;
use super::deployment::{describe, logs, resume};
use crate::confirm::ConfirmFlag;
use crate::project;
use crate::quantity::{format_bytes, parse_bytes, parse_ms};
use crate::{Result, Session};

/// Build, deploy and manage modules
#[derive(Debug, Subcommand)]
#[command(after_help = "Example:\n  logmill module new greeter\n  logmill module deploy greeter")]
pub(crate) enum Commands {
    New(new::Args),
    /// Build the modules of a directory into components
    #[command(after_help = "Example:\n  logmill module build greeter")]
    Build {
        /// Module directory
        dir: PathBuf,
    },
    Check(check::Args),
    Test(test::Args),
    Deploy(Box<deploy::Args>),
    /// List all deployments: modules, queues, bindings and webhooks
    #[command(after_help = "Example:\n  logmill module ls")]
    Ls,
    /// Show a module's settings, progress and counts
    #[command(after_help = "Example:\n  logmill module describe triage")]
    Describe {
        /// The deployment
        name: DeploymentName,
    },
    /// Pause a module
    ///
    /// The records of a paused consumer wait in their topics. While a router is paused, its sources reject
    /// the records of producers. While a filter is paused, the reads that use it fail or wait.
    #[command(after_help = "Example:\n  logmill module pause triage")]
    Pause {
        /// The deployment
        name: DeploymentName,
    },
    /// Resume a module after a pause or a failure
    ///
    /// A lane is lost if retention removed its next record, of a source or a table. It stays halted until
    /// you pass --skip-lost; other lanes continue. A lane that needs corrupt data stays halted until you
    /// accept the loss with `logmill inspect repair`.
    #[command(after_help = "Example:\n  logmill module resume triage\n  \
        logmill module resume triage --skip-lost")]
    Resume(resume::ModuleArgs),
    /// Show a module's log
    ///
    /// The broker keeps only the newest lines, and none across a restart.
    #[command(after_help = "Example:\n  logmill module logs triage -f --level warn")]
    Logs(logs::Args),
    Reset(reset::Args),
    AdvanceWatermark(advance::Args),
    /// List the versions of a deployment, newest first
    #[command(after_help = "Example:\n  logmill module versions triage")]
    Versions {
        /// The deployment
        name: DeploymentName,
    },
    /// Show the settings that differ between two versions
    ///
    /// Limits are not versioned, so they are not compared.
    #[command(after_help = "Example:\n  logmill module diff triage 2 3")]
    Diff {
        /// The deployment
        name: DeploymentName,
        /// Old version
        from: u32,
        /// New version
        to: u32,
    },
    /// Activate an earlier version immediately
    ///
    /// It continues from the active version's cursors. A paused deployment is resumed. Limits are
    /// not versioned: change them with `logmill module limits`.
    #[command(
        after_help = "Example:\n  logmill module rollback triage\n  logmill module rollback triage --to 2"
    )]
    Rollback {
        /// The deployment
        name: DeploymentName,
        /// The version [default: the one before the active one]
        #[arg(long, value_name = "VERSION")]
        to: Option<u32>,
        /// Do not resume a paused deployment
        #[arg(long)]
        keep_paused: bool,
        #[command(flatten)]
        confirm: ConfirmFlag,
    },
    /// Show or change the limits of a deployment's instances
    ///
    /// Changes take effect immediately, without a new version.
    #[command(
        after_help = "Example:\n  logmill module limits triage --memory 128MiB --deadline 2s"
    )]
    Limits {
        /// The deployment
        name: DeploymentName,
        /// Memory limit per instance, e.g. 64MiB; it grows with inputs from 512 KiB
        #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
        memory: Option<u64>,
        /// CPU time limit per invocation, e.g. 1s; it grows with inputs from 512 KiB
        #[arg(long, value_name = "D", value_parser = parse_ms)]
        deadline: Option<u64>,
        /// Module state limit per lane, e.g. 64MiB; a lane halts when it is reached. Consumers only
        #[arg(long, value_name = "BYTES", value_parser = parse_bytes)]
        max_state: Option<u64>,
        #[command(flatten)]
        confirm: ConfirmFlag,
    },
    State(state::Args),
    /// Delete a deployment with its cursors and state
    ///
    /// A module's sources, outputs and dead-letter topic remain; the topic of its timers is deleted.
    /// For another kind of deployment, this acts like `logmill binding delete`, `logmill queue delete`
    /// or `logmill webhook delete`.
    #[command(after_help = "Example:\n  logmill module delete triage --yes")]
    Delete {
        /// The deployment
        name: DeploymentName,
        #[command(flatten)]
        confirm: ConfirmFlag,
    },
}

impl Commands {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        match self {
            Self::New(args) => args.run(session),
            Self::Build { dir } => build(session, &dir).await,
            Self::Check(args) => args.run(session).await,
            Self::Test(args) => args.run(session).await,
            Self::Deploy(args) => args.run(session).await,
            Self::Ls => {
                let deployments = session.admin().await?.deployments().await?;
                describe::list(&mut session.output, &deployments)
            }
            Self::Describe { name } => deployment::show(session, name, None).await,
            Self::Pause { name } => deployment::pause(session, name, None).await,
            Self::Resume(args) => args.run(session).await,
            Self::Logs(args) => args.run(session).await,
            Self::AdvanceWatermark(args) => args.run(session).await,
            Self::Reset(args) => args.run(session).await,
            Self::Versions { name } => versions::list(session, name).await,
            Self::Diff { name, from, to } => versions::diff(session, name, from, to).await,
            Self::Rollback { name, to, keep_paused, confirm } => {
                let admin = session.admin().await?;
                let rollback = Box::new(ops::ModuleRollback { name, to, mode: Mode::default() });
                let change =
                    if keep_paused { Change::ModuleSwitch } else { Change::ModuleRollback };
                let deployed = confirm.deploy(&admin, change(rollback)).await?;
                session.output.show_lines(&deployed, deploy::summary(&deployed, "activated"))
            }
            Self::Limits {
                name,
                memory: memory_bytes,
                deadline: deadline_ms,
                max_state,
                confirm,
            } => {
                let change = LimitsChange { memory_bytes, deadline_ms, max_state_bytes: max_state };
                versions::limits(session, name, change, confirm).await
            }
            Self::State(args) => args.run(session).await,
            Self::Delete { name, confirm } => {
                deployment::delete(session, name, None, confirm).await
            }
        }
    }
}

/// Builds each module in `dir` into a WebAssembly component, and prints its path, size and digest.
async fn build(session: &mut Session, dir: &Path) -> Result<()> {
    let mut builds = project::Builds::default();
    for module in project::load(dir)?.modules {
        let built = builds.component(&module).await?;
        let object = serde_json::json!({
            "name": module.name,
            "path": built.path,
            "bytes": built.bytes,
            "digest": built.digest,
            "worlds": built.worlds,
        });
        let path = built.path.display();
        let size = format_bytes(built.bytes);
        session.output.show(&object, format_args!("{path}  {size}  {}", built.digest))?;
    }
    Ok(())
}
