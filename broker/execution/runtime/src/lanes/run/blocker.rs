//! Finds the condition that keeps a run from writing the outcome of a module invocation, such as a
//! full disk or a missing topic.

use logmill_model::CommitClass;
use logmill_state::delivery::{AttemptResult, InputOffset};

use super::Run;
use crate::lanes::blocker::Blocker;
use crate::lanes::call::CallOutcome;
use crate::modules::outputs::Writes;

impl Run {
    /// Returns the reason why the outcome of the record `at` cannot be written now; `None` if it
    /// can.
    #[inline]
    pub(super) fn find_blocker(
        &self,
        at: InputOffset,
        outcome: &CallOutcome<Writes<'_>>,
        result: AttemptResult,
    ) -> Option<Blocker> {
        let is_disk_full = !self.disk_level.admits(CommitClass::Produce);
        if is_disk_full && self.store.calls.open().is_some() {
            return Some(Blocker::DiskFull);
        }
        match outcome {
            CallOutcome::Done(writes) if is_disk_full => {
                (writes.count() > 0 || self.store.state.is_changed()).then_some(Blocker::DiskFull)
            }
            CallOutcome::Done(writes) => writes.outputs.iter().find_map(|(grant, write)| {
                let topic = self.topics[*grant].as_ref().map(|topic| topic.id);
                Blocker::for_destination(write, topic, &self.db)
            }),
            CallOutcome::Failed(..) if self.deliveries[at.input].is_last(at.offset, result) => {
                let dlq = &self.context.spec().dlq;
                if is_disk_full {
                    Some(Blocker::DiskFull)
                } else if self.catalog.topic(dlq).is_none() {
                    Some(Blocker::NoDeadLetterTopic(dlq.clone()))
                } else {
                    None
                }
            }
            _ => None,
        }
    }
}
