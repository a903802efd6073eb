//! Decides what each `http.fetch` of a handler gets, and how a record's history of HTTP calls
//! changes. Performs no IO.
//!
//! In this file, a *call* is always an HTTP call. Once a call has a result, the handler is
//! *invoked* again from its start, and *repeats* its earlier calls, which return their stored
//! results. An *attempt* at a record consists of all invocations until the record succeeds or
//! fails.
//!
//! A *safe* call has no effect, and may be sent again. An unsafe call that may have had an effect
//! is *pinned*: each later invocation must repeat it unchanged. The large *parts* of a history,
//! such as requests and responses, are stored separately in *chunks*. The history's *generation* is
//! part of each idempotency key, and is raised when a call needs a new key.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use itertools::Itertools as _;
use logmill_model::{
    CallResponse, CallResult, ChangedCalls, DeadLetter, HttpCall, HttpOutput, Timestamp,
};
use logmill_state::fingerprints::Fingerprint;
use logmill_state::internal::{
    AttemptCalls, CallHistory, CallPart, CallStage, CallState, RecordPosition, StoredCall,
};

/// The maximum number of calls, including resent ones, that one attempt may send. It stops a
/// handler whose calls differ in each invocation.
const SENT_IN_ATTEMPT_MAX: u32 = 2 * HttpCall::PER_RUN_MAX as u32;

const UNAUTHORIZED: u16 = 401;

/// A record's history of HTTP calls during one invocation of its handler.
#[derive(Debug, Clone, Default)]
pub struct OpenHistory {
    history: CallHistory,
    /// The result that this invocation is the first to see, with the name of its call.
    arrived: Option<(String, CallResult)>,
    /// The indexes of the stored calls that the invocation has repeated so far, in the order in
    /// which it made them.
    repeated: Vec<usize>,
    /// In a replay, the chunks of the history's parts by their state keys. `None` in a lane, which
    /// reads them from its state.
    recorded_parts: Option<Arc<BTreeMap<Vec<u8>, Bytes>>>,
}

/// How a handler's HTTP call is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lookup {
    /// The call gets the stored result of the call with this index in the history.
    Stored(usize),
    /// The call with this index in the history has no result, and must be sent again.
    Resend(usize),
    /// The call is new, and must be sent.
    New,
}

/// Why a handler may not make an HTTP call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CallRejected {
    #[error("the name of a call must have 1 to {max} bytes, got {0}", max = HttpCall::NAME_BYTES_MAX)]
    NameLength(usize),
    #[error("makes the call {0:?} twice; give each call of a record its own name")]
    RepeatedName(String),
    #[error(
        "makes more than {max} calls for one record; in a stream module, store the position and continue in a timer",
        max = HttpCall::PER_RUN_MAX
    )]
    TooMany,
    #[error(
        "has sent {SENT_IN_ATTEMPT_MAX} calls in one attempt, and {0:?} is new again; the handler runs again after each response, so it must build the same calls each time"
    )]
    NeverRepeated(String),
    /// The call has the name of the pinned call with this index, but another request.
    #[error("a pinned call has changed")]
    Changed(usize),
    /// The call is new and unsafe, but the invocation has not repeated the pinned call with this
    /// index.
    #[error("a pinned call was not repeated")]
    Omitted(usize),
}

/// Hashes the parts of a request that must not change once it is pinned: its method, URL and body.
/// Headers may change, so that a token can be replaced.
pub fn digest(request: &HttpOutput) -> Fingerprint {
    let HttpOutput { method, url, body, .. } = request;
    // Neither a method nor a URL has a space.
    Fingerprint::from_key(&[method.as_bytes(), b" ", url.as_bytes(), b" ", body].concat())
}

impl OpenHistory {
    /// Opens a history to continue its attempt, now that the awaited call has this `result`.
    pub fn resume(mut history: CallHistory, result: CallResult) -> Self {
        let is_awaited = |call: &&mut StoredCall| matches!(call.state, CallState::Awaited { .. });
        let Some(call) = history.calls.iter_mut().find(is_awaited) else {
            return Self { history, ..Self::default() };
        };
        call.state = match &result {
            Ok(response) => CallState::Responded {
                status: response.status,
                bytes: u32::try_from(response.body.len()).unwrap_or(u32::MAX),
            },
            Err(failure) => CallState::Failed(failure.clone()),
        };
        let arrived = Some((call.name.clone(), result));
        Self { history, arrived, ..Self::default() }
    }

