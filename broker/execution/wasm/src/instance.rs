//! A running instance of a module, which handles one record or timer at a time.
//!
//! The *guest* is the module's code, and its *world* is the role in which it is used: consumer,
//! router or filter. An *attempt* is one try at handling a record or timer, and a *verdict* is a
//! consumer's result for it. An instance is *lost* once a trap or a limit has stopped its guest,
//! and cannot be called again.
//! Unless it is an HTTP call, a *call* is an invocation of the guest.

use std::mem;
use std::sync::Arc;

use logmill_model::{
    FailureReason, LogLevel, Message, Output, OutputRef, Record, Timer, Timestamp, Verdict, World,
};
use wasmtime::{Store, UpdateDeadline};

use crate::bindings::logmill::module::types;
use crate::cancel::Interrupt;
use crate::guest::{Guest, Returned};
use crate::host::batch::Batch;
use crate::host::{Host, batch, forward_lines};
use crate::limits::InputSize;
use crate::module::Code;
use crate::shared::Shared;
use crate::{
    BatchDriver, CancelFlag, Failure, Limits, Seed, SharedStateBackend, failure, from_guest,
    to_guest,
};

/// The maximum number of resource handles that one instance may hold.
const HANDLES_MAX: usize = 10_000;

/// The options for creating an instance of a module.
#[derive(Debug, Clone, Copy)]
pub struct InstanceOptions<'a> {
    /// The role in which the module is used: consumer, router or filter.
    pub world: World,
    /// The limits on the instance's memory, and on the time and output of each call.
    pub limits: Limits,
    /// The deployment's configuration as names and values, which is passed to the module's `init`
    /// function.
    pub config: &'a [(String, String)],
    /// The flag that cancels the instance's calls, including `init`.
    pub cancel: &'a CancelFlag,
}

/// The environment of one call of a module: its time, randomness, log and state.
pub struct CallContext<'a> {
    /// The time that the guest sees. During the call, it advances only with the results of HTTP
    /// calls.
    pub now: Timestamp,
    /// The seed of the guest's random numbers. The same seed gives the same numbers.
    pub seed: Seed,
    /// Receives each log line of the guest, in order, after the guest has returned.
    pub log: &'a mut dyn FnMut(LogLevel, &str),
    /// The state of a consumer. With `None`, the state is empty, every idempotency key is free, and
    /// changes are discarded; a guest that uses `keyed-state` or `http.fetch` then fails.
    pub state: Option<SharedStateBackend>,
}

/// The outcome of a call of a consumer in which the module did not fail.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Called {
    /// The guest returned a verdict.
    Verdict(Verdict),
    /// The guest claimed an idempotency key that another record in flight holds, or for which there
    /// is no memory now. Its result was discarded, and the call must be repeated from its start,
    /// later. The instance is kept, unless the guest has also failed.
    Busy,
    /// The call was canceled. The instance is lost.
    Canceled,
    /// The call was stopped because its state cannot be read now. The instance is lost, and the call
    /// must be repeated from its start, later.
    StateUnavailable,
}

/// The reason why a call of the guest has produced no result.
#[derive(Debug)]
pub(crate) enum Stopped {
    /// The guest claimed an idempotency key that another record holds, or for which there is no
    /// memory now; see [`Called::Busy`].
    Busy,
    /// The guest returned an error, trapped or exceeded a limit.
    Failed(Failure),
    /// The broker stopped the call, through no fault of the guest.
    Interrupted(Interrupt),
}

impl Stopped {
    /// Converts the reason into the result of a consumer's call, in which only [`Stopped::Failed`]
    /// is an error.
    fn into_result(self) -> Result<Called, Failure> {
        match self {
            Self::Failed(failure) => Err(failure),
            Self::Busy => Ok(Called::Busy),
            Self::Interrupted(Interrupt::Canceled) => Ok(Called::Canceled),
            Self::Interrupted(Interrupt::StateUnavailable) => Ok(Called::StateUnavailable),
        }
    }
}

