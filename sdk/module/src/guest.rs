//! The SDK's side of a WebAssembly component, whose code is called the *guest*.
//!
//! This file converts between the SDK's plain types and the generated bindings, which no other file
//! uses. Its `pub(crate)` functions call the broker; `testing.rs` has the same ones for native
//! builds. Its `pub` items are hidden from the documentation, because only the exporting macros use
//! them.
//!
//! In a *batch call*, the module handles many attempts without returning to the broker.

use std::cell::{Cell, RefCell};
use std::panic;

use crate::batch::{Subject, Times};
use crate::bindings::common::logmill::module::host;
use crate::bindings::effects::logmill::module::{http, idempotency};
use crate::bindings::timers::logmill::module::keyed_state;
use crate::error::with_invalid_record_verdict;
use crate::http::{CallError, FetchError, HeaderValue, Request, Response};
use crate::log::Level;
use crate::stream::{Due, Entry, TimeDomain, Timer};
use crate::{Claim, Config, Error, Header, Message, Output, Position, Result, Retry, Verdict};

pub(crate) use crate::bindings::common::logmill::module::host::{
    now as now_ms, random as random_bytes,
};
pub use crate::bindings::common::logmill::module::types;
pub(crate) use crate::bindings::effects::logmill::module::lane_state::{
    delete as state_delete, get as state_get, set as state_set,
};
pub use crate::bindings::timers::exports::logmill::module::timers::Timer as RawTimer;
pub(crate) use crate::bindings::timers::logmill::module::keyed_state::{
    delete as keyed_delete, get as keyed_get, lookup as table_get,
};
pub use crate::bindings::{batch, consumer, filter, router, timers};

thread_local! {
    /// The clocks that came with the current attempt of a batch, which saves calling the broker for
    /// them. `None` outside of a batch call.
    static TIMES: Cell<Option<Times>> = const { Cell::new(None) };
}

pub(crate) fn event_time_ms() -> u64 {
    match TIMES.get() {
        Some([event_time_ms, _, _]) => event_time_ms,
        None => keyed_state::get_clocks().event_time,
    }
}

pub(crate) fn watermark_ms() -> u64 {
    match TIMES.get() {
        Some([_, watermark_ms, _]) => watermark_ms,
        None => keyed_state::get_clocks().watermark,
    }
}

pub(crate) fn processing_time_ms() -> u64 {
    match TIMES.get() {
        Some([_, _, processing_time_ms]) => processing_time_ms,
        None => keyed_state::get_clocks().processing_time,
    }
}

/// Declares a layout, and returns whether the answer holds for the rest of a batch call.
pub(crate) fn keyed_declare(name: &str, layout: &str) -> Result<bool, String> {
    Ok(keyed_state::declare(name, layout)? && TIMES.get().is_some())
}

/// Holds the user's module between the broker's calls, once `init` has created it. A guest has a
/// single thread, so a `RefCell` suffices.
pub struct Instance<T>(RefCell<Option<T>>);

impl<T> Instance<T> {
    /// Creates an instance that has no module yet.
    #[must_use]
    pub const fn empty() -> Self {
        Self(RefCell::new(None))
    }

    /// Creates the module with its `init` function, and installs a panic hook that writes to the
    /// module's log. An error becomes its text for the broker.
    pub fn init(
        &self,
        config: types::Config,
        init: impl FnOnce(&Config) -> Result<T>,
    ) -> Result<(), String> {
        // Without this, a panic would be a trap without any message.
        panic::set_hook(Box::new(|panic| write_log(Level::Error, &panic.to_string())));
        let module = init(&config.into_iter().collect()).map_err(Error::into_detail)?;
        self.0.replace(Some(module));
        Ok(())
    }

    /// Calls `work` with the module, and converts an error to its text for the broker. Fails if
    /// [`init`](Self::init) has not succeeded.
    pub fn call<A>(&self, work: impl FnOnce(&mut T) -> Result<A>) -> Result<A, String> {
        let mut module = self.0.borrow_mut();
        let module = module.as_mut().ok_or("called before init")?;
        work(module).map_err(Error::into_detail)
    }

    /// Calls the module for the encoded attempt `first`, and then for each further attempt of the
    /// batch that the broker returns.
    pub fn call_batch(
        &self,
        first: Vec<u8>,
        handle: impl Fn(&mut T, Message) -> Result<Verdict>,
        on_timer: impl Fn(&mut T, Timer) -> Result<Verdict>,
    ) {
        let call = |subject, times| {
            TIMES.set(Some(times));
            self.call(|module| match subject {
                Subject::Record(message) => {
                    with_invalid_record_verdict(handle(module, message), Error::into_detail)
                }
                Subject::Timer(timer) => on_timer(module, timer),
            })
        };
        crate::batch::run(first, call, batch::logmill::batch::batch_source::settle);
        TIMES.set(None);
        crate::stream::layout::end_batch();
    }
}

