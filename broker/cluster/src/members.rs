//! Cluster membership: each broker overwrites its heartbeat object and polls those of its peers.
//!
//! `brokers/ID-REVISION.json` holds a broker's state. Its body changes on every heartbeat, its name
//! only with the state, so one list request per second suffices and few reads are needed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use logmill_log::storage::StorageLock;
use logmill_log::{BrokerView, Cluster};
use logmill_model::ShardId;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt as _, PutPayload};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

use crate::Error;
use crate::assignment::{self, HEARTBEAT_INTERVAL, Member};
use crate::bucket::{Bucket, read};
use crate::ownership::boot_ms;

mod contents;
mod shown;
mod state;

use contents::Known;
use state::{State, Wanted};

pub(crate) use state::last_published_csn;

const DIRECTORY: &str = "brokers";
/// Poll interval during a shard handoff.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the store may be unresponsive before it is reported as unreachable.
const REACHABLE: Duration = Duration::from_secs(5);
/// Number of heartbeats between repeated warnings.
const WARN_EVERY: u64 = 15;
/// Timeout of a heartbeat round, after which a fresh round is more useful.
const REQUEST_MAX: Duration = Duration::from_secs(2);

/// This broker's cluster membership.
#[derive(Debug)]
pub struct Members {
    bucket: Arc<Bucket>,
    id: u32,
    state: Mutex<State>,
    brokers: watch::Sender<Vec<BrokerView>>,
    assigned: watch::Sender<BTreeSet<ShardId>>,
    /// The latest revision visible to peers.
    published: watch::Sender<u64>,
    /// Signals that there is new state to publish.
    changed: Notify,
    contents: Arc<Known>,
    /// Guarantees exclusive use of this broker's ID.
    _lock: Option<Box<dyn StorageLock>>,
}

/// A broker's heartbeat object.
#[derive(Serialize, Deserialize)]
struct Heartbeat {
    /// Incremented on every heartbeat.
    beat: u64,
    /// The newest entry of each shard that it owns.
    #[serde(default)]
    newest: BTreeMap<ShardId, u64>,
    member: Member,
}

/// The latest heartbeat object of each peer, with its state if the revision is new.
type Found = BTreeMap<u32, (ObjectMeta, Option<Member>)>;

fn now() -> Duration {
    Duration::from_millis(boot_ms())
}

/// Parses the broker ID and revision from an object name.
fn decode_name(path: &Path) -> Option<(u32, u64)> {
    let (id, revision) = path.filename()?.strip_suffix(".json")?.split_once('-')?;
    Some((id.parse().ok()?, revision.parse().ok()?))
}

impl Members {
    /// Creates the membership of broker `id`. `lock` guarantees exclusive use of the ID.
    ///
    /// # Errors
    /// If the store can't be read.
    pub async fn new(
        bucket: Arc<Bucket>,
        id: u32,
        lock: Option<Box<dyn StorageLock>>,
    ) -> Result<Arc<Self>, Error> {
        let members = Self {
            bucket,
            id,
            state: Mutex::default(),
            brokers: watch::Sender::default(),
            assigned: watch::Sender::default(),
            published: watch::Sender::default(),
            changed: Notify::new(),
            contents: Arc::default(),
            _lock: lock,
        };
        let failed = |error| Error::store(members.bucket.url(), error);
        let last = members.objects().await.map_err(failed)?.remove(&id);
        let mut state = State::default();
        state.me.shards.insert(ShardId::FIRST);
        if let Some((revision, object)) = last {
            state.revision = revision + 1;
            // After a crash, reclaim the previous shards unless a peer has taken them.
            if let Some(last) = members.read(&object.location).await.map_err(failed)? {
                state.me.shards.extend(&last.member.shards);
                state.me.contents = last.member.contents;
                state.me.claims = last.member.owns;
                state.newest = last.newest;
            }
        }
        *members.state.lock() = state;
        Ok(Arc::new(members))
    }

