//! Reports the progress of a redrive, edit or purge that stops early. These commands make many requests,
//! and the changes of the completed ones remain.

use logmill_client::Error;

use crate::Result;
use crate::broker::Stop;

/// Runs `work` until it finishes, or until Ctrl-C or SIGTERM, which is an error.
pub(super) async fn until_interrupted(work: impl Future<Output = Result<()>>) -> Result<()> {
    let mut stop = Stop::on_signals()?;
    stop.unless_requested(work).await.unwrap_or_else(|| Err(Interrupted.into()))
}

#[derive(Debug, thiserror::Error)]
#[error("interrupted by a signal")]
struct Interrupted;

/// Whether a command that failed with `error`, after changing `done` dead letters for certain, may
/// have changed anything.
fn may_have_changed(error: &anyhow::Error, done: u64) -> bool {
    let is_unknown =
        error.downcast_ref::<Error>().is_some_and(|error| !error.has_no_side_effects());
    done > 0 || is_unknown || error.is::<Interrupted>()
}

/// Adds to an error that `done` dead letters were already `verb` (such as `purged`), and how to
/// continue, unless nothing can have changed. The count is a lower bound, because a request may
/// have been in flight.
pub(super) fn with_progress(error: anyhow::Error, verb: &str, done: u64) -> anyhow::Error {
    if !may_have_changed(&error, done) {
        return error;
    }
    error.context(format!(
        "dead letters {verb} before the command stopped: at least {done}; they stay {verb}, so run it again for the rest; cause"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::message;

    #[test]
    fn a_lost_response_reports_progress_and_claims_no_atomicity() {
        let lost = anyhow::Error::from(Error::OutcomeUnknown { reason: "timed out".to_owned() });
        assert!(may_have_changed(&lost, 0));
        let text = message(&with_progress(lost, "purged", 256)).unwrap();
        assert!(text.contains("at least 256; they stay purged"), "{text}");
        assert!(text.contains("timed out") && !text.contains("not at all"), "{text}");
    }

    #[test]
    fn a_failure_before_the_first_change_is_not_partial() {
        let rejected = anyhow::anyhow!("no such dead letter");
        assert!(!may_have_changed(&rejected, 0));
        assert!(may_have_changed(&rejected, 1));
    }
}
