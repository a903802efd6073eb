//! Parses the commands about consumer groups.
//!
//! An entry is *pending* from its delivery to a consumer of a group until it is acknowledged. Its
//! *idle time* is the time since that delivery.
//!
//! These are the groups and consumers of Redis Streams. To *claim* a pending entry is to transfer
//! it to another consumer.

use std::ops::Bound;

use logmill_model::Timestamp;

use super::arguments::Arguments;
use super::{Command, IdRange, StreamCommand, help};
use crate::entry::EntryId;
use crate::error::{Error, Result};

/// Identifies a consumer group by the key of its stream and by its name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GroupName {
    pub(crate) key: String,
    pub(crate) group: String,
}

/// The arguments of `XACK`.
#[derive(Debug)]
pub(crate) struct Ack {
    pub(crate) name: GroupName,
    pub(crate) ids: Vec<EntryId>,
}

/// A command on one consumer group.
#[derive(Debug)]
pub(crate) enum GroupCommand {
    /// `XGROUP CREATE`. The group starts `after` this ID, or at the stream's end for `None`, which
    /// is `$`. `creates_stream` is `MKSTREAM`.
    Create {
        after: Option<EntryId>,
        creates_stream: bool,
    },
    /// `XGROUP SETID`, which moves the group to just `after` this ID, or to the stream's end for
    /// `None`, which is `$`.
    SetId {
        after: Option<EntryId>,
    },
    Destroy,
    CreateConsumer(String),
    DeleteConsumer(String),
    /// `XINFO CONSUMERS`.
    Consumers,
    /// `XPENDING` without a range.
    PendingSummary,
    Pending(PendingRange),
    /// `XCLAIM` or `XAUTOCLAIM`.
    Claim(Claim, ClaimTargets),
}

/// The arguments of the extended form of `XPENDING`, which lists pending entries.
#[derive(Debug)]
pub(crate) struct PendingRange {
    /// The idle time below which an entry is not listed, in milliseconds.
    pub(crate) min_idle_ms: u64,
    pub(crate) ids: IdRange,
    pub(crate) count: usize,
    /// The consumer whose entries to list; `None` lists those of all.
    pub(crate) consumer: Option<String>,
}

/// The arguments that `XCLAIM` and `XAUTOCLAIM` share, which transfer pending entries to another
/// consumer.
#[derive(Debug, Default)]
pub(crate) struct Claim {
    /// The consumer that gets the entries.
    pub(crate) consumer: String,
    /// The idle time below which an entry is not claimed, in milliseconds.
    pub(crate) min_idle_ms: u64,
    /// The option `IDLE`: the idle time to give each claimed entry, in milliseconds.
    pub(crate) idle_ms: Option<u64>,
    /// The option `TIME`: the delivery time to give each claimed entry. It takes precedence over
    /// `IDLE`.
    pub(crate) delivered_ts: Option<Timestamp>,
    /// The option `RETRYCOUNT`: the delivery count to give each claimed entry.
    pub(crate) deliveries: Option<u32>,
    /// The option `JUSTID`: the reply has only IDs, and the delivery counts do not increase.
    pub(crate) is_just_id: bool,
}

/// Which pending entries to claim.
#[derive(Debug)]
pub(crate) enum ClaimTargets {
    /// The entries with these IDs, for `XCLAIM`.
    Ids(Vec<EntryId>),
    /// Up to `count` entries from `start` on, for `XAUTOCLAIM`.
    Scan { start: Bound<EntryId>, count: usize },
}

/// Parses a key and the name of a group.
pub(super) fn name(args: &mut Arguments) -> Result<GroupName> {
    Ok(GroupName { key: args.name()?, group: args.name()? })
}

/// Parses the arguments of `XACK`.
pub(super) fn ack(args: &mut Arguments) -> Result<Ack> {
    Ok(Ack { name: name(args)?, ids: args.all(Arguments::id)? })
}

/// Parses the ID after which a group continues. Returns `None` for `$`, which is the end of the
/// stream.
fn position(args: &mut Arguments) -> Result<Option<EntryId>> {
    if args.skip("$") {
        Ok(None)
    } else if args.skip("-") {
        Ok(Some(EntryId::MIN))
    } else {
        args.id().map(Some)
    }
}

