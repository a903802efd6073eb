//! A deployment's statement about a host that gets unsafe calls: whether a call that may have
//! arrived may be sent again.
//!
//! | Text | The host |
//! |---|---|
//! | `header:NAME,24h` | Reads an idempotency key from this header, and remembers it for this long |
//! | `json:FIELD,24h` | Reads it from this field of a JSON object in the body |
//! | `own,24h` | Reads a key that the module itself puts into the URL or the body |
//! | `harmless` | Comes to no harm by a repeated request |
//! | `never` | Must never get a request twice |
//!
//! The duration may be followed by statuses, as in `,403,422`, which are final refusals besides 402.

use std::fmt;
use std::str::FromStr;

use serde_with::{DeserializeFromStr, SerializeDisplay};

use crate::duration::{format_duration, parse_duration};
use crate::{CallResponse, Error, Idempotency, Timestamp, serialize_as_array};

/// Whether, and for how long, a host may get an unsafe call again that may already have arrived.
#[derive(Debug, Clone, PartialEq, Eq, SerializeDisplay, DeserializeFromStr)]
pub enum RepeatRule {
    /// The host recognizes a repeated request by its idempotency key.
    Keyed {
        place: KeyPlace,
        /// How long the host remembers a key from its first request on, in milliseconds.
        memory_ms: u64,
        /// The statuses besides 402 after which the key is used up without an effect.
        refusals: Vec<u16>,
    },
    Harmless,
    Never,
}

/// Where a host reads the idempotency key of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyPlace {
    Header(String),
    /// A field of the JSON object in the body.
    Json(String),
    /// The URL or the body, in which the module puts a key of its own.
    Own,
}

/// The first transmission of a call that may have arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FirstTry {
    /// When it began, or an earlier time.
    pub ts: Timestamp,
    /// A checksum of the [`KeyPlace`] that it used. A host that reads another place has seen no key.
    pub place: u32,
}

serialize_as_array!(FirstTry [ts, place]);

impl FirstTry {
    /// Describes a try that had its key in the usual header.
    pub fn usual(ts: Timestamp) -> Self {
        Self { ts, place: KeyPlace::usual().checksum() }
    }
}

impl KeyPlace {
    /// Returns the header `idempotency-key`, which a request has unless its host reads another place.
    pub fn usual() -> Self {
        Self::Header(Idempotency::HEADER.to_owned())
    }

    fn checksum(&self) -> u32 {
        match self {
            Self::Header(name) => crc32c::crc32c(name.to_ascii_lowercase().as_bytes()),
            other => crc32c::crc32c(other.to_string().as_bytes()),
        }
    }
}

impl RepeatRule {
    /// The forms of a rule, for messages.
    pub const CHOICES: &str = "header:NAME,DURATION or json:FIELD,DURATION if the host reads an idempotency key there and remembers it that long (such as header:Idempotency-Key,24h), own,DURATION if the module supplies the key, harmless if repeating a request does no harm, or never";

    /// Returns the rule for the hosts of a deployment that was stored before there were rules.
    pub fn assumed() -> Self {
        Self::Keyed { place: KeyPlace::usual(), memory_ms: 24 * 3_600_000, refusals: Vec::new() }
    }

    /// Returns where a request to the host has its idempotency key.
    pub fn place(&self) -> KeyPlace {
        match self {
            Self::Keyed { place, .. } => place.clone(),
            Self::Harmless | Self::Never => KeyPlace::usual(),
        }
    }

    /// Describes a first try that begins at `ts` under this rule.
    pub fn first_try(&self, ts: Timestamp) -> FirstTry {
        FirstTry { ts, place: self.place().checksum() }
    }

    /// Returns whether a call may be sent again at `now`, although its `first` try may have arrived.
    /// The last tenth of the host's memory, up to five minutes, is left for the request to reach it.
    pub fn allows_repeat(&self, first: FirstTry, now: Timestamp) -> bool {
        match self {
            Self::Keyed { place, memory_ms, .. } => {
                let transit_ms = (memory_ms / 10).min(crate::HttpLimits::TIMEOUT_MS_MAX);
                place.checksum() == first.place && first.ts.ms_until(now) < memory_ms - transit_ms
            }
            Self::Harmless => true,
            Self::Never => false,
        }
    }

