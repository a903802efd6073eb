//! Calls the functions that a module's code, the *guest*, exports.
//!
//! A *world* is the role in which the module is used: consumer, router or filter. Each has its own
//! exported interface.

use logmill_model::{Message, Timer, World};
use wasmtime::Store;
use wasmtime::component::{Instance, InstancePre};

use crate::bindings::exports::logmill::batch::batch_handler;
use crate::bindings::exports::logmill::module::{consumer, filter, router, timers};
use crate::bindings::logmill::module::types;
use crate::check::Extensions;
use crate::host::Host;
use crate::to_guest;

/// The result of calling a guest's function. The outer error is a trap or an exceeded limit. `None`
/// means that the guest has no such function, and the inner error is the text that the function
/// returned.
pub(crate) type Returned<T> = wasmtime::Result<Option<Result<T, String>>>;

/// The handles of the exported functions of one instance, for the world in which it is used.
pub(crate) enum Guest {
    Consumer {
        consumer: consumer::Guest,
        /// The timer functions, which only a stream module has.
        timers: Option<timers::Guest>,
        /// The function that handles many attempts in one call, if the module exports it.
        batch: Option<batch_handler::Guest>,
    },
    Router(router::Guest),
    Filter(filter::Guest),
}

impl Guest {
    /// Looks up the exported functions of `world` in an instance.
    ///
    /// # Errors
    /// If the instance lacks functions of the world, or their types differ from the WIT package.
    pub(crate) fn find(
        world: World,
        extensions: Extensions,
        pre: &InstancePre<Host>,
        store: &mut Store<Host>,
        instance: &Instance,
    ) -> wasmtime::Result<Self> {
        Ok(match world {
            World::Consumer => {
                let consumer = consumer::GuestIndices::new(pre)?.load(&mut *store, instance)?;
                let timers = extensions
                    .timers
                    .then(|| timers::GuestIndices::new(pre)?.load(&mut *store, instance))
                    .transpose()?;
                let batch = extensions
                    .batch
                    .then(|| batch_handler::GuestIndices::new(pre)?.load(&mut *store, instance))
                    .transpose()?;
                Self::Consumer { consumer, timers, batch }
            }
            World::Router => Self::Router(router::GuestIndices::new(pre)?.load(store, instance)?),
            World::Filter => Self::Filter(filter::GuestIndices::new(pre)?.load(store, instance)?),
            _ => return Err(wasmtime::Error::msg(format!("no module exports a {world}"))),
        })
    }

    pub(crate) fn handle(
        &self,
        message: &Message,
        attempt: types::Attempt,
        store: &mut Store<Host>,
    ) -> Returned<types::Verdict> {
        let Self::Consumer { consumer, .. } = self else { return Ok(None) };
        let headers = to_guest::headers(message);
        consumer.call_handle(store, to_guest::message(message, &headers), attempt).map(Some)
    }

    pub(crate) fn on_timer(
        &self,
        timer: &Timer,
        attempt: types::Attempt,
        store: &mut Store<Host>,
    ) -> Returned<types::Verdict> {
        let Self::Consumer { timers: Some(timers), .. } = self else { return Ok(None) };
        timers.call_on_timer(store, to_guest::timer(timer), attempt).map(Some)
    }

    pub(crate) fn route(
        &self,
        message: &Message,
        store: &mut Store<Host>,
    ) -> Returned<Vec<types::Output>> {
        let Self::Router(router) = self else { return Ok(None) };
        router.call_route(store, to_guest::message(message, &to_guest::headers(message))).map(Some)
    }

    pub(crate) fn matches(&self, message: &Message, store: &mut Store<Host>) -> Returned<bool> {
        let Self::Filter(filter) = self else { return Ok(None) };
        filter
            .call_matches(store, to_guest::message(message, &to_guest::headers(message)))
            .map(Some)
    }

    pub(crate) fn init(
        &self,
        store: &mut Store<Host>,
        config: &[(&str, &str)],
    ) -> wasmtime::Result<Result<(), String>> {
        match self {
            Self::Consumer { consumer, .. } => consumer.call_init(store, config),
            Self::Router(guest) => guest.call_init(store, config),
            Self::Filter(guest) => guest.call_init(store, config),
        }
    }
}
