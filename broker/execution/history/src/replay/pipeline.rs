//! Lists the stages that a repair reaches, and finds out in advance which of them cannot be
//! repaired.
//!
//! A *stage* is one deployment of a pipeline. The *first stage* is the one that the user repairs,
//! and a *later stage* reads its outputs, directly or through further stages. An *obstacle* is a
//! reason why a stage cannot be repaired, with the step that the user can take instead.
//!
//! No coordinator repairs a pipeline. Each stage has a repair of its own, which reads the
//! [corrections](super::inputs) of its sources, and a client starts them in the order that this
//! module finds. So an interrupted command only needs to be repeated.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools as _;
use logmill_catalog::{Catalog, Principal, Role};
use logmill_model::{
    DeploymentName, DesiredState, ResourceKind, Right, StartPosition, Timestamp, TopicName, World,
    format_duration,
};
use logmill_state::database::Database;
use logmill_wire::{PipelineStage, StageInput, StageObstacle};

use super::Result;

/// How a stage uses a topic.
#[derive(Clone, Copy)]
enum Usage {
    Source,
    /// The topic was a source within the repaired period, but no longer is.
    FormerSource,
    Table,
    Binding,
}

/// An edge of the stage graph: a later stage reads a topic that an earlier one writes.
struct Edge<'a> {
    topic: &'a TopicName,
    reader: &'a DeploymentName,
    usage: Usage,
}

/// The dependencies between the stages, for a repair that starts at the time `since`.
struct StageGraph<'a> {
    catalog: &'a Catalog,
    since: Timestamp,
}

/// Lists the deployment `name` and all its later stages, each after the stages that it reads from.
/// A first stage that is part of a cycle is listed again at the end. Names that the principal may
/// not see are omitted.
pub(super) fn stages(
    db: &Database,
    principal: &Principal,
    name: &DeploymentName,
    from: StartPosition,
) -> Result<Vec<PipelineStage>> {
    let catalog = db.views.catalog();
    catalog.existing(name)?;
    let since = match from {
        StartPosition::Time(time) => time,
        StartPosition::Ago(ms) => db.clock.now().minus_ms(ms),
        StartPosition::Earliest | StartPosition::Latest | StartPosition::Offset(_) => {
            Timestamp::ZERO
        }
    };

    let graph = StageGraph { catalog: &catalog, since };
    let replays = db.views.replays();
    let mut order = graph.in_order(name);
    if graph.is_in_cycle(name) {
        order.push(name);
    }

    let mut stages = Vec::from_iter(order.iter().map(|name| PipelineStage {
        name: may_see(principal, name).then(|| DeploymentName::clone(name)),
        inputs: Vec::new(),
        obstacle: None,
        warning: None,
    }));
    let indexes: BTreeMap<_, _> = order.iter().copied().zip(0..).collect();
    for (writer, writer_name) in order.iter().enumerate() {
        for Edge { topic, reader, usage } in graph.edges_from(writer_name) {
            // An input from a later stage closes a cycle, whose stages have an obstacle anyway.
            let Some(&reader) = indexes.get(reader).filter(|reader| **reader > writer) else {
                continue;
            };
            let was_rewritten = replays.repairs().any(|(_, repair)| {
                repair.applied_ts >= since && repair.rewritten_topics.contains(topic)
            });
            let is_compacted =
                was_rewritten || catalog.topic(topic).is_some_and(|topic| topic.policy.compact);
            stages[reader].inputs.push(StageInput {
                writer,
                topic: principal.sees(topic).then(|| topic.clone()),
                obstacle: input_obstacle(usage, is_compacted),
            });
        }
    }

    for (stage, name) in stages.iter_mut().zip(&order).skip(1) {
        stage.obstacle = obstacle(&graph, principal, name);
        if stage.obstacle.is_none() {
            stage.warning = warning(db, &catalog, name, since);
        }
    }
    Ok(stages)
}

impl<'a> StageGraph<'a> {
    /// Finds the modules and bindings that read the outputs of any stored version of a deployment.
    fn edges_from(&self, name: &DeploymentName) -> Vec<Edge<'a>> {
        let catalog = self.catalog;
        let versions = catalog.stored_versions(name);
        let outputs =
            BTreeSet::from_iter(versions.flat_map(|(_, version)| version.settings.outputs()));
        let mut found = Vec::new();
        for topic in outputs {
            for (role, usage) in [
                (Role::Reader, Usage::Source),
                (Role::Table, Usage::Table),
                (Role::Binding, Usage::Binding),
            ] {
                for (reader, settings) in catalog.users(topic, role) {
                    if matches!(settings.world(), World::Consumer | World::Binding) {
                        found.push(Edge { topic, reader, usage });
                    }
                }
            }

            for (reader, _) in catalog.deployments() {
                if self.was_source(topic, reader) {
                    found.push(Edge { topic, reader, usage: Usage::FormerSource });
                }
            }
        }
        found
    }

    /// Whether a topic was removed from the sources of a consumer within the repaired period.
    fn was_source(&self, topic: &TopicName, reader: &DeploymentName) -> bool {
        let Some(active) = self.catalog.settings(reader) else { return false };
        if active.world() != World::Consumer || active.on.contains(topic) {
            return false;
        }

        let versions = self.catalog.stored_versions(reader).map(|(_, version)| version);
        versions.tuple_windows().any(|(version, next)| {
            version.settings.on.contains(topic) && next.created_ts >= self.since
        })
    }

    /// Lists the stages that can be reached from `first`, in reverse postorder. Without cycles,
    /// that is a topological order.
    fn in_order(&self, first: &'a DeploymentName) -> Vec<&'a DeploymentName> {
        let mut finished = Vec::new();
        let mut seen = BTreeSet::from([first]);
        let mut path = vec![(first, self.edges_from(first))];
        while let Some((stage, unvisited)) = path.last_mut() {
            match unvisited.pop() {
                Some(Edge { reader, .. }) if seen.insert(reader) => {
                    path.push((reader, self.edges_from(reader)));
                }
                Some(_) => {}
                None => {
                    finished.push(*stage);
                    path.pop();
                }
            }
        }
        finished.reverse();
        finished
    }

    /// Whether the outputs of a stage reach that stage again, directly or through further ones.
    fn is_in_cycle(&self, name: &'a DeploymentName) -> bool {
        let writes_to_stage =
            |writer| self.edges_from(writer).iter().any(|edge| edge.reader == name);
        self.in_order(name).into_iter().any(writes_to_stage)
    }
}

