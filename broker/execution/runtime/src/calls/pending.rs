//! The HTTP calls of a deployment that are durable in their records' histories, but whose results
//! no handler has used yet.
//!
//! In this file, a *call* is always an HTTP call. Lanes add and remove calls, and the deployment's
//! *sender* takes them for each *try*, which is one transmission of the request. A call's *ticket*
//! is its number among the calls of its record. A lane is identified by the first partition that it
//! reads.
//!
//! Each lane has an *inbox*, in which it finds the calls that have got their results, and the
//! *obsolete* call histories: those that no record needs any longer.
//!
//! This is only a cache of the histories, and is reloaded from them whenever the lanes start. It
//! outlives a restart of the lanes, so that a deploy neither interrupts a request nor loses a
//! response.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use logmill_model::{CallFailure, FirstTry, Offset, PartitionId, Timestamp};
use logmill_state::internal::{CallStart, RecordPosition};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, timeout};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::answer::{Answer, CallEnd, Tries};
use super::outgoing::OutgoingCall;
use super::sweep::ObsoleteHistory;
use crate::limits::{
    CALL_PROBE_CANDIDATES_MAX, CALL_RESULTS_BYTES_MAX, CALL_START_CHECK_INTERVAL,
    CALL_START_UNUSED_MAX, CALL_START_WAIT_MAX,
};

/// The pending HTTP calls of one deployment in one shard. A record has at most one.
#[derive(derive_more::Debug, Default)]
#[debug("PendingCalls")]
pub struct PendingCalls {
    inner: Mutex<Inner>,
    /// Notified when a call may have become ready to send.
    queued: watch::Sender<()>,
    /// The number of tries in flight, including those that an earlier version of the deployment has
    /// begun.
    in_flight: watch::Sender<usize>,
    /// Whether no further try starts, because the shard is about to shut down.
    is_closed: AtomicBool,
}

#[derive(Default)]
struct Inner {
    /// All pending calls, by the positions of their records.
    calls: BTreeMap<RecordPosition, PendingCall>,
    /// The calls that wait for their next try, by host.
    queues: HashMap<String, BTreeSet<QueuePlace>>,
    /// The inbox of each lane, by the lane's first partition.
    inboxes: HashMap<PartitionId, Arc<LaneInbox>>,
    /// The total size of the results that have arrived, but that their lanes have not used yet, in
    /// bytes.
    result_bytes: usize,
    /// The ID of the call that was added last.
    last_id: u64,
    /// When a call last got its answer.
    answered_at: Option<Instant>,
}

/// A call's place among those that wait for a try to the same host. Places sort by due time, and
/// then by age.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct QueuePlace {
    /// When the call's next try is due.
    due: Timestamp,
    /// The ID of the call.
    id: u64,
    record: RecordPosition,
}

/// An HTTP call, and how far its delivery has come.
struct PendingCall {
    /// Identifies the call within the deployment. A later call has a higher ID.
    id: u64,
    call: Arc<OutgoingCall>,
    tries: Tries,
    /// Since when the call is durably stored as started; `None` while it is not.
    may_start: Option<Instant>,
    /// Wakes the try that waits for the call to be stored as started.
    starting: Option<oneshot::Sender<()>>,
    /// See [`OutgoingCall::is_outdated`].
    is_outdated: bool,
    progress: Progress,
    /// Makes a shutdown wait for the call, from the start of a try until that fails or its result
    /// is durable.
    unfinished: Option<TaskTrackerToken>,
}

enum Progress {
    /// The call waits for its next try, which is `due` at this time.
    Queued { due: Timestamp },
    /// The sender has taken the call for a try.
    Sending,
    /// The call has this answer, which its lane has yet to use.
    Answered(Answer),
}

/// A change of whether the call with this ticket [may have begun](crate::lanes::call_starts).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct StartChange {
    pub(crate) record: RecordPosition,
    pub(crate) ticket: u32,
    pub(crate) start: CallStart,
}

