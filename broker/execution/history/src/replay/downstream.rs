//! Finds the readers of a deployment's outputs, and decides when a repair must *withhold* a failed
//! record: leave it a dead letter, although the repaired version succeeds on it. The user
//! documentation says that its failure *stands*.
//!
//! A repair changes state and writes corrections, but cannot act in the past. If it repaired a
//! failed order whose output feeds a queue, the order would count as handled, and never be shipped.
//! So such a record stays a dead letter, and a redrive processes it on the current state.
//!
//! A reader *acts* if the records that it reads have an effect outside the broker, directly or
//! through later modules. A *last value* is a keyed, undelayed output to a compacted topic. A
//! repair writes new last values to the topic itself, so its readers get them.

use std::collections::BTreeSet;

use logmill_catalog::{Catalog, Principal, Role};
use logmill_model::{
    DeploymentName, DeploymentSpec, GroupName, ResourceKind, Right, TopicId, TopicName, World,
};
use logmill_state::internal::{RecordWrite, ReplayOutputs};
use logmill_state::views::Views;
use logmill_wire::{Downstream, ReaderKind};
use serde::{Deserialize, Serialize};

use super::{Result, rejected};

/// Why a failed record or timer stays a dead letter, although the replayed version succeeds on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum WithholdReason {
    /// The version would make an HTTP request, or a call that has no recorded response.
    MakesRequest,
    /// The version would write an output that a reader must act on, but would not get.
    HasReaders,
    /// The record would claim an idempotency key that another record took outside the idempotency
    /// window. The other record may be this one, sent again.
    ProbableDuplicate,
}

impl WithholdReason {
    /// Explains to the user why the attempt's result is discarded.
    pub(super) fn explanation(self) -> &'static str {
        match self {
            Self::MakesRequest => "it would make an HTTP request or an unsafe call",
            Self::HasReaders => {
                "readers would miss its outputs, which --accept missed-outputs allows"
            }
            Self::ProbableDuplicate => "another record took its idempotency key outside the window",
        }
    }
}

/// How an output that a repair adds reaches the readers of its topic.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OutputKind {
    /// The output is a last value, which the repair writes to the topic itself. It reaches all
    /// readers, but passes no binding.
    LastValue,
    /// The output is any other record, which readers of the topic may never get.
    Other,
}

impl OutputKind {
    pub(super) fn from_write(topics: &ReplayOutputs, output: &RecordWrite) -> Self {
        if is_last_value(topics, output) { Self::LastValue } else { Self::Other }
    }
}

/// Returns why a failed record must be withheld if its replayed attempt has these outputs, or
/// `None` if it may be repaired.
pub(super) fn withhold_reason_for(
    topics: &ReplayOutputs,
    outputs: &[RecordWrite],
) -> Option<WithholdReason> {
    if outputs.iter().any(RecordWrite::is_request) {
        return Some(WithholdReason::MakesRequest);
    }
    if !topics.may_be_missed && outputs.iter().any(|output| is_missed(topics, output)) {
        return Some(WithholdReason::HasReaders);
    }
    None
}

/// Whether a reader that acts on an output would not get it if a repair added it.
fn is_missed(topics: &ReplayOutputs, output: &RecordWrite) -> bool {
    let kind = OutputKind::from_write(topics, output);
    readers_that_miss(topics, &output.topic, kind).next().is_some()
}

/// Whether a reader that acts would miss an output that a repair adds to `topic`, without any
/// repair reporting that. Later modules that act only through HTTP requests do not count, since
/// their own repairs report the missed requests.
pub(super) fn is_missed_unreported(
    topics: &ReplayOutputs,
    topic: &TopicName,
    kind: OutputKind,
) -> bool {
    readers_that_miss(topics, topic, kind).any(|reader| !reader.acts_only_by_http)
}

/// Returns the readers that act on `topic`, and that would not get an added output of this kind.
fn readers_that_miss<'a>(
    topics: &'a ReplayOutputs,
    topic: &'a TopicName,
    kind: OutputKind,
) -> impl Iterator<Item = &'a Downstream> {
    topics.downstream.iter().filter(move |reader| {
        let gets_output = kind == OutputKind::LastValue && reader.kind != ReaderKind::Binding;
        reader.acts && reader.topic == *topic && !gets_output
    })
}

/// Whether an output is a last value: it has a key, is not delayed, and goes to a compacted topic.
/// A repair fixes such outputs by writing new last values, and all others by corrections.
pub(super) fn is_last_value(topics: &ReplayOutputs, output: &RecordWrite) -> bool {
    topics.compacted.contains(&output.topic)
        && output.record.key.is_some()
        && output.deliver_at.is_none()
}

