//! Compares delivery with a linear-search model while commits are in flight or rejected.

use std::collections::VecDeque;
use std::sync::Arc;

use logmill_model::{Clocks, DeploymentId, FailureReason, LaneId, PartitionId, TopicId};
use logmill_wire::LostOffsets;
use proptest::prelude::*;

use super::*;
use crate::Precondition;
use crate::internal::{Arrival, CursorsRecord, Lease, Lessee, OpenSet, RecordPosition};
use crate::limits::OPEN_CHANGES_MAX;
use crate::views::cursors::{Cursors, revision_precondition};

const LANE: LaneId =
    LaneId { deployment: DeploymentId(7), source: PartitionId::new(TopicId(33), 0) };
const POSITION: RecordPosition =
    RecordPosition { partition: PartitionId::new(TopicId(36), 0), offset: Offset(7) };
const MAX_ATTEMPTS: u32 = 3;
const BACKOFF_MS: u64 = 50;
/// Later than any failure.
const LATER: Timestamp = Timestamp(u64::MAX);

fn policy(order: Order, max_parked: u32) -> DeliveryPolicy {
    let max_attempts = MAX_ATTEMPTS;
    let backoff = Backoff::Fixed(BACKOFF_MS);
    DeliveryPolicy {
        max_attempts,
        backoff,
        seed: 1,
        order,
        max_parked,
        ..DeliveryPolicy::default()
    }
}

fn new_cursors(next: u64) -> Cursors {
    let mut cursors = Cursors::default();
    let cursor = LaneCursor::new(1, Offset(next)).record;
    cursors.apply(CursorsRecord::Cursor(LANE, Some(cursor)));
    cursors
}

fn info() -> RecordInfo {
    RecordInfo::new(1)
}

fn failed(at: u64) -> AttemptResult {
    let reason = FailureReason::Error;
    let at = Timestamp(at);
    AttemptResult::Failed { reason, at, after_ms: None }
}

fn candidate(source: u64) -> RedriveCandidate {
    RedriveCandidate {
        source: Offset(source),
        position: POSITION,
        since: None,
        is_edited: false,
        changed_calls: None,
        may_repeat_calls: false,
        key: 1,
    }
}

#[test]
fn a_failure_that_is_ahead_of_the_clock_waits_no_longer_than_its_backoff() {
    let now = Timestamp(1000);
    let failed_at = 900_000;
    let mut cursors = new_cursors(0);
    let mut delivery = Delivery::load(policy(Order::Key, 9), &cursors.by_lane[&LANE], now);
    delivery.settle(Offset(0), failed(failed_at), info);
    delivery.commit().records(LANE).for_each(|record| cursors.apply(record));
    let delivery = Delivery::load(policy(Order::Key, 9), &cursors.by_lane[&LANE], now);
    assert_eq!(delivery.next_due(), Some(now.plus_ms(BACKOFF_MS)));
}

#[test]
fn a_redriven_record_does_not_overtake_a_later_one_of_its_key_that_waits_for_a_call() {
    let now = Timestamp(1000);
    let waiting = Offset(9);
    let mut cursors = new_cursors(waiting.0);
    let mut delivery = Delivery::load(policy(Order::Key, 9), &cursors.by_lane[&LANE], now);
    delivery.settle(waiting, AttemptResult::Waiting { ticket: 1 }, info);
    assert_eq!(
        delivery.redrive(&[candidate(1)], |_| true, Timestamp::ZERO),
        [RedriveOutcome::Accepted]
    );
    assert_eq!(delivery.next_due(), None);

    delivery.commit().records(LANE).for_each(|record| cursors.apply(record));
    let mut reloaded = Delivery::load(policy(Order::Key, 9), &cursors.by_lane[&LANE], now);
    assert_eq!(reloaded.next_due(), None);

    reloaded.answer_call(waiting, 1);
    reloaded.settle(waiting, AttemptResult::Done { outputs: 0 }, info);
    assert_eq!(reloaded.next_due(), Some(Timestamp::ZERO), "the redriven record follows");
}

