//! Replaces the state of a deployment's stopped lanes atomically, although that takes many commits.
//!
//! The changes are first logged as *staged* keys, which no module or query reads. One more key, the
//! *mark*, commits them. Settling moves staged keys to their places if there is a mark,
//! deletes them otherwise, and deletes the mark last. It is part of every recovery, so a swap continues
//! after a crash.
//!
//! Settling writes every changed key while the lanes are stopped. Staging while they run would therefore only
//! shorten the pause, and not make it independent of the number of changes.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use bytes::Bytes;
use logmill_model::PartitionId;
use logmill_state::database::Database;
use logmill_state::internal::StateKey;
use logmill_state::store::{DeploymentState, DiskReads, LaneState, StateUnavailable};
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::limits::{SWAP_PAGE_BYTES, SWAP_PAGE_KEYS};
use crate::{Error, StateError};

/// The swaps of one deployment.
#[derive(Debug)]
pub struct Swaps {
    state: Arc<DeploymentState>,
    /// Held to stage or settle.
    lock: Arc<Mutex<()>>,
    /// Whether the state is known to have no staged keys and no mark.
    is_settled: AtomicBool,
    begun: AtomicU64,
}

/// A swap that is being staged. After it is dropped, the state must be recovered.
pub struct Swap {
    state: Arc<DeploymentState>,
    _lock: OwnedMutexGuard<()>,
}

impl Swaps {
    pub(super) fn new(state: Arc<DeploymentState>) -> Arc<Self> {
        let (lock, is_settled, begun) = Default::default();
        Arc::new(Self { state, lock, is_settled, begun })
    }

    pub(super) fn is_settled(&self) -> bool {
        self.is_settled.load(SeqCst)
    }

    /// The number of swaps that have begun. A reader that finds it unchanged after recovering and reading
    /// the state has not seen a part of a swap.
    pub fn begun(&self) -> u64 {
        self.begun.load(SeqCst)
    }

    /// Begins a swap. The state must be recovered, and no lane may run until it is recovered again.
    pub async fn begin(&self) -> Swap {
        let lock = Arc::clone(&self.lock).lock_owned().await;
        self.is_settled.store(false, SeqCst);
        self.begun.fetch_add(1, SeqCst);
        Swap { state: Arc::clone(&self.state), _lock: lock }
    }

    /// Completes or discards the last swap. Once begun, this continues even if the future is dropped.
    pub(super) async fn settle(self: &Arc<Self>, db: &Arc<Database>) -> Result<(), Error> {
        if self.is_settled() {
            return Ok(());
        }
        let lock = Arc::clone(&self.lock).lock_owned().await;
        let this = Arc::clone(self);
        let db = Arc::clone(db);
        let settled = tokio::spawn(async move {
            let _lock = lock;
            if !this.is_settled() {
                this.settle_lanes(&db).await?;
                this.is_settled.store(true, SeqCst);
            }
            Ok(())
        });
        settled.await.map_err(|_| StateError::Panicked("a swap of module state panicked"))?
    }

    async fn settle_lanes(&self, db: &Database) -> Result<(), Error> {
        let mut lanes = self.state.all();
        lanes.retain(|(_, lane)| lane.bytes() > 0);
        let mut marked = None;
        for (source, lane) in &lanes {
            if read(lane, |lane, reads| lane.get(StateKey::SWAP_MARK, reads)).await?.is_some() {
                marked = Some(*source);
            }
        }
        for (source, lane) in &lanes {
            let mut after = None::<Bytes>;
            loop {
                let page = read(lane, move |lane, reads| {
                    let first = Bound::Included(StateKey::STAGED_START);
                    let start = after.as_deref().map_or(first, Bound::Excluded);
                    let range = (start, Bound::Excluded(StateKey::SWAP_MARK));
                    lane.scan(range, SWAP_PAGE_KEYS, SWAP_PAGE_BYTES, reads)
                });
                let page = page.await?;
                let Some((last, _)) = page.last() else { break };
                after = Some(last.clone());
                let mut changes = Vec::new();
                // A staged key is deleted after its change, which a crash may therefore repeat.
                for (key, value) in page {
                    changes.extend(marked.map(|_| StateKey::unstage(&key, value)));
                    changes.push((key, None));
                }
                self.state.write(db, *source, changes).await?;
            }
        }
        let Some(source) = marked else { return Ok(()) };
        Ok(self
            .state
            .write(db, source, vec![(Bytes::from_static(StateKey::SWAP_MARK), None)])
            .await?)
    }
}

impl Swap {
    /// Logs changes of a lane that take effect if the swap is committed.
    pub async fn stage(
        &self,
        db: &Database,
        lane: PartitionId,
        changes: Vec<(Bytes, Option<Bytes>)>,
    ) -> Result<(), Error> {
        let staged = changes.into_iter().map(|(key, value)| StateKey::stage(&key, value));
        let staged = staged.map(|(key, value)| (key, Some(value))).collect();
        Ok(self.state.write(db, lane, staged).await?)
    }

    /// Commits the staged changes of all lanes, with a mark in one of them.
    pub async fn commit(self, db: &Database, lane: PartitionId) -> Result<(), Error> {
        let mark = (Bytes::from_static(StateKey::SWAP_MARK), Some(Bytes::new()));
        Ok(self.state.write(db, lane, vec![mark]).await?)
    }
}

/// Reads a state on a blocking thread.
async fn read<T: Send + 'static>(
    lane: &Arc<LaneState>,
    read: impl FnOnce(&LaneState, &mut DiskReads) -> Result<T, StateUnavailable> + Send + 'static,
) -> Result<T, Error> {
    let lane = Arc::clone(lane);
    let result = tokio::task::spawn_blocking(move || read(&lane, &mut DiskReads::default()));
    Ok(result.await.map_err(|_| StateError::ShuttingDown)??)
}
