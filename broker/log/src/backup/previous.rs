//! Checks that the backup in the target is a prefix of the log, before it is replaced.
//!
//! A restored copy has the cluster ID of its original and reuses its CSNs and epochs, so only their
//! entries distinguish the two. The evidence, in order:
//!
//! 1. The backup must not end after the log.
//! 2. If the journal still has the backup's last commit, its entry CRC decides.
//! 3. Otherwise, the batches that the cleaner has retained must agree with the backup.
//!
//! A backup that cannot be opened is checked only by its manifest, so that the next one repairs it.

use std::sync::Arc;

use logmill_model::{Csn, Envelope, Offset, PartitionId};

use super::directory::rejected;
use super::manifest::Manifest;
use super::{PinnedLog, Target};
use crate::format::{FILE_HEADER_BYTES, FileKind, Kind, Newest};
use crate::recover::{MissingFiles, open_read_only};
use crate::{Error, ExpectedState, JournalLog, Log as _};

/// Rejects a target whose backup has commits that `log` does not have. Changes nothing.
pub(super) fn require_prefix(log: &PinnedLog, target: &Target) -> Result<(), Error> {
    let previous = target.previous().and_then(|storage| {
        open_read_only(storage, &ExpectedState::default(), MissingFiles::Rejected)
            .inspect_err(|error| tracing::warn!(%error, "failed to open the previous backup"))
            .ok()
    });
    let reject = |why: String| {
        rejected(format!(
            "the backup in {} {why}, so replacing it would lose data; this happens after a restore. Choose another directory, or empty this one if its backup is no longer needed",
            target.storage().place()
        ))
    };
    let last = Manifest::read_csn(target.storage())
        .or_else(|| previous.as_ref().map(|(_, newest)| newest.csn));
    if let Some(last) = last.filter(|last| *last > log.csn) {
        return Err(reject(format!(
            "is newer than this log (it ends with commit {last}, the log with commit {})",
            log.csn
        )));
    }
    match previous {
        Some((backup, newest)) if has_diverged(log, &backup, newest)? => Err(reject(format!(
            "has diverged from this log (its last commit, {}, is not in the log's history)",
            newest.csn
        ))),
        _ => Ok(()),
    }
}

/// Whether there is evidence that `log` does not continue `backup`, which ends with `newest`.
fn has_diverged(log: &PinnedLog, backup: &JournalLog, newest: Newest) -> Result<bool, Error> {
    if newest.is_chained()
        && let Some(crc) = entry_crc(log, newest.csn)?
    {
        return Ok(crc != newest.entry_crc);
    }
    let source = JournalLog::new(Arc::clone(&log.visible));
    // Corruption may hide batches that the backup had.
    let is_intact = backup.all_corruptions().is_empty();
    Ok(source.partitions().into_iter().any(|(partition, offsets)| {
        let end = backup.end_offset(partition);
        let is_missing = |next: Envelope| next.base_offset >= end && next.csn <= newest.csn;
        let next = first_batch(&source, partition, end.max(offsets.start));
        (is_intact && next.is_some_and(is_missing))
            || differ_before(&source, backup, partition, end.min(offsets.end))
    }))
}

/// The entry CRC of a commit; `None` if it was cleaned or is unreadable.
fn entry_crc(log: &PinnedLog, csn: Csn) -> Result<Option<u32>, Error> {
    let mut files = log.files.sealed.iter().chain([&log.files.active]);
    let file = files.rfind(|file| file.header.first <= csn);
    let Some(file) = file.filter(|file| file.header.kind == FileKind::Journal) else {
        return Ok(None);
    };
    let mut buffer = file.buffer(log.visible.files.open(file)?);
    let end = file.seal().map_or(u64::MAX, |seal| seal.end);
    let mut entries = buffer.entries(file.header.salt, FILE_HEADER_BYTES as u64..end);
    while let Some(Ok(head)) = entries.next_head()? {
        if head.header.kind == Kind::Commit && head.header.csn == csn {
            return Ok(Some(head.entry_crc));
        }
    }
    Ok(None)
}

/// Whether both logs have the offset before `end`, but from different commits.
fn differ_before(
    source: &JournalLog,
    backup: &JournalLog,
    partition: PartitionId,
    end: Offset,
) -> bool {
    let Some(offset) = end.0.checked_sub(1).map(Offset) else { return false };
    let commit = |log: &JournalLog| {
        let mut envelope =
            first_batch(log, partition, offset).filter(|found| found.base_offset <= offset)?;
        // The log may have corrected its times since the backup.
        source.visible.times.correct(&mut envelope);
        Some((envelope.csn, envelope.append_ts))
    };
    commit(source).zip(commit(backup)).is_some_and(|(ours, theirs)| ours != theirs)
}

/// The envelope of the batch at or after `from`. A removed or unreadable batch is no evidence.
fn first_batch(log: &JournalLog, partition: PartitionId, from: Offset) -> Option<Envelope> {
    log.read(partition, from, 1).ok()?.first().map(|batch| batch.envelope)
}
