//! Membership in a consumer group through Kafka's classic rebalance protocol.
//!
//! The *coordinator* of all groups is the broker that owns shard 0.
//!
//! The `# Errors` sections name error codes in words: *other shard* redirects a request, and
//! *corrupt* reports damaged data.

use bytes::Bytes;
use logmill_engine::{ClassicGroup, CommittedOffset, Committer, Error, Join, Joined, MemberError};
use logmill_model::{GroupName, ProducerIdentity, Right, TopicName};
use logmill_wire::{Fault, GroupState, TopicPartition};

use crate::Result;
use crate::caller::Caller;
use crate::context::Context;
use crate::handles::transaction::Transaction;
use crate::permission::Permission;

/// A handle to one consumer group, for the duration of one request. [`Groups::open`] opens it.
pub struct Group {
    cx: Context,
    /// The request's name in the audit log.
    operation: &'static str,
    name: GroupName,
}

/// The error of a group member's request.
#[derive(Debug)]
pub enum GroupError {
    /// An error of the rebalance protocol, such as that the member must rejoin.
    Member(MemberError),
    /// An error outside the rebalance protocol, such as a denial.
    Fault(Fault),
}

/// Opens, describes and lists consumer groups for one client.
#[derive(Clone, Copy)]
pub struct Groups<'a> {
    caller: &'a Caller,
}

impl Caller {
    /// The consumer groups, as this client may see them.
    pub fn groups(&self) -> Groups<'_> {
        Groups { caller: self }
    }
}

impl Groups<'_> {
    /// Opens a group as a member. `operation` names the request in metrics and denials.
    ///
    /// # Errors
    /// Forbidden; other shard if this broker is not the coordinator.
    pub fn open(self, operation: &'static str, name: GroupName) -> Result<Group> {
        let permission = Permission::Member(&name, Vec::new());
        let cx = Context::in_coordinator(self.caller)?.open(operation, &permission)?;
        Ok(Group { cx, operation, name })
    }

    /// Describes a group. Returns `None` if it has no members, and nothing is stored for it.
    ///
    /// # Errors
    /// As [`open`](Self::open).
    pub async fn describe(self, name: &GroupName) -> Result<Option<ClassicGroup>> {
        let cx = Context::in_coordinator(self.caller)?
            .open("group.describe", &Permission::Group(name))?;
        let groups = cx.engine().groups();
        let group = groups.describe_classic(name).or_else(|| groups.is_stored(name).then(empty));
        cx.confirmed(Ok(group)).await
    }

    /// Whether the caller may reset and delete a group. Only the coordinator knows that.
    #[must_use]
    pub fn may_reset(self, name: &GroupName) -> bool {
        Context::in_coordinator(self.caller)
            .is_ok_and(|cx| cx.allows(Permission::GroupOffsets(name, Vec::new())))
    }

    /// Lists the groups that the caller may describe. The list is empty unless this broker is the
    /// coordinator.
    ///
    /// # Errors
    /// Forbidden without any right to consume.
    pub async fn list(self) -> Result<Vec<(GroupName, ClassicGroup)>> {
        let cx = Context::in_any_shard(self.caller)
            .open("group.ls", &Permission::AnyTopic(Right::Consume))?;
        let mut names = cx.engine().groups().names();
        names.retain(|name| {
            cx.engine().require_controller().is_ok() && cx.allows(Permission::Group(name))
        });
        let describe = |name: GroupName| {
            (name.clone(), cx.engine().groups().describe_classic(&name).unwrap_or_else(empty))
        };
        cx.confirmed(Ok(names.into_iter().map(describe).collect())).await
    }
}

/// The description of a group that has no members.
fn empty() -> ClassicGroup {
    ClassicGroup {
        state: GroupState::Empty,
        protocol_type: "consumer".to_owned(),
        protocol: String::new(),
        members: Vec::new(),
    }
}

impl Group {
    /// Joins the group, and waits until its next generation has formed. The bytes that the broker
    /// stores for the member count against the token's quota for consuming.
    pub async fn join(&self, join: Join) -> Result<Joined, GroupError> {
        if let Some(throttle) = self.cx.identity().meter().throttle() {
            Box::pin(self.cx.interruptible(throttle.consume.ready()))
                .await
                .map_err(GroupError::Fault)?;
        }
        let joined = self.confirmed(self.cx.engine().groups().join(&self.name, join).await).await?;
        self.cx.identity().meter().charge_read(joined.stored_bytes);
        Ok(joined)
    }

    /// Returns the assignment of `member` in a generation, once the leader has sent it. The leader
    /// passes the `assignments` of all members, and the others pass none.
    pub async fn sync(
        &self,
        member: &str,
        generation: i32,
        assignments: Vec<(String, Bytes)>,
    ) -> Result<Bytes, GroupError> {
        let bytes = assignments.iter().map(|(_, assignment)| assignment.len()).sum();
        self.cx.identity().meter().charge_read(bytes);

        let assignment = self.cx.engine().groups().sync(
            self.cx.principal(),
            &self.name,
            (member, generation),
            assignments,
        );
        self.confirmed(assignment.await).await
    }

