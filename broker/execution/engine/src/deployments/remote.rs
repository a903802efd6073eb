//! Prepares a deploy for the topics and the parts that a deployment has in other shards.

use std::collections::BTreeSet;
use std::sync::Arc;

use logmill_model::internal::{CatalogRecord, PlacedName, TopicRecord, Wiring};
use logmill_model::{DeploymentName, DeploymentSpec, ForeignName, ShardId, TopicLabels, TopicName};
use logmill_state::database::peers::PeerRequest;
use logmill_state::database::{CatalogChange, Database};
use logmill_state::response;
use logmill_state::views::catalog::{Catalog, CatalogCopy};
use logmill_wasm::Module;
use logmill_wire::Deployed;

use super::Deployments;
use super::removal::is_implicit;
use super::topology::create_implicit;
use crate::Error;
use crate::dependencies::route_topic;
use crate::settings::{placement, rejected};

/// Shows a deploy to the checks of concurrent ones until it is dropped, which must be after its commit.
pub(super) type Rewiring = Arc<(DeploymentName, Wiring)>;

/// Keeps other shards from deleting the topics of a deploy until it is dropped, which must be after its commit.
pub(super) type Linked = Arc<BTreeSet<TopicName>>;

/// The purpose of a lookup. Only a deploy pins the topics that it finds.
#[derive(Clone, Copy)]
pub(super) enum Lookup {
    Plan,
    Deploy,
}

/// Adds the proxies to a change that the catalog lacks, or has only for a deleted topic of the same name.
pub(super) fn add_proxies<'a>(
    db: &Database,
    catalog: &CatalogCopy,
    proxies: impl IntoIterator<Item = (&'a TopicName, &'a TopicRecord)>,
    change: &mut CatalogChange,
) {
    for (name, proxy) in proxies {
        let old = catalog.proxies().get(name);
        if catalog.topic(name).is_none() && old.is_none_or(|old| old.identity() != proxy.identity())
        {
            db.set_proxy(catalog, name, proxy, change);
        }
    }
}

impl Deployments {
    /// Looks up the topics of a version that are not here, and checks that it can use them where they are.
    /// Returns each with its proxy, or with None if it does not exist.
    pub(super) async fn find_remote_topics(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
        lookup: Lookup,
    ) -> Result<Vec<(TopicName, Option<TopicRecord>)>, Error> {
        let mut found = Vec::new();
        if self.db.directory.cluster.is_none() {
            return Ok(found);
        }
        let mut catalog = Catalog::clone(&self.db.views.catalog());
        let active = catalog.active_version(name).map(|version| version.settings.clone());
        // A project may create the sources in the shard of the route first.
        let is_placed = matches!(lookup, Lookup::Deploy)
            || settings.on.iter().any(|source| catalog.topic(source).is_some());
        if let Some(topic) = route_topic(settings).filter(|_| is_placed)
            && active.as_ref().and_then(route_topic).as_ref() != Some(&topic)
            && self.db.find_remote_topic(&topic).await?.is_some()
        {
            return Err(rejected(format!(
                "topic {topic} is in another shard, so {name} cannot route failed records to it; route them to a topic in its own shard, and add a binding"
            )));
        }
        for topic in settings.topics().collect::<BTreeSet<_>>() {
            // A topic that is in use cannot have moved, so its shard need not be available.
            let is_in_use =
                active.as_ref().is_some_and(|active| active.topics().any(|used| used == topic));
            if catalog.topic(topic).is_some()
                || (is_in_use && catalog.reachable_topic(topic).is_some())
            {
                continue;
            }
            let proxy = match lookup {
                Lookup::Plan => self.db.find_remote_topic(topic).await?,
                Lookup::Deploy => self.db.pin_remote_topic(topic).await?,
            };
            if proxy.as_ref().is_some_and(|proxy| proxy.moving.is_some()) {
                return Err(moving(topic));
            }
            found.push((topic.clone(), proxy));
        }
        for (topic, proxy) in &found {
            catalog.apply(&CatalogRecord::Proxy(topic.clone(), proxy.clone()));
        }
        self.check_placement(&catalog, name, settings)?;
        Ok(found)
    }

