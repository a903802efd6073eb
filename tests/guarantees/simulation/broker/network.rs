//! What connects the shards: their published contents, and links that fail by seed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use logmill_engine::{Engine, PeerRequest, PeerResponse, ShardLinks};
use logmill_log::{
    BrokerAddress, BrokerView, Cluster, ClusterHealth, Contents, EssentialTasks, Impairment,
    LogStore, Observation, TaskFuture,
};
use logmill_model::internal::ShardContents;
use logmill_model::{ClusterId, Epoch, Offset, ShardId};
use logmill_service::{ErrorCode, Fault};
use logmill_tests::{Rng, pause};
use tokio::sync::watch;

/// How long a request or a response may be under way.
const LATENCY_MAX: Duration = Duration::from_millis(300);
/// How long a request may arrive after its sender has moved on. Longer than most restarts.
const STRAY_MAX: Duration = Duration::from_secs(4);

/// The part of a cluster that an engine uses.
#[derive(Debug, Default)]
struct Directory {
    shard_count: u16,
    contents: watch::Sender<Arc<Contents>>,
    epochs: Mutex<BTreeMap<ShardId, u64>>,
}

impl Cluster for Directory {
    fn id(&self) -> ClusterId {
        ClusterId([1; 16])
    }

    fn shard_count(&self) -> u16 {
        self.shard_count
    }

    fn join(self: Arc<Self>, _: BrokerAddress, _: &EssentialTasks) -> TaskFuture<'static, ()> {
        Box::pin(async {})
    }

    fn set_fingerprint(&self, _: String) {}

    fn brokers(&self) -> watch::Receiver<Vec<BrokerView>> {
        watch::channel(Vec::new()).1
    }

    fn health(&self) -> ClusterHealth {
        ClusterHealth::default()
    }

    fn set_drained(&self, _: u32, _: bool) -> TaskFuture<'_, bool> {
        Box::pin(async { false })
    }

    fn accepts(&self, _: &[u8; 32]) -> bool {
        false
    }

    fn assigned(&self) -> watch::Receiver<BTreeSet<ShardId>> {
        watch::channel(BTreeSet::new()).1
    }

    fn store(&self, _: ShardId) -> Arc<dyn LogStore> {
        unreachable!("the simulation opens the shards")
    }

    fn settled(&self, _: ShardId) -> TaskFuture<'_, ()> {
        Box::pin(async {})
    }

    fn publish(&self, shard: ShardId, epoch: Epoch, contents: ShardContents) {
        let mut epochs = self.epochs.lock().unwrap();
        let newest = epochs.entry(shard).or_default();
        if epoch.0 >= *newest {
            *newest = epoch.0;
            self.contents.send_modify(|all| drop(Arc::make_mut(all).insert(shard, contents)));
        }
    }

    fn contents(&self) -> watch::Receiver<Arc<Contents>> {
        self.contents.subscribe()
    }

    fn observe(&self, _: Observation) {}

    fn impairment(&self) -> Option<Impairment> {
        None
    }

    fn is_reachable(&self) -> bool {
        true
    }

    fn release(&self, _: ShardId) -> TaskFuture<'_, ()> {
        Box::pin(async {})
    }

    fn leave(&self) -> TaskFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// What happens to a request.
enum Fate {
    Answered,
    Dropped,
    ResponseDropped,
    /// The request and the response each take this long.
    Slow(Duration),
    /// It is answered, and arrives again after this time.
    Duplicated(Duration),
    /// It fails for its sender, but arrives after this time.
    Late(Duration),
}

#[derive(Default)]
struct Faults {
    /// None while requests do not fail at random.
    rng: Option<Rng>,
    /// Whether only the requests with forwarded records fail at random.
    only_forwards: bool,
    /// Senders and receivers between which no request passes.
    broken: BTreeSet<(ShardId, ShardId)>,
    /// The requests that are still to arrive, although nobody waits for them.
    strays: usize,
}

pub(crate) struct Network {
    directory: Arc<Directory>,
    /// The revision of the definitions that the owner of each shard has last reported as applied.
    applied: Mutex<BTreeMap<ShardId, Option<Offset>>>,
    owners: Vec<watch::Sender<Option<Engine>>>,
    faults: Mutex<Faults>,
}

fn unavailable(why: &str) -> Fault {
    Fault::new(ErrorCode::Unavailable, format!("the simulated link has failed: {why}"))
}

impl Network {
    pub(crate) fn new(shard_count: u16) -> Self {
        let directory = Arc::new(Directory { shard_count, ..Directory::default() });
        let owners = (0..shard_count).map(|_| watch::Sender::new(None)).collect();
        Self { directory, applied: Mutex::default(), owners, faults: Mutex::default() }
    }

    pub(super) fn cluster(&self) -> Arc<dyn Cluster> {
        Arc::clone(&self.directory) as _
    }

