//! Requests of workers.

use logmill_model::{QueuePoll, QueueReply};
use logmill_wire::ops;

use crate::{Admin, Error};

impl Admin {
    /// Answers for records of a queue that this client has, and leases more. A [`Worker`](crate::Worker) does
    /// this for an application.
    ///
    /// # Errors
    /// [`Error::Refused`]: unknown deployment, or bad request if it is not a queue.
    pub async fn poll_queue(&self, poll: QueuePoll) -> Result<QueueReply, Error> {
        self.call(ops::QueuePoll(Box::new(poll))).await
    }
}
