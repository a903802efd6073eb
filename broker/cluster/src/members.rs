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
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until, timeout};

use crate::Error;
use crate::assignment::{self, BEAT, Member};
use crate::bucket::{Bucket, read};
use crate::ownership::boot_ms;

mod contents;
mod shown;
mod state;

use contents::Known;
use state::{State, Wanted};

pub(crate) use state::newest_told;

const DIRECTORY: &str = "brokers";
/// How often to look while shards are on their way to another broker.
const HURRY: Duration = Duration::from_millis(100);
/// How long the store may be silent before clients should know.
const REACHABLE: Duration = Duration::from_secs(5);
/// After how many signs of life to repeat a complaint.
const COMPLAIN_AFTER: u64 = 15;
/// How long a request may take: a later one is worth more.
const REQUEST_MAX: Duration = Duration::from_secs(2);

/// This broker's cluster membership.
#[derive(Debug)]
pub struct Members {
    bucket: Arc<Bucket>,
    id: u32,
    state: Mutex<State>,
    brokers: watch::Sender<Vec<BrokerView>>,
    assigned: watch::Sender<BTreeSet<ShardId>>,
    /// The newest revision that the others can know.
    told: watch::Sender<u64>,
    /// The others must know something new.
    news: Notify,
    contents: Arc<Known>,
    /// Guarantees exclusive use of this broker's ID.
    _lock: Option<Box<dyn StorageLock>>,
}

/// A broker's heartbeat object.
#[derive(Serialize, Deserialize)]
struct Beat {
    /// Differs each time.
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
            told: watch::Sender::default(),
            news: Notify::new(),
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
        *members.lock() = state;
        Ok(Arc::new(members))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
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

    async fn read(&self, path: &Path) -> Result<Option<Beat>, object_store::Error> {
        let json = read(&*self.bucket.store(), path).await?;
        let beat = json.map(|json| serde_json::from_slice(&json)).transpose();
        beat.map_err(|error| object_store::Error::Generic {
            store: "brokers",
            source: error.into(),
        })
    }

    /// Sends heartbeats until `members` is dropped.
    async fn run(members: Weak<Self>) {
        let (mut beat, mut written) = (0, None);
        if let Some(members) = members.upgrade() {
            // The object of an earlier process.
            written = members.lock().revision.checked_sub(1);
        }
        while let Some(members) = members.upgrade() {
            let begin = Instant::now();
            beat += 1;
            members.round(beat, &mut written).await;
            let next = begin + if members.is_hurried() { HURRY } else { BEAT };
            tokio::select! {
                () = sleep_until(next) => {}
                () = members.news.notified() => {}
            }
        }
    }

    /// Runs one heartbeat round: publishes this broker's state, polls peers and updates the plan.
    async fn round(&self, beat: u64, written: &mut Option<u64>) {
        let begin = now();
        let (member, revision) = {
            let state = self.lock();
            (state.me.clone(), state.revision)
        };
        let round = async { tokio::try_join!(self.write(beat, &member, revision), self.look()) };
        match timeout(REQUEST_MAX, round).await {
            Ok(Ok(((), found))) => {
                if let Some(old) = written.replace(revision).filter(|old| *old != revision) {
                    // If this fails, the others still use the newer one.
                    let deleted = timeout(BEAT, self.bucket.store().delete(&self.path(old))).await;
                    if !matches!(deleted, Ok(Ok(()) | Err(object_store::Error::NotFound { .. }))) {
                        tracing::warn!(?deleted, "can't delete an old heartbeat object");
                    }
                }
                self.decide(begin, &member, revision, found);
            }
            Ok(Err(error)) => self.complain(beat, &error),
            Err(_) => self.complain(beat, &"it takes too long"),
        }
    }

    /// Says that the store doesn't work, but not each second.
    fn complain(&self, beat: u64, why: &dyn std::fmt::Display) {
        if self.is_reachable() || beat.is_multiple_of(COMPLAIN_AFTER) {
            let store = self.bucket.url();
            tracing::warn!(store, %why, "the store does not answer; records wait until it does");
        }
    }

