//! Pipelines the commits of a lane and reports their outcomes, for modules, queues and webhooks.
//!
//! Each commit requires the cursor that the previous one leaves. If one is rejected, so are all
//! later ones, and the lane reloads its durable state.
//!
//! The *rules* of a topic are its bindings, which add copies of its records to a commit, its dedupe
//! window and its route-only policy. A *joint commit* combines the commits of several writers into
//! one. A queue's *route* leads its failed records to another topic instead of the dead-letter
//! topic.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use logmill_matching::FailureCounter;
use logmill_model::{Counts, DeploymentName, FailureReason, LaneId, PartitionId, RecordBatch};
use logmill_state::commit::{CommitHandle, CommitPart};
use logmill_state::database::Database;
use logmill_state::delivery::DeliveryChanges;
use logmill_state::internal::DecisionsRecord;
use logmill_state::views::Views;
use logmill_state::{Append, Commit, Committed, Outcome, Rejection};
use logmill_wire::Decision;
use metrics::{counter, histogram};
use tokio::sync::oneshot;

use super::stream::upstream;
use crate::limits::COMMITS_AHEAD_MAX;
use crate::rules::route_only::{Reach, count_unrouted};
use crate::rules::{FanOut, OnFailure, Rules, count_duplicates, to_rejection};
use crate::{Error, StateError};

/// The commits that a lane has proposed, and whose outcomes it has not handled yet. `T` is the data
/// that the lane needs to handle one.
pub(crate) struct CommitPipeline<T> {
    db: Arc<Database>,
    pub(crate) rules: Arc<Rules>,
    lane: LaneId,
    deployment: DeploymentName,
    /// The deployment's label in metrics. Temporary queues share one label, since their names do
    /// not recur.
    label: String,
    /// The commits in flight, oldest first.
    in_flight: VecDeque<InFlight<T>>,
    /// Since when the lane has had more work than its commits covered; `None` if it has caught up.
    backlog_since: Option<Instant>,
}

/// A commit that was proposed, with the figures for its metrics.
struct InFlight<T> {
    handle: CommitHandle,
    /// The commit's outcome, once `handle` has returned it.
    outcome: Option<Outcome>,
    proposed: Instant,
    /// The counters of outcomes and attempts before the commit, summed over the cursors that it
    /// changes.
    counts_before: Counts,
    /// The counters of outcomes and attempts after the commit, summed over the cursors that it
    /// changes.
    counts_after: Counts,
    /// The number of records that the commit drops because they exceed the hop limit.
    too_many_hops: u64,
    /// The number of late records in the commit; `None` unless the lane runs a stream module.
    late_records: Option<u64>,
    /// Tracks which of the commit's records reach a topic that stores them, for the metric of those
    /// that reach none.
    reach: Reach,
    /// The number of failed records that the commit drops because their route has no destination.
    unrouted: usize,
    payload: T,
}

/// The contents of a lane's commit.
#[derive(Default)]
pub(crate) struct LaneCommit {
    /// The commit without its timers, cursors and decisions: its preconditions, the appends to
    /// which the rules of topics apply, and its class, which decides whether a full disk rejects
    /// it.
    pub(crate) commit: Commit,
    /// The records of fired timers, to which no rules apply.
    pub(crate) timers: Vec<Append>,
    /// The cursor changes of each partition of the lane that has any.
    pub(crate) cursors: Vec<(LaneId, DeliveryChanges)>,
    /// The results of the commit's attempts, for replays and traces.
    pub(crate) decisions: Option<DecisionsRecord>,
    /// The number of failed records that the commit drops because their route has no destination.
    pub(crate) unrouted: usize,
    /// If set, the commit is sent here as a part of a joint commit, instead of being proposed.
    pub(crate) joint: Option<oneshot::Sender<CommitPart>>,
}

/// The outcome of a lane's oldest commit in flight. `T` is the data that the lane attached to a
/// commit.
pub(crate) enum Completion<T> {
    /// The commit is durable.
    Committed(T, Committed),
    /// Neither this commit nor any later one took effect, and the pipeline is empty.
    Rejected {
        rejection: Rejection,
        /// The data of the rejected commit.
        first: T,
        /// The data of the later commits, oldest first.
        later: Vec<T>,
    },
    /// The outcome is unknown, because the broker is shutting down.
    Stopped,
}