/// Implements and exports the WIT interfaces of a module.
///
/// `$call` is the function that handles a record, and `$convert` converts its `Result` to one of
/// `$output`. `$attempt` is given if that function has an attempt as its second parameter. Each
/// `$extra` exports more: `batch` the batch call, and `timers` both that and `on-timer`.
#[doc(hidden)]
#[macro_export]
macro_rules! __export {
    (
        $module:ty: $trait:path, $world:ident, $export:ident,
        $call:ident($($attempt:ident)?) -> $output:ty, $convert:expr $(, $extra:ident)*
    ) => {
        const _: () = {
            std::thread_local! {
                static INSTANCE: $crate::guest::Instance<$module> =
                    const { $crate::guest::Instance::empty() };
            }

            struct Export;

            impl $crate::guest::$world::exports::logmill::module::$world::Guest for Export {
                fn init(config: $crate::guest::types::Config) -> Result<(), String> {
                    INSTANCE.with(|instance| instance.init(config, <$module as $trait>::init))
                }

                fn $call(
                    message: $crate::guest::types::Message,
                    $($attempt: $crate::guest::types::Attempt,)?
                ) -> Result<$output, String> {
                    let message = $crate::Message::from(message);
                    $(let message = $crate::guest::message_in_attempt(message, $attempt);)?
                    let call = |module: &mut $module| {
                        $convert(<$module as $trait>::$call(module, message))
                    };
                    INSTANCE.with(|instance| instance.call(call))
                }
            }

            $crate::guest::$world::$export!(Export with_types_in $crate::guest::$world);
            $($crate::__export!(@$extra $module: $trait);)*
        };
    };
    (@batch $module:ty: $trait:path) => {
        $crate::__export!(@batch $module: $trait, |_, _| unreachable!("a consumer has no timers"));
    };
    (@batch $module:ty: $trait:path, $on_timer:expr) => {
        impl $crate::guest::batch::exports::logmill::batch::batch_handler::Guest for Export {
            fn handle_batch(first: Vec<u8>) {
                INSTANCE.with(|instance| instance.call_batch(first, <$module as $trait>::handle, $on_timer));
            }
        }

        $crate::guest::batch::export_batch!(Export with_types_in $crate::guest::batch);
    };
    (@timers $module:ty: $trait:path) => {
        $crate::__export!(@batch $module: $trait, <$module as $trait>::on_timer);

        impl $crate::guest::timers::exports::logmill::module::timers::Guest for Export {
            fn on_timer(
                timer: $crate::guest::RawTimer,
                attempt: $crate::guest::types::Attempt,
            ) -> Result<$crate::guest::types::Verdict, String> {
                let timer = $crate::guest::timer_in_attempt(timer, attempt);
                let call = |module: &mut $module| {
                    <$module as $trait>::on_timer(module, timer).map(Into::into)
                };
                INSTANCE.with(|instance| instance.call(call))
            }
        }

        $crate::guest::timers::export_timers!(Export with_types_in $crate::guest::timers);
    };
}

pub(crate) fn write_log(level: Level, text: &str) {
    let level = match level {
        Level::Trace => host::Level::Trace,
        Level::Debug => host::Level::Debug,
        Level::Info => host::Level::Info,
        Level::Warn => host::Level::Warn,
        Level::Error => host::Level::Error,
    };
    host::log(level, text);
}

pub(crate) fn claim_key(key: &str) -> Claim {
    match idempotency::claim(key.as_bytes()) {
        None => Claim::First,
        // Another record in flight has claimed the key, so the handler must not continue. The
        // broker repeats the attempt on a new instance.
        Some(position) if position.topic.is_empty() => std::process::abort(),
        Some(types::Position { topic, partition, offset }) => {
            Claim::Seen(Position { topic, partition, offset })
        }
    }
}

pub(crate) fn http_send(request: Request) {
    http::send(&request.into());
}

pub(crate) fn http_fetch(name: &str, request: Request) -> Result<Response, FetchError> {
    let is_safe = request.is_safe;
    match http::fetch(name, &request.into(), is_safe) {
        http::Progress::Pending => Err(FetchError::Pending),
        http::Progress::Responded(http::Response { status, headers, body }) => {
            let mut response = Response::new(status, body);
            for (name, value) in headers {
                response = response.with_header(&name, value);
            }
            Ok(response)
        }
        http::Progress::Failed(http::Failure { reason, status, may_have_arrived }) => {
            Err(FetchError::Failed(CallError { reason, status, may_have_arrived }))
        }
    }
}

