//! Implements the host functions through which a module uses its state, entries, tables, claims and
//! HTTP calls.
//!
//! An *invocation* passes one record or timer to the module. An *entry* is a named value in the
//! state of a record key, which only a stream module has. A timer is an entry with a due time. The
//! *state key* of an entry combines the record key and the name.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use logmill_model::limits::ENTRY_KEY_BYTES_MAX;
use logmill_model::{
    Clocks, Due, Entry, Failure, FailureReason, HttpCall, Timer, Timestamp, TopicId, TopicName,
};
use logmill_state::internal::{StateKey, StoredEntry};
use logmill_wasm::{CallProgress, Claim, Declared, StateBackend, StateError, StateLimitExceeded};

use super::state::ReadError;
use super::table::SlotId;
use super::{Buffered, CallClaims, layouts};
use crate::lanes::key_rule::prefixed;
use crate::lanes::stream::{StreamCall, StreamContext};
use crate::limits::{
    SCAN_PAGE_BYTES, STATE_CALL_BYTES_MAX, STATE_CALL_DISK_READS_MAX, TIMER_CATCH_UP_MAX,
    TIMER_DEPTH_MAX,
};

/// The error for an invocation that changes more state than it may.
const CALL_FULL: StateLimitExceeded = StateLimitExceeded {
    what: "changes of the state in one call",
    bytes_max: STATE_CALL_BYTES_MAX as u64,
};

/// Returns an error that fails the attempt and discards the module instance.
fn fail(reason: FailureReason, detail: impl Into<String>) -> StateError {
    StateError::Failed(Failure { reason, detail: detail.into(), instance_lost: true })
}

/// The record key, clocks and tables of a stream module's current invocation. It is reused, so a
/// record allocates nothing.
#[derive(Default)]
pub(super) struct StreamScope {
    /// The length of the record key in bytes; `None` if the record has no key.
    key_bytes: Option<usize>,
    /// The byte position at which the name begins in the state keys of the record key's entries.
    name_at: usize,
    /// The hop count that the timers set by this invocation inherit.
    hops: u8,
    /// The clocks by which entries are due.
    clocks: Clocks,
    /// The clocks that the module sees.
    visible_clocks: Clocks,
    event_ts: Timestamp,
    /// The timer that the invocation handles; `None` if it handles a record.
    timer: Option<Arc<Timer>>,
    tables: Arc<[(TopicName, TopicId)]>,
    version_hash: u64,
    /// Whether the invocation has changed a declared layout, which is undone unless it is done.
    has_changed_layout: bool,
}

impl StreamScope {
    /// Starts an invocation, and sets `entry_key` to the common prefix of the state keys of its
    /// entries.
    pub(super) fn begin(
        &mut self,
        context: &StreamContext,
        call: &StreamCall,
        key: Option<&[u8]>,
        entry_key: &mut Vec<u8>,
    ) {
        let key = call.timer.as_ref().map(|timer| &timer.key[..]).or(key);
        entry_key.clear();
        if let Some(key) = key.filter(|key| key.len() <= ENTRY_KEY_BYTES_MAX) {
            StateKey::put_entry(entry_key, key, "");
        }

        self.key_bytes = key.map(<[u8]>::len);
        self.name_at = entry_key.len();
        self.hops = call.hops;
        self.event_ts = call.event_ts;
        self.clocks = call.clocks;
        self.visible_clocks = call.visible_clocks();
        self.timer.clone_from(&call.timer);
        self.version_hash = context.version_hash;
        self.has_changed_layout = false;
        if !Arc::ptr_eq(&self.tables, &context.tables) {
            self.tables = Arc::clone(&context.tables);
        }
    }
}

impl<C> Buffered<C> {
    /// Turns a failed read of the state into an error that aborts the invocation, and remembers the
    /// cause.
    #[inline]
    pub(super) fn available<T>(&mut self, result: Result<T, ReadError>) -> Result<T, StateError> {
        result.map_err(|error| {
            self.read_error = Some(error);
            StateError::Unavailable
        })
    }

    /// Checks the result of an access to the state, and that the invocation is within its limits on
    /// changed bytes and disk reads.
    fn checked<T>(&mut self, result: Result<T, ReadError>) -> Result<T, StateError> {
        match self.available(result) {
            Err(error) => Err(error),
            Ok(_) if self.state.table.invocation_bytes > CALL_FULL.bytes_max => {
                Err(CALL_FULL.into())
            }
            Ok(_) if self.state.reads.count > STATE_CALL_DISK_READS_MAX => Err(fail(
                FailureReason::StateLimit,
                format!(
                    "reads state from disk more than {STATE_CALL_DISK_READS_MAX} times in one call"
                ),
            )),
            Ok(value) => Ok(value),
        }
    }

