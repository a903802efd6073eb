//! The binary encoding that the *batch call* uses in place of WIT's structured types.
//!
//! The broker passes each *attempt* (a record or timer to handle) to the module's code, the
//! *guest*, as one buffer. The guest passes its *verdict* back to `settle` as another. The WIT
//! interfaces `batch-handler` and `batch-source` specify both layouts.

use bytes::Bytes;
use logmill_model::{
    BatchBuilder, HeaderRole, OutputOptions, OutputRef, RecordParts, RecordView, RetryRequest,
    TimeDomain, Timer, Timestamp, Verdict, VerdictRef,
};

use super::Attempt;
use crate::failure::reason;
use crate::from_guest::{self, Outputs};
use crate::{Failure, failure};

/// The length that stands for an absent byte string.
const NONE: u32 = u32::MAX;
/// The value that stands for an absent time or delay.
const NO_TIME: u64 = u64::MAX;
/// The host memory in bytes (*fuel*) that Wasmtime would charge for each header if `handle`
/// returned it. The same charge here gives both paths the same limit.
const HEADER_FUEL: usize = size_of::<(String, Option<Vec<u8>>)>();

// The first byte of a verdict.
const DONE: u8 = 0;
const RETRY: u8 = 1;
const DEAD_LETTER: u8 = 2;
const DROP: u8 = 3;
const ERROR: u8 = 4;

// The flags of an output, each of which announces an optional field.
const HAS_CREATE_TIME: u8 = 1;
const HAS_DELIVER_AT: u8 = 2;
const HAS_TTL: u8 = 4;
const HAS_IDEMPOTENCY_KEY: u8 = 8;
const ALL_FLAGS: u8 = HAS_CREATE_TIME | HAS_DELIVER_AT | HAS_TTL | HAS_IDEMPOTENCY_KEY;

/// Encodes an attempt for the guest.
#[inline]
pub(super) fn attempt(attempt: &Attempt<'_>) -> Vec<u8> {
    let Attempt { record, timer, clocks, .. } = *attempt;
    let (kind, value, key, name, time) = match timer {
        None => (0, record.value(), record.key(), attempt.topic.as_str(), record.create_ts()),
        Some(Timer { key, entry, domain, at, .. }) => {
            let kind = match domain {
                TimeDomain::Processing => 1,
                TimeDomain::Event => 2,
            };
            (kind, Some(&entry.value[..]), Some(&key[..]), entry.name.as_str(), *at)
        }
    };
    let parts = [value, key, Some(name.as_bytes())];
    // The parts of a record are far smaller than 4 GiB.
    let [value_length, key_length, name_length] =
        parts.map(|part| part.map_or(NONE, |part| part.len() as u32));
    let optional = |time: Option<Timestamp>| time.map_or(NO_TIME, |time| time.0);
    // Two u16 in little-endian order.
    let kind_and_is_last = kind | (u32::from(attempt.is_last) << 16);
    let u32_fields = [
        kind_and_is_last,
        value_length,
        key_length,
        name_length,
        attempt.number,
        attempt.partition,
    ]
    .map(u32::to_le_bytes);
    let u64_fields = [
        attempt.offset.0,
        time.0,
        optional(attempt.append_ts),
        optional(attempt.first_failed_ts),
        attempt.event_ts.0,
        clocks.watermark.0,
        clocks.processing.0,
    ]
    .map(u64::to_le_bytes);

    let mut encoded = Vec::with_capacity(
        BatchBuilder::encoded_bytes(record)
            + name_length as usize
            + size_of_val(&u32_fields)
            + size_of_val(&u64_fields),
    );
    for part in parts {
        encoded.extend_from_slice(part.unwrap_or_default());
    }
    if timer.is_none() {
        for header in record.header_refs() {
            let is_null = header.role == HeaderRole::Null;
            let value_length = if is_null { NONE } else { header.value.len() as u32 };
            encoded.extend_from_slice(&(header.name.len() as u32).to_le_bytes());
            encoded.extend_from_slice(header.name.as_bytes());
            encoded.extend_from_slice(&value_length.to_le_bytes());
            if !is_null {
                encoded.extend_from_slice(header.value);
            }
        }
    }
    encoded.extend_from_slice(u32_fields.as_flattened());
    encoded.extend_from_slice(u64_fields.as_flattened());
    encoded
}

