//! Leases the records of queues to workers, and settles the leases.
//!
//! A *lease* is a worker's hold on a record. The worker *settles* it with a disposition, such as
//! ack or retry. A *poll* is one request that both settles leases and receives new ones. Each
//! partition of a queue is served by a lane, a task to which this file sends requests over a
//! channel.

pub(crate) mod session;
pub(crate) mod state;
pub(crate) mod unlimited;

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use logmill_catalog::limits::LEASE_MS_RANGE;
use logmill_catalog::planner::Maintenance;
use logmill_catalog::planner::declarations::{require_connection, require_queue};
use logmill_model::{
    Backoff, DeploymentName, DeploymentSpec, LaneId, Offset, RecordBatch, Right, StartPosition,
    Timestamp, TopicName, World, as_ms,
};
use logmill_runtime::limits::QUEUE_SWEEP_BYTES;
use logmill_runtime::queues::{
    Leased, Queue, QueueRequest, Receive, ReceiveMode, RetryPosition, SettleOutcome, Settling,
    takes_default_delay,
};
use logmill_runtime::rules::wait::FormatReason;
use logmill_runtime::supervisor::Supervisor;
use logmill_state::database::Database;
use logmill_state::internal::{Lease, LeasedRecord, Lessee};
use logmill_state::views::cursors::LaneCursor;
use logmill_wire::ops::{
    LeaseFilter, PendingLease, PendingPage, QueuePending, QueueRelease, ReleasedLeases,
};
use logmill_wire::{Disposition, Impact, ImpactKind, LeaseId, Mode, QueuePoll, TopicPartition};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout_at};

use self::session::Session;
use crate::executor::Executor;
use crate::limits::{QUEUE_RESTART_WAIT, QUEUE_SESSION_RECORDS_MAX};
use crate::{CatalogError, Error, Principal, QueuedRecord};

/// How long a request sleeps before it tries again to reach a queue that is restarting.
const RESTART_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The result of a queue poll.
#[derive(Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct Polled {
    /// The result of settling each lease, in request order.
    pub outcomes: Vec<logmill_wire::SettleOutcome>,
    /// The topic from which `records` were leased. Empty if there are none.
    pub topic: String,
    /// The partition from which `records` were leased.
    pub partition: u32,
    /// When the leases of `records` expire.
    pub until: Timestamp,
    /// The newly leased records, each with the ID of its lease.
    pub records: Vec<(LeaseId, QueuedRecord)>,
}

/// The handle for leasing the records of queues to workers, and for settling those leases.
#[derive(Clone)]
pub struct Queues {
    pub(crate) db: Arc<Database>,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) executor: Executor,
}

impl Queues {
    /// Settles a worker's leases, and leases new records to it. Returns when both are durable.
    /// `format` renders the reason why a settlement has failed.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`] or [`Error::QueueRejected`], in which case nothing has
    /// changed; [`CatalogError::Forbidden`] if, by the time records are leased, the queue reads a
    /// topic that `principal` may not consume.
    pub async fn poll(
        &self,
        principal: &Principal,
        poll: QueuePoll,
        format: FormatReason<'_>,
    ) -> Result<Polled, Error> {
        check(&poll)?;
        let until = Instant::now() + Duration::from_millis(poll.wait_ms);
        let settling = async {
            if poll.answers.is_empty() {
                return Ok(Vec::new());
            }
            self.settle_leased(&poll).await
        };
        let leasing = async {
            if poll.max == 0 {
                return Ok(None);
            }
            self.lease_records(principal, &poll, None, until).await
        };

        // Run both concurrently, so that they can share a commit.
        let (settled, leased) = tokio::join!(settling, leasing);
        let polled = leased?.unwrap_or_default();
        let outcomes = settled?.iter().map(|outcome| outcome.to_wire(format)).collect();
        Ok(Polled { outcomes, ..polled })
    }

