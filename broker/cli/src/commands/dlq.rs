//! `logmill dlq`: lists, redrives, edits and purges dead letters.

mod dead_letters;
mod edit;
mod ls;
mod partial;
mod purge;
mod rate;
mod redrive;
mod selection;
mod show;

use clap::Subcommand;

use crate::{Result, Session};

/// List, redrive, edit and purge dead letters
#[derive(Debug, Subcommand)]
#[command(
    after_help = "Example:\n  logmill dlq ls\n  logmill dlq show triage --reason rejected\n  logmill dlq redrive triage"
)]
pub(crate) enum Commands {
    /// List deployments with their open dead letters
    #[command(after_help = "Example:\n  logmill dlq ls")]
    Ls,
    Show(show::Args),
    Redrive(redrive::Args),
    Edit(edit::Args),
    Purge(purge::Args),
}

impl Commands {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        match self {
            Self::Ls => ls::run(session).await,
            Self::Show(args) => args.run(session).await,
            Self::Redrive(args) => args.run(session).await,
            Self::Edit(args) => args.run(session).await,
            Self::Purge(args) => args.run(session).await,
        }
    }
}
