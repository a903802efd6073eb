//! Simulates partial failures of brokers, in virtual time.
//!
//! Each broker runs the real membership protocol over its own faulty connection to one store. In
//! place of a log, a shard repeatedly writes and reads an object. A seed chooses the number of
//! brokers and shards, the latencies, and the moment of the fault. `LOGMILL_SEED` runs one seed.

mod connection;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use logmill_log::{BrokerAddress, Cluster as _, EssentialTasks, Observation};
use logmill_model::internal::{ShardContents, TokenRecord};
use logmill_model::{Epoch, Rights, ShardId, Timestamp};
use logmill_task::TaskSet;
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{ObjectStoreExt as _, PutPayload};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::{Members, now};
use crate::Bucket;
use connection::{Connection, Effect, Requests};

/// The promised 30 seconds, less the time to open a real log.
const FAILOVER_MAX: Duration = Duration::from_secs(27);
/// The interval at which the leases are checked.
const STEP: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Store(Requests, Effect),
    DataDirectory,
    /// Peers cannot connect to the broker.
    BlockedPort,
    /// The broker's open shards fail, and it cannot open any.
    CannotOpen,
}

const FAULTS: [Fault; 14] = [
    Fault::Store(Requests::All, Effect::DelayMs(1500)),
    Fault::Store(Requests::All, Effect::DelayMs(2500)),
    Fault::Store(Requests::All, Effect::JitterMs(3000)),
    Fault::Store(Requests::All, Effect::LostResponse),
    Fault::Store(Requests::All, Effect::Error),
    Fault::Store(Requests::Writes, Effect::DelayMs(2500)),
    Fault::Store(Requests::Lists, Effect::Error),
    Fault::Store(Requests::ShardWrites, Effect::DelayMs(2500)),
    Fault::Store(Requests::ShardWrites, Effect::Error),
    Fault::Store(Requests::ShardReads, Effect::DelayMs(20_000)),
    Fault::Store(Requests::ShardReads, Effect::Error),
    Fault::DataDirectory,
    Fault::BlockedPort,
    Fault::CannotOpen,
];

/// The brokers that have opened each shard, in order. The last one has fenced the others.
type Openings = Arc<Mutex<BTreeMap<ShardId, Vec<u32>>>>;

#[derive(Clone)]
struct Broker {
    members: Arc<Members>,
    connection: Arc<Connection>,
    fault: Arc<Mutex<Option<Fault>>>,
    openings: Openings,
}

impl Broker {
    fn has(&self, fault: Fault) -> bool {
        *self.fault.lock() == Some(fault)
    }

    fn is_ready(&self) -> bool {
        self.members.is_reachable() && self.members.impairment().is_none()
    }

    fn has_log(&self, shard: ShardId) -> bool {
        self.openings.lock().get(&shard).and_then(|ids| ids.last()) == Some(&self.members.id)
    }

    fn serves_reads(&self, shard: ShardId) -> bool {
        let state = self.members.state.lock();
        state.shards.get(&shard).is_some_and(|wanted| {
            let is_settled = wanted.settled_at().is_some_and(|at| at <= now());
            wanted.is_announced && is_settled && wanted.ownership.is_confirmed()
        })
    }

    /// Opens and releases a shard as the server does.
    async fn manage(self, shard: ShardId) {
        let mut assigned = self.members.assigned();
        while assigned.wait_for(|shards| shards.contains(&shard)).await.is_ok() {
            if self.has(Fault::CannotOpen) {
                self.members.observe(Observation::OpenFailed(shard));
                sleep(Duration::from_secs(3)).await;
            } else {
                self.openings.lock().entry(shard).or_default().push(self.members.id);
                let revoked = async {
                    drop(assigned.wait_for(|shards| !shards.contains(&shard)).await);
                    // Closing the log takes time.
                    sleep(Duration::from_secs(1)).await;
                };
                tokio::select! {
                    biased;
                    () = self.use_log(shard) => {}
                    () = revoked => {}
                }
            }
            self.members.release(shard).await;
        }
    }

    /// Writes and reads until the log fails or is fenced.
    async fn use_log(&self, shard: ShardId) {
        let store = self.members.bucket.store();
        let path = Path::from(format!("shards/{}/log/wal/1", shard.0));
        while !self.has(Fault::CannotOpen) {
            if store.put(&path, PutPayload::from_static(b"entry")).await.is_ok() {
                if !self.has_log(shard) {
                    return;
                }
                self.members.state.lock().shards[&shard].ownership.verified();
            }
            if let Ok(found) = store.get(&path).await {
                found.bytes().await.unwrap();
            }
            sleep(Duration::from_millis(500)).await;
        }
    }