    /// Converts the records that a lane has leased into the result of a poll, with an ID for each
    /// lease.
    fn to_polled(&self, queue: &Queue, lane: LaneId, leased: Leased) -> Polled {
        let Leased { id, until, records, .. } = leased;
        let records =
            records.into_iter().map(|record| (queue.lease_id(lane, id, &record), record)).collect();
        let topic = self.db.views.catalog().display_topic(lane.source.topic);
        let partition = lane.source.index;
        Polled { outcomes: Vec::new(), topic, partition, until, records }
    }

    /// Checks that a poll is within all limits. A caller uses this before it divides a poll among
    /// shards.
    ///
    /// # Errors
    /// [`Error::QueueRejected`] with the limit that is exceeded.
    pub fn check_poll(poll: &QueuePoll) -> Result<(), Error> {
        check(poll)
    }

    /// Waits until a record of the queue may be available, without leasing it. May also return
    /// because the queue restarts or is deleted.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`Error::QueueRejected`] if the queue is not running.
    pub async fn wait_for_records(&self, name: &DeploymentName) -> Result<(), Error> {
        let queue = self.queue(name).await?;
        let mut available = queue.available.subscribe();
        for (_, requests) in queue.round_robin(self.db.clock.now()) {
            if requests.send(QueueRequest::Watch).await.is_err() {
                // The queue is restarting after a change.
                tokio::time::sleep(RESTART_POLL_INTERVAL).await;
                return Ok(());
            }
        }
        // Release the queue, so that its channel closes, and the wait ends, if it is restarted or
        // deleted.
        drop(queue);
        let _ = available.changed().await;
        Ok(())
    }

    /// Returns `false` if the ID of `lease` is forged, meaning that this queue never issued it. An
    /// issued lease may have expired. Returns `true` if the queue is not running, since it cannot
    /// be checked then.
    #[must_use]
    pub fn has_issued(&self, queue: &DeploymentName, lease: &LeaseId) -> bool {
        let running = self.supervisor.get(queue).and_then(|running| running.queue());
        running.is_none_or(|queue| queue.has_issued(lease))
    }

    /// The settings of a queue.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`], [`CatalogError::NotAQueue`].
    pub fn settings(&self, name: &DeploymentName) -> Result<DeploymentSpec, Error> {
        let catalog = self.db.views.catalog();
        let unknown = || self.db.quarantine.no_deployment(name);
        let settings = &catalog.active_version(name).ok_or_else(unknown)?.settings;
        require_queue(name, settings.world())?;
        Ok(settings.clone())
    }

    /// Purges a queue: skips all records that wait for a worker, and returns their number once that
    /// is durable. Leased and redriven records stay.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`CatalogError::NotAQueue`]; [`Error::QueueRejected`]
    /// if a lane cannot commit now, in which case other lanes may already have skipped their
    /// records.
    pub async fn skip_waiting(&self, name: &DeploymentName) -> Result<u64, Error> {
        self.skip_waiting_before(name, None).await
    }

    /// Like [`skip_waiting`](Self::skip_waiting), but skips only the records below the offset
    /// `before` in each partition. `None` skips all.
    ///
    /// # Errors
    /// The same as for `skip_waiting`.
    pub async fn skip_waiting_before(
        &self,
        name: &DeploymentName,
        before: Option<Offset>,
    ) -> Result<u64, Error> {
        let queue = self.queue(name).await?;
        let mut skipped = 0;
        for (_, requests) in &queue.lanes {
            let (reply, replied) = oneshot::channel();
            // If this fails, so does the reply.
            let _ = requests.send(QueueRequest::SkipWaiting(before, reply)).await;
            skipped += replied.await.map_err(|_| {
                Error::QueueRejected(format!("queue {name} cannot be purged now; try again"))
            })?;
        }
        Ok(skipped)
    }