/// A call that the sender has taken for a try. It must be [requeued](PendingCalls::requeue) or
/// [answered](PendingCalls::answer).
#[derive(Clone)]
pub(crate) struct TakenCall {
    id: u64,
    pub(crate) call: Arc<OutgoingCall>,
    pub(crate) tries: Tries,
    /// See [`OutgoingCall::is_outdated`].
    pub(crate) is_outdated: bool,
}

/// Counts a try toward the concurrency limit of its deployment until it is dropped.
pub(crate) struct TryInFlight(watch::Sender<usize>);

impl Drop for TryInFlight {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

/// Which of a host's due calls is tried next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Choice {
    /// The call that has been due the longest.
    LongestDue,
    /// Of the calls that have been due the longest, the one that was tried least recently. It is
    /// the least likely to be the cause of the host's failures, and thus the best test of whether
    /// the host works again.
    Probe,
}

/// When the sender can next try a call to a host.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NextTry {
    /// A call is due now. `tried_ts` is when its last try failed, or `None` if it has had none.
    Due { tried_ts: Option<Timestamp> },
    /// The next call is due at this time.
    At(Timestamp),
    /// No call can be tried until the pending calls [change](PendingCalls::subscribe).
    None,
}

/// The results of HTTP calls, and the obsolete histories, that wait for one lane.
#[derive(Default)]
pub(crate) struct LaneInbox {
    /// The records whose calls have results, each with the ticket of its call.
    answered: Mutex<BTreeMap<RecordPosition, u32>>,
    /// The starts that the sender waits for, until they are durable.
    starts: Mutex<BTreeMap<RecordPosition, StartChange>>,
    /// The histories that the lane is asked to delete.
    obsolete: Mutex<Vec<ObsoleteHistory>>,
    /// Whether anything has arrived since the lane last looked.
    has_news: AtomicBool,
    news: Notify,
}

/// A summary of the HTTP calls of a deployment that have no result yet, for operators.
#[derive(Debug, Clone, Default)]
pub struct CallsStatus {
    /// The number of calls without a result.
    pub waiting: u64,
    /// How many of the waiting calls have had a failed try.
    pub retrying: u64,
    pub oldest: Option<OldestCall>,
}

/// The HTTP call of a deployment that has waited the longest for its result.
#[derive(Debug, Clone)]
pub struct OldestCall {
    pub record: RecordPosition,
    pub name: String,
    /// The receiver, as `HOST:PORT`.
    pub host: String,
    /// When the record began to wait for the call.
    pub since: Timestamp,
    pub failed_tries: u32,
    /// Why the last try failed; `None` if none has.
    pub last_error: Option<String>,
}

impl LaneInbox {
    /// Returns whether anything has arrived in the inbox since this was last asked.
    #[inline]
    pub(crate) fn take_news(&self) -> bool {
        self.has_news.load(Ordering::Relaxed) && self.has_news.swap(false, Ordering::AcqRel)
    }

    /// Wakes the lane, which then looks at all answered calls.
    pub(crate) fn announce(&self) {
        self.has_news.store(true, Ordering::Release);
        self.news.notify_one();
    }

    /// Waits until something may have arrived in the inbox. Cancel safe.
    pub(crate) async fn wait(&self) {
        self.news.notified().await;
    }

    /// The records whose calls have results, each with the ticket of its call.
    pub(crate) fn answered(&self) -> Vec<(RecordPosition, u32)> {
        self.answered.lock().iter().map(|(record, ticket)| (*record, *ticket)).collect()
    }

    pub(crate) fn requested_starts(&self) -> Vec<StartChange> {
        self.starts.lock().values().copied().collect()
    }

    /// Replaces the histories that the lane is asked to delete.
    pub(super) fn set_obsolete(&self, histories: Vec<ObsoleteHistory>) {
        *self.obsolete.lock() = histories;
        self.announce();
    }

    pub(crate) fn take_obsolete(&self) -> Vec<ObsoleteHistory> {
        std::mem::take(&mut self.obsolete.lock())
    }
}

/// The operations of lanes.
impl PendingCalls {
    /// Returns the inbox of the lane whose first partition is `lane`, and creates it if necessary.
    pub(crate) fn inbox(&self, lane: PartitionId) -> Arc<LaneInbox> {
        Arc::clone(self.inner.lock().inboxes.entry(lane).or_default())
    }

