//! The log cleaner's jobs and their results.
//!
//! A job drops files, rewrites files into one *segment*, or scans compacted partitions. Its result
//! takes effect only once the job's records are committed to the internal topic `_segments`.

use std::sync::Arc;

use logmill_model::internal::{RemovedRecord, SegmentsRecord};

use super::Throttle;
use super::dirty_scan::{DirtyScan, DirtyScanResult};
use super::rewrite::{Rewrite, Rewritten};
use super::search::Search;
use crate::Error;
use crate::files::LogFile;
use crate::journal::Queue;

/// A unit of the cleaner's work. Nothing changes before [`run`](Self::run), and the result takes
/// effect only once its records are committed.
#[derive(Debug)]
#[must_use = "a job does nothing until it runs"]
pub struct Job(pub(super) Task);

/// The work of a [`Job`].
#[derive(Debug)]
pub(super) enum Task {
    Drop(Dropping),
    Scan(DirtyScan),
    Search(Search),
    Rewrite(Rewriting),
    /// Asks the journal's writer, through its queue, to seal the active file, so that it can be
    /// cleaned. Also holds the `_segments` records to commit afterward.
    Roll(Arc<Queue>, Vec<SegmentsRecord>),
}

/// Files without live data, and the records that drop them.
#[derive(Debug)]
pub(super) struct Dropping {
    pub(super) files: Vec<Arc<LogFile>>,
    /// All ranges of dropped commits, including those of these files.
    pub(super) removed: RemovedRecord,
    pub(super) records: Vec<SegmentsRecord>,
}

/// Files to rewrite into one segment, and the records that install it.
#[derive(Debug)]
pub(super) struct Rewriting {
    pub(super) rewrite: Rewrite,
    /// All ranges of dropped commits, without those that the new segment covers.
    pub(super) removed: RemovedRecord,
    pub(super) records: Vec<SegmentsRecord>,
}

/// The result of a cleaner job. It takes effect once its [records](Self::records) are durable.
#[derive(Debug)]
#[must_use = "the result takes effect only once its records are committed"]
pub struct Cleaned {
    pub(super) records: Vec<SegmentsRecord>,
    pub(super) result: Done,
}

/// The change that a finished job makes. Each [`RemovedRecord`] has all ranges of dropped commits
/// after that change.
#[derive(Debug)]
pub(super) enum Done {
    Dropped(Vec<Arc<LogFile>>, RemovedRecord),
    Scanned(DirtyScanResult),
    /// The file with this ID was searched for erased records.
    Searched {
        file: u64,
        is_found: bool,
    },
    Rewritten(Rewritten, RemovedRecord),
    Rolled,
}

impl Job {
    /// Runs the job, and blocks for as long as the throttle requires.
    ///
    /// # Errors
    /// [`Error::Interrupted`] if the throttle was stopped; [`Error::Corrupt`]; [`Error::Io`], which
    /// is harmless for a full disk; [`Error::Sync`], after which the broker must stop.
    pub fn run(self, throttle: &Throttle) -> Result<Cleaned, Error> {
        Ok(match self.0 {
            Task::Drop(Dropping { files, removed, records }) => {
                Cleaned { records, result: Done::Dropped(files, removed) }
            }
            Task::Roll(queue, records) => {
                queue.roll();
                Cleaned { records, result: Done::Rolled }
            }
            Task::Scan(scan) => {
                Cleaned { records: Vec::new(), result: Done::Scanned(scan.run(throttle)?) }
            }
            Task::Search(search) => {
                let file = search.file.id;
                let is_found = search.run(throttle)?;
                Cleaned { records: Vec::new(), result: Done::Searched { file, is_found } }
            }
            Task::Rewrite(Rewriting { rewrite, removed, records }) => {
                let rewritten = rewrite.run(throttle)?;
                Cleaned { records, result: Done::Rewritten(rewritten, removed) }
            }
        })
    }
}

/// The space that a job reclaimed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Report {
    /// The number of files that the job removes.
    pub files: u64,
    /// The total size of the removed files, in bytes.
    pub bytes: u64,
    /// The size in bytes of the segment that replaces them; 0 if there is none.
    pub segment_bytes: u64,
}

impl Cleaned {
    /// The records to commit to `_segments`; none for a scan or a search.
    #[must_use]
    pub fn records(&self) -> &[SegmentsRecord] {
        &self.records
    }

    /// Reports how much space the job reclaims.
    #[must_use]
    pub fn report(&self) -> Report {
        let sizes = |files: &[Arc<LogFile>]| {
            let bytes = files.iter().map(|file| file.sealed_bytes()).sum();
            Report { files: files.len() as u64, bytes, segment_bytes: 0 }
        };
        match &self.result {
            Done::Scanned(_) | Done::Searched { .. } | Done::Rolled => Report::default(),
            Done::Dropped(files, _) => sizes(files),
            Done::Rewritten(rewritten, _) => {
                Report { segment_bytes: rewritten.new.sealed_bytes(), ..sizes(&rewritten.old) }
            }
        }
    }
}
