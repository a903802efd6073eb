//! Follows a failed record through its dead letters, redrives, resets and repairs. Does no IO.
//!
//! A replay treats all attempts from a record's first one to its last redrive as one unit, its
//! *failure history*, because the record must take effect at most once. If the replayed version
//! succeeds in the first attempt, the redrive is not repeated.
//!
//! A history consists of *series* of attempts, each of which ends with a final outcome: the first
//! series, and one for each redrive. A history is *superseded* if a reset of the cursor has since
//! made the lane process the record again.

use logmill_model::Csn;
use logmill_state::internal::RecordPosition;
use logmill_wire::{DeadLetterStatus, Decision, ReplayMode, SkipReason};
use serde::{Deserialize, Serialize};

use crate::replay::amendments::Amendment;
use crate::replay::history::is_dead_letter;

/// The attempts that made a record a dead letter, and the attempts of its redrives. The default value stands for a
/// record that never was one.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::replay) struct FailureHistory {
    /// The commit of the first attempt.
    first_attempt: Csn,
    /// The last commit of each series of attempts, in order.
    settled_in: Vec<Csn>,
    /// Whether the record is a dead letter after its last series of attempts, and after all
    /// repairs.
    is_dead_letter: bool,
    /// Whether a reset has made the lane process the record again, so that these attempts no longer count.
    is_superseded: bool,
    /// Whether a repair has closed the record's dead letter, and has used its original value rather
    /// than an operator's edit.
    is_repaired_unedited: bool,
    /// The commit in which the last redrive began, if that redrive did not fail: it succeeded, or
    /// found the record to be a duplicate.
    pub(in crate::replay) final_redrive: Option<Csn>,
    /// Whether the lane's module has dropped the record in its last series of attempts.
    was_dropped: bool,
    /// The commit in which the record last made an HTTP call, if it has made any.
    pub(in crate::replay) last_call: Option<Csn>,
    /// The record's latest dead letter. `None` if it has none, or retention has removed it.
    pub(in crate::replay) dead_letter: Option<LatestDeadLetter>,
}

/// The latest dead letter of a record. An edit and a failed redrive each append a new one.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(in crate::replay) struct LatestDeadLetter {
    pub(in crate::replay) position: RecordPosition,
    /// The commit that appended the dead letter.
    pub(super) csn: Csn,
    pub(in crate::replay) status: DeadLetterStatus,
    pub(in crate::replay) is_edited: bool,
}

/// A series of attempts at a record that has ended with a final outcome.
pub(super) struct AttemptSeries<'a> {
    /// The commit of the first attempt.
    pub(super) first_attempt: Csn,
    /// The commit of the last attempt.
    pub(super) last_attempt: Csn,
    /// The outcome that the lane recorded.
    pub(super) decision: Decision,
    pub(super) is_redriven: bool,
    /// The commit in which the record last made an HTTP call during this series, if it has made
    /// any.
    pub(super) last_call: Option<Csn>,
    /// A repair's replacement for the recorded outcome, if there is one.
    pub(super) amendment: Option<&'a Amendment>,
}

impl AttemptSeries<'_> {
    /// Whether the record was read from a dead letter, or became one in the lane or in a repair.
    pub(super) fn involves_dead_letter(&self) -> bool {
        self.is_redriven || is_dead_letter(self.decision) || self.ends_as_dead_letter()
    }

    /// Whether the series ends as a dead letter, after any change by a repair.
    fn ends_as_dead_letter(&self) -> bool {
        match self.amendment {
            Some(amendment) => amendment.outcome.decision.is_some_and(is_dead_letter),
            None => is_dead_letter(self.decision),
        }
    }
}

impl FailureHistory {
    /// Creates the superseded history of a record that was awaiting a retry when a reset removed it
    /// from the lane. Its failed attempts are in the commits from `first_attempt` to `last_commit`.
    pub(super) fn abandoned(first_attempt: Csn, last_commit: Csn) -> Self {
        Self {
            first_attempt,
            settled_in: vec![last_commit],
            is_superseded: true,
            ..Self::default()
        }
    }

    /// Whether the record's attempt in the commit `csn` belongs to this history.
    pub(super) fn includes(&self, csn: Csn) -> bool {
        self.settled_in.last().is_some_and(|last| (self.first_attempt..=*last).contains(&csn))
    }

    /// Whether the record has another final outcome after the commit `csn`, up to the commit `end`.
    pub(in crate::replay) fn is_settled_again(&self, csn: Csn, end: Csn) -> bool {
        self.settled_in.iter().any(|settled| csn < *settled && *settled <= end)
    }

