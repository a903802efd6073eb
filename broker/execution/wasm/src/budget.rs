//! Limits the memory of one WebAssembly instance.
//!
//! Wasmtime asks the [`Budget`] before a linear memory or a table grows. An *attempt* is one try at
//! handling a record or timer. An instance's *footprint* is what it costs the process: its memory,
//! plus a fixed charge for each additional linear memory.
//! In this file, a *call* is an invocation of the module's code, not an HTTP call.

use std::time::Duration;

use logmill_platform::thread_cpu_time;
use wasmtime::ResourceLimiter;

use crate::CancelFlag;
use crate::cancel::Interrupt;
use crate::limits::InputSize;

/// The maximum number of core instances in one component instance. CPython's shared libraries need
/// a few dozen.
const INSTANCES_MAX: usize = 1000;
/// The maximum number of linear memories in one instance, and also of tables.
const MEMORIES_MAX: usize = 100;
/// The size of a table entry, in bytes.
const TABLE_ENTRY_BYTES: u64 = 16;
/// The footprint in bytes of each linear memory after the first. Even an empty one takes memory
/// mappings and 4 GiB of address space.
const EXTRA_MEMORY_BYTES: u64 = 32 << 20;

/// A callback that runs before an instance's footprint grows, and may block until memory is
/// available. It receives the growth in bytes, and a function that reports whether the call was
/// canceled. See [`Settings::before_growth`](crate::Settings::before_growth).
pub(crate) type BeforeGrowth = fn(u64, &dyn Fn() -> bool);

/// Tracks an instance's memory use against its limit. Denied growth is recorded, because the guest
/// only sees a failed allocation and usually traps soon after with an unrelated error.
#[derive(Debug)]
pub(crate) struct Budget {
    /// The deployment's memory limit in bytes. A call with a large input may exceed it, and the
    /// instance then counts as [running low](Self::is_running_low), so that it is replaced.
    bytes_max: u64,
    /// The size of the current call's input, which raises the limit.
    input: InputSize,
    /// The total size of the instance's linear memories and tables.
    bytes: u64,
    /// The total size of the instance's linear memories and tables at the end of its first attempt,
    /// in bytes; `None` until then.
    baseline: Option<u64>,
    /// The total size that the guest asked for, if growth was denied during the current attempt.
    denied: Option<u64>,
    /// The number of linear memories.
    memories: u32,
    /// The callback to run before each growth, and the flag that cancels its wait.
    before_growth: Option<(BeforeGrowth, CancelFlag)>,
    /// The CPU time that was spent in the `before_growth` callback.
    wait_time: Duration,
}

impl Budget {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            input: InputSize::default(),
            bytes: 0,
            baseline: None,
            denied: None,
            memories: 0,
            before_growth: None,
            wait_time: Duration::ZERO,
        }
    }

    /// Sets the callback that runs before each growth, if any, and the flag that cancels its wait.
    pub(crate) fn ask_before_growth(&mut self, ask: Option<BeforeGrowth>, cancel: CancelFlag) {
        self.before_growth = ask.map(|ask| (ask, cancel));
    }

    /// The total CPU time that the thread has used in the callback that runs before each growth,
    /// for example to check repeatedly whether memory is available. It does not count against the
    /// guest's deadline.
    pub(crate) fn wait_time(&self) -> Duration {
        self.wait_time
    }

    pub(crate) fn footprint(&self) -> u64 {
        self.bytes + u64::from(self.memories.saturating_sub(1)) * EXTRA_MEMORY_BYTES
    }

    /// Begins an attempt, by forgetting any growth that was denied in the previous one.
    pub(crate) fn begin(&mut self) {
        self.denied = None;
    }

    pub(crate) fn set_input(&mut self, input: InputSize) {
        self.input = input;
    }

    /// The limit of the current call, in bytes.
    fn limit(&self) -> u64 {
        self.input.memory_bytes(self.bytes_max)
    }

    /// Ends an attempt. The memory use after the first one becomes the baseline for
    /// [`is_running_low`](Self::is_running_low).
    pub(crate) fn end(&mut self) {
        self.baseline.get_or_insert(self.bytes);
    }

    /// Whether the instance has used up more than half of the memory that it had left after its
    /// first attempt, which suggests a leak. The first attempt does not count, since a module that
    /// needs most of its limit in every attempt would gain nothing from a new instance.
    pub(crate) fn is_running_low(&self) -> bool {
        self.baseline.is_some_and(|baseline| self.bytes > baseline.midpoint(self.bytes_max))
    }

    /// The total size in bytes of the instance's linear memories and tables.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Describes the growth that was denied during this call, if any.
    pub(crate) fn denial(&self) -> Option<String> {
        let wanted = self.denied?;
        Some(format!(
            "wanted {wanted} bytes of memory, its limit is {}; raise --memory or use less",
            self.limit()
        ))
    }

    /// Decides whether a memory or table may grow from `current` to `desired` bytes, and if so,
    /// accounts for it. May block in the `before_growth` callback, and fails if the call is
    /// canceled meanwhile.
    fn grow(&mut self, current: u64, desired: u64, is_new_memory: bool) -> wasmtime::Result<bool> {
        let bytes = self.bytes.saturating_add(desired.saturating_sub(current));
        if bytes > self.limit() {
            self.denied = Some(bytes);
            return Ok(false);
        }

        let before = self.footprint();
        self.bytes = bytes;
        self.memories += u32::from(is_new_memory);
        if let Some((ask, cancel)) = &self.before_growth {
            let began = thread_cpu_time();
            ask(self.footprint() - before, &|| cancel.is_canceled());
            self.wait_time += thread_cpu_time().saturating_sub(began);
            if cancel.is_canceled() {
                return Err(Interrupt::Canceled.into());
            }
        }
        Ok(true)
    }
}

impl ResourceLimiter for Budget {
    fn memory_growing(
        &mut self,
        current: usize,
        desired: usize,
        _maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        self.grow(current as u64, desired as u64, current == 0)
    }

    fn table_growing(
        &mut self,
        current: usize,
        desired: usize,
        _maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        let bytes = |entries: usize| (entries as u64).saturating_mul(TABLE_ENTRY_BYTES);
        self.grow(bytes(current), bytes(desired), false)
    }

    fn instances(&self) -> usize {
        INSTANCES_MAX
    }

    fn tables(&self) -> usize {
        MEMORIES_MAX
    }

    fn memories(&self) -> usize {
        MEMORIES_MAX
    }
}
