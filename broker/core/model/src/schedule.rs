//! The IDs and delivery times of delayed records, and the policy of cron entries for missed runs.
//!
//! A delayed record waits in the broker until its delivery time, and is then appended to its topic.
//! An *epoch* is one run of the broker, and a *fingerprint* is a 128-bit hash of an idempotency
//! key.

use std::str::FromStr;

use derive_more::Display;
use serde::{Deserialize, Serialize};
use serde_with::{DeserializeFromStr, SerializeDisplay};

use crate::{Epoch, Error, Header, ShardId, Timestamp, named_enum};

named_enum! {
    /// Which records a cron entry produces once several of its scheduled times have passed, because
    /// the broker was down or the topic rejected records.
    MissedRuns as "choice of missed runs" {
        /// Each of the times produces its record, oldest first.
        All = "all",
        /// Only the latest of the times produces a record.
        Latest = "latest",
    }
}

/// The ID of a delayed record. An ID is never reused, except for a record with the same idempotency
/// key.
///
/// The text form is two hexadecimal numbers, such as `7-41`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
#[derive(SerializeDisplay, DeserializeFromStr)]
#[display("{high:x}-{low:x}")]
pub struct ScheduleId {
    /// The shard in the highest 16 bits, then the bit [`KEY`](Self::KEY), then 47 bits of the epoch
    /// or of the key's fingerprint.
    high: u64,
    /// The number of the record within its epoch, or the low 64 bits of the key's fingerprint.
    low: u64,
}

impl ScheduleId {
    /// The position of the shard's lowest bit in `high`.
    const SHARD_BIT: u32 = 48;
    /// The bit of `high` that is set if the ID derives from an idempotency key.
    const KEY: u64 = 1 << 47;
    /// The length of an encoded ID, in bytes.
    pub const BYTES: usize = 16;

    /// Returns the ID of the delayed record with this `number` among those that `shard` accepted in
    /// `epoch`.
    pub fn new(shard: ShardId, epoch: Epoch, number: u64) -> Self {
        Self {
            high: u64::from(shard.0) << Self::SHARD_BIT | epoch.0 & (Self::KEY - 1),
            low: number,
        }
    }

    /// Returns the ID of a delayed record that has an idempotency key, given the key's fingerprint.
    pub fn from_key(shard: ShardId, fingerprint: u128) -> Self {
        let [high, low] = [fingerprint >> 64, fingerprint]
            .map(|half| u64::try_from(half & u128::from(u64::MAX)).expect("masked to 64 bits"));
        let high = high & (Self::KEY - 1) | Self::KEY;
        Self { high: u64::from(shard.0) << Self::SHARD_BIT | high, low }
    }

    /// Returns whether the ID derives from the record's idempotency key.
    pub fn has_key(self) -> bool {
        self.high & Self::KEY != 0
    }

    /// Returns the shard that stores the delayed record.
    pub fn shard(self) -> ShardId {
        ShardId(u16::try_from(self.high >> Self::SHARD_BIT).expect("shifted to 16 bits"))
    }

    /// Returns the record's number within its epoch, or a part of its key's fingerprint. Either is
    /// suitable for distributing records over partitions.
    pub fn number(self) -> u64 {
        self.low
    }

    /// Encodes the ID as big-endian bytes, which sort like the IDs.
    pub fn to_bytes(self) -> [u8; Self::BYTES] {
        (u128::from(self.high) << 64 | u128::from(self.low)).to_be_bytes()
    }

    /// Decodes the result of [`to_bytes`](Self::to_bytes).
    pub fn from_bytes(bytes: [u8; Self::BYTES]) -> Self {
        let [high, low] = [0, 8]
            .map(|at| u64::from_be_bytes(bytes[at..at + 8].try_into().expect("slice has 8 bytes")));
        Self { high, low }
    }
}

impl FromStr for ScheduleId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let number = |text: &str| {
            let is_hex = text.bytes().all(|byte| byte.is_ascii_hexdigit());
            if is_hex { u64::from_str_radix(text, 16).ok() } else { None }
        };
        let parts = text.split_once('-').and_then(|(high, low)| number(high).zip(number(low)));
        let (high, low) = parts.ok_or_else(|| Error::ScheduleId(text.to_owned()))?;
        Ok(Self { high, low })
    }
}

