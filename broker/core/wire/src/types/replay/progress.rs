//! How far the repair of a pipeline has come: which stage needs a repair, which cannot have one,
//! and what is correct afterward. The command line and the console both follow these rules.
//!
//! A stage is *stale* while it lacks corrections of its sources.

use logmill_model::{DeploymentName, counted, named_enum};

use super::{PipelineStage, RepairSummary, ReplayDescription, StageInput, StageObstacle};
use crate::{DeploymentDescription, DeploymentStatus};

/// What has become of one stage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StageResult {
    /// The stage's repair has finished, and may be incomplete.
    Finished(Box<ReplayDescription>),
    /// The stage needs no repair, because none of its inputs is corrected.
    Unaffected,
    /// The stage needs a repair, and has not had it for this reason.
    NotRepaired(StageObstacle),
}

impl StageResult {
    /// Whether the stage's repair has changed it.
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

/// The result of one deployment of a pipeline, in words.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StageReport {
    /// The stage's name, as it is displayed.
    pub name: String,
    /// Whether the stage is correct.
    pub status: StageStatus,
    /// A short description of what the repair has changed.
    pub changes: String,
    /// Descriptions of what is still not correct, each with the user's next step.
    pub remaining: Vec<String>,
    /// Facts that the user should know, but that do not make the stage incomplete, such as records
    /// that still fail.
    pub notes: Vec<String>,
}

/// The stages of a pipeline, with the results so far. The methods that take a stage need the
/// results of all stages before it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PipelineProgress {
    /// The stages, as [`ReplayStages`](crate::ops::ReplayStages) lists them.
    pub stages: Vec<PipelineStage>,
    /// The results of the stages that have been handled so far, in the order of `stages`.
    pub results: Vec<StageResult>,
}

impl PipelineStage {
    /// Returns the stage's name, or a description if the name is hidden.
    pub fn display_name(&self) -> String {
        self.name.as_ref().map_or_else(|| "a hidden stage".to_owned(), DeploymentName::to_string)
    }
}

impl PipelineProgress {
    /// Returns the first stage that has no result yet.
    pub fn next_stage(&self) -> Option<&PipelineStage> {
        self.stages.get(self.results.len())
    }

    /// Returns the result of a stage that needs no repair or cannot have one, or `None` if its
    /// repair may be started. `described` matters only if the stage has an obstacle.
    pub fn result_without_repair(
        &self,
        stage: &PipelineStage,
        described: Option<&DeploymentDescription>,
    ) -> Option<StageResult> {
        for StageInput { writer, .. } in &stage.inputs {
            if matches!(self.results[*writer], StageResult::NotRepaired(_)) {
                let writer = self.stages[*writer].display_name();
                return Some(StageResult::NotRepaired(StageObstacle {
                    why: format!("it reads from {writer}, which is not repaired"),
                    next_step: format!("deal with {writer} first"),
                }));
            }
        }

        let mut corrected = stage.inputs.iter().filter(|input| self.is_corrected(input));
        if let Some(obstacle) = corrected.find_map(|input| input.obstacle.clone()) {
            return Some(StageResult::NotRepaired(obstacle));
        }
        if stage.inputs.iter().all(|input| input.obstacle.is_some()) {
            return Some(StageResult::Unaffected);
        }

        let obstacle = stage.obstacle.clone()?;
        let is_stale = self.is_stale(stage, described);
        Some(if is_stale { StageResult::NotRepaired(obstacle) } else { StageResult::Unaffected })
    }

    /// Whether a stage lacks corrections of its sources. `described` is its description, if the
    /// client can get that.
    pub fn is_stale(
        &self,
        stage: &PipelineStage,
        described: Option<&DeploymentDescription>,
    ) -> bool {
        let mut corrected = stage.inputs.iter().filter(|input| self.is_corrected(input));
        // A running stage may have been repaired by name since an earlier repair corrected its input. But the newest
        // corrections may still be on their way to its shard, so that the broker does not call it stale yet.
        match described {
            Some(described) if !described.stale_sources.is_empty() => true,
            Some(described) if described.state == DeploymentStatus::Running => {
                corrected.any(|input| self.results[input.writer].is_applied())
            }
            _ => corrected.next().is_some(),
        }
    }

