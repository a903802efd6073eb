//! Reads the arguments of a Redis request from left to right.
//!
//! Unless its comment says otherwise, each method consumes one argument, and fails with Redis's
//! error if that is missing or invalid.

use std::ops::Bound;

use bytes::Bytes;
use logmill_wire::QueuePoll;

use crate::entry::EntryId;
use crate::error::{Error, Result};
use crate::limits::NAME_BYTES_MAX;

/// The length to which a command or option name is truncated, in bytes. No known one is longer, and
/// an error quotes only this much of an unknown one.
const KEYWORD_BYTES_MAX: usize = 32;

/// The arguments of a request that have not been read yet.
pub(super) struct Arguments {
    /// The name of the command in lowercase, followed by its subcommand once that was read, as in
    /// `xgroup|create`.
    command: String,
    rest: std::vec::IntoIter<Bytes>,
}

/// Converts a command or option name to lowercase, truncated to [`KEYWORD_BYTES_MAX`].
fn to_keyword(bytes: &[u8]) -> String {
    let mut keyword =
        String::from_utf8_lossy(&bytes[..bytes.len().min(KEYWORD_BYTES_MAX)]).into_owned();
    keyword.make_ascii_lowercase();
    keyword
}

pub(super) fn invalid_id() -> Error {
    Error::new("Invalid stream ID specified as stream command argument")
}

impl Arguments {
    /// Starts reading `request`, whose first element is the name of its command.
    pub(super) fn new(request: Vec<Bytes>) -> Self {
        let mut rest = request.into_iter();
        Self { command: to_keyword(&rest.next().unwrap_or_default()), rest }
    }

    pub(super) fn command(&self) -> &str {
        &self.command
    }

    /// The number of unread arguments.
    pub(super) fn len(&self) -> usize {
        self.rest.len()
    }

    /// Returns the next argument without consuming it.
    pub(super) fn peek(&self) -> Option<&[u8]> {
        self.rest.as_slice().first().map(|next| &next[..])
    }

    /// Returns the error for too few or too many arguments.
    pub(super) fn wrong_number(&self) -> Error {
        Error::new(format_args!("wrong number of arguments for '{}' command", self.command))
    }

    /// Fails if any argument has not been read.
    pub(super) fn finish(self) -> Result<()> {
        if self.len() == 0 { Ok(()) } else { Err(self.wrong_number()) }
    }

    pub(super) fn bytes(&mut self) -> Result<Bytes> {
        self.rest.next().ok_or_else(|| self.wrong_number())
    }

    /// Consumes and returns all remaining arguments.
    pub(super) fn take_rest(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.rest).collect()
    }

    /// Reads all remaining arguments with `read`, which must consume one each. Fails if there are
    /// none.
    pub(super) fn all<T>(&mut self, read: impl Fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        (0..self.len().max(1)).map(|_| read(self)).collect()
    }

    /// Reads the next argument as an option name in lowercase, or returns `None` if there is none.
    pub(super) fn keyword(&mut self) -> Option<String> {
        self.rest.next().map(|next| to_keyword(&next))
    }

    /// Consumes the next argument if it is `keyword` in any letter case, and returns whether it
    /// was.
    pub(super) fn skip(&mut self, keyword: &str) -> bool {
        self.peek().is_some_and(|next| next.eq_ignore_ascii_case(keyword.as_bytes()))
            && self.rest.next().is_some()
    }

    /// Reads the name of a subcommand in lowercase, and adds it to the command's name for later
    /// errors.
    pub(super) fn subcommand(&mut self) -> Result<String> {
        let subcommand = self.keyword().ok_or_else(|| self.wrong_number())?;
        self.command = format!("{}|{subcommand}", self.command);
        Ok(subcommand)
    }

    /// Returns the error for an unknown subcommand, which [`subcommand`](Self::subcommand) must
    /// have read.
    pub(super) fn unknown_subcommand(&self) -> Error {
        let (command, subcommand) = self.command.split_once('|').unwrap_or_default();
        let command = command.to_uppercase();
        Error::new(format_args!("unknown subcommand '{subcommand}'. Try {command} HELP."))
    }

    /// Reads a key or another name, which must be UTF-8 of at most [`NAME_BYTES_MAX`] bytes.
    pub(super) fn name(&mut self) -> Result<String> {
        let bytes = self.bytes()?;
        let name = str::from_utf8(&bytes).ok().filter(|name| name.len() <= NAME_BYTES_MAX);
        name.map(str::to_owned).ok_or_else(|| {
            Error::new(format_args!("a name must be UTF-8 of at most {NAME_BYTES_MAX} bytes"))
        })
    }

    /// Reads the name of a consumer, which must not be empty, and must fit the name of a queue's
    /// worker.
    pub(super) fn consumer(&mut self) -> Result<String> {
        let max = QueuePoll::WORKER_BYTES_MAX;
        let name = self.name()?;
        if !(1..=max).contains(&name.len()) {
            return Err(Error::new(format_args!(
                "the name of a consumer must have 1 to {max} bytes"
            )));
        }
        Ok(name)
    }

    pub(super) fn integer(&mut self) -> Result<i64> {
        let bytes = self.bytes()?;
        let number = str::from_utf8(&bytes).ok().and_then(|text| text.parse().ok());
        number.ok_or_else(|| Error::new("value is not an integer or out of range"))
    }

    /// Reads an integer. One that does not fit `T`, such as a negative one, becomes 0.
    pub(super) fn count<T: TryFrom<i64> + Default>(&mut self) -> Result<T> {
        Ok(self.integer()?.try_into().unwrap_or_default())
    }

    /// Reads an integer, and fails with the text `if_negative` if it is negative.
    pub(super) fn unsigned(&mut self, if_negative: &str) -> Result<u64> {
        self.integer()?.try_into().map_err(|_| Error::new(if_negative))
    }

    /// Reads an entry ID. A missing sequence number is 0.
    pub(super) fn id(&mut self) -> Result<EntryId> {
        EntryId::parse(&self.bytes()?, 0).ok_or_else(invalid_id)
    }

    /// Reads the lower bound of a range of entry IDs. A missing sequence number is 0.
    pub(super) fn start(&mut self) -> Result<Bound<EntryId>> {
        match self.bound(0)? {
            Bound::Excluded(EntryId::MAX) => Err(Error::new("invalid start ID for the interval")),
            start => Ok(start),
        }
    }

    /// Reads the upper bound of a range of entry IDs. A missing sequence number is the highest one.
    pub(super) fn end(&mut self) -> Result<Bound<EntryId>> {
        match self.bound(u64::MAX)? {
            Bound::Excluded(EntryId::MIN) => Err(Error::new("invalid end ID for the interval")),
            end => Ok(end),
        }
    }

    /// Reads `-`, `+`, an entry ID, or `(` and an ID to exclude. An ID without a sequence number
    /// gets `default_sequence`.
    fn bound(&mut self, default_sequence: u64) -> Result<Bound<EntryId>> {
        let bound = match &self.bytes()?[..] {
            b"-" => Some(Bound::Included(EntryId::MIN)),
            b"+" => Some(Bound::Included(EntryId::MAX)),
            [b'(', id @ ..] => EntryId::parse(id, default_sequence).map(Bound::Excluded),
            id => EntryId::parse(id, default_sequence).map(Bound::Included),
        };
        bound.ok_or_else(invalid_id)
    }
}
