//! Replaces the broker's `log`, `clock`, `random`, `state`, `idempotency` and `http` in native unit tests.
//!
//! ```
//! use logmill_module::{info, log::Level, testing::TestHost};
//!
//! let host = TestHost::new().at_ms(1_000).with_seed(7);
//! info!("seen");
//! assert_eq!(host.log(), [(Level::Info, "seen".to_owned())]);
//! ```
//!
//! Without a [`TestHost`], the log and changes of the state are discarded, the time and the seed
//! are 0, and every idempotency key is new. A host applies to the thread that created it;
//! `cargo test` runs each test in its own thread.
//!
//! A [`TestHost`] serves direct calls of a handler. A [`TestDriver`] also makes the calls, as the
//! broker does: it passes records of several topics, fires timers, applies verdicts, and runs the
//! handler again after each HTTP call. Stream modules need it.

mod calls;
mod checks;
mod driver;
mod entries;
#[cfg(test)]
mod tests;
mod times;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::marker::PhantomData;

use crate::http::{CallError, FetchError, Request, Response};
use crate::log::Level;
use crate::{Claim, Position};

pub use calls::Fetch;
pub use driver::{Call, EventTime, Failure, Input, TestDriver};
pub(crate) use entries::{
    event_time_ms, keyed_declare, keyed_delete, keyed_get, keyed_scan, keyed_set,
    processing_time_ms, table_get, watermark_ms,
};

/// The state of the test host of one thread.
struct State {
    now_ms: u64,
    /// The state of the random number generator, which starts as the seed.
    random: u64,
    /// The lines that the module has logged, or `None` if the thread has no [`TestHost`].
    log: Option<Vec<(Level, String)>>,
    /// The keys and values of the module's [`state`](crate::state).
    state: BTreeMap<String, Vec<u8>>,
    /// The idempotency keys that earlier records have claimed, with the positions of those records.
    claimed: BTreeMap<String, Position>,
    /// The idempotency keys that the module has newly claimed during the test, in order.
    claims: Vec<String>,
    /// The requests of [`Request::send`], in order.
    requests: Vec<Request>,
    /// The calls that have been sent for [`Request::fetch`], in order.
    fetches: Vec<Fetch>,
    responses: calls::Responses,
    lane: entries::Lane,
}

impl State {
    /// The state of a thread that has no [`TestHost`].
    const IDLE: Self = Self {
        now_ms: 0,
        random: 0,
        log: None,
        state: BTreeMap::new(),
        claimed: BTreeMap::new(),
        claims: Vec::new(),
        requests: Vec::new(),
        fetches: Vec::new(),
        responses: calls::Responses::EMPTY,
        lane: entries::Lane::EMPTY,
    };

    /// Returns whether the thread has a [`TestHost`]. Without one, all effects are discarded.
    fn has_host(&self) -> bool {
        self.log.is_some()
    }
}

thread_local! {
    static STATE: RefCell<State> = const { RefCell::new(State::IDLE) };
}

fn with_state<T>(work: impl FnOnce(&mut State) -> T) -> T {
    STATE.with_borrow_mut(work)
}

/// A stand-in for the broker, for tests that call a handler directly. It serves the current thread
/// until it is dropped, so create only one at a time.
///
/// ```
/// use logmill_module::{clock, state, testing::TestHost};
///
/// let host = TestHost::new().at_ms(1_000).with_state("count", "1");
/// state::set("seen", clock::now_ms().to_string());
/// assert_eq!(host.state()["seen"], b"1000");
/// ```
#[derive(Debug)]
pub struct TestHost {
    /// Makes the host `!Send`, because its state is thread-local.
    _not_send: PhantomData<*const ()>,
}

