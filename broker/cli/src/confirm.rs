//! Confirmation of destructive actions, by prompt or with `--yes`.
//!
//! An *impact* is a destructive effect of a request, such as deleted records. The broker rejects a
//! request unless its [`Mode`] accepts all its impacts, and returns them. The command shows them to
//! the user, and then sends the request again with those accepted.

use std::time::Duration;

use anyhow::Context as _;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use logmill_client::{Admin, Error, ErrorCode};
use logmill_wire::{Change, ChangeReport, Deployed, Impact, Mode, RepairImpact};

use crate::{Failure, Result, terminal, usage};

/// How long a deletion with `--yes` waits for the dry run that determines its impacts, before it is
/// forced.
const IMPACTS_TIMEOUT: Duration = Duration::from_secs(5);

/// The flag of every command that destroys data.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct ConfirmFlag {
    /// Skip the confirmation
    #[arg(long)]
    pub(crate) yes: bool,
}

impl ConfirmFlag {
    /// Sends a request that accepts no impacts. If the broker reports some, gets the user's
    /// confirmation, and sends the request again with exactly those accepted.
    pub(crate) async fn send<T>(
        self,
        request: impl AsyncFn(Mode) -> Result<T, Error>,
    ) -> Result<T> {
        match request(Mode::default()).await {
            Err(Error::Rejected { impacts, .. }) if !impacts.is_empty() => {
                request(self.accept(&impacts)?).await.map_err(with_new_impacts)
            }
            result => Ok(result?),
        }
    }

    /// Applies changes of definitions, after confirming their impacts as [`send`](Self::send) does.
    pub(crate) async fn apply(
        self,
        admin: &Admin,
        changes: &[Change],
    ) -> Result<Vec<ChangeReport>> {
        let apply = async |mode| {
            // The broker may have to compile a module.
            let _progress = terminal::spinner("waiting for the broker");
            admin.apply(changes.to_vec(), mode).await
        };
        self.send(apply).await
    }

    /// Applies a change that activates a version of a deployment, after confirming its impacts as
    /// [`send`](Self::send) does.
    pub(crate) async fn deploy(self, admin: &Admin, change: impl Into<Change>) -> Result<Deployed> {
        let report = self.apply(admin, &[change.into()]).await?.remove(0);
        Ok(*report.deployed.context("the broker reported no version")?)
    }

    /// Confirms and makes a change that is always destructive, such as a deletion. With `--yes`, it
    /// is made even if its impacts cannot be determined, since that may be how an operator ends an
    /// outage.
    pub(crate) async fn destroy(self, admin: &Admin, change: impl Into<Change>) -> Result<()> {
        let changes = vec![change.into()];
        let limit = if self.yes { IMPACTS_TIMEOUT } else { Duration::MAX };
        let dry_run = admin.apply(changes.clone(), Mode::DryRun);
        let mode = match tokio::time::timeout(limit, dry_run).await {
            Ok(Ok(reports)) => self.accept(&reports[0].impacts)?,
            Ok(Err(error)) if !self.yes || error.code() == Some(ErrorCode::Forbidden) => {
                return Err(error.into());
            }
            // With `--yes`, the dry run has failed or timed out.
            _ => Mode::Force,
        };

        let is_forced = mode == Mode::Force;
        admin.apply(changes, mode).await.map_err(with_new_impacts)?;
        if is_forced {
            terminal::note("the broker could not determine the impacts of this change beforehand");
        }
        Ok(())
    }

    /// Shows impacts, and returns the mode that accepts them once they are confirmed.
    fn accept(self, impacts: &[Impact]) -> Result<Mode> {
        if !impacts.is_empty() {
            let what = terminal::escaped(&Impact::join(impacts)).into_owned();
            self.require(&what)?;
            if self.yes {
                terminal::note(&format!("this will {what}"));
            }
        }
        Ok(Mode::accepting(impacts))
    }

    /// Fails if `--yes` is absent and there is no terminal to prompt on.
    /// `what` is the action, as in `delete topic orders`.
    pub(crate) fn check(self, what: &str) -> Result<()> {
        if self.yes || terminal::is_interactive() {
            return Ok(());
        }
        Err(usage(format!("this would {what}; add --yes to do it")))
    }

    /// Succeeds if `--yes` was given, or if the user confirms at a prompt. `what` is the action, as
    /// in `delete topic orders`.
    pub(crate) fn require(self, what: &str) -> Result<()> {
        self.check(what)?;
        if self.yes || terminal::confirm(&format!("This will {what}."))? {
            return Ok(());
        }
        Err(Failure::Declined.into())
    }
}

/// Parses a value of `--accept`, which must be one of these impacts.
pub(crate) fn impact_parser(
    impacts: &[RepairImpact],
) -> impl TypedValueParser<Value = RepairImpact> + use<> {
    let names = Vec::from_iter(impacts.iter().map(|impact| impact.as_str()));
    PossibleValuesParser::new(names).try_map(|name| name.parse::<RepairImpact>())
}

/// Converts the error of a request whose impacts were already confirmed. If the broker has found
/// new ones, the result is a usage error that lists them.
pub(crate) fn with_new_impacts(error: Error) -> anyhow::Error {
    match error {
        Error::Rejected { impacts, no_side_effects: true, .. } if !impacts.is_empty() => {
            usage(format!(
                "the impacts have changed, and this would now {}; run the command again",
                Impact::join(&impacts)
            ))
        }
        error => error.into(),
    }
}