    /// Records the time of a purge in the catalog, so that later messages of the queue are not
    /// deduplicated against earlier ones. Works only in the controller shard.
    ///
    /// # Errors
    /// Any error of a change to the catalog.
    pub async fn note_purge(&self, name: &DeploymentName) -> Result<(), Error> {
        self.executor.maintain(name, Maintenance::NotePurge(self.db.clock.now())).await.map(drop)
    }

    /// Counts the records that are in a queue's topics, but whose delivery delay has not passed. If
    /// the delay applies to only some records, this examines at most 4 MiB of each partition,
    /// starting at the oldest record that could still be delayed.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; any error of reading the log.
    pub async fn count_delayed(&self, name: &DeploymentName) -> Result<u64, Error> {
        let settings = self.settings(name)?;
        let Some(queue) = settings.queue() else { return Ok(0) };
        let for_all_ms = queue.delay_ms;
        let delay_ms = if for_all_ms > 0 { for_all_ms } else { queue.default_delay_ms };
        let Some(age_ms) = delay_ms.checked_sub(1) else { return Ok(0) };

        let id = self.db.views.catalog().existing(name)?.id;
        let mut delayed = 0;
        for (lane, cursor) in self.db.views.lanes_of(id) {
            let first = self.db.reader.position(lane.source, StartPosition::Ago(age_ms)).await?;
            let end = self.db.log.end_offset(lane.source);
            if for_all_ms > 0 {
                delayed += first.max(cursor.record.next).distance_to(end);
            } else if first < end {
                let batches = self.db.reader.read(lane.source, first, QUEUE_SWEEP_BYTES).await?;
                for stored in batches.iter().filter(|stored| stored.envelope.records > 0) {
                    let records = stored.batch.decompressed()?;
                    for record in &records {
                        let offset = RecordBatch::offset_at(
                            stored.envelope.base_offset,
                            record.offset_delta,
                        );
                        let is_delayed = takes_default_delay(&record.to_record(records.bytes()))
                            && cursor.waiting(name, offset).is_some();
                        delayed += u64::from(is_delayed);
                    }
                }
            }
        }
        Ok(delayed)
    }

    /// Returns all queues with their settings, sorted by name.
    #[must_use]
    pub fn list(&self) -> Vec<(DeploymentName, DeploymentSpec)> {
        let catalog = self.db.views.catalog();
        let queues = catalog.active_settings().filter(|(_, spec)| spec.world() == World::Queue);
        queues.map(|(name, spec)| (name.clone(), spec.clone())).collect()
    }

    /// Returns the names of the queues that read `topic`, in order.
    #[must_use]
    pub fn readers_of(&self, topic: &TopicName) -> Vec<DeploymentName> {
        let catalog = self.db.views.catalog();
        catalog.queues_on(topic).map(|(name, _)| name.clone()).collect()
    }

    /// Returns the running queue with this name. If it is restarting, waits for up to
    /// [`QUEUE_RESTART_WAIT`].
    async fn queue(&self, name: &DeploymentName) -> Result<Arc<Queue>, Error> {
        let until = Instant::now() + QUEUE_RESTART_WAIT;
        loop {
            if let Some(queue) = self.supervisor.get(name).and_then(|running| running.queue()) {
                return Ok(queue);
            }
            let catalog = self.db.views.catalog();
            require_queue(name, catalog.existing(name)?.world)?;
            if Instant::now() > until {
                return Err(Error::QueueRejected(format!(
                    "queue {name} is not running; try again"
                )));
            }
            // The queue is restarting after a change.
            tokio::time::sleep(RESTART_POLL_INTERVAL).await;
        }
    }

    /// Settles the leases in a poll, and returns their outcomes in order once they are durable.
    async fn settle_leased(&self, poll: &QueuePoll) -> Result<Vec<SettleOutcome>, Error> {
        let settling = Settling {
            position: if poll.retries_last {
                RetryPosition::BehindNext
            } else {
                RetryPosition::Front
            },
            is_abandoning: false,
            is_in_order: poll.key_runs,
            resumes_expired: poll.resumes_expired,
        };
        Ok(self.submit(&poll.queue, &poll.answers, settling).await?.await)
    }

