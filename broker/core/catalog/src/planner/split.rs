//! Plans a *split*, which multiplies the number of shards, by laying the catalog out for the new
//! count.
//!
//! Everything in a new shard comes from one old shard: the one whose number is the new shard's
//! number modulo the old count. The first attempt spreads the partitions of all topics that may
//! spread. If that breaks a rule, the topics involved are *confined* to one shard, and the layout
//! is tried again.

use std::collections::BTreeMap;

use logmill_model::internal::{CatalogRecord, DeploymentRecord, TopicRecord};
use logmill_model::{DeploymentName, DeploymentSpec, ShardId, TopicName};

use super::{shards, topics};
use crate::Catalog;
use crate::settings::placement;

/// The facts about a deployment's module that a split depends on, and that the catalog does not
/// hold.
#[derive(Debug, Default)]
pub struct ModuleFacts {
    /// The interfaces that the module of the active version imports.
    pub imports: Vec<String>,
    /// Whether the deployment runs in one shard, and has claimed idempotency keys there.
    pub has_claims: bool,
    /// Whether the module has stored any state.
    pub has_state: bool,
}

/// The definitions after a split.
#[derive(Debug)]
pub struct Layout {
    /// The new catalog of the controller shard.
    pub catalog: Catalog,
    /// The topics that are no longer allowed to spread, each with the reason.
    pub confined: BTreeMap<TopicName, String>,
}

/// A violation of a placement rule in an attempted layout.
struct Obstacle {
    /// The message that describes the violation, including its resource.
    reason: String,
    /// The topics whose confinement to one shard may resolve the violation.
    topics: Vec<TopicName>,
}

/// Spreads all topics over `shard_count` shards, except those that need to be in one.
///
/// # Errors
/// A message for each violation of a placement rule that confining topics cannot resolve.
pub fn plan(
    before: &Catalog,
    shard_count: u16,
    modules: &BTreeMap<DeploymentName, ModuleFacts>,
) -> Result<Layout, Vec<String>> {
    let mut confined = BTreeMap::new();
    loop {
        let mut catalog = lay_out(before, shard_count, &confined);
        let mut obstacles = place_all(&mut catalog, modules);
        obstacles.splice(0..0, check_topics(&catalog));
        if obstacles.is_empty() {
            return Ok(Layout { catalog, confined });
        }

        let confined_before = confined.len();
        for Obstacle { reason, topics } in &obstacles {
            for name in topics {
                // A topic that is already in several shards cannot be confined.
                let can_confine = before
                    .topic(name)
                    .is_some_and(|topic| topic.layout.placement.spread && !topic.is_spread());
                if can_confine {
                    confined.entry(name.clone()).or_insert_with(|| reason.clone());
                }
            }
        }
        if confined.len() == confined_before {
            return Err(obstacles.into_iter().map(|obstacle| obstacle.reason).collect());
        }
    }
}

/// Returns a copy of the catalog in which all topics have the new shard count, and the `confined`
/// ones do not spread. Each deployment keeps its number of shards for now: every old shard is
/// replaced by one of the shards that come from it.
fn lay_out(before: &Catalog, shard_count: u16, confined: &BTreeMap<TopicName, String>) -> Catalog {
    let mut catalog = Catalog::default();
    // The records of topics come first, so `catalog` already has the sources of each deployment.
    for mut record in before.records() {
        match &mut record {
            CatalogRecord::Topic(name, Some(TopicRecord { layout, .. })) => {
                layout.shard_count = shard_count;
                layout.placement.spread &= !confined.contains_key(name);
            }
            CatalogRecord::Deployment(name, Some(DeploymentRecord { shards, .. })) => {
                let source = before
                    .settings(name)
                    .and_then(|settings| placement::widest_source(&catalog, settings));
                let first = source.map_or(shards[0], |source| source.layout.shard_of(0));
                *shards = (first.0..)
                    .take(shards.len())
                    .map(|shard| ShardId(shard % shard_count))
                    .collect();
            }
            _ => {}
        }
        catalog.apply(&record);
    }
    catalog
}

/// Returns the violations of the rules for topics: settings that need one shard, and routers or
/// bindings that cannot work on the records of a topic with a dedupe window across shards.
fn check_topics(catalog: &Catalog) -> Vec<Obstacle> {
    let settings = catalog.topics().filter_map(|(name, topic)| {
        let reason = topics::placement::check(name, topic).err()?.to_string();
        Some(Obstacle { reason, topics: vec![name.clone()] })
    });
    let chains = catalog.deduplicated_topics().filter_map(|name| {
        let error = placement::check_chains(catalog, name).err()?;
        Some(Obstacle { reason: format!("topic {name}: {error}"), topics: vec![name.clone()] })
    });
    settings.chain(chains).collect()
}

/// Assigns all deployments to the shards of their sources, and returns the violations. It repeats
/// until nothing changes, since a dead-letter topic that gains partitions may be another
/// deployment's source.
fn place_all(
    catalog: &mut Catalog,
    modules: &BTreeMap<DeploymentName, ModuleFacts>,
) -> Vec<Obstacle> {
    let definitions = catalog.clone();
    loop {
        let mut obstacles = Vec::new();
        let mut has_changed = false;
        for (name, settings) in definitions.active_settings() {
            match place(catalog, name, settings, modules) {
                Ok(records) => {
                    for record in records {
                        catalog.apply(&record);
                        has_changed = true;
                    }
                }
                Err(obstacle) => obstacles.push(obstacle),
            }
        }
        if !has_changed {
            return obstacles;
        }
    }
}

/// Returns the catalog records that move one deployment to the shards of its sources and grow its
/// dead-letter topic, or the rule that prevents this.
fn place(
    catalog: &Catalog,
    name: &DeploymentName,
    settings: &DeploymentSpec,
    modules: &BTreeMap<DeploymentName, ModuleFacts>,
) -> Result<Vec<CatalogRecord>, Obstacle> {
    let confine = |why: &str| Obstacle {
        reason: format!("deployment {name}: {why}"),
        topics: settings.inputs().cloned().collect(),
    };
    let sources = || settings.inputs().filter_map(|source| catalog.topic(source));

    let code_claims = modules.get(name).is_some_and(|module| {
        placement::code_claims_topic_wide(settings, &module.imports, || module.has_claims)
    });
    if (settings.claims_topic_wide() || code_claims) && sources().any(|source| source.is_spread()) {
        return Err(confine(
            "its idempotency scope is the topic, which needs sources that are not spread",
        ));
    }

    // Another shard count is a better remedy than keeping several lanes in one shard permanently.
    if let Some(lanes) = settings.stream().map(|stream| stream.lanes).filter(|lanes| *lanes > 1)
        && sources().all(|source| source.layout.placement.spread)
        && sources().any(|source| {
            source.partitions > lanes && source.layout.shard_of(lanes) != source.layout.shard_of(0)
        })
    {
        let why = format!(
            "a source has more partitions than its {lanes} lanes; choose a number of shards that divides {lanes}"
        );
        return Err(Obstacle { topics: Vec::new(), ..confine(&why) });
    }

    let records = placement::place_one(catalog, name).map_err(|why| confine(&why))?;
    let has_state =
        |reader: &DeploymentName| modules.get(reader).is_some_and(|module| module.has_state);
    let moves_keys = |record: &CatalogRecord| match record {
        CatalogRecord::Topic(grown, _) => {
            !shards::keyed_readers(catalog, grown, has_state).is_empty()
        }
        _ => false,
    };
    if records.iter().any(moves_keys) {
        return Err(confine(shards::KEYED_DEAD_LETTERS));
    }
    Ok(records)
}
