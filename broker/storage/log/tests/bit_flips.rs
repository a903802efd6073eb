//! A bit flips anywhere, in files of every kind: no wrong data is served, only the affected entry
//! is lost, no offset is used twice, and the position is reported.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use bytes::Bytes;
use logmill_log::faulty::FaultyStorage;
use logmill_log::{Cost, Error, Finding, JournalLog, Log as _, StoredBatch};
use logmill_model::{Offset, PartitionId, RecordBatch};

use crate::cleaning;
use crate::cleaning::cuts::prepared;
use crate::cleaning::{Broker, History, noise, partition, record};
use crate::harness::backups::back_up;
use crate::harness::{
    Snapshot, entries_of, is_index, mix, newest_file, restored, rot, seeds, snapshot,
};

const FLIPS: u64 = 1000;
/// How many flips hit the same directory, one at a time.
const FLIPS_EACH: u64 = 50;
const PARTITIONS: u32 = 4;
/// Files that hold the log, and auxiliary files.
const KINDS: [&str; 5] = ["journal", "segment", "index", "torn", "ahead"];

type Found = BTreeMap<(PartitionId, Offset), (Option<Bytes>, Option<Bytes>)>;

struct Directory {
    files: Snapshot,
    history: History,
    found: Found,
    ends: BTreeMap<PartitionId, Offset>,
}

#[derive(Debug)]
struct Flip {
    path: String,
    at: usize,
    bit: u32,
}

fn partitions() -> impl Iterator<Item = PartitionId> {
    (0..PARTITIONS).map(partition).chain([PartitionId::SEGMENTS])
}

fn directory(seed: u64) -> Directory {
    let (storage, mut broker) = prepared(seed);
    broker.clean().unwrap();
    let history = broker.stop();
    storage.restart();
    tear(&storage);
    let mut broker = open(&storage, history).unwrap();
    for n in 0..20 {
        broker.append_value(partition(u32::try_from(n % 3).unwrap()), 300).unwrap();
    }
    let history = broker.stop();
    storage.restart();
    // Before the next start, which would seal and remove files: the state after a kill.
    let mut files = snapshot(&storage);
    // Another thread creates and removes preallocated files at any time.
    files.retain(|path, _| kind(path) != "ahead");
    files.insert("journal/ahead-1".to_owned(), vec![0; 16 * 1024]);
    let broker = open(&restored(&files), history.clone()).unwrap();
    let found = found(&broker.log);
    let ends = partitions().map(|id| (id, broker.log.end_offset(id))).collect();
    Directory { files, history, found, ends }
}

/// Leaves a torn entry at the end of the journal.
fn tear(storage: &FaultyStorage) {
    let files = snapshot(storage);
    let path = newest_file(&files);
    let mut bytes = files[&path].clone();
    let end = entries_of(&files[&path]).1;
    bytes.resize(bytes.len().max(end + 500), 0);
    bytes[end..end + 500].copy_from_slice(&noise(1, 500)[..500]);
    storage.set_contents(&path, &bytes);
}

fn kind(path: &str) -> &str {
    match path.rsplit_once('.') {
        Some((_, kind)) => kind,
        None if path.contains("ahead-") => "ahead",
        None => path,
    }
}

fn open(storage: &FaultyStorage, history: History) -> Result<Broker, Error> {
    let broker = Broker::open(storage, cleaning::settings(), history)?;
    partitions().for_each(|id| broker.log.ensure_partition(id));
    Ok(broker)
}

fn found(log: &JournalLog) -> Found {
    read(log).0
}

/// Everything readable, and the losses reported on the way.
fn read(log: &JournalLog) -> (Found, Vec<Error>) {
    let mut found = Found::new();
    let mut losses = Vec::new();
    for id in partitions() {
        let mut next = log.start_offset(id);
        loop {
            let batches = match log.read(id, next, 1 << 20) {
                Ok(batches) => batches,
                Err(error) => {
                    let Error::CorruptRange { from, to, .. } = error else {
                        unreachable!("{id} at {next}: {error}")
                    };
                    // Compaction may have removed what is before it.
                    assert!(next < to, "{id}: {from} to {to} is reported at {next}");
                    next = to;
                    losses.push(error);
                    continue;
                }
            };
            let end = batches.last().map(|last| last.envelope.end_offset());
            match end.unwrap_or_else(|| log.after_accepted(id, next)) {
                after if after > next => next = after,
                _ => break,
            }
            for batch in &batches {
                for (delta, record) in batch.batch.decompressed().unwrap().to_records() {
                    let at = RecordBatch::offset_at(batch.envelope.base_offset, delta);
                    let before = found.insert((id, at), (record.key, record.value));
                    assert!(before.is_none(), "{id} has offset {at} twice");
                }
            }
        }
    }
    (found, losses)
}

