//! Parses Redis requests into commands. A command that parses has valid arguments, whatever the
//! broker's state.

mod arguments;
mod expiry;
mod groups;
mod streams;

use std::ops::Bound;

use bytes::Bytes;

use self::arguments::Arguments;
pub(crate) use self::expiry::{Expire, TimeFormat};
pub(crate) use self::groups::{Ack, Claim, ClaimTargets, GroupCommand, GroupName, PendingRange};
pub(crate) use self::streams::{Add, Direction, NewId, Read, ReadFrom, Threshold, Trim};
use crate::entry::EntryId;
use crate::error::{Error, Result};
use crate::resp::{Reply, Version};

/// A parsed request. The variants group the commands by the code that runs them.
#[derive(Debug)]
pub(crate) enum Command {
    /// A command that needs no authentication.
    Handshake(Handshake),
    Multi,
    Exec,
    Discard,
    /// A command that may share a commit with its neighbors in a pipeline.
    Write(Write),
    /// `XREAD` or `XREADGROUP`, which may block.
    Read(Read),
    /// A command that always has this reply and no effect, such as `PING`.
    Constant(Reply),
    Connection(ConnectionCommand),
    Keys(KeyCommand),
    /// A command on the stream with this key.
    Stream(String, StreamCommand),
    /// A command on this consumer group.
    Group(GroupName, GroupCommand),
}

/// A command that sets up or ends a connection, and that a client may send before it has
/// authenticated.
#[derive(Debug)]
pub(crate) enum Handshake {
    Hello { version: Option<Version>, credentials: Option<Credentials>, name: Option<String> },
    Auth(Credentials),
    Reset,
    Quit,
}

/// The arguments of `AUTH`, or of the option `AUTH` of `HELLO`.
#[derive(derive_more::Debug)]
pub(crate) struct Credentials {
    /// The name of the token; `None` if the client has sent only a password.
    pub(crate) user: Option<String>,
    /// The password, which is a Logmill token.
    #[debug(skip)]
    pub(crate) token: String,
}

/// `XADD` or `XACK`.
#[derive(Debug)]
pub(crate) enum Write {
    Add(Add),
    Ack(Ack),
}

/// A command about the connection or the server: `TIME`, `INFO`, or a subcommand of `CLIENT`.
#[derive(Debug)]
pub(crate) enum ConnectionCommand {
    Time,
    /// `INFO`, with the lowercase names of the requested sections. An empty list requests all.
    Info(Vec<String>),
    Id,
    GetName,
    SetName(String),
}

/// A command on whole keys, each of which is a stream.
#[derive(Debug)]
pub(crate) enum KeyCommand {
    Exists(Vec<String>),
    Type(String),
    /// `KEYS`, with its glob pattern.
    Keys(String),
    /// `SCAN`. `wants_streams` is false if its `TYPE` option names another type, which no key has.
    Scan {
        cursor: u64,
        pattern: String,
        count: usize,
        wants_streams: bool,
    },
    /// `DEL` or `UNLINK`.
    Delete(Vec<String>),
    /// `FLUSHDB` or `FLUSHALL`.
    Flush,
    /// `EXPIRE`, one of its variants, or `PERSIST`.
    Expire(Expire),
    /// `TTL` or one of its variants, with the key and the format of the reply.
    TimeToLive(String, TimeFormat),
}

/// A command on one stream, other than adding or reading its entries with `XADD` and `XREAD`.
#[derive(Debug)]
pub(crate) enum StreamCommand {
    /// `XLEN`.
    Length,
    /// `XRANGE` or `XREVRANGE`. A `count` of `None` is no limit.
    Range { ids: IdRange, count: Option<usize>, direction: Direction },
    /// `XDEL`.
    Delete(Vec<EntryId>),
    /// `XTRIM`.
    Trim(Trim),
    /// `XINFO STREAM`.
    Info,
    /// `XINFO GROUPS`.
    Groups,
}

/// The lower and the upper bound of a range of entry IDs.
pub(crate) type IdRange = (Bound<EntryId>, Bound<EntryId>);

