//! Merges the descriptions that several shards return for one topic or deployment.
//!
//! A *shard* is a part of a cluster's log. A *spread* topic has partitions in several shards, and
//! each shard knows only its own partitions, and the *lanes* that process them for a deployment.

use logmill_model::ShardId;

use crate::{DeploymentDescription, DeploymentStatus, TopicDescription};

impl TopicDescription {
    /// Adds the offsets from `part`, another shard's description of this topic. Each shard reports
    /// zeros for the partitions of the others. If the topic was created again and one shard has not
    /// applied that yet, the newer topic wins.
    pub fn merge(&mut self, part: &Self) {
        if part.created_ts != self.created_ts {
            if part.created_ts > self.created_ts {
                self.clone_from(part);
            }
            return;
        }

        self.corrections += part.corrections;
        if part.shards.len() > self.shards.len() {
            self.shards.clone_from(&part.shards);
        }

        for (own, other) in self.partitions.iter_mut().zip(&part.partitions) {
            if other.end > own.end {
                *own = *other;
            }
        }
        self.partitions.extend(part.partitions.iter().skip(self.partitions.len()));
    }

    /// Returns the shard that holds a partition, or `None` for a standalone broker.
    #[must_use]
    pub fn shard_of(&self, partition: u32) -> Option<ShardId> {
        match &self.shards[..] {
            [] => self.shard,
            shards => Some(logmill_model::internal::shard_of_partition(shards, partition)),
        }
    }
}

impl DeploymentDescription {
    /// Adds the lanes and counts from `part`, another shard's description of this deployment. The
    /// worse status wins, so the deployment is running only if it is in both shards.
    pub fn merge(&mut self, part: &Self) {
        let severity = |state| match state {
            DeploymentStatus::Running => 0,
            DeploymentStatus::Compiling => 1,
            DeploymentStatus::Paused | DeploymentStatus::Unlisted => 2,
            DeploymentStatus::Failed => 3,
        };
        if severity(part.state) > severity(self.state) {
            self.state = part.state;
            self.reason.clone_from(&part.reason);
        }

        self.lanes.extend_from_slice(&part.lanes);
        let inputs: Vec<_> = self.settings.inputs().collect();
        self.lanes.sort_by_key(|lane| {
            (inputs.iter().position(|input| **input == lane.topic), lane.partition)
        });
        self.stream_lanes.extend_from_slice(&part.stream_lanes);
        self.stream_lanes.sort_by_key(|lane| lane.lane);

        self.counts.add(&part.counts);
        self.open_dead_letters += part.open_dead_letters;
        if let Some(more) = part.malformed {
            self.malformed.get_or_insert_default().add(more);
        }
        self.stale_sources.extend(part.stale_sources.iter().cloned());
        if let Some(more) = &part.requests {
            self.requests.get_or_insert_default().add(more);
        }
        match (&mut self.expression_failures, &part.expression_failures) {
            (Some(own), Some(more)) => own.count += more.count,
            (own @ None, more) => own.clone_from(more),
            (Some(_), None) => {}
        }
    }
}
