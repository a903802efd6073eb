//! The batch call: decodes records and encodes verdicts, in the layouts that the WIT package defines.

use crate::{Header, Message, Output, Retry, Verdict};

/// The length of absent bytes.
const NONE: u32 = u32::MAX;
/// The wait of a retry that uses the deployment's backoff.
const BACKOFF: u64 = u64::MAX;
/// The initial size of the buffer that all verdicts of a batch share.
const VERDICT_BYTES: usize = 1024;

/// The largest buffer of an output that is reused for the next record.
const REUSED_BYTES_MAX: usize = 4096;

const DONE: u8 = 0;
const RETRY: u8 = 1;
const DEAD_LETTER: u8 = 2;
const DROP: u8 = 3;
const ERROR: u8 = 4;

/// Handles and settles one record after the other, until `settle` returns false. A record is only
/// decoded once its attempt has begun, so that it is charged for its own time and memory.
pub(crate) fn run(
    records: &[u8],
    mut handle: impl FnMut(Message) -> Result<Verdict, String>,
    mut settle: impl FnMut(&[u8]) -> bool,
) {
    let mut reader = Reader(records);
    let topic = reader.text();
    let partition = reader.u32();
    let append_time_ms = Some(reader.u64());
    let mut verdict = Vec::with_capacity(VERDICT_BYTES);
    let mut last = Output::new();
    while !reader.0.is_empty() {
        // The fields are read in this order.
        let message = Message {
            offset: Some(reader.u64()),
            create_time_ms: reader.u64(),
            key: reader.bytes().map(|key| copy(key, last.key.take())),
            value: reader.bytes().map(|value| copy(value, last.value.take())),
            headers: (0..reader.u32()).map(|_| reader.header()).collect(),
            topic: topic.to_owned(),
            partition,
            append_time_ms,
            attempt: 1,
            first_failed_time_ms: None,
        };
        verdict.clear();
        let mut result = handle(message);
        put_verdict(&mut verdict, &result);
        if let Ok(Verdict::Done(outputs)) = &mut result
            && let Some(output) = outputs.last_mut()
        {
            let is_small = |buffer: &Vec<u8>| buffer.capacity() <= REUSED_BYTES_MAX;
            last.key = output.key.take().filter(is_small);
            last.value = output.value.take().filter(is_small);
        }
        // Freed within the record's own attempt.
        drop(result);
        if !settle(&verdict) {
            return;
        }
    }
}

/// Copies bytes into a used buffer if they fit, since allocating takes much of a small module's time.
fn copy(bytes: &[u8], used: Option<Vec<u8>>) -> Vec<u8> {
    let Some(mut buffer) = used.filter(|buffer| buffer.capacity() >= bytes.len()) else {
        return bytes.to_vec();
    };
    buffer.clear();
    buffer.extend_from_slice(bytes);
    buffer
}

/// The unread part of a batch. The broker wrote it, so a malformed one is a panic.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn array<const N: usize>(&mut self) -> [u8; N] {
        let (first, rest) = self.0.split_first_chunk().expect("the batch is complete");
        self.0 = rest;
        *first
    }

    fn u32(&mut self) -> u32 {
        u32::from_le_bytes(self.array())
    }

    fn u64(&mut self) -> u64 {
        u64::from_le_bytes(self.array())
    }

    fn bytes(&mut self) -> Option<&'a [u8]> {
        let length = Some(self.u32()).filter(|length| *length != NONE)?;
        Some(self.0.split_off(..length as usize).expect("the batch is complete"))
    }

    fn text(&mut self) -> &'a str {
        str::from_utf8(self.bytes().unwrap_or_default()).expect("names are UTF-8")
    }

    fn header(&mut self) -> Header {
        Header::new(self.text(), self.bytes().unwrap_or_default())
    }
}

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
            // The broker rejects more than seven days, so an enormous wait must not mean "none".
            let after_ms =
                after.map_or(BACKOFF, |wait| crate::stream::as_ms(wait).min(BACKOFF - 1));
            out.push(RETRY);
            out.extend_from_slice(&after_ms.to_le_bytes());
            out.extend_from_slice(reason.as_bytes());
        }
        Ok(Verdict::Done(outputs)) => {
            out.push(DONE);
            for output in outputs {
                put_bytes(out, output.topic.as_deref().map(str::as_bytes));
                put_bytes(out, output.key.as_deref());
                put_bytes(out, output.value.as_deref());
                out.extend_from_slice(&(output.headers.len() as u32).to_le_bytes());
                for header in &output.headers {
                    put_bytes(out, Some(header.name.as_bytes()));
                    put_bytes(out, Some(&header.value));
                }
            }
        }
    }
}