impl Command {
    /// Parses a request, whose first element is the name of its command. An error has the text that
    /// Redis would reply with.
    pub(crate) fn parse(request: Vec<Bytes>) -> Result<Self> {
        let mut args = Arguments::new(request);
        let command = match args.command() {
            "xadd" => Self::Write(Write::Add(streams::add(&mut args)?)),
            "xack" => Self::Write(Write::Ack(groups::ack(&mut args)?)),
            "xread" | "xreadgroup" => Self::Read(streams::read(&mut args)?),
            "xlen" => Self::Stream(args.name()?, StreamCommand::Length),
            "xrange" => Self::Stream(args.name()?, streams::range(&mut args, Direction::Forward)?),
            "xrevrange" => {
                Self::Stream(args.name()?, streams::range(&mut args, Direction::Reverse)?)
            }
            "xdel" => Self::Stream(args.name()?, StreamCommand::Delete(args.all(Arguments::id)?)),
            "xtrim" => Self::Stream(args.name()?, StreamCommand::Trim(streams::trim(&mut args)?)),
            "xgroup" => groups::group(&mut args)?,
            "xinfo" => groups::info(&mut args)?,
            "xpending" => Self::Group(groups::name(&mut args)?, groups::pending(&mut args)?),
            "xclaim" => Self::Group(groups::name(&mut args)?, groups::claim(&mut args)?),
            "xautoclaim" => Self::Group(groups::name(&mut args)?, groups::auto_claim(&mut args)?),
            "multi" => Self::Multi,
            "exec" => Self::Exec,
            "discard" => Self::Discard,
            "hello" => Self::Handshake(hello(&mut args)?),
            "auth" if args.len() > 1 => {
                Self::Handshake(Handshake::Auth(user_and_token(&mut args)?))
            }
            "auth" => {
                Self::Handshake(Handshake::Auth(Credentials { user: None, token: args.name()? }))
            }
            "reset" => Self::Handshake(Handshake::Reset),
            "quit" => Self::Handshake(Handshake::Quit),
            "ping" if args.len() == 0 => Self::Constant(Reply::Status("PONG")),
            "ping" | "echo" => Self::Constant(Reply::Bulk(args.bytes()?.into())),
            "time" => Self::Connection(ConnectionCommand::Time),
            "select" => match args.integer()? {
                0 => Self::Constant(Reply::OK),
                _ => return Err(Error::new("DB index is out of range")),
            },
            "info" => {
                let sections = std::iter::from_fn(|| args.keyword());
                Self::Connection(ConnectionCommand::Info(sections.collect()))
            }
            "client" => client(&mut args)?,
            "exists" => Self::Keys(KeyCommand::Exists(args.all(Arguments::name)?)),
            "type" => Self::Keys(KeyCommand::Type(args.name()?)),
            "keys" => Self::Keys(KeyCommand::Keys(args.name()?)),
            "scan" => Self::Keys(scan(&mut args)?),
            "del" | "unlink" => Self::Keys(KeyCommand::Delete(args.all(Arguments::name)?)),
            "expire" | "pexpire" | "expireat" | "pexpireat" => {
                Self::Keys(expiry::expire(&mut args)?)
            }
            "persist" => Self::Keys(expiry::persist(&mut args)?),
            "ttl" | "pttl" | "expiretime" | "pexpiretime" => {
                Self::Keys(expiry::time_to_live(&mut args)?)
            }
            "flushdb" | "flushall" => match args.keyword().as_deref() {
                None | Some("sync" | "async") => Self::Keys(KeyCommand::Flush),
                Some(_) => return Err(Error::syntax()),
            },
            other => {
                let text = format!("unknown command '{other}': Logmill serves only Redis Streams");
                return Err(Error::new(text));
            }
        };
        args.finish()?;
        Ok(command)
    }
}

/// Parses a user name and a password.
fn user_and_token(args: &mut Arguments) -> Result<Credentials> {
    let user = args.name()?;
    // Clients send these names when they have only a password.
    let user = if matches!(user.as_str(), "" | "default") { None } else { Some(user) };
    Ok(Credentials { user, token: args.name()? })
}

/// Parses the arguments of `HELLO`.
fn hello(args: &mut Arguments) -> Result<Handshake> {
    let version = match args.keyword().as_deref() {
        None => None,
        Some("2") => Some(Version::Resp2),
        Some("3") => Some(Version::Resp3),
        Some(_) => return Err(Error::with_code("NOPROTO", "unsupported protocol version")),
    };

    let mut credentials = None;
    let mut name = None;
    while let Some(option) = args.keyword() {
        match option.as_str() {
            "auth" => credentials = Some(user_and_token(args)?),
            "setname" => name = Some(args.name()?),
            _ => return Err(Error::new(format_args!("Syntax error in HELLO option '{option}'"))),
        }
    }
    Ok(Handshake::Hello { version, credentials, name })
}