impl From<Stopped> for Failure {
    /// Treats every reason as a failure, for calls that cannot be repeated later, such as those of
    /// routers and filters. They have no state, so no key is ever busy in them.
    fn from(stopped: Stopped) -> Self {
        match stopped {
            Stopped::Failed(failure) => failure,
            Stopped::Busy => failure::misuse("claims a key that is busy"),
            Stopped::Interrupted(why) => failure::lost(FailureReason::Trap, why.to_string()),
        }
    }
}

/// An instance of a module in one world. It handles one call at a time; between calls it may move
/// to another thread, which needs a megabyte of free stack.
pub struct Instance {
    world: World,
    limits: Limits,
    shared: Arc<Shared>,
    /// The instance's store and exports; `None` once it is lost, which frees its memory at once.
    running: Option<Running>,
}

/// The parts of an instance that exist until it is lost.
struct Running {
    store: Store<Host>,
    guest: Guest,
}

impl Instance {
    /// Instantiates `code` and runs its `init` function. Both together count as one call, with the
    /// deadline for `init`.
    pub(crate) fn start(
        shared: &Arc<Shared>,
        code: &Code,
        options: InstanceOptions<'_>,
        call: CallContext<'_>,
    ) -> Result<Self, Failure> {
        let InstanceOptions { world, limits, config, cancel } = options;
        let mut store = new_store(shared, &limits, cancel.clone());
        store.data_mut().source.clone_from(&code.source);
        let config = to_guest::config(config);
        let started = run(shared, &mut store, limits.init_deadline_ms, call, |store| {
            let instance = code.pre.instantiate(&mut *store)?;
            let guest = Guest::find(world, code.extensions, &code.pre, store, &instance)?;
            Ok(guest.init(store, &config)?.map(|()| guest))
        });
        match started {
            Ok(guest) => Ok(Self {
                world,
                limits,
                shared: Arc::clone(shared),
                running: Some(Running { store, guest }),
            }),
            Err(stopped) => {
                let failure = Failure::from(stopped);
                Err(failure::lost(failure.reason, format!("init: {}", failure.detail)))
            }
        }
    }

    /// Whether the instance was discarded after a failure. All further calls then fail.
    pub fn is_lost(&self) -> bool {
        self.running.is_none()
    }

    /// Whether the next call should go to a new instance: this one is lost, or has used up half of the
    /// memory that it had left after its first attempt. Memory never shrinks, so a leak in a module or in
    /// its language's runtime would otherwise fail the attempt at a valid record.
    pub fn needs_replacement(&self) -> bool {
        self.running.as_ref().is_none_or(|running| running.store.data().budget.is_running_low())
    }

    /// The size in bytes of the instance's linear memories and tables; 0 if it is lost.
    pub fn memory_bytes(&self) -> u64 {
        self.running.as_ref().map_or(0, |running| running.store.data().budget.bytes())
    }

    /// The memory in bytes that the instance costs the process:
    /// [`memory_bytes`](Self::memory_bytes), plus 32 MiB for each linear memory after the first.
    /// Returns 0 if it is lost.
    pub fn footprint(&self) -> u64 {
        self.running.as_ref().map_or(0, |running| running.store.data().budget.footprint())
    }

    /// Calls a consumer for its verdict on a record. The guest is told that this is not the
    /// record's last attempt.
    ///
    /// # Errors
    /// If the guest returns an error, traps or exceeds a limit.
    pub fn handle(&mut self, message: &Message, call: CallContext<'_>) -> Result<Called, Failure> {
        let attempt = to_guest::attempt(message.attempt, false, message.first_failed_ts);
        let returned = self.call(call, InputSize::from_record(&message.record), |guest, store| {
            guest.handle(message, attempt, store)
        });
        self.conclude(returned, &message.record)
    }

    /// Calls a stream module for its verdict on a timer that has fired. `attempt` is 1 for the
    /// first attempt.
    ///
    /// # Errors
    /// If the guest returns an error, traps or exceeds a limit.
    pub fn on_timer(
        &mut self,
        timer: &Timer,
        attempt: u32,
        call: CallContext<'_>,
    ) -> Result<Called, Failure> {
        let attempt = to_guest::attempt(attempt, false, None);
        let returned = self
            .call(call, InputSize::default(), |guest, store| guest.on_timer(timer, attempt, store));
        self.conclude(returned, &Record::default())
    }

