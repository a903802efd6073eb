//! Maps topic and deployment names to the shards of a cluster.
//!
//! Each shard has its own log, so two shards could create the same name concurrently. The first
//! shard therefore allocates names: another shard *claims* a name and creates it once the first
//! shard has recorded its placement. Shards learn about each other from the [`ShardContents`] that
//! their owners publish. The controller shard also stores the tokens; the others replicate them, so that
//! clients can authenticate while it has no owner.

pub mod follow;

use logmill_model::DeploymentName;
use logmill_model::internal::Wiring;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use logmill_log::{Cluster, Contents};
use logmill_model::limits::SHARDS_MAX;
use logmill_model::{Epoch, ShardId, TopicName};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::Error;
use crate::database::{CatalogChange, Database};
use crate::internal::{
    CatalogRecord, NameClaim, PlacedName, PlacedPolicy, ShardContents, TopicRecord,
};
use crate::views::catalog::Catalog;

/// Timeout for claiming a name. Brokers exchange state once per second.
const CLAIM_WAIT: Duration = Duration::from_secs(10);

/// How long the deletion of a name may take to reach another shard, through the first one.
const RELEASE_WAIT: Duration = Duration::from_secs(3);

/// New names, each with the number of partitions if it is a topic, and the policy if it is a queue with one.
pub type NewNames = BTreeMap<PlacedName, (u32, Option<PlacedPolicy>)>;

/// This shard's view of the cluster, if there is one.
pub struct Directory {
    pub shard: ShardId,
    pub epoch: Epoch,
    pub cluster: Option<Arc<dyn Cluster>>,
    /// The names that this shard waits for, or is about to use.
    claims: watch::Sender<BTreeMap<PlacedName, NameClaim>>,
    claimed: AtomicU64,
    /// Topics that the controller shard is requested to create.
    missing: watch::Sender<BTreeSet<TopicName>>,
    default_partitions: AtomicU32,
}

/// Names that no other shard can use until this is dropped.
pub struct Claimed<'a> {
    directory: &'a Directory,
    claims: BTreeMap<PlacedName, NameClaim>,
}

impl Drop for Claimed<'_> {
    fn drop(&mut self) {
        let is_other = |name: &PlacedName, claim: &NameClaim| self.claims.get(name) != Some(claim);
        self.directory
            .claims
            .send_modify(|claims| claims.retain(|name, claim| is_other(name, claim)));
    }
}

impl Claimed<'_> {
    pub fn includes(&self, names: &NewNames) -> bool {
        names.iter().all(|(name, (_, policy))| {
            self.claims.get(name).is_some_and(|claim| claim.policy == *policy)
        })
    }
}

impl Directory {
    pub fn new(shard: ShardId, epoch: Epoch, cluster: Option<Arc<dyn Cluster>>) -> Self {
        let claims = watch::Sender::default();
        let claimed = AtomicU64::new(0);
        Self {
            shard,
            epoch,
            cluster,
            claims,
            claimed,
            missing: watch::Sender::default(),
            default_partitions: AtomicU32::new(1),
        }
    }

    /// The partition count of a topic that is created on first use.
    pub fn default_partitions(&self) -> u32 {
        self.default_partitions.load(Ordering::Relaxed)
    }

    pub fn set_default_partitions(&self, partitions: u32) {
        self.default_partitions.store(partitions, Ordering::Relaxed);
    }

    /// Requests that the controller shard create a topic, which takes a few seconds.
    pub fn request_topic(&self, topic: &TopicName) {
        self.missing.send_if_modified(|all| all.insert(topic.clone()));
    }

    /// Waits until `shard` publishes a topic record that satisfies `predicate`, and returns it.
    ///
    /// # Errors
    /// [`Error::NoCluster`]; [`Error::ShardTimeout`] after a timeout.
    pub async fn wait_for_topic(
        &self,
        shard: ShardId,
        topic: &TopicName,
        predicate: impl Fn(&TopicRecord) -> bool,
    ) -> Result<TopicRecord, Error> {
        let Some(cluster) = &self.cluster else { return Err(Error::NoCluster) };
        let mut contents = cluster.contents();
        let find = |all: &Contents| {
            let found = all.get(&shard)?.topics.get(topic)?;
            predicate(found).then(|| found.clone())
        };
        let published = timeout(CLAIM_WAIT, contents.wait_for(|all| find(all).is_some())).await;
        let published = published.ok().and_then(|all| find(&**all.as_ref().ok()?));
        published.ok_or(Error::ShardTimeout(shard))
    }

