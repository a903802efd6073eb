//! Decides which outputs and HTTP requests `--emit` sends.
//!
//! A *first effect* is an output or request that a repair adds to a record or timer which never had any. It is not
//! necessarily new to its receiver: the fix may only have moved it from another record or timer, as when a timeout now
//! fires later. The repair then also has a retraction for the same record key, and that retraction *blocks* the first
//! effect. It may come earlier or later in the lane's history, so the decision is made at the end of each round.

use std::collections::BTreeMap;

use logmill_catalog::Catalog;
use logmill_model::{HttpOutput, PartitionId, TopicName};
use logmill_state::database::Database;
use logmill_state::delivery::RecordWrite;
use logmill_wire::RepairSummary;
use serde::{Deserialize, Serialize};

use super::Result;
use super::amendments::{Amendment, output_hash};
use super::history::is_dead_letter;
use super::pages::Pages;
use super::parked::key_hash;
use super::spill::SpillMap;

/// A hash that stands for a class of retractions in one lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RetractionId(u64);

impl RetractionId {
    /// Stands for any retraction of a record key.
    fn for_key(key: Option<&[u8]>) -> Self {
        Self(key_hash(key.unwrap_or_default()))
    }

    /// Stands for the retraction of the HTTP request with this hash, of a record key.
    fn for_request(key: Option<&[u8]>, request_hash: u32) -> Self {
        Self(Self::for_key(key).0 ^ (u64::from(request_hash) + 1))
    }

    /// The retractions that would block one of an amendment's first effects; `None` if none can.
    ///
    /// A dead letter has certainly had no effect, and records without a key are unrelated to each other. For these, only
    /// the retraction of an equal request counts.
    pub(super) fn blocking(amendment: &Amendment, effect: &RecordWrite) -> Option<Self> {
        let key = amendment.cause.key.as_deref();
        if key.is_some() && !amendment.replaced.is_some_and(is_dead_letter) {
            Some(Self::for_key(key))
        } else if effect.is_request() {
            Some(Self::for_request(key, output_hash(effect)))
        } else {
            None
        }
    }

    /// The form in which it is logged, which is unique among all lanes.
    pub(super) fn in_lane(self, lane: PartitionId) -> [u64; 3] {
        [lane.topic.0, lane.index.into(), self.0]
    }
}

/// The first effects and the retractions that a repair has found in one lane.
#[derive(Default)]
pub(super) struct FirstEffects {
    /// The set of the [`RetractionId`]s that occur.
    retractions: SpillMap<()>,
    /// For each topic, the number of first effects that no retraction can block.
    certain: BTreeMap<TopicName, u64>,
    /// The other first effects, by a running number.
    blockable: SpillMap<BlockableEffect>,
    blockable_count: u64,
}

#[derive(Serialize, Deserialize)]
struct BlockableEffect {
    blocked_by: RetractionId,
    /// `None` for an HTTP request.
    topic: Option<TopicName>,
}

impl FirstEffects {
    pub(super) fn new(db: &Database) -> Self {
        Self { retractions: SpillMap::new(db), blockable: SpillMap::new(db), ..Self::default() }
    }

    /// Adds the retractions and first effects of an amendment.
    pub(super) fn add(&mut self, amendment: &Amendment) -> Result<()> {
        let key = amendment.cause.key.as_deref();
        if !amendment.retracted.is_empty() {
            self.add_retraction(key)?;
        }
        for output in &amendment.retracted {
            if output.destination == HttpOutput::TOPIC {
                self.retractions.insert(&[RetractionId::for_request(key, output.hash).0], &())?;
            }
        }

        if !amendment.is_first_effect {
            return Ok(());
        }
        for effect in &amendment.added {
            let Some(blocked_by) = RetractionId::blocking(amendment, effect) else {
                *self.certain.entry(effect.topic.clone()).or_default() += 1;
                continue;
            };
            let topic = if effect.is_request() { None } else { Some(effect.topic.clone()) };
            self.blockable
                .insert(&[self.blockable_count], &BlockableEffect { blocked_by, topic })?;
            self.blockable_count += 1;
        }
        Ok(())
    }

    /// Notes that this repair or an earlier one has retracted an output of a record key.
    pub(super) fn add_retraction(&self, key: Option<&[u8]>) -> Result<()> {
        let id = RetractionId::for_key(key);
        if !self.has_retraction(id)? {
            self.retractions.insert(&[id.0], &())?;
        }
        Ok(())
    }

    fn has_retraction(&self, id: RetractionId) -> Result<bool> {
        Ok(self.retractions.get(&[id.0])?.is_some())
    }

    /// Counts the first effects that `--emit` would send in `summary`. For each other one, adds the retraction that blocks
    /// it to `blocking`.
    pub(super) fn summarize(
        &self,
        lane: PartitionId,
        catalog: &Catalog,
        summary: &mut RepairSummary,
        blocking: &mut Pages,
    ) -> Result<()> {
        let mut count_unsent = |topic: Option<&TopicName>, count: u64| {
            summary.counts.unsent += count;
            if topic.and_then(|name| catalog.topic(name)).is_some_and(|topic| topic.policy.compact)
            {
                summary.compacted = topic.cloned();
            }
        };
        for (topic, count) in &self.certain {
            count_unsent(Some(topic), *count);
        }
        for effect in self.blockable.values(&[]) {
            let BlockableEffect { blocked_by, topic } = effect?;
            if self.has_retraction(blocked_by)? {
                blocking.push(&blocked_by.in_lane(lane))?;
            } else {
                count_unsent(topic.as_ref(), 1);
            }
        }
        blocking.close()
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::FailureReason;
    use logmill_wire::Decision;

    use super::*;
    use crate::replay::amendments::tests::{amendment, output};

    #[test]
    fn an_effect_that_may_only_have_moved_from_another_record_of_its_key_is_blocked() {
        let request = |value| RecordWrite { topic: TopicName::requests(), ..output(value) };
        let dead_letter = Decision::DeadLettered(FailureReason::Trap);
        for (retracted, decision_before, added, is_blocked) in [
            (output("a"), Decision::Done, output("b"), true),
            (output("a"), Decision::Dropped, request("b"), true),
            (output("a"), dead_letter, output("a"), false),
            (request("a"), dead_letter, request("b"), false),
            (request("a"), dead_letter, request("a"), true),
        ] {
            let mut effects = FirstEffects::default();
            effects.add(&amendment(Decision::Done, &[retracted], &[])).unwrap();
            let addition = amendment(decision_before, &[], &[added]);
            let blocking = RetractionId::blocking(&addition, &addition.added[0]);
            let found = blocking.is_some_and(|id| effects.has_retraction(id).unwrap());
            assert_eq!(found, is_blocked, "{decision_before:?}: {:?}", addition.added);
        }
    }
}