#[test]
fn lost_records_are_counted_once_and_the_others_stay_parked() {
    for (to, lost, next, parked) in [(5, 1, 10, 2), (9, 3, 10, 0), (14, 7, 14, 0)] {
        let mut cursors = new_cursors(10);
        for offset in [3, 5, 8] {
            let record = CursorsRecord::Parked(
                OpenSet { lane: LANE, resets: 0 },
                Offset(offset),
                Some(info().into()),
            );
            cursors.apply(record);
        }
        let lost_offsets = LostOffsets { from: Offset(3), to: Offset(to) };
        let changes = Delivery::move_cursor(&cursors.by_lane[&LANE], |delivery| {
            delivery.skip_lost(lost_offsets)
        });
        changes.records(LANE).for_each(|record| cursors.apply(record));
        let after = &cursors.by_lane[&LANE];
        let found = (after.record.counts.lost, after.record.next.0, after.parked_records.len());
        assert_eq!(found, (lost, next, parked), "lost up to {to}");
        assert_eq!((after.record.generation, after.record.revision), (2, 2));
    }
}

#[test]
fn no_dead_letter_overtakes_one_that_has_no_room() {
    let mut delivery = Delivery::load(policy(Order::Key, 9), &LaneCursor::new(1, Offset(9)), LATER);
    delivery.set_room(OPEN_RECORD_BYTES);
    let outcomes = delivery.redrive(&[1, 2, 3].map(candidate), |_| true, Timestamp::ZERO);
    assert_eq!(outcomes[0], RedriveOutcome::Accepted);
    assert!(
        outcomes[1..].iter().all(|outcome| matches!(outcome, RedriveOutcome::NoRoom(_))),
        "{outcomes:?}"
    );
}

#[test]
fn a_redriven_record_comes_before_all_later_ones_of_its_key() {
    let mut delivery = Delivery::load(policy(Order::Key, 9), &LaneCursor::new(1, Offset(9)), LATER);
    delivery.settle(Offset(9), failed(0), info);
    assert_eq!(
        delivery.redrive(&[candidate(5)], |_| true, Timestamp::ZERO),
        [RedriveOutcome::Accepted]
    );
    assert_eq!(delivery.admit(Offset(10), info), Admission::Later);
    for offset in [5, 9, 10] {
        let due = [5, 9, 10].map(|at| delivery.is_due(Offset(at), LATER));
        assert_eq!(due, [offset == 5, offset == 9, offset == 10]);
        delivery.settle(Offset(offset), AttemptResult::Dropped, info);
    }
    assert_eq!(delivery.next_due(), None);
}

/// A lane without an order or a limit of its own.
fn queue() -> Delivery {
    let policy = policy(Order::None, DeliverySpec::UNLIMITED);
    Delivery::load(policy, &LaneCursor::new(1, Offset::ZERO), LATER)
}

#[test]
fn without_room_new_records_wait_and_the_others_can_be_settled() {
    let mut delivery = queue();
    delivery.set_room(0);
    for offset in [0, 1] {
        assert_eq!(delivery.admit(Offset(offset), info), Admission::Now, "one is always allowed");
        delivery.lease(Lease::own(7, LATER), Offset(offset), info);
        assert_eq!(delivery.admit(Offset(offset + 1), info), Admission::Full);
        assert!(delivery.describe_limit().unwrap().contains("delivery_memory"));
        assert_eq!(delivery.settle_leased(7, Offset(offset), failed(0)), Some(Settlement::Retry));
        assert_eq!(delivery.memory_bytes(), OPEN_RECORD_BYTES);
        delivery.settle(Offset(offset), AttemptResult::Dropped, info);
    }
}

#[test]
fn the_leases_of_an_ended_session_expire_in_order() {
    let mut delivery = queue();
    for (offset, session) in [(0, 1), (1, 2), (2, 1)] {
        let lessee = Some(Arc::new(Lessee { session: Some(session), worker: "w".to_owned() }));
        let lease = Lease { lessee, ..Lease::own(9 - offset, Lessee::NO_DEADLINE) };
        delivery.lease(lease, Offset(offset), info);
    }
    assert_eq!(delivery.next_lease_expiry(), None);
    delivery.expire_sessions(|session| session == 2);
    let expired = Vec::from_iter(delivery.expired_leases(Timestamp::ZERO));
    assert_eq!(expired, [(9, Offset(0)), (7, Offset(2))]);
    for (id, offset) in expired {
        assert_eq!(delivery.next_lease_expiry(), Some(Timestamp::ZERO));
        delivery.settle_leased(id, offset, failed(0));
    }
    assert_eq!(delivery.next_lease_expiry(), None);
}

