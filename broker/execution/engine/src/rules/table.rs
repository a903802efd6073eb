//! The routing table: the bindings and routers of each topic, as of one version of the catalog.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, OnceLock};

use logmill_model::{
    DeploymentKind, DeploymentName, DeploymentSpec, DesiredState, TopicName, Unrouted,
};
use logmill_state::Append;
use logmill_state::database::Database;
use logmill_state::internal::VersionRecord;
use logmill_state::views::catalog::{Catalog, CatalogCopy};
use logmill_wire::ExpressionFailures;

use super::FanOut;
use super::alternates::{Exchange, find_exchange};
use super::queue_policies::QueuePolicies;
use super::route_only::is_route_only;
use crate::Error;
use crate::dependencies::{is_deleted_with_queue, outlives, routed_topics, written_topics};
use crate::limits::ROUTE_DEPTH_MAX;
use crate::matching::bindings::{Binding, Bindings, NamedBinding, NoQueue, Restriction};
use crate::matching::{FailureCounter, InvalidBinding};
use crate::modules::active_version::NotReady;

type Graph = HashMap<TopicName, Vec<TopicName>>;

/// The bindings and routers of each topic. Immutable.
pub(crate) struct RoutingTable {
    /// The catalog that it was built from.
    pub(crate) catalog: Arc<CatalogCopy>,
    /// The bindings of each topic, in name order.
    pub(crate) bindings: Bindings,
    compiled: HashMap<DeploymentName, Compiled>,
    pub(crate) policies: QueuePolicies,
    /// The destinations of each topic's bindings, whatever their state.
    edges: Graph,
    /// Each topic with bindings, followed by all topics that they lead to. Later tables reuse it.
    reachable: Arc<Graph>,
    /// The fan-out of each topic with bindings. Computed on first use, since most tables are soon replaced.
    fan_outs: HashMap<TopicName, OnceLock<FanOut>>,
    /// The largest of these among the topics that a queue can read.
    queue_fan_out: OnceLock<FanOut>,
    /// The topics that accept no records, each with the binding that would miss them, and its state.
    blocked: HashMap<TopicName, (DeploymentName, String)>,
    /// The routers of each topic, in name order.
    routers: HashMap<TopicName, Vec<DeploymentName>>,
    /// See [`tied_topics`].
    tied_topics: HashMap<TopicName, HashSet<TopicName>>,
}

/// A version of a binding. Later tables reuse it.
#[derive(Clone)]
struct Compiled {
    version: Arc<VersionRecord>,
    /// The binding, or why it is invalid.
    binding: Result<Arc<Binding>, Arc<InvalidBinding>>,
    failures: Arc<FailureCounter>,
}

/// The routers of each topic, in name order.
fn routers(catalog: &Catalog) -> HashMap<TopicName, Vec<DeploymentName>> {
    let mut routers: HashMap<TopicName, Vec<DeploymentName>> = HashMap::new();
    for (name, settings) in catalog.active_settings() {
        for topic in routed_topics(settings) {
            routers.entry(topic.clone()).or_default().push(name.clone());
        }
    }
    routers
}

/// The topics that are deleted with a temporary queue.
fn temporary_topics(catalog: &CatalogCopy) -> HashSet<&TopicName> {
    let queues = catalog.deployments().filter(|(name, record)| {
        !record.own_topics.is_empty()
            && (catalog.active_version(name))
                .is_some_and(|version| version.settings.queue_lifetime().is_temporary())
    });
    let own = queues.flat_map(|(_, record)| &record.own_topics);
    own.filter_map(|id| catalog.topic_name(*id)).collect()
}

/// The topics that a binding copies to only until the queue of their name is deleted, each with the sources of
/// the other bindings to it. `subscribed` has the topics whose only queue a binding needs.
fn tied_topics(
    catalog: &CatalogCopy,
    subscribed: &HashSet<&TopicName>,
) -> HashMap<TopicName, HashSet<TopicName>> {
    let mut tied: HashMap<TopicName, HashSet<TopicName>> = HashMap::new();
    let mut lasting: Vec<(&TopicName, &[TopicName])> = Vec::new();
    for (name, settings) in catalog.active_settings() {
        if !matches!(settings.kind, DeploymentKind::Binding { .. }) {
            continue;
        }
        for topic in settings.out.iter().map(|grant| &grant.topic) {
            let queue = topic.as_str().parse::<DeploymentName>();
            if (settings.needs_queue() && subscribed.contains(topic))
                || queue.is_ok_and(|queue| is_deleted_with_queue(catalog, name, &queue))
            {
                tied.entry(topic.clone()).or_default();
            } else {
                lasting.push((topic, settings.on.as_slice()));
            }
        }
        let alternate = settings.unrouted().and_then(Unrouted::alternate);
        lasting.extend(alternate.map(|topic| (topic, settings.on.as_slice())));
    }
    for (topic, sources) in lasting {
        if let Some(others) = tied.get_mut(topic) {
            others.extend(sources.iter().cloned());
        }
    }
    tied
}

