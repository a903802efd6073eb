//! The state that all modules and instances of one [`Runtime`](crate::Runtime) share.

use wasmtime::Engine;
use wasmtime::component::Linker;

use crate::budget::BeforeGrowth;
use crate::host::Host;
use crate::ticker::Ticker;

/// State shared by the runtime, its modules and their instances.
pub(crate) struct Shared {
    pub engine: Engine,
    pub ticker: Ticker,
    /// The linker for components that import only Logmill's interfaces.
    pub plain: Linker<Host>,
    /// The linker for components that also import WASI.
    pub with_wasi: Linker<Host>,
    /// The callback that may pause a running guest; see
    /// [`Settings::between_ticks`](crate::Settings::between_ticks).
    pub between_ticks: Option<fn(&dyn Fn() -> bool)>,
    pub before_growth: Option<BeforeGrowth>,
}