/// The offsets of the records in the entry of a file that has this byte.
fn hit(file: &[u8], at: usize) -> Vec<(PartitionId, Range<Offset>)> {
    let Some((begin, _)) = entries_of(file).0.into_iter().rfind(|(begin, _)| *begin <= at) else {
        return Vec::new();
    };
    let length = u32::from_le_bytes(file[begin + 16..begin + 20].try_into().unwrap()) as usize;
    if at >= begin + length {
        return Vec::new();
    }
    let batches = logmill_log::fuzzing::decode_entry(&file[begin..begin + length]).unwrap();
    let range = |batch: StoredBatch| {
        (batch.partition, batch.envelope.base_offset..batch.envelope.end_offset())
    };
    batches.into_iter().map(range).collect()
}

impl Flip {
    /// A flip in a file of the next kind, mostly where something was written.
    fn new(files: &Snapshot, nth: u64, seed: u64) -> Self {
        let kind_index = [0, 1, 2, 0, 1, 3, 0, 1, 2, 4][usize::try_from(nth % 10).unwrap()];
        let of_kind: Vec<_> =
            files.iter().filter(|(path, _)| kind(path) == KINDS[kind_index]).collect();
        let random = |n, below: usize| usize::try_from(mix(seed, n)).unwrap() % below;
        let (path, bytes) = of_kind[random(1, of_kind.len())];
        let written = bytes.iter().rposition(|byte| *byte != 0).map_or(bytes.len(), |at| at + 1);
        let at = match random(2, 10) {
            0 => random(3, bytes.len()),
            1 => random(3, 128.min(written)),
            _ => random(3, written),
        };
        Self { path: path.clone(), at, bit: u32::try_from(random(4, 8)).unwrap() }
    }

    fn apply(&self, files: &Snapshot) -> Snapshot {
        let mut files = files.clone();
        files.get_mut(&self.path).unwrap()[self.at] ^= 1 << self.bit;
        files
    }

    /// Without indexes, the broker reads everything at startup.
    fn check(&self, directory: &Directory, with_indexes: bool) -> Result<(), String> {
        let mut files = self.apply(&directory.files);
        files.retain(|path, _| with_indexes || !is_index(path));
        let holds_log = ["journal", "segment"].contains(&kind(&self.path));
        let file = &directory.files[&self.path];
        let may_be_lost = if holds_log { hit(file, self.at) } else { Vec::new() };
        let is_hit = |(id, at): &(PartitionId, Offset)| {
            may_be_lost.iter().any(|(hit, range)| hit == id && range.contains(at))
        };
        let reported = findings(&restored(&files));
        let storage = restored(&files);
        let mut broker =
            open(&storage, directory.history.clone()).map_err(|error| error.to_string())?;
        let before = found(&broker.log);
        let mut lost = false;
        for (key, record) in &directory.found {
            match before.get(key) {
                Some(actual) if actual != record => return Err(format!("{key:?} is altered")),
                None if !is_hit(key) => return Err(format!("{key:?} is lost")),
                None => lost = true,
                Some(_) => {}
            }
        }
        if let Some(key) = before.keys().find(|key| !directory.found.contains_key(key)) {
            return Err(format!("{key:?} has reappeared"));
        }
        let names = |finding: &Finding| {
            let bytes = finding.position..finding.position + finding.bytes.max(1);
            finding.path == self.path && bytes.contains(&(self.at as u64))
        };
        if lost && !broker.log.corruptions().is_empty() && !reported.iter().any(names) {
            return Err(format!("its position is not reported, but {reported:?}"));
        }
        self.append_more(directory, &storage, &mut broker)?;
        let history = broker.stop();
        storage.power_cut(self.at as u64);
        let again = open(&storage, history).map_err(|error| error.to_string())?;
        let after = found(&again.log);
        if let Some((key, _)) = before.iter().find(|(key, record)| after.get(key) != Some(record)) {
            return Err(format!("{key:?} is gone after another restart"));
        }
        check_accepted(&storage, again.stop(), &after)
    }

    /// Appends to each partition, after everything that ever existed.
    fn append_more(
        &self,
        directory: &Directory,
        storage: &FaultyStorage,
        broker: &mut Broker,
    ) -> Result<(), String> {
        for id in (0..PARTITIONS).map(partition) {
            let end = broker.log.end_offset(id);
            let before = directory.ends[&id];
            // Only what could be torn may be truncated, and it is kept.
            let is_cut = storage.paths().iter().any(|path| path.ends_with(".torn"));
            if end < before && !is_cut {
                return Err(format!("{id} ended at {before} and continues at {end}"));
            }
            broker.set_next_offset(id, end);
            let records = vec![record(Some("key"), Some(b"value"))];
            broker.append(&[(id, records)]).map_err(|stopped| stopped.0)?;
        }
        Ok(())
    }
}

