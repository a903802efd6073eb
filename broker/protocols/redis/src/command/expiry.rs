//! Parses `EXPIRE`, `TTL` and their variants, which differ in how they express a time.

use logmill_model::Timestamp;
use logmill_service::ExpireIf;

use super::KeyCommand;
use super::arguments::Arguments;
use crate::error::{Error, Result};

/// A change of a key's expiry.
#[derive(Debug)]
pub(crate) struct Expire {
    pub(crate) key: String,
    /// The requested time as a number and its format; `None` for `PERSIST`.
    time: Option<(i64, TimeFormat)>,
    /// The conditions that the key's current expiry must meet, from the options `NX`, `XX`, `GT`
    /// and `LT`.
    pub(crate) only: Vec<ExpireIf>,
}

impl Expire {
    /// Returns the time at which the key is to expire if the command runs at `now`, or `None` for
    /// never.
    pub(crate) fn at(&self, now: Timestamp) -> Option<Timestamp> {
        let (number, format) = self.time?;
        let ms = number * format.unit_ms;
        Some(Timestamp(format.origin(now).0.saturating_add_signed(ms)))
    }
}

/// How a command expresses a time.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TimeFormat {
    /// The length of the unit in milliseconds: 1 or 1,000.
    unit_ms: i64,
    /// Whether a time counts from the Unix epoch instead of from now.
    is_absolute: bool,
}

impl TimeFormat {
    /// Returns the format of the lowercase `command`. The prefix `p` means milliseconds, and the
    /// suffixes `at` and `time` mean Unix time.
    fn for_command(command: &str) -> Self {
        let unit_ms = if command.starts_with('p') { 1 } else { 1000 };
        Self { unit_ms, is_absolute: command.ends_with("at") || command.ends_with("time") }
    }

    /// Returns the time from which this format counts.
    fn origin(self, now: Timestamp) -> Timestamp {
        if self.is_absolute { Timestamp::ZERO } else { now }
    }

    /// Converts `time` to a number in this format. Rounds to the nearest unit, as Redis does.
    pub(crate) fn express(self, time: Timestamp, now: Timestamp) -> i64 {
        let ms = i64::try_from(self.origin(now).ms_until(time)).unwrap_or(i64::MAX);
        ms.saturating_add(self.unit_ms / 2) / self.unit_ms
    }
}

/// Parses `EXPIRE`, `PEXPIRE`, `EXPIREAT` or `PEXPIREAT`.
pub(super) fn expire(args: &mut Arguments) -> Result<KeyCommand> {
    let format = TimeFormat::for_command(args.command());
    let key = args.name()?;
    let number = args.integer()?;
    if number.checked_mul(format.unit_ms).is_none() {
        let command = args.command();
        return Err(Error::new(format_args!("invalid expire time in '{command}' command")));
    }

    let mut only = Vec::new();
    while let Some(option) = args.keyword() {
        only.push(match option.as_str() {
            "nx" => ExpireIf::Unset,
            "xx" => ExpireIf::Set,
            "gt" => ExpireIf::Later,
            "lt" => ExpireIf::Earlier,
            _ => return Err(Error::new(format_args!("Unsupported option {option}"))),
        });
    }

    if only.contains(&ExpireIf::Unset) && only.iter().any(|other| *other != ExpireIf::Unset) {
        return Err(Error::new("NX and XX, GT or LT options at the same time are not compatible"));
    }
    if only.contains(&ExpireIf::Later) && only.contains(&ExpireIf::Earlier) {
        return Err(Error::new("GT and LT options at the same time are not compatible"));
    }
    Ok(KeyCommand::Expire(Expire { key, time: Some((number, format)), only }))
}

/// Parses `PERSIST`, which removes a key's expiry if it has one.
pub(super) fn persist(args: &mut Arguments) -> Result<KeyCommand> {
    Ok(KeyCommand::Expire(Expire { key: args.name()?, time: None, only: vec![ExpireIf::Set] }))
}

/// Parses `TTL`, `PTTL`, `EXPIRETIME` or `PEXPIRETIME`.
pub(super) fn time_to_live(args: &mut Arguments) -> Result<KeyCommand> {
    Ok(KeyCommand::TimeToLive(args.name()?, TimeFormat::for_command(args.command())))
}
