//! Adds partitions to a topic, with the lanes of the consumers that read it.

use crate::settings::placement;
use crate::supervisor::placement::consumers_of;
use logmill_model::{DeploymentName, Owner, TopicName, limits};
use logmill_state::database::CatalogChange;
use logmill_state::internal::{CatalogRecord, TopicRecord};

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
        let catalog = self.db.views.catalog();
        let partitions = placement::partitions_for(&catalog, name, partitions);
        if !topic.is_spread()
            && (TopicRecord { partitions, ..TopicRecord::clone(&topic) }).is_spread()
        {
            for reader in catalog.readers_of(name).map(|(reader, _)| reader).collect::<Vec<_>>() {
                self.supervisor.check_unclaimed(reader).await?;
                if let Some(digest) =
                    catalog.active_version(reader).and_then(|active| active.digest)
                    && placement::calls_claim_key(
                        &self.supervisor.modules.get(digest).await?.description().imports,
                    )
                {
                    return Err(placement::spread_claims());
                }
            }
        }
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
            let grown = TopicRecord { partitions, ..(**topic).clone() };
            super::placement::check(name, &grown)?;
            stream::check_growth(catalog, name, partitions)?;
            if !accepts_moved_keys
                && let Some(consequence) = self.remapping(name, partitions, &visible)
            {
                return Err(Error::KeysRemapped { topic: name.clone(), consequence });
            }
            change.catalog.push(CatalogRecord::Topic(name.clone(), Some(grown)));
            let readers = self.supervisor.place(catalog, &mut change, None)?;
            Ok((change, readers))
        };
        self.supervisor.reactivate(self.db.change_catalog(change).await?).await;
        Ok(())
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
        let by_key = consumers
            .iter()
            .filter(|consumer| self.supervisor.needs_key_affinity(&catalog, consumer, name));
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
}
