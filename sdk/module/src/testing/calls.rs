//! The broker's rules for calls, as a [`TestDriver`](super::TestDriver) imitates them.
//!
//! The broker cannot suspend a handler. When a *run* of the handler makes a call that has no stored
//! result, the run ends as pending and its effects are undone. The driver then sends the call,
//! stores its result in the [`CallHistory`] of the record or timer, and begins the next run.
//!
//! An unsafe call that may have had an effect is *pinned*. Each later run, also of a later attempt,
//! must repeat all pinned calls before it makes a new unsafe call, or ends with done or drop. To
//! make that possible, a run sees the same time and table rows before each pinned call.

use std::collections::{BTreeMap, BTreeSet};

use super::Failure;
use super::checks::check_request;
use crate::http::{CallError, FetchError, Request, Response};

const CALLS_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 128;

/// The result of a call.
pub(super) type CallResult = Result<Response, CallError>;

/// The values of table rows, by their table and key.
type Rows = BTreeMap<(String, Vec<u8>), Option<Vec<u8>>>;

/// A call that a module has sent with [`Request::fetch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetch {
    /// The name that the module gave it.
    pub name: String,
    /// The request.
    pub request: Request,
}

/// The results that a test has supplied for calls.
pub(super) struct Responses {
    /// The results that no call has taken, oldest first, each with its name or pattern.
    unused: Vec<(String, CallResult)>,
    /// The results that calls have taken, in that order.
    used: Vec<(String, CallResult)>,
}

impl Responses {
    pub(super) const EMPTY: Self = Self { unused: Vec::new(), used: Vec::new() };

    /// Adds a result. A status that the broker would retry stands for exhausted tries.
    pub(super) fn push(&mut self, pattern: &str, result: CallResult) {
        let result = result.and_then(|response| match response.status {
            status @ (408 | 425 | 429 | 500..) => Err(CallError {
                reason: format!("the receiver responded with {status}"),
                status: Some(status),
                may_have_arrived: status >= 500,
            }),
            _ => Ok(response),
        });
        self.unused.push((pattern.to_owned(), result));
    }

    /// Returns the oldest unused result for a call, or else the last used one again.
    ///
    /// # Panics
    /// If the test has supplied none.
    #[expect(clippy::panic, reason = "fails the user's test")]
    pub(super) fn take(&mut self, name: &str) -> CallResult {
        let matches = |(pattern, _): &(String, CallResult)| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == pattern,
        };
        if let Some(index) = self.unused.iter().position(matches) {
            self.used.push(self.unused.remove(index));
        }
        match self.used.iter().rfind(|entry| matches(entry)) {
            Some((_, result)) => result.clone(),
            None => panic!("call {name:?} has no response; supply one with `respond` beforehand"),
        }
    }
}

/// A call, and what its run had seen before it.
#[derive(Debug)]
struct StoredCall {
    fetch: Fetch,
    now_ms: u64,
    rows: Rows,
    /// None if the call has to be sent.
    result: Option<CallResult>,
    is_pinned: bool,
}

impl StoredCall {
    fn status(&self) -> Option<u16> {
        match self.result.as_ref()? {
            Ok(response) => Some(response.status),
            Err(error) => error.status,
        }
    }

    /// Compares the method, URL and body. Headers may change, as credentials do.
    fn has_same_request(&self, other: &Request) -> bool {
        let own = &self.fetch.request;
        own.method == other.method && own.url == other.url && own.body == other.body
    }
}

/// The calls of a record or timer, which it keeps between its runs and attempts.
#[derive(Debug, Default)]
pub(super) struct CallHistory {
    /// In the order in which they were sent.
    calls: Vec<StoredCall>,
    /// The claims that preceded an unsafe call.
    claims: BTreeSet<String>,
}

impl CallHistory {
    /// Keeps the calls up to the last pinned one. Pinned calls that have failed will be sent again.
    /// After a 401, so will the safe calls, since one may have fetched a token that has expired.
    pub(super) fn begin_attempt(&mut self) {
        let was_unauthorized = self.calls.iter().any(|call| call.status() == Some(401));
        let last_pinned = self.calls.iter().rposition(|call| call.is_pinned);
        self.calls.truncate(last_pinned.map_or(0, |last| last + 1));
        for call in &mut self.calls {
            let has_failed = matches!(call.result, Some(Err(_)));
            if (call.is_pinned && has_failed) || (call.fetch.request.is_safe && was_unauthorized) {
                call.result = None;
            }
        }
    }

    /// The claims that outlast a failed attempt. While a call is pinned, a duplicate of the record
    /// must not repeat its effect.
    pub(super) fn held_claims(&self) -> Vec<String> {
        if self.calls.iter().any(|call| call.is_pinned) {
            self.claims.iter().cloned().collect()
        } else {
            Vec::new()
        }
    }
}

/// One execution of the handler, from its start.
#[derive(Debug, Default)]
pub(super) struct Run {
    pub(super) history: CallHistory,
    /// Whether the run has read state that other keys could change during a call.
    pub(super) has_read_shared_state: bool,
    /// The index in the history of the call that has to be sent, and the claims before it. If there
    /// is one, nothing else of this run counts.
    pending: Option<(usize, Vec<String>)>,
    /// The table rows that the run has read.
    rows: Rows,
    /// The calls whose results the run has got.
    names: BTreeSet<String>,
}

