//! `logmill queue release`: returns leased records to their queue.

use logmill_client::Admin;
use logmill_model::{DeploymentName, counted};
use logmill_wire::{Disposition, LeaseId, Mode, ops};

use super::{LeaseFlags, Leased};
use crate::confirm::ConfirmFlag;
use crate::{Output, Result};

/// Return leased records to the queue, without counting an attempt
///
/// A worker gives its lease ID. An operator selects leases as in `logmill queue pending`, for
/// example those of a worker that has died. Records that are still in progress may be processed twice.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill queue release mails LEASE\n  \
    logmill queue release mails --worker mailer-2\n  \
    logmill queue release mails --all --yes")]
pub(crate) struct Args {
    /// The queue
    queue: DeploymentName,
    /// Lease ID, as printed by `queue receive`
    #[arg(
        required_unless_present_any = ["worker", "offset", "min_age", "all"],
        conflicts_with_all = ["worker", "topic", "partition", "offset", "min_age", "all"]
    )]
    lease: Option<LeaseId>,
    #[command(flatten)]
    only: LeaseFlags,
    /// The leases of all workers
    #[arg(long, conflicts_with_all = ["worker", "offset"])]
    all: bool,
    #[command(flatten)]
    confirm: ConfirmFlag,
}

impl Args {
    pub(super) async fn run(self, admin: &Admin, output: &mut Output) -> Result<()> {
        let Self { queue, lease, only, all, confirm } = self;
        if let Some(lease) = lease {
            return Leased { queue, lease }.settle(admin, output, Disposition::Release).await;
        }
        let request = ops::QueueRelease { queue, only: only.into(), mode: Mode::default() };
        let release = async |mode| admin.call(ops::QueueRelease { mode, ..request.clone() }).await;
        let response = confirm.send(release).await?;
        // Releasing nothing is an error, unless the selection is one that may well be empty.
        anyhow::ensure!(
            all || response.released > 0 || request.only.min_age_ms.is_some(),
            "no lease matches; `logmill queue pending {}` lists them",
            request.queue
        );
        output.show(&response, format!("released {}", counted(response.released, "record")))
    }
}
