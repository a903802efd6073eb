//! Chooses the shards of deployments, and checks the rules for those whose topics are in several
//! shards.
//!
//! A deployment runs in the shards of its sources, and its dead letters stay there. Those of a binding
//! are forwarded like its copies, so it also runs in their shards, which redrive them. Outputs and
//! tables may be anywhere. A topic is *spread* if its partitions are distributed over the shards,
//! and its *shard offset* selects the shard of partition 0. A module *claims* an idempotency key to
//! detect duplicates; a *topic-wide* claim holds across all record keys, and so needs a single
//! shard.
//!
//! An error names no other resource, since the caller may not be allowed to see it.

use std::collections::BTreeSet;

use itertools::Itertools as _;
use logmill_model::internal::{
    CatalogRecord, DeploymentRecord, ResourceName, TopicRecord, shard_of_partition,
};
use logmill_model::{
    DeploymentName, DeploymentSpec, IdempotencyScope, Offset, ShardId, StartPosition, TopicName,
    Unrouted, World,
};

use super::{rejected, stream};
use crate::{Catalog, Error, Role};

/// The advice in errors about topic-wide idempotency on spread sources.
const PER_KEY: &str = "add --idempotency-scope key if duplicates have the same record key";
/// The advice in errors about a feature that needs a single shard.
const UNSPREAD: &str = "use topics from `logmill topic create NAME --no-spread`";

/// Returns the existing source or timers topic of a deployment that has the most partitions, or
/// `None` if none exists. The others must have their partitions in the same shards as this one.
pub(crate) fn widest_source<'a>(
    catalog: &'a Catalog,
    settings: &DeploymentSpec,
) -> Option<&'a TopicRecord> {
    let sources = settings.inputs().filter_map(|source| catalog.topic(source));
    sources.map(|topic| &**topic).max_by_key(|topic| topic.partitions)
}

/// Returns the shards that run a deployment with these settings. Sources that do not exist are
/// ignored.
///
/// # Errors
/// The reason why the deployment cannot run in the shards of its sources, as a message for the
/// client.
pub fn shards_for(
    catalog: &Catalog,
    name: &DeploymentName,
    settings: &DeploymentSpec,
) -> Result<Vec<ShardId>, String> {
    let sources = || settings.inputs().filter_map(|name| catalog.topic(name));
    if !settings.world().has_lanes() {
        // The dead letters come first, since a request for them goes to the shard at the index of
        // its partition.
        let dlq = settings.dlq().and_then(|dlq| catalog.topic(dlq));
        let first = dlq.map(|topic| topic.shards()).unwrap_or_default();
        let others = BTreeSet::from_iter(sources().flat_map(|topic| topic.shards()));
        return Ok(first.into_iter().chain(others).unique().collect());
    }

    let mut shards = catalog.shards_of(&ResourceName::Deployment(name.clone()));
    let is_new = shards.is_empty();
    let Some(widest) = widest_source(catalog, settings) else { return Ok(shards) };
    // A deployment can gain shards, but never leaves one.
    if widest.shards().starts_with(&shards) {
        shards = widest.shards();
    }

    let lanes = settings.stream().map_or(u32::MAX, |stream| stream.lanes);
    for topic in sources() {
        for index in 0..topic.partitions {
            if topic.layout.shard_of(index) != shard_of_partition(&shards, index) {
                return Err("all sources of a deployment, including earlier ones, must have the same shard offset and spread".to_owned());
            }
            if topic.layout.shard_of(index) != topic.layout.shard_of(index % lanes) {
                return Err(format!(
                    "the sources of a stream module must be co-partitioned; give each one partition per lane ({lanes}), or {UNSPREAD}"
                ));
            }
        }
    }

    if shards.len() > 1 && settings.claims_topic_wide() {
        return Err(format!(
            "idempotency needs sources that are not spread; {PER_KEY}, or {UNSPREAD}"
        ));
    }
    if let Some(concurrency) = settings.http_limits().concurrency
        && concurrency < count(&shards)
    {
        return Err(format!(
            "a concurrency of {concurrency} cannot be divided among the {} shards of the sources; raise it, or {UNSPREAD}",
            shards.len()
        ));
    }
    if settings.claims_per_key()
        && !sources().all(|topic| topic.keeps_shards_with(widest.partitions))
    {
        return Err(format!(
            "the sources of a module with idempotency must be co-partitioned; give each the same number of partitions, or {UNSPREAD}"
        ));
    }
    if shards != [ShardId::CONTROLLER]
        && let Some(setting) = controller_setting(catalog, settings, is_new)
    {
        return Err(format!(
            "{setting} needs sources that are not spread and have no shard offset; {UNSPREAD}"
        ));
    }
    Ok(shards)
}

