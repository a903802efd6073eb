//! Queue polling.

use logmill_wire::{QueuePoll, QueueReply, ops};

use crate::{Admin, Error};

impl Admin {
    /// Settles this client's leases and leases more records. Applications normally use a
    /// [`Worker`](crate::Worker) instead.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment, or bad request if it is not a queue.
    pub async fn poll_queue(&self, poll: QueuePoll) -> Result<QueueReply, Error> {
        self.call(ops::QueuePoll(Box::new(poll))).await
    }
}
