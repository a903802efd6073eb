//! The test driver, which calls a module natively as one lane of the broker would.
//!
//! A *source* is a topic that the module reads. An *attempt* is one try at a record or timer, and
//! has one *run* of the handler for each HTTP call that it waits for, and a final one. The
//! *watermark* is the event time up to which the input counts as complete.

use std::collections::BTreeMap;
use std::mem;
use std::panic::{self, AssertUnwindSafe};
use std::time::Duration;

use super::calls::{CallHistory, Run};
use super::checks::Checks;
use super::entries::{Attempt, EntryId, Stored};
use super::times::parse_time_ms;
use super::{Fetch, State, TestHost, with_state};
use crate::error::{INVALID_RECORD_PREFIX, with_invalid_record_verdict};
use crate::http::{CallError, Response};
use crate::stream::{StreamModule, TimeDomain, Timer, as_ms};
use crate::{Consumer, Context, Message, Output, Position, Result, Verdict};

/// The time at which a driver starts: 2030-01-01T00:00:00Z. It is later than the event times of
/// most tests, and is the start of a window for most window sizes.
const START_MS: u64 = 1_893_456_000_000;
/// A record does not move the watermark if its event time is more than this many milliseconds ahead
/// of the clock.
const FUTURE_MS_MAX: u64 = 60_000;
/// The default of a deployment's `max_attempts`.
const ATTEMPTS_MAX: u32 = 5;
/// The most runs of one attempt. This ends the test if a handler never builds the same HTTP request
/// twice.
const RUNS_MAX: u32 = 100;
/// The topic name in the [`Position`] of a timer, which identifies the timer when it claims an
/// idempotency key.
const TIMERS_TOPIC: &str = "test.timers";

/// The source of a record's event time, like a deployment's `event_time`. Times are whole milliseconds
/// since the Unix epoch, or RFC 3339.
#[derive(Debug, Clone, Copy)]
pub enum EventTime {
    /// The event time is the record's create time. Also use this for a deployment whose
    /// `event_time` is `upstream`.
    CreateTime,
    /// The event time is in the record's first header of this name.
    Header(&'static str),
    /// The event time is at this JSON pointer into the record's value. For a tombstone, it is the
    /// watermark. Needs the feature `json`.
    #[cfg(feature = "json")]
    Json(&'static str),
    /// The event time is the result of this function, in milliseconds since the Unix epoch.
    With(fn(&Message) -> Result<u64>),
}

impl EventTime {
    /// Returns the event time of a record, or `None` if the time is in the value and the record is
    /// a tombstone.
    fn extract(self, message: &Message) -> Result<Option<u64>> {
        let parse = |bytes: &[u8]| parse_time_ms(bytes).context("not milliseconds or RFC 3339");
        let time_ms = match self {
            Self::CreateTime => Ok(message.create_time_ms),
            Self::Header(name) => parse(message.header(name).context("no such header")?),
            #[cfg(feature = "json")]
            Self::Json(_) if message.value.is_none() => return Ok(None),
            #[cfg(feature = "json")]
            Self::Json(pointer) => match message.json::<serde_json::Value>()?.pointer(pointer) {
                Some(serde_json::Value::String(text)) => parse(text.as_bytes()),
                found => found.and_then(serde_json::Value::as_u64).context("no such number"),
            },
            Self::With(extract) => extract(message),
        };
        time_ms.map(Some)
    }
}

/// The record or timer that a module was called with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// A record, for `handle`.
    Record(Message),
    /// A timer, for `on_timer`.
    Timer(Timer),
}

/// The cause of a failed attempt at a record or timer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// The broker's name for the cause, such as `error`, `missing-key`, `state-limit` or
    /// `invalid-record`.
    pub reason: &'static str,
    /// The text of the module's error, or a description of the cause.
    pub detail: String,
}

/// One attempt at a record or timer that a [`TestDriver`] has made, with its result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Call {
    /// The record or timer that the module handled.
    pub input: Input,
    /// The module's verdict, or the reason that the attempt failed without one.
    pub result: Result<Verdict, Failure>,
    /// The HTTP calls that this attempt has sent. Calls whose stored responses it has reused are
    /// not listed.
    pub fetches: Vec<Fetch>,
}

