//! Message move tasks, which send dead letters back to their source queues or to another queue.
//!
//! A task leases messages from the dead-letter queue like any client, redrives each one (which is
//! idempotent), and deletes it. Messages that it cannot move stay in the queue, and make it fail
//! once it has moved the others. Tasks are held in memory, so a client must start them again after
//! a broker restart.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use logmill_model::{
    DeadLetter, DeploymentName, Header, Idempotency, LaneId, Offset, Right, Timestamp, TopicName,
    as_uuid,
};
use logmill_service::{Batches, Permission, Polled, Queue as Handle, TopicWriter, WriteOrder};
use logmill_wire::{
    DeadLettersMarked, Disposition, LeaseId, QueuePoll, SettleOutcome, SkippedDeadLetters,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;
use tokio::time::Instant;

use crate::client::Client;
use crate::notifications::render;
use crate::settings::{Queue, is_fifo, parse_queue_name};
use crate::{Error, Kind};

/// The maximum number of tasks that a broker remembers, running or ended. A new task evicts the
/// oldest ended one.
const TASKS_MAX: usize = 100;
/// The maximum number of tasks in a response to `ListMessageMoveTasks`.
const LISTED_MAX: usize = 10;
/// The highest `MaxNumberOfMessagesPerSecond` that a client may request.
const RATE_MAX: u64 = 500;
/// The duration of a task's leases in milliseconds, regardless of the queue's visibility timeout.
const LEASE_MS: u64 = 30_000;
/// How often a task extends the leases of the messages that it could not move.
const EXTEND_INTERVAL: Duration = Duration::from_millis(LEASE_MS / 3);
/// The number of distinct reasons that a failed task lists.
const REASONS_MAX: usize = 3;

/// The running and recently ended move tasks of this broker, oldest first.
#[derive(Default)]
pub(crate) struct Moves(Mutex<Vec<Arc<Task>>>);

/// A move task, shared between its background work and the requests that list or cancel it.
struct Task {
    /// The `TaskHandle` by which clients identify the task.
    handle: String,
    /// The queue that the task takes messages from.
    source: DeploymentName,
    /// The topics of the source queue. They distinguish it from a later queue of the same name on
    /// other topics, whose clients must not see this task.
    topics: Vec<TopicName>,
    source_arn: String,
    /// The ARN of the queue to move messages to. With `None`, each goes back to the deployment in
    /// which it failed.
    target_arn: Option<String>,
    /// The maximum number of messages to move per second; `None` is no limit.
    per_second: Option<u64>,
    started: Timestamp,
    /// The number of visible messages in the source queue when the task started.
    total: u64,
    moved: AtomicU64,
    /// The number of messages that were deleted without a move, such as those that were already
    /// redriven. The task's status deducts them from the number of messages to move.
    discarded: AtomicU64,
    is_canceled: AtomicBool,
    /// The task's result, or `None` while it runs.
    end: Mutex<Option<Result<(), Error>>>,
}

/// The parameters of `StartMessageMoveTask`, `ListMessageMoveTasks` and `CancelMessageMoveTask`.
/// Each uses only some.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Request {
    source_arn: String,
    destination_arn: Option<String>,
    max_number_of_messages_per_second: Option<u64>,
    max_results: Option<usize>,
    task_handle: String,
}

/// The response to `StartMessageMoveTask`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Started {
    task_handle: String,
}

/// The response to `CancelMessageMoveTask`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Canceled {
    approximate_number_of_messages_moved: u64,
}

/// The response to `ListMessageMoveTasks`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Tasks {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    results: Vec<TaskStatus>,
}

/// One task in the response to `ListMessageMoveTasks`.
#[skip_serializing_none]
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct TaskStatus {
    /// The handle that cancels the task; `None` once the task has ended.
    task_handle: Option<String>,
    status: &'static str,
    source_arn: String,
    destination_arn: Option<String>,
    max_number_of_messages_per_second: Option<u64>,
    approximate_number_of_messages_moved: u64,
    approximate_number_of_messages_to_move: u64,
    failure_reason: Option<String>,
    started_timestamp: u64,
}

