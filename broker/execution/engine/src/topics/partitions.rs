//! Adds partitions to a topic, with the lanes of the consumers that read it.

use logmill_model::{DeploymentName, Offset, Order, Owner, PartitionId, TopicName, limits};
use logmill_state::database::CatalogChange;
use logmill_state::internal::{CatalogRecord, TopicRecord};
use logmill_state::views::catalog::Catalog;

use crate::Error;
use crate::settings::{check_owner, stream};
use crate::topics::Topics;
use crate::topics::plan::key_remapping;

impl Topics {
    /// Durably grows a topic to this many partitions. Keys may then map to other partitions, so the
    /// request is rejected while a consumer depends on key affinity, unless `accepts_moved_keys`. The
    /// error names only the consumers that are `visible`.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`], [`Error::PartitionCount`], [`Error::FewerPartitions`], [`Error::KeysRemapped`];
    /// [`Error::TimersTopic`]; [`Error::InvalidParameter`] if it has an owner other than `owner`, or the count
    /// does not fit the lanes of a stream module.
    pub async fn add_partitions(
        &self,
        name: &TopicName,
        partitions: u32,
        accepts_moved_keys: bool,
        owner: Option<&Owner>,
        visible: impl Fn(&DeploymentName) -> bool + Sync,
    ) -> Result<(), Error> {
        if partitions > limits::PARTITIONS_MAX {
            return Err(Error::PartitionCount { asked: partitions });
        }
        let topic = self.db.topic(name)?;
        self.db.init_group_offsets(topic.id, topic.partitions..partitions).await?;
        let change = |catalog: &logmill_state::views::catalog::CatalogCopy| {
            let topic = catalog.topic(name).ok_or_else(|| Error::UnknownTopic(name.clone()))?;
            check_owner(format_args!("topic {name}"), topic.owner.as_ref(), owner)?;
            if partitions < topic.partitions {
                let has = topic.partitions;
                let topic = name.clone();
                return Err(Error::FewerPartitions { topic, has });
            }
            let mut change = CatalogChange::default();
            if partitions == topic.partitions {
                return Ok((change, Vec::new()));
            }
            catalog.require_ordinary(name)?;
            super::placement::check_partitions(name, topic.shards(), partitions)?;
            stream::check_growth(catalog, name, partitions)?;
            let consumers = consumers_of(catalog, name);
            if !accepts_moved_keys
                && let Some(consequence) = self.remapping(name, partitions, &visible)
            {
                return Err(Error::KeysRemapped { topic: name.clone(), consequence });
            }
            let topic = TopicRecord { partitions, ..(**topic).clone() };
            change.catalog.push(CatalogRecord::Topic(name.clone(), Some(topic)));
            for consumer in &consumers {
                let id = catalog.existing(consumer)?.id;
                let Some(version) = catalog.active_version(consumer) else { continue };
                self.db.plan_lanes(
                    id,
                    &version.settings,
                    |_| Ok(Offset::ZERO),
                    catalog,
                    &mut change,
                )?;
            }
            Ok((change, consumers))
        };
        for consumer in self.db.change_catalog(change).await? {
            let _control = self.supervisor.control.lock(&consumer).await;
            self.supervisor.activate(&consumer).await;
        }
        Ok(())
    }

    /// Makes the shards that write to a topic from elsewhere use its new partitions.
    ///
    /// # Errors
    /// [`Error::NotReplicated`].
    pub async fn announce_partitions(&self, name: &TopicName) -> Result<(), Error> {
        self.db.announce_partitions(name).await
    }

    /// Describes the effect of growing a topic to this many partitions, if a consumer depends on key
    /// affinity. Names only the consumers that are `visible`.
    #[must_use]
    pub fn remapping(
        &self,
        name: &TopicName,
        partitions: u32,
        visible: impl Fn(&DeploymentName) -> bool,
    ) -> Option<String> {
        let catalog = self.db.views.catalog();
        catalog.topic(name).filter(|topic| topic.partitions < partitions)?;
        let consumers = consumers_of(&catalog, name);
        let by_key =
            consumers.iter().filter(|consumer| self.needs_key_affinity(&catalog, consumer, name));
        let (shown, hidden): (Vec<_>, Vec<_>) = by_key.partition(|consumer| visible(consumer));
        let others = hidden.first().map(|_| "some that this token cannot access");
        let by_key = shown.into_iter().map(DeploymentName::as_str).chain(others);
        let by_key = by_key.collect::<Vec<_>>().join(", ");
        (!by_key.is_empty()).then(|| {
            format!(
                "{}, although these deployments rely on keyed state or per-key order: {by_key}",
                key_remapping(name)
            )
        })
    }

    /// Whether a consumer has state, or keeps the order of keys. The keys of a stream module's source stay
    /// in their lane, but the values of a table's key would have no order across two partitions.
    fn needs_key_affinity(
        &self,
        catalog: &Catalog,
        name: &DeploymentName,
        topic: &TopicName,
    ) -> bool {
        if let Some(stream) =
            catalog.active_version(name).and_then(|version| version.settings.stream())
        {
            return stream.tables.contains(topic);
        }
        let is_ordered = catalog
            .active_version(name)
            .and_then(|version| version.settings.delivery())
            .is_some_and(|delivery| delivery.order == Order::Key);
        let state = catalog.deployment(name).and_then(|record| PartitionId::state_of(record.id));
        let log = &self.db.log;
        // This shard knows only its own part of the state.
        let is_spread = catalog.topic(topic).is_some_and(|topic| topic.layout.is_some());
        let is_consumer = catalog
            .active_version(name)
            .is_some_and(|version| version.settings.consumer().is_some());
        is_ordered
            || (is_spread && is_consumer)
            || state.is_some_and(|id| log.start_offset(id) < log.end_offset(id))
    }
}

/// The consumers that read a topic, as a source or as a table.
pub(crate) fn consumers_of(catalog: &Catalog, topic: &TopicName) -> Vec<DeploymentName> {
    let consumers = catalog.deployments().filter(|(_, record)| record.world.has_lanes());
    let reads = |name: &DeploymentName| {
        catalog.active_version(name).is_some_and(|version| {
            version.settings.on.contains(topic) || version.settings.tables().contains(topic)
        })
    };
    consumers.map(|(name, _)| name).filter(|name| reads(name)).cloned().collect()
}
