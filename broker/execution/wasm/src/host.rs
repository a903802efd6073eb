//! Implements the imports of a guest, except WASI and those of the batch call.

pub(crate) mod batch;
pub(crate) mod wasi;

use std::sync::Arc;

use logmill_model::limits::{
    CALL_OUTPUTS_MAX, CLAIM_KEY_BYTES_MAX, ENTRY_KEY_BYTES_MAX, SCAN_ENTRIES_MAX,
    STATE_KEY_BYTES_MAX, STATE_VALUE_BYTES_MAX,
};
use logmill_model::{
    FailureReason, HttpCall, Idempotency, LogLevel, Output, RecordView, Timestamp, Verdict,
    VerdictRef,
};

use crate::bindings::logmill::module::{host, http, idempotency, keyed_state, lane_state, types};
use crate::budget::Budget;
use crate::cancel::Interrupt;
use crate::limits::InputSize;
use crate::lines::SharedLines;
use crate::meter::Meter;
use crate::random::{Random, Seed};
use crate::{
    CallProgress, CancelFlag, Claim, Failure, Limits, SharedStateBackend, StateBackend, StateError,
    failure, from_guest, to_guest,
};
use batch::Batch;
use wasi::Wasi;

/// Maximum random bytes per request.
const RANDOM_BYTES_MAX: u64 = 1 << 20;

/// The host side of one instance. [`Host::begin`] sets the fields of an attempt.
pub(crate) struct Host {
    pub budget: Budget,
    pub cancel: CancelFlag,
    pub meter: Meter,
    input: InputSize,
    pub lines: SharedLines,
    /// The seed of the call, unless its batch has one for each attempt.
    pub seed: Seed,
    /// Most attempts never use it, so it is set up on first use.
    random: Option<Random>,
    pub now: Timestamp,
    /// The state of the call, unless its batch has it. None is empty and stores nothing.
    pub state: Option<SharedStateBackend>,
    /// The HTTP requests of the call.
    pub requests: Requests,
    /// Whether the handler will run again for this attempt, since it waits for an HTTP response or a busy key.
    pub is_waiting: bool,
    /// Whether a claim has found its key [busy](Claim::Busy). The guest must then return, and its result is discarded.
    pub has_busy_claim: bool,
    /// Set during a batch call.
    pub batch: Option<Batch>,
    /// Created when the guest first uses WASI, so that other guests don't pay for it.
    pub wasi: Option<Box<Wasi>>,
    /// The module's source code, until the guest has read it.
    pub source: Option<Arc<[u8]>>,
}

impl Host {
    pub(crate) fn new(limits: &Limits, cancel: CancelFlag) -> Self {
        Self {
            budget: Budget::new(limits.memory_bytes),
            cancel,
            meter: Meter::default(),
            input: InputSize::default(),
            lines: SharedLines::new(limits.log_bytes),
            seed: Seed::fixed(0),
            random: None,
            now: Timestamp::ZERO,
            state: None,
            requests: Requests { bytes_max: limits.output_bytes, ..Requests::default() },
            is_waiting: false,
            has_busy_claim: false,
            batch: None,
            wasi: None,
            source: None,
        }
    }

    /// Prepares for the next call, or for the next record of a batch.
    #[inline]
    pub(crate) fn begin(&mut self, now: Timestamp, deadline_ms: u64) {
        self.now = now;
        self.random = None;
        self.meter.begin(deadline_ms);
        self.budget.begin();
        self.set_input(InputSize::default());
        self.requests.clear();
        self.is_waiting = false;
        if let Some(wasi) = &mut self.wasi {
            wasi.begin(now);
        }
    }

    /// Adapts the deadline and the memory limit of the current call to the size of its input.
    #[inline]
    pub(crate) fn set_input(&mut self, input: InputSize) {
        self.input = input;
        self.meter.set_input(input);
        self.budget.set_input(input);
    }

