//! The queue worker, which calls a handler for each record of a queue, concurrently.
//!
//! The broker *leases* a record to one worker for a limited time. The worker extends the lease
//! while the handler runs, and then *settles* it with the handler's disposition, such as done or
//! retry. One kind of request, a *poll*, carries settlements and extensions, and can also wait for
//! new records.

use std::collections::HashMap;
use std::future::{Future, pending, poll_fn};
use std::pin::{Pin, pin};
use std::time::Duration;

use logmill_model::{DeploymentName, Offset, Record, RecordBatch, Timestamp, as_ms};
use logmill_wire::{Disposition, LeaseId, LeasedRecords, QueuePoll, QueueReply, SettleOutcome};
use tokio::task::{Id, JoinError, JoinSet};
use tokio::time::Instant;

use crate::{Admin, Client, Error};

/// How long the broker holds a poll while the queue has no record to lease.
const WAIT: Duration = Duration::from_secs(20);
/// Delay before resending a settlement that the broker failed to store.
const SETTLE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// The minimum time for which a stopping worker tries to store its last settlements.
const STOP_TIMEOUT_MIN: Duration = Duration::from_secs(5);

/// The queue, concurrency and lease duration of a [`Worker`].
///
/// ```
/// use std::time::Duration;
///
/// use logmill_client::WorkerOptions;
///
/// let options = WorkerOptions::new("mails".parse()?).concurrency(8).lease(Duration::from_secs(10));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WorkerOptions {
    queue: DeploymentName,
    concurrency: usize,
    lease: Duration,
    name: Option<String>,
}

impl WorkerOptions {
    /// Creates the default options for this queue: one record at a time, with a lease of 30 s that
    /// is extended as needed.
    #[must_use]
    pub fn new(queue: DeploymentName) -> Self {
        Self { queue, concurrency: 1, lease: Duration::from_secs(30), name: None }
    }

    /// Sets the worker's name, of 1 to 128 bytes, under which `logmill queue pending` lists its
    /// leases. The default is the address of its connection.
    #[must_use]
    pub fn name(self, name: impl Into<String>) -> Self {
        Self { name: Some(name.into()), ..self }
    }

    /// Sets the maximum number of records handled concurrently.
    #[must_use]
    pub fn concurrency(self, concurrency: usize) -> Self {
        Self { concurrency: concurrency.max(1), ..self }
    }

    /// Sets the lease duration, which bounds how soon a record is redelivered if this process
    /// exits. At least 1 s; the worker extends the lease for as long as the handler runs.
    #[must_use]
    pub fn lease(self, lease: Duration) -> Self {
        Self { lease: lease.max(Duration::from_secs(1)), ..self }
    }
}

/// A record leased from a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeasedRecord {
    /// The record's topic.
    pub topic: String,
    /// The record's partition.
    pub partition: u32,
    /// The record's offset.
    pub offset: Offset,
    /// The time at which the broker appended the record.
    pub append_ts: Timestamp,
    /// The number of this attempt at the record, starting at 1.
    pub attempt: u32,
    /// The record's key, value, headers and create time.
    pub record: Record,
    /// The ID of the lease, with which the record is settled.
    pub lease: LeaseId,
}

impl LeasedRecord {
    /// Decodes the records in a poll response.
    ///
    /// # Errors
    /// [`Error::Protocol`] if the response is inconsistent.
    pub fn decode_all(records: LeasedRecords) -> Result<Vec<Self>, Error> {
        let LeasedRecords { topic, partition, leases, batch, crc, .. } = records;
        let bad = |error: logmill_model::Error| Error::Protocol(error.to_string());
        let batch = RecordBatch::check(batch, crc).map_err(bad)?;
        let plain = match batch.plain() {
            Some(plain) if plain.record_count() as usize == leases.len() => plain,
            _ => {
                let text = "the response has different numbers of leases and records";
                return Err(Error::Protocol(text.to_owned()));
            }
        };

        let pairs = leases.into_iter().zip(plain.to_records());
        let leased = pairs.map(|(lease, (_, record))| Self {
            topic: topic.clone(),
            partition,
            offset: lease.offset,
            append_ts: lease.append_ts,
            attempt: lease.attempt,
            record,
            lease: lease.id,
        });
        Ok(leased.collect())
    }
}

/// Handles the records of a queue. Create it with [`Client::worker`](crate::Client::worker).
///
/// ```no_run
/// # async fn mail(_: &logmill_client::Record) -> Result<(), std::io::Error> { Ok(()) }
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use logmill_client::{Client, ConnectOptions, WorkerOptions};
///
/// let client = Client::connect(ConnectOptions::discover(None)?).await?;
/// let worker = client.worker(WorkerOptions::new("mails".parse()?).concurrency(8));
/// let stop = async { drop(tokio::signal::ctrl_c().await) };
/// worker.run(|job| async move { mail(&job.record).await.into() }, stop).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Worker {
    admin: Admin,
    options: WorkerOptions,
    /// How long a worker that has stopped tries to store its last results.
    stop_timeout: Duration,
}

