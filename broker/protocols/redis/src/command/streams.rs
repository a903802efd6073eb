//! Parses the commands that add, trim and read the entries of streams.

use std::time::Duration;

use bytes::Bytes;

use super::StreamCommand;
use super::arguments::{Arguments, invalid_id};
use crate::entry::EntryId;
use crate::error::{Error, Result};

/// The arguments of `XADD`.
#[derive(Debug)]
pub(crate) struct Add {
    pub(crate) key: String,
    /// Whether a missing stream is created, which it is unless the command has `NOMKSTREAM`.
    pub(crate) creates_stream: bool,
    /// The option `MAXLEN` or `MINID`, which applies after the entry is added.
    pub(crate) trim: Option<Trim>,
    pub(crate) id: NewId,
    /// The entry's fields, as alternating names and values.
    pub(crate) fields: Vec<Bytes>,
}

/// The ID that `XADD` requests for its entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NewId {
    /// `*`: the broker generates the ID.
    Generated,
    /// `MS-*`: the ID has this time in milliseconds, and the next free sequence number.
    NextAt(u64),
    Exact(EntryId),
}

/// A request to remove the oldest entries of a stream.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Trim {
    pub(crate) threshold: Threshold,
    /// The maximum number of entries to remove; `u64::MAX` without the option `LIMIT`.
    pub(crate) limit: u64,
}

/// Which entries a trim keeps.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Threshold {
    /// `MAXLEN`: this many of the newest entries.
    MaxLength(u64),
    /// `MINID`: the entries with this ID or a higher one.
    MinId(EntryId),
}

/// The order in which a range of entries is returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Direction {
    /// By ascending ID, for `XRANGE`.
    Forward,
    /// By descending ID, for `XREVRANGE`.
    Reverse,
}

/// The arguments of `XREAD` or `XREADGROUP`.
#[derive(Debug, Default)]
pub(crate) struct Read {
    /// The names of the group and of the consumer for `XREADGROUP`; `None` for `XREAD`.
    pub(crate) group: Option<(String, String)>,
    /// The maximum number of entries from each stream; `usize::MAX` without a limit.
    pub(crate) count: usize,
    /// How long to wait if there are no entries. `None` does not wait, and `Duration::MAX` waits
    /// forever.
    pub(crate) block: Option<Duration>,
    /// The option `NOACK`: delivered entries are acknowledged at once, and so never become pending.
    pub(crate) acks_at_once: bool,
    /// The key of each stream to read, and where to start in it.
    pub(crate) streams: Vec<(String, ReadFrom)>,
}

/// Where a read starts in a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadFrom {
    /// After this ID. In a group, this reads the consumer's pending entries again.
    After(EntryId),
    /// `$`, for the entries that are added from now on, or `>` in a group, for those that it has
    /// not delivered yet.
    New,
    /// `+`, for the stream's last entry.
    Last,
}

/// Parses the arguments of `XADD`.
pub(super) fn add(args: &mut Arguments) -> Result<Add> {
    let key = args.name()?;
    // `NOMKSTREAM` may precede or follow the trim options.
    let mut creates_stream = !args.skip("nomkstream");
    let trim = optional_trim(args)?;
    creates_stream &= !args.skip("nomkstream");

    let id = match &args.bytes()?[..] {
        b"*" => Some(NewId::Generated),
        [ms @ .., b'-', b'*'] => {
            str::from_utf8(ms).ok().and_then(|ms| ms.parse().ok()).map(NewId::NextAt)
        }
        id => EntryId::parse(id, 0).map(NewId::Exact),
    };
    let id = id.ok_or_else(invalid_id)?;

    if args.len() == 0 || !args.len().is_multiple_of(2) {
        return Err(args.wrong_number());
    }
    if id == NewId::Exact(EntryId::MIN) {
        return Err(Error::new("The ID specified in XADD must be greater than 0-0"));
    }
    Ok(Add { key, creates_stream, trim, id, fields: args.take_rest() })
}

/// Parses the arguments of `XTRIM` that follow the key.
pub(super) fn trim(args: &mut Arguments) -> Result<Trim> {
    match optional_trim(args)? {
        Some(trim) if args.len() == 0 => Ok(trim),
        _ => Err(Error::syntax()),
    }
}

