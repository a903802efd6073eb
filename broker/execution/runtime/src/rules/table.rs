//! The routing table: the compiled bindings and queue policies of one version of the catalog.
//!
//! A *binding* copies the matching records of a source topic to another topic. An *exchange* is a
//! topic that AMQP uses for routing, and its *alternate* exchange gets the records that none of its
//! bindings matches.
//!
//! **An entry depends only on the definition of its own topic or deployment**, so a change of the
//! catalog replaces only the entries of the resources that it touches. Everything else is looked up
//! in the catalog when a record needs it.

mod paths;

use std::sync::Arc;

use logmill_catalog::cascade::owns;
use logmill_catalog::{Catalog, Role};
use logmill_matching::bindings::{
    Alternate, Binding, Destinations, NoExchange, NoQueue, Restriction, Routes, TopicBindings,
    destinations,
};
use logmill_matching::limits::BATCHES_MAX;
use logmill_matching::shared_map::{NestedMap, SharedMap};
use logmill_matching::{FailureCounter, InvalidBinding, MatchInput};
use logmill_model::{
    DedupeScope, DeploymentKind, DeploymentName, DesiredState, QueuePolicyParser, Timestamp,
    TopicName,
};
use logmill_state::Append;
use logmill_state::internal::{ResourceName, VersionRecord};
use logmill_state::views::catalog::CatalogCopy;
use logmill_wire::ExpressionFailures;
use tokio::sync::Semaphore;

use super::queue_policies::QueuePolicies;
use crate::Error;
use crate::modules::active_version::NotReady;

/// The bindings of each topic in one version of the catalog. A table is immutable, and shares its
/// unchanged entries with earlier tables.
#[derive(Default)]
pub struct RoutingTable {
    pub catalog: Arc<CatalogCopy>,
    /// Why no binding may run, if the catalog has lost records; `None` normally.
    quarantine: Option<String>,
    /// The active version of each binding, by name.
    compiled: SharedMap<DeploymentName, Compiled>,
    /// The valid bindings of each source topic, whether they are running or not. A topic that has
    /// only an alternate exchange or invalid bindings has an empty entry.
    by_source: SharedMap<TopicName, TopicBindings>,
    /// The bindings of each source topic that cannot copy records now, each with a description of
    /// its state, such as "paused".
    blocked: NestedMap<TopicName, DeploymentName, String>,
    /// The exchanges that have an alternate. Each routes to its alternate like a binding that has
    /// the exchange's name, and comes with that name and with the permits that limit how many
    /// batches it routes at once.
    alternating: SharedMap<TopicName, (DeploymentName, Arc<Semaphore>)>,
    pub policies: QueuePolicies,
    /// Parses the access policies of queues. If `None`, each policy denies every topic.
    policy_parser: Option<QueuePolicyParser>,
    paths: paths::Cache,
}

/// The name of the binding to which the CPU time for routing a batch is charged, and the permits
/// that limit how many batches it routes at once.
type FirstBinding<'a> = (&'a DeploymentName, &'a Arc<Semaphore>);

/// One version of a binding, with its conditions compiled.
#[derive(Clone)]
struct Compiled {
    version: Arc<VersionRecord>,
    /// The binding, or why it is invalid.
    binding: Result<Arc<Binding>, Arc<InvalidBinding>>,
    /// Counts the records on which the binding has failed.
    failures: Arc<FailureCounter>,
}

/// A change of a binding's entries in a routing table.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Add,
    Remove,
}

impl Compiled {
    /// Compiles a version of a deployment. Returns `None` unless it is a binding.
    fn new(catalog: &Catalog, name: &DeploymentName, version: &Arc<VersionRecord>) -> Option<Self> {
        let DeploymentKind::Binding { conditions, .. } = &version.settings.kind else {
            return None;
        };
        let failures = Arc::new(FailureCounter::new(name));
        if version.settings.outputs().all(|topic| is_temporary(catalog, topic)) {
            failures.follow(FailureCounter::TEMPORARY.to_owned(), None);
        }
        let binding = Binding::new(conditions, &version.settings)
            .map(|binding| Arc::new(binding.with_failure_counter(&failures)))
            .map_err(Arc::new);
        Some(Self { version: Arc::clone(version), binding, failures })
    }
}

/// Whether a topic is deleted together with a temporary queue.
fn is_temporary(catalog: &Catalog, name: &TopicName) -> bool {
    catalog.users_in(name, &[Role::Reader, Role::DeadLetters]).any(|(queue, settings)| {
        settings.queue_lifetime().is_temporary() && owns(catalog, queue, name)
    })
}