    /// Checks the deadline, and tells the driver of a batch that time has passed.
    pub(crate) fn tick(&mut self) -> Result<(), Failure> {
        if let Some(batch) = &mut self.batch {
            batch.driver.tick();
        }
        let disk_time = self.backend(|state| state.disk_time());
        self.meter.tick(disk_time.unwrap_or_default() + self.budget.wait_time())
    }

    fn backend<T>(&mut self, operation: impl FnOnce(&mut dyn StateBackend) -> T) -> Option<T> {
        match &mut self.batch {
            Some(batch) => batch.driver.state().map(operation),
            None => self.state.as_ref().map(|state| operation(&mut *state.lock())),
        }
    }

    /// Stops a guest that attempts an effect after its batch has ended.
    fn check_batch(&self) -> Result<(), Failure> {
        self.batch.as_ref().map_or(Ok(()), Batch::check_open)
    }

    /// Uses the state of the call; None if it has none.
    fn with_state<T>(
        &mut self,
        operation: impl FnOnce(&mut dyn StateBackend) -> Result<T, StateError>,
    ) -> wasmtime::Result<Option<T>> {
        self.check_batch()?;
        match self.backend(operation).transpose() {
            Ok(value) => Ok(value),
            Err(StateError::Failed(failure)) => Err(failure.into()),
            Err(StateError::Unavailable) => Err(Interrupt::StateUnavailable.into()),
        }
    }

    /// Uses the state for a function that has no meaning without it, as in `init`.
    fn in_handler<T>(
        &mut self,
        function: &str,
        operation: impl FnOnce(&mut dyn StateBackend) -> Result<T, StateError>,
    ) -> wasmtime::Result<T> {
        self.with_state(operation)?.ok_or_else(|| {
            let detail = format!("calls `{function}`, which only `handle` and `on-timer` may use");
            failure::misuse(detail).into()
        })
    }

    /// The generator of the current attempt.
    pub(crate) fn generator(&mut self) -> &mut Random {
        let seed = || {
            self.batch
                .as_ref()
                .filter(|batch| !batch.has_ended)
                .map_or(self.seed, |batch| batch.driver.seed())
        };
        self.random.get_or_insert_with(|| Random::new(seed()))
    }

    /// Random bytes, within the limit.
    pub(crate) fn random_bytes(&mut self, count: u64) -> wasmtime::Result<Vec<u8>> {
        if count > RANDOM_BYTES_MAX {
            let detail =
                format!("requested {count} random bytes at once, the limit is {RANDOM_BYTES_MAX}");
            return Err(failure::lost(FailureReason::Trap, detail).into());
        }
        Ok(self.generator().bytes(count as usize))
    }
}

/// Passes the log lines of a call to `log`. Those of a call that [waits](Host::is_waiting) are discarded, because the handler
/// writes them again in its next run.
#[inline]
pub(crate) fn forward_lines(
    lines: &SharedLines,
    is_waiting: bool,
    log: &mut dyn FnMut(LogLevel, &str),
) {
    if is_waiting {
        lines.forward(&mut |_, _| {});
    } else {
        lines.forward(log);
    }
}

impl types::Host for Host {}

impl host::Host for Host {
    fn log(&mut self, level: host::Level, text: String) -> wasmtime::Result<()> {
        self.lines.lock().push(from_guest::level(level), text);
        Ok(())
    }

    fn now(&mut self) -> wasmtime::Result<u64> {
        Ok(self.now.0)
    }

    fn random(&mut self, count: u32) -> wasmtime::Result<Vec<u8>> {
        self.random_bytes(u64::from(count))
    }

    fn source(&mut self) -> wasmtime::Result<Option<Vec<u8>>> {
        Ok(self.source.take().map(|source| source.to_vec()))
    }
}

impl lane_state::Host for Host {
    fn get(&mut self, name: String) -> wasmtime::Result<Option<Vec<u8>>> {
        check_state_key(&name)?;
        Ok(self.with_state(|state| Ok(state.get(&name)?.map(Vec::from)))?.flatten())
    }