impl TestHost {
    /// Creates a host with an empty log, at time 0, with seed 0.
    #[must_use]
    #[expect(
        clippy::new_without_default,
        reason = "creating and dropping a host have side effects"
    )]
    pub fn new() -> Self {
        with_state(|state| *state = State { log: Some(Vec::new()), ..State::IDLE });
        Self { _not_send: PhantomData }
    }

    /// Sets the time that [`clock::now_ms`](crate::clock::now_ms) returns, in milliseconds since
    /// the Unix epoch.
    #[must_use]
    pub fn at_ms(self, now_ms: u64) -> Self {
        self.set_now_ms(now_ms);
        self
    }

    /// Sets the seed of the random bytes.
    #[must_use]
    pub fn with_seed(self, seed: u64) -> Self {
        with_state(|state| state.random = seed);
        self
    }

    /// Sets a key of the module's [`state`](crate::state), as if an earlier record had done so.
    #[must_use]
    pub fn with_state(self, key: &str, value: impl AsRef<[u8]>) -> Self {
        state_set(key, value.as_ref());
        self
    }

    /// Makes an idempotency key count as already claimed by the record at the position `by`.
    #[must_use]
    pub fn with_claimed(self, key: &str, by: Position) -> Self {
        with_state(|state| state.claimed.insert(key.to_owned(), by));
        self
    }

    /// Returns a copy of the module's [`state`](crate::state). It has the changes of all direct
    /// calls of a handler, since the host does not see their verdicts.
    #[must_use]
    pub fn state(&self) -> BTreeMap<String, Vec<u8>> {
        with_state(|state| state.state.clone())
    }

    /// Returns the idempotency keys that the module has been the first to claim, in order.
    #[must_use]
    pub fn claims(&self) -> Vec<String> {
        with_state(|state| state.claims.clone())
    }

    /// Supplies the result of a later HTTP call with this name. A final `*` in the name matches any
    /// suffix.
    ///
    /// Each call that is sent takes the oldest unused result that matches it, or else the last
    /// matching one again. A call without any result makes the test panic. A response that the
    /// broker would retry, such as a 503, becomes a [`CallError`], as if its tries had run out. A
    /// compressed response makes the test panic, since a handler gets the plain body.
    pub fn respond(&self, name: &str, result: Result<Response, CallError>) {
        with_state(|state| state.responses.push(name, result));
    }

    /// Returns the calls that have been sent with [`Request::fetch`], in order.
    #[must_use]
    pub fn fetches(&self) -> Vec<Fetch> {
        with_state(|state| state.fetches.clone())
    }

    /// Returns the requests that the module has made with [`Request::send`], in order.
    #[must_use]
    pub fn requests(&self) -> Vec<Request> {
        with_state(|state| state.requests.clone())
    }

    /// Changes the time that [`clock::now_ms`](crate::clock::now_ms) returns, in milliseconds since
    /// the Unix epoch.
    pub fn set_now_ms(&self, now_ms: u64) {
        with_state(|state| state.now_ms = now_ms);
    }

    /// Returns the level and the text of each line that the module has logged.
    #[must_use]
    pub fn log(&self) -> Vec<(Level, String)> {
        with_state(|state| state.log.clone().unwrap_or_default())
    }

    /// Returns and clears the log.
    #[must_use]
    pub fn take_log(&self) -> Vec<(Level, String)> {
        with_state(|state| state.log.replace(Vec::new()).unwrap_or_default())
    }
}

impl Drop for TestHost {
    fn drop(&mut self) {
        with_state(|state| *state = State::IDLE);
    }
}

/// The native counterpart of the macro that exports a module. It exports nothing, and only checks
/// that the module implements its trait.
#[doc(hidden)]
#[macro_export]
macro_rules! __export {
    ($module:ty: $trait:path, $($export:tt)*) => {
        const _: () = {
            const fn is_implemented<T: $trait>() {}
            is_implemented::<$module>();
        };
    };
}

pub(crate) fn write_log(level: Level, text: &str) {
    with_state(|state| {
        if let Some(log) = &mut state.log {
            log.push((level, text.to_owned()));
        }
    });
}

pub(crate) fn now_ms() -> u64 {
    with_state(|state| match &state.lane.attempt {
        Some(attempt) => attempt.run.now_ms(state.now_ms),
        None => state.now_ms,
    })
}

pub(crate) fn state_get(key: &str) -> Option<Vec<u8>> {
    entries::check_state_key(key);
    with_state(|state| {
        if let Some(attempt) = &mut state.lane.attempt {
            // Only a stream module is ordered by key.
            attempt.run.has_read_shared_state = attempt.is_stream;
        }
        state.state.get(key).cloned()
    })
}

pub(crate) fn state_set(key: &str, value: &[u8]) {
    entries::count_change(key, value);
    with_state(|state| {
        if state.has_host() {
            state.state.insert(key.to_owned(), value.to_owned());
        }
    });
}

pub(crate) fn state_delete(key: &str) {
    entries::count_change(key, &[]);
    with_state(|state| {
        state.state.remove(key);
    });
}

pub(crate) fn claim_key(key: &str) -> Claim {
    entries::check_claim(key);
    assert!(!key.is_empty(), "an empty key was claimed; a broker would fail the attempt");
    with_state(|state| {
        if let Some(by) = state.claimed.get(key) {
            let current = state.lane.attempt.as_ref().and_then(|attempt| attempt.position.as_ref());
            return if current == Some(by) { Claim::First } else { Claim::Seen(by.clone()) };
        }
        if state.has_host() && !state.claims.iter().any(|claim| claim == key) {
            state.claims.push(key.to_owned());
        }
        Claim::First
    })
}

pub(crate) fn http_send(request: Request) {
    with_state(|state| {
        if state.has_host() {
            state.requests.push(request);
        }
    });
}

/// Makes an HTTP call. Under a [`TestDriver`], the call is pending until the driver has stored its
/// result, as in the broker. Otherwise it returns the supplied result at once.
pub(crate) fn http_fetch(name: &str, request: Request) -> Result<Response, FetchError> {
    let fetch = Fetch { name: name.to_owned(), request };
    with_state(|state| {
        let Some(attempt) = &mut state.lane.attempt else {
            state.fetches.push(fetch);
            return state.responses.take(name).map_err(FetchError::Failed);
        };
        let claims = &state.claims[attempt.claims_before..];
        match attempt.run.fetch(fetch, state.now_ms, claims) {
            Ok(result) => result,
            Err(Failure { reason, detail }) => entries::fail(reason, detail),
        }
    })
}

/// Generates deterministic random bytes with SplitMix64, of which each step yields one byte.
pub(crate) fn random_bytes(count: u32) -> Vec<u8> {
    entries::check_random(count);
    with_state(|state| {
        let mut next = || {
            state.random = state.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mut z = state.random;
            z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            (z ^ (z >> 31)).to_le_bytes()[0]
        };
        (0..count).map(|_| next()).collect()
    })
}