    /// Opens a history for a retry or a redrive of its record. In a redrive, `choice` is the
    /// operator's decision about calls that have changed.
    ///
    /// The calls up to the last pinned one are kept, because it may have been built from their
    /// results. Later calls are made again. So are all safe calls if any call got status 401, since
    /// one of them may have fetched a token that has expired.
    pub fn next_attempt(mut history: CallHistory, choice: Option<ChangedCalls>) -> Self {
        history.sent_in_attempt = 0;
        // A retry keeps the choice of the redrive that it continues.
        if history.stage != CallStage::Retrying {
            history.keeps_changed = choice == Some(ChangedCalls::Keep);
        }
        if choice == Some(ChangedCalls::Forget) {
            history.calls.clear();
            history.generation += 1;
        }

        let was_unauthorized =
            history.calls.iter().any(|call| status_of(call) == Some(UNAUTHORIZED));
        let last_pinned = history.calls.iter().rposition(StoredCall::is_pinned);
        for call in history.calls.split_off(last_pinned.map_or(0, |last| last + 1)) {
            history.generation += u32::from(has_cached_rejection(&call));
        }
        for call in &mut history.calls {
            if call.is_safe && was_unauthorized {
                call.state = CallState::Outdated;
            } else if call.is_pinned() && !matches!(call.state, CallState::Responded { .. }) {
                call.state = CallState::Unconfirmed;
            }
        }
        Self { history, ..Self::default() }
    }

    /// Opens the history that a recorded attempt has left, so that a replay can repeat that
    /// attempt. `parts` has the chunks of the history's parts, by their state keys.
    pub fn recorded(history: CallHistory, parts: BTreeMap<Vec<u8>, Bytes>) -> Self {
        Self { history, recorded_parts: Some(Arc::new(parts)), ..Self::default() }
    }

    /// Returns the history with which a replayed handler is invoked again once its safe call
    /// `awaited`, which the recording could not answer, has got a `response`. The other recorded
    /// calls stay, so that the handler gets their results if it makes them unchanged.
    pub fn with_response(
        &self,
        record: RecordPosition,
        awaited: StoredCall,
        response: &CallResponse,
    ) -> Self {
        let mut parts = self.recorded_parts().cloned().unwrap_or_default();
        parts.extend(CallPart::Response(&awaited.name).chunks(record, response));

        let mut history = self.history.clone();
        let replaced = history.calls.iter().position(|call| call.name == awaited.name);
        // The invocation has seen the table rows that are stored with the replaced call.
        let has_rows = replaced.is_some_and(|index| history.calls.remove(index).has_rows);
        let bytes = u32::try_from(response.body.len()).unwrap_or(u32::MAX);
        let state = CallState::Responded { status: response.status, bytes };
        let index = self.repeated.len().min(history.calls.len());
        history.calls.insert(index, StoredCall { has_rows, state, ..awaited });
        history.sent += 1;
        history.sent_in_attempt += 1;
        Self::recorded(history, parts)
    }

    /// Returns the chunks of a [recorded](Self::recorded) history's parts, by their state keys;
    /// `None` for any other history.
    pub fn recorded_parts(&self) -> Option<&BTreeMap<Vec<u8>, Bytes>> {
        self.recorded_parts.as_deref()
    }

    pub fn history(&self) -> &CallHistory {
        &self.history
    }

    /// Whether a call has ended without a response that the handler could use.
    pub(crate) fn has_failed_call(&self) -> bool {
        self.history.calls.iter().any(|call| matches!(call.state, CallState::Failed(_)))
    }

    /// Whether the record has sent a call, so that this history exists in the lane's state.
    pub fn is_stored(&self) -> bool {
        self.history.sent > 0
    }

    /// Returns the result that this invocation is the first to see, with the name of its call.
    /// Returns `None` in the first invocation of an attempt.
    pub fn arrived(&self) -> Option<(&str, &CallResult)> {
        self.arrived.as_ref().map(|(name, result)| (name.as_str(), result))
    }

    /// Returns the stored call that the invocation is expected to make next. Until it does, the
    /// handler sees the time and the table rows that were stored with that call.
    pub fn upcoming(&self) -> Option<&StoredCall> {
        self.history.calls.get(self.repeated.len())
    }

    /// Returns the time that the handler sees: the time stored with the upcoming call, or else
    /// `now`.
    pub fn visible_time(&self, now: Timestamp) -> Timestamp {
        self.upcoming().map_or(now, |call| call.now)
    }

