//! `logmill dlq purge`: discards dead letters, so that they are no longer counted or redriven.

use logmill_client::Offset;
use logmill_model::{DeploymentName, limits::DEAD_LETTERS_MAX};
use serde::Serialize;

use super::partial::{until_interrupted, with_progress};
use super::selection::{Filter, Selection};
use crate::confirm::ConfirmFlag;
use crate::{Result, Session, terminal};

/// Purge dead letters
///
/// Purged dead letters are no longer counted or redriven. They stay in their topic, where
/// `logmill dlq show --all` shows them, until retention has removed their records from the source.
///
/// The command is not atomic. If it is interrupted, it reports how many were purged; run it again
/// for the rest.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill dlq purge triage --reason rejected --yes")]
pub(crate) struct Args {
    /// The deployment
    name: DeploymentName,
    #[command(flatten)]
    filter: Filter,
    #[command(flatten)]
    confirm: ConfirmFlag,
}

#[derive(Debug, Serialize)]
struct Purged<'a> {
    deployment: &'a DeploymentName,
    purged: u64,
    /// The number of selected dead letters that were already redriven or purged.
    not_open: u64,
}

impl Args {
    pub(super) async fn run(self, session: &mut Session) -> Result<()> {
        let Self { name, filter, confirm } = self;
        let client = session.client().await?;
        let admin = client.admin();
        let mut selection = Selection::open(client, &name, filter).await?;
        let mut what = format!("purge dead letters of {name}, which cannot be redriven afterwards");
        if selection.deployment.counts.calls > 0 {
            what += ", even if `logmill dlq show` lists a pinned call that has had its effect";
        }
        confirm.require(&what)?;

        let progress = terminal::counter("dead letters purged");
        let mut purged = 0;
        let mut not_open = 0;
        let purge_all = async {
            while let Some((partition, dead_letters)) = selection.next_batch().await? {
                let offsets: Vec<Offset> =
                    dead_letters.iter().map(|summary| summary.offset).collect();
                for chunk in offsets.chunks(DEAD_LETTERS_MAX) {
                    let marked =
                        admin.purge_dead_letters(name.clone(), partition, chunk.to_vec()).await?;
                    purged += marked.marked;
                    not_open += marked.not_open;
                    progress.set_position(purged);
                }
            }
            Ok::<(), anyhow::Error>(())
        };
        let result = until_interrupted(Box::pin(purge_all)).await;
        progress.finish_and_clear();

        result.map_err(|error| with_progress(error, "purged", purged))?;
        not_open += selection.not_open;
        let report = Purged { deployment: &name, purged, not_open };
        session.output.show(&report, format_args!("purged: {purged} of {}", selection.topic))
    }
}
