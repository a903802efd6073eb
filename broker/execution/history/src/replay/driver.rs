//! Runs a replay on its own thread, and starts it over from its durable progress after a transient
//! error.
//!
//! A replay is *outdated* if live changes have invalidated the work that it has done so far. A
//! repair is *committed* once the record that applies its result is durable. From then on it must
//! not fail.

use logmill_model::{Csn, Offset};
use logmill_state::internal::ReplayRecord;

use super::analysis::Analysis;
use super::events::Selection;
use super::history::HistoryReader;
use super::inputs::CorrectionScope;
use super::job::{Job, spawn_error};
use super::lane::LaneReplay;
use super::pending_commit::is_transient;
use super::repair::StopLanes;
use super::{Result, plan, rejected, repair, stateless};
use crate::limits::REPLAY_TRIES_MAX;
use crate::{Error, StateError};

/// How a replay continues after an error.
#[derive(Debug, PartialEq, Eq)]
enum Recovery {
    /// The replay starts over at once.
    StartOver,
    /// The replay shows the error as its reason for waiting, and starts over after a pause.
    WaitAndStartOver,
    /// The repair fails without effect, because live changes have outdated its result too often.
    GiveUp,
    /// The replay's thread exits with the error.
    End,
}

/// The extent to which a replay has changed its deployment, which decides how it continues after an
/// error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReplayKind {
    /// A replay that changes nothing in the deployment. It keeps its progress when it starts over.
    DryRunOrShadow,
    /// A repair that has changed nothing yet. It loses its result when it starts over.
    UncommittedRepair,
    /// A repair that has begun to change the deployment, so it retries any error while the shard runs.
    CommittedRepair,
}

impl ReplayKind {
    fn from_job(job: &Job) -> Self {
        if !job.is_repair() {
            Self::DryRunOrShadow
        } else if job.db.views.replays().repair(job.id).is_some() {
            Self::CommittedRepair
        } else {
            Self::UncommittedRepair
        }
    }
}

impl Recovery {
    /// Decides how a replay continues after `error`. `times_outdated` counts its earlier [`Error::Outdated`] errors.
    fn after(error: &Error, kind: ReplayKind, times_outdated: u32) -> Self {
        let has_no_tries_left =
            kind == ReplayKind::UncommittedRepair && times_outdated >= 2 * REPLAY_TRIES_MAX;
        match error {
            Error::Outdated if has_no_tries_left => Self::GiveUp,
            Error::Outdated => Self::StartOver,
            Error::State(StateError::ShuttingDown | StateError::Unknown) => Self::End,
            Error::State(error) if is_transient(error) => Self::WaitAndStartOver,
            _ if kind == ReplayKind::CommittedRepair => Self::WaitAndStartOver,
            _ => Self::End,
        }
    }
}

/// Runs a replay to its end on a new thread. A panic of that thread continues in the caller.
pub(super) async fn spawn(mut job: Job) -> Result<()> {
    logmill_task::on_thread("replay", move || run_with_retries(&mut job))
        .map_err(spawn_error)?
        .await
}

/// Runs a replay until it has finished or has failed for good. After each error,
/// [`Recovery::after`] decides whether it starts over.
fn run_with_retries(job: &mut Job) -> Result<()> {
    let mut times_outdated = 0;
    loop {
        let stop_lanes = if times_outdated < REPLAY_TRIES_MAX {
            StopLanes::ForFinalRound
        } else {
            StopLanes::OnConfirmation
        };
        let Err(error) = run_once(job, stop_lanes) else { return Ok(()) };
        job.clear_failure();
        job.check_running()?;

        match (Recovery::after(&error, ReplayKind::from_job(job), times_outdated), error) {
            (Recovery::StartOver, _) => times_outdated += 1,
            (Recovery::GiveUp, _) => {
                return Err(rejected(
                    "dead letters or cursors kept changing while it ran, so it has changed nothing; start it again",
                ));
            }
            (Recovery::WaitAndStartOver, Error::State(error)) if is_transient(&error) => {
                job.wait_to_retry(error.into())?;
            }
            (Recovery::WaitAndStartOver, error) => {
                job.wait_to_retry(error.log_and_redact().into())?;
            }
            (Recovery::End, Error::HistoryGone { why, earliest }) => {
                let deployment = job.record.deployment;
                return Err(job.block_on(plan::suggest_start(&job.db, deployment, why, earliest)));
            }
            (Recovery::End, Error::StartTooEarly { why, earliest }) => {
                let deployment = job.record.deployment;
                let earliest = job.block_on(plan::first_start_from(&job.db, deployment, earliest));
                return Err(Error::StartTooEarly { why, earliest });
            }
            (Recovery::End, error) => return Err(error),
        }
        job.set_wait_reason(None);
    }
}

