//! `logmill replay`: reprocesses a deployment's past records, and shows or applies what would
//! change.
//!
//! A replay is a *dry run*, which only reports its differences, a *shadow* replay, which also
//! writes its outputs to separate topics, or a *repair*, which applies its result. The broker
//! counts all differences, and keeps the first ones as *examples*.

mod difference;
mod pipeline;
mod repair;
mod samples;

use std::collections::BTreeSet;
use std::time::Duration;

use logmill_client::{Admin, Error};
use logmill_model::{DeploymentName, RecordSource, StartPosition, counted};
use logmill_wire::{
    ReplayBaseline, ReplayCounts, ReplayDescription, ReplayId, ReplayMode, ReplayRequest,
    ReplayState,
};
use serde_json::json;

use crate::lane_flags::LaneFlags;
use crate::output::row;
use crate::quantity::{format_duration, format_time, parse_rate};
use crate::record_json::DifferenceJson;
use crate::{Failure, Output, Result, Session, terminal};

/// The number of example differences that the text output shows when a replay finishes. It shows
/// more if that is needed to have a few of each kind.
pub(crate) const EXAMPLES_SHOWN: usize = 10;
/// The interval at which the command polls the progress of a replay.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Reprocess a deployment's records, and show or apply what changes
///
/// A dry run reports which outcomes and outputs would differ, and writes nothing. A shadow replay
/// writes to separate topics, named TOPIC.replay-ID. Both exit with 3 if they find differences.
///
/// With --apply, it repairs the deployment, as if the active version had run since --from. After a
/// preview and a confirmation, it replaces the state and timers, closes the dead letters of records
/// that now succeed, gives compacted outputs their right last values, and writes each other added,
/// replaced or retracted output to TOPIC.corrections. Then it repairs each later stage of the
/// pipeline on the corrected records, and ends with a table of all stages. It exits with 4 if
/// anything is not correct yet, and names the next step. After an interruption, repeat the command.
///
/// A router or filter records no outcomes, so its replay needs --shadow, or a version for --compare.
///
/// Waits until the replay finishes. Ctrl-C stops only this command; the replay continues.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    group = clap::ArgGroup::new("repair")
        .args(["apply", "accept", "refetch", "yes"])
        .multiple(true)
        .requires("apply")
        .conflicts_with_all(["topic", "partition", "version", "shadow", "compare"]),
    after_help = "Example:\n  logmill replay triage --from -1d\n  logmill replay triage --from -1d --version 3 --compare 2\n  logmill replay triage --from @2026-03-01T09:00:00Z --apply\n  logmill replay totals --from -7d --apply --refetch --admit-late"
)]
pub(crate) struct Args {
    #[command(subcommand)]
    command: Option<Commands>,
    /// The deployment
    #[arg(required = true)]
    name: Option<DeploymentName>,
    /// First record: earliest, latest, an offset, @TIME or -DURATION
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true, required = true)]
    from: Option<StartPosition>,
    /// Exclusive end position [default: the current end]
    #[arg(long, value_name = "POSITION", allow_hyphen_values = true)]
    to: Option<StartPosition>,
    #[command(flatten)]
    lanes: LaneFlags,
    /// Version to run [default: the active one]
    #[arg(long)]
    version: Option<u32>,
    /// Write the outputs to shadow topics
    #[arg(long)]
    shadow: bool,
    /// Baseline for the comparison: the recorded outcomes, or another version
    #[arg(long, default_value = "recorded", value_name = "recorded|VERSION")]
    compare: ReplayBaseline,
    /// Maximum number of records per second
    #[arg(long, value_name = "N/s", value_parser = parse_rate)]
    rate: Option<u64>,
    /// Handle each late record where it would have been on time [default: only those that the version's grace period covers]
    #[arg(long)]
    admit_late: bool,
    /// Repair the deployment with the result, and then its later stages
    #[arg(long)]
    apply: bool,
    /// Write nothing, as by default; with --apply, only preview the repair
    #[arg(long, conflicts_with_all = ["shadow", "yes"])]
    dry_run: bool,
    #[command(flatten)]
    choices: repair::ChoiceFlags,
}

