//! `logmill replay --apply` and `logmill replay confirm`: previews, confirms and follows a repair.
//!
//! A repair first computes a *preview* of its changes, and is then *ready*. The user confirms it
//! with the *choices*: the *impacts*, or risks, that they accept. The broker then applies it, also
//! if this command is interrupted. Afterward the command repairs the *later stages*, the
//! deployments that read the repaired one's outputs. A repair of a deployment in several shards has
//! one *part* in each.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{bail, ensure};
use itertools::Itertools as _;
use logmill_client::{Admin, Error, ErrorCode};
use logmill_model::{DeploymentName, StartPosition};
use logmill_wire::{
    RepairChoices, RepairImpact, RepairSummary, ReplayDescription, ReplayId, ReplayMode,
    ReplayRequest, ReplayState, StateDifference, StateJson,
};
use serde_json::{Value, json};

use super::pipeline::Pipeline;
use super::{EXAMPLES_SHOWN, check, follow, show};
use crate::confirm::{ConfirmFlag, impact_parser};
use crate::record_json::DifferenceJson;
use crate::{Failure, Output, Result, Session, terminal, usage};

/// The delay before a request is repeated, such as while a shard is unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The flags that confirm a repair.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct ChoiceFlags {
    /// Accept an impact that the preview explains; --yes alone accepts none
    #[arg(long, value_name = "KIND", value_delimiter = ',', value_parser = impact_parser(&RepairImpact::OF_REPAIR))]
    accept: Vec<RepairImpact>,
    /// Send the safe HTTP calls that are new or have changed, and use today's answers; --yes alone sends none
    #[arg(long)]
    refetch: bool,
    #[command(flatten)]
    confirm: ConfirmFlag,
}

impl ChoiceFlags {
    /// Returns the accepted impacts that change a repair's result, and that must therefore be
    /// passed when it is started.
    fn accepted_at_start(&self) -> BTreeSet<RepairImpact> {
        self.accept
            .iter()
            .copied()
            .filter(|impact| *impact == RepairImpact::MissedOutputs)
            .collect()
    }

    /// Returns the choices with which to confirm a repair. Blocks while it prompts for the impacts
    /// and the confirmation that the flags do not supply. If the repair was confirmed earlier,
    /// returns those choices, unless the flags contradict them.
    fn choose(&self, replay: &ReplayDescription) -> Result<RepairChoices> {
        let mut choices = RepairChoices { accept: self.accept.iter().copied().collect() };
        if let Some(earlier) = &replay.choices {
            if !choices.accept.is_empty() {
                replay.check_confirmation(&choices).map_err(usage)?;
            }
            return Ok(earlier.clone());
        }

        let summary = replay.repair.clone().unwrap_or_default();
        if terminal::is_interactive() && !self.confirm.yes {
            for (impact, text) in summary.impacts() {
                if !choices.accept.insert(impact) {
                    continue;
                }
                let question = format!("{impact}: {}. Accept this?", terminal::escaped(&text));
                if !terminal::ask(&question)? {
                    return Err(Failure::Declined.into());
                }
            }
        }
        summary.check_accepted(&choices).map_err(usage)?;
        self.confirm.require(&format!("apply these changes to {}", replay.name))?;
        Ok(choices)
    }
}

/// Repairs a deployment and its later stages. If `is_preview` is set, only shows what the first
/// repair with any differences would change.
pub(super) async fn start(
    session: &mut Session,
    request: ReplayRequest,
    flags: ChoiceFlags,
    is_preview: bool,
) -> Result<()> {
    let admin = session.follower().await?.admin();
    let pipeline = Pipeline::plan(&admin, &request.name, request.from).await?;
    pipeline.announce(&mut session.output)?;
    let mut repairer = Repairer {
        admin: &admin,
        output: &mut session.output,
        flags,
        is_preview,
        rate: request.rate,
        last: None,
    };
    until_interrupted(async {
        let first = repairer.repair(request).await;
        repairer.finish(first, pipeline).await
    })
    .await
}

