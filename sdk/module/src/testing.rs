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
//! are 0, and every key is new. A host applies to the thread that created it; `cargo test` runs
//! each test in its own thread.
//!
//! A [`TestHost`] serves direct calls of a handler. A [`TestDriver`] also makes the calls, as the
//! broker does: it passes records of several topics, fires timers, applies verdicts and returns
//! HTTP responses. Stream modules need it.

mod checks;
mod driver;
mod entries;
mod reply;
mod times;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::marker::PhantomData;

use crate::http::Request;
use crate::log::Level;
use crate::{Claim, Position};

pub use driver::{Call, EventTime, Failure, Input, TestDriver};
pub(crate) use entries::{
    event_time_ms, keyed_delete, keyed_get, keyed_scan, keyed_set, processing_time_ms, table_get,
    watermark_ms,
};
pub use reply::Response;

struct State {
    now_ms: u64,
    random: u64,
    /// None without a [`TestHost`].
    log: Option<Vec<(Level, String)>>,
    state: BTreeMap<String, Vec<u8>>,
    /// Keys claimed by earlier records.
    claimed: BTreeMap<String, Position>,
    /// Keys claimed by the test.
    claims: Vec<String>,
    requests: Vec<Request>,
    lane: entries::Lane,
}

impl State {
    const IDLE: Self = Self {
        now_ms: 0,
        random: 0,
        log: None,
        state: BTreeMap::new(),
        claimed: BTreeMap::new(),
        claims: Vec::new(),
        requests: Vec::new(),
        lane: entries::Lane::EMPTY,
    };
}

thread_local! {
    static STATE: RefCell<State> = const { RefCell::new(State::IDLE) };
}

fn with_state<T>(work: impl FnOnce(&mut State) -> T) -> T {
    STATE.with_borrow_mut(work)
}

/// The host of this thread's handlers, until it is dropped. Create only one at a time.
#[derive(Debug)]
pub struct TestHost {
    /// Makes it `!Send`, because it sets thread-local state.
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

    /// Sets the time.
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

    /// Sets a key of the state.
    #[must_use]
    pub fn with_state(self, key: &str, value: impl AsRef<[u8]>) -> Self {
        state_set(key, value.as_ref());
        self
    }

    /// Marks a key as claimed by the record at `by`.
    #[must_use]
    pub fn with_claimed(self, key: &str, by: Position) -> Self {
        with_state(|state| state.claimed.insert(key.to_owned(), by));
        self
    }

    /// The current state, with the changes of all calls: the host ignores verdicts.
    #[must_use]
    pub fn state(&self) -> BTreeMap<String, Vec<u8>> {
        with_state(|state| state.state.clone())
    }

    /// The keys that were claimed for the first time, in order.
    #[must_use]
    pub fn claims(&self) -> Vec<String> {
        with_state(|state| state.claims.clone())
    }

    /// The HTTP requests so far, in order.
    #[must_use]
    pub fn requests(&self) -> Vec<Request> {
        with_state(|state| state.requests.clone())
    }

    /// Sets the time.
    pub fn set_now_ms(&self, now_ms: u64) {
        with_state(|state| state.now_ms = now_ms);
    }

    /// The log so far.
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

/// A native build exports nothing, and only checks that the module implements its trait.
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
    with_state(|state| state.now_ms)
}

pub(crate) fn state_get(key: &str) -> Option<Vec<u8>> {
    entries::check_state_key(key);
    with_state(|state| state.state.get(key).cloned())
}

pub(crate) fn state_set(key: &str, value: &[u8]) {
    entries::count_change(key, value);
    with_state(|state| {
        if state.log.is_some() {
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
    with_state(|state| match state.claimed.get(key) {
        Some(by) => Claim::Seen(by.clone()),
        None => {
            if state.log.is_some() && !state.claims.iter().any(|claim| claim == key) {
                state.claims.push(key.to_owned());
            }
            Claim::First
        }
    })
}

pub(crate) fn http_send(request: Request) {
    with_state(|state| {
        if state.log.is_some() {
            state.requests.push(request);
        }
    });
}

/// SplitMix64, one byte per step.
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{clock, idempotency, random, state, warn};

    #[test]
    fn a_host_applies_until_it_is_dropped() {
        let host = TestHost::new().at_ms(5).with_seed(1);
        warn!("odd: {}", 3);
        let first = random::bytes(8);
        assert_eq!(clock::now_ms(), 5);
        host.set_now_ms(6);
        assert_eq!(clock::now_ms(), 6);
        assert_eq!(host.take_log(), [(Level::Warn, "odd: 3".to_owned())]);
        assert_eq!(host.log(), []);
        assert_ne!(random::bytes(8), first);
        drop(host);
        assert_eq!(clock::now_ms(), 0);
        warn!("discarded");
        let host = TestHost::new().with_seed(1);
        assert_eq!((host.log(), random::bytes(8)), (vec![], first));
    }

    #[test]
    fn a_host_keeps_state_until_it_is_dropped() {
        state::set("discarded", "x");
        let by = Position { topic: "t".to_owned(), partition: 1, offset: 2 };
        let host = TestHost::new().with_state("a", "1").with_claimed("old", by.clone());
        assert_eq!(state::get("discarded"), None);
        assert_eq!(state::get_text("a").unwrap().as_deref(), Some("1"));
        state::set("b", [0xff]);
        assert!(state::get_text("b").is_err());
        state::delete("a");
        assert_eq!(host.state().into_iter().collect::<Vec<_>>(), [("b".to_owned(), vec![0xff])]);
        assert_eq!(idempotency::claim_key("old"), Claim::Seen(by));
        assert_eq!(idempotency::claim_key("new"), Claim::First);
        assert_eq!(idempotency::claim_key("new"), Claim::First);
        assert_eq!(host.claims(), ["new"]);
        drop(host);
        assert_eq!(state::get("b"), None);
        assert_eq!(idempotency::claim_key("old"), Claim::First);
    }

    #[test]
    #[should_panic(expected = "an empty key was claimed")]
    fn an_empty_key_is_rejected() {
        let _claim = idempotency::claim_key("");
    }
}
