//! Queues: deployments whose records are handled by workers outside the broker.
//!
//! A lane leases the records of one partition to workers, and settles them as the workers direct.
//! It uses the same driver as a module's lane, so attempts, ordering, dead letters and redrives
//! behave alike. **A worker gets a record only once its lease is durable**, so a restart cannot
//! give it to a second worker.
//!
//! A worker either *polls* for records, or holds a [*session*](sessions), whose leases last until
//! it closes. The same kind of lane also serves the broker's own HTTP *sender*, which delivers
//! webhooks and the HTTP requests of modules.

pub mod credit;
pub(crate) mod lane;
pub(crate) mod selection;
pub mod sessions;
pub mod takeover;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use logmill_model::{
    DeadLetter, DeadLetterRoute, Header, LaneId, Lineage, Offset, QueueSpec, Rate, Record,
    Timestamp,
};
use logmill_state::delivery::AttemptResult;
use logmill_state::internal::Lessee;
use logmill_wire::{Disposition, LeaseId};
use ring::hmac;
use subtle::ConstantTimeEq as _;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use self::sessions::Sessions;
use self::takeover::{JointAck, LeaseChange};
use crate::limits::QUEUE_ABANDONED_AFTER_MS;
use crate::rules::wait::{FormatReason, WaitReason};
use crate::throttle::Throttle;

/// A handle to a running queue, through which requests reach its lanes.
pub struct Queue {
    /// The ID and the request channel of each of the queue's lanes in this shard.
    pub lanes: Vec<(LaneId, mpsc::Sender<QueueRequest>)>,
    /// Notified when a lane that could not satisfy a worker has records again.
    pub available: watch::Sender<()>,
    pub sessions: Sessions,
    /// Counts polls, so that each begins with another lane.
    first: AtomicUsize,
    /// When a worker last polled, or else when the queue started, in milliseconds since the Unix
    /// epoch.
    last_polled: AtomicU64,
    /// Signs the IDs of leases, so that a worker cannot forge one.
    key: hmac::Key,
}

/// A request to the lane of a queue. Its reply channel closes if the lane stops first.
pub enum QueueRequest {
    /// Leases the records that are available now.
    Receive(Receive),
    /// Leases records to the session with this ID. The request waits for records, at most `until`
    /// that time.
    Wait { session: u64, wanted: Receive, until: Instant },
    /// Returns the records of a lease to the queue without counting an attempt, because the request
    /// was canceled after the lane had replied.
    Release(Leased),
    /// Requests a notification through [`Queue::available`] once a record may be available, which
    /// may be at once.
    Watch,
    /// Skips the records that are not leased, up to an offset or else all, and replies with their
    /// number.
    SkipWaiting(Option<Offset>, oneshot::Sender<u64>),
    /// Passes on records that the sequencer rejected because the queue was full. They take the
    /// queue's route for failed records, if it has one.
    Overflowed(Vec<Record>),
    /// Acknowledges, retries, rejects, releases or extends leased records, and replies with an
    /// outcome for each.
    Disposition(Vec<(LeaseId, Disposition)>, Settling, oneshot::Sender<Vec<SettleOutcome>>),
    /// Acknowledges or transfers leases that have no deadline, and replies with an outcome for
    /// each.
    Change(LeaseChange, oneshot::Sender<Vec<SettleOutcome>>),
    /// Acknowledges leases that have no deadline, as a part of a commit that several writers share.
    JointAck(JointAck),
    /// Settles the attempts of the broker's HTTP sender, and replies with an outcome for each.
    Settle(Vec<SettledRecord>, oneshot::Sender<Vec<SettleOutcome>>),
}

/// The options with which a worker's acks, retries and rejections are applied.
#[derive(Debug, Clone, Copy, Default)]
pub struct Settling {
    /// Where in the queue the worker's retried records go.
    pub position: RetryPosition,
    /// Whether an ack counts only if the earlier records of its key are settled. Otherwise the
    /// record returns to the queue. See [`QueuePoll::key_runs`](logmill_wire::QueuePoll::key_runs).
    pub is_in_order: bool,
    /// Whether the worker may also retry, reject, release or extend a lease that has expired, as
    /// long as no other worker has received the record; see
    /// [`QueuePoll::resumes_expired`](logmill_wire::QueuePoll::resumes_expired).
    pub resumes_expired: bool,
    /// Whether the worker is gone, and its retries only return what it has left behind. They then
    /// count like expired leases.
    pub is_abandoning: bool,
}

