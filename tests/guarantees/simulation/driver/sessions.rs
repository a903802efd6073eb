//! The sessions and lifetimes of queues. Each queue has at most one session, next to the workers that poll it.

use std::collections::BTreeSet;

use logmill_model::ShardId;
use logmill_service::{Credit, Polled, QueueSession, SessionRole};

use super::Driver;
use super::deployments::parsed;
use crate::model::lifetimes::Fate;
use crate::model::queues::worker_name;
use crate::operation::SESSION_WORKER;
use crate::violation::{Checked, ensure};

pub(super) struct Session {
    pub(super) handle: QueueSession,
    /// The tickets that use its credit. Only their settlement in the session frees it.
    pub(super) unsettled: BTreeSet<usize>,
}

impl Driver {
    /// Receives in a queue's session; `None` if that has no credit left.
    pub(super) async fn deliver(&mut self, name: &str, credit: u32) -> Checked<Option<Polled>> {
        if !self.sessions.contains_key(name) {
            let mut queue = self.queue(name)?;
            queue.worker = Some(worker_name(SESSION_WORKER));
            let handle = Box::pin(queue.open_session(SessionRole::Consumer, None)).await?;
            self.sessions.insert(name.to_owned(), Session { handle, unsettled: BTreeSet::new() });
            self.deployment(name).has_session = true;
        }
        let first = self.deployment(name).tickets.len();
        let Session { handle, unsettled } = self.sessions.get_mut(name).unwrap();
        let polled = Box::pin(handle.receive(Credit { records: credit }, 0)).await?;
        // It does not wait for records between operations, so they can expire.
        handle.set_credit(Credit::default());
        let (count, left) =
            (polled.records.len(), (credit as usize).saturating_sub(unsettled.len()));
        ensure!(
            count <= left,
            "a session keeps to its credit",
            "{name}: {count} records for {left}"
        );
        unsettled.extend(first..first + count);
        Ok((left > 0).then_some(polled))
    }

    pub(super) fn close_session(&mut self, name: &str) {
        if self.sessions.remove(name).is_some() {
            let now_ms = self.model.now_ms;
            self.deployment(name).end_session(now_ms);
        }
    }

    /// Sessions end with the run of their shard. After a restore, so do those of the backup.
    pub(super) fn lose_sessions(&mut self) {
        self.sessions.clear();
        for queue in self.model.deployments.values_mut().filter(|queue| queue.has_session) {
            queue.end_session(self.model.now_ms);
        }
    }

    /// Decides which queues end now that `ms` have passed. One that only may expire would do so during a later
    /// operation, so this tries to use it: that either restarts its idle time, or fails because it is ending.
    pub(super) async fn expire_queues(&mut self, ms: u64) {
        for (name, must_end) in self.model.idle_queues(ms) {
            let ends = must_end || self.crash.is_some() || {
                let (queues, queue) =
                    (self.broker.shard(ShardId::CONTROLLER).engine.queues(), parsed(&name));
                let worker = worker_name(SESSION_WORKER);
                let opening = queues.open_session(&queue, worker, SessionRole::Passive, None);
                Box::pin(opening).await.is_err()
            };
            let now_ms = self.model.now_ms;
            let queue = self.deployment(&name);
            if ends {
                queue.fate = Fate::Ends;
            } else {
                queue.used_ms = now_ms;
            }
        }
    }
}
