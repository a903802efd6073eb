//! `logmill dlq edit`: replaces the value of a dead letter.

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use bytes::Bytes;
use logmill_client::{DeadLetterEdit, Offset};
use logmill_model::{DeploymentName, limits::VALUE_BYTES_MAX};
use serde::Serialize;

use crate::{Result, Session, usage};

/// Replace the value of a dead letter
///
/// Key, headers, times and reason stay the same. The edited dead letter is appended to its
/// partition, and the original is purged: a redrive sends the edited one. A dead letter whose
/// record was processed again after a reset is superseded, and cannot be edited.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill dlq edit triage 7 --value-file fixed.json")]
pub(crate) struct Args {
    /// The deployment
    name: DeploymentName,
    /// Offset in the dead-letter topic
    offset: u64,
    /// File with the new value
    #[arg(long, value_name = "F")]
    value_file: PathBuf,
    /// Partition of the dead-letter topic, if it has several
    #[arg(long, value_name = "P")]
    partition: Option<u32>,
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
        let value = read(&self.value_file)?;
        let admin = session.admin().await?;
        let deployment = admin.deployment(self.name.clone()).await?;
        Box::pin(super::dead_letters::require_topic(&admin, &deployment)).await?;
        let topic = admin.topic(deployment.dlq()).await?;
        let partition = match (self.partition, topic.partitions.len()) {
            (Some(partition), _) => partition,
            (None, 1) => 0,
            (None, count) => {
                let name = &topic.name;
                return Err(usage(format!(
                    "topic {name} has {count} partitions; choose one with --partition"
                )));
            }
        };

        let edited_from = Offset(self.offset);
        let edit = DeadLetterEdit { name: self.name, partition, offset: edited_from };
        let offset = admin.edit_dead_letter(edit, value).await?;
        let topic = topic.name.as_str();
        let text =
            format!("{topic}/{partition}@{offset} replaces offset {edited_from}, which is purged");
        session.output.show(&Edited { topic, partition, offset, edited_from }, text)
    }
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