#[derive(Debug, clap::Subcommand)]
enum Commands {
    /// List replays
    #[command(after_help = "Example:\n  logmill replay ls")]
    Ls,
    /// Show a replay with its differences
    #[command(after_help = "Example:\n  logmill replay describe 3")]
    Describe {
        /// The replay
        replay: ReplayId,
    },
    /// Preview and confirm a repair that was started earlier, and then repair its later stages
    #[command(after_help = "Example:\n  logmill replay confirm 3 --accept new-failures")]
    Confirm {
        /// The repair
        replay: ReplayId,
        #[command(flatten)]
        choices: repair::ChoiceFlags,
    },
    /// Pause a replay
    #[command(after_help = "Example:\n  logmill replay pause 3")]
    Pause {
        /// The replay
        replay: ReplayId,
    },
    /// Resume a paused replay
    #[command(after_help = "Example:\n  logmill replay resume 3")]
    Resume {
        /// The replay
        replay: ReplayId,
    },
    /// Cancel a replay or an unconfirmed repair; outputs already written are kept
    #[command(after_help = "Example:\n  logmill replay cancel 3")]
    Cancel {
        /// The replay
        replay: ReplayId,
    },
}

impl Args {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        let Self { command, name, from, .. } = self;
        if let Some(command) = command {
            return command.run(session).await;
        }

        let (Some(name), Some(from)) = (name, from) else { unreachable!("clap requires them") };
        let request = ReplayRequest {
            name,
            from,
            to: self.to,
            topic: self.lanes.topic,
            partition: self.lanes.partition,
            version: self.version,
            deploy: None,
            mode: match (self.apply, self.shadow) {
                (true, _) => ReplayMode::Repair,
                (false, true) => ReplayMode::Shadow,
                (false, false) => ReplayMode::DryRun,
            },
            compare: self.compare,
            rate: self.rate,
            accept: BTreeSet::new(),
            admit_late: self.admit_late,
            refetch: false,
            is_later_stage: false,
            downstream: BTreeSet::new(),
            part_of: None,
        };

        if self.apply {
            return repair::start(session, request, self.choices, self.dry_run).await;
        }
        let admin = session.admin().await?;
        let replay = admin.replay(request).await?.replay;
        let Some(replay) = wait(&admin, replay).await? else {
            terminal::note(&format!(
                "replay {replay} continues; `logmill replay describe {replay}` shows it, `logmill replay cancel {replay}` cancels it"
            ));
            return Ok(());
        };
        show(&mut session.output, &replay, EXAMPLES_SHOWN)?;
        check(&replay)
    }
}

impl Commands {
    async fn run(self, session: &mut Session) -> Result<()> {
        let admin = match self {
            Self::Confirm { .. } => session.follower().await?.admin(),
            _ => session.admin().await?,
        };
        let (replay, state) = match self {
            Self::Ls => return list(&mut session.output, &admin.replays().await?),
            Self::Describe { replay } => {
                let replay = admin.describe_replay(replay, true).await?;
                return show(&mut session.output, &replay, usize::MAX);
            }
            Self::Confirm { replay, choices } => {
                return Box::pin(repair::resume(&admin, &mut session.output, replay, choices))
                    .await;
            }
            Self::Pause { replay } => (replay, ReplayState::Paused),
            Self::Resume { replay } => (replay, ReplayState::Running),
            Self::Cancel { replay } => (replay, ReplayState::Canceled),
        };
        let replay = admin.set_replay(replay, state).await?;
        let text = format!("replay {} is {}", replay.replay, replay.state);
        session.output.show(&summary(&replay), text)
    }
}

/// Shows the progress of a replay until it stops working, also through reconnects. Returns its
/// description with the examples, or `None` after Ctrl-C.
pub(crate) async fn wait(admin: &Admin, replay: ReplayId) -> Result<Option<ReplayDescription>> {
    let admin = admin.clone().persistent();
    tokio::select! {
        ended = follow(&admin, replay) => Ok(Some(ended?)),
        _ = tokio::signal::ctrl_c() => Ok(None),
    }
}

