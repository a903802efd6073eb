//! Makes the scheduled backups, and reports how old the last backup is.

use std::sync::Arc;
use std::time::Duration;

use logmill_model::{Timestamp, as_ms};
use logmill_wire::{BackupStatus, ops};
use tokio::time::sleep;

use super::Backups;

/// The longest wait before the schedule is checked again, since the clock may jump.
const CHECK_EVERY: Duration = Duration::from_secs(60);
/// The wait after a first failure. It doubles with each further one, up to [`RETRY_DELAY_MAX`].
const RETRY_DELAY_MIN: Duration = Duration::from_secs(5);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15 * 60);

impl Backups {
    /// Returns the results of the backups so far, or `None` outside the controller shard.
    pub fn status(&self) -> Option<BackupStatus> {
        self.db.directory.require_controller().ok()?;
        Some(BackupStatus { last_ts: self.last_completed(), failure: self.failure.lock().clone() })
    }

    /// Returns the time since the last backup began, or since this shard was opened if there is
    /// none. Returns `None` outside the controller shard.
    pub fn age(&self) -> Option<Duration> {
        let since = self.status()?.last_ts.unwrap_or(self.opened);
        Some(Duration::from_millis(self.db.clock.now().0.saturating_sub(since.0)))
    }

    /// Returns when the last successful backup began. With a schedule, only the backups to its
    /// repository count, so that another one cannot hide its failure.
    fn last_completed(&self) -> Option<Timestamp> {
        let scheduled = self.context.options.to.as_ref().map(ToString::to_string);
        self.history.get()?.lock().last_completed(scheduled.as_deref())
    }

    /// Makes a backup whenever one is due. The schedule continues across restarts and failovers.
    /// Never returns.
    pub(crate) async fn run_schedule(self: Arc<Self>) {
        if self.db.directory.require_controller().is_ok() {
            while let Err(error) = self.history().await {
                tracing::warn!(%error, "failed to read the backup history");
                sleep(CHECK_EVERY).await;
            }
            if self.context.options.to.is_some() {
                Box::pin(self.back_up_regularly()).await;
            }
        }
        std::future::pending().await
    }

    async fn back_up_regularly(self: &Arc<Self>) {
        let every = self.context.options.every;
        let mut retry_delay = RETRY_DELAY_MIN;
        loop {
            let wait = time_until_due(self.last_completed(), every, self.db.clock.now());
            if !wait.is_zero() {
                sleep(wait.min(CHECK_EVERY)).await;
                continue;
            }

            match self.create(ops::Backup { to: None, keep: None, verify_all: false }).await {
                Ok(report) => {
                    retry_delay = RETRY_DELAY_MIN;
                    if let Some(warning) = report.warning {
                        tracing::warn!("the scheduled backup is complete, but {warning}");
                    }
                }
                Err(error) => {
                    tracing::error!(%error, "the scheduled backup has failed");
                    sleep(retry_delay.min(every)).await;
                    retry_delay = (retry_delay * 2).min(RETRY_DELAY_MAX);
                }
            }
        }
    }
}

/// Returns how long it is until the next backup is due. If the `last` one seems to be in the future,
/// the clock was set back, and one is due at once.
fn time_until_due(last: Option<Timestamp>, every: Duration, now: Timestamp) -> Duration {
    match last.and_then(|last| now.0.checked_sub(last.0)) {
        Some(age_ms) => Duration::from_millis(as_ms(every).saturating_sub(age_ms)),
        None => Duration::ZERO,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_is_due_after_the_interval_or_if_the_last_is_unknown() {
        let wait = |last: Option<u64>| {
            time_until_due(last.map(Timestamp), Duration::from_millis(100), Timestamp(1000))
        };
        assert_eq!(wait(Some(970)), Duration::from_millis(70));
        for last in [None, Some(900), Some(0), Some(5000)] {
            assert_eq!(wait(last), Duration::ZERO, "{last:?}");
        }
    }
}
