//! A running instance of a module, called for one record at a time.

use std::sync::Arc;

use logmill_model::{FailureReason, LogLevel, Message, Output, Timestamp, Verdict, World};
use wasmtime::component::InstancePre;
use wasmtime::{Store, UpdateDeadline};

use crate::bindings::logmill::module::types;
use crate::guest::Guest;
use crate::host::{Host, Requests};
use crate::runtime::Shared;
use crate::{CancelFlag, Failure, Limits, Seed, SharedStateBackend, failure, from_guest, to_guest};

/// Hostcall fuel per byte of the output limit. Lists and strings take more space while they are
/// lifted than in a record.
const FUEL_PER_OUTPUT_BYTE: u64 = 4;
/// Minimum hostcall fuel per call, in bytes.
const FUEL_BYTES_MIN: u64 = 1 << 20;
/// Maximum resource handles of one instance.
const HANDLES_MAX: usize = 10_000;

/// How an instance uses its module.
#[derive(Debug, Clone, Copy)]
pub struct InstanceOptions<'a> {
    /// The world to instantiate.
    pub world: World,
    /// Its limits.
    pub limits: Limits,
    /// Passed to `init`.
    pub config: &'a [(String, String)],
    /// Cancels its calls, including `init`.
    pub cancel: &'a CancelFlag,
}

/// The context of a call, and the receiver of its log.
pub struct CallContext<'a> {
    /// The time of the call; it does not advance during the call.
    pub now: Timestamp,
    /// The same seed gives the same random bytes.
    pub seed: Seed,
    /// Called after the guest returned, once for each log line, in order.
    pub log: &'a mut dyn FnMut(LogLevel, &str),
    /// The state of a consumer. With None, the state is empty, every key is free, and changes are
    /// discarded.
    pub state: Option<SharedStateBackend>,
}

/// The result of a successful call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Called {
    /// The guest returned a verdict.
    Verdict(Verdict),
    /// The call was stopped at a key that another record in flight has claimed. The instance is
    /// lost, and the call must be repeated from its start, later.
    Busy,
    /// The call was canceled. The instance is lost.
    Canceled,
}

/// Why guest code did not return.
#[derive(Debug)]
pub(crate) enum Stopped {
    Failed(Failure),
    Interrupted(Interrupt),
}

/// Why a call was stopped without a fault of the guest.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(crate) enum Interrupt {
    #[error("its key is claimed by another record in flight")]
    Busy,
    #[error("canceled by the broker")]
    Canceled,
}

