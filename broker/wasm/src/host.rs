//! Implements the imports of a guest: `log`, `clock`, `random`, `state`, `idempotency` and `http`.

use logmill_model::limits::{
    BATCH_RECORDS_MAX, CLAIM_KEY_BYTES_MAX, STATE_KEY_BYTES_MAX, STATE_VALUE_BYTES_MAX,
};
use logmill_model::{FailureReason, Idempotency, Output, Timestamp};
use parking_lot::MutexGuard;

use crate::bindings::logmill::module::{clock, http, idempotency, log, random, state, types};
use crate::budget::Budget;
use crate::instance::Interrupt;
use crate::lines::SharedLines;
use crate::meter::Meter;
use crate::random::{Random, Seed};
use crate::wasi::Wasi;
use crate::{
    CallContext, CancelFlag, Claim, Failure, Limits, SharedStateBackend, StateBackend, failure,
    from_guest, to_guest,
};

/// Maximum random bytes per request.
const RANDOM_BYTES_MAX: u64 = 1 << 20;

/// The host side of one instance. [`Host::begin`] sets the fields of a call.
pub(crate) struct Host {
    pub budget: Budget,
    pub cancel: CancelFlag,
    pub meter: Meter,
    pub lines: SharedLines,
    pub random: Random,
    pub now: Timestamp,
    /// The state of the call; None is empty and stores nothing.
    pub state: Option<SharedStateBackend>,
    /// The HTTP requests of the call.
    pub requests: Requests,
    /// Created when the guest first uses WASI, so that other guests don't pay for it.
    pub wasi: Option<Box<Wasi>>,
}

impl Host {
    pub(crate) fn new(limits: &Limits, cancel: CancelFlag) -> Self {
        Self {
            budget: Budget::new(limits.memory_bytes),
            cancel,
            meter: Meter::default(),
            lines: SharedLines::new(limits.log_bytes),
            random: Random::Unused(Seed::Insecure(0)),
            now: Timestamp::ZERO,
            state: None,
            requests: Requests { bytes_max: limits.output_bytes, ..Requests::default() },
            wasi: None,
        }
    }

    /// Prepares for the next call.
    pub(crate) fn begin(&mut self, call: &mut CallContext<'_>, deadline_ms: u64) {
        self.now = call.now;
        self.random = Random::Unused(call.seed);
        self.state = call.state.take();
        self.meter.begin(deadline_ms);
        self.budget.begin();
        self.requests.begin();
        self.lines.lock().begin();
        if let Some(wasi) = &mut self.wasi {
            wasi.begin(call.now);
        }
    }

    /// The state of the call, if it has one.
    fn state(&self) -> Option<MutexGuard<'_, dyn StateBackend + 'static>> {
        let state = self.state.as_ref()?;
        Some(state.lock())
    }

    /// Random bytes, within the limit.
    pub(crate) fn random_bytes(&mut self, count: u64) -> wasmtime::Result<Vec<u8>> {
        if count > RANDOM_BYTES_MAX {
            let detail =
                format!("requested {count} random bytes at once, the limit is {RANDOM_BYTES_MAX}");
            return Err(failure::lost(FailureReason::Trap, detail).into());
        }
        Ok(self.random.bytes(count as usize))
    }
}

impl types::Host for Host {}

impl log::Host for Host {
    fn write(&mut self, level: log::Level, text: String) -> wasmtime::Result<()> {
        self.lines.lock().push(from_guest::level(level), text);
        Ok(())
    }
}

impl clock::Host for Host {
    fn now(&mut self) -> wasmtime::Result<u64> {
        Ok(self.now.0)
    }
}

impl random::Host for Host {
    fn bytes(&mut self, count: u32) -> wasmtime::Result<Vec<u8>> {
        self.random_bytes(u64::from(count))
    }
}

impl state::Host for Host {
    fn get(&mut self, key: String) -> wasmtime::Result<Option<Vec<u8>>> {
        check_state_key(&key)?;
        Ok(self.state().and_then(|mut state| state.get(&key)).map(Into::into))
    }

    fn set(&mut self, key: String, value: Vec<u8>) -> wasmtime::Result<()> {
        check_state_key(&key)?;
        let reason = FailureReason::StateLimit;
        check_size(reason, "sets a state value", value.len(), STATE_VALUE_BYTES_MAX)?;
        Ok(self.state().map_or(Ok(()), |mut state| state.set(&key, value.into()))?)
    }

    fn delete(&mut self, key: String) -> wasmtime::Result<()> {
        check_state_key(&key)?;
        Ok(self.state().map_or(Ok(()), |mut state| state.delete(&key))?)
    }
}

fn check_state_key(key: &str) -> Result<(), Failure> {
    check_size(FailureReason::StateLimit, "uses a state key", key.len(), STATE_KEY_BYTES_MAX)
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
    fn begin(&mut self) {
        self.outputs.clear();
        self.bytes = 0;
    }

    /// The requests, and their size in bytes.
    pub(crate) fn take(&mut self) -> (Vec<Output>, u64) {
        (std::mem::take(&mut self.outputs), self.bytes)
    }
}

impl http::Host for Host {
    fn send(&mut self, request: http::Request) -> wasmtime::Result<()> {
        let output = from_guest::request(request).into_output();
        let Requests { outputs, bytes, bytes_max } = &mut self.requests;
        *bytes += from_guest::bytes_of(&output);
        if *bytes > *bytes_max || outputs.len() == BATCH_RECORDS_MAX {
            let detail = format!("sends more HTTP requests than its limit of {bytes_max} bytes");
            return Err(failure::lost(FailureReason::OutputLimit, detail).into());
        }
        outputs.push(output);
        Ok(())
    }
}

impl idempotency::Host for Host {
    fn claim_key(&mut self, key: String) -> wasmtime::Result<idempotency::Claim> {
        check_size(FailureReason::InvalidOutput, "claims a key", key.len(), CLAIM_KEY_BYTES_MAX)?;
        if !Idempotency::is_key(key.as_bytes()) {
            let detail = "claims an empty key; claim one that identifies the record".to_owned();
            return Err(failure::lost(FailureReason::MissingKey, detail).into());
        }
        let Some(mut state) = self.state() else { return Ok(idempotency::Claim::First) };
        match state.claim(&key)? {
            Claim::First => Ok(idempotency::Claim::First),
            Claim::Seen(source) => Ok(idempotency::Claim::Seen(to_guest::position(source))),
            // A guest never waits for another: it would block its worker and could deadlock.
            Claim::Busy => Err(Interrupt::Busy.into()),
        }
    }
}