    /// Sends settlements to their lanes, which process them before any later request. Returns a
    /// future that waits for their outcomes, in the order of `answers`. A lease ID that the queue
    /// has not issued gets the outcome `LeaseLost`, as if its lease had ended.
    async fn submit(
        &self,
        name: &DeploymentName,
        answers: &[(LeaseId, Disposition)],
        settling: Settling,
    ) -> Result<impl Future<Output = Vec<SettleOutcome>> + use<>, Error> {
        let queue = self.queue(name).await?;
        queue.sessions.touch(self.db.clock.now());

        let mut outcomes = vec![SettleOutcome::LeaseLost; answers.len()];
        // The indexes in `answers` of each lane's leases.
        let mut by_lane = BTreeMap::<LaneId, Vec<usize>>::new();
        for (index, (id, _)) in answers.iter().enumerate() {
            if queue.has_issued(id) {
                by_lane.entry(id.lane).or_default().push(index);
            }
        }

        let mut replies = Vec::new();
        for (lane, mut indices) in by_lane {
            if settling.is_in_order {
                // The acks of an earlier delivery must not follow that of a record which was delivered again.
                indices.sort_by_key(|index| {
                    let (id, _) = &answers[*index];
                    (id.lease, id.offset)
                });
            }
            // The lane was removed, and its leases with it.
            let Some((_, requests)) = queue.lanes.iter().find(|(id, _)| *id == lane) else {
                continue;
            };
            let (reply, replied) = oneshot::channel();
            let answers = indices.iter().map(|index| answers[*index].clone()).collect();
            let _ = requests.send(QueueRequest::Disposition(answers, settling, reply)).await;
            replies.push((indices, replied));
        }

        Ok(async move {
            for (indices, replied) in replies {
                let lane_outcomes = replied.await.unwrap_or_else(|_| {
                    let why = "the queue is being restarted; try again".to_owned();
                    vec![SettleOutcome::Failed(why.into()); indices.len()]
                });
                for (index, outcome) in indices.into_iter().zip(lane_outcomes) {
                    outcomes[index] = outcome;
                }
            }
            outcomes
        })
    }

