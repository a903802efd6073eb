//! Tracks the components that are halted because records of internal topics are lost, for example
//! to a damaged file.
//!
//! No record may be handled twice or skipped silently. So everything that depends on the lost
//! records is halted until an operator accepts the loss; [`View::halted`] determines what that is.
//! Producing to known topics continues.
//!
//! Here, a *component* is a part of the shard, such as one lane, the delivery of delayed records,
//! or the consumer groups.

use logmill_model::{DeploymentName, LaneId, TopicId, TopicName};

use super::view::{Halted, TopicLosses, View};
use crate::internal::CursorsRecord;
use crate::{CatalogError, Error, RevisionKey};

/// The components that are halted because internal records are lost, and the reasons. It is
/// determined once, at startup.
#[derive(Debug, Default)]
pub struct Quarantine {
    halted: Vec<HaltedTopic>,
    /// Whether any internal topic has a loss, even if that halts nothing.
    has_losses: bool,
}

/// An internal topic whose lost records halt some components.
#[derive(Debug)]
struct HaltedTopic {
    topic: TopicId,
    halted: Halted,
    /// The message that explains the loss to an operator.
    reason: String,
}

impl Quarantine {
    /// Adds the components that the `losses` of an internal topic halt. `V` is the topic's view.
    pub(super) fn add<V: View>(
        &mut self,
        topic: TopicId,
        halted: Halted,
        losses: Option<&TopicLosses>,
    ) {
        let Some(losses) = losses else { return };
        self.has_losses = true;
        if halted != Halted::Nothing {
            self.halted.push(HaltedTopic { topic, halted, reason: V::explain(&losses.first) });
        }
    }

    /// Whether any internal records are lost. If so, no snapshot may be written, so that the next
    /// start finds the loss again.
    pub(crate) fn has_losses(&self) -> bool {
        self.has_losses
    }

    /// Returns the reason if everything that depends on an internal topic is halted, or if the one
    /// component with the key `owner` in that topic is, such as the lane with that cursor. Returns
    /// `None` otherwise.
    fn why(&self, topic: TopicId, owner: Option<&RevisionKey>) -> Option<&str> {
        let HaltedTopic { halted, reason, .. } =
            self.halted.iter().find(|halted| halted.topic == topic)?;
        let is_halted = match halted {
            Halted::Nothing => false,
            Halted::Owners(owners) => owner.is_some_and(|owner| owners.contains(owner)),
            Halted::Everything => true,
        };
        is_halted.then_some(reason)
    }

    /// Returns the reason if a part of the catalog is lost. Then no deployment may run, and the
    /// catalog may not change.
    pub fn everything(&self) -> Option<&str> {
        self.why(TopicId::CATALOG, None)
    }

    /// Returns the reason if statuses of dead letters are lost. Then no dead letter may be
    /// redriven, edited or purged, since that may have happened already.
    pub fn dead_letters(&self) -> Option<&str> {
        self.why(TopicId::DEAD_LETTERS, None)
    }

    /// Returns the reason if records of `_tokens` are lost. Then no stored token is accepted, since
    /// it may have been revoked.
    pub fn tokens(&self) -> Option<&str> {
        self.why(TopicId::TOKENS, None)
    }

    /// Returns the reason if records of `_groups` are lost. Then consumer groups may neither read
    /// nor commit offsets, since their stored offsets may be outdated.
    pub fn groups(&self) -> Option<&str> {
        self.why(TopicId::GROUPS, None)
    }

    /// Checks that no state of transactions is lost. If some is, no transaction may be changed or
    /// described. And no transactional record may then be read, or replace an earlier one in
    /// compaction, since it may have been aborted.
    ///
    /// # Errors
    /// [`Error::Quarantined`].
    pub fn require_transactions(&self) -> Result<(), Error> {
        self.require_intact(TopicId::TRANSACTIONS)
    }

    /// Checks that no records of `_discards` are lost. If some are, no record may be discarded, or
    /// be read by clients that skip discarded records, since it may have been discarded already.
    ///
    /// # Errors
    /// [`Error::Quarantined`].
    pub fn require_discards(&self) -> Result<(), Error> {
        self.require_intact(TopicId::DISCARDS)
    }

    /// Checks that no records of `_erasures` are lost. If some are, no key may be erased, since its
    /// ID may be in use, and no full pass may complete, since it would miss the lost erasures.
    ///
    /// # Errors
    /// [`Error::Quarantined`].
    pub fn require_erasures(&self) -> Result<(), Error> {
        self.require_intact(TopicId::ERASURES)
    }

    /// Fails if a loss halts everything that depends on an internal topic.
    fn require_intact(&self, topic: TopicId) -> Result<(), Error> {
        match self.why(topic, None) {
            Some(reason) => Err(Error::Quarantined(reason.to_owned())),
            None => Ok(()),
        }
    }