/// Handles `StartMessageMoveTask`: authorizes the move, and starts it in the background.
pub(crate) async fn start(
    moves: &Arc<Moves>,
    client: &Client,
    request: Request,
) -> Result<Started, Error> {
    let (handle, queue) = source(client, &request.source_arn)?;
    let target = match &request.destination_arn {
        Some(arn) => {
            let target = client.find_other(arn, Some(Right::Produce))?;
            let writer = client.caller.writer(target.topic()?)?.for_queue(target.name.clone());
            Some(Target { client: client.clone(), writer, is_fifo: target.is_fifo() })
        }
        None => {
            authorize_redrive(client, &queue, &request.source_arn)?;
            None
        }
    };
    let rate = request.max_number_of_messages_per_second;
    if let Some(rate) = rate
        && !(1..=RATE_MAX).contains(&rate)
    {
        let hint = format!("must be between 1 and {RATE_MAX}");
        return Err(Error::parameter("MaxNumberOfMessagesPerSecond", rate, &hint));
    }

    let started = client.now();
    let seed = format!("{}/{}", queue.name, started.0);
    let id = as_uuid(ring::digest::digest(&ring::digest::SHA256, seed.as_bytes()).as_ref());
    let task = Arc::new(Task {
        // The handle ends with the queue's name, like an ARN, so that any broker of a cluster finds
        // the task's owner.
        handle: format!("{id}:{}", queue.name),
        source: queue.name.clone(),
        topics: handle.settings.on.clone(),
        source_arn: request.source_arn,
        target_arn: request.destination_arn,
        per_second: rate,
        started,
        total: handle.stats().await?.available,
        moved: AtomicU64::new(0),
        discarded: AtomicU64::new(0),
        is_canceled: AtomicBool::new(false),
        end: Mutex::default(),
    });
    moves.add(Arc::clone(&task))?;

    let task_handle = task.handle.clone();
    let running = Arc::clone(&task);
    let work = async move { running.run(&handle, target).await };
    logmill_task::spawn_expendable("SQS move", task.finish(work));
    Ok(Started { task_handle })
}

/// Checks that `queue` is the dead-letter queue of at least one queue, and that the client may send
/// to all of those. `arn` names `queue` in the error.
fn authorize_redrive(client: &Client, queue: &Queue, arn: &str) -> Result<(), Error> {
    let topic = queue.topic()?;
    let mut has_source = false;
    for (source, settings) in &client.caller.queues().list_local() {
        if settings.dlq() == Some(topic) {
            client.caller.authorize("dlq.redrive", &Permission::Queue(Right::Produce, source))?;
            has_source = true;
        }
    }
    if !has_source {
        let hint = "not the dead-letter queue of any queue; specify a DestinationArn";
        return Err(Error::parameter("SourceArn", arn, hint));
    }
    Ok(())
}

/// Handles `ListMessageMoveTasks`, which returns the most recent tasks of a source queue, newest
/// first.
pub(crate) fn list(moves: &Moves, client: &Client, request: Request) -> Result<Tasks, Error> {
    let (handle, _) = source(client, &request.source_arn)?;
    let max = request.max_results.unwrap_or(1).clamp(1, LISTED_MAX);
    let queues = client.caller.queues().list_local();
    let sees = |arn: &str| {
        client.caller.identity().principal().is_administrator()
            || parse_queue_name(arn)
                .is_ok_and(|name| queues.iter().any(|(queue, _)| *queue == name))
    };

    let tasks = moves.0.lock();
    let tasks = tasks
        .iter()
        .rev()
        .filter(|task| task.source == handle.name && task.topics == handle.settings.on)
        .take(max);
    Ok(Tasks { results: tasks.map(|task| task.status(sees)).collect() })
}

/// Handles `CancelMessageMoveTask`. The task stops once it has moved the messages that it has
/// already received.
pub(crate) fn cancel(moves: &Moves, client: &Client, request: Request) -> Result<Canceled, Error> {
    let tasks = moves.0.lock();
    let running =
        tasks.iter().find(|task| task.handle == request.task_handle && task.end().is_none());
    let Some(task) = running else {
        let text = "no such task is running; list tasks with ListMessageMoveTasks";
        return Err(Error::new(Kind::NoTask, text));
    };
    source(client, &task.source_arn)
        .map_err(|error| Error::new(error.kind, "can't access the source queue of this task"))?;

    task.is_canceled.store(true, Ordering::Relaxed);
    let approximate_number_of_messages_moved = task.moved.load(Ordering::Relaxed);
    Ok(Canceled { approximate_number_of_messages_moved })
}

