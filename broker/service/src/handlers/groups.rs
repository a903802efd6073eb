//! The operations on consumer groups.

use std::collections::BTreeSet;

use logmill_engine::{CommittedOffset, Committer, Error};
use logmill_model::{GroupName, TopicName};
use logmill_wire::{Mode, TopicPartition, ops};
use serde_json::json;

use super::{Result, parameters};
use crate::context::Context;
use crate::operation::{Cost, Handler, Scope};
use crate::permission::Permission;

impl Handler for ops::GroupPoll {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Member(&self.0.group, self.0.topics.iter().collect())
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().groups().poll(cx.principal(), &self.0).await
    }
}

impl Handler for ops::GroupCommit {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Member(
            &self.group,
            self.offsets.iter().map(|(partition, _)| &partition.topic).collect(),
        )
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let committed = |(partition, offset)| CommittedOffset {
            partition,
            offset: Some(offset),
            metadata: String::new(),
            leader_epoch: None,
        };
        let offsets = self.offsets.into_iter().map(committed).collect();
        let committer = Committer::Member(self.member.as_deref());
        cx.engine().groups().commit_offsets(cx.principal(), &self.group, committer, offsets).await
    }
}

impl Handler for ops::GroupLeave {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Member(&self.group, Vec::new())
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().groups().leave(&self.group, &self.member).await
    }
}

impl Handler for ops::GroupLs {
    const SCOPE: Scope = Scope::Controller;
    const COST: Cost = Cost::Large;

    fn permission(&self) -> Permission<'_> {
        Permission::Authenticated
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let mut groups = Vec::new();
        for name in cx.engine().groups().names() {
            if !cx.allows(Permission::Group(&name)) {
                continue;
            }
            match cx.engine().groups().describe(&name).await {
                // The group was deleted meanwhile.
                Err(Error::UnknownGroup(_)) => {}
                group => groups.push(group?),
            }
        }
        Ok(groups)
    }
}

impl Handler for ops::GroupDescribe {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Group(&self.group)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().groups().describe(&self.group).await
    }
}

impl Handler for ops::GroupReset {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::GroupOffsets(&self.0.group, vec![&self.0.topic])
    }

    fn detail(&self) -> String {
        parameters([json!(logmill_wire::GroupReset { mode: Mode::default(), ..self.0.clone() })])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().groups().reset(&self.0).await
    }
}

impl Handler for ops::GroupDelete {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::GroupOffsets(&self.group, Vec::new())
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().groups().delete(&self.group, &self.mode).await
    }
}

/// The operation that deletes a group's committed offsets, except in the topics that its members
/// subscribe to. It returns those topics.
#[derive(Debug, Clone)]
pub struct GroupDeleteOffsets {
    /// The group whose offsets are deleted.
    pub group: GroupName,
    /// The partitions whose offsets are deleted.
    pub partitions: Vec<TopicPartition>,
}
operation!("group.delete_offsets" GroupDeleteOffsets -> BTreeSet<TopicName>, Admin);

impl Handler for GroupDeleteOffsets {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::GroupOffsets(
            &self.group,
            self.partitions.iter().map(|partition| &partition.topic).collect(),
        )
    }

    fn detail(&self) -> String {
        parameters([json!({"partitions": self.partitions})])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().groups().delete_offsets(&self.group, self.partitions).await
    }
}
