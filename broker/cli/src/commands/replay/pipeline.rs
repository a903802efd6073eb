//! Repairs the later stages of a pipeline one after the other, and reports what is correct
//! afterward.
//!
//! A *stage* is one deployment of the pipeline. The *first stage* is the one that the user repairs,
//! and a *later stage* reads its outputs, directly or through further stages. An *obstacle* is a
//! reason why a stage cannot be repaired, with the user's next step. A stage is *stale* while it
//! lacks corrections of its sources.
//!
//! The broker lists the stages, and each repair finds its own start from the corrections that its
//! stage lacks. So the command keeps no state: after an interruption, the same command continues
//! where the last one ended.

use logmill_client::{Admin, Error};
use logmill_model::{DeploymentName, StartPosition, named_enum};
use logmill_wire::{
    DeploymentStatus, PipelineStage, RepairSummary, ReplayDescription, ReplayMode, ReplayRequest,
    ReplayState, StageInput, StageObstacle,
};
use serde_json::{Value, json};

use super::repair::{Repairer, description_json};
use crate::output::row;
use crate::quantity::counted;
use crate::{Failure, Output, Result, terminal};

/// The result of this command for one stage.
enum StageResult {
    /// The stage's repair has finished, and may be incomplete.
    Finished(Box<ReplayDescription>),
    /// The stage needs no repair, because none of its inputs is corrected.
    Unaffected,
    NotRepaired(StageObstacle),
}

impl StageResult {
    /// Whether this command has changed the stage.
    fn is_applied(&self) -> bool {
        matches!(self, Self::Finished(replay) if replay.choices.is_some())
    }
}

named_enum! {
    /// The result of a stage in the final table.
    StageStatus as "status" {
        /// The stage has the results that it would have if the fixed module had run all along.
        Correct = "correct",
        /// The stage was repaired, but something remains to be done in it or in an earlier stage.
        Incomplete = "incomplete",
        /// The stage needs a repair, and has not had it.
        NotRepaired = "not repaired",
    }
}

/// The stages of a pipeline, with the results so far.
pub(super) struct Pipeline {
    stages: Vec<PipelineStage>,
    /// The results of the stages that have been handled so far, in the order of `stages`.
    results: Vec<StageResult>,
    from: StartPosition,
    has_unapplied_preview: bool,
}

/// One row of the final table.
struct StageReport {
    name: String,
    status: StageStatus,
    /// A short description of what the repair has changed.
    changes: String,
    /// Descriptions of what is still not correct, each with the user's next step.
    remaining: Vec<String>,
    /// Facts that the user should know, but that do not make the stage incomplete, such as records
    /// that still fail.
    notes: Vec<String>,
}

impl Pipeline {
    /// Lists the stages that a repair of `name` reaches.
    pub(super) async fn plan(
        admin: &Admin,
        name: &DeploymentName,
        from: StartPosition,
    ) -> Result<Self> {
        let stages = admin.repair_stages(name.clone(), from).await?;
        Ok(Self { stages, results: Vec::new(), from, has_unapplied_preview: false })
    }

    pub(super) fn has_later_stages(&self) -> bool {
        self.stages.len() > 1
    }

    /// Whether the command is a dry run that has found differences in a later stage.
    pub(super) fn has_unapplied_preview(&self) -> bool {
        self.has_unapplied_preview
    }

    /// Prints, before anything is repaired, which stages follow and which of them may stay wrong.
    pub(super) fn announce(&self, output: &mut Output) -> Result<()> {
        if !self.has_later_stages() {
            return Ok(());
        }
        let later = Vec::from_iter(self.stages[1..].iter().map(name_of));
        output.text(format_args!(
            "later stages, in the order of their repair: {}",
            later.join(", ")
        ))?;
        for stage in &self.stages[1..] {
            let input_obstacles = stage.inputs.iter().filter_map(|input| input.obstacle.as_ref());
            let obstacle = stage.obstacle.iter().chain(input_obstacles).next();
            let name = name_of(stage);
            if let Some(StageObstacle { why, .. }) = obstacle {
                terminal::note(&format!(
                    "warning: {name} cannot be repaired if its input changes: {why}"
                ));
            } else if let Some(warning) = &stage.warning {
                terminal::note(&format!("warning: {name}: {warning}"));
            }
        }
        Ok(())
    }

    /// Repairs each later stage in turn, after the repair of the `first` stage has finished.
    ///
    /// # Errors
    ///
    /// Fails only if the broker cannot be reached. Any other failure of a stage becomes that
    /// stage's result.
    pub(super) async fn repair_later_stages(
        &mut self,
        repairer: &mut Repairer<'_>,
        first: ReplayDescription,
    ) -> Result<()> {
        self.results.push(StageResult::Finished(Box::new(first)));
        for index in 1..self.stages.len() {
            let stage = self.stages[index].clone();
            let skipped = self.result_without_repair(repairer.admin, &stage).await;
            let result = match (skipped, &stage.name) {
                (Some(result), _) => result,
                (None, Some(name)) => self.repair(repairer, name).await?,
                (None, None) => StageResult::Unaffected,
            };
            self.results.push(result);
        }
        Ok(())
    }