/// Opens the source queue of a task for consuming. As in SQS, a missing queue is a
/// `ResourceNotFoundException`.
fn source(client: &Client, arn: &str) -> Result<(Handle, Queue), Error> {
    if arn.is_empty() {
        return Err(Error::new(Kind::NoParameter, "SourceArn is required"));
    }
    match client.queue(arn, Right::Consume) {
        Err(Error { kind: Kind::NoQueue, text }) => Err(Error::new(Kind::NoTask, text)),
        found => found,
    }
}

impl Moves {
    /// Adds a task. Fails if one is running for the same source queue, or if [`TASKS_MAX`] are
    /// running.
    fn add(&self, task: Arc<Task>) -> Result<(), Error> {
        let mut tasks = self.0.lock();
        if tasks.iter().any(|other| other.source == task.source && other.end().is_none()) {
            let text =
                format!("a move task is already running for {}; cancel it or wait", task.source);
            return Err(Error::new(Kind::Unsupported, text));
        }
        if tasks.len() >= TASKS_MAX {
            let ended = tasks.iter().position(|other| other.end().is_some());
            let full =
                || Error::new(Kind::Unavailable, "too many tasks are running; try again later");
            tasks.remove(ended.ok_or_else(full)?);
        }
        tasks.push(task);
        Ok(())
    }
}

impl Task {
    /// Returns the task's result, or `None` while it runs.
    fn end(&self) -> Option<Result<(), Error>> {
        self.end.lock().clone()
    }

    /// Runs the task's background `work`, and stores its result. A panic becomes an internal
    /// error.
    async fn finish(self: Arc<Self>, work: impl Future<Output = Result<(), Error>>) {
        let end = logmill_task::catch("SQS move", work).await;
        let end = end.unwrap_or_else(|_| Err(Error::new(Kind::Internal, "the task panicked")));
        *self.end.lock() = Some(end);
    }

    /// Describes the task for a client. Unless `sees` returns true for the destination's ARN, this
    /// omits the destination, and the failure reason, which may name it.
    fn status(&self, sees: impl Fn(&str) -> bool) -> TaskStatus {
        let is_shown = self.target_arn.as_deref().is_none_or(sees);
        let end = self.end();
        let is_canceled = self.is_canceled.load(Ordering::Relaxed);
        let status = match (&end, is_canceled) {
            (None, false) => "RUNNING",
            (None, true) => "CANCELLING",
            (Some(Err(_)), _) => "FAILED",
            (Some(Ok(())), true) => "CANCELLED",
            (Some(Ok(())), false) => "COMPLETED",
        };
        let discarded = self.discarded.load(Ordering::Relaxed);

        let task_handle = end.is_none().then(|| self.handle.clone());
        let mut destination_arn = None;
        let mut failure_reason = None;
        if is_shown {
            destination_arn.clone_from(&self.target_arn);
            failure_reason = end.and_then(Result::err).map(|error| error.text);
        }
        TaskStatus {
            task_handle,
            status,
            source_arn: self.source_arn.clone(),
            destination_arn,
            max_number_of_messages_per_second: self.per_second,
            approximate_number_of_messages_moved: self.moved.load(Ordering::Relaxed),
            approximate_number_of_messages_to_move: self.total.saturating_sub(discarded),
            failure_reason,
            started_timestamp: self.started.0,
        }
    }

    /// Moves the messages of `source` to `target`, or redrives them if that is `None`. Those that
    /// cannot be moved become visible again at the end, and make the task fail unless it was
    /// canceled.
    async fn run(&self, source: &Handle, target: Option<Target>) -> Result<(), Error> {
        let mut unmoved = Unmoved::default();
        let ended = self.move_all(source, target.as_ref(), &mut unmoved).await;
        let released = settle(source, &unmoved.leases(), Disposition::Release).await;
        ended.and(released)?;

        if unmoved.0.is_empty() || self.is_canceled.load(Ordering::Relaxed) {
            return Ok(());
        }
        let reasons = unmoved.0.values().map(|message| message.reason.as_str());
        Err(Error::new(Kind::Internal, failure_reason(reasons, is_fifo(&self.source))))
    }

