//! The backup of all shards of a cluster, which the controller shard coordinates.
//!
//! No shard may be copied with records or definitions that the copy of their sender lacks. Each
//! shard has a *gate*, a lock that stops changes of its catalog and appends from other shards. The
//! backup holds all gates while each shard *fixes* a *checkpoint*, the point in its log up to which
//! it is copied. The controller shard goes first, so that no group's offset is ahead of its
//! partition. The checkpoints are then copied from the object store, while all shards continue.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::join_all;
use logmill_log::Cluster;
use logmill_log::backup::Checkpoint;
use logmill_model::{Csn, ShardId};
use logmill_state::database::peers::PeerRequest;
use tokio::sync::OwnedRwLockWriteGuard;
use tokio::time::{sleep, timeout};

use super::{Backups, Job, failed};
use crate::{Error, StateError};

/// How long a backup waits for a shard's gate, which the changes in progress hold. New changes wait
/// meanwhile.
const GATE_WAIT: Duration = Duration::from_secs(10);
/// The longest time that a backup holds a gate, in case its coordinator fails.
const LEASE: Duration = Duration::from_secs(30);

/// A shard, with the checkpoint up to which the backup copies it.
type Fixed = (ShardId, Checkpoint);

/// Tracks which backup holds this shard's gate. Backups are identified by IDs, and a later one has
/// a higher ID.
#[derive(Default)]
pub(super) struct Lease {
    /// The ID of the backup that holds the gate, and the gate's guard.
    held: Option<(u64, OwnedRwLockWriteGuard<()>)>,
    /// The highest ID of a backup that has ended. No backup up to it can hold the gate again, so a
    /// delayed request cannot renew its lease.
    ended: u64,
}

impl Lease {
    /// Ends all backups with an ID up to `backup`. If one of them holds the gate, releases it and
    /// returns that backup's ID.
    fn end_up_to(&mut self, backup: u64) -> Option<u64> {
        self.ended = self.ended.max(backup);
        self.held.take_if(|(holder, _)| *holder <= backup).map(|(holder, _)| holder)
    }

    /// Lets `backup` hold the `gate`, unless that backup has already ended.
    fn begin(&mut self, backup: u64, gate: OwnedRwLockWriteGuard<()>) -> Result<(), Error> {
        if backup <= self.ended {
            return Err(lease_lost());
        }
        self.held = Some((backup, gate));
        Ok(())
    }
}

/// Sends a request to all `shards` concurrently, waits for every response, and returns the first
/// error.
async fn on_all<F: Future<Output = Result<(), StateError>>>(
    shards: &BTreeSet<ShardId>,
    send: impl Fn(ShardId) -> F,
) -> Result<(), StateError> {
    join_all(shards.iter().copied().map(send).collect::<Vec<_>>()).await.into_iter().collect()
}

/// Returns the error for a backup that no longer holds a shard's gate.
fn lease_lost() -> Error {
    Error::State(StateError::Backup(
        "the lease has expired, or the shard has another owner; try again".to_owned(),
    ))
}

/// Copies each shard up to its checkpoint, in the order of their IDs. Returns the newest commit of
/// the controller shard.
async fn copy_all(cluster: &Arc<dyn Cluster>, fixed: &[Fixed], job: &Job) -> Result<Csn, Error> {
    let mut controller_csn = Csn::ZERO;
    let mut bytes = 0;
    for (shard, checkpoint) in fixed {
        let store = cluster.store(*shard);
        let copied =
            job.copy_shard(bytes, |request| store.export(checkpoint.clone(), request)).await?;
        bytes += copied.bytes();
        if *shard == ShardId::CONTROLLER {
            controller_csn = copied.csn;
        }
    }
    Ok(controller_csn)
}

impl Backups {
    /// Adds all shards of `cluster` to the generation of `job`: fixes their checkpoints, copies
    /// them, and deletes the checkpoints again, also after a failure. Returns the newest commit of the
    /// controller shard.
    pub(super) async fn coordinate(
        &self,
        cluster: &Arc<dyn Cluster>,
        job: &Job,
    ) -> Result<Csn, Error> {
        let mut fixed = Vec::new();
        let number = self.coordinated.fetch_add(1, Relaxed) + 1;
        let backup = (self.db.directory.epoch.0 << 32) | number;
        let copied = match self.fix_all(backup, cluster.shard_count(), &mut fixed).await {
            Ok(()) => copy_all(cluster, &fixed, job).await,
            Err(error @ Error::State(StateError::Backup(_))) => Err(error),
            Err(error) => Err(failed(error)),
        };

        for (shard, checkpoint) in fixed {
            if let Err(error) = cluster.store(shard).discard(checkpoint).await {
                tracing::warn!(%error, "failed to delete the checkpoint of a backup; it will expire");
            }
        }
        copied
    }

