//! Applies the controller shard's definitions of spread topics and deployments to another shard's catalog.
//!
//! A *replica* has the settings of its definition, but IDs, cursors and counts of its own. Each step compares
//! the two and commits the difference, so an interrupted or repeated application does no harm.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use logmill_model::internal::{
    CatalogRecord, DeploymentRecord, TopicLayout, TopicRecord, VersionRecord,
};
use logmill_model::{
    DeploymentId, DeploymentName, DesiredState, Offset, PartitionId, StartPosition, Timestamp,
    TopicName, as_ms,
};
use logmill_state::database::CatalogChange;
use logmill_state::database::lanes::start_of;
use logmill_state::database::peers::Definitions;
use logmill_state::views::catalog::{Catalog, CatalogCopy};
use logmill_wire::StartOffset;

use super::Deployments;
use super::remote::add_proxies;
use crate::Error;
use crate::limits::REPLICATION_WAIT;
use crate::settings::RESET_PAUSE_REASON;
use crate::topics::partitions::consumers_of;

type Definition = (DeploymentRecord, Vec<(u32, VersionRecord)>);

/// Where the lanes of the replicas began that were created since the shard was opened.
pub(crate) type FirstStarts = parking_lot::Mutex<BTreeMap<DeploymentName, Vec<StartOffset>>>;

/// How a replica's version has become active.
#[derive(Debug, Clone, Copy)]
enum Activation {
    /// The replica is new.
    First,
    Deploy,
    /// Its time is unknown, but not before `cut_off`, since when this shard could not fetch definitions.
    Rollback {
        cut_off: Option<Timestamp>,
    },
}

impl Activation {
    /// Where lanes without a cursor begin, so that they skip no record that was produced after the activation.
    fn start(self, from: StartPosition, created: Timestamp, now: Timestamp) -> StartPosition {
        // While the deploy waits for this shard, no record that is produced after it has arrived.
        let is_awaited = created.ms_until(now) < as_ms(REPLICATION_WAIT) / 2;
        match (self, from) {
            (Self::Rollback { cut_off }, _) => {
                cut_off.map_or(StartPosition::Latest, StartPosition::Time)
            }
            (Self::First, StartPosition::Offset(_)) => StartPosition::Earliest,
            (_, StartPosition::Latest | StartPosition::Offset(_)) if is_awaited => {
                StartPosition::Latest
            }
            (_, StartPosition::Latest | StartPosition::Offset(_)) => StartPosition::Time(created),
            (_, StartPosition::Ago(ms)) => StartPosition::Time(created.minus_ms(ms)),
            (_, from) => from,
        }
    }
}

fn replication() -> CatalogChange {
    CatalogChange { is_replication: true, ..CatalogChange::default() }
}

fn replicas(catalog: &Catalog) -> Vec<DeploymentName> {
    catalog
        .deployments()
        .map(|(name, _)| name)
        .filter(|name| catalog.is_replica(name))
        .cloned()
        .collect()
}

impl Deployments {
    /// Makes the replicas match their definitions. When it returns, their lanes run the active versions.
    /// `cut_off` is the time since when this shard could not fetch definitions, if any.
    pub(crate) async fn replicate(
        &self,
        wanted: &Definitions,
        starts: &FirstStarts,
        cut_off: Option<Timestamp>,
    ) -> Result<(), Error> {
        let applied = self.apply_definitions(wanted, starts, cut_off).await;
        // After any failure, and before the replicas count as current.
        self.supervisor.rules.block_unapplied(wanted);
        let result = applied?;
        self.set_replicas_current(true).await;
        result
    }

