//! Redrives dead letters by parking their records again at their source offsets.

use logmill_model::{ChangedCalls, Offset, Timestamp};

use super::lane::describe_parked;
use super::passes::Repeated;
use super::{Delivery, RecordInfo};
use crate::internal::{ParkedRecord, RecordPosition};

/// A dead letter to redrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RedriveCandidate {
    /// The offset of its record in the source.
    pub source: Offset,
    /// Where the dead letter itself is.
    pub position: RecordPosition,
    /// As [`DeadLetter::superseded_since`](logmill_model::DeadLetter::superseded_since).
    pub since: Option<Timestamp>,
    /// Whether an operator has replaced its value. Such a dead letter is never closed as superseded.
    pub is_edited: bool,
    /// As in [`RecordInfo`].
    pub key: u64,
    /// What to do if the module no longer repeats the record's calls.
    pub changed_calls: Option<ChangedCalls>,
}

/// The outcome of redriving a dead letter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RedriveOutcome {
    Accepted,
    /// It was redriven or purged already.
    NotOpen,
    /// Its record was handled again after a reset, so it is to be closed.
    Superseded,
    /// Its record may have been handled again after a reset, or was, but without its edited value.
    Uncertain,
    NoRoom(String),
    /// Its record is still to be handled.
    Busy(&'static str),
}

impl Delivery {
    /// Accepts dead letters in the given order, which must be source order. Once one does not fit,
    /// no later one is accepted.
    pub fn redrive(
        &mut self,
        candidates: &[RedriveCandidate],
        is_open: impl Fn(RecordPosition) -> bool,
    ) -> Vec<RedriveOutcome> {
        let outcomes = candidates.iter().map(|candidate| {
            let RedriveCandidate { source, position, since, is_edited, key, changed_calls } =
                *candidate;
            if !is_open(position) {
                return RedriveOutcome::NotOpen;
            }
            let repeated = since.map_or(Repeated::No, |since| self.repeated(source, since));
            if repeated == Repeated::Yes && !is_edited {
                return RedriveOutcome::Superseded;
            }
            if source >= self.cursor.next {
                return RedriveOutcome::Busy("its lane has not reached its record yet");
            }
            if self.parked.get(source).is_some() {
                return RedriveOutcome::Busy("its record is already pending in its lane");
            }
            if self.leases.get(source).is_some() {
                return RedriveOutcome::Busy("its record is leased to a worker");
            }
            if repeated != Repeated::No {
                return RedriveOutcome::Uncertain;
            }
            if !self.may_park() {
                return RedriveOutcome::NoRoom(describe_parked(std::slice::from_ref(self)));
            }
            let record = ParkedRecord::from(RecordInfo::new(key));
            let place = Some(Box::new(position));
            self.park(source, ParkedRecord { place, changed_calls, ..record });
            RedriveOutcome::Accepted
        });
        outcomes.collect()
    }
}