    /// Fixes a checkpoint in each shard while `backup` holds all gates, and then releases those.
    /// Adds the checkpoints to `fixed` even on failure, so that the caller can delete them.
    async fn fix_all(
        &self,
        backup: u64,
        shard_count: u16,
        fixed: &mut Vec<Fixed>,
    ) -> Result<(), Error> {
        let first = BTreeSet::from([ShardId::CONTROLLER]);
        let others = (1..shard_count).map(ShardId).collect();
        let peers = &self.db.peers;
        let mut done = peers.call(ShardId::CONTROLLER, PeerRequest::hold(backup)).await;
        if done.is_ok() {
            done = on_all(&others, |shard| peers.call(shard, PeerRequest::hold(backup))).await;
        }
        if done.is_ok() {
            done = self.fix(&first, backup, fixed).await;
        }
        if done.is_ok() {
            done = self.fix(&others, backup, fixed).await;
        }
        let released =
            on_all(&(&first | &others), |shard| peers.call(shard, PeerRequest::release(backup)))
                .await;
        Ok(done.and(released)?)
    }

    /// Fixes a checkpoint in each of `shards` concurrently, and adds the successful ones to
    /// `fixed`. Returns the last error.
    async fn fix(
        &self,
        shards: &BTreeSet<ShardId>,
        backup: u64,
        fixed: &mut Vec<Fixed>,
    ) -> Result<(), StateError> {
        let mut calls = Vec::new();
        for shard in shards {
            calls.push(self.db.peers.call(*shard, PeerRequest::checkpoint(backup)));
        }
        let results = join_all(calls).await;
        let mut done = Ok(());
        for (shard, result) in shards.iter().zip(results) {
            match result {
                Ok(checkpoint) => fixed.push((*shard, checkpoint)),
                Err(error) => done = Err(error),
            }
        }
        done
    }

    /// Returns whether the backup with this ID holds this shard's gate.
    fn is_held_by(&self, backup: u64) -> bool {
        self.lease.lock().held.as_ref().is_some_and(|(holder, _)| *holder == backup)
    }

    /// Locks this shard's gate for the backup with this ID, until it is released or [`LEASE`] has
    /// passed. Serves [`crate::PeerRequest::Hold`].
    pub(crate) async fn hold(self: &Arc<Self>, backup: u64) -> Result<(), Error> {
        if self.is_held_by(backup) {
            return Ok(());
        }
        // An earlier backup that still holds the gate has lost its coordinator.
        self.lease.lock().end_up_to(backup.saturating_sub(1));
        let gate = timeout(GATE_WAIT, Arc::clone(&self.db.peers.gate).write_owned()).await;
        let busy = "a change has not finished in time; try again";
        let gate = gate.map_err(|_| StateError::Backup(busy.to_owned()))?;
        self.lease.lock().begin(backup, gate)?;

        let backups = Arc::downgrade(self);
        logmill_task::spawn_expendable("lease of a backup", async move {
            sleep(LEASE).await;
            if backups.upgrade().is_some_and(|backups| backups.release(backup).is_ok()) {
                tracing::warn!(
                    "the lease of a backup has expired; forwarding and changes continue"
                );
            }
        });
        Ok(())
    }

    /// Fixes this shard's checkpoint for a backup, which must hold the gate. Serves
    /// [`crate::PeerRequest::Checkpoint`].
    pub(crate) async fn checkpoint(&self, backup: u64) -> Result<Checkpoint, Error> {
        if !self.is_held_by(backup) {
            return Err(lease_lost());
        }
        Ok(self.db.log.checkpoint().await?)
    }

    /// Ends a backup's hold on this shard's gate. Fails unless that backup still held it. Serves
    /// [`crate::PeerRequest::Release`].
    pub(crate) fn release(&self, backup: u64) -> Result<(), Error> {
        let holder = self.lease.lock().end_up_to(backup);
        if holder == Some(backup) { Ok(()) } else { Err(lease_lost()) }
    }
}

#[cfg(test)]
mod tests {
    use logmill_log::{MemoryStore, TaskFuture};
    use logmill_state::clock::Clock;
    use logmill_state::database::Database;
    use logmill_state::database::peers::ShardLinks;
    use logmill_state::testing::Disk as _;
    use logmill_wasm::CancelFlag;
    use logmill_wire::Fault;
    use parking_lot::Mutex;