    /// Whether the series that includes the commit `csn` ended in failure: the record is still a
    /// dead letter, or only a later redrive has dealt with it.
    pub(in crate::replay) fn has_failed_at(&self, csn: Csn) -> bool {
        self.is_dead_letter || self.final_redrive.is_some_and(|start| csn < start)
    }

    /// Whether the record is a dead letter after all repairs, or has been one until a redrive.
    pub(in crate::replay) fn has_failed(&self) -> bool {
        self.is_dead_letter || self.final_redrive.is_some()
    }

    /// Returns the commit in which the last redrive began, if that redrive has neither failed nor
    /// dropped the record. A dropped record has had no effect that a reader could have seen.
    pub(in crate::replay) fn effective_redrive(&self) -> Option<Csn> {
        if self.was_dropped { None } else { self.final_redrive }
    }

    /// Returns the position of the record's latest dead letter, if an operator has edited its value.
    pub(in crate::replay) fn edited_dead_letter(&self) -> Option<RecordPosition> {
        let dead_letter = self.dead_letter?;
        dead_letter.is_edited.then_some(dead_letter.position)
    }

    /// Whether the record has become a dead letter that can no longer be found, as after retention,
    /// so that the replay cannot know whether an operator has purged or edited it. Returns `false`
    /// if a repair has closed the dead letter with the record's original value, which settles that
    /// question.
    pub(in crate::replay) fn is_forgotten(&self) -> bool {
        !self.settled_in.is_empty() && self.dead_letter.is_none() && !self.is_repaired_unedited
    }

    /// Returns why a replay in this mode skips the attempts of this history, or `None` if it
    /// repeats them.
    pub(in crate::replay) fn skip_reason(&self, mode: ReplayMode) -> Option<SkipReason> {
        if self.is_superseded {
            return Some(SkipReason::Superseded);
        }
        if !self.is_dead_letter {
            return None;
        }
        match self.dead_letter?.status {
            DeadLetterStatus::Purged => Some(SkipReason::Purged),
            // The lane has yet to run the redrive. If a repair ran the record too, it would take effect twice.
            DeadLetterStatus::Redriven if mode == ReplayMode::Repair => Some(SkipReason::Unsettled),
            _ => None,
        }
    }
}

/// Adds a series of attempts to the failure histories of its record.
///
/// A redrive continues the latest history. Any other series follows a reset, and supersedes the
/// histories that ended as dead letters.
pub(super) fn add_series(histories: &mut Vec<FailureHistory>, series: &AttemptSeries<'_>) {
    let continued =
        histories.pop_if(|last| series.is_redriven && last.is_dead_letter && !last.is_superseded);
    for earlier in histories.iter_mut().filter(|earlier| earlier.is_dead_letter) {
        earlier.is_superseded = true;
    }
    if !series.involves_dead_letter() {
        return;
    }

    let AttemptSeries { first_attempt, last_attempt, decision, is_redriven, last_call, amendment } =
        *series;
    let mut history =
        continued.unwrap_or_else(|| FailureHistory { first_attempt, ..FailureHistory::default() });
    history.settled_in.push(last_attempt);
    history.last_call = last_call.or(history.last_call);
    history.is_dead_letter = series.ends_as_dead_letter();
    history.final_redrive = (is_redriven && !is_dead_letter(decision)).then_some(first_attempt);
    history.was_dropped = decision == Decision::Dropped;
    history.is_repaired_unedited =
        !history.is_dead_letter && amendment.is_some_and(|amendment| !amendment.is_edited);
    histories.push(history);
}

