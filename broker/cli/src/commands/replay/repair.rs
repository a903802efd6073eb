//! `logmill replay --apply` and `logmill replay confirm`: previews, confirms and follows a repair.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{bail, ensure};
use logmill_client::{Admin, Error, ErrorCode};
use logmill_wire::{
    RepairChoices, RepairImpact, RepairSummary, ReplayDescription, ReplayId, ReplayMode,
    ReplayRequest, ReplayState, StateDifference, StateJson,
};
use serde_json::{Value, json};

use super::{EXAMPLES_SHOWN, check, follow, show};
use crate::confirm::{ConfirmFlag, impact_parser};
use crate::record_json::DifferenceJson;
use crate::{Failure, Output, Result, Session, terminal, usage};

/// Delay before a request is repeated while a shard is unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The flags that confirm a repair.
#[derive(Debug, Clone, clap::Args)]
pub(super) struct ChoiceFlags {
    /// Accept an impact that the preview explains; --yes alone accepts none
    #[arg(long, value_name = "KIND", value_delimiter = ',', value_parser = impact_parser(&RepairImpact::OF_REPAIR))]
    accept: Vec<RepairImpact>,
    #[command(flatten)]
    confirm: ConfirmFlag,
}

impl ChoiceFlags {
    /// The accepted impacts that change a repair's result, and that its start must therefore have.
    pub(super) fn accepted_at_start(&self) -> BTreeSet<RepairImpact> {
        self.accept
            .iter()
            .copied()
            .filter(|impact| *impact == RepairImpact::MissedOutputs)
            .collect()
    }

    /// Returns the confirmed choices. Blocks while it prompts for what the flags leave open.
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
                if !terminal::ask(&format!("{impact}: {}. Accept this?", terminal::escaped(&text)))?
                {
                    return Err(Failure::Declined.into());
                }
            }
        }
        summary.check_accepted(&choices).map_err(usage)?;
        self.confirm.require(&format!("apply these changes to {}", replay.name))?;
        Ok(choices)
    }
}

/// Starts a repair, and ends it after its preview unless it is confirmed. Without flags, it is only previewed.
pub(super) async fn start(
    session: &mut Session,
    request: ReplayRequest,
    flags: Option<ChoiceFlags>,
) -> Result<()> {
    let admin = session.follower().await?.admin();
    let mut replay = admin.replay(request).await?;
    let id = replay.replay;
    until_interrupted(id, async {
        let result = complete(&admin, &mut session.output, &mut replay, flags).await;
        // One that has failed may be ready in other shards. What is not ended here expires.
        let end = match replay.state {
            ReplayState::Ready => Some(ReplayState::Previewed),
            ReplayState::Failed => Some(ReplayState::Canceled),
            _ => None,
        };
        if let Some(end) = end
            && replay.choices.is_none()
            && let Ok(ended) = admin.set_replay(id, end).await
        {
            replay.state = ended.state;
        }
        let printed = session.output.json(&description_json(&replay));
        result.and(printed)
    })
    .await
}

/// Continues with a repair that was started earlier. It stays ready unless it is confirmed.
pub(super) async fn resume(
    admin: &Admin,
    output: &mut Output,
    id: ReplayId,
    flags: ChoiceFlags,
) -> Result<()> {
    let mut replay = admin.describe_replay(id, false).await?;
    ensure!(replay.mode == ReplayMode::Repair, "replay {id} is not a repair");
    let result = until_interrupted(id, complete(admin, output, &mut replay, Some(flags))).await;
    let printed = output.json(&description_json(&replay));
    result.and(printed)
}

async fn until_interrupted(id: ReplayId, work: impl Future<Output = Result<()>>) -> Result<()> {
    tokio::select! {
        result = Box::pin(work) => result,
        _ = tokio::signal::ctrl_c() => {
            bail!("interrupted; `logmill replay confirm {id}` continues with the repair")
        }
    }
}

/// Takes a repair from any state to its end, and keeps `replay` up to date.
async fn complete(
    admin: &Admin,
    output: &mut Output,
    replay: &mut ReplayDescription,
    flags: Option<ChoiceFlags>,
) -> Result<()> {
    *replay = settle(admin, replay.replay, None).await?;
    if replay.state != ReplayState::Ready {
        check(replay)?;
    }
    if let Some(flags) = &flags
        && replay.choices.is_some()
    {
        // Flags that contradict an earlier confirmation are rejected.
        flags.choose(replay)?;
    }
    if !output.is_json() {
        show(output, replay, EXAMPLES_SHOWN)?;
    } else if terminal::is_interactive() {
        replay.repair_lines().iter().for_each(|line| terminal::note(&terminal::escaped(line)));
    }
    if replay.state == ReplayState::Ready {
        let flags = flags.ok_or(Failure::NegativeShown)?;
        output.flush()?;
        // A thread of its own keeps a prompt from blocking Ctrl-C, and the exit after it.
        let (sender, chosen) = tokio::sync::oneshot::channel();
        let preview = replay.clone();
        std::thread::spawn(move || sender.send(flags.choose(&preview)));
        let shown = replay.repair_lines();
        *replay = settle(admin, replay.replay, Some(chosen.await??)).await?;
        check(replay)?;
        for line in replay.repair_lines().iter().filter(|line| !shown.contains(line)) {
            output.text(format_args!("after catching up, {line}"))?;
        }
    }
    let name = &replay.name;
    output.text(match (&replay.choices, replay.corrections_topic()) {
        (None, _) => format!("the repair has found nothing to change in {name}"),
        (_, None) => format!("repaired {name}"),
        (_, Some(topic)) => format!("repaired {name}; the corrections are in {topic}"),
    })?;
    if replay.state == ReplayState::Incomplete {
        return Err(Failure::Incomplete.into());
    }
    Ok(())
}

/// Follows a repair through restarts and failovers. With choices, confirms it until no part is ready.
async fn settle(
    admin: &Admin,
    id: ReplayId,
    choices: Option<RepairChoices>,
) -> Result<ReplayDescription> {
    let attempt = async || {
        if let Some(choices) = &choices
            && let Err(error) = admin.confirm_repair(id, choices.clone()).await
        {
            // If it has failed meanwhile, its description has the cause.
            if is_transient(&error)
                || admin.describe_replay(id, false).await?.state == ReplayState::Ready
            {
                return Err(error);
            }
        }
        follow(admin, id).await
    };
    let mut has_noted = false;
    loop {
        match attempt().await {
            Ok(replay) if choices.is_some() && replay.state == ReplayState::Ready => {}
            Err(error) if is_transient(&error) => {
                if !std::mem::replace(&mut has_noted, true) {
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

/// The description, with keys and values as other commands print them.
fn description_json(replay: &ReplayDescription) -> Value {
    let mut object = json!(ReplayDescription { examples: Vec::new(), ..replay.clone() });
    object["examples"] = json!(Vec::from_iter(replay.examples.iter().map(DifferenceJson::from)));
    object["repair"] = json!(replay.repair.as_ref().map(summary_json));
    object["incomplete"] =
        json!(replay.repair.as_ref().map(|repair| repair.incomplete_reasons(replay.name.as_str())));
    object
}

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
