//! `logmill module reset`: moves the cursors of a deployment.

use crate::commands::deployment::{Forget, Reset};
use crate::{Result, Session};

/// Reset a deployment's cursors to reprocess or skip records
///
/// Reprocessed records produce outputs, dead letters and counts again, and their HTTP requests are
/// resent with new idempotency keys. Pending retries are discarded; those records are processed
/// when the cursor reaches them. A paused deployment stays paused. Module state and claimed
/// idempotency keys are kept, so records with claimed keys are still duplicates; see
/// --forget-claims and --forget-state. A stream module is reset as a whole and requires
/// --forget-state, which also deletes its timers and clocks.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill module reset triage --to earliest --yes\n  \
    logmill module reset triage --to 1200 --topic github.events --partition 3 --yes")]
pub(crate) struct Args {
    #[command(flatten)]
    reset: Reset,
    /// Clear all claimed idempotency keys, so that their records are reprocessed. Without
    /// --forget-state, state that counts records counts them twice
    #[arg(long)]
    forget_claims: bool,
    /// Delete the module state of the reset lanes. Without --forget-claims, records with claimed
    /// keys do not restore it
    #[arg(long)]
    forget_state: bool,
}

impl Args {
    pub(super) async fn run(self, session: &mut Session) -> Result<()> {
        let Self { reset, forget_claims, forget_state } = self;
        reset.run(session, Forget { claims: forget_claims, state: forget_state }).await?;
        if forget_claims {
            session.output.text("cleared all claimed idempotency keys")?;
        }
        if forget_state {
            session.output.text("deleted the module state of these lanes")?;
        }
        Ok(())
    }
}
