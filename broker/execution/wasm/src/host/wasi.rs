//! A sandboxed WASI 0.2 for guests whose language runtime requires it.
//!
//! There are no files, arguments, environment variables, sockets or DNS. Stdin is empty, and
//! printed text goes to the module's log. Clocks and random numbers derive from the call's time and
//! seed, so replays are deterministic. **Nothing here blocks the thread**: waiting on a clock
//! advances only the guest's time, and fails past the deadline. The submodules override everything
//! in wasmtime-wasi that would block, read the system clock or start an executor.

mod clocks;
mod network;
mod random;
mod streams;

use std::sync::Arc;

use logmill_model::Timestamp;
use wasmtime::component::{HasSelf, Linker, ResourceTable};
use wasmtime_wasi::p2::bindings::{
    cli, clocks as bound_clocks, random as bound_random, sockets, sync,
};
use wasmtime_wasi::{WasiCtx, WasiCtxView, WasiView};

use super::Host;
use clocks::GuestTime;

/// The maximum number of streams and pollables that one instance may hold.
const RESOURCES_MAX: usize = 4096;

/// The state of WASI in one instance.
pub(crate) struct Wasi {
    ctx: WasiCtx,
    table: ResourceTable,
    time: Arc<GuestTime>,
}

impl Wasi {
    fn new(now: Timestamp) -> Self {
        let mut table = ResourceTable::new();
        table.set_max_capacity(RESOURCES_MAX);
        let ctx = WasiCtx::builder()
            .allow_tcp(false)
            .allow_udp(false)
            .allow_ip_name_lookup(false)
            .build();
        Self { ctx, table, time: Arc::new(GuestTime::new(now)) }
    }

    /// Sets the guest's monotonic clock to `now`, at the start of an attempt or after an HTTP
    /// response.
    pub(crate) fn begin(&mut self, now: Timestamp) {
        self.time.set(now);
    }
}

impl Host {
    /// The instance's WASI state, which is created on first use.
    fn wasi(&mut self) -> &mut Wasi {
        let now = self.now;
        self.wasi.get_or_insert_with(|| Box::new(Wasi::new(now)))
    }

    fn table(&mut self) -> &mut ResourceTable {
        &mut self.wasi().table
    }
}

impl WasiView for Host {
    fn ctx(&mut self) -> WasiCtxView<'_> {
        let wasi = self.wasi();
        WasiCtxView { ctx: &mut wasi.ctx, table: &mut wasi.table }
    }
}

/// Adds WASI to a linker. First adds all of wasmtime-wasi's interfaces, which expose nothing or
/// need a handle that no guest has, and then overrides some with the implementations in this
/// module.
pub(crate) fn add_to_linker(linker: &mut Linker<Host>) -> wasmtime::Result<()> {
    type Own = HasSelf<Host>;
    wasmtime_wasi::p2::add_to_linker_sync(linker)?;
    linker.allow_shadowing(true);
    bound_clocks::wall_clock::add_to_linker::<Host, Own>(linker, |host| host)?;
    bound_clocks::monotonic_clock::add_to_linker::<Host, Own>(linker, |host| host)?;
    bound_random::random::add_to_linker::<Host, Own>(linker, |host| host)?;
    bound_random::insecure::add_to_linker::<Host, Own>(linker, |host| host)?;
    bound_random::insecure_seed::add_to_linker::<Host, Own>(linker, |host| host)?;
    cli::stdout::add_to_linker::<Host, Own>(linker, |host| host)?;
    cli::stderr::add_to_linker::<Host, Own>(linker, |host| host)?;
    sync::io::poll::add_to_linker::<Host, Own>(linker, |host| host)?;
    sync::io::streams::add_to_linker::<Host, Own>(linker, |host| host)?;
    sockets::ip_name_lookup::add_to_linker::<Host, Own>(linker, |host| host)?;
    sync::sockets::udp_create_socket::add_to_linker::<Host, Own>(linker, |host| host)
}
