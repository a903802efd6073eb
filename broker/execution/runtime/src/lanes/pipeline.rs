//! Pipelines the commits of a lane and reports their outcomes, for modules, queues and webhooks.
//!
//! Each commit requires the cursor that the previous one leaves. If one is rejected, so are all later ones,
//! and the lane reloads its durable state.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use logmill_matching::FailureCounter;
use logmill_model::{Counts, DeploymentName, FailureReason, LaneId, PartitionId, RecordBatch};
use logmill_state::commit::{CommitHandle, CommitPart};
use logmill_state::database::Database;
use logmill_state::delivery::DeliveryChanges;
use logmill_state::internal::DecisionsRecord;
use logmill_state::{Append, Commit, Committed, Outcome, Rejection};
use logmill_wire::Decision;
use metrics::{counter, histogram};
use tokio::sync::oneshot;

use super::stream::upstream;
use crate::limits::COMMITS_AHEAD_MAX;
use crate::rules::route_only::{Reach, count_unrouted};
use crate::rules::{FanOut, OnFailure, Rules, count_duplicates, to_rejection};
use crate::{Error, StateError};

/// A lane's pending commits. `T` is the data that the lane needs to complete one.
pub(crate) struct CommitPipeline<T> {
    db: Arc<Database>,
    pub(crate) rules: Arc<Rules>,
    lane: LaneId,
    deployment: DeploymentName,
    /// The deployment in metrics. Temporary queues share one label, since their names do not recur.
    label: String,
    in_flight: VecDeque<InFlight<T>>,
    /// Since when each commit has left work undone.
    backlog_since: Option<Instant>,
}

struct InFlight<T> {
    handle: CommitHandle,
    outcome: Option<Outcome>,
    proposed: Instant,
    /// The counts of its cursors, before and after it.
    counts: [Counts; 2],
    too_many_hops: u64,
    /// None unless the lane is a stream module's.
    late_records: Option<u64>,
    reach: Reach,
    unrouted: usize,
    payload: T,
}

/// The contents of a lane's commit.
#[derive(Default)]
pub(crate) struct LaneCommit {
    /// The appends to which the rules of topics apply.
    pub(crate) commit: Commit,
    /// The records of fired timers, to which no rules apply.
    pub(crate) timers: Vec<Append>,
    /// The changes of each input that has any.
    pub(crate) cursors: Vec<(LaneId, DeliveryChanges)>,
    pub(crate) decisions: Option<DecisionsRecord>,
    /// The number of failed records that it drops because their route has no destination.
    pub(crate) unrouted: usize,
    /// If set, the commit is sent here as a part of a joint commit, instead of being proposed.
    pub(crate) joint: Option<oneshot::Sender<CommitPart>>,
}

/// The outcome of the oldest commit.
pub(crate) enum Completion<T> {
    Committed(T, Committed),
    /// Neither it nor any later commit took effect, and the pipeline is empty.
    Rejected {
        rejection: Rejection,
        first: T,
        later: Vec<T>,
    },
    /// The broker is shutting down.
    Stopped,
}

/// Hands a commit over to a joint commit. Waits until it is sequenced or rejected, since the lane's next commit
/// depends on it.
async fn contribute(commit: Commit, joint: oneshot::Sender<CommitPart>) -> CommitHandle {
    let (mut part, handle) = CommitPart::new(commit);
    let sequenced = part.sequenced();
    // If the request was canceled, the part is dropped, which rejects it.
    drop(joint.send(part));
    match sequenced.await {
        Ok(()) => handle,
        Err(_) => CommitHandle::rejected(Rejection::Late),
    }
}

