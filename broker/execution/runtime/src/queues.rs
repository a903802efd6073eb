//! Queues: deployments whose records are handled by workers outside the broker.
//!
//! A lane leases the records of one partition and settles them as the workers direct. It
//! uses the same driver as a module's lane, so attempts, ordering,
//! dead letters and redrives behave alike. **A worker gets a record only once its lease is
//! durable**, so a restart cannot give it to a second worker.

pub mod credit;
pub(crate) mod lane;
pub(crate) mod selection;
pub mod sessions;
pub mod takeover;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use logmill_model::{
    DeadLetter, DeadLetterRoute, Header, LaneId, Offset, QueueSpec, Rate, Record, Timestamp,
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

/// Handle to a running queue.
pub struct Queue {
    pub lanes: Vec<(LaneId, mpsc::Sender<QueueRequest>)>,
    /// Notified when a lane that could not satisfy a worker has records again.
    pub available: watch::Sender<()>,
    pub sessions: Sessions,
    /// Round-robin index of the lane to poll first.
    first: AtomicUsize,
    /// When a worker last polled, or when the queue started.
    last_polled: AtomicU64,
    key: hmac::Key,
}

/// A request to a lane. The reply fails if the lane stops first.
pub enum QueueRequest {
    Receive(Receive),
    /// A receive of the session with this ID, which waits until records are dispatched to it.
    Wait {
        session: u64,
        wanted: Receive,
        until: Instant,
    },
    /// Returns the records of a receive that was canceled after the lane had replied.
    Release(Leased),
    /// Asks for a notification once a record may be available, which may be at once.
    Watch,
    /// Skips the records that are not leased, before an offset or else all, and replies with their number.
    SkipWaiting(Option<Offset>, oneshot::Sender<u64>),
    /// Routes records that the queue has rejected because it was full.
    Overflowed(Vec<Record>),
    /// Workers' verdicts on leased records.
    Disposition(Vec<(LeaseId, Disposition)>, Settling, oneshot::Sender<Vec<SettleOutcome>>),
    /// A change of unlimited leases.
    Change(LeaseChange, oneshot::Sender<Vec<SettleOutcome>>),
    /// Acknowledges unlimited leases within a joint commit.
    JointAck(JointAck),
    /// Results of the broker's own sender.
    Settle(Vec<SettledRecord>, oneshot::Sender<Vec<SettleOutcome>>),
}

/// How the answers of a worker apply.
#[derive(Debug, Clone, Copy, Default)]
pub struct Settling {
    /// Where its retries go.
    pub position: RetryPosition,
    /// Whether an ack counts only after the earlier records of its key; see [`QueuePoll::key_runs`](logmill_wire::QueuePoll::key_runs).
    pub is_in_order: bool,
    /// See [`QueuePoll::resumes_expired`](logmill_wire::QueuePoll::resumes_expired).
    pub resumes_expired: bool,
}

/// Where a record returns to when its worker requests a retry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RetryPosition {
    /// Ahead of the records that were never delivered.
    #[default]
    Front,
    /// Behind the records that are waiting in its partition. A queue with an order or with priorities uses `Front`
    /// instead.
    Back,
    /// As `Back`, but behind only the next hundred records, so that a backlog does not delay it for long.
    BehindNext,
}

/// The result of settling a lease, before its reason is formatted for the caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SettleOutcome {
    Done,
    LeaseLost,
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

/// The result of an attempt by the broker's own sender.
#[derive(Debug, Clone)]
pub struct SettledRecord {
    pub(crate) lease: u64,
    pub(crate) offset: Offset,
    pub(crate) result: AttemptResult,
    /// The failure detail.
    pub(crate) detail: String,
    /// Whether it is a module's request, and this try or an earlier one may have arrived.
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
    pub bytes_max: usize,
    /// None: the queue's default.
    pub lease_ms: Option<u64>,
    pub mode: ReceiveMode,
    /// Stored with the lease. If it has a session, the lease ends with that instead of after `lease_ms`.
    pub lessee: Option<Arc<Lessee>>,
    /// Receives an empty lease if no records are available.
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
    /// Due retries, then new records. With an order, at most one of each key.
    Default,
    /// Several records of a key, which the worker processes in order.
    KeyRuns,
    /// One record to probe a host with: the one that was tried least recently.
    Probe,
    /// Like `Probe`, but only a record that was never tried.
    UntriedProbe,
}

/// The records leased to a worker in one request.
#[derive(Debug, Default)]
pub struct Leased {
    pub id: u64,
    pub since: Timestamp,
    pub until: Timestamp,
    pub records: Vec<QueuedRecord>,
}