    fn read(&mut self, key: &[u8]) -> Result<Option<&[u8]>, StateError> {
        let result = self.state.slot(key);
        let slot = self.checked(result)?;
        Ok(self.state.table.value(slot))
    }

    fn write(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), StateError> {
        let result = self.state.change(key, value);
        self.checked(result)
    }

    /// Returns the scope of the current invocation. Fails the attempt if the module is not a stream
    /// module.
    fn stream(&self) -> Result<&StreamScope, StateError> {
        let detail = "uses entries or tables, which only a stream module has";
        self.stream.as_ref().ok_or_else(|| fail(FailureReason::NotGranted, detail))
    }

    /// Loads the entry with this name of the current record's key into the lane's cache, and
    /// returns its slot there.
    fn entry(&mut self, name: &str) -> Result<SlotId, StateError> {
        self.set_entry_key(name)?;
        if self.stream()?.timer.is_none() {
            self.used.add(name);
        }
        let result = self.state.slot(&self.entry_key);
        self.checked(result)
    }

    /// Sets `entry_key` to the state key of the entry with this name of the current record's key.
    /// Fails the attempt if the record has no valid key.
    fn set_entry_key(&mut self, name: &str) -> Result<(), StateError> {
        let StreamScope { key_bytes, name_at, .. } = *self.stream()?;
        match key_bytes {
            None => Err(fail(
                FailureReason::MissingKey,
                "the module keeps state per key, but the record has no key; produce it with one",
            )),
            Some(bytes) if bytes > ENTRY_KEY_BYTES_MAX => Err(fail(
                FailureReason::StateLimit,
                format!(
                    "uses the entries of a key of {bytes} bytes, at most {ENTRY_KEY_BYTES_MAX} are allowed"
                ),
            )),
            Some(_) => {
                self.entry_key.truncate(name_at);
                self.entry_key.extend_from_slice(name.as_bytes());
                Ok(())
            }
        }
    }
}

/// Returns the depth of a timer that an invocation sets: how many timers in a row have set the next
/// one to a time that has already passed. Fails the attempt for a chain of timers that would never
/// end.
fn timer_depth(call: &StreamScope, name: &str, due: Due) -> Result<u32, StateError> {
    let Some(timer) = call.timer.as_deref() else { return Ok(0) };
    if timer.entry.name == name && timer.domain == due.domain && due.at <= timer.at {
        let detail = format!(
            "a timer that sets itself again must choose a later time than {}, got {}",
            timer.at.0, due.at.0
        );
        return Err(fail(FailureReason::InvalidOutput, detail));
    }

    // A periodic timer that is catching up after a pause reaches the clock by itself.
    let step_ms = if timer.domain == due.domain { timer.at.ms_until(due.at) } else { 0 };
    let behind_ms = due.at.ms_until(call.clocks.get(due.domain));
    if behind_ms <= step_ms.saturating_mul(TIMER_CATCH_UP_MAX) {
        return Ok(0);
    }

    if timer.depth >= TIMER_DEPTH_MAX {
        let detail = format!(
            "{TIMER_DEPTH_MAX} timers in a row have set the next one to a time that had passed; set it after the current {} time",
            due.domain
        );
        return Err(fail(FailureReason::InvalidOutput, detail));
    }
    Ok(timer.depth + 1)
}

impl<C: CallClaims> StateBackend for Buffered<C> {
    fn get(&mut self, key: &str) -> Result<Option<&[u8]>, StateError> {
        self.calls.has_read_lane_state = true;
        self.read(key.as_bytes())
    }

    fn set(&mut self, key: &str, value: &[u8]) -> Result<(), StateError> {
        self.write(key.as_bytes(), Some(value))
    }

    fn delete(&mut self, key: &str) -> Result<(), StateError> {
        self.write(key.as_bytes(), None)
    }

    fn check_claims(&mut self) -> Result<(), StateError> {
        match &self.scope {
            Some(Err(why)) => Err(fail(why.reason, &why.detail)),
            None if self.is_spread => self.checked(Err(ReadError::SpreadClaims)),
            _ if self.needs_keys_choice => self.checked(Err(ReadError::UnchosenKeys)),
            Some(Ok(_)) | None => Ok(()),
        }
    }

    fn claim(&mut self, key: &[u8]) -> Result<Claim, StateLimitExceeded> {
        let record_key = self.scope.as_ref().and_then(|scope| scope.as_ref().ok().copied());
        let key = prefixed(self.key_topic.as_ref(), record_key, key).into_owned();
        let first = self.first_claim_of(&key);
        let claim = self.claims.claim(key.into())?;
        if matches!(claim, Claim::First) {
            self.note_claim(first);
        }
        Ok(claim)
    }