fn may_see(principal: &Principal, name: &DeploymentName) -> bool {
    let allows = |right| principal.allows_name(right, ResourceKind::Deployment, name.as_str());
    Right::DESCRIBING.into_iter().any(allows)
}

fn new_obstacle(why: &str, next_step: impl Into<String>) -> StageObstacle {
    StageObstacle { why: why.to_owned(), next_step: next_step.into() }
}

/// Returns why a stage cannot get the corrections of a topic that it uses in this way, or `None` if
/// it can.
fn input_obstacle(usage: Usage, is_compacted: bool) -> Option<StageObstacle> {
    let (why, next_step) = match usage {
        Usage::Source if is_compacted => (
            "its source is or was compacted, so it has got new last values instead of corrections",
            "nothing, if it depends only on each key's last value; otherwise deploy it under a new name",
        ),
        Usage::Source => return None,
        Usage::FormerSource => (
            "it has read a corrected topic that is no longer among its sources",
            "if what it read then still matters, deploy it under a new name; a repair that starts after that change omits it",
        ),
        Usage::Table if is_compacted => (
            "it has looked up wrong rows of a table, and a replay sees the same ones",
            "deploy it under a new name with --from earliest, if today's rows are right for its past records",
        ),
        Usage::Table => (
            "it has looked up wrong rows of a table, and a table gets no corrections",
            "copy the rows that `logmill consume --corrected` prints to a new topic, and deploy it under a new name with that table",
        ),
        Usage::Binding => (
            "a binding copies no corrections",
            "apply the corrections of its source to the readers of its copies yourself",
        ),
    };
    Some(new_obstacle(why, next_step))
}

/// Returns why a later stage cannot be repaired at all: the principal lacks a right, the stage is
/// part of a cycle, or it is paused.
fn obstacle<'a>(
    graph: &StageGraph<'a>,
    principal: &Principal,
    name: &'a DeploymentName,
) -> Option<StageObstacle> {
    let catalog = graph.catalog;
    let settings = catalog.settings(name).filter(|settings| settings.world() == World::Consumer)?;
    let is_allowed = principal.allows_name(Right::Deploy, ResourceKind::Deployment, name.as_str())
        && principal.require(Right::Deploy, settings.managed_topics()).is_ok()
        && principal.authorize_reads(catalog, settings).is_ok()
        && principal.authorize_state_history(catalog, name).is_ok();
    if !is_allowed {
        let next_step = "repeat the command with a token that has `deploy` on it and its topics";
        return Some(new_obstacle("the token may not repair it", next_step));
    }
    if graph.is_in_cycle(name) {
        let next_step = format!(
            "repair it by name with `logmill replay {name} --from POSITION --apply`, until nothing changes"
        );
        return Some(new_obstacle("it is part of a cycle", next_step));
    }
    if catalog.deployment(name)?.state != DesiredState::Running {
        let next_step = format!(
            "run `logmill module resume {name}`, which processes its backlog uncorrected, and repeat the command"
        );
        return Some(new_obstacle("it is paused", next_step));
    }
    None
}

/// Returns a warning if a later stage retains too little state history or too few records for a
/// repair that starts at the time `since`.
fn warning(
    db: &Database,
    catalog: &Catalog,
    name: &DeploymentName,
    since: Timestamp,
) -> Option<String> {
    let id = catalog.deployment(name)?.id;
    let (_, oldest) = catalog.stored_versions(name).next()?;
    let since = since.max(oldest.created_ts);
    let now = db.clock.now();
    let settings = catalog.settings(name)?;

    let state_since = db.state_history.configured_since(id);
    if super::plan::has_state(&*db.log, id, settings) && since < state_since {
        let kept = format_duration(state_since.ms_until(now));
        return Some(format!(
            "it keeps {kept} of state history, so it cannot get older corrections"
        ));
    }

    for source in &settings.on {
        if let Some(topic) = catalog.topic(source)
            && let Some(keep_ms) = topic.policy.removed_after_ms()
            && since < now.minus_ms(keep_ms)
        {
            let kept = format_duration(keep_ms);
            return Some(format!(
                "a source keeps records for {kept}, so it cannot get older corrections"
            ));
        }
    }
    None
}
