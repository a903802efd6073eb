//! Implements a module's access to its state, entries, tables and claims.

use std::time::Duration;

use bytes::Bytes;
use logmill_model::limits::ENTRY_KEY_BYTES_MAX;
use logmill_model::{Clocks, Due, Entry, Failure, FailureReason, Timestamp};
use logmill_state::commit::fingerprints;
use logmill_state::internal::{StateKey, StoredEntry};
use logmill_wasm::{Claim, StateBackend, StateError, StateLimitExceeded};

use super::state::ReadError;
use super::{Buffered, CallClaims};
use crate::lanes::stream::StreamCall;
use crate::limits::{
    SCAN_PAGE_BYTES, STATE_CALL_BYTES_MAX, STATE_CALL_DISK_READS_MAX, TIMER_CATCH_UP_MAX,
    TIMER_DEPTH_MAX,
};

const CALL_FULL: StateLimitExceeded = StateLimitExceeded {
    what: "changes of the state in one call",
    bytes_max: STATE_CALL_BYTES_MAX as u64,
};

fn fail(reason: FailureReason, detail: impl Into<String>) -> StateError {
    StateError::Failed(Failure { reason, detail: detail.into(), instance_lost: true })
}

impl<C> Buffered<C> {
    /// Checks the result of an access to the state, and the limits of the call.
    fn checked<T>(&mut self, result: Result<T, ReadError>) -> Result<T, StateError> {
        match result {
            Err(error) => {
                self.read_error = Some(error);
                Err(StateError::Unavailable)
            }
            Ok(_) if self.state.call_bytes() > CALL_FULL.bytes_max => Err(CALL_FULL.into()),
            Ok(_) if self.state.reads.count > STATE_CALL_DISK_READS_MAX => Err(fail(
                FailureReason::StateLimit,
                format!(
                    "reads state from disk more than {STATE_CALL_DISK_READS_MAX} times in one call"
                ),
            )),
            Ok(value) => Ok(value),
        }
    }

    fn read(&mut self, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        let result = self.state.get(key);
        self.checked(result)
    }

    fn write(&mut self, key: Vec<u8>, value: Option<Bytes>) -> Result<(), StateError> {
        let result = self.state.change(key.into(), value);
        self.checked(result)
    }

    fn stream(&self) -> Result<&StreamCall, StateError> {
        let detail = "uses entries or tables, which only a stream module has";
        self.stream.as_ref().ok_or_else(|| fail(FailureReason::NotGranted, detail))
    }

    /// The state key of an entry of the current record's key.
    fn entry_key(&self, name: &str) -> Result<Vec<u8>, StateError> {
        match &self.stream()?.key {
            None => Err(fail(
                FailureReason::MissingKey,
                "uses the entries of its key, but the record has no key; produce it with one",
            )),
            Some(key) if key.len() > ENTRY_KEY_BYTES_MAX => Err(fail(
                FailureReason::StateLimit,
                format!(
                    "uses the entries of a key of {} bytes, at most {ENTRY_KEY_BYTES_MAX} are allowed",
                    key.len()
                ),
            )),
            Some(key) => Ok(StateKey::entry(key, name)),
        }
    }
}

/// The depth of a timer that a call sets. Rejects chains of timers that would never end.
fn timer_depth(call: &StreamCall, name: &str, due: Due) -> Result<u32, StateError> {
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
    match behind_ms > step_ms.saturating_mul(TIMER_CATCH_UP_MAX) {
        false => Ok(0),
        true if timer.depth < TIMER_DEPTH_MAX => Ok(timer.depth + 1),
        true => Err(fail(
            FailureReason::InvalidOutput,
            format!(
                "{TIMER_DEPTH_MAX} timers in a row have set the next one to a time that had passed; set it after the current {} time",
                due.domain
            ),
        )),
    }
}

impl<C: CallClaims> StateBackend for Buffered<C> {
    fn get(&mut self, key: &str) -> Result<Option<Bytes>, StateError> {
        self.read(key.as_bytes())
    }

    fn set(&mut self, key: &str, value: Bytes) -> Result<(), StateError> {
        self.write(key.into(), Some(value))
    }

    fn delete(&mut self, key: &str) -> Result<(), StateError> {
        self.write(key.into(), None)
    }

