//! Cluster membership: each broker overwrites its heartbeat object in the store, and polls those of
//! its peers.
//!
//! `brokers/ID-REVISION.json` holds a broker's state. Its body changes on every heartbeat, but its
//! *revision*, and so its name, changes only with the state. One list request per second therefore
//! shows who is alive, and few reads are needed.
//!
//! In each *round*, a broker writes its heartbeat, polls its peers, and decides which shards to own
//! (`assignment.rs`). A successful round also renews its *read lease*, the right to serve reads for
//! its shards. A *handoff* passes a shard to another live broker, and an *impaired* broker is one
//! that runs but cannot serve its shards.
//!
//! Some stores allow only one write of an object per second. While rounds are more frequent, they
//! write only a new revision, and otherwise just poll.
//!
//! A broker whose rounds keep failing cannot serve reads, and cannot arrange a handoff. Its writes
//! may still arrive, though, and make it look alive. It therefore stops its heartbeats until a
//! trial round succeeds, so that its peers take over as if it had crashed.
//!
//! A *symptom* is a sign of a fault, such as a slow round, and a broker becomes impaired if they
//! last. A *drained* broker is one that an operator has told to hand off its shards. A *retired*
//! broker has been gone for so long that its peers have removed its heartbeat object.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use futures_util::future::try_join_all;
use logmill_log::storage::StorageLock;
use logmill_log::{BrokerView, Cluster, Impairment};
use logmill_model::ShardId;
use object_store::path::Path;
use object_store::{ObjectMeta, ObjectStoreExt as _, PutPayload};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

use crate::Error;
use crate::assignment::{self, HEARTBEAT_INTERVAL, Member, READ_LEASE};
use crate::bucket::{Bucket, read};
use crate::health::Scope;
use crate::ownership::boot_ms;
use crate::release::Release;

mod compatibility;
mod contents;
mod interface;
mod retirement;
mod state;

use contents::KnownContents;
use state::State;

pub(crate) use state::last_published_csn;

/// The directory in the bucket that holds the heartbeat objects.
const DIRECTORY: &str = "brokers";
/// The time between rounds while a shard is changing its owner.
const FAST_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the store may be unresponsive before it is reported as unreachable.
const REACHABLE: Duration = Duration::from_secs(5);
/// The number of rounds between repeated warnings that the store is unreachable.
const WARN_EVERY: u64 = 15;
/// The timeout of one store request in a round, after which a fresh round is more useful.
const REQUEST_MAX: Duration = Duration::from_secs(2);
/// The longest acceptable duration of a round. If rounds take longer, the read lease expires before
/// the next round renews it.
const TIMELY_ROUND: Duration = READ_LEASE.checked_div(2).expect("the divisor is not zero");
/// The number of consecutive failed rounds after which a broker stops its heartbeats.
const FAILED_ROUNDS_MAX: u32 = 3;
/// How long an impaired broker sends no heartbeat after a failed round, if a healthy peer could
/// take its shards. That is long enough for the peers to consider it dead and take over, which is
/// more reliable than a handoff, whose several rounds an erratic connection may not complete for
/// minutes.
const STEP_DOWN_SILENCE: Duration = Duration::from_secs(6);

/// This broker's cluster membership.
#[derive(Debug)]
pub struct Members {
    bucket: Arc<Bucket>,
    id: u32,
    state: Mutex<State>,
    /// The live brokers, including this one.
    brokers: watch::Sender<Vec<BrokerView>>,
    /// The shards that this broker should have open.
    assigned: watch::Sender<BTreeSet<ShardId>>,
    /// The latest revision of this broker's state that peers can see.
    published: watch::Sender<u64>,
    /// Wakes the heartbeat task early, because there is new state to publish.
    changed: Notify,
    /// The latest known facts that each shard publishes to the others, such as its access tokens
    /// and end offsets.
    contents: Arc<KnownContents>,
    /// The lock on the data directory, which guarantees that no other process uses this broker's
    /// ID.
    _lock: Option<Box<dyn StorageLock>>,
}