    /// Forgets a record's call once the handler's invocation has become durable, and adds the
    /// `next` call that this invocation has made, if any.
    pub(crate) fn replace(&self, record: RecordPosition, next: Option<OutgoingCall>) {
        let mut inner = self.inner.lock();
        let was_full = inner.is_full();
        inner.remove(record);
        let has_work = was_full || next.is_some();
        if let Some(call) = next {
            inner.insert(call);
        }
        if has_work {
            self.queued.send_replace(());
        }
    }

    /// Whether the sender has stopped for a shutdown. Lanes then handle no new records: after a
    /// restart, the calls of those would count as possibly arrived, although none was sent.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Notes that these changes are durable, and wakes the tries that wait for them.
    pub(crate) fn confirm_starts(&self, changes: &[StartChange]) {
        let inner = &mut *self.inner.lock();
        for change in changes.iter().filter(|change| change.start != CallStart::Unstarted) {
            let pending = inner.calls.get_mut(&change.record);
            let Some(pending) = pending.filter(|pending| pending.call.ticket == change.ticket)
            else {
                continue;
            };
            pending.may_start = Some(Instant::now());
            inner
                .inboxes
                .entry(pending.call.lane)
                .or_default()
                .starts
                .lock()
                .remove(&change.record);
            if let Some(waiting) = pending.starting.take() {
                // Fails only if the try no longer waits.
                let _ = waiting.send(());
            }
        }
    }

    /// Withholds the calls of these partitions that are stored as started, but certainly have not
    /// arrived and have waited too long, or with `all` for any time. Adds the changes that store this.
    /// Returns whether other calls may come to that.
    pub(crate) fn take_unused_starts(
        &self,
        partitions: impl Iterator<Item = PartitionId>,
        all: bool,
        changes: &mut Vec<StartChange>,
    ) -> bool {
        let mut inner = self.inner.lock();
        let is_moving =
            inner.answered_at.is_some_and(|at| at.elapsed() < CALL_START_CHECK_INTERVAL);
        let age_max = if is_moving { CALL_START_UNUSED_MAX } else { CALL_START_CHECK_INTERVAL };
        let now = Instant::now();
        let mut has_more = false;
        for partition in partitions {
            let [first, last] =
                [0, u64::MAX].map(|offset| RecordPosition { partition, offset: Offset(offset) });
            for (record, pending) in inner.calls.range_mut(first..=last) {
                let Some(since) = pending.may_start.filter(|_| pending.tries.first.is_none())
                else {
                    continue;
                };
                if matches!(pending.progress, Progress::Queued { .. })
                    && (all || now - since >= age_max)
                {
                    pending.may_start = None;
                    let ticket = pending.call.ticket;
                    changes.push(StartChange {
                        record: *record,
                        ticket,
                        start: CallStart::Unstarted,
                    });
                } else {
                    has_more = true;
                }
            }
        }
        has_more
    }

    /// Returns the answer to a record's call with this ticket, if it has arrived.
    pub(crate) fn result(&self, record: RecordPosition, ticket: u32) -> Option<Answer> {
        let inner = self.inner.lock();
        let pending = inner.calls.get(&record).filter(|pending| pending.call.ticket == ticket)?;
        match &pending.progress {
            Progress::Answered(result) => Some(result.clone()),
            Progress::Queued { .. } | Progress::Sending => None,
        }
    }

