//! An accepted loss reads as a gap from then on; other losses do not.

use logmill_log::faulty::FaultyStorage;
use logmill_log::{Corruption, Cost, Error, Log as _, NewEntry, OffsetRange};
use logmill_model::internal::{AcceptedRecord, SegmentsRecord, StartRecord};
use logmill_model::{Csn, Offset, PartitionId, Record, RecordBatch, Timestamp, TopicId};

use crate::harness;
use crate::harness::rot::{accept, flip, flip_header, reports};
use crate::harness::{
    Running, Snapshot, entries_of, is_journal, restored, settings, snapshot, without_indexes,
};

const COMMITS: u64 = 30;

fn history(before: impl FnOnce(&mut Running)) -> Snapshot {
    let storage = FaultyStorage::new();
    let mut running = Running::open(&storage, settings()).unwrap();
    before(&mut running);
    running.run(COMMITS, 1);
    running.drop_journal();
    snapshot(&storage)
}

fn journals(snapshot: &Snapshot) -> Vec<String> {
    snapshot.keys().filter(|path| is_journal(path)).cloned().collect()
}

/// Appends one record to each of these partitions, in one commit.
fn append_one(running: &mut Running, to: &[(PartitionId, Record)]) {
    let csn = running.next;
    let append = |(partition, record): &(PartitionId, Record)| {
        let end = running.log.end_offset(*partition);
        harness::stored(*partition, end, csn, RecordBatch::from_records([record]).unwrap())
    };
    let appends = to.iter().map(append).collect();
    running.append_entry(NewEntry { csn, time: Timestamp(1000 + csn.0), appends });
    running.next_outcome();
}

#[test]
fn an_accepted_loss_stays_accepted() {
    let good = history(|_| {});
    let paths = journals(&good);
    let mut bad = good.clone();
    let at = |path: &str| entries_of(&good[path]).0[1].0;
    flip(&mut bad, &paths[0], at(&paths[0]) + 70);
    flip(&mut bad, &paths[1], at(&paths[1]) + 10);
    flip_header(&mut bad, &paths[2]);
    let storage = restored(&bad);
    let corruptions = accept(&storage);
    let mut hit: Vec<&str> =
        corruptions.iter().map(|corruption| corruption.path.as_str()).collect();
    hit.sort_unstable();
    assert_eq!(hit, [&paths[0], &paths[1], &paths[2]]);
    assert!(corruptions.iter().all(|corruption| !corruption.lost.is_empty()));
    // The new commits prove ends that had moved: the same loss is reported in another way.
    for _ in 0..2 {
        assert_eq!(accept(&storage), []);
    }
    for path in &paths[..3] {
        assert_eq!(storage.contents(path).as_ref(), bad.get(path), "the file is unchanged");
    }
}

/// The positions of findings, and their costs.
fn findings(storage: &FaultyStorage) -> Vec<(String, u64, Cost)> {
    let findings = reports(storage).into_iter().flat_map(|report| report.findings);
    findings.map(|finding| (finding.path, finding.position, finding.cost)).collect()
}

#[test]
fn verify_distinguishes_accepted_losses() {
    let good = history(|_| {});
    let paths = journals(&good);
    let entries = |path: &str| entries_of(&good[path]);
    let mut bad = good.clone();
    flip(&mut bad, &paths[0], entries(&paths[0]).0[1].0 + 70);
    flip_header(&mut bad, &paths[2]);
    bad.remove(&paths[4]);
    let storage = restored(&bad);
    accept(&storage);
    // Missing entries are reported at the end of the previous file.
    let accepted = [
        (paths[0].clone(), entries(&paths[0]).0[1].0 as u64, Cost::Accepted),
        (paths[2].clone(), 0, Cost::Accepted),
        (paths[3].clone(), entries(&paths[3]).1 as u64, Cost::Accepted),
    ];
    assert_eq!(findings(&storage), accepted);

    let mut worse = snapshot(&storage);
    let at = entries(&paths[1]).0[1].0;
    flip(&mut worse, &paths[1], at + 10);
    flip(&mut worse, &paths[3], 20);
    let found = findings(&restored(&worse));
    assert!(accepted.iter().all(|finding| found.contains(finding)), "{found:?}");
    let others: Vec<_> = found.into_iter().filter(|finding| !accepted.contains(finding)).collect();
    let not_accepted =
        [(paths[1].clone(), at as u64, Cost::Loss), (paths[3].clone(), 20, Cost::Nothing)];
    assert_eq!(others, not_accepted);
}

