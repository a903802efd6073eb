//! Accepts the system clock after it has jumped.

use logmill_model::{CommitClass, Outcome};

use crate::{Engine, Error};

impl Engine {
    /// Accepts the current wall clock. Entries with later timestamps count as written now, also for
    /// claims and retry deadlines.
    ///
    /// # Errors
    /// [`Error::DiskFull`]: nothing has changed. [`Error::Unknown`], [`Error::ShuttingDown`].
    pub async fn accept_clock(&self) -> Result<(), Error> {
        // The correction starts a new journal file.
        self.services().check_space(CommitClass::Produce)?;
        self.options().clock.accept();
        match self.services().sequencer.correct_time().await? {
            Outcome::Committed(_) => {}
            Outcome::Rejected(rejection) => return Err(rejection.into()),
            Outcome::Unknown => return Err(Error::Unknown),
        }
        for (name, _) in self.services().views.catalog().deployments() {
            let _control = self.deployments().control.lock(name).await;
            self.deployments().restart(name).await;
        }
        Ok(())
    }
}