#[test]
fn no_operation_writes_all_parked_records_in_one_commit() {
    let records = OPEN_CHANGES_MAX as u64 + 1;
    let mut delivery = queue();
    (0..records).for_each(|at| _ = delivery.settle(Offset(at), AttemptResult::Released, info));
    assert!(delivery.is_commit_full());
    let mut cursors = new_cursors(0);
    delivery.commit().records(LANE).for_each(|record| cursors.apply(record));
    let cursor = &cursors.by_lane[&LANE];
    let reset = Delivery::move_cursor(cursor, |delivery| delivery.reset_to(Offset::ZERO));
    assert_eq!(reset.records(LANE).count(), 1);
    let lost = LostOffsets { from: Offset::ZERO, to: Offset(records) };
    let skip = Delivery::move_cursor(cursor, |delivery| delivery.skip_lost(lost));
    assert_eq!(skip.after.counts.lost, records - 1);
}

#[test]
fn a_record_behind_one_of_another_input_is_not_among_the_due_ones_of_its_own() {
    let cursor = LaneCursor::new(1, Offset::ZERO);
    let mut inputs = [(); 2].map(|()| Delivery::load(policy(Order::Key, 9), &cursor, LATER));
    let clocks = |time| Clocks::new(Timestamp(time), Timestamp(time));
    for (input, sequence, result) in [(1, 1, failed(0)), (0, 2, AttemptResult::Released)] {
        inputs[input].settle(Offset(0), result, info);
        inputs[input]
            .set_arrival(Offset(0), Arrival { sequence, clocks: clocks(sequence), timer: None });
    }
    align_keys(&mut inputs);
    assert_eq!((inputs[0].next_due(), inputs.next_due()), (None, Some(Timestamp(BACKOFF_MS))));
    assert_eq!(inputs.settled_clocks(clocks(9)), clocks(1));
    inputs[1].settle(Offset(0), AttemptResult::Dropped, info);
    align_keys(&mut inputs);
    assert!(inputs.has_untried_ready());
    assert_eq!(inputs.settled_clocks(clocks(9)), clocks(2));
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    New,
    Parked,
    /// In this lease, until this time.
    Leased(u64, u64),
    Final,
    DeadLetter,
}

#[derive(Debug, Clone)]
struct ModelRecord {
    key: u64,
    state: State,
    attempts: u32,
    retry_at: u64,
    is_redriven: bool,
}

/// The same rules without an index: every query is a linear search.
#[derive(Debug, Clone)]
struct Model {
    order: Order,
    max: usize,
    next: usize,
    records: Vec<ModelRecord>,
}

impl Model {
    /// The records before `next` without an outcome.
    fn open(&self) -> impl Iterator<Item = usize> + '_ {
        let is_open =
            |at: &usize| matches!(self.records[*at].state, State::Parked | State::Leased(..));
        (0..self.next).filter(is_open)
    }

    fn is_same_key(&self, a: usize, b: usize) -> bool {
        match self.order {
            Order::Partition => true,
            Order::Key => self.records[a].key == self.records[b].key,
            Order::None => a == b,
        }
    }

    fn admit(&self, at: usize) -> Admission {
        let max = if self.order == Order::Partition { 1 } else { self.max };
        match self.open().count() {
            open if open >= max => Admission::Full,
            _ if self.open().any(|other| self.is_same_key(other, at)) => Admission::Later,
            _ => Admission::Now,
        }
    }

    fn is_due(&self, at: usize, now: u64) -> bool {
        let is_first = !self.open().any(|other| {
            let is_leased = matches!(self.records[other].state, State::Leased(..));
            (other < at || is_leased) && self.is_same_key(other, at)
        });
        let record = &self.records[at];
        record.state == State::Parked && is_first && record.retry_at <= now
    }

    fn settle(&mut self, at: usize, result: AttemptResult) {
        let record = &mut self.records[at];
        record.state = match result {
            AttemptResult::Failed { reason, at, .. } => {
                record.attempts += 1;
                record.retry_at = at.0 + BACKOFF_MS;
                let is_last = record.attempts >= MAX_ATTEMPTS || reason == FailureReason::Rejected;
                if is_last { State::DeadLetter } else { State::Parked }
            }
            AttemptResult::Released => State::Parked,
            _ => State::Final,
        };
        self.next = self.next.max(at + 1);
    }
}

