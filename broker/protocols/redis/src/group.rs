//! Finds the queue that implements a consumer group, which is named `group..KEY..NAME`.
//!
//! The group's consumers are the queue's workers. A *pending* entry, which is delivered and not yet
//! acknowledged, is a lease without a time limit.
//!
//! The terms are those of Redis Streams: a *stream* is a topic with one partition, and an *entry*
//! is one of its records.

use logmill_model::{
    DeploymentName, DeploymentSpec, ForeignName, Offset, ReaderNaming, ReaderScope, Right,
};
use logmill_service::{Caller, LeaseAction, LeaseChange, LeaseTable, Queue};
use logmill_wire::QueuePoll;

use crate::command::GroupName;
use crate::error::{Error, Result};
use crate::session::Context;
use crate::stream::{self, Stream};
use crate::view::View;

/// The first part of the name of each queue that implements a consumer group.
const KIND: &str = "group";
/// How the queues of consumer groups are named.
pub const GROUP_NAMING: ReaderNaming =
    ReaderNaming { kinds: &[KIND], topic_kind: stream::KIND, scope: ReaderScope::Topic };

impl GroupName {
    /// Returns the name of the queue that implements the group.
    pub(crate) fn queue(&self) -> DeploymentName {
        ForeignName::Prefixed(KIND, &self.group).deployment(&self.key)
    }

    /// Returns the `NOGROUP` error for a missing group or stream.
    pub(crate) fn missing(&self) -> Error {
        let Self { key, group } = self;
        Error::with_code("NOGROUP", format_args!("No such key '{key}' or consumer group '{group}'"))
    }
}

/// Whether a deployment with these `settings` can act as a consumer group of `stream`: it is a
/// queue on only that topic, whose leases do not expire.
pub(crate) fn is_group_of(stream: &Stream, settings: &DeploymentSpec) -> bool {
    settings.on == [stream.topic.clone()]
        && settings.queue().is_some_and(|queue| queue.unlimited_leases)
}

/// A consumer group from which the caller may consume.
pub(crate) struct Group {
    pub(crate) stream: Stream,
    pub(crate) queue: Queue,
}

impl Group {
    /// Like [`find`](Self::find), but fails with `NOGROUP` if the group or its stream is missing.
    pub(crate) async fn open(cx: &Context<'_>, name: &GroupName) -> Result<Self> {
        Self::find(cx, name).await?.ok_or_else(|| name.missing())
    }

    /// Looks up a group, and returns `None` if it or its stream is missing.
    pub(crate) async fn find(cx: &Context<'_>, name: &GroupName) -> Result<Option<Self>> {
        let Some(stream) = Stream::find(cx.topology, &name.key, Right::Consume).await? else {
            return Ok(None);
        };
        // Without this check, a missing queue would count as one on a topic of its name, and be
        // forbidden.
        let settings = cx.topology.subscriber(&name.queue()).await?;
        if !settings.is_some_and(|settings| is_group_of(&stream, &settings)) {
            return Ok(None);
        }
        let queue = cx.caller.queues().open(name.queue(), Some(Right::Consume))?;
        Ok(Some(Self { stream, queue }))
    }

    /// Returns the leases of the group's pending entries, and a snapshot of its stream. The
    /// snapshot is taken later, so it has all those entries, unless retention has just removed
    /// some.
    pub(crate) async fn pending(&self, caller: &Caller) -> Result<(LeaseTable, View)> {
        Ok((self.queue.lease_table().await?, self.stream.view(caller).await?))
    }

    /// Acknowledges the entries at `offsets` that are pending for the consumer `holder`, or for any
    /// consumer if that is `None`. Returns for each offset whether it was.
    pub(crate) async fn ack(&self, offsets: &[Offset], holder: Option<&str>) -> Result<Vec<bool>> {
        self.change(offsets, holder, 0, &LeaseAction::Ack).await
    }

    /// Applies `action` to each entry at `offsets` that is pending for the consumer `holder`, or
    /// for any if that is `None`, and was delivered at least `min_age_ms` milliseconds ago. Returns
    /// for each offset whether it met those conditions.
    pub(crate) async fn change(
        &self,
        offsets: &[Offset],
        holder: Option<&str>,
        min_age_ms: u64,
        action: &LeaseAction,
    ) -> Result<Vec<bool>> {
        let mut changed = Vec::with_capacity(offsets.len());
        for offsets in offsets.chunks(QueuePoll::ANSWERS_MAX) {
            let change = LeaseChange {
                offsets: offsets.to_vec(),
                holder: holder.map(str::to_owned),
                min_age_ms,
                action: action.clone(),
            };
            changed.extend(Box::pin(self.queue.change_leases(change)).await?);
        }
        Ok(changed)
    }
}
