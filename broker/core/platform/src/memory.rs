//! The default sizes of the broker's budgets and caches, in one table, so that they add up.

const MIB: u64 = 1 << 20;

/// A memory budget or cache whose default size depends on the memory of the machine or container.
///
/// With 1 GiB of memory or more, all of them together take at most three quarters of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemoryUse {
    /// The idempotency keys of dedupe windows and claims (the setting `key_memory`).
    Keys,
    /// The tracking of leased, parked and delayed records (the setting `delivery_memory`).
    Delivery,
    /// The members of consumer groups (the setting `client_memory`).
    Clients,
    /// The buffers of requests and responses (the setting `network_memory`).
    Network,
    /// The cache of modules' state (the setting `state_cache_bytes`).
    ModuleState,
    /// Batches that are being loaded from storage, and large records until they are delivered.
    Reads,
    /// The cache of the newest batches of all shards.
    NewestBatches,
    /// The keys of a topic that is being compacted.
    Compaction,
    /// In a cluster, the records that are in the write-ahead log, but not yet in a table file: one
    /// of the sorted files in the object store.
    Unflushed,
    /// In a cluster, the caches of data from the object store: blocks of table files, and batches
    /// that were read ahead.
    StoreCaches,
}

impl MemoryUse {
    /// The default size of this budget or cache on this machine, in bytes.
    #[must_use]
    pub fn default_bytes(self) -> u64 {
        self.bytes_within(crate::current().memory_bytes())
    }

    /// The default size of this budget or cache, in bytes, on a machine with `memory` bytes.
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