    /// The outer error has ended the attempt early. The inner one is that of the first definition that failed.
    async fn apply_definitions(
        &self,
        wanted: &Definitions,
        starts: &FirstStarts,
        cut_off: Option<Timestamp>,
    ) -> Result<Result<(), Error>, Error> {
        let catalog = self.db.views.catalog();
        for name in replicas(&catalog) {
            // Each deployment gets a random secret, so another one means that it was created again.
            let secret = wanted.deployments.get(&name).map(|(record, _)| &record.secret);
            if secret != Some(&catalog.existing(&name)?.secret) {
                self.delete_replica(&name).await?;
                starts.lock().remove(&name);
            }
        }
        // A definition that fails must not hold back the others.
        let mut result = Ok(());
        for (name, topic) in &wanted.topics {
            result = result.and(self.replicate_topic(name, topic).await);
        }
        let link = |catalog: &CatalogCopy| {
            let mut change = replication();
            add_proxies(&self.db, catalog, &wanted.proxies, &mut change);
            Ok((change, ()))
        };
        self.db.change_catalog(link).await?;
        let mut failed = Vec::new();
        for (name, definition) in &wanted.deployments {
            match self.replicate_deployment(name, definition, cut_off).await {
                Ok(first) => starts.lock().extend(first.map(|first| (name.clone(), first))),
                Err(error) => {
                    failed.push(name);
                    result = result.and(Err(error));
                }
            }
        }
        for (name, _) in catalog
            .topics()
            .filter(|(name, topic)| topic.is_replica() && !wanted.topics.contains_key(name))
        {
            result = result.and(self.delete_topic_replica(name).await);
        }
        for name in failed {
            let _control = self.supervisor.control.lock(name).await;
            self.set_held(name, true);
            self.supervisor.stop_lanes(name).await;
        }
        Ok(result)
    }

    /// Sets whether activations leave a replica stopped, and returns the previous value.
    fn set_held(&self, name: &DeploymentName, is_held: bool) -> bool {
        let running = self.supervisor.get(name);
        running.is_some_and(|running| running.is_held.swap(is_held, Ordering::Relaxed))
    }

    /// Starts the replicas, or stops them because their definitions may have changed.
    pub(crate) async fn set_replicas_current(&self, is_current: bool) {
        if self.db.peers.are_replicas_current.swap(is_current, Ordering::AcqRel) != is_current {
            for name in replicas(&self.db.views.catalog()) {
                let _control = self.supervisor.control.lock(&name).await;
                if !self.supervisor.stopping.is_canceled() {
                    self.supervisor.activate(&name).await;
                }
            }
        }
    }

    /// The positions of a deployment's lanes in its sources.
    pub(crate) fn lane_starts(&self, name: &DeploymentName) -> Result<Vec<StartOffset>, Error> {
        let catalog = self.db.views.catalog();
        let id = catalog.existing(name)?.id;
        let sources =
            catalog.active_version(name).into_iter().flat_map(|version| &version.settings.on);
        let start = |lane: logmill_model::LaneId| {
            let topic = catalog.topic_name(lane.source.topic)?.clone();
            Some(start_of(topic, lane, &self.db.views.cursor(lane)?))
        };
        Ok(catalog.lanes(id, sources).into_iter().filter_map(start).collect())
    }

    async fn delete_replica(&self, name: &DeploymentName) -> Result<(), Error> {
        let _control = self.supervisor.control.lock(name).await;
        self.supervisor.stop_lanes(name).await;
        let plan = |catalog: &CatalogCopy| {
            let change =
                CatalogChange { is_replication: true, ..self.plan_deletion(catalog, name)? };
            Ok((change, catalog.existing(name)?.id))
        };
        let id = self.db.change_catalog(plan).await?;
        self.supervisor.remove(name);
        self.replays.end_all_of(id).await;
        Ok(())
    }

    async fn delete_topic_replica(&self, name: &TopicName) -> Result<(), Error> {
        let plan = |catalog: &CatalogCopy| {
            let mut change = replication();
            if let Some(topic) = catalog.topic(name) {
                change.segments = self.db.starts_of(topic.stored_partitions());
                change.catalog.push(CatalogRecord::Topic(name.clone(), None));
            }
            Ok((change, ()))
        };
        self.db.change_catalog(plan).await
    }

