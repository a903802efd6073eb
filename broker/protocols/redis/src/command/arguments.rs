//! Reads the arguments of a request from left to right.

use std::ops::Bound;

use bytes::Bytes;
use logmill_wire::QueuePoll;

use crate::entry::EntryId;
use crate::error::{Error, Result};
use crate::limits::NAME_BYTES_MAX;

/// No command or option is longer. An error quotes only this much of an unknown one.
const KEYWORD_BYTES_MAX: usize = 32;

pub(super) struct Arguments {
    /// In lowercase, and with its subcommand once that was read: `xgroup|create`.
    command: String,
    rest: std::vec::IntoIter<Bytes>,
}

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

    pub(super) fn peek(&self) -> Option<&[u8]> {
        self.rest.as_slice().first().map(|next| &next[..])
    }

    pub(super) fn wrong_number(&self) -> Error {
        Error::new(format_args!("wrong number of arguments for '{}' command", self.command))
    }

    pub(super) fn finish(self) -> Result<()> {
        if self.len() == 0 { Ok(()) } else { Err(self.wrong_number()) }
    }

    pub(super) fn bytes(&mut self) -> Result<Bytes> {
        self.rest.next().ok_or_else(|| self.wrong_number())
    }

    pub(super) fn take_rest(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.rest).collect()
    }

    /// Reads the remaining arguments, at least one.
    pub(super) fn all<T>(&mut self, read: impl Fn(&mut Self) -> Result<T>) -> Result<Vec<T>> {
        (0..self.len().max(1)).map(|_| read(self)).collect()
    }

    /// The next argument in lowercase.
    pub(super) fn keyword(&mut self) -> Option<String> {
        self.rest.next().map(|next| to_keyword(&next))
    }

    /// Skips the next argument if it is this keyword.
    pub(super) fn skip(&mut self, keyword: &str) -> bool {
        self.peek().is_some_and(|next| next.eq_ignore_ascii_case(keyword.as_bytes()))
            && self.rest.next().is_some()
    }

    pub(super) fn subcommand(&mut self) -> Result<String> {
        let subcommand = self.keyword().ok_or_else(|| self.wrong_number())?;
        self.command = format!("{}|{subcommand}", self.command);
        Ok(subcommand)
    }

    pub(super) fn unknown_subcommand(&self) -> Error {
        let (command, subcommand) = self.command.split_once('|').unwrap_or_default();
        let command = command.to_uppercase();
        Error::new(format_args!("unknown subcommand '{subcommand}'. Try {command} HELP."))
    }

    pub(super) fn name(&mut self) -> Result<String> {
        let bytes = self.bytes()?;
        let name = str::from_utf8(&bytes).ok().filter(|name| name.len() <= NAME_BYTES_MAX);
        name.map(str::to_owned).ok_or_else(|| {
            Error::new(format_args!("a name must be UTF-8 of at most {NAME_BYTES_MAX} bytes"))
        })
    }

    pub(super) fn consumer(&mut self) -> Result<String> {
        let max = QueuePoll::WORKER_BYTES_MAX;
        Some(self.name()?).filter(|name| (1..=max).contains(&name.len())).ok_or_else(|| {
            Error::new(format_args!("the name of a consumer must have 1 to {max} bytes"))
        })
    }

    pub(super) fn integer(&mut self) -> Result<i64> {
        let bytes = self.bytes()?;
        let number = str::from_utf8(&bytes).ok().and_then(|text| text.parse().ok());
        number.ok_or_else(|| Error::new("value is not an integer or out of range"))
    }

    /// An integer, where a negative one means 0.
    pub(super) fn count<T: TryFrom<i64> + Default>(&mut self) -> Result<T> {
        Ok(self.integer()?.try_into().unwrap_or_default())
    }

    /// An integer, where a negative one is this error.
    pub(super) fn unsigned(&mut self, if_negative: &str) -> Result<u64> {
        self.integer()?.try_into().map_err(|_| Error::new(if_negative))
    }

    pub(super) fn id(&mut self) -> Result<EntryId> {
        EntryId::parse(&self.bytes()?, 0).ok_or_else(invalid_id)
    }

    /// The start of a range.
    pub(super) fn start(&mut self) -> Result<Bound<EntryId>> {
        match self.bound(0)? {
            Bound::Excluded(EntryId::MAX) => Err(Error::new("invalid start ID for the interval")),
            start => Ok(start),
        }
    }

    /// The end of a range.
    pub(super) fn end(&mut self) -> Result<Bound<EntryId>> {
        match self.bound(u64::MAX)? {
            Bound::Excluded(EntryId::MIN) => Err(Error::new("invalid end ID for the interval")),
            end => Ok(end),
        }
    }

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