/// Shows the progress of a replay until it ends, is paused or awaits confirmation. Returns its
/// description with the examples.
async fn follow(admin: &Admin, replay: ReplayId) -> Result<ReplayDescription, Error> {
    let line = terminal::spinner(format!("replay {replay}"));
    let mut noted: Option<String> = None;
    loop {
        let now = admin.describe_replay(replay, false).await?;
        if !now.state.is_working() {
            return admin.describe_replay(replay, true).await;
        }

        let (done, all) = now.progress();
        let differences = counted(now.counts.differences, "difference");
        // Without a terminal there is no spinner, so each new reason for waiting is printed once.
        if line.is_hidden() && now.reason != noted {
            if let Some(why) = &now.reason {
                terminal::note(&format!("replay {replay} is waiting: {}", terminal::escaped(why)));
            }
            noted.clone_from(&now.reason);
        }
        let waiting = now.reason.map(|why| format!("; waiting: {why}")).unwrap_or_default();
        line.set_message(format!(
            "is {}: {done} of {all} records, {differences}{waiting}",
            now.state
        ));
        tokio::time::sleep(PROGRESS_INTERVAL).await;
    }
}

/// Fails if the replay did not complete, or if a dry run or shadow replay found differences.
pub(crate) fn check(replay: &ReplayDescription) -> Result<()> {
    let id = replay.replay;
    if replay.state == ReplayState::Failed {
        let reason = replay.reason.as_deref().unwrap_or("see the broker's log");
        anyhow::bail!("replay {id} failed: {reason}");
    }
    if !replay.state.has_finished() {
        let reason = replay.reason.as_deref().unwrap_or("it has not handled all records");
        anyhow::bail!("replay {id} is {}; {reason}", replay.state);
    }
    if replay.counts.differences > 0 && replay.mode != ReplayMode::Repair {
        return Err(Failure::Negative(differences(replay)).into());
    }
    Ok(())
}

/// Describes in one sentence how many records have another verdict or other outputs, and whether
/// the version fails on the current state.
fn differences(replay: &ReplayDescription) -> String {
    let counts = &replay.counts;
    let verdict_changes = counts.changes.iter().filter(|change| change.before != change.after);
    let verdicts: u64 = verdict_changes.map(|change| change.records).sum();
    let outputs = counts.differences.saturating_sub(verdicts + counts.state_failures);

    let mut parts = Vec::new();
    for (count, what) in [(verdicts, "verdict"), (outputs, "output")] {
        if count > 0 {
            parts.push(format!("the {what} differs for {}", counted(count, "record")));
        }
    }
    if counts.state_failures > 0 {
        parts.push("the new version fails on the current state".to_owned());
    }
    format!("in the replay, {}", parts.join(", and "))
}

/// Builds the JSON object that summarizes a replay, which is the last line of the output of
/// `-o json`.
fn summary(replay: &ReplayDescription) -> serde_json::Value {
    let ReplayDescription { counts, .. } = replay;
    let mut summary = json!({
        "replay": replay.replay,
        "name": replay.name,
        "mode": replay.mode,
        "version": replay.version,
        "candidate": replay.is_candidate,
        "compare": replay.compare,
        "state": replay.state,
        "reason": replay.reason,
        "records": counts.records,
        "skipped": counts.skipped,
        "not_compared": counts.not_compared,
        "omitted": counts.omitted,
        "differences": counts.differences,
        "verdicts": counts.verdicts,
        "changes": counts.changes,
        "partitions": replay.partitions,
        "topics": replay.topics,
        "elapsed_ms": replay.elapsed_ms,
    });
    let optional = [
        ("removed", json!(Some(&replay.removed).filter(|removed| !removed.is_empty()))),
        ("moved_by", json!(replay.moved_by)),
        ("earliest_start", json!(replay.earliest_start)),
        ("repair", json!(replay.repair.as_ref().map(repair::summary_json))),
        ("choices", json!(replay.choices)),
    ];
    for (name, value) in optional.into_iter().filter(|(_, value)| !value.is_null()) {
        summary[name] = value;
    }
    summary
}

/// Prints the result of a replay: its example differences, and then its counts. The text output
/// shows about `examples` differences, and the JSON output all that the broker has kept.
pub(crate) fn show(output: &mut Output, replay: &ReplayDescription, examples: usize) -> Result<()> {
    show_examples(output, replay, examples)?;
    output.json(&summary(replay))?;
    show_counts(output, replay)
}