/// A broker's heartbeat object.
#[derive(Serialize, Deserialize)]
struct Heartbeat {
    /// The number of the round, which makes each heartbeat differ from the previous one.
    beat: u64,
    /// The highest commit sequence number that the broker knows for each shard that it, or a
    /// retired broker, has owned. A new owner uses it to detect that the store has lost commits.
    newest: BTreeMap<ShardId, u64>,
    member: Member,
}

/// When this broker may write its heartbeat object again.
struct NextWrite {
    /// The revision of the last write, whether or not that has succeeded. Any other revision is
    /// another object, and may be written at once.
    revision: Option<u64>,
    at: Instant,
}

impl NextWrite {
    fn is_allowed(&self, revision: u64) -> bool {
        self.revision != Some(revision) || Instant::now() >= self.at
    }
}

/// The latest heartbeat of each peer, by broker ID.
type PolledHeartbeats = BTreeMap<u32, PolledHeartbeat>;

/// The latest heartbeat of one peer, as a poll has found it.
struct PolledHeartbeat {
    /// The object's name and metadata, which change with every heartbeat.
    object: ObjectMeta,
    /// The peer's state. `None` if its revision was already known, so that the object was not read.
    member: Option<Member>,
}

/// The result of listing the directory of heartbeat objects.
#[derive(Default)]
struct Listing {
    /// The highest revision of each broker's heartbeat object, and that object, by broker ID.
    newest: BTreeMap<u32, (u64, ObjectMeta)>,
    /// The IDs of the brokers that an operator has drained.
    drained: BTreeSet<u32>,
}

/// The time since this machine booted, which is the clock for all membership decisions.
fn now() -> Duration {
    Duration::from_millis(boot_ms())
}

/// Parses the broker ID and revision from an object name.
fn decode_name(path: &Path) -> Option<(u32, u64)> {
    let (id, revision) = path.filename()?.strip_suffix(".json")?.split_once('-')?;
    Some((id.parse().ok()?, revision.parse().ok()?))
}

/// Parses the broker ID from the name of an object that flags a broker as drained. Returns `None`
/// for other objects.
fn decode_drained(path: &Path) -> Option<u32> {
    path.filename()?.strip_suffix(".drained")?.parse().ok()
}

/// Deletes an object, if it exists.
async fn delete(bucket: &Bucket, path: &Path) -> Result<(), object_store::Error> {
    match bucket.store().delete(path).await {
        Err(object_store::Error::NotFound { .. }) => Ok(()),
        deleted => deleted,
    }
}

/// Runs a store request, and fails it if it takes longer than [`REQUEST_MAX`].
async fn with_timeout<T>(
    request: impl Future<Output = Result<T, object_store::Error>>,
) -> Result<T, object_store::Error> {
    timeout(REQUEST_MAX, request).await.unwrap_or_else(|_| {
        Err(object_store::Error::Generic { store: DIRECTORY, source: "request timed out".into() })
    })
}