impl From<Request> for http::Request {
    fn from(Request { method, url, headers, body, .. }: Request) -> Self {
        let headers = headers.into_iter().map(|(header, value)| match value {
            HeaderValue::Text(text) => (header, http::HeaderValue::Text(text)),
            HeaderValue::Secret { prefix, name } => {
                (header, http::HeaderValue::Secret(http::Secret { name, prefix }))
            }
        });
        Self { method, url, headers: headers.collect(), body }
    }
}

pub(crate) fn keyed_set(name: &str, value: &[u8], due: Option<Due>) {
    let lifetime = match due {
        None => keyed_state::Lifetime::Permanent,
        Some(Due { domain, at_ms, is_timer }) => {
            let time = match domain {
                TimeDomain::Processing => keyed_state::Due::ProcessingTime(at_ms),
                TimeDomain::Event => keyed_state::Due::EventTime(at_ms),
            };
            if is_timer {
                keyed_state::Lifetime::Timer(time)
            } else {
                keyed_state::Lifetime::Expires(time)
            }
        }
    };
    keyed_state::set(name, value, lifetime);
}

pub(crate) fn keyed_scan(prefix: &str, after: Option<&str>, max: u32) -> Vec<Entry> {
    let entries = keyed_state::scan(prefix, after, max).into_iter();
    entries.map(|keyed_state::Entry { name, value }| Entry { name, value }).collect()
}

/// Combines the two arguments of the export `on-timer` into the SDK's [`Timer`].
#[must_use]
pub fn timer_in_attempt(RawTimer { key, entry, due }: RawTimer, attempt: types::Attempt) -> Timer {
    let (domain, at_ms) = match due {
        keyed_state::Due::ProcessingTime(at_ms) => (TimeDomain::Processing, at_ms),
        keyed_state::Due::EventTime(at_ms) => (TimeDomain::Event, at_ms),
    };
    Timer {
        key,
        name: entry.name,
        value: entry.value,
        domain,
        at_ms,
        attempt: attempt.number,
        is_last_attempt: attempt.is_last,
    }
}

/// Copies the attempt's number, whether it is the last, and the time of the first failure into a
/// consumer's message.
#[must_use]
pub fn message_in_attempt(message: Message, attempt: types::Attempt) -> Message {
    Message {
        attempt: attempt.number,
        is_last_attempt: attempt.is_last,
        first_failed_time_ms: attempt.first_failed_time,
        ..message
    }
}

impl From<types::Message> for Message {
    fn from(message: types::Message) -> Self {
        let headers = message.headers.into_iter();
        Self {
            topic: message.topic,
            partition: message.partition,
            offset: message.offset,
            key: message.key,
            value: message.value,
            headers: headers.map(|types::Header { name, value }| Header { name, value }).collect(),
            create_time_ms: message.create_time,
            append_time_ms: message.append_time,
            attempt: 1,
            is_last_attempt: false,
            first_failed_time_ms: None,
        }
    }
}

impl From<Output> for types::Output {
    fn from(output: Output) -> Self {
        let headers = output.headers.into_iter();
        Self {
            topic: output.topic,
            key: output.key,
            value: output.value,
            headers: headers.map(|Header { name, value }| types::Header { name, value }).collect(),
            create_time: output.create_time_ms,
            deliver_at: output.deliver_at_ms,
            ttl_ms: output.ttl_ms,
            idempotency_key: output.idempotency_key,
        }
    }
}

/// Converts the result of a module's `handle` to the type of the generated bindings. An invalid
/// record becomes its dead-letter verdict.
pub fn handled(result: Result<Verdict>) -> Result<types::Verdict> {
    with_invalid_record_verdict(result, Error::into_detail).map(Into::into)
}

/// Converts the result of a router's `route` to the type of the generated bindings.
pub fn routed(result: Result<Vec<Output>>) -> Result<Vec<types::Output>> {
    result.map(outputs)
}

/// Converts the SDK's outputs to the type of the generated bindings.
fn outputs(outputs: Vec<Output>) -> Vec<types::Output> {
    outputs.into_iter().map(Into::into).collect()
}

impl From<Verdict> for types::Verdict {
    fn from(verdict: Verdict) -> Self {
        match verdict {
            Verdict::Done(list) => Self::Done(outputs(list)),
            Verdict::Retry(Retry { after, reason }) => Self::Retry(types::Retry {
                // The broker rejects more than seven days.
                after_ms: after.map(|wait| u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)),
                reason,
            }),
            Verdict::DeadLetter(reason) => Self::DeadLetter(reason),
            Verdict::Drop(reason) => Self::Drop(reason),
        }
    }
}
