//! The changes of topics that can be part of a [`JointCommit`].

use logmill_model::{Offset, PartitionId, TopicName};
use logmill_state::Outcome;
use logmill_state::commit::JointCommit;
use logmill_state::database::JointDiscards;

use super::Topics;
use super::produce::Source;
use crate::{Error, ProduceRequest, Producing, StateError};

impl Topics {
    /// Like [`produce_all`](Self::produce_all), but adds the batches and all that derives from them to a joint commit.
    ///
    /// # Errors
    /// As [`produce_all`](Self::produce_all).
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

    /// Adds the discards of single records to a joint commit. Each partition must have passed
    /// [`require_discards`](Self::require_discards).
    ///
    /// # Errors
    /// [`StateError::DeliveryMemory`].
    pub async fn discard_in(
        &self,
        joint: &mut JointCommit,
        selections: Vec<(PartitionId, Vec<Offset>)>,
    ) -> Result<JointDiscards, Error> {
        Ok(self.db.discards.discard_in(joint, selections).await?)
    }

    /// Commits all parts, and waits until they are durable.
    ///
    /// # Errors
    /// [`StateError::Unknown`]; after any other error, no part has taken effect.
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
