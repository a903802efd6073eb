//! `logmill replay`: reprocesses records and shows what would change.

mod difference;

use std::time::Duration;

use itertools::Itertools as _;
use logmill_client::Admin;
use logmill_model::{DeploymentName, RecordSource, StartPosition};
use logmill_wire::{
    Mode, ReplayBaseline, ReplayDescription, ReplayId, ReplayMode, ReplayRequest, ReplayState,
};
use serde_json::json;

use crate::confirm::ConfirmFlag;
use crate::lane_flags::LaneFlags;
use crate::output::row;
use crate::quantity::{counted, format_duration, format_time, parse_rate};
use crate::record_json::DifferenceJson;
use crate::{Failure, Output, Result, Session, terminal};

/// Number of differences shown in text output when a replay finishes.
pub(crate) const EXAMPLES_SHOWN: usize = 10;
/// Interval between progress requests.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Reprocess a deployment's records, and show what changes
///
/// A dry run reports which outcomes and outputs would differ, and writes nothing. A shadow replay
/// writes to separate topics, named TOPIC.replay-ID. A live replay writes to the deployment's
/// topics. It reprocesses records that have an open dead letter, and closes the dead letter on
/// success.
///
/// Waits until the replay finishes. Ctrl-C stops only this command; the replay continues. Exits
/// with 3 if a dry run or shadow replay finds differences.
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    after_help = "Example:\n  logmill replay triage --from -1d\n  logmill replay triage --from -1d --version 3 --compare 2\n  logmill replay triage --from @2026-03-01T09:00:00Z --mode live --yes"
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
    /// Replay mode: dry-run, shadow or live
    #[arg(long, default_value = "dry-run")]
    mode: ReplayMode,
    /// Baseline for the comparison: the recorded outcomes, or another version
    #[arg(long, default_value = "recorded", value_name = "recorded|VERSION")]
    compare: ReplayBaseline,
    /// Maximum number of records per second
    #[arg(long, value_name = "N/s", value_parser = parse_rate)]
    rate: Option<u64>,
    /// In a live replay, also reprocess records without an open dead letter, unless they had expired
    #[arg(long)]
    again: bool,
    /// Only records with an open dead letter, to preview a live replay
    #[arg(long, conflicts_with = "again")]
    failed: bool,
    #[command(flatten)]
    confirm: ConfirmFlag,
}

