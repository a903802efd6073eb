//! `logmill backup`: copies the data directory of a running broker.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use logmill_client::Admin;
use logmill_model::BackupReport;

use crate::quantity::format_bytes;
use crate::{Result, Session, cluster, terminal, usage};

/// The interval between two requests for the progress of a running backup.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Back up a running broker to a directory
///
/// The broker writes and verifies the copy, so TO is a directory on the broker's machine. It must
/// be empty or contain an earlier backup, in which case the backup is incremental. If interrupted,
/// run it again to resume. To restore, serve a copy of the directory; the broker creates a new
/// certificate and token there. A cluster is always copied in full, with all shards, to an empty
/// directory on the machine that owns shard 0. If TO is an object store URL, the log seeds a new cluster, which
/// `logmill serve --store URL` starts; run the backup on the broker's machine.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  logmill backup /mnt/backups/logmill\n\nTo restore:\n  cp -r /mnt/backups/logmill /var/lib/logmill\n  logmill serve --data /var/lib/logmill"
)]
pub(crate) struct Args {
    /// Target directory, created if missing; or s3://BUCKET/PREFIX, gs:// or az://, as for `logmill serve --store`
    to: PathBuf,
}

impl Args {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        match self.to.to_str() {
            Some(store) if store.contains("://") => back_up_to_store(session, store).await,
            _ => back_up_to_directory(session, &self.to).await,
        }
    }
}

/// Backs up to a temporary directory, and seeds a new cluster in the object store at the URL
/// `store` from that copy.
async fn back_up_to_store(session: &mut Session, store: &str) -> Result<()> {
    cluster::ensure_supported()?;
    let scratch = tempfile::tempdir().context("cannot create a directory for the copy")?;
    let copy = scratch.path().join("copy");
    let data = scratch.path().join("broker");
    back_up_to_directory(session, &copy).await?;
    if !copy.exists() {
        bail!(
            "the broker is on another machine; run this command there, because the log is first copied to a local directory"
        );
    }

    std::fs::create_dir(&data)?;
    Box::pin(cluster::join(
        store,
        &data,
        Some(&copy),
        true,
        None,
        None,
        logmill_wasm::list_imports,
    ))
    .await?;
    let report = serde_json::json!({"store": store});
    session.output.show(&report, format_args!("uploaded the backup to {store}"))
}

/// Has the broker copy its data to the directory `to` on its own machine, and prints the report.
async fn back_up_to_directory(session: &mut Session, to: &Path) -> Result<()> {
    let to = std::path::absolute(to).context("cannot find the current directory")?;
    let to = to.into_os_string().into_string().map_err(|to| {
        usage(format!("invalid path {}: must be UTF-8; choose another directory", to.display()))
    })?;
    let admin = session.admin().await?;
    let report = tokio::select! {
        report = Box::pin(admin.backup(to)) => report?,
        never = show_progress(&admin) => match never {},
    };

    if let Some(warning) = &report.warning {
        terminal::note(&format!("the backup is complete, but {warning}"));
    }
    let BackupReport { csn, files, to, .. } = &report;
    let [size, copied] = [report.bytes, report.copied_bytes].map(format_bytes);
    let what = if report.all_shards {
        "all shards".to_owned()
    } else {
        format!("everything up to commit {csn}")
    };
    let text = format!("backed up {what}: {files} files, {size} ({copied} copied), to {to}");
    session.output.show(&report, text)
}

/// Polls the broker for the progress of its backup, and shows that on stderr until the future is
/// dropped.
async fn show_progress(admin: &Admin) -> std::convert::Infallible {
    let line = terminal::spinner("copying");
    let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
    loop {
        ticks.tick().await;
        // A failed request is retried on the next tick.
        if let Ok(status) = admin.status().await
            && let Some(backup) = status.backup
        {
            let [done, total] = [backup.done_bytes, backup.total_bytes].map(format_bytes);
            line.set_message(format!("{done} of {total}"));
        }
    }
}
