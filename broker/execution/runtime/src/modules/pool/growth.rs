//! Bounds the memory by which instances grow during their jobs, without ever denying it.
//!
//! A job that needs more than is left for it waits in a line. The first job in the line has the *turn*: only its own
//! limit applies until it ends. So some job can always finish, and no call fails because of the memory of others.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::{self, Thread};

use parking_lot::Mutex;

use crate::limits::{GROWTH_FREE_BYTES, GROWTH_ORDINARY_BYTES};

/// The memory that running jobs share.
pub(crate) struct GrowthBudget(Mutex<State>);

struct State {
    free: u64,
    /// What jobs beyond [`GROWTH_ORDINARY_BYTES`] must leave free.
    reserve: u64,
    line: VecDeque<Thread>,
}

/// The growth of the job that runs on this thread.
pub(super) struct Growth {
    budget: Arc<GrowthBudget>,
    bytes: u64,
    /// The part that it has taken from the budget.
    charged: u64,
    is_in_line: bool,
    pub(super) has_turn: bool,
}

impl GrowthBudget {
    pub(crate) fn new(bytes: u64) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State { free: bytes, reserve: bytes / 2, line: VecDeque::new() })))
    }
}

impl State {
    fn leave_line(&mut self) {
        let id = thread::current().id();
        self.line.retain(|waiting| waiting.id() != id);
        if let Some(first) = self.line.front() {
            first.unpark();
        }
    }
}

impl Growth {
    pub(super) fn new(budget: &Arc<GrowthBudget>) -> Self {
        Self {
            budget: Arc::clone(budget),
            bytes: 0,
            charged: 0,
            is_in_line: false,
            has_turn: false,
        }
    }

    /// Adds `bytes`, or joins the line and returns false. The thread is unparked when it gets the turn.
    pub(super) fn try_add(&mut self, bytes: u64) -> bool {
        let charge = (self.bytes + bytes).saturating_sub(GROWTH_FREE_BYTES);
        if charge > 0 && !self.has_turn {
            let mut state = self.budget.0.lock();
            let available = state.free + self.charged;
            // The rest is left for smaller jobs.
            let reserve = if charge > GROWTH_ORDINARY_BYTES { state.reserve } else { 0 };
            if charge <= available / 4 && available - charge >= reserve {
                (state.free, self.charged) = (available - charge, charge);
                if std::mem::take(&mut self.is_in_line) {
                    state.leave_line();
                }
            } else {
                if !std::mem::replace(&mut self.is_in_line, true) {
                    state.line.push_back(thread::current());
                }
                self.has_turn = state.line[0].id() == thread::current().id();
                if !self.has_turn {
                    return false;
                }
                (state.free, self.charged) = (available, 0);
            }
        }
        self.bytes += bytes;
        true
    }
}

impl Drop for Growth {
    fn drop(&mut self) {
        if self.charged > 0 || self.is_in_line {
            let mut state = self.budget.0.lock();
            state.free += self.charged;
            state.leave_line();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_jobs_leave_room_for_one_with_the_default_limit() {
        let budget = GrowthBudget::new(4 << 30);
        let grow = |mib: usize| {
            let mut growth = Growth::new(&budget);
            thread::spawn(move || ((0..mib).all(|_| growth.try_add(1 << 20)), growth))
                .join()
                .unwrap()
        };
        let large = [450; 20].map(grow);
        assert!(large.iter().any(|(has_grown, _)| !has_grown));
        assert!(grow(64).0);
    }
}