/// Decodes the argument of `settle` into what `handle` would have returned: a verdict, or the text
/// of an error. The verdict's outputs borrow from `encoded`.
///
/// # Errors
/// If the encoding is malformed, if the outputs exceed `bytes_max` or are too many, or if their
/// headers would take more than `fuel` bytes of memory.
#[inline]
pub(super) fn verdict(
    encoded: &[u8],
    bytes_max: u64,
    fuel: usize,
) -> Result<Result<VerdictRef<'_>, &str>, Failure> {
    let mut reader = Reader { rest: encoded, fuel };
    let [kind] = reader.array::<1>()?;
    Ok(Ok(match kind {
        DONE => {
            let mut outputs = Outputs::new(usize::from(!reader.rest.is_empty()), bytes_max);
            while !reader.rest.is_empty() {
                outputs.push(reader.output()?)?;
            }
            Verdict::Done(outputs.finish())
        }
        RETRY => {
            let after_ms = u64::from_le_bytes(reader.array()?);
            let after_ms = (after_ms != NO_TIME).then_some(after_ms);
            Verdict::Retry(RetryRequest { after_ms, reason: reason(text(reader.rest)?) })
        }
        DEAD_LETTER => Verdict::DeadLetter(reason(text(reader.rest)?)),
        DROP => Verdict::Drop(reason(text(reader.rest)?)),
        ERROR => return Ok(Err(text(reader.rest)?)),
        _ => return Err(malformed(&format!("its kind must be at most {ERROR}, got {kind}"))),
    }))
}

/// A cursor over the untrusted bytes of a verdict. It allocates only for what it has actually read.
struct Reader<'a> {
    rest: &'a [u8],
    /// The host memory in bytes that further headers may take.
    fuel: usize,
}

impl<'a> Reader<'a> {
    #[inline]
    fn output(&mut self) -> Result<OutputRef<'a>, Failure> {
        let topic = self.optional_bytes()?.map(text).transpose()?;
        let key = self.optional_bytes()?;
        let value = self.optional_bytes()?;
        let mut headers = Vec::new();
        for _ in 0..u32::from_le_bytes(self.array()?) {
            self.fuel = self.fuel.checked_sub(HEADER_FUEL).ok_or_else(failure::out_of_fuel)?;
            let name = self.optional_bytes()?.ok_or_else(|| malformed("a header has no name"))?;
            headers.push(from_guest::header(text(name)?, self.optional_bytes()?));
        }
        let record = RecordParts { key, value, headers, create_ts: Timestamp::ZERO };

        let [flags] = self.array()?;
        let options = if flags == 0 { None } else { self.options(flags)?.boxed() };
        Ok(OutputRef { topic, record, options })
    }

    /// Reads the optional fields that the flags of an output announce.
    fn options(&mut self, flags: u8) -> Result<OutputOptions, Failure> {
        if flags & !ALL_FLAGS != 0 {
            return Err(malformed(&format!("an output has the unknown flags {flags}")));
        }
        let mut options = OutputOptions::default();
        if flags & HAS_CREATE_TIME != 0 {
            options.create_ts = Some(Timestamp(u64::from_le_bytes(self.array()?)));
        }
        if flags & HAS_DELIVER_AT != 0 {
            options.deliver_at = Some(Timestamp(u64::from_le_bytes(self.array()?)));
        }
        if flags & HAS_TTL != 0 {
            options.ttl_ms = Some(u64::from_le_bytes(self.array()?));
        }
        if flags & HAS_IDEMPOTENCY_KEY != 0 {
            options.idempotency_key = self.optional_bytes()?.map(Bytes::copy_from_slice);
        }
        Ok(options)
    }

    /// Reads a byte string with a 32-bit length. Returns `None` if the length is [`NONE`].
    #[inline]
    fn optional_bytes(&mut self) -> Result<Option<&'a [u8]>, Failure> {
        let length = u32::from_le_bytes(self.array()?);
        if length == NONE {
            return Ok(None);
        }
        let (bytes, rest) = self.rest.split_at_checked(length as usize).ok_or_else(truncated)?;
        self.rest = rest;
        Ok(Some(bytes))
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Failure> {
        let (array, rest) = self.rest.split_first_chunk::<N>().ok_or_else(truncated)?;
        self.rest = rest;
        Ok(*array)
    }
}

fn text(bytes: &[u8]) -> Result<&str, Failure> {
    std::str::from_utf8(bytes).map_err(|_| malformed("a string is not UTF-8"))
}

#[cold]
fn truncated() -> Failure {
    malformed("it is truncated")
}

fn malformed(why: &str) -> Failure {
    failure::misuse(format!("passed a malformed verdict to `settle`: {why}"))
}