    use super::*;
    use crate::backup::{BackupContext, BackupOptions};
    use crate::{PeerRequest, PeerResponse};

    const SECOND: ShardId = ShardId(1);

    fn open_shard() -> Arc<Backups> {
        let (opened, recovered) = MemoryStore::default().open_log().unwrap();
        let started = Database::start(opened, recovered, Clock::machine(), Duration::MAX, None);
        let context = BackupContext {
            options: BackupOptions::default(),
            objects: Arc::new(logmill_log::MemoryObjects::default()),
            cluster: started.recovered.cluster,
            data_dir: "unused".into(),
        };
        Arc::new(Backups::new(started.db, CancelFlag::default(), context))
    }

    /// Whether the shard accepts forwarded records and changes.
    fn is_open(shard: &Backups) -> bool {
        shard.db.peers.gate.try_read().is_ok()
    }

    /// What happens to the second shard after its checkpoint.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    enum Event {
        Nothing,
        Expiry,
        Failover,
    }

    struct Links {
        owners: Mutex<[Arc<Backups>; 2]>,
        event: Event,
    }

    impl Links {
        fn owner(&self, shard: ShardId) -> Arc<Backups> {
            Arc::clone(&self.owners.lock()[usize::from(shard.0)])
        }

        fn checkpoint(&self, shard: ShardId, backup: u64) -> PeerResponse {
            assert!(self.owners.lock().iter().all(|owner| !is_open(owner)));
            match (shard, self.event) {
                (SECOND, Event::Expiry) => assert!(self.owner(shard).release(backup).is_ok()),
                (SECOND, Event::Failover) => self.owners.lock()[1] = open_shard(),
                _ => {}
            }
            let checkpoint = Checkpoint { id: String::new(), corrections: Vec::new() };
            PeerResponse::Checkpoint(checkpoint)
        }
    }

    impl ShardLinks for Links {
        fn call(
            &self,
            shard: ShardId,
            request: PeerRequest,
        ) -> TaskFuture<'_, Result<PeerResponse, Fault>> {
            Box::pin(async move {
                let owner = self.owner(shard);
                let response = match request {
                    PeerRequest::Hold(backup) => owner.hold(backup).await.map(PeerResponse::Hold),
                    PeerRequest::Checkpoint(backup) => Ok(self.checkpoint(shard, backup)),
                    PeerRequest::Release(backup) => {
                        owner.release(backup).map(PeerResponse::Release)
                    }
                    other => unreachable!("a backup does not send {other:?}"),
                };
                response.map_err(Fault::from)
            })
        }
    }

    #[tokio::test]
    async fn an_expiry_or_a_failover_fails_the_backup_and_opens_all_gates() {
        for event in [Event::Nothing, Event::Expiry, Event::Failover] {
            let links = Arc::new(Links { owners: Mutex::new([open_shard(), open_shard()]), event });
            let first = links.owner(ShardId::CONTROLLER);
            first.db.peers.connect(Arc::<Links>::clone(&links));
            let mut fixed = Vec::new();
            let done = first.fix_all(1, 2, &mut fixed).await;
            assert_eq!(done.is_ok(), event == Event::Nothing, "{event:?}: {done:?}");
            let shards: Vec<_> = fixed.iter().map(|(shard, ..)| *shard).collect();
            assert_eq!(shards, [ShardId::CONTROLLER, SECOND]);
            assert!(is_open(&first) && is_open(&links.owner(SECOND)), "{event:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_expires_and_cannot_be_renewed() {
        let shard = open_shard();
        shard.hold(1).await.unwrap();
        assert!(!is_open(&shard));
        drop(timeout(LEASE * 2, shard.db.peers.gate.read()).await.unwrap());
        assert!(shard.hold(1).await.is_err());
        assert!(is_open(&shard));
        let error = shard.checkpoint(1).await.unwrap_err();
        assert!(error.to_string().contains("the lease has expired"), "{error}");
        assert!(shard.release(1).is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_backup_replaces_one_that_has_lost_its_coordinator() {
        let shard = open_shard();
        shard.hold(1).await.unwrap();
        shard.hold(2).await.unwrap();
        assert!(shard.release(1).is_err());
        assert!(!is_open(&shard));
        shard.release(2).unwrap();
        assert!(is_open(&shard));
    }
}