impl Members {
    /// Creates the membership of the broker `id`, continuing from the last heartbeat of an earlier
    /// process with that ID. Sends no heartbeat until [`Cluster::join`] is called. `lock`
    /// guarantees exclusive use of the ID.
    ///
    /// # Errors
    /// If the store cannot be read.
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
        let last = members.objects().await.map_err(failed)?.newest.remove(&id);
        let retired = members.list_retired().await.map_err(failed)?;
        let mut state =
            State { shard_count: members.bucket.shard_count(), retired, ..State::default() };
        state.me.release = Release::own();
        if let Some((revision, object)) = last {
            state.revision = revision + 1;
            // After a crash, reclaim the previous shards unless a peer has taken them.
            if let Some(last) = members.read(&object.location).await.map_err(failed)? {
                state.me.contents = last.member.contents;
                state.me.claims = last.member.owns;
                state.newest = last.newest;
            }
        }
        *members.state.lock() = state;
        Ok(Arc::new(members))
    }

    /// The path of this broker's heartbeat object with the given revision.
    fn path(&self, revision: u64) -> Path {
        self.bucket.path(&format!("{DIRECTORY}/{}-{revision}.json", self.id))
    }

    fn drained_path(&self, id: u32) -> Path {
        self.bucket.path(&format!("{DIRECTORY}/{id}.drained"))
    }

    /// The path of the object that a broker writes in place of a heartbeat, to
    /// [test](Self::trial_round) whether the store responds again.
    fn probe_path(&self, id: u32) -> Path {
        self.bucket.path(&format!("{DIRECTORY}/{id}.probe"))
    }

    async fn list(&self, directory: &str) -> Result<Vec<ObjectMeta>, object_store::Error> {
        let dir = self.bucket.path(directory);
        self.bucket.store().list(Some(&dir)).try_collect().await
    }

    /// Lists the heartbeat objects and the drained brokers, without reading any object.
    async fn objects(&self) -> Result<Listing, object_store::Error> {
        let mut listing = Listing::default();
        for object in self.list(DIRECTORY).await? {
            listing.drained.extend(decode_drained(&object.location));
            if let Some((id, revision)) = decode_name(&object.location)
                && listing.newest.get(&id).is_none_or(|(known, _)| *known < revision)
            {
                listing.newest.insert(id, (revision, object));
            }
        }
        Ok(listing)
    }

    /// Reads and decodes a heartbeat object. Returns `None` if it no longer exists.
    async fn read(&self, path: &Path) -> Result<Option<Heartbeat>, object_store::Error> {
        let json = read(&*self.bucket.store(), path).await?;
        let beat = json.map(|json| serde_json::from_slice(&json)).transpose();
        beat.map_err(|error| object_store::Error::Generic {
            store: "brokers",
            source: error.into(),
        })
    }

    /// The heartbeat task: runs one round after another, until `members` is dropped.
    async fn run(members: Weak<Self>) {
        let mut beat = 0;
        let mut written = None;
        let mut failed_rounds = 0;
        let mut last_attempt = Instant::now();
        let mut next_write = NextWrite { revision: None, at: Instant::now() };
        if let Some(members) = members.upgrade() {
            // An earlier process may have left an object with the previous revision.
            written = members.state.lock().revision.checked_sub(1);
        }
        while let Some(members) = members.upgrade() {
            let begin = Instant::now();
            beat += 1;
            let round = async {
                if failed_rounds >= FAILED_ROUNDS_MAX {
                    members.trial_round().await?;
                }
                if failed_rounds > 0 && members.state.lock().should_step_down(members.id) {
                    members.stay_silent(last_attempt + STEP_DOWN_SILENCE).await;
                }
                let result = members.round(beat, &mut written, &mut next_write).await;
                last_attempt = Instant::now();
                result
            };
            let is_fast = match round.await {
                Ok(()) => {
                    failed_rounds = 0;
                    members.state.lock().view(members.id, now()).is_changing()
                }
                Err(error) => {
                    failed_rounds += 1;
                    members.warn_unreachable(beat, &error);
                    members.state.lock().record_failed_round(now());
                    false
                }
            };
            if failed_rounds > 0 {
                // Only a write can show that the store works again.
                sleep_until(next_write.at.max(begin + HEARTBEAT_INTERVAL)).await;
                continue;
            }
            let round_time = begin.elapsed();
            let next =
                if is_fast { next_write.at.min(begin + FAST_POLL_INTERVAL) } else { next_write.at };
            tokio::select! {
                biased;
                () = sleep_until(next) => {}
                () = members.changed.notified() => {}
            }
            // A round that only polls must not delay the next heartbeat.
            let revision = members.state.lock().revision;
            if !next_write.is_allowed(revision) && Instant::now() + round_time >= next_write.at {
                sleep_until(next_write.at).await;
            }
        }
    }

    /// Runs one heartbeat round: publishes this broker's state, polls its peers and decides which
    /// shards to own. `written` is the revision of this broker's previous heartbeat object, which
    /// is deleted once a newer revision replaces it.
    async fn round(
        &self,
        beat: u64,
        written: &mut Option<u64>,
        next_write: &mut NextWrite,
    ) -> Result<(), object_store::Error> {
        let begin = now();
        let (member, revision) = {
            let state = self.state.lock();
            (state.me.clone(), state.revision)
        };
        let writing = async {
            if !next_write.is_allowed(revision) {
                return Ok(());
            }
            *next_write =
                NextWrite { revision: Some(revision), at: Instant::now() + HEARTBEAT_INTERVAL };
            with_timeout(self.write(beat, &member, revision)).await
        };
        let ((), (found, drained)) = tokio::try_join!(writing, self.poll_peers())?;

        if let Some(old) = written.replace(revision)
            && old != revision
        {
            self.delete_in_background(self.path(old));
        }
        self.state.lock().drained = drained;
        self.decide(begin, &member, revision, found);
        Ok(())
    }

    /// Waits until `end` without sending a heartbeat. Keeps recording symptoms, so that the broker
    /// remains impaired meanwhile.
    async fn stay_silent(&self, end: Instant) {
        while Instant::now() < end {
            self.state.lock().health.record(Scope::Broker, Impairment::Store, now());
            sleep_until(end.min(Instant::now() + HEARTBEAT_INTERVAL)).await;
        }
    }

    /// Tests whether the store responds in time again: makes the requests of a round, but writes an
    /// object that peers ignore.
    async fn trial_round(&self) -> Result<(), object_store::Error> {
        let store = self.bucket.store();
        let path = self.probe_path(self.id);
        let writing = with_timeout(store.put(&path, PutPayload::from_static(b"")));
        tokio::try_join!(writing, self.poll_peers())?;
        self.delete_in_background(path);
        Ok(())
    }

    /// Deletes an object that peers no longer use, in a background task. A failure is only logged.
    fn delete_in_background(&self, path: Path) {
        let bucket = Arc::clone(&self.bucket);
        logmill_task::spawn_expendable("removal of a heartbeat object", async move {
            if let Err(error) = with_timeout(delete(&bucket, &path)).await {
                tracing::warn!(%error, "failed to delete an old heartbeat object");
            }
        });
    }

    /// Logs a rate-limited warning that the store is unreachable.
    fn warn_unreachable(&self, beat: u64, why: &dyn std::fmt::Display) {
        if self.is_reachable() || beat.is_multiple_of(WARN_EVERY) {
            let store = self.bucket.url();
            tracing::warn!(store, %why, "the store is not responding; records wait until it recovers");
        }
    }

    /// Writes this broker's heartbeat object for round number `beat`, with the state `member` under
    /// its `revision`.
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

    /// Returns the latest heartbeats of the peers, and the IDs of the drained brokers. Retries for
    /// up to [`REQUEST_MAX`] if objects are replaced while it reads them.
    async fn poll_peers(&self) -> Result<(PolledHeartbeats, BTreeSet<u32>), object_store::Error> {
        let deadline = Instant::now() + REQUEST_MAX;
        while Instant::now() < deadline {
            // Retry, since omitting a broker would cause its shards to be taken over.
            if let Some(found) = self.try_poll_peers().await? {
                return Ok(found);
            }
        }
        let source = "heartbeats are replaced faster than they can be read".into();
        Err(object_store::Error::Generic { store: DIRECTORY, source })
    }

    /// Lists the peers' heartbeats, and reads those with a new revision. Returns `None` if an
    /// object was replaced between listing and reading it.
    async fn try_poll_peers(
        &self,
    ) -> Result<Option<(PolledHeartbeats, BTreeSet<u32>)>, object_store::Error> {
        let Listing { mut newest, drained } = with_timeout(self.objects()).await?;
        newest.remove(&self.id);
        let mut found = PolledHeartbeats::new();
        let mut reads = Vec::new();
        for (id, (_, object)) in newest {
            let is_known = self
                .state
                .lock()
                .objects
                .get(&id)
                .is_some_and(|seen| seen.location == object.location);
            if is_known {
                found.insert(id, PolledHeartbeat { object, member: None });
            } else {
                reads.push(async move {
                    let beat = self.read(&object.location).await;
                    beat.map(|beat| (id, object, beat))
                });
            }
        }
        for (id, object, beat) in with_timeout(try_join_all(reads)).await? {
            let Some(beat) = beat else { return Ok(None) };
            found.insert(id, PolledHeartbeat { object, member: Some(beat.member) });
        }
        Ok(Some((found, drained)))
    }

    /// Acts on a successful round: records the peers' heartbeats, renews the read leases, and
    /// decides which shards this broker takes, claims and hands off. The round started at `begin`,
    /// and wrote the state `published` under `revision`.
    fn decide(&self, begin: Duration, published: &Member, revision: u64, found: PolledHeartbeats) {
        let state = &mut *self.state.lock();
        let now = now();
        state.last_heartbeat = begin;
        if now > begin + TIMELY_ROUND {
            state.health.record(Scope::Broker, Impairment::Store, now);
        }

        let has_changes = found.values().any(|heartbeat| heartbeat.member.is_some());
        state.record_heartbeats(found, now);
        if has_changes {
            self.contents.changed.notify_one();
        }

        state.confirm(self.id, begin, published, now);
        state.measure(now);
        state.assess_health(self.id, &self.bucket.stalls().take_stalled(), now);

        let view = state.view(self.id, now);
        let plan = assignment::plan(view, &state.movable(now), state.move_wanted_since);
        state.apply_plan(plan, &self.bucket, now);
        if state.revision != revision || state.is_announcing() {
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
            is_drained: state.drained.contains(&id),
            is_suspect: state.others.get(&id).is_some_and(|peer| peer.is_suspect(now)),
            is_self: id == self.id,
        };
        let mut brokers: Vec<BrokerView> = alive.map(view).collect();
        brokers.sort_unstable_by_key(|broker| broker.id);

        let assigned: BTreeSet<ShardId> = state
            .shards
            .iter()
            .filter(|(_, local)| local.is_announced && !local.is_moving)
            .map(|(shard, _)| *shard)
            .collect();

        replace(&self.brokers, brokers);
        replace(&self.assigned, assigned);
    }

    /// Stops serving all shards. This is for a broker that is cut off from the store: it cannot see
    /// that peers have taken its shards, and would keep its clients waiting.
    fn abandon_shards(&self) {
        for local in self.state.lock().shards.values_mut().filter(|local| local.is_announced) {
            local.ownership.lose();
            local.is_moving = true;
        }
        replace(&self.assigned, BTreeSet::new());
    }

    /// Waits until a shard that this broker has closed for a handoff has its next owner, and a
    /// heartbeat has published the end of the handoff.
    async fn finish_handoff(&self, shard: ShardId) {
        let mut rounds = self.published.subscribe();
        let revision = loop {
            {
                let state = self.state.lock();
                if !state.me.handoffs.contains_key(&shard) {
                    break state.revision;
                }
            }
            // This can't fail, since `self` has the sender.
            let _ = rounds.changed().await;
        };
        let _ = rounds.wait_for(|published| *published >= revision).await;
    }

    /// Waits one heartbeat interval, so that peers observe this broker's latest state. Returns at
    /// once if there are no peers.
    async fn wait_for_others(&self) {
        if self.brokers.borrow().len() > 1 {
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
    }

    /// Applies `change` to this broker's state, and waits until a heartbeat has published it.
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

#[cfg(test)]
mod simulation;
