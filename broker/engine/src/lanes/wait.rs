//! A lane's idle waits. Each returns when the lane is stopped.

use std::sync::Arc;
use std::time::Duration;

use logmill_model::CommitClass;
use tokio::sync::OwnedSemaphorePermit;

use super::{Lane, Next, claim_wait};

impl Lane {
    /// Halts a lost lane. An operator must move its cursor, which starts a new lane.
    pub(super) async fn halt_lost(&mut self) {
        let to = self.db.log.start_offset(self.id.source);
        tracing::error!(next = %self.delivery.cursor().next, %to, "the lane is lost: retention deleted an unprocessed record");
        self.report(0, None);
        self.wait_for_stop().await;
    }

    pub(super) async fn wait_for_stop(&mut self) {
        // Close the channel so that callers do not wait for a reply.
        self.redrives.close();
        self.reject_redrives();
        // An error means the deployment is gone, which also stops the lane.
        let _ = self.stop.wait_for(|stop| *stop).await;
    }

    /// Requests a pause and stops handling records, since each would be dead-lettered.
    pub(super) async fn halt_for_pause(&mut self) {
        self.report(0, Some("the module fails on every record; it is being paused".to_owned()));
        tokio::select! {
            () = self.context.breaker.request_pause(self.context.dlq.as_str()) => {}
            _ = self.stop.wait_for(|stop| *stop) => return,
        }
        self.wait_for_stop().await;
    }

    pub(super) async fn wait(&mut self, time: Duration) {
        tokio::select! {
            () = tokio::time::sleep(time) => {}
            _ = self.stop.wait_for(|stop| *stop) => {}
        }
    }

    pub(super) async fn wait_for_space(&mut self, class: CommitClass) {
        tokio::select! {
            () = self.db.wait_for_space(class) => {}
            Some(request) = self.redrives.recv() => self.next_redrive = Some(request),
            _ = self.stop.wait_for(|stop| *stop) => {}
        }
    }

    /// Waits for new records, if there is room for them, or until a parked record is `due`.
    pub(super) async fn wait_for_records(&mut self, due: Option<Duration>) {
        let has_room = self.delivery.has_room();
        if let Some(why) = self.delivery.describe_limit() {
            self.report(0, Some(why));
        }
        let is_due = async {
            match due {
                Some(time) => tokio::time::sleep(time).await,
                None => std::future::pending().await,
            }
        };
        let claims = &self.store.claims;
        let db = &self.db;
        let next = self.delivery.cursor().next;
        let is_deleted = tokio::select! {
            new = self.ends.wait_for(|end| has_room && *end > next) => new.is_err(),
            () = is_due => false,
            Some(request) = self.redrives.recv() => {
                self.next_redrive = Some(request);
                false
            }
            () = claim_wait::expire_later(claims, db) => false,
            _ = self.stop.wait_for(|stop| *stop) => false,
        };
        if is_deleted {
            self.report(0, Some(format!("topic {} was deleted", self.context.topic)));
            self.wait_for_stop().await;
        }
    }

    /// Acquires one of the deployment's workers. A lane waits for it only when all its commits are durable.
    pub(super) async fn slot(&mut self) -> Result<OwnedSemaphorePermit, Next> {
        if let Ok(slot) = Arc::clone(&self.context.slots).try_acquire_owned() {
            return Ok(slot);
        }
        self.finish_commits().await?;
        tokio::select! {
            slot = Arc::clone(&self.context.slots).acquire_owned() => slot.map_err(|_| Next::End),
            _ = self.stop.wait_for(|stop| *stop) => Err(Next::Continue),
        }
    }
}
