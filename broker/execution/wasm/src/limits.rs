//! The limits of an instance.

use logmill_model::ModuleLimits;
use logmill_model::limits::RECORD_BYTES_MAX;

/// Hostcall fuel per byte of the output limit. Lists and strings take more space while they are
/// lifted than in a record.
const FUEL_PER_OUTPUT_BYTE: u64 = 4;

/// The limits of an instance and of each of its calls. In a batch, those of a call apply to each
/// record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Linear memories and tables together, in bytes.
    pub memory_bytes: u64,
    /// CPU time of a call, in milliseconds.
    pub deadline_ms: u64,
    /// CPU time of instantiation and `init` together, in milliseconds.
    pub init_deadline_ms: u64,
    /// Output of a call, in bytes: keys, values, headers, names and reasons. Large outputs and
    /// HTTP requests count without their [excess](logmill_model::limits::OutputBytes).
    pub output_bytes: u64,
    /// Log output of a call, in bytes. The excess is dropped with a warning.
    pub log_bytes: u64,
}

impl Limits {
    /// Default output of a call.
    pub const OUTPUT_BYTES: u64 = 4 << 20;
    /// Default log of a call.
    pub const LOG_BYTES: u64 = 64 << 10;
    /// Default CPU time of `init`, in milliseconds.
    pub const INIT_DEADLINE_MS: u64 = 10_000;

    /// The memory that the arguments of one host call, or the result of one guest call, may take in
    /// the host, in bytes. wasmtime renews it each time.
    pub(crate) fn fuel(&self) -> usize {
        let with_largest = self.output_bytes.saturating_add(RECORD_BYTES_MAX as u64);
        let bytes = self.output_bytes.saturating_mul(FUEL_PER_OUTPUT_BYTE).max(with_largest);
        usize::try_from(bytes).unwrap_or(usize::MAX)
    }
}

impl From<ModuleLimits> for Limits {
    fn from(limits: ModuleLimits) -> Self {
        Self {
            memory_bytes: limits.memory_bytes,
            deadline_ms: limits.deadline_ms,
            init_deadline_ms: Self::INIT_DEADLINE_MS,
            output_bytes: Self::OUTPUT_BYTES,
            log_bytes: Self::LOG_BYTES,
        }
    }
}