impl<T> CommitPipeline<T> {
    pub(crate) fn new(
        db: &Arc<Database>,
        rules: Arc<Rules>,
        lane: LaneId,
        deployment: &DeploymentName,
    ) -> Self {
        Self {
            db: Arc::clone(db),
            rules,
            lane,
            deployment: deployment.clone(),
            label: metric_label(db, deployment),
            in_flight: VecDeque::new(),
            backlog_since: None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    pub(crate) fn has_room(&self) -> bool {
        self.in_flight.len() < COMMITS_AHEAD_MAX
    }

    /// Notes whether the lane has more work than its commits so far cover.
    pub(crate) fn set_backlog(&mut self, has_backlog: bool) {
        self.backlog_since = has_backlog.then(|| self.backlog_since.unwrap_or_else(Instant::now));
    }

    /// Tells the log that the backlog, if there is one, waits for the commits in flight.
    pub(crate) fn report_backlog(&self) {
        if let Some(since) = self.backlog_since.filter(|_| !self.is_empty()) {
            self.db.sequencer.report_backlog(since.elapsed());
        }
    }

    /// Whether the newest commit in flight is already known to be rejected.
    pub(crate) fn is_newest_rejected(&self) -> bool {
        self.in_flight.back().is_some_and(|commit| commit.handle.is_rejected())
    }

    /// The payload of the newest commit in flight.
    pub(crate) fn newest_mut(&mut self) -> Option<&mut T> {
        self.in_flight.back_mut().map(|commit| &mut commit.payload)
    }

    /// The most that one output or dead letter of the lane can become through bindings.
    pub(crate) fn fan_out(&self) -> FanOut {
        self.rules.table().fan_out(&self.deployment)
    }

    /// Applies the rules of the topics that a commit writes to. Returns a rejection if they prevent it.
    async fn apply_rules(
        &mut self,
        commit: &mut Commit,
    ) -> Result<Result<Reach, Rejection>, Error> {
        if commit.appends.is_empty() {
            return Ok(Ok(Reach::default()));
        }
        let table = self.rules.table();
        match self.rules.apply(&table, &mut commit.appends, OnFailure::Reject).await {
            Ok((_, reach)) => Ok(Ok(reach)),
            Err(Error::State(StateError::ShuttingDown)) => Err(StateError::ShuttingDown.into()),
            Err(error) => Ok(Err(to_rejection(error))),
        }
    }

    /// Applies the rules of its topics to a commit, adds the cursor and the decisions, and proposes it.
    pub(crate) async fn propose(&mut self, contents: LaneCommit, payload: T) -> Result<(), Error> {
        let LaneCommit { mut commit, timers, cursors, decisions, unrouted, joint } = contents;
        let applied = self.apply_rules(&mut commit).await?;
        if let Some((lane, changes)) = cursors.first()
            && let Some(progress) = &changes.before.stream
        {
            upstream::stamp(
                &self.db,
                &mut commit.appends,
                Some((*lane, progress.output_watermark)),
            );
        }
        commit.appends.extend(timers);
        commit.appends.extend(append_cursors(&cursors));
        let mut counts = [Counts::default(), Counts::default()];
        let mut late_records = None;
        for (lane, changes) in &cursors {
            if let Some(after) = &changes.after.stream {
                let before = changes.before.stream.as_ref().map_or(0, |before| before.late_records);
                late_records = Some(after.late_records.saturating_sub(before));
            }
            commit.preconditions.push(changes.precondition(*lane));
            counts[0].add(&changes.before.counts);
            counts[1].add(&changes.after.counts);
        }
        let ranges = decisions.iter().flat_map(|decisions| &decisions.ranges);
        let too_many_hops = ranges
            .filter(|range| range.decision == Decision::TooManyHops)
            .map(|range| u64::from(range.count))
            .sum();
        if let Some(decisions) = decisions
            && (!decisions.ranges.is_empty() || decisions.stream.is_some())
            && let Some(partition) = PartitionId::decisions_of(self.lane.deployment)
        {
            let batch = RecordBatch::from_records([&decisions.encode()])
                .expect("the decisions of a commit are small");
            commit.appends.push(Append::new(partition, batch));
        }
        let proposed = Instant::now();
        let (handle, reach) = match applied {
            // Its cursor is never written, so the sequencer rejects the later commits.
            Err(rejection) => (CommitHandle::rejected(rejection), Reach::default()),
            Ok(reach) => match joint {
                None => (self.db.sequencer.propose_for_module(commit).await?, reach),
                Some(joint) => (Box::pin(contribute(commit, joint)).await, reach),
            },
        };
        self.in_flight.push_back(InFlight {
            handle,
            outcome: None,
            proposed,
            counts,
            too_many_hops,
            late_records,
            reach,
            unrouted,
            payload,
        });
        Ok(())
    }

    /// Waits until the oldest commit has its outcome; forever if there is none. Cancel safe.
    pub(crate) async fn ready(&mut self) {
        match self.in_flight.front_mut() {
            Some(InFlight { outcome: Some(_), .. }) => {}
            Some(InFlight { handle, outcome, .. }) => *outcome = Some(handle.await),
            None => std::future::pending().await,
        }
    }

    /// Waits for the oldest commit and removes it; None if there is none. If it was rejected, the caller
    /// must reload its drivers. Cancel safe.
    pub(crate) async fn next(&mut self) -> Option<Completion<T>> {
        self.in_flight.front()?;
        self.ready().await;
        let mut first = self.in_flight.pop_front()?;
        Some(match first.outcome.take()? {
            Outcome::Committed(committed) => {
                self.measure(&first);
                count_duplicates(&committed.duplicates);
                first.reach.count_unrouted(&committed);
                count_unrouted(first.unrouted);
                Completion::Committed(first.payload, committed)
            }
            Outcome::Rejected(rejection) => {
                let later = self.in_flight.drain(..).map(|commit| commit.payload).collect();
                Completion::Rejected { rejection, first: first.payload, later }
            }
            Outcome::Unknown => Completion::Stopped,
        })
    }

    fn measure(&self, commit: &InFlight<T>) {
        // The lane of a module's HTTP requests would count each record twice.
        if self.lane.source.topic.is_internal() {
            return;
        }
        let [before, after] = &commit.counts;
        let too_many_hops = commit.too_many_hops;
        let deployment = || self.label.clone();
        for (outcome, count) in [
            ("done", after.done - before.done),
            ("dropped", after.dropped - before.dropped - too_many_hops),
            ("duplicates", after.duplicates - before.duplicates),
            ("retried", after.retried - before.retried),
            ("dead_lettered", after.dead_lettered - before.dead_lettered),
            ("lost", after.lost - before.lost),
            ("expired", after.expired - before.expired),
        ] {
            if count > 0 {
                counter!("logmill_lane_records_total", "deployment" => deployment(), "outcome" => outcome)
                    .increment(count);
            }
        }
        if let Some(late_records) = commit.late_records {
            counter!("logmill_late_records_total", "deployment" => deployment())
                .increment(late_records);
        }
        if too_many_hops > 0 {
            let reason = FailureReason::Hops.as_str();
            counter!("logmill_lane_records_total", "deployment" => deployment(), "outcome" => "dropped", "reason" => reason)
                .increment(too_many_hops);
        }
        for (cause, count) in [
            ("error", after.errors - before.errors),
            ("trap", after.trapped - before.trapped),
            ("deadline", after.timed_out - before.timed_out),
        ] {
            if count > 0 {
                counter!("logmill_lane_failed_attempts_total", "deployment" => deployment(), "cause" => cause)
                    .increment(count);
            }
        }
        if after.calls > before.calls {
            counter!("logmill_http_calls_total", "deployment" => deployment())
                .increment(after.calls - before.calls);
        }
        if after.failed_calls > before.failed_calls {
            counter!("logmill_http_failed_calls_total", "deployment" => deployment())
                .increment(after.failed_calls - before.failed_calls);
        }
        counter!("logmill_lane_outputs_total", "deployment" => deployment())
            .increment(after.outputs - before.outputs);
        histogram!("logmill_lane_commit_seconds", "deployment" => deployment())
            .record(commit.proposed.elapsed());
    }
}

/// Writes the changes of deliveries to `_cursors`.
pub(super) fn append_cursors(
    cursors: &[(LaneId, DeliveryChanges)],
) -> impl Iterator<Item = Append> + use<> {
    let records = cursors.iter().flat_map(|(lane, changes)| changes.records(*lane));
    let batches = RecordBatch::pack(records.map(|record| record.encode()));
    let batches = batches.expect("cursors, parked records and leases are small");
    batches.into_iter().map(|batch| Append::new(PartitionId::CURSORS, batch))
}

/// The label of a deployment in metrics.
pub(crate) fn metric_label(db: &Database, name: &DeploymentName) -> String {
    let catalog = db.views.catalog();
    let active = catalog.active_version(name);
    match active.is_some_and(|version| version.settings.queue_lifetime().is_temporary()) {
        true => FailureCounter::TEMPORARY.to_owned(),
        false => name.to_string(),
    }
}