    /// A shard that has yet to apply the definitions that the controller shard has published.
    pub(super) fn outdated_shard(&self) -> Option<ShardId> {
        let published =
            self.directory.contents.borrow().get(&ShardId::CONTROLLER).map(|first| first.revision);
        let applied = self.applied.lock().unwrap();
        let mut others = (1..self.directory.shard_count).map(ShardId);
        others.find(|shard| applied.get(shard).copied().flatten() < published)
    }

    /// Changes the engine that receives the requests to a shard. The former one can still send.
    pub(super) fn set_owner(self: &Arc<Self>, shard: ShardId, engine: Option<Engine>) {
        self.applied.lock().unwrap().remove(&shard);
        if let Some(engine) = &engine {
            engine.shards().connect(Arc::new(Links { network: Arc::clone(self), from: shard }));
        }
        self.owners[usize::from(shard.0)].send_replace(engine);
    }

    /// Lets requests fail at random, or with `None` ends that.
    pub(crate) fn set_faults(&self, rng: Option<Rng>) {
        self.faults.lock().unwrap().rng = rng;
    }

    /// Lets only the requests with forwarded records fail at random, so that no client sees an error.
    pub(crate) fn disturb_forwarding(&self, rng: Rng) {
        *self.faults.lock().unwrap() =
            Faults { rng: Some(rng), only_forwards: true, ..Faults::default() };
    }

    pub(crate) fn break_link(&self, from: ShardId, to: ShardId) {
        self.faults.lock().unwrap().broken.insert((from, to));
    }

    pub(crate) fn repair_links(&self) {
        self.faults.lock().unwrap().broken.clear();
    }

    pub(crate) fn strays(&self) -> usize {
        self.faults.lock().unwrap().strays
    }

    fn fate(&self, from: ShardId, to: ShardId, request: &PeerRequest) -> Fate {
        let mut faults = self.faults.lock().unwrap();
        if faults.broken.contains(&(from, to)) {
            return Fate::Dropped;
        }
        if faults.only_forwards && !matches!(request, PeerRequest::Forward(_)) {
            return Fate::Answered;
        }
        let Some(rng) = &mut faults.rng else { return Fate::Answered };
        match rng.between(0, 11) {
            0 => Fate::Dropped,
            1 => Fate::ResponseDropped,
            2 => Fate::Slow(rng.time_up_to(LATENCY_MAX)),
            3 => Fate::Duplicated(Duration::ZERO),
            4 => Fate::Duplicated(rng.time_up_to(STRAY_MAX)),
            5 => Fate::Late(rng.time_up_to(STRAY_MAX)),
            _ => Fate::Answered,
        }
    }

    async fn deliver(&self, to: ShardId, request: PeerRequest) -> Result<PeerResponse, Fault> {
        let mut owner = self.owners[usize::from(to.0)].subscribe();
        let engine = owner.borrow_and_update().clone();
        let engine = engine.ok_or_else(|| unavailable("the shard has no owner"))?;
        tokio::select! {
            biased;
            _ = owner.changed() => Err(unavailable("the shard has lost its owner")),
            response = Box::pin(engine.shards().serve(request)) => response.map_err(Fault::from),
        }
    }

    /// Delivers a request later, even if its sender has been killed by then.
    fn stray(self: &Arc<Self>, to: ShardId, request: PeerRequest, after: Duration) {
        self.faults.lock().unwrap().strays += 1;
        let network = Arc::clone(self);
        tokio::spawn(async move {
            pause(after).await;
            let _ = network.deliver(to, request).await;
            network.faults.lock().unwrap().strays -= 1;
        });
    }
}

struct Links {
    network: Arc<Network>,
    from: ShardId,
}

impl ShardLinks for Links {
    fn call(
        &self,
        to: ShardId,
        request: PeerRequest,
    ) -> TaskFuture<'_, Result<PeerResponse, Fault>> {
        let network = &self.network;
        if let PeerRequest::Definitions(_, Some(progress)) = &request {
            network.applied.lock().unwrap().insert(progress.shard, progress.applied);
        }
        Box::pin(async move {
            match network.fate(self.from, to, &request) {
                Fate::Answered => network.deliver(to, request).await,
                Fate::Dropped => Err(unavailable("the request was dropped")),
                Fate::ResponseDropped => {
                    network.deliver(to, request).await?;
                    Err(unavailable("the response was dropped"))
                }
                Fate::Slow(latency) => {
                    pause(latency).await;
                    let response = network.deliver(to, request).await;
                    pause(latency).await;
                    response
                }
                Fate::Duplicated(after) => {
                    network.stray(to, request.clone(), after);
                    network.deliver(to, request).await
                }
                Fate::Late(after) => {
                    network.stray(to, request, after);
                    Err(unavailable("the request is late"))
                }
            }
        })
    }
}
