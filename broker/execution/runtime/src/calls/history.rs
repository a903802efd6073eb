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
    CallResponse, CallResult, ChangedCalls, DeadLetter, HttpCall, HttpOutput, RepeatRule, Timestamp,
};
use logmill_state::fingerprints::Fingerprint;
use logmill_state::internal::{
    AttemptCalls, CallHistory, CallKey, CallPart, CallStage, CallStart, CallState, RecordPosition,
    StoredCall,
};

use super::answer::{Answer, CallEnd};
use super::refresh;

/// The maximum number of calls, including resent ones, that one attempt may send. It stops a
/// handler whose calls differ in each invocation.
const SENT_IN_ATTEMPT_MAX: u32 = 2 * HttpCall::PER_RUN_MAX as u32;

/// The status with which any host refuses a call for good.
const PAYMENT_REQUIRED: u16 = 402;

/// A record's history of HTTP calls during one invocation of its handler.
#[derive(Debug, Clone, Default)]
pub struct OpenHistory {
    history: CallHistory,
    /// Whether the invocation continues an attempt whose awaited call has ended.
    is_resumed: bool,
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
    /// A [refresh] has reached the rejected call, which has this index in the history.
    Refresh(usize),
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
    /// The call with this index may have arrived, and must not be sent again.
    #[error("a call must not be repeated")]
    Unrepeatable(usize),
    /// A [refresh] makes an unsafe call that has no result, and so cannot reach the rejected one.
    #[error("makes another unsafe call with the current table rows and responses")]
    Diverged,
}

/// An operator's decisions about the calls of a record that is redriven.
#[derive(Debug, Clone, Copy, Default)]
pub struct Redriven {
    /// What to do about calls that have changed.
    pub choice: Option<ChangedCalls>,
    /// The current time, if the operator consents to repeat calls that their hosts may not recognize.
    pub consent_ts: Option<Timestamp>,
}

/// What the idempotency key of a request derives from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeySource {
    /// This text, for a record that predates lineages. The key is spelled as hexadecimal digits.
    Origin(String),
    /// This text. The key is spelled as a UUID.
    Cause(String),
    /// The module has set this key itself.
    Supplied(Bytes),
}

/// Hashes the parts of a request that must not change once it is pinned: its method, URL and body.
/// Headers may change, so that a token can be replaced.
pub fn digest(request: &HttpOutput) -> Fingerprint {
    let HttpOutput { method, url, body, .. } = request;
    // Neither a method nor a URL has a space.
    Fingerprint::from_key(&[method.as_bytes(), b" ", url.as_bytes(), b" ", body].concat())
}

impl OpenHistory {
    /// Opens a history to continue its attempt, now that the awaited call has this `answer`.
    pub fn resume(mut history: CallHistory, answer: impl Into<Answer>) -> Self {
        let Answer { end, first_try } = answer.into();
        let is_awaited = |call: &StoredCall| matches!(call.state, CallState::Awaited { .. });
        let Some(index) = history.calls.iter().position(is_awaited) else {
            return Self { history, ..Self::default() };
        };

        let call = &mut history.calls[index];
        call.is_refused = matches!(end, CallEnd::Refused(_));
        let (state, result) = match end {
            CallEnd::Result(Ok(response)) | CallEnd::Refused(Ok(response)) => {
                (responded(&response), Ok(response))
            }
            CallEnd::Result(Err(failure)) | CallEnd::Refused(Err(failure)) => {
                (CallState::Failed(failure.clone()), Err(failure))
            }
            CallEnd::Unauthorized(failure) => {
                (CallState::Unauthorized(failure.clone()), Err(failure))
            }
            CallEnd::Unrepeatable(failure) => {
                (CallState::Unrepeatable(failure.clone()), Err(failure))
            }
            CallEnd::Withdrawn => return Self::without_call(history, index),
        };
        call.state = state;
        if result.is_err() {
            call.start = first_try.map(CallStart::Since).or(call.start);
        }
        let arrived = Some((call.name.clone(), result));
        Self { history, is_resumed: true, arrived, ..Self::default() }
    }

