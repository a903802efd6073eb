//! Commits through the sequencer, and reports whether the disk has space for a commit.

use std::sync::Arc;

use logmill_model::{CommitClass, DiskLevel};
use tokio::sync::watch;

use crate::commit::{CommitHandle, Sequencer};
use crate::views::Views;
use crate::{Commit, Committed, Error, Outcome};

/// Proposes commits to a shard's sequencer and waits for their outcomes. Cheap to clone.
#[derive(Clone)]
pub struct Committer {
    pub(super) sequencer: Sequencer,
    pub(super) views: Arc<Views>,
    /// How full the disk is, as the log's writer last reported it.
    pub(super) disk_level: watch::Receiver<DiskLevel>,
}

impl Committer {
    /// Proposes a commit, and waits until it is durable.
    ///
    /// # Errors
    /// The reason if the sequencer rejects the commit; [`Error::ShuttingDown`] if the sequencer is
    /// closed; [`Error::Unknown`] if the broker stopped while the commit was in flight.
    pub async fn commit(&self, commit: Commit) -> Result<Committed, Error> {
        self.outcome(self.sequencer.propose(commit).await?).await
    }

    /// Waits until a commit that is already proposed is durable. Returns a rejection or an unknown
    /// outcome as an error, as [`commit`](Self::commit) does.
    pub async fn outcome(&self, proposed: CommitHandle) -> Result<Committed, Error> {
        match proposed.await {
            Outcome::Committed(committed) => Ok(committed),
            Outcome::Rejected(rejection) => Err(self.views.to_error(rejection)),
            Outcome::Unknown => Err(Error::Unknown),
        }
    }

    /// Returns how full the disk is, as the log's writer last reported it.
    pub fn disk_level(&self) -> DiskLevel {
        *self.disk_level.borrow()
    }

    /// Returns a receiver that is notified when the [disk level](Self::disk_level) changes.
    pub(crate) fn watch_disk_level(&self) -> watch::Receiver<DiskLevel> {
        self.disk_level.clone()
    }

    /// Checks that the disk has space for a commit of this class.
    ///
    /// # Errors
    /// [`Error::DiskFull`].
    pub fn check_space(&self, class: CommitClass) -> Result<(), Error> {
        if self.disk_level().admits(class) { Ok(()) } else { Err(Error::DiskFull) }
    }

    /// Waits until the disk has space for a commit of this class. Never returns if the log stops
    /// first.
    pub async fn wait_for_space(&self, class: CommitClass) {
        let mut space = self.watch_disk_level();
        // An error means that the journal has stopped: there will be no more space.
        if space.wait_for(|level| level.admits(class)).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}
