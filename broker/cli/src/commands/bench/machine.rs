//! Describes the benchmark machine: its CPU and file system.

use std::num::NonZero;
use std::path::Path;

use serde::Serialize;

/// The machine that was measured.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Machine {
    pub(super) cores: usize,
    pub(super) cpu: Option<String>,
    /// The file system of the broker's data directory, if it is local.
    pub(super) fs: Option<String>,
}

impl Machine {
    /// Describes this machine, and the file system of the directory `data` if one is given.
    pub(super) fn here(data: Option<&Path>) -> Self {
        let platform = logmill_platform::current();
        Self {
            cores: std::thread::available_parallelism().map_or(1, NonZero::get),
            cpu: platform.cpu_model(),
            fs: data.and_then(|dir| platform.file_system_type(dir)),
        }
    }
}

/// Whether a file system is memory-backed, which makes syncs free.
pub(super) fn is_memory(file_system: &str) -> bool {
    matches!(file_system, "tmpfs" | "ramfs")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recognizes_memory_file_systems() {
        assert!(is_memory("tmpfs") && !is_memory("ext4"));
    }
}
