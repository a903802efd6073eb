//! The part of a placement that depends on what the deployments have done, and on their lanes.

use logmill_model::internal::CatalogRecord;
use logmill_model::{DeploymentId, DeploymentName, Offset, Order, PartitionId, TopicName};
use logmill_state::database::CatalogChange;
use logmill_state::views::catalog::Catalog;

use super::Supervisor;
use crate::Error;
use crate::settings::{placement, rejected};

impl Supervisor {
    /// [Places](placement::place) the deployments of a change, and adds the cursors for the partitions that it adds,
    /// `except` those of one deployment. Returns the deployments to restart.
    pub(crate) fn place(
        &self,
        catalog: &Catalog,
        change: &mut CatalogChange,
        except: Option<&DeploymentName>,
    ) -> Result<Vec<DeploymentName>, Error> {
        if self.db.directory.shard_count() > 1 {
            for topic in placement::place(catalog, change)? {
                if consumers_of(catalog, &topic)
                    .iter()
                    .any(|name| self.needs_key_affinity(catalog, name, &topic))
                {
                    return Err(rejected(
                        "a dead-letter topic needs a partition for each shard of the sources, but its readers rely on keyed state or per-key order; add the partitions with `logmill topic alter`",
                    ));
                }
            }
        }
        let mut readers = Vec::new();
        for record in &change.catalog {
            if let CatalogRecord::Topic(name, Some(topic)) = record
                && catalog.topic(name).is_some_and(|before| before.partitions < topic.partitions)
            {
                readers.extend(
                    consumers_of(catalog, name).into_iter().filter(|reader| Some(reader) != except),
                );
            }
        }
        readers.sort();
        readers.dedup();
        for name in &readers {
            let Some((record, active)) = catalog.deployment(name).zip(catalog.active_version(name))
            else {
                continue;
            };
            self.db.plan_lanes(
                record.id,
                &active.settings,
                |_| Ok(Offset::ZERO),
                catalog,
                change,
            )?;
        }
        Ok(readers)
    }

    /// Checks that a deployment which runs in one shard has no claims that other shards would miss.
    pub(crate) async fn check_unclaimed(&self, name: &DeploymentName) -> Result<(), Error> {
        let catalog = self.db.views.catalog();
        let Some(record) = catalog.deployment(name).filter(|record| record.world.has_module())
        else {
            return Ok(());
        };
        let [shard] = record.shards[..] else { return Ok(()) };
        let has_claims = match shard == self.db.shard() {
            true => self.has_claims(record.id),
            false => self.db.peers.has_claims(shard, record.id).await?,
        };
        if has_claims { Err(placement::spread_claims()) } else { Ok(()) }
    }

    /// Whether a consumer has claims in this shard.
    pub(crate) fn has_claims(&self, id: DeploymentId) -> bool {
        PartitionId::claims_of(id).is_some_and(|claims| !self.db.log.ends(claims).is_empty())
    }

    /// Whether a consumer has state, or keeps the order of keys. The keys of a stream module's source stay in their
    /// lane, but the values of a table's key would have no order across two partitions.
    pub(crate) fn needs_key_affinity(
        &self,
        catalog: &Catalog,
        name: &DeploymentName,
        topic: &TopicName,
    ) -> bool {
        let Some((record, active)) = catalog.deployment(name).zip(catalog.active_version(name))
        else {
            return false;
        };
        let settings = &active.settings;
        if let Some(stream) = settings.stream() {
            return stream.tables.contains(topic);
        }
        // This shard knows only its own part of the state.
        let may_have_state = record.shards != [self.db.shard()]
            || PartitionId::state_of(record.id)
                .is_some_and(|state| !self.db.log.ends(state).is_empty());
        settings.delivery().is_some_and(|delivery| delivery.order == Order::Key)
            || (settings.consumer().is_some() && may_have_state)
    }
}

/// The deployments with lanes that read a topic, as a source or as a table.
pub(crate) fn consumers_of(catalog: &Catalog, topic: &TopicName) -> Vec<DeploymentName> {
    let tables = catalog
        .targeting(topic)
        .filter(|(_, user)| user.tables().contains(topic) && !user.on.contains(topic));
    let readers =
        catalog.readers_of(topic).chain(tables).filter(|(_, user)| user.world().has_lanes());
    readers.map(|(name, _)| name.clone()).collect()
}