impl From<Stopped> for Failure {
    /// Without state, no key is ever busy.
    fn from(stopped: Stopped) -> Self {
        match stopped {
            Stopped::Failed(failure) => failure,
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
    /// None when the instance is lost: its memory is freed at once.
    running: Option<Running>,
}

struct Running {
    store: Store<Host>,
    guest: Guest,
}

impl Instance {
    /// Instantiates `pre` and runs `init`, both as one call.
    pub(crate) fn start(
        shared: &Arc<Shared>,
        pre: &InstancePre<Host>,
        options: InstanceOptions<'_>,
        call: CallContext<'_>,
    ) -> Result<Self, Failure> {
        let InstanceOptions { world, limits, config, cancel } = options;
        let mut store = new_store(shared, &limits, cancel.clone());
        let config = to_guest::config(config);
        let started = run(shared, &mut store, limits.init_deadline_ms, call, |store| {
            let instance = pre.instantiate(&mut *store)?;
            let guest = Guest::find(world, pre, store, &instance)?;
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

    /// The memory that it uses, in bytes; 0 if it is lost.
    pub fn memory_bytes(&self) -> u64 {
        self.running.as_ref().map_or(0, |running| running.store.data().budget.bytes())
    }

    /// Calls a consumer for its verdict on a record.
    ///
    /// # Errors
    /// See [`Failure`].
    pub fn handle(&mut self, message: &Message, call: CallContext<'_>) -> Result<Called, Failure> {
        let verdict = self.call(message, call, |guest, store, message| match guest {
            Guest::Consumer(guest) => guest.call_handle(store, message).map(Some),
            _ => Ok(None),
        });
        let verdict = match verdict {
            Ok(verdict) => verdict,
            Err(Stopped::Interrupted(Interrupt::Busy)) => return Ok(Called::Busy),
            Err(Stopped::Interrupted(Interrupt::Canceled)) => return Ok(Called::Canceled),
            Err(Stopped::Failed(failure)) => return Err(failure),
        };
        let requests = self.running.as_mut().map(|running| &mut running.store.data_mut().requests);
        let (requests, bytes) = requests.map(Requests::take).unwrap_or_default();
        let bytes_max = self.limits.output_bytes.saturating_sub(bytes);
        let mut verdict =
            from_guest::verdict(verdict, bytes_max).inspect_err(|_| self.running = None)?;
        if let Verdict::Done(outputs) = &mut verdict {
            from_guest::restore_roles(outputs, &message.record);
            outputs.extend(requests);
        }
        Ok(Called::Verdict(verdict))
    }

    /// Calls a router for the copies of a record.
    ///
    /// # Errors
    /// See [`Failure`].
    pub fn route(
        &mut self,
        message: &Message,
        call: CallContext<'_>,
    ) -> Result<Vec<Output>, Failure> {
        let outputs = self.call(message, call, |guest, store, message| match guest {
            Guest::Router(guest) => guest.call_route(store, message).map(Some),
            _ => Ok(None),
        })?;
        let bytes_max = self.limits.output_bytes;
        let mut outputs =
            from_guest::outputs(outputs, bytes_max).inspect_err(|_| self.running = None)?;
        from_guest::restore_roles(&mut outputs, &message.record);
        Ok(outputs)
    }

    /// Calls a filter: whether its subscriber sees a record.
    ///
    /// # Errors
    /// See [`Failure`].
    pub fn matches(&mut self, message: &Message, call: CallContext<'_>) -> Result<bool, Failure> {
        let matches = self.call(message, call, |guest, store, message| match guest {
            Guest::Filter(guest) => guest.call_matches(store, message).map(Some),
            _ => Ok(None),
        });
        Ok(matches?)
    }

    /// Calls the guest through `invoke`, which returns None if this world has no such function.
    fn call<R>(
        &mut self,
        message: &Message,
        call: CallContext<'_>,
        invoke: impl FnOnce(
            &Guest,
            &mut Store<Host>,
            types::Message<'_>,
        ) -> wasmtime::Result<Option<Result<R, String>>>,
    ) -> Result<R, Stopped> {
        let Some(Running { store, guest }) = &mut self.running else {
            return Err(Stopped::Failed(failure::lost(
                FailureReason::Trap,
                "the instance was lost by an earlier failure".to_owned(),
            )));
        };
        let headers = to_guest::headers(message);
        let message = to_guest::message(message, &headers);
        let world = self.world;
        let result = run(&self.shared, store, self.limits.deadline_ms, call, |store| {
            let returned = invoke(guest, store, message)?;
            Ok(returned.unwrap_or_else(|| Err(format!("a {world} has no such function"))))
        });
        match &result {
            // The guest was stopped within its code and can't be entered again.
            Err(Stopped::Interrupted(_)) => self.running = None,
            Err(Stopped::Failed(failure)) if failure.instance_lost => self.running = None,
            _ => {}
        }
        result
    }
}

/// Creates a store with these limits. Each epoch tick, about once a millisecond, checks the
/// deadline and cancellation, and may yield to other work.
pub(crate) fn new_store(shared: &Shared, limits: &Limits, cancel: CancelFlag) -> Store<Host> {
    let mut store = Store::new(&shared.engine, Host::new(limits, cancel));
    store.limiter(|host| &mut host.budget);
    let between_ticks = shared.between_ticks;
    store.epoch_deadline_callback(move |mut store| {
        let host = store.data_mut();
        host.meter.tick()?;
        if let Some(pause) = between_ticks {
            pause(&|| host.cancel.is_canceled());
        }
        if host.cancel.is_canceled() {
            return Err(Interrupt::Canceled.into());
        }
        Ok(UpdateDeadline::Continue(1))
    });
    let passed = limits.output_bytes.saturating_mul(FUEL_PER_OUTPUT_BYTE).max(FUEL_BYTES_MIN);
    store.set_hostcall_fuel(usize::try_from(passed).unwrap_or(usize::MAX));
    store.set_max_component_handles(HANDLES_MAX);
    store
}

/// Runs guest code under its limits, then forwards its log.
pub(crate) fn run<R>(
    shared: &Shared,
    store: &mut Store<Host>,
    deadline_ms: u64,
    mut call: CallContext<'_>,
    guest: impl FnOnce(&mut Store<Host>) -> wasmtime::Result<Result<R, String>>,
) -> Result<R, Stopped> {
    store.data_mut().begin(&mut call, deadline_ms);
    store.set_epoch_deadline(1);
    let result = {
        let _ticking = shared.ticker.run();
        guest(store)
    };
    let host = store.data_mut();
    host.state = None;
    let mut lines = host.lines.lock();
    lines.finish();
    drop(lines);
    let outcome = match result {
        Ok(Ok(returned)) => Ok(returned),
        Ok(Err(text)) => Err(Stopped::Failed(failure::returned(text, host))),
        Err(error) => Err(match error.downcast_ref() {
            Some(why) => Stopped::Interrupted(*why),
            None => Stopped::Failed(failure::stopped(&error, host)),
        }),
    };
    host.lines.lock().forward(call.log);
    outcome
}
