//! Fair CPU scheduling: the payer that has used the least time runs next.
//!
//! A *payer* is the party to which a job's time is charged, and has an *account* of the time that
//! it has used. This is start-time fair queueing (Goyal, Vin and Cheng, 1996). An idle payer
//! resumes slightly ahead of the running ones, so it neither waits long nor accumulates credit.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;
use std::time::Duration;

/// By how much a running payer's used time may exceed that of a waiting one before it must yield.
const SLICE: Duration = Duration::from_millis(2);
/// The number of accounts from which on idle ones are pruned.
const PAYERS_MIN: usize = 64;

/// The jobs `T` that are waiting for a core, by payer `P`.
#[derive(Debug)]
pub(super) struct FairQueue<P, T> {
    accounts: HashMap<P, Account<T>>,
    /// The queue's virtual time: the highest used time that any payer had when it was served.
    time: Duration,
    waiting: usize,
}

#[derive(Debug)]
struct Account<T> {
    /// The CPU time that was charged to the payer. After the payer has been idle, it is raised to
    /// the time with which a new payer starts, so that idling earns no credit.
    used: Duration,
    waiting: VecDeque<T>,
    /// Number of jobs that have started and not finished.
    begun: usize,
}

impl<P: Hash + Eq + Clone, T> FairQueue<P, T> {
    pub(super) fn new() -> Self {
        Self { accounts: HashMap::new(), time: Duration::ZERO, waiting: 0 }
    }

    /// Number of waiting jobs.
    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    /// The waiting jobs with their payers, in no particular order.
    pub(super) fn items(&self) -> impl Iterator<Item = (&P, &T)> {
        let accounts = self.accounts.iter();
        accounts.flat_map(|(payer, account)| account.waiting.iter().map(move |item| (payer, item)))
    }

    /// Returns the used time with which a new or idle payer starts.
    fn start(&self) -> Duration {
        self.time.saturating_sub(SLICE)
    }

    /// Returns a payer's account, and creates it if necessary. Raises its used time to that with
    /// which a new payer starts, if it is lower.
    fn account(&mut self, payer: &P) -> &mut Account<T> {
        let start = self.start();
        if self.accounts.len() >= PAYERS_MIN && !self.accounts.contains_key(payer) {
            let is_busy = |account: &Account<T>| account.begun > 0 || !account.waiting.is_empty();
            self.accounts.retain(|_, account| is_busy(account) || account.used > start);
        }

        let new = || Account { used: start, waiting: VecDeque::new(), begun: 0 };
        let account = self.accounts.entry(payer.clone()).or_insert_with(new);
        account.used = account.used.max(start);
        account
    }

    pub(super) fn push(&mut self, payer: &P, item: T) {
        self.account(payer).waiting.push_back(item);
        self.waiting += 1;
    }

    /// Whether the payer whose job is next has no other job that has started.
    pub(super) fn is_first_new(&self) -> bool {
        self.first().is_some_and(|(_, account)| account.begun == 0)
    }

    /// Records that a job has started.
    pub(super) fn begin(&mut self, payer: &P) {
        self.account(payer).begun += 1;
    }

    /// Records that a job has finished.
    pub(super) fn end(&mut self, payer: &P) {
        self.account(payer).begun -= 1;
    }

    /// Charges a payer for time on a core.
    pub(super) fn charge(&mut self, payer: &P, time: Duration) {
        self.account(payer).used += time;
    }

    /// Returns the payer that has used the least time among those with a waiting job.
    fn first(&self) -> Option<(&P, &Account<T>)> {
        let waiting = self.accounts.iter().filter(|(_, account)| !account.waiting.is_empty());
        waiting.min_by_key(|(_, account)| account.used)
    }

    /// Dequeues the next job.
    pub(super) fn next(&mut self) -> Option<(P, T)> {
        let payer = self.first()?.0.clone();
        let account = self.accounts.get_mut(&payer)?;
        let item = account.waiting.pop_front()?;
        self.time = self.time.max(account.used);
        self.waiting -= 1;
        Some((payer, item))
    }

    /// Whether a payer's job must yield after running for `ran`, which has not been charged yet. If
    /// the next job has the same payer, it yields after `own_turn`.
    pub(super) fn should_yield(&self, payer: &P, ran: Duration, own_turn: Duration) -> bool {
        let Some((first, account)) = self.first() else { return false };
        let used = self.accounts.get(payer).map_or_else(|| self.start(), |account| account.used);
        if first == payer { ran >= own_turn } else { used + ran >= account.used + SLICE }
    }

    /// Removes a payer's first waiting job that satisfies `predicate`. Returns `false` if there is
    /// none, for example because it was already dequeued.
    pub(super) fn remove(&mut self, payer: &P, predicate: impl Fn(&T) -> bool) -> bool {
        let Some(account) = self.accounts.get_mut(payer) else { return false };
        let Some(at) = account.waiting.iter().position(predicate) else { return false };
        account.waiting.remove(at);
        self.waiting -= 1;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Runs jobs of these lengths on one core for a second. Returns each payer's milliseconds.
    fn simulate(jobs: &[(&'static str, u32)]) -> HashMap<&'static str, u32> {
        let mut queue = FairQueue::new();
        let mut used = HashMap::new();
        jobs.iter().for_each(|(payer, length)| queue.push(payer, (*length, *length)));
        let mut now = 0;
        while now < 1000 {
            let (payer, (mut left, length)) = queue.next().unwrap();
            let mut ran = 0;
            while left > 0 && !queue.should_yield(&payer, MS * ran, SLICE) {
                (left, ran) = (left - 1, ran + 1);
            }
            queue.charge(&payer, MS * ran);
            now += ran;
            *used.entry(payer).or_default() += ran;
            queue.push(&payer, (if left == 0 { length } else { left }, length));
        }
        used
    }

    #[test]
    fn each_payer_gets_the_same_time_regardless_of_its_jobs() {
        let used =
            simulate(&[("loops", 10_000), ("loops", 10_000), ("loops", 10_000), ("short", 1)]);
        assert!(used["short"] >= 490, "{used:?}");
        let used = simulate(&[("a", 10_000), ("b", 3), ("b", 3), ("c", 1), ("d", 10_000)]);
        assert!(used.values().all(|used| (240..=260).contains(used)), "{used:?}");
    }

    #[test]
    fn an_idle_payer_goes_first_but_has_no_credit() {
        let mut queue = FairQueue::new();
        queue.push(&"busy", 0);
        assert_eq!(queue.next(), Some(("busy", 0)));
        queue.charge(&"busy", MS * 1000);
        queue.push(&"busy", 1);
        assert_eq!(queue.next(), Some(("busy", 1)));
        assert!(!queue.should_yield(&"busy", MS * 1000, SLICE), "no job is waiting");
        queue.push(&"new", 2);
        assert!(queue.should_yield(&"busy", MS, SLICE));
        assert_eq!(queue.next(), Some(("new", 2)));
        queue.push(&"busy", 3);
        assert!(queue.should_yield(&"new", MS * 5, SLICE), "it gets at most one slice");
    }

    #[test]
    fn a_removed_job_does_not_run() {
        let mut queue = FairQueue::new();
        queue.push(&"a", 1);
        queue.push(&"a", 2);
        assert!(queue.remove(&"a", |job| *job == 1));
        assert!(!queue.remove(&"a", |job| *job == 1));
        assert_eq!((queue.waiting(), queue.next(), queue.waiting()), (1, Some(("a", 2)), 0));
    }
}