impl RoutingTable {
    /// Creates the table of an empty catalog.
    pub(super) fn new(quarantine: Option<&str>, policy_parser: Option<QueuePolicyParser>) -> Self {
        Self { quarantine: quarantine.map(str::to_owned), policy_parser, ..Self::default() }
    }

    /// Returns the table for a later version of the catalog. Compiles only the bindings that have
    /// changed.
    pub(super) fn updated(&self, catalog: Arc<CatalogCopy>) -> Self {
        let changed = catalog.changed_since(&self.catalog);
        let mut table = Self {
            catalog,
            quarantine: self.quarantine.clone(),
            compiled: self.compiled.clone(),
            by_source: self.by_source.clone(),
            blocked: self.blocked.clone(),
            alternating: self.alternating.clone(),
            policies: self.policies.clone(),
            policy_parser: self.policy_parser,
            paths: paths::Cache::default(),
        };

        for name in &changed {
            let name = match name {
                ResourceName::Deployment(name) => name,
                ResourceName::Topic(topic) => {
                    table.set_alternate(topic);
                    continue;
                }
            };

            if let Some(old) = self.catalog.active_version(name) {
                table.policies.remove(name, &old.settings);
            }
            let known = self.compiled.get(name);
            if let Some(known) = known {
                table.set_binding(name, known, Change::Remove);
            }

            let Some(version) = table.catalog.active_version(name) else { continue };
            table.policies.insert(name, &version.settings, self.policy_parser);
            // Pausing or resuming a binding keeps its version, and thus its count of failures.
            let known = known.filter(|known| Arc::ptr_eq(&known.version, version)).cloned();
            if let Some(compiled) = known.or_else(|| Compiled::new(&table.catalog, name, version)) {
                table.set_binding(name, &compiled, Change::Add);
            }
        }
        table
    }

    /// Updates the entries for the alternate exchange of a topic.
    fn set_alternate(&mut self, topic: &TopicName) {
        let has_one = self.catalog.topic(topic).is_some_and(|topic| topic.alternate().is_some());
        if has_one == self.alternating.contains_key(topic) {
            return;
        }

        let name = if has_one { topic.as_str().parse().ok() } else { None };
        self.alternating.set(topic, name.map(|name| (name, Arc::new(Semaphore::new(BATCHES_MAX)))));
        self.by_source.update(topic, |bindings| {
            has_one || !bindings.is_empty() || self.blocked.contains_key(topic)
        });
    }

    /// Adds or removes the entries of a binding.
    fn set_binding(&mut self, name: &DeploymentName, compiled: &Compiled, change: Change) {
        let is_added = change == Change::Add;
        let record = if is_added { self.catalog.deployment(name) } else { None };
        let obstacle = record.and_then(|record| match (&self.quarantine, &record.state) {
            (Some(why), _) => Some(NotReady::Quarantined(why.clone())),
            (None, DesiredState::Paused { .. } | DesiredState::Resetting) => Some(NotReady::Paused),
            (None, DesiredState::Running) => {
                compiled.binding.clone().err().map(NotReady::InvalidBinding)
            }
        });

        for topic in &compiled.version.settings.on {
            self.blocked.set_in(topic, name, obstacle.as_ref().map(ToString::to_string));
            self.by_source.update(topic, |bindings| {
                if let Ok(binding) = &compiled.binding {
                    bindings.set(name, binding, is_added);
                }
                !bindings.is_empty()
                    || self.blocked.contains_key(topic)
                    || self.alternating.contains_key(topic)
            });
        }
        self.compiled.set(name, is_added.then(|| compiled.clone()));
    }