    /// Returns the reason if records of `_schedules` are lost. Then no delayed record is delivered,
    /// since that may have happened already.
    pub fn schedules(&self) -> Option<&str> {
        self.why(TopicId::SCHEDULES, None)
    }

    /// Returns the reason if a lane may not run, because its cursor or its parked records may be
    /// lost.
    pub fn lane(&self, lane: LaneId) -> Option<&str> {
        self.why(TopicId::CURSORS, Some(&CursorsRecord::key_of(lane)))
    }

    /// Returns the error for a topic that is not in the catalog: that it is unknown or, if a part
    /// of the catalog is lost, that its existence cannot be determined.
    pub fn no_topic(&self, name: &TopicName) -> Error {
        self.existence_unknown("topic", name)
            .unwrap_or_else(|| Error::Catalog(CatalogError::UnknownTopic(name.clone())))
    }

    /// Returns the error for a deployment that is not in the catalog: that it is unknown or, if a
    /// part of the catalog is lost, that its existence cannot be determined.
    pub fn no_deployment(&self, name: &DeploymentName) -> Error {
        self.existence_unknown("deployment", name)
            .unwrap_or_else(|| Error::Catalog(CatalogError::UnknownDeployment(name.clone())))
    }

    /// Returns the error for a name that may be in the lost part of the catalog; `None` if the
    /// catalog is intact.
    fn existence_unknown(&self, kind: &str, name: &dyn std::fmt::Display) -> Option<Error> {
        self.everything()?;
        Some(Error::Quarantined(format!(
            "cannot determine whether {kind} {name} exists: the catalog is corrupt; run `logmill status` for details"
        )))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use logmill_model::{DeploymentId, Offset, PartitionId};

    use super::super::cursors::Cursors;
    use super::super::dead_letters::DeadLetterIndex;
    use super::super::segments::Segments;
    use super::*;
    use crate::CorruptRange;
    use logmill_catalog::Catalog;

    fn lane(index: u32) -> LaneId {
        LaneId { deployment: DeploymentId(7), source: PartitionId::new(TopicId(33), index) }
    }

    /// The quarantine after a loss in one topic. The newest record of lane 0 is before the loss.
    fn after_loss<V: View + Default>(topic: TopicId) -> Quarantine {
        let from = Offset(3);
        let to = Offset(5);
        let first = CorruptRange {
            topic: topic.to_string(),
            partition: 0,
            from,
            to,
            path: "journal/a.journal".to_owned(),
            position: 4096,
        };
        let stale = BTreeSet::from([CursorsRecord::key_of(lane(0))]);
        let losses = TopicLosses {
            first,
            ranges: vec![from..to],
            maybe_outdated: stale,
            with_gaps: BTreeSet::new(),
        };
        let halted = V::default().halted(Some(&losses), &Catalog::default());
        let mut quarantine = Quarantine::default();
        quarantine.add::<V>(topic, halted, Some(&losses));
        quarantine
    }

    #[test]
    fn only_lanes_whose_newest_cursor_may_be_lost_are_halted() {
        let quarantine = after_loss::<Cursors>(TopicId::CURSORS);
        assert!(quarantine.lane(lane(0)).unwrap().starts_with("corrupt: _cursors/0 is"));
        assert_eq!((quarantine.lane(lane(1)), quarantine.everything()), (None, None));
        assert!(quarantine.has_losses());
        assert!(!Quarantine::default().has_losses());
    }

    #[test]
    fn a_loss_in_the_catalog_halts_all_deployments() {
        let quarantine = after_loss::<Catalog>(TopicId::CATALOG);
        let why = quarantine.everything().unwrap();
        let expected = ["journal/a.journal", "may be missing completely", "repair"];
        assert!(expected.iter().all(|part| why.contains(part)), "{why}");
        let topic = "t".parse().unwrap();
        let deployment = "d".parse().unwrap();
        for error in [quarantine.no_topic(&topic), quarantine.no_deployment(&deployment)] {
            let text = error.to_string();
            assert!(text.ends_with("run `logmill status` for details"), "{text}");
        }
        let quarantine = after_loss::<Segments>(TopicId::SEGMENTS);
        assert_eq!((quarantine.everything(), quarantine.dead_letters()), (None, None));
        assert!(matches!(
            quarantine.no_topic(&topic),
            Error::Catalog(CatalogError::UnknownTopic(_))
        ));
        assert!(matches!(
            quarantine.no_deployment(&deployment),
            Error::Catalog(CatalogError::UnknownDeployment(_))
        ));
    }

    #[test]
    fn a_loss_in_the_statuses_of_dead_letters_halts_them_alone() {
        let quarantine = after_loss::<DeadLetterIndex>(TopicId::DEAD_LETTERS);
        assert!(quarantine.dead_letters().unwrap().contains("repair"));
        assert_eq!(quarantine.everything(), None);
    }
}
