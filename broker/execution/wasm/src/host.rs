//! The *host*: the broker's side of an instance, which implements the functions that a module's
//! code, the *guest*, imports. WASI and the batch call are in the submodules.
//!
//! Unless it is an HTTP call, a *call* is an invocation of the guest. An *attempt* is one try at
//! handling a record or timer. An ordinary call makes one attempt. A *batch call* makes many, which
//! its *driver* supplies. A guest can *claim* an idempotency key, which is *busy* while another
//! record in flight holds it, or while there is no memory for more claims.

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
    CallProgress, CancelFlag, Claim, Declared, Failure, Limits, SharedStateBackend, StateBackend,
    StateError, failure, from_guest, to_guest,
};
use batch::Batch;
use wasi::Wasi;

/// The most random bytes that a guest may request at once.
const RANDOM_BYTES_MAX: u64 = 1 << 20;

/// The host's state for one instance, which is the data of its Wasmtime store. [`Host::begin`]
/// resets the fields that belong to one attempt.
pub(crate) struct Host {
    /// The instance's memory use and limit.
    pub budget: Budget,
    pub cancel: CancelFlag,
    /// The CPU time and deadline of the current attempt.
    pub meter: Meter,
    /// The size of the current attempt's input, which raises its limits.
    input: InputSize,
    /// The log lines of the current attempt.
    pub lines: SharedLines,
    /// The random seed of the call. In a batch call, the driver supplies one for each attempt
    /// instead.
    pub seed: Seed,
    /// The random number generator of the current attempt. It is created on first use, since most
    /// attempts need none.
    random: Option<Random>,
    /// The time that the guest sees.
    pub now: Timestamp,
    /// The module's state during the call. In a batch call, the driver supplies it instead. With
    /// `None`, the state is empty and changes are discarded.
    pub state: Option<SharedStateBackend>,
    /// The HTTP requests that the current attempt has emitted as outputs.
    pub requests: Requests,
    /// Whether the handler will run again for this attempt, because it waits for an HTTP response
    /// or a busy key.
    pub is_waiting: bool,
    /// Whether a claim has found its key [busy](Claim::Busy). The guest must then return, and its result is discarded.
    pub has_busy_claim: bool,
    /// The running batch call; `None` during any other call.
    pub batch: Option<Batch>,
    /// The state of WASI. It is created when the guest first uses WASI, so that other guests do not
    /// pay for it.
    pub wasi: Option<Box<Wasi>>,
    /// The source code of a module in an interpreted language, until the guest has read it.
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

    /// Resets the limits and other per-attempt state, for a new call or for the next attempt of a
    /// batch call.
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

    /// Runs about once a millisecond while the guest executes. Notifies the driver of a batch call,
    /// and fails if the attempt has exceeded its deadline.
    pub(crate) fn tick(&mut self) -> Result<(), Failure> {
        if let Some(batch) = &mut self.batch {
            batch.driver.tick();
        }
        let disk_time = self.backend(|state| state.disk_time());
        self.meter.tick(disk_time.unwrap_or_default() + self.budget.wait_time())
    }

    /// Runs `operation` on the state backend of the current attempt. Returns `None` if it has none.
    fn backend<T>(&mut self, operation: impl FnOnce(&mut dyn StateBackend) -> T) -> Option<T> {
        match &mut self.batch {
            Some(batch) => batch.driver.state().map(operation),
            None => self.state.as_ref().map(|state| operation(&mut *state.lock())),
        }
    }

    /// Fails if a batch call has ended, so that a guest cannot have effects outside an attempt.
    fn check_batch(&self) -> Result<(), Failure> {
        match &self.batch {
            Some(batch) => batch.check_open(),
            None => Ok(()),
        }
    }

    /// Runs `operation` on the state of the current attempt, and converts its error into one that
    /// stops the guest. Returns `None` if the call has no state.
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

    /// Like [`with_state`](Self::with_state), for an imported `function` that is meaningless
    /// without state. Stops the guest if the call has none, as in `init`.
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

