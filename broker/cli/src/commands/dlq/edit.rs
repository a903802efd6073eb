//! `logmill dlq edit`: replaces the values of dead letters, from a file or through a program.

mod batch;
mod program;

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use bytes::Bytes;
use logmill_client::{DeadLetterEdit, Offset};
use logmill_model::{DeploymentName, limits::VALUE_BYTES_MAX};
use serde::Serialize;

use super::selection::{Filter, Selection};
use crate::confirm::ConfirmFlag;
use crate::{Result, Session, usage};
use batch::{Options, edit_all};
use program::Program;

/// Replace the values of dead letters
///
/// With a PROGRAM after `--`, runs it once for each selected dead letter. The program reads the
/// value on stdin, and prints the new one. The command shows a preview, and asks before it changes
/// anything. It skips a dead letter if its value stays the same, if the program prints nothing or
/// fails, or if it has an HTTP request that may have arrived. With --value-file, it replaces the
/// value of the one dead letter at OFFSET, without that preview or these checks.
///
/// Key, headers, times and reason stay the same. The edited dead letter is appended to its
/// partition, and the original is purged: a redrive sends the edited one. A dead letter whose
/// record was processed again after a reset is superseded, and cannot be edited.
///
/// The command is not atomic. If it is interrupted, it reports how many were edited; run it again
/// for the rest.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  \
    logmill dlq edit triage --reason invalid-record -- jq -c '.cents = .amount'\n  \
    logmill dlq edit triage 7 --value-file fixed.json")]
pub(crate) struct Args {
    /// The deployment
    name: DeploymentName,
    /// Offset in the dead-letter topic, like --offset
    offset: Option<u64>,
    #[command(flatten)]
    filter: Filter,
    /// File with the new value of one dead letter
    #[arg(
        long,
        value_name = "F",
        required_unless_present = "program",
        conflicts_with_all = ["program", "reason", "cause", "keys", "dry_run", "again"]
    )]
    value_file: Option<PathBuf>,
    /// Show the preview, without changing anything
    #[arg(long)]
    dry_run: bool,
    /// Also change dead letters that were already edited, and not redriven since
    #[arg(long)]
    again: bool,
    #[command(flatten)]
    confirm: ConfirmFlag,
    /// The program that computes each new value, with its arguments
    #[arg(last = true, value_name = "PROGRAM")]
    program: Vec<String>,
}

/// The result of an edit, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Edited<'a> {
    topic: &'a str,
    partition: u32,
    /// The offset of the new dead letter, which has the edited value.
    offset: Offset,
    /// The offset of the original dead letter, which is now purged.
    edited_from: Offset,
}

impl Args {
    pub(super) async fn run(self, session: &mut Session) -> Result<()> {
        let Self { name, offset, mut filter, value_file, dry_run, again, confirm, program } = self;
        filter.offsets.extend(offset);
        if let Some(file) = value_file {
            return Box::pin(edit_one(session, name, &filter, &file)).await;
        }

        let program = Program::new(program)?;
        let selection = Selection::open(session.client().await?, &name, filter).await?;
        let options = Options { dry_run, again, confirm };
        Box::pin(edit_all(session, selection, &program, options)).await
    }
}

/// Replaces the value of the dead letter at the filter's only offset by the content of `file`.
async fn edit_one(
    session: &mut Session,
    name: DeploymentName,
    filter: &Filter,
    file: &Path,
) -> Result<()> {
    let [offset] = filter.offsets[..] else {
        return Err(usage("--value-file replaces the value of one dead letter; give its OFFSET"));
    };
    let value = read(file)?;
    let admin = session.admin().await?;
    let deployment = admin.deployment(name.clone()).await?;
    Box::pin(super::dead_letters::require_topic(&admin, &deployment)).await?;
    let topic = admin.topic(deployment.dlq()).await?;
    let partition = match (filter.partition, topic.partitions.len()) {
        (Some(partition), _) => partition,
        (None, 1) => 0,
        (None, count) => {
            let name = &topic.name;
            return Err(usage(format!(
                "topic {name} has {count} partitions; choose one with --partition"
            )));
        }
    };

    let edited_from = Offset(offset);
    let edit = DeadLetterEdit { name, partition, offset: edited_from };
    let offset = admin.edit_dead_letter(edit, value).await?;
    let topic = topic.name.as_str();
    let text =
        format!("{topic}/{partition}@{offset} replaces offset {edited_from}, which is purged");
    session.output.show(&Edited { topic, partition, offset, edited_from }, text)
}

/// Reads a record value from a file. It stops one byte beyond the size limit, which suffices for
/// the broker to reject a value that is too large.
fn read(path: &Path) -> Result<Bytes> {
    let what = || format!("cannot read {}", path.display());
    let file = File::open(path).with_context(what)?;
    let mut value = Vec::new();
    file.take(VALUE_BYTES_MAX as u64 + 1).read_to_end(&mut value).with_context(what)?;
    Ok(value.into())
}