#[derive(Debug, Clone)]
enum Op {
    /// A run, with the result of the attempt at each record.
    Run(Vec<u8>),
    /// A worker leases this many records for this duration.
    Receive(usize, u64),
    /// A worker settles one of the records that were ever leased.
    Ack(usize, u8),
    Extend(usize, u64),
    Wait(u64),
    Redrive(usize),
    Lose(usize, usize),
    Reset(usize),
    Commit,
    /// The first commit in flight is durable.
    Durable,
    /// The first commit in flight is rejected, or the broker restarts.
    Load,
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        6 => prop::collection::vec(0..8_u8, 1..6).prop_map(Op::Run),
        4 => (1..5_usize, 1..200_u64).prop_map(|(max, ms)| Op::Receive(max, ms)),
        6 => (0..64_usize, 0..8_u8).prop_map(|(lease, code)| Op::Ack(lease, code)),
        1 => (0..64_usize, 1..300_u64).prop_map(|(lease, ms)| Op::Extend(lease, ms)),
        3 => (0..120_u64).prop_map(Op::Wait),
        2 => (0..64_usize).prop_map(Op::Redrive),
        1 => (0..30_usize, 1..4_usize).prop_map(|(from, count)| Op::Lose(from, from + count)),
        1 => (0..30_usize).prop_map(Op::Reset),
        4 => Just(Op::Commit),
        3 => Just(Op::Durable),
        1 => Just(Op::Load),
    ]
}

fn result(code: u8, now: u64) -> AttemptResult {
    match code {
        0..=2 => AttemptResult::Done { outputs: 1 },
        3 => AttemptResult::Dropped,
        4 | 5 => failed(now),
        6 => {
            let reason = FailureReason::Rejected;
            let at = Timestamp(now);
            AttemptResult::Failed { reason, at, after_ms: None }
        }
        _ => AttemptResult::Released,
    }
}

struct World {
    delivery: Delivery,
    model: Model,
    durable: (Cursors, Model),
    /// Each with the model as of it.
    in_flight: VecDeque<(DeliveryChanges, Model)>,
    /// Each lease that was ever granted, and one of its records.
    leases: Vec<(u64, usize)>,
    now: u64,
}

impl World {
    fn info(&self, at: usize) -> RecordInfo {
        RecordInfo::new(self.model.records[at].key)
    }

    fn settle(&mut self, at: usize, result: AttemptResult) {
        let info = self.info(at);
        let is_last = self.delivery.is_last(Offset(at as u64), result);
        let settlement = self.delivery.settle(Offset(at as u64), result, || info);
        self.model.settle(at, result);
        let is_dead_letter = self.model.records[at].state == State::DeadLetter;
        assert_eq!(matches!(settlement, Settlement::DeadLetter(_)), is_dead_letter);
        assert_eq!(is_last, is_dead_letter);
    }

    fn run(&mut self, codes: &[u8]) {
        let mut codes = codes.iter();
        let due = self.delivery.due_records(Timestamp(self.now), codes.len());
        for at in due.into_iter().map(|offset| offset.0 as usize) {
            let is_due = self.delivery.is_due(Offset(at as u64), Timestamp(self.now));
            assert_eq!(is_due, self.model.is_due(at, self.now), "{at}");
            if is_due {
                self.settle(at, result(*codes.next().unwrap(), self.now));
            }
        }
        for code in codes {
            let at = self.model.next;
            let info = self.model.records.get(self.model.next);
            let Some(info) = info.map(|_| self.info(at)) else { return };
            let admission = self.delivery.admit(Offset(at as u64), || info);
            let expected = self.model.admit(at);
            assert_eq!(admission, expected, "{at}");
            match admission {
                Admission::Now => self.settle(at, result(*code, self.now)),
                Admission::Later => self.model.settle(at, AttemptResult::Released),
                Admission::Full => return,
            }
        }
    }

    /// Leases deliverable records to a worker: due ones first, then new ones.
    fn receive(&mut self, max: usize, ms: u64) {
        let id = self.delivery.new_lease(Timestamp(self.now)).unwrap();
        let until = self.now + ms;
        let due = self.delivery.due_records(Timestamp(self.now), max);
        let mut deliverable: Vec<usize> = due.into_iter().map(|offset| offset.0 as usize).collect();
        deliverable.retain(|at| self.delivery.is_due(Offset(*at as u64), Timestamp(self.now)));
        let mut wanted = max;
        for at in deliverable {
            // The one before it may have its key.
            if self.delivery.is_due(Offset(at as u64), Timestamp(self.now)) {
                wanted -= 1;
                self.lease(id, at, until);
            }
        }
        while wanted > 0 && self.model.next < self.model.records.len() {
            let at = self.model.next;
            let info = self.info(self.model.next);
            let admission = self.delivery.admit(Offset(at as u64), || info);
            assert_eq!(admission, self.model.admit(at), "{at}");
            match admission {
                Admission::Now => self.lease(id, at, until),
                Admission::Later => self.model.settle(at, AttemptResult::Released),
                Admission::Full => return,
            }
            wanted -= 1;
        }
    }

