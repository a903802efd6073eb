//! Implements `http.fetch` on a lane's state, and stores a record's history of HTTP calls after
//! each invocation of its handler.
//!
//! In this file, a *call* is always an HTTP call. The handler is invoked again from its start once
//! a call has a result, and then gets the results of its earlier calls from the record's *history*.
//! An unsafe call that may have had an effect is *pinned*: each later invocation must repeat it
//! unchanged. The table *rows* that the handler read before a call are stored with it, so that
//! later invocations see the same values.
//!
//! A history is stored in *parts*, such as a request or a response, each of which is split into
//! *chunks* that fit in a state value. [`crate::calls`] explains the mechanism, and [`OpenHistory`]
//! makes its decisions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use logmill_catalog::egress::access::HttpAccess;
use logmill_catalog::egress::url::host_of;
use logmill_model::limits::{DETAIL_BYTES_MAX, VALUE_BYTES_MAX};
use logmill_model::{
    CallResult, Failure, FailureReason, HttpCall, HttpOutput, RepeatRule, Timestamp,
};
use logmill_state::fingerprints::Fingerprint;
use logmill_state::internal::{
    CallHistory, CallKey, CallPart, CallStage, CallState, RecordPosition, StoredCall, StoredInput,
    StoredRows,
};
use logmill_wasm::{CallProgress, StateError};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::state::{ReadError, StateBuffer};
use super::{Buffered, CallClaims};
use crate::calls::history::{self, CallRejected, Lookup, OpenHistory, describe_change, digest};
use crate::limits::CALL_LINE_BYTES_MAX;
use crate::requests::key_place::supplied_key;

/// The settings of a deployment that govern its HTTP calls.
#[derive(Debug, Default)]
pub struct CallRules {
    /// The hosts and secrets that the calls may use.
    pub(crate) access: Arc<HttpAccess>,
    /// Whether the lane handles other keys while a record waits for a call. If so, a handler may
    /// not make a call after reading state that all keys share.
    pub(crate) is_ordered_by_key: bool,
    /// How long the deployment's claims last, in milliseconds.
    pub(crate) claim_window_ms: u64,
}

/// The HTTP calls of a handler's current invocation. It is reused, so an invocation without calls
/// allocates nothing.
#[derive(Default)]
pub struct CallScope {
    rules: Arc<CallRules>,
    /// The position of the current record, and the current time; `None` before the first
    /// invocation.
    record: Option<(RecordPosition, Timestamp)>,
    /// The invocation's progress through its calls; `None` unless the record has a history, or the
    /// invocation has made a call.
    invocation: Option<Box<CallingInvocation>>,
    /// Whether the invocation has read state that all keys of the lane share.
    pub(super) has_read_lane_state: bool,
    /// The state keys of the table rows that the invocation has read since its last call.
    rows_read: BTreeSet<Vec<u8>>,
    /// Whether an unsafe call gets its recorded response even if its request has changed, as in a
    /// repair.
    pub accepts_changed: bool,
}

/// The progress of one invocation through the HTTP calls of its record.
#[derive(Default)]
struct CallingInvocation {
    open: OpenHistory,
    /// The rows that were stored with the [upcoming](OpenHistory::upcoming) call; `None` until they
    /// are loaded.
    stored_rows: Option<RowsByKey>,
    /// The call that has returned `pending` to the handler, if one has.
    awaited: Option<AwaitedCall>,
    /// Describes the first pinned call that was [accepted](CallScope::accepts_changed) although it
    /// has changed.
    changed: Option<String>,
}

/// The stored values of table rows by state key; `None` for a row that did not exist.
type RowsByKey = BTreeMap<Bytes, Option<Bytes>>;

/// An HTTP call that has no result yet, and must be sent once the invocation's commit is durable.
pub struct AwaitedCall {
    /// The description of the call that is added to the record's history.
    pub stored: StoredCall,
    /// The request to store and send; `None` if the stored request is sent again, because the
    /// operator has chosen to keep it.
    pub request: Option<HttpOutput>,
    /// The table rows to store with the call. Empty for a resent call, whose rows are already
    /// stored.
    rows: StoredRows,
}

