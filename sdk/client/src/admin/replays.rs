//! Record traces and replays.

use logmill_model::{Offset, TopicName};
use logmill_wire::{
    DecisionQuery, DecisionsPage, RepairChoices, ReplayDescription, ReplayId, ReplayRequest,
    ReplayState, TimelinePage, TimelineQuery, Trace, ops,
};

use crate::{Admin, Error};

impl Admin {
    /// Lists the stages that a repair of a deployment from this position reaches, in the order in which they must be repaired.
    /// Each later one needs a repair with [`ReplayRequest::is_later_stage`], once those before it have finished.
    ///
    /// # Errors
    /// [`Error::Rejected`] if there is no such deployment.
    pub async fn repair_stages(
        &self,
        name: logmill_model::DeploymentName,
        from: logmill_model::StartPosition,
    ) -> Result<Vec<logmill_wire::PipelineStage>, Error> {
        self.call(ops::ReplayStages { name, from }).await
    }

    /// Traces a record.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown topic or partition, offset out of range.
    pub async fn trace(
        &self,
        topic: TopicName,
        partition: u32,
        offset: Offset,
    ) -> Result<Trace, Error> {
        self.call(ops::Trace { topic, partition, offset }).await
    }

    /// Lists decisions of a deployment, a page at a time.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment.
    pub async fn decisions(&self, query: DecisionQuery) -> Result<DecisionsPage, Error> {
        self.call(ops::TraceOf(query)).await
    }

    /// Lists the events of a record key in all shards, newest first, a page at a time.
    /// [`TimelineQuery::after`] gives the query for the next page.
    ///
    /// # Errors
    /// [`Error::Rejected`]: forbidden for a requested topic; bad request, with the reason.
    pub async fn timeline(&self, query: TimelineQuery) -> Result<TimelinePage, Error> {
        self.call_all(ops::Timeline(query)).await
    }

    /// Starts a replay without waiting for it to finish.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown deployment; bad request, with the reason.
    pub async fn replay(&self, request: ReplayRequest) -> Result<ReplayDescription, Error> {
        self.call(ops::ReplayStart(request)).await
    }

    /// Lists the replays that are kept, oldest first.
    pub async fn replays(&self) -> Result<Vec<ReplayDescription>, Error> {
        let merged = self.call_all(ops::ReplayLs).await?;
        Ok(merged.into_iter().filter_map(ReplayDescription::finish_merge).collect())
    }

    /// Describes a replay; with `examples`, also with the differences that were kept.
    ///
    /// # Errors
    /// [`Error::Rejected`]: bad request if the replay does not exist.
    pub async fn describe_replay(
        &self,
        replay: ReplayId,
        examples: bool,
    ) -> Result<ReplayDescription, Error> {
        self.call(ops::ReplayShow { replay, examples }).await
    }

    /// Confirms a repair that is [ready](ReplayState::Ready), without waiting until it is applied. If the
    /// outcome is unknown, repeat the call with the same choices.
    ///
    /// # Errors
    /// [`Error::Rejected`]: bad request if it is not ready, or has an
    /// [impact](crate::RepairSummary::impacts) that the choices do not accept.
    pub async fn confirm_repair(
        &self,
        replay: ReplayId,
        choices: RepairChoices,
    ) -> Result<ReplayDescription, Error> {
        self.call(ops::ReplayConfirm { replay, choices }).await
    }

    /// Pauses, resumes or cancels a replay.
    ///
    /// # Errors
    /// [`Error::Rejected`]: bad request if the replay has finished, or is a confirmed repair.
    pub async fn set_replay(
        &self,
        replay: ReplayId,
        state: ReplayState,
    ) -> Result<ReplayDescription, Error> {
        self.call(ops::ReplaySet { replay, state }).await
    }
}
