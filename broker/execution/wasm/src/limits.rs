//! The limits on the memory, CPU time, output and log of a module's instance, and how they grow for
//! large inputs.
//!
//! Unless it is an HTTP call, a *call* is an invocation of the module's code. A *batch call*
//! handles many records in one invocation.

use std::time::Duration;

use logmill_model::limits::{CALL_OUTPUT_BYTES_MAX, CALL_OUTPUTS_MAX, VALUE_BYTES_MAX};
use logmill_model::{CallResponse, Entry, ModuleLimits, RecordView};

/// The host memory in bytes that is allowed for the fields of one output, besides its data. They
/// take more space while Wasmtime converts them than in a record.
const FUEL_PER_OUTPUT: usize = 192;

/// The limits of an instance and of each of its calls. In a batch call, the limits of a call apply
/// to each record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The maximum total size of the instance's linear memories and tables, in bytes. A call with a
    /// large input gets more.
    pub memory_bytes: u64,
    /// The maximum CPU time of a call, in milliseconds. A call with a large input gets more.
    pub deadline_ms: u64,
    /// The maximum CPU time of instantiation and `init` together, in milliseconds.
    pub init_deadline_ms: u64,
    /// The maximum output of a call in bytes, including keys, values, headers and topic names.
    pub output_bytes: u64,
    /// The maximum log output of a call, in bytes. The excess is dropped with a warning.
    pub log_bytes: u64,
}

impl Limits {
    /// The default limit on the output of a call, in bytes.
    pub const OUTPUT_BYTES: u64 = CALL_OUTPUT_BYTES_MAX as u64;
    /// The default limit on the log output of a call, in bytes.
    pub const LOG_BYTES: u64 = 64 << 10;
    /// The CPU time in milliseconds that `init` may use, unless the deployment's deadline is
    /// longer.
    pub const INIT_DEADLINE_MS: u64 = 10_000;

    /// The host memory in bytes that the arguments of one call to the host, or the result of one
    /// call to the module, may take. Wasmtime calls this *hostcall fuel*, and renews it each time.
    pub(crate) fn fuel(&self) -> usize {
        let output_bytes = usize::try_from(self.output_bytes).unwrap_or(usize::MAX);
        output_bytes.saturating_add(CALL_OUTPUTS_MAX * FUEL_PER_OUTPUT)
    }
}

impl From<ModuleLimits> for Limits {
    fn from(limits: ModuleLimits) -> Self {
        Self {
            memory_bytes: limits.memory_bytes,
            deadline_ms: limits.deadline_ms,
            init_deadline_ms: limits.deadline_ms.max(Self::INIT_DEADLINE_MS),
            output_bytes: Self::OUTPUT_BYTES,
            log_bytes: Self::LOG_BYTES,
        }
    }
}

/// How much data a call has been given: the value of its record, the entries that it has scanned, and the responses
/// to its HTTP calls.
///
/// A deployment's deadline and memory limit suit ordinary records. One pass over a large record or
/// window needs more, so both limits grow with the input, in steps of 512 KiB. They stop growing at
/// the size of the largest record, which bounds a module that scans forever.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct InputSize {
    bytes: usize,
}

impl InputSize {
    /// The amount of input for which the limits grow by one step.
    const STEP_BYTES: usize = 512 << 10;
    /// The bytes that a state entry counts for besides its name and value, as in the size of a
    /// module's state.
    const ENTRY_OVERHEAD_BYTES: usize = 128;

    #[inline]
    pub(crate) fn from_record(record: &impl RecordView) -> Self {
        Self { bytes: record.value().map_or(0, <[u8]>::len) }
    }

    pub(crate) fn add_entries(&mut self, entries: &[Entry]) {
        for entry in entries {
            self.bytes += entry.name.len() + entry.value.len() + Self::ENTRY_OVERHEAD_BYTES;
        }
    }

    pub(crate) fn add_response(&mut self, response: &CallResponse) {
        self.bytes += response.body.len();
    }

    /// The deadline of a call with this input: the `configured` one, plus the same again for each
    /// full 512 KiB of input, up to the size of the largest record.
    pub(crate) fn deadline(self, configured: Duration) -> Duration {
        configured.saturating_mul(1 + self.steps())
    }

    /// The memory limit of a call with this input: the `configured` one, plus an eighth of it for
    /// each full 512 KiB of input, up to the size of the largest record. A limit above the default
    /// grows only by an eighth of the default, since it may already be a large part of the machine.
    pub(crate) fn memory_bytes(self, configured: u64) -> u64 {
        let step_bytes = configured.min(ModuleLimits::default().memory_bytes) / 8;
        configured.saturating_add(step_bytes * u64::from(self.steps()))
    }

    fn steps(self) -> u32 {
        (self.bytes.min(VALUE_BYTES_MAX) / Self::STEP_BYTES) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_deadline_also_applies_to_init() {
        for (deadline_ms, init_deadline_ms) in [(1000, 10_000), (30_000, 30_000)] {
            let limits = Limits::from(ModuleLimits { deadline_ms, ..ModuleLimits::default() });
            assert_eq!(limits.init_deadline_ms, init_deadline_ms);
        }
    }

    #[test]
    fn the_limits_grow_with_the_input_up_to_the_largest_record() {
        for (bytes, seconds, mebibytes) in [
            (0, 1, 64),
            ((512 << 10) - 1, 1, 64),
            (512 << 10, 2, 72),
            (5_900_000, 12, 152),
            (16 << 20, 33, 320),
            (usize::MAX, 33, 320),
        ] {
            let input = InputSize { bytes };
            assert_eq!(input.deadline(Duration::from_secs(1)).as_secs(), seconds, "{bytes}");
            assert_eq!(input.memory_bytes(64 << 20) >> 20, mebibytes, "{bytes}");
            assert_eq!(input.memory_bytes(1064 << 20) >> 20, 1000 + mebibytes, "{bytes}");
        }
    }
}
