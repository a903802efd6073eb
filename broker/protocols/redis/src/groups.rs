//! Runs the commands that create, move, describe and delete consumer groups and their consumers.
//! Each group is a queue on the topic of its stream.
//!
//! The terms are those of Redis Streams. An *entry* is a record of a stream. It is *pending*, as a
//! lease in the group's queue, from its delivery to a consumer until it is acknowledged.

use std::collections::BTreeMap;
use std::ops::Bound;

use logmill_model::{
    Backoff, DeliverySpec, DeploymentPatch, FailureAction, Offset, Right, StartPosition,
};
use logmill_service::{Caller, ErrorCode, LeaseTable, Topology, ops};
use logmill_wire::{DeployRequest, Mode};

use crate::command::{GroupCommand, GroupName};
use crate::consumers::Activity;
use crate::entry::EntryId;
use crate::error::{Error, Result};
use crate::group::{Group, is_group_of};
use crate::pending;
use crate::resp::Reply;
use crate::session::Context;
use crate::stream::Stream;

/// The annotation of a group's queue with the group's name, which cannot be recovered from a queue
/// name that was hashed.
const NAME_ANNOTATION: &str = "redis-group";

/// Returns the groups of `stream`, whose key is `key`, on which the caller has a right. They are
/// sorted by name.
pub(crate) async fn list(
    topology: &Topology,
    key: &str,
    stream: &Stream,
) -> Result<Vec<GroupName>> {
    let mut groups = Vec::new();
    for (queue, settings) in topology.subscribers(Some(&stream.topic)).await? {
        let Some(group) = settings.annotations.get(NAME_ANNOTATION) else { continue };
        let name = GroupName { key: key.to_owned(), group: group.clone() };
        if name.queue() == queue && is_group_of(stream, &settings) {
            groups.push(name);
        }
    }
    groups.sort_by(|a, b| a.group.cmp(&b.group));
    Ok(groups)
}

/// Returns the operation that deletes a group's queue. The group's pending entries stay in the
/// stream, but are no longer tracked.
pub(crate) fn deletion(name: &GroupName) -> ops::ModuleDelete {
    ops::ModuleDelete { name: name.queue(), owner: None, discards_messages: false }
}

/// Runs `command` on the group `name`, and returns its reply.
pub(crate) async fn run(
    cx: &mut Context<'_>,
    name: &GroupName,
    command: GroupCommand,
) -> Result<Reply> {
    match command {
        GroupCommand::Create { after, creates_stream } => {
            create(cx, name, after, creates_stream).await
        }
        GroupCommand::Destroy => destroy(cx, name).await,
        GroupCommand::SetId { after } => set_id(cx, &Group::open(cx, name).await?, after).await,
        GroupCommand::CreateConsumer(consumer) => {
            let table = Group::open(cx, name).await?.queue.lease_table().await?;
            let is_new = !consumers(cx, &table).contains_key(&consumer);
            if is_new {
                cx.shared.consumers.touch(table.queue, &consumer, cx.now(), false);
            }
            Ok(Reply::Integer(is_new.into()))
        }
        GroupCommand::DeleteConsumer(consumer) => {
            // As in Redis, deleting a consumer drops its pending entries.
            let group = Group::open(cx, name).await?;
            let table = group.queue.lease_table().await?;
            let held = table.range(..).filter(|lease| lease.worker == consumer);
            let offsets = Vec::from_iter(held.map(|lease| lease.offset));
            let acked = group.ack(&offsets, Some(&consumer)).await?;
            cx.shared.consumers.remove(table.queue, &consumer);
            Ok(Reply::count(acked.iter().filter(|is_acked| **is_acked).count()))
        }
        GroupCommand::Consumers => describe_consumers(cx, name).await,
        GroupCommand::PendingSummary => pending::summary(cx, &Group::open(cx, name).await?).await,
        GroupCommand::Pending(range) => {
            let group = Group::open(cx, name).await?;
            pending::list(cx, &group, range).await
        }
        GroupCommand::Claim(claim, targets) => {
            let group = Group::open(cx, name).await?;
            pending::claim(cx, &group, &claim, targets).await
        }
    }
}

/// Returns Redis's error for an `XGROUP` subcommand on a missing stream.
fn no_stream() -> Error {
    Error::new(
        "The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM \
         option to create an empty stream automatically.",
    )
}

/// Rejects a group position `after` an ID in the future, since no offset corresponds to that yet.
fn check_position(cx: &Context<'_>, after: Option<EntryId>) -> Result<()> {
    match after {
        Some(id) if id.ms > cx.now().0 => Err(Error::unsupported("IDs in the future; use $")),
        _ => Ok(()),
    }
}

/// Runs `XGROUP CREATE`. The group starts `after` this ID, or at the stream's end for `None`. With
/// `creates_stream`, a missing stream is created first.
async fn create(
    cx: &Context<'_>,
    name: &GroupName,
    after: Option<EntryId>,
    creates_stream: bool,
) -> Result<Reply> {
    check_position(cx, after)?;
    if creates_stream && Stream::find(cx.topology, &name.key, Right::Deploy).await?.is_none() {
        Stream::create(cx, &name.key).await?;
    }

    let attempt = |caller: Caller| async move {
        let topology = caller.topology()?;
        let stream = Stream::find(&topology, &name.key, Right::Deploy).await?;
        let stream = stream.ok_or_else(no_stream)?;
        if topology.subscriber(&name.queue()).await?.is_some() {
            return Err(Error::with_code("BUSYGROUP", "Consumer Group name already exists"));
        }

        let from = match after {
            None => StartPosition::Latest,
            Some(EntryId::MIN) => StartPosition::Earliest,
            Some(id) => StartPosition::Offset(stream.view(&caller).await?.find(id).await?.end),
        };
        let patch = DeploymentPatch {
            on: Some(vec![stream.topic]),
            from: Some(from),
            max_attempts: Some(DeliverySpec::UNLIMITED),
            backoff: Some(Backoff::Fixed(0)),
            on_failure: Some(FailureAction::Drop),
            unlimited_leases: Some(true),
            skip_discarded: Some(true),
            ..DeploymentPatch::default()
        };
        let patch = patch.annotated([(NAME_ANNOTATION.to_owned(), name.group.clone())].into());
        let deploy = ops::ModuleDeploy(Box::new(DeployRequest::queue(name.queue(), None, patch)));
        caller.metadata().change(deploy.into(), Mode::default()).await?;
        Ok(Reply::OK)
    };
    cx.caller.retry_on_conflict(attempt).await
}

