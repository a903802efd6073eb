//! The broker's rules for HTTP calls, as a [`TestDriver`](super::TestDriver) imitates them.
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

/// The most HTTP calls in one run of a handler.
const CALLS_MAX: usize = 32;
/// The longest name of an HTTP call.
const NAME_BYTES_MAX: usize = 128;

/// The result of an HTTP call: its final response, or the reason that it has none.
pub(super) type CallResult = Result<Response, CallError>;

/// The table rows that a run has read: for each table and key, the value, or `None` if the row was
/// missing.
type Rows = BTreeMap<(String, Vec<u8>), Option<Vec<u8>>>;

/// A call that a module has sent with [`Request::fetch`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fetch {
    /// The name that the module passed to `fetch`, which identifies the call within its record or
    /// timer.
    pub name: String,
    /// The request that the call has sent.
    pub request: Request,
}

/// The results that a test has supplied for calls.
pub(super) struct Responses {
    /// The results that no call has taken, oldest first, each with its name or pattern.
    unused: Vec<(String, CallResult)>,
    /// The results that calls have taken, in the order of those calls, each with its name or
    /// pattern.
    used: Vec<(String, CallResult)>,
}

/// Whether the broker would send the request again after this response.
fn is_retried(response: &Response) -> bool {
    matches!(response.status, 408 | 425 | 429 | 500..)
        || (response.status >= 400 && response.header("retry-after").is_some())
}

/// Whether the broker would decompress a response. It leaves a range as it is.
fn is_compressed(response: &Response) -> bool {
    let codings = response.header("content-encoding").unwrap_or_default().to_ascii_lowercase();
    let is_known =
        |name: &str| matches!(name.trim(), "gzip" | "x-gzip" | "deflate" | "br" | "zstd");
    !response.body.is_empty() && response.status != 206 && codings.split(',').any(is_known)
}

impl Responses {
    pub(super) const EMPTY: Self = Self { unused: Vec::new(), used: Vec::new() };

    /// Adds a result for the calls that match `pattern`. A response with a status that the broker
    /// would retry becomes an error, as if its tries had run out.
    ///
    /// # Panics
    /// If the response is compressed.
    pub(super) fn push(&mut self, pattern: &str, result: CallResult) {
        assert!(
            !result.as_ref().is_ok_and(is_compressed),
            "the broker decompresses a response before the handler gets it; supply the plain body, without content-encoding"
        );
        let result = result.and_then(|response| match response.status {
            status if is_retried(&response) => Err(CallError {
                reason: format!("the receiver responded with {status}"),
                status: Some(status),
                may_have_arrived: status >= 500,
            }),
            _ => Ok(response),
        });
        self.unused.push((pattern.to_owned(), result));
    }

    /// Returns the oldest unused result that matches a call's name, or else the last matching one
    /// again.
    ///
    /// # Panics
    /// If the test has supplied no result for the name.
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

/// A call in a [`CallHistory`], with the inputs that its run had seen before it.
#[derive(Debug)]
struct StoredCall {
    fetch: Fetch,
    /// The time that the run saw before the call.
    now_ms: u64,
    /// The table rows that the run had read before the call.
    rows: Rows,
    /// The call's result, or `None` if the call has to be sent.
    result: Option<CallResult>,
    /// Whether the call is unsafe and may have had an effect, so that later runs must repeat it.
    is_pinned: bool,
}

impl StoredCall {
    /// Returns whether a request has the same method, URL and body as this call. Headers may
    /// change, as credentials do.
    fn has_same_request(&self, other: &Request) -> bool {
        let own = &self.fetch.request;
        own.method == other.method && own.url == other.url && own.body == other.body
    }
}

/// The HTTP calls of one record or timer, which are kept between its runs and attempts.
#[derive(Debug, Default)]
pub(super) struct CallHistory {
    /// The calls, in the order in which they were sent.
    calls: Vec<StoredCall>,
    /// The idempotency keys that the record had claimed before an unsafe call.
    claims: BTreeSet<String>,
}

impl CallHistory {
    /// Prepares the history for a new attempt, which keeps only the calls up to the last pinned one.
    ///
    /// Pinned calls that have failed will be sent again.
    pub(super) fn begin_attempt(&mut self) {
        let last_pinned = self.calls.iter().rposition(|call| call.is_pinned);
        self.calls.truncate(last_pinned.map_or(0, |last| last + 1));

        for call in &mut self.calls {
            if call.is_pinned && matches!(call.result, Some(Err(_))) {
                call.result = None;
            }
        }
    }