    /// Leases records from one partition of a queue, trying the partitions round-robin. If none has
    /// a record, waits until the deadline `until`. Returns `None` after that, or during a shutdown.
    /// With a `session`, the leases belong to it and have no timeout.
    async fn lease_records(
        &self,
        principal: &Principal,
        poll: &QueuePoll,
        session: Option<&Session>,
        until: Instant,
    ) -> Result<Option<Polled>, Error> {
        let max =
            if session.is_some() { QUEUE_SESSION_RECORDS_MAX } else { QueuePoll::RECORDS_MAX };
        let lessee = poll.worker.clone();
        let lessee =
            lessee.map(|worker| Arc::new(Lessee { session: session.map(Session::id), worker }));
        loop {
            if self.supervisor.stopping.is_canceled() {
                return Ok(None);
            }
            let queue = self.queue(&poll.queue).await?;
            match session {
                Some(session) => session.check_queue()?,
                None => {
                    let wait_ms = as_ms(until.saturating_duration_since(Instant::now()));
                    require_connection(&self.db.views.catalog(), &poll.queue, None)?;
                    queue.sessions.touch(self.db.clock.now().plus_ms(wait_ms));
                    queue.sessions.admit_poll(&poll.queue)?;
                }
            }

            let mut available = queue.available.subscribe();
            let mut has_stopped = false;
            let catalog = self.db.views.catalog();
            for (lane, requests) in queue.round_robin(self.db.clock.now()) {
                // While the request waited, another tenant may have taken the queue's name.
                let topic = catalog.topic_name(lane.source.topic);
                principal.require(Right::Consume, topic).map_err(|_| {
                    principal.denial(Right::Consume, &format!("a topic of queue {}", poll.queue))
                })?;
                principal.authorize_state_topics(&catalog, topic)?;

                let (reply, replied) = oneshot::channel();
                let receive = Receive {
                    records_max: poll.max.min(max) as usize,
                    bytes_max: poll.bytes_max.min(QueuePoll::BYTES_MAX) as usize,
                    lease_ms: poll.lease_ms,
                    mode: if poll.key_runs { ReceiveMode::KeyRuns } else { ReceiveMode::Default },
                    lessee: lessee.clone(),
                    reply,
                };
                let mut pending = PendingReceive { replied, release_to: session.map(|_| requests) };
                // With several lanes, a wait at one would miss the records of the others.
                let request = match receive.session() {
                    Some(session) if queue.lanes.len() == 1 && Instant::now() < until => {
                        QueueRequest::Wait { session, wanted: receive, until }
                    }
                    _ => QueueRequest::Receive(receive),
                };
                let _ = requests.send(request).await;
                match (&mut pending.replied).await {
                    Ok(leased) if !leased.records.is_empty() => {
                        return Ok(Some(self.to_polled(&queue, *lane, leased)));
                    }
                    Ok(_) => {}
                    Err(_) => has_stopped = true,
                }
            }

            if has_stopped && Instant::now() < until {
                tokio::time::sleep(RESTART_POLL_INTERVAL).await;
                continue;
            }
            match timeout_at(until, available.changed()).await {
                Ok(Ok(())) => {}
                _ => return Ok(None),
            }
        }
    }
}

/// A receive request that awaits its lane's reply. If a session's request is canceled, dropping
/// this releases the records that the lane has already leased for it.
struct PendingReceive<'a> {
    replied: oneshot::Receiver<Leased>,
    /// The lane to which the records of an unread reply are released. `None` if their leases have a
    /// timeout, and so end by themselves.
    release_to: Option<&'a mpsc::Sender<QueueRequest>>,
}

impl Drop for PendingReceive<'_> {
    fn drop(&mut self) {
        let Some(requests) = self.release_to else { return };
        // From now on, the lane fails to send its reply, and releases the records itself.
        self.replied.close();
        if let Ok(unread) = self.replied.try_recv() {
            // If the lane is overloaded or has stopped, the lease ends with its session.
            let _ = requests.try_send(QueueRequest::Release(unread));
        }
    }
}

/// A snapshot of the durable leases of one lane of a queue.
struct LaneLeases {
    id: LaneId,
    topic: TopicName,
    cursor: LaneCursor,
}

impl LaneLeases {
    /// Iterates over the leased records that match `only`, in offset order, starting after the
    /// offset `after` if that is set.
    fn matching<'a>(
        &'a self,
        only: &'a LeaseFilter,
        after: Option<Offset>,
        now: Timestamp,
    ) -> impl Iterator<Item = (Offset, &'a LeasedRecord)> {
        let from = only.offset.max(after.map(Offset::next)).unwrap_or_default();
        let to = only.offset.map_or(Bound::Unbounded, Bound::Included);
        self.cursor.leases.range((Bound::Included(from), to)).filter(move |(_, leased)| {
            let lease = &leased.lease;
            only.worker.as_ref().is_none_or(|wanted| Some(wanted) == worker_of(lease))
                && only.min_age_ms.zip(age_ms(lease, now)).is_none_or(|(min, age)| age >= min)
        })
    }

    fn describe(&self, offset: Offset, leased: &LeasedRecord, now: Timestamp) -> PendingLease {
        PendingLease {
            topic: self.topic.clone(),
            partition: self.id.source.index,
            offset,
            worker: worker_of(&leased.lease).cloned(),
            age_ms: age_ms(&leased.lease, now),
            attempt: leased.record.next_attempt(),
            until_ts: leased.lease.until,
        }
    }
}

