//! Decides which topics and deployments an erasure of record keys applies to, and who may request
//! it.
//!
//! The client's patterns *match* some topics. The erasure also covers the topics that the broker
//! *derives* from those: their corrections and shadow topics, and the dead letters, timers and
//! request corrections of their readers. It does not follow the outputs of modules or bindings,
//! where the same key may mean something else. Those topics are reported as *missed*, and the ones
//! that the erased topics *feed* are searched for the keys.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::internal::ErasureScope;
use logmill_model::{DeploymentName, DeploymentSpec, Right, TopicName, TopicPattern, World};
use logmill_wire::{ErasureRequest, Impact, ImpactKind};

use crate::{Catalog, Error, Principal};

/// What an erasure applies to.
#[derive(Debug)]
pub struct ErasurePlan {
    pub scope: ErasureScope,
    /// The topics that the request's patterns match.
    pub matched: BTreeSet<TopicName>,
    /// The topics outside the scope that exchange records with those in it, as far as the principal
    /// may see them.
    pub missed: BTreeSet<TopicName>,
    /// The topics outside the scope that the records of those in it flow to, through any number of
    /// deployments. The principal may not see all of them.
    pub fed: BTreeSet<TopicName>,
    pub impacts: Vec<Impact>,
}

/// The topics that any stored version of a deployment uses, by their roles.
#[derive(Default)]
struct UsedTopics {
    sources: BTreeSet<TopicName>,
    tables: BTreeSet<TopicName>,
    outputs: BTreeSet<TopicName>,
    /// The topics that the broker writes for the deployment: its dead letters, its timers, and the
    /// corrections of its HTTP requests.
    derived: BTreeSet<TopicName>,
    /// The dead-letter topics among `derived`.
    dead_letters: BTreeSet<TopicName>,
}

/// Validates and authorizes a request, and determines what it applies to.
///
/// # Errors
/// [`Error::InvalidChange`] for an empty key, too many keys, or a pattern that matches no topic
/// that the principal may see; [`Error::Forbidden`] without the right `admin` on each topic whose
/// data would be deleted.
pub fn plan(
    catalog: &Catalog,
    principal: &Principal,
    request: &ErasureRequest,
) -> Result<ErasurePlan, Error> {
    check_limits(request)?;
    let mut matched = BTreeSet::new();
    for pattern in &request.topics {
        matched.extend(matching_topics(catalog, principal, pattern)?);
    }
    principal.require(Right::Admin, &matched)?;

    let used = used_topics(catalog);
    let (topics, scope) = close_over(catalog, &used, matched.clone());
    // Only its name makes a topic a shadow topic, so it may be anybody's.
    if !topics
        .iter()
        .all(|topic| topic.shadowed_topic().is_none() || principal.allows(Right::Admin, topic))
    {
        return Err(principal
            .denial(Right::Admin, "the shadow topics of these topics, named TOPIC.replay-ID"));
    }
    authorize_derived(catalog, principal, &used, &scope)?;

    let mut missed = connected_topics(&used, &topics);
    missed.extend(
        orphaned_dead_letter_topics(catalog, &used).filter(|topic| !topics.contains(topic)),
    );
    // A redrive would copy these dead letters to the erased topics.
    let bindings = topics.iter().flat_map(|topic| catalog.users(topic, crate::Role::Output));
    let bindings = bindings.filter(|(_, writer)| !writer.world().has_lanes());
    let dlqs = bindings.filter_map(|(_, binding)| binding.dlq());
    missed.extend(dlqs.filter(|dlq| !topics.contains(*dlq)).cloned());
    let has_records =
        |topic: &TopicName| catalog.topic(topic).is_some() && !catalog.is_route_only(topic);
    missed.retain(|topic| has_records(topic) && principal.sees(topic));
    let mut fed = fed_topics(catalog, &used, &topics);
    fed.retain(has_records);
    let impacts = impacts(catalog, principal, &matched, &scope);
    Ok(ErasurePlan { scope, matched, missed, fed, impacts })
}

/// Extends a scope by the deployments and derived topics that were created since it was planned.
pub fn extend(catalog: &Catalog, scope: &ErasureScope) -> ErasureScope {
    let topics = scope.topics.iter().filter_map(|id| catalog.topic_name(*id).cloned()).collect();
    let (_, mut extended) = close_over(catalog, &used_topics(catalog), topics);
    extended.topics.extend(&scope.topics);
    extended.readers.extend(&scope.readers);
    extended.writers_and_table_users.extend(&scope.writers_and_table_users);
    extended.writers_and_table_users.retain(|id| !extended.readers.contains(id));
    extended
}

