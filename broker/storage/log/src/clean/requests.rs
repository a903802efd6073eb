//! Passes requests for a [purge](crate::Purge) from the log's users to its cleaner, and the results
//! back.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{Error, Purge, PurgeScope};

/// The purges that the cleaner has not begun yet. Each has a waiting caller, which bounds their
/// number.
#[derive(Debug, Default)]
pub(crate) struct PurgeRequests(Mutex<VecDeque<PurgeRequest>>);

/// A purge, with the channel on which its caller waits.
#[derive(Debug)]
pub(super) struct PurgeRequest {
    pub(super) purge: Arc<Purge>,
    result: oneshot::Sender<Result<(), Error>>,
}

impl PurgeRequests {
    /// Adds a request, and returns the receiver of its result. Dropping that cancels the purge.
    pub(crate) fn add(&self, purge: Arc<Purge>) -> oneshot::Receiver<Result<(), Error>> {
        let (result, receiver) = oneshot::channel();
        let mut requests = self.0.lock();
        requests.retain(|request| !request.is_canceled());
        requests.push_back(PurgeRequest { purge, result });
        receiver
    }

    /// Takes the oldest request whose scope is `wanted`.
    pub(super) fn take(&self, wanted: impl Fn(&PurgeScope) -> bool) -> Option<PurgeRequest> {
        let mut requests = self.0.lock();
        let at = requests.iter().position(|request| wanted(&request.purge.scope))?;
        requests.remove(at)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

impl PurgeRequest {
    /// Whether the caller no longer waits for the result.
    pub(super) fn is_canceled(&self) -> bool {
        self.result.is_closed()
    }

    /// Passes the result to the caller, if that still waits.
    pub(super) fn finish(self, result: Result<(), Error>) {
        self.result.send(result).unwrap_or(());
    }
}