    /// The random number generator of the current attempt, which is seeded on first use.
    pub(crate) fn generator(&mut self) -> &mut Random {
        self.random.get_or_insert_with(|| {
            let seed = match &self.batch {
                Some(batch) if !batch.has_ended => batch.driver.seed(),
                _ => self.seed,
            };
            Random::new(seed)
        })
    }

    /// Generates `count` random bytes for the guest. Stops the guest if that exceeds
    /// [`RANDOM_BYTES_MAX`].
    pub(crate) fn random_bytes(&mut self, count: u64) -> wasmtime::Result<Vec<u8>> {
        if count > RANDOM_BYTES_MAX {
            let detail =
                format!("requested {count} random bytes at once, the limit is {RANDOM_BYTES_MAX}");
            return Err(failure::lost(FailureReason::Trap, detail).into());
        }
        Ok(self.generator().bytes(count as usize))
    }
}

/// Passes the log lines of an attempt to `log`. If the attempt [is waiting](Host::is_waiting), they
/// are discarded instead, because the handler writes them again in its next run.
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

    fn declare(&mut self, name: String, layout: String) -> wasmtime::Result<Result<bool, String>> {
        check_entry_name(&name)?;
        check_size(
            FailureReason::StateLimit,
            "declares a layout",
            layout.len(),
            STATE_VALUE_BYTES_MAX,
        )?;
        Ok(match self.in_handler("keyed-state.declare", |state| state.declare(&name, &layout))? {
            Declared::Settled => Ok(true),
            Declared::Provisional => Ok(false),
            Declared::Incompatible(text) => Err(text),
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

/// Fails with `reason` if `bytes` exceeds `max`. `what` describes the guest's action for the
/// message.
fn check_size(reason: FailureReason, what: &str, bytes: usize, max: usize) -> Result<(), Failure> {
    if bytes <= max {
        return Ok(());
    }
    let detail = format!("{what} of {bytes} bytes, at most {max} are allowed");
    Err(failure::lost(reason, detail))
}

/// The HTTP requests that an attempt has emitted with `http.send`. They become outputs, and count
/// toward its output limit.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    outputs: Vec<Output>,
    bytes: u64,
    bytes_max: u64,
}

impl Requests {
    /// Adds the output that represents a request. Fails if the requests exceed the limit on their
    /// number or on their total size.
    fn push(&mut self, output: Output) -> Result<(), Failure> {
        let over_limit = |detail| failure::lost(FailureReason::OutputLimit, detail);
        if self.outputs.len() == CALL_OUTPUTS_MAX {
            let detail = format!("sends more HTTP requests than its limit of {CALL_OUTPUTS_MAX}");
            return Err(over_limit(detail));
        }

        self.bytes += from_guest::bytes_of(&output) as u64;
        if self.bytes > self.bytes_max {
            let bytes_max = self.bytes_max;
            let detail = format!("sends more bytes of HTTP requests than its limit of {bytes_max}");
            return Err(over_limit(detail));
        }
        self.outputs.push(output);
        Ok(())
    }

    #[inline]
    pub(crate) fn clear(&mut self) {
        self.outputs = Vec::new();
        self.bytes = 0;
    }

    /// The bytes of the output limit that remain for the attempt's other outputs.
    pub(crate) fn bytes_left(&self) -> u64 {
        self.bytes_max.saturating_sub(self.bytes)
    }

    /// Finishes a consumer's verdict for the record `input`. If the verdict is `done`, these HTTP
    /// requests are appended to its outputs. Output headers that were copied from application data
    /// in the input are also marked as such again, so that the broker does not interpret their
    /// names.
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
        Ok(self.requests.push(output)?)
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

        // The guest's time advances with the result of the call.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_names_the_limit_that_the_requests_exceed() {
        let first_failure = |bytes_max| {
            let mut requests = Requests { bytes_max, ..Requests::default() };
            (0..=CALL_OUTPUTS_MAX).find_map(|_| requests.push(Output::default()).err()).unwrap()
        };
        let too_large = "sends more bytes of HTTP requests than its limit of 100";
        assert_eq!(first_failure(100).detail, too_large);
        let too_many = format!("sends more HTTP requests than its limit of {CALL_OUTPUTS_MAX}");
        assert_eq!(first_failure(u64::MAX).detail, too_many);
    }
}