/// Whether an output is part of its topic's corrected view, so that a repair can fix it with a
/// correction. HTTP requests, delayed outputs and last values are not.
pub(super) fn is_correctable(topics: &ReplayOutputs, output: &RecordWrite) -> bool {
    !output.is_request() && output.deliver_at.is_none() && !is_last_value(topics, output)
}

/// Returns the compacted output topics of a version.
pub(super) fn compacted_outputs(
    catalog: &Catalog,
    settings: &DeploymentSpec,
) -> BTreeSet<TopicName> {
    let is_compacted =
        |name: &&TopicName| catalog.topic(name).is_some_and(|topic| topic.policy.compact);
    settings.outputs().filter(is_compacted).cloned().collect()
}

/// Finds the deployments and consumer groups that read the outputs of a version with these
/// `settings`, or of any stored version of the deployment `name`. A reader that the principal may
/// not see is listed without its name. Only the controller shard knows the groups.
pub(super) fn find(
    views: &Views,
    catalog: &Catalog,
    principal: &Principal,
    name: &DeploymentName,
    settings: &DeploymentSpec,
) -> BTreeSet<Downstream> {
    let mut topics = BTreeSet::from_iter(settings.outputs());
    for (_, version) in catalog.stored_versions(name) {
        topics.extend(version.settings.outputs());
    }

    let mut found = BTreeSet::new();
    for mut reader in readers_of_all(views, catalog, topics) {
        // A repair adds no output to a topic that only other versions write.
        reader.acts &= settings.outputs().any(|topic| *topic == reader.topic);
        reader.name.take_if(|name| !may_see(principal, reader.kind, name));
        found.insert(reader);
    }
    found
}

/// Checks that what a repair has `assumed` about the output topics of its version still holds,
/// since its result depends on that.
///
/// # Errors
///
/// [`Error::ReplayRejected`](crate::Error::ReplayRejected) if an output topic has gained a kind of
/// reader, if a kind of reader has begun to act, or if the topic's compaction was turned on or off.
pub(super) fn check_unchanged(
    views: &Views,
    settings: &DeploymentSpec,
    assumed: &ReplayOutputs,
) -> Result<()> {
    let catalog = views.catalog();
    if let Some(topic) =
        compacted_outputs(&catalog, settings).symmetric_difference(&assumed.compacted).next()
    {
        return Err(rejected(format!(
            "the compaction of {topic} was changed during the repair; start it again"
        )));
    }

    for Downstream { topic, kind, acts, .. } in readers_of_all(views, &catalog, settings.outputs())
    {
        let is_alike =
            |known: &Downstream| known.topic == topic && known.kind == kind && known.acts >= acts;
        if !assumed.downstream.iter().any(is_alike) {
            return Err(rejected(format!(
                "the readers of {topic} have changed during the repair; start it again"
            )));
        }
    }
    Ok(())
}

/// Finds the readers of these topics, and whether each of them acts.
fn readers_of_all<'a>(
    views: &Views,
    catalog: &Catalog,
    topics: impl IntoIterator<Item = &'a TopicName>,
) -> Vec<Downstream> {
    let groups = views.groups();
    let mut subscriptions = Vec::new();
    for group in groups.names() {
        subscriptions.extend(groups.topics(group).map(|topic| (topic, group.clone())));
    }
    let topology = Topology { catalog, subscriptions };

    let mut found = Vec::new();
    for topic in topics {
        for Reader { kind, name, settings } in topology.readers_of(topic) {
            let effects = match settings {
                Some(settings) if kind == ReaderKind::Module => topology.effects_of(settings),
                _ => Effects { makes_requests: false, reaches_reader: kind != ReaderKind::Table },
            };
            found.push(Downstream {
                topic: topic.clone(),
                kind,
                name: Some(name),
                acts: effects.makes_requests || effects.reaches_reader,
                acts_only_by_http: effects.makes_requests && !effects.reaches_reader,
            });
        }
    }
    found
}

/// Whether the principal may see the name of a reader.
fn may_see(principal: &Principal, kind: ReaderKind, name: &str) -> bool {
    let resource =
        if kind == ReaderKind::Group { ResourceKind::Group } else { ResourceKind::Deployment };
    Right::DESCRIBING.into_iter().any(|right| principal.allows_name(right, resource, name))
}

/// The graph of topics and the deployments and consumer groups that read them.
struct Topology<'a> {
    catalog: &'a Catalog,
    /// The consumer groups, each with a topic that it reads.
    subscriptions: Vec<(TopicId, GroupName)>,
}

/// The ways in which a module's results have an effect outside the broker.
#[derive(Default)]
struct Effects {
    /// The module, or a later one that reads its outputs, may make HTTP requests.
    makes_requests: bool,
    /// The module's outputs reach a queue, webhook, binding or consumer group, directly or through
    /// later modules.
    reaches_reader: bool,
}