    fn get_entry(&mut self, name: &str) -> Result<Option<&[u8]>, StateError> {
        let slot = self.entry(name)?;
        self.state.table.value(slot).map(StoredEntry::value_of).transpose().map_err(|error| {
            self.read_error = Some(error.into());
            StateError::Unavailable
        })
    }

    fn set_entry(&mut self, name: &str, value: &[u8], due: Option<Due>) -> Result<(), StateError> {
        let slot = self.entry(name)?;
        let call = self.stream()?;
        let (hops, depth) = match due.filter(|due| due.is_timer) {
            Some(due) => (call.hops, timer_depth(call, name, due)?),
            None => (0, 0),
        };
        // A timer that is set again for the same time, as a window's is, remains the same timer.
        let lineage =
            self.descent.as_ref().zip(due.filter(|due| due.is_timer)).map(|(descent, due)| {
                let stored = self
                    .state
                    .table
                    .value(slot)
                    .and_then(|entry| StoredEntry::lineage_of(entry, due));
                stored.unwrap_or_else(|| descent.timer(name, due.at))
            });
        self.entry_value.clear();
        StoredEntry::put_head(&mut self.entry_value, due, hops, depth, lineage.as_ref());
        self.entry_value.extend_from_slice(value);
        self.state.table.set(slot, Some(&self.entry_value));
        self.checked(Ok(()))
    }

    fn delete_entry(&mut self, name: &str) -> Result<(), StateError> {
        let slot = self.entry(name)?;
        self.state.table.set(slot, None);
        self.checked(Ok(()))
    }

    fn scan_entries(
        &mut self,
        prefix: &str,
        after: Option<&str>,
        max: u32,
    ) -> Result<Vec<Entry>, StateError> {
        self.set_entry_key(prefix)?;
        let first = &self.entry_key;
        let name_at = first.len() - prefix.len();
        let after = after.map(|name| [&first[..name_at], name.as_bytes()].concat());
        let entry = |(key, value): (&[u8], &[u8])| {
            let name = String::from_utf8_lossy(&key[name_at..]).into_owned();
            Ok(Entry { name, value: Bytes::copy_from_slice(StoredEntry::value_of(value)?) })
        };
        let found = self.state.page(first, after.as_deref(), max as usize, SCAN_PAGE_BYTES);
        self.checked(found.and_then(|found| found.entries().map(entry).collect()))
    }

    fn declare(&mut self, name: &str, layout: &str) -> Result<Declared, StateError> {
        let version_hash = self.stream()?.version_hash;
        let Some(aspects) = layouts::parse(layout) else {
            let detail = "each line of a declared layout must have the form `ASPECT: WORD, WORD`";
            return Err(fail(FailureReason::Trap, detail));
        };
        let result = self.state.declare(name, aspects, version_hash);
        let declared = self.checked(result)?;

        let scope = self.stream.as_mut().expect("the module is a stream module");
        scope.has_changed_layout |= declared == Declared::Provisional;
        if declared == Declared::Settled && scope.has_changed_layout {
            return Ok(Declared::Provisional);
        }
        Ok(declared)
    }

    fn table_row(&mut self, topic: &str, key: &[u8]) -> Result<Option<&[u8]>, StateError> {
        let mut tables = self.stream()?.tables.iter();
        let Some((_, table)) = tables.find(|(name, _)| name.as_str() == topic) else {
            let detail = format!(
                "looks up {topic:?}, which is not a table of the deployment; add it with `logmill module deploy --table`"
            );
            return Err(fail(FailureReason::NotGranted, detail));
        };
        let row = StateKey::row(*table, key);
        if self.note_row(&row)? {
            return Ok(self.stored_row(&row));
        }
        self.read(&row)
    }

    fn fetch(&mut self, call: HttpCall) -> Result<CallProgress, StateError> {
        self.make_http_call(call)
    }

    fn event_time(&self) -> Timestamp {
        self.stream.as_ref().map_or(Timestamp::ZERO, |call| call.event_ts)
    }

    fn clocks(&self) -> Clocks {
        self.stream.as_ref().map(|call| call.visible_clocks).unwrap_or_default()
    }

    fn disk_time(&self) -> Duration {
        self.state.reads.time
    }
}

#[cfg(test)]
mod tests {
    use logmill_state::store::LaneState;

    use super::*;
    use crate::lanes::store::StateBuffer;

    #[test]
    fn a_call_changes_no_more_than_its_limit() {
        let mut buffered = Buffered::new(StateBuffer::new(LaneState::in_memory()), ());
        let half = vec![0; STATE_CALL_BYTES_MAX / 2];
        buffered.write(b"a", Some(&half)).unwrap();
        // Setting it again adds nothing.
        buffered.write(b"a", Some(&half)).unwrap();
        assert_eq!(buffered.write(b"b", Some(&half)), Err(CALL_FULL.into()));
    }
}