/// Where a record returns to when its worker requests a retry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RetryPosition {
    /// The record goes ahead of the records that were never delivered.
    #[default]
    Front,
    /// The record goes behind all records that are waiting in its partition. A queue with an order
    /// or with priorities uses `Front` instead.
    Back,
    /// The record goes behind only the next hundred new records, so that a backlog does not delay
    /// it for long. A queue with an order or with priorities uses `Front` instead.
    BehindNext,
}

/// The result of settling or changing a lease, before its failure reason is formatted for the
/// caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SettleOutcome {
    /// The change has taken effect.
    Done,
    /// The lease no longer covers the record, for example because it has expired.
    LeaseLost,
    /// The change could not be stored for this reason, and may be retried.
    Failed(WaitReason),
}

impl SettleOutcome {
    pub fn to_wire(&self, format: FormatReason<'_>) -> logmill_wire::SettleOutcome {
        match self {
            Self::Done => logmill_wire::SettleOutcome::Done,
            Self::LeaseLost => logmill_wire::SettleOutcome::LeaseLost,
            Self::Failed(why) => logmill_wire::SettleOutcome::Failed(format(why)),
        }
    }
}

/// The result of an attempt by the broker's HTTP sender to deliver a leased record.
#[derive(Debug, Clone)]
pub struct SettledRecord {
    pub(crate) lease: u64,
    pub(crate) offset: Offset,
    pub(crate) result: AttemptResult,
    /// Describes the failure; empty if the attempt succeeded.
    pub(crate) detail: String,
    /// Whether the record is a module's HTTP request, and this try or an earlier one may have
    /// reached its receiver.
    pub(crate) may_have_arrived: bool,
}

impl SettledRecord {
    /// Creates a result whose lease and offset the caller fills in later.
    pub(crate) fn new(result: AttemptResult, detail: String) -> Self {
        Self { lease: 0, offset: Offset::ZERO, result, detail, may_have_arrived: false }
    }
}

/// A worker's request for records.
pub struct Receive {
    pub records_max: usize,
    /// The maximum size of the leased records together, in bytes. The first record is leased even
    /// if it is larger.
    pub bytes_max: usize,
    /// The duration of the lease in milliseconds; `None` for the queue's default.
    pub lease_ms: Option<u64>,
    pub mode: ReceiveMode,
    /// The worker's name and session, which are stored with the lease. The lease of a session ends
    /// with that session instead of after `lease_ms`.
    pub lessee: Option<Arc<Lessee>>,
    /// Receives the lease, which is empty if no records are available.
    pub reply: oneshot::Sender<Leased>,
}

impl Receive {
    /// The ID of the worker's session, if it has one.
    pub fn session(&self) -> Option<u64> {
        self.lessee.as_ref()?.session
    }
}

/// Which of the available records a worker gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReceiveMode {
    /// The worker gets due retries, then new records. In an ordered queue, it gets at most one
    /// record of each key.
    Default,
    /// The worker gets several consecutive records of a key, which it processes in order.
    KeyRuns,
    /// The HTTP sender gets a record with which to test a failing host: one that was never tried,
    /// or else the one that was tried least recently.
    Probe,
    /// The HTTP sender gets a record with which to test a failing host, but only one that was never
    /// tried.
    UntriedProbe,
}

/// The records leased to a worker in one request.
#[derive(Debug, Default)]
pub struct Leased {
    /// The ID of the lease, which is unique within its lane.
    pub id: u64,
    pub since: Timestamp,
    /// When the lease expires; [`Lessee::NO_DEADLINE`] if it does not.
    pub until: Timestamp,
    pub records: Vec<QueuedRecord>,
}

/// A record as a queue delivers it, with the history of its attempts.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct QueuedRecord {
    /// The record's offset in the partition that the queue reads.
    pub offset: Offset,
    /// When the record was appended to that partition.
    pub append_ts: Timestamp,
    /// The number of this attempt, from 1.
    pub attempt: u32,
    /// When the first attempt failed, if one has.
    pub first_failed_ts: Option<Timestamp>,
    /// When the last attempt failed, if one has.
    pub tried_ts: Option<Timestamp>,
    /// When the record was edited as a dead letter, if it was.
    pub edited_ts: Option<Timestamp>,
    /// The dead letter from which the record was redriven, if it was. `record` lacks the provenance
    /// headers that this has.
    pub redriven_from: Option<Box<Record>>,
    /// The number of hops that the record has taken through modules, bindings and dead-lettering.
    pub hops: u8,
    /// The record's lineage, if a webhook delivers it and it has one.
    pub lineage: Option<Lineage>,
    pub record: Record,
}