/// Parses a subcommand of `XGROUP`.
pub(super) fn group(args: &mut Arguments) -> Result<Command> {
    let (name, command) = match args.subcommand()?.as_str() {
        "create" => (
            name(args)?,
            GroupCommand::Create { after: position(args)?, creates_stream: args.skip("mkstream") },
        ),
        "setid" => (name(args)?, GroupCommand::SetId { after: position(args)? }),
        "destroy" => (name(args)?, GroupCommand::Destroy),
        "createconsumer" => (name(args)?, GroupCommand::CreateConsumer(args.consumer()?)),
        "delconsumer" => (name(args)?, GroupCommand::DeleteConsumer(args.consumer()?)),
        "help" => {
            return Ok(help(&[
                "CREATE <key> <group> <id|$> [MKSTREAM]",
                "SETID <key> <group> <id|$>",
                "DESTROY <key> <group>",
                "CREATECONSUMER <key> <group> <consumer>",
                "DELCONSUMER <key> <group> <consumer>",
            ]));
        }
        _ => return Err(args.unknown_subcommand()),
    };
    if args.skip("entriesread") {
        return Err(Error::unsupported("ENTRIESREAD: it computes the lag of a group itself"));
    }
    Ok(Command::Group(name, command))
}

/// Parses a subcommand of `XINFO`.
pub(super) fn info(args: &mut Arguments) -> Result<Command> {
    let command = match args.subcommand()?.as_str() {
        "stream" => Command::Stream(args.name()?, StreamCommand::Info),
        "groups" => Command::Stream(args.name()?, StreamCommand::Groups),
        "consumers" => Command::Group(name(args)?, GroupCommand::Consumers),
        "help" => help(&["STREAM <key>", "GROUPS <key>", "CONSUMERS <key> <group>"]),
        _ => return Err(args.unknown_subcommand()),
    };
    if args.skip("full") {
        return Err(Error::unsupported("XINFO STREAM FULL: use XRANGE, XINFO GROUPS and XPENDING"));
    }
    Ok(command)
}

/// Parses the arguments of `XPENDING` that follow the group's name.
pub(super) fn pending(args: &mut Arguments) -> Result<GroupCommand> {
    if args.len() == 0 {
        return Ok(GroupCommand::PendingSummary);
    }
    let min_idle_ms = if args.skip("idle") { args.count()? } else { 0 };
    if !(3..=4).contains(&args.len()) {
        return Err(Error::syntax());
    }

    let ids = (args.start()?, args.end()?);
    let count = args.count()?;
    let consumer = if args.len() > 0 { Some(args.name()?) } else { None };
    Ok(GroupCommand::Pending(PendingRange { min_idle_ms, ids, count, consumer }))
}

/// Parses the consumer and the minimum idle time, with which the arguments of both claim commands
/// continue after the group's name.
fn claimant(args: &mut Arguments) -> Result<Claim> {
    Ok(Claim { consumer: args.consumer()?, min_idle_ms: args.count()?, ..Claim::default() })
}

/// Parses the arguments of `XCLAIM` that follow the group's name.
pub(super) fn claim(args: &mut Arguments) -> Result<GroupCommand> {
    let mut claim = claimant(args)?;
    let mut ids = vec![args.id()?];
    while args.peek().is_some_and(|next| EntryId::parse(next, 0).is_some()) {
        ids.push(args.id()?);
    }

    while let Some(option) = args.keyword() {
        match option.as_str() {
            "idle" => claim.idle_ms = Some(args.count()?),
            "time" => claim.delivered_ts = Some(Timestamp(args.count()?)),
            "retrycount" => match args.count()? {
                0 => return Err(Error::new("RETRYCOUNT must be between 1 and 4294967295")),
                count => claim.deliveries = Some(count),
            },
            "justid" => claim.is_just_id = true,
            "force" | "lastid" => return Err(Error::unsupported("XCLAIM with FORCE or LASTID")),
            _ => return Err(Error::new(format_args!("Unrecognized XCLAIM option '{option}'"))),
        }
    }
    Ok(GroupCommand::Claim(claim, ClaimTargets::Ids(ids)))
}

/// Parses the arguments of `XAUTOCLAIM` that follow the group's name.
pub(super) fn auto_claim(args: &mut Arguments) -> Result<GroupCommand> {
    let mut claim = claimant(args)?;
    let start = args.start()?;
    let mut count = 100;
    while let Some(option) = args.keyword() {
        match option.as_str() {
            "count" => count = args.count::<u32>()?,
            "justid" => claim.is_just_id = true,
            _ => return Err(Error::syntax()),
        }
    }
    if count == 0 {
        return Err(Error::new("COUNT must be > 0"));
    }
    Ok(GroupCommand::Claim(claim, ClaimTargets::Scan { start, count: count as usize }))
}