    /// Creates the proxies that a version needs, and removes those of its topics that no longer exist. Has the
    /// first shard create the predeclared exchanges that it writes to.
    pub(super) async fn link_topics(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
    ) -> Result<Linked, Error> {
        let linked = self.db.announce_topics(settings.topics().cloned().collect());
        let mut found = self.find_remote_topics(name, settings, Lookup::Deploy).await?;
        if found.is_empty() {
            return Ok(linked);
        }
        for (topic, proxy) in &mut found {
            if proxy.is_none()
                && self.db.shard() != ShardId::CONTROLLER
                && ForeignName::is_predeclared(topic)
            {
                self.check_creatable(name, settings, topic)?;
                let request = PeerRequest::Predeclare(topic.clone());
                self.db.peers.call(ShardId::CONTROLLER, request, response!(Done)).await?;
                *proxy = self.db.pin_remote_topic(topic).await?;
            }
        }
        let plan = |catalog: &CatalogCopy| {
            let mut change = CatalogChange::default();
            for (topic, proxy) in &found {
                let Some(old) = catalog.proxies().get(topic) else { continue };
                let is_current = proxy.as_ref().is_some_and(|proxy| {
                    proxy.identity == old.identity && proxy.layout == old.layout
                });
                if !is_current {
                    self.db.remove_drained_proxy(topic, old, &mut change);
                }
            }
            Ok((change, ()))
        };
        self.db.change_catalog(plan).await?;
        let plan = |catalog: &CatalogCopy| {
            let mut change = CatalogChange::default();
            let proxies = found.iter().filter_map(|(topic, proxy)| Some((topic, proxy.as_ref()?)));
            add_proxies(&self.db, catalog, proxies, &mut change);
            Ok((change, ()))
        };
        self.db.change_catalog(plan).await?;
        Ok(linked)
    }

    /// Creates the topic of a predeclared exchange for a deploy of another shard, unless it exists. It is
    /// [provisional](Self::settle_provisional_topics), since that deploy may still be rejected.
    pub(crate) async fn create_predeclared(&self, topic: &TopicName) -> Result<(), Error> {
        let plan = |catalog: &CatalogCopy| {
            let mut change = CatalogChange::default();
            let place = self.db.directory.place(&PlacedName::Topic(topic.clone()), catalog);
            let is_missing = catalog.topic(topic).is_none() && place.is_none();
            if is_missing {
                create_implicit(&mut change, catalog, topic, TopicLabels::default())?;
            }
            Ok::<_, Error>((change, is_missing))
        };
        if self.db.change_catalog(plan).await? {
            self.provisional_topics.lock().insert(self.db.topic(topic)?.id);
        }
        Ok(())
    }

    /// Keeps each provisional topic that has got a user or a scheduled record, or was claimed. Deletes the others
    /// once their deploy has ended.
    pub(super) async fn settle_provisional_topics(&self) {
        let provisional = self.provisional_topics.lock().clone();
        for id in provisional {
            let unused = |catalog: &Catalog| {
                let topic = catalog.topic_name(id)?;
                (is_implicit(catalog, topic)
                    && catalog.users_of(topic).is_empty()
                    && !self.has_published_user(topic)
                    && !self.is_scheduled(topic, id))
                .then(|| topic.clone())
            };
            let Some(topic) = unused(&self.db.views.catalog()) else {
                self.provisional_topics.lock().remove(&id);
                continue;
            };
            let check = |catalog: &Catalog| {
                (unused(catalog).is_some() && self.is_removable(catalog, &topic)).then(Vec::new)
            };
            if let Err(error) = Box::pin(self.remove_if(&topic, check)).await {
                tracing::warn!(%topic, %error, "failed to delete the topic of a rejected deploy; retrying");
            }
        }
    }

    pub(super) fn check_placement(
        &self,
        catalog: &Catalog,
        name: &DeploymentName,
        settings: &DeploymentSpec,
    ) -> Result<(), Error> {
        let directory = &self.db.directory;
        if directory.cluster.is_none() {
            return Ok(());
        }
        let local =
            directory.wiring(catalog).filter(|(other, _)| *other != name).map(|(_, wiring)| wiring);
        placement::check_deploy(catalog, directory.shard, name, settings, &Vec::from_iter(local))
    }

    /// Checks that a module can run in the shards of its sources.
    pub(super) fn check_spread_module(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
        module: &Module,
    ) -> Result<(), Error> {
        let catalog = self.db.views.catalog();
        let shards = placement::spread_over(&catalog, name, settings);
        placement::check_claims(name, shards, &module.description().imports)
    }

    /// Checks a version against the deployments of other shards, after its topics were linked.
    pub(super) async fn begin_rewiring(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
    ) -> Result<Option<Rewiring>, Error> {
        let catalog = self.db.views.catalog();
        let Some(wiring) = self.changed_wiring(&catalog, name, settings) else { return Ok(None) };
        let concerns_all = placement::concerns_all_shards(&wiring);
        let (rewiring, mut others) = self.db.announce_wiring(name, &wiring, concerns_all).await?;
        others.extend(self.related_wiring(&wiring, Some(name)));
        placement::check_wiring(name, &wiring, others)?;
        Ok(Some(rewiring))
    }