    /// Replaces the pending calls with those that the durable histories await, and keeps the
    /// progress of the ones that were already pending. Fails each call to a host for which `is_granted` is false.
    pub(crate) fn reload(&self, awaited: Vec<OutgoingCall>, is_granted: impl Fn(&str) -> bool) {
        let mut inner = self.inner.lock();
        let mut abandoned: BTreeSet<RecordPosition> = inner.calls.keys().copied().collect();
        for call in awaited {
            abandoned.remove(&call.record);
            match inner.calls.get_mut(&call.record) {
                Some(known) if (known.call.ticket, &known.call.key) == (call.ticket, &call.key) => {
                    known.is_outdated = call.is_outdated;
                }
                _ => {
                    inner.remove(call.record);
                    inner.insert(call);
                }
            }
        }
        for record in abandoned {
            inner.remove(record);
        }

        let mut ungranted = Vec::new();
        for (record, pending) in &inner.calls {
            let is_answered = matches!(pending.progress, Progress::Answered(_));
            if !is_answered && !is_granted(&pending.call.host) {
                let is_sending = matches!(pending.progress, Progress::Sending);
                let failure = CallFailure {
                    reason: format!("the deployment no longer grants {}", pending.call.host),
                    status: None,
                    may_have_arrived: pending.tries.may_have_arrived || is_sending,
                };
                let first_try = pending.tries.first;
                ungranted.push((*record, Answer { end: CallEnd::Result(Err(failure)), first_try }));
            }
        }
        for (record, answer) in ungranted {
            inner.set_progress(record, Progress::Answered(answer));
        }
        self.queued.send_replace(());
    }
}

/// The operations of the sender.
impl PendingCalls {
    /// Returns a channel that signals each change after which the [`NextTry`] may be different.
    pub(crate) fn subscribe(&self) -> watch::Receiver<()> {
        self.queued.subscribe()
    }

    /// Notes that the sender has [stopped for a shutdown](Self::is_closed).
    pub(crate) fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    /// Lets a shutdown pass the calls that are in flight or answered, because the lanes that would
    /// commit their results have stopped.
    pub(crate) fn release_unfinished(&self) {
        self.inner.lock().calls.values_mut().for_each(|pending| pending.unfinished = None);
    }

    /// Returns when a call to one of these hosts can next be tried.
    pub(crate) fn next_try(&self, hosts: &[String], choice: Choice, now: Timestamp) -> NextTry {
        let inner = self.inner.lock();
        match inner.choose(hosts, choice, now) {
            Some(QueuePlace { due, .. }) if due > now => NextTry::At(due),
            Some(QueuePlace { record, .. }) => {
                NextTry::Due { tried_ts: inner.calls[&record].tries.tried_ts() }
            }
            None => NextTry::None,
        }
    }

    /// Takes a call to one of these hosts for a try; `None` if none is due. The call keeps the
    /// token `unfinished` until it is requeued or forgotten.
    pub(crate) fn take(
        &self,
        hosts: &[String],
        choice: Choice,
        now: Timestamp,
        unfinished: TaskTrackerToken,
    ) -> Option<TakenCall> {
        let mut inner = self.inner.lock();
        let QueuePlace { due, id, record } = inner.choose(hosts, choice, now)?;
        if due > now {
            return None;
        }
        inner.set_progress(record, Progress::Sending);
        let pending = inner.calls.get_mut(&record)?;
        pending.unfinished = Some(unfinished);
        let PendingCall { call, tries, is_outdated, .. } = pending;
        Some(TakenCall {
            id,
            call: Arc::clone(call),
            tries: tries.clone(),
            is_outdated: *is_outdated,
        })
    }

    /// Waits until a call is durably stored as started, and asks its lane to store `first` unless it
    /// is. Returns `false` if that takes too long, or if the call has been outdated meanwhile.
    pub(crate) async fn wait_for_start(&self, taken: &TakenCall, first: FirstTry) -> bool {
        let OutgoingCall { lane, record, ticket, .. } = *taken.call;
        let (waiting, started) = oneshot::channel();
        match self.inner.lock().sending(taken) {
            Some(PendingCall { may_start: Some(_), .. }) => return true,
            Some(pending) => pending.starting = Some(waiting),
            None => return false,
        }

        let inbox = self.inbox(lane);
        inbox
            .starts
            .lock()
            .insert(record, StartChange { record, ticket, start: CallStart::Since(first) });
        inbox.announce();
        let _ = timeout(CALL_START_WAIT_MAX, started).await;
        inbox.starts.lock().remove(&record);
        self.inner.lock().sending(taken).is_some_and(|pending| {
            pending.may_start.is_some() && pending.is_outdated == taken.is_outdated
        })
    }