    /// Returns whether the host has forgotten a key by the time that a claim of this window ends.
    /// Only then may a key derive from the claim: its next, legitimate use would be swallowed.
    pub fn forgets_within(&self, window_ms: u64) -> bool {
        matches!(self, Self::Keyed { memory_ms, .. } if *memory_ms <= window_ms)
    }

    /// Returns whether this status uses up a key without an effect, so that another try needs a new one.
    pub fn is_refusal(&self, status: u16) -> bool {
        status == 402 || matches!(self, Self::Keyed { refusals, .. } if refusals.contains(&status))
    }
}

impl FromStr for RepeatRule {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let invalid = || Error::RepeatRule(text.to_owned());
        let parts = Vec::from_iter(text.split(',').map(str::trim));
        let (place, memory, statuses) = match parts[..] {
            ["harmless"] => return Ok(Self::Harmless),
            ["never"] => return Ok(Self::Never),
            [place, memory, ref statuses @ ..] => (place, memory, statuses),
            _ => return Err(invalid()),
        };
        let place = match place.split_once(':').map(|(kind, name)| (kind, name.trim())) {
            Some(("header", name)) if !name.is_empty() => KeyPlace::Header(name.to_owned()),
            // A JSON pointer would be taken for the name of a field, which no host reads.
            Some(("json", name)) if !name.is_empty() && !name.contains('/') => {
                KeyPlace::Json(name.to_owned())
            }
            None if place == "own" => KeyPlace::Own,
            _ => return Err(invalid()),
        };
        let memory_ms = parse_duration(memory).filter(|ms| *ms > 0).ok_or_else(invalid)?;
        let status =
            |text: &&str| text.parse().ok().filter(|code| CallResponse::is_rejection(*code));
        let refusals = statuses.iter().map(status).collect::<Option<_>>().ok_or_else(invalid)?;
        Ok(Self::Keyed { place, memory_ms, refusals })
    }
}

impl fmt::Display for KeyPlace {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header(name) => write!(f, "header:{name}"),
            Self::Json(name) => write!(f, "json:{name}"),
            Self::Own => f.write_str("own"),
        }
    }
}

impl fmt::Display for RepeatRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Keyed { place, memory_ms, refusals } => {
                write!(f, "{place},{}", format_duration(*memory_ms))?;
                refusals.iter().try_for_each(|status| write!(f, ",{status}"))
            }
            Self::Harmless => f.write_str("harmless"),
            Self::Never => f.write_str("never"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(text: &str) -> RepeatRule {
        text.parse().unwrap()
    }

    #[test]
    fn a_rule_round_trips_through_its_text() {
        for text in
            ["header:PayPal-Request-Id,6h", "json:key,5m,403,422", "own,1d", "harmless", "never"]
        {
            assert_eq!(rule(text).to_string(), text);
        }
        assert_eq!(rule("header: X-Key, 24h"), rule("header:X-Key,1d"));
        for text in
            ["", "header:X", "header:,1h", "json:/key,1h", "own,0s", "own,1h,500", "never,1h"]
        {
            assert!(text.parse::<RepeatRule>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_call_is_repeated_only_while_its_host_remembers_the_key_that_it_had() {
        let first = FirstTry::usual(Timestamp(1_000));
        for (text, elapsed_ms, expected) in [
            ("header:Idempotency-Key,10s", 8_999, true),
            ("header:Idempotency-Key,10s", 9_000, false),
            ("header:PayPal-Request-Id,10s", 0, false),
            ("harmless", u64::MAX / 2, true),
            ("never", 0, false),
        ] {
            let now = first.ts.plus_ms(elapsed_ms);
            assert_eq!(rule(text).allows_repeat(first, now), expected, "{text} {elapsed_ms}");
        }
    }
}
