//! Keeps deployments in the shards of their sources when either changes.
//!
//! A topic is *spread* if its partitions are distributed over the shards. To *place* a deployment
//! is to choose the shards that run it.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::internal::{CatalogRecord, ResourceName, TopicRecord, needs_controller};
use logmill_model::{CommitClass, DeploymentName, Order, TopicName, World};
use logmill_wire::{Change, TopicSpec};

use crate::dependencies::written_topics;
use crate::planner::{Command, Planner};
use crate::settings::{placement, rejected};
use crate::{Catalog, DeploymentMeasure, Error};

/// The reason for rejecting a change that would add partitions to a dead-letter topic whose readers
/// depend on its keys.
pub(super) const KEYED_DEAD_LETTERS: &str = "a dead-letter topic needs a partition for each shard of the sources, but its readers rely on keyed state or per-key order; add the partitions with `logmill topic alter`";

impl Planner<'_> {
    /// Stores the changed definition of a topic. If it has gained partitions, its readers restart
    /// and get lanes on them, in whichever shards those are.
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

    /// Sets the shards of a deployment, and grows its dead-letter topic until each of them has a
    /// partition. `reject` turns the reason why the deployment cannot be placed into an error.
    pub(super) fn place(
        &mut self,
        name: &DeploymentName,
        reject: &dyn Fn(String) -> Error,
    ) -> Result<(), Error> {
        // Store the deployment first, since growing the topic places the deployment again.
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

    /// Returns the readers of a topic that rely on each key staying in its partition.
    pub(super) fn keyed_readers(&self, topic: &TopicName) -> Vec<DeploymentName> {
        keyed_readers(&self.catalog, topic, |name| {
            self.measure_deployment(name, DeploymentMeasure::WithState) > 0
        })
    }
}

/// Returns the readers of a topic that rely on each key staying in its partition: those that keep
/// the order of keys, and the consumers for which `has_state` returns `true`.
///
/// A stream module counts only if it reads the topic as a table. The keys of its sources stay in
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

/// Returns the deployments with lanes that read a topic, as a source or as a table.
fn consumers_of(catalog: &Catalog, topic: &TopicName) -> Vec<DeploymentName> {
    let tables = catalog
        .targeting(topic)
        .filter(|(_, user)| user.tables().contains(topic) && !user.on.contains(topic));
    let readers =
        catalog.readers_of(topic).chain(tables).filter(|(_, user)| user.world().has_lanes());
    readers.map(|(name, _)| name.clone()).collect()
}

/// Edits the `commands` of a project so that some of its new topics are not spread. This applies to
/// a topic whose definition leaves the choice open, if a deployment reads it together with a topic
/// that is not spread, or compares idempotency keys across all of its records.
pub fn choose_spread(catalog: &Catalog, commands: &mut [Command]) {
    // The `spread` setting of each new topic.
    let mut spread_settings = BTreeMap::new();
    // For each topic, the source lists of the deployments that read it.
    let mut read_with = BTreeMap::<&TopicName, Vec<&[TopicName]>>::new();
    let mut unspread = Vec::new();
    for command in commands {
        let sources = match command {
            Command::Change(Change::TopicDefine(spec)) if catalog.topic(&spec.topic).is_none() => {
                let TopicSpec { topic, policy, placement, .. } = &mut **spec;
                let needs_one_shard =
                    policy.dedupes_topic_wide() || needs_controller(topic, policy);
                if needs_one_shard || placement.spread == Some(false) {
                    unspread.push(&*topic);
                }
                spread_settings.insert(&*topic, &mut placement.spread);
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
            read_with.entry(source).or_default().push(sources);
            if catalog.topic(source).is_some_and(|topic| !topic.layout.placement.spread) {
                unspread.push(source);
            }
        }
    }

    // All sources of a deployment must be spread alike, so the choice propagates through its readers.
    while let Some(topic) = unspread.pop() {
        if let Some(spread) = spread_settings.remove(topic) {
            spread.get_or_insert(false);
        }
        unspread.extend(read_with.remove(topic).into_iter().flatten().flatten());
    }
}

/// Returns the catalog against which a project's `commands` can be planned to check them for a
/// cluster of `shard_count` shards. It has the topics and filters of `catalog`, except for the
/// topics that the commands define or that the project's deployments would create for their own
/// records. `create_topics` tells whether a deploy creates missing topics.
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
        if create_topics {
            let implicit = written_topics(settings).filter(|topic| !catalog.is_route_only(topic));
            defined.extend(implicit.cloned());
        }
        defined.extend(settings.timers().cloned());
    }

    let mut result = Catalog::default();
    for mut record in catalog.records() {
        let is_kept = match &mut record {
            CatalogRecord::Topic(name, topic) => {
                if let Some(topic) = topic {
                    topic.layout.shard_count = shard_count;
                }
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