/// Prints the example differences of outcomes, and those of the state that a repair changes.
fn show_examples(output: &mut Output, replay: &ReplayDescription, examples: usize) -> Result<()> {
    let ReplayDescription { replay: id, counts, .. } = replay;
    for difference in &replay.examples {
        output.json(&DifferenceJson::from(difference))?;
    }

    let shown = samples::choose(&replay.examples, examples);
    for difference in &shown {
        for line in difference::lines(difference) {
            output.text(line)?;
        }
    }
    let kept = replay.examples.len();
    if kept > shown.len() {
        output.text(format_args!("`logmill replay describe {id}` shows {kept} differences"))?;
    } else if counts.differences > kept as u64 {
        let more = counted(counts.differences - kept as u64, "difference");
        output.text(format_args!("and {more} that were not kept"))?;
    }

    for example in replay.repair.iter().flat_map(|repair| &repair.state_examples) {
        for line in difference::state_lines(example) {
            output.text(line)?;
        }
    }
    Ok(())
}

/// Prints the text that ends a replay's result: a table of the kinds of differences, the status,
/// the counts of verdicts, and any notes.
fn show_counts(output: &mut Output, replay: &ReplayDescription) -> Result<()> {
    let ReplayDescription { replay: id, name, mode, state, counts, .. } = replay;
    let kinds = counts.changes.iter().map(|change| {
        let example = match &change.example {
            Some(RecordSource { topic, partition, offset }) => {
                format!("{topic}/{partition}@{offset}")
            }
            None => "a timer".to_owned(),
        };
        row![change.before, change.after, change.outputs, change.records, example]
    });
    output.table(&["before", "after", "outputs", "records", "example"], kinds)?;

    let version = if replay.is_candidate {
        "a candidate".to_owned()
    } else {
        format!("version {}", replay.version)
    };
    let records = counted(counts.records, "record");
    let time = format_duration(replay.elapsed_ms);
    output.text(format_args!(
        "replay {id} of {name}, {version}, {mode}: {state}, {records} in {time}"
    ))?;
    if let Some(reason) = &replay.reason {
        let what = if replay.state.is_working() { "is waiting" } else { "failed" };
        output.block(format_args!("it {what}: {reason}"))?;
    }

    let verdicts = &counts.verdicts;
    output.text(format_args!(
        "{} done, {} dropped, {} dead-lettered, {}, {} {}; {}",
        verdicts.done,
        verdicts.drop,
        verdicts.dead_letter,
        counted(verdicts.duplicate, "duplicate"),
        verdicts.retry,
        if verdicts.retry == 1 { "retry" } else { "retries" },
        counted(counts.differences, "difference"),
    ))?;
    if let Some(trials) = counts.state_trials {
        let calls = counted(trials, "call");
        output.text(format_args!(
            "{calls} on the current state; {}",
            counted(counts.state_failures, "new failure")
        ))?;
    }

    for line in replay.notes().into_iter().chain(replay.repair_lines()) {
        output.text(line)?;
    }
    if *mode == ReplayMode::Shadow {
        for topic in &replay.topics {
            output.text(format_args!("wrote to {topic}"))?;
        }
    }
    Ok(())
}

fn list(output: &mut Output, replays: &[ReplayDescription]) -> Result<()> {
    for replay in replays {
        output.json(&summary(replay))?;
    }

    let rows = replays.iter().map(|replay| {
        let ReplayDescription { name, version, mode, state, counts, .. } = replay;
        let version = if replay.is_candidate { "candidate" } else { &version.to_string() };
        let started = format_time(replay.created_ts);
        let waiting = match &replay.reason {
            Some(reason) if state.is_working() => reason.as_str(),
            _ => "",
        };
        let ReplayCounts { records, differences, .. } = *counts;
        row![replay.replay, name, version, mode, state, records, differences, started, waiting]
    });
    let head = [
        "replay",
        "name",
        "version",
        "mode",
        "state",
        "records",
        "differences",
        "started",
        "waiting",
    ];
    output.table(&head, rows)
}