/// A poll that awaits its response.
struct Poll<'a> {
    /// The settlements and extensions that the poll carries.
    answers: Vec<(LeaseId, Disposition)>,
    /// Whether an abandoned poll may already have applied some of these settlements, so that a lost
    /// lease is no reason for a warning.
    is_repeated: bool,
    reply: Pin<Box<dyn Future<Output = Result<QueueReply, Error>> + Send + 'a>>,
}

/// An event that wakes the worker's loop.
enum Event {
    /// A call of the handler has returned or panicked.
    Handled(Result<(Id, Disposition), JoinError>),
    /// The poll that waits for records has its response.
    Received(Result<QueueReply, Error>),
    /// The poll that only carries settlements has its response.
    Settled(Result<QueueReply, Error>),
    /// The lease of a running call is due to be extended.
    Extend,
    /// The application has requested the worker to stop.
    Stop,
}

/// The running calls of the handler.
#[derive(Default)]
struct Jobs {
    tasks: JoinSet<Disposition>,
    /// The lease of each running call and the time at which to extend it, by the ID of its task.
    leases: HashMap<Id, (LeaseId, Instant)>,
}

impl Worker {
    pub(crate) fn new(client: &Client, options: WorkerOptions) -> Self {
        let stop_timeout = client.retry_for().max(STOP_TIMEOUT_MIN);
        Self { admin: client.admin().persistent(), options, stop_timeout }
    }

    /// Calls `handle` for each record until `stop` resolves. Then returns once all calls have
    /// finished and their results are durable. A call that panics counts as a failed attempt.
    ///
    /// The worker outlasts an outage of any length. The broker redelivers a record only after its
    /// lease expires, so a record may be handled twice if its lease expires during the outage.
    ///
    /// # Errors
    /// If the queue is deleted, the token is denied or the client is closed; running calls are then
    /// canceled. [`Error::OutcomeUnknown`] if the worker stops during an outage, and cannot store
    /// its last results within [`retry_for`](crate::ConnectOptions::retry_for).
    pub async fn run<F, A>(&self, handle: F, stop: impl Future<Output = ()>) -> Result<(), Error>
    where
        F: Fn(LeasedRecord) -> A,
        A: Future<Output = Disposition> + Send + 'static,
    {
        let mut jobs = Jobs::default();
        // The settlements and extensions that no poll carries yet.
        let mut answers = Vec::new();
        let mut is_stopping = false;
        // At most two polls are in flight: one that waits for records, and one that only carries
        // settlements, so that these need not wait for the first.
        let mut receiving: Option<Poll<'_>> = None;
        let mut settling: Option<Poll<'_>> = None;
        let mut stop = pin!(stop);
        let mut stop_deadline = None;

        loop {
            let free = self.options.concurrency - jobs.leases.len();
            if receiving.is_none() && !is_stopping {
                // Checks for a stop before polling, since a record that is leased to an abandoned
                // poll waits until that lease expires.
                is_stopping =
                    poll_fn(|context| stop.as_mut().poll(context).is_ready().into()).await;
            }
            if receiving.is_none() && free > 0 && !is_stopping {
                receiving = Some(self.poll(std::mem::take(&mut answers), free));
            } else if settling.is_none() && !answers.is_empty() {
                let poll = self.poll(std::mem::take(&mut answers), 0);
                settling = Some(Poll { is_repeated: is_stopping, ..poll });
            }

            if is_stopping && jobs.leases.is_empty() {
                if receiving.is_none() && settling.is_none() {
                    return Ok(());
                }
                stop_deadline =
                    stop_deadline.or_else(|| Instant::now().checked_add(self.stop_timeout));
            }

            let extension = jobs.next_extension();
            let event = tokio::select! {
                // Records that have arrived are handled, even if the worker is stopping.
                biased;
                handled = jobs.next() => Event::Handled(handled),
                reply = wait_for_reply(&mut receiving) => Event::Received(reply),
                reply = wait_for_reply(&mut settling) => Event::Settled(reply),
                () = until(extension) => Event::Extend,
                () = &mut stop, if !is_stopping => Event::Stop,
                () = until(stop_deadline) => return Err(results_not_stored()),
            };

            match event {
                Event::Handled(handled) => answers.extend(jobs.answer(handled)),
                Event::Received(reply) => {
                    let sent = receiving.take();
                    let reply = reply?;
                    answers.extend(unstored(sent, reply.outcomes).await);
                    if let Some(records) = reply.records {
                        for record in LeasedRecord::decode_all(records)? {
                            jobs.start(record.lease, self.options.lease, handle(record));
                        }
                    }
                }
                Event::Settled(reply) => {
                    answers.extend(unstored(settling.take(), reply?.outcomes).await);
                }
                Event::Extend => jobs.extend(self.options.lease, &mut answers),
                Event::Stop => {
                    is_stopping = true;
                    // The poll's settlements may not have arrived, so resend them.
                    answers.extend(receiving.take().into_iter().flat_map(|poll| poll.answers));
                }
            }
        }
    }

