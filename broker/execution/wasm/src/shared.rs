//! What all modules of a runtime share.

use wasmtime::Engine;
use wasmtime::component::Linker;

use crate::budget::BeforeGrowth;
use crate::host::Host;
use crate::ticker::Ticker;

/// State shared by the runtime, its modules and their instances.
pub(crate) struct Shared {
    pub engine: Engine,
    pub ticker: Ticker,
    /// Linker with only Logmill's imports.
    pub plain: Linker<Host>,
    /// Linker with Logmill's imports and WASI.
    pub with_wasi: Linker<Host>,
    pub between_ticks: Option<fn(&dyn Fn() -> bool)>,
    pub before_growth: Option<BeforeGrowth>,
}
