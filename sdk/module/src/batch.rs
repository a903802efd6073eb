//! The batch call, in which a module handles many attempts without returning to the broker.
//!
//! An *attempt* is one try at a record or a timer. The broker passes each as one buffer. The module
//! *settles* it by passing back an encoded verdict, and gets the next attempt in return.
//! `wit/deps/batch/batch.wit` defines both encodings.

use crate::stream::{TimeDomain, Timer};
use crate::{Header, Message, Output, Retry, Verdict};

/// The encoded length of a key, value or topic that is absent.
const NONE: u32 = u32::MAX;
/// The encoded delay of a retry that uses the deployment's backoff instead of a delay of its own.
const BACKOFF: u64 = u64::MAX;
/// The initial capacity of the buffer that all verdicts of a batch share.
const VERDICT_BYTES: usize = 1024;

/// The size of the fixed-width fields at the end of an encoded attempt.
const FIXED_BYTES: usize = 80;
/// The panic message for an encoded attempt that is truncated.
const COMPLETE: &str = "the attempt is complete";

// The kinds of attempts. The remaining one, 1, is a timer in processing time.
const RECORD: u16 = 0;
const EVENT_TIMER: u16 = 2;

// The first byte of an encoded verdict.
const DONE: u8 = 0;
const RETRY: u8 = 1;
const DEAD_LETTER: u8 = 2;
const DROP: u8 = 3;
const ERROR: u8 = 4;

// The flags for the optional fields of an output.
const CREATE_TIME: u8 = 1;
const DELIVER_AT: u8 = 2;
const TTL: u8 = 4;
const IDEMPOTENCY_KEY: u8 = 8;

/// The event time, the watermark and the processing time of an attempt, in milliseconds since the
/// Unix epoch.
pub(crate) type Times = [u64; 3];

/// The record or timer that an attempt handles.
#[derive(Debug, PartialEq)]
pub(crate) enum Subject {
    Record(Message),
    Timer(Timer),
}

/// Runs a batch that begins with the encoded `attempt`. Calls `handle` for each attempt and passes
/// the encoded verdict to `settle`, which returns the next attempt, or an empty buffer to end the
/// batch.
pub(crate) fn run(
    mut attempt: Vec<u8>,
    mut handle: impl FnMut(Subject, Times) -> Result<Verdict, String>,
    mut settle: impl FnMut(&[u8]) -> Vec<u8>,
) {
    let mut verdict = Vec::new();
    while !attempt.is_empty() {
        // The memory of a large verdict is freed for the next attempt.
        if verdict.capacity() != VERDICT_BYTES {
            verdict = Vec::with_capacity(VERDICT_BYTES);
        }
        verdict.clear();

        let (subject, times) = decode(attempt);
        put_verdict(&mut verdict, &handle(subject, times));
        attempt = settle(&verdict);
    }
}

/// Decodes an attempt. The value is at the start of the buffer, so the buffer is truncated and
/// reused as the value of the record or timer.
#[inline]
fn decode(mut attempt: Vec<u8>) -> (Subject, Times) {
    let (body, fixed) = attempt.split_last_chunk::<FIXED_BYTES>().expect(COMPLETE);
    let mut body = Reader(body);
    let mut fixed = Reader(fixed);

    let kind = fixed.u16();
    let is_last_attempt = fixed.u16() != 0;
    let value_bytes = body.take(fixed.u32()).map(<[u8]>::len);
    let key = body.take(fixed.u32()).map(<[u8]>::to_vec);
    let name = text(body.take(fixed.u32())).to_owned();
    let number = fixed.u32();
    let partition = fixed.u32();
    let offset = fixed.u64();
    let time_ms = fixed.u64();
    let append_time_ms = fixed.optional_time();
    let first_failed_time_ms = fixed.optional_time();
    let times = [fixed.u64(), fixed.u64(), fixed.u64()];

    let mut headers = Vec::new();
    while !body.0.is_empty() {
        let name = text(body.bytes()).to_owned();
        headers.push(Header { name, value: body.bytes().map(<[u8]>::to_vec) });
    }

    attempt.truncate(value_bytes.unwrap_or(0));
    let subject = match kind {
        RECORD => Subject::Record(Message {
            topic: name,
            partition,
            offset: Some(offset),
            key,
            value: value_bytes.map(|_| attempt),
            headers,
            create_time_ms: time_ms,
            append_time_ms,
            attempt: number,
            is_last_attempt,
            first_failed_time_ms,
        }),
        _ => Subject::Timer(Timer {
            key: key.unwrap_or_default(),
            name,
            value: attempt,
            domain: if kind == EVENT_TIMER { TimeDomain::Event } else { TimeDomain::Processing },
            at_ms: time_ms,
            attempt: number,
            is_last_attempt,
        }),
    };
    (subject, times)
}