    /// Predicts the result of [`begin_rewiring`](Self::begin_rewiring) from what the shards have published.
    pub(super) fn plan_rewiring(
        &self,
        catalog: &Catalog,
        name: &DeploymentName,
        settings: &DeploymentSpec,
    ) -> Result<(), Error> {
        let Some(wiring) = self.changed_wiring(catalog, name, settings) else { return Ok(()) };
        let mut others = self.related_wiring(&wiring, Some(name));
        let contents = self.db.directory.contents();
        for (_, published) in contents.iter().filter(|(shard, _)| **shard != self.db.shard()) {
            others.extend(published.wiring.values().cloned());
        }
        placement::check_wiring(name, &wiring, others)
    }

    /// The wiring of new settings in a cluster, unless the active version has it.
    fn changed_wiring(
        &self,
        catalog: &Catalog,
        name: &DeploymentName,
        settings: &DeploymentSpec,
    ) -> Option<Wiring> {
        let own = self.db.shard();
        let wiring = placement::wiring_of(catalog, own, name, settings);
        let is_kept = catalog.active_version(name).is_some_and(|active| {
            placement::wiring_of(catalog, own, name, &active.settings) == wiring
        });
        (self.db.directory.cluster.is_some() && !is_kept).then_some(wiring)
    }

    /// The deployments that this shard defines or is deploying, and its replays, that may conflict with `wiring`.
    pub(crate) fn related_wiring(
        &self,
        wiring: &Wiring,
        except: Option<&DeploymentName>,
    ) -> Vec<Wiring> {
        let pending = self.db.pending_wiring();
        let catalog = self.db.views.catalog();
        let mut related = self.replays.wiring();
        related.retain(|other| placement::are_related(wiring, other));
        let committed = self.db.directory.wiring(&catalog);
        for (name, other) in committed.chain(pending.iter().map(|one| (&one.0, one.1.clone()))) {
            if Some(name) != except
                && !catalog.is_replica(name)
                && placement::are_related(wiring, &other)
            {
                related.push(other);
            }
        }
        related
    }

    /// The other shards of a deployment that this one defines.
    pub(super) fn replica_shards(&self, name: &DeploymentName) -> Vec<ShardId> {
        let catalog = self.db.views.catalog();
        let shards = catalog.shards_of(&PlacedName::Deployment(name.clone()));
        shards.iter().skip(1).copied().filter(|_| self.db.shard() == ShardId::CONTROLLER).collect()
    }

    /// Describes what the replicas lose with other settings or another state limit.
    pub(super) async fn replica_losses(
        &self,
        name: &DeploymentName,
        settings: Option<&DeploymentSpec>,
        max_state_bytes: Option<u64>,
    ) -> Result<Vec<String>, Error> {
        let mut all = Vec::new();
        for shard in self.replica_shards(name) {
            let request = PeerRequest::VersionLosses(
                name.clone(),
                settings.cloned().map(Box::new),
                max_state_bytes,
            );
            let losses = self.db.peers.call(shard, request, response!(Losses(losses))).await?;
            all.extend(losses.into_iter().map(|loss| format!("{loss} (in shard {shard})")));
        }
        Ok(all)
    }

    /// Responds to [`PeerRequest::VersionLosses`].
    pub(crate) async fn local_losses(
        &self,
        name: &DeploymentName,
        settings: Option<&DeploymentSpec>,
        max_state_bytes: Option<u64>,
    ) -> Result<Vec<String>, Error> {
        match settings {
            _ if self.db.views.catalog().deployment(name).is_none() => Ok(Vec::new()),
            Some(settings) => self.version_losses(name, settings, max_state_bytes).await,
            None => Ok(Vec::from_iter(self.state_excess(name, max_state_bytes).await?)),
        }
    }

    /// Adds the lanes of the other shards to the result of a deploy that they have applied.
    ///
    /// # Errors
    /// [`Error::ShardUnavailable`].
    pub async fn add_replica_starts(&self, deployed: &mut Deployed) -> Result<(), Error> {
        let shards = self.replica_shards(&deployed.name);
        for shard in &shards {
            let request =
                PeerRequest::Starts(deployed.name.clone(), deployed.previous_version.is_none());
            deployed
                .start
                .extend(self.db.peers.call(*shard, request, response!(Starts(starts))).await?);
        }
        if !shards.is_empty() {
            deployed.start.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
        }
        Ok(())
    }
}

pub(super) fn moving(topic: &TopicName) -> Error {
    rejected(format!("topic {topic} is moving to another shard; try again after the move"))
}
