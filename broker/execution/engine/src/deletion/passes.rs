//! Decides when a shard runs a *full pass*, and reports its progress.
//!
//! A pass removes everything that was deleted before it began. One begins every half *deletion
//! deadline*, so each has the other half to complete. An operator can also request one. Passes are
//! numbered, and a request is satisfied by the first pass that begins after it.

use std::sync::Arc;
use std::time::Duration;

use logmill_log::Purge;
use logmill_model::{Offset, PartitionId, Timestamp, as_ms};
use logmill_state::internal::{FinishedPass, UnfinishedPass};
use logmill_wire::{CleanProgress, CompletedPass, DeletionStatus, FailedPass, RunningPass};
use tokio::time::timeout;

use super::Deletion;
use crate::Error;
use crate::limits::{PASS_NUMBER_AHEAD_MAX, PASS_RETRY_WAIT_MS, PASS_RETRY_WAIT_MS_MAX};

/// What a shard knows about its full passes, beyond their durable record.
#[derive(Default)]
pub(super) struct Activity {
    /// The highest pass number that a client waits for.
    requested: u64,
    /// The number of the latest pass that has begun since the shard was opened.
    begun: u64,
    pub(super) running: Option<Running>,
    failure: Option<Failure>,
    /// When the shard stored its first definition, before which it had nothing to delete. `None`
    /// if that is not known, or is not needed because a pass has finished.
    first_use: Option<Timestamp>,
}

/// The progress of the running pass.
pub(super) struct Running {
    pass: UnfinishedPass,
    /// The log's part of the pass, once that has begun.
    pub(super) purge: Option<Arc<Purge>>,
    /// What the pass waits for before it continues, as a noun phrase.
    pub(super) waiting: Option<&'static str>,
}

/// The failure of the latest pass.
struct Failure {
    pass: FailedPass,
    /// How long the shard waits before it tries again, in milliseconds.
    wait_ms: u64,
    retry_ts: Timestamp,
}

impl Deletion {
    /// Runs the full passes as they become due or are requested. Checks for that, and for replays
    /// whose examples have expired, every `interval`. Returns only at a shutdown.
    pub(crate) async fn run_passes(self, interval: Duration) {
        // After a panic, the pass is no longer running, and is resumed like one after a crash.
        self.activity.send_modify(|activity| activity.running = None);
        let mut interrupted = self.db.views.passes().unfinished;
        let mut changes = self.activity.subscribe();
        loop {
            let is_requested =
                |activity: &Activity| activity.requested > self.last_number(activity);
            drop(timeout(interval, changes.wait_for(is_requested)).await);
            if let Err(error) = self.reconciler.replays.remove_expired_examples().await {
                tracing::warn!(%error, "failed to remove the expired examples of replays; will retry");
            }
            self.find_first_use().await;

            let Some(pass) = self.begin(interrupted.take()) else { continue };
            let result = self.run_pass(pass).await;
            // A pass that a shutdown interrupts has not failed: the next start resumes it.
            if result.is_err() && self.reconciler.supervisor.stopping.is_canceled() {
                return;
            }
            self.end(pass.number, result);
        }
    }

    /// Requests the full pass with the number `pass`, or else the next one that begins. Returns at
    /// once; repeating the request with the returned number reports its progress.
    ///
    /// # Errors
    /// [`Error::InvalidParameter`] for a number that no earlier request can have returned.
    pub fn request_pass(&self, pass: Option<u64>) -> Result<CleanProgress, Error> {
        let next = self.last_number(&self.activity.borrow()) + 1;
        let pass = pass.unwrap_or(next);
        if pass > next + PASS_NUMBER_AHEAD_MAX {
            return Err(Error::InvalidParameter(format!("pass {pass} has never been requested")));
        }

        self.activity.send_modify(|activity| activity.requested = activity.requested.max(pass));
        Ok(CleanProgress { pass, status: self.status() })
    }

    /// Returns whether this shard meets its deletion deadline.
    #[must_use]
    pub fn status(&self) -> DeletionStatus {
        let activity = self.activity.borrow();
        let now = self.db.clock.now();
        let deadline_ms = as_ms(self.deadline);
        let clean_since = self.clean_until(&activity).unwrap_or(now);
        let is_late = clean_since.ms_until(now) > deadline_ms / 4 * 3;
        let completed = |FinishedPass { number, began_ts, ended_ts }| CompletedPass {
            number,
            began_ts,
            ended_ts,
        };

        DeletionStatus {
            shard: self.db.directory.shard,
            deadline_ms,
            completed: self.db.views.passes().finished.map(completed),
            running: activity.running.as_ref().map(Running::describe),
            failed: activity.failure.as_ref().map(|failure| failure.pass.clone()),
            due_ts: clean_since.plus_ms(deadline_ms),
            is_at_risk: is_late || activity.failure.is_some(),
            pending_erasures: self.db.views.lock_erasures().pending().erasures,
        }
    }