    /// Converts what a consumer has `returned` for the record `input` into the result of the call,
    /// with its HTTP requests added to the outputs. The instance is lost if the outputs exceed
    /// their limits.
    fn conclude(
        &mut self,
        returned: Result<types::Verdict, Stopped>,
        input: &Record,
    ) -> Result<Called, Failure> {
        let verdict = match returned {
            Ok(verdict) => verdict,
            Err(stopped) => return stopped.into_result(),
        };
        let running = self.running.as_mut().expect("a call that returns keeps its instance");
        let requests = &mut running.store.data_mut().requests;
        let called = from_guest::verdict(&verdict, requests.bytes_left()).map(|verdict| {
            Called::Verdict(requests.complete(verdict, || input).map(OutputRef::to_output))
        });
        requests.clear();
        if called.is_err() {
            self.running = None;
        }
        called
    }

    /// Whether the instance is a consumer that exports a known version of `batch-handler`, and is
    /// not lost.
    pub fn supports_batches(&self) -> bool {
        matches!(self.running, Some(Running { guest: Guest::Consumer { batch: Some(_), .. }, .. }))
    }

    /// Calls a consumer for the current attempt of `driver`, and for each attempt that the driver
    /// begins after it.
    ///
    /// Returns the driver, and the result of its current attempt if the driver has not settled that
    /// one; this result is never a verdict. A guest that misbehaves after the driver has ended the
    /// batch affects no record. [`is_lost`](Self::is_lost) reports whether the instance survived.
    pub fn handle_batch(
        &mut self,
        driver: Box<dyn BatchDriver>,
    ) -> (Box<dyn BatchDriver>, Option<Result<Called, Failure>>) {
        // Collects the log lines that the guest wrote after the last attempt was settled.
        let mut lines = Vec::new();
        let mut log = |level: LogLevel, text: &str| lines.push((level, text.to_owned()));
        let call = CallContext {
            now: driver.attempt().now,
            seed: driver.seed(),
            log: &mut log,
            state: None,
        };
        let input = InputSize::from_record(driver.attempt().record);
        let mut batch = Some(Batch::new(driver, self.limits));
        let returned = self.call(call, input, |guest, store| {
            // The host owns the batch during the call, and it must survive the loss of the store.
            mem::swap(&mut store.data_mut().batch, &mut batch);
            let returned = batch::run(guest, store);
            mem::swap(&mut store.data_mut().batch, &mut batch);
            returned.map(|()| Some(Ok(())))
        });
        let Batch { mut driver, has_ended, .. } = batch.expect("the batch was swapped back");

        // A busy claim ends the batch without settling its attempt, so the caller must get that result.
        if has_ended && !matches!(returned, Err(Stopped::Busy)) {
            if let Err(stopped) = returned {
                tracing::debug!("a module failed after its batch: {}", Failure::from(stopped));
            }
            return (driver, None);
        }

        for (level, text) in lines {
            driver.log(level, &text);
        }
        let result = match returned {
            Ok(()) => {
                self.running = None;
                Err(failure::misuse("returned from `handle-batch` without settling the record"))
            }
            Err(stopped) => stopped.into_result(),
        };
        (driver, Some(result))
    }

    /// Calls a router for the records that it adds to other topics for this one.
    ///
    /// # Errors
    /// If the guest returns an error, traps or exceeds a limit.
    pub fn route(
        &mut self,
        message: &Message,
        call: CallContext<'_>,
    ) -> Result<Vec<Output>, Failure> {
        let outputs =
            self.call(call, InputSize::from_record(&message.record), |guest, store| {
                guest.route(message, store)
            })?;
        let bytes_max = self.limits.output_bytes;
        let mut outputs =
            from_guest::outputs(&outputs, bytes_max).inspect_err(|_| self.running = None)?;
        from_guest::restore_roles(&mut outputs, &message.record);
        Ok(outputs.iter().map(OutputRef::to_output).collect())
    }