    fn lease(&mut self, id: u64, at: usize, until: u64) {
        let info = self.info(at);
        let attempts =
            self.delivery.lease(Lease::own(id, Timestamp(until)), Offset(at as u64), || info);
        assert_eq!(attempts, self.model.records[at].attempts);
        self.model.records[at].state = State::Leased(id, until);
        self.model.next = self.model.next.max(at + 1);
        self.leases.push((id, at));
    }

    fn ack(&mut self, id: u64, at: usize, result: AttemptResult) {
        let offset = Offset(at as u64);
        let is_leased =
            matches!(self.model.records[at].state, State::Leased(lease, _) if lease == id);
        assert_eq!(self.delivery.leased_record(id, offset).is_some(), is_leased);
        let is_last = self.delivery.is_last_leased(id, offset, result);
        let settlement = self.delivery.settle_leased(id, offset, result);
        assert_eq!(settlement.is_some(), is_leased, "only the lease holder can settle a record");
        if is_leased {
            self.model.settle(at, result);
            let is_dead_letter = self.model.records[at].state == State::DeadLetter;
            assert_eq!(matches!(settlement, Some(Settlement::DeadLetter(_))), is_dead_letter);
            assert_eq!(is_last, is_dead_letter);
        }
    }

    /// Fails expired leases, as a driver does.
    fn expire(&mut self) {
        let expired = Vec::from_iter(self.delivery.expired_leases(Timestamp(self.now)));
        let is_expired = |at: &usize| matches!(self.model.records[*at].state, State::Leased(_, until) if until <= self.now);
        assert_eq!(expired.len(), self.model.open().filter(is_expired).count());
        for (id, offset) in expired {
            self.ack(id, offset.0 as usize, failed(self.now));
        }
    }

    fn redrive(&mut self, at: usize) {
        if self.model.records[at].state != State::DeadLetter {
            return;
        }
        let RecordInfo { key, .. } = self.info(at);
        let candidate = RedriveCandidate {
            source: Offset(at as u64),
            position: POSITION,
            since: None,
            is_edited: false,
            changed_calls: None,
            may_repeat_calls: false,
            key,
        };
        let outcomes = self.delivery.redrive(&[candidate], |_| true, Timestamp::ZERO);
        let has_room = self.model.open().count() < self.model.max;
        assert_eq!(outcomes == [RedriveOutcome::Accepted], has_room, "{outcomes:?}");
        if has_room {
            let record = &mut self.model.records[at];
            (record.state, record.is_redriven) = (State::Parked, true);
            (record.attempts, record.retry_at) = (0, 0);
        }
    }

    fn lose(&mut self, from: usize, to: usize) {
        let to = to.min(self.model.records.len());
        // A lane reaches lost records before it skips them.
        if from > self.model.next || from >= to {
            return;
        }
        let before = self.delivery.cursor().counts.lost;
        self.delivery.skip_lost(LostOffsets { from: Offset(from as u64), to: Offset(to as u64) });
        let mut lost = 0;
        for at in from..to {
            let record = &mut self.model.records[at];
            let is_open = matches!(record.state, State::Parked | State::Leased(..));
            if (is_open && !record.is_redriven) || at >= self.model.next {
                (record.state, lost) = (State::Final, lost + 1);
            }
        }
        self.model.next = self.model.next.max(to);
        assert_eq!(self.delivery.cursor().counts.lost, before + lost);
    }

    /// An operator moves the cursor.
    fn reset(&mut self, to: usize) {
        let (cursors, model) = &mut self.durable;
        let changes = Delivery::move_cursor(&cursors.by_lane[&LANE], |delivery| {
            delivery.reset_to(Offset(to as u64));
        });
        changes.records(LANE).for_each(|record| cursors.apply(record));
        model.next = to;
        for (at, record) in model.records.iter_mut().enumerate() {
            record.state = if at >= to { State::New } else { State::Final };
            (record.attempts, record.retry_at, record.is_redriven) = (0, 0, false);
        }
        // The lane's remaining commits are rejected.
        let required = self.delivery.commit().precondition(LANE);
        assert_ne!(required, self.required());
        self.load();
    }

