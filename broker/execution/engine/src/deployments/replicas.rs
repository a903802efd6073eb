//! Copies the definitions that a shard needs from the controller's catalog to its own, with their cursors.
//!
//! A copy has the IDs and settings of its definition, but counts of its own. Each step compares the two and commits
//! the difference, so an interrupted or repeated application does no harm.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::internal::ResourceName;
use logmill_model::internal::{CatalogRecord, DeploymentRecord, TopicRecord, VersionRecord};
use logmill_model::{BatchBuilder, CommitClass, LaneId};
use logmill_model::{
    DeploymentName, DesiredState, Offset, StartPosition, Timestamp, TopicName, as_ms,
};
use logmill_state::database::CatalogChange;
use logmill_state::database::lanes::start_of;
use logmill_state::views::catalog::{Catalog, CatalogCopy};
use logmill_wire::StartOffset;

use super::Deployments;
use crate::Error;
use crate::limits::REPLICATION_WAIT;
use crate::settings::RESET_PAUSE_REASON;

/// The bytes of definitions, and the cursors, at which a commit takes no further resource.
const COMMIT_BYTES: usize = 1 << 20;
const COMMIT_CURSORS: usize = 4096;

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

impl Deployments {
    /// Applies the `changed` resources of the controller's catalog, `all`. When it returns, the lanes run the active
    /// versions. `cut_off` is the time since when this shard has missed changes, if it has.
    pub(crate) async fn replicate(
        &self,
        all: &Catalog,
        changed: &BTreeSet<ResourceName>,
        first: &FirstStarts,
        cut_off: Option<Timestamp>,
    ) -> Result<(), Error> {
        let own = self.db.views.catalog();
        let mut names = Vec::from_iter(all.needed_in(self.db.shard(), &own, changed));
        names.retain(|name| self.differs(&own, all, name));
        let deployments = Vec::from_iter(names.iter().filter_map(|name| match name {
            ResourceName::Deployment(name) => Some(name),
            ResourceName::Topic(_) => None,
        }));
        let _change = self.supervisor.control.begin().await;
        let mut starts = BTreeMap::new();
        for &name in &deployments {
            let Some((record, active)) = all.deployment(name).zip(all.active_version(name)) else {
                continue;
            };
            starts.extend(self.replica_starts(&own, all, name, cut_off).await?);
            if let Some(digest) = active
                .digest
                .filter(|_| self.db.peers.is_current() && record.shards.contains(&self.db.shard()))
            {
                // Compiled while the lanes still run. The activation reports an error.
                let _ = self.supervisor.modules.get(digest).await;
            }
        }
        let mut locks = Vec::new();
        for name in &deployments {
            locks.push(self.supervisor.control.lock_begun(name).await);
        }
        if self.supervisor.stopping.is_canceled() {
            return Err(Error::ShuttingDown);
        }
        for &name in &deployments {
            self.supervisor.stop_lanes(name).await;
            if own.deployment(name).is_some_and(|record| {
                starts.keys().any(|lane: &LaneId| lane.deployment == record.id)
            }) {
                self.clear_state(name).await?;
            }
        }
        let committed = self.commit_replicas(all, &names, &starts, first).await;
        for name in deployments {
            let id = self.db.views.catalog().deployment(name).map(|record| record.id);
            if let Some(deleted) = own.deployment(name).filter(|record| Some(record.id) != id) {
                self.supervisor.remove(name);
                self.replays.end_all_of(deleted.id).await;
            }
            if id.is_some() {
                self.clear_state_or_warn(name).await;
                self.supervisor.activate(name).await;
            }
        }
        committed
    }