/// The state that a record or timer keeps between its attempts.
#[derive(Debug)]
struct Progress {
    position: Position,
    /// The seed of the random bytes, with which each run starts again.
    seed: u64,
    history: CallHistory,
}

/// Runs a module natively, with the broker's rules for verdicts, clocks, timers and limits.
///
/// ```
/// use logmill_module::testing::TestDriver;
/// use logmill_module::{prelude::*, stream::*};
///
/// const ORDER: ValueState<String> = ValueState::new("order");
///
/// /// Cancels each order that is not paid within a minute.
/// struct Payments;
///
/// impl StreamModule for Payments {
///     fn init(_config: &Config) -> Result<Self> {
///         Ok(Self)
///     }
///
///     fn handle(&mut self, message: Message) -> Result<Verdict> {
///         if message.topic == "paid" {
///             ORDER.delete();
///         } else {
///             let timeout = Due::timer(TimeDomain::Processing, keyed::processing_time_ms() + 60_000);
///             ORDER.set_until(&message.text()?.to_owned(), timeout)?;
///         }
///         Ok(Verdict::done([]))
///     }
///
///     fn on_timer(&mut self, timer: Timer) -> Result<Verdict> {
///         Ok(Verdict::done([Output::to("canceled").value(ORDER.fired(&timer)?)]))
///     }
/// }
///
/// let mut driver = TestDriver::new(Payments, ["orders", "paid"]);
/// driver.send("orders", Message::new("tea").with_key("1"));
/// driver.send("orders", Message::new("coffee").with_key("2"));
/// driver.send("paid", Message::new("").with_key("1"));
/// driver.advance(Duration::from_secs(61));
/// assert_eq!(driver.take_outputs(), [Output::to("canceled").value("coffee")]);
/// ```
///
/// - Each source has one partition, and all are read by one lane.
/// - Time passes only in [`advance`](Self::advance). It starts at 2030-01-01T00:00:00Z.
/// - Due timers fire before a method returns: those in processing time first, then by time, key and name.
/// - A record or timer that is not done changes nothing, and is not retried until you call
///   [`retry`](Self::retry). A panic of the module is a panic of the test.
/// - An [`Error::invalid_record`](crate::Error::invalid_record) from `handle` is the [`Failure`]
///   `invalid-record`. The broker retries neither that failure nor `missing-key`, so
///   [`retry`](Self::retry) stands for a redrive after them.
/// - The module does not read its own outputs.
/// - An HTTP call gets the result that you have supplied with [`respond`](Self::respond). As in the
///   broker, the handler then runs again from its start, and unsafe calls are pinned.
/// - Outputs and requests are checked as in the broker, except that all hosts and secrets are granted.
///
/// It contains a [`TestHost`], so create only one of either at a time.
#[derive(Debug)]
pub struct TestDriver<M> {
    module: M,
    handle: fn(&mut M, Message) -> Result<Verdict>,
    /// The module's handler of timers, or `None` for a consumer, which has none.
    on_timer: Option<fn(&mut M, Timer) -> Result<Verdict>>,
    host: TestHost,
    sources: BTreeMap<String, Source>,
    attempts_max: u32,
    /// The aliases and topics that the deployment grants as outputs, or `None` if it grants all.
    granted: Option<Vec<String>>,
    event_time: Option<EventTime>,
    /// The deployment's `grace`: how far the watermark stays behind the event times.
    grace_ms: u64,
    /// The time without a record after which a source no longer holds the watermark back, if any.
    idle_ms: Option<u64>,
    /// The [`state`](crate::state) of a consumer, by source topic. Each source has a separate one.
    states: BTreeMap<String, BTreeMap<String, Vec<u8>>>,
    /// The number of timers that have fired, which is the offset in the position of the next.
    timers_fired: u64,
    /// The number of records and timers that have had an attempt, which seeds their random bytes.
    inputs_seen: u64,
    /// The records and timers whose latest attempt was neither done nor a drop, as they were in
    /// that attempt. [`retry`](Self::retry) continues with their progress.
    failed: Vec<(Input, Progress)>,
    outputs: Vec<Output>,
    calls: Vec<Call>,
}

