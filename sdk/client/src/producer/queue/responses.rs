//! Handles responses and the end of a stream.
//!
//! This relies on two guarantees. First, the broker responds to the frames of a stream in order and
//! checks the batches of a partition in order, so the batches after a rejected one have a sequence
//! gap and are never appended. Second, a batch resent with its sequence is appended only once.

use logmill_wire::{Ack, ErrorCode};

use super::super::delivery::Failed;
use super::{AckCell, InFlightBatch, Part, Queue};
use crate::Error;

/// Why a stream failed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) enum StreamFailure {
    /// Another stream may work.
    Stream(Error),
    /// The producer's sequences don't match the broker's: it has to register again.
    Identity(Error),
}

impl From<Error> for StreamFailure {
    fn from(error: Error) -> Self {
        Self::Stream(error)
    }
}

impl Queue {
    /// Handles the response to a batch.
    pub(in super::super) fn handle_response(
        &mut self,
        request: u64,
        response: Result<Ack, Error>,
    ) -> Result<(), StreamFailure> {
        let unknown =
            || Error::Protocol(format!("response to request {request}, which is not in flight"));
        let batch = self.sent.remove(&request).ok_or_else(unknown)?;
        match response {
            Ok(ack) => return self.handle_ack(request, batch, ack),
            Err(error) if self.idempotent => return self.handle_rejection(request, batch, error),
            Err(error) => self.fail_sent(batch, &error),
        }
        Ok(())
    }

    fn handle_ack(
        &mut self,
        request: u64,
        mut batch: InFlightBatch,
        ack: Ack,
    ) -> Result<(), StreamFailure> {
        let fits = batch.parts.get(batch.acks.len()).is_some_and(|part| fits(&ack, part));
        if !fits {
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
            queue.next = part.end().map_or(queue.next, |end| end.max(queue.next));
            resolve(&part.response, Ok(ack));
        }
        self.finish(batch);
        Ok(())
    }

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
            // It has a gap only because an earlier batch was rejected.
            batch.tries = 0;
            self.requeue(batch);
            return Ok(());
        }
        // Sending it again determines its outcome.
        let is_undetermined =
            !error.has_no_side_effects() || (was_sent_before && error.is_retryable());
        // Another stream finds where the topic is now.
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
                // It may have used its sequences, so no other batch can have them.
                self.fail_sent(batch, &Error::OutcomeUnknown { reason: error.to_string() });
                return Err(StreamFailure::Identity(error));
            }
            _ => {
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

    /// Removes a sent batch that has its response.
    fn finish(&mut self, batch: InFlightBatch) {
        self.release(&batch);
        for part in &batch.parts {
            self.queues[part.partition as usize].in_flight -= 1;
            self.resume_partition(part.partition);
        }
    }

    /// Releases the permits of a completed batch, and the batch that waits for it in its group.
    fn release(&mut self, batch: &InFlightBatch) {
        self.room.add_permits(batch.permits as usize);
        let Some(at) = batch.group else { return };
        let group = &mut self.groups[at];
        group.outstanding -= 1;
        if group.outstanding == 0 && group.open.is_some() {
            self.due.push_back(at);
        }
    }

    /// Queues a sent batch again.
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

    /// Takes the batches that are not in flight.
    fn take_waiting(&mut self) -> Vec<InFlightBatch> {
        let waiting = self.queues.iter_mut().flat_map(|queue| queue.waiting.drain(..));
        waiting.chain(self.atomic.drain(..)).collect()
    }

    /// Fails all batches, none of which was sent.
    pub(in super::super) fn fail_unsent(&mut self, error: &Error) {
        (0..self.groups.len()).for_each(|group| self.close_batch(group));
        for batch in self.take_waiting() {
            batch.fail(error);
            self.release(&batch);
        }
    }

    /// Queues in-flight batches to be resent after the stream has ended. `may_be_appended` is false
    /// if none of them can have been appended.
    pub(in super::super) fn suspend(&mut self, may_be_appended: bool) {
        for (_, mut batch) in std::mem::take(&mut self.sent) {
            if !may_be_appended && batch.tries == 1 {
                batch.tries = 0;
            }
            self.requeue(batch);
        }
    }

    /// The producer got a new identity, and its sequences restart. The outcome of batches that may
    /// have been appended stays unknown; the others continue. Call this while nothing is in flight.
    pub(in super::super) fn renew(&mut self, reason: &Error) {
        let unknown = Error::OutcomeUnknown { reason: reason.to_string() };
        // Batches after one that was rejected because of an unknown producer were not appended
        // either.
        let appended = if reason.code() == Some(ErrorCode::UnknownProducer) { 2 } else { 1 };
        let batches = self.take_waiting();
        for queue in &mut self.queues {
            (queue.next, queue.rewinding) = (0, false);
        }
        for mut batch in batches {
            if batch.tries >= appended {
                batch.fail(&unknown);
                self.release(&batch);
                continue;
            }
            batch.tries = 0;
            batch.parts.iter_mut().for_each(|part| part.first_sequence = None);
            self.enqueue(batch);
        }
    }

    /// Fails everything that is left. Unsent batches had no effect; the outcome of in-flight ones
    /// is unknown.
    pub(in super::super) fn fail(&mut self, error: &Error) {
        let unsent = error.for_unsent();
        let in_flight = error.for_in_flight();
        let unknown = Error::OutcomeUnknown { reason: error.to_string() };
        for batch in std::mem::take(&mut self.sent).into_values() {
            batch.fail(if batch.tries > 1 { &unknown } else { &in_flight });
        }
        (0..self.groups.len()).for_each(|group| self.close_batch(group));
        for batch in self.take_waiting() {
            batch.fail(if batch.tries > 0 { &unknown } else { &unsent });
        }
        self.failed = Some(unsent);
        self.room.close();
    }
}

fn fits(ack: &Ack, part: &Part) -> bool {
    let records = part.batch.record_count();
    let indices = ack.duplicates.iter().map(|duplicate| duplicate.index);
    ack.partition == part.partition
        && ack.base_offset.checked_add(u64::from(records)).is_some()
        && indices.max().is_none_or(|index| index < records)
}

pub(super) fn resolve(response: &AckCell, result: Result<Ack, Failed>) {
    // A batch is in only one collection and leaves it with its response, so this is set once.
    let _ = response.set(result);
}
