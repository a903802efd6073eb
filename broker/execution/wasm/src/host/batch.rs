//! The *batch call*, in which a consumer handles many records or timers in one call.
//!
//! An *attempt* is one try at handling a record or timer. The consumer makes one after the other,
//! and a [`BatchDriver`] *settles* each, by taking its result, and begins the next.
//!
//! Crossing the boundary between the broker and the module's code, the *guest*, costs per call and
//! per field, but hardly per byte. A guest that exports `batch-handler` crosses it once per
//! attempt, with one buffer each way. Any other is called through `handle` and `on-timer`. Either
//! way, each attempt has its own limits, random bytes, log and verdict.

mod encoding;

use std::any::Any;

use logmill_model::{
    Clocks, EncodedRecord, LogLevel, Message, Offset, Timer, Timestamp, TopicName, VerdictRef,
};
use wasmtime::Store;

use super::{Host, forward_lines};
use crate::bindings::logmill::batch::batch_source;
use crate::guest::Guest;
use crate::limits::InputSize;
use crate::{Failure, Limits, Seed, StateBackend, failure, from_guest, to_guest};

/// An attempt at a record or timer. Most fields are those of a [`Message`].
#[derive(Clone, Copy)]
pub struct Attempt<'a> {
    /// The record's topic.
    pub topic: &'a TopicName,
    /// The record's partition.
    pub partition: u32,
    /// The record's offset.
    pub offset: Offset,
    /// The record itself. If an output copies one of its headers that is marked as application
    /// data, the copy is marked too, so that the broker does not interpret its name.
    pub record: &'a EncodedRecord,
    /// The timer that fired, if the attempt is for one. The guest then gets it instead of the
    /// record.
    pub timer: Option<&'a Timer>,
    /// When the record was appended, if that is known.
    pub append_ts: Option<Timestamp>,
    /// The number of this attempt at the record, starting at 1.
    pub number: u32,
    /// Whether the record has no attempts left if this one fails.
    pub is_last: bool,
    /// When the first attempt at the record failed; `None` in the first attempt.
    pub first_failed_ts: Option<Timestamp>,
    /// The time that the guest sees. During the attempt, it advances only with the results of HTTP
    /// calls.
    pub now: Timestamp,
    /// The event time of the record or timer, as in [`StateBackend::event_time`].
    pub event_ts: Timestamp,
    /// The lane's processing time and watermark, as in [`StateBackend::clocks`].
    pub clocks: Clocks,
}

impl<'a> Attempt<'a> {
    /// Creates a first attempt at `record`, as offset 0 of partition 0 of `topic`, with all times
    /// zero.
    pub fn new(topic: &'a TopicName, record: &'a EncodedRecord) -> Self {
        Self {
            topic,
            partition: 0,
            offset: Offset::ZERO,
            record,
            timer: None,
            append_ts: Some(Timestamp::ZERO),
            number: 1,
            is_last: false,
            first_failed_ts: None,
            now: Timestamp::ZERO,
            event_ts: Timestamp::ZERO,
            clocks: Clocks::default(),
        }
    }

    /// Copies the record and its metadata into the [`Message`] that a guest's `handle` function
    /// receives.
    pub fn to_message(&self) -> Message {
        Message {
            topic: self.topic.clone(),
            partition: self.partition,
            offset: Some(self.offset),
            record: self.record.to_record(),
            append_ts: self.append_ts,
            attempt: self.number,
            first_failed_ts: self.first_failed_ts,
        }
    }
}

/// Supplies the attempts of a batch call, and receives their results. Its methods are called on the
/// guest's thread.
pub trait BatchDriver: Any + Send {
    /// Returns the current attempt. Like `seed` and `log`, this is not called after the last
    /// attempt is settled.
    fn attempt(&self) -> Attempt<'_>;

    /// Returns the random seed of the current attempt.
    fn seed(&self) -> Seed;

    /// Returns the module's state for the current attempt. With `None`, the state is empty, every
    /// idempotency key is free, and changes are discarded, as in
    /// [`CallContext::state`](crate::CallContext::state).
    fn state(&mut self) -> Option<&mut dyn StateBackend>;

    /// Receives a log line of the current attempt, before its result.
    fn log(&mut self, level: LogLevel, text: &str);

    /// Called about every millisecond, so that the driver need not read a clock for each attempt.
    fn tick(&mut self) {}

