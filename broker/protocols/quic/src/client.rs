//! The state that the streams of one connection share.

use logmill_service::Caller;
use quinn::Connection;
use tokio::sync::Semaphore;

use crate::limits;
use crate::read_ahead::Unsent;

/// The state that the streams of one authenticated connection share.
pub(crate) struct Client {
    pub(crate) caller: Caller,
    connection: Connection,
    /// Lets the client run only one slow request at a time, which is one that reads much from the
    /// disk. The permit is held until the client has received the response.
    pub(crate) slow_request: Semaphore,
    /// The permits for requests with a large response, which are held until the client has received
    /// the response.
    pub(crate) large_responses: Semaphore,
    /// The budget for data that the client's subscriptions have read but not yet sent.
    pub(crate) unsent: Unsent,
}

impl Client {
    /// Creates the state of a connection whose flow-control window is `window` bytes.
    pub(crate) fn new(caller: Caller, connection: Connection, window: u32) -> Self {
        Self {
            caller,
            connection,
            slow_request: Semaphore::new(1),
            large_responses: Semaphore::new(limits::LARGE_RESPONSES_MAX),
            unsent: Unsent::new(window as usize),
        }
    }

    /// Awaits work whose result only matters to the client. Cancels it and returns `None` if the
    /// client disconnects first.
    pub(crate) async fn while_connected<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            done = work => Some(done),
            _ = self.connection.closed() => None,
        }
    }
}