/// How an invocation of a handler has ended, as far as its record's history of HTTP calls is
/// concerned.
pub struct RunEnd {
    /// Whether the record now waits for a call, awaits a retry, is a dead letter or is finished.
    pub stage: CallStage,
    /// A copy of the record, from which later invocations read it. Only the first call of each
    /// attempt stores one; otherwise `None`.
    pub input: Option<StoredInput>,
    /// The value for [`CallHistory::origin`], from which the idempotency keys of the calls are
    /// derived. A history that already has one keeps it.
    pub origin: String,
    /// The value for [`CallHistory::basis`].
    pub basis: u64,
    /// The idempotency keys that the record has claimed, and that stay reserved for it while it
    /// waits, so that its duplicates are skipped.
    pub reserved_claims: Vec<Fingerprint>,
}

impl CallScope {
    /// Starts an invocation for a record, which has this `history` if it has made calls before.
    #[inline]
    pub(crate) fn begin(
        &mut self,
        rules: &Arc<CallRules>,
        record: RecordPosition,
        now: Timestamp,
        history: Option<&OpenHistory>,
    ) {
        if !Arc::ptr_eq(&self.rules, rules) {
            self.rules = Arc::clone(rules);
        }
        self.record = Some((record, now));
        self.has_read_lane_state = false;
        if !self.rows_read.is_empty() {
            self.rows_read.clear();
        }
        self.invocation = history.map(|open| {
            Box::new(CallingInvocation { open: open.clone(), ..CallingInvocation::default() })
        });
    }

    /// Returns the record's history, if it has one or the invocation has made a call.
    #[inline]
    pub fn open(&self) -> Option<&OpenHistory> {
        self.invocation.as_ref().map(|invocation| &invocation.open)
    }

    /// Returns the call that has returned `pending` to the handler, if one has.
    #[inline]
    pub fn awaited(&self) -> Option<&AwaitedCall> {
        self.invocation.as_ref()?.awaited.as_ref()
    }

    /// Returns the request of the call that has returned `pending`, unless a stored request is sent
    /// instead.
    pub(crate) fn new_request(&mut self) -> Option<&mut HttpOutput> {
        self.invocation.as_mut()?.awaited.as_mut()?.request.as_mut()
    }

    /// Sends the rejected call again as it is, if a [refresh](crate::calls::refresh) has ended without
    /// reaching it. Nothing else of that invocation may take effect.
    pub(crate) fn end_refresh(&mut self) {
        if let Some(CallingInvocation { open, awaited: awaited @ None, .. }) =
            self.invocation.as_deref_mut()
        {
            *awaited = open.refreshed().map(|stored| AwaitedCall {
                stored,
                request: None,
                rows: Vec::new(),
            });
        }
    }

    /// Describes a pinned call that has got its recorded response although it has changed.
    pub fn changed(&self) -> Option<&str> {
        self.invocation.as_ref()?.changed.as_deref()
    }

    /// Returns the failure of an invocation that would finish its record without having repeated a
    /// pinned call; `None` if it has repeated all.
    #[inline]
    pub(crate) fn find_omitted(&self) -> Option<Failure> {
        let omitted = self.invocation.as_ref()?.open.omitted()?;
        Some(call_changed(omitted, "the handler no longer makes it", KEEP_ADVICE))
    }

    fn record(&self) -> (RecordPosition, Timestamp) {
        self.record.expect("a run has begun")
    }
}

fn failure(reason: FailureReason, mut detail: String) -> Failure {
    detail.truncate(detail.floor_char_boundary(DETAIL_BYTES_MAX));
    Failure { reason, detail, instance_lost: false }
}

fn invalid_call(detail: String) -> StateError {
    failure(FailureReason::InvalidCall, detail).into()
}

/// The advice for operators after a pinned call has changed or was left out.
const KEEP_ADVICE: &str = "restore the call and redrive, or redrive with `--calls keep` to use its recorded response; `--calls forget` may repeat its effect";
/// The advice for operators after another unsafe call has taken the place of a pinned one. Keeping
/// the recorded calls would not help.
const RESTORE_ADVICE: &str = "restore the name and the order of the calls and redrive; `--calls forget` may repeat its effect";

/// Builds the failure for a pinned call that was `sent`, but not repeated unchanged. `how`
/// completes the sentence "was sent, but".
fn call_changed(sent: &StoredCall, how: &str, advice: &str) -> Failure {
    failure(FailureReason::CallChanged, format!("{}\n{advice}", describe_sent(sent, how)))
}

fn describe_sent(sent: &StoredCall, how: &str) -> String {
    format!("the call {:?} ({}) was sent, but {how}", sent.name, sent.line)
}

