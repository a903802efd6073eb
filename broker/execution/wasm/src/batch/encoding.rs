//! The encoding of records and verdicts in a batch, which the WIT interfaces `batch` and `settlement`
//! specify.

use bytes::{BufMut as _, Bytes};
use logmill_model::{
    Header, Offset, Output, RecordRef, RetryRequest, Timestamp, TopicName, Verdict,
};

use crate::from_guest::{Outputs, reason};
use crate::{Failure, failure};

/// The length of absent bytes.
const NONE: u32 = u32::MAX;
/// The delay of a retry that uses the deployment's backoff.
const NO_DELAY: u64 = u64::MAX;
/// The fuel that wasmtime charges for each header that `handle` returns.
const HEADER_FUEL: usize = size_of::<(String, Vec<u8>)>();

const DONE: u8 = 0;
const RETRY: u8 = 1;
const DEAD_LETTER: u8 = 2;
const DROP: u8 = 3;
const ERROR: u8 = 4;

/// The records of one batch call, encoded for the guest. Its buffer is reused from batch to batch.
#[derive(Debug, Default)]
pub struct BatchInput {
    encoded: Vec<u8>,
}

impl BatchInput {
    /// Discards the previous batch, and begins one of records that were appended together.
    pub fn begin(&mut self, topic: &TopicName, partition: u32, append_ts: Timestamp) {
        self.encoded.clear();
        self.put_bytes(Some(topic.as_str().as_bytes()));
        self.encoded.put_u32_le(partition);
        self.encoded.put_u64_le(append_ts.0);
    }

    /// Adds a record.
    pub fn push(&mut self, offset: Offset, record: &RecordRef<'_>) {
        self.encoded.put_u64_le(offset.0);
        self.encoded.put_u64_le(record.create_ts.0);
        self.put_bytes(record.key);
        self.put_bytes(record.value);
        let count_at = self.encoded.len();
        let mut count = 0_u32;
        self.encoded.put_u32_le(count);
        for (name, value) in record.headers() {
            self.put_bytes(Some(name.as_bytes()));
            self.put_bytes(Some(value));
            count += 1;
        }
        self.encoded[count_at..][..4].copy_from_slice(&count.to_le_bytes());
    }

    /// The memory that the batch takes in the guest, in bytes.
    pub fn bytes(&self) -> usize {
        self.encoded.len()
    }

    pub(crate) fn encoded(&self) -> &[u8] {
        &self.encoded
    }

    /// The parts of a record are far smaller than 4 GiB.
    fn put_bytes(&mut self, bytes: Option<&[u8]>) {
        self.encoded.put_u32_le(bytes.map_or(NONE, |bytes| bytes.len() as u32));
        self.encoded.extend_from_slice(bytes.unwrap_or_default());
    }
}

/// Decodes the argument of `settle` into what `handle` would have returned: a verdict, or the text of
/// an error. Keys and values are slices of `encoded`.
///
/// # Errors
/// If it is malformed, its outputs exceed the limits of [`Outputs`], or their headers exceed `fuel`.
pub(super) fn verdict(
    encoded: &Bytes,
    bytes_max: u64,
    fuel: usize,
) -> Result<Result<Verdict, String>, Failure> {
    let mut reader = Reader { encoded, rest: encoded, fuel };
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
            let after_ms = (after_ms != NO_DELAY).then_some(after_ms);
            Verdict::Retry(RetryRequest { after_ms, reason: reason(text(reader.rest)?) })
        }
        DEAD_LETTER => Verdict::DeadLetter(reason(text(reader.rest)?)),
        DROP => Verdict::Drop(reason(text(reader.rest)?)),
        ERROR => return Ok(Err(reason(text(reader.rest)?))),
        _ => return Err(malformed(&format!("its kind must be at most {ERROR}, got {kind}"))),
    }))
}

/// Reads untrusted bytes. It allocates only for what it has read.
struct Reader<'a> {
    encoded: &'a Bytes,
    rest: &'a [u8],
    fuel: usize,
}

impl<'a> Reader<'a> {
    fn output(&mut self) -> Result<Output, Failure> {
        let encoded = self.encoded;
        let topic = self.optional_bytes()?.map(text).transpose()?.map(str::to_owned);
        let key = self.optional_bytes()?.map(|key| encoded.slice_ref(key));
        let value = self.optional_bytes()?.map(|value| encoded.slice_ref(value));
        let mut headers = Vec::new();
        for _ in 0..u32::from_le_bytes(self.array()?) {
            self.fuel = self.fuel.checked_sub(HEADER_FUEL).ok_or_else(failure::out_of_fuel)?;
            let (Some(name), Some(value)) = (self.optional_bytes()?, self.optional_bytes()?) else {
                return Err(malformed("a header lacks its name or value"));
            };
            headers.push(Header::new(text(name)?, encoded.slice_ref(value)));
        }
        Ok(Output { topic, key, value, headers })
    }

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

fn truncated() -> Failure {
    malformed("it is truncated")
}

fn malformed(why: &str) -> Failure {
    failure::misuse(format!("passed a malformed verdict to `settle`: {why}"))
}