/// Returns a description of a setting that only the controller shard can honor, if the deployment
/// has one. The start position counts only if the deployment `is_new`.
fn controller_setting(
    catalog: &Catalog,
    settings: &DeploymentSpec,
    is_new: bool,
) -> Option<&'static str> {
    if settings.queue_lifetime().is_limited() {
        return Some("a queue that expires or is temporary");
    }
    if settings.dead_letter_route().is_some_and(|route| route.topics().is_empty()) {
        return Some("routing failed records by their keys");
    }
    let mut tables = settings.tables().iter().filter_map(|table| catalog.topic(table));
    if tables.any(|table| table.policy.follows_readers()) {
        return Some("a table that removes processed records");
    }
    let from = settings.delivery().map(|delivery| delivery.from);
    if is_new && matches!(from, Some(StartPosition::Offset(at)) if at > Offset::ZERO) {
        return Some("starting at an offset");
    }
    None
}

/// Returns the catalog records that bring a deployment's placement up to date: first its
/// dead-letter topic, if that needs more partitions, then the deployment, if its shards change. An
/// error is the reason why it cannot be placed.
pub(crate) fn place_one(
    catalog: &Catalog,
    name: &DeploymentName,
) -> Result<Vec<CatalogRecord>, String> {
    let mut records = Vec::new();
    let Some((record, active)) = catalog.deployment(name).zip(catalog.active_version(name)) else {
        return Ok(records);
    };
    let shards = shards_for(catalog, name, &active.settings)?;

    if record.world.has_lanes()
        && let Some(dlq) = active.settings.dlq()
        && let Some(topic) = catalog.topic(dlq)
    {
        let partitions = topic.partitions.max(count(&shards));
        let requested_partitions = topic.requested_partitions.or(Some(topic.partitions));
        let grown = TopicRecord { partitions, requested_partitions, ..TopicRecord::clone(topic) };
        let may_grow = || {
            topic.policy.dedupe_window_ms.is_none()
                && !topic.policy.follows_readers()
                && stream::check_growth(catalog, dlq, partitions).is_ok()
        };
        if !grown.shards().starts_with(&shards) || (partitions > topic.partitions && !may_grow()) {
            return Err("a dead-letter topic must have the shard offset of the sources, and be able to spread as they do; use another one".to_owned());
        }
        if partitions > topic.partitions {
            records.push(CatalogRecord::Topic(dlq.clone(), Some(grown)));
        }
    }

    if shards != record.shards {
        let placed = DeploymentRecord { shards, ..DeploymentRecord::clone(record) };
        records.push(CatalogRecord::Deployment(name.clone(), Some(placed)));
    }
    Ok(records)
}

/// Returns the number of `shards` as a partition count: the number of partitions that gives each
/// shard one.
pub fn count(shards: &[ShardId]) -> u32 {
    u32::try_from(shards.len()).expect("at most SHARDS_MAX")
}

