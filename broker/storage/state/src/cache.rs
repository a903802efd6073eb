//! The cache of `_state`: the current module state, in memory, and on the local disk if it is
//! large.
//!
//! A *flush* writes a deployment's changes from memory to its files. A read consults, in this
//! order, the lane's changes since the last flush, the changes that are being flushed, recently
//! read entries, and the files. State that was never flushed has only the first of these. A
//! *private* state is a temporary copy that is not logged, as for a replay.
//!
//! **The cache holds only durable changes, and is discarded on any doubt.** [`store`](crate::store)
//! fills it from the log.
//!
//! Here, an *entry* is any key of the state with its value. The *index by due time* consists of
//! additional keys, which are derived from the entries that have a due time.

pub(crate) mod budget;
pub(crate) mod change;
pub(crate) mod deployment;
pub(crate) mod disk;
mod hot;
pub(crate) mod lane;
pub(crate) mod layer;
mod layers;
pub(crate) mod position;

use std::fmt::Display;
use std::hash::{BuildHasher as _, RandomState};
use std::ops::{Bound, Range};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use logmill_log::{Log, Objects};
use logmill_model::{ClusterId, CommitClass, DiskLevel, Offset, PartitionId};
use logmill_task::TaskError;
use rustix::fs::statvfs;
use tokio::sync::watch;

use crate::Error;
use crate::internal::StateKey;
use budget::StateBudget;
use change::StateChanges;
use position::Stamp;

/// The bytes that each key counts toward a module's state quota in addition to its length.
pub const KEY_OVERHEAD_BYTES: usize = 128;

pub(crate) const HITS: &str = "logmill_state_cache_hits_total";
pub(crate) const MISSES: &str = "logmill_state_cache_misses_total";
pub(crate) const FLUSHES: &str = "logmill_state_cache_flushes_total";

/// Returns the bytes that a key and its value count toward a module's state quota. A key of the
/// derived index by due time costs nothing. Neither does a declared layout, which has a limit of its
/// own and outlasts the entries that it describes.
#[inline]
pub fn cost(key: &[u8], value: &[u8]) -> u64 {
    if StateKey::is_derived(key) || StateKey::is_layout(key) {
        0
    } else {
        (KEY_OVERHEAD_BYTES + key.len() + value.len()) as u64
    }
}

/// The lower and upper bound of a range of encoded [`StateKey`]s.
pub type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// A state key and its new value; `None` deletes the key.
pub(crate) type Change = (Bytes, Option<Bytes>);

/// Counts the reads of module state that had to use the disk, and their total time.
#[derive(Debug, Clone, Copy, Default)]
pub struct DiskReads {
    pub count: u64,
    pub time: Duration,
}

/// The reason why module state cannot be read or flushed now. Clients with restricted tokens can
/// see the text, so it has only the kind of failure. Details such as paths are logged.
#[derive(Debug, Clone, thiserror::Error)]
pub enum StateUnavailable {
    /// The disk has no space for a flush. The cache is intact.
    #[error("{}", Error::DiskFull)]
    DiskFull,
    /// The cache is damaged, or is being rebuilt.
    #[error("the module's state is unavailable: {0}")]
    Other(String),
}

impl StateUnavailable {
    pub(crate) fn new(reason: &'static str) -> Self {
        Self::Other(reason.to_owned())
    }
}

impl From<TaskError> for StateUnavailable {
    fn from(error: TaskError) -> Self {
        Self::Other(error.to_string())
    }
}

impl From<StateUnavailable> for Error {
    fn from(error: StateUnavailable) -> Self {
        match error {
            StateUnavailable::DiskFull => Self::DiskFull,
            StateUnavailable::Other(reason) => Self::StateUnavailable(reason),
        }
    }
}

