//! Record traces and replays.
//!
//! A *replay* runs a deployment's module over past records again. A *repair* is a replay whose
//! results are applied once it is confirmed. The *stages* of a repair are the deployment and those
//! downstream that its outputs reach.

use logmill_model::{Offset, TopicName};
use logmill_wire::{
    DecisionQuery, DecisionsPage, RepairChoices, ReplayDescription, ReplayId, ReplayRequest,
    ReplayState, TimelinePage, TimelineQuery, Trace, ops,
};

use crate::{Admin, Error};

impl Admin {
    /// Lists the deployments that a repair of `name` from the position `from` affects, in the order
    /// in which they must be repaired. Each later one needs a repair with
    /// [`ReplayRequest::is_later_stage`], once those before it have finished.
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

    /// Returns the trace of a record: the attempts at it, and the consumers that have yet to handle
    /// it.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the topic or the partition does not exist, or the offset is out of
    /// range.
    pub async fn trace(
        &self,
        topic: TopicName,
        partition: u32,
        offset: Offset,
    ) -> Result<Trace, Error> {
        self.call(ops::Trace { topic, partition, offset }).await
    }

    /// Lists a page of the decisions that a deployment has made about its records.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment does not exist.
    pub async fn decisions(&self, query: DecisionQuery) -> Result<DecisionsPage, Error> {
        self.call(ops::TraceOf(query)).await
    }

    /// Lists the events of a record key in all shards, newest first, a page at a time.
    /// [`TimelineQuery::after`] gives the query for the next page.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the client may not read a requested topic, or with the reason if the
    /// query is invalid.
    pub async fn timeline(&self, query: TimelineQuery) -> Result<TimelinePage, Error> {
        self.call_all(ops::Timeline(query)).await
    }

    /// Starts a replay without waiting for it to finish.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the deployment does not exist, or with the reason if the request is
    /// invalid.
    pub async fn replay(&self, request: ReplayRequest) -> Result<ReplayDescription, Error> {
        self.call(ops::ReplayStart(request)).await
    }

    /// Lists the replays that the broker still keeps, oldest first.
    pub async fn replays(&self) -> Result<Vec<ReplayDescription>, Error> {
        let merged = self.call_all(ops::ReplayLs).await?;
        Ok(merged.into_iter().filter_map(ReplayDescription::finish_merge).collect())
    }

    /// Describes a replay. With `examples`, the description includes the sample differences that
    /// the replay has kept.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the replay does not exist.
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
    /// [`Error::Rejected`] if the repair is not ready, or has an
    /// [impact](crate::RepairSummary::impacts) that `choices` does not accept.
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
    /// [`Error::Rejected`] if the replay has finished, or is a confirmed repair.
    pub async fn set_replay(
        &self,
        replay: ReplayId,
        state: ReplayState,
    ) -> Result<ReplayDescription, Error> {
        self.call(ops::ReplaySet { replay, state }).await
    }
}