/// Lengths fit 32 bits, since a guest's addresses do.
fn put_bytes(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    out.extend_from_slice(&bytes.map_or(NONE, |bytes| bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(bytes.unwrap_or_default());
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const BATCH: &[u8] = b"\x02\0\0\0in\x03\0\0\0\x09\0\0\0\0\0\0\0\
        \x05\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x01\0\0\0k\0\0\0\0\x01\0\0\0\x01\0\0\0h\x01\0\0\0v\
        \x06\0\0\0\0\0\0\0\x08\0\0\0\0\0\0\0\xff\xff\xff\xff\xff\xff\xff\xff\0\0\0\0";

    /// The records that are handled, and their encoded verdicts.
    fn handled(result: &Result<Verdict, String>, goes_on: bool) -> (Vec<Message>, Vec<Vec<u8>>) {
        let mut messages = Vec::new();
        let mut verdicts = Vec::new();
        let handle = |message| {
            messages.push(message);
            result.clone()
        };
        run(BATCH, handle, |verdict| {
            verdicts.push(verdict.to_vec());
            goes_on
        });
        (messages, verdicts)
    }

    #[test]
    fn records_are_handled_until_the_broker_ends_the_batch() {
        let base = Message {
            topic: "in".into(),
            partition: 3,
            append_time_ms: Some(9),
            ..Message::new("")
        };
        let first = Message { offset: Some(5), create_time_ms: 7, ..base.clone() };
        let first = first.with_key("k").with_header("h", "v");
        let second = Message { offset: Some(6), create_time_ms: 8, value: None, ..base };
        let done = Ok(Verdict::done([]));
        assert_eq!(handled(&done, true).0, [first.clone(), second.clone()]);
        let with_output = Ok(Verdict::done([Output::new().key("long key").value("long value")]));
        assert_eq!(handled(&with_output, true).0, [first.clone(), second]);
        assert_eq!(copy(b"new", Some(b"used buffer".to_vec())), b"new");
        assert_eq!(handled(&done, false).0, [first]);
    }

    #[test]
    fn each_verdict_has_its_layout() {
        let outputs = [Output::to("t").key("").header("h", "v"), Output::new().value("x")];
        let cases: [(_, &[u8]); 8] = [
            (Ok(Verdict::done([])), b"\0"),
            (
                Ok(Verdict::done(outputs)),
                b"\0\x01\0\0\0t\0\0\0\0\xff\xff\xff\xff\x01\0\0\0\x01\0\0\0h\x01\0\0\0v\
                  \xff\xff\xff\xff\xff\xff\xff\xff\x01\0\0\0x\0\0\0\0",
            ),
            (Ok(Verdict::retry("r")), b"\x01\xff\xff\xff\xff\xff\xff\xff\xffr"),
            (Ok(Verdict::retry_after(Duration::from_millis(2), "")), b"\x01\x02\0\0\0\0\0\0\0"),
            (Ok(Verdict::retry_after(Duration::MAX, "")), b"\x01\xfe\xff\xff\xff\xff\xff\xff\xff"),
            (Ok(Verdict::dead_letter("no")), b"\x02no"),
            (Ok(Verdict::drop("no")), b"\x03no"),
            (Err("no".to_owned()), b"\x04no"),
        ];
        for (result, expected) in cases {
            assert_eq!(handled(&result, true).1, [expected; 2], "{result:?}");
        }
    }
}