/// Builds the failure for a call that may have arrived, and must not be sent again.
fn call_uncertain(sent: &StoredCall) -> Failure {
    let CallState::Unrepeatable(why) = &sent.state else {
        unreachable!("the call was rejected for this state")
    };
    let detail = format!(
        "the call {:?} ({}) may have arrived, and is not sent again: {}\ncheck with its receiver, and then purge this dead letter, or redrive it with `--accept repeated-calls`",
        sent.name, sent.line, why.reason
    );
    failure(FailureReason::CallUncertain, detail)
}

impl<C: CallClaims> Buffered<C> {
    /// Handles a handler's `http.fetch`. Returns the stored result if the call has one. Otherwise
    /// notes the call as the one to send, and returns `pending`. Fails the attempt if the call is
    /// invalid or conflicts with a pinned one.
    pub(super) fn make_http_call(&mut self, call: HttpCall) -> Result<CallProgress, StateError> {
        if self.calls.awaited().is_some() {
            return Ok(CallProgress::Pending);
        }
        if self.calls.rules.is_ordered_by_key && self.calls.has_read_lane_state {
            return Err(invalid_call(format!(
                "makes the call {:?} after reading lane-wide state, which other keys could change during the wait; read it after the last call, keep it in the state of the key, or deploy with --order partition",
                call.name
            )));
        }

        let accepts_changed = self.calls.accepts_changed;
        let mut invocation = self.calls.invocation.take().unwrap_or_default();
        let progress = match invocation.open.look_up(&call, accepts_changed) {
            Ok(Lookup::Stored(index)) => self.reuse(&mut invocation, index, &call),
            Ok(Lookup::Resend(index)) => self.resend(&mut invocation, index, call),
            Ok(Lookup::New) => self.new_call(&mut invocation, call),
            Ok(Lookup::Refresh(index)) => self.refresh(&mut invocation, index, call),
            Err(rejected) => Err(self.explain(&invocation, &call, &rejected)),
        };
        // A first call that is rejected leaves no history.
        if invocation.awaited.is_some() || invocation.open.is_stored() {
            self.calls.invocation = Some(invocation);
        }
        progress
    }

    /// Returns the result of the call with this `index` in the history.
    fn reuse(
        &mut self,
        invocation: &mut CallingInvocation,
        index: usize,
        call: &HttpCall,
    ) -> Result<CallProgress, StateError> {
        let history = invocation.open.history();
        let stored = &history.calls[index];
        let may_have_changed = self.calls.accepts_changed && !history.keeps_changed;
        if may_have_changed
            && invocation.changed.is_none()
            && stored.digest != digest(&call.request)
        {
            let how = self.describe_changed(&invocation.open, index, call)?;
            invocation.changed = Some(describe_sent(stored, &how));
        }

        let result: CallResult = match (&stored.state, invocation.open.arrived()) {
            (_, Some((name, result))) if name == stored.name => result.clone(),
            (CallState::Failed(failure), _) => Err(failure.clone()),
            _ => Ok(self.read_part(&invocation.open, CallPart::Response(&stored.name))?),
        };
        invocation.stored_rows = None;
        self.calls.rows_read.clear();
        let (_, now) = self.calls.record();
        Ok(CallProgress::Answered { result, now: invocation.open.visible_time(now) })
    }

    /// Notes the pinned call with this index as the call to send. It is sent with its old
    /// idempotency key, but with the current headers, since a token in the old ones may have
    /// expired.
    fn resend(
        &self,
        invocation: &mut CallingInvocation,
        index: usize,
        call: HttpCall,
    ) -> Result<CallProgress, StateError> {
        let state = CallState::Awaited { is_resent: true };
        let stored = StoredCall { state, ..invocation.open.history().calls[index].clone() };
        let mut request = None;
        if stored.digest == digest(&call.request) {
            self.validate(&call)?;
            request = Some(call.request);
        }
        invocation.awaited = Some(AwaitedCall { stored, request, rows: Vec::new() });
        Ok(CallProgress::Pending)
    }

    /// Notes the rejected call with this index as the call to send: its stored request, with the
    /// headers of `call`. Headers that are meant for another host are not taken.
    fn refresh(
        &mut self,
        invocation: &mut CallingInvocation,
        index: usize,
        call: HttpCall,
    ) -> Result<CallProgress, StateError> {
        let rejected = &invocation.open.history().calls[index];
        let mut request = None;
        if self.validate(&call)? == rejected.host {
            let sent: HttpOutput =
                self.read_part(&invocation.open, CallPart::Request(&rejected.name))?;
            request = Some(HttpOutput { headers: call.request.headers, ..sent });
        }
        let stored = invocation.open.refreshed().expect("the invocation belongs to a refresh");
        invocation.awaited = Some(AwaitedCall { stored, request, rows: Vec::new() });
        Ok(CallProgress::Pending)
    }

