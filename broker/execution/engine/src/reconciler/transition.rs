//! The commit that takes a shard from its catalog to a wanted one.
//!
//! A shard's copy of a resource has the IDs and settings of its definition, but cursors and counts of its own.

use std::collections::BTreeMap;

use logmill_catalog::Catalog;
use logmill_model::internal::{ResourceName, TopicRecord};
use logmill_model::{
    CommitClass, DeploymentName, DeploymentSpec, DesiredState, LaneId, PartitionId, TopicName,
};
use logmill_state::database::{CatalogChange, Database};
use logmill_state::internal::{CatalogRecord, DeploymentRecord, SegmentsRecord, VersionRecord};
use logmill_wire::StartOffset;

use crate::Error;
use crate::reconciler::{Reconciler, Starts};

/// A commit in the making. Add topics before deployments.
pub(crate) struct Transition<'a> {
    reconciler: &'a Reconciler,
    wanted: &'a Catalog,
    starts: &'a Starts,
    /// The shard's catalog, with the topics that were added.
    own: Catalog,
    pub(crate) change: CatalogChange,
    /// Where the lanes of each added deployment continue.
    pub(crate) began: BTreeMap<DeploymentName, Vec<StartOffset>>,
}

impl Reconciler {
    pub(crate) fn transition<'a>(
        &'a self,
        own: &Catalog,
        wanted: &'a Catalog,
        starts: &'a Starts,
    ) -> Transition<'a> {
        let change = CatalogChange { class: CommitClass::Housekeeping, ..CatalogChange::default() };
        Transition {
            reconciler: self,
            wanted,
            starts,
            own: own.clone(),
            change,
            began: BTreeMap::new(),
        }
    }

    pub(super) fn topic_replica(&self, all: &Catalog, name: &TopicName) -> Option<TopicRecord> {
        let mut topic = TopicRecord::clone(all.topic(name)?);
        topic.layout.here = self.db.directory.shard;
        Some(topic)
    }
}

impl Transition<'_> {
    /// Creates, changes or deletes the copy of a resource.
    pub(crate) fn add(&mut self, name: &ResourceName) -> Result<(), Error> {
        match name {
            ResourceName::Topic(name) => self.add_topic(name),
            ResourceName::Deployment(name) => self.add_deployment(name)?,
        }
        Ok(())
    }

    fn add_topic(&mut self, name: &TopicName) {
        let wanted = self.reconciler.topic_replica(self.wanted, name);
        let deleted = self
            .own
            .topic(name)
            .filter(|own| wanted.as_ref().is_none_or(|wanted| wanted.id != own.id));
        if let Some(deleted) = deleted {
            self.change
                .segments
                .extend(self.reconciler.db.topics.start_tombstones(deleted.stored_partitions()));
        }
        for topic in [deleted.map(|_| None), wanted.map(Some)].into_iter().flatten() {
            let record = CatalogRecord::Topic(name.clone(), topic);
            self.own.apply(&record);
            self.change.catalog.push(record);
        }
    }

    fn add_deployment(&mut self, name: &DeploymentName) -> Result<(), Error> {
        let Reconciler { db, supervisor, .. } = self.reconciler;
        let wanted = self.wanted.deployment(name);
        let mut own = self.own.deployment(name).cloned();
        if let Some(deleted) = own.take_if(|own| wanted.is_none_or(|wanted| wanted.id != own.id)) {
            self.delete_deployment(name, &deleted);
        }
        let Some((wanted, settings)) = wanted.zip(self.wanted.settings(name)) else {
            return Ok(());
        };
        let records_before = match &own {
            Some(own) if own.active_version == wanted.active_version => own.records_before,
            Some(own) => self.end_version(name, own, settings),
            None => 0,
        };
        let mut replica = DeploymentRecord { records_before, ..DeploymentRecord::clone(wanted) };
        // Each shard resets its own lanes.
        if let Some(own) = own.as_ref().filter(|own| {
            own.state == DesiredState::Resetting || wanted.state == DesiredState::Resetting
        }) {
            replica.state = own.state.clone();
        }
        let known = own.map(|_| self.own.version_numbers(name)).unwrap_or_default();
        let records = &mut self.change.catalog;
        for (number, version) in
            self.wanted.stored_versions(name).filter(|(number, _)| !known.contains(number))
        {
            records.push(CatalogRecord::Version(
                name.clone(),
                number,
                Some(VersionRecord { records: 0, ..version.clone() }),
            ));
        }
        records.push(CatalogRecord::Deployment(name.clone(), Some(replica)));
        for number in
            known.into_iter().filter(|number| self.wanted.version(name, *number).is_none())
        {
            records.push(CatalogRecord::Version(name.clone(), number, None));
        }
        if !supervisor.has_lanes_of(wanted) {
            return Ok(());
        }
        // The lane that sends HTTP requests outlives the grants, since it may have pending ones.
        let sends = !settings.http().is_empty() && db.views.requests_lane(wanted.id).is_none();
        if let Some(source) = PartitionId::requests_of(wanted.id).filter(|_| sends) {
            self.change
                .start_lane(LaneId { deployment: wanted.id, source }, db.log.start_offset(source));
        }
        let start = |source| {
            self.starts
                .get(name)
                .and_then(|starts| starts.get(&source))
                .copied()
                .unwrap_or_default()
        };
        let began = db.lanes.plan(wanted.id, settings, start, &self.own, &mut self.change)?;
        self.began.insert(name.clone(), began);
        Ok(())
    }

    fn delete_deployment(&mut self, name: &DeploymentName, record: &DeploymentRecord) {
        let Self { reconciler, own, change, .. } = self;
        change.catalog.push(CatalogRecord::Deployment(name.clone(), None));
        for number in own.version_numbers(name) {
            change.catalog.push(CatalogRecord::Version(name.clone(), number, None));
        }
        let views = &reconciler.db.views;
        for (lane, cursor) in
            views.lanes_of(record.id).into_iter().chain(views.requests_lane(record.id))
        {
            change.end_lane(lane, &cursor);
        }
        // This includes the start records that retention may commit before this change.
        change
            .segments
            .extend(record.partition_ids().map(|partition| SegmentsRecord::Start(partition, None)));
    }

    /// Finalizes the record count of the active version. Returns the baseline for the next one.
    fn end_version(
        &mut self,
        name: &DeploymentName,
        record: &DeploymentRecord,
        next: &DeploymentSpec,
    ) -> u64 {
        let db = &self.reconciler.db;
        if let Some(active) = self.own.active_version(name) {
            let ended = VersionRecord {
                records: active.records + settled_by_version(db, record),
                ..VersionRecord::clone(active)
            };
            self.change.catalog.push(CatalogRecord::Version(
                name.clone(),
                record.active_version,
                Some(ended),
            ));
        }
        // Lanes on other topics are removed, with their counts.
        let kept = self
            .own
            .lanes(record.id, next.inputs())
            .into_iter()
            .filter_map(|lane| db.views.cursor(lane));
        kept.map(|cursor| cursor.record.counts.settled()).sum()
    }
}

/// The number of records that a deployment has settled since its version was activated.
pub(crate) fn settled_by_version(db: &Database, record: &DeploymentRecord) -> u64 {
    let settled: u64 =
        db.views.lanes_of(record.id).iter().map(|(_, cursor)| cursor.record.counts.settled()).sum();
    settled.saturating_sub(record.records_before)
}
