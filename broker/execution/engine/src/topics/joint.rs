//! Lets changes of topics be part of a [`JointCommit`]: one atomic commit that collects the writes
//! of several writers, for a client's transaction.

use logmill_model::{Offset, PartitionId, TopicName};
use logmill_state::Outcome;
use logmill_state::commit::JointCommit;
use logmill_state::database::JointDiscards;

use super::Topics;
use super::produce::Source;
use crate::{Error, ProduceRequest, Producing, StateError};

impl Topics {
    /// Like [`produce_all`](Self::produce_all), but adds the batches, with their router outputs and
    /// copies, to `joint` instead of proposing them. The returned future resolves after
    /// [`commit_joint`](Self::commit_joint).
    ///
    /// # Errors
    /// The same as for `produce_all`.
    pub async fn produce_in(
        &self,
        joint: &mut JointCommit,
        topic: &TopicName,
        request: ProduceRequest,
    ) -> Result<Producing, Error> {
        for produce in &request.batches {
            self.db.topics.partition(topic, produce.partition)?;
        }
        self.produce_to(Some(joint), topic, request, Source::Client).await
    }

    /// Adds discards to `joint`: the records at the given offsets of each partition are flagged as
    /// deleted, for the readers that opt in. Each partition must have passed
    /// [`require_discards`](Self::require_discards).
    ///
    /// # Errors
    /// [`StateError::DeliveryMemory`] if the memory budget for discards is used up.
    pub async fn discard_in(
        &self,
        joint: &mut JointCommit,
        selections: Vec<(PartitionId, Vec<Offset>)>,
    ) -> Result<JointDiscards, Error> {
        Ok(self.db.discards.discard_in(joint, selections).await?)
    }

    /// Commits all parts of `joint` atomically, and waits until they are durable.
    ///
    /// # Errors
    /// [`StateError::Unknown`] if the commit may or may not be durable. After any other error, no
    /// part has taken effect.
    pub async fn commit_joint(&self, joint: JointCommit) -> Result<(), Error> {
        if joint.is_empty() {
            return Ok(());
        }
        match joint.propose(&self.db.sequencer).await?.await {
            Outcome::Committed(_) => Ok(()),
            Outcome::Rejected(rejection) => Err(self.db.views.to_error(rejection).into()),
            Outcome::Unknown => Err(StateError::Unknown.into()),
        }
    }
}