    /// Decides how the invocation's next call is answered. If `accepts_changed` is set, an unsafe
    /// call is matched by its name alone, even if its request has changed.
    ///
    /// # Errors
    /// Returns the rule that the call breaks.
    pub fn look_up(
        &mut self,
        call: &HttpCall,
        accepts_changed: bool,
    ) -> Result<Lookup, CallRejected> {
        let HttpCall { name, request, is_safe } = call;
        if !(1..=HttpCall::NAME_BYTES_MAX).contains(&name.len()) {
            return Err(CallRejected::NameLength(name.len()));
        }
        let found = self.history.calls.iter().position(|stored| stored.name == *name);
        if found.is_some_and(|index| self.repeated.contains(&index)) {
            return Err(CallRejected::RepeatedName(name.clone()));
        }
        if self.repeated.len() == HttpCall::PER_RUN_MAX {
            return Err(CallRejected::TooMany);
        }

        if let Some(index) = found {
            let stored = &self.history.calls[index];
            let is_equal = stored.digest == digest(request);
            let is_reused = if stored.is_pinned() {
                if !(is_equal || accepts_changed || self.history.keeps_changed) {
                    return Err(CallRejected::Changed(index));
                }
                true
            } else {
                let is_accepted = accepts_changed && !stored.is_safe;
                (is_equal || is_accepted) && stored.is_safe == *is_safe
            };
            match stored.state {
                CallState::Responded { .. } | CallState::Failed(_) if is_reused => {
                    self.repeated.push(index);
                    return Ok(Lookup::Stored(index));
                }
                CallState::Unconfirmed | CallState::Awaited { .. } if is_reused => {
                    return Ok(Lookup::Resend(index));
                }
                _ => {}
            }
        }

        if !is_safe && let Some(index) = self.first_unrepeated_pinned() {
            return Err(CallRejected::Omitted(index));
        }
        if self.history.sent_in_attempt >= SENT_IN_ATTEMPT_MAX {
            return Err(CallRejected::NeverRepeated(name.clone()));
        }
        Ok(Lookup::New)
    }

    fn first_unrepeated_pinned(&self) -> Option<usize> {
        let mut pinned = self.history.calls.iter().positions(StoredCall::is_pinned);
        pinned.find(|index| !self.repeated.contains(index))
    }

    /// Returns a pinned call that the invocation must still repeat before it may succeed or drop
    /// its record; `None` if there is none.
    pub fn omitted(&self) -> Option<&StoredCall> {
        if self.history.keeps_changed {
            return None;
        }
        self.first_unrepeated_pinned().map(|index| &self.history.calls[index])
    }

    /// Returns the *ticket* of the next call that is sent, which is its number among all calls sent
    /// for the record.
    pub fn next_ticket(&self) -> u32 {
        self.history.sent + 1
    }

    /// Summarizes the invocation's HTTP calls for its logged decision: the result that it has
    /// received, the call that it now waits for, and whether any call is pinned. `after` is the
    /// history that the invocation has left.
    pub fn describe_run(&self, after: &CallHistory) -> AttemptCalls {
        let result = self.arrived().map(|(_, result)| result);
        AttemptCalls {
            is_resumed: result.is_some(),
            status: match result {
                Some(Ok(response)) => Some(response.status),
                Some(Err(failure)) => failure.status,
                None => None,
            },
            has_failed: result.is_some_and(Result::is_err),
            awaited: after.awaited().map(|call| (call.name.clone(), call.host.clone())),
            has_pinned: after.has_pinned(),
        }
    }

    /// Returns the history to store after an invocation that waits for the call `awaited`. That
    /// call replaces any stored one of the same name.
    pub fn after_call(&self, mut awaited: StoredCall) -> CallHistory {
        let mut after = self.history.clone();
        let stored = std::mem::take(&mut after.calls);
        after.stage = CallStage::Waiting;
        after.sent += 1;
        after.sent_in_attempt += 1;

        // The calls that the invocation has not reached matter only if they lead to a pinned one.
        let unreached = (0..stored.len()).filter(|index| !self.repeated.contains(index));
        let mut kept = Vec::new();
        let mut leads_to_pinned = false;
        for call in unreached.rev().map(|index| &stored[index]) {
            let is_replaced = call.name == awaited.name;
            let has_room = kept.len() < HttpCall::PER_RUN_MAX;
            leads_to_pinned |= call.is_pinned() && !is_replaced;
            if !is_replaced && (call.is_pinned() || (leads_to_pinned && has_room)) {
                kept.push(call.clone());
            } else {
                after.generation += u32::from(has_cached_rejection(call));
            }
        }

        if awaited.state == (CallState::Awaited { is_resent: false }) {
            awaited.generation = after.generation;
        }
        after.calls = self.repeated.iter().map(|index| stored[*index].clone()).collect();
        after.calls.push(awaited);
        after.calls.extend(kept.into_iter().rev());
        after
    }