    fn check_claims(&mut self) -> Result<(), StateError> {
        match &self.scope {
            Some(Err(why)) => Err(fail(why.reason, &why.detail)),
            None if self.is_spread => self.checked(Err(ReadError::SpreadClaims)),
            Some(Ok(_)) | None => Ok(()),
        }
    }

    fn claim(&mut self, key: &str) -> Result<Claim, StateLimitExceeded> {
        self.claims.claim(match self.scope {
            Some(Ok(record_key)) => fingerprints::scoped(record_key, key.as_bytes()).into(),
            Some(Err(_)) | None => Bytes::copy_from_slice(key.as_bytes()),
        })
    }

    fn get_entry(&mut self, name: &str) -> Result<Option<Bytes>, StateError> {
        let stored = self.read(&self.entry_key(name)?)?;
        let entry = stored.as_ref().map(StoredEntry::decode).transpose();
        Ok(self.checked(entry.map_err(ReadError::from))?.map(|entry| entry.value))
    }

    fn set_entry(&mut self, name: &str, value: Bytes, due: Option<Due>) -> Result<(), StateError> {
        let key = self.entry_key(name)?;
        let call = self.stream()?;
        let (hops, depth) = match due.filter(|due| due.is_timer) {
            Some(due) => (call.hops, timer_depth(call, name, due)?),
            None => (0, 0),
        };
        self.write(key, Some(StoredEntry { value, due, hops, depth }.encode()))
    }

    fn delete_entry(&mut self, name: &str) -> Result<(), StateError> {
        self.write(self.entry_key(name)?, None)
    }

    fn scan_entries(
        &mut self,
        prefix: &str,
        after: Option<&str>,
        max: u32,
    ) -> Result<Vec<Entry>, StateError> {
        let first = self.entry_key(prefix)?;
        let name_at = first.len() - prefix.len();
        let after = after.map(|name| [&first[..name_at], name.as_bytes()].concat());
        let entry = |(key, value): (Bytes, Bytes)| {
            let name = String::from_utf8_lossy(&key[name_at..]).into_owned();
            Ok(Entry { name, value: StoredEntry::decode(&value)?.value })
        };
        let found = self.state.scan(&first, after.as_deref(), max as usize, SCAN_PAGE_BYTES);
        self.checked(found.and_then(|found| found.into_iter().map(entry).collect()))
    }

    fn table_row(&mut self, topic: &str, key: &[u8]) -> Result<Option<Bytes>, StateError> {
        let mut tables = self.stream()?.tables.iter();
        let Some((_, table)) = tables.find(|(name, _)| name.as_str() == topic) else {
            let detail = format!(
                "looks up {topic:?}, which is not a table of the deployment; add it with `logmill module deploy --table`"
            );
            return Err(fail(FailureReason::NotGranted, detail));
        };
        self.read(&StateKey::row(*table, key))
    }

    fn event_time(&self) -> Timestamp {
        self.stream.as_ref().map_or(Timestamp::ZERO, |call| call.event_ts)
    }

    fn clocks(&self) -> Clocks {
        self.stream.as_ref().map(StreamCall::visible_clocks).unwrap_or_default()
    }

    fn disk_time(&self) -> Duration {
        self.state.reads.time
    }
}

#[cfg(test)]
mod tests {
    use logmill_state::store::LaneState;

    use super::*;
    use crate::lanes::store::{DueEntries, StateAhead, StateBuffer};

    #[test]
    fn a_call_changes_no_more_than_its_limit() {
        let state =
            StateBuffer::new(LaneState::in_memory(), StateAhead::default(), DueEntries::default());
        let mut buffered = Buffered {
            state,
            claims: (),
            stream: None,
            removal: None,
            read_error: None,
            is_spread: false,
            catalog: None,
            scope: None,
        };
        let half = Some(Bytes::from(vec![0; STATE_CALL_BYTES_MAX / 2]));
        buffered.write("a".into(), half.clone()).unwrap();
        // Setting it again adds nothing.
        buffered.write("a".into(), half.clone()).unwrap();
        assert_eq!(buffered.write("b".into(), half), Err(CALL_FULL.into()));
    }
}