    /// Hands back a call whose try has failed, with its updated tries, to be tried again at the
    /// time `due`.
    pub(crate) fn requeue(&self, taken: TakenCall, due: Timestamp) {
        let mut inner = self.inner.lock();
        if let Some(pending) = inner.sending(&taken) {
            pending.tries = taken.tries;
            pending.unfinished = None;
            inner.set_progress(taken.call.record, Progress::Queued { due });
            self.queued.send_replace(());
        }
    }

    /// Tells a call's lane how it has ended, unless its record no longer waits for it.
    pub(crate) fn answer(&self, taken: &TakenCall, end: CallEnd) {
        let mut inner = self.inner.lock();
        if inner.sending(taken).is_some() {
            inner.answered_at = Some(Instant::now());
            let answer = Answer { end, first_try: taken.tries.first };
            inner.set_progress(taken.call.record, Progress::Answered(answer));
        }
    }

    /// Waits until fewer than `max` tries are in flight, and counts another one until the returned
    /// guard is dropped.
    pub(crate) async fn begin_try(&self, max: usize) -> TryInFlight {
        let mut changes = self.in_flight.subscribe();
        let add_if_fewer = |count: &mut usize| {
            let has_room = *count < max;
            *count += usize::from(has_room);
            has_room
        };
        while !self.in_flight.send_if_modified(add_if_fewer) {
            // Cannot fail: `self` owns the sender.
            let _ = changes.changed().await;
        }
        TryInFlight(self.in_flight.clone())
    }
}

impl PendingCalls {
    /// Whether any record waits for an HTTP call, or has yet to use its result.
    pub fn has_any(&self) -> bool {
        !self.inner.lock().calls.is_empty()
    }

    /// Describes the calls that have no result yet.
    pub fn status(&self) -> CallsStatus {
        let inner = self.inner.lock();
        let mut status = CallsStatus::default();
        let mut oldest: Option<&PendingCall> = None;
        for pending in inner.calls.values() {
            if matches!(pending.progress, Progress::Answered(_)) {
                continue;
            }
            status.waiting += 1;
            status.retrying += u64::from(pending.tries.count > 0);
            if oldest.is_none_or(|oldest| pending.id < oldest.id) {
                oldest = Some(pending);
            }
        }
        status.oldest = oldest.map(|PendingCall { call, tries, .. }| OldestCall {
            record: call.record,
            name: call.name.clone(),
            host: call.host.clone(),
            since: call.since,
            failed_tries: tries.count,
            last_error: tries.last.as_ref().map(|(_, why)| why.clone()),
        });
        status
    }
}

impl Inner {
    /// Whether the results that the lanes have not used yet have reached their memory limit. Until
    /// the lanes use some, only the call of each partition's first waiting record is tried.
    fn is_full(&self) -> bool {
        self.result_bytes >= CALL_RESULTS_BYTES_MAX
    }

    fn insert(&mut self, call: OutgoingCall) {
        self.last_id += 1;
        let record = call.record;
        let pending = PendingCall {
            id: self.last_id,
            tries: call.tries.clone(),
            may_start: call.may_start.then(Instant::now),
            starting: None,
            is_outdated: call.is_outdated,
            // A new call is due from when its record began to wait, so that a steady stream of them
            // cannot starve the retries.
            progress: Progress::Queued { due: call.since },
            call: Arc::new(call),
            unfinished: None,
        };
        self.calls.insert(record, pending);
        self.link(record);
    }

    fn remove(&mut self, record: RecordPosition) {
        self.unlink(record);
        self.calls.remove(&record);
    }

    /// Returns the pending call that the sender has `taken`, unless it was removed or has failed
    /// since.
    fn sending(&mut self, taken: &TakenCall) -> Option<&mut PendingCall> {
        let pending = self.calls.get_mut(&taken.call.record)?;
        (pending.id == taken.id && matches!(pending.progress, Progress::Sending)).then_some(pending)
    }

    /// Changes the progress of a record's call, and updates the queues and the inboxes.
    fn set_progress(&mut self, record: RecordPosition, progress: Progress) {
        self.unlink(record);
        if let Some(pending) = self.calls.get_mut(&record) {
            pending.progress = progress;
        }
        self.link(record);
    }