    /// Returns the history to store after an invocation that has ended its attempt. `stage` says
    /// whether the record now awaits a retry, is a dead letter or is finished.
    pub fn after_attempt(&self, stage: CallStage) -> CallHistory {
        CallHistory { stage, attempts: self.history.attempts + 1, ..self.history.clone() }
    }
}

/// Returns the HTTP status of a call's last response, if it has had one.
fn status_of(call: &StoredCall) -> Option<u16> {
    match &call.state {
        CallState::Responded { status, .. } => Some(*status),
        CallState::Failed(failure) => failure.status,
        CallState::Awaited { .. } | CallState::Unconfirmed | CallState::Outdated => None,
    }
}

/// Whether a call is unsafe and has certainly failed. Its receiver may then answer the same
/// idempotency key with the same rejection, so a new try needs a new key.
fn has_cached_rejection(call: &StoredCall) -> bool {
    !call.is_safe && !call.is_pinned()
}

/// Returns the text from which the idempotency key of a call is derived. A restored broker derives
/// the same one.
///
/// The key of an unsafe call omits its content, so that a receiver rejects or ignores a changed
/// request. The key of a safe call includes its content and its attempt, so that no receiver
/// returns an outdated response.
pub fn key_material(history: &CallHistory, call: &StoredCall) -> String {
    let StoredCall { name, generation, digest, .. } = call;
    let CallHistory { origin, attempts, .. } = history;
    if call.is_safe {
        format!("safe/{origin}/{generation}/{attempts}/{}/{name}", hex::encode(digest.0))
    } else {
        format!("unsafe/{origin}/{generation}/{name}")
    }
}

/// Lists the parts that are stored for a history: the copy of its record, and the request, response
/// and table rows of each call.
pub fn parts(history: &CallHistory) -> Vec<CallPart<'_>> {
    let mut parts = vec![CallPart::Input];
    for call in &history.calls {
        if call.state != CallState::Outdated {
            parts.push(CallPart::Request(&call.name));
        }
        if matches!(call.state, CallState::Responded { .. }) {
            parts.push(CallPart::Response(&call.name));
        }
        if call.has_rows {
            parts.push(CallPart::Rows(&call.name));
        }
    }
    parts
}

/// Describes the calls of a history for its record's dead letter, one on each line.
pub fn list_calls(history: &CallHistory) -> String {
    let mut lines = Vec::new();
    for call in &history.calls {
        let result = match &call.state {
            CallState::Responded { status, .. } => status.to_string(),
            CallState::Failed(failure) if failure.may_have_arrived => {
                format!("failed, but may have arrived: {}", failure.reason)
            }
            CallState::Failed(failure) => format!("failed: {}", failure.reason),
            CallState::Awaited { .. } | CallState::Unconfirmed => "may have arrived".to_owned(),
            CallState::Outdated => continue,
        };
        let pinned = if call.is_pinned() { DeadLetter::PINNED_LABEL } else { "" };
        let line = format!("{}{pinned}: {} -> {result}", call.name, call.line);
        lines.push(line.replace(['\r', '\n'], " "));
    }
    lines.join("\n")
}

/// Describes how the request that a handler makes `now` differs from the one that was `sent`. It
/// does not quote a query, which often has credentials.
pub fn describe_change(sent: &HttpOutput, now: &HttpOutput) -> String {
    if sent.method != now.method {
        return format!("its method was {}, and is now {}", sent.method, now.method);
    }
    let (part, before, after) = if sent.url == now.url {
        ("body", &sent.body[..], &now.body[..])
    } else if sent.url_without_query() == now.url_without_query() {
        return "the query of its URL is different".to_owned();
    } else {
        ("URL", sent.url_without_query().as_bytes(), now.url_without_query().as_bytes())
    };
    let common = before.iter().zip(after).take_while(|(one, other)| one == other).count();
    format!("its {part} was `{}`, and is now `{}`", excerpt(before, common), excerpt(after, common))
}

/// Returns up to 60 bytes of text on each side of a position, with an ellipsis where more is left
/// out.
fn excerpt(bytes: &[u8], position: usize) -> String {
    const CONTEXT_BYTES: usize = 60;
    let start = position.saturating_sub(CONTEXT_BYTES);
    let end = bytes.len().min(position + CONTEXT_BYTES);
    let before = if start > 0 { "…" } else { "" };
    let after = if end < bytes.len() { "…" } else { "" };
    format!("{before}{}{after}", String::from_utf8_lossy(&bytes[start..end]))
}

#[cfg(test)]
mod tests;