/// Parses a subcommand of `CLIENT`.
fn client(args: &mut Arguments) -> Result<Command> {
    Ok(match args.subcommand()?.as_str() {
        "id" => Command::Connection(ConnectionCommand::Id),
        "getname" => Command::Connection(ConnectionCommand::GetName),
        "setname" => Command::Connection(ConnectionCommand::SetName(args.name()?)),
        // Only `CLIENT LIST` would show the attribute, so its name and value are ignored.
        "setinfo" => {
            args.name()?;
            args.name()?;
            Command::Constant(Reply::OK)
        }
        "help" => help(&["ID", "GETNAME", "SETNAME <name>", "SETINFO <option> <value>"]),
        _ => return Err(args.unknown_subcommand()),
    })
}

/// Returns a `HELP` subcommand that replies with these `lines`.
fn help(lines: &[&'static str]) -> Command {
    Command::Constant(Reply::Array(lines.iter().copied().map(Reply::Status).collect()))
}

/// Parses the arguments of `SCAN`.
fn scan(args: &mut Arguments) -> Result<KeyCommand> {
    let cursor = args.name()?.parse().map_err(|_| Error::new("invalid cursor"))?;
    let mut pattern = "*".to_owned();
    let mut count = 10;
    let mut wants_streams = true;
    while let Some(option) = args.keyword() {
        match option.as_str() {
            "match" => pattern = args.name()?,
            "count" => count = args.count()?,
            "type" => wants_streams = args.name()?.eq_ignore_ascii_case("stream"),
            _ => return Err(Error::syntax()),
        }
    }

    if count == 0 {
        return Err(Error::syntax());
    }
    Ok(KeyCommand::Scan { cursor, pattern, count, wants_streams })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Command> {
        Command::parse(line.split(' ').map(|word| Bytes::from(word.to_owned())).collect())
    }

    #[test]
    fn invalid_arguments_get_the_errors_of_redis() {
        for (line, expected) in [
            ("XADD s * field", "ERR wrong number of arguments for 'xadd' command"),
            ("XADD s 0-0 f v", "ERR The ID specified in XADD must be greater than 0-0"),
            ("XADD s MAXLEN -1 * f v", "ERR The MAXLEN argument must be >= 0."),
            ("XTRIM s MAXLEN 1 LIMIT 3", "ERR syntax error, LIMIT cannot be used without"),
            ("XTRIM s MAXLEN 1 MINID 3", "ERR syntax error, MAXLEN and MINID options"),
            ("XRANGE s (- +", "ERR Invalid stream ID"),
            ("XRANGE s - (0-0", "ERR invalid end ID for the interval"),
            ("XREAD STREAMS a b 0", "ERR Unbalanced 'xread' list of streams"),
            ("XREAD STREAMS a >", "ERR The > ID can be specified only"),
            ("XREAD BLOCK -1 STREAMS a 0", "ERR timeout is negative"),
            ("XREADGROUP GROUP g c STREAMS a $", "ERR The $ ID is meaningless"),
            ("XACK s g 1-1 x", "ERR Invalid stream ID"),
            ("XAUTOCLAIM s g c 1 1 COUNT 0", "ERR COUNT must be > 0"),
            ("XGROUP help x", "ERR wrong number of arguments for 'xgroup|help' command"),
            ("XLEN a b", "ERR wrong number of arguments for 'xlen' command"),
            ("EXPIRE s 9223372036854775807", "ERR invalid expire time in 'expire' command"),
            ("EXPIRE s 1 NX GT", "ERR NX and XX, GT or LT options"),
            ("HELLO 4", "NOPROTO"),
            ("SELECT 1", "ERR DB index is out of range"),
        ] {
            let error = parse(line).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{line}: {error}");
        }
    }

    #[test]
    fn an_unsupported_option_is_rejected_and_not_ignored() {
        for line in [
            "XGROUP CREATE s g $ ENTRIESREAD 1",
            "XGROUP SETID s g $ ENTRIESREAD 1",
            "XINFO STREAM s FULL",
            "XCLAIM s g c 0 1-1 FORCE",
            "XCLAIM s g c 0 1-1 LASTID 1-1",
            "XADD s KEEPREF * f v",
            "XTRIM s MAXLEN 1 ACKED",
            "XREADGROUP GROUP g c CLAIM 1 STREAMS s >",
            "XSETID s 1-1",
        ] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}