    /// Evaluates the bindings for a record that is written to `source`, and returns the topics that
    /// it reaches.
    pub fn destinations<'a>(
        &'a self,
        source: &'a TopicName,
        input: &MatchInput<'_>,
    ) -> Destinations<'a> {
        destinations(self, source, input)
    }

    /// Returns the first binding of a topic, or its route to an alternate exchange if it has no
    /// binding; `None` if it has neither.
    pub(super) fn first_of(&self, topic: &TopicName) -> Option<FirstBinding<'_>> {
        if let Some((name, binding)) = self.bindings(topic)?.iter().next() {
            return Some((name, &binding.permits));
        }
        let (name, permits) = self.alternating.get(topic)?;
        self.alternate_exchange(topic).map(|_| (name, permits))
    }

    /// Whether a topic has a router or a binding, even one that only rejects records.
    pub(super) fn has_routes(&self, topic: &TopicName) -> bool {
        self.first_of(topic).is_some()
            || self.check_ready(topic).is_err()
            || self.catalog.has_user(topic, Role::Router)
    }

    /// Returns the failures of a binding's expression since its version became active; `None` if
    /// there were none, or if there is no such binding.
    pub fn expression_failures(&self, name: &DeploymentName) -> Option<ExpressionFailures> {
        self.compiled.get(name)?.failures.get()
    }

    /// Adds a record that a binding could not deliver to the failures of that binding.
    pub(super) fn record_undelivered(&self, name: &DeploymentName, detail: &str) {
        if let Some(compiled) = self.compiled.get(name) {
            compiled.failures.record(detail);
        }
    }

    /// Checks that all bindings that the records of a topic may pass are running.
    ///
    /// # Errors
    /// Fails with [`Error::RouterNotReady`] for the first binding that is not.
    pub fn check_ready(&self, topic: &TopicName) -> Result<(), Error> {
        if self.blocked.is_empty() {
            return Ok(());
        }
        let passed = self.passed(topic);
        let mut blocked = passed.iter().flat_map(|topic| self.blocked.iter_in(topic));
        match blocked.next() {
            Some((name, state)) => {
                Err(Error::RouterNotReady { deployment: name.clone(), state: state.clone() })
            }
            None => Ok(()),
        }
    }

    /// Returns the first binding that applies to any of these appends, if one does.
    ///
    /// # Errors
    /// Fails as [`check_ready`](Self::check_ready) does for the topic of any append.
    pub(super) fn first_binding(
        &self,
        appends: &[Append],
    ) -> Result<Option<FirstBinding<'_>>, Error> {
        if self.by_source.is_empty() {
            return Ok(None);
        }
        let mut first = None;
        for append in appends {
            let Some(topic) = self.catalog.topic_name(append.partition.topic) else { continue };
            self.check_ready(topic)?;
            first = first.or_else(|| self.first_of(topic));
        }
        Ok(first)
    }
}

impl Routes for RoutingTable {
    fn bindings(&self, topic: &TopicName) -> Option<&TopicBindings> {
        let bindings = self.by_source.get(topic)?;
        (!self.catalog.topic(topic)?.is_routed_elsewhere()).then_some(bindings)
    }

    fn bindings_for_redrive(&self, topic: &TopicName) -> Option<&TopicBindings> {
        self.by_source.get(topic)
    }

    fn is_route_only(&self, topic: &TopicName) -> bool {
        self.catalog.is_route_only(topic)
    }

    fn alternate_exchange(&self, topic: &TopicName) -> Option<Alternate<'_>> {
        let catalog = &self.catalog;
        let (name, _) = self.alternating.get(topic)?;
        let exchange = catalog.topic(topic)?.alternate()?;
        let to = catalog.topic_name(catalog.topic(&catalog.exchange(exchange)?)?.id)?;
        let found = if !exchange.allows(to) || catalog.require_ordinary(to).is_err() {
            Err(NoExchange::Denied)
        } else if catalog.has_user(to, Role::Router) {
            Err(NoExchange::Routed)
        } else {
            Ok(to)
        };
        (to != topic).then_some((name, found))
    }

    fn knows_queues(&self) -> bool {
        true
    }

    fn restriction(
        &self,
        topic: &TopicName,
        queue: Option<&DeploymentName>,
        fan_out_topic: Option<&str>,
    ) -> Option<Restriction> {
        if self.catalog.queues_on(topic).next().is_none() {
            return Some(Restriction::All(NoQueue::Missing));
        }
        self.policies.restriction(topic, queue, fan_out_topic?)
    }

    fn queue_emptied_ts(&self, topic: &TopicName) -> Option<Timestamp> {
        let topic = self.catalog.topic(topic)?;
        topic.policy.dedupe_window_ms?;
        topic.queue_deleted_ts.max(topic.queue_purged_ts)
    }

    fn deduplicates_per_group(&self, topic: &TopicName) -> bool {
        self.catalog.queues_on(topic).any(|(_, queue)| {
            queue.queue().is_some_and(|queue| queue.dedupe_scope == DedupeScope::Key)
        })
    }
}

#[cfg(test)]
mod tests;
