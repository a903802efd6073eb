//! Sends records as they are read, with many in flight, and counts the durable ones.

use std::collections::VecDeque;

use anyhow::anyhow;
use logmill_client::{Ack, DeliveryHandle, Error, Producer};
use logmill_model::Record;

use crate::Result;
use crate::error::client_message;
use crate::input::{Line, Records};
use crate::pointer_misses::PointerMisses;

/// The number of unacknowledged records at which reading pauses. The producer limits their bytes.
const IN_FLIGHT_MAX: usize = 16 * 1024;

/// The totals of the records that became durable.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct Sent {
    pub(crate) records: u64,
    /// The number of records that the broker recognized as duplicates by their idempotency keys.
    /// `records` includes them.
    pub(crate) duplicates: u64,
    /// The total size of the records' keys, values and headers, in bytes.
    pub(crate) bytes: u64,
    /// The counts of input lines in which a JSON pointer to the key or a header had no match.
    pub(crate) misses: PointerMisses,
}

/// Produces all records, and returns when they are durable. Calls `progress` with the number of
/// durable records after each ack.
///
/// Stops at the first unreadable or rejected line, after waiting for the acks of all records in
/// flight. The error includes the number of records that were produced.
pub(crate) async fn send_all(
    producer: &Producer,
    partition: Option<u32>,
    mut records: Records,
    progress: &mut (dyn FnMut(u64) + Send),
) -> Result<Sent> {
    let mut sending = Sending {
        producer,
        partition,
        unit: records.unit(),
        in_flight: VecDeque::new(),
        sent: Sent::default(),
        after_stop: 0,
        stop: None,
    };
    let mut is_reading = true;
    while is_reading || !sending.in_flight.is_empty() {
        tokio::select! {
            ack = sending.next_ack(), if !sending.in_flight.is_empty() => {
                sending.settle(ack);
                progress(sending.sent.records);
            }
            group = records.next(), if is_reading && sending.in_flight.len() < IN_FLIGHT_MAX => {
                match group {
                    Some(Ok(lines)) => sending.send(lines).await,
                    // An unreadable line comes after all lines that were sent.
                    Some(Err(stop)) => sending.stop_at(u64::MAX, stop.to_string()),
                    None => is_reading = false,
                }
            }
        }
        is_reading &= sending.stop.is_none();
    }

    let Some(FailedLine { why, .. }) = sending.stop else {
        return Ok(Sent { misses: records.misses().await, ..sending.sent });
    };
    let before = match sending.sent.records - sending.after_stop {
        1 => "1 record was".to_owned(),
        records => format!("{records} records were"),
    };
    let after = match sending.after_stop {
        0 => String::new(),
        records => format!(", and {records} after it"),
    };
    Err(anyhow!("{why}; {before} produced before it{after}"))
}

/// Sends a record to `partition`, or with `None` to the one that the producer chooses by its key.
pub(super) async fn send(
    producer: &Producer,
    partition: Option<u32>,
    record: Record,
) -> Result<DeliveryHandle, Error> {
    match partition {
        Some(partition) => producer.send_to(partition, record).await,
        None => producer.send(record).await,
    }
}

fn content_bytes(record: &Record) -> u64 {
    let parts = [&record.key, &record.value];
    let headers = record.headers.iter().map(|header| header.name.len() + header.value.len());
    let bytes = parts.into_iter().flatten().map(|part| part.len()).chain(headers).sum::<usize>();
    bytes as u64
}

/// The state of [`send_all`].
struct Sending<'a> {
    producer: &'a Producer,
    partition: Option<u32>,
    /// What the number of a line counts; see [`Records::unit`].
    unit: &'static str,
    /// The records that await their ack, in the order of sending.
    in_flight: VecDeque<InFlight>,
    sent: Sent,
    /// The number of records after the failed line that were already in flight, and became durable.
    after_stop: u64,
    /// The first line that failed, if any has.
    stop: Option<FailedLine>,
}

/// An input line that could not be read or produced.
struct FailedLine {
    line: u64,
    /// The error message, which names the line.
    why: String,
}

/// A record that was sent, with its line number and size.
struct InFlight {
    line: u64,
    bytes: u64,
    delivery: DeliveryHandle,
}

impl Sending<'_> {
    /// Sends the records of these lines, and stops early if one fails.
    async fn send(&mut self, lines: Vec<Line>) {
        for Line { number, record } in lines {
            let bytes = content_bytes(&record);
            match send(self.producer, self.partition, record).await {
                Ok(delivery) => {
                    self.in_flight.push_back(InFlight { line: number, bytes, delivery });
                }
                Err(error) => return self.on_error(number, &error),
            }
            // The topic may reject a record of this size. It has a batch of its own, whose
            // rejection would not stop the following lines, so wait for its ack.
            if bytes > logmill_model::limits::VALUE_BYTES_DEFAULT as u64 {
                while !self.in_flight.is_empty() {
                    let ack = self.next_ack().await;
                    self.settle(ack);
                }
                if self.stop.is_some() {
                    return;
                }
            }
        }
    }

    /// Waits for the ack of the oldest record in flight. Cancel safe.
    async fn next_ack(&self) -> Result<Ack, Error> {
        let oldest = self.in_flight.front().expect("called only with records in flight");
        oldest.delivery.wait().await
    }

    /// Removes the oldest record in flight, and accounts for its ack or error.
    fn settle(&mut self, ack: Result<Ack, Error>) {
        let Some(InFlight { line, bytes, .. }) = self.in_flight.pop_front() else { return };
        match ack {
            Ok(ack) => {
                self.sent.records += 1;
                self.sent.duplicates += u64::from(ack.duplicate);
                self.sent.bytes += bytes;
                if self.stop.as_ref().is_some_and(|stop| stop.line < line) {
                    self.after_stop += 1;
                }
            }
            Err(error) => self.on_error(line, &error),
        }
    }

    fn on_error(&mut self, line: u64, error: &Error) {
        self.stop_at(line, format!("{} {line}: {}", self.unit, client_message(error)));
    }

    /// Records that a line has failed, unless an earlier one already has.
    fn stop_at(&mut self, line: u64, why: String) {
        if self.stop.as_ref().is_none_or(|stop| line < stop.line) {
            self.stop = Some(FailedLine { line, why });
        }
    }
}
