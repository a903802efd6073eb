//! Limits the memory of one instance.

use std::time::Duration;

use logmill_platform::thread_cpu_time;
use wasmtime::ResourceLimiter;

use crate::CancelFlag;
use crate::cancel::Interrupt;
use crate::limits::InputSize;

/// Maximum core instances of one instance: CPython's shared libraries need a few dozen.
const INSTANCES_MAX: usize = 1000;
/// Maximum memories of one instance, and maximum tables.
const MEMORIES_MAX: usize = 100;
/// The size of a table entry, in bytes.
const TABLE_ENTRY_BYTES: u64 = 16;
/// The charge for each memory after the first, in bytes. Even an empty one takes mappings and 4 GiB of addresses.
const EXTRA_MEMORY_BYTES: u64 = 32 << 20;

/// See [`Settings::before_growth`](crate::Settings::before_growth).
pub(crate) type BeforeGrowth = fn(u64, &dyn Fn() -> bool);

/// Tracks an instance's memory use against its limit. Denied growth is recorded, because the guest
/// only sees a failed allocation and usually traps soon after with an unrelated error.
#[derive(Debug)]
pub(crate) struct Budget {
    /// The deployment's limit. A call with a large `input` may exceed it, and the instance is then
    /// [running low](Self::is_running_low).
    bytes_max: u64,
    input: InputSize,
    bytes: u64,
    /// The use at the end of the first attempt.
    baseline: Option<u64>,
    denied: Option<u64>,
    memories: u32,
    before_growth: Option<(BeforeGrowth, CancelFlag)>,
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

    pub(crate) fn ask_before_growth(&mut self, ask: Option<BeforeGrowth>, cancel: CancelFlag) {
        self.before_growth = ask.zip(Some(cancel));
    }

    /// The CPU time that all waits for memory have taken, which is not the guest's.
    pub(crate) fn wait_time(&self) -> Duration {
        self.wait_time
    }

    pub(crate) fn footprint(&self) -> u64 {
        self.bytes + u64::from(self.memories.saturating_sub(1)) * EXTRA_MEMORY_BYTES
    }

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

    /// Ends an attempt at a record or timer.
    pub(crate) fn end(&mut self) {
        self.baseline.get_or_insert(self.bytes);
    }

    /// Whether less than half of the memory that was left after the first attempt remains. A module that
    /// needs most of its limit in each attempt would gain nothing from a new instance.
    pub(crate) fn is_running_low(&self) -> bool {
        self.baseline.is_some_and(|baseline| self.bytes > baseline.midpoint(self.bytes_max))
    }

    /// Current memory use.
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
