//! Confirmation of destructive actions, by prompt or with `--yes`.

use logmill_client::{Admin, Error, ErrorCode};
use logmill_wire::Control;

use crate::losses::{self, Action};
use crate::{Failure, Result, terminal, usage};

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
        self.send_with("", request).await
    }

    /// Like [`send`](Self::send), and adds [`losses`](Self::losses) to the side effect.
    pub(crate) async fn send_with<T>(
        self,
        losses: &str,
        request: impl AsyncFn(bool) -> Result<T, Error>,
    ) -> Result<T> {
        let text = match request(false).await {
            Err(Error::Rejected { code: ErrorCode::ConfirmationRequired, text, .. }) => text,
            result => return Ok(result?),
        };
        let consequence = ErrorCode::consequence(&text);
        self.require(&format!("{consequence}{losses}"))?;
        if self.yes {
            terminal::note(&format!("this will {consequence}"));
        }
        Ok(request(true).await?)
    }

    /// Sends the dry run of an action, so that an invalid request fails before the prompt. With the flag, there is
    /// no prompt, and it sends nothing.
    pub(crate) async fn validate(self, admin: &Admin, dry_run: impl Control) -> Result<()> {
        if !self.yes {
            Box::pin(admin.call(dry_run)).await?;
        }
        Ok(())
    }

    /// What an action costs the topics that it affects, as the continuation of its confirmation. With the
    /// flag, it is empty and needs no request.
    pub(crate) async fn losses(self, admin: &Admin, action: Action<'_>) -> String {
        if self.yes {
            return String::new();
        }
        Box::pin(losses::look_up(admin, action)).await
    }

    /// Fails if `--yes` is absent and there is no terminal to prompt on.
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
        Err(Failure::Declined.into())
    }
}