    fn path(&self, revision: u64) -> Path {
        self.bucket.path(&format!("{DIRECTORY}/{}-{revision}.json", self.id))
    }

    /// The newest object of each broker, with its revision.
    async fn objects(&self) -> Result<BTreeMap<u32, (u64, ObjectMeta)>, object_store::Error> {
        let dir = self.bucket.path(DIRECTORY);
        let objects: Vec<_> = self.bucket.store().list(Some(&dir)).try_collect().await?;
        let mut newest: BTreeMap<u32, (u64, ObjectMeta)> = BTreeMap::new();
        for object in objects {
            if let Some((id, revision)) = decode_name(&object.location)
                && newest.get(&id).is_none_or(|(known, _)| *known < revision)
            {
                newest.insert(id, (revision, object));
            }
        }
        Ok(newest)
    }

    async fn read(&self, path: &Path) -> Result<Option<Heartbeat>, object_store::Error> {
        let json = read(&*self.bucket.store(), path).await?;
        let beat = json.map(|json| serde_json::from_slice(&json)).transpose();
        beat.map_err(|error| object_store::Error::Generic {
            store: "brokers",
            source: error.into(),
        })
    }

    /// Sends heartbeats until `members` is dropped.
    async fn run(members: Weak<Self>) {
        let mut beat = 0;
        let mut written = None;
        if let Some(members) = members.upgrade() {
            // The object of an earlier process.
            written = members.state.lock().revision.checked_sub(1);
        }
        while let Some(members) = members.upgrade() {
            let begin = Instant::now();
            beat += 1;
            members.round(beat, &mut written).await;
            let next = begin
                + if members.is_handoff_pending() {
                    FAST_POLL_INTERVAL
                } else {
                    HEARTBEAT_INTERVAL
                };
            tokio::select! {
                () = sleep_until(next) => {}
                () = members.changed.notified() => {}
            }
        }
    }

    /// Runs one heartbeat round: publishes this broker's state, polls peers and updates the plan.
    async fn round(&self, beat: u64, written: &mut Option<u64>) {
        let begin = now();
        let (member, revision) = {
            let state = self.state.lock();
            (state.me.clone(), state.revision)
        };
        let round =
            async { tokio::try_join!(self.write(beat, &member, revision), self.poll_peers()) };
        match timeout(REQUEST_MAX, round).await {
            Ok(Ok(((), found))) => {
                if let Some(old) = written.replace(revision).filter(|old| *old != revision) {
                    // If this fails, peers still use the newer revision.
                    let deleted =
                        timeout(HEARTBEAT_INTERVAL, self.bucket.store().delete(&self.path(old)))
                            .await;
                    if !matches!(deleted, Ok(Ok(()) | Err(object_store::Error::NotFound { .. }))) {
                        tracing::warn!(?deleted, "failed to delete an old heartbeat object");
                    }
                }
                self.decide(begin, &member, revision, found);
            }
            Ok(Err(error)) => self.warn_unreachable(beat, &error),
            Err(_) => self.warn_unreachable(beat, &"request timed out"),
        }
    }

    /// Logs a rate-limited warning that the store is unreachable.
    fn warn_unreachable(&self, beat: u64, why: &dyn std::fmt::Display) {
        if self.is_reachable() || beat.is_multiple_of(WARN_EVERY) {
            let store = self.bucket.url();
            tracing::warn!(store, %why, "the store is not responding; records wait until it recovers");
        }
    }

    async fn write(
        &self,
        beat: u64,
        member: &Member,
        revision: u64,
    ) -> Result<(), object_store::Error> {
        let newest = self.state.lock().newest();
        let beat = Heartbeat { beat, newest, member: member.clone() };
        let json = serde_json::to_vec(&beat).expect("it has only plain fields");
        self.bucket.store().put(&self.path(revision), PutPayload::from(json)).await.map(drop)
    }

