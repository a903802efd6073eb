//! The commands about consumer groups and their pending entries.

use std::ops::Bound;

use logmill_model::Timestamp;

use super::arguments::Arguments;
use super::{Command, IdRange, StreamCommand, help};
use crate::entry::EntryId;
use crate::error::{Error, Result};

/// A group of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GroupName {
    pub(crate) key: String,
    pub(crate) group: String,
}

/// `XACK`.
#[derive(Debug)]
pub(crate) struct Ack {
    pub(crate) name: GroupName,
    pub(crate) ids: Vec<EntryId>,
}

/// An `after` of None is `$`.
#[derive(Debug)]
pub(crate) enum GroupCommand {
    Create { after: Option<EntryId>, creates_stream: bool },
    SetId { after: Option<EntryId> },
    Destroy,
    CreateConsumer(String),
    DeleteConsumer(String),
    Consumers,
    PendingSummary,
    Pending(PendingRange),
    Claim(Claim, ClaimTargets),
}

/// The extended form of `XPENDING`.
#[derive(Debug)]
pub(crate) struct PendingRange {
    pub(crate) min_idle_ms: u64,
    pub(crate) ids: IdRange,
    pub(crate) count: usize,
    pub(crate) consumer: Option<String>,
}

/// What `XCLAIM` and `XAUTOCLAIM` do with an entry.
#[derive(Debug, Default)]
pub(crate) struct Claim {
    pub(crate) consumer: String,
    pub(crate) min_idle_ms: u64,
    /// `IDLE`
    pub(crate) idle_ms: Option<u64>,
    /// `TIME`
    pub(crate) delivered_ts: Option<Timestamp>,
    /// `RETRYCOUNT`
    pub(crate) deliveries: Option<u32>,
    pub(crate) is_just_id: bool,
}

#[derive(Debug)]
pub(crate) enum ClaimTargets {
    Ids(Vec<EntryId>),
    Scan { start: Bound<EntryId>, count: usize },
}

pub(super) fn name(args: &mut Arguments) -> Result<GroupName> {
    Ok(GroupName { key: args.name()?, group: args.name()? })
}

pub(super) fn ack(args: &mut Arguments) -> Result<Ack> {
    Ok(Ack { name: name(args)?, ids: args.all(Arguments::id)? })
}

pub(super) fn group(args: &mut Arguments) -> Result<Command> {
    let position = |args: &mut Arguments| match (args.skip("$"), args.peek()) {
        (true, _) => Ok(None),
        (false, Some(b"-")) => args.bytes().map(|_| Some(EntryId::MIN)),
        (false, _) => args.id().map(Some),
    };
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

pub(super) fn pending(args: &mut Arguments) -> Result<GroupCommand> {
    if args.len() == 0 {
        return Ok(GroupCommand::PendingSummary);
    }
    let min_idle_ms = if args.skip("idle") { args.count()? } else { 0 };
    if !(3..=4).contains(&args.len()) {
        return Err(Error::syntax());
    }
    let (ids, count) = ((args.start()?, args.end()?), args.count()?);
    let consumer = (args.len() > 0).then(|| args.name()).transpose()?;
    Ok(GroupCommand::Pending(PendingRange { min_idle_ms, ids, count, consumer }))
}

fn claimant(args: &mut Arguments) -> Result<Claim> {
    Ok(Claim { consumer: args.consumer()?, min_idle_ms: args.count()?, ..Claim::default() })
}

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

pub(super) fn auto_claim(args: &mut Arguments) -> Result<GroupCommand> {
    let mut claim = claimant(args)?;
    let (start, mut count) = (args.start()?, 100);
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