/// Runs `XGROUP DESTROY`, which replies with the number of deleted groups.
async fn destroy(cx: &Context<'_>, name: &GroupName) -> Result<Reply> {
    let stream =
        Stream::find(cx.topology, &name.key, Right::Deploy).await?.ok_or_else(no_stream)?;
    if !list(cx.topology, &name.key, &stream).await?.contains(name) {
        return Ok(Reply::Integer(0));
    }
    match cx.caller.call(deletion(name)).await {
        Err(fault) if fault.code == ErrorCode::UnknownDeployment => Ok(Reply::Integer(0)),
        deleted => Ok(deleted.map(|()| Reply::Integer(1))?),
    }
}

/// Runs `XGROUP SETID`, which moves a group to just `after` this ID, or to the stream's end for
/// `None`. Moving forward keeps the pending entries. Moving back fails if any are pending before
/// the new position.
async fn set_id(cx: &Context<'_>, group: &Group, after: Option<EntryId>) -> Result<Reply> {
    check_position(cx, after)?;
    let (table, mut view) = group.pending(cx.caller).await?;
    let to = view.find_start(Bound::Excluded(after.unwrap_or(EntryId::MAX))).await?;
    if to >= table.next() {
        cx.topology.advance_queue(group.queue.name.clone(), to).await?;
        return Ok(Reply::OK);
    }

    if table.range(..to).next().is_some() {
        let text = "the group has pending entries up to that ID, which it would lose; acknowledge them first";
        return Err(Error::new(text));
    }

    let queue = group.queue.name.clone();
    let to = StartPosition::Offset(to);
    let seek = ops::QueueSeek { queue, to, topic: None, partition: None, mode: Mode::Force };
    cx.caller.call(seek).await?;
    Ok(Reply::OK)
}

/// What is known about a consumer of a group.
#[derive(Default)]
struct Consumer {
    /// The number of entries that are pending for the consumer.
    pending: u64,
    /// `None` if the broker has restarted or forgotten the consumer since it was last seen.
    activity: Option<Activity>,
}

/// Returns the consumers of the group with the leases in `table`, by name: those that have pending
/// entries or were seen.
fn consumers(cx: &Context<'_>, table: &LeaseTable) -> BTreeMap<String, Consumer> {
    let mut all = BTreeMap::new();
    for (name, activity) in cx.shared.consumers.in_group(table.queue) {
        all.insert(name, Consumer { pending: 0, activity: Some(activity) });
    }
    for (name, pending) in table.workers() {
        all.entry(name.to_owned()).or_default().pending = pending;
    }
    all
}

/// Runs `XINFO GROUPS` for `stream`, whose key is `key`.
pub(crate) async fn describe_all(cx: &Context<'_>, key: &str, stream: &Stream) -> Result<Reply> {
    let mut described = Vec::new();
    for name in list(cx.topology, key, stream).await? {
        let Some(group) = Group::find(cx, &name).await? else { continue };
        let (table, mut view) = group.pending(cx.caller).await?;
        let next = table.next();
        described.push(Reply::map([
            ("name", Reply::text(name.group)),
            ("consumers", Reply::count(consumers(cx, &table).len())),
            ("pending", Reply::count(table.count())),
            ("last-delivered-id", Reply::text(view.id_before(next).await?)),
            ("entries-read", if next == Offset::ZERO { Reply::Null } else { Reply::count(next.0) }),
            ("lag", Reply::count(view.extent.count_from(next))),
        ]));
    }
    Ok(Reply::Array(described))
}

/// Runs `XINFO CONSUMERS` for the group `name`.
async fn describe_consumers(cx: &Context<'_>, name: &GroupName) -> Result<Reply> {
    let table = Group::open(cx, name).await?.queue.lease_table().await?;
    let all = consumers(cx, &table);

    // After a restart, only its newest lease shows when a consumer was active.
    let mut leased_ts = BTreeMap::new();
    if all.values().any(|consumer| consumer.activity.is_none()) {
        for lease in table.range(..) {
            let newest = leased_ts.entry(lease.worker).or_insert(lease.since);
            *newest = lease.since.max(*newest);
        }
    }

    let age = |time: logmill_model::Timestamp| Reply::count(time.ms_until(cx.now()));
    let described = all.iter().map(|(name, Consumer { pending, activity })| {
        let leased_ts = leased_ts.get(name.as_str()).copied();
        let seen_ts = activity.map(|activity| activity.seen_ts).or(leased_ts);
        let active_ts = activity.and_then(|activity| activity.active_ts).or(leased_ts);
        Reply::map([
            ("name", Reply::text(name)),
            ("pending", Reply::count(*pending)),
            ("idle", seen_ts.map_or(Reply::Integer(0), age)),
            ("inactive", active_ts.map_or(Reply::Integer(-1), age)),
        ])
    });
    Ok(Reply::Array(described.collect()))
}
