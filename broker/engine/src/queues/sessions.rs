//! The open sessions of a queue. They exist only in memory, and outlive its lanes.
//!
//! A lease stores the ID of its session, and a lane ends each lease whose session is not open. That one
//! rule covers a closed session, a start and a failover, and leaves a redeploy without effect.

use std::collections::BTreeSet;

use logmill_model::DeploymentName;
use tokio::sync::watch;

use crate::Error;

/// The sessions of one queue. All clones share them.
#[derive(Clone)]
pub(crate) struct Sessions(watch::Sender<SessionsState>);

/// Its watchers are notified when a session ends, and when the queue is deleted.
#[derive(Default)]
pub(crate) struct SessionsState {
    open: BTreeSet<u64>,
    /// Whether the one open session is exclusive.
    is_exclusive: bool,
    is_deleted: bool,
}

impl SessionsState {
    pub(super) fn is_open(&self, id: u64) -> bool {
        self.open.contains(&id)
    }

    fn check_access(&self, name: &DeploymentName) -> Result<(), Error> {
        if self.is_exclusive {
            return Err(Error::QueueRejected(format!(
                "queue {name} has an exclusive session; try again after it has ended"
            )));
        }
        Ok(())
    }

    fn add(&mut self, name: &DeploymentName, id: u64, is_exclusive: bool) -> Result<(), Error> {
        if self.is_deleted {
            return Err(Error::UnknownDeployment(name.clone()));
        }
        self.check_access(name)?;
        if is_exclusive && !self.open.is_empty() {
            return Err(Error::QueueRejected(format!(
                "cannot open an exclusive session on queue {name}, which has other sessions ({})",
                self.open.len()
            )));
        }
        self.open.insert(id);
        self.is_exclusive = is_exclusive;
        Ok(())
    }
}

impl Sessions {
    pub(crate) fn new() -> Self {
        Self(watch::Sender::new(SessionsState::default()))
    }

    /// Adds a session, unless it conflicts with another one or the queue was deleted.
    pub(crate) fn open(
        &self,
        name: &DeploymentName,
        id: u64,
        is_exclusive: bool,
    ) -> Result<(), Error> {
        let mut result = Ok(());
        self.0.send_if_modified(|state| {
            result = state.add(name, id, is_exclusive);
            false
        });
        result
    }

    pub(crate) fn close(&self, id: u64) {
        self.0.send_modify(|state| {
            state.open.remove(&id);
            state.is_exclusive = false;
        });
    }

    /// Admits a worker that has no session, unless the queue is in exclusive use.
    pub(crate) fn admit_poll(&self, name: &DeploymentName) -> Result<(), Error> {
        self.0.borrow().check_access(name)
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.borrow().open.len() as u64
    }

    pub(crate) fn mark_deleted(&self) {
        self.0.send_modify(|state| state.is_deleted = true);
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.0.borrow().is_deleted
    }

    /// Waits until the queue is deleted.
    pub(crate) async fn deleted(&self) {
        let mut changes = self.subscribe();
        // This handle keeps the channel open.
        let _ = changes.wait_for(|state| state.is_deleted).await;
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<SessionsState> {
        self.0.subscribe()
    }
}