    /// Receives and moves messages until `source` has no more or the task is canceled. Adds those
    /// that cannot be moved to `unmoved`.
    async fn move_all(
        &self,
        source: &Handle,
        target: Option<&Target>,
        unmoved: &mut Unmoved,
    ) -> Result<(), Error> {
        let max = self.per_second.unwrap_or(RATE_MAX).min(u64::from(QueuePoll::RECORDS_MAX));
        let max = u32::try_from(max).unwrap_or(1);
        let mut extended = Instant::now();
        while !self.is_canceled.load(Ordering::Relaxed) {
            if extended.elapsed() >= EXTEND_INTERVAL {
                extended = Instant::now();
                let extend = Disposition::Extend { lease_ms: LEASE_MS };
                settle(source, &unmoved.leases(), extend).await?;
            }

            let mut polled = source.receive(max, 0, Some(LEASE_MS)).await?;
            if polled.records.is_empty() {
                break;
            }
            let failures = match target {
                Some(target) => {
                    if let Err(error) = send(target, &mut polled, &self.moved).await {
                        let leases: Vec<_> = polled.records.iter().map(|(id, _)| *id).collect();
                        settle(source, &leases, Disposition::Release).await?;
                        return Err(error);
                    }
                    Failures::new()
                }
                None => redrive(source, &polled, self).await,
            };

            let done = unmoved.update(&polled, failures);
            settle(source, &done, Disposition::Ack).await?;
            if let Some(rate) = self.per_second {
                let count = u32::try_from(done.len()).unwrap_or(1);
                let rate = u32::try_from(rate).unwrap_or(1);
                tokio::time::sleep(Duration::from_secs(1) * count / rate).await;
            }
        }
        Ok(())
    }
}

/// The reasons why messages of one receive were not moved, by offset.
type Failures = BTreeMap<Offset, String>;

/// The messages that a task could not move, by their position. They stay leased until the task
/// ends, so that it receives each only once. The queue's limit on leases bounds their number.
#[derive(Default)]
struct Unmoved(BTreeMap<(LaneId, Offset), UnmovedMessage>);

/// A message that a task could not move.
struct UnmovedMessage {
    lease: LeaseId,
    /// Why the message was not moved, for the task's `FailureReason`.
    reason: String,
}

impl Unmoved {
    /// Adds the messages in `polled` that have `failures`. Returns the leases of the other
    /// messages, which are to be acknowledged.
    fn update(&mut self, polled: &Polled, mut failures: Failures) -> Vec<LeaseId> {
        let mut done = Vec::new();
        for (id, queued) in &polled.records {
            let position = (id.lane, id.offset);
            if let Some(reason) = failures.remove(&queued.offset) {
                self.0.insert(position, UnmovedMessage { lease: *id, reason });
            } else {
                self.0.remove(&position);
                done.push(*id);
            }
        }
        done
    }

    fn leases(&self) -> Vec<LeaseId> {
        self.0.values().map(|message| message.lease).collect()
    }
}

/// Builds a task's `FailureReason` from the reason of each message that was not moved. It lists the
/// most frequent reasons first. `is_fifo` is whether the source is a FIFO queue.
fn failure_reason<'a>(reasons: impl Iterator<Item = &'a str>, is_fifo: bool) -> String {
    let mut counts = BTreeMap::<&str, usize>::new();
    for reason in reasons {
        *counts.entry(reason).or_default() += 1;
    }
    let total: usize = counts.values().sum();
    let mut counts: Vec<_> = counts.into_iter().collect();
    counts.sort_by_key(|(_, count)| Reverse(*count));

    let mut listed: Vec<_> = counts
        .iter()
        .take(REASONS_MAX)
        .map(|(reason, count)| format!("{count} ({reason})"))
        .collect();
    let others: usize = counts.iter().skip(REASONS_MAX).map(|(_, count)| count).sum();
    if others > 0 {
        listed.push(format!("{others} (other reasons)"));
    }
    let listed = listed.join(", ");

    let noun = if total == 1 { "message" } else { "messages" };
    let blocked = if is_fifo { " Later messages of the same groups were not tried." } else { "" };
    format!(
        "{total} {noun} could not be moved: {listed}.{blocked} To move the remaining messages to another queue, start a task with a DestinationArn."
    )
}

/// Applies `disposition` to all `leases`. A lost lease is not an error, since its message is gone
/// or is received again.
async fn settle(
    source: &Handle,
    leases: &[LeaseId],
    disposition: Disposition,
) -> Result<(), Error> {
    for chunk in leases.chunks(QueuePoll::ANSWERS_MAX) {
        let settlements = chunk.iter().map(|id| (*id, disposition.clone())).collect();
        for outcome in source.settle(settlements).await? {
            if let SettleOutcome::Failed(reason) = outcome {
                return Err(Error::new(Kind::Internal, reason));
            }
        }
    }
    Ok(())
}