    fn set(&mut self, name: String, value: Vec<u8>) -> wasmtime::Result<()> {
        check_state_key(&name)?;
        check_state_value(&value)?;
        self.with_state(|state| state.set(&name, &value)).map(drop)
    }

    fn delete(&mut self, name: String) -> wasmtime::Result<()> {
        check_state_key(&name)?;
        self.with_state(|state| state.delete(&name)).map(drop)
    }
}

impl keyed_state::Host for Host {
    fn get(&mut self, name: String) -> wasmtime::Result<Option<Vec<u8>>> {
        check_entry_name(&name)?;
        self.in_handler("keyed-state.get", |state| Ok(state.get_entry(&name)?.map(Vec::from)))
    }

    fn set(
        &mut self,
        name: String,
        value: Vec<u8>,
        lifetime: keyed_state::Lifetime,
    ) -> wasmtime::Result<()> {
        check_entry_name(&name)?;
        check_state_value(&value)?;
        let due = from_guest::due(lifetime);
        self.in_handler("keyed-state.set", |state| state.set_entry(&name, &value, due))
    }

    fn delete(&mut self, name: String) -> wasmtime::Result<()> {
        check_entry_name(&name)?;
        self.in_handler("keyed-state.delete", |state| state.delete_entry(&name))
    }

    fn scan(
        &mut self,
        prefix: String,
        after: Option<String>,
        max: u32,
    ) -> wasmtime::Result<Vec<keyed_state::EntryResult>> {
        let after = after.as_deref();
        check_entry_name(&prefix)?;
        check_entry_name(after.unwrap_or_default())?;
        if max == 0 {
            // An empty page would signal the end of the entries.
            let detail = "`max` of `keyed-state.scan` must be at least 1, got 0";
            return Err(failure::misuse(detail).into());
        }

        let max = max.min(SCAN_ENTRIES_MAX);
        let entries =
            self.in_handler("keyed-state.scan", |state| state.scan_entries(&prefix, after, max))?;
        let mut input = self.input;
        input.add_entries(&entries);
        self.set_input(input);
        Ok(entries.into_iter().map(to_guest::entry).collect())
    }

    fn lookup(&mut self, table: String, key: Vec<u8>) -> wasmtime::Result<Option<Vec<u8>>> {
        check_size(FailureReason::StateLimit, "uses a table key", key.len(), ENTRY_KEY_BYTES_MAX)?;
        self.in_handler("keyed-state.lookup", |state| {
            Ok(state.table_row(&table, &key)?.map(Vec::from))
        })
    }

    fn get_clocks(&mut self) -> wasmtime::Result<keyed_state::Clocks> {
        self.in_handler("keyed-state.get-clocks", |state| {
            let clocks = state.clocks();
            Ok(keyed_state::Clocks {
                event_time: state.event_time().0,
                watermark: clocks.watermark.0,
                processing_time: clocks.processing.0,
            })
        })
    }
}

fn check_state_key(key: &str) -> Result<(), Failure> {
    check_size(FailureReason::StateLimit, "uses a state key", key.len(), STATE_KEY_BYTES_MAX)
}

fn check_entry_name(name: &str) -> Result<(), Failure> {
    check_size(FailureReason::StateLimit, "uses an entry name", name.len(), STATE_KEY_BYTES_MAX)
}

fn check_state_value(value: &[u8]) -> Result<(), Failure> {
    check_size(FailureReason::StateLimit, "sets a state value", value.len(), STATE_VALUE_BYTES_MAX)
}

fn check_size(reason: FailureReason, what: &str, bytes: usize, max: usize) -> Result<(), Failure> {
    if bytes <= max {
        return Ok(());
    }
    let detail = format!("{what} of {bytes} bytes, at most {max} are allowed");
    Err(failure::lost(reason, detail))
}

