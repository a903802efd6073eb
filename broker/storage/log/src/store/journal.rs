//! The [`LogStore`] of a standalone broker, which keeps its log in files in a data directory.

use std::path::Path;
use std::sync::Arc;

use logmill_model::DiskUsage;

use crate::clean::JournalMaintenance;
use crate::error::IoContext as _;
use crate::format::{FOLDER, SEGMENT_FOLDER};
use crate::storage::Storage;
use crate::traits::blocking;
use crate::{
    ExpectedState, LogFuture, LogStore, ObjectFiles, Objects, OnFatal, OpenLog, Opened, Settings,
    open_expecting,
};

/// The extensions of the files in the log's directories that hold no live entries: indexes, and the
/// torn writes that recovery saved.
const NOT_ENTRIES: [&str; 2] = ["index", "torn"];

/// A log in the files of a data directory, together with the modules and snapshots that are stored
/// there.
#[derive(Debug, Clone)]
pub struct JournalStore {
    storage: Arc<dyn Storage>,
    settings: Settings,
}

impl JournalStore {
    #[must_use]
    pub fn new(storage: Arc<dyn Storage>, settings: Settings) -> Self {
        Self { storage, settings }
    }
}

impl LogStore for JournalStore {
    fn objects(&self) -> Arc<dyn Objects> {
        Arc::new(ObjectFiles::new(Arc::clone(&self.storage)))
    }

    fn open(&self, expected: ExpectedState, on_fatal: OnFatal) -> LogFuture<'_, OpenLog> {
        let Self { storage, settings } = self.clone();
        let settings = Settings { on_fatal, ..settings };
        blocking(move || {
            let opened = open_expecting(storage, settings.clone(), &expected)?;
            let Opened { log, journal: writer, cleaner, recovered, pool, .. } = opened;
            let scrubber = log.scrub(settings.scrub_bytes_per_second);
            let scrubber = scrubber.context("spawn a thread for", FOLDER)?;
            let maintenance = Box::new(JournalMaintenance::new(cleaner, scrubber, pool, &settings));
            Ok(OpenLog { log: Arc::new(log), writer, maintenance, recovered })
        })
    }

    fn free_bytes(&self) -> Option<u64> {
        self.storage.available().ok()
    }

    fn disk_usage(&self, log_bytes: u64) -> LogFuture<'_, DiskUsage> {
        let Self { storage, settings } = self.clone();
        blocking(move || {
            let reserved_bytes = settings.reserve_bytes;
            Ok(DiskUsage { reserved_bytes, ..disk_usage(&*storage, log_bytes) })
        })
    }
}

/// Adds up the sizes of all files in `storage`. The space that log files take beyond `log_bytes`,
/// the size of their entries, counts as preallocated.
fn disk_usage(storage: &dyn Storage, log_bytes: u64) -> DiskUsage {
    let mut used_bytes = 0;
    let mut log_files_bytes = 0;
    storage.visit(&mut |path: &Path, bytes| {
        let is_log = path.starts_with(FOLDER) || path.starts_with(SEGMENT_FOLDER);
        let has_no_entries = path
            .extension()
            .is_some_and(|extension| NOT_ENTRIES.iter().any(|other| extension == *other));
        used_bytes += bytes;
        if is_log && !has_no_entries {
            log_files_bytes += bytes;
        }
    });
    let preallocated_bytes = log_files_bytes.saturating_sub(log_bytes);
    DiskUsage { used_bytes, preallocated_bytes, ..DiskUsage::default() }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::storage::DiskStorage;

    #[test]
    fn preallocated_bytes_are_counted_apart_from_written_ones() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, bytes: usize| {
            let path = dir.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            let file = fs::File::create(&path).unwrap();
            fs::write(&path, vec![7; bytes]).unwrap();
            file.sync_all().unwrap();
        };
        write("journal/1.journal", 1 << 20);
        write("journal/1.index", 1 << 20);
        write("modules/a.wasm", 1 << 20);
        let storage = DiskStorage::open(dir.path()).unwrap();
        let usage = disk_usage(&storage, 256 << 10);
        let about = |bytes: u64, expected: u64| bytes.abs_diff(expected) < 64 << 10;
        assert!(about(usage.used_bytes, 3 << 20), "{usage:?}");
        assert!(about(usage.preallocated_bytes, 768 << 10), "{usage:?}");
    }
}
