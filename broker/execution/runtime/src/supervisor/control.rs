//! Per-deployment locks that serialize the changes of one deployment, such as deploys, pauses and
//! resets, without blocking other deployments.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use logmill_model::DeploymentName;
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard};

type DeploymentLock = tokio::sync::Mutex<()>;

/// The locks that serialize the changes of each deployment.
#[derive(Default)]
pub struct Control {
    /// Read-locked during each change, and write-locked to exclude all changes.
    changes: RwLock<()>,
    /// The lock of each deployment that a change currently holds or waits for.
    locks: Mutex<HashMap<DeploymentName, Weak<DeploymentLock>>>,
}

impl Control {
    /// Begins a change and locks its deployment. The change lasts until both guards are dropped.
    pub async fn lock(
        &self,
        name: &DeploymentName,
    ) -> (RwLockReadGuard<'_, ()>, OwnedMutexGuard<()>) {
        (self.begin().await, self.lock_begun(name).await)
    }

    /// Begins a change that does some preparation before it [locks](Self::lock_begun) its
    /// deployment. No unused module is removed until the guard is dropped.
    pub async fn begin(&self) -> RwLockReadGuard<'_, ()> {
        self.changes.read().await
    }

    /// Locks the deployment of a change that has already [begun](Self::begin).
    pub async fn lock_begun(&self, name: &DeploymentName) -> OwnedMutexGuard<()> {
        self.lock_of(name).lock_owned().await
    }

    fn lock_of(&self, name: &DeploymentName) -> Arc<DeploymentLock> {
        let mut locks = self.locks.lock();
        if let Some(lock) = locks.get(name).and_then(Weak::upgrade) {
            return lock;
        }
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = Arc::default();
        locks.insert(name.clone(), Arc::downgrade(&lock));
        lock
    }

    /// Waits until no change is in progress, and prevents new ones until the guard is dropped.
    pub async fn lock_all(&self) -> RwLockWriteGuard<'_, ()> {
        self.changes.write().await
    }

    /// Prevents changes until the guard is dropped, without waiting. Returns `None` while a change
    /// is in progress.
    pub fn try_lock_all(&self) -> Option<RwLockWriteGuard<'_, ()>> {
        self.changes.try_write().ok()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::Poll;

    use super::*;

    /// Whether a future is ready on its first poll.
    async fn is_ready<T>(future: impl Future<Output = T>) -> bool {
        let mut future = pin!(future);
        std::future::poll_fn(|context| Poll::Ready(future.as_mut().poll(context).is_ready())).await
    }

    #[tokio::test]
    async fn a_change_waits_only_for_changes_of_its_own_deployment() {
        let control = Control::default();
        let one = "one".parse().unwrap();
        let other = "other".parse().unwrap();
        let locked = control.lock(&one).await;
        assert!(!is_ready(control.lock(&one)).await);
        assert!(is_ready(control.lock(&other)).await);
        assert!(control.try_lock_all().is_none());
        drop(locked);
        assert!(is_ready(control.lock(&one)).await);
        assert!(control.try_lock_all().is_some());
        drop(control.lock(&other).await);
        assert_eq!(control.locks.lock().len(), 1, "unused locks are removed");
    }
}
