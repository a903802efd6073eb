//! `logmill module rebuild`: recomputes the state of a module.

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail};
use logmill_client::{Admin, ErrorCode};
use logmill_model::DeploymentName;
use logmill_wire::{
    RebuildCounts, RebuildDescription, RebuildState, StateDifference, StateJson, StateValue, ops,
};
use serde_json::json;

use super::state::due_text;
use crate::confirm::ConfirmFlag;
use crate::quantity::counted;
use crate::{Failure, Output, Result, Session, record_text, terminal, usage};

/// Interval between progress requests.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Recompute a module's state with the active version, without repeating its outputs
///
/// Runs the active version on the records that the deployment has handled, in the recorded order,
/// and discards its outputs and HTTP requests. Then shows how the result differs from the current
/// state, and replaces the state after confirmation. Processing pauses only for that last step,
/// for a time proportional to the number of keys that differ.
///
/// The replacement is atomic in each shard. If the sources are spread over several shards and it
/// fails in some, run the command again to replace the rest.
///
/// Ctrl-C stops only this command. Run it again to continue with the same rebuild.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  logmill module rebuild balances --dry-run\n  \
    logmill module rebuild balances --yes")]
pub(crate) struct Args {
    /// The deployment
    name: DeploymentName,
    /// Only show the difference, and exit with 3 if there is one
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Continue if the module's verdict on a record or timer is dead-letter; that call changes no state
    #[arg(long)]
    allow_rejected: bool,
    /// Cancel the deployment's rebuild, unless it is confirmed
    #[arg(long, conflicts_with_all = ["yes", "dry_run", "allow_rejected"])]
    cancel: bool,
    #[command(flatten)]
    confirm: ConfirmFlag,
}

impl Args {
    pub(super) async fn run(self, session: &mut Session) -> Result<()> {
        let Self { name, dry_run, allow_rejected, cancel, confirm } = self;
        let admin = session.admin().await?;
        let output = &mut session.output;
        if cancel {
            let canceled = admin.call(ops::RebuildCancel { name: name.clone() }).await?;
            let text = format!("canceled the rebuild of {name}{}", reason_suffix(&canceled));
            return output.show(&summary(&canceled), text);
        }
        let started = admin.call(ops::RebuildStart { name: name.clone(), allow_rejected }).await?;
        let mut rebuild = require_success(wait(&admin, started).await?)?;
        let mut shown = RebuildCounts::default();
        if rebuild.state == RebuildState::Ready {
            shown = rebuild.counts;
            let RebuildCounts { records, added, changed, removed, .. } = rebuild.counts;
            let is_unchanged = added + changed + removed == 0;
            if is_unchanged || dry_run {
                // It would count towards the limit on rebuilds until it times out.
                rebuild.state = admin.call(ops::RebuildCancel { name: name.clone() }).await?.state;
            }
            rebuild.examples.iter().try_for_each(|example| show(output, example))?;
            let records = counted(records, "record");
            let keys = keys(&rebuild.counts);
            output.text(format_args!("version {} on {records}: {keys}", rebuild.version))?;
            show_exceptions(output, &rebuild, &RebuildCounts::default())?;
            if is_unchanged {
                let text = format!("the state of {name} needs no change");
                return output.show(&summary(&rebuild), text);
            }
            if dry_run {
                output.json(&summary(&rebuild))?;
                return Err(Failure::NegativeShown.into());
            }
            output.flush()?;
            let caveat = match rebuild.counts.different_outputs {
                0 => "",
                _ => {
                    " with one that assumes other outputs or HTTP requests than those that were sent"
                }
            };
            let what = format!(
                "replace the module state of {name}{caveat}, and pause its processing for a time proportional to the number of keys that differ ({})",
                added + changed + removed
            );
            // The rebuild stays ready, so that the next command continues with it.
            confirm
                .check(&what)
                .map_err(|error| usage(format!("{error}, or --dry-run to only compare")))?;
            if let Err(declined) = confirm.require(&what) {
                admin.call(ops::RebuildCancel { name }).await?;
                return Err(declined);
            }
            rebuild = swap(&admin, &name, rebuild.rebuild).await?;
        }
        // The swap includes the records that were handled after the comparison.
        show_exceptions(output, &rebuild, &shown)?;
        let text = format!("replaced the state of {name}: {}", keys(&rebuild.counts));
        output.show(&summary(&rebuild), text)
    }
}

/// Confirms a rebuild, and waits until its swap is done.
async fn swap(admin: &Admin, name: &DeploymentName, rebuild: u64) -> Result<RebuildDescription> {
    let swapping = match admin.call(ops::RebuildConfirm { name: name.clone(), rebuild }).await {
        // The request is not retried, so a rejection names the shards in which the swap has begun, if any.
        Err(error) if error.code() == Some(ErrorCode::BadRequest) => return Err(error.into()),
        result => result.with_context(|| unknown_outcome(name))?,
    };
    require_success(wait(admin, swapping).await.with_context(|| unknown_outcome(name))?)
}

fn unknown_outcome(name: &DeploymentName) -> String {
    format!(
        "the outcome of the swap is unknown. It is atomic in each shard: there, {name} has either its old state or the rebuilt one. \
        To find out, run `logmill module rebuild {name} --dry-run`, which finds no difference if all of the state was replaced. Cause"
    )
}

