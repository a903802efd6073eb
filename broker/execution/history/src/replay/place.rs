//! Where in a lane's history an outcome takes effect. Does no IO.
//!
//! Readers depend on the order of outputs. So a repair gives each output that it adds the place at which its cause would have
//! written it, and moves the outputs of a record that now takes effect earlier than it did.

use logmill_model::{Csn, Offset, Timestamp, serialize_as_array};

/// Orders the outcomes of one lane. It is the same in every replay, wherever that starts, and survives a restore and a split.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct LanePlace {
    /// The append time of the lane's commit, or of the commit that it would have made.
    pub(super) time: Timestamp,
    /// The number of recorded attempts that precede it within that millisecond.
    pub(super) attempts: u64,
    /// Numbers the new timers and inserted attempts between two recorded ones. A recorded attempt has
    /// [`RECORDED`](Self::RECORDED).
    pub(super) extra: u64,
}

serialize_as_array!(LanePlace [time, attempts, extra]);

impl LanePlace {
    pub(super) const RECORDED: u64 = u32::MAX as u64;

    /// Moves on to a time, unless that is earlier. The count of attempts begins anew in each millisecond.
    pub(super) fn advanced_to(self, time: Timestamp) -> Self {
        let attempts = if time > self.time { 0 } else { self.attempts };
        Self { time: time.max(self.time), attempts, extra: 0 }
    }

    /// The place of the recorded attempt that is next at this one.
    pub(super) fn for_recorded_attempt(self) -> Self {
        Self { extra: Self::RECORDED, ..self }
    }
}

/// Where an outcome lies among the commits of this shard, and so among the records that they have written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct LogPlace {
    /// The commits up to this one precede it.
    pub(super) after: Csn,
    /// The commits from this one on follow it, except for `within`.
    pub(super) before: Csn,
    /// If it is part of the commit `before`: the offset of that commit in `_decisions`, and the number of its attempts that
    /// precede it.
    pub(super) within: Option<(Offset, usize)>,
}

serialize_as_array!(LogPlace [after, before, within]);

/// Where an effect belongs, described both as a [`LanePlace`] and as a [`LogPlace`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct EffectPlace {
    pub(super) lane: LanePlace,
    pub(super) log: LogPlace,
}

serialize_as_array!(EffectPlace [lane, log]);