/// The unread part of an encoded attempt. The broker has written the attempt, so the methods panic
/// if it is malformed.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    #[inline]
    fn array<const N: usize>(&mut self) -> [u8; N] {
        let (first, rest) = self.0.split_first_chunk().expect(COMPLETE);
        self.0 = rest;
        *first
    }

    #[inline]
    fn u16(&mut self) -> u16 {
        u16::from_le_bytes(self.array())
    }

    #[inline]
    fn u32(&mut self) -> u32 {
        u32::from_le_bytes(self.array())
    }

    #[inline]
    fn u64(&mut self) -> u64 {
        u64::from_le_bytes(self.array())
    }

    #[inline]
    fn optional_time(&mut self) -> Option<u64> {
        match self.u64() {
            u64::MAX => None,
            time_ms => Some(time_ms),
        }
    }

    /// Reads `length` bytes, or returns `None` if the length is [`NONE`].
    #[inline]
    fn take(&mut self, length: u32) -> Option<&'a [u8]> {
        if length == NONE {
            return None;
        }
        Some(self.0.split_off(..length as usize).expect(COMPLETE))
    }

    /// Reads optional bytes that are prefixed with their length.
    fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.u32();
        self.take(length)
    }
}

fn text(bytes: Option<&[u8]>) -> &str {
    str::from_utf8(bytes.unwrap_or_default()).expect("names are UTF-8")
}

/// Appends the encoding of a handler's result: a verdict, or the text of its error.
#[inline]
fn put_verdict(out: &mut Vec<u8>, verdict: &Result<Verdict, String>) {
    let mut put_text = |kind, text: &str| {
        out.push(kind);
        out.extend_from_slice(text.as_bytes());
    };
    match verdict {
        Ok(Verdict::DeadLetter(reason)) => put_text(DEAD_LETTER, reason),
        Ok(Verdict::Drop(reason)) => put_text(DROP, reason),
        Err(error) => put_text(ERROR, error),
        Ok(Verdict::Retry(Retry { after, reason })) => {
            let after_ms = match after {
                // An enormous delay must not become `BACKOFF`: the broker has to reject it, like
                // any of more than seven days.
                Some(delay) => crate::stream::as_ms(*delay).min(BACKOFF - 1),
                None => BACKOFF,
            };
            out.push(RETRY);
            out.extend_from_slice(&after_ms.to_le_bytes());
            out.extend_from_slice(reason.as_bytes());
        }
        Ok(Verdict::Done(outputs)) => {
            out.push(DONE);
            for output in outputs {
                put_output(out, output);
            }
        }
    }
}

#[inline]
fn put_output(out: &mut Vec<u8>, output: &Output) {
    put_bytes(out, output.topic.as_deref().map(str::as_bytes));
    put_bytes(out, output.key.as_deref());
    put_bytes(out, output.value.as_deref());
    out.extend_from_slice(&(output.headers.len() as u32).to_le_bytes());
    for header in &output.headers {
        put_bytes(out, Some(header.name.as_bytes()));
        put_bytes(out, header.value.as_deref());
    }

    // The flags of the optional fields, which most outputs lack.
    out.push(0);
    let has_time = output.create_time_ms.is_some() || output.deliver_at_ms.is_some();
    if has_time || output.ttl_ms.is_some() || output.idempotency_key.is_some() {
        put_optional_fields(out, output);
    }
}

/// Appends the optional fields of an output, and sets their flags in the byte that `out` ends with.
#[cold]
fn put_optional_fields(out: &mut Vec<u8>, output: &Output) {
    let flags_index = out.len() - 1;
    let mut put_number = |flag, number: Option<u64>| {
        if let Some(number) = number {
            out[flags_index] |= flag;
            out.extend_from_slice(&number.to_le_bytes());
        }
    };
    put_number(CREATE_TIME, output.create_time_ms);
    put_number(DELIVER_AT, output.deliver_at_ms);
    put_number(TTL, output.ttl_ms);
    if let Some(key) = &output.idempotency_key {
        out[flags_index] |= IDEMPOTENCY_KEY;
        put_bytes(out, Some(key));
    }
}