    /// Creates a poll that carries these settlements, and waits for up to `records` new records.
    /// With 0, it does not wait.
    fn poll(&self, answers: Vec<(LeaseId, Disposition)>, records: usize) -> Poll<'_> {
        let poll = QueuePoll {
            answers: answers.clone(),
            max: u32::try_from(records).unwrap_or(u32::MAX).min(QueuePoll::RECORDS_MAX),
            wait_ms: if records > 0 { as_ms(WAIT) } else { 0 },
            lease_ms: Some(as_ms(self.options.lease)),
            worker: self.options.name.clone(),
            ..QueuePoll::new(self.options.queue.clone())
        };
        Poll { answers, is_repeated: false, reply: Box::pin(self.admin.poll_queue(poll)) }
    }
}

fn results_not_stored() -> Error {
    let reason =
        "the worker stopped while the broker was unavailable; its last records may be redelivered";
    Error::OutcomeUnknown { reason: reason.to_owned() }
}

/// Sleeps until `time`, or forever if it is `None`.
async fn until(time: Option<Instant>) {
    match time {
        Some(at) => tokio::time::sleep_until(at).await,
        None => pending().await,
    }
}

async fn wait_for_reply(poll: &mut Option<Poll<'_>>) -> Result<QueueReply, Error> {
    match poll {
        Some(poll) => (&mut poll.reply).await,
        None => pending().await,
    }
}

/// Returns the settlements of a poll that the broker failed to store, such as on a full disk, given
/// the outcomes in its response. If there are any, first waits for a moment, since they will be
/// resent.
async fn unstored(
    sent: Option<Poll<'_>>,
    outcomes: Vec<SettleOutcome>,
) -> Vec<(LeaseId, Disposition)> {
    let Some(sent) = sent else { return Vec::new() };
    let mut unstored = Vec::new();
    for (answer, outcome) in sent.answers.into_iter().zip(outcomes) {
        match outcome {
            SettleOutcome::Done => {}
            SettleOutcome::LeaseLost if sent.is_repeated => {}
            SettleOutcome::LeaseLost => {
                tracing::warn!(offset = %answer.0.offset, "lease expired before the record was settled");
            }
            SettleOutcome::Failed(reason) => {
                tracing::warn!(offset = %answer.0.offset, reason, "failed to settle a lease; retrying");
                unstored.push(answer);
            }
        }
    }
    if !unstored.is_empty() {
        tokio::time::sleep(SETTLE_RETRY_DELAY).await;
    }
    unstored
}

impl Jobs {
    fn start(
        &mut self,
        id: LeaseId,
        lease: Duration,
        call: impl Future<Output = Disposition> + Send + 'static,
    ) {
        let task = self.tasks.spawn(call).id();
        self.leases.insert(task, (id, Instant::now() + lease / 2));
    }

    async fn next(&mut self) -> Result<(Id, Disposition), JoinError> {
        match self.tasks.join_next_with_id().await {
            Some(result) => result,
            None => pending().await,
        }
    }

    /// Removes a finished call, and returns the settlement for its lease. A panic becomes a retry.
    fn answer(
        &mut self,
        result: Result<(Id, Disposition), JoinError>,
    ) -> Option<(LeaseId, Disposition)> {
        let (task, answer) = result.unwrap_or_else(|error| {
            let reason = "the worker panicked".to_owned();
            (error.id(), Disposition::Retry { after_ms: None, reason })
        });
        let (lease, _) = self.leases.remove(&task)?;
        Some((lease, answer))
    }

    fn next_extension(&self) -> Option<Instant> {
        self.leases.values().map(|(_, at)| *at).min()
    }

    /// Adds an extension by `duration` to `unsent` for each lease that is due for one. Skips a
    /// lease whose previous extension is still unsent, as during an outage.
    fn extend(&mut self, duration: Duration, unsent: &mut Vec<(LeaseId, Disposition)>) {
        let now = Instant::now();
        for (lease, extend_at) in self.leases.values_mut() {
            if *extend_at > now {
                continue;
            }
            *extend_at = now + duration / 2;
            if unsent.iter().all(|(other, _)| other != lease) {
                unsent.push((*lease, Disposition::extend(duration)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use logmill_wire::{ErrorCode, Fault};

    use super::*;
    use crate::fake_broker::{FakeBroker, soon};

    #[tokio::test]
    async fn a_worker_outlasts_transient_failures_and_ends_with_a_permanent_one() {
        for permanent in [ErrorCode::Forbidden, ErrorCode::UnknownDeployment] {
            let broker = FakeBroker::start();
            let (client, peer) =
                broker.connect_with(broker.options().retry_for(Duration::ZERO)).await;
            let worker = client.worker(WorkerOptions::new("q".parse().unwrap()));
            let failures = async {
                peer.close(ErrorCode::ShuttingDown.number(), "SIGTERM");
                let peer = broker.accept_client().await;
                for code in [ErrorCode::Unknown, ErrorCode::Overloaded, permanent] {
                    peer.stream().await.reject(Fault::new(code, "failed")).await;
                }
                pending().await
            };
            let ended = tokio::select! {
                ended = soon(worker.run(|_| async { Disposition::Ack }, pending())) => ended,
                never = failures => never,
            };
            assert_eq!(ended.unwrap_err().code(), Some(permanent));
        }
    }
}
