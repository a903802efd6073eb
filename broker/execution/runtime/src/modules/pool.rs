//! The thread pool that runs modules. Invoking a module is synchronous, so it stays off the async
//! runtime.
//!
//! A *job* is a closure that a *worker* thread executes, and a *guest* is the module code that it
//! runs. One job runs per core. Each is charged to a *payer*, which is a deployment, and the payer
//! that has used the least CPU time runs first (`pool/fair_queue.rs`).
//!
//! Long-running guests are preempted: [`yield_if_preempted`] is called about once per millisecond
//! on the guest's thread, and parks it if another job is due. The job of an idle deployment starts
//! without waiting for that. A busy deployment thus takes only its fair share.
//!
//! Taking turns has a cost: a lane commits at the end of each turn, and a preempted guest keeps a
//! thread and an instance. So the lanes of one deployment take long turns while all that wait have
//! a backlog. Any other job is *live*, and shortens the turns while it waits.

mod fair_queue;
mod growth;

use std::cell::Cell;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use logmill_model::DeploymentName;
use parking_lot::{Condvar, Mutex, MutexGuard};
use tokio::sync::oneshot;

use crate::limits::{RUN_TIME_MAX, SHARED_RUN_TIME_MAX, SLOW_JOB, WORKERS_MAX};
use crate::{Error, StateError};
use fair_queue::FairQueue;
use growth::Growth;
pub(super) use growth::GrowthBudget;

/// How often a paused guest checks for cancellation.
const CANCEL_CHECK: Duration = Duration::from_millis(20);

/// How long idle worker threads in excess of the cores are kept after one was last needed.
const SPARE_WORKER_KEPT: Duration = Duration::from_secs(10);
/// The niceness that is added to the thread of a slow job. Any more would delay others that wait
/// for its locks.
const SLOW_NICENESS: i32 = 5;

/// The deployment that is charged for a job's CPU time. All jobs with `None`, such as trials of
/// undeployed modules, share one account.
pub(crate) type Payer = Option<DeploymentName>;

type Job = Box<dyn FnOnce() + Send>;

/// How soon a job should start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// The job's latency matters, so the running jobs take short turns while it waits.
    Live,
    /// The job continues a backlog, so only its throughput matters.
    Backlog,
}

/// A handle to a pool of worker threads that run modules.
#[derive(Clone)]
pub struct Pool(Arc<Shared>);

/// A guard that makes the pool act as if a live job were waiting, until it is dropped. See
/// [`Pool::announce_live_job`].
pub(crate) struct AnnouncedJob(Arc<Shared>);

impl Drop for AnnouncedJob {
    fn drop(&mut self) {
        self.0.announced.fetch_sub(1, Ordering::Relaxed);
    }
}

struct Shared {
    state: Mutex<State>,
    /// Signaled when a job may run, or the pool is closed.
    work: Condvar,
    /// The number of jobs that wait for a core, plus those running in excess of the cores.
    waiting: AtomicUsize,
    /// The number of live jobs that cannot be queued until a running job ends. See
    /// [`Pool::announce_live_job`].
    announced: AtomicUsize,
    cores: usize,
    /// The niceness that the worker threads add to that of the process.
    niceness: i32,
    /// The memory by which the instances of running jobs may grow.
    memory: Arc<GrowthBudget>,
}

struct State {
    queue: FairQueue<Payer, Waiting>,
    /// The jobs that were granted a core, but that no worker thread has picked up yet.
    granted: VecDeque<(Payer, Job)>,
    /// The number of jobs that have a core. It may briefly reach twice the number of cores.
    running: usize,
    /// The number of worker threads.
    workers: usize,
    /// The number of worker threads without a job, including those that are starting.
    idle: usize,
    /// When the pool last had fewer idle worker threads than cores. Idle workers in excess of the
    /// cores exit [`SPARE_WORKER_KEPT`] after that.
    spares_needed_at: Instant,
    closed: bool,
}

/// Work that is waiting for a core.
enum Waiting {
    /// A job that has not started.
    Job(Job, Urgency),
    /// A job that was preempted.
    Paused(Arc<Paused>),
}

impl Waiting {
    fn is_live(&self) -> bool {
        matches!(self, Self::Job(_, Urgency::Live))
    }
}

/// A preempted job, whose thread is parked in the middle of a module invocation.
struct Paused {
    thread: Thread,
    may_run: AtomicBool,
}

/// The bookkeeping for the job that the current worker thread is running.
struct RunningJob {
    pool: Arc<Shared>,
    payer: Payer,
    /// When the job last got a core.
    since: Instant,
    /// The time that the job had run before it last got a core.
    before: Duration,
    /// Whether the job has run so long that its thread's priority was lowered.
    is_slow: bool,
    growth: Growth,
}