/// A record of a queue.
#[derive(Debug, Clone, serde::Serialize, serde::Deserialize)]
pub struct QueuedRecord {
    /// Its offset in the source.
    pub offset: Offset,
    /// When it was appended there.
    pub append_ts: Timestamp,
    /// 1 for the first attempt.
    pub attempt: u32,
    /// When the first attempt failed, if one has.
    pub first_failed_ts: Option<Timestamp>,
    /// When the last attempt failed, if one has.
    pub tried_ts: Option<Timestamp>,
    /// When it was edited as a dead letter, if it was.
    pub edited_ts: Option<Timestamp>,
    /// Its dead letter if it was redriven, since `record` has no provenance then.
    pub redriven_from: Option<Box<Record>>,
    /// Number of modules it has passed through.
    pub hops: u8,
    /// The record.
    pub record: Record,
}

/// Whether a record is a message of SNS or AMQP, whose publisher does not know the delay of its queue.
pub fn takes_default_delay(record: &Record) -> bool {
    (record.control(Header::SUBSCRIBER).is_some()
        || record.headers.iter().any(Header::is_amqp_metadata))
        && record.control(DeadLetter::MARKER).is_none()
}

/// How a lane leases its records.
#[derive(Clone)]
pub struct Leasing {
    pub(crate) lessee: LesseeKind,
    /// The settings of the queue. A lane that leases to the HTTP sender has the defaults of a queue, with the lease
    /// duration that its requests need; it retries and selects records by its own deployment's settings.
    pub(crate) settings: Arc<QueueSpec>,
    /// A queue's rate, and the throttle that enforces this shard's part of it. A sender takes its own tokens.
    pub(crate) rate: Option<(Rate, Arc<Throttle>)>,
    /// Where failed records go, instead of the dead-letter topic.
    pub(crate) route: Option<Arc<DeadLetterRoute>>,
    /// A paused queue leases no records, but still settles leased ones.
    pub(crate) is_paused: bool,
    /// Notified when a lane that could not satisfy a worker has records again.
    pub(crate) available: watch::Sender<()>,
    pub(crate) sessions: Sessions,
}

impl Leasing {
    /// Returns how long a lease lasts if the worker requests no duration, in milliseconds, or `None` if it lasts until
    /// it is settled.
    pub(crate) fn default_lease_ms(&self) -> Option<u64> {
        if self.settings.unlimited_leases { None } else { Some(self.settings.lease_ms) }
    }
}

/// The kind of worker that holds a lane's leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LesseeKind {
    /// Clients. They outlive the broker, so they get a record only once its lease is durable.
    Clients,
    /// This broker's HTTP sender. It gets records without waiting for a commit, because a restart
    /// releases its leases.
    Sender,
}

impl Queue {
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

    /// Returns the lanes in round-robin polling order.
    pub fn round_robin(
        &self,
        now: Timestamp,
    ) -> impl Iterator<Item = &(LaneId, mpsc::Sender<QueueRequest>)> {
        self.last_polled.store(now.0, Ordering::Relaxed);
        let first = self.first.fetch_add(1, Ordering::Relaxed) % self.lanes.len().max(1);
        self.lanes[first..].iter().chain(&self.lanes[..first])
    }

    /// Whether it has no session, and no worker has polled recently.
    pub fn is_abandoned(&self, now: Timestamp) -> bool {
        self.sessions.count() == 0
            && Timestamp(self.last_polled.load(Ordering::Relaxed)).ms_until(now)
                > QUEUE_ABANDONED_AFTER_MS
    }

    /// Builds the authenticated ID of a record's lease.
    pub fn lease_id(&self, lane: LaneId, lease: u64, record: &QueuedRecord) -> LeaseId {
        let QueuedRecord { offset, attempt, .. } = *record;
        self.sign(lane, offset, lease, attempt)
    }

    /// Like [`lease_id`](Self::lease_id), for a record that has not been read.
    pub fn sign(&self, lane: LaneId, offset: Offset, lease: u64, attempt: u32) -> LeaseId {
        let mut id = LeaseId { lane, offset, lease, attempt, tag: Default::default() };
        let tag = hmac::sign(&self.key, &id.signed_bytes());
        id.tag.copy_from_slice(&tag.as_ref()[..LeaseId::TAG_BYTES]);
        id
    }

    /// Whether this queue issued the ID.
    pub fn has_issued(&self, id: &LeaseId) -> bool {
        let tag = hmac::sign(&self.key, &id.signed_bytes());
        let expected = &tag.as_ref()[..LeaseId::TAG_BYTES];
        expected.ct_eq(&id.tag).into()
    }
}