impl RoutingTable {
    /// Builds the table of the durable catalog. Compiles only the bindings and policies that `previous` lacks.
    pub(super) fn build(db: &Database, previous: Option<&Self>) -> Self {
        let catalog = db.views.catalog();
        let (bindings, compiled, edges, reachable, blocked) = Default::default();
        let mut table = Self {
            catalog: Arc::clone(&catalog),
            bindings,
            compiled,
            policies: QueuePolicies::build(&catalog, previous.map(|table| &table.policies)),
            edges,
            reachable,
            fan_outs: HashMap::new(),
            queue_fan_out: OnceLock::new(),
            blocked,
            routers: routers(&catalog),
            tied_topics: HashMap::new(),
        };
        for (name, topic) in catalog.topics() {
            if topic.policy.route_only {
                table.bindings.mark_route_only(name);
            }
            if let (Some(time), Some(_)) = (topic.queue_deleted_ts, topic.policy.dedupe_window_ms) {
                table.bindings.mark_queue_deleted(name, time);
            }
        }
        let temporary = temporary_topics(&catalog);
        // How many queues of this shard read each topic.
        let mut queues: HashMap<&TopicName, usize> = HashMap::new();
        let mut subscribed: HashSet<&TopicName> = HashSet::new();
        for (name, record) in catalog.deployments() {
            let Some(version) = catalog.active_version(name) else { continue };
            if let DeploymentKind::Queue { .. } = version.settings.kind {
                for topic in &version.settings.on {
                    if version.settings.deduplicates_per_group() {
                        table.bindings.mark_per_group(topic);
                    }
                    *queues.entry(topic).or_default() += 1;
                }
            }
            let DeploymentKind::Binding { conditions, .. } = &version.settings.kind else {
                continue;
            };
            let Some(outputs) = table.resolve_outputs(name, &version.settings) else {
                continue;
            };
            if version.settings.needs_queue() {
                subscribed.extend(version.settings.outputs());
            }
            let known = previous.and_then(|previous| previous.compiled.get(name));
            let known = known.filter(|known| Arc::ptr_eq(&known.version, version));
            let compiled = known.cloned().unwrap_or_else(|| {
                let failures = Arc::new(FailureCounter::new(name));
                if version.settings.outputs().all(|topic| temporary.contains(topic)) {
                    failures.follow(FailureCounter::TEMPORARY.to_owned(), None);
                }
                let binding = Binding::new(conditions, &version.settings)
                    .map(|binding| Arc::new(binding.with_failure_counter(&failures)))
                    .map_err(Arc::new);
                Compiled { version: Arc::clone(version), binding, failures }
            });
            let ready = match (db.quarantine.everything(), &record.state) {
                (Some(why), _) => Err(NotReady::Quarantined(why.to_owned())),
                (None, DesiredState::Paused { .. }) => Err(NotReady::Paused),
                (None, DesiredState::Running) => {
                    compiled.binding.clone().map_err(NotReady::InvalidBinding)
                }
            };
            for topic in &version.settings.on {
                if catalog.topic(topic).is_none_or(|topic| topic.is_routed_on_arrival()) {
                    continue;
                }
                table.edges.entry(topic.clone()).or_default().extend_from_slice(&outputs);
                match &ready {
                    Ok(binding) => table.bindings.push(topic, (name.clone(), Arc::clone(binding))),
                    Err(state) => {
                        let blocker = || (name.clone(), state.to_string());
                        table.blocked.entry(topic.clone()).or_insert_with(blocker);
                    }
                }
            }
            table.compiled.insert(name.clone(), compiled);
        }
        table.bindings.check_queues(|topic, queue, sns_topic| {
            if !queues.contains_key(topic) {
                return Some(Restriction::All(NoQueue::Missing));
            }
            table.policies.restriction(topic, queue, sns_topic?)
        });
        subscribed.retain(|topic| queues.get(*topic) == Some(&1));
        table.tied_topics = tied_topics(&catalog, &subscribed);
        table.reachable = match previous.filter(|previous| previous.edges == table.edges) {
            Some(previous) => Arc::clone(&previous.reachable),
            None => Arc::new(closure(&table.edges)),
        };
        table.fan_outs = table.edges.keys().map(|topic| (topic.clone(), OnceLock::new())).collect();
        table
    }