thread_local! {
    static RUNNING_JOB: Cell<Option<RunningJob>> = const { Cell::new(None) };
}

/// Pauses this thread's job if another one is due to run, until it gets a core again. Returns early
/// once `is_canceled` is true. Does nothing outside a pool.
pub fn yield_if_preempted(is_canceled: &dyn Fn() -> bool) {
    if let Some(mut job) = RUNNING_JOB.take() {
        job.yield_if_preempted(is_canceled);
        RUNNING_JOB.set(Some(job));
    }
}

/// Pauses this thread's job until its instances may grow by `bytes`. Returns early once
/// `is_canceled` is true. Does nothing outside a pool.
pub fn wait_for_memory(bytes: u64, is_canceled: &dyn Fn() -> bool) {
    if let Some(mut job) = RUNNING_JOB.take() {
        job.wait_for_memory(bytes, is_canceled);
        RUNNING_JOB.set(Some(job));
    }
}

impl Pool {
    /// Starts a pool with one worker thread for each core. The threads add `niceness` to that of
    /// the process.
    pub(crate) fn start(
        cores: usize,
        niceness: i32,
        memory: Arc<GrowthBudget>,
    ) -> std::io::Result<Self> {
        let cores = cores.max(1);
        let state = State {
            queue: FairQueue::new(),
            granted: VecDeque::new(),
            running: 0,
            workers: 0,
            idle: 0,
            spares_needed_at: Instant::now(),
            closed: false,
        };
        let shared = Arc::new(Shared {
            state: state.into(),
            work: Condvar::new(),
            waiting: AtomicUsize::new(0),
            announced: AtomicUsize::new(0),
            cores,
            niceness,
            memory,
        });

        for _ in 0..cores {
            Shared::start_worker(&shared, &mut shared.lock())?;
        }
        Ok(Self(shared))
    }

    /// Returns the maximum number of worker threads, including those of preempted jobs.
    pub fn workers_max(&self) -> usize {
        self.0.cores + WORKERS_MAX
    }

    /// Whether a running job of this payer should end soon, to free its core for another payer or
    /// for a live job.
    pub(crate) fn is_contended(&self, payer: &Payer) -> bool {
        if self.0.announced.load(Ordering::Relaxed) > 0 {
            return true;
        }
        if self.0.waiting.load(Ordering::Relaxed) == 0 {
            return false;
        }
        let state = self.0.lock();
        state.running > self.0.cores || state.has_urgent_waiter(payer)
    }

    /// Makes running jobs take short turns until the result is dropped, as if a live job were
    /// queued. This is for a lane that waits outside the pool, because its deployment already has
    /// as many jobs as it may.
    pub(crate) fn announce_live_job(&self) -> AnnouncedJob {
        self.0.announced.fetch_add(1, Ordering::Relaxed);
        AnnouncedJob(Arc::clone(&self.0))
    }

