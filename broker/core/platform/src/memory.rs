//! The default sizes of the broker's budgets and caches, in one table, so that they add up.

const MIB: u64 = 1 << 20;

/// A budget or cache whose default size depends on the memory of the machine or container.
///
/// From 1 GiB up, all of them together take at most three quarters of that memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemoryUse {
    /// The setting `key_memory`.
    Keys,
    /// The setting `delivery_memory`.
    Delivery,
    /// The setting `client_memory`.
    Clients,
    /// The setting `network_memory`.
    Network,
    /// The setting `state_cache_bytes`.
    ModuleState,
    /// Batches that are being loaded from storage, and large records until they are delivered.
    Reads,
    /// The newest batches of all shards.
    NewestBatches,
    /// The keys of a topic that is being compacted.
    Compaction,
    /// In a cluster: the records that are only in the write-ahead log.
    Unflushed,
    /// In a cluster: the blocks of tables, and batches that were read ahead.
    StoreCaches,
}

impl MemoryUse {
    /// The default size on this machine, in bytes.
    #[must_use]
    pub fn default_bytes(self) -> u64 {
        self.bytes_within(crate::current().memory_bytes())
    }

    /// The default size on a machine with `memory` bytes.
    fn bytes_within(self, memory: u64) -> u64 {
        // Smaller budgets would not admit the largest requests.
        let memory = memory.max(512 * MIB);
        match self {
            Self::Keys => memory / 4,
            Self::Delivery => memory / 16,
            Self::Clients => (memory / 32).min(256 * MIB).max(memory / 64),
            Self::Network | Self::Unflushed => (memory / 16).min(512 * MIB),
            Self::ModuleState | Self::Compaction => (memory / 32).min(2048 * MIB),
            Self::Reads => (memory / 8).min(1024 * MIB),
            Self::NewestBatches | Self::StoreCaches => (memory / 32).min(128 * MIB),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::MemoryUse::*;

    #[test]
    fn the_defaults_leave_a_quarter_of_any_machine_from_one_gib_up() {
        let all = [
            Keys,
            Delivery,
            Clients,
            Network,
            ModuleState,
            Reads,
            NewestBatches,
            Compaction,
            Unflushed,
            StoreCaches,
        ];
        for gib in 1..=256 {
            let memory = gib << 30;
            let sum: u64 = all.iter().map(|usage| usage.bytes_within(memory)).sum();
            assert!(sum <= memory / 4 * 3, "{sum} bytes of {gib} GiB");
        }
    }
}
