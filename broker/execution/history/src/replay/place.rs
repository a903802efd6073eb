//! Places: the points of a lane's history at which outcomes take effect. Does no IO.
//!
//! Readers depend on the order of outputs. So a repair puts each output that it adds where the lane
//! would have written it, and moves the outputs of a record that now takes effect earlier than it
//! did.
//!
//! A *recorded attempt* is one that the lane made. Between those, a replay may run *unrecorded*
//! ones: timers that the lane did not fire, and inserted attempts at added, moved or late records.

use logmill_model::{Csn, Offset, Timestamp, serialize_as_array};

/// The position of an outcome among all outcomes of one lane. It is the same in every replay,
/// wherever the replay starts, and survives a restore and a split.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LanePlace {
    /// The append time of the lane's commit, or of the commit that it would have made.
    pub(super) time: Timestamp,
    /// The number of recorded attempts that precede the outcome within the millisecond `time`.
    pub(super) attempts: u64,
    /// Numbers the unrecorded outcomes between two recorded attempts, from 0. A recorded attempt
    /// has [`RECORDED`](Self::RECORDED).
    pub(super) extra: u64,
}

serialize_as_array!(LanePlace [time, attempts, extra]);

impl LanePlace {
    /// The value of the field [`extra`](Self::extra) for a recorded attempt. It is higher than the
    /// number of any unrecorded outcome, so the attempt sorts after the unrecorded outcomes that
    /// precede it.
    pub(super) const RECORDED: u64 = u32::MAX as u64;

    /// Returns the first place at `time`, or stays at the current time if that is later. The count
    /// of attempts restarts in each millisecond.
    pub(super) fn advanced_to(self, time: Timestamp) -> Self {
        let attempts = if time > self.time { 0 } else { self.attempts };
        Self { time: time.max(self.time), attempts, extra: 0 }
    }

    /// Returns the place of the next recorded attempt at or after this place.
    pub(super) fn for_recorded_attempt(self) -> Self {
        Self { extra: Self::RECORDED, ..self }
    }
}

/// The position of an outcome among the commits of this shard, and so among the records that those
/// commits have written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LogPlace {
    /// The last commit that precedes the outcome.
    pub(super) after: Csn,
    /// The first commit that follows the outcome, or that contains it if `within` is set.
    pub(super) before: Csn,
    /// The position within the commit `before`, if the outcome is part of that commit. `None` if it
    /// lies between two commits.
    pub(super) within: Option<CommitPlace>,
}

serialize_as_array!(LogPlace [after, before, within]);

/// The position of an outcome within one commit of its lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CommitPlace {
    /// The offset of the commit's record in `_decisions`.
    pub(super) decisions_offset: Offset,
    /// The number of the commit's attempts that precede the outcome.
    pub(super) attempts: usize,
}

serialize_as_array!(CommitPlace [decisions_offset, attempts]);

/// The point at which an outcome takes effect, both within its lane and among the commits of the
/// shard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct EffectPlace {
    pub(super) lane: LanePlace,
    pub(super) log: LogPlace,
}

serialize_as_array!(EffectPlace [lane, log]);