    /// Runs a job on a worker, and returns its result.
    ///
    /// # Errors
    /// [`StateError::ShuttingDown`] if the pool is closed; [`StateError::Panicked`] if the job
    /// panicked.
    pub async fn run<T, F>(&self, payer: Payer, job: F) -> Result<T, Error>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        self.begin(payer, Urgency::Live, job)?.await
    }

    /// Queues a job for a worker, and returns a future of its result. Callers limit how many jobs
    /// wait.
    ///
    /// # Errors
    /// [`StateError::ShuttingDown`] if the pool is closed. The future returns
    /// [`StateError::Panicked`] if the job panicked.
    pub(crate) fn begin<T, F>(
        &self,
        payer: Payer,
        urgency: Urgency,
        job: F,
    ) -> Result<impl Future<Output = Result<T, Error>> + use<T, F>, Error>
    where
        T: Send + 'static,
        F: FnOnce() -> T + Send + 'static,
    {
        let (reply, result) = oneshot::channel();
        let job = move || {
            // Skip the job if the caller has stopped waiting.
            if !reply.is_closed() {
                let _ = reply.send(job());
            }
        };

        let mut state = self.0.lock();
        if state.closed {
            return Err(StateError::ShuttingDown.into());
        }
        state.queue.push(&payer, Waiting::Job(Box::new(job), urgency));
        drop(self.0.grant(state, 0));
        let panicked = |_| Error::State(StateError::Panicked("a module call did not finish"));
        Ok(async move { result.await.map_err(panicked) })
    }

    /// Closes the pool. Workers exit once the queue is empty.
    pub(crate) fn close(&self) {
        self.0.lock().closed = true;
        self.0.work.notify_all();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Grants free cores to the next jobs, and wakes or starts a thread for each. The first job of
    /// an idle payer may exceed the number of cores. The calling thread will itself pick up the
    /// first `taken` granted jobs.
    fn grant<'a>(
        self: &'a Arc<Self>,
        mut state: MutexGuard<'a, State>,
        taken: usize,
    ) -> MutexGuard<'a, State> {
        let first = state.granted.len().max(taken);
        while state.running < self.cores
            || (state.running < 2 * self.cores && state.queue.is_first_new())
        {
            let Some((payer, waiting)) = state.queue.next() else { break };
            state.running += 1;
            match waiting {
                Waiting::Job(job, _) => {
                    state.queue.begin(&payer);
                    state.granted.push_back((payer, job));
                }
                Waiting::Paused(guest) => guest.resume(),
            }
        }

        let excess = state.running.saturating_sub(self.cores);
        self.waiting.store(state.queue.waiting() + excess, Ordering::Relaxed);

        for number in first..state.granted.len() {
            if number >= state.idle
                && let Err(error) = Self::start_worker(self, &mut state)
            {
                // The next free worker takes the job.
                tracing::warn!(%error, "failed to spawn a module worker thread");
                break;
            }
            self.work.notify_one();
        }
        state
    }

    fn start_worker(shared: &Arc<Self>, state: &mut State) -> std::io::Result<()> {
        let worker = Arc::clone(shared);
        thread::Builder::new().name("guest".into()).spawn(move || worker.work())?;
        state.workers += 1;
        state.idle += 1;
        Ok(())
    }

    /// The loop of a worker thread. It exits when the pool is closed, when the thread is no longer
    /// needed, or after a slow job.
    fn work(self: &Arc<Self>) {
        // On failure, guests merely compete with the broker for CPU.
        let _ = logmill_platform::current().lower_thread_priority(self.niceness);
        logmill_matching::yield_with(|| yield_if_preempted(&|| false));

        let mut state = self.lock();
        loop {
            if let Some((payer, job)) = state.granted.pop_front() {
                state.idle -= 1;
                if state.idle < self.cores {
                    state.spares_needed_at = Instant::now();
                }
                drop(state);

                RUNNING_JOB.set(Some(RunningJob::new(self, payer)));
                // A panic aborts only the job, and its caller gets an error.
                let _ = catch_unwind(AssertUnwindSafe(job));
                let finished = RUNNING_JOB.take();

                state = self.lock();
                state.running -= 1;
                state.idle += 1;
                let mut is_slow = false;
                if let Some(finished) = finished {
                    state.queue.charge(&finished.payer, finished.since.elapsed());
                    state.queue.end(&finished.payer);
                    is_slow = finished.is_slow;
                }

                if is_slow {
                    // Exit, because a thread cannot raise its priority again.
                    state.remove_idle_worker();
                    return drop(self.grant(state, 0));
                }
                state = self.grant(state, 1);
            } else if (state.closed && state.queue.waiting() == 0)
                || state.has_unneeded_worker(self.cores)
            {
                state.remove_idle_worker();
                if state.closed {
                    self.work.notify_all();
                }
                return;
            } else if state.idle > self.cores {
                let unneeded_at = state.spares_needed_at + SPARE_WORKER_KEPT;
                self.work.wait_until(&mut state, unneeded_at);
            } else {
                self.work.wait(&mut state);
            }
        }
    }
}

impl State {
    /// Stops counting an idle worker thread that is about to exit.
    fn remove_idle_worker(&mut self) {
        self.workers -= 1;
        self.idle -= 1;
    }

    /// Whether a job of another payer, or a live job, waits for a core.
    fn has_urgent_waiter(&self, payer: &Payer) -> bool {
        self.queue.items().any(|(other, waiting)| other != payer || waiting.is_live())
    }

    /// Whether an idle worker should exit.
    fn has_unneeded_worker(&self, cores: usize) -> bool {
        self.idle > cores && self.spares_needed_at.elapsed() >= SPARE_WORKER_KEPT
    }

    /// Returns how long a job may run while the next waiting job has the same payer. A lane ends
    /// its run by itself after [`SHARED_RUN_TIME_MAX`] or [`RUN_TIME_MAX`]. Allowing twice that
    /// preempts only a slow module invocation.
    fn own_turn(&self, payer: &Payer) -> Duration {
        2 * if self.has_urgent_waiter(payer) { SHARED_RUN_TIME_MAX } else { RUN_TIME_MAX }
    }

