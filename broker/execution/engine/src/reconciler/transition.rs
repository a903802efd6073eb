//! Builds the commit that takes a shard from its own catalog to a *wanted* one.
//!
//! A *resource* is a topic or a deployment. A shard's copy of a resource, its *replica*, has the
//! IDs and settings of the wanted definition, but its own cursors and record counts.

use std::collections::BTreeMap;

use logmill_catalog::Catalog;
use logmill_model::internal::{ResourceName, TopicRecord};
use logmill_model::{
    CommitClass, DeploymentName, DeploymentSpec, DesiredState, LaneId, PartitionId, TopicName,
};
use logmill_state::database::CatalogChange;
use logmill_state::internal::{CatalogRecord, DeploymentRecord, SegmentsRecord, VersionRecord};
use logmill_state::views::Views;
use logmill_wire::StartOffset;

use crate::Error;
use crate::reconciler::{Reconciler, Starts};

/// A builder for the commit that updates a shard's replicas. Topics must be added before the
/// deployments that use them.
pub(crate) struct Transition<'a> {
    reconciler: &'a Reconciler,
    /// The catalog with the definitions that the shard is to have.
    wanted: &'a Catalog,
    starts: &'a Starts,
    /// The shard's catalog, including the topic changes that were added so far.
    own: Catalog,
    /// The commit that has been built so far.
    pub(crate) change: CatalogChange,
    /// The offsets at which the lanes of each added deployment start or continue.
    pub(crate) start_offsets: BTreeMap<DeploymentName, Vec<StartOffset>>,
}

impl Reconciler {
    /// Starts an empty transition from the shard's catalog `own` to `wanted`. New lanes will begin
    /// at `starts`.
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
            start_offsets: BTreeMap::new(),
        }
    }

    /// Returns the record that this shard stores for a topic of `wanted`, or `None` if `wanted`
    /// has no such topic.
    pub(super) fn topic_replica(&self, wanted: &Catalog, name: &TopicName) -> Option<TopicRecord> {
        let mut topic = TopicRecord::clone(wanted.topic(name)?);
        topic.layout.here = self.db.directory.shard;
        Some(topic)
    }
}

impl Transition<'_> {
    /// Adds the records that create, change or delete the replica of a resource, so that it matches
    /// the wanted catalog.
    pub(crate) fn add(&mut self, name: &ResourceName) -> Result<(), Error> {
        match name {
            ResourceName::Topic(name) => self.add_topic(name),
            ResourceName::Deployment(name) => self.add_deployment(name)?,
        }
        Ok(())
    }

    /// Adds the records that update a topic's replica. If the wanted topic is missing or has
    /// another ID, the existing one is deleted first.
    fn add_topic(&mut self, name: &TopicName) {
        let wanted = self.reconciler.topic_replica(self.wanted, name);
        if let Some(own) = self.own.topic(name)
            && wanted.as_ref().is_none_or(|wanted| wanted.id != own.id)
        {
            let tombstones = self.reconciler.db.topics.start_tombstones(own.stored_partitions());
            self.change.segments.extend(tombstones);
            self.put_topic(name, None);
        }
        if let Some(wanted) = wanted {
            self.put_topic(name, Some(wanted));
        }
    }

    /// Adds a topic's record, or its tombstone if `topic` is `None`, to both the commit and `own`.
    fn put_topic(&mut self, name: &TopicName, topic: Option<TopicRecord>) {
        let record = CatalogRecord::Topic(name.clone(), topic);
        self.own.apply(&record);
        self.change.catalog.push(record);
    }

    /// Adds the records that update a deployment's replica, its versions and its cursors. If the
    /// wanted deployment is missing or has another ID, the existing one is deleted first.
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

        if own.is_some() {
            self.update_settings_of_versions(name);
        }
        let records_before = match &own {
            Some(own) if own.active_version == wanted.active_version => own.records_before,
            Some(own) => self.end_version(name, own, settings),
            None => 0,
        };
        let mut replica = DeploymentRecord { records_before, ..DeploymentRecord::clone(wanted) };
        // Each shard resets its own lanes.
        if let Some(own) = &own
            && (own.state == DesiredState::Resetting || wanted.state == DesiredState::Resetting)
        {
            replica.state = own.state.clone();
        }

        let known = if own.is_some() { self.own.version_numbers(name) } else { Vec::new() };
        let records = &mut self.change.catalog;
        for (number, version) in self.wanted.stored_versions(name) {
            if !known.contains(&number) {
                let version = VersionRecord { records: 0, ..version.clone() };
                records.push(CatalogRecord::Version(name.clone(), number, Some(version)));
            }
        }
        records.push(CatalogRecord::Deployment(name.clone(), Some(replica)));
        for number in known {
            if self.wanted.version(name, number).is_none() {
                records.push(CatalogRecord::Version(name.clone(), number, None));
            }
        }
        if !supervisor.has_lanes_of(wanted) {
            return Ok(());
        }

        // The lane that sends HTTP requests is created with the first HTTP grant. It outlives the
        // grants, since it may have pending requests.
        if !settings.http().is_empty()
            && db.views.requests_lane(wanted.id).is_none()
            && let Some(source) = PartitionId::requests_of(wanted.id)
        {
            let lane = LaneId { deployment: wanted.id, source };
            self.change.start_lane(lane, db.log.start_offset(source));
        }
        let start = |source| {
            let offset = self.starts.get(name).and_then(|starts| starts.get(&source));
            offset.copied().unwrap_or_default()
        };
        let offsets = db.lanes.plan(wanted.id, settings, start, &self.own, &mut self.change)?;
        self.start_offsets.insert(name.clone(), offsets);
        Ok(())
    }

    /// Adds a record for each of the replica's versions whose settings have changed, to both the commit
    /// and `own`. That happens only when their secrets are encrypted with another key.
    fn update_settings_of_versions(&mut self, name: &DeploymentName) {
        for (number, wanted) in self.wanted.stored_versions(name) {
            if let Some(own) = self.own.version(name, number)
                && own.settings != wanted.settings
            {
                let version = VersionRecord {
                    settings: wanted.settings.clone(),
                    ..VersionRecord::clone(own)
                };
                let record = CatalogRecord::Version(name.clone(), number, Some(version));
                self.own.apply(&record);
                self.change.catalog.push(record);
            }
        }
    }

    /// Adds the tombstones of a deployment, its versions, its cursors, and the start offsets of the
    /// partitions that it has in internal topics, such as `_decisions`.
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

    /// Stores the final record count of a deployment's active version, which is being replaced by
    /// one with the settings `next`. Returns the `records_before` for that next version: the
    /// records already settled by the lanes that remain.
    fn end_version(
        &mut self,
        name: &DeploymentName,
        record: &DeploymentRecord,
        next: &DeploymentSpec,
    ) -> u64 {
        let db = &self.reconciler.db;
        if let Some(active) = self.own.active_version(name) {
            let ended = VersionRecord {
                records: active.records + settled_by_version(&db.views, record),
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

/// Returns the number of records that a deployment has settled in this shard since its current
/// version was activated.
pub(crate) fn settled_by_version(views: &Views, record: &DeploymentRecord) -> u64 {
    let settled: u64 =
        views.lanes_of(record.id).iter().map(|(_, cursor)| cursor.record.counts.settled()).sum();
    settled.saturating_sub(record.records_before)
}
