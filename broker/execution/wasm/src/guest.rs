//! The functions of a module in one of its worlds.

use logmill_model::World;
use wasmtime::Store;
use wasmtime::component::{Instance, InstancePre};

use crate::bindings::exports::logmill::module::{batch, consumer, filter, router, timers};
use crate::check::Extensions;
use crate::host::Host;

/// The functions of a world in one instance.
pub(crate) enum Guest {
    Consumer {
        consumer: consumer::Guest,
        timers: Option<timers::Guest>,
        batch: Option<batch::Guest>,
    },
    Router(router::Guest),
    Filter(filter::Guest),
}

impl Guest {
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
                    .then(|| batch::GuestIndices::new(pre)?.load(&mut *store, instance))
                    .transpose()?;
                Self::Consumer { consumer, timers, batch }
            }
            World::Router => Self::Router(router::GuestIndices::new(pre)?.load(store, instance)?),
            World::Filter => Self::Filter(filter::GuestIndices::new(pre)?.load(store, instance)?),
            _ => return Err(wasmtime::Error::msg(format!("no module exports a {world}"))),
        })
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
