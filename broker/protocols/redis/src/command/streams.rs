//! The commands that add, trim and read entries.

use std::time::Duration;

use bytes::Bytes;

use super::StreamCommand;
use super::arguments::{Arguments, invalid_id};
use crate::entry::EntryId;
use crate::error::{Error, Result};

/// `XADD`.
#[derive(Debug)]
pub(crate) struct Add {
    pub(crate) key: String,
    pub(crate) creates_stream: bool,
    pub(crate) trim: Option<Trim>,
    pub(crate) id: NewId,
    /// Alternating names and values.
    pub(crate) fields: Vec<Bytes>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NewId {
    /// `*`
    Generated,
    /// `MS-*`
    NextAt(u64),
    Exact(EntryId),
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Trim {
    pub(crate) threshold: Threshold,
    /// The most entries that it removes.
    pub(crate) limit: u64,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Threshold {
    MaxLength(u64),
    MinId(EntryId),
}

/// `XREAD` or `XREADGROUP`.
#[derive(Debug, Default)]
pub(crate) struct Read {
    /// The group and the consumer.
    pub(crate) group: Option<(String, String)>,
    /// The most entries of each stream.
    pub(crate) count: usize,
    pub(crate) block: Option<Duration>,
    /// `NOACK`
    pub(crate) acks_at_once: bool,
    pub(crate) streams: Vec<(String, ReadFrom)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadFrom {
    After(EntryId),
    /// `$`, or `>` in a group.
    New,
    /// `+`
    Last,
}

pub(super) fn add(args: &mut Arguments) -> Result<Add> {
    let key = args.name()?;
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

pub(super) fn trim(args: &mut Arguments) -> Result<Trim> {
    optional_trim(args)?.filter(|_| args.len() == 0).ok_or_else(Error::syntax)
}

fn optional_trim(args: &mut Arguments) -> Result<Option<Trim>> {
    let is_length = args.skip("maxlen");
    if !is_length && !args.skip("minid") {
        return Ok(None);
    }
    let is_approximate = !args.skip("=") && args.skip("~");
    let threshold = match is_length {
        true => Threshold::MaxLength(args.unsigned("The MAXLEN argument must be >= 0.")?),
        false => Threshold::MinId(args.id()?),
    };
    if args.skip("maxlen") || args.skip("minid") {
        let text = "syntax error, MAXLEN and MINID options at the same time are not compatible";
        return Err(Error::new(text));
    }
    let limit = match args.skip("limit") {
        false => 0,
        true if is_approximate => args.unsigned("The LIMIT argument must be >= 0.")?,
        true => {
            let text = "syntax error, LIMIT cannot be used without the special ~ option";
            return Err(Error::new(text));
        }
    };
    Ok(Some(Trim { threshold, limit: if limit == 0 { u64::MAX } else { limit } }))
}

pub(super) fn range(args: &mut Arguments, is_reverse: bool) -> Result<StreamCommand> {
    let ids = if is_reverse {
        let end = args.end()?;
        (args.start()?, end)
    } else {
        (args.start()?, args.end()?)
    };
    let count = args.skip("count").then(|| args.count()).transpose()?;
    if args.len() > 0 {
        return Err(Error::syntax());
    }
    Ok(StreamCommand::Range { ids, count, is_reverse })
}

pub(super) fn read(args: &mut Arguments, has_group: bool) -> Result<Read> {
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
        let (command, new) = (args.command(), if has_group { '>' } else { '$' });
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
