//! Changes and describes topics and deployments that are spread over several shards, by merging the
//! responses of those shards. A *shard* is a log with one owning broker, and the *controller* shard
//! commits all definitions.

use logmill_model::{ShardId, TopicName};
use logmill_wire::{
    DeploymentDescription, Request, SkippedLane, TopicDescription, VersionDescription, ops,
};

use super::Parts;
use crate::Result;
use crate::forwarding::requests::mismatch;

impl Parts {
    pub(super) async fn describe_topic(&self, topic: TopicName) -> Result<TopicDescription> {
        let parts = self.all(ops::TopicDescribe { topic }).await?;
        let merged = parts.into_iter().reduce(|mut all, part| {
            all.merge(&part);
            all
        });
        merged.ok_or_else(mismatch)
    }

    /// Changes a topic in the controller shard, and describes all of its partitions.
    pub(super) async fn change_topic(
        &self,
        topic: TopicName,
        change: Request,
    ) -> Result<TopicDescription> {
        let first =
            self.send(ShardId::CONTROLLER, change).await?.try_into().map_err(|()| mismatch())?;
        // The change is done, so an error would mislead. If describing fails, the response only
        // lacks the offsets of the other shards.
        Ok(self.describe_topic(topic).await.unwrap_or(first))
    }

    pub(super) async fn describe_deployment(
        &self,
        describe: ops::ModuleDescribe,
    ) -> Result<DeploymentDescription> {
        let merged = self.all(describe).await?.into_iter().reduce(|mut all, part| {
            all.merge(&part);
            all
        });
        merged.ok_or_else(mismatch)
    }

    /// Lists a deployment's versions, with the records that each has processed in all shards.
    pub(super) async fn versions(
        &self,
        list: ops::ModuleVersions,
    ) -> Result<Vec<VersionDescription>> {
        let mut parts = self.all(list).await?.into_iter();
        let mut versions = parts.next().unwrap_or_default();
        for part in parts.flatten() {
            if let Some(version) =
                versions.iter_mut().find(|version| version.version == part.version)
            {
                version.records += part.records;
            }
        }
        Ok(versions)
    }

    /// Resumes a deployment past the records that its lanes have lost, and returns the lanes of all
    /// shards that skipped any.
    pub(super) async fn skip_lost(
        &self,
        resume: ops::ModuleResume,
    ) -> Result<Option<Vec<SkippedLane>>> {
        Ok(Some(self.all(resume).await?.into_iter().flatten().flatten().collect()))
    }
}