/// HTTP requests as outputs, which count towards the limit of the call's output.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    outputs: Vec<Output>,
    bytes: u64,
    bytes_max: u64,
}

impl Requests {
    #[inline]
    pub(crate) fn clear(&mut self) {
        self.outputs = Vec::new();
        self.bytes = 0;
    }

    /// What the requests leave of the output limit, in bytes.
    pub(crate) fn bytes_left(&self) -> u64 {
        self.bytes_max.saturating_sub(self.bytes)
    }

    /// Completes the verdict on the record `input`: in a `done`, copied headers regain their roles, and the
    /// requests follow the outputs.
    #[inline]
    pub(crate) fn complete<'a, 'r, R: RecordView + 'r>(
        &'a self,
        mut verdict: VerdictRef<'a>,
        input: impl FnOnce() -> &'r R,
    ) -> VerdictRef<'a> {
        if let Verdict::Done(outputs) = &mut verdict {
            if outputs.iter().any(|output| !output.record.headers.is_empty()) {
                from_guest::restore_roles(outputs, input());
            }
            outputs.extend(self.outputs.iter().map(Output::borrowed));
        }
        verdict
    }
}

impl http::Host for Host {
    fn send(&mut self, request: http::Request) -> wasmtime::Result<()> {
        self.check_batch()?;
        let output = from_guest::request(request).into_output();
        let Requests { outputs, bytes, bytes_max } = &mut self.requests;
        *bytes += from_guest::bytes_of(&output) as u64;
        if *bytes > *bytes_max || outputs.len() == CALL_OUTPUTS_MAX {
            let detail = format!("sends more HTTP requests than its limit of {bytes_max} bytes");
            return Err(failure::lost(FailureReason::OutputLimit, detail).into());
        }
        outputs.push(output);
        Ok(())
    }

    fn fetch(
        &mut self,
        name: String,
        request: http::Request,
        is_safe: bool,
    ) -> wasmtime::Result<http::Progress> {
        if self.has_busy_claim {
            return Ok(http::Progress::Pending);
        }
        let call = HttpCall { name, request: from_guest::request(request), is_safe };
        let progress = self.in_handler("http.fetch", |state| state.fetch(call))?;
        let CallProgress::Answered { result, now } = progress else {
            self.is_waiting = true;
            return Ok(http::Progress::Pending);
        };

        self.now = now;
        if let Some(wasi) = &mut self.wasi {
            wasi.begin(now);
        }
        if let Ok(response) = &result {
            let mut input = self.input;
            input.add_response(response);
            self.set_input(input);
        }
        Ok(to_guest::call_result(result))
    }
}

impl idempotency::Host for Host {
    fn claim(&mut self, key: Vec<u8>) -> wasmtime::Result<Option<types::Position>> {
        check_size(FailureReason::InvalidOutput, "claims a key", key.len(), CLAIM_KEY_BYTES_MAX)?;
        if !Idempotency::is_key(&key) {
            let detail = "claims an empty key; claim one that identifies the record".to_owned();
            return Err(failure::lost(FailureReason::MissingKey, detail).into());
        }
        // A guest that ignores a busy key, and searches for a free one, would otherwise continue until its deadline.
        if self.has_busy_claim {
            return Err(failure::misuse("claims another key after a busy one").into());
        }
        let claim = self.with_state(|state| {
            state.check_claims()?;
            state.claim(&key).map_err(StateError::from)
        })?;
        match claim.unwrap_or(Claim::First) {
            Claim::First => Ok(None),
            Claim::Seen(source) => Ok(Some(to_guest::position(source))),
            // A guest never waits for another: it would block its worker and could deadlock. It is asked to return instead of
            // being interrupted, because an interrupted instance cannot be reused, and starting another can take seconds.
            Claim::Busy => {
                self.has_busy_claim = true;
                self.is_waiting = true;
                Ok(Some(types::Position { topic: String::new(), partition: 0, offset: 0 }))
            }
        }
    }
}