    /// Removes a record's call from the queue or inbox that its progress has put it in.
    fn unlink(&mut self, record: RecordPosition) {
        let Some(pending) = self.calls.get(&record) else { return };
        let OutgoingCall { host, lane, .. } = &*pending.call;
        match &pending.progress {
            Progress::Queued { due } => {
                if let Some(queue) = self.queues.get_mut(host) {
                    queue.remove(&QueuePlace { due: *due, id: pending.id, record });
                }
            }
            Progress::Sending => {}
            Progress::Answered(result) => {
                self.result_bytes -= result_bytes(result);
                self.inboxes.entry(*lane).or_default().answered.lock().remove(&record);
            }
        }
    }

    /// Adds a record's call to its host's queue or its lane's inbox, according to its progress.
    fn link(&mut self, record: RecordPosition) {
        let Some(pending) = self.calls.get(&record) else { return };
        let OutgoingCall { host, lane, ticket, .. } = &*pending.call;
        match &pending.progress {
            Progress::Queued { due } => {
                let place = QueuePlace { due: *due, id: pending.id, record };
                self.queues.entry(host.clone()).or_default().insert(place);
            }
            Progress::Sending => {}
            Progress::Answered(result) => {
                self.result_bytes += result_bytes(result);
                let inbox = self.inboxes.entry(*lane).or_default();
                inbox.answered.lock().insert(record, *ticket);
                inbox.announce();
            }
        }
    }

    /// Returns the call to these hosts that is tried next. If none is due, that is the one which
    /// becomes due first.
    fn choose(&self, hosts: &[String], choice: Choice, now: Timestamp) -> Option<QueuePlace> {
        if self.is_full() {
            return self.choose_while_full(hosts);
        }
        let queues = || hosts.iter().filter_map(|host| self.queues.get(host));
        let first = *queues().filter_map(BTreeSet::first).min()?;
        if choice == Choice::LongestDue {
            return Some(first);
        }

        let due = queues().flat_map(|queue| queue.iter().take_while(|place| place.due <= now));
        let probe = due
            .take(CALL_PROBE_CANDIDATES_MAX)
            .min_by_key(|place| self.calls[&place.record].tries.tried_ts());
        Some(probe.copied().unwrap_or(first))
    }

    /// Returns the call to try next while the results that the lanes have not used yet exceed their
    /// memory limit. Only the call of each partition's first waiting record is considered.
    ///
    /// These calls are exempt from the limit because the unused results may belong to records that
    /// wait behind them, or to a halted lane.
    fn choose_while_full(&self, hosts: &[String]) -> Option<QueuePlace> {
        let mut places = Vec::new();
        let mut next = self.calls.first_key_value();
        while let Some((record, pending)) = next {
            if let Progress::Queued { due } = pending.progress
                && hosts.contains(&pending.call.host)
            {
                places.push(QueuePlace { due, id: pending.id, record: *record });
            }
            let partition_end = RecordPosition { offset: Offset(u64::MAX), ..*record };
            next = self.calls.range(partition_end..).next();
        }
        places.into_iter().min()
    }
}

/// Returns the memory that a call's result takes, in bytes.
fn result_bytes(answer: &Answer) -> usize {
    let (CallEnd::Result(Ok(response)) | CallEnd::Refused(Ok(response))) = &answer.end else {
        return 0;
    };
    let headers = response.headers.iter().map(|(name, value)| name.len() + value.len());
    response.body.len() + headers.sum::<usize>()
}

#[cfg(test)]
mod tests {
    use logmill_model::{CallResponse, TopicId};
    use tokio_util::task::TaskTracker;

    use super::*;

    const LANE: PartitionId = PartitionId::new(TopicId(40), 0);
    const NOW: Timestamp = Timestamp(1000);

    fn record(offset: u64) -> RecordPosition {
        RecordPosition { partition: LANE, offset: Offset(offset) }
    }

    fn outgoing(offset: u64, ticket: u32) -> OutgoingCall {
        OutgoingCall { record: record(offset), ticket, ..OutgoingCall::example() }
    }

    fn take(calls: &PendingCalls) -> Option<TakenCall> {
        calls.take(&["a:443".to_owned()], Choice::LongestDue, NOW, TaskTracker::new().token())
    }

