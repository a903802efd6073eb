//! Converts between a component's exports and imports and the plain types. The only file that uses
//! the raw bindings. Hidden from the docs, because only the exporting macros use it.

use std::cell::{Cell, RefCell};
use std::panic;

use crate::batch::{Subject, Times};
use crate::bindings::common::logmill::module::log;
use crate::bindings::memory::logmill::module::{http, idempotency};
use crate::bindings::timers::logmill::module::keyed;
use crate::http::{HeaderValue, Request};
use crate::log::Level;
use crate::stream::{Due, Entry, TimeDomain, Timer};
use crate::{Claim, Config, Error, Header, Message, Output, Position, Result, Retry, Verdict};

pub(crate) use crate::bindings::common::logmill::module::clock::now as now_ms;
pub(crate) use crate::bindings::common::logmill::module::random::bytes as random_bytes;
pub use crate::bindings::common::logmill::module::types;
pub(crate) use crate::bindings::memory::logmill::module::state::{
    delete as state_delete, get as state_get, set as state_set,
};
pub use crate::bindings::timers::exports::logmill::module::timers::Timer as RawTimer;
pub(crate) use crate::bindings::timers::logmill::module::keyed::{
    delete as keyed_delete, get as keyed_get,
};
pub(crate) use crate::bindings::timers::logmill::module::tables::get as table_get;
pub use crate::bindings::{batch, consumer, filter, router, timers};

thread_local! {
    /// The times that came with the current attempt of a batch.
    static TIMES: Cell<Option<Times>> = const { Cell::new(None) };
}

pub(crate) fn event_time_ms() -> u64 {
    TIMES.get().map_or_else(keyed::event_time, |[time, _, _]| time)
}

pub(crate) fn watermark_ms() -> u64 {
    TIMES.get().map_or_else(keyed::watermark, |[_, time, _]| time)
}

pub(crate) fn processing_time_ms() -> u64 {
    TIMES.get().map_or_else(keyed::processing_time, |[_, _, time]| time)
}

/// A module, created by `init`. Guests have a single thread.
pub struct Instance<T>(RefCell<Option<T>>);

impl<T> Instance<T> {
    /// Creates it without a module, before `init`.
    #[must_use]
    pub const fn empty() -> Self {
        Self(RefCell::new(None))
    }

    /// Creates the module.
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

    /// Calls the module.
    pub fn call<A>(&self, work: impl FnOnce(&mut T) -> Result<A>) -> Result<A, String> {
        let mut module = self.0.borrow_mut();
        let module = module.as_mut().ok_or("called before init")?;
        work(module).map_err(Error::into_detail)
    }

    /// Calls the module for each attempt of a batch, for as long as the broker allows.
    pub fn call_batch(
        &self,
        first: Vec<u8>,
        handle: impl Fn(&mut T, Message) -> Result<Verdict>,
        on_timer: impl Fn(&mut T, Timer) -> Result<Verdict>,
    ) {
        let call = |subject, times| {
            TIMES.set(Some(times));
            self.call(|module| match subject {
                Subject::Record(message) => handle(module, message),
                Subject::Timer(timer) => on_timer(module, timer),
            })
        };
        crate::batch::run(first, call, batch::logmill::module::batch_source::settle);
        TIMES.set(None);
    }
}