    async fn replicate_topic(&self, name: &TopicName, wanted: &TopicRecord) -> Result<(), Error> {
        match self.db.views.catalog().topic(name) {
            Some(own) if !own.is_replica() => return Err(Error::TopicExists(name.clone())),
            Some(own) if own.identity() != wanted.identity() => {
                self.delete_topic_replica(name).await?
            }
            _ => {}
        }
        let plan = |catalog: &CatalogCopy| {
            let mut change = replication();
            let own = catalog.topic(name);
            let replica = TopicRecord {
                id: own.map_or_else(|| change.next_topic_id(catalog), |own| own.id),
                identity: Some(wanted.identity()),
                layout: Some(TopicLayout {
                    shards: wanted.shards().to_vec(),
                    here: Some(self.db.shard()),
                }),
                ..wanted.clone()
            };
            if own.is_some_and(|own| **own == replica) {
                return Ok((change, None));
            }
            let has_grown = own.is_some_and(|own| own.partitions < replica.partitions);
            change.catalog.push(CatalogRecord::Topic(name.clone(), Some(replica)));
            let consumers = if has_grown { consumers_of(catalog, name) } else { Vec::new() };
            for consumer in &consumers {
                let Some(version) = catalog.active_version(consumer) else { continue };
                let id = catalog.existing(consumer)?.id;
                self.db.plan_lanes(
                    id,
                    &version.settings,
                    |_| Ok(Offset::ZERO),
                    catalog,
                    &mut change,
                )?;
            }
            Ok((change, Some(consumers)))
        };
        // Most definitions are unchanged, and need no lock.
        if plan(&self.db.views.catalog())?.1.is_none() {
            return Ok(());
        }
        let consumers = self.db.change_catalog(plan).await?;
        self.db.policies.send_replace(());
        for consumer in consumers.unwrap_or_default() {
            let _control = self.supervisor.control.lock(&consumer).await;
            self.supervisor.activate(&consumer).await;
        }
        Ok(())
    }

    /// Returns where the lanes begin if the replica is new.
    async fn replicate_deployment(
        &self,
        name: &DeploymentName,
        definition: &Definition,
        cut_off: Option<Timestamp>,
    ) -> Result<Option<Vec<StartOffset>>, Error> {
        let (record, versions) = definition;
        let active = versions.iter().find(|(number, _)| *number == record.active_version);
        let (_, active) = active.ok_or_else(|| Error::UnknownDeployment(name.clone()))?;
        let catalog = self.db.views.catalog();
        if self.plan_replica(&catalog, name, definition, active, &BTreeMap::new())?.0.is_empty() {
            if self.set_held(name, false) {
                let _control = self.supervisor.control.lock(name).await;
                self.supervisor.activate(name).await;
            }
            return Ok(None);
        }
        let is_new = catalog.deployment(name).is_none();
        // A deploy activates a version that is new, and the last.
        let number = record.active_version;
        let is_rollback = catalog.deployment(name).is_some_and(|own| own.active_version != number)
            && (catalog.version(name, number).is_some()
                || versions.iter().any(|(other, _)| *other > number));
        let activation = match (is_new, is_rollback) {
            (true, _) => Activation::First,
            (_, true) => Activation::Rollback { cut_off },
            _ => Activation::Deploy,
        };
        let starts = self.replica_starts(active, activation).await?;
        let _change = self.supervisor.control.begin().await;
        if let Some(digest) = active.digest {
            // Compiled while the lanes still run. The activation reports an error.
            let _ = self.supervisor.modules.get(digest).await;
        }
        let _control = self.supervisor.control.lock_begun(name).await;
        if self.supervisor.stopping.is_canceled() {
            return Err(Error::ShuttingDown);
        }
        self.supervisor.stop_lanes(name).await;
        let commit = async {
            self.clear_state(name).await?;
            let plan = |catalog: &CatalogCopy| {
                self.plan_replica(catalog, name, definition, active, &starts)
            };
            let first = self.db.change_catalog(plan).await?;
            self.clear_state(name).await?;
            Ok(is_new.then_some(first))
        };
        let committed = commit.await;
        self.set_held(name, committed.is_err());
        if self.db.views.catalog().deployment(name).is_some() {
            self.supervisor.activate(name).await;
        }
        committed
    }