/// Accepts the losses, and checks that nothing else is lost.
fn check_accepted(storage: &FaultyStorage, history: History, before: &Found) -> Result<(), String> {
    storage.restart();
    rot::accept(storage);
    // A copy of a header, or an index, may still be corrupt, and costs nothing.
    if let Some(finding) = findings(storage).into_iter().find(|finding| finding.cost == Cost::Loss)
    {
        return Err(format!("{finding:?} was not accepted"));
    }
    let broker = open(storage, history).map_err(|error| error.to_string())?;
    if let Some(corruption) = broker.log.corruptions().first() {
        return Err(format!("{corruption:?} was not accepted"));
    }
    let (after, losses) = read(&broker.log);
    if let Some(error) = losses.first() {
        return Err(format!("{error} was not accepted"));
    }
    let is_same = |(key, record): (&(PartitionId, Offset), _)| after.get(key) == Some(record);
    if !before.iter().all(is_same) {
        return Err("accepting the losses lost more data".to_owned());
    }
    check_backup(&broker, &after)
}

/// Backs up a log with only accepted losses, and checks that the copy is equal.
fn check_backup(broker: &Broker, before: &Found) -> Result<(), String> {
    let backup = FaultyStorage::new();
    let made = back_up(&broker.log, &backup, &mut |_| true);
    made.map_err(|error| format!("no backup: {error}"))?;
    if let Some(finding) =
        findings(&backup).into_iter().find(|finding| finding.cost != Cost::Accepted)
    {
        return Err(format!("{finding:?} is in the backup"));
    }
    let served = open(&backup, broker.history.clone()).map_err(|error| error.to_string())?;
    let (after, losses) = read(&served.log);
    if after == *before && losses.is_empty() && served.log.corruptions().is_empty() {
        Ok(())
    } else {
        Err(format!("the backup serves something else, with {losses:?}"))
    }
}

fn findings(storage: &FaultyStorage) -> Vec<Finding> {
    rot::reports(storage).into_iter().flat_map(|report| report.findings).collect()
}

/// Flips a bit in unused space, in the active file or a preallocated one.
fn flip_unused_space(storage: &FaultyStorage, seed: u64) -> bool {
    let files = snapshot(storage);
    let newest = newest_file(&files);
    let of_kind: Vec<_> =
        files.iter().filter(|(path, _)| kind(path) == "ahead" || **path == newest).collect();
    let (path, bytes) = of_kind[usize::try_from(mix(seed, 1)).unwrap() % of_kind.len()];
    let written = if *path == newest { entries_of(bytes).1 } else { 0 };
    if written >= bytes.len() {
        return false;
    }
    let at = written + usize::try_from(mix(seed, 2)).unwrap() % (bytes.len() - written);
    let mut bytes = bytes.clone();
    bytes[at] ^= 1 << (mix(seed, 3) % 8);
    storage.set_contents(path, &bytes);
    true
}

/// Space is allocated before it is used, and may be corrupted until then.
#[test]
fn corruption_of_unused_space_loses_nothing() {
    for seed in seeds(20) {
        let storage = FaultyStorage::new();
        let mut broker = open(&storage, History::default()).unwrap();
        let mut flips = 0;
        for n in 0..40 {
            flips += u64::from(flip_unused_space(&storage, mix(seed, n)));
            broker.append_value(partition(u32::try_from(n % 3).unwrap()), 900).unwrap();
        }
        assert!(flips > 10, "{flips} flips");
        broker.check().unwrap();
        let history = if seed.is_multiple_of(2) { broker.stop() } else { broker.close() };
        storage.power_cut(seed);
        let broker = open(&storage, history).unwrap();
        broker.check().unwrap();
        assert_eq!(broker.log.corruptions(), [], "{seed}");
    }
}

#[test]
fn a_flipped_bit_loses_at_most_the_entry_it_hits() {
    let mut directory = directory(0);
    let mut kinds = BTreeSet::new();
    for nth in seeds(FLIPS) {
        if nth.is_multiple_of(FLIPS_EACH) {
            directory = self::directory(nth / FLIPS_EACH);
        }
        let flip = Flip::new(&directory.files, nth, mix(5, nth));
        kinds.insert(kind(&flip.path).to_owned());
        let with_indexes = !mix(6, nth).is_multiple_of(3) || kind(&flip.path) == "index";
        let checked = flip.check(&directory, with_indexes);
        checked.unwrap_or_else(|what| panic!("{nth}: {flip:?}: {what}"));
    }
    assert_eq!(kinds.len(), KINDS.len());
}
