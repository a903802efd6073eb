//! The sender of a request, and the queues that it names.

use logmill_model::{DeploymentName, Right, Timestamp};
use logmill_service::{Caller, ErrorCode, Queue as Handle};

use crate::settings::{ACCOUNT, Queue, parse_queue_name};
use crate::{Error, Kind, NotificationRenderer};

/// The sender of an SQS or SNS request, with what the broker needs to respond to it.
#[derive(Clone)]
pub struct Client {
    /// The authenticated identity, through which the request reaches the service.
    pub caller: Caller,
    /// The API's URL as the client sees it, such as `http://127.0.0.1:7461/sqs`.
    pub url: String,
    /// The region that the client is configured for.
    pub region: String,
    /// The request's header `X-Amzn-Trace-Id`, if any. The messages that it sends keep the value as
    /// `AWSTraceHeader`.
    pub trace: Option<String>,
    /// Renders and signs the SNS messages that the client receives. All clients share one renderer.
    pub renderer: NotificationRenderer,
}

impl Client {
    /// Returns the queue at this URL or ARN, if the client has `right` on all its topics.
    pub(crate) fn queue(&self, address: &str, right: Right) -> Result<(Handle, Queue), Error> {
        if address.is_empty() {
            return Err(Error::new(Kind::NoParameter, "QueueUrl is required"));
        }
        self.find(parse_queue_name(address)?, Some(right))
    }

    /// Returns the queue with this name, if the client has `right` on it, or any right for `None`.
    pub(crate) fn find(
        &self,
        name: DeploymentName,
        right: Option<Right>,
    ) -> Result<(Handle, Queue), Error> {
        let handle = match self.caller.queues().open(name.clone(), right) {
            Err(fault) if fault.code == ErrorCode::UnknownDeployment => {
                let text = format!("queue {name} does not exist; create it with CreateQueue");
                return Err(Error::new(Kind::NoQueue, text));
            }
            handle => handle?,
        };
        let queue = Queue::new(name, handle.settings.clone());
        Ok((handle, queue))
    }

    /// Returns the second queue that a request names, such as a dead-letter queue, like
    /// [`find`](Self::find). `address` is its URL or ARN. Fails if another broker has that queue.
    pub(crate) fn find_other(&self, address: &str, right: Option<Right>) -> Result<Queue, Error> {
        let name = parse_queue_name(address)?;
        match self.find(name.clone(), right) {
            Err(Error { kind: Kind::Unavailable, .. }) => {
                let hint = "it must have the shard offset of the request's queue; create it after `logmill topic create NAME --shard-offset N`";
                Err(Error::parameter("queue", name, hint))
            }
            found => found.map(|(_, queue)| queue),
        }
    }

    pub(crate) fn now(&self) -> Timestamp {
        self.caller.identity().home().now()
    }

    /// Returns the URL by which this client addresses `queue`.
    pub(crate) fn queue_url(&self, queue: &DeploymentName) -> String {
        format!("{}/{ACCOUNT}/{queue}", self.url)
    }
}
