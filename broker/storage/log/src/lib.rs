//! The log of Logmill. Every commit becomes one entry: first durable, then visible, then
//! acknowledged.
//!
//! The engine uses it through the traits in `traits.rs`, `store.rs` and `objects.rs`.
//! [`JournalStore`] opens the log in a data directory, [`MemoryStore`] an in-memory log for tests.
//! **This crate knows nothing about topic names, modules or the network.** It spawns three threads:
//! the writer, the preallocator and the scrubber.
//!
//! The directories follow the life cycle of a record:
//! - `format/`: the on-disk format, without I/O
//! - `journal/`: from the queue to a durable entry
//! - `files/`: files and their indexes, for readers
//! - `read/`: partitions, offsets and times, from memory and from files
//! - `recover/`: from a directory to a log
//! - `clean/`: reclaiming space
//! - `damage/`: corruption, accepted losses, scrubber, and `logmill inspect`
//! - `backup/`: online backups
//! - `objects/`: modules and snapshots next to the log
//! - `store/`: opens a log, in a data directory or in memory
//! - `storage/`: the disk abstraction, and fault injection

#![forbid(unsafe_code)]

pub mod backup;
mod clean;
mod cluster;
mod damage;
mod error;
mod files;
mod format;
mod journal;
pub mod memory;
mod objects;
mod offload;
mod on_panic;
mod read;
mod recover;
mod settings;
mod stats;
pub mod storage;
mod store;
mod stored;
mod traits;

pub use clean::{
    Cleaned, Cleaner, CleanerInputs, Job, KeyCompaction, LagTracker, Report, Throttle,
};
pub use cluster::{
    BrokerAddress, BrokerView, Cluster, ClusterHealth, Contents, DeadBroker, Impairment,
    LinkCredential, Observation,
};
pub use damage::corruption::Corruption;
pub use damage::inspect::{
    Cost, DumpedBatch, DumpedEntry, FileReport, Finding, accept_losses, dump, verify,
};
pub use damage::scrubber::Scrubber;
pub use error::{Error, Stopped};
#[doc(hidden)]
pub use format::fuzzing;
pub use format::{
    CLUSTER_FILE, FORMAT_VERSION, FormatMismatch, entry_bytes_max, require_json_format,
};
pub use journal::preallocate::OnDiskLevel;
pub use objects::{MemoryObjects, ObjectFiles, Objects};
pub use offload::offload;
pub use on_panic::{EssentialTasks, OnPanic, run_blocking, spawn_logged};
pub use read::{ByteLimit, JournalLog, TimeCorrections};
pub use recover::expected::{ExpectedEntry, ExpectedState};
pub use recover::{Opened, Repairs, has_journal, open, open_expecting, require_journal};
pub use settings::{OnFatal, Settings};
pub use stats::Stats;
pub use storage::{faulty, require_format};
pub use store::{
    CleanerStats, CompactionRules, CompactionTimes, JournalStore, LogHost, LogMaintenance,
    LogStore, MaintenanceTask, MemoryStore, NotCommitted, OpenLog, Recovered, StateHistory,
    TaskFuture,
};
pub use stored::{Completion, Durability, EntryId, NewEntry, OffsetRange, StoredBatch};
pub use traits::{EnvelopePage, Log, LogFuture, LogWriter, Loss};