    /// Whether this shard's copy of a resource is outdated, or lacks a cursor.
    fn differs(&self, own: &Catalog, all: &Catalog, name: &ResourceName) -> bool {
        let name = match name {
            ResourceName::Topic(name) => {
                return own.topic(name).map(|topic| &**topic)
                    != self.topic_replica(all, name).as_ref();
            }
            ResourceName::Deployment(name) => name,
        };
        let (Some(record), Some(wanted), Some(active)) =
            (own.deployment(name), all.deployment(name), all.active_version(name))
        else {
            return true;
        };
        let settings = &active.settings;
        let count = |catalog: &Catalog, topic: &TopicName| {
            catalog.topic(topic).map(|topic| topic.partitions)
        };
        let lacks_lanes = || {
            settings
                .inputs()
                .chain(settings.tables())
                .any(|topic| count(own, topic) != count(all, topic))
                || own
                    .lanes(record.id, settings.inputs())
                    .iter()
                    .any(|lane| self.db.views.cursor(*lane).is_none())
        };
        **record != self.deployment_replica(wanted, record.records_before)
            || own.version_numbers(name) != all.version_numbers(name)
            || (self.supervisor.has_lanes_of(record) && lacks_lanes())
    }

    fn topic_replica(&self, all: &Catalog, name: &TopicName) -> Option<TopicRecord> {
        let mut topic = TopicRecord::clone(all.topic(name)?);
        topic.layout.here = self.db.shard();
        Some(topic)
    }

    fn deployment_replica(
        &self,
        wanted: &DeploymentRecord,
        records_before: u64,
    ) -> DeploymentRecord {
        // The IDs of HTTP requests derive from this key and from offsets that only this shard knows.
        let lease_key =
            wanted.lease_key.map(|[high, low]| [high ^ u64::from(self.db.shard().0), low]);
        DeploymentRecord { records_before, lease_key, ..wanted.clone() }
    }

    /// Commits the copies of these resources. If that takes several commits, the shard accepts no records in between.
    async fn commit_replicas(
        &self,
        all: &Catalog,
        mut names: &[ResourceName],
        starts: &BTreeMap<LaneId, Offset>,
        first: &FirstStarts,
    ) -> Result<(), Error> {
        while !names.is_empty() {
            let plan = |own: &CatalogCopy| {
                let mut change = CatalogChange {
                    is_local: true,
                    class: CommitClass::Housekeeping,
                    ..CatalogChange::default()
                };
                let mut bytes = 0;
                for (done, name) in names.iter().enumerate() {
                    if bytes >= COMMIT_BYTES || change.cursors.len() >= COMMIT_CURSORS {
                        self.db.peers.set_current(false);
                        return Ok((change, done));
                    }
                    let before = change.catalog.len();
                    match name {
                        ResourceName::Topic(name) => {
                            self.plan_topic_replica(own, all, name, &mut change)
                        }
                        ResourceName::Deployment(name) => {
                            self.plan_replica(own, all, name, starts, first, &mut change)?
                        }
                    }
                    bytes += change.catalog[before..]
                        .iter()
                        .map(|record| BatchBuilder::encoded_bytes(&record.encode()))
                        .sum::<usize>();
                }
                Ok((change, names.len()))
            };
            names = &names[self.db.change_catalog(plan).await?..];
        }
        Ok(())
    }

    fn plan_topic_replica(
        &self,
        own: &Catalog,
        all: &Catalog,
        name: &TopicName,
        change: &mut CatalogChange,
    ) {
        let wanted = self.topic_replica(all, name);
        if let Some(deleted) = own.topic(name)
            && wanted.as_ref().is_none_or(|wanted| wanted.id != deleted.id)
        {
            change.segments.extend(self.db.starts_of(deleted.stored_partitions()));
            change.catalog.push(CatalogRecord::Topic(name.clone(), None));
        }
        if wanted.is_some() {
            change.catalog.push(CatalogRecord::Topic(name.clone(), wanted));
        }
    }

    /// Starts all deployments, or stops them because their definitions may have changed.
    pub(crate) async fn set_current(&self, is_current: bool) {
        if self.db.peers.set_current(is_current) == is_current {
            return;
        }
        if is_current {
            self.supervisor.start_all();
        } else {
            let catalog = self.db.views.catalog();
            self.supervisor
                .reactivate(catalog.deployments().map(|(name, _)| name.clone()).collect())
                .await;
        }
    }