    /// Returns the topics that a binding leads to now, and records the exchange of an alternate. None while that
    /// exchange does not exist, since the binding then has no effect.
    fn resolve_outputs(
        &mut self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
    ) -> Option<Vec<TopicName>> {
        let Some(output) = settings.outputs().next().filter(|topic| outlives(settings, topic))
        else {
            return Some(settings.outputs().cloned().collect());
        };
        let has_router = |topic: &TopicName| self.routers.contains_key(topic);
        let Exchange { topic, obstacle } =
            find_exchange(&self.catalog, settings, output, has_router)?;
        let exchange = obstacle.map_or(Ok(topic), Err);
        let outputs: Vec<TopicName> = exchange.iter().cloned().collect();
        self.bindings.set_exchange(name, exchange);
        Some(outputs)
    }

    /// Sets [`Append::ends_with_queue`] in those copies of `sources` that exist only because of one queue. The
    /// sequencer may already have deleted that queue, and a later queue of its name must not get them.
    pub(super) fn tie_to_queues(&self, sources: &[Append], copies: &mut [Append]) {
        let name_of = |append: &Append| self.catalog.topic_name(append.partition.topic);
        let mut passed: Option<HashSet<&TopicName>> = None;
        for copy in copies {
            let Some(topic) = name_of(copy) else { continue };
            let Some(others) = self.tied_topics.get(topic) else { continue };
            let may_have_other_path = others.iter().any(|from| {
                let passed = passed.get_or_insert_with(|| {
                    let sources: HashSet<&TopicName> = sources.iter().filter_map(name_of).collect();
                    sources.into_iter().flat_map(|source| self.reachable(source)).collect()
                });
                passed.contains(from)
            });
            if !may_have_other_path {
                let record = self.catalog.topic(topic);
                copy.ends_with_queue =
                    record.map(|record| record.queue_deleted_ts.unwrap_or_default());
            }
        }
    }

    /// The routers of a topic, in name order.
    pub(crate) fn routers_of(&self, topic: &TopicName) -> &[DeploymentName] {
        self.routers.get(topic).map_or(&[][..], Vec::as_slice)
    }

    /// Whether a topic has a router or a binding, even one that only rejects records.
    pub(super) fn has_routes(&self, topic: &TopicName) -> bool {
        self.edges.contains_key(topic) || self.routers.contains_key(topic)
    }

    /// The failures of a binding's expression since its version became active.
    pub(crate) fn expression_failures(&self, name: &DeploymentName) -> Option<ExpressionFailures> {
        self.compiled.get(name)?.failures.get()
    }

    /// Adds a record that a binding could not deliver to the failures of that binding.
    pub(super) fn record_undelivered(&self, name: &DeploymentName, detail: &str) {
        if let Some(compiled) = self.compiled.get(name) {
            compiled.failures.record(detail);
        }
    }

    /// A topic, and all topics that bindings may copy its records to.
    pub(crate) fn reachable<'a>(&'a self, topic: &'a TopicName) -> &'a [TopicName] {
        self.reachable.get(topic).map_or_else(|| std::slice::from_ref(topic), Vec::as_slice)
    }

    /// The most that one output or dead letter of a deployment can become.
    pub(crate) fn fan_out(&self, name: &DeploymentName) -> FanOut {
        if self.edges.is_empty() {
            return FanOut::NONE;
        }
        let active = self.catalog.active_version(name);
        active.map_or(FanOut::NONE, |version| self.fan_out_of(&version.settings))
    }

    /// Like [`fan_out`](Self::fan_out), for a version that may not be active.
    pub(crate) fn fan_out_of(&self, settings: &DeploymentSpec) -> FanOut {
        let written = self.largest_fan_out(written_topics(settings));
        let Some(route) = settings.dead_letter_route() else { return written };
        written.or(match route.topic(None) {
            Some(_) => self.largest_fan_out(route.topics().iter()),
            // A key may name the topic of any queue.
            None => *self.queue_fan_out.get_or_init(|| {
                let topics = self.fan_outs.keys();
                self.largest_fan_out(topics.filter(|topic| !is_route_only(&self.catalog, topic)))
            }),
        })
    }

    /// The most that one record of a topic can become.
    pub(crate) fn topic_fan_out(&self, topic: &TopicName) -> FanOut {
        self.fan_outs.get(topic).map_or(FanOut::NONE, |known| {
            *known.get_or_init(|| FanOut::from_bindings(&self.bindings, self.reachable(topic)))
        })
    }

