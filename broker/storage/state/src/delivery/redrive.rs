//! *Redrives* dead letters: parks their records again at their source offsets, so that the consumer
//! retries them before later records with the same key.
//!
//! A dead letter is *open* until it is redriven or purged. It is *superseded* if the consumer has
//! handled its record again, because an operator has reset the cursor to an earlier offset.

use logmill_model::{ChangedCalls, Offset, Timestamp};

use super::lane::describe_parked;
use super::passes::Repeated;
use super::{Delivery, RecordInfo};
use crate::internal::{ParkedRecord, RecordPosition};

/// A dead letter to redrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RedriveCandidate {
    /// The offset of the failed record in its source partition.
    pub source: Offset,
    /// The position of the dead letter in the dead-letter topic.
    pub position: RecordPosition,
    /// The earliest time of a reset that can supersede the dead letter; `None` to skip that check.
    /// See [`DeadLetter::superseded_since`](logmill_model::DeadLetter::superseded_since).
    pub since: Option<Timestamp>,
    /// Whether an operator has replaced the dead letter's value. Such a dead letter is never purged
    /// as superseded.
    pub is_edited: bool,
    /// The hash of the record's key, as in [`RecordInfo::key`].
    pub key: u64,
    /// The operator's choice of what to do if the module no longer makes the same HTTP calls for
    /// the record as before.
    pub changed_calls: Option<ChangedCalls>,
    /// Whether the operator consents to send calls again that their hosts may not recognize.
    pub may_repeat_calls: bool,
}

/// The outcome of redriving a dead letter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RedriveOutcome {
    /// The record is parked again, and the dead letter is to get the status redriven.
    Accepted,
    /// The dead letter was already redriven or purged.
    NotOpen,
    /// The record was handled again after a reset, so the dead letter is to be purged instead.
    Superseded,
    /// The dead letter is skipped, because its record may have been handled again after a reset, or
    /// was handled again but without the edited value.
    Uncertain,
    /// No more records may be parked. Has the description of the limit.
    NoRoom(String),
    /// The dead letter is skipped, because the lane has yet to handle its record anyway. Has the
    /// explanation.
    Busy(&'static str),
}

impl Delivery {
    /// Parks the records of these dead letters again, and returns the outcome for each. The
    /// candidates must be in the order of their source offsets. Once one does not fit, no later one
    /// is accepted.
    pub fn redrive(
        &mut self,
        candidates: &[RedriveCandidate],
        is_open: impl Fn(RecordPosition) -> bool,
        now: Timestamp,
    ) -> Vec<RedriveOutcome> {
        candidates.iter().map(|candidate| self.redrive_one(candidate, &is_open, now)).collect()
    }

    fn redrive_one(
        &mut self,
        candidate: &RedriveCandidate,
        is_open: impl Fn(RecordPosition) -> bool,
        now: Timestamp,
    ) -> RedriveOutcome {
        let RedriveCandidate {
            source,
            position,
            since,
            is_edited,
            key,
            changed_calls,
            may_repeat_calls,
        } = *candidate;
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
        self.park(
            source,
            ParkedRecord {
                place,
                changed_calls,
                may_repeat_calls,
                redriven_ts: Some(now),
                ..record
            },
        );
        RedriveOutcome::Accepted
    }
}