/// Exports a module: `$call` is its per-record function, and `$convert` converts the result. Each
/// `$extra` adds an interface.
#[doc(hidden)]
#[macro_export]
macro_rules! __export {
    (
        $module:ty: $trait:path, $world:ident, $export:ident,
        $call:ident -> $output:ty, $convert:expr $(, $extra:ident)*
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

                fn $call(message: $crate::guest::types::Message) -> Result<$output, String> {
                    let call = |module: &mut $module| {
                        <$module as $trait>::$call(module, message.into()).map($convert)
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
        impl $crate::guest::batch::exports::logmill::module::batch_handler::Guest for Export {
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
            ) -> Result<$crate::guest::types::Verdict, String> {
                let call = |module: &mut $module| {
                    <$module as $trait>::on_timer(module, timer.into()).map(Into::into)
                };
                INSTANCE.with(|instance| instance.call(call))
            }
        }

        $crate::guest::timers::export_timers!(Export with_types_in $crate::guest::timers);
    };
}

pub(crate) fn write_log(level: Level, text: &str) {
    let level = match level {
        Level::Trace => log::Level::Trace,
        Level::Debug => log::Level::Debug,
        Level::Info => log::Level::Info,
        Level::Warn => log::Level::Warn,
        Level::Error => log::Level::Error,
    };
    log::write(level, text);
}

pub(crate) fn claim_key(key: &str) -> Claim {
    match idempotency::claim_key(key) {
        idempotency::Claim::First => Claim::First,
        idempotency::Claim::Seen(types::Position { topic, partition, offset }) => {
            Claim::Seen(Position { topic, partition, offset })
        }
    }
}

pub(crate) fn http_send(request: Request) {
    let Request { method, url, headers, body, reply_to } = request;
    let headers = headers.into_iter().map(|(header, value)| match value {
        HeaderValue::Text(text) => (header, http::HeaderValue::Text(text)),
        HeaderValue::Secret { prefix, name } => (header, http::HeaderValue::Secret((prefix, name))),
    });
    http::send(&http::Request { method, url, headers: headers.collect(), body, reply_to });
}

pub(crate) fn keyed_set(name: &str, value: &[u8], due: Option<Due>) {
    let due = due.map(|Due { domain, at_ms, is_timer }| {
        let time = match domain {
            TimeDomain::Processing => keyed::Time::Processing,
            TimeDomain::Event => keyed::Time::Event,
        };
        keyed::Due { time, at: at_ms, call: is_timer }
    });
    keyed::set(name, value, due);
}

pub(crate) fn keyed_scan(prefix: &str, after: Option<&str>, max: u32) -> Vec<Entry> {
    let entries = keyed::scan(prefix, after, max).into_iter();
    entries.map(|keyed::Entry { name, value }| Entry { name, value }).collect()
}

impl From<RawTimer> for Timer {
    fn from(RawTimer { key, entry, due, attempt }: RawTimer) -> Self {
        let domain = match due.time {
            keyed::Time::Processing => TimeDomain::Processing,
            keyed::Time::Event => TimeDomain::Event,
        };
        Self { key, name: entry.name, value: entry.value, domain, at_ms: due.at, attempt }
    }
}

impl From<types::Message> for Message {
    fn from(message: types::Message) -> Self {
        Self {
            topic: message.topic,
            partition: message.partition,
            offset: message.offset,
            key: message.key,
            value: message.value,
            headers: message
                .headers
                .into_iter()
                .map(|(name, value)| Header { name, value })
                .collect(),
            create_time_ms: message.create_time,
            append_time_ms: message.append_time,
            attempt: message.attempt,
            first_failed_time_ms: message.first_failed_time,
        }
    }
}

impl From<Output> for types::Output {
    fn from(output: Output) -> Self {
        Self {
            topic: output.topic,
            key: output.key,
            value: output.value,
            headers: output.headers.into_iter().map(|header| (header.name, header.value)).collect(),
        }
    }
}

/// Converts outputs for the broker.
#[must_use]
pub fn outputs(outputs: Vec<Output>) -> Vec<types::Output> {
    outputs.into_iter().map(Into::into).collect()
}

impl From<Verdict> for types::Verdict {
    fn from(verdict: Verdict) -> Self {
        match verdict {
            Verdict::Done(list) => Self::Done(outputs(list)),
            Verdict::Retry(Retry { after, reason }) => Self::Retry(types::RetryRequest {
                // The broker rejects more than seven days.
                after_ms: after.map(|wait| u64::try_from(wait.as_millis()).unwrap_or(u64::MAX)),
                reason,
            }),
            Verdict::DeadLetter(reason) => Self::DeadLetter(reason),
            Verdict::Drop(reason) => Self::Drop(reason),
        }
    }
}
