//! Locks on delayed records: each is delivered, canceled or replaced by one task at a time.
//!
//! A lock is held until its commit is visible, so the next holder sees what has happened to the record.

use std::collections::HashSet;
use std::sync::Arc;

use logmill_model::ScheduleId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The records that are locked.
#[derive(Debug, Default)]
pub struct Locks {
    held: Mutex<HashSet<ScheduleId>>,
    freed: Notify,
}

/// Locks some records until it is dropped.
#[derive(Debug)]
pub struct Lock {
    ids: Vec<ScheduleId>,
    locks: Arc<Locks>,
}

impl Locks {
    /// Locks those of these records that are free.
    pub fn try_lock(self: &Arc<Self>, ids: impl IntoIterator<Item = ScheduleId>) -> Lock {
        let mut held = self.held.lock();
        let ids = ids.into_iter().filter(|id| held.insert(*id)).collect();
        Lock { ids, locks: Arc::clone(self) }
    }

    /// Waits until a record is free, and locks it.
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

    /// Resolves once any lock has been released after this call, also if that happens before it is first polled.
    pub fn freed(&self) -> impl Future<Output = ()> {
        self.freed.notified()
    }
}

impl Lock {
    /// The locked records.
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
        let waits = tokio::spawn({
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
