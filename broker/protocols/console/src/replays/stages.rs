//! The later stages of a finished repair: which are correct, and which can be repaired next.
//!
//! The console keeps no state. It derives the progress of a pipeline from the replays that the
//! broker lists, so the user can continue from the page of any repair in it.

use std::collections::BTreeSet;

use logmill_model::{DeploymentName, StartPosition, World};
use logmill_wire::{
    PipelineProgress, PipelineStage, ReplayDescription, ReplayId, ReplayMode, StageObstacle,
    StageReport, StageResult, StageStatus, ops,
};

use super::start::RepairForm;
use crate::broker::{Broker, ErrorResponse, optional};

/// The maximum number of deployments whose repairs are searched for the first stage of a pipeline.
const FIRST_STAGES_SEARCHED: usize = 20;

/// A row of the table of stages.
pub(super) struct StageRow {
    pub(super) report: StageReport,
    pub(super) actions: StageActions,
}

/// What the user can open or start for one stage.
#[derive(Default)]
pub(super) struct StageActions {
    /// The stage's latest repair in this pipeline.
    pub(super) repair: Option<ReplayId>,
    /// The form that starts the stage's repair, if that can begin now.
    pub(super) form: Option<RepairForm>,
    /// The stage's name, if it is a module that is not repaired and that the user may manage.
    pub(super) unrepaired: Option<DeploymentName>,
}

impl StageRow {
    pub(super) fn is_correct(&self) -> bool {
        self.report.status == StageStatus::Correct
    }
}

/// Lists the stages of the pipeline that a finished repair belongs to. The list is empty if no other
/// deployment reads the repaired one's outputs.
pub(super) async fn rows(
    broker: &dyn Broker,
    repair: &ReplayDescription,
) -> Result<Vec<StageRow>, ErrorResponse> {
    let mut repairs = broker.call_all(ops::ReplayLs).await?;
    repairs.retain(|replay| replay.mode == ReplayMode::Repair);
    let (first, stages) = first_stage(broker, repair, &repairs).await?;
    if stages.len() < 2 {
        return Ok(Vec::new());
    }

    let mut actions = vec![StageActions { repair: Some(first.replay), ..StageActions::default() }];
    let results = vec![StageResult::Finished(Box::new(first.clone()))];
    let mut progress = PipelineProgress { stages, results };
    while let Some(stage) = progress.next_stage() {
        let (result, next) = examine(broker, &progress, stage, &repairs).await?;
        progress.results.push(result);
        actions.push(next);
    }
    let rows = progress.reports().into_iter().zip(actions);
    Ok(rows.map(|(report, actions)| StageRow { report, actions }).collect())
}

/// Finds the repair with which the pipeline of a `repair` began, and lists its stages. For a later
/// stage, that is the newest earlier repair that reaches it, or itself if none is listed.
async fn first_stage<'a>(
    broker: &dyn Broker,
    repair: &'a ReplayDescription,
    repairs: &'a [ReplayDescription],
) -> Result<(&'a ReplayDescription, Vec<PipelineStage>), ErrorResponse> {
    let candidates = if repair.is_later_stage { repairs } else { &[] };
    let mut names = BTreeSet::from([&repair.name]);
    let mut earlier = Vec::new();
    for other in candidates.iter().rev() {
        let is_first = !other.is_later_stage && other.state.has_finished();
        if is_first && other.created_ts <= repair.created_ts && names.insert(&other.name) {
            earlier.push(other);
        }
    }
    earlier.truncate(FIRST_STAGES_SEARCHED);

    for first in earlier {
        let stages = stages_of(broker, first).await?;
        if stages.iter().any(|stage| stage.name.as_ref() == Some(&repair.name)) {
            return Ok((first, stages));
        }
    }
    Ok((repair, stages_of(broker, repair).await?))
}

/// Lists the stages that a repair reaches, or none if its deployment was deleted.
async fn stages_of(
    broker: &dyn Broker,
    repair: &ReplayDescription,
) -> Result<Vec<PipelineStage>, ErrorResponse> {
    let from = repair.since.map_or(StartPosition::Earliest, StartPosition::Time);
    let stages = broker.call(ops::ReplayStages { name: repair.name.clone(), from }).await;
    Ok(optional(stages)?.unwrap_or_default())
}

/// Finds out what has become of the next stage of a pipeline, and what the user can do about it.
async fn examine(
    broker: &dyn Broker,
    progress: &PipelineProgress,
    stage: &PipelineStage,
    repairs: &[ReplayDescription],
) -> Result<(StageResult, StageActions), ErrorResponse> {
    let described = match stage.name.clone() {
        Some(name) => optional(broker.call(ops::ModuleDescribe { name }).await)?,
        None => None,
    };
    let own = repairs_after_inputs(progress, stage, repairs);
    let finished = own.iter().rfind(|repair| repair.state.has_finished());
    if let (Some(&finished), Some(described)) = (finished, &described)
        && described.stale_sources.is_empty()
    {
        let actions = StageActions { repair: Some(finished.replay), ..StageActions::default() };
        return Ok((StageResult::Finished(Box::new(finished.clone())), actions));
    }

    let mut actions = StageActions::default();
    let latest = own.last();
    let not_repaired = |why: String, next_step: &str| {
        StageResult::NotRepaired(StageObstacle { why, next_step: next_step.to_owned() })
    };
    let result = match (progress.result_without_repair(stage, described.as_ref()), latest) {
        (Some(result), _) => result,
        (None, _) if !progress.is_stale(stage, described.as_ref()) => StageResult::Unaffected,
        (None, Some(latest)) if !latest.state.has_ended() => {
            not_repaired(format!("its repair is {}", latest.state), "continue on its page")
        }
        (None, _) => {
            actions.form = described.as_ref().map(RepairForm::of_later_stage);
            not_repaired("it lacks the corrections of its sources".to_owned(), "preview its repair")
        }
    };
    if matches!(result, StageResult::NotRepaired(_)) {
        actions.repair = latest.map(|repair| repair.replay);
        let module = described.filter(|described| described.world == World::Consumer);
        actions.unrepaired = module.map(|described| described.name);
    }
    Ok((result, actions))
}

/// Lists the repairs of a stage that were started after those of the stages that it reads from,
/// oldest first.
fn repairs_after_inputs<'a>(
    progress: &PipelineProgress,
    stage: &PipelineStage,
    repairs: &'a [ReplayDescription],
) -> Vec<&'a ReplayDescription> {
    let writers = stage.inputs.iter().map(|input| input.writer).chain([0]);
    let starts = writers.filter_map(|writer| match &progress.results[writer] {
        StageResult::Finished(repair) => Some(repair.created_ts),
        StageResult::Unaffected | StageResult::NotRepaired(_) => None,
    });
    let after = starts.max().unwrap_or_default();
    let is_own = |repair: &&ReplayDescription| stage.name.as_ref() == Some(&repair.name);
    repairs.iter().filter(is_own).filter(|repair| repair.created_ts > after).collect()
}
