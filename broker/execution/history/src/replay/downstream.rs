//! Finds the readers of a deployment's outputs, and decides when a failure *stands*.
//!
//! A repair changes state and writes corrections, but cannot act in the past. If it repaired a failed order whose output
//! feeds a queue, the order would count as handled, and never be shipped. So such a record stays a dead letter, and a
//! redrive processes it on the current state.

use std::collections::BTreeSet;

use logmill_catalog::{Catalog, Principal, Role};
use logmill_model::{
    DeploymentName, DeploymentSpec, GroupName, ResourceKind, Right, TopicId, TopicName, World,
};
use logmill_state::database::Database;
use logmill_state::internal::{RecordWrite, ReplayOutputs};
use logmill_wire::{Downstream, ReaderKind};
use serde::{Deserialize, Serialize};

use super::{Result, rejected};

/// Why a failed record or timer stays a dead letter, although the replayed version succeeds on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum WithholdReason {
    /// It would make an HTTP request, or a call that has no recorded result.
    MakesRequest,
    /// It would write an output that a reader must act on.
    HasReaders,
    /// It would claim an idempotency key that another record took outside the window, and that may be the same one sent again.
    ProbableDuplicate,
}

impl WithholdReason {
    /// Says why an attempt is discarded.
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

/// Why a failure stands if the attempt that repairs it has these outputs; `None` if it may be repaired.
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
    readers_that_miss(topics, &output.topic, is_last_value(topics, output)).next().is_some()
}

/// Like [`is_missed`], but HTTP requests of later stages do not count: the repairs of those stages report the missed ones.
pub(super) fn is_missed_unreported(
    topics: &ReplayOutputs,
    topic: &TopicName,
    is_last_value: bool,
) -> bool {
    readers_that_miss(topics, topic, is_last_value).any(|reader| !reader.acts_only_by_http)
}

fn readers_that_miss<'a>(
    topics: &'a ReplayOutputs,
    topic: &'a TopicName,
    is_last_value: bool,
) -> impl Iterator<Item = &'a Downstream> {
    // A new last value reaches all readers of its topic, but passes no binding.
    topics.downstream.iter().filter(move |reader| {
        reader.acts
            && reader.topic == *topic
            && (!is_last_value || reader.kind == ReaderKind::Binding)
    })
}

/// Whether an output sets the value of a key in a compacted topic at once. A repair puts such outputs right by writing
/// new last values, and all others by corrections.
pub(super) fn is_last_value(topics: &ReplayOutputs, output: &RecordWrite) -> bool {
    topics.compacted.contains(&output.topic)
        && output.record.key.is_some()
        && output.deliver_at.is_none()
}

/// Whether an output is part of its topic's corrected view, so that a repair puts it right by a correction with a place.
pub(super) fn is_correctable(topics: &ReplayOutputs, output: &RecordWrite) -> bool {
    !output.is_request() && output.deliver_at.is_none() && !is_last_value(topics, output)
}

/// The compacted output topics of a version.
pub(super) fn compacted_outputs(
    catalog: &Catalog,
    settings: &DeploymentSpec,
) -> BTreeSet<TopicName> {
    let is_compacted =
        |name: &&TopicName| catalog.topic(name).is_some_and(|topic| topic.policy.compact);
    settings.outputs().filter(is_compacted).cloned().collect()
}

/// The deployments and consumer groups that read the outputs of a version, or of another version of the deployment `name`.
/// Only the controller shard knows the groups.
pub(super) fn find(
    db: &Database,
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
    for mut reader in readers_of_all(db, catalog, topics) {
        reader.acts &= settings.outputs().any(|topic| *topic == reader.topic);
        reader.name.take_if(|name| !may_see(principal, reader.kind, name));
        found.insert(reader);
    }
    found
}

/// Checks that what a repair has `assumed` about the outputs of its version still holds, since its result depends on that.
///
/// # Errors
///
/// A rejection if an output has gained a kind of reader, or if its compaction was turned on or off.
pub(super) fn check_unchanged(
    db: &Database,
    settings: &DeploymentSpec,
    assumed: &ReplayOutputs,
) -> Result<()> {
    let catalog = db.views.catalog();
    if let Some(topic) =
        compacted_outputs(&catalog, settings).symmetric_difference(&assumed.compacted).next()
    {
        return Err(rejected(format!(
            "the compaction of {topic} was changed during the repair; start it again"
        )));
    }

    for Downstream { topic, kind, acts, .. } in readers_of_all(db, &catalog, settings.outputs()) {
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

fn readers_of_all<'a>(
    db: &Database,
    catalog: &Catalog,
    topics: impl IntoIterator<Item = &'a TopicName>,
) -> Vec<Downstream> {
    let groups = db.views.groups();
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

fn may_see(principal: &Principal, kind: ReaderKind, name: &str) -> bool {
    let resource =
        if kind == ReaderKind::Group { ResourceKind::Group } else { ResourceKind::Deployment };
    Right::DESCRIBING.into_iter().any(|right| principal.allows_name(right, resource, name))
}

/// Who reads which topic.
struct Topology<'a> {
    catalog: &'a Catalog,
    /// Each consumer group with a topic that it reads.
    subscriptions: Vec<(TopicId, GroupName)>,
}

/// The ways in which records have an effect outside the broker.
#[derive(Default)]
struct Effects {
    /// A module may make HTTP requests.
    makes_requests: bool,
    /// They reach a queue, webhook, binding or consumer group.
    reaches_reader: bool,
}

struct Reader<'a> {
    kind: ReaderKind,
    name: String,
    /// `None` for a consumer group.
    settings: Option<&'a DeploymentSpec>,
}

impl<'a> Topology<'a> {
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
            if self
                .subscriptions
                .iter()
                .any(|(read, other)| Some(*read) == corrections && other == group)
            {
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

    /// How the results of a module leave the broker, directly or through later stages.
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