    /// The offsets at which new lanes begin.
    async fn replica_starts(
        &self,
        active: &VersionRecord,
        activation: Activation,
    ) -> Result<BTreeMap<PartitionId, Offset>, Error> {
        let Some(delivery) = active.settings.delivery() else { return Ok(BTreeMap::new()) };
        let from = activation.start(delivery.from, active.created_ts, self.db.now());
        let mut starts = BTreeMap::new();
        for source in &active.settings.on {
            for partition in self.db.topic(source)?.local_partitions().collect::<Vec<_>>() {
                starts.insert(partition, self.db.position(partition, from).await?);
            }
        }
        Ok(starts)
    }

    fn plan_replica(
        &self,
        catalog: &CatalogCopy,
        name: &DeploymentName,
        (wanted, versions): &Definition,
        active: &VersionRecord,
        starts: &BTreeMap<PartitionId, Offset>,
    ) -> Result<(CatalogChange, Vec<StartOffset>), Error> {
        let mut change = replication();
        let own = catalog.deployment(name);
        let id = own.map_or_else(|| DeploymentId(change.next_offset(catalog)), |own| own.id);
        let records_before = match own {
            Some(own) if own.active_version == wanted.active_version => own.records_before,
            Some(own) => self.end_version(name, own, catalog, &active.settings, &mut change),
            None => 0,
        };
        let resetting = DesiredState::Paused { reason: RESET_PAUSE_REASON.to_owned() };
        let state = match own {
            // Each shard resets its own lanes.
            Some(own) if own.state == resetting || wanted.state == resetting => own.state.clone(),
            _ => wanted.state.clone(),
        };
        // The IDs of HTTP requests derive from this key and from offsets that only this shard knows.
        let lease_key =
            wanted.lease_key.map(|[high, low]| [high ^ u64::from(self.db.shard().0), low]);
        let replica = DeploymentRecord { id, records_before, state, lease_key, ..wanted.clone() };
        if own.is_none_or(|own| **own != replica) {
            change.catalog.push(CatalogRecord::Deployment(name.clone(), Some(replica)));
        }
        for (number, version) in
            versions.iter().filter(|(number, _)| catalog.version(name, *number).is_none())
        {
            let version = VersionRecord { records: 0, ..version.clone() };
            change.catalog.push(CatalogRecord::Version(name.clone(), *number, Some(version)));
        }
        for number in catalog.version_numbers(name) {
            if versions.iter().all(|(kept, _)| *kept != number) {
                change.catalog.push(CatalogRecord::Version(name.clone(), number, None));
            }
        }
        let settings = &active.settings;
        let has_lanes = catalog
            .lanes(id, settings.inputs())
            .iter()
            .all(|lane| self.db.views.cursor(*lane).is_some());
        if settings.delivery().is_none() || (change.catalog.is_empty() && has_lanes) {
            return Ok((change, Vec::new()));
        }
        self.plan_requests(id, settings.http(), &mut change);
        let start = |partition| Ok(starts.get(&partition).copied().unwrap_or_default());
        let first = self.db.plan_lanes(id, settings, start, catalog, &mut change)?;
        Ok((change, first))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_that_learns_of_an_activation_late_skips_no_record() {
        use StartPosition::{Earliest, Latest, Time};
        let (created, cut_off, late) = (Timestamp(1000), Timestamp(5000), Timestamp(90_000));
        for (activation, from, now, expected) in [
            (Activation::Deploy, Latest, created, Latest),
            (Activation::Deploy, Latest, late, Time(created)),
            (Activation::First, Earliest, late, Earliest),
            (Activation::Rollback { cut_off: None }, Earliest, late, Latest),
            (Activation::Rollback { cut_off: Some(cut_off) }, Earliest, late, Time(cut_off)),
        ] {
            assert_eq!(activation.start(from, created, now), expected, "{activation:?}");
        }
    }
}
