//! Tracks the client connections that own temporary queues.
//!
//! A queue with an *owner connection* is deleted when that connection closes. Connections exist
//! only in memory, so a restart of the broker ends them all.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use logmill_state::seed::random_bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::Error;

/// The open connections of a shard that may own temporary queues.
#[derive(Default)]
pub struct OwnerConnections {
    /// The IDs of the open connections.
    live: Mutex<BTreeSet<u64>>,
    /// Notified when the lifetime of a queue may have ended.
    pub released: Notify,
    is_suspended: AtomicBool,
}

impl OwnerConnections {
    /// Registers a new connection under a random ID. It stays open until the returned value is
    /// dropped.
    ///
    /// # Errors
    /// Fails if the operating system supplies no random bytes.
    pub fn add(self: &Arc<Self>) -> Result<OwnerConnection, Error> {
        let id = u64::from_be_bytes(random_bytes()?);
        self.live.lock().insert(id);
        Ok(OwnerConnection { id, connections: Arc::clone(self) })
    }

    pub fn is_live(&self, id: u64) -> bool {
        self.live.lock().contains(&id)
    }

    /// Stops deleting queues whose lifetime ends from now on, so that closing the connections for a
    /// shutdown deletes none.
    pub fn suspend(&self) {
        self.is_suspended.store(true, Ordering::SeqCst);
    }

    pub fn is_suspended(&self) -> bool {
        self.is_suspended.load(Ordering::SeqCst)
    }
}

/// An open connection. It keeps alive the queues that were created with its [ID](Self::id), and is
/// required to consume them.
pub struct OwnerConnection {
    id: u64,
    connections: Arc<OwnerConnections>,
}

impl OwnerConnection {
    /// Returns the ID to store in a queue's
    /// [`owner_connection`](logmill_model::QueueLifetime::owner_connection).
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }
}

impl Drop for OwnerConnection {
    fn drop(&mut self) {
        self.connections.live.lock().remove(&self.id);
        self.connections.released.notify_one();
    }
}