    async fn write(
        &self,
        beat: u64,
        member: &Member,
        revision: u64,
    ) -> Result<(), object_store::Error> {
        let newest = self.lock().newest();
        let beat = Beat { beat, newest, member: member.clone() };
        let json = serde_json::to_vec(&beat).expect("it has only plain fields");
        self.bucket.store().put(&self.path(revision), PutPayload::from(json)).await.map(drop)
    }

    async fn look(&self) -> Result<Found, object_store::Error> {
        loop {
            // To leave out a broker would be to take its shards.
            if let Some(found) = self.look_once().await? {
                return Ok(found);
            }
        }
    }

    /// None if an object was replaced between the list and its read.
    async fn look_once(&self) -> Result<Option<Found>, object_store::Error> {
        let mut objects = self.objects().await?;
        objects.remove(&self.id);
        let known = self.lock().objects.clone();
        let mut found = BTreeMap::new();
        for (id, (_, object)) in objects {
            let is_known = known.get(&id).is_some_and(|it| it.location == object.location);
            let beat = if is_known { None } else { self.read(&object.location).await? };
            if !is_known && beat.is_none() {
                return Ok(None);
            }
            found.insert(id, (object, beat.map(|beat| beat.member)));
        }
        Ok(Some(found))
    }

    /// Decides after a round that began at `begin` and has told the others this revision.
    fn decide(&self, begin: Duration, told: &Member, revision: u64, found: Found) {
        let (state, now) = (&mut *self.lock(), now());
        state.heard = begin;
        let has_news = found.values().any(|(_, member)| member.is_some());
        state.see(found, now);
        if has_news {
            self.contents.news.notify_one();
        }
        state.confirm(begin, told, now);
        let since = state.shards.iter().filter_map(|(shard, it)| Some((*shard, it.since?)));
        let since = since.collect();
        let plan = assignment::plan((self.id, &state.me), &state.others, &since, now);
        state.follow(plan, &self.bucket, now);
        if state.revision != revision {
            self.news.notify_one();
        }
        self.show(state, now);
        self.told.send_replace(revision);
    }

    /// Shows the brokers that are alive, and the shards that this one shall open.
    fn show(&self, state: &State, now: Duration) {
        let alive = state.others.iter().filter(|(_, it)| !it.is_dead(now));
        let alive = alive.map(|(id, it)| (*id, &it.member)).chain([(self.id, &state.me)]);
        let view = |(id, it): (u32, &Member)| BrokerView {
            id,
            address: it.address.clone(),
            shards: it.owns.clone(),
            is_leaving: it.is_leaving,
            is_self: id == self.id,
        };
        let mut brokers: Vec<BrokerView> = alive.map(view).collect();
        brokers.sort_unstable_by_key(|it| it.id);
        let is_assigned = |it: &Wanted| it.is_announced && !it.is_moving;
        let assigned = state.shards.iter().filter(|(_, it)| is_assigned(it));
        let assigned: BTreeSet<ShardId> = assigned.map(|(shard, _)| *shard).collect();
        replace(&self.brokers, brokers);
        replace(&self.assigned, assigned);
    }

    /// Whether shards are on their way to other brokers.
    fn is_hurried(&self) -> bool {
        let (state, now) = (self.lock(), now());
        state.others.values().any(|it| it.member.is_leaving && !it.is_dead(now))
    }

    /// Waits one heartbeat interval for peers to observe this broker's state.
    async fn wait_for_others(&self) {
        if self.brokers.borrow().len() > 1 {
            tokio::time::sleep(BEAT).await;
        }
    }

    /// Changes what the others must know, and waits until they can.
    async fn tell(&self, change: impl FnOnce(&mut State)) {
        let revision = {
            let mut state = self.lock();
            change(&mut state);
            state.revision += 1;
            state.revision
        };
        self.news.notify_one();
        // An error: nobody gives signs of life any more.
        let _ = self.told.subscribe().wait_for(|told| *told >= revision).await;
    }
}

/// Sets a value, and wakes up those who follow it only if it is another one.
fn replace<T: PartialEq>(place: &watch::Sender<T>, value: T) {
    place.send_if_modified(|old| {
        let is_new = *old != value;
        *old = value;
        is_new
    });
}
