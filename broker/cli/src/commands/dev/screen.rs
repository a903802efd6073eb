//! Prints what the modules of a project do, for `logmill dev`.
//!
//! While the project has an error, the versions that were deployed before it keep running. Their
//! routine output would push the error off the screen, so it is not printed until the error is
//! fixed; `logmill module logs` still has it. With `-o json`, nothing is summarized or muted.

use std::collections::HashMap;
use std::time::Instant;

use logmill_model::{DeploymentName, World};
use logmill_wire::{DeploymentDescription, ModuleLogLine, Problem, ProblemKind, TracedDecision};

use super::digest::{self, Digest, SUMMARY_INTERVAL};
use crate::commands::deployment::describe::counts;
use crate::commands::deployment::logs;
use crate::{Output, Result, terminal};

/// The maximum number of outcomes of records that `-o json` prints for each poll.
const JSON_DECISIONS_MAX: usize = 20;

/// What has been printed about a project and its modules.
pub(super) struct Screen {
    digest: Digest,
    /// The reason why the project could not be applied, until it is applied again.
    error: Option<String>,
    modules: HashMap<DeploymentName, Progress>,
}

/// A module's condition at one poll.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Condition {
    /// The state, with the error that has caused it, if any.
    state: String,
    /// The counts and the lag of a consumer, as text that follows the state.
    counts: String,
    /// The kinds of the module's problems. Their texts would change with each poll.
    problems: Vec<ProblemKind>,
}

/// The last printed and the last polled condition of a module.
struct Progress {
    shown: Condition,
    shown_at: Instant,
    polled: Condition,
}

impl Screen {
    pub(super) fn new() -> Self {
        Self { digest: Digest::new(Instant::now()), error: None, modules: HashMap::new() }
    }

    /// Reports that the project could not be applied, and mutes routine output from now on.
    pub(super) fn set_error(&mut self, error: String) {
        self.error = Some(error);
        self.repeat_error();
    }

    /// Resumes routine output, because the project has been applied.
    pub(super) fn clear_error(&mut self) {
        self.error = None;
        self.digest = Digest::new(Instant::now());
    }

    /// Prints the project's error, if it has one, so that it is the last thing on the screen.
    pub(super) fn repeat_error(&self) {
        if let Some(error) = &self.error {
            terminal::note(&format!("error: {error}"));
            terminal::note("waiting for a change; whatever was deployed before keeps running");
        }
    }

    /// Whether routine output is left out, because it would bury an error.
    fn is_muted(&self, output: &Output) -> bool {
        self.error.is_some() && !output.is_json()
    }

    /// Prints those lines of a module's log that do not merely repeat earlier ones.
    pub(super) fn show_log(
        &mut self,
        output: &mut Output,
        name: &DeploymentName,
        lines: &[ModuleLogLine],
    ) -> Result<()> {
        if self.is_muted(output) {
            return Ok(());
        }
        for line in lines {
            if output.is_json() || self.digest.admits_line(name, line, Instant::now()) {
                logs::show(output, name, line)?;
            }
        }
        Ok(())
    }

    /// Prints a module's attempts at records. For each kind of outcome, such as `done` or
    /// `retry (error)`, only the first few of a burst are printed.
    pub(super) fn show_decisions(
        &mut self,
        output: &mut Output,
        name: &DeploymentName,
        decisions: &[TracedDecision],
    ) -> Result<()> {
        if self.is_muted(output) {
            return Ok(());
        }
        for (index, decision) in decisions.iter().enumerate() {
            let is_shown = if output.is_json() {
                index < JSON_DECISIONS_MAX
            } else {
                self.digest.admits_decision(name, decision, Instant::now())
            };
            if is_shown {
                let TracedDecision { topic, partition, offset, .. } = decision;
                let mut object = serde_json::to_value(decision)?;
                object["deployment"] = serde_json::json!(name);
                let outcome = digest::outcome(decision);
                output.show(&object, format!("{name}: {topic}/{partition}@{offset} {outcome}"))?;
            }
        }
        Ok(())
    }

    /// Prints how many log lines were omitted, if a summary is due.
    pub(super) fn show_summary(&mut self, output: &mut Output) -> Result<()> {
        if self.is_muted(output) {
            return Ok(());
        }
        self.digest.summary(Instant::now()).iter().try_for_each(|line| output.text(line))
    }

    /// Prints the state, counts and problems of a module if they have changed. A new state is printed at
    /// once. New counts wait until the module has caught up, but at most for [`SUMMARY_INTERVAL`].
    /// `problems` may include those of other deployments.
    pub(super) fn show_module(
        &mut self,
        output: &mut Output,
        deployment: &DeploymentDescription,
        problems: &[Problem],
    ) -> Result<()> {
        let DeploymentDescription { name, state, reason, .. } = deployment;
        // The state already says why a module is failed or paused.
        let problems = Vec::from_iter(problems.iter().filter(|problem| {
            problem.deployment.as_ref() == Some(name)
                && !matches!(problem.kind, ProblemKind::Failed | ProblemKind::Paused)
        }));
        // A reason's first line is the error, and any others are its stack trace.
        let mut reason_lines = reason.as_deref().unwrap_or_default().lines();
        let lag = deployment.lag();
        let condition = Condition {
            state: match reason_lines.next() {
                Some(error) => format!("{state}: {error}"),
                None => state.to_string(),
            },
            counts: match deployment.world {
                World::Consumer => format!(", {}, lag {lag}", counts(&deployment.counts)),
                _ => String::new(),
            },
            problems: problems.iter().map(|problem| problem.kind).collect(),
        };

        let is_muted = self.is_muted(output);
        if let Some(progress) = self.modules.get_mut(name) {
            let has_caught_up = lag == 0 && progress.polled == condition;
            let is_due = has_caught_up
                || output.is_json()
                || progress.shown_at.elapsed() >= SUMMARY_INTERVAL;
            progress.polled = condition.clone();
            let has_news = progress.shown != condition && is_due && !is_muted;
            if progress.shown.state == condition.state && !has_news {
                return Ok(());
            }
        }

        let object = serde_json::json!({
            "deployment": name, "state": state, "reason": reason, "counts": deployment.counts, "lag": lag,
        });
        let mut text = format!("{name}: {}{}", condition.state, condition.counts);
        text.extend(reason_lines.flat_map(|frame| ["\n", frame]));
        for Problem { kind, text: problem, .. } in problems {
            text.push_str(&format!("\n{kind}: {problem}"));
        }
        output.show_block(&object, text)?;
        if is_muted {
            output.flush()?;
            self.repeat_error();
        }

        let shown_at = Instant::now();
        self.modules.insert(
            name.clone(),
            Progress { shown: condition.clone(), shown_at, polled: condition },
        );
        Ok(())
    }
}