    /// Reports what the server's probes of the disk and of the peers would find.
    fn probe(&self, all: &[Self]) {
        if self.has(Fault::DataDirectory) {
            self.members.observe(Observation::DataDirectoryFailed);
        }
        let id = self.members.id;
        let peers = all.iter().filter(|peer| peer.members.id != id);
        let (blocked, open): (Vec<_>, Vec<_>) =
            peers.partition(|peer| peer.has(Fault::BlockedPort));
        let unreachable = match (&blocked[..], &open[..]) {
            ([peer], [_, ..]) => Some(peer.members.id),
            _ => None,
        };
        self.members.observe(Observation::UnreachablePeer(unreachable));
        for peer in open {
            let knows_me = peer.members.brokers.borrow().iter().any(|broker| broker.id == id);
            if peer.members.is_reachable() && !knows_me {
                self.members.observe(Observation::DeclaredDead);
            }
        }
    }
}

struct Simulation {
    /// The seed and the fault, for failure messages.
    name: String,
    brokers: Vec<Broker>,
    shards: Vec<ShardId>,
    openings: Openings,
    _tasks: TaskSet<()>,
}

impl Simulation {
    /// Starts a cluster without faults, and lets it balance its shards.
    async fn start(seed: u64, fault: Fault) -> Self {
        // It takes two peers to tell on which side a link is broken.
        let broker_count =
            if seed.is_multiple_of(2) || fault == Fault::BlockedPort { 3 } else { 2 };
        let shard_count = if seed % 4 < 2 { 1 } else { 3 };
        let shards: Vec<_> = (0..shard_count).map(ShardId).collect();
        let objects = Arc::new(InMemory::new());
        let openings = Openings::default();
        let mut tasks = TaskSet::new("shard manager");
        let mut brokers = Vec::new();
        for id in 0..broker_count {
            let fault = Arc::default();
            let store = Arc::new(Connection::new(&objects, &fault, seed * 8 + u64::from(id)));
            let connection = Arc::clone(&store);
            let bucket =
                Bucket::open_in(store, Path::default(), "memory:", false, Some(shard_count));
            let members = Members::new(Arc::new(bucket.await.unwrap()), id, None).await.unwrap();
            Arc::clone(&members).join(BrokerAddress::default(), &EssentialTasks::default()).await;
            let broker = Broker { members, connection, fault, openings: Arc::clone(&openings) };
            for shard in &shards {
                tasks.spawn(broker.clone().manage(*shard));
            }
            brokers.push(broker);
        }
        let name = format!("seed {seed}, {fault:?}");
        let simulation = Self { name, brokers, shards, openings, _tasks: tasks };
        simulation.run_for(Duration::from_millis(40_000 + seed * 337 % 1000)).await;
        simulation
    }

    /// Lets time pass until `is_done`, and returns false if that takes longer than `limit`.
    /// Meanwhile, no two brokers may serve the reads of one shard, and none may write an object twice
    /// within a second.
    async fn run_until(&self, limit: Duration, mut is_done: impl FnMut() -> bool) -> bool {
        let deadline = Instant::now() + limit;
        while Instant::now() < deadline {
            sleep(STEP).await;
            for broker in &self.brokers {
                broker.probe(&self.brokers);
                let is_too_fast = broker.connection.has_exceeded_rate.load(Ordering::Relaxed);
                assert!(!is_too_fast, "{}: an object was written twice in a second", self.name);
            }
            for shard in &self.shards {
                let readers = self.brokers.iter().filter(|broker| broker.serves_reads(*shard));
                assert!(readers.count() <= 1, "{}: shard {shard} has two leases", self.name);
            }
            if is_done() {
                return true;
            }
        }
        false
    }

    async fn run_for(&self, duration: Duration) {
        self.run_until(duration, || false).await;
    }

    /// Whether a broker without a fault serves each shard, and no other still keeps its clients.
    fn is_available(&self) -> bool {
        self.shards.iter().all(|shard| {
            let mut owners = self
                .brokers
                .iter()
                .filter(|broker| broker.members.assigned.borrow().contains(shard));
            let (Some(owner), None) = (owners.next(), owners.next()) else { return false };
            owner.fault.lock().is_none() && owner.has_log(*shard) && owner.serves_reads(*shard)
        })
    }

    fn set_all(&self, fault: Option<Fault>) {
        for broker in &self.brokers {
            *broker.fault.lock() = fault;
        }
    }

    /// Forgets all openings but the last of each shard.
    fn forget_moves(&self) {
        for ids in self.openings.lock().values_mut() {
            ids.drain(..ids.len() - 1);
        }
    }
}

