//! Finds the part of a lane's history in which it handled the ranges of a replay.

use std::collections::HashSet;

use logmill_model::{Csn, LaneId, Offset, PartitionId, Timestamp};
use logmill_state::internal::{RecordPosition, RecordedOrder, ReplayLane};
use logmill_wire::Decision;

use crate::Error;
use crate::limits::REPLAY_REDRIVEN_MAX;
use crate::replay::Job;
use crate::replay::history::History;

/// An attempt: the offset of its commit in `_decisions`, and its index there.
pub(super) type Point = (Offset, u64);

/// The attempts from the first to the last one in any of the ranges.
pub(super) struct Window {
    pub start: Point,
    /// Exclusive.
    pub(super) end: Point,
    /// The commit of the first attempt.
    pub(super) csn: Csn,
    pub(super) time: Timestamp,
}

/// What a first pass over a lane's decisions finds.
pub(super) struct Survey {
    /// `None` if no attempt in the ranges is recorded.
    pub(super) window: Option<Window>,
    /// For each range, the lowest offset with an attempt.
    pub(super) lowest: Vec<Option<Offset>>,
    /// The first [`REPLAY_REDRIVEN_MAX`] records that were redriven.
    pub(super) redriven: HashSet<RecordPosition>,
    /// The offset of the last rebuild in `_decisions`; zero if there is none.
    pub(super) last_rebuild: Offset,
}

impl Survey {
    pub(super) fn read(
        job: &Job,
        id: LaneId,
        order: &RecordedOrder,
        lane: &ReplayLane,
    ) -> Result<Self, Error> {
        let inputs = &lane.inputs;
        let lowest = vec![None; inputs.len()];
        let mut survey =
            Self { window: None, lowest, redriven: HashSet::new(), last_rebuild: Offset::ZERO };
        let Some(from) = first_decision(job, id, lane)? else { return Ok(survey) };
        let mut history = History::new(&job.db, &job.runtime, id, from, Offset::ZERO);
        // For each range: the outcomes that are missing, and the offset after its highest attempt.
        let mut left: Vec<_> =
            inputs.iter().map(|input| (input.from.distance_to(input.to), input.from)).collect();
        while let Some(commit) = history.next_commit(order.decisions_end)? {
            job.check()?;
            if commit.decisions.is_rebuilt {
                survey.last_rebuild = commit.offset;
            }
            for (index, attempt) in (0..).zip(commit.decisions.attempts()) {
                let RecordPosition { partition, offset } = attempt.position;
                if attempt.is_redriven {
                    if survey.redriven.len() < REPLAY_REDRIVEN_MAX {
                        survey.redriven.insert(attempt.position);
                    }
                    continue;
                }
                let Some(input) = inputs.iter().position(|input| {
                    input.source == partition && (input.from..input.to).contains(&offset)
                }) else {
                    continue;
                };
                let start = (commit.offset, index);
                let first = Window { start, end: start, csn: commit.csn, time: commit.append_ts };
                survey.window.get_or_insert(first).end = (commit.offset, index + 1);
                let lowest = survey.lowest[input].get_or_insert(offset);
                *lowest = offset.min(*lowest);
                let (missing, end) = &mut left[input];
                let is_final = !matches!(attempt.decision, Decision::Retried(_));
                (*missing, *end) =
                    (missing.saturating_sub(is_final.into()), offset.next().max(*end));
            }
            let mut ranges = left.iter().zip(inputs);
            if !order.is_open_ended && ranges.all(|(left, input)| *left == (0, input.to)) {
                break;
            }
        }
        if let Some(window) = survey.window.as_mut().filter(|_| order.is_open_ended) {
            window.end = (order.decisions_end, 0);
        }
        Ok(survey)
    }
}

/// An offset of `_decisions` before all attempts in the ranges; `None` if they have no records.
fn first_decision(job: &Job, id: LaneId, lane: &ReplayLane) -> Result<Option<Offset>, Error> {
    let mut history = History::new(&job.db, &job.runtime, id, Offset::ZERO, Offset::ZERO);
    let mut times = Vec::new();
    for input in &lane.inputs {
        let first = RecordPosition { partition: input.source, offset: input.from };
        times.extend(history.first_from(first)?.map(|(_, stored)| stored.envelope.append_ts));
    }
    // No decision is older than its record.
    match times.into_iter().min().zip(PartitionId::decisions_of(id.deployment)) {
        Some((time, decisions)) => Ok(Some(job.wait(job.db.log.offset_at(decisions, time))?)),
        None => Ok(None),
    }
}
