//! Deals records to the sessions that wait for them, one at a time and in turns.
//!
//! A session cannot wait while its last lease is being committed. If it had credit left, the others
//! therefore wait briefly for its return; otherwise one of them would get the whole rest of a burst.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::ControlFlow::{self, Break, Continue};

use logmill_model::{Offset, Timestamp};
use logmill_state::internal::Lessee;
use tokio::time::Instant;

use super::lane::QueueLane;
use super::{Leased, QueuedRecord, Receive};
use crate::limits::QUEUE_TURN_WAIT;

/// The open sessions that have waited at a lane, by ID.
#[derive(Default)]
pub(super) struct Turns {
    seats: BTreeMap<u64, Seat>,
    last_turn: u64,
}

struct Seat {
    /// The waiting session with the lowest number is next.
    turn: u64,
    wanted: Option<Receive>,
    /// Until when it waits, or without a request, until when it is expected back.
    until: Instant,
}

/// A session's part of one deal.
struct Hand {
    session: u64,
    turn: u64,
    wanted: Receive,
    leased: Leased,
    bytes: usize,
    is_full: bool,
}

impl Turns {
    /// Lets a session wait. Its earlier request, if any, was canceled.
    pub(super) fn join(&mut self, session: u64, wanted: Receive, until: Instant) {
        let turn = match self.seats.get(&session) {
            Some(seat) => seat.turn,
            None => self.next_turn(),
        };
        self.seats.insert(session, Seat { turn, wanted: Some(wanted), until });
    }

    pub(super) fn retain(&mut self, is_open: impl Fn(u64) -> bool) {
        self.seats.retain(|session, _| is_open(*session));
    }

    /// Whether a session waits, and need not or cannot wait for the return of another.
    pub(super) fn is_ready(&self, now: Instant) -> bool {
        let is_expected = |seat: &Seat| seat.wanted.is_none() && seat.until > now;
        let waiting = self.seats.values().filter(|seat| seat.wanted.is_some());
        let first_end = waiting.map(|seat| seat.until).min();
        first_end.is_some_and(|end| end <= now || !self.seats.values().any(is_expected))
    }

    /// When the next wait ends, of a session or for one.
    pub(super) fn next_end(&self, now: Instant) -> Option<Instant> {
        let seats = self.seats.values().filter(|seat| seat.wanted.is_some() || seat.until > now);
        seats.map(|seat| seat.until).min()
    }

    fn next_turn(&mut self) -> u64 {
        self.last_turn += 1;
        self.last_turn
    }

    /// Takes the requests that are not canceled, in turn.
    fn take_hands(&mut self, now: Instant) -> Vec<Hand> {
        let mut hands = Vec::new();
        for (&session, seat) in &mut self.seats {
            let Some(wanted) = seat.wanted.take() else { continue };
            if wanted.reply.is_closed() {
                seat.until = now;
                continue;
            }
            let leased = Leased { until: Lessee::NO_DEADLINE, ..Leased::default() };
            hands.push(Hand { session, turn: seat.turn, wanted, leased, bytes: 0, is_full: false });
        }
        hands.sort_unstable_by_key(|hand| hand.turn);
        hands
    }

    /// Replies to the sessions whose wait has ended.
    fn end_waits(&mut self, now: Instant) {
        for seat in self.seats.values_mut().filter(|seat| seat.until <= now) {
            if let Some(wanted) = seat.wanted.take() {
                // If it was canceled, nobody needs the reply.
                let _ = wanted.reply.send(Leased::default());
            }
        }
    }
}

impl QueueLane {
    /// Leases up to `max` records to the waiting sessions, and ends the waits that are over.
    pub(super) async fn serve_sessions(&mut self, max: usize) {
        let now = Instant::now();
        if self.can_deal(now) && self.has_available() && self.prepare_lease() {
            let mut hands = self.turns.take_hands(now);
            self.deal(&mut hands, max).await;
            self.note_leased();
            for hand in hands {
                self.hand_over(hand).await;
            }
            // Records that cannot be leased yet must not keep the thread busy.
            tokio::task::coop::consume_budget().await;
        }
        self.turns.end_waits(now);
    }

    async fn deal(&mut self, hands: &mut [Hand], max: usize) {
        let now = self.driver.db.clock.now();
        let credit: usize = hands.iter().map(|hand| hand.wanted.records_max).sum();
        let mut due = self.driver.delivery.oldest_due_records(now, credit.min(max));
        let mut line: VecDeque<usize> = (0..hands.len()).collect();
        for _ in 0..max {
            let Some(&at) = line.front() else { break };
            let Continue(next) = self.next_to_deal(&mut due, now).await else { break };
            let Some(record) = next else { continue };
            let hand = &mut hands[at];
            if hand.leased.records.is_empty() {
                let Some(id) = self.driver.delivery.new_lease(now) else {
                    self.must_commit = true;
                    break;
                };
                hand.leased.id = id;
            }
            let offset = record.offset;
            let fits = self.add(&hand.wanted, &mut hand.leased, &mut hand.bytes, record);
            if fits {
                due.remove(&offset);
                hand.turn = self.turns.next_turn();
            }
            hand.is_full = !fits || hand.leased.records.len() >= hand.wanted.records_max;
            line.pop_front();
            if !hand.is_full {
                line.push_back(at);
            }
        }
        for hand in hands.iter().filter(|hand| !hand.leased.records.is_empty()) {
            self.name_lessee(hand.leased.id, &hand.wanted, now);
        }
    }

    /// The first `due` record, or else a new one. `None` if the caller should try again. Breaks if there
    /// is none.
    async fn next_to_deal(
        &mut self,
        due: &mut BTreeSet<Offset>,
        now: Timestamp,
    ) -> ControlFlow<(), Option<QueuedRecord>> {
        let Some(offset) = due.first().copied() else { return self.admit_new(now).await };
        if self.driver.delivery.is_due(offset, now) {
            match self.parked_record(offset).await {
                Ok(Some(record)) => return Continue(Some(record)),
                Ok(None) => {}
                Err(error) => {
                    self.read_failed(offset, &error);
                    return Break(());
                }
            }
        }
        due.remove(&offset);
        Continue(None)
    }

    /// Replies to a session with the next commit, or lets it wait on if it has no records.
    async fn hand_over(&mut self, hand: Hand) {
        let Hand { session, turn, wanted, mut leased, is_full, .. } = hand;
        if !leased.records.is_empty() {
            leased = self.without_expired(leased).await;
            leased = self.without_unselected(leased).await;
        }
        let Some(seat) = self.turns.seats.get_mut(&session) else { return self.release(leased) };
        if leased.records.is_empty() {
            seat.wanted = Some(wanted);
            return;
        }
        let now = Instant::now();
        seat.turn = turn;
        seat.until = if is_full { now } else { now + QUEUE_TURN_WAIT };
        self.next_commit.leased.push((wanted.reply, leased));
    }
}