    /// Returns the result of a stage that needs no repair or cannot have one. Returns `None` if its
    /// repair must be started.
    async fn result_without_repair(
        &self,
        admin: &Admin,
        stage: &PipelineStage,
    ) -> Option<StageResult> {
        for StageInput { writer, .. } in &stage.inputs {
            if matches!(self.results[*writer], StageResult::NotRepaired(_)) {
                let writer = name_of(&self.stages[*writer]);
                return Some(StageResult::NotRepaired(StageObstacle {
                    why: format!("it reads from {writer}, which is not repaired"),
                    next_step: format!("deal with {writer} first"),
                }));
            }
        }

        let corrected =
            Vec::from_iter(stage.inputs.iter().filter(|input| self.is_corrected(input)));
        if let Some(obstacle) = corrected.iter().find_map(|input| input.obstacle.clone()) {
            return Some(StageResult::NotRepaired(obstacle));
        }
        if stage.inputs.iter().all(|input| input.obstacle.is_some()) {
            return Some(StageResult::Unaffected);
        }

        let obstacle = stage.obstacle.clone()?;
        let described = match &stage.name {
            Some(name) => admin.deployment(name.clone()).await.ok(),
            None => None,
        };
        // A running stage may have been repaired by name since an earlier command corrected its input. But the corrections of
        // this command may still be on their way to its shard, so that it is not stale yet.
        let is_stale = match described {
            Some(described) if !described.stale_sources.is_empty() => true,
            Some(described) if described.state == DeploymentStatus::Running => {
                corrected.iter().any(|input| self.results[input.writer].is_applied())
            }
            _ => !corrected.is_empty(),
        };
        Some(if is_stale { StageResult::NotRepaired(obstacle) } else { StageResult::Unaffected })
    }

    /// Whether the repair of the stage that writes an input has corrected its topic. If the caller
    /// may not see that topic, any corrected topic counts.
    fn is_corrected(&self, input: &StageInput) -> bool {
        let StageResult::Finished(replay) = &self.results[input.writer] else { return false };
        let mut topics = replay.repair.iter().flat_map(|summary| &summary.corrected_topics);
        topics.any(|topic| input.topic.as_ref().is_none_or(|read| read == topic))
    }

    /// Repairs the later stage `name`. A failure becomes the stage's result, unless the broker is
    /// unreachable.
    async fn repair(
        &mut self,
        repairer: &mut Repairer<'_>,
        name: &DeploymentName,
    ) -> Result<StageResult> {
        let from = match self.from {
            // An offset belongs to the source of the first stage.
            StartPosition::Offset(_) => StartPosition::Earliest,
            from => from,
        };
        let request = ReplayRequest {
            mode: ReplayMode::Repair,
            is_later_stage: true,
            ..ReplayRequest::new(name.clone(), from)
        };
        match repairer.repair(request).await {
            Ok(replay) => Ok(StageResult::Finished(Box::new(replay))),
            Err(error) if is_broker_unreachable(&error) => Err(error),
            Err(error) => {
                let failure = error.downcast_ref();
                self.has_unapplied_preview |=
                    matches!(failure, Some(Failure::NegativeShown | Failure::Negative(_)));
                let (why, next_step) = match failure {
                    Some(Failure::Declined) => {
                        ("its repair was not confirmed".to_owned(), "repeat the command")
                    }
                    Some(Failure::NegativeShown) => {
                        ("it has differences".to_owned(), "repeat the command without --dry-run")
                    }
                    _ => (format!("{error:#}"), "then repeat the command"),
                };
                let mut next_step = next_step.to_owned();
                if why.contains("earliest possible start") {
                    next_step = format!(
                        "to go without the older corrections, run `logmill replay {name} --apply --accept skipped-corrections` from there, {next_step}"
                    );
                }
                Ok(StageResult::NotRepaired(StageObstacle { why, next_step }))
            }
        }
    }

    /// Whether every stage has the results that it would have if the fixed module had run all
    /// along.
    pub(super) fn is_correct(&self) -> bool {
        self.reports().iter().all(|report| report.status == StageStatus::Correct)
    }

