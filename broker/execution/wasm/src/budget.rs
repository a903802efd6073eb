//! Limits the memory of one instance.

use wasmtime::ResourceLimiter;

/// Maximum core instances of one instance: CPython's shared libraries need a few dozen.
const INSTANCES_MAX: usize = 1000;
/// Maximum memories of one instance, and maximum tables.
const MEMORIES_MAX: usize = 100;
/// The size of a table entry, in bytes.
const TABLE_ENTRY_BYTES: u64 = 16;

/// Tracks an instance's memory use against its limit. Denied growth is recorded, because the guest
/// only sees a failed allocation and usually traps soon after with an unrelated error.
#[derive(Debug)]
pub(crate) struct Budget {
    bytes_max: u64,
    bytes: u64,
    /// The use at the end of the first attempt.
    baseline: Option<u64>,
    denied: Option<u64>,
}

impl Budget {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { bytes_max, bytes: 0, baseline: None, denied: None }
    }

    pub(crate) fn begin(&mut self) {
        self.denied = None;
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
            self.bytes_max
        ))
    }

    fn grow(&mut self, current: u64, desired: u64) -> bool {
        let bytes = self.bytes.saturating_add(desired.saturating_sub(current));
        let fits = bytes <= self.bytes_max;
        if fits {
            self.bytes = bytes;
        } else {
            self.denied = Some(bytes);
        }
        fits
    }
}

impl ResourceLimiter for Budget {
    fn memory_growing(
        &mut self,
        current: usize,
        desired: usize,
        _maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        Ok(self.grow(current as u64, desired as u64))
    }

    fn table_growing(
        &mut self,
        current: usize,
        desired: usize,
        _maximum: Option<usize>,
    ) -> wasmtime::Result<bool> {
        let bytes = |entries: usize| (entries as u64).saturating_mul(TABLE_ENTRY_BYTES);
        Ok(self.grow(bytes(current), bytes(desired)))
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