/// Continues a repair that was started earlier, and then repairs its later stages. If the user does
/// not confirm the repair, it stays ready.
pub(super) async fn resume(
    admin: &Admin,
    output: &mut Output,
    id: ReplayId,
    flags: ChoiceFlags,
) -> Result<()> {
    let mut replay = admin.describe_replay(id, false).await?;
    ensure!(replay.mode == ReplayMode::Repair, "replay {id} is not a repair");
    let pipeline = Pipeline::plan(admin, &replay.name, StartPosition::Earliest).await?;
    pipeline.announce(output)?;
    let mut repairer = Repairer { admin, output, flags, is_preview: false, rate: None, last: None };
    until_interrupted(async {
        let completed = repairer.complete(&mut replay).await;
        repairer.last = Some(replay.clone());
        repairer.finish(completed.map(|()| replay), pipeline).await
    })
    .await
}

/// Runs `work`, but fails with advice for the user after Ctrl-C.
async fn until_interrupted(work: impl Future<Output = Result<()>>) -> Result<()> {
    tokio::select! {
        result = Box::pin(work) => result,
        _ = tokio::signal::ctrl_c() => {
            bail!("interrupted; repeat the command to continue. If a repair was confirmed, the broker completes that one meanwhile")
        }
    }
}

/// Runs the repairs of one command.
pub(super) struct Repairer<'a> {
    pub(super) admin: &'a Admin,
    pub(super) output: &'a mut Output,
    flags: ChoiceFlags,
    /// Whether a repair ends after its preview.
    is_preview: bool,
    /// The maximum number of records per second, or `None` for no limit.
    rate: Option<u64>,
    /// The latest description of the most recent repair, even if that has failed. `None` during the
    /// command's first repair.
    last: Option<ReplayDescription>,
}