    /// Opens a history to continue its attempt as if the call with this index had not been made. The
    /// safe calls that led only to it are made again too, since the handler may now need others.
    fn without_call(mut history: CallHistory, index: usize) -> Self {
        history.calls.remove(index);
        let last_unsafe = history.calls.iter().rposition(|call| !call.is_safe);
        history.calls.truncate(last_unsafe.map_or(0, |last| last + 1));
        history.sent_in_attempt = 0;
        Self { history, is_resumed: true, ..Self::default() }
    }

    /// Opens a history for a retry of its record, or for a redrive with these decisions.
    ///
    /// The calls up to the last pinned one are kept, because it may have been built from their
    /// results. Later calls are made again.
    pub fn next_attempt(mut history: CallHistory, redriven: Redriven) -> Self {
        let Redriven { choice, consent_ts } = redriven;
        history.sent_in_attempt = 0;
        // A retry keeps the choice of the redrive that it continues.
        if history.stage != CallStage::Retrying {
            history.keeps_changed = choice == Some(ChangedCalls::Keep);
        }
        if choice == Some(ChangedCalls::Forget) {
            history.calls.clear();
            history.generation += 1;
            history.forgets += 1;
        }
        history.earliest = history.earliest.max(consent_ts.unwrap_or_default());

        let last_pinned = history.calls.iter().rposition(StoredCall::is_pinned);
        for call in history.calls.split_off(last_pinned.map_or(0, |last| last + 1)) {
            history.generation += u32::from(is_refused(&call));
        }
        history
            .calls
            .retain(|call| call.is_pinned() || !matches!(call.state, CallState::Unauthorized(_)));
        for call in &mut history.calls {
            call.is_refreshed = false;
            if call.is_unconfirmed() {
                call.state = CallState::Unconfirmed;
                call.start = consent_ts.map(|_| CallStart::Unstarted).or(call.start);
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
        let state = responded(response);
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
        let has_failed =
            |state| matches!(state, &CallState::Failed(_) | &CallState::Unrepeatable(_));
        self.history.calls.iter().any(|call| has_failed(&call.state))
    }

    /// Whether the invocation continues an attempt, rather than beginning one.
    pub(crate) fn is_resumed(&self) -> bool {
        self.is_resumed
    }

    /// Returns the rejected call as it is sent again, if the invocation belongs to a [refresh].
    pub(crate) fn refreshed(&self) -> Option<StoredCall> {
        refresh::rejected(&self.history).map(|index| refresh::resent(&self.history.calls[index]))
    }

    /// Returns the name under which a new call is stored, and whether it belongs to a [refresh].
    pub(crate) fn stored_name(&self, name: String) -> (String, bool) {
        match refresh::rejected(&self.history) {
            Some(_) => (refresh::stored_name(&name), true),
            None => (name, false),
        }
    }

    /// Returns the key that derives from a claim, if this invocation is the first to see its call
    /// refused. No later record with that claim may use the key.
    pub(crate) fn refused_key(&self) -> Option<Fingerprint> {
        let (name, _) = self.arrived()?;
        let call = self.history.calls.iter().find(|call| call.name == name && is_refused(call))?;
        if let CallKey::Claim(key) = call.key { Some(key) } else { None }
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
        let calls = &self.history.calls;
        if refresh::rejected(&self.history).is_none() {
            return calls.get(self.repeated.len());
        }
        let repeated = self.repeated.iter().filter(|index| calls[**index].is_for_refresh).count();
        calls.iter().filter(|call| call.is_for_refresh).nth(repeated)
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
        if let Some(rejected) = refresh::rejected(&self.history) {
            return self.look_up_in_refresh(call, rejected);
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
                CallState::Unrepeatable(_) => return Err(CallRejected::Unrepeatable(index)),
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

    /// Decides how a call is answered in a [refresh] for the call with the index `rejected`.
    fn look_up_in_refresh(
        &mut self,
        call: &HttpCall,
        rejected: usize,
    ) -> Result<Lookup, CallRejected> {
        if self.history.calls[rejected].name == call.name {
            return Ok(Lookup::Refresh(rejected));
        }
        match refresh::find(&self.history, call, |stored| stored.digest == digest(&call.request)) {
            Some(index) => {
                self.repeated.push(index);
                Ok(Lookup::Stored(index))
            }
            None if !call.is_safe => Err(CallRejected::Diverged),
            None if self.history.sent_in_attempt >= SENT_IN_ATTEMPT_MAX => {
                Err(CallRejected::NeverRepeated(call.name.clone()))
            }
            None => Ok(Lookup::New),
        }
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
            is_resumed: self.is_resumed,
            status: match result {
                Some(Ok(response)) => Some(response.status),
                Some(Err(failure)) => failure.status,
                None => None,
            },
            has_failed: result.is_some_and(Result::is_err) && self.refreshed().is_none(),
            awaited: after.awaited().map(|call| (call.name.clone(), call.host.clone())),
            has_pinned: after.has_pinned(),
        }
    }

    /// Returns the history to store after an invocation that waits for the call `awaited`. That
    /// call replaces any stored one of the same name.
    pub fn after_call(&self, mut awaited: StoredCall) -> CallHistory {
        if let Some(rejected) = refresh::rejected(&self.history) {
            return refresh::after_call(&self.history, rejected, awaited);
        }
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
                after.generation += u32::from(is_refused(call));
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

fn responded(response: &CallResponse) -> CallState {
    let bytes = u32::try_from(response.body.len()).unwrap_or(u32::MAX);
    CallState::Responded { status: response.status, bytes }
}

/// Whether the host has refused an unsafe call for good. It would answer the same idempotency key
/// with the same refusal, so a new try needs a new key. Any other status keeps the key: it may be the
/// host's way to say that an earlier request with that key has had its effect.
fn is_refused(call: &StoredCall) -> bool {
    let is_declined = matches!(call.state, CallState::Responded { status: PAYMENT_REQUIRED, .. });
    !call.is_safe && (call.is_refused || is_declined)
}

/// Returns what the idempotency key of a call derives from. A restored broker derives the same key.
///
/// The key of an unsafe call omits its content, so that a receiver rejects or ignores a changed
/// request. The key of a safe call includes its content and its attempt, so that no receiver
/// returns an outdated response.
pub fn key_source(history: &CallHistory, call: &StoredCall) -> KeySource {
    let StoredCall { name, generation, digest, .. } = call;
    let CallHistory { origin, lineage, attempts, sent, .. } = history;
    let digest = hex::encode(digest.0);
    match (&call.key, lineage.map(|lineage| hex::encode(lineage.hash))) {
        (CallKey::Supplied(key), _) => KeySource::Supplied(key.clone()),
        (CallKey::Claim(key), _) => KeySource::Cause(format!("claim/{}", hex::encode(key.0))),
        (CallKey::Record, Some(hash)) if call.is_safe => {
            KeySource::Cause(format!("safe/{hash}/{sent}/{digest}/{name}"))
        }
        (CallKey::Record, Some(hash)) => {
            KeySource::Cause(format!("unsafe/{hash}/{generation}/{name}"))
        }
        (CallKey::Record, None) if call.is_safe => {
            KeySource::Origin(format!("safe/{origin}/{generation}/{attempts}/{digest}/{name}"))
        }
        (CallKey::Record, None) => {
            KeySource::Origin(format!("unsafe/{origin}/{generation}/{name}"))
        }
    }
}

/// Returns whether the next attempt would have to send a call again that its host may not recognize
/// at `now`. `rule` returns the rule for a `HOST:PORT`.
pub fn needs_consent<'r>(
    history: &CallHistory,
    rule: impl Fn(&str) -> Option<&'r RepeatRule>,
    now: Timestamp,
) -> bool {
    history.calls.iter().filter(|call| call.is_unconfirmed()).any(|call| {
        let allows = |first| rule(&call.host).is_some_and(|rule| rule.allows_repeat(first, now));
        !call.first_try().is_none_or(allows)
    })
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
    for call in history.calls.iter().filter(|call| !call.is_for_refresh) {
        let result = match &call.state {
            CallState::Responded { status, .. } => status.to_string(),
            CallState::Failed(failure)
            | CallState::Unauthorized(failure)
            | CallState::Unrepeatable(failure) => {
                let arrived = if failure.may_have_arrived { ", but may have arrived" } else { "" };
                format!("failed{arrived}: {}", failure.reason)
            }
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