/// Whether a record is delayed by its queue's default delay. That applies to the messages of SNS
/// and AMQP, whose publishers do not know the delay of the queue, unless they are dead letters.
pub fn takes_default_delay(record: &Record) -> bool {
    (record.control(Header::SUBSCRIBER).is_some()
        || record.headers.iter().any(Header::is_amqp_metadata))
        && record.control(DeadLetter::MARKER).is_none()
}

/// The settings and channels with which a lane leases its records.
#[derive(Clone)]
pub struct Leasing {
    pub(crate) lessee: LesseeKind,
    /// The settings of the queue. A lane that leases to the HTTP sender has the defaults of a
    /// queue, with the lease duration that its requests need; it retries and selects records by its
    /// own deployment's settings.
    pub(crate) settings: Arc<QueueSpec>,
    /// The queue's rate limit, and the throttle that enforces this shard's part of it. `None` if
    /// there is no limit, and for the HTTP sender, which takes its own tokens.
    pub(crate) rate: Option<(Rate, Arc<Throttle>)>,
    /// The route that failed records take instead of the dead-letter topic, if the queue has one.
    pub(crate) route: Option<Arc<DeadLetterRoute>>,
    /// Whether an operator has paused the queue. It then leases no records, but still settles
    /// leased ones.
    pub(crate) is_paused: bool,
    /// Notified when a lane that could not satisfy a worker has records again.
    pub(crate) available: watch::Sender<()>,
    pub(crate) sessions: Sessions,
}

impl Leasing {
    /// Returns how long a lease lasts if the worker requests no duration, in milliseconds, or
    /// `None` if it lasts until it is settled.
    pub(crate) fn default_lease_ms(&self) -> Option<u64> {
        if self.settings.unlimited_leases { None } else { Some(self.settings.lease_ms) }
    }
}

/// The kind of worker that holds a lane's leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LesseeKind {
    /// The workers are clients. They outlive the broker, so they get a record only once its lease
    /// is durable.
    Clients,
    /// The worker is this broker's HTTP sender. It gets records without waiting for a commit,
    /// because a restart releases its leases.
    Sender,
}

impl Queue {
    /// Creates the handle of a queue that has no lanes yet. `key` signs the IDs of its leases.
    pub fn new(key: [u64; 2], leasing: &Leasing, now: Timestamp) -> Self {
        let key = key.map(u64::to_be_bytes).concat();
        let key = hmac::Key::new(hmac::HMAC_SHA256, &key);
        let first = AtomicUsize::new(0);
        let last_polled = AtomicU64::new(now.0);
        let available = leasing.available.clone();
        let sessions = leasing.sessions.clone();
        sessions.touch(now);
        Self { lanes: Vec::new(), available, sessions, first, last_polled, key }
    }

    /// Returns the lanes in the order in which to poll them, which rotates with each call. Notes
    /// that a worker has polled at `now`.
    pub fn round_robin(
        &self,
        now: Timestamp,
    ) -> impl Iterator<Item = &(LaneId, mpsc::Sender<QueueRequest>)> {
        self.last_polled.store(now.0, Ordering::Relaxed);
        let first = self.first.fetch_add(1, Ordering::Relaxed) % self.lanes.len().max(1);
        self.lanes[first..].iter().chain(&self.lanes[..first])
    }

    /// Whether the queue has no session, and no worker has polled it for a minute.
    pub fn is_abandoned(&self, now: Timestamp) -> bool {
        let last_polled = Timestamp(self.last_polled.load(Ordering::Relaxed));
        self.sessions.count() == 0 && last_polled.ms_until(now) > QUEUE_ABANDONED_AFTER_MS
    }

    /// Builds the signed ID by which a worker refers to its lease of a record.
    pub fn lease_id(&self, lane: LaneId, lease: u64, record: &QueuedRecord) -> LeaseId {
        let QueuedRecord { offset, attempt, .. } = *record;
        self.sign(lane, offset, lease, attempt)
    }

    /// Builds the signed ID of the lease of the record at `offset`, without needing the record
    /// itself.
    pub fn sign(&self, lane: LaneId, offset: Offset, lease: u64, attempt: u32) -> LeaseId {
        let mut id = LeaseId { lane, offset, lease, attempt, tag: Default::default() };
        let tag = hmac::sign(&self.key, &id.signed_bytes());
        id.tag.copy_from_slice(&tag.as_ref()[..LeaseId::TAG_BYTES]);
        id
    }

    /// Whether a lease ID has this queue's signature.
    pub fn has_issued(&self, id: &LeaseId) -> bool {
        let tag = hmac::sign(&self.key, &id.signed_bytes());
        let expected = &tag.as_ref()[..LeaseId::TAG_BYTES];
        expected.ct_eq(&id.tag).into()
    }
}
