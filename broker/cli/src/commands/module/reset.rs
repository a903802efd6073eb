//! `logmill module reset`: moves the cursors of a deployment.

use crate::commands::deployment::{Forget, Reset};
use crate::{Result, Session};

/// Reset a deployment's cursors to reprocess or skip records
///
/// Reprocessed records produce outputs, dead letters and counts again, and their HTTP requests are
/// resent with new idempotency keys. Pending retries are discarded; those records are processed
/// when the cursor reaches them. A paused deployment stays paused.
///
/// To move a module with state back, choose --forget-state or --keep-state. Records whose
/// idempotency keys it has claimed are still duplicates, so with --forget-state, also choose
/// --forget-claims or --keep-claims. A stream module is reset as a whole and requires
/// --forget-state, which also deletes its timers and clocks.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill module reset triage --to earliest --yes\n  \
    logmill module reset triage --to 1200 --topic github.events --partition 3 --yes")]
pub(crate) struct Args {
    #[command(flatten)]
    reset: Reset,
    /// Clear all claimed idempotency keys, so that their records are reprocessed
    #[arg(long)]
    forget_claims: bool,
    /// Keep the claimed idempotency keys, so that their records are skipped
    #[arg(long, conflicts_with = "forget_claims")]
    keep_claims: bool,
    /// Delete the module state of the reset lanes
    #[arg(long)]
    forget_state: bool,
    /// Keep the module state, so that reprocessed records change it a second time
    #[arg(long, conflicts_with = "forget_state")]
    keep_state: bool,
}

impl Args {
    pub(super) async fn run(self, session: &mut Session) -> Result<()> {
        let Self { reset, forget_claims, keep_claims, forget_state, keep_state } = self;
        let claims = (forget_claims || keep_claims).then_some(forget_claims);
        let state = (forget_state || keep_state).then_some(forget_state);
        reset.run(session, Forget { claims, state }).await?;
        if forget_claims {
            session.output.text("cleared all claimed idempotency keys")?;
        }
        if forget_state {
            session.output.text("deleted the module state of these lanes")?;
        }
        Ok(())
    }
}