/// Appends optional bytes, prefixed with their length. The length fits in 32 bits, since the
/// addresses of a module do.
#[inline]
fn put_bytes(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    out.extend_from_slice(&bytes.map_or(NONE, |bytes| bytes.len() as u32).to_le_bytes());
    if let Some(bytes) = bytes {
        out.extend_from_slice(bytes);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn attempt(body: &[u8], short: [u32; 6], long: [u64; 7]) -> Vec<u8> {
        [
            body,
            short.map(u32::to_le_bytes).as_flattened(),
            long.map(u64::to_le_bytes).as_flattened(),
        ]
        .concat()
    }

    /// The attempts that are handled, and their encoded verdicts.
    fn handled(result: &Result<Verdict, String>, goes_on: bool) -> (Vec<Subject>, Vec<Vec<u8>>) {
        let first = attempt(
            b"xkin\x01\0\0\0h\x01\0\0\0v",
            [0, 1, 1, 2, 1, 3],
            [5, 7, 9, u64::MAX, 1, 2, 3],
        );
        let mut rest = [
            attempt(b"in", [0, NONE, NONE, 2, 2, 3], [6, 8, u64::MAX, 4, 1, 2, 3]),
            attempt(b"xkname", [2 | 1 << 16, 1, 1, 4, 3, 0], [0, 8, 0, 0, 1, 2, 3]),
        ]
        .into_iter();
        let mut subjects = Vec::new();
        let mut verdicts = Vec::new();
        let handle = |subject, times| {
            assert_eq!(times, [1, 2, 3]);
            subjects.push(subject);
            result.clone()
        };
        run(first, handle, |verdict| {
            verdicts.push(verdict.to_vec());
            rest.next().filter(|_| goes_on).unwrap_or_default()
        });
        (subjects, verdicts)
    }

    #[test]
    fn attempts_are_handled_until_the_broker_ends_the_batch() {
        let base = Message { topic: "in".into(), partition: 3, ..Message::new("x") };
        let first =
            Message { offset: Some(5), create_time_ms: 7, append_time_ms: Some(9), ..base.clone() };
        let retry = Message {
            offset: Some(6),
            create_time_ms: 8,
            value: None,
            append_time_ms: None,
            attempt: 2,
            first_failed_time_ms: Some(4),
            ..base
        };
        let timer = Timer {
            key: "k".into(),
            name: "name".into(),
            value: "x".into(),
            domain: TimeDomain::Event,
            at_ms: 8,
            attempt: 3,
            is_last_attempt: true,
        };
        let expected = [
            Subject::Record(first.with_key("k").with_header("h", "v")),
            Subject::Record(retry),
            Subject::Timer(timer),
        ];
        let done = Ok(Verdict::done([]));
        assert_eq!(handled(&done, true).0, expected);
        assert_eq!(handled(&done, false).0, expected[..1]);
    }

    #[test]
    fn each_verdict_has_its_layout() {
        let outputs = [
            Output::to("t").key("").header("h", "v"),
            Output::new().value("x").deliver_at(7).idempotency_key("i"),
        ];
        let cases: [(_, &[u8]); 8] = [
            (Ok(Verdict::done([])), b"\0"),
            (
                Ok(Verdict::done(outputs)),
                b"\0\x01\0\0\0t\0\0\0\0\xff\xff\xff\xff\x01\0\0\0\x01\0\0\0h\x01\0\0\0v\0\
                  \xff\xff\xff\xff\xff\xff\xff\xff\x01\0\0\0x\0\0\0\0\
                  \x0a\x07\0\0\0\0\0\0\0\x01\0\0\0i",
            ),
            (Ok(Verdict::retry("r")), b"\x01\xff\xff\xff\xff\xff\xff\xff\xffr"),
            (Ok(Verdict::retry_after(Duration::from_millis(2), "")), b"\x01\x02\0\0\0\0\0\0\0"),
            (Ok(Verdict::retry_after(Duration::MAX, "")), b"\x01\xfe\xff\xff\xff\xff\xff\xff\xff"),
            (Ok(Verdict::dead_letter("no")), b"\x02no"),
            (Ok(Verdict::drop("no")), b"\x03no"),
            (Err("no".to_owned()), b"\x04no"),
        ];
        for (result, expected) in cases {
            assert_eq!(handled(&result, true).1, [expected; 3], "{result:?}");
        }
    }
}