    /// Calls a filter to decide whether its subscriber, queue or webhook receives a record.
    ///
    /// # Errors
    /// If the guest returns an error, traps or exceeds a limit.
    pub fn matches(&mut self, message: &Message, call: CallContext<'_>) -> Result<bool, Failure> {
        Ok(self.call(call, InputSize::from_record(&message.record), |guest, store| {
            guest.matches(message, store)
        })?)
    }

    /// Runs `invoke`, which calls a function of the guest, under the limits for an input of this
    /// size. Discards the instance if the guest was stopped within its code.
    fn call<R>(
        &mut self,
        call: CallContext<'_>,
        input: InputSize,
        invoke: impl FnOnce(&Guest, &mut Store<Host>) -> Returned<R>,
    ) -> Result<R, Stopped> {
        let Some(Running { store, guest }) = &mut self.running else {
            return Err(Stopped::Failed(failure::lost(
                FailureReason::Trap,
                "the instance was lost by an earlier failure".to_owned(),
            )));
        };

        let world = self.world;
        let result = run(&self.shared, store, self.limits.deadline_ms, call, |store| {
            store.data_mut().set_input(input);
            let returned = invoke(guest, store)?;
            Ok(returned.unwrap_or_else(|| Err(format!("a {world} has no such function"))))
        });

        store.data_mut().budget.end();
        let has_busy_claim = mem::take(&mut store.data_mut().has_busy_claim);
        match &result {
            // The guest was stopped within its code and can't be entered again.
            Err(Stopped::Interrupted(_)) => self.running = None,
            Err(Stopped::Failed(failure)) if failure.instance_lost => self.running = None,
            _ => {}
        }
        if has_busy_claim { Err(Stopped::Busy) } else { result }
    }
}

/// Creates the Wasmtime store for an instance with these limits. About once a millisecond while the
/// guest runs, the store checks its deadline and its cancellation, and may pause it for other work.
pub(crate) fn new_store(shared: &Shared, limits: &Limits, cancel: CancelFlag) -> Store<Host> {
    let mut store = Store::new(&shared.engine, Host::new(limits, cancel.clone()));
    store.data_mut().budget.ask_before_growth(shared.before_growth, cancel);
    store.limiter(|host| &mut host.budget);
    let between_ticks = shared.between_ticks;
    store.epoch_deadline_callback(move |mut store| {
        let host = store.data_mut();
        host.tick()?;
        if let Some(pause) = between_ticks {
            pause(&|| host.cancel.is_canceled());
        }
        if host.cancel.is_canceled() {
            return Err(Interrupt::Canceled.into());
        }
        Ok(UpdateDeadline::Continue(1))
    });
    store.set_hostcall_fuel(limits.fuel());
    store.set_max_component_handles(HANDLES_MAX);
    store
}

/// Runs `guest`, which executes guest code in `store`, with the deadline and the context of one
/// call. Then classifies its result, and forwards its log lines.
pub(crate) fn run<R>(
    shared: &Shared,
    store: &mut Store<Host>,
    deadline_ms: u64,
    call: CallContext<'_>,
    guest: impl FnOnce(&mut Store<Host>) -> wasmtime::Result<Result<R, String>>,
) -> Result<R, Stopped> {
    let host = store.data_mut();
    host.begin(call.now, deadline_ms);
    host.seed = call.seed;
    host.state = call.state;
    store.set_epoch_deadline(1);

    let result = {
        let _ticking = shared.ticker.run();
        guest(store)
    };

    let host = store.data_mut();
    host.state = None;
    host.lines.lock().finish();
    let outcome = match result {
        Ok(Ok(returned)) => Ok(returned),
        Ok(Err(text)) => Err(Stopped::Failed(failure::returned(&text, &host.budget))),
        Err(error) => Err(match error.downcast_ref() {
            Some(why) => Stopped::Interrupted(*why),
            None => Stopped::Failed(failure::stopped(&error, &host.budget, &host.lines)),
        }),
    };
    forward_lines(&host.lines, host.is_waiting, call.log);
    outcome
}