impl Repairer<'_> {
    /// Starts a repair with the command's flags, and follows it to its end. Returns its description
    /// if it has finished, even if it is incomplete.
    ///
    /// If the repair needs to send new safe HTTP calls, this asks the user, and starts it again
    /// with `--refetch`.
    pub(super) async fn repair(&mut self, request: ReplayRequest) -> Result<ReplayDescription> {
        self.finish_interrupted(&request.name).await?;
        let mut request = ReplayRequest {
            accept: self.flags.accepted_at_start(),
            refetch: self.flags.refetch && !self.is_preview,
            rate: self.rate,
            ..request
        };
        loop {
            // Retrying is safe: a second start replaces a first one whose response was lost.
            let mut replay = retry(async || self.admin.replay(request.clone()).await).await?;
            let result = self.complete(&mut replay).await;
            self.end_unconfirmed(&mut replay).await;
            self.last = Some(replay.clone());

            let summary =
                replay.repair.as_ref().filter(|summary| !summary.unanswered_calls.is_empty());
            let Some(calls) = summary.map(RepairSummary::unanswered_calls_text) else {
                return result.map(|()| replay);
            };
            let needs = format!(
                "{} makes safe calls that are new or have changed (about {calls})",
                replay.name
            );

            if self.is_preview {
                return Err(Failure::Negative(format!(
                    "{needs}; only a repair with --refetch and without --dry-run sends them"
                ))
                .into());
            }
            if request.refetch || !terminal::is_interactive() || self.flags.confirm.yes {
                return result.map(|()| replay);
            }
            if !ask(format!("{needs}. Send them, and use today's answers?")).await? {
                return Err(Failure::Declined.into());
            }
            request.refetch = true;
        }
    }

    /// Waits for a confirmed repair of the deployment that an earlier command has left unfinished,
    /// since no other repair can start before it ends.
    async fn finish_interrupted(&mut self, name: &DeploymentName) -> Result<()> {
        let replays = retry(async || self.admin.replays().await).await?;
        let interrupted = replays.into_iter().find(|replay| {
            replay.name == *name && replay.choices.is_some() && !replay.state.has_ended()
        });
        if let Some(replay) = interrupted {
            self.output.text(format_args!(
                "waiting for repair {} of {name}, which was confirmed earlier",
                replay.replay
            ))?;
            // Repeating the confirmation reaches any part that has missed it.
            let choices = if self.is_preview { None } else { replay.choices };
            settle(self.admin, replay.replay, choices).await?;
        }
        Ok(())
    }

    /// Ends a repair that was not confirmed, so that it stops protecting old records from retention
    /// and compaction. A failed repair is canceled, since its parts in other shards may be ready.
    /// Errors are ignored, because an unconfirmed repair expires anyway.
    async fn end_unconfirmed(&self, replay: &mut ReplayDescription) {
        let end = match replay.state {
            ReplayState::Ready => ReplayState::Previewed,
            ReplayState::Failed => ReplayState::Canceled,
            _ => return,
        };
        if replay.choices.is_none()
            && let Ok(ended) = self.admin.set_replay(replay.replay, end).await
        {
            replay.state = ended.state;
        }
    }

    /// Takes a repair from any state to its end: waits for its preview, shows that, gets the user's
    /// confirmation, and waits until it is applied. Keeps `replay` up to date, also if it fails.
    async fn complete(&mut self, replay: &mut ReplayDescription) -> Result<()> {
        let Self { admin, ref mut output, ref flags, is_preview, .. } = *self;
        *replay = settle(admin, replay.replay, None).await?;
        if replay.state != ReplayState::Ready {
            check(replay)?;
        }
        if !is_preview && replay.choices.is_some() {
            // Flags that contradict an earlier confirmation are rejected.
            flags.choose(replay)?;
        }

        // A later stage without corrected input has only its row in the final table.
        let is_idle = replay.partitions.is_empty()
            && self.last.is_some()
            && replay.state == ReplayState::Done;
        if is_idle {
            return Ok(());
        }

        if self.last.is_some() {
            output.text("")?;
        }
        if !output.is_json() {
            show(output, replay, EXAMPLES_SHOWN)?;
        } else if terminal::is_interactive() {
            for line in replay.repair_lines() {
                terminal::note(&terminal::escaped(&line));
            }
        }

        if replay.state == ReplayState::Ready {
            if is_preview {
                return Err(Failure::NegativeShown.into());
            }
            output.flush()?;
            let flags = flags.clone();
            let preview = replay.clone();
            let choices = prompt(move || flags.choose(&preview)).await?;

            let shown = replay.repair_lines();
            *replay = settle(admin, replay.replay, Some(choices)).await?;
            check(replay)?;
            for line in replay.repair_lines().iter().filter(|line| !shown.contains(line)) {
                output.text(format_args!("after catching up, {line}"))?;
            }
        }

        let name = &replay.name;
        let topics = replay.corrections_topics().into_iter().join(", ");
        output.text(match &replay.choices {
            None => format!("the repair has found nothing to change in {name}"),
            Some(_) if topics.is_empty() => format!("repaired {name}"),
            Some(_) => format!("repaired {name}; the corrections are in {topics}"),
        })?;
        // The preview has this warning too, but a prompt or a long list may have come after it.
        let warning = replay.repair.as_ref().and_then(RepairSummary::range_warning);
        if replay.choices.is_some()
            && let Some(warning) = warning
        {
            output.text(format_args!("but {warning}"))?;
        }
        output.flush()
    }

    /// Repairs the later stages if the `first` repair has finished, and prints the result of the
    /// command. Fails unless all stages are correct.
    async fn finish(
        &mut self,
        first: Result<ReplayDescription>,
        mut pipeline: Pipeline,
    ) -> Result<()> {
        let first = match first {
            Ok(first) => first,
            Err(error) => {
                let is_preview_shown = matches!(error.downcast_ref(), Some(Failure::NegativeShown));
                if is_preview_shown && pipeline.has_later_stages() {
                    self.output.text("the later stages can be previewed only once this one is repaired; without --yes, each asks before it is applied")?;
                }
                if let Some(last) = &self.last {
                    self.output.json(&description_json(last))?;
                }
                return Err(error);
            }
        };

        let mut printed = description_json(&first);
        let mut is_correct = first.state == ReplayState::Done;
        if pipeline.has_later_stages() {
            pipeline.repair_later_stages(self, first).await?;
            pipeline.show(self.output)?;
            pipeline.add_to_json(&mut printed);
            is_correct = pipeline.is_correct();
        }
        self.output.json(&printed)?;

        if is_correct {
            Ok(())
        } else if pipeline.has_unapplied_preview() {
            Err(Failure::NegativeShown.into())
        } else {
            Err(Failure::Incomplete.into())
        }
    }
}

