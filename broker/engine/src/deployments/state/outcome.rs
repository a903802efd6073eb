//! Looks up whether a processed record has failed.

use logmill_model::{LaneId, Offset, PartitionId, Timestamp};
use logmill_state::database::Database;
use logmill_state::internal::{DecisionsRecord, RecordPosition};
use logmill_wire::Decision;

use crate::Error;
use crate::limits::{TRACE_BYTES_MAX, TRACE_READ_BYTES};

/// The latest final outcome of a record in a lane that was last reset at `reset_ts`. `None` if the lane has
/// never handled it, or its decisions are removed.
///
/// # Errors
/// [`Error::InvalidParameter`] if the outcome is not within the decisions that a trace reads.
pub(super) async fn final_outcome(
    db: &Database,
    lane: LaneId,
    offset: Offset,
    reset_ts: Option<Timestamp>,
) -> Result<Option<Decision>, Error> {
    let Some(decisions) = PartitionId::decisions_of(lane.deployment) else { return Ok(None) };
    let position = RecordPosition { partition: lane.source, offset };
    let mut next = db.log.offset_at(decisions, append_time(db, position).await?).await?;
    let end = db.log.end_offset(decisions);
    let mut bytes = 0;
    let mut outcome = None;
    while next < end {
        if bytes >= TRACE_BYTES_MAX {
            let text = "the record is too old to look up its outcome; read without waiting for it";
            return Err(Error::InvalidParameter(text.to_owned()));
        }
        let batches = db.read(decisions, next, TRACE_READ_BYTES).await?;
        let Some(last) = batches.last() else { break };
        next = last.envelope.end_offset();
        for stored in &batches {
            bytes += stored.bytes();
            for record in stored.batch.plain().iter().flatten() {
                let commit = DecisionsRecord::decode(record.value)?;
                outcome = outcome_in(&commit, position).or(outcome);
            }
            // A failed record may be redriven, but only a reset repeats any other.
            if outcome.is_some_and(|decision| decision.reason().is_none())
                && reset_ts.is_none_or(|reset| reset < stored.envelope.append_ts)
            {
                return Ok(outcome);
            }
        }
    }
    Ok(outcome)
}

/// The final outcome of a record in one commit. Replays do not count, since they change no state.
fn outcome_in(commit: &DecisionsRecord, position: RecordPosition) -> Option<Decision> {
    if commit.replay.is_some() || !commit.reads(position.partition) {
        return None;
    }
    let attempts = commit.attempts().filter(|attempt| attempt.position == position);
    let decisions = attempts.map(|attempt| attempt.decision);
    decisions.filter(|decision| !matches!(decision, Decision::Retried(_))).last()
}

/// When a record was appended, which is before all its decisions; zero if its batch is removed.
async fn append_time(db: &Database, position: RecordPosition) -> Result<Timestamp, Error> {
    let envelope = match db.read(position.partition, position.offset, 1).await {
        Err(Error::OffsetOutOfRange { .. }) => None,
        batches => batches?.first().map(|stored| stored.envelope),
    };
    let own = envelope.filter(|envelope| envelope.base_offset <= position.offset);
    Ok(own.map_or(Timestamp::ZERO, |envelope| envelope.append_ts))
}