    async fn poll_peers(&self) -> Result<Found, object_store::Error> {
        loop {
            // Retry, since omitting a broker would cause its shards to be taken over.
            if let Some(found) = self.try_poll_peers().await? {
                return Ok(found);
            }
        }
    }

    /// Returns `None` if an object was replaced between listing and reading it.
    async fn try_poll_peers(&self) -> Result<Option<Found>, object_store::Error> {
        let mut objects = self.objects().await?;
        objects.remove(&self.id);
        let known = self.state.lock().objects.clone();
        let mut found = BTreeMap::new();
        for (id, (_, object)) in objects {
            let is_known = known.get(&id).is_some_and(|seen| seen.location == object.location);
            let beat = if is_known { None } else { self.read(&object.location).await? };
            if !is_known && beat.is_none() {
                return Ok(None);
            }
            found.insert(id, (object, beat.map(|beat| beat.member)));
        }
        Ok(Some(found))
    }

    /// Updates the plan after a round that started at `begin` and published `revision`.
    fn decide(&self, begin: Duration, published: &Member, revision: u64, found: Found) {
        let state = &mut *self.state.lock();
        let now = now();
        state.last_heartbeat = begin;
        let has_changes = found.values().any(|(_, member)| member.is_some());
        state.see(found, now);
        if has_changes {
            self.contents.changed.notify_one();
        }
        state.confirm(begin, published, now);
        let since = state.shards.iter().filter_map(|(shard, wanted)| Some((*shard, wanted.since?)));
        let since = since.collect();
        let plan = assignment::plan(self.id, &state.me, &state.others, &since, now);
        state.follow(plan, &self.bucket, now);
        if state.revision != revision {
            self.changed.notify_one();
        }
        self.update_watchers(state, now);
        self.published.send_replace(revision);
    }

    /// Updates the watched lists of live brokers and of shards assigned to this broker.
    fn update_watchers(&self, state: &State, now: Duration) {
        let alive = state.others.iter().filter(|(_, peer)| !peer.is_dead(now));
        let alive = alive.map(|(id, peer)| (*id, &peer.member)).chain([(self.id, &state.me)]);
        let view = |(id, member): (u32, &Member)| BrokerView {
            id,
            address: member.address.clone(),
            shards: member.owns.clone(),
            is_leaving: member.is_leaving,
            is_self: id == self.id,
        };
        let mut brokers: Vec<BrokerView> = alive.map(view).collect();
        brokers.sort_unstable_by_key(|broker| broker.id);
        let is_assigned = |wanted: &Wanted| wanted.is_announced && !wanted.is_moving;
        let assigned = state.shards.iter().filter(|(_, wanted)| is_assigned(wanted));
        let assigned: BTreeSet<ShardId> = assigned.map(|(shard, _)| *shard).collect();
        replace(&self.brokers, brokers);
        replace(&self.assigned, assigned);
    }

    /// Whether a shard handoff is in progress.
    fn is_handoff_pending(&self) -> bool {
        let state = self.state.lock();
        let now = now();
        state.others.values().any(|peer| peer.member.is_leaving && !peer.is_dead(now))
    }

    /// Waits one heartbeat interval for peers to observe this broker's state.
    async fn wait_for_others(&self) {
        if self.brokers.borrow().len() > 1 {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Applies a state change and waits until it is published.
    async fn announce(&self, change: impl FnOnce(&mut State)) {
        let revision = {
            let mut state = self.state.lock();
            change(&mut state);
            state.revision += 1;
            state.revision
        };
        self.changed.notify_one();
        // Fails only if heartbeats have stopped.
        let _ = self.published.subscribe().wait_for(|published| *published >= revision).await;
    }
}

/// Sets a value and notifies receivers only if it changed.
fn replace<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|old| {
        let is_new = *old != value;
        *old = value;
        is_new
    });
}