/// Returns the name of the worker that holds a lease, or `None` if the lease is stored without one.
fn worker_of(lease: &Lease) -> Option<&String> {
    lease.lessee.as_ref().map(|lessee| &lessee.worker)
}

/// Returns how long a worker has held a lease, in milliseconds, or `None` if the lease is stored
/// without a worker.
fn age_ms(lease: &Lease, now: Timestamp) -> Option<u64> {
    lease.lessee.as_ref().map(|_| lease.since.ms_until(now))
}

impl Queues {
    /// Lists one page of a queue's leased records, sorted by topic, partition and offset.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`Error::QueueRejected`] if the page size or the filter
    /// is invalid.
    pub fn pending(&self, request: &QueuePending) -> Result<PendingPage, Error> {
        let QueuePending { queue, only, after, max } = request;
        if !(1..=PendingPage::LEASES_MAX).contains(max) {
            let limit = PendingPage::LEASES_MAX;
            return Err(Error::QueueRejected(format!(
                "max must be between 1 and {limit}, got {max}"
            )));
        }

        let now = self.db.clock.now();
        let mut leases: Vec<PendingLease> = Vec::new();
        for lane in self.select_lanes(queue, only)? {
            let mut after_offset = None;
            if let Some((previous, offset)) = after {
                let own = (lane.topic.as_str(), lane.id.source.index);
                match own.cmp(&(previous.topic.as_str(), previous.partition)) {
                    Ordering::Less => continue,
                    Ordering::Equal => after_offset = Some(*offset),
                    Ordering::Greater => {}
                }
            }
            for (offset, leased) in lane.matching(only, after_offset, now) {
                if leases.len() == *max as usize {
                    // More leases follow, so the next page continues after the last of this one.
                    let next = leases.last().map(|last| {
                        let topic = last.topic.clone();
                        (TopicPartition { topic, partition: last.partition }, last.offset)
                    });
                    return Ok(PendingPage { leases, next });
                }
                leases.push(lane.describe(offset, leased, now));
            }
        }
        Ok(PendingPage { leases, next: None })
    }

    /// Returns the leased records that match the request's filter to the queue, without counting an
    /// attempt. Returns when that is durable. A dry run only counts them.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`] or [`CatalogError::ConfirmationRequired`], in which case
    /// nothing has changed; [`Error::QueueRejected`], whose text states whether some records were
    /// released.
    pub async fn release(
        &self,
        request: &QueueRelease,
        format: FormatReason<'_>,
    ) -> Result<ReleasedLeases, Error> {
        let QueueRelease { queue: name, only, mode } = request;
        let lanes = self.select_lanes(name, only)?;
        let now = self.db.clock.now();
        let count: usize = lanes.iter().map(|lane| lane.matching(only, None, now).count()).sum();
        if *mode == Mode::DryRun {
            return Ok(ReleasedLeases { released: count as u64 });
        }
        if only.worker.is_none() && only.offset.is_none() {
            let consequence = format!(
                "release leased records of queue {name} ({count}), so those that are in progress may be processed twice"
            );
            let impact = Impact::new(ImpactKind::RepeatsRecords, name, consequence);
            CatalogError::unless_accepted(mode, vec![impact])?;
        }

        let queue = self.queue(name).await?;
        let mut released = 0;
        for lane in &lanes {
            let mut after = None;
            loop {
                let mut answers = Vec::new();
                for (offset, LeasedRecord { lease, record }) in
                    lane.matching(only, after, now).take(QueuePoll::ANSWERS_MAX)
                {
                    let id = queue.sign(lane.id, offset, lease.id, record.next_attempt());
                    answers.push((id, Disposition::Release));
                }
                let Some((last, _)) = answers.last() else { break };
                after = Some(last.offset);

                for outcome in self.submit(name, &answers, Settling::default()).await?.await {
                    if let SettleOutcome::Failed(why) = &outcome {
                        let why = format(why);
                        return Err(Error::QueueRejected(format!(
                            "failed to release all records of {name}, after releasing {released}: {why}"
                        )));
                    }
                    released += u64::from(outcome == SettleOutcome::Done);
                }
            }
        }
        Ok(ReleasedLeases { released })
    }

