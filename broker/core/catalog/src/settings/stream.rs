//! The rules for the settings of stream modules, and for their topics.
//!
//! A *stream module* is a consumer that also exports `timers`. It has a fixed number of lanes,
//! which hold its state, and the partition count of each source must be a multiple of that number.
//! A *table* is a topic whose latest value per key the module can look up.

use logmill_model::limits::PARTITIONS_MAX;
use logmill_model::{DeploymentName, DeploymentSpec, TopicName, World};
use logmill_wire::DeployRequest;

use super::{first_duplicate, rejected};
use crate::dependencies::{upstream_cycle, written_topics};
use crate::{Catalog, DeploymentSet, Error};

/// The maximum number of tables of a stream module.
const TABLES_MAX: usize = 64;

/// Returns the default settings of a deployment; `is_stream` tells whether its module exports
/// `timers`. Fails if this would turn the `active` version from a plain consumer into a stream
/// module or back, since the two keep their state differently.
pub(super) fn defaults(
    name: &DeploymentName,
    world: World,
    is_stream: bool,
    active: Option<&DeploymentSpec>,
) -> Result<DeploymentSpec, Error> {
    let is_stream = is_stream && world == World::Consumer;
    match active {
        Some(active) if active.stream().is_some() == is_stream => Ok(active.defaults(name)),
        Some(_) if is_stream => Err(rejected(format!(
            "{name} is not a stream module, but this module exports `timers`; use another name"
        ))),
        Some(_) => Err(rejected(format!(
            "{name} is a stream module, but this module does not export `timers`; use another name"
        ))),
        None if is_stream => Ok(DeploymentSpec::new_stream(name, 0)),
        None => Ok(DeploymentSpec::new(name, world)),
    }
}

/// Sets the lane count of a new stream module to the greatest common divisor of its sources'
/// partition counts, unless the request sets one. Rejects a change of the lane count of an existing
/// module.
pub(super) fn resolve_lanes(
    settings: &mut DeploymentSpec,
    request: &DeployRequest,
    active: Option<&DeploymentSpec>,
    catalog: &Catalog,
) -> Result<(), Error> {
    // Missing sources are created with one partition per lane.
    let sources = settings.on.iter().filter_map(|source| catalog.topic(source));
    let divisor = sources.map(|source| source.partitions).reduce(greatest_common_divisor);
    let Some(stream) = settings.stream_mut() else { return Ok(()) };
    match active.and_then(DeploymentSpec::stream) {
        Some(active) if active.lanes != stream.lanes => {
            return Err(rejected(format!(
                "the lanes of {} are fixed at {}, because they hold its state; deploy it under another name to get {}",
                request.name, active.lanes, stream.lanes
            )));
        }
        None if request.patch.lanes.is_none() => stream.lanes = divisor.unwrap_or(1),
        _ => {}
    }
    Ok(())
}

fn greatest_common_divisor(a: u32, b: u32) -> u32 {
    if b == 0 { a } else { greatest_common_divisor(b, a % b) }
}

/// Checks the settings of a stream module, as far as that needs no catalog. Other deployments pass.
pub(super) fn check(settings: &DeploymentSpec) -> Result<(), Error> {
    let Some(stream) = settings.stream() else { return Ok(()) };
    if !(1..=PARTITIONS_MAX).contains(&stream.lanes) {
        let lanes = stream.lanes;
        return Err(rejected(format!("lanes must be between 1 and {PARTITIONS_MAX}, got {lanes}")));
    }
    if !stream.event_time.needs_grace() {
        for (ms, flag, off) in
            [(stream.grace_ms, "--grace", "0s"), (stream.idle_ms, "--idle", "never")]
        {
            if ms > 0 {
                return Err(rejected(format!(
                    "{flag} has no effect with --event-time {}; remove it, or set it to {off}",
                    stream.event_time
                )));
            }
        }
    }

    if stream.tables.len() > TABLES_MAX {
        return Err(rejected(format!("a stream module must have at most {TABLES_MAX} tables")));
    }
    if let Some(name) = first_duplicate(stream.tables.iter().map(TopicName::as_str)) {
        return Err(rejected(format!("table {name} is specified twice")));
    }
    let mut others = settings.on.iter().chain(&stream.tables).chain(written_topics(settings));
    if others.any(|topic| *topic == stream.timers) {
        return Err(rejected(format!(
            "{} is its timers topic, and cannot also be its source, table, output or dead-letter topic",
            stream.timers
        )));
    }
    Ok(())
}