/// Assigns a dead letter to the latest history that had failed when the dead letter was appended,
/// unless that history has a newer one. Dead letters may be added in any order.
pub(super) fn add_dead_letter(histories: &mut [FailureHistory], dead_letter: LatestDeadLetter) {
    let had_failed = |history: &&mut FailureHistory| history.settled_in[0] <= dead_letter.csn;
    if let Some(history) = histories.iter_mut().rfind(had_failed)
        && history.dead_letter.is_none_or(|known| known.csn <= dead_letter.csn)
    {
        history.dead_letter = Some(dead_letter);
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{FailureReason, Offset, PartitionId, TopicId};

    use super::*;

    const DEAD_LETTERED: Decision = Decision::DeadLettered(FailureReason::Trap);

    /// An outcome in one attempt, in the commit `csn`.
    fn outcome(csn: u64, decision: Decision) -> AttemptSeries<'static> {
        let csn = Csn(csn);
        AttemptSeries {
            first_attempt: csn,
            last_attempt: csn,
            decision,
            is_redriven: false,
            last_call: None,
            amendment: None,
        }
    }

    fn redrive(csn: u64, decision: Decision) -> AttemptSeries<'static> {
        AttemptSeries { is_redriven: true, ..outcome(csn, decision) }
    }

    fn histories(all_series: &[AttemptSeries<'_>]) -> Vec<FailureHistory> {
        let mut all = Vec::new();
        for series in all_series {
            add_series(&mut all, series);
        }
        all
    }

    fn dead_letter(csn: u64, status: DeadLetterStatus) -> LatestDeadLetter {
        let partition = PartitionId::new(TopicId(40), 0);
        let position = RecordPosition { partition, offset: Offset(csn) };
        LatestDeadLetter { position, csn: Csn(csn), status, is_edited: false }
    }

    #[test]
    fn redrives_continue_the_history_of_their_dead_letter() {
        let all = histories(&[
            outcome(10, DEAD_LETTERED),
            redrive(20, DEAD_LETTERED),
            redrive(30, Decision::Done),
        ]);
        let [history] = &all[..] else { panic!("{all:?}") };
        assert_eq!(
            [9, 10, 30, 31].map(|csn| history.includes(Csn(csn))),
            [false, true, true, false]
        );
        assert_eq!(history.final_redrive, Some(Csn(30)));
        assert_eq!([10, 20, 30].map(|csn| history.has_failed_at(Csn(csn))), [true, true, false]);
        assert!(history.is_settled_again(Csn(20), Csn(30)));
        assert!(!history.is_settled_again(Csn(20), Csn(29)));
        assert_eq!(history.skip_reason(ReplayMode::Repair), None);
    }

    #[test]
    fn the_attempts_before_a_redrive_have_failed_even_if_it_finds_a_duplicate() {
        let all = histories(&[outcome(10, DEAD_LETTERED), redrive(20, Decision::Duplicate)]);
        assert_eq!([10, 20].map(|csn| all[0].has_failed_at(Csn(csn))), [true, false]);
    }

    #[test]
    fn a_record_that_is_processed_again_after_a_reset_supersedes_only_an_open_failure() {
        let skip_reasons = |all_series: &[AttemptSeries<'_>]| -> Vec<_> {
            let all = histories(all_series);
            all.iter().map(|history| history.skip_reason(ReplayMode::Repair)).collect()
        };
        let superseded = Some(SkipReason::Superseded);
        let failed = || outcome(10, DEAD_LETTERED);
        assert_eq!(skip_reasons(&[failed(), outcome(20, Decision::Done)]), [superseded]);
        assert_eq!(skip_reasons(&[failed(), outcome(20, DEAD_LETTERED)]), [superseded, None]);
        let redriven = [failed(), redrive(20, Decision::Done), outcome(30, Decision::Done)];
        assert_eq!(skip_reasons(&redriven), [None]);
    }

    #[test]
    fn a_purged_record_is_never_replayed_and_a_pending_redrive_is_not_repaired() {
        for (status, in_dry_run, in_repair) in [
            (DeadLetterStatus::Open, None, None),
            (DeadLetterStatus::Purged, Some(SkipReason::Purged), Some(SkipReason::Purged)),
            (DeadLetterStatus::Redriven, None, Some(SkipReason::Unsettled)),
        ] {
            let mut all = histories(&[outcome(10, DEAD_LETTERED)]);
            assert!(all[0].is_forgotten(), "it has no dead letter yet");
            add_dead_letter(&mut all, dead_letter(10, status));
            assert!(!all[0].is_forgotten());
            assert_eq!(all[0].skip_reason(ReplayMode::DryRun), in_dry_run, "{status:?}");
            assert_eq!(all[0].skip_reason(ReplayMode::Repair), in_repair, "{status:?}");
        }
    }

    #[test]
    fn each_history_gets_its_own_newest_dead_letter() {
        let mut all = histories(&[outcome(10, DEAD_LETTERED), outcome(20, DEAD_LETTERED)]);
        for csn in [25, 15, 20, 10, 5] {
            add_dead_letter(&mut all, dead_letter(csn, DeadLetterStatus::Open));
        }
        let newest: Vec<_> = all.iter().map(|history| history.dead_letter.unwrap().csn.0).collect();
        assert_eq!(newest, [15, 25]);
    }
}