fn check_limits(request: &ErasureRequest) -> Result<(), Error> {
    let ErasureRequest { keys, topics, .. } = request;
    let keys_bytes: usize = keys.iter().map(|key| key.len()).sum();
    let problem = if keys.is_empty() {
        "name at least one key to erase".to_owned()
    } else if keys.iter().any(|key| key.is_empty()) {
        "an empty key cannot be erased".to_owned()
    } else if keys.len() > ErasureRequest::KEYS_MAX || keys_bytes > ErasureRequest::KEYS_BYTES_MAX {
        format!(
            "one erasure takes at most {} keys with {} bytes in total, and this one has {} with {keys_bytes}",
            ErasureRequest::KEYS_MAX,
            ErasureRequest::KEYS_BYTES_MAX,
            keys.len(),
        )
    } else if topics.is_empty() {
        "name at least one topic to erase the keys from".to_owned()
    } else if topics.len() > ErasureRequest::PATTERNS_MAX {
        format!("one erasure takes at most {} topic patterns", ErasureRequest::PATTERNS_MAX)
    } else {
        return Ok(());
    };
    Err(Error::InvalidChange(problem))
}

/// Lists the topics that a pattern matches, including those that the principal may not see: leaving
/// one out would report an erasure that is incomplete.
fn matching_topics(
    catalog: &Catalog,
    principal: &Principal,
    pattern: &TopicPattern,
) -> Result<Vec<TopicName>, Error> {
    // A topic that is named in full is denied in the same way whether or not it exists.
    if let Ok(name) = pattern.to_string().parse::<TopicName>() {
        principal.require(Right::Admin, [&name])?;
    }

    let names =
        catalog.topics().map(|(name, _)| name).filter(|name| pattern.matches(name.as_str()));
    let names: Vec<TopicName> = names.cloned().collect();
    if !names.iter().any(|name| principal.sees(name)) {
        return Err(Error::InvalidChange(format!(
            "no topic matches {pattern}; `logmill topic ls` lists the topics"
        )));
    }
    if !names.iter().all(|name| principal.sees(name)) {
        return Err(principal.denial(Right::Admin, &format!("all topics that match {pattern}")));
    }
    Ok(names)
}

fn used_topics(catalog: &Catalog) -> BTreeMap<&DeploymentName, UsedTopics> {
    let mut all = BTreeMap::new();
    for (name, record) in catalog.deployments() {
        let mut used = UsedTopics::default();
        for (_, version) in catalog.stored_versions(name) {
            used.add(&version.settings);
        }
        // The versions that are no longer stored may have left state. It is not known which of
        // their inputs were tables, so the ones that no stored version has as tables count as
        // sources.
        let former = record.former_inputs.topics.iter();
        used.sources.extend(former.filter(|topic| !used.tables.contains(*topic)).cloned());
        used.derived.extend(record.request_corrections.clone());
        all.insert(name, used);
    }
    all
}

impl UsedTopics {
    /// Whether one of `topics` is a source or a table.
    fn reads_any(&self, topics: &BTreeSet<TopicName>) -> bool {
        !self.sources.is_disjoint(topics) || !self.tables.is_disjoint(topics)
    }

    fn add(&mut self, settings: &DeploymentSpec) {
        self.sources.extend(settings.on.iter().cloned());
        self.tables.extend(settings.tables().iter().cloned());
        self.derived.extend(settings.dlq().into_iter().chain(settings.timers()).cloned());
        self.dead_letters.extend(settings.dlq().cloned());
        self.outputs.extend(settings.outputs().cloned());
        // The remaining targets are those of a queue's route for failed records.
        let mut routed = settings.targets();
        routed.retain(|topic| !self.tables.contains(topic) && !self.derived.contains(topic));
        self.outputs.extend(routed);
    }
}

/// Adds to `topics` all that the broker derives from them, directly or not. Returns the result with
/// its scope.
fn close_over(
    catalog: &Catalog,
    used: &BTreeMap<&DeploymentName, UsedTopics>,
    mut topics: BTreeSet<TopicName>,
) -> (BTreeSet<TopicName>, ErasureScope) {
    loop {
        let count = topics.len();
        for used in used.values() {
            if !used.sources.is_disjoint(&topics) {
                topics.extend(used.derived.iter().cloned());
            }
        }
        for (name, _) in catalog.topics() {
            let original = catalog.topic_corrected_in(name).or_else(|| name.shadowed_topic());
            if original.is_some_and(|original| topics.contains(&original)) {
                topics.insert(name.clone());
            }
        }
        if topics.len() == count {
            break;
        }
    }

    let ids = topics.iter().filter_map(|name| Some(catalog.topic(name)?.id));
    let mut scope = ErasureScope { topics: ids.collect(), ..ErasureScope::default() };
    for (name, used) in used {
        let Some(record) = catalog.deployment(name).filter(|record| record.world.has_lanes())
        else {
            continue;
        };
        let roles = [&used.tables, &used.outputs, &used.derived];
        if !used.sources.is_disjoint(&topics) {
            scope.readers.insert(record.id);
        } else if roles.iter().any(|role| !role.is_disjoint(&topics)) {
            scope.writers_and_table_users.insert(record.id);
        }
    }
    (topics, scope)
}

