//! `logmill release`: lets a restored broker work.

use crate::{Result, Session};

/// Let a restored broker accept records and run its deployments
///
/// After a restore, a broker is held: it serves reads and administration, but runs nothing. Release it
/// once the original is stopped for good. It then repeats the work that was unfinished at the backup.
/// The original may have made that work's HTTP calls, so each is sent only if its host would still
/// recognize it. Otherwise its record becomes a dead letter.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill release")]
pub(crate) struct Args {
    /// State that the original has processed nothing since the backup, as in a planned move
    #[arg(long)]
    original_was_idle: bool,
}

impl Args {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        session.admin().await?.release(self.original_was_idle).await?;
        session.output.show(&serde_json::json!({"released": true}), "the broker is released")
    }
}