    /// Chooses what the idempotency key of a new unsafe call to `host` comes from. Fails the attempt if
    /// the deployment has no rule for that host, or if the request has no place for the key.
    fn choose_key(
        &self,
        open: &OpenHistory,
        call: &HttpCall,
        host: &str,
    ) -> Result<CallKey, StateError> {
        let HttpCall { name, request, .. } = call;
        let CallRules { access, claim_window_ms, .. } = &*self.calls.rules;
        let Some(rule) = access.rule(host) else {
            let host = host.strip_suffix(":443").unwrap_or(host);
            let detail = format!(
                "the call {name:?} may have an effect, and the broker does not know if it may repeat it after a timeout; deploy with --http-repeat {host}=RULE (`http_repeat` in logmill.toml), or mark the call as safe\nRULE is {}",
                RepeatRule::CHOICES
            );
            return Err(failure(FailureReason::NotGranted, detail).into());
        };
        let supplied = supplied_key(request, &rule.place());
        if let Some(key) = supplied.map_err(|why| invalid_call(format!("call {name:?}: {why}")))? {
            return Ok(CallKey::Supplied(key));
        }

        // Each refusal has used up one key, also if it was that of an earlier record with this claim.
        let mut keys = (0..=u32::MAX).map_while(|refusals| {
            let numbers = [open.history().forgets, refusals].map(u32::to_be_bytes);
            let parts = [b"call", name.as_bytes(), numbers.as_flattened()];
            self.descent.as_ref()?.claimed_key(Some(rule), *claim_window_ms, &parts)
        });
        // A refusal that this invocation is the first to see is not stored yet.
        let is_unused =
            |key: &Fingerprint| open.refused_key() != Some(*key) && !self.claims.is_used_up(*key);
        Ok(keys.find(is_unused).map_or(CallKey::Record, CallKey::Claim))
    }

    /// Checks a call's request against the grants and the size limits. Returns its receiver, as
    /// `HOST:PORT`.
    fn validate(&self, call: &HttpCall) -> Result<String, StateError> {
        let HttpCall { name, request, .. } = call;
        let url =
            self.calls.rules.access.check(request).map_err(|(reason, detail)| match reason {
                FailureReason::NotGranted => failure(reason, detail).into(),
                _ => invalid_call(format!("call {name:?}: {detail}")),
            })?;
        for (part, bytes, max) in [
            ("body", request.body.len(), VALUE_BYTES_MAX),
            ("URL and headers", request.head_bytes(), HttpCall::HEAD_BYTES_MAX),
        ] {
            if bytes > max {
                return Err(invalid_call(format!(
                    "the {part} of the call {name:?} must have at most {max} bytes, got {bytes}"
                )));
            }
        }
        Ok(host_of(&url))
    }

    /// Validates a call that has no stored result, and notes it as the call to send once this
    /// invocation is committed.
    fn new_call(
        &mut self,
        invocation: &mut CallingInvocation,
        call: HttpCall,
    ) -> Result<CallProgress, StateError> {
        let host = self.validate(&call)?;
        let key = if call.is_safe {
            CallKey::Record
        } else {
            self.choose_key(&invocation.open, &call, &host)?
        };
        let HttpCall { name, request, is_safe } = call;
        let (name, is_for_refresh) = invocation.open.stored_name(name);
        let rows = self.rows_before_call(invocation, &name)?;

        let mut line = request.line_without_query();
        line.truncate(line.floor_char_boundary(CALL_LINE_BYTES_MAX));
        let (_, now) = self.calls.record();
        let stored = StoredCall {
            name,
            line,
            host,
            is_safe,
            digest: digest(&request),
            request_bytes: u32::try_from(request.body.len()).unwrap_or(u32::MAX),
            now: invocation.open.visible_time(now),
            has_rows: !rows.is_empty(),
            key,
            is_for_refresh,
            state: CallState::Awaited { is_resent: false },
            ..StoredCall::default()
        };
        invocation.awaited = Some(AwaitedCall { stored, request: Some(request), rows });
        Ok(CallProgress::Pending)
    }