    /// Whether the repair of the stage that writes an input has corrected its topic. If the caller
    /// may not see that topic, any corrected topic counts.
    fn is_corrected(&self, input: &StageInput) -> bool {
        let StageResult::Finished(replay) = &self.results[input.writer] else { return false };
        let mut topics = replay.repair.iter().flat_map(|summary| &summary.corrected_topics);
        topics.any(|topic| input.topic.as_ref().is_none_or(|read| read == topic))
    }

    /// Whether every stage has the results that it would have if the fixed module had run all
    /// along.
    pub fn is_correct(&self) -> bool {
        self.reports().iter().all(|report| report.status == StageStatus::Correct)
    }

    /// Reports on each deployment once, in the order of the stages. A stage that reads from one
    /// which is not correct is incomplete too.
    pub fn reports(&self) -> Vec<StageReport> {
        let all = self.stages.iter().zip(&self.results);
        let mut reports = Vec::from_iter(all.map(|(stage, result)| report(stage, result)));

        // The first stage of a cycle is listed again, for the corrections that come back to it.
        if let [first, .., last] = &self.stages[..reports.len()]
            && first.name == last.name
            && let Some(again) = reports.pop()
            && again.status == StageStatus::NotRepaired
        {
            reports[0].remaining.extend(again.remaining);
        }

        for (index, stage) in self.stages[..reports.len()].iter().enumerate() {
            let (earlier, rest) = reports.split_at_mut(index);
            let report = &mut rest[0];
            let mut writers = stage.inputs.iter().map(|input| &earlier[input.writer]);
            if report.remaining.is_empty()
                && let Some(writer) = writers.find(|writer| writer.status != StageStatus::Correct)
            {
                let writer = &writer.name;
                report.remaining.push(format!("it is right for its input, but {writer} is incomplete; deal with that, then repeat the command"));
            }
            if report.status == StageStatus::Correct && !report.remaining.is_empty() {
                report.status = StageStatus::Incomplete;
            }
        }
        reports
    }
}

/// Reports on a stage's own result, regardless of the other stages.
fn report(stage: &PipelineStage, result: &StageResult) -> StageReport {
    let mut report = StageReport {
        name: stage.display_name(),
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
    report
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
    notes.extend(summary.range_warning());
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

#[cfg(test)]
mod tests {
    use super::*;

    /// A stage that reads from the stage with the index `writer`.
    fn stage(name: &str, writer: Option<usize>) -> PipelineStage {
        let input = writer.map(|writer| StageInput { writer, topic: None, obstacle: None });
        let inputs = input.into_iter().collect();
        PipelineStage { name: name.parse().ok(), inputs, obstacle: None, warning: None }
    }

    #[test]
    fn the_first_stage_of_a_cycle_has_one_result() {
        let cycle = StageResult::NotRepaired(StageObstacle {
            why: "it is part of a cycle".to_owned(),
            next_step: "repair it again".to_owned(),
        });
        for (again, expected) in
            [(cycle, StageStatus::Incomplete), (StageResult::Unaffected, StageStatus::Correct)]
        {
            let progress = PipelineProgress {
                stages: vec![stage("a", None), stage("reader", Some(0)), stage("a", Some(0))],
                results: vec![StageResult::Unaffected, StageResult::Unaffected, again],
            };
            let reports = progress.reports();
            let rows = Vec::from_iter(reports.iter().map(|row| (row.name.as_str(), row.status)));
            assert_eq!(rows, [("a", expected), ("reader", expected)]);
            assert_eq!(reports[0].remaining.is_empty(), progress.is_correct());
        }
    }
}