fn seeds() -> std::ops::RangeInclusive<u64> {
    if let Ok(seed) = std::env::var("LOGMILL_SEED") {
        let seed = seed.parse::<u64>().unwrap() % (1 << 32);
        return seed..=seed;
    }
    if std::env::var_os("LOGMILL_SOAK").is_some() { 0..=99 } else { 1..=2 }
}

#[tokio::test(start_paused = true)]
async fn a_healthy_broker_takes_over_whatever_impairs_the_owner() {
    for seed in seeds() {
        for fault in FAULTS {
            let cluster = Simulation::start(seed, fault).await;
            let name = &cluster.name;
            // The second fault hits the new owner, after the first one has recovered.
            for turn in 0..2 {
                let owner =
                    cluster.brokers.iter().find(|broker| broker.has_log(ShardId(0))).unwrap();
                *owner.fault.lock() = Some(fault);
                // A broker learns that it cannot open a shard only if it is asked to.
                let mut was_unready = fault == Fault::CannotOpen;
                let is_over = || {
                    was_unready |= !owner.is_ready();
                    was_unready && cluster.is_available()
                };
                assert!(cluster.run_until(FAILOVER_MAX, is_over).await, "{name}, turn {turn}");

                cluster.set_all(None);
                cluster.run_for(Duration::from_secs(60)).await;
                assert!(cluster.brokers.iter().all(Broker::is_ready), "{name}, turn {turn}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_shard_moves_back_while_all_brokers_have_the_same_fault() {
    for seed in seeds() {
        for fault in FAULTS {
            let cluster = Simulation::start(seed, fault).await;
            let name = &cluster.name;
            cluster.forget_moves();
            cluster.set_all(Some(fault));
            cluster.run_for(Duration::from_secs(180)).await;
            for ids in cluster.openings.lock().values_mut() {
                // An owner that reopens its own shard has not moved it.
                ids.dedup();
                let has_returned = (1..ids.len()).any(|index| ids[..index].contains(&ids[index]));
                assert!(!has_returned, "{name}: a shard was opened by {ids:?}");
            }

            cluster.set_all(None);
            assert!(cluster.run_until(FAILOVER_MAX, || cluster.is_available()).await, "{name}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_of_the_store_moves_no_shard() {
    for seed in seeds() {
        let outage = Fault::Store(Requests::All, Effect::Error);
        let cluster = Simulation::start(seed, outage).await;
        let before = cluster.openings.lock().clone();
        cluster.set_all(Some(outage));
        cluster.run_for(Duration::from_secs(45)).await;
        for broker in cluster.brokers.iter().rev() {
            *broker.fault.lock() = None;
            cluster.run_for(Duration::from_secs(2)).await;
        }
        cluster.run_for(Duration::from_secs(60)).await;
        assert_eq!(*cluster.openings.lock(), before, "{}", cluster.name);
    }
}

#[tokio::test(start_paused = true)]
async fn a_broker_that_keeps_failing_is_tried_less_and_less_often() {
    let fault = Fault::Store(Requests::ShardWrites, Effect::Error);
    let cluster = Simulation::start(2, fault).await;
    cluster.forget_moves();
    *cluster.brokers[0].fault.lock() = Some(fault);
    cluster.run_for(Duration::from_secs(900)).await;
    let tries = cluster.openings.lock().values().flatten().filter(|id| **id == 0).count();
    assert!(tries <= 5, "{tries}");
}

#[tokio::test(start_paused = true)]
async fn the_last_of_many_quick_changes_of_contents_reaches_the_peers() {
    let cluster = Simulation::start(1, Fault::DataDirectory).await;
    let [writer, reader] = [0, 1].map(|index| &cluster.brokers[index].members);
    for _ in 0..25 {
        writer.publish(ShardId(0), Epoch(1), ShardContents::default());
        cluster.run_for(STEP).await;
    }
    let version = |members: &Members| members.state.lock().versions.get(&ShardId(0)).copied();
    assert!(cluster.run_until(Duration::from_secs(3), || version(reader) == version(writer)).await);
}

#[tokio::test(start_paused = true)]
async fn a_revocation_does_not_wait_for_the_next_write_of_the_contents() {
    let cluster = Simulation::start(1, Fault::DataDirectory).await;
    let members = &cluster.brokers[0].members;
    let token = TokenRecord {
        hash: Some([1; 32]),
        rights: Rights::all(),
        created_ts: Timestamp(1),
        expires_ts: None,
        access_key: None,
        owner: None,
        scram: None,
    };
    for tokens in [[("app".parse().unwrap(), token)].into(), BTreeMap::new()] {
        members.publish(ShardId(0), Epoch(1), ShardContents { tokens, ..ShardContents::default() });
        sleep(STEP).await;
        assert!(members.state.lock().unpublished.is_empty());
    }
}