fn is_corrupt<T>(read: &Result<T, Error>) -> bool {
    matches!(read, Err(Error::CorruptRange { .. }))
}

/// The entry after an accepted corruption becomes corrupt too: the corruption has grown, so it is
/// no longer accepted.
#[test]
fn new_corruption_next_to_an_accepted_one_is_not_accepted() {
    let mut files = history(|_| {});
    let path = journals(&files)[1].clone();
    let entries = entries_of(&files[&path]).0;
    flip(&mut files, &path, entries[1].0 + 10);
    let storage = restored(&files);
    assert_eq!(accept(&storage).len(), 1);
    let mut files = snapshot(&storage);
    flip(&mut files, &path, entries[2].0 + 10);
    let storage = restored(&files);
    let mut running = Running::open(&storage, settings()).unwrap();
    let corruption = running.log.corruptions().remove(0);
    assert_eq!((&corruption.path, corruption.position), (&path, entries[1].0 as u64));
    let reads = corruption.lost.iter().map(|lost| running.log.read(lost.partition, lost.from, 1));
    assert!(reads.filter(is_corrupt).count() > 0, "it is reported to readers");
    running.close().unwrap();
    assert_eq!(accept(&storage).len(), 1);
    assert_eq!(Running::open(&storage, settings()).unwrap().log.corruptions(), []);
}

/// Its only batch is in an unreadable file, so only an upper bound of its end is known.
#[test]
fn a_completely_lost_partition_continues_after_every_possible_offset() {
    let one = (PartitionId::CURSORS, Record::default());
    let mut files = history(|running| append_one(running, &[one]));
    let path = journals(&files)[0].clone();
    flip_header(&mut files, &path);
    let storage = restored(&files);
    accept(&storage);
    for _ in 0..2 {
        let mut running = Running::open(&storage, settings()).unwrap();
        running.log.ensure_partition(PartitionId::CURSORS);
        let end = running.log.end_offset(PartitionId::CURSORS);
        assert!(end > Offset(0), "offset 0 was used, and is used again");
        assert_eq!(running.log.read(PartitionId::CURSORS, Offset(0), 1).unwrap(), []);
        assert_eq!(running.log.after_accepted(PartitionId::CURSORS, Offset(0)), end);
        running.close().unwrap();
    }
}

#[test]
fn a_partition_created_after_a_corruption_has_lost_nothing_in_it() {
    let created = || (PartitionId::CATALOG, Record::default());
    let mut files = history(|running| append_one(running, &[created()]));
    let path = journals(&files)[1].clone();
    flip_header(&mut files, &path);
    let storage = restored(&files);
    let mut running = Running::open(&storage, settings()).unwrap();
    let at = running.log.end_offset(PartitionId::CATALOG);
    append_one(&mut running, &[created()]);
    running.close().unwrap();
    let running = Running::open(&storage, settings()).unwrap();
    let before = PartitionId::new(TopicId(TopicId::FIRST_USER), 77);
    let after = PartitionId::new(TopicId(TopicId::FIRST_USER + at.0), 0);
    [before, after].iter().for_each(|partition| running.log.ensure_partition(*partition));
    assert!(running.log.end_offset(before) > Offset(0), "it can have had records there");
    assert_eq!(running.log.end_offset(after), Offset(0));
    assert!(!running.log.corruptions().is_empty());
}

