//! Applies the broker's responses, and the end of a stream, to a producer's *queue*: its unsent and
//! unacknowledged batches for one shard.
//!
//! An idempotent producer registers with the broker to get an *identity*, and numbers the records
//! of each partition with *sequences*. This file relies on two guarantees of the broker:
//!
//! - It responds to the frames of a stream in order, and checks the batches of a partition in
//!   order. So the batches after a rejected one have a sequence gap, and are never appended.
//! - A batch that is resent with its sequence is appended only once.
//!
//! A batch is *open* while it accepts records, and then *closed*. An *order group* is a set of
//! records that keep their order, such as those of one partition. A *permit* stands for one byte of
//! the producer's buffer.

use logmill_wire::{Ack, ErrorCode};

use super::super::delivery::Failed;
use super::{AckCell, InFlightBatch, Part, Queue};
use crate::Error;

/// The reason that a producer cannot continue on its current stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) enum StreamFailure {
    /// The stream has failed. The producer may be able to continue on another one, with the same
    /// identity.
    Stream(Error),
    /// The producer's sequences do not match the broker's, so the producer has to register again.
    Identity(Error),
}

/// What is known about the batches that were in flight when a stream ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in super::super) enum InFlightOutcome {
    /// The broker may have appended any of them.
    Unknown,
    /// The broker has appended none of them from this stream.
    NotAppended,
}

impl From<Error> for StreamFailure {
    fn from(error: Error) -> Self {
        Self::Stream(error)
    }
}

impl Queue {
    /// Applies the broker's ack or rejection to the request with this ID. An error means that the
    /// stream cannot be used any further.
    pub(in super::super) fn handle_response(
        &mut self,
        request: u64,
        response: Result<Ack, Error>,
    ) -> Result<(), StreamFailure> {
        let unknown =
            || Error::Protocol(format!("response to request {request}, which is not in flight"));
        let batch = self.sent.remove(&request).ok_or_else(unknown)?;
        match response {
            Ok(ack) => self.handle_ack(request, batch, ack),
            Err(error) if self.idempotent => self.handle_rejection(request, batch, error),
            Err(error) => {
                self.fail_sent(batch, &error);
                Ok(())
            }
        }
    }

    /// Records the ack for the next part of a request, and completes the request once all its parts
    /// have one.
    fn handle_ack(
        &mut self,
        request: u64,
        mut batch: InFlightBatch,
        ack: Ack,
    ) -> Result<(), StreamFailure> {
        let next_part = batch.parts.get(batch.acks.len());
        if !next_part.is_some_and(|part| ack_matches(&ack, part)) {
            let error = Error::Protocol("ack does not match its batch".to_owned());
            self.fail_sent(batch, &error);
            return Err(error.into());
        }

        batch.acks.push(ack);
        if batch.acks.len() < batch.parts.len() {
            self.sent.insert(request, batch);
            return Ok(());
        }

        for (part, ack) in batch.parts.iter().zip(batch.acks.drain(..)) {
            let queue = &mut self.queues[part.partition as usize];
            if let Some(end) = part.end() {
                queue.next = queue.next.max(end);
            }
            resolve(&part.response, Ok(ack));
        }
        self.finish(batch);
        Ok(())
    }

    /// Handles the rejection of an idempotent producer's request: resends it, fails its records, or
    /// ends the stream.
    ///
    /// If the stream ends, a request that is still undecided is put back among the sent ones, so
    /// that it is resent or failed together with them.
    fn handle_rejection(
        &mut self,
        request: u64,
        mut batch: InFlightBatch,
        error: Error,
    ) -> Result<(), StreamFailure> {
        let code = error.code();
        let was_sent_before = batch.tries > 1;
        if code == Some(ErrorCode::SequenceGap)
            && let Some(partition) = batch.only_partition()
            && self.queues[partition as usize].rewinding
        {
            // The batch has a sequence gap only because an earlier batch was rejected.
            batch.tries = 0;
            self.requeue(batch);
            return Ok(());
        }

        // Only sending the batch again can determine its outcome.
        let is_undetermined =
            !error.has_no_side_effects() || (was_sent_before && error.is_retryable());
        // Opening another stream finds the shard or broker that has the topic now.
        let has_moved = matches!(code, Some(ErrorCode::NotOwner | ErrorCode::OtherShard));
        if is_undetermined || has_moved || code == Some(ErrorCode::Fenced) {
            self.sent.insert(request, batch);
            return Err(StreamFailure::Stream(error));
        }

        match code {
            Some(ErrorCode::SequenceGap | ErrorCode::UnknownProducer) => {
                self.sent.insert(request, batch);
                return Err(StreamFailure::Identity(error));
            }
            Some(ErrorCode::Duplicate) => self.fail_sent(batch, &error),
            _ if was_sent_before => {
                // An earlier try may have used the batch's sequences, so no other batch can have
                // them.
                self.fail_sent(batch, &Error::OutcomeUnknown { reason: error.to_string() });
                return Err(StreamFailure::Identity(error));
            }
            _ => {
                // The batch certainly was not appended, so later batches take over its sequences.
                for part in &batch.parts {
                    if let Some(first) = part.first_sequence {
                        self.queues[part.partition as usize].rewind_to(first);
                    }
                }
                match batch.retain_before(&error) {
                    Some(permits) => {
                        self.room.add_permits(permits as usize);
                        self.requeue(batch);
                    }
                    None => self.fail_sent(batch, &error),
                }
            }
        }
        Ok(())
    }

