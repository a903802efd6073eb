//! Confirmation of destructive actions, by prompt or with `--yes`.

use anyhow::anyhow;
use logmill_client::{Error, ErrorCode};

use crate::{Result, terminal, usage};

/// The flag of every command that destroys data.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ConfirmFlag {
    /// Skip the confirmation
    #[arg(long)]
    pub(crate) yes: bool,
}

impl ConfirmFlag {
    /// Sends a request unconfirmed. If the broker reports a destructive side effect, shows it and, once
    /// it is confirmed, calls `request` again with true.
    pub(crate) async fn send<T>(
        self,
        request: impl AsyncFn(bool) -> Result<T, Error>,
    ) -> Result<T> {
        let text = match request(false).await {
            Err(Error::Rejected { code: ErrorCode::ConfirmationRequired, text, .. }) => text,
            result => return Ok(result?),
        };
        let consequence = ErrorCode::consequence(&text);
        self.require(consequence)?;
        if self.yes {
            terminal::note(&format!("this will {consequence}"));
        }
        Ok(request(true).await?)
    }

    /// Fails if `--yes` is absent and there is no terminal to prompt on. Called before connecting.
    /// `what` is the action, as in `delete topic orders`.
    pub(crate) fn check(self, what: &str) -> Result<()> {
        if self.yes || terminal::is_interactive() {
            return Ok(());
        }
        Err(usage(format!("this would {what}; add --yes to do it")))
    }

    /// Succeeds with the flag, or if the user confirms.
    pub(crate) fn require(self, what: &str) -> Result<()> {
        self.check(what)?;
        if self.yes || terminal::confirm(&format!("This will {what}."))? {
            return Ok(());
        }
        Err(anyhow!("canceled; nothing was changed"))
    }
}
