//! Turns a generation back into files.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use logmill_log::backup::{BackupSink, ClusterBackup, INCOMPLETE, Target};
use logmill_log::storage::{DiskStorage, is_unused};
use logmill_model::{Restores, ShardId};

use crate::generation::StoredFile;
use crate::store::create_directory;
use crate::{Error, Generation, Repository};

/// The directory in which a broker keeps its keys. An operator may put it in place before a restore.
const SERVER_DIRECTORY: &str = "server";

impl Repository {
    /// Writes the files of a generation to the directory `to`, and checks them against their hashes.
    /// `on_progress` receives the bytes done so far.
    ///
    /// A generation with one shard becomes a data directory. One with several becomes a
    /// [`ClusterBackup`]. No broker accepts either until it is complete, and an interrupted restore
    /// of a data directory can be repeated. The result is [held](Restores).
    ///
    /// # Errors
    /// [`Error::Rejected`] unless the directory is empty, apart from a broker's keys;
    /// [`Error::Damaged`]; a failure to read the repository or to write the directory.
    pub fn restore(
        &self,
        generation: &Generation,
        to: &Path,
        on_progress: &mut dyn FnMut(u64),
    ) -> Result<(), Error> {
        let files = self.file_list(generation)?;
        let held = generation.restores.restored(generation.created_ts);
        let held = serde_json::to_vec(&held).expect("it has plain fields");
        let mut done = 0;
        let mut restore_shard = |files: &[StoredFile], to: &Path| {
            let mut target = open_target(to)?;
            for file in files {
                target.begin_file(&file.path, None)?;
                for chunk in &file.chunks {
                    target.write(&self.chunk(&generation.series, chunk)?)?;
                    done += chunk.bytes;
                    on_progress(done);
                }
                target.end_file()?;
            }
            target.begin_file(Restores::OBJECT, None)?;
            target.write(&held)?;
            target.end_file()?;
            Ok::<_, Error>(target.finish()?)
        };

        if let [files] = &files.shards[..] {
            return restore_shard(files, to);
        }
        ClusterBackup::begin(to)?;
        for (shard, files) in (0..).map(ShardId).zip(&files.shards) {
            restore_shard(files, &ClusterBackup::shard_directory(to, shard))?;
        }
        Ok(ClusterBackup::finish(to, generation.created_ts, generation.shards)?)
    }
}

/// Creates and locks the directory for one log, after checking that nothing in it can be lost.
fn open_target(to: &Path) -> Result<Target, Error> {
    let place = to.display().to_string();
    let failed = |cause| Error::Store { action: "restore into", place: place.clone(), cause };
    create_directory(to).map_err(failed)?;

    let has_only_keys = || {
        let names = fs::read_dir(to)?.map(|entry| Ok(entry?.file_name()));
        let names = names.collect::<std::io::Result<Vec<_>>>()?;
        Ok(names.iter().all(|name| {
            name == SERVER_DIRECTORY
                || name.to_str().is_some_and(logmill_log::storage::is_volume_entry)
        }))
    };
    let is_free = to.join(INCOMPLETE).exists()
        || is_unused(to).map_err(failed)?
        || has_only_keys().map_err(failed)?;
    if !is_free {
        return Err(Error::Rejected(format!(
            "{place} is not empty; a restore replaces nothing, so move it away, or choose another directory"
        )));
    }
    Ok(Target::begin(Arc::new(DiskStorage::open(to).map_err(failed)?))?)
}