/// The progress of one source topic.
#[derive(Debug, Default)]
struct Source {
    next_offset: u64,
    /// The highest event time among the source's records, or `None` before the first.
    highest_event_ms: Option<u64>,
    /// The append time of the source's last record, or the start of the test if it has had none.
    active_ms: u64,
}

impl<M> TestDriver<M> {
    /// Creates a driver for a stream module that reads these topics. It has no event time, unless
    /// you call [`with_event_time`](Self::with_event_time).
    pub fn new<'a>(module: M, sources: impl IntoIterator<Item = &'a str>) -> Self
    where
        M: StreamModule,
    {
        Self { on_timer: Some(M::on_timer), ..Self::with_handler(module, M::handle, sources) }
    }

    /// Creates a driver for a consumer that reads these topics.
    pub fn for_consumer<'a>(module: M, sources: impl IntoIterator<Item = &'a str>) -> Self
    where
        M: Consumer,
    {
        Self::with_handler(module, M::handle, sources)
    }

    fn with_handler<'a>(
        module: M,
        handle: fn(&mut M, Message) -> Result<Verdict>,
        sources: impl IntoIterator<Item = &'a str>,
    ) -> Self {
        let sources = sources.into_iter().map(|topic| (topic.to_owned(), Source::default()));
        let driver = Self {
            module,
            handle,
            on_timer: None,
            host: TestHost::new(),
            sources: sources.collect(),
            attempts_max: ATTEMPTS_MAX,
            granted: None,
            event_time: None,
            grace_ms: 0,
            idle_ms: None,
            states: BTreeMap::new(),
            timers_fired: 0,
            inputs_seen: 0,
            failed: Vec::new(),
            outputs: Vec::new(),
            calls: Vec::new(),
        };
        driver.at_ms(START_MS)
    }

    /// Sets the time at which the test starts, in milliseconds since the Unix epoch. As in the
    /// broker, an event time that is more than a minute ahead of the clock does not move the
    /// watermark.
    #[must_use]
    pub fn at_ms(mut self, now_ms: u64) -> Self {
        for source in self.sources.values_mut() {
            source.active_ms = now_ms;
        }
        self.set_time_ms(now_ms);
        self
    }

    /// Sets the deployment's `event_time`. The watermark is then the lowest of the sources' highest
    /// event times, minus the grace; it stays 0 until each source has had a record.
    #[must_use]
    pub fn with_event_time(mut self, event_time: EventTime) -> Self {
        self.event_time = Some(event_time);
        with_state(|state| state.lane.watermark_ms = Some(0));
        self
    }

    /// Sets the deployment's `grace`: how far the watermark stays behind the event times, to allow
    /// for records that are out of order.
    #[must_use]
    pub fn with_grace(mut self, grace: Duration) -> Self {
        self.grace_ms = as_ms(grace);
        self
    }

    /// Sets the deployment's `idle`: a source without a record for this long no longer holds the
    /// watermark back. While all sources are idle, the watermark advances with the clock.
    #[must_use]
    pub fn with_idle(mut self, idle: Duration) -> Self {
        self.idle_ms = Some(as_ms(idle)).filter(|ms| *ms > 0);
        self
    }

    /// Sets the deployment's `out`, each as `[ALIAS=]TOPIC`. An output with any other
    /// name then fails as `not-granted`, as does an output without a topic unless there is exactly one.
    /// By default, all outputs are granted.
    #[must_use]
    pub fn with_outputs<'a>(mut self, outputs: impl IntoIterator<Item = &'a str>) -> Self {
        let name = |output: &str| output.split_once('=').map_or(output, |pair| pair.0).to_owned();
        self.granted = Some(outputs.into_iter().map(name).collect());
        self
    }

    /// Sets the deployment's `max_attempts`, which decides `is_last_attempt`. The default is 5.
    #[must_use]
    pub fn with_max_attempts(mut self, max_attempts: u32) -> Self {
        self.attempts_max = max_attempts;
        self
    }

    /// Adds an empty table, whose rows you [`send`](Self::send).
    #[must_use]
    pub fn with_table(self, topic: &str) -> Self {
        with_state(|state| state.lane.tables.insert(topic.to_owned(), BTreeMap::new()));
        self
    }

    /// Appends a record to a source or table, with the next offset and the current time as its
    /// append time. The module handles a source's record, and then the timers that have become due.
    ///
    /// # Panics
    /// If the topic is neither a source nor a table, or a table's record has no key.
    pub fn send(&mut self, topic: &str, message: Message) {
        let is_table = with_state(|state| {
            let Some(table) = state.lane.tables.get_mut(topic) else { return false };
            let key = message.key.clone().expect("a record of a table must have a key");
            match message.value.clone() {
                Some(value) => table.insert(key, value),
                None => table.remove(&key),
            };
            true
        });

        let now_ms = self.now_ms();
        let Some(source) = self.sources.get_mut(topic) else {
            assert!(is_table, "{topic:?} is neither a source nor a table of the driver");
            return;
        };
        let offset = Some(source.next_offset);
        source.next_offset += 1;
        let append_time_ms = Some(now_ms);
        let topic = topic.to_owned();
        let input =
            Input::Record(Message { topic, partition: 0, offset, append_time_ms, ..message });

        let progress = self.begin(&input);
        self.call(input, progress, 0);
        self.fire_timers();
    }

    /// Lets time pass, and fires each timer as it becomes due. With event time, the watermark stays
    /// unless a source becomes [idle](Self::with_idle).
    pub fn advance(&mut self, by: Duration) {
        let until_ms = self.now_ms().saturating_add(as_ms(by));
        while self.now_ms() < until_ms {
            self.set_time_ms(self.next_wakeup_ms().map_or(until_ms, |ms| ms.min(until_ms)));
            self.follow_sources();
            self.fire_timers();
        }
    }

    /// Moves the watermark forward to this time, and fires the timers before it. Use `u64::MAX` to
    /// close all windows.
    ///
    /// # Panics
    /// If there is no event time; the watermark then moves with [`advance`](Self::advance).
    pub fn advance_watermark(&mut self, to_ms: u64) {
        assert!(self.event_time.is_some(), "the driver has no event time; call `advance` instead");
        raise_watermark(to_ms);
        self.fire_timers();
    }

    /// Makes the next attempt at the input of an earlier [`Call`]. That attempt sees the current
    /// clocks, like a redriven dead letter, and must repeat the pinned HTTP calls of earlier
    /// attempts.
    pub fn retry(&mut self, mut input: Input) {
        let progress = match self.failed.iter().position(|(failed, _)| *failed == input) {
            Some(index) => self.failed.remove(index).1,
            None => self.begin(&input),
        };
        match &mut input {
            Input::Timer(timer) => timer.attempt += 1,
            Input::Record(message) => {
                message.attempt += 1;
                message.first_failed_time_ms =
                    message.first_failed_time_ms.or(message.append_time_ms);
            }
        }
        self.call(input, progress, 0);
        self.fire_timers();
    }

    /// Supplies the result of a later HTTP call. See [`TestHost::respond`].
    pub fn respond(&mut self, name: &str, result: Result<Response, CallError>) {
        self.host.respond(name, result);
    }

    /// Returns and clears the outputs of the attempts whose verdict was done.
    ///
    /// # Panics
    /// If an attempt has failed since the last [`take_calls`](Self::take_calls), so that a test
    /// cannot overlook the failure.
    #[track_caller]
    pub fn take_outputs(&mut self) -> Vec<Output> {
        let failed = self.calls.iter().find(|call| call.result.is_err());
        assert!(failed.is_none(), "an attempt has failed: {failed:?}");
        mem::take(&mut self.outputs)
    }

    /// Returns and clears the attempts that the driver has made, in order.
    pub fn take_calls(&mut self) -> Vec<Call> {
        mem::take(&mut self.calls)
    }

    /// Returns the names and values of the state entries of a record key.
    #[must_use]
    pub fn entries(&self, key: impl AsRef<[u8]>) -> BTreeMap<String, Vec<u8>> {
        with_state(|state| {
            let entries = state.lane.entries.iter().filter(|(id, _)| id.0 == key.as_ref());
            entries.map(|((_, name), stored)| (name.clone(), stored.value.clone())).collect()
        })
    }

    /// Returns the processing time, in milliseconds since the Unix epoch.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        super::processing_time_ms()
    }

    /// Returns the watermark, in milliseconds since the Unix epoch. Without event time, this is the
    /// processing time.
    #[must_use]
    pub fn watermark_ms(&self) -> u64 {
        super::watermark_ms()
    }

    /// Returns the driver's host, which has the module's log and [`state`](crate::state). For a
    /// consumer, that is the state of the source that it last read.
    #[must_use]
    pub fn host(&self) -> &TestHost {
        &self.host
    }

    fn set_time_ms(&self, now_ms: u64) {
        self.host.set_now_ms(now_ms);
        with_state(|state| state.lane.processing_ms = now_ms);
    }

    /// Returns the next time at which a source becomes idle, or a clock passes its earliest due time.
    fn next_wakeup_ms(&self) -> Option<u64> {
        let now_ms = self.now_ms();
        let mut wakeups = Vec::new();

        if let Some(due_ms) = with_state(|state| state.lane.next_due_ms()) {
            wakeups.push(due_ms.saturating_add(1));
        }
        // While all sources are idle, the watermark advances with the clock.
        if let Some(due_ms) = with_state(|state| state.lane.next_event_due_ms())
            && let Some(watermark_ms) = self.idle_watermark_ms()
        {
            let remaining_ms = due_ms.saturating_sub(watermark_ms);
            wakeups.push(now_ms.saturating_add(remaining_ms).saturating_add(1));
        }
        let idle_times = self.sources.values().filter_map(|source| self.idle_from_ms(source));
        wakeups.extend(idle_times.filter(|idle_ms| *idle_ms > now_ms));

        wakeups.into_iter().min()
    }

    /// Returns the time from which a source counts as idle, or `None` if sources never do.
    fn idle_from_ms(&self, source: &Source) -> Option<u64> {
        Some(source.active_ms.saturating_add(self.idle_ms?))
    }

    /// Returns the watermark that advances with the clock while all sources are idle. Returns `None`
    /// if a source is not idle, or none has had a record.
    fn idle_watermark_ms(&self) -> Option<u64> {
        let since_ms =
            self.sources.values().filter_map(|source| self.idle_from_ms(source)).max()?;
        let highest_ms =
            self.sources.values().filter_map(|source| source.highest_event_ms).max()?;
        let passed_ms = self.now_ms().checked_sub(since_ms)?;
        Some(highest_ms.saturating_sub(self.grace_ms).saturating_add(passed_ms))
    }

    /// Raises the watermark to the lowest event time that the active sources have reached, minus the
    /// grace. If all sources are idle, raises it with the clock.
    fn follow_sources(&self) {
        let is_active =
            |source: &&Source| self.idle_from_ms(source).is_none_or(|ms| self.now_ms() < ms);
        let active = self.sources.values().filter(is_active);
        let watermark_ms = match active.map(|source| source.highest_event_ms.unwrap_or(0)).min() {
            Some(lowest_ms) => lowest_ms.saturating_sub(self.grace_ms),
            None => self.idle_watermark_ms().unwrap_or(0),
        };
        raise_watermark(watermark_ms);
    }

    fn fire_timers(&mut self) {
        while let Some((timer, depth)) = with_state(|state| state.lane.take_timer()) {
            let input = Input::Timer(timer);
            let progress = self.begin(&input);
            self.call(input, progress, depth);
        }
    }

    /// Creates the progress of a record or timer that has had no attempt.
    fn begin(&mut self, input: &Input) -> Progress {
        let (topic, offset) = match input {
            Input::Record(message) => (message.topic.clone(), message.offset.unwrap_or(0)),
            Input::Timer(_) => {
                self.timers_fired += 1;
                (TIMERS_TOPIC.to_owned(), self.timers_fired - 1)
            }
        };
        self.inputs_seen += 1;
        Progress {
            position: Position { topic, partition: 0, offset },
            seed: self.inputs_seen,
            history: CallHistory::default(),
        }
    }

    /// Makes one attempt at a record or timer, and records it as a [`Call`]. `depth` is the number
    /// of timers in a row that have led to this one by setting a time in the past.
    fn call(&mut self, mut input: Input, mut progress: Progress, depth: u32) {
        let fetches_before = with_state(|state| state.fetches.len());
        let result = match &mut input {
            Input::Record(message) => {
                message.is_last_attempt = message.attempt >= self.attempts_max;
                self.call_handle(message, &mut progress)
            }
            Input::Timer(timer) => {
                timer.is_last_attempt = timer.attempt >= self.attempts_max;
                self.call_on_timer(timer, &mut progress, depth)
            }
        };

        if !matches!(result, Ok(Verdict::Done(_) | Verdict::Drop(_))) {
            self.failed.push((input.clone(), progress));
        }
        let fetches = with_state(|state| state.fetches[fetches_before..].to_vec());
        self.calls.push(Call { input, result, fetches });
    }

    /// Makes one attempt at a record, and then advances its source and the watermark, whatever the
    /// result.
    fn call_handle(
        &mut self,
        message: &Message,
        progress: &mut Progress,
    ) -> Result<Verdict, Failure> {
        let now_ms = self.now_ms();
        let extracted = match self.event_time {
            Some(event_time) => event_time.extract(message),
            None => Ok(Some(now_ms)),
        };
        let own_ms = extracted.map_err(|error| Failure {
            reason: "invalid-record",
            detail: format!("the record has no event time: {error}"),
        })?;
        let event_time_ms = own_ms.unwrap_or_else(|| self.watermark_ms());

        let topic = &message.topic;
        let attempt = || Attempt { key: message.key.clone(), event_time_ms, ..Attempt::default() };
        let is_consumer = self.on_timer.is_none();
        if is_consumer {
            with_state(|state| state.state = self.states.remove(topic).unwrap_or_default());
        }
        let handle = self.handle;
        let result = self.attempt(progress, attempt, |module| {
            with_invalid_record_verdict(handle(module, message.clone()), |error| error.to_string())
        });
        if is_consumer {
            self.states.insert(topic.clone(), self.host.state());
        }

        if let Some(source) = self.sources.get_mut(topic)
            && own_ms.is_some_and(|ms| ms <= now_ms.saturating_add(FUTURE_MS_MAX))
        {
            source.active_ms = source.active_ms.max(message.append_time_ms.unwrap_or(now_ms));
            source.highest_event_ms = source.highest_event_ms.max(Some(event_time_ms));
        }
        self.follow_sources();
        result
    }

    fn call_on_timer(
        &mut self,
        timer: &Timer,
        progress: &mut Progress,
        depth: u32,
    ) -> Result<Verdict, Failure> {
        let on_timer = self.on_timer.expect("only a stream module has timers");
        let event_time_ms = match timer.domain {
            TimeDomain::Event => timer.at_ms,
            TimeDomain::Processing => self.watermark_ms(),
        };
        let attempt = || Attempt {
            key: Some(timer.key.clone()),
            event_time_ms,
            timer: Some((timer.clone(), depth)),
            ..Attempt::default()
        };
        self.attempt(progress, attempt, |module| on_timer(module, timer.clone()))
    }

    /// Makes one attempt: runs the handler repeatedly, until a run ends without a pending HTTP
    /// call.
    #[expect(clippy::panic, reason = "fails the user's test")]
    fn attempt(
        &mut self,
        progress: &mut Progress,
        new_attempt: impl Fn() -> Attempt,
        handler: impl Fn(&mut M) -> Result<Verdict>,
    ) -> Result<Verdict, Failure> {
        progress.history.begin_attempt();
        for _ in 0..RUNS_MAX {
            if let Some(result) = self.run(progress, new_attempt(), &handler) {
                return result;
            }
        }
        panic!("the handler has made a different HTTP call in each of {RUNS_MAX} runs");
    }

    /// Runs the handler once, and keeps or discards its effects as the broker would. Returns `None`
    /// if the run has ended at an HTTP call, whose result is then stored for the next run.
    fn run(
        &mut self,
        progress: &mut Progress,
        attempt: Attempt,
        handler: impl Fn(&mut M) -> Result<Verdict>,
    ) -> Option<Result<Verdict, Failure>> {
        let before = with_state(|state| {
            state.random = progress.seed;
            state.lane.attempt = Some(Attempt {
                is_stream: self.on_timer.is_some(),
                claims_before: state.claims.len(),
                position: Some(progress.position.clone()),
                run: Run::new(mem::take(&mut progress.history)),
                ..attempt
            });
            Snapshot::take(state)
        });

        let returned = match panic::catch_unwind(AssertUnwindSafe(|| handler(&mut self.module))) {
            Ok(Ok(verdict)) => Ok(verdict),
            Ok(Err(error)) => Err(Failure { reason: "error", detail: error.to_string() }),
            // The host fails an attempt by unwinding with a `Failure`. Any other panic is the module's.
            Err(payload) => match payload.downcast::<Failure>() {
                Ok(failure) => Err(*failure),
                Err(other) => panic::resume_unwind(other),
            },
        };

        let checks = Checks { granted: self.granted.as_deref(), now_ms: self.now_ms() };
        with_state(|state| {
            let Attempt { mut run, undo, claims_before, .. } =
                state.lane.attempt.take().expect("only this function ends a run");
            let mut claims = state.claims.split_off(claims_before);
            if let Some(fetch) = run.send_pending(&mut state.responses) {
                state.fetches.push(fetch);
                if let Some(log) = &mut state.log {
                    log.truncate(before.log_lines);
                }
                before.restore(state, undo);
                progress.history = run.history;
                return None;
            }

            let result = returned.and_then(|verdict| {
                if let Verdict::DeadLetter(text) = &verdict
                    && let Some(detail) = text.strip_prefix(INVALID_RECORD_PREFIX)
                {
                    return Err(Failure { reason: "invalid-record", detail: detail.to_owned() });
                }
                if matches!(verdict, Verdict::Done(_) | Verdict::Drop(_)) {
                    run.check_completion()?;
                }
                checks.check(&verdict, &state.requests[before.requests..])?;
                Ok(verdict)
            });
            match &result {
                Ok(Verdict::Done(outputs)) => self.outputs.extend_from_slice(outputs),
                Ok(Verdict::Drop(_)) => before.restore(state, undo),
                _ => {
                    before.restore(state, undo);
                    claims = run.history.held_claims();
                }
            }

            for claim in claims {
                if state.claimed.insert(claim.clone(), progress.position.clone()).is_none() {
                    state.claims.push(claim);
                }
            }
            progress.history = run.history;
            Some(result)
        })
    }
}

/// The state of the test host before a run, which is restored if the run's effects are discarded.
struct Snapshot {
    state: BTreeMap<String, Vec<u8>>,
    /// The number of requests that had been queued with `send`.
    requests: usize,
    log_lines: usize,
}

impl Snapshot {
    fn take(state: &State) -> Self {
        Self {
            state: state.state.clone(),
            requests: state.requests.len(),
            log_lines: state.log.as_ref().map_or(0, Vec::len),
        }
    }

    /// Undoes a run's state changes and queued requests. `undo` has the previous contents of the
    /// entries that the run has changed.
    fn restore(self, state: &mut State, undo: Vec<(EntryId, Option<Stored>)>) {
        state.state = self.state;
        state.requests.truncate(self.requests);
        for (id, old) in undo.into_iter().rev() {
            state.lane.replace(id, old);
        }
    }
}

/// Moves the watermark forward to `to_ms`, unless it is already later. Does nothing without event
/// time.
fn raise_watermark(to_ms: u64) {
    with_state(|state| state.lane.watermark_ms = state.lane.watermark_ms.map(|ms| ms.max(to_ms)));
}
