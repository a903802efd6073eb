//! Looks up whether a record that a lane has passed was handled or has failed.
//!
//! A cursor keeps only counts. The outcome of each single record is in the deployment's
//! *decisions*, an internal partition with one record per commit of a lane. A *trace* is the query
//! that follows a record's lineage through those decisions.

use logmill_history::limits::{TRACE_BYTES_MAX, TRACE_READ_BYTES};
use logmill_model::{DeploymentName, LaneId, Offset, PartitionId, Timestamp};
use logmill_state::database::Reader;
use logmill_state::internal::{CursorRecord, DecisionsRecord, RecordPosition};
use logmill_wire::Decision;

use crate::{Error, StateError};

/// Why a module's state does not include a record.
pub(super) struct Failure {
    /// `dead-lettered`, `dropped`, `lost` or `skipped`.
    pub(super) outcome: &'static str,
    /// The cause, as text for the client.
    pub(super) reason: String,
}

/// The lookup of the outcome of one record that a lane has passed.
pub(super) struct OutcomeLookup {
    lane: LaneId,
    cursor: CursorRecord,
    /// The record's offset in the lane's source partition.
    offset: Offset,
    /// Whether the deployment is a consumer module, rather than a queue or a webhook.
    is_module: bool,
    /// Whether the source topic is compacted, so that records can vanish from its middle.
    is_compacted: bool,
    /// The decisions before this offset did not contribute to the current state.
    state_start: Offset,
}

impl OutcomeLookup {
    pub(super) fn new(
        reader: &Reader,
        name: &DeploymentName,
        lane: LaneId,
        cursor: CursorRecord,
        offset: Offset,
    ) -> Result<Self, Error> {
        let catalog = reader.views.catalog();
        let settings = super::active_settings(&catalog, name, lane.deployment)?;
        // The state of a stream module outlives the cursors of its sources.
        let start = match settings.timers().and_then(|timers| catalog.topic(timers)) {
            Some(timers) => {
                let source = PartitionId::new(timers.id, lane.source.index % timers.partitions);
                let home = reader.views.cursor(LaneId { source, ..lane });
                home.and_then(|home| home.record.history_start)
            }
            None => cursor.history_start.clone(),
        };
        let topic = catalog.topic_name(lane.source.topic).and_then(|topic| catalog.topic(topic));
        Ok(Self {
            lane,
            cursor,
            offset,
            is_module: settings.consumer().is_some(),
            is_compacted: topic.is_some_and(|topic| topic.policy.compact),
            state_start: start.map_or(Offset::ZERO, |start| start.decisions),
        })
    }

    /// Returns whether the cursor alone proves that the record has not failed: the lane has never
    /// been moved, none of its records has failed, and it has handled so many records that this one
    /// must be among them.
    pub(super) fn is_known_done(&self) -> bool {
        let CursorRecord { generation, next, counts, history_start, .. } = &self.cursor;
        *generation == 1
            && history_start.is_none()
            && !self.is_compacted
            && counts.dead_lettered + counts.dropped + counts.expired + counts.lost == 0
            && self.offset.distance_to(*next) <= counts.done
    }