impl Run {
    pub(super) fn new(history: CallHistory) -> Self {
        Self { history, ..Self::default() }
    }

    /// The time that preceded the next pinned call. After the last one, it is `current_ms`.
    pub(super) fn now_ms(&self, current_ms: u64) -> u64 {
        self.next_pinned_call().map_or(current_ms, |call| call.now_ms)
    }

    /// The value that a row had before the next pinned call, or else its `current` value.
    pub(super) fn read_row(
        &mut self,
        table: &str,
        key: &[u8],
        current: Option<Vec<u8>>,
    ) -> Option<Vec<u8>> {
        let id = (table.to_owned(), key.to_vec());
        let stored = self.next_pinned_call().and_then(|call| call.rows.get(&id).cloned());
        let value = stored.unwrap_or(current);
        self.rows.insert(id, value.clone());
        value
    }

    /// Returns the stored result of a call, or makes the call the pending one. `claims` are those
    /// of this run so far. The outer error fails the attempt.
    pub(super) fn fetch(
        &mut self,
        fetch: Fetch,
        current_ms: u64,
        claims: &[String],
    ) -> Result<Result<Response, FetchError>, Failure> {
        if self.pending.is_some() {
            return Ok(Err(FetchError::Pending));
        }
        self.check_call(&fetch).map_err(|detail| Failure { reason: "invalid-call", detail })?;

        let is_equal = |call: &StoredCall| {
            call.fetch.name == fetch.name && call.has_same_request(&fetch.request)
        };
        let index = match self.history.calls.iter().position(is_equal) {
            Some(index) => index,
            None => self.add_call(fetch, current_ms)?,
        };
        let call = &self.history.calls[index];
        let Some(result) = call.result.clone() else {
            self.pending = Some((index, claims.to_vec()));
            return Ok(Err(FetchError::Pending));
        };
        self.names.insert(call.fetch.name.clone());
        Ok(result.map_err(FetchError::Failed))
    }

    /// Sends the call at which this run has ended, and stores its result. Returns None if the run
    /// has no pending call.
    pub(super) fn send_pending(&mut self, responses: &mut Responses) -> Option<Fetch> {
        let (index, claims) = self.pending.take()?;
        let call = &mut self.history.calls[index];
        let result = responses.take(&call.fetch.name);
        if !call.fetch.request.is_safe {
            call.is_pinned = may_have_had_effect(&result);
            self.history.claims.extend(claims);
        }
        call.result = Some(result);
        Some(call.fetch.clone())
    }

    /// Checks a run that has ended with done or drop.
    pub(super) fn check_completion(&self) -> Result<(), Failure> {
        match self.next_pinned_call() {
            Some(StoredCall { fetch: Fetch { name, .. }, .. }) => {
                Err(changed(format!("the handler has finished without pinned call {name:?}")))
            }
            None => Ok(()),
        }
    }

    /// The first pinned call that this run has not repeated.
    fn next_pinned_call(&self) -> Option<&StoredCall> {
        let mut calls = self.history.calls.iter();
        calls.find(|call| call.is_pinned && !self.names.contains(&call.fetch.name))
    }

    fn check_call(&self, Fetch { name, request }: &Fetch) -> Result<(), String> {
        if !(1..=NAME_BYTES_MAX).contains(&name.len()) {
            let bytes = name.len();
            return Err(format!(
                "a call's name must have 1 to {NAME_BYTES_MAX} bytes, got {bytes}"
            ));
        }
        if self.names.contains(name) {
            return Err(format!("the run has already made call {name:?}; give each its own name"));
        }
        if self.names.len() >= CALLS_MAX {
            return Err(format!("call {name:?} exceeds the limit of {CALLS_MAX} calls in a run"));
        }
        if self.has_read_shared_state {
            return Err(format!(
                "call {name:?} follows a read of the lane's state, which other keys could change \
                 during the wait; use keyed state, or read it after the last call"
            ));
        }
        check_request(request).map_err(|problem| format!("call {name:?}: {problem}"))
    }

    /// Adds a call that equals no stored one to the history, and returns its index.
    fn add_call(&mut self, fetch: Fetch, current_ms: u64) -> Result<usize, Failure> {
        let name = &fetch.name;
        if self.history.calls.iter().any(|call| call.is_pinned && call.fetch.name == *name) {
            let detail =
                format!("pinned call {name:?} has another method, URL or body than before");
            return Err(changed(detail));
        }
        if let Some(omitted) = self.next_pinned_call()
            && !fetch.request.is_safe
        {
            let omitted = &omitted.fetch.name;
            return Err(changed(format!("new call {name:?} precedes pinned call {omitted:?}")));
        }

        self.history.calls.retain(|call| call.fetch.name != *name);
        let now_ms = self.now_ms(current_ms);
        let rows = self.rows.clone();
        self.history.calls.push(StoredCall { fetch, now_ms, rows, result: None, is_pinned: false });
        Ok(self.history.calls.len() - 1)
    }
}

fn changed(detail: String) -> Failure {
    Failure { reason: "call-changed", detail }
}

fn may_have_had_effect(result: &CallResult) -> bool {
    match result {
        Ok(response) => !(400..500).contains(&response.status),
        Err(error) => error.may_have_arrived,
    }
}