    fn largest_fan_out<'a>(&self, topics: impl Iterator<Item = &'a TopicName>) -> FanOut {
        topics.map(|topic| self.topic_fan_out(topic)).fold(FanOut::NONE, FanOut::or)
    }

    /// Checks that all bindings that the records of a topic may pass are running.
    ///
    /// # Errors
    /// [`Error::RouterNotReady`].
    pub(crate) fn check_ready(&self, topic: &TopicName) -> Result<(), Error> {
        if self.blocked.is_empty() {
            return Ok(());
        }
        match self.reachable(topic).iter().find_map(|topic| self.blocked.get(topic)) {
            Some((name, state)) => {
                Err(Error::RouterNotReady { deployment: name.clone(), state: state.clone() })
            }
            None => Ok(()),
        }
    }

    /// The first binding that applies to any of these appends.
    ///
    /// # Errors
    /// As [`check_ready`](Self::check_ready).
    pub(super) fn first_binding(&self, appends: &[Append]) -> Result<Option<&NamedBinding>, Error> {
        if self.edges.is_empty() {
            return Ok(None);
        }
        let mut first = None;
        for append in appends {
            let Some(topic) = self.catalog.topic_name(append.partition.topic) else { continue };
            self.check_ready(topic)?;
            first = first.or_else(|| self.bindings.first_of(topic));
        }
        Ok(first)
    }
}

/// Maps each topic with edges to itself and the topics within the depth limit, nearest first.
fn closure(edges: &Graph) -> Graph {
    edges.keys().map(|topic| (topic.clone(), search(edges, topic))).collect()
}

fn search(edges: &Graph, source: &TopicName) -> Vec<TopicName> {
    let mut known = HashSet::from([source]);
    let mut found = vec![(source, 0_u8)];
    let mut next = 0_usize;
    while let Some((topic, depth)) =
        found.get(next).copied().filter(|(_, depth)| *depth < ROUTE_DEPTH_MAX)
    {
        next += 1;
        let destinations = edges.get(topic).into_iter().flatten();
        found.extend(destinations.filter(|to| known.insert(*to)).map(|to| (to, depth + 1)));
    }
    found.into_iter().map(|(topic, _)| topic.clone()).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use logmill_log::MemoryStore;
    use logmill_model::{DeadLetterRoute,   World};
    use logmill_state::clock::Clock;
    use logmill_state::testing::Disk;

    use super::*;

    fn topics(numbers: impl IntoIterator<Item = u8>) -> Vec<TopicName> {
        numbers.into_iter().map(topic).collect()
    }

    fn topic(number: u8) -> TopicName {
        format!("t{number}").parse().unwrap()
    }

    #[tokio::test]
    async fn a_table_visits_its_topics_for_a_fan_out_only_once() {
        let (opened, recovered) = MemoryStore::default().open_log().unwrap();
        let db = Database::start(opened, recovered, Clock::machine(), Duration::MAX, None).db;
        let mut table = RoutingTable::build(&db, None);
        table.reachable = Arc::new(Graph::from([(topic(0), topics(0..3))]));
        table.fan_outs.insert(topic(0), OnceLock::new());
        let mut by_key = DeploymentSpec::new(&"q".parse().unwrap(), World::Queue);
        by_key.config = DeadLetterRoute::for_exchange("", "q", "", None).to_config();
        assert_eq!(table.fan_out_of(&by_key).bytes(1, 10), 30);
        table.reachable = Arc::default();
        assert_eq!(table.topic_fan_out(&topic(0)).bytes(1, 10), 30);
        table.fan_outs.clear();
        assert_eq!(table.fan_out_of(&by_key).bytes(1, 10), 30);
        db.sequencer.close().await.unwrap();
    }

    #[test]
    fn a_topic_reaches_each_topic_within_the_depth_limit_once() {
        let cycle = Graph::from([(topic(0), topics([1, 2])), (topic(1), topics([0, 2, 3]))]);
        let expected = [(topic(0), topics([0, 1, 2, 3])), (topic(1), topics([1, 0, 2, 3]))];
        assert_eq!(closure(&cycle), Graph::from(expected));
        let chain: Graph =
            (0..2 * ROUTE_DEPTH_MAX).map(|at| (topic(at), topics([at + 1]))).collect();
        assert_eq!(search(&chain, &topic(0)), topics(0..=ROUTE_DEPTH_MAX));
    }
}