    /// Returns the table rows that the invocation has seen since its last call, to be stored with
    /// the call `name`. Fails the attempt if they are too large.
    fn rows_before_call(
        &mut self,
        invocation: &CallingInvocation,
        name: &str,
    ) -> Result<StoredRows, StateError> {
        let mut rows = StoredRows::new();
        let mut bytes = 0;
        for key in std::mem::take(&mut self.calls.rows_read) {
            let value = match invocation.stored_rows.as_ref().and_then(|rows| rows.get(&key[..])) {
                Some(stored) => stored.clone(),
                None => {
                    let current = self.state.get(&key);
                    self.available(current)?
                }
            };
            bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
            if bytes > HttpCall::ROWS_BYTES_MAX {
                return Err(invalid_call(format!(
                    "looks up more than {} bytes of table rows before the call {name:?}",
                    HttpCall::ROWS_BYTES_MAX
                )));
            }
            rows.push((key.into(), value));
        }
        Ok(rows)
    }

    /// Builds the error for a call that the history has rejected.
    fn explain(
        &mut self,
        invocation: &CallingInvocation,
        call: &HttpCall,
        rejected: &CallRejected,
    ) -> StateError {
        let calls = &invocation.open.history().calls;
        match *rejected {
            CallRejected::Changed(index) => {
                match self.describe_changed(&invocation.open, index, call) {
                    Ok(how) => call_changed(&calls[index], &how, KEEP_ADVICE).into(),
                    Err(error) => error,
                }
            }
            CallRejected::Omitted(index) => {
                let how =
                    format!("the handler now makes the unsafe call {:?} without it", call.name);
                call_changed(&calls[index], &how, RESTORE_ADVICE).into()
            }
            CallRejected::Unrepeatable(index) => call_uncertain(&calls[index]).into(),
            _ => invalid_call(rejected.to_string()),
        }
    }

    /// Describes how a call differs from the pinned one with this index.
    fn describe_changed(
        &mut self,
        open: &OpenHistory,
        index: usize,
        now: &HttpCall,
    ) -> Result<String, StateError> {
        let sent = &open.history().calls[index];
        let request: HttpOutput = self.read_part(open, CallPart::Request(&sent.name))?;
        Ok(format!("has changed: {}", describe_change(&request, &now.request)))
    }
}

impl<C> Buffered<C> {
    /// Notes that the invocation looks up the table row with this state key. Returns whether it
    /// must see the [stored](Self::stored_row) value instead of the current one.
    #[inline]
    pub(super) fn note_row(&mut self, key: &[u8]) -> Result<bool, StateError> {
        let may_call = !self.calls.rules.access.hosts.is_empty();
        if may_call && !self.calls.rows_read.contains(key) {
            self.calls.rows_read.insert(key.to_vec());
        }

        let Some(mut invocation) = self.calls.invocation.take() else { return Ok(false) };
        let is_stored = self.load_rows(&mut invocation).map(|rows| rows.contains_key(key));
        self.calls.invocation = Some(invocation);
        is_stored
    }