/// A canceled rebuild has a reason if it has replaced the state in some shards.
fn reason_suffix(rebuild: &RebuildDescription) -> String {
    rebuild.reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default()
}

fn require_success(rebuild: RebuildDescription) -> Result<RebuildDescription> {
    let RebuildDescription { name, state, reason, .. } = &rebuild;
    match state {
        RebuildState::Canceled => {
            bail!("the rebuild of {name} was canceled{}", reason_suffix(&rebuild))
        }
        RebuildState::Failed => {
            bail!("the rebuild of {name} failed: {}", reason.as_deref().unwrap_or_default());
        }
        _ => Ok(rebuild),
    }
}

/// Waits until a rebuild awaits confirmation or has ended.
async fn wait(admin: &Admin, mut rebuild: RebuildDescription) -> Result<RebuildDescription> {
    let line = terminal::spinner("{spinner} {msg}");
    loop {
        let RebuildDescription { name, state, counts, .. } = &rebuild;
        if !matches!(state, RebuildState::Running | RebuildState::Swapping) {
            return Ok(rebuild);
        }
        line.set_message(format!("{state}: {} of {} records", counts.records, counts.total));
        tokio::select! {
            () = tokio::time::sleep(PROGRESS_INTERVAL) => {}
            _ = tokio::signal::ctrl_c() => {
                return Err(anyhow!(
                    "interrupted while the rebuild of {name} is {state}; the same command continues with it"
                ));
            }
        }
        let next = admin.call(ops::RebuildShow { name: name.clone() }).await?;
        if next.rebuild != rebuild.rebuild {
            bail!("the rebuild of {name} has ended, and another one has begun");
        }
        rebuild = next;
    }
}

fn keys(RebuildCounts { added, changed, removed, .. }: &RebuildCounts) -> String {
    format!("{} added, {changed} changed, {removed} removed", counted(*added, "key"))
}

/// Reports rejected calls, early timers and different outputs, if there are more than were `shown`.
fn show_exceptions(
    output: &mut Output,
    rebuild: &RebuildDescription,
    shown: &RebuildCounts,
) -> Result<()> {
    let RebuildCounts { rejected, fired_early, different_outputs, .. } = rebuild.counts;
    if fired_early > shown.fired_early {
        let timers = counted(fired_early, "timer");
        output.text(format_args!("{timers} had already fired and would be due again: fired early instead, without effects"))?;
    }
    if let Some(first) = rebuild.first_rejected.as_ref().filter(|_| rejected > shown.rejected) {
        output.text(format_args!("{rejected} rejected and left out; the first is {first}"))?;
    }
    if different_outputs > shown.different_outputs {
        let subjects = match different_outputs {
            1 => "1 record or timer".to_owned(),
            count => format!("{count} records or timers"),
        };
        output.text(format_args!(
            "warning: {subjects} would have had other outputs or HTTP requests than those that were sent"
        ))?;
        output.text(format_args!(
            "a rebuild neither sends nor retracts them; list them with `{}`",
            replay_command(rebuild)
        ))?;
    }
    Ok(())
}

/// The command that lists the records and timers whose outputs differ.
fn replay_command(RebuildDescription { name, version, .. }: &RebuildDescription) -> String {
    format!("logmill replay {name} --from earliest --version {version}")
}

fn summary(rebuild: &RebuildDescription) -> serde_json::Value {
    let command = (rebuild.counts.different_outputs > 0).then(|| replay_command(rebuild));
    let RebuildDescription { rebuild, name, version, state, counts, first_rejected, .. } = rebuild;
    json!({
        "rebuild": rebuild,
        "name": name,
        "version": version,
        "state": state,
        "counts": counts,
        "first_rejected": first_rejected,
        "replay_command": command,
    })
}

fn show(output: &mut Output, difference: &StateDifference) -> Result<()> {
    let StateDifference { before, after, truncated } = difference;
    let Some(StateValue { lane, key, name, .. }) = before.as_ref().or(after.as_ref()) else {
        return Ok(());
    };
    let text = |side: &Option<StateValue>| match side {
        None => "(none)".to_owned(),
        Some(StateValue { value, due: None, .. }) => record_text::excerpt_of(value),
        Some(StateValue { value, due: Some(due), .. }) => {
            format!("{} {}", record_text::excerpt_of(value), due_text(*due))
        }
    };
    let mut columns = vec![lane.to_string(), record_text::text(key)];
    columns.extend(name.clone());
    columns.push(format!("{} -> {}", text(before), text(after)));
    let object = json!({
        "before": before.as_ref().map(StateJson::from),
        "after": after.as_ref().map(StateJson::from),
        "truncated": truncated,
    });
    output.show(&object, columns.join("  "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_outcome_says_how_to_find_it_out_and_keeps_its_cause() {
        let error = anyhow!("m has no rebuild").context(unknown_outcome(&"m".parse().unwrap()));
        let text = crate::error::message(&error).unwrap();
        for part in ["is unknown", "atomic in each shard", "m --dry-run", "Cause: m has no rebuild"]
        {
            assert!(text.contains(part), "{text}");
        }
    }
}
