//! Repairs the later stages of a pipeline one after the other, and reports what is correct
//! afterward.
//!
//! A *stage* is one deployment of the pipeline. The *first stage* is the one that the user repairs,
//! and a *later stage* reads its outputs, directly or through further stages. An *obstacle* is a
//! reason why a stage cannot be repaired, with the user's next step.
//!
//! The broker lists the stages, and each repair finds its own start from the corrections that its
//! stage lacks. So the command keeps no state: after an interruption, the same command continues
//! where the last one ended.

use logmill_client::{Admin, Error};
use logmill_model::{DeploymentName, StartPosition};
use logmill_wire::{
    PipelineProgress, PipelineStage, ReplayDescription, ReplayMode, ReplayRequest, ReplayState,
    StageObstacle, StageReport, StageResult,
};
use serde_json::{Value, json};

use super::repair::{Repairer, description_json};
use crate::output::row;
use crate::{Failure, Output, Result, terminal};

/// The repair of a pipeline by one command.
pub(super) struct Pipeline {
    progress: PipelineProgress,
    from: StartPosition,
    has_unapplied_preview: bool,
}

impl Pipeline {
    /// Lists the stages that a repair of `name` reaches.
    pub(super) async fn plan(
        admin: &Admin,
        name: &DeploymentName,
        from: StartPosition,
    ) -> Result<Self> {
        let stages = admin.repair_stages(name.clone(), from).await?;
        let progress = PipelineProgress { stages, results: Vec::new() };
        Ok(Self { progress, from, has_unapplied_preview: false })
    }

    pub(super) fn has_later_stages(&self) -> bool {
        self.progress.stages.len() > 1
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
        let later =
            Vec::from_iter(self.progress.stages[1..].iter().map(PipelineStage::display_name));
        output.text(format_args!(
            "later stages, in the order of their repair: {}",
            later.join(", ")
        ))?;
        for stage in &self.progress.stages[1..] {
            let input_obstacles = stage.inputs.iter().filter_map(|input| input.obstacle.as_ref());
            let obstacle = stage.obstacle.iter().chain(input_obstacles).next();
            let name = stage.display_name();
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
        self.progress.results.push(StageResult::Finished(Box::new(first)));
        while let Some(stage) = self.progress.next_stage().cloned() {
            let described = match (&stage.name, &stage.obstacle) {
                (Some(name), Some(_)) => repairer.admin.deployment(name.clone()).await.ok(),
                _ => None,
            };
            let skipped = self.progress.result_without_repair(&stage, described.as_ref());
            let result = match (skipped, &stage.name) {
                (Some(result), _) => result,
                (None, Some(name)) => self.repair(repairer, name).await?,
                (None, None) => StageResult::Unaffected,
            };
            self.progress.results.push(result);
        }
        Ok(())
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
        self.progress.is_correct()
    }

    /// Prints the table that ends the command.
    pub(super) fn show(&self, output: &mut Output) -> Result<()> {
        let mut rows = Vec::new();
        for StageReport { name, status, changes, remaining, notes } in self.progress.reports() {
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
        let mut incomplete = Vec::new();
        let reports = self.progress.reports().into_iter().zip(&self.progress.results);
        for (index, (StageReport { name, status, remaining, .. }, result)) in reports.enumerate() {
            let mut stage = json!({"name": name, "result": status, "remaining": remaining});
            if index == 0 {
                incomplete = remaining;
            } else {
                incomplete.extend(remaining.iter().map(|reason| format!("{name}: {reason}")));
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
