//! Makes and opens backups.

use std::sync::Arc;

use logmill_log::backup::{BackupSink as _, Copied, MANIFEST, PinnedLog, Target};
use logmill_log::faulty::FaultyStorage;
use logmill_log::{Error, JournalLog};

use super::{Running, settings};

/// Copies a log to the data directory `to`, as a backup and its restore would together.
/// `on_progress` is called after each file.
pub(crate) fn back_up(
    log: &JournalLog,
    to: &FaultyStorage,
    on_progress: &mut dyn FnMut(u64) -> bool,
) -> Result<Copied, Error> {
    copy_pinned(&log.pin().expect("the set of files is stable"), to, on_progress)
}

/// Like [`back_up`], for a log that is already pinned.
pub(crate) fn copy_pinned(
    pinned: &PinnedLog,
    to: &FaultyStorage,
    on_progress: &mut dyn FnMut(u64) -> bool,
) -> Result<Copied, Error> {
    let mut target = Target::begin(Arc::new(to.clone()))?;
    let copied = pinned.copy_to(&mut target, on_progress)?;
    target.add_file(MANIFEST, &pinned.manifest(&copied, logmill_model::Timestamp(0)))?;
    target.finish()?;
    Ok(copied)
}

/// Opens a backup, checks that it holds the commits up to `last`, and continues it.
pub(crate) fn check_backup(backup: &FaultyStorage, last: u64) -> Result<(), String> {
    let mut running = Running::open(backup, settings()).map_err(|error| error.to_string())?;
    if running.recovered.last_csn.0 != last {
        return Err(format!("expected {last} entries, got {:?}", running.recovered));
    }
    if running.recovered.unclean {
        return Err("the backup looks like a crash".to_owned());
    }
    running.check()?;
    running.run(5, 2);
    running.check_reads(logmill_model::Csn(last + 5))?;
    running.close().map_err(|error| error.to_string())
}

/// Cuts the power after a backup is finished.
pub(crate) fn cut_a_backup(prepare: &dyn Fn(&FaultyStorage)) -> Result<(), String> {
    for seed in 0..20 {
        let mut running = Running::open(&FaultyStorage::new(), settings()).unwrap();
        running.run(60, 5);
        let backup = FaultyStorage::new();
        prepare(&backup);
        back_up(&running.log, &backup, &mut |_| true).map_err(|error| error.to_string())?;
        backup.power_cut(seed);
        check_backup(&backup, 60).map_err(|what| format!("seed {seed}: {what}"))?;
    }
    Ok(())
}
