//! Changes and describes spread topics and deployments.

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
        // The change is done, so an error would mislead. Only the offsets of other shards are missing then.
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

    pub(super) async fn skip_lost(
        &self,
        resume: ops::ModuleResume,
    ) -> Result<Option<Vec<SkippedLane>>> {
        Ok(Some(self.all(resume).await?.into_iter().flatten().flatten().collect()))
    }
}
