//! Measures the share of malformed records among those that a module has recently handled.
//!
//! A *malformed* record cannot be decoded, or lacks something that its deployment requires. It
//! becomes a dead letter at once, and never pauses the deployment. So after a producer has changed its
//! format, only this share shows that nearly nothing gets through. A share since the deployment's
//! start would not, once that is long ago. The counts are kept in memory, so a restart loses them.

use logmill_wire::{Decision, MalformedShare};
use parking_lot::Mutex;

use crate::limits::MALFORMED_PERIOD_RECORDS;

/// Counts a record in `share` if `decision` is its final outcome.
pub(crate) fn count(share: &mut MalformedShare, decision: Decision) {
    if decision.runs_again() {
        return;
    }
    share.records += 1;
    if matches!(decision, Decision::DeadLettered(reason) if reason.is_malformed()) {
        share.malformed += 1;
    }
}

/// The share of malformed records in two consecutive periods: the current one, and the last one that
/// has reached `MALFORMED_PERIOD_RECORDS`.
#[derive(Debug, Default)]
pub struct RecentShare(Mutex<Periods>);

#[derive(Debug, Default)]
struct Periods {
    previous: MalformedShare,
    current: MalformedShare,
}

impl RecentShare {
    /// Adds the records of a commit.
    pub(crate) fn add(&self, commit: MalformedShare) {
        let mut periods = self.0.lock();
        periods.current.add(commit);
        if periods.current.records >= MALFORMED_PERIOD_RECORDS {
            periods.previous = std::mem::take(&mut periods.current);
        }
    }

    /// Returns the share in both periods, or `None` if they have no record.
    pub fn get(&self) -> Option<MalformedShare> {
        let periods = self.0.lock();
        let mut share = periods.previous;
        share.add(periods.current);
        (share.records > 0).then_some(share)
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::FailureReason::{Error, InvalidRecord, MissingKey};

    use super::*;

    #[test]
    fn a_record_counts_once_with_its_final_outcome() {
        let mut share = MalformedShare::default();
        for decision in [
            Decision::Waiting,
            Decision::Done,
            Decision::Retried(Error),
            Decision::DeadLettered(Error),
            Decision::DeadLettered(InvalidRecord),
            Decision::DeadLettered(MissingKey),
        ] {
            count(&mut share, decision);
        }
        assert_eq!(share, MalformedShare { malformed: 2, records: 4 });
    }

    #[test]
    fn old_records_neither_hide_malformed_ones_nor_keep_them_reported() {
        let good = MalformedShare { malformed: 0, records: MALFORMED_PERIOD_RECORDS };
        let bad = MalformedShare { malformed: MALFORMED_PERIOD_RECORDS, ..good };
        let recent = RecentShare::default();
        for _ in 0..100 {
            recent.add(good);
        }
        assert_eq!(recent.get(), Some(good));
        recent.add(bad);
        assert_eq!(recent.get(), Some(bad));
        recent.add(good);
        assert_eq!(recent.get(), Some(good));
    }
}
