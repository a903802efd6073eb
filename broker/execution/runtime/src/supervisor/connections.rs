//! The handles with which temporary queues end. They exist only in memory, so a start ends them all.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use logmill_state::seed::random_bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::Error;

/// The connections of a shard.
#[derive(Default)]
pub struct OwnerConnections {
    live: Mutex<BTreeSet<u64>>,
    /// Notified when the lifetime of a queue may have ended.
    pub released: Notify,
    is_suspended: AtomicBool,
}

impl OwnerConnections {
    pub fn add(self: &Arc<Self>) -> Result<OwnerConnection, Error> {
        let id = u64::from_be_bytes(random_bytes()?);
        self.live.lock().insert(id);
        Ok(OwnerConnection { id, connections: Arc::clone(self) })
    }

    pub fn is_live(&self, id: u64) -> bool {
        self.live.lock().contains(&id)
    }

    /// Keeps the queues whose lifetime ends from now on.
    pub fn suspend(&self) {
        self.is_suspended.store(true, Ordering::SeqCst);
    }

    pub fn is_suspended(&self) -> bool {
        self.is_suspended.load(Ordering::SeqCst)
    }
}

/// Keeps alive the queues that were created with its [ID](Self::id), and is required to consume them.
pub struct OwnerConnection {
    id: u64,
    connections: Arc<OwnerConnections>,
}

impl OwnerConnection {
    /// The value for [`owner_connection`](logmill_model::QueueLifetime::owner_connection).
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