/// Parses `MAXLEN` or `MINID` with its threshold and any `LIMIT`. Returns `None` if the next
/// argument is neither.
fn optional_trim(args: &mut Arguments) -> Result<Option<Trim>> {
    let is_length = args.skip("maxlen");
    if !is_length && !args.skip("minid") {
        return Ok(None);
    }

    let is_approximate = !args.skip("=") && args.skip("~");
    let threshold = if is_length {
        Threshold::MaxLength(args.unsigned("The MAXLEN argument must be >= 0.")?)
    } else {
        Threshold::MinId(args.id()?)
    };
    if args.skip("maxlen") || args.skip("minid") {
        let text = "syntax error, MAXLEN and MINID options at the same time are not compatible";
        return Err(Error::new(text));
    }

    let mut limit = 0;
    if args.skip("limit") {
        if !is_approximate {
            let text = "syntax error, LIMIT cannot be used without the special ~ option";
            return Err(Error::new(text));
        }
        limit = args.unsigned("The LIMIT argument must be >= 0.")?;
    }
    Ok(Some(Trim { threshold, limit: if limit == 0 { u64::MAX } else { limit } }))
}

/// Parses the arguments of `XRANGE` or `XREVRANGE` that follow the key. The latter names its upper
/// bound first.
pub(super) fn range(args: &mut Arguments, direction: Direction) -> Result<StreamCommand> {
    let ids = match direction {
        Direction::Forward => (args.start()?, args.end()?),
        Direction::Reverse => {
            let end = args.end()?;
            (args.start()?, end)
        }
    };
    let count = if args.skip("count") { Some(args.count()?) } else { None };
    if args.len() > 0 {
        return Err(Error::syntax());
    }
    Ok(StreamCommand::Range { ids, count, direction })
}

/// Parses the arguments of `XREAD` or `XREADGROUP`.
pub(super) fn read(args: &mut Arguments) -> Result<Read> {
    let has_group = args.command() == "xreadgroup";
    let mut read = Read::default();
    while !args.skip("streams") {
        match args.keyword().ok_or_else(|| args.wrong_number())?.as_str() {
            "count" => read.count = args.count()?,
            "block" => {
                read.block = Some(match args.unsigned("timeout is negative")? {
                    0 => Duration::MAX,
                    ms => Duration::from_millis(ms),
                });
            }
            "group" if has_group => read.group = Some((args.name()?, args.consumer()?)),
            "noack" if has_group => read.acks_at_once = true,
            _ => return Err(Error::syntax()),
        }
    }

    if has_group && read.group.is_none() {
        return Err(Error::new("Missing GROUP option for XREADGROUP"));
    }
    if args.len() == 0 || !args.len().is_multiple_of(2) {
        let command = args.command();
        let new = if has_group { '>' } else { '$' };
        return Err(Error::new(format_args!(
            "Unbalanced '{command}' list of streams: for each stream key an ID or '{new}' must be specified."
        )));
    }

    let keys: Vec<_> = (0..args.len() / 2).map(|_| args.name()).collect::<Result<_>>()?;
    for key in keys {
        read.streams.push((key, read_from(&args.bytes()?, has_group)?));
    }
    if read.count == 0 {
        read.count = usize::MAX;
    }
    Ok(read)
}

/// Parses the position `id` of one stream in `XREAD`, or in `XREADGROUP` if `has_group` is set.
fn read_from(id: &[u8], has_group: bool) -> Result<ReadFrom> {
    match (id, has_group) {
        (b">", true) | (b"$", false) => Ok(ReadFrom::New),
        (b"+", false) => Ok(ReadFrom::Last),
        (b">", false) => Err(Error::new(
            "The > ID can be specified only when calling XREADGROUP using the GROUP <group> <consumer> option.",
        )),
        (b"$", true) => Err(Error::new(
            "The $ ID is meaningless in the context of XREADGROUP: use an ID to read the history of this consumer, or > to get new messages.",
        )),
        _ => EntryId::parse(id, 0).map(ReadFrom::After).ok_or_else(invalid_id),
    }
}