    /// Returns the idempotency keys that stay claimed after a failed attempt. While a call is
    /// pinned, a duplicate of the record must not repeat its effect.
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
    /// The call that has to be sent. If there is one, all other effects of this run are discarded.
    pending: Option<PendingCall>,
    /// The table rows that the run has read.
    rows: Rows,
    /// The names of the calls whose results this run has received.
    names: BTreeSet<String>,
}

/// A call without a stored result, at which a run has ended.
#[derive(Debug)]
struct PendingCall {
    /// The call's index in the history.
    index: usize,
    /// The idempotency keys that the run had claimed before the call.
    claims: Vec<String>,
}

impl Run {
    pub(super) fn new(history: CallHistory) -> Self {
        Self { history, ..Self::default() }
    }

    /// Returns the time that the handler sees: the time that an earlier run saw before the next
    /// pinned call, or `current_ms` if no pinned call is left to repeat.
    pub(super) fn now_ms(&self, current_ms: u64) -> u64 {
        self.next_pinned_call().map_or(current_ms, |call| call.now_ms)
    }

    /// Returns the value of a table row that the handler sees: the value that an earlier run read
    /// before the next pinned call, or else the `current` one. Records the read for later calls.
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

    /// Returns the stored result of a call, or makes the call the pending one. `claims` are the
    /// idempotency keys that this run has claimed so far.
    ///
    /// The inner result is returned to the handler. The outer error fails the attempt.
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
            self.pending = Some(PendingCall { index, claims: claims.to_vec() });
            return Ok(Err(FetchError::Pending));
        };
        self.names.insert(call.fetch.name.clone());
        Ok(result.map_err(FetchError::Failed))
    }

    /// Simulates sending the call at which this run has ended, and stores its result. Returns that
    /// call, or `None` if the run has no pending call.
    pub(super) fn send_pending(&mut self, responses: &mut Responses) -> Option<Fetch> {
        let PendingCall { index, claims } = self.pending.take()?;
        let call = &mut self.history.calls[index];
        let result = responses.take(&call.fetch.name);
        if !call.fetch.request.is_safe {
            call.is_pinned = may_have_had_effect(&result);
            self.history.claims.extend(claims);
        }
        call.result = Some(result);
        Some(call.fetch.clone())
    }

    /// Checks that a run that has ended with done or drop has repeated all pinned calls.
    pub(super) fn check_completion(&self) -> Result<(), Failure> {
        match self.next_pinned_call() {
            Some(StoredCall { fetch: Fetch { name, .. }, .. }) => {
                Err(changed(format!("the handler has finished without pinned call {name:?}")))
            }
            None => Ok(()),
        }
    }

    /// Returns the first pinned call that this run has not repeated yet.
    fn next_pinned_call(&self) -> Option<&StoredCall> {
        let mut calls = self.history.calls.iter();
        calls.find(|call| call.is_pinned && !self.names.contains(&call.fetch.name))
    }

    /// Checks a call's name and request, and that the run may make another call. The error is the
    /// detail of the failure `invalid-call`.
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

    /// Adds a call that equals no stored one to the history, and returns its index. Fails as
    /// `call-changed` if the call would replace a pinned one, or is unsafe and precedes one.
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