async fn ask(question: String) -> Result<bool> {
    prompt(move || terminal::ask(&terminal::escaped(&question))).await
}

/// Runs a function that blocks on the user's input. It gets its own thread, so that it blocks
/// neither Ctrl-C nor the exit of the process.
async fn prompt<T: Send + 'static>(wait: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let (sender, answer) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || sender.send(wait()).is_ok());
    answer.await?
}

/// Follows a repair through broker restarts and failovers, until it ends, is paused or is ready.
/// With `choices`, it also confirms the repair, repeatedly until no part of it is ready.
async fn settle(
    admin: &Admin,
    id: ReplayId,
    choices: Option<RepairChoices>,
) -> Result<ReplayDescription> {
    let attempt = async || {
        if let Some(choices) = &choices
            && let Err(error) = admin.confirm_repair(id, choices.clone()).await
        {
            // If the repair has failed meanwhile, its description has the cause, so this error is
            // dropped.
            if is_transient(&error)
                || admin.describe_replay(id, false).await?.state == ReplayState::Ready
            {
                return Err(error);
            }
        }
        follow(admin, id).await
    };
    loop {
        let replay = retry(&attempt).await?;
        if choices.is_none() || replay.state != ReplayState::Ready {
            return Ok(replay);
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Repeats an idempotent request while its error is transient.
async fn retry<T>(request: impl AsyncFn() -> Result<T, Error>) -> Result<T> {
    let mut has_noted = false;
    loop {
        match request().await {
            Err(error) if is_transient(&error) => {
                if !has_noted {
                    has_noted = true;
                    terminal::note(&terminal::escaped(&format!("retrying: {error}")));
                }
            }
            result => return Ok(result?),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Whether repeating an idempotent request can help.
fn is_transient(error: &Error) -> bool {
    error.is_retryable()
        || error.code().is_some_and(|code| code == ErrorCode::Unknown || code.is_retryable())
}

/// Converts the description of a repair to JSON. Keys and values are formatted as other commands
/// print them, and `incomplete` lists what remains to be done.
pub(super) fn description_json(replay: &ReplayDescription) -> Value {
    let mut object = json!(ReplayDescription { examples: Vec::new(), ..replay.clone() });
    object["examples"] = json!(Vec::from_iter(replay.examples.iter().map(DifferenceJson::from)));
    object["repair"] = json!(replay.repair.as_ref().map(summary_json));
    object["incomplete"] =
        json!(replay.repair.as_ref().map(|repair| repair.incomplete_reasons(replay.name.as_str())));
    object
}

/// Converts the summary of a repair's changes to JSON, and adds its impacts.
pub(super) fn summary_json(summary: &RepairSummary) -> Value {
    let example = |StateDifference { before, after, truncated }: &StateDifference| {
        let [before, after] = [before, after].map(|side| side.as_ref().map(StateJson::exact));
        json!({"before": before, "after": after, "truncated": truncated})
    };
    let mut object = json!(summary);
    object["impacts"] =
        summary.impacts().iter().map(|(kind, text)| json!({"kind": kind, "text": text})).collect();
    object["state_examples"] = summary.state_examples.iter().map(example).collect();
    object
}