    /// Fails a sent batch with this error.
    fn fail_sent(&mut self, batch: InFlightBatch, error: &Error) {
        batch.fail(error);
        self.finish(batch);
    }

    /// Completes a sent request whose records have their outcome: releases its permits, and lets
    /// its partitions send their next batches.
    fn finish(&mut self, batch: InFlightBatch) {
        self.release(&batch);
        for part in &batch.parts {
            self.queues[part.partition as usize].in_flight -= 1;
            self.resume_partition(part.partition);
        }
    }

    /// Releases the buffer permits of a completed request. If it was the last outstanding one of
    /// its order group, the group's open batch may now be closed and sent.
    fn release(&mut self, batch: &InFlightBatch) {
        self.room.add_permits(batch.permits as usize);
        let Some(index) = batch.group else { return };
        let group = &mut self.groups[index];
        group.outstanding -= 1;
        if group.outstanding == 0 && group.open.is_some() {
            self.due.push_back(index);
        }
    }

    /// Moves a sent request back to the waiting ones, so that it is resent.
    fn requeue(&mut self, mut batch: InFlightBatch) {
        batch.acks.clear();
        for part in &batch.parts {
            self.queues[part.partition as usize].in_flight -= 1;
        }
        match batch.only_partition() {
            Some(partition) => {
                self.queues[partition as usize].requeue(batch);
                self.resume_partition(partition);
            }
            None => self.atomic.push_front(batch),
        }
    }

    fn resume_partition(&mut self, partition: u32) {
        self.queues[partition as usize].renumber();
        self.mark_ready(partition);
    }

    /// Removes and returns all closed batches that are not in flight.
    fn take_waiting(&mut self) -> Vec<InFlightBatch> {
        let waiting = self.queues.iter_mut().flat_map(|queue| queue.waiting.drain(..));
        waiting.chain(self.atomic.drain(..)).collect()
    }

    fn close_all_batches(&mut self) {
        for group in 0..self.groups.len() {
            self.close_batch(group);
        }
    }

    /// Fails all open and waiting batches with this error. Call this only if none of them has ever
    /// been sent.
    pub(in super::super) fn fail_unsent(&mut self, error: &Error) {
        self.close_all_batches();
        for batch in self.take_waiting() {
            batch.fail(error);
            self.release(&batch);
        }
    }

    /// Queues the in-flight batches to be resent, after their stream has ended.
    pub(in super::super) fn suspend(&mut self, in_flight: InFlightOutcome) {
        for (_, mut batch) in std::mem::take(&mut self.sent) {
            if in_flight == InFlightOutcome::NotAppended && batch.tries == 1 {
                batch.tries = 0;
            }
            self.requeue(batch);
        }
    }

    /// Restarts the sequences, because the producer gets a new identity. Call this while nothing is in
    /// flight.
    ///
    /// The broker could not recognize a batch that it has appended under the old identity. So batches
    /// that may have been appended fail with an unknown outcome, and only the others are sent.
    pub(in super::super) fn renew(&mut self, reason: &Error) {
        let unknown = Error::OutcomeUnknown { reason: reason.to_string() };
        // If the broker did not know the producer, it has appended nothing from the last stream. So
        // only a batch with an earlier try may have been appended.
        let doubtful_tries = if reason.code() == Some(ErrorCode::UnknownProducer) { 2 } else { 1 };

        let batches = self.take_waiting();
        for queue in &mut self.queues {
            queue.next = 0;
            queue.rewinding = false;
        }
        for mut batch in batches {
            if batch.tries >= doubtful_tries {
                batch.fail(&unknown);
                self.release(&batch);
                continue;
            }
            batch.tries = 0;
            for part in &mut batch.parts {
                part.first_sequence = None;
            }
            self.enqueue(batch);
        }
    }

    /// Fails the producer permanently, with all its remaining batches. Unsent batches had no
    /// effect, while the outcome of a sent one may be unknown.
    pub(in super::super) fn fail(&mut self, error: &Error) {
        let unsent = error.for_unsent();
        let in_flight = error.for_in_flight();
        let unknown = Error::OutcomeUnknown { reason: error.to_string() };
        for batch in std::mem::take(&mut self.sent).into_values() {
            batch.fail(if batch.tries > 1 { &unknown } else { &in_flight });
        }
        self.close_all_batches();
        for batch in self.take_waiting() {
            batch.fail(if batch.tries > 0 { &unknown } else { &unsent });
        }
        self.failed = Some(unsent);
        self.room.close();
    }
}

/// Returns whether an ack is plausible for a batch: it has the batch's partition, its offsets do not
/// overflow, and its duplicates are records of the batch.
fn ack_matches(ack: &Ack, part: &Part) -> bool {
    let records = part.batch.record_count();
    let indices = ack.duplicates.iter().map(|duplicate| duplicate.index);
    ack.partition == part.partition
        && ack.base_offset.checked_add(u64::from(records)).is_some()
        && indices.max().is_none_or(|index| index < records)
}

/// Sets the outcome of a batch, which wakes the handles of its records.
pub(super) fn resolve(response: &AckCell, result: Result<Ack, Failed>) {
    // A batch is in only one collection and leaves it with its response, so this is set once.
    let _ = response.set(result);
}
