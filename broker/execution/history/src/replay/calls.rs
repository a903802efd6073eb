//! The recorded HTTP calls of a lane, which supply the responses to `http.fetch` in a replay. Only
//! [`refetch`](super::refetch) sends any call.
//!
//! A lane stores the *call history* of each record, its requests and their results, as part of its
//! state. This module follows those state changes commit by commit. At an attempt that has ended,
//! the record's history has the results of all calls that the attempt has used, including the last
//! one, because a lane deletes a finished history only in a later commit. The runs of a handler
//! that ended with a pending call are not repeated.
//!
//! A *call conflict* is a record or timer whose calls differ in a way that a repair cannot fix,
//! since it can neither make a call in the past nor undo one.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{CallResponse, Csn, Offset, PartitionId, Timestamp};
use logmill_runtime::calls::history::{OpenHistory, parts};
use logmill_state::internal::{
    CallHistory, CallPart, CallState, RecordPosition, StateKey, StoredCall,
};
use logmill_state::store::{DiskReads, LaneState, scratch_state};

use super::Result;
use super::history::{HistoryReader, RecordedCommit};
use super::job::Job;
use crate::Error;
use crate::spill::entries;

/// The call histories of one lane, as of one of its commits.
pub(super) struct RecordedHistories {
    lane: PartitionId,
    /// A copy of the part of the lane's state that holds call histories.
    state: Arc<LaneState>,
    changes: HistoryReader,
    /// The first commit whose changes have not been applied to this copy of the call histories.
    next: Csn,
}

impl RecordedHistories {
    /// Loads the call histories that a lane had before one of its commits.
    pub(super) fn before(job: &Job, commit: &RecordedCommit) -> Result<Self> {
        let lane = commit.decisions.source;
        let (whole, offset) = job.state_before(job.lane(lane), commit.csn, commit.append_ts)?;
        let state = scratch_state(&job.db);
        let (start, end) = StateKey::CALLS;
        for entry in entries(&whole, Bytes::from_static(start), Bytes::from_static(end)) {
            let (key, value) = entry?;
            state.restore([(key, Some(value))])?;
        }

        let changes = HistoryReader::new(job, Offset::ZERO, offset);
        Ok(Self { lane, state, changes, next: commit.csn })
    }

    /// Applies the changes of the call histories up to and including a commit.
    ///
    /// # Errors
    ///
    /// [`Error::HistoryGone`] if compaction may have removed some of those changes.
    pub(super) fn advance(&mut self, job: &Job, commit: &RecordedCommit) -> Result<()> {
        if self.next > commit.csn {
            return Ok(());
        }
        let is_complete =
            self.changes.changes(self.lane, self.next..=commit.csn, |_, changes| {
                let of_calls = changes.into_iter().filter(|(key, _)| StateKey::is_call(key));
                Ok(self.state.restore(of_calls)?)
            })?;
        if !is_complete {
            let since = job.db.state_history.configured_since(job.record.deployment);
            return Err(Error::history_gone(
                "the responses to its calls are no longer known",
                since,
            ));
        }
        self.next = commit.csn.next();
        Ok(())
    }

    /// Returns a copy of a record's call history with its requests and responses, or `None` if the
    /// record has none.
    pub(super) fn get(&self, record: RecordPosition) -> Result<Option<OpenHistory>> {
        let get = |key: &[u8]| self.state.get(key, &mut DiskReads::default());
        let Some(stored) = get(&CallHistory::key(record))? else { return Ok(None) };
        let history = CallHistory::decode(&stored)?;

        let mut chunks = BTreeMap::new();
        for part in parts(&history).into_iter().filter(|part| *part != CallPart::Input) {
            chunks.extend(part.read_chunks(record, |key| Ok::<_, Error>(get(key)?))?);
        }
        Ok(Some(OpenHistory::recorded(history, chunks)))
    }

    /// Returns the safe calls of a record that have received a response, each with that response.
    pub(super) fn safe_responses(
        &self,
        record: RecordPosition,
    ) -> Result<Vec<(StoredCall, CallResponse)>> {
        let get = |key: &[u8]| Ok::<_, Error>(self.state.get(key, &mut DiskReads::default())?);
        let Some(stored) = get(&CallHistory::key(record))? else { return Ok(Vec::new()) };

        let mut found = Vec::new();
        for call in CallHistory::decode(&stored)?.calls {
            if call.is_safe && matches!(call.state, CallState::Responded { .. }) {
                let response = CallPart::Response(&call.name).read(record, get)?;
                found.push((call, response));
            }
        }
        Ok(found)
    }

    /// Frees the cached batches of the lane's state changes.
    pub(super) fn shrink(&mut self) {
        self.changes.shrink();
    }
}

/// The call conflicts of one lane: the records and timers that a repair cannot cover, because their
/// calls cannot be made or undone in the past.
#[derive(Debug, Default)]
pub(super) struct CallConflicts {
    count: u64,
    /// Descriptions of the first few conflicts, each naming its record or timer.
    examples: Vec<String>,
    /// The latest time at which the lane handled a record or timer with a conflict. A repair must
    /// start after it.
    last_ts: Timestamp,
}

impl CallConflicts {
    const EXAMPLES_MAX: usize = 3;

    pub(super) fn add(&mut self, description: String, handled_ts: Timestamp) {
        self.count += 1;
        self.last_ts = self.last_ts.max(handled_ts);
        if self.examples.len() < Self::EXAMPLES_MAX {
            self.examples.push(description);
        }
    }

    /// Rejects a repair if any of its lanes has a conflict.
    ///
    /// # Errors
    /// [`Error::StartTooEarly`], with the first start that avoids all conflicts.
    pub(super) fn check<'a>(lanes: impl Iterator<Item = &'a Self>) -> Result<()> {
        let mut all = Self::default();
        for lane in lanes {
            all.count += lane.count;
            all.last_ts = all.last_ts.max(lane.last_ts);
            all.examples.extend(lane.examples.iter().cloned());
        }
        if all.count == 0 {
            return Ok(());
        }

        all.examples.truncate(Self::EXAMPLES_MAX);
        let why = format!(
            "a repair can neither make a call nor undo one, but the calls of some records or timers differ ({}): {}",
            all.count,
            all.examples.join("; ")
        );
        Err(Error::StartTooEarly { why, earliest: all.last_ts.plus_ms(1) })
    }
}
