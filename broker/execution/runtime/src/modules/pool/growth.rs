//! Bounds the memory by which module instances grow during their jobs, without ever denying it.
//!
//! A *job* is a piece of work on a worker thread. A job that needs more memory than is left for it
//! waits in a *line*. The first job in the line has the *turn*: only its module's own limit applies
//! until it ends. So some job can always finish, and no module invocation fails because of the
//! memory of others.

use std::collections::VecDeque;
use std::sync::Arc;
use std::thread::{self, Thread};

use parking_lot::Mutex;

use crate::limits::{GROWTH_FREE_BYTES, GROWTH_ORDINARY_BYTES};

/// The memory that running jobs share for the growth of their instances.
pub(crate) struct GrowthBudget(Mutex<State>);

struct State {
    /// The bytes that no job has taken.
    free: u64,
    /// The bytes that a job must leave free if it takes more than [`GROWTH_ORDINARY_BYTES`].
    reserve: u64,
    /// The threads of the jobs that wait for memory, in order. The first one has the turn.
    line: VecDeque<Thread>,
}

/// The growth of the instances of the job that runs on this thread. Dropping it returns the memory
/// to the budget.
pub(super) struct Growth {
    budget: Arc<GrowthBudget>,
    /// The total growth so far, in bytes.
    bytes: u64,
    /// The part of the growth that the job has taken from the budget, in bytes.
    charged: u64,
    is_in_line: bool,
    /// Whether the job is first in the line, and so may grow regardless of the budget.
    pub(super) has_turn: bool,
}

impl GrowthBudget {
    pub(crate) fn new(bytes: u64) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State { free: bytes, reserve: bytes / 2, line: VecDeque::new() })))
    }
}

impl State {
    /// Removes the current thread from the line, and wakes the thread that is then first.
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

    /// Allows the job to grow by `bytes` and returns `true`, or else puts it in the line and
    /// returns `false`. Its thread is unparked when it gets the turn. Outside its turn, a job takes
    /// at most a quarter of the memory that is available to it.
    pub(super) fn try_add(&mut self, bytes: u64) -> bool {
        let charge = (self.bytes + bytes).saturating_sub(GROWTH_FREE_BYTES);
        if charge > 0 && !self.has_turn {
            let mut state = self.budget.0.lock();
            let available = state.free + self.charged;
            // The reserve is left for smaller jobs.
            let reserve = if charge > GROWTH_ORDINARY_BYTES { state.reserve } else { 0 };
            if charge <= available / 4 && available - charge >= reserve {
                state.free = available - charge;
                self.charged = charge;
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
                state.free = available;
                self.charged = 0;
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