/// A deployment or consumer group that reads a topic.
struct Reader<'a> {
    kind: ReaderKind,
    name: String,
    /// The settings of the deployment, or `None` for a consumer group.
    settings: Option<&'a DeploymentSpec>,
}

impl<'a> Topology<'a> {
    /// Finds the direct readers of a topic, except for consumer groups that also read its
    /// corrections.
    fn readers_of(&self, topic: &TopicName) -> Vec<Reader<'a>> {
        let mut readers = Vec::new();
        for role in [Role::Reader, Role::Binding, Role::Table] {
            for (name, settings) in self.catalog.users_in(topic, &[role]) {
                let kind = match settings.world() {
                    World::Consumer if role == Role::Table => ReaderKind::Table,
                    World::Consumer => ReaderKind::Module,
                    World::Binding => ReaderKind::Binding,
                    World::Queue => ReaderKind::Queue,
                    World::Webhook => ReaderKind::Webhook,
                    // These run for the clients that write or read the topic, and have no position in it.
                    World::Router | World::Filter => continue,
                };
                readers.push(Reader { kind, name: name.to_string(), settings: Some(settings) });
            }
        }

        let id = self.catalog.topic(topic).map(|topic| topic.id);
        let corrections = self.catalog.corrections_of(topic).map(|(_, corrections)| corrections.id);
        for (_, group) in self.subscriptions.iter().filter(|(read, _)| Some(*read) == id) {
            // A group that reads the corrections too misses nothing.
            let reads_corrections = self
                .subscriptions
                .iter()
                .any(|(read, other)| Some(*read) == corrections && other == group);
            if reads_corrections {
                continue;
            }
            readers.push(Reader {
                kind: ReaderKind::Group,
                name: group.to_string(),
                settings: None,
            });
        }
        readers
    }

    /// Finds how the results of the module `first` leave the broker, directly or through later
    /// modules.
    fn effects_of(&self, first: &'a DeploymentSpec) -> Effects {
        let mut effects = Effects::default();
        let mut modules = vec![first];
        let mut visited = BTreeSet::new();
        while let Some(module) = modules.pop() {
            effects.makes_requests |= !module.http().hosts.is_empty();
            for topic in module.outputs().filter(|topic| visited.insert(*topic)) {
                for reader in self.readers_of(topic) {
                    match reader.kind {
                        ReaderKind::Module => modules.extend(reader.settings),
                        ReaderKind::Table => {}
                        _ => effects.reaches_reader = true,
                    }
                }
            }
        }
        effects
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::Timestamp;

    use super::WithholdReason::{HasReaders, MakesRequest};
    use super::*;
    use crate::replay::amendments::tests::output;

    #[test]
    fn a_failed_record_is_withheld_if_its_repair_would_need_an_action_in_the_past() {
        let out: TopicName = "out".parse().unwrap();
        let read_by = |kind, acts| ReplayOutputs {
            downstream: [Downstream {
                topic: out.clone(),
                kind,
                name: None,
                acts,
                acts_only_by_http: false,
            }]
            .into(),
            ..ReplayOutputs::default()
        };
        let queue = read_by(ReaderKind::Queue, true);
        let accepted = ReplayOutputs { may_be_missed: true, ..queue.clone() };
        let compacted = ReplayOutputs { compacted: [out.clone()].into(), ..queue.clone() };
        let bound =
            ReplayOutputs { compacted: [out.clone()].into(), ..read_by(ReaderKind::Binding, true) };

        let request = RecordWrite { topic: TopicName::requests(), ..output("a") };
        let mut keyed = output("a");
        keyed.record.key = Some("ada".into());
        let delayed = RecordWrite { deliver_at: Some(Timestamp(5)), ..keyed.clone() };

        for (case, topics, write, expected) in [
            ("no reader", &ReplayOutputs::default(), &keyed, None),
            ("a stage without effects", &read_by(ReaderKind::Module, false), &keyed, None),
            ("a queue", &queue, &keyed, Some(HasReaders)),
            ("corrections are accepted", &accepted, &keyed, None),
            ("a request", &accepted, &request, Some(MakesRequest)),
            ("a last value", &compacted, &keyed, None),
            ("a last value for a binding", &bound, &keyed, Some(HasReaders)),
            ("compacted, without a key", &compacted, &output("a"), Some(HasReaders)),
            ("compacted, but delayed", &compacted, &delayed, Some(HasReaders)),
        ] {
            assert_eq!(
                withhold_reason_for(topics, std::slice::from_ref(write)),
                expected,
                "{case}"
            );
        }
    }
}
