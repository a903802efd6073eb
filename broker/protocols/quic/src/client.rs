//! The state that the streams of one connection share.

use logmill_service::Caller;
use quinn::Connection;
use tokio::sync::Semaphore;

use crate::limits;
use crate::read_ahead::Unsent;

/// An authenticated connection.
pub(crate) struct Client {
    pub(crate) caller: Caller,
    connection: Connection,
    /// The permit for a slow request, held until the client has received its response.
    pub(crate) slow_request: Semaphore,
    /// Permits for requests with a large response, held likewise.
    pub(crate) large_responses: Semaphore,
    /// Data that the client's subscriptions have read but not yet sent.
    pub(crate) unsent: Unsent,
}

impl Client {
    /// `window` is the connection's flow-control window in bytes.
    pub(crate) fn new(caller: Caller, connection: Connection, window: u32) -> Self {
        Self {
            caller,
            connection,
            slow_request: Semaphore::new(1),
            large_responses: Semaphore::new(limits::LARGE_RESPONSES_MAX),
            unsent: Unsent::new(window as usize),
        }
    }

    /// Awaits work that only matters to the client; None if it disconnects first.
    pub(crate) async fn while_connected<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            done = work => Some(done),
            _ = self.connection.closed() => None,
        }
    }
}
