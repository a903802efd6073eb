//! Keeps deployments in the shards of their sources when either changes.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::internal::{CatalogRecord, ResourceName, TopicRecord, needs_controller};
use logmill_model::{CommitClass, DeploymentName, Order, TopicName, World};
use logmill_wire::{Change, TopicSpec};

use crate::dependencies::written_topics;
use crate::planner::{Command, Planner};
use crate::settings::{placement, rejected};
use crate::{Catalog, DeploymentMeasure, Error};

pub(super) const KEYED_DEAD_LETTERS: &str = "a dead-letter topic needs a partition for each shard of the sources, but its readers rely on keyed state or per-key order; add the partitions with `logmill topic alter`";

impl Planner<'_> {
    /// Stores a changed topic. Its readers get lanes on added partitions, in whichever shards those are.
    pub(super) fn replace_topic(
        &mut self,
        name: &TopicName,
        mut topic: TopicRecord,
    ) -> Result<(), Error> {
        let before = self.topic(name)?;
        if before == topic {
            return Ok(());
        }
        if before.partitions < topic.partitions {
            topic.earlier_partitions.push(before.partitions);
            topic.grown_ts = Some(self.environment.now);
            self.step.class = Some(CommitClass::Produce);
            for reader in consumers_of(&self.catalog, name) {
                self.restart(&reader);
                self.step.changed.insert(ResourceName::Deployment(reader));
            }
        }
        self.put_topic(name, topic);
        if self.environment.shard_count > 1 {
            for user in Vec::from_iter(self.catalog.users_of(name).cloned()) {
                self.place(&user, &|why| {
                    Error::InvalidChange(format!(
                        "cannot change topic {name} while a deployment uses it: {why}"
                    ))
                })?;
            }
        }
        Ok(())
    }

    /// Sets the shards of a deployment, and grows its dead-letter topic until each of them has a partition.
    pub(super) fn place(
        &mut self,
        name: &DeploymentName,
        reject: &dyn Fn(String) -> Error,
    ) -> Result<(), Error> {
        // The deployment first, since the topic's growth places it again.
        for record in placement::place_one(&self.catalog, name).map_err(reject)?.into_iter().rev() {
            let CatalogRecord::Topic(topic, Some(grown)) = record else {
                self.put(&record);
                continue;
            };
            if !self.keyed_readers(&topic).is_empty() {
                return Err(rejected(KEYED_DEAD_LETTERS));
            }
            self.replace_topic(&topic, grown)?;
        }
        Ok(())
    }

    pub(super) fn keyed_readers(&self, topic: &TopicName) -> Vec<DeploymentName> {
        keyed_readers(&self.catalog, topic, |name| {
            self.of_deployment(name, DeploymentMeasure::WithState) > 0
        })
    }
}

/// The readers of a topic that have state, or keep the order of keys. The keys of a stream module's source stay in
/// their lane, but the values of a table's key would have no order across two partitions.
pub(super) fn keyed_readers(
    catalog: &Catalog,
    topic: &TopicName,
    has_state: impl Fn(&DeploymentName) -> bool,
) -> Vec<DeploymentName> {
    let mut readers = consumers_of(catalog, topic);
    readers.retain(|name| {
        catalog.settings(name).is_some_and(|settings| match settings.stream() {
            Some(stream) => stream.tables.contains(topic),
            None => {
                settings.delivery().is_some_and(|delivery| delivery.order == Order::Key)
                    || (settings.consumer().is_some() && has_state(name))
            }
        })
    });
    readers
}

/// The deployments with lanes that read a topic, as a source or as a table.
fn consumers_of(catalog: &Catalog, topic: &TopicName) -> Vec<DeploymentName> {
    let tables = catalog
        .targeting(topic)
        .filter(|(_, user)| user.tables().contains(topic) && !user.on.contains(topic));
    let readers =
        catalog.readers_of(topic).chain(tables).filter(|(_, user)| user.world().has_lanes());
    readers.map(|(name, _)| name.clone()).collect()
}

/// Keeps the new topics of a project in one shard if they leave that open, and a deployment reads them with
/// topic-wide idempotency or together with a topic that is not spread.
pub fn choose_spread(catalog: &Catalog, commands: &mut [Command]) {
    let mut open = BTreeMap::new();
    let mut readers = BTreeMap::<&TopicName, Vec<&[TopicName]>>::new();
    let mut unspread = Vec::new();
    for command in commands {
        let sources = match command {
            Command::Change(Change::TopicDefine(spec)) if catalog.topic(&spec.topic).is_none() => {
                let TopicSpec { topic, policy, placement, .. } = &mut **spec;
                let needs_one_shard =
                    policy.dedupes_topic_wide() || needs_controller(topic, policy);
                unspread.extend(
                    (needs_one_shard || placement.spread == Some(false)).then_some(&*topic),
                );
                open.insert(&*topic, &mut placement.spread);
                continue;
            }
            Command::Change(Change::ModuleDeploy(deploy)) => {
                let patch = &deploy.0.patch;
                let sources = patch.on.as_deref().unwrap_or_default();
                if patch.claims_topic_wide(&deploy.0.name) {
                    unspread.extend(sources);
                }
                sources
            }
            Command::Change(Change::WebhookDefine(webhook)) => &webhook.on,
            _ => continue,
        };
        for source in sources {
            readers.entry(source).or_default().push(sources);
            unspread.extend(
                catalog
                    .topic(source)
                    .filter(|topic| !topic.layout.placement.spread)
                    .map(|_| source),
            );
        }
    }
    while let Some(topic) = unspread.pop() {
        if let Some(spread) = open.remove(topic) {
            spread.get_or_insert(false);
        }
        unspread.extend(readers.remove(topic).into_iter().flatten().flatten());
    }
}

/// What a project may rely on in a cluster of this many shards: the topics and filters of a catalog, without the
/// topics that its commands define, or that its deployments would create for their own records.
pub fn in_cluster(
    catalog: &Catalog,
    commands: &[Command],
    shard_count: u16,
    create_topics: bool,
) -> Catalog {
    let mut defined = BTreeSet::from_iter(commands.iter().filter_map(Command::defined_topic));
    let deployed = commands.iter().filter_map(|command| match command {
        Command::Change(Change::ModuleDeploy(deploy)) => catalog.settings(&deploy.0.name),
        Command::Change(Change::WebhookDefine(webhook)) => catalog.settings(&webhook.name),
        _ => None,
    });
    for settings in deployed {
        let implicit =
            written_topics(settings).filter(|topic| create_topics && !catalog.is_route_only(topic));
        defined.extend(implicit.chain(settings.timers()).cloned());
    }
    let mut result = Catalog::default();
    for mut record in catalog.records() {
        let is_kept = match &mut record {
            CatalogRecord::Topic(name, topic) => {
                topic.iter_mut().for_each(|topic| topic.layout.shard_count = shard_count);
                !defined.contains(name)
            }
            CatalogRecord::Deployment(name, _) | CatalogRecord::Version(name, ..) => {
                catalog.deployment(name).is_some_and(|found| found.world == World::Filter)
            }
        };
        if is_kept {
            result.apply(&record);
        }
    }
    result
}