/// Checks the settings that a deploy or rollback activates against the topics and the other
/// deployments: the use of timers and corrections topics by any deployment, and the partition
/// counts and watermark cycles of a stream module.
///
/// # Errors
/// - [`Error::TimersTopic`] or [`Error::CorrectionsTopic`] if the deployment writes to or routes
///   such a topic.
/// - [`Error::DeploymentRejected`] for the other rules. It does not name other deployments, since
///   the caller may not be allowed to see them.
pub(crate) fn check_deploy(
    catalog: &Catalog,
    name: &DeploymentName,
    settings: &DeploymentSpec,
) -> Result<(), Error> {
    written_topics(settings).try_for_each(|topic| catalog.require_ordinary(topic))?;
    if let world @ (World::Router | World::Binding) = settings.world()
        && let Some(topic) = settings.on.iter().find(|topic| catalog.timers_owner(topic).is_some())
    {
        return Err(rejected(format!(
            "topic {topic} holds the timers of a stream module, which no {world} sees; use a consumer"
        )));
    }
    if settings.world() == World::Router {
        settings.on.iter().try_for_each(|topic| catalog.require_ordinary(topic))?;
    }

    if settings.stream().is_none() {
        return Ok(());
    }
    let count = |topic: &TopicName| catalog.topic(topic).map(|topic| topic.partitions);
    if let Some(why) = misfit(settings, count) {
        return Err(rejected(format!("{name} {why}")));
    }
    let others = catalog.deployments_in(DeploymentSet::Modules).filter(|(other, _)| *other != name);
    let others = others.filter_map(|(other, _)| catalog.settings(other));
    match upstream_cycle(settings, others) {
        Some(topic) => Err(watermark_cycle(name, topic)),
        None => Ok(()),
    }
}

/// Returns the error for a stream module whose watermark would depend on itself through `topic`.
pub(super) fn watermark_cycle(name: &DeploymentName, topic: &TopicName) -> Error {
    rejected(format!(
        "with --event-time upstream, the watermark of {name} would depend on itself through topic {topic}; use another event time for a module of this cycle"
    ))
}

/// Checks that the stream modules which read a topic can still do so if it has this many
/// partitions.
///
/// # Errors
/// [`Error::InvalidChange`] if the count is not a multiple of a module's lane count. The error does
/// not name the module.
pub(crate) fn check_growth(
    catalog: &Catalog,
    name: &TopicName,
    partitions: u32,
) -> Result<(), Error> {
    let count = |topic: &TopicName| {
        if topic == name {
            Some(partitions)
        } else {
            catalog.topic(topic).map(|topic| topic.partitions)
        }
    };
    let users = catalog.users_of(name);
    let mut versions = users.filter_map(|user| catalog.active_version(user));
    match versions.find_map(|version| misfit(&version.settings, count)) {
        Some(why) => Err(Error::InvalidChange(format!(
            "cannot add partitions to topic {name}: a stream module that reads it {why}"
        ))),
        None => Ok(()),
    }
}