/// When to deliver a record. A time in the past means immediately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeliverAt {
    /// Deliver the record at this time.
    #[serde(rename = "deliver_ts")]
    Time(Timestamp),
    /// Deliver the record this many milliseconds after the broker has received it.
    #[serde(rename = "delay_ms")]
    Delay(u64),
}

impl DeliverAt {
    /// The name of the header that delays a record. Its value is milliseconds since the Unix epoch,
    /// or a time in RFC 3339.
    pub const HEADER: &'static str = "deliver-at";

    /// Returns the delivery time of a record that the broker receives at `now`. It is never earlier
    /// than `now`.
    ///
    /// # Errors
    /// [`Error::DelayTooLong`] if that is more than [`DELAY_MS_MAX`](crate::limits::DELAY_MS_MAX)
    /// away.
    pub fn time(self, now: Timestamp) -> Result<Timestamp, Error> {
        let time = match self {
            Self::Time(time) => time.max(now),
            Self::Delay(ms) => now.plus_ms(ms),
        };
        if now.ms_until(time) > crate::limits::DELAY_MS_MAX {
            return Err(Error::DelayTooLong);
        }
        Ok(time)
    }

    /// Removes the [`deliver-at` header](Self::HEADER) from the headers of a client's record, and
    /// returns its time. Returns `None` if there is no such header.
    ///
    /// # Errors
    /// [`Error::ControlHeader`] if the value is not a time, or is a time in the early 1970s, which
    /// shows that it was given in seconds.
    pub fn take_from_input(headers: &mut Vec<Header>) -> Result<Option<Self>, Error> {
        let Some(position) = headers.iter().position(|header| header.is_control(Self::HEADER))
        else {
            return Ok(None);
        };
        let problem = match Timestamp::from_header(&headers.remove(position).value) {
            None => "deliver-at must be milliseconds since 1970, or RFC 3339",
            Some(Timestamp(1_000_000_000..100_000_000_000)) => {
                "deliver-at appears to be in seconds; use milliseconds since 1970, or RFC 3339"
            }
            Some(time) => return Ok(Some(Self::Time(time))),
        };
        Err(Error::ControlHeader { index: 0, problem })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_round_trips_and_encodes_its_shard() {
        let first = ScheduleId::new(ShardId(0), Epoch(7), 65);
        assert_eq!((first.to_string().as_str(), first.has_key()), ("7-41", false));
        let with_key = ScheduleId::from_key(ShardId(3), u128::MAX);
        assert_eq!((with_key.shard(), with_key.has_key()), (ShardId(3), true));
        for id in [first, with_key, ScheduleId::from_key(ShardId(63), 0)] {
            assert_eq!(id.to_string().parse(), Ok(id));
            assert_eq!(ScheduleId::from_bytes(id.to_bytes()), id);
        }
        for bad in ["", "7", "7-", "-7", "+7-1", "7-1-1", "g-1", "10000000000000000-1"] {
            assert_eq!(bad.parse::<ScheduleId>(), Err(Error::ScheduleId(bad.to_owned())));
        }
    }

    #[test]
    fn past_times_are_clamped_and_delays_are_limited_to_a_year() {
        let now = Timestamp(5_000);
        let year = 365 * 24 * 3_600_000;
        for (deliver, time) in [
            (DeliverAt::Time(Timestamp(4_000)), 5_000),
            (DeliverAt::Time(Timestamp(6_000)), 6_000),
            (DeliverAt::Delay(0), 5_000),
            (DeliverAt::Delay(year), 5_000 + year),
        ] {
            assert_eq!(deliver.time(now), Ok(Timestamp(time)));
        }
        for late in [DeliverAt::Delay(year + 1), DeliverAt::Time(Timestamp(u64::MAX))] {
            assert_eq!(late.time(now), Err(Error::DelayTooLong));
        }
    }

    #[test]
    fn a_header_has_milliseconds_or_a_time_with_its_zone() {
        for (text, ms) in [("1700000000123", 1_700_000_000_123), ("1970-01-01T00:00:01Z", 1000)] {
            assert_eq!(Timestamp::from_header(text.as_bytes()), Some(Timestamp(ms)));
        }
        for bad in ["", "-1", "5m", "1970-01-01", "99999999999999999999", "\u{661}"] {
            assert_eq!(Timestamp::from_header(bad.as_bytes()), None, "{bad}");
        }
    }
}