/// Checks the routers and the chains of bindings around `window`, a topic with a dedupe window.
///
/// If other shards write to the topic, its routers run before a duplicate is detected. Its bindings
/// run in a later commit, which can neither reject a record nor know which topics already have a
/// copy.
pub(crate) fn check_chains(catalog: &Catalog, window: &TopicName) -> Result<(), Error> {
    if catalog.has_user(window, Role::Router)
        && catalog.topic(window).is_some_and(|topic| topic.is_spread())
    {
        return Err(rejected(format!(
            "a spread topic cannot have both a dedupe window and a router; route with bindings or a consumer, or {UNSPREAD}"
        )));
    }

    let has_bindings =
        catalog.has_user(window, Role::Binding) || catalog.alternates_of(window).next().is_some();
    if !has_bindings
        || catalog.shards_affected_by(&ResourceName::Topic(window.clone()))
            == [ShardId::CONTROLLER].into()
    {
        return Ok(());
    }

    let outputs = |topic: &TopicName| {
        let bindings = catalog.readers_of(topic).filter(|(_, user)| user.world() == World::Binding);
        bindings
            .flat_map(|(_, binding)| binding.outputs().cloned())
            .chain(catalog.alternates_of(topic))
            .collect()
    };
    let sources = |topic: &TopicName| {
        let bindings = catalog.targeting(topic).filter(|(_, user)| user.world() == World::Binding);
        bindings
            .flat_map(|(_, binding)| binding.on.clone())
            .chain(catalog.alternating_to(topic).cloned())
            .collect()
    };
    // Collects `pending` and all topics that `step` leads to from there, without passing through
    // `window`.
    let reach = |mut pending: Vec<TopicName>, step: &dyn Fn(&TopicName) -> Vec<TopicName>| {
        let mut found = BTreeSet::new();
        while let Some(topic) = pending.pop() {
            if topic != *window && found.insert(topic.clone()) {
                pending.extend(step(&topic));
            }
        }
        found
    };

    // The topics that get copies from `window`, and those that its records reach on other paths.
    let behind = reach(outputs(window), &outputs);
    let upstream = reach(sources(window), &sources);
    let beside = reach(Vec::from_iter(upstream), &outputs);
    let mut readers = behind.iter().chain([window]).flat_map(|topic| catalog.readers_of(topic));
    if behind.is_disjoint(&beside)
        && readers.all(|(_, reader)| reader.unrouted() != Some(&Unrouted::Refuse))
    {
        return Ok(());
    }
    Err(rejected(format!(
        "a topic with a dedupe window is spread, has a shard offset, or would get records from other shards, so the bindings behind it can neither reject unrouted records nor lead to a topic that those records also reach on another path; remove that binding, or {UNSPREAD}"
    )))
}

/// Returns whether the code of a module with these imports is known to claim idempotency keys.
///
/// A compiler imports only the interfaces that the code calls. Toolchains that embed an
/// interpreter, as for Python and JavaScript, import all of them and WASI, which proves nothing. On
/// spread sources, such a module halts at its first claim.
fn calls_claim_key(imports: &[String]) -> bool {
    let has = |interface: &str| {
        let mut paths = imports.iter().filter_map(|import| import.split('@').next());
        paths.any(|path| path.strip_prefix("logmill:module/") == Some(interface))
    };
    let has_wasi = imports.iter().any(|import| import.starts_with("wasi:"));
    let may_be_interpreter = has_wasi && has("lane-state") && has("http");
    has("idempotency") && !may_be_interpreter
}

/// Returns whether the code of a consumer with the idempotency scope `topic` claims keys. The
/// evidence is the module's `imports`, or `has_claims`, which tells whether the deployment has
/// stored claims.
pub(crate) fn code_claims_topic_wide(
    settings: &DeploymentSpec,
    imports: &[String],
    has_claims: impl FnOnce() -> bool,
) -> bool {
    settings
        .consumer()
        .is_some_and(|consumer| consumer.idempotency_scope == IdempotencyScope::Topic)
        && (calls_claim_key(imports) || (!settings.claims_per_key() && has_claims()))
}

/// Returns the error for a module that claims idempotency keys on spread sources.
pub(crate) fn spread_claims() -> Error {
    rejected(format!(
        "a module that claims idempotency keys needs sources that are not spread; {PER_KEY}, or {UNSPREAD}"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_selective_imports_prove_a_claim() {
        for (interfaces, has_wasi, expected) in [
            ("host idempotency", true, true),
            ("host lane-state", false, false),
            ("host lane-state idempotency http", false, true),
            ("host lane-state idempotency http", true, false),
        ] {
            let mut imports: Vec<_> =
                interfaces.split(' ').map(|one| format!("logmill:module/{one}@1.0.0")).collect();
            imports.extend(has_wasi.then(|| "wasi:io/poll@0.2.0".to_owned()));
            assert_eq!(calls_claim_key(&imports), expected, "{interfaces}");
        }
    }
}