    /// The positions of a deployment's lanes in its sources.
    pub(crate) fn lane_starts(&self, name: &DeploymentName) -> Result<Vec<StartOffset>, Error> {
        let catalog = self.db.views.catalog();
        let id = catalog.existing(name)?.id;
        let sources =
            catalog.active_version(name).into_iter().flat_map(|version| &version.settings.on);
        let start = |lane: LaneId| {
            let topic = catalog.topic_name(lane.source.topic)?.clone();
            Some(start_of(topic, lane, &self.db.views.cursor(lane)?))
        };
        Ok(catalog.lanes(id, sources).into_iter().filter_map(start).collect())
    }

    /// The offsets at which the new lanes of a deployment begin, on the partitions that this shard already has.
    async fn replica_starts(
        &self,
        own: &Catalog,
        all: &Catalog,
        name: &DeploymentName,
        cut_off: Option<Timestamp>,
    ) -> Result<Vec<(LaneId, Offset)>, Error> {
        let wanted = all.existing(name)?;
        let mut starts = Vec::new();
        let Some(active) = all.active_version(name) else { return Ok(starts) };
        let Some(delivery) = active.settings.delivery() else { return Ok(starts) };
        // A deploy activates a version that is new, and the last.
        let number = wanted.active_version;
        let is_old = own.version(name, number).is_some() || all.version(name, number + 1).is_some();
        let activation = match own.deployment(name).filter(|record| record.id == wanted.id) {
            None => Activation::First,
            Some(record) if record.active_version != number && is_old => {
                Activation::Rollback { cut_off }
            }
            Some(_) => Activation::Deploy,
        };
        let from = activation.start(delivery.from, active.created_ts, self.db.now());
        for lane in own.lanes(wanted.id, &active.settings.on) {
            if self.db.views.cursor(lane).is_none() {
                starts.push((lane, self.db.position(lane.source, from).await?));
            }
        }
        Ok(starts)
    }

    fn plan_replica(
        &self,
        catalog: &CatalogCopy,
        all: &Catalog,
        name: &DeploymentName,
        starts: &BTreeMap<LaneId, Offset>,
        first: &FirstStarts,
        change: &mut CatalogChange,
    ) -> Result<(), Error> {
        let wanted = all.deployment(name);
        let mut own = catalog.deployment(name);
        if own.take_if(|own| wanted.is_none_or(|wanted| wanted.id != own.id)).is_some() {
            self.plan_deletion(catalog, name, change)?;
            first.lock().remove(name);
        }
        let Some((wanted, active)) = wanted.zip(all.active_version(name)) else { return Ok(()) };
        let settings = &active.settings;
        let records_before = match own {
            Some(own) if own.active_version == wanted.active_version => own.records_before,
            Some(own) => self.end_version(name, own, catalog, settings, change),
            None => 0,
        };
        let known = own.map(|_| catalog.version_numbers(name)).unwrap_or_default();
        for (number, version) in
            all.stored_versions(name).filter(|(number, _)| !known.contains(number))
        {
            let version = VersionRecord { records: 0, ..version.clone() };
            change.catalog.push(CatalogRecord::Version(name.clone(), number, Some(version)));
        }
        let mut replica = self.deployment_replica(wanted, records_before);
        // Each shard resets its own lanes.
        let resetting = DesiredState::Paused { reason: RESET_PAUSE_REASON.to_owned() };
        if let Some(own) = own.filter(|own| own.state == resetting || wanted.state == resetting) {
            replica.state = own.state.clone();
        }
        change.catalog.push(CatalogRecord::Deployment(name.clone(), Some(replica)));
        for number in known.into_iter().filter(|number| all.version(name, *number).is_none()) {
            change.catalog.push(CatalogRecord::Version(name.clone(), number, None));
        }
        if self.supervisor.has_lanes_of(wanted) {
            let deployment = wanted.id;
            self.plan_requests(deployment, settings.http(), change);
            let start = |source| {
                Ok(starts.get(&LaneId { deployment, source }).copied().unwrap_or_default())
            };
            let began = self.db.plan_lanes(deployment, settings, start, catalog, change)?;
            if own.is_none() {
                first.lock().insert(name.clone(), began);
            }
        }
        Ok(())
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