    /// Waits until the controller shard has recorded that a topic is in `shard`.
    ///
    /// # Errors
    /// [`Error::NoCluster`]; [`Error::ShardTimeout`] after a timeout.
    pub async fn wait_for_placement(&self, topic: &TopicName, shard: ShardId) -> Result<(), Error> {
        let mut contents = self.cluster.as_ref().ok_or(Error::NoCluster)?.contents();
        let name = PlacedName::Topic(topic.clone());
        let is_placed = |all: &Arc<Contents>| {
            all.get(&ShardId::CONTROLLER).is_some_and(|first| shard_of(&name, first) == Some(shard))
        };
        match timeout(CLAIM_WAIT, contents.wait_for(is_placed)).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Error::ShardTimeout(ShardId::CONTROLLER)),
        }
    }

    /// Ensures that the shard exists.
    pub fn add_shard(&self, shard: ShardId) -> Result<(), Error> {
        self.check_shard(shard)?;
        if let Some(cluster) = &self.cluster {
            cluster.add_shard(shard);
        }
        Ok(())
    }

    /// Checks that the shard may exist.
    pub fn check_shard(&self, shard: ShardId) -> Result<(), Error> {
        if self.cluster.is_none() {
            return Err(Error::NoCluster);
        }
        if shard.0 >= SHARDS_MAX {
            return Err(Error::ShardNumber { asked: shard });
        }
        Ok(())
    }

    /// The other shard that owns a name, according to this shard's catalog.
    pub fn place(&self, name: &PlacedName, catalog: &Catalog) -> Option<ShardId> {
        // A backup of the controller shard may be served alone.
        catalog.place(name).filter(|_| self.cluster.is_some()).map(|place| place.shard)
    }

    /// This shard's ID, or `None` for a standalone broker.
    pub(crate) fn cluster_shard(&self) -> Option<ShardId> {
        self.cluster.as_ref().map(|_| self.shard)
    }

    /// The number of shards that new topics are spread over.
    pub fn shard_count(&self) -> u16 {
        self.cluster.as_ref().map_or(1, |cluster| cluster.shard_count())
    }

    /// The contents that all shards have published, a second or two ago; none for a standalone broker.
    pub fn contents(&self) -> Arc<Contents> {
        let cluster = self.cluster.as_ref();
        cluster.map(|cluster| Arc::clone(&cluster.contents().borrow())).unwrap_or_default()
    }

    /// All other shards that are known to exist.
    pub fn other_shards(&self) -> BTreeSet<ShardId> {
        let contents = self.contents();
        let places = contents.values().flat_map(|published| published.places.values());
        let all = (0..self.shard_count()).map(ShardId).chain(contents.keys().copied());
        all.chain(places.map(|place| place.shard)).filter(|shard| *shard != self.shard).collect()
    }

    /// The shards that run a deployment of this shard's catalog.
    pub fn shards_running(&self, catalog: &Catalog, name: &DeploymentName) -> Vec<ShardId> {
        match catalog.shards_of(&PlacedName::Deployment(name.clone())) {
            [] => vec![self.shard],
            shards => shards.to_vec(),
        }
    }

    /// How this shard's deployments, including replicas, use topics.
    pub fn wiring<'a>(
        &'a self,
        catalog: &'a Catalog,
    ) -> impl Iterator<Item = (&'a DeploymentName, Wiring)> {
        catalog.active_settings().map(|(name, settings)| {
            (name, Wiring::new(settings, self.shards_running(catalog, name)))
        })
    }

    /// Whether new names must be claimed.
    pub fn needs_claims(&self) -> bool {
        self.cluster.is_some() && self.shard != ShardId::CONTROLLER
    }

    /// Waits until this shard may create these names.
    ///
    /// # Errors
    /// [`Error::NameTaken`] if another shard owns a name; [`Error::NoController`] on timeout.
    pub async fn claim(&self, names: NewNames) -> Result<Claimed<'_>, Error> {
        let Some(cluster) = &self.cluster else {
            unreachable!("only shards of a cluster claim names")
        };
        let claim = |(name, (partitions, policy))| {
            let number = self.claimed.fetch_add(1, Ordering::Relaxed) + 1;
            (name, NameClaim { claim: self.epoch.0 << 32 | number, partitions, policy })
        };
        let claims: BTreeMap<_, _> = names.into_iter().map(claim).collect();
        self.claims.send_modify(|all| all.extend(claims.clone()));
        let claimed = Claimed { directory: self, claims };
        let mut contents = cluster.contents();
        let is_granted = |all: &Arc<Contents>| {
            all.get(&ShardId::CONTROLLER).is_some_and(|first| {
                claimed.claims.iter().all(|(name, claim)| {
                    first.places.get(name).is_some_and(|place| place.claim == claim.claim)
                })
            })
        };
        let taken = |all: &Arc<Contents>| {
            let first = all.get(&ShardId::CONTROLLER)?;
            claimed.claims.keys().find_map(|name| {
                let shard = shard_of(name, first).filter(|shard| *shard != self.shard)?;
                Some(Error::NameTaken { name: name.clone(), shard, own: self.shard })
            })
        };
        // The contents may still have a name that was deleted just before.
        let _ = timeout(RELEASE_WAIT, contents.wait_for(is_granted)).await.map(drop);
        let is_decided = |all: &Arc<Contents>| taken(all).is_some() || is_granted(all);
        let taken =
            match timeout(CLAIM_WAIT.saturating_sub(RELEASE_WAIT), contents.wait_for(is_decided))
                .await
            {
                Ok(Ok(all)) => taken(&all),
                _ => return Err(Error::NoController),
            };
        taken.map_or(Ok(claimed), Err)
    }
}