/// Runs a replay from its durable progress until it finishes or fails.
fn run_once(job: &mut Job, stop_lanes: StopLanes) -> Result<()> {
    let ReplayRecord { name, deployment, order, version, .. } = &*job.record;
    if stateless::is_stateless(version.version.settings.world()) {
        return stateless::run(job);
    }

    let has_lanes = !order.lanes.is_empty();
    if !has_lanes && !job.is_repair() {
        return Ok(());
    }

    match job.supervisor.get(name) {
        Some(running) => job.store = running.deployment_store(*deployment),
        // A repair must swap its result into the store that the lanes use.
        None if job.is_repair() && has_lanes => {
            return Err(StateError::StateNotReady(name.clone()).into());
        }
        None => {}
    }

    if job.is_repair() { repair::run(job, stop_lanes) } else { run_without_repair(job) }
}

/// Runs a dry run or a shadow replay.
fn run_without_repair(job: &Job) -> Result<()> {
    job.load_example_counts();
    let end = last_commit_to_replay(job)?;

    let (mut analysis, versions) = Analysis::new(job, CorrectionScope::Applied)?;
    // The analysis runs on a worker thread because that has a low priority, unlike this thread.
    job.in_parallel(&mut [&mut analysis], |analysis| analysis.advance(job, end))?;

    job.in_parallel(&mut Vec::from_iter(analysis.lanes.values()), |lane| {
        LaneReplay::new(job, lane, &versions, Selection::FirstPass)?.run(lane, end)
    })
}

/// Returns the last commit that a dry run or shadow replay covers: the one before the first commit
/// that a lane made after the replay was created. The replay thus sees the same history after a
/// restart.
fn last_commit_to_replay(job: &Job) -> Result<Csn> {
    let durable = job.db.log.durable_csn();
    let mut later = HistoryReader::new(job, job.record.order.decisions_end, Offset::ZERO);
    match later.next_commit(None, |_| true)? {
        Some(commit) => Ok(Csn(commit.csn.0 - 1)),
        None => Ok(durable),
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::Timestamp;

    use super::Recovery::{End, GiveUp, StartOver, WaitAndStartOver};
    use super::ReplayKind::{CommittedRepair, DryRunOrShadow, UncommittedRepair};
    use super::*;

    #[test]
    fn a_committed_repair_retries_any_error_while_the_shard_runs() {
        let history_gone = Error::HistoryGone { why: String::new(), earliest: Timestamp(1) };
        for (error, before_commit, after_commit) in [
            (Error::Outdated, StartOver, StartOver),
            (StateError::ReadInterrupted.into(), WaitAndStartOver, WaitAndStartOver),
            (rejected("a reason"), End, WaitAndStartOver),
            (history_gone, End, WaitAndStartOver),
            (StateError::ShuttingDown.into(), End, End),
            (StateError::Unknown.into(), End, End),
        ] {
            assert_eq!(Recovery::after(&error, UncommittedRepair, 0), before_commit, "{error}");
            assert_eq!(Recovery::after(&error, CommittedRepair, 0), after_commit, "{error}");
        }
    }

    #[test]
    fn only_an_uncommitted_repair_gives_up_if_its_result_is_always_outdated() {
        let tries = 2 * REPLAY_TRIES_MAX;
        for (kind, times_outdated, expected) in [
            (UncommittedRepair, tries - 1, StartOver),
            (UncommittedRepair, tries, GiveUp),
            (CommittedRepair, tries, StartOver),
            (DryRunOrShadow, tries, StartOver),
        ] {
            let recovery = Recovery::after(&Error::Outdated, kind, times_outdated);
            assert_eq!(recovery, expected, "{kind:?} after {times_outdated}");
        }
    }
}