/// Returns why a stream module cannot read its sources with the partition counts that `count`
/// returns, as a verb phrase. Returns `None` if it can, or is not a stream module. A source without
/// a count will be created to fit.
fn misfit(settings: &DeploymentSpec, count: impl Fn(&TopicName) -> Option<u32>) -> Option<String> {
    let lanes = settings.stream()?.lanes;
    for source in &settings.on {
        if let Some(partitions) = count(source).filter(|count| !count.is_multiple_of(lanes)) {
            return Some(format!(
                "has {lanes} lanes, so the partition count of topic {source} must be a multiple of {lanes}, not {partitions}"
            ));
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use logmill_model::internal::{CatalogRecord, DeploymentRecord, TopicRecord, VersionRecord};
    use logmill_model::{DeploymentId, DeploymentPatch, ModuleDigest, Order, Timestamp, TopicId};
    use serde_json::{Value, json};

    use super::*;
    use crate::Principal;
    use crate::settings::ResolvedSettings;

    fn catalog(topics: &[(&str, u32)]) -> Catalog {
        let mut catalog = Catalog::default();
        for (id, (name, partitions)) in (TopicId::FIRST_USER..).zip(topics) {
            let topic = TopicRecord::new(TopicId(id), *partitions, Timestamp(0));
            catalog.apply(&CatalogRecord::Topic(name.parse().unwrap(), Some(topic)));
        }
        catalog
    }

    /// Deploys a consumer with these settings as its whole specification.
    fn deploy(
        catalog: &mut Catalog,
        name: &str,
        is_stream: bool,
        patch: Value,
    ) -> Result<DeploymentSpec, Error> {
        let name: DeploymentName = name.parse().unwrap();
        let patch: DeploymentPatch = serde_json::from_value(patch).unwrap();
        let empty = DeployRequest::new(name.clone(), ModuleDigest([0; 32]));
        let request = DeployRequest { patch, complete: true, ..empty };
        let worlds = Some(&[World::Consumer][..]);
        let operator = &Principal::Operator;
        let ResolvedSettings { settings, limits, state, declared, .. } =
            ResolvedSettings::resolve(operator, &request, worlds, is_stream, catalog, None)?;
        check_deploy(catalog, &name, &settings)?;
        let record = DeploymentRecord {
            state,
            limits,
            declared,
            ..DeploymentRecord::new(DeploymentId(1), World::Consumer)
        };
        let version = VersionRecord {
            digest: request.digest,
            settings: settings.clone(),
            created_ts: Timestamp(0),
            note: None,
            records: 0,
        };
        catalog.apply(&CatalogRecord::Deployment(name.clone(), Some(record)));
        catalog.apply(&CatalogRecord::Version(name, 1, Some(version)));
        Ok(settings)
    }

    #[track_caller]
    fn assert_rejected<T: std::fmt::Debug>(result: Result<T, Error>, expected: &str) {
        let error = result.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }

    #[test]
    fn lanes_default_to_the_common_divisor_and_then_stay() {
        let mut catalog = catalog(&[("a", 12), ("b", 8), ("c", 6)]);
        let first = deploy(&mut catalog, "s", true, json!({"on": ["a", "b", "new"]})).unwrap();
        assert_eq!(first.stream().unwrap().lanes, 4);
        assert_eq!(first.delivery().unwrap().order, Order::Key);
        let second = deploy(&mut catalog, "s", true, json!({"on": ["a"]})).unwrap();
        assert_eq!(second.stream().unwrap().lanes, 4);
        assert_rejected(
            deploy(&mut catalog, "s", true, json!({"on": ["a"], "lanes": 2})),
            "fixed at 4",
        );
        assert_rejected(
            deploy(&mut catalog, "s", true, json!({"on": ["c"]})),
            "multiple of 4, not 6",
        );
        let topic = "a".parse().unwrap();
        check_growth(&catalog, &topic, 16).unwrap();
        assert_rejected(check_growth(&catalog, &topic, 14), "multiple of 4, not 14");
    }

    #[test]
    fn invalid_settings_are_rejected() {
        let mut catalog = catalog(&[("a", 2)]);
        deploy(&mut catalog, "stream", true, json!({"on": ["a"], "out": [{"topic": "a"}]}))
            .unwrap();
        deploy(&mut catalog, "plain", false, json!({"on": ["stream.timers"]})).unwrap();
        for (name, is_stream, patch, expected) in [
            ("stream", false, json!({"on": ["a"]}), "does not export"),
            ("plain", true, json!({"on": ["a"]}), "is not a stream module"),
            ("plain", false, json!({"on": ["a"], "lanes": 2}), "only to stream modules"),
            ("plain", false, json!({"on": ["a"], "dlq": "stream.timers"}), "only the broker"),
            ("s", true, json!({"on": ["a"], "lanes": 0}), "between 1 and"),
            ("s", true, json!({"on": ["a"], "grace_ms": 1}), "--grace has no effect"),
            ("s", true, json!({"on": ["a"], "idle_ms": 1, "event_time": "upstream"}), "--idle has"),
            ("s", true, json!({"on": ["a"], "tables": ["t", "t"]}), "specified twice"),
            ("s", true, json!({"on": ["a"], "tables": ["s.timers"]}), "is its timers topic"),
        ] {
            assert_rejected(deploy(&mut catalog, name, is_stream, patch), expected);
        }
    }

    #[test]
    fn the_deploy_that_closes_a_cycle_of_watermarks_is_rejected() {
        let mut catalog = Catalog::default();
        let mut link = |name: &str, on: &str, out: &str, event_time: &str| {
            let mut patch = json!({"on": [on], "out": [{"topic": out}], "event_time": event_time});
            patch["grace_ms"] = json!(0);
            deploy(&mut catalog, name, true, patch)
        };
        assert_rejected(link("own", "a", "a", "upstream"), "depend on itself");
        link("one", "a", "b", "upstream").unwrap();
        link("two", "b", "c", "upstream").unwrap();
        link("three", "c", "a", "create-time").unwrap();
        assert_rejected(link("three", "c", "a", "upstream"), "through topic c");
    }
}
