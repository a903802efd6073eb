//! An open consumer group, which is the queue `group..KEY..NAME`.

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

const KIND: &str = "group";
/// How the queues of consumer groups are named.
pub const GROUP_NAMING: ReaderNaming =
    ReaderNaming { kinds: &[KIND], topic_kind: stream::KIND, scope: ReaderScope::Topic };

impl GroupName {
    pub(crate) fn queue(&self) -> DeploymentName {
        ForeignName::Prefixed(KIND, &self.group).deployment(&self.key)
    }

    pub(crate) fn missing(&self) -> Error {
        let Self { key, group } = self;
        Error::with_code("NOGROUP", format_args!("No such key '{key}' or consumer group '{group}'"))
    }
}

pub(crate) fn is_group_of(stream: &Stream, settings: &DeploymentSpec) -> bool {
    settings.on == [stream.topic.clone()]
        && settings.queue().is_some_and(|queue| queue.unlimited_leases)
}

/// A group from which the caller may consume.
pub(crate) struct Group {
    pub(crate) stream: Stream,
    pub(crate) queue: Queue,
}

impl Group {
    pub(crate) async fn open(cx: &Context<'_>, name: &GroupName) -> Result<Self> {
        Self::find(cx, name).await?.ok_or_else(|| name.missing())
    }

    pub(crate) async fn find(cx: &Context<'_>, name: &GroupName) -> Result<Option<Self>> {
        let Some(stream) = Stream::find(cx.topology, &name.key, Right::Consume).await? else {
            return Ok(None);
        };
        // Without this check, a missing queue would count as one on a topic of its name, and be forbidden.
        let settings = cx.topology.subscriber(&name.queue()).await?;
        if !settings.is_some_and(|settings| is_group_of(&stream, &settings)) {
            return Ok(None);
        }
        let queue = cx.caller.queues().open(name.queue(), Some(Right::Consume))?;
        Ok(Some(Self { stream, queue }))
    }

    /// The pending entries, and a view that has all of them, unless retention has just removed some.
    pub(crate) async fn pending(&self, caller: &Caller) -> Result<(LeaseTable, View)> {
        Ok((self.queue.lease_table().await?, self.stream.view(caller).await?))
    }

    /// Returns whether each entry was pending, for this consumer or any.
    pub(crate) async fn ack(&self, offsets: &[Offset], holder: Option<&str>) -> Result<Vec<bool>> {
        self.change(offsets, holder, 0, &LeaseAction::Ack).await
    }

    /// Changes the pending entries that meet the conditions, and returns whether each did.
    pub(crate) async fn change(
        &self,
        offsets: &[Offset],
        holder: Option<&str>,
        min_age_ms: u64,
        action: &LeaseAction,
    ) -> Result<Vec<bool>> {
        let mut changed = Vec::with_capacity(offsets.len());
        for offsets in offsets.chunks(QueuePoll::ANSWERS_MAX) {
            let (offsets, holder) = (offsets.to_vec(), holder.map(str::to_owned));
            let change = LeaseChange { offsets, holder, min_age_ms, action: action.clone() };
            changed.extend(Box::pin(self.queue.change_leases(change)).await?);
        }
        Ok(changed)
    }
}
