//! Accepts the *losses* in a log: the offsets that corruption has made unreadable. The corrupt
//! bytes stay as they are, but a record in the internal topic `_segments` makes those offsets read
//! as gaps.

use std::collections::BTreeSet;
use std::sync::Arc;

use logmill_model::{Compression, Csn, Envelope, Offset, PartitionId, RecordBatch};

use super::dump::read_header;
use super::expect::expect_all;
use super::{own, verify};
use crate::error::IoContext as _;
use crate::files::{ReadBuffer, index_file};
use crate::format::{MANIFEST, index_path};
use crate::recover::{MissingFiles, open_as};
use crate::storage::Storage;
use crate::{Corruption, Error, ExpectedState, Log as _, NewEntry, Opened, Settings, StoredBatch};

/// Finds all losses in a directory, accepts them durably, and returns the newly accepted ones.
/// `known` is what the log must contain according to a snapshot, the engine's saved copy of its
/// views.
///
/// # Errors
/// [`Error::Locked`] while a broker has the directory open; the errors of [`open`](crate::open),
/// except for missing files; [`Error::Io`], [`Error::Sync`].
pub fn accept_losses(
    storage: &Arc<dyn Storage>,
    known: &ExpectedState,
) -> Result<Vec<Corruption>, Error> {
    let (known, manifest) = match known.clone().with_backup(&**storage) {
        // Opening the log removes the manifest, so its loss needs no record.
        Err(Error::DamagedManifest { what }) => {
            (known.clone(), Some(Corruption::at(MANIFEST, 0, 0, what)))
        }
        known => (known?, None),
    };
    let known = &known;
    let mut damaged = BTreeSet::new();
    verify(storage, known, &mut |report| {
        let corruptions = report.findings.into_iter().filter_map(|finding| finding.corruption);
        damaged.extend(corruptions.map(|corruption| corruption.path));
    })?;
    remove_indexes(&**storage, &damaged)?;
    let opened = open_as(Arc::clone(storage), Settings::default(), known, MissingFiles::Accepted)?;
    expect_all(&opened.log, &known.catalog)?;
    let corruptions = opened.log.corruptions();
    record(opened, &corruptions)?;
    Ok(corruptions.into_iter().chain(manifest).collect())
}

/// Removes the indexes of the files at these `paths`, so that recovery scans the files and finds
/// their corruption. The index of a truncated file is kept, since it proves the loss.
fn remove_indexes(storage: &dyn Storage, paths: &BTreeSet<String>) -> Result<(), Error> {
    let _lock = own(storage)?;
    for path in paths {
        let Ok(file) = storage.open(path) else { continue };
        let header = read_header(&mut ReadBuffer::new(path, Arc::clone(&file)))?;
        let summary =
            header.and_then(|header| index_file::read_summary(storage, path, &header, &*file));
        if summary.is_none() {
            continue;
        }
        let path = index_path(path);
        storage.remove_if_exists(&path).context("remove", &path)?;
    }
    Ok(())
}

/// Commits records to `_segments` that accept the `corruptions`, and closes the log.
fn record(opened: Opened, corruptions: &[Corruption]) -> Result<(), Error> {
    let Opened { log, mut journal, recovered, .. } = opened;
    let mut csn = recovered.last_csn;
    let mut end = log.end_offset(PartitionId::SEGMENTS);
    let records =
        corruptions.iter().map(|corruption| log.accepted().record_of(corruption).encode());
    let batches =
        RecordBatch::pack(records).expect("the lost ranges of one corruption fit into a batch");
    for batch in batches {
        csn = csn.next();
        let stored = stored(batch, end, csn, &recovered);
        end = stored.envelope.end_offset();
        let entry = NewEntry { csn, time: recovered.last_time, appends: Vec::from([stored]) };
        // If the journal has stopped, closing it reports why.
        let _ = journal.append(entry, Box::new(|_| {}));
    }
    journal.close()
}

/// Wraps a batch for `_segments` at the offset `base` in the commit `csn`, with the time of the
/// log's last commit.
fn stored(batch: RecordBatch, base: Offset, csn: Csn, recovered: &crate::Recovered) -> StoredBatch {
    let envelope = Envelope {
        base_offset: base,
        append_ts: recovered.last_time,
        csn,
        producer: None,
        last_delta: batch.last_delta(),
        records: batch.record_count(),
        bytes: u32::try_from(batch.bytes().len()).expect("a batch is at most BATCH_BYTES_MAX"),
        crc: batch.crc(),
        rewritten: false,
        awaits_routing: false,
        has_lineage: false,
        watermark: None,
        compression: Compression::None,
        hops: 0,
        transaction: None,
    };
    StoredBatch { partition: PartitionId::SEGMENTS, envelope, batch }
}
