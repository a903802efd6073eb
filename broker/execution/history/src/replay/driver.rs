//! Runs a replay on its own thread, and starts it over from its durable progress after a transient error.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::Ordering::Relaxed;

use logmill_model::{Csn, Offset};
use logmill_state::internal::ReplayRecord;
use tokio::sync::oneshot;

use super::analysis::Analysis;
use super::events::Selection;
use super::history::HistoryReader;
use super::job::{Job, no_thread, thread};
use super::lane::LaneReplay;
use super::pending_commit::must_wait;
use super::{Result, plan, repair};
use crate::limits::REPLAY_TRIES_MAX;
use crate::{Error, StateError};

impl Job {
    /// Runs it to the end on its own thread, whose panic continues here.
    pub(super) async fn spawn(mut self) -> Result<()> {
        let (done, result) = oneshot::channel();
        // Sending fails only during shutdown.
        thread()
            .spawn(move || drop(done.send(catch_unwind(AssertUnwindSafe(|| self.run())))))
            .map_err(no_thread)?;
        result
            .await
            .map_err(|_| StateError::ShuttingDown)?
            .unwrap_or_else(|panic| resume_unwind(panic))
    }

    /// Starts over from the durable progress until it ends.
    fn run(&mut self) -> Result<()> {
        let mut outdated = 0;
        loop {
            let error = match self.attempt(outdated >= REPLAY_TRIES_MAX) {
                Ok(()) => return Ok(()),
                Err(error) => error,
            };
            self.has_failed.store(false, Relaxed);
            self.check()?;
            match error {
                Error::Outdated => outdated += 1,
                error @ Error::State(StateError::ShuttingDown | StateError::Unknown) => {
                    return Err(error);
                }
                Error::State(error) if must_wait(&error) => self.wait_to_retry(error.into())?,
                error if self.db.views.replays().repair(self.id).is_some() => {
                    self.wait_to_retry(error.log_and_redact().into())?
                }
                Error::HistoryGone { why, earliest } => {
                    let id = self.record.deployment;
                    return Err(self.wait(plan::history_gone(&self.db, id, why, earliest)));
                }
                error => return Err(error),
            }
            self.report(None);
        }
    }

    fn attempt(&mut self, is_exclusive: bool) -> Result<()> {
        let ReplayRecord { name, deployment, order, version, .. } = &*self.record;
        if order.lanes.is_empty() && !self.is_repair() {
            return Ok(());
        }
        match self.supervisor.get(name) {
            Some(running) => self.store = running.deployment_store(*deployment),
            None if self.is_repair() && !order.lanes.is_empty() => {
                return Err(StateError::StateNotReady(name.clone()).into());
            }
            None => {}
        }
        if self.is_repair() {
            let _hold = self.wait(self.db.hold_starts(version.version.settings.on.clone()));
            return repair::run(self, is_exclusive);
        }
        self.count_differences();
        let last = self.db.log.durable_csn();
        let later = HistoryReader::new(self, order.decisions_end, Offset::ZERO)
            .next_commit(None, |_| true)?;
        let end = later.map_or(last, |commit| Csn(commit.csn.0 - 1));
        let (mut analysis, versions) = Analysis::new(self)?;
        self.in_parallel(&mut [&mut analysis], |analysis| analysis.advance(self, end))?;
        self.in_parallel(&mut Vec::from_iter(analysis.lanes.values()), |lane| {
            LaneReplay::new(self, lane, &versions, Selection::FirstPass)?.run(lane, end)
        })
    }
}
