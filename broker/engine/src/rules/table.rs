//! The routing table: the bindings and routers of each topic, as of one version of the catalog.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use logmill_model::{DeploymentKind, DeploymentName, DesiredState, TopicName};
use logmill_state::Append;
use logmill_state::database::Database;
use logmill_state::internal::VersionRecord;
use logmill_state::views::catalog::CatalogCopy;
use logmill_wire::ExpressionFailures;

use super::routers::written_topics;
use crate::Error;
use crate::matching::bindings::{Binding, Bindings, NamedBinding};
use crate::matching::{FailureCounter, InvalidBinding};
use crate::modules::active_version::NotReady;

/// The bindings and routers of each topic. Immutable.
pub(crate) struct RoutingTable {
    /// The catalog that it was built from.
    pub(crate) catalog: Arc<CatalogCopy>,
    /// The bindings of each topic, in name order.
    pub(crate) bindings: Bindings,
    compiled: HashMap<DeploymentName, Compiled>,
    /// The bindings of each topic with each of their destinations, whatever their state.
    edges: HashMap<TopicName, Vec<(DeploymentName, TopicName)>>,
    /// The topics that accept no records, each with the binding that would miss them, and its state.
    blocked: HashMap<TopicName, (DeploymentName, String)>,
    /// The routers of each topic, in name order.
    routers: HashMap<TopicName, Vec<DeploymentName>>,
}

/// A version of a binding. Later tables reuse it.
#[derive(Clone)]
struct Compiled {
    version: Arc<VersionRecord>,
    /// The binding, or why it is invalid.
    binding: Result<Arc<Binding>, Arc<InvalidBinding>>,
    failures: Arc<FailureCounter>,
}

impl RoutingTable {
    /// Builds the table of the durable catalog. Compiles only the bindings that `previous` lacks.
    pub(super) fn build(db: &Database, previous: Option<&Self>) -> Self {
        let catalog = db.views.catalog();
        let (bindings, compiled, edges, blocked, routers) = Default::default();
        let mut table =
            Self { catalog: Arc::clone(&catalog), bindings, compiled, edges, blocked, routers };
        for (name, record) in catalog.deployments() {
            let Some(version) = catalog.active_version(name) else { continue };
            if let DeploymentKind::Router { .. } = version.settings.kind {
                for topic in &version.settings.on {
                    table.routers.entry(topic.clone()).or_default().push(name.clone());
                }
            }
            let DeploymentKind::Binding { conditions, .. } = &version.settings.kind else {
                continue;
            };
            let known = previous.and_then(|previous| previous.compiled.get(name));
            let known = known.filter(|known| Arc::ptr_eq(&known.version, version));
            let compiled = known.cloned().unwrap_or_else(|| {
                let failures = Arc::new(FailureCounter::new(name));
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
                let edges = version.settings.outputs().map(|to| (name.clone(), to.clone()));
                table.edges.entry(topic.clone()).or_default().extend(edges);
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
        table
    }

    /// The routers of a topic, in name order.
    pub(crate) fn routers_of(&self, topic: &TopicName) -> &[DeploymentName] {
        self.routers.get(topic).map_or(&[][..], Vec::as_slice)
    }

    /// The failures of a binding's expression since its version became active.
    pub(crate) fn expression_failures(&self, name: &DeploymentName) -> Option<ExpressionFailures> {
        self.compiled.get(name)?.failures.get()
    }

    /// A topic, and all topics that bindings may copy its records to.
    pub(crate) fn reachable<'a>(&'a self, topic: &'a TopicName) -> Vec<&'a TopicName> {
        let mut known = HashSet::from([topic]);
        let mut found = vec![topic];
        let mut next = 0_usize;
        while let Some(topic) = found.get(next).copied() {
            next += 1;
            let destinations = self.edges.get(topic).into_iter().flatten().map(|(_, to)| to);
            found.extend(destinations.filter(|to| known.insert(*to)));
        }
        found
    }

    /// The topics that a deployment writes to directly.
    fn written_by(&self, name: &DeploymentName) -> impl Iterator<Item = &TopicName> {
        let version = self.catalog.active_version(name).into_iter();
        version.flat_map(|version| written_topics(&version.settings))
    }

    /// The most records that one output or dead letter of a deployment can become, itself included. A
    /// writer divides its budget for a commit by this, to leave room for the copies.
    pub(crate) fn fan_out(&self, name: &DeploymentName) -> usize {
        if self.edges.is_empty() {
            return 1;
        }
        let bound = self.written_by(name).filter(|topic| self.edges.contains_key(*topic));
        bound.map(|topic| self.reachable(topic).len()).max().unwrap_or(1)
    }

    /// Checks that all bindings that the records of a topic may pass are running.
    ///
    /// # Errors
    /// [`Error::RouterNotReady`].
    pub(crate) fn check_ready(&self, topic: &TopicName) -> Result<(), Error> {
        if self.blocked.is_empty() {
            return Ok(());
        }
        match self.reachable(topic).into_iter().find_map(|topic| self.blocked.get(topic)) {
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