    /// Returns the number of the latest pass that has begun; 0 if there has been none.
    fn last_number(&self, activity: &Activity) -> u64 {
        activity.begun.max(self.db.views.passes().last_number())
    }

    /// Returns the time before which all deleted data has left storage; `None` if the shard has
    /// never been used.
    fn clean_until(&self, activity: &Activity) -> Option<Timestamp> {
        self.db.views.passes().finished.map(|pass| pass.began_ts).or(activity.first_use)
    }

    /// Looks up when the shard was first used, unless that is known or not needed.
    async fn find_first_use(&self) {
        let catalog = self.db.log.ends(PartitionId::CATALOG);
        if catalog.end == Offset::ZERO || self.clean_until(&self.activity.borrow()).is_some() {
            return;
        }

        // If the time cannot be read, a pass is due at once.
        let oldest = self.db.reader.read(PartitionId::CATALOG, catalog.start, 1).await;
        let time = oldest.ok().and_then(|batches| Some(batches.first()?.envelope.append_ts));
        self.activity.send_modify(|activity| activity.first_use = Some(time.unwrap_or_default()));
    }

    /// Whether it is time for a pass that nobody has requested.
    fn is_due(&self, activity: &Activity, now: Timestamp) -> bool {
        let (since, wait_ms) = match (&activity.failure, self.clean_until(activity)) {
            (Some(failure), _) => (failure.retry_ts.minus_ms(failure.wait_ms), failure.wait_ms),
            (None, Some(since)) => (since, as_ms(self.deadline) / 2),
            (None, None) => return false,
        };
        // A time in the future, after a correction of the clock, must not postpone the pass.
        since > now || since.ms_until(now) >= wait_ms
    }

    /// Marks the `interrupted` pass as running, or else a new one if that is due or requested.
    fn begin(&self, interrupted: Option<UnfinishedPass>) -> Option<UnfinishedPass> {
        let now = self.db.clock.now();
        let mut begun = None;
        self.activity.send_if_modified(|activity| {
            let last = self.last_number(activity);
            let is_wanted = activity.requested > last || self.is_due(activity, now);
            let number = activity.requested.max(last + 1);
            let new = is_wanted.then_some(UnfinishedPass { number, began_ts: now, position: 0 });
            begun = interrupted.or(new);
            if let Some(pass) = begun {
                activity.begun = activity.begun.max(pass.number);
                activity.running = Some(Running { pass, purge: None, waiting: None });
            }
            begun.is_some()
        });
        begun
    }

    /// Records the result of the pass with this number, and plans the retry after a failure.
    fn end(&self, number: u64, result: Result<(), Error>) {
        match &result {
            Ok(()) => tracing::info!(pass = number, "a full pass has removed all deleted data"),
            Err(error) => {
                tracing::warn!(pass = number, %error, "failed to remove all deleted data; will retry")
            }
        }

        let wait_ms_max = PASS_RETRY_WAIT_MS_MAX.min(as_ms(self.deadline) / 8);
        self.activity.send_modify(|activity| {
            let last_wait_ms = activity.failure.as_ref().map(|failure| failure.wait_ms);
            let wait_ms = last_wait_ms.map_or(PASS_RETRY_WAIT_MS, |ms| 2 * ms).min(wait_ms_max);
            activity.running = None;
            activity.failure = result.err().map(|error| Failure {
                // Only operators see the reason, so it may name files.
                pass: FailedPass { number, reason: error.to_string() },
                wait_ms,
                retry_ts: self.db.clock.now().plus_ms(wait_ms),
            });
        });
    }
}

impl Running {
    fn describe(&self) -> RunningPass {
        let progress = self.purge.as_ref().map(|purge| purge.progress()).unwrap_or_default();
        let old_files = "the deletion of the old files, which a backup or a slow reader can delay";
        let waiting = self.waiting.or_else(|| progress.awaits_deletion.then_some(old_files));
        RunningPass {
            number: self.pass.number,
            began_ts: self.pass.began_ts,
            done_bytes: progress.done_bytes,
            total_bytes: progress.total_bytes,
            waiting: waiting.map(str::to_owned),
        }
    }
}
