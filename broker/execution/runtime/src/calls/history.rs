//! Decides what each `http.fetch` of a run gets, and how a record's call history changes. Does no IO.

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

/// The most calls, including resent ones, that one attempt may send. It stops a handler whose calls differ in each run.
const SENT_IN_ATTEMPT_MAX: u32 = 2 * HttpCall::PER_RUN_MAX as u32;

const UNAUTHORIZED: u16 = 401;

/// A record's call history during one run of its handler.
#[derive(Debug, Clone, Default)]
pub struct OpenHistory {
    history: CallHistory,
    /// The result that this run is the first to see, and the name of its call.
    arrived: Option<(String, CallResult)>,
    /// The indexes of the calls that the run has repeated so far, in its order.
    repeated: Vec<usize>,
    /// In a replay, the chunks of the history's parts by their keys. A lane reads them from its state.
    recorded_parts: Option<Arc<BTreeMap<Vec<u8>, Bytes>>>,
}

/// What a call of a run gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lookup {
    /// The stored result of the call with this index.
    Stored(usize),
    /// The stored request of the call with this index must be sent again.
    Resend(usize),
    /// The call must be sent.
    New,
}

/// Why a run may not make a call.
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
    /// The call is new and unsafe, but the run has not repeated the pinned call with this index.
    #[error("a pinned call was not repeated")]
    Omitted(usize),
}

/// A hash of the parts of a request that must not change once it is pinned. Headers may, so that a token can be replaced.
pub fn digest(request: &HttpOutput) -> Fingerprint {
    let HttpOutput { method, url, body, .. } = request;
    // Neither a method nor a URL has a space.
    Fingerprint::from_key(&[method.as_bytes(), b" ", url.as_bytes(), b" ", body].concat())
}

impl OpenHistory {
    /// Continues the attempt that has waited for this result.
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

    /// Begins a retry or a redrive. `choice` is the operator's, in a redrive.
    ///
    /// The calls up to the last pinned one stay, because it may have been built from their results. Later calls are made again.
    /// So are the safe calls of an attempt that was unauthorized, since one of them may have fetched a token that has expired.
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

    /// Opens the history that a recorded attempt has left, to repeat that attempt. `parts` has the chunks of its parts.
    pub fn recorded(history: CallHistory, parts: BTreeMap<Vec<u8>, Bytes>) -> Self {
        Self { history, recorded_parts: Some(Arc::new(parts)), ..Self::default() }
    }

    /// The history with which a replayed run begins again once the safe call `awaited` has got a response. The other recorded
    /// calls stay, so that the run gets their results if it makes them unchanged.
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
        // The run has seen the table rows that are stored with the replaced call.
        let has_rows = replaced.is_some_and(|index| history.calls.remove(index).has_rows);
        let bytes = u32::try_from(response.body.len()).unwrap_or(u32::MAX);
        let state = CallState::Responded { status: response.status, bytes };
        let index = self.repeated.len().min(history.calls.len());
        history.calls.insert(index, StoredCall { has_rows, state, ..awaited });
        history.sent += 1;
        history.sent_in_attempt += 1;
        Self::recorded(history, parts)
    }

    /// The chunks of a [recorded](Self::recorded) history's parts, by their keys.
    pub fn recorded_parts(&self) -> Option<&BTreeMap<Vec<u8>, Bytes>> {
        self.recorded_parts.as_deref()
    }

    pub fn history(&self) -> &CallHistory {
        &self.history
    }

    /// Whether the record has sent a call, so that this history exists in the lane's state.
    pub fn is_stored(&self) -> bool {
        self.history.sent > 0
    }

    /// The result that this run is the first to see, and the name of its call.
    pub fn arrived(&self) -> Option<(&str, &CallResult)> {
        self.arrived.as_ref().map(|(name, result)| (name.as_str(), result))
    }

    /// The stored call that the run is expected to make next. Until then, it sees the time and the table rows of that call.
    pub fn upcoming(&self) -> Option<&StoredCall> {
        self.history.calls.get(self.repeated.len())
    }

    /// The time that the handler sees, if `now` is the current one.
    pub fn visible_time(&self, now: Timestamp) -> Timestamp {
        self.upcoming().map_or(now, |call| call.now)
    }

    /// Decides what the run's next call gets. With `accepts_changed`, an unsafe call is found by its name alone.
    ///
    /// # Errors
    /// The rule that the call breaks.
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

    /// A pinned call that the run must still repeat before it may succeed or drop its record.
    pub fn omitted(&self) -> Option<&StoredCall> {
        if self.history.keeps_changed {
            return None;
        }
        self.first_unrepeated_pinned().map(|index| &self.history.calls[index])
    }

    /// The ticket of the next call that is sent.
    pub fn next_ticket(&self) -> u32 {
        self.history.sent + 1
    }

    /// What a decision records about the run, which has left the history `after`.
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

    /// The history after a run that waits for this call, which replaces any stored one of its name.
    pub fn after_call(&self, mut awaited: StoredCall) -> CallHistory {
        let mut after = self.history.clone();
        let stored = std::mem::take(&mut after.calls);
        after.stage = CallStage::Waiting;
        after.sent += 1;
        after.sent_in_attempt += 1;

        // The calls that the run has not reached matter only if they lead to a pinned one.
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

    /// The history after a run that has ended its attempt.
    pub fn after_attempt(&self, stage: CallStage) -> CallHistory {
        CallHistory { stage, attempts: self.history.attempts + 1, ..self.history.clone() }
    }
}

/// The status of a call's last response, if it has had one.
fn status_of(call: &StoredCall) -> Option<u16> {
    match &call.state {
        CallState::Responded { status, .. } => Some(*status),
        CallState::Failed(failure) => failure.status,
        CallState::Awaited { .. } | CallState::Unconfirmed | CallState::Outdated => None,
    }
}

/// Whether a call is unsafe and has certainly failed. Its receiver may answer the same idempotency key with the same rejection.
fn has_cached_rejection(call: &StoredCall) -> bool {
    !call.is_safe && !call.is_pinned()
}

/// The text from which the idempotency key of a call is derived. A restored broker derives the same one.
///
/// The key of an unsafe call omits its content, so that a receiver rejects or ignores a changed request. The key of a safe call
/// includes its content and its attempt, so that no receiver returns an outdated response.
pub fn key_material(history: &CallHistory, call: &StoredCall) -> String {
    let StoredCall { name, generation, digest, .. } = call;
    let CallHistory { origin, attempts, .. } = history;
    if call.is_safe {
        format!("safe/{origin}/{generation}/{attempts}/{}/{name}", hex::encode(digest.0))
    } else {
        format!("unsafe/{origin}/{generation}/{name}")
    }
}

/// The parts that a stored history has.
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

/// Lists the calls of a history for its dead letter, one on each line.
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

/// Describes how a request differs from the one that was `sent`. It does not quote a query, which often has credentials.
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

/// The text around a position.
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