    /// Ends the current attempt with its `result`. An error here is one that the guest returned, so
    /// the instance is still usable.
    ///
    /// Returns whether another attempt has begun. If `must_end` is set, none may begin, because the
    /// instance [needs a replacement](crate::Instance::needs_replacement).
    fn settle(&mut self, result: Result<VerdictRef<'_>, Failure>, must_end: bool) -> bool;
}

/// A running batch call.
pub(crate) struct Batch {
    pub driver: Box<dyn BatchDriver>,
    /// Whether the guest gets no further attempt, because the last one is settled or has claimed a
    /// key that is busy.
    pub has_ended: bool,
    limits: Limits,
}

impl Batch {
    pub(crate) fn new(driver: Box<dyn BatchDriver>, limits: Limits) -> Self {
        Self { driver, has_ended: false, limits }
    }

    /// Fails if the batch call has ended, so that there is no current attempt.
    #[inline]
    pub(crate) fn check_open(&self) -> Result<(), Failure> {
        if self.has_ended {
            return Err(failure::misuse("continues after `settle` returned nothing"));
        }
        Ok(())
    }
}

/// Calls the guest for each attempt of the batch in `store`, until the driver ends it. An error
/// leaves the current attempt unsettled.
pub(crate) fn run(guest: &Guest, store: &mut Store<Host>) -> wasmtime::Result<()> {
    if let Guest::Consumer { batch: Some(exports), .. } = guest {
        let first = encoding::attempt(&store.data().open_batch()?.driver.attempt());
        return exports.call_handle_batch(store, &first);
    }
    loop {
        let attempt = store.data().open_batch()?.driver.attempt();
        let progress = to_guest::attempt(attempt.number, attempt.is_last, attempt.first_failed_ts);
        let returned = match attempt.timer.cloned() {
            Some(timer) => guest.on_timer(&timer, progress, store)?,
            None => guest.handle(&attempt.to_message(), progress, store)?,
        };
        let returned =
            returned.unwrap_or_else(|| Err("the module has no such function".to_owned()));
        let host = store.data_mut();
        let verdict = match &returned {
            Ok(verdict) => Ok(from_guest::verdict(verdict, host.requests.bytes_left())?),
            Err(text) => Err(text.as_str()),
        };
        if host.end_attempt(verdict, |_| ())?.is_none() {
            return Ok(());
        }
    }
}

impl Host {
    /// Returns the running batch call. Fails if there is none, or if it has ended.
    #[inline]
    fn open_batch(&self) -> Result<&Batch, Failure> {
        let batch = self.batch.as_ref().ok_or_else(outside_batch)?;
        batch.check_open()?;
        Ok(batch)
    }

    /// Settles the current attempt with what the guest has `returned`: a verdict, or the text of an
    /// error. If the driver begins another attempt, resets the limits and returns `convert` of it.
    /// Returns `None` if the batch call has ended.
    #[inline]
    fn end_attempt<T>(
        &mut self,
        returned: Result<VerdictRef<'_>, &str>,
        convert: impl FnOnce(&Attempt<'_>) -> T,
    ) -> Result<Option<T>, Failure> {
        let Batch { driver, has_ended, limits } = self.batch.as_mut().ok_or_else(outside_batch)?;
        let result = match returned {
            Ok(verdict) => Ok(self.requests.complete(verdict, || driver.attempt().record)),
            Err(text) => match failure::returned(text, &self.budget) {
                failure if failure.instance_lost => return Err(failure),
                failure => Err(failure),
            },
        };
        forward_lines(&self.lines, self.is_waiting, &mut |level, text| driver.log(level, text));
        self.budget.end();

        // An attempt with a busy claim stays unsettled, and ends the batch.
        *has_ended = self.has_busy_claim || !driver.settle(result, self.budget.is_running_low());
        let deadline_ms = limits.deadline_ms;
        if *has_ended {
            // The last attempt may have left no time in which to return.
            self.begin(self.now, deadline_ms);
            return Ok(None);
        }

        let attempt = driver.attempt();
        let now = attempt.now;
        let input = InputSize::from_record(attempt.record);
        let next = convert(&attempt);
        self.begin(now, deadline_ms);
        self.set_input(input);
        Ok(Some(next))
    }
}

impl batch_source::Host for Host {
    fn settle(&mut self, verdict: Vec<u8>) -> wasmtime::Result<Vec<u8>> {
        let fuel = self.open_batch()?.limits.fuel();
        let returned = encoding::verdict(&verdict, self.requests.bytes_left(), fuel)?;
        Ok(self.end_attempt(returned, encoding::attempt)?.unwrap_or_default())
    }
}

/// The failure for a guest that calls `settle` while no batch call is running.
#[cold]
pub(crate) fn outside_batch() -> Failure {
    failure::misuse("calls `settle` outside `handle-batch`")
}
