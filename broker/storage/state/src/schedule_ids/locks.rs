//! Locks on delayed records, so that each is delivered, canceled or replaced by one task at a time.
//!
//! A lock is held until its commit is visible, so the next holder sees what has happened to the
//! record.

use std::collections::HashSet;
use std::sync::Arc;

use logmill_model::ScheduleId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The set of delayed records that are locked.
#[derive(Debug, Default)]
pub struct Locks {
    held: Mutex<HashSet<ScheduleId>>,
    freed: Notify,
}

/// A guard that keeps some delayed records locked until it is dropped.
#[derive(Debug)]
pub struct Lock {
    ids: Vec<ScheduleId>,
    locks: Arc<Locks>,
}

impl Locks {
    /// Locks those of the given records that are not locked yet, and skips the others. See
    /// [`Lock::ids`] for the result.
    pub fn try_lock(self: &Arc<Self>, ids: impl IntoIterator<Item = ScheduleId>) -> Lock {
        let mut held = self.held.lock();
        let ids = ids.into_iter().filter(|id| held.insert(*id)).collect();
        Lock { ids, locks: Arc::clone(self) }
    }

    /// Waits until a record is not locked, and locks it.
    pub async fn lock(self: &Arc<Self>, id: ScheduleId) -> Lock {
        loop {
            let freed = self.freed();
            let lock = self.try_lock([id]);
            if !lock.ids.is_empty() {
                return lock;
            }
            freed.await;
        }
    }

    /// Returns a future that resolves once any lock is released after this call, even if that
    /// happens before the future is first polled.
    pub fn freed(&self) -> impl Future<Output = ()> {
        self.freed.notified()
    }
}

impl Lock {
    /// Returns the IDs of the records that this guard has locked.
    pub fn ids(&self) -> &[ScheduleId] {
        &self.ids
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if self.ids.is_empty() {
            return;
        }
        let mut held = self.locks.held.lock();
        for id in &self.ids {
            held.remove(id);
        }
        drop(held);
        self.locks.freed.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{Epoch, ShardId};

    use super::*;

    #[tokio::test]
    async fn a_record_has_one_holder() {
        let locks = Arc::new(Locks::default());
        let id = |number| ScheduleId::new(ShardId(0), Epoch(1), number);
        let first = locks.try_lock([id(1), id(2)]);
        assert_eq!(locks.try_lock([id(2), id(3)]).ids(), [id(3)]);
        let waits = logmill_task::spawn_awaited("locker", {
            let locks = Arc::clone(&locks);
            async move { locks.lock(id(2)).await.ids().to_vec() }
        });
        tokio::task::yield_now().await;
        assert!(!waits.is_finished());
        drop(first);
        assert_eq!(waits.await.unwrap(), [id(2)]);
        assert!(locks.held.lock().is_empty());
    }
}