    /// Builds the rows of the final table. A stage that reads from one which is not correct is
    /// incomplete too.
    fn reports(&self) -> Vec<StageReport> {
        let mut reports: Vec<StageReport> = Vec::new();
        for (stage, result) in self.stages.iter().zip(&self.results) {
            let mut report = StageReport {
                name: name_of(stage),
                status: StageStatus::Correct,
                changes: "none".to_owned(),
                remaining: Vec::new(),
                notes: Vec::new(),
            };
            match result {
                StageResult::Finished(replay) => {
                    let summary = replay.repair.clone().unwrap_or_default();
                    report.changes = describe_changes(&summary);
                    report.notes = notes(replay, &summary);
                    report.remaining = summary.incomplete_reasons(replay.name.as_str());
                }
                StageResult::Unaffected => {}
                StageResult::NotRepaired(StageObstacle { why, next_step }) => {
                    report.status = StageStatus::NotRepaired;
                    report.remaining.push(format!("{why}; {next_step}"));
                }
            }

            if report.remaining.is_empty()
                && let Some(input) = stage
                    .inputs
                    .iter()
                    .find(|input| reports[input.writer].status != StageStatus::Correct)
            {
                let writer = &reports[input.writer].name;
                report.remaining.push(format!("it is right for its input, but {writer} is incomplete; deal with that, then repeat the command"));
            }
            if report.status == StageStatus::Correct && !report.remaining.is_empty() {
                report.status = StageStatus::Incomplete;
            }
            reports.push(report);
        }
        reports
    }

    /// Prints the table that ends the command.
    pub(super) fn show(&self, output: &mut Output) -> Result<()> {
        let mut rows = Vec::new();
        for StageReport { name, status, changes, remaining, notes } in self.reports() {
            let mut remaining = remaining.into_iter().chain(notes);
            rows.push(row![name, status, changes, remaining.next().unwrap_or_default()]);
            rows.extend(remaining.map(|more| row!["", "", "", more]));
        }
        output.text("")?;
        output.table(&["stage", "result", "changes", "what remains, and the next step"], rows)
    }

    /// Adds the results of all stages to `first`, the JSON description of the first stage's repair.
    pub(super) fn add_to_json(&self, first: &mut Value) {
        let mut stages = Vec::new();
        let mut incomplete = first["incomplete"].as_array().cloned().unwrap_or_default();
        for (index, (report, result)) in self.reports().into_iter().zip(&self.results).enumerate() {
            let StageReport { name, status, remaining, .. } = report;
            let mut stage = json!({"name": name, "result": status, "remaining": remaining});
            if index > 0 {
                incomplete
                    .extend(remaining.iter().map(|reason| json!(format!("{name}: {reason}"))));
                if let StageResult::Finished(replay) = result {
                    stage["repair"] = description_json(replay);
                }
            }
            stages.push(stage);
        }

        first["stages"] = json!(stages);
        first["incomplete"] = json!(incomplete);
        if !self.is_correct() {
            first["state"] = json!(ReplayState::Incomplete);
        }
    }
}

fn is_broker_unreachable(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(Error::Connect { .. } | Error::Disconnected { .. }))
}

fn name_of(stage: &PipelineStage) -> String {
    stage.name.as_ref().map_or_else(|| "a hidden stage".to_owned(), ToString::to_string)
}

/// Describes the records of a stage that retention has removed, that fail, or that were late,
/// one line for each kind.
fn notes(replay: &ReplayDescription, summary: &RepairSummary) -> Vec<String> {
    let name = &replay.name;
    let mut notes = Vec::new();
    if let Some(removed_ts) = replay.removed.iter().map(|removed| removed.last_ts).max() {
        notes.push(format!(
            "retention has removed its input up to {}, which is not repaired",
            removed_ts.to_rfc3339()
        ));
    }
    let failing: u64 = summary.still_failing.iter().map(|failing| failing.records).sum();
    if failing > 0 {
        notes.push(format!(
            "records that still fail: {failing}; `logmill dlq show {name}` shows why"
        ));
    }
    let new_failures = summary.counts.new_failures;
    if new_failures > 0 {
        notes.push(format!(
            "new dead letters, which the results lack: {new_failures}; `logmill dlq show {name}` shows why; fix the module or edit them, and repair again"
        ));
    }
    let late = summary.remaining.late_records;
    if late > 0 {
        notes.push(format!(
            "records behind the watermark: {late}; a repair of {name} with --admit-late admits those that succeed on time, unless their event time was edited"
        ));
    }
    notes
}

/// Summarizes what a repair has changed, in a few words.
fn describe_changes(summary: &RepairSummary) -> String {
    let counts = summary.counts;
    let state_keys = counts.keys_added + counts.keys_changed + counts.keys_removed;
    let outputs = format!("outputs +{} -{}", counts.outputs_added, counts.outputs_retracted);
    let parts = [
        (counts.outputs_added + counts.outputs_retracted, outputs),
        (counts.outputs_moved, format!("{} moved", counts.outputs_moved)),
        (counts.last_values, counted(counts.last_values, "last value")),
        (state_keys, counted(state_keys, "state key")),
        (
            counts.dead_letters_closed,
            format!("{} closed", counted(counts.dead_letters_closed, "dead letter")),
        ),
        (counts.late_admitted, counted(counts.late_admitted, "late record")),
        (counts.calls_refetched, counted(counts.calls_refetched, "call")),
    ];
    let parts =
        Vec::from_iter(parts.into_iter().filter(|(count, _)| *count > 0).map(|(_, text)| text));
    if parts.is_empty() { "none".to_owned() } else { parts.join(", ") }
}