    /// Renews a member's session.
    pub async fn heartbeat(&self, member: &str, generation: i32) -> Result<(), GroupError> {
        self.confirmed(self.cx.engine().groups().heartbeat(&self.name, member, generation)).await
    }

    /// Removes members from the group, each given by its member ID and its optional instance ID.
    /// Returns a result for each member.
    pub async fn leave(
        &self,
        members: &[(&str, Option<&str>)],
    ) -> Result<Vec<Result<(), MemberError>>, GroupError> {
        self.confirmed(self.cx.engine().groups().leave_classic(&self.name, members).await).await
    }

    /// Whether a static member has this instance ID.
    pub fn has_instance(&self, instance: &str) -> bool {
        let members =
            self.cx.engine().groups().describe_classic(&self.name).map(|group| group.members);
        members.iter().flatten().any(|member| member.instance.as_deref() == Some(instance))
    }

    /// The partition count of a topic in any shard.
    ///
    /// # Errors
    /// Forbidden unless the caller may consume the topic; unknown topic.
    pub fn partitions(&self, topic: &TopicName) -> Result<u32> {
        self.cx.caller.authorize("group.commit", &Permission::Topic(Right::Consume, topic))?;
        Ok(self.cx.engine().groups().partitions_for_groups(topic)?)
    }

    /// Like [`partitions`](Self::partitions), for a topic in which the group is about to commit
    /// offsets.
    ///
    /// # Errors
    /// As [`partitions`](Self::partitions); bad request if the topic only routes its records, and
    /// stores none.
    pub fn committable_partitions(&self, topic: &TopicName) -> Result<u32> {
        let partitions = self.partitions(topic)?;
        self.cx.engine().groups().require_stored(topic)?;
        Ok(partitions)
    }

    /// Commits offsets for the group. A client that is not a member passes an empty `member` ID and
    /// generation −1.
    pub async fn commit(
        &self,
        member: &str,
        generation: i32,
        offsets: Vec<CommittedOffset>,
    ) -> Result<(), GroupError> {
        let commit = async {
            let topics = offsets.iter().map(|offset| &offset.partition.topic);
            self.cx.principal().require(Right::Consume, topics)?;
            let committer = Committer::Classic(member, generation);
            self.cx
                .engine()
                .groups()
                .commit_offsets(self.cx.principal(), &self.name, committer, offsets)
                .await
        };
        self.confirmed(commit.await).await
    }

    /// Adds offsets of the group to a producer's transaction, which commits them together with its
    /// records.
    pub async fn commit_in(
        &self,
        transaction: &Transaction,
        producer: ProducerIdentity,
        (member, generation): (&str, i32),
        offsets: Vec<CommittedOffset>,
    ) -> Result<(), GroupError> {
        let commit = async {
            let topics = offsets.iter().map(|offset| &offset.partition.topic);
            self.cx.principal().require(Right::Consume, topics)?;
            let transactions = self.cx.engine().transactions();
            let by = (&self.name, member, generation);
            transactions
                .add_offsets(self.cx.principal(), &transaction.id, producer, by, offsets)
                .await
        };
        self.confirmed(commit.await).await
    }

    /// Adds the group to a producer's transaction, so that the transaction can commit offsets for
    /// it.
    ///
    /// # Errors
    /// The errors that all methods of [`Transaction`] have.
    pub async fn add_to(
        &self,
        transaction: &Transaction,
        producer: ProducerIdentity,
    ) -> Result<()> {
        let transactions = self.cx.engine().transactions();
        self.cx.confirmed(transactions.add_group(&transaction.id, producer, &self.name).await).await
    }

    /// Lists the partitions whose committed offsets an open transaction may still change, in the
    /// topics that the caller may consume. Call it before [`offsets`](Self::offsets), which
    /// confirms for both that this broker is still the coordinator.
    ///
    /// # Errors
    /// Corrupt.
    pub async fn pending_offsets(&self) -> Result<Vec<TopicPartition>> {
        let pending = self.cx.engine().transactions().pending_offsets(&self.name).await;
        let mut pending = pending.map_err(|error| self.cx.fault(error))?;
        pending.retain(|partition| self.cx.principal().allows(Right::Consume, &partition.topic));
        Ok(pending)
    }

    /// The group's committed offsets in the topics that the caller may consume.
    pub async fn offsets(&self) -> Result<Vec<CommittedOffset>> {
        let committed = self.cx.engine().groups().committed_offsets(&self.name, None).await;
        let mut offsets = self.cx.confirmed(committed).await?;
        offsets
            .retain(|offset| self.cx.principal().allows(Right::Consume, &offset.partition.topic));
        Ok(offsets)
    }

    /// Returns a result once it is certain that this broker was still the coordinator. Audits the
    /// error if it is a denial.
    async fn confirmed<T>(&self, result: Result<T, Error>) -> Result<T, GroupError> {
        self.cx.engine().confirm().await.and(result).map_err(|error| match error {
            Error::Member(error) => GroupError::Member(error),
            error => {
                let fault = error.into();
                let resource = Permission::Group(&self.name);
                self.cx.identity().audit_denial(&self.cx.shard, self.operation, &resource, &fault);
                GroupError::Fault(fault)
            }
        })
    }
}