/// Sends the dead letters in `polled` back to the deployments that they came from, updates the
/// counters of `task`, and returns the failures. A dead letter counts as deleted without a move if
/// it was already redriven or purged, or if a reset has made its deployment process the record
/// again.
async fn redrive(source: &Handle, polled: &Polled, task: &Task) -> Failures {
    let mut failures = Failures::new();
    let mut by_deployment = BTreeMap::<DeploymentName, Vec<Offset>>::new();
    for (_, queued) in &polled.records {
        let letter = DeadLetter::from_record(&queued.record);
        if let Some(name) = letter.and_then(|letter| letter.deployment.parse().ok()) {
            by_deployment.entry(name).or_default().push(queued.offset);
        } else {
            failures.insert(queued.offset, "not a dead letter".to_owned());
        }
    }

    for (name, offsets) in by_deployment {
        let groups: Vec<_> = match source.redrive(name, polled.partition, offsets.clone()).await {
            Ok(DeadLettersMarked { marked, not_open, superseded, skipped, no_room, busy }) => {
                task.moved.fetch_add(marked, Ordering::Relaxed);
                task.discarded.fetch_add(not_open + superseded, Ordering::Relaxed);
                skipped.into_iter().chain(no_room).chain(busy).collect()
            }
            Err(fault) => vec![SkippedDeadLetters { why: Error::from(fault).text, offsets }],
        };
        for SkippedDeadLetters { why, offsets } in groups {
            failures.extend(offsets.into_iter().map(|offset| (offset, why.clone())));
        }
    }
    failures
}

/// The queue that a task moves messages to.
struct Target {
    client: Client,
    writer: TopicWriter,
    is_fifo: bool,
}

/// Sends the messages in `polled` to `target` as they were before they failed, and adds their
/// number to `moved`.
async fn send(target: &Target, polled: &mut Polled, moved: &AtomicU64) -> Result<(), Error> {
    let Target { client, writer, is_fifo } = target;
    // The target gets SNS messages in their rendered form, because a client cannot produce their
    // subscriber header.
    render(client, *is_fifo, polled).await?;

    let original = |record| {
        let mut record = DeadLetter::original(record);
        // The target may have seen the message before it failed, and must not drop it as a
        // duplicate, or as a delayed message of a deleted queue.
        record.headers.retain(|header| {
            !header.is_control(Idempotency::HEADER)
                && !header.is_control(Header::DELAYED_FOR)
                && header.check_produced().is_ok()
        });
        record
    };
    let records: Vec<_> =
        polled.records.iter().map(|(_, queued)| original(&queued.record)).collect();

    let mut batches = Batches::new(&records, None, writer.partitions(None).await?)?;
    batches.set_moved();
    writer.write(batches, WriteOrder::Relaxed).await?.await?;
    moved.fetch_add(records.len() as u64, Ordering::Relaxed);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn task() -> Arc<Task> {
        Arc::new(Task {
            handle: String::new(),
            source: "q".parse().unwrap(),
            topics: Vec::new(),
            source_arn: String::new(),
            target_arn: None,
            per_second: None,
            started: Timestamp::ZERO,
            total: 0,
            moved: AtomicU64::new(0),
            discarded: AtomicU64::new(0),
            is_canceled: AtomicBool::new(false),
            end: Mutex::default(),
        })
    }

    #[tokio::test]
    async fn a_task_that_panics_fails_and_lets_another_start() {
        let (moves, first) = (Moves::default(), task());
        moves.add(Arc::clone(&first)).unwrap();
        moves.add(task()).unwrap_err();
        Arc::clone(&first).finish(async { panic!("scripted") }).await;
        let status = first.status(|_| true);
        assert_eq!(status.status, "FAILED");
        assert_eq!(status.failure_reason.unwrap(), "the task panicked");
        moves.add(task()).unwrap();
    }

    #[test]
    fn a_failure_reason_counts_every_message_and_lists_the_most_frequent_reasons() {
        let text = failure_reason(["a", "b", "c", "d", "e", "e"].into_iter(), true);
        let expected =
            "6 messages could not be moved: 2 (e), 1 (a), 1 (b), 2 (other reasons). Later messages";
        assert!(text.starts_with(expected), "{text}");
    }
}