/// Sends a lane's commit to a joint commit. Waits until it is sequenced or rejected, since the
/// lane's next commit depends on it.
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
            label: metric_label(&db.views, deployment),
            in_flight: VecDeque::new(),
            backlog_since: None,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Whether the lane may propose another commit without waiting for an earlier one.
    pub(crate) fn has_room(&self) -> bool {
        self.in_flight.len() < COMMITS_AHEAD_MAX
    }

    /// Notes whether the lane has more work than its commits so far cover.
    pub(crate) fn set_backlog(&mut self, has_backlog: bool) {
        self.backlog_since = has_backlog.then(|| self.backlog_since.unwrap_or_else(Instant::now));
    }

    /// Tells the log for how long the lane has had a backlog that waits for its commits in flight,
    /// so that the log does not delay them. Does nothing without a backlog or without such commits.
    pub(crate) fn report_backlog(&self) {
        if let Some(since) = self.backlog_since
            && !self.is_empty()
        {
            self.db.sequencer.report_backlog(since.elapsed());
        }
    }

    /// Whether the newest commit in flight is already known to be rejected.
    pub(crate) fn is_newest_rejected(&self) -> bool {
        self.in_flight.back().is_some_and(|commit| commit.handle.is_rejected())
    }

    /// Returns the data attached to the newest commit in flight, if there is one.
    pub(crate) fn newest_mut(&mut self) -> Option<&mut T> {
        self.in_flight.back_mut().map(|commit| &mut commit.payload)
    }

    /// Returns the most that one output or dead letter of the lane can grow to when bindings copy
    /// it.
    pub(crate) fn fan_out(&self) -> FanOut {
        self.rules.table().fan_out(&self.deployment)
    }

    /// Applies the rules of the topics that a commit writes to. The inner error is the commit's
    /// rejection if the rules prevent it. The outer error means that the broker is shutting down.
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

    /// Applies the rules of its topics to a commit, adds the cursors and the decisions, and
    /// proposes it. `payload` is returned with its outcome. Fails only at shutdown.
    pub(crate) async fn propose(&mut self, contents: LaneCommit, payload: T) -> Result<(), Error> {
        let LaneCommit { mut commit, timers, cursors, decisions, unrouted, joint } = contents;
        let applied = self.apply_rules(&mut commit).await?;
        if let Some((lane, changes)) = cursors.first()
            && let Some(progress) = &changes.before.stream
        {
            let own_watermark = Some((*lane, progress.output_watermark));
            upstream::stamp(&self.db, &mut commit.appends, own_watermark);
        }
        commit.appends.extend(timers);
        commit.appends.extend(append_cursors(&cursors));

        let mut counts_before = Counts::default();
        let mut counts_after = Counts::default();
        let mut late_records = None;
        for (lane, changes) in &cursors {
            if let Some(after) = &changes.after.stream {
                let before = changes.before.stream.as_ref().map_or(0, |before| before.late_records);
                late_records = Some(after.late_records.saturating_sub(before));
            }
            commit.preconditions.push(changes.precondition(*lane));
            counts_before.add(&changes.before.counts);
            counts_after.add(&changes.after.counts);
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
            // This commit's cursor is never written, so the sequencer rejects the later commits.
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
            counts_before,
            counts_after,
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

    /// Waits for the outcome of the oldest commit and removes it. Returns `None` if no commit is in
    /// flight. After a rejection, the caller must reload its cursors. Cancel safe.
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

    /// Records the metrics of a commit that has become durable.
    fn measure(&self, commit: &InFlight<T>) {
        // The lane of a module's HTTP requests would count each record twice.
        if self.lane.source.topic.is_internal() {
            return;
        }

        let before = &commit.counts_before;
        let after = &commit.counts_after;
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

/// Encodes the changes of cursors as appends to `_cursors`.
pub(super) fn append_cursors(
    cursors: &[(LaneId, DeliveryChanges)],
) -> impl Iterator<Item = Append> + use<> {
    let records = cursors.iter().flat_map(|(lane, changes)| changes.records(*lane));
    let batches = RecordBatch::pack(records.map(|record| record.encode()));
    let batches = batches.expect("cursors, parked records and leases are small");
    batches.into_iter().map(|batch| Append::new(PartitionId::CURSORS, batch))
}

/// Returns the label of a deployment in metrics: its name, or a label that all temporary queues
/// share.
pub(crate) fn metric_label(views: &Views, name: &DeploymentName) -> String {
    let catalog = views.catalog();
    let active = catalog.active_version(name);
    if active.is_some_and(|version| version.settings.queue_lifetime().is_temporary()) {
        FailureCounter::TEMPORARY.to_owned()
    } else {
        name.to_string()
    }
}