    /// Returns the table rows that were stored with the invocation's upcoming call, and reads them
    /// on first use.
    fn load_rows<'r>(
        &mut self,
        invocation: &'r mut CallingInvocation,
    ) -> Result<&'r RowsByKey, StateError> {
        if invocation.stored_rows.is_none()
            && let Some(upcoming) = invocation.open.upcoming().filter(|call| call.has_rows)
        {
            let rows: StoredRows =
                self.read_part(&invocation.open, CallPart::Rows(&upcoming.name))?;
            invocation.stored_rows = Some(rows.into_iter().collect());
        }
        Ok(invocation.stored_rows.get_or_insert_default())
    }

    /// Returns the value that a table row had when an earlier invocation looked it up; `None` if it
    /// had none.
    pub(super) fn stored_row(&self, key: &[u8]) -> Option<&[u8]> {
        self.calls.invocation.as_ref()?.stored_rows.as_ref()?.get(key)?.as_deref()
    }

    /// Reads and decodes a part of the current record's history: from a recording in a replay, and
    /// otherwise from the state.
    fn read_part<T: DeserializeOwned>(
        &mut self,
        open: &OpenHistory,
        part: CallPart<'_>,
    ) -> Result<T, StateError> {
        let (record, _) = self.calls.record();
        let value = part.read(record, |key| match open.recorded_parts() {
            Some(recorded) => Ok(recorded.get(key).cloned()),
            None => self.state.get(key),
        });
        self.available(value)
    }

    /// Writes the history that the current invocation leaves. Call this once the invocation's own
    /// changes are kept or discarded.
    ///
    /// Returns that history, and the size of the changes in bytes.
    ///
    /// # Errors
    /// Fails if the state cannot be read. Some of the changes may then have been kept.
    pub fn store_history(&mut self, end: RunEnd) -> Result<(CallHistory, usize), ReadError> {
        let (record, _) = self.calls.record();
        let CallingInvocation { open, awaited, .. } =
            self.calls.invocation.as_deref().expect("the run has calls");
        let mut after = match awaited {
            Some(awaited) => open.after_call(awaited.stored.clone()),
            None => open.after_attempt(end.stage),
        };
        after.reserved_claims = end.reserved_claims;
        if after.origin.is_empty() {
            after.origin = end.origin;
            if let Some(descent) = &self.descent {
                after.lineage = (!descent.has_old_keys).then_some(descent.lineage);
                after.earliest = descent.lineage.earliest;
            }
        }
        after.basis = end.basis;

        // The stored history may also be that of an earlier pass over the same offset.
        let mut writer = HistoryWriter { state: &mut self.state, record, bytes: 0 };
        let kept_parts = history::parts(&after);
        if let Some(before) = writer.state.call_history(record)? {
            for part in history::parts(&before) {
                if !kept_parts.contains(&part) {
                    writer.delete(part, 0)?;
                }
            }
        }

        if let Some(input) = &end.input {
            writer.write(CallPart::Input, input)?;
        }
        if let Some((name, Ok(response))) = open.arrived()
            && kept_parts.contains(&CallPart::Response(name))
        {
            writer.write(CallPart::Response(name), response)?;
        }
        if let Some(AwaitedCall { stored, request: Some(request), rows }) = awaited {
            writer.write(CallPart::Request(&stored.name), request)?;
            if !rows.is_empty() {
                writer.write(CallPart::Rows(&stored.name), rows)?;
            }
        }
        writer.change(&CallHistory::key(record), Some(&after.encode()))?;
        let bytes = writer.bytes;
        Ok((after, bytes))
    }
}

impl StateBuffer {
    /// The stored call history of a record, if it has one.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn call_history(
        &mut self,
        record: RecordPosition,
    ) -> Result<Option<CallHistory>, ReadError> {
        let stored = self.get(&CallHistory::key(record))?;
        Ok(stored.map(|stored| CallHistory::decode(&stored)).transpose()?)
    }

    /// Deletes a record's history between two invocations. Returns the size of the changes in
    /// bytes.
    ///
    /// # Errors
    /// Fails if the state cannot be read.
    pub fn delete_call_history(
        &mut self,
        record: RecordPosition,
        history: &CallHistory,
    ) -> Result<usize, ReadError> {
        let mut writer = HistoryWriter { state: self, record, bytes: 0 };
        for part in history::parts(history) {
            writer.delete(part, 0)?;
        }
        writer.change(&CallHistory::key(record), None)?;
        Ok(writer.bytes)
    }
}

/// Changes the keys of one record's call history.
struct HistoryWriter<'a> {
    state: &'a mut StateBuffer,
    record: RecordPosition,
    /// The size of the changes so far, in bytes.
    bytes: usize,
}

impl HistoryWriter<'_> {
    fn change(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), ReadError> {
        self.bytes += self.state.change_now(key, value)?;
        Ok(())
    }

    /// Whether the stored chunk with this key is full, so that another follows it.
    fn is_continued(&mut self, key: &[u8]) -> Result<bool, ReadError> {
        let slot = self.state.slot(key)?;
        Ok(self.state.table.value(slot).is_some_and(|chunk| chunk.len() == CallPart::CHUNK_BYTES))
    }

    /// Writes a part of the history, and deletes any further chunks of its previous value.
    fn write(&mut self, part: CallPart<'_>, value: &impl Serialize) -> Result<(), ReadError> {
        let mut next = 0;
        let mut has_further_chunks = false;
        for chunk in CallPart::encode(value) {
            let key = part.key(self.record, next);
            has_further_chunks = self.is_continued(&key)?;
            self.change(&key, Some(&chunk))?;
            next += 1;
        }
        if has_further_chunks {
            self.delete(part, next)?;
        }
        Ok(())
    }

    /// Deletes the chunks of a part, from the one with the number `first` on.
    fn delete(&mut self, part: CallPart<'_>, first: u16) -> Result<(), ReadError> {
        for chunk in first..=u16::MAX {
            let key = part.key(self.record, chunk);
            let is_continued = self.is_continued(&key)?;
            self.change(&key, None)?;
            if !is_continued {
                break;
            }
        }
        Ok(())
    }
}