    /// Whether there is no thread for another job, so that none may give up its core.
    fn is_full(&self) -> bool {
        self.workers >= WORKERS_MAX && self.idle == 0
    }
}

impl Paused {
    fn resume(&self) {
        self.may_run.store(true, Ordering::Release);
        self.thread.unpark();
    }
}

impl RunningJob {
    fn new(pool: &Arc<Shared>, payer: Payer) -> Self {
        Self {
            pool: Arc::clone(pool),
            payer,
            since: Instant::now(),
            before: Duration::ZERO,
            is_slow: false,
            growth: Growth::new(&pool.memory),
        }
    }

    fn yield_if_preempted(&mut self, is_canceled: &dyn Fn() -> bool) {
        let ran = self.since.elapsed();
        if !self.is_slow && self.before + ran >= SLOW_JOB {
            self.is_slow = true;
            // On failure, the job merely keeps its priority.
            let _ = logmill_platform::current().lower_thread_priority(SLOW_NICENESS);
        }

        if self.pool.waiting.load(Ordering::Relaxed) == 0 {
            return;
        }
        let mut state = self.pool.lock();
        let is_crowded = state.running > self.pool.cores;
        let is_turn_over = state.queue.should_yield(&self.payer, ran, state.own_turn(&self.payer));
        if state.is_full() || !(is_crowded || is_turn_over) {
            return;
        }

        let guest = Arc::new(Paused { thread: thread::current(), may_run: AtomicBool::new(false) });
        state.queue.charge(&self.payer, ran);
        state.queue.push(&self.payer, Waiting::Paused(Arc::clone(&guest)));
        state.running -= 1;
        drop(self.pool.grant(state, 0));

        while !guest.may_run.load(Ordering::Acquire) {
            thread::park_timeout(CANCEL_CHECK);
            // Jobs that wait for this one to release its memory may hold all cores.
            let is_awaited = self.growth.has_turn && self.pool.lock().is_full();
            if (is_awaited || is_canceled()) && self.take_back(&guest) {
                break;
            }
        }
        self.since = Instant::now();
        self.before += ran;
    }

    /// Waits until the job may grow by `bytes`. Gives up its core meanwhile, unless there is no
    /// thread for another job.
    fn wait_for_memory(&mut self, bytes: u64, is_canceled: &dyn Fn() -> bool) {
        // How long the job ran before it gave up its core; `None` while it still has it.
        let mut ran = None;
        while !self.growth.try_add(bytes) && !is_canceled() {
            if ran.is_none()
                && let mut state = self.pool.lock()
                && !state.is_full()
            {
                state.queue.charge(&self.payer, *ran.insert(self.since.elapsed()));
                state.running -= 1;
                drop(self.pool.grant(state, 0));
            }
            thread::park_timeout(CANCEL_CHECK);
        }

        if let Some(ran) = ran {
            // If this exceeds the number of cores, some job yields at its next check.
            let mut state = self.pool.lock();
            state.running += 1;
            drop(self.pool.grant(state, 0));
            self.since = Instant::now();
            self.before += ran;
        }
    }

