//! Finds what blocks the outcome of a call from being written.

use logmill_model::CommitClass;
use logmill_state::delivery::{AttemptResult, InputOffset};

use super::Run;
use crate::lanes::blocker::Blocker;
use crate::lanes::call::CallOutcome;
use crate::modules::outputs::Writes;

impl Run {
    /// Returns the reason an outcome cannot be written now, if any.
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
                match is_disk_full {
                    true => Some(Blocker::DiskFull),
                    false => self
                        .catalog
                        .topic(dlq)
                        .is_none()
                        .then(|| Blocker::NoDeadLetterTopic(dlq.clone())),
                }
            }
            _ => None,
        }
    }
}