    fn response(bytes: usize) -> CallEnd {
        CallEnd::Result(Ok(CallResponse {
            status: 200,
            headers: Vec::new(),
            body: vec![0; bytes].into(),
        }))
    }

    #[test]
    fn a_reload_keeps_the_tries_of_known_calls_and_assumes_that_unknown_ones_have_arrived() {
        let calls = PendingCalls::default();
        calls.replace(record(0), Some(outgoing(0, 1)));
        let in_flight = take(&calls).unwrap();
        assert!(!in_flight.tries.may_have_arrived);

        let mut loaded = vec![outgoing(0, 1), outgoing(1, 1)];
        loaded.iter_mut().for_each(|call| call.inherit(None));
        calls.reload(loaded, |_| true);
        let inherited = take(&calls).unwrap();
        assert_eq!((inherited.call.record, inherited.tries.may_have_arrived), (record(1), true));
        assert!(take(&calls).is_none(), "the first call is not sent twice");

        calls.answer(&in_flight, response(0));
        assert_eq!(calls.inbox(LANE).answered(), [(record(0), 1)]);
    }

    #[test]
    fn a_try_is_unfinished_until_it_fails_or_its_result_is_durable() {
        let (calls, unfinished) = (PendingCalls::default(), TaskTracker::new());
        let hosts = ["a:443".to_owned()];
        let take = || calls.take(&hosts, Choice::LongestDue, NOW, unfinished.token()).unwrap();
        calls.replace(record(0), Some(outgoing(0, 1)));
        calls.requeue(take(), NOW);
        assert!(unfinished.is_empty());

        calls.answer(&take(), response(0));
        assert_eq!(unfinished.len(), 1);
        calls.replace(record(0), Some(outgoing(0, 2)));
        assert!(unfinished.is_empty());

        calls.answer(&take(), response(0));
        calls.release_unfinished();
        assert!(unfinished.is_empty());
    }

    #[test]
    fn the_late_result_of_an_abandoned_call_answers_no_other() {
        let calls = PendingCalls::default();
        calls.replace(record(0), Some(outgoing(0, 1)));
        let abandoned = take(&calls).unwrap();
        calls.reload(Vec::new(), |_| true);
        calls.replace(record(0), Some(outgoing(0, 1)));
        let _current = take(&calls).unwrap();

        calls.answer(&abandoned, response(0));
        assert_eq!(calls.result(record(0), 1), None);
    }

    #[test]
    fn a_call_to_a_host_that_is_no_longer_granted_fails() {
        let calls = PendingCalls::default();
        calls.replace(record(0), Some(outgoing(0, 1)));
        calls.reload(vec![outgoing(0, 1)], |_| false);
        let failure = calls.result(record(0), 1).unwrap().end.into_result().unwrap_err();
        assert!(!failure.may_have_arrived, "{failure:?}");
    }

    #[test]
    fn unused_results_limit_further_tries() {
        let calls = PendingCalls::default();
        calls.replace(record(0), Some(outgoing(0, 1)));
        calls.replace(record(1), Some(outgoing(1, 1)));
        calls.answer(&take(&calls).unwrap(), response(CALL_RESULTS_BYTES_MAX));
        assert!(take(&calls).is_none());

        calls.replace(record(0), None);
        assert!(take(&calls).is_some());
    }

    #[test]
    fn unused_results_do_not_hold_back_a_record_that_they_may_wait_for() {
        let calls = PendingCalls::default();
        calls.replace(record(1), Some(outgoing(1, 1)));
        calls.answer(&take(&calls).unwrap(), response(CALL_RESULTS_BYTES_MAX));
        calls.replace(record(0), Some(outgoing(0, 2)));
        assert_eq!(take(&calls).unwrap().call.record, record(0));
    }

    #[test]
    fn the_tries_of_an_earlier_version_count_towards_the_concurrency() {
        use futures_util::FutureExt as _;

        let calls = PendingCalls::default();
        let earlier = calls.begin_try(64).now_or_never().unwrap();
        let mut next = Box::pin(calls.begin_try(1));
        assert!(next.as_mut().now_or_never().is_none());
        drop(earlier);
        assert!(next.now_or_never().is_some());
    }
}