/// The resources that the module states of one shard share for their caches and checkpoints.
#[derive(Debug)]
pub(crate) struct Cache {
    pub(crate) budget: Arc<StateBudget>,
    /// The directory that has a subdirectory for each state that was flushed. It is created on
    /// demand.
    pub(crate) dir: PathBuf,
    /// The prefix of the names of the subdirectories of private states. It differs at each start of
    /// the shard, so that those which an earlier start has left behind can be recognized.
    pub(crate) scratch: String,
    pub(crate) log: Arc<dyn Log>,
    /// The files next to the log, among which the checkpoints are stored.
    pub(crate) objects: Arc<dyn Objects>,
    pub(crate) cluster: ClusterId,
    /// How full the log's disk is.
    pub(crate) space: watch::Receiver<DiskLevel>,
}

impl Cache {
    /// Fails if the disk is too full to produce records. The remaining space is left to the log.
    pub(crate) fn check_space(&self) -> Result<(), Error> {
        if self.space.borrow().admits(CommitClass::Produce) { Ok(()) } else { Err(Error::DiskFull) }
    }

    /// Checks that the disk has space to flush changes that use `memory` bytes. This also asks the
    /// file system, since the log's disk level changes only when the log needs another file.
    pub(crate) fn check_space_to_flush(&self, memory: u64) -> Result<(), StateUnavailable> {
        let has_space = self.check_space().is_ok() && free_bytes(&self.dir) >= memory;
        if has_space { Ok(()) } else { Err(StateUnavailable::DiskFull) }
    }

    /// Builds the [`Stamp`], which identifies a position in the log, for a copy of a state that has
    /// every change before the start of `position`, and some of those before its end. Returns
    /// `None` if the log has no batch that ends there, or has a loss that an operator has not
    /// accepted.
    pub(crate) async fn stamp(
        &self,
        partition: PartitionId,
        position: Range<Offset>,
    ) -> Result<Option<Stamp>, Error> {
        let Range { start: low, end: high } = position;
        let losses = self.log.losses(partition);
        let ends = self.log.ends(partition);
        if high <= ends.start || high > ends.end || losses.iter().any(|loss| !loss.is_accepted) {
            return Ok(None);
        }

        let last = Offset(high.0 - 1);
        let batches = match self.log.read_tail(partition, last, 1) {
            Some(batches) => batches,
            None => self.log.read(partition, last, 1).await?,
        };
        let lost = losses.iter().map(|loss| loss.offsets.start.distance_to(loss.offsets.end));
        let lost = lost.fold(0, u64::wrapping_add);
        let envelope = batches.first().map(|stored| stored.envelope);
        Ok(envelope.filter(|envelope| envelope.end_offset() == high).map(|envelope| Stamp {
            low,
            high,
            csn: envelope.csn,
            time: envelope.append_ts,
            crc: u64::from(crc32c::crc32c_append(envelope.crc, &self.cluster.0)),
            lost,
        }))
    }

    /// Whether a copy of a state with this stamp was made from this log, and not from one that has
    /// since been restored or repaired.
    pub(crate) async fn matches(
        &self,
        partition: PartitionId,
        stamp: Stamp,
    ) -> Result<bool, Error> {
        Ok(self.stamp(partition, stamp.low..stamp.high).await? == Some(stamp))
    }
}

/// Returns the free space of the file system of `dir`, which need not exist yet, in bytes;
/// `u64::MAX` if it is unknown.
fn free_bytes(dir: &Path) -> u64 {
    let stat = dir.ancestors().find_map(|dir| statvfs(dir).ok());
    stat.map_or(u64::MAX, |stat| stat.f_bavail.saturating_mul(stat.f_frsize))
}

/// Returns a new file name: `prefix`, a hyphen, and 64 random bits.
pub(crate) fn unique_name(prefix: impl Display) -> String {
    format!("{prefix}-{:016x}", RandomState::new().hash_one(0_u8))
}

/// Runs work that uses the disk on the blocking thread pool. A panic becomes an error, since fjall
/// reacts to some damage with one.
pub(crate) async fn with_disk<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, StateUnavailable> + Send + 'static,
) -> Result<T, StateUnavailable> {
    logmill_task::blocking_caught("cache of module state", work).await?
}