    /// Returns the lanes of a queue that match the topic and partition of `only`, sorted by those.
    /// Fails if there is none, or if `only` has an offset and several lanes match.
    fn select_lanes(
        &self,
        name: &DeploymentName,
        only: &LeaseFilter,
    ) -> Result<Vec<LaneLeases>, Error> {
        let catalog = self.db.views.catalog();
        let record = catalog.existing(name)?;
        require_queue(name, record.world)?;
        let mut lanes = Vec::new();
        for (id, cursor) in self.db.views.lanes_of(record.id) {
            if let Some(topic) = catalog.topic_name(id.source.topic)
                && only.topic.as_ref().is_none_or(|wanted| wanted == topic)
                && only.partition.is_none_or(|wanted| wanted == id.source.index)
            {
                lanes.push(LaneLeases { id, topic: topic.clone(), cursor });
            }
        }

        lanes.sort_by_cached_key(|lane| (lane.topic.to_string(), lane.id.source.index));
        match (lanes.len(), only.offset) {
            (0, _) => Err(Error::QueueRejected(format!(
                "queue {name} reads no such topic or partition; `logmill queue describe {name}` lists them"
            ))),
            (count @ 2.., Some(offset)) => Err(Error::QueueRejected(format!(
                "offset {offset} could be in {count} partitions; specify the topic and the partition"
            ))),
            _ => Ok(lanes),
        }
    }
}

/// Checks that a poll's lease durations, retry delays, number of settlements, worker name and wait
/// are within their limits.
fn check(poll: &QueuePoll) -> Result<(), Error> {
    let extended = poll.answers.iter().filter_map(|(_, answer)| match answer {
        Disposition::Extend { lease_ms } => Some(*lease_ms),
        _ => None,
    });
    let too_long = extended.max().filter(|ms| ms > LEASE_MS_RANGE.end());
    let out_of_range = poll.lease_ms.filter(|ms| !LEASE_MS_RANGE.contains(ms));
    if let Some(ms) = too_long.or(out_of_range) {
        return Err(Error::QueueRejected(format!(
            "lease must be between 1s and 12h, got {}",
            logmill_model::format_duration(ms)
        )));
    }

    let delays = poll.answers.iter().filter_map(|(_, answer)| match answer {
        Disposition::Retry { after_ms, .. } => *after_ms,
        _ => None,
    });
    if let Some(ms) = delays.max().filter(|ms| *ms > Backoff::MS_MAX) {
        return Err(Error::QueueRejected(format!(
            "retry delay must be at most {}, got {}",
            logmill_model::format_duration(Backoff::MS_MAX),
            logmill_model::format_duration(ms)
        )));
    }

    if poll.answers.len() > QueuePoll::ANSWERS_MAX {
        let max = QueuePoll::ANSWERS_MAX;
        return Err(Error::QueueRejected(format!(
            "a request must settle at most {max} leases, got {}",
            poll.answers.len()
        )));
    }
    if let Some(worker) = &poll.worker
        && !(1..=QueuePoll::WORKER_BYTES_MAX).contains(&worker.len())
    {
        return Err(Error::QueueRejected(format!(
            "a worker name must have 1 to {} bytes, got {}",
            QueuePoll::WORKER_BYTES_MAX,
            worker.len()
        )));
    }
    if poll.wait_ms > QueuePoll::WAIT_MS_MAX {
        return Err(Error::QueueRejected(format!(
            "wait must be at most 30s, got {}ms",
            poll.wait_ms
        )));
    }
    Ok(())
}
