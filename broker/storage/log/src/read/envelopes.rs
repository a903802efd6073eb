//! Reads the *envelopes* (batch metadata) of the newest entries. Recovery rebuilds state from them
//! that is in no internal topic, such as the sequence numbers of producers.
//!
//! Only the header and the table of envelopes of each entry are read. They are interleaved with the
//! batches, so a file of small batches is read in full, and one of large batches hardly at all. CSN
//! stands for commit sequence number.

use std::sync::Arc;

use logmill_model::Csn;

use super::visible_log::VisibleLog;
use crate::files::LogFile;
use crate::format::{FILE_HEADER_BYTES, FileKind};
use crate::{EnvelopePage, Error};

/// The size of one disk read, in bytes. It is small because entry headers lie far apart where
/// batches are large.
const READ_BYTES: usize = 64 * 1024;
/// The number of envelopes at which a page ends, which take about 30 MB. A page can have more,
/// because it includes a segment either in full or not at all.
pub(super) const ENVELOPES_MAX: usize = 1 << 18;

/// Returns a page of the envelopes of the entries after `csn`. The page ends with the first entry,
/// or the first segment, that brings it to `max` envelopes.
pub(super) fn after(visible: &VisibleLog, csn: Csn, max: usize) -> Result<EnvelopePage, Error> {
    let mut page = EnvelopePage { envelopes: Vec::new(), up_to: csn, is_whole: true };
    let files = visible.sealed.snapshot();
    for file in files.iter().flat_map(|files| files.sealed.iter().chain([&files.active])) {
        if file.seal().is_some_and(|seal| seal.newest.csn <= csn) {
            continue;
        }
        add_file(visible, file, max, &mut page)?;
        if page.envelopes.len() >= max {
            return Ok(page);
        }
    }
    page.up_to = visible.durable_csn();
    Ok(page)
}

/// Adds the envelopes in one file that are newer than `page.up_to`, and advances that CSN. Stops
/// early in a journal file once the page has `max` envelopes.
fn add_file(
    visible: &VisibleLog,
    file: &Arc<LogFile>,
    max: usize,
    page: &mut EnvelopePage,
) -> Result<(), Error> {
    let mut buffer = file.buffer(visible.files.open(file)?).with_chunk_bytes(READ_BYTES);
    let end = file.seal().map_or(u64::MAX, |seal| seal.end);
    let mut entries = buffer.entries(file.header.salt, FILE_HEADER_BYTES as u64..end);
    let before = page.up_to;

    while let Some(head) = entries.next_head()? {
        let Ok(head) = head else {
            // The active file ends after its last entry; a sealed one does not.
            if file.seal().is_none() {
                break;
            }
            page.is_whole = false;
            entries.skip()?;
            continue;
        };
        for row in head.rows.iter().filter(|row| row.envelope.csn > before) {
            page.envelopes.push((row.partition, row.envelope));
            page.up_to = row.envelope.csn.max(page.up_to);
        }
        // A segment is sorted by partition and not by CSN, so a page cannot end within it.
        if page.envelopes.len() >= max && file.header.kind == FileKind::Journal {
            return Ok(());
        }
    }
    page.up_to = file.seal().map_or(page.up_to, |seal| seal.newest.csn.max(page.up_to));
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use logmill_model::{Envelope, Offset, PartitionId, RecordBatch, Timestamp, TopicId};

    use super::*;
    use crate::faulty::FaultyStorage;
    use crate::{NewEntry, Opened, Settings, StoredBatch, open};

    fn entry(csn: u64) -> NewEntry {
        let batch = RecordBatch::from_records([&Default::default()]).unwrap();
        let csn = Csn(csn);
        let append = |index: u32| {
            let envelope = Envelope {
                base_offset: Offset(csn.0 - 1),
                append_ts: Timestamp(csn.0),
                csn,
                producer: None,
                last_delta: 0,
                records: 1,
                bytes: u32::try_from(batch.bytes().len()).unwrap(),
                crc: batch.crc(),
                rewritten: false,
                awaits_routing: false,
                has_lineage: false,
                watermark: None,
                compression: batch.compression(),
                hops: 0,
                transaction: None,
            };
            let partition = PartitionId::new(TopicId(32), index);
            StoredBatch { partition, envelope, batch: batch.clone() }
        };
        NewEntry { csn, time: Timestamp(csn.0), appends: (0..3).map(append).collect() }
    }

    #[test]
    fn pages_of_any_size_have_each_envelope_once_and_in_order() {
        let storage = FaultyStorage::new();
        let settings = Settings { journal_file_bytes: 8192, ..Settings::default() };
        let mut journal = open(Arc::new(storage.clone()), settings.clone()).unwrap().journal;
        (1..=100).for_each(|csn| journal.append(entry(csn), Box::new(|_| {})).unwrap());
        journal.close().unwrap();
        let Opened { log, .. } = open(Arc::new(storage), settings).unwrap();
        let all = after(&log.visible, Csn(7), usize::MAX).unwrap();
        assert_eq!((all.envelopes.len(), all.up_to, all.is_whole), (93 * 3, Csn(100), true));
        for max in [1, 2, 50, 93 * 3] {
            let mut found = Vec::new();
            let mut next = Csn(7);
            while next < Csn(100) {
                let page = after(&log.visible, next, max).unwrap();
                assert!(page.is_whole && page.up_to > next && page.envelopes.len() <= max + 2);
                next = page.up_to;
                found.extend(page.envelopes);
            }
            assert_eq!(found, all.envelopes, "pages of {max}");
        }
    }
}
