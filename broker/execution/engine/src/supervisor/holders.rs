//! The handles with which temporary queues end. They exist only in memory, so a start ends them all.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use logmill_state::seed::random_bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::Error;

/// The holders of a shard.
#[derive(Default)]
pub(crate) struct Holders {
    live: Mutex<BTreeSet<u64>>,
    /// Notified when the lifetime of a queue may have ended.
    pub(crate) released: Notify,
    is_suspended: AtomicBool,
}

impl Holders {
    pub(crate) fn add(self: &Arc<Self>) -> Result<QueueHolder, Error> {
        let id = u64::from_be_bytes(random_bytes()?);
        self.live.lock().insert(id);
        Ok(QueueHolder { id, holders: Arc::clone(self) })
    }

    pub(crate) fn is_live(&self, id: u64) -> bool {
        self.live.lock().contains(&id)
    }

    /// Keeps the queues whose lifetime ends from now on.
    pub(crate) fn suspend(&self) {
        self.is_suspended.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_suspended(&self) -> bool {
        self.is_suspended.load(Ordering::SeqCst)
    }
}

/// Keeps alive the queues that were created with its [ID](Self::id), and is required to consume them.
pub struct QueueHolder {
    id: u64,
    holders: Arc<Holders>,
}

impl QueueHolder {
    /// The value for [`QUEUE_HOLDER`](logmill_model::DeploymentSpec::QUEUE_HOLDER).
    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }
}

impl Drop for QueueHolder {
    fn drop(&mut self) {
        self.holders.live.lock().remove(&self.id);
        self.holders.released.notify_one();
    }
}
