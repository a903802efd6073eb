//! The limits of an instance.

use logmill_model::ModuleLimits;

/// The limits of an instance and of each of its calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Linear memories and tables together, in bytes.
    pub memory_bytes: u64,
    /// CPU time of a call, in milliseconds.
    pub deadline_ms: u64,
    /// CPU time of instantiation and `init` together, in milliseconds.
    pub init_deadline_ms: u64,
    /// Output of a call, in bytes: keys, values, headers, names and reasons.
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