    /// Returns what has happened to the record and why, if the module's state is known not to
    /// include it. `None` means that the record was handled, or that its outcome is unknown.
    ///
    /// # Errors
    /// The same as for [`final_outcome`].
    pub(super) async fn failure(&self, reader: &Reader) -> Result<Option<Failure>, Error> {
        let Some(decisions) = PartitionId::decisions_of(self.lane.deployment) else {
            return Ok(None);
        };
        let position = RecordPosition { partition: self.lane.source, offset: self.offset };
        let append_ts = append_time(reader, position).await?;
        let from = reader.log.offset_at(decisions, append_ts).await?.max(self.state_start);
        let decision =
            final_outcome(reader, decisions, from, position, self.cursor.reset_ts).await?;
        if let Some(decision) = decision {
            let is_dead_letter = matches!(decision, Decision::DeadLettered(_));
            let outcome = if is_dead_letter { "dead-lettered" } else { "dropped" };
            return Ok(decision
                .reason()
                .map(|reason| Failure { outcome, reason: reason.to_string() }));
        }
        if self.cursor.last_lost.as_ref().is_some_and(|lost| lost.contains(&self.offset)) {
            let reason = "removed before it was processed".to_owned();
            return Ok(Some(Failure { outcome: "lost", reason }));
        }

        // The record has no decision. That proves that it was skipped only if none was removed.
        // Decisions are removed with their records, so check this after the search, which
        // retention may overtake.
        let is_stored = self.offset >= reader.log.start_offset(position.partition);
        // A source that was added later may have been removed before, and its decisions with it.
        let is_added =
            self.cursor.history_start.as_ref().is_some_and(|own| own.decisions > self.state_start);
        let is_complete = reader.log.start_offset(decisions) <= self.state_start
            || (is_stored && !self.is_compacted && !is_added);
        if !self.is_module || !is_complete {
            return Ok(None);
        }
        let reason = if self.is_compacted || self.cursor.counts.lost > 0 {
            "removed before it was processed, or before the position of its start or reset"
        } else {
            "before the position of its start or reset"
        };
        Ok(Some(Failure { outcome: "skipped", reason: reason.to_owned() }))
    }
}

/// Returns the latest final outcome of the record at `position`, or `None` if it has none. Searches
/// the partition `decisions` from offset `next` on. `reset_ts` is when the lane was last reset, if
/// ever.
///
/// # Errors
/// [`Error::InvalidParameter`] if the search would read more than [`TRACE_BYTES_MAX`].
async fn final_outcome(
    reader: &Reader,
    decisions: PartitionId,
    mut next: Offset,
    position: RecordPosition,
    reset_ts: Option<Timestamp>,
) -> Result<Option<Decision>, Error> {
    let end = reader.log.end_offset(decisions);
    let mut bytes = 0;
    let mut outcome = None;
    while next < end {
        if bytes >= TRACE_BYTES_MAX {
            let text = "the record is too old to look up its outcome; read without waiting for it";
            return Err(Error::InvalidParameter(text.to_owned()));
        }
        let batches = reader.read(decisions, next, TRACE_READ_BYTES).await?;
        let Some(last) = batches.last() else { break };
        next = last.envelope.end_offset();
        for stored in &batches {
            bytes += stored.bytes();
            for record in stored.batch.plain().iter().flatten() {
                let commit = DecisionsRecord::decode(record.value)?;
                outcome = outcome_in(&commit, position).or(outcome);
            }
            // A failed record may be redriven later, but a handled one is repeated only by a reset.
            if outcome.is_some_and(|decision| decision.reason().is_none())
                && reset_ts.is_none_or(|reset| reset < stored.envelope.append_ts)
            {
                return Ok(outcome);
            }
        }
    }
    Ok(outcome)
}

/// Returns the final outcome that one commit, of a lane or of a repair, gives the record at
/// `position`. `None` if the commit gives it none, or only schedules another attempt.
fn outcome_in(commit: &DecisionsRecord, position: RecordPosition) -> Option<Decision> {
    if !commit.reads(position.partition) {
        return None;
    }
    let attempts = commit.attempts().filter(|attempt| attempt.position == position);
    let decisions = attempts.map(|attempt| attempt.decision);
    decisions.filter(|decision| !decision.runs_again()).last()
}

/// Returns when the record at `position` was appended, which is before all its decisions. Returns
/// [`Timestamp::ZERO`] if its batch has been removed.
async fn append_time(reader: &Reader, position: RecordPosition) -> Result<Timestamp, Error> {
    let envelope = match reader.read(position.partition, position.offset, 1).await {
        Err(StateError::OffsetOutOfRange { .. }) => None,
        batches => batches?.first().map(|stored| stored.envelope),
    };
    let own = envelope.filter(|envelope| envelope.base_offset <= position.offset);
    Ok(own.map_or(Timestamp::ZERO, |envelope| envelope.append_ts))
}
