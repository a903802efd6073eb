//! Logmill's durable log. Every commit becomes one *entry*, which is first made durable, then
//! visible to readers, and then acknowledged.
//!
//! The engine uses the log through the traits in `traits.rs`, `store.rs` and `objects.rs`.
//! [`JournalStore`] opens the log in a data directory, and [`MemoryStore`] is an in-memory log for
//! tests. **This crate knows nothing about topic names, modules or the network.** It spawns three
//! threads: the writer, the preallocator and the scrubber.
//!
//! # Terms
//!
//! - An *entry* holds the batches that one commit appends, to any number of partitions. Entries are
//!   numbered without gaps by their *commit sequence number* (CSN).
//! - A *journal file* holds entries in commit order. New entries go to the *active* file. Every
//!   other file is *sealed*, and never changes.
//! - A *segment* is a sealed file that the *cleaner* wrote to reclaim space. It holds the batches
//!   that are still needed from older files, sorted by partition.
//! - A *control entry* has no batches. It proves that everything before it in its file is durable.
//!   A *checkpoint* does only that, a *seal* also ends the file, and a *completion record* ends the
//!   entries that a recovery copied.
//! - An *epoch* is one run of the broker, from its start to its exit.
//! - A *loss* is a range of offsets that corruption has made unreadable. Reads of it fail until an
//!   operator *accepts* the loss, and then skip it.
//!
//! # Code map
//!
//! The directories follow the life cycle of a record:
//!
//! - `format/`: the on-disk format, without I/O
//! - `journal/`: the write path, from the queue to a durable entry
//! - `files/`: open files and their indexes, for readers
//! - `read/`: the read path, which finds batches by offset or time, in memory or in files
//! - `recover/`: recovery, which opens a directory as a log
//! - `clean/`: the cleaner, which reclaims space, and carries out the requests of `purge.rs`
//! - `damage/`: corruption, accepted losses, the scrubber, and `logmill inspect`
//! - `backup/`: online backups
//! - `objects/`: modules and snapshots, which are stored next to the log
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
mod purge;
mod read;
mod recover;
mod settings;
mod stats;
pub mod storage;
mod store;
mod stored;
mod traits;

pub use clean::{
    Cleaned, Cleaner, CleanerInputs, Job, KeyCompaction, KeyRange, LagTracker, Report, Throttle,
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
    CLUSTER_FILE, FORMAT_MIN, FORMAT_VERSION, FormatMismatch, UpgradeRequired, entry_bytes_max,
    require_json_format,
};
pub use journal::preallocate::OnDiskLevel;
pub use logmill_task::{EssentialTasks, TaskFuture};
pub use objects::{MemoryObjects, ObjectFiles, Objects};
pub use purge::{ErasedRecords, Purge, PurgeProgress, PurgeScope};
pub use read::{ByteLimit, JournalLog, TimeCorrections};
pub use recover::expected::{ExpectedEntry, ExpectedState};
pub use recover::{Opened, Repairs, has_journal, open, open_expecting, require_journal};
pub use settings::{OnFatal, Settings};
pub use stats::Stats;
pub use storage::{faulty, require_format};
pub use store::{
    CleanerStats, CompactionRules, CompactionTimes, JournalStore, LogHost, LogMaintenance,
    LogStore, MaintenanceTask, MemoryStore, NotCommitted, OpenLog, Recovered, StateHistory,
};
pub use stored::{Completion, Durability, EntryId, NewEntry, OffsetRange, StoredBatch};
pub use traits::{EnvelopePage, Log, LogFuture, LogWriter, Loss};