/// Requires `admin` on the sources of each deployment that loses state, requests or dead letters,
/// since those mix the records of all its sources. Also requires it on each dead-letter topic that a
/// user has chosen, since that can be any topic.
fn authorize_derived(
    catalog: &Catalog,
    principal: &Principal,
    used: &BTreeMap<&DeploymentName, UsedTopics>,
    scope: &ErasureScope,
) -> Result<(), Error> {
    let is_erased = |name: &TopicName| {
        catalog.topic(name).is_some_and(|topic| scope.topics.contains(&topic.id))
    };
    for (name, used) in used {
        let (Some(record), Some(settings)) = (catalog.deployment(name), catalog.settings(name))
        else {
            continue;
        };
        let is_reader = scope.readers.contains(&record.id);
        // An administrator of a dead-letter topic may erase from it, whoever has written it.
        let loses_derived = used
            .derived
            .iter()
            .any(|topic| is_erased(topic) && !principal.allows(Right::Admin, topic));
        if !is_reader && !loses_derived {
            continue;
        }

        // A source in the scope is authorized already, either as a match or through its origin.
        let sources = settings.on.iter().filter(|source| !is_reader || !is_erased(source));
        let default_dlq = name.dead_letter_topic();
        let chosen = used.dead_letters.iter().filter(|dlq| is_erased(dlq) && **dlq != default_dlq);
        if let Some(topic) =
            sources.chain(chosen).find(|topic| !principal.allows(Right::Admin, topic))
        {
            let resource = match principal.sees(topic) {
                true => format!("topic {topic}"),
                false => {
                    "all sources and dead-letter topics of the deployments that read these topics"
                        .to_owned()
                }
            };
            return Err(principal.denial(Right::Admin, &resource));
        }
    }
    Ok(())
}

/// Lists the other topics that records flow to from `topics` through any number of deployments,
/// together with those that the broker derives from them.
fn fed_topics(
    catalog: &Catalog,
    used: &BTreeMap<&DeploymentName, UsedTopics>,
    topics: &BTreeSet<TopicName>,
) -> BTreeSet<TopicName> {
    let mut reached = topics.clone();
    loop {
        let count = reached.len();
        for used in used.values() {
            if used.reads_any(&reached) {
                reached.extend(used.outputs.iter().cloned());
            }
        }
        (reached, _) = close_over(catalog, used, reached);
        if reached.len() == count {
            return &reached - topics;
        }
    }
}

/// Lists the other topics that records flow to from `topics`, or come from, through any number of
/// deployments.
fn connected_topics(
    used: &BTreeMap<&DeploymentName, UsedTopics>,
    topics: &BTreeSet<TopicName>,
) -> BTreeSet<TopicName> {
    let mut downstream = topics.clone();
    let mut upstream = topics.clone();
    loop {
        let count = downstream.len() + upstream.len();
        for used in used.values() {
            if used.reads_any(&downstream) {
                downstream.extend(used.outputs.iter().cloned());
            }
            if !used.outputs.is_disjoint(&upstream) || !used.derived.is_disjoint(&upstream) {
                upstream.extend(used.sources.iter().chain(&used.tables).cloned());
            }
            // A module looks up its tables by keys that its records have.
            if !used.sources.is_disjoint(topics) {
                upstream.extend(used.tables.iter().cloned());
            }
        }
        if downstream.len() + upstream.len() == count {
            return &(&downstream | &upstream) - topics;
        }
    }
}

/// Lists the dead-letter topics that deleted deployments have left. It is no longer known whose
/// records they have.
fn orphaned_dead_letter_topics(
    catalog: &Catalog,
    used: &BTreeMap<&DeploymentName, UsedTopics>,
) -> impl Iterator<Item = TopicName> {
    let in_use = BTreeSet::from_iter(used.values().flat_map(|used| &used.dead_letters));
    let names = catalog.topics().map(|(name, _)| name);
    names.filter(move |name| name.as_str().ends_with(".dlq") && !in_use.contains(name)).cloned()
}

fn impacts(
    catalog: &Catalog,
    principal: &Principal,
    matched: &BTreeSet<TopicName>,
    scope: &ErasureScope,
) -> Vec<Impact> {
    let mut impacts = Vec::new();
    for topic in matched {
        let text = format!("permanently delete the keys' records in {topic}");
        impacts.push(Impact::new(ImpactKind::DeletesRecords, topic, text));
    }
    for name in scope.deployments().filter_map(|id| catalog.deployment_name(id)) {
        let is_module =
            catalog.deployment(name).is_some_and(|record| record.world == World::Consumer);
        if is_module && principal.sees_deployment(catalog, name) {
            let text = format!(
                "end the history of {name} here: once its state history has passed, no repair can start before this erasure"
            );
            impacts.push(Impact::new(ImpactKind::DeletesState, name, text));
        }
    }
    impacts
}