#[derive(Debug, clap::Subcommand)]
enum Commands {
    /// List replays
    #[command(after_help = "Example:\n  logmill replay ls")]
    Ls,
    /// Show a replay with its differences
    #[command(after_help = "Example:\n  logmill replay show 3")]
    Show {
        /// The replay
        replay: ReplayId,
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
    /// Cancel a replay; outputs already written are kept
    #[command(after_help = "Example:\n  logmill replay cancel 3")]
    Cancel {
        /// The replay
        replay: ReplayId,
    },
}

impl Args {
    pub(crate) async fn run(self, session: &mut Session) -> Result<()> {
        let Self { command, name, from, confirm, .. } = self;
        if let Some(command) = command {
            return command.run(session).await;
        }
        let (Some(name), Some(from)) = (name, from) else { unreachable!("clap requires them") };
        let admin = session.admin().await?;
        let request = ReplayRequest {
            name,
            from,
            to: self.to,
            topic: self.lanes.topic,
            partition: self.lanes.partition,
            version: self.version,
            deploy: None,
            mode: self.mode,
            compare: self.compare,
            rate: self.rate,
            again: self.again,
            failed: self.failed,
            confirmation: Mode::default(),
            part_of: None,
        };
        let start = async |confirmation| {
            admin.replay(ReplayRequest { confirmation, ..request.clone() }).await
        };
        let replay = confirm.send(start).await?.replay;
        let Some(replay) = wait(&admin, replay).await? else {
            terminal::note(&format!(
                "replay {replay} continues; `logmill replay show {replay}` shows it, `logmill replay cancel {replay}` cancels it"
            ));
            return Ok(());
        };
        show(&mut session.output, &replay, EXAMPLES_SHOWN)?;
        check(&replay)
    }
}

impl Commands {
    async fn run(self, session: &mut Session) -> Result<()> {
        let admin = session.admin().await?;
        let (replay, state) = match self {
            Self::Ls => return list(&mut session.output, &admin.replays().await?),
            Self::Show { replay } => {
                let replay = admin.describe_replay(replay, true).await?;
                return show(&mut session.output, &replay, usize::MAX);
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

/// Waits for a replay to finish and returns it with its differences, or `None` after Ctrl-C.
pub(crate) async fn wait(admin: &Admin, replay: ReplayId) -> Result<Option<ReplayDescription>> {
    let line = terminal::spinner("{spinner} {msg}");
    let mut noted: Option<String> = None;
    loop {
        let now = admin.describe_replay(replay, false).await?;
        if now.state != ReplayState::Running {
            return Ok(Some(admin.describe_replay(replay, true).await?));
        }
        let (done, all) = now.progress();
        let differences = counted(now.counts.differences, "difference");
        if line.is_hidden() && now.reason != noted {
            if let Some(why) = &now.reason {
                terminal::note(&format!("replay {replay} is waiting: {}", terminal::escaped(why)));
            }
            noted.clone_from(&now.reason);
        }
        let waiting = now.reason.map(|why| format!("; waiting: {why}")).unwrap_or_default();
        line.set_message(format!(
            "replay {replay}: {done} of {all} records, {differences}{waiting}"
        ));
        tokio::select! {
            () = tokio::time::sleep(PROGRESS_INTERVAL) => {}
            _ = tokio::signal::ctrl_c() => return Ok(None),
        }
    }
}

/// Fails if the replay did not complete, or if a dry run or shadow replay found differences.
pub(crate) fn check(replay: &ReplayDescription) -> Result<()> {
    let id = replay.replay;
    if replay.state == ReplayState::Failed {
        let reason = replay.reason.as_deref().unwrap_or("see the broker's log");
        anyhow::bail!("replay {id} failed: {reason}");
    }
    if replay.state != ReplayState::Done {
        anyhow::bail!("replay {id} is {}; it has not handled all records", replay.state);
    }
    if replay.counts.differences > 0 && replay.mode != ReplayMode::Live {
        return Err(Failure::Negative(differences(replay)).into());
    }
    Ok(())
}

/// Summarizes the number of changed verdicts and outputs.
fn differences(replay: &ReplayDescription) -> String {
    let counts = &replay.counts;
    let verdicts = counts.changes.iter().filter(|change| change.before != change.after);
    let verdicts: u64 = verdicts.map(|change| change.records).sum();
    let outputs = counts.differences.saturating_sub(verdicts + counts.state_failures);
    let describe = |count, what| {
        (count > 0).then(|| format!("the {what} differs for {}", counted(count, "record")))
    };
    let failures = (counts.state_failures > 0)
        .then(|| "the new version fails on the current state".to_owned());
    let parts = [describe(verdicts, "verdict"), describe(outputs, "output"), failures];
    format!("in the replay, {}", parts.iter().flatten().join(", and "))
}

/// The last line of `-o json`.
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
    if !replay.removed.is_empty() {
        summary["removed"] = json!(replay.removed);
    }
    summary
}

/// Why a replay skipped records, and how to include them if that is possible.
fn skip_reason(replay: &ReplayDescription) -> &'static str {
    if replay.again {
        "they had expired, or the deployment has yet to handle them"
    } else if replay.mode == ReplayMode::Live {
        "they have no open dead letter, or it was edited; --again includes them with their original values, unless they had expired or have yet to be handled. For edited dead letters and failed HTTP requests, use `logmill dlq redrive`"
    } else if replay.failed {
        "they have no open dead letter, or it was edited; a replay without --failed includes them with their original values, unless they had expired. For edited dead letters, use `logmill dlq redrive`"
    } else {
        "they had expired; a replay with --failed includes those that have an open dead letter, except for a stream module"
    }
}

/// Shows the differences, then the counts.
pub(crate) fn show(output: &mut Output, replay: &ReplayDescription, examples: usize) -> Result<()> {
    let ReplayDescription { replay: id, name, mode, state, counts, .. } = replay;
    for (at, difference) in replay.examples.iter().enumerate() {
        output.json(&DifferenceJson::from(difference))?;
        if at < examples {
            difference::lines(difference).into_iter().try_for_each(|line| output.text(line))?;
        }
    }
    let kept = replay.examples.len();
    if kept > examples {
        output.text(format_args!("`logmill replay show {id}` shows {kept} differences"))?;
    } else if counts.differences > kept as u64 {
        let more = counted(counts.differences - kept as u64, "difference");
        output.text(format_args!("and {more} that were not kept"))?;
    }
    output.json(&summary(replay))?;
    let kinds = counts.changes.iter().map(|change| {
        let example = match &change.example {
            Some(RecordSource { topic, partition, offset }) => {
                format!("{topic}/{partition}@{offset}")
            }
            None => "a new timer".to_owned(),
        };
        row![change.before, change.after, change.outputs, change.records, example]
    });
    output.table(&["before", "after", "outputs", "records", "example"], kinds)?;
    let version = match replay.is_candidate {
        true => "a candidate".to_owned(),
        false => format!("version {}", replay.version),
    };
    let records = counted(counts.records, "record");
    let time = format_duration(replay.elapsed_ms);
    output.text(format_args!(
        "replay {id} of {name}, {version}, {mode}: {state}, {records} in {time}"
    ))?;
    if let Some(reason) = &replay.reason {
        let what = if *state == ReplayState::Running { "is waiting" } else { "failed" };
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
    if counts.skipped > 0 {
        let skipped = counted(counts.skipped, "record");
        output.text(format_args!("{skipped} skipped: {}", skip_reason(replay)))?;
    }
    if counts.not_compared > 0 {
        let unknown = counted(counts.not_compared, "record");
        output.text(format_args!("{unknown} not compared: no outcome is recorded"))?;
    }
    if counts.omitted > 0 {
        let omitted = counted(counts.omitted, "record");
        output.text(format_args!(
            "{omitted} omitted, which can cause differences: they no longer exist, or this version or token does not read their topic"
        ))?;
    }
    for removal in &replay.removed {
        output.text(format_args!("{removal}"))?;
    }
    for topic in &replay.topics {
        output.text(format_args!("wrote to {topic}"))?;
    }
    Ok(())
}

fn list(output: &mut Output, replays: &[ReplayDescription]) -> Result<()> {
    replays.iter().try_for_each(|replay| output.json(&summary(replay)))?;
    let rows = replays.iter().map(|replay| {
        let ReplayDescription { name, version, mode, state, counts, .. } = replay;
        let version = if replay.is_candidate { "candidate" } else { &version.to_string() };
        let started = format_time(replay.created_ts);
        let waiting = replay.reason.as_deref().filter(|_| *state == ReplayState::Running);
        let waiting = waiting.unwrap_or_default();
        let (records, differences) = (counts.records, counts.differences);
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