/// Removed records are not a loss.
#[test]
fn offsets_before_the_start_of_a_partition_are_not_lost() {
    let mut bad = without_indexes(&history(|_| {}));
    let paths = journals(&bad);
    for path in &paths[..paths.len() - 1] {
        for (at, _) in entries_of(&bad[path]).0.into_iter().step_by(2) {
            flip(&mut bad, path, at + 10);
        }
    }
    let lost_of = |corruptions: &[Corruption], partition| -> Vec<OffsetRange> {
        let all = corruptions.iter().flat_map(|corruption| &corruption.lost);
        all.filter(|lost| lost.partition == partition).copied().collect()
    };
    let corruptions = Running::open(&restored(&bad), settings()).unwrap().log.corruptions();
    let most = harness::partitions().max_by_key(|id| lost_of(&corruptions, *id).len()).unwrap();
    let lost = lost_of(&corruptions, most);
    let last = lost[lost.len() - 1];
    assert!(lost[0].to < last.from, "{lost:?}");

    let storage = restored(&bad);
    let mut running = Running::open(&storage, settings()).unwrap();
    let start = StartRecord::at(last.from);
    let start = SegmentsRecord::Start(most, Some(start)).encode();
    append_one(&mut running, &[(PartitionId::SEGMENTS, start)]);
    running.close().unwrap();
    let findings = reports(&storage).into_iter().flat_map(|report| report.findings);
    let reported: Vec<Corruption> = findings.filter_map(|finding| finding.corruption).collect();
    assert_eq!(lost_of(&reported, most), [last]);
    let running = Running::open(&storage, settings()).unwrap();
    assert_eq!(lost_of(&running.log.corruptions(), most), [last]);
    running.log.trim(most, last.to);
    assert_eq!(lost_of(&running.log.corruptions(), most), []);
}

#[test]
fn a_later_partition_has_lost_nothing() {
    let mut files = history(|_| {});
    let path = journals(&files)[1].clone();
    flip_header(&mut files, &path);
    let storage = restored(&files);
    accept(&storage);
    let running = Running::open(&storage, settings()).unwrap();
    let later = harness::partition(77);
    running.log.ensure_partition(later);
    assert_eq!(running.log.end_offset(later), Offset(0));
    assert_eq!(running.log.corruptions(), []);
}

/// Another batch in the entry of the acceptance record is corrupt.
#[test]
fn an_acceptance_record_applies_although_another_batch_of_its_entry_is_corrupt() {
    let mut files = without_indexes(&history(|_| {}));
    let path = journals(&files)[1].clone();
    let (at, csn) = entries_of(&files[&path]).0[1];
    flip(&mut files, &path, at + 10);
    let storage = restored(&files);
    let mut running = Running::open(&storage, settings()).unwrap();
    let corruption = running.log.corruptions().remove(0);
    let lost = corruption.lost.iter().map(|range| logmill_model::internal::AcceptedRange {
        topic: range.partition.topic,
        index: range.partition.index,
        from: range.from,
        to: range.to,
    });
    let record =
        AcceptedRecord { bytes: corruption.bytes, lost: lost.collect(), csns: corruption.csns };
    let record =
        SegmentsRecord::Accepted(corruption.path, corruption.position, Some(record)).encode();
    let value = Some(vec![b'v'; 100].into());
    let other = (harness::partition(0), Record { value, ..Record::default() });
    let segments = PartitionId::SEGMENTS;
    let next = running.next;
    append_one(&mut running, &[(segments, record), other]);
    append_one(&mut running, &[(PartitionId::CURSORS, Record::default())]);
    running.close().unwrap();

    let mut files = snapshot(&storage);
    let found = journals(&files).into_iter().find_map(|path| {
        let position = files[&path].windows(100).position(|window| window == [b'v'; 100])?;
        Some((path, position))
    });
    let (path, position) = found.unwrap();
    flip(&mut files, &path, position);
    let running = Running::open(&restored(&files), settings()).unwrap();
    let open: Vec<_> =
        running.log.corruptions().into_iter().map(|corruption| corruption.path).collect();
    assert_eq!(open, [path], "commit {csn} was accepted, commit {next} was not");
    assert!(next > Csn(csn.0));
}

#[test]
fn losses_of_a_deleted_partition_are_not_reported() {
    let mut files = without_indexes(&history(|_| {}));
    let path = journals(&files)[1].clone();
    flip_header(&mut files, &path);
    let storage = restored(&files);
    for is_accepted in [false, true] {
        let running = Running::open(&storage, settings()).unwrap();
        let mut corruptions = running.log.corruptions();
        assert_eq!(corruptions.is_empty(), is_accepted);
        running.log.forget(harness::partition(0));
        corruptions.iter_mut().for_each(|corruption| {
            corruption.lost.retain(|lost| lost.partition != harness::partition(0))
        });
        assert_eq!(running.log.corruptions(), corruptions);
        drop(running);
        accept(&storage);
    }
}