    /// Takes a preempted job out of the queue, so that it resumes at once. Returns `false` if it
    /// was already scheduled.
    fn take_back(&self, guest: &Arc<Paused>) -> bool {
        let mut state = self.pool.lock();
        let is_guest = |waiting: &Waiting| matches!(waiting, Waiting::Paused(paused) if Arc::ptr_eq(paused, guest));
        let taken = state.queue.remove(&self.payer, is_guest);
        state.running += usize::from(taken);
        taken
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn payer(name: &str) -> Payer {
        Some(name.parse().unwrap())
    }

    /// Spins until `end` is set.
    fn spin(end: Arc<AtomicBool>) -> impl FnOnce() {
        move || {
            while !end.load(Ordering::Relaxed) {
                yield_if_preempted(&|| false);
            }
        }
    }

    #[tokio::test]
    async fn jobs_that_need_much_memory_take_turns_and_delay_no_small_one() {
        let pool = Pool::start(1, 0, GrowthBudget::new(100 << 20)).unwrap();
        let end = Arc::new(AtomicBool::new(false));
        let grown = Arc::new(AtomicUsize::new(0));
        let mut large = Vec::new();
        for name in ["a", "b", "c"] {
            let (started, has_started) = oneshot::channel();
            let (grown, spin) = (Arc::clone(&grown), spin(Arc::clone(&end)));
            let job = move || {
                started.send(()).unwrap();
                (0..1000).for_each(|_| wait_for_memory(1 << 20, &|| false));
                assert_eq!(grown.fetch_add(1, Ordering::SeqCst), 0);
                spin();
                grown.fetch_sub(1, Ordering::SeqCst);
            };
            large.push(pool.begin(payer(name), Urgency::Live, job).unwrap());
            has_started.await.unwrap();
        }
        // Together they exceed the budget, unless each returns its memory.
        for _ in 0..20 {
            pool.run(payer("small"), || wait_for_memory(12 << 20, &|| false)).await.unwrap();
        }
        pool.run(payer("canceled"), || wait_for_memory(1 << 30, &|| true)).await.unwrap();
        end.store(true, Ordering::Relaxed);
        for job in large {
            job.await.unwrap();
        }
        pool.close();
    }

    #[tokio::test]
    async fn endless_jobs_starve_neither_others_nor_each_other() {
        let pool = Pool::start(2, 0, GrowthBudget::new(0)).unwrap();
        let end = Arc::new(AtomicBool::new(false));
        let mut loops = Vec::new();
        for name in ["a", "b", "c"] {
            for _ in 0..8 {
                loops.push(pool.begin(payer(name), Urgency::Live, spin(Arc::clone(&end))).unwrap());
            }
        }
        for _ in 0..20 {
            pool.run(payer("d"), || ()).await.unwrap();
        }
        // Another job of a busy payer is scheduled too.
        pool.run(payer("a"), || ()).await.unwrap();
        end.store(true, Ordering::Relaxed);
        for job in loops {
            job.await.unwrap();
        }
        pool.close();
        assert!(pool.run(None, || ()).await.is_err());
    }

    #[tokio::test]
    async fn a_canceled_job_exits_without_being_scheduled() {
        let pool = Pool::start(1, 0, GrowthBudget::new(0)).unwrap();
        let end = Arc::new(AtomicBool::new(false));
        let canceled = Arc::new(AtomicBool::new(false));
        let seen = Arc::clone(&canceled);
        let (begun, has_begun) = mpsc::sync_channel(1);
        let first = move || {
            let _ = begun.send(());
            while !seen.load(Ordering::Relaxed) {
                yield_if_preempted(&|| seen.load(Ordering::Relaxed));
            }
        };
        let first = pool.begin(payer("a"), Urgency::Live, first).unwrap();
        has_begun.recv().unwrap();
        // This one never yields.
        let other = Arc::clone(&end);
        let (begun, has_begun) = mpsc::sync_channel(1);
        let other = pool.begin(payer("b"), Urgency::Live, move || {
            let _ = begun.send(());
            while !other.load(Ordering::Relaxed) {
                thread::yield_now();
            }
        });
        has_begun.recv().unwrap();
        canceled.store(true, Ordering::Relaxed);
        first.await.unwrap();
        end.store(true, Ordering::Relaxed);
        other.unwrap().await.unwrap();
    }

    #[tokio::test]
    async fn only_its_own_backlog_lets_a_job_take_a_long_turn() {
        let cases = [
            ("a", Urgency::Backlog, false),
            ("a", Urgency::Live, true),
            ("b", Urgency::Backlog, true),
        ];
        for (other, urgency, is_contended) in cases {
            let pool = Pool::start(1, 0, GrowthBudget::new(0)).unwrap();
            let (release, released) = mpsc::sync_channel::<()>(0);
            let released = Arc::new(Mutex::new(released));
            let blocked = || {
                let released = Arc::clone(&released);
                move || released.lock().recv().unwrap_err()
            };
            let running = pool.begin(payer("a"), Urgency::Backlog, blocked()).unwrap();
            let waiting = pool.begin(payer(other), urgency, blocked()).unwrap();
            assert_eq!(pool.is_contended(&payer("a")), is_contended, "{other} {urgency:?}");
            drop(release);
            running.await.unwrap();
            waiting.await.unwrap();
            pool.close();
        }
    }

    #[test]
    fn an_announced_job_shortens_turns_like_a_queued_one() {
        let pool = Pool::start(1, 0, GrowthBudget::new(0)).unwrap();
        let announced = pool.announce_live_job();
        assert!(pool.is_contended(&payer("a")));
        drop(announced);
        assert!(!pool.is_contended(&payer("a")));
        pool.close();
    }

    #[tokio::test]
    async fn a_panic_is_reported_to_the_caller_and_the_pool_keeps_working() {
        let pool = Pool::start(1, 0, GrowthBudget::new(0)).unwrap();
        let panicked = pool.run(None, || assert!(std::hint::black_box(false), "on purpose")).await;
        assert!(matches!(panicked, Err(Error::State(StateError::Panicked(_)))));
        assert_eq!(pool.run(None, || 7).await.unwrap(), 7);
    }
}
