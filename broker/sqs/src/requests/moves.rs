//! Message move tasks, which send dead letters back to their source queues or to another queue.
//!
//! A task leases messages from the dead-letter queue like any client, redrives each one (which is
//! idempotent), and deletes it. Tasks are held in memory, so a client must start them again after a
//! broker restart.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use logmill_model::{DeadLetter, DeploymentName, Idempotency, Right, Timestamp, TopicName};
use logmill_service::{Batches, Permission, Polled, Queue as Handle, TopicWriter};
use logmill_wire::{DeadLettersMarked, Disposition, QueuePoll};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::api::Client;
use crate::messages::as_uuid;
use crate::settings::{Queue, parse_queue_name};
use crate::{Error, Kind};

/// The number of finished tasks to retain.
const TASKS_MAX: usize = 100;
const LISTED_MAX: usize = 10;
const RATE_MAX: u64 = 500;

/// The tasks, oldest first.
#[derive(Default)]
pub(crate) struct Moves(Mutex<Vec<Arc<Task>>>);

struct Task {
    handle: String,
    source: DeploymentName,
    /// The topics of the source. Another tenant may later create a queue with the same name.
    topics: Vec<TopicName>,
    source_arn: String,
    target_arn: Option<String>,
    per_second: Option<u64>,
    started: Timestamp,
    /// The number of messages at the start.
    total: u64,
    moved: AtomicU64,
    is_canceled: AtomicBool,
    /// `None` while the task runs.
    end: Mutex<Option<Result<(), Error>>>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(crate) struct Request {
    source_arn: String,
    destination_arn: Option<String>,
    max_number_of_messages_per_second: Option<u64>,
    max_results: Option<usize>,
    task_handle: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Started {
    task_handle: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Canceled {
    approximate_number_of_messages_moved: u64,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Tasks {
    results: Vec<TaskStatus>,
}

#[skip_serializing_none]
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
struct TaskStatus {
    /// Set only while the task runs.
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

pub(crate) async fn start(
    moves: &Arc<Moves>,
    client: &Client,
    request: Request,
) -> Result<Started, Error> {
    let (handle, queue) = source(client, &request.source_arn)?;
    let target = match &request.destination_arn {
        Some(arn) => {
            let (_, target) = client.queue(arn, Right::Produce)?;
            Some(client.caller.writer(target.topic()?)?)
        }
        None => {
            let topic = queue.topic()?;
            let sources = client.caller.queues();
            let mut sources =
                sources.iter().filter(|source| source.settings.dlq() == Some(topic)).peekable();
            if sources.peek().is_none() {
                let hint = "not the dead-letter queue of any queue; specify a DestinationArn";
                return Err(Error::parameter("SourceArn", &request.source_arn, hint));
            }
            sources.try_for_each(|source| {
                client
                    .caller
                    .authorize("dlq.redrive", &Permission::Queue(Right::Produce, &source.name))
            })?;
            None
        }
    };
    let rate = request.max_number_of_messages_per_second;
    if let Some(rate) = rate.filter(|rate| !(1..=RATE_MAX).contains(rate)) {
        let hint = format!("must be between 1 and {RATE_MAX}");
        return Err(Error::parameter("MaxNumberOfMessagesPerSecond", rate, &hint));
    }
    let started = client.now();
    let seed = format!("{}/{}", queue.name, started.0);
    let task = Arc::new(Task {
        handle: as_uuid(ring::digest::digest(&ring::digest::SHA256, seed.as_bytes()).as_ref()),
        source: queue.name.clone(),
        topics: handle.settings.on.clone(),
        source_arn: request.source_arn,
        target_arn: request.destination_arn,
        per_second: rate,
        started,
        total: handle.stats().await?.available,
        moved: AtomicU64::new(0),
        is_canceled: AtomicBool::new(false),
        end: Mutex::default(),
    });
    moves.add(Arc::clone(&task))?;
    let task_handle = task.handle.clone();
    tokio::spawn(async move {
        let end = task.run(&handle, target).await;
        *task.end.lock() = Some(end);
    });
    Ok(Started { task_handle })
}

pub(crate) fn list(moves: &Moves, client: &Client, request: Request) -> Result<Tasks, Error> {
    let (handle, _) = source(client, &request.source_arn)?;
    let max = request.max_results.unwrap_or(1).clamp(1, LISTED_MAX);
    let queues = client.caller.queues();
    let sees = |arn: &str| {
        client.caller.principal().is_administrator()
            || parse_queue_name(arn).is_ok_and(|name| queues.iter().any(|queue| queue.name == name))
    };
    let tasks = moves.0.lock();
    let tasks = tasks
        .iter()
        .rev()
        .filter(|task| task.source == handle.name && task.topics == handle.settings.on)
        .take(max);
    Ok(Tasks { results: tasks.map(|task| task.status(sees)).collect() })
}

pub(crate) fn cancel(moves: &Moves, client: &Client, request: Request) -> Result<Canceled, Error> {
    let tasks = moves.0.lock();
    let running =
        tasks.iter().find(|task| task.handle == request.task_handle && task.end().is_none());
    let Some(task) = running else {
        let text = "no such task is running; list tasks with ListMessageMoveTasks";
        return Err(Error::new(Kind::NoTask, text));
    };
    // The request does not name the queue, so the error must not either.
    source(client, &task.source_arn)
        .map_err(|error| Error::new(error.kind, "can't access the source queue of this task"))?;
    task.is_canceled.store(true, Ordering::Relaxed);
    let approximate_number_of_messages_moved = task.moved.load(Ordering::Relaxed);
    Ok(Canceled { approximate_number_of_messages_moved })
}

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
    /// Adds a task, unless one runs for the same queue.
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
    fn end(&self) -> Option<Result<(), Error>> {
        self.end.lock().clone()
    }

    /// Omits a destination that the client may not see, and the failure reason, which may name it.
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
        TaskStatus {
            task_handle: end.is_none().then(|| self.handle.clone()),
            status,
            source_arn: self.source_arn.clone(),
            destination_arn: self.target_arn.clone().filter(|_| is_shown),
            max_number_of_messages_per_second: self.per_second,
            approximate_number_of_messages_moved: self.moved.load(Ordering::Relaxed),
            approximate_number_of_messages_to_move: self.total,
            failure_reason: end.and_then(Result::err).filter(|_| is_shown).map(|error| error.text),
            started_timestamp: self.started.0,
        }
    }

    /// Moves messages until the queue is empty.
    async fn run(&self, source: &Handle, target: Option<TopicWriter>) -> Result<(), Error> {
        let max = self.per_second.unwrap_or(RATE_MAX).min(u64::from(QueuePoll::RECORDS_MAX));
        while !self.is_canceled.load(Ordering::Relaxed) {
            let max = u32::try_from(max).unwrap_or(1);
            let polled = source.receive(max, 0, None).await?;
            let count = polled.records.len() as u64;
            if count == 0 {
                return Ok(());
            }
            let moved = match &target {
                Some(writer) => send(writer, &polled, &self.moved).await,
                None => redrive(source, &polled, &self.moved).await,
            };
            let answer = if moved.is_ok() { Disposition::Ack } else { Disposition::Release };
            let answers = polled.records.iter().map(|(id, _)| (*id, answer.clone()));
            source.settle(answers.collect()).await?;
            moved?;
            if let Some(rate) = self.per_second {
                tokio::time::sleep(
                    Duration::from_secs(1) * u32::try_from(count).unwrap_or(1)
                        / u32::try_from(rate).unwrap_or(1),
                )
                .await;
            }
        }
        Ok(())
    }
}

/// Sends dead letters back to the deployments that they came from. Those that were already redriven or
/// purged do not count as moved.
async fn redrive(source: &Handle, polled: &Polled, moved: &AtomicU64) -> Result<(), Error> {
    let mut left: Vec<_> = polled.records.iter().map(|(_, queued)| queued).collect();
    while let Some(first) = left.first() {
        let failed = |reason: &str| {
            Error::new(Kind::Internal, format!("cannot move offset {}: {reason}", first.offset))
        };
        let origin = |record| DeadLetter::from_record(record).map(|letter| letter.deployment);
        let deployment = origin(&first.record)
            .ok_or_else(|| failed("not a dead letter; specify a DestinationArn"))?;
        let (same, others): (Vec<_>, Vec<_>) = left
            .into_iter()
            .partition(|queued| origin(&queued.record).as_ref() == Some(&deployment));
        let offsets: Vec<_> = same.iter().map(|queued| queued.offset).collect();
        let name: DeploymentName = deployment.parse()?;
        let DeadLettersMarked { marked, skipped, no_room, busy, .. } =
            source.redrive(name, polled.partition, offsets).await?;
        moved.fetch_add(marked, Ordering::Relaxed);
        if let Some(left) = skipped.into_iter().chain(no_room).chain(busy).next() {
            return Err(Error::new(Kind::Internal, left.why));
        }
        left = others;
    }
    Ok(())
}

/// Sends messages to another queue, as they were before they failed.
async fn send(writer: &TopicWriter, polled: &Polled, moved: &AtomicU64) -> Result<(), Error> {
    let original = |record| {
        let mut record = DeadLetter::original(record);
        // The target may have seen the message before it failed, and must not drop it as a
        // duplicate.
        record.headers.retain(|header| {
            !header.is_control(Idempotency::HEADER) && header.check_produced().is_ok()
        });
        record
    };
    let records: Vec<_> =
        polled.records.iter().map(|(_, queued)| original(&queued.record)).collect();
    writer.publish(Batches::new(&records, None, writer.partitions(None).await?)?).await?;
    moved.fetch_add(records.len() as u64, Ordering::Relaxed);
    Ok(())
}