    /// The precondition that the next commit must have.
    fn required(&self) -> Precondition {
        revision_precondition(LANE, Some(&self.durable.0.by_lane[&LANE].record))
    }

    fn durable(&mut self) {
        let Some((changes, model)) = self.in_flight.pop_front() else { return };
        assert_eq!(changes.precondition(LANE), self.required());
        changes.records(LANE).for_each(|record| self.durable.0.apply(record));
        self.durable.1 = model;
    }

    fn load(&mut self) {
        let policy = self.delivery.policy.clone();
        let cursor = &self.durable.0.by_lane[&LANE];
        self.delivery = Delivery::load(policy, cursor, Timestamp(self.now));
        self.model = self.durable.1.clone();
        self.in_flight.clear();
    }

    fn step(&mut self, op: Op) {
        match op {
            Op::Run(codes) => self.run(&codes),
            Op::Receive(max, ms) => self.receive(max, ms),
            Op::Ack(lease, code) => {
                if let Some((id, at)) = self.leases.iter().rev().nth(lease).copied() {
                    self.ack(id, at, result(code, self.now));
                }
            }
            Op::Extend(lease, ms) => {
                let Some((id, at)) = self.leases.iter().rev().nth(lease).copied() else { return };
                let until = self.now + ms;
                let is_extended = self.delivery.extend(id, Offset(at as u64), Timestamp(until));
                let state = &mut self.model.records[at].state;
                let is_leased = matches!(state, State::Leased(lease, _) if *lease == id);
                assert_eq!(is_extended, is_leased);
                if is_leased {
                    *state = State::Leased(id, until);
                }
            }
            Op::Wait(ms) => {
                self.now += ms;
                self.expire();
            }
            Op::Redrive(at) => self.redrive(at % self.model.records.len()),
            Op::Lose(from, to) => self.lose(from, to),
            Op::Reset(to) => self.reset(to),
            Op::Commit => self.in_flight.push_back((self.delivery.commit(), self.model.clone())),
            Op::Durable => self.durable(),
            Op::Load => self.load(),
        }
        self.check();
    }

    fn check(&self) {
        let delivery = &self.delivery;
        let model = &self.model;
        assert_eq!(delivery.cursor().next, Offset(model.next as u64));
        let due = delivery.due_records(Timestamp(self.now), usize::MAX);
        for (at, record) in model.records.iter().enumerate() {
            let offset = Offset(at as u64);
            let parked = delivery.parked_record(offset);
            assert_eq!(parked.is_some(), record.state == State::Parked, "{at}");
            let failed = parked.and_then(|record| record.failed.as_ref());
            let attempts = if parked.is_some() { record.attempts } else { 0 };
            assert_eq!(failed.map_or(0, |failed| failed.attempts), attempts, "{at}");
            assert!(!model.is_due(at, self.now) || due.contains(&offset), "{at} is never read");
        }
        let next = delivery.next_due().or_else(|| delivery.next_lease_expiry());
        assert_eq!(next.is_some(), model.open().count() > 0, "it would wait forever");
        let first = model.open().find(|at| !model.records[*at].is_redriven);
        assert_eq!(delivery.low_watermark().0 as usize, first.unwrap_or(model.next));
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 5_000, ..ProptestConfig::default() })]

    #[test]
    fn delivery_matches_the_model_despite_rejected_commits(
        ops in prop::collection::vec(op(), 0..80),
        keys in prop::collection::vec(1..5_u64, 30),
        order in prop::sample::select(&Order::ALL[..]),
        max in 1..8_usize,
    ) {
        let new = |key: &u64| ModelRecord {
            key: *key, state: State::New, attempts: 0, retry_at: 0, is_redriven: false,
        };
        let model = Model { order, max, next: 0, records: keys.iter().map(new).collect() };
        let durable = (new_cursors(0), model.clone());
        let cursor = &durable.0.by_lane[&LANE];
        let delivery = Delivery::load(policy(order, max as u32), cursor, Timestamp::ZERO);
        let (in_flight, leases) = Default::default();
        let mut world = World { delivery, model, durable, in_flight, leases, now: 0 };
        ops.into_iter().for_each(|op| world.step(op));
    }
}