/// The shard that owns a name, according to the controller shard.
fn shard_of(name: &PlacedName, first: &ShardContents) -> Option<ShardId> {
    if first.has(name) {
        Some(ShardId::CONTROLLER)
    } else {
        first.places.get(name).map(|place| place.shard)
    }
}

/// The names that a change of the catalog adds.
pub(crate) fn new_names(change: &CatalogChange, catalog: &Catalog) -> NewNames {
    let new = change.catalog.iter().filter_map(|record| match record {
        // A topic that is moving here already owns its name.
        CatalogRecord::Topic(name, Some(topic))
            if catalog.topic(name).is_none() && topic.moving.is_none() =>
        {
            Some((PlacedName::Topic(name.clone()), (topic.partitions, None)))
        }
        CatalogRecord::Deployment(name, Some(_)) if catalog.deployment(name).is_none() => {
            let policy = change.catalog.iter().find_map(|other| match other {
                CatalogRecord::Version(deployment, _, Some(version)) if deployment == name => {
                    PlacedPolicy::from_settings(&version.settings)
                }
                _ => None,
            });
            Some((PlacedName::Deployment(name.clone()), (0, policy)))
        }
        _ => None,
    });
    new.filter(|_| !change.is_replication).collect()
}

/// Redirects a change of a spread topic or of a version to the controller shard, which defines them.
pub(crate) fn require_definer(change: &CatalogChange, catalog: &Catalog) -> Result<(), Error> {
    let replica = change.catalog.iter().find_map(|record| match record {
        CatalogRecord::Topic(name, _)
            if catalog.topic(name).is_some_and(|topic| topic.is_replica()) =>
        {
            Some(PlacedName::Topic(name.clone()))
        }
        CatalogRecord::Version(name, ..) if catalog.is_replica(name) => {
            Some(PlacedName::Deployment(name.clone()))
        }
        _ => None,
    });
    match replica.filter(|_| !change.is_replication) {
        Some(name) => Err(Error::OtherShard { name: name.to_string(), shard: ShardId::CONTROLLER }),
        None => Ok(()),
    }
}

impl Database {
    /// Converts an unknown-name error into a redirect if another shard may own the name.
    #[must_use]
    pub fn redirect(&self, error: Error) -> Error {
        let name = match &error {
            Error::UnknownTopic(name) => PlacedName::Topic(name.clone()),
            Error::UnknownDeployment(name) => PlacedName::Deployment(name.clone()),
            _ => return error,
        };
        let directory = &self.directory;
        let place = directory.place(&name, &self.views.catalog());
        match place.or_else(|| directory.needs_claims().then_some(ShardId::CONTROLLER)) {
            Some(shard) => Error::OtherShard { name: name.to_string(), shard },
            None => error,
        }
    }

    /// Checks that this is the controller shard, which stores groups and tokens.
    ///
    /// # Errors
    /// [`Error::OtherShard`].
    pub fn require_controller(&self) -> Result<(), Error> {
        match self.directory.needs_claims() {
            true => Err(Error::OtherShard {
                name: "groups and tokens".to_owned(),
                shard: ShardId::CONTROLLER,
            }),
            false => Ok(()),
        }
    }
}

/// How the deployments use topics that `shard` has no part of, as their shards have published.
pub fn remote_wiring(
    contents: &Contents,
    shard: ShardId,
) -> impl Iterator<Item = (&DeploymentName, &Wiring)> {
    let all = contents.values().flat_map(|published| &published.wiring);
    all.filter(move |(_, wiring)| !wiring.shards.contains(&shard))
}
