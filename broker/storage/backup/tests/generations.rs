//! Generations survive mistakes, interruptions and other logs, and store only what is new.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use logmill_backup::{
    Archived, Completed, Entries, Error, Generation, History, Location, Repository, Store, Upload,
    Verification,
};
use logmill_log::backup::BackupSink as _;
use logmill_model::{ClusterId, Restores, Timestamp};
use parking_lot::Mutex;

const DAY_MS: u64 = 86_400_000;
const FILE: &str = "journal/1.journal";

/// A store in memory that can fail.
#[derive(Default)]
struct Memory {
    objects: Mutex<BTreeMap<String, Bytes>>,
    /// The number of further changes that succeed; `None` for all.
    changes_left: Mutex<Option<u32>>,
    /// Whether written objects get a flipped bit.
    corrupts: Mutex<bool>,
    /// The objects that cannot be read until they are written again.
    archived: Mutex<BTreeSet<String>>,
}

impl Memory {
    fn change(&self) -> io::Result<()> {
        match &mut *self.changes_left.lock() {
            Some(0) => Err(io::Error::other("interrupted")),
            Some(left) => {
                *left -= 1;
                Ok(())
            }
            None => Ok(()),
        }
    }

    fn bytes(&self) -> usize {
        self.objects.lock().values().map(Bytes::len).sum()
    }

    fn archive(&self, is_selected: impl Fn(&str, usize) -> bool) {
        let objects = self.objects.lock();
        let selected = objects.iter().filter(|(name, bytes)| is_selected(name, bytes.len()));
        self.archived.lock().extend(selected.map(|(name, _)| name.clone()));
    }

    fn damage_largest(&self) {
        let mut objects = self.objects.lock();
        let largest = objects.values_mut().max_by_key(|bytes| bytes.len()).unwrap();
        *largest = flipped(largest);
    }
}

fn flipped(bytes: &[u8]) -> Bytes {
    let mut bytes = bytes.to_vec();
    bytes[0] ^= 1;
    bytes.into()
}

impl Store for Memory {
    fn get(&self, name: &str) -> io::Result<Option<Bytes>> {
        if self.is_archived(name)? {
            return Err(io::Error::other(Archived));
        }
        Ok(self.objects.lock().get(name).cloned())
    }

    fn is_archived(&self, name: &str) -> io::Result<bool> {
        Ok(self.archived.lock().contains(name))
    }

    fn put(&self, name: &str, bytes: Bytes) -> io::Result<()> {
        self.change()?;
        let bytes = if *self.corrupts.lock() { flipped(&bytes) } else { bytes };
        self.archived.lock().remove(name);
        self.objects.lock().insert(name.to_owned(), bytes);
        Ok(())
    }

    fn create(&self, name: &str, bytes: Bytes) -> io::Result<()> {
        if self.objects.lock().contains_key(name) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        self.put(name, bytes)
    }

    fn list(&self, dir: &str) -> io::Result<Entries> {
        let mut entries = Entries::default();
        for (name, bytes) in &*self.objects.lock() {
            let Some(rest) = name.strip_prefix(dir) else { continue };
            let rest = rest.trim_start_matches('/');
            match rest.split_once('/') {
                Some((directory, _)) => entries.directories.push(directory.to_owned()),
                None => drop(entries.objects.insert(rest.to_owned(), bytes.len() as u64)),
            }
        }
        entries.directories.dedup();
        Ok(entries)
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.change()?;
        self.objects.lock().remove(name);
        Ok(())
    }
}

fn repository() -> (Arc<Memory>, Repository) {
    let store = Arc::new(Memory::default());
    let repository = Repository::create_in(Arc::clone(&store) as _, "memory".to_owned()).unwrap();
    (store, repository)
}

/// A log of one file, which makes a backup each day.
#[derive(Clone, Default)]
struct Log {
    content: Vec<u8>,
    history: History,
    day: u64,
    random: u64,
}

impl Log {
    fn append(&mut self, bytes: usize) {
        for _ in 0..bytes {
            self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            self.content.push((self.random >> 56) as u8);
        }
    }

    fn replace(&mut self, bytes: usize) {
        self.content.clear();
        self.append(bytes);
    }

    /// The file in a backup, which ends with a seal that depends on its length.
    fn sealed(&self) -> Vec<u8> {
        [&self.content[..], &self.content.len().to_le_bytes()].concat()
    }

    fn upload(
        &mut self,
        repository: &Repository,
        verification: Verification,
    ) -> Result<Upload, Error> {
        self.day += 1;
        let mut upload =
            repository.begin(&self.history, verification, Timestamp(self.day * DAY_MS))?;
        self.history.begin(&upload);
        upload.begin_shard();
        upload.begin_file(FILE, None)?;
        for part in self.sealed().chunks(100_000) {
            upload.write(part)?;
        }
        upload.end_file()?;
        Ok(upload)
    }

    fn try_back_up(
        &mut self,
        repository: &Repository,
        keep: Option<&str>,
    ) -> Result<Completed, Error> {
        let keep = keep.map(|keep| keep.parse().unwrap());
        self.upload(repository, Verification::Sizes)?.finish(
            ClusterId([1; 16]),
            Restores::default(),
            keep,
        )
    }

    fn back_up(&mut self, repository: &Repository, keep: Option<&str>) -> Completed {
        let completed = self.try_back_up(repository, keep).unwrap();
        completed.pruned.as_ref().unwrap();
        completed
    }
}

fn restored(repository: &Repository, generation: &Generation) -> Vec<u8> {
    let to = tempfile::tempdir().unwrap();
    repository.restore(generation, to.path(), &mut |_| {}).unwrap();
    std::fs::read(to.path().join(FILE)).unwrap()
}

fn days(repository: &Repository) -> Vec<u64> {
    let generations = repository.generations().unwrap().generations;
    generations.iter().map(|generation| generation.created_ts.0 / DAY_MS).collect()
}

#[test]
fn an_earlier_generation_has_what_was_deleted_since() {
    let (_, repository) = repository();
    let mut log = Log::default();
    log.append(100_000);
    let (before, first) = (log.sealed(), log.back_up(&repository, None).generation);
    log.replace(10);
    log.back_up(&repository, None);

    assert_eq!(restored(&repository, &repository.find(Some(&first.name[..8])).unwrap()), before);
    assert_eq!(restored(&repository, &repository.find(None).unwrap()), log.sealed());
    assert!(repository.find(Some("1970")).unwrap_err().to_string().contains("several"));
}

#[test]
fn a_backup_stores_little_more_than_the_new_data() {
    let (_, repository) = repository();
    let mut log = Log::default();
    log.append(9 << 20);
    log.back_up(&repository, None);
    for new_bytes in [90_000, 0, 90_000] {
        log.append(new_bytes);
        let completed = log.back_up(&repository, None);
        assert!(completed.stored_bytes < new_bytes as u64 + 4096, "{completed:?}");
        assert_eq!(restored(&repository, &completed.generation), log.sealed());
    }
}

#[test]
fn the_retention_stays_until_it_is_replaced_and_frees_the_space() {
    let (store, repository) = repository();
    let mut log = Log::default();
    let mut back_up = |keep| {
        log.replace(100_000);
        log.back_up(&repository, keep);
    };
    back_up(Some("3"));
    (0..4).for_each(|_| back_up(None));
    assert_eq!(days(&repository), [3, 4, 5]);
    back_up(Some("1d"));
    assert_eq!(days(&repository), [5, 6]);
    back_up(Some("1s"));
    assert_eq!(days(&repository), [6, 7], "one has the state at the beginning of the retention");
    back_up(Some("1"));
    assert_eq!(days(&repository), [8], "the newest always stays");
    assert!(store.bytes() < 110_000, "{}", store.bytes());
}

#[test]
fn an_interruption_at_any_step_damages_no_generation() {
    for changes in 0.. {
        assert!(changes < 100, "the backup never completes");
        let (store, repository) = repository();
        let mut log = Log::default();
        let mut expected = BTreeMap::new();
        for _ in 0..2 {
            log.replace(100_000);
            expected.insert(log.day + 1, log.sealed());
            log.back_up(&repository, Some("2"));
        }

        log.replace(100_000);
        expected.insert(3, log.sealed());
        *store.changes_left.lock() = Some(changes);
        let result = log.try_back_up(&repository, None);
        let left = days(&repository);
        assert!(left.len() >= 2 && left.contains(&3) == result.is_ok(), "{changes}: {left:?}");
        for generation in repository.generations().unwrap().generations {
            let day = generation.created_ts.0 / DAY_MS;
            assert!(restored(&repository, &generation) == expected[&day], "{changes}: day {day}");
        }

        *store.changes_left.lock() = None;
        log.replace(100_000);
        log.back_up(&repository, Some("1"));
        assert_eq!(days(&repository), [4], "{changes}: the series is continued");
        assert!(store.bytes() < 110_000, "{changes}: unused chunks remain");
        if result.is_ok_and(|completed| completed.pruned.is_ok()) {
            break;
        }
    }
}

#[test]
fn a_restored_or_copied_log_never_prunes_what_its_original_writes() {
    let (_, repository) = repository();
    let mut original = Log::default();
    original.append(1000);
    original.back_up(&repository, None);
    let restored_log = Log { history: History::default(), day: 100, ..original.clone() };
    let copy = Log { day: 200, ..original.clone() };
    original.back_up(&repository, None);

    for mut other in [restored_log, copy] {
        other.replace(1000);
        other.back_up(&repository, Some("1"));
        other.back_up(&repository, Some("1"));
    }
    assert_eq!(days(&repository), [1, 2, 102, 202]);
    for generation in repository.generations().unwrap().generations {
        repository.verify(&generation).unwrap();
    }
    assert!(repository.find(None).unwrap_err().to_string().contains("several logs"));
}

#[test]
fn of_two_copies_that_back_up_at_once_only_one_continues_the_series() {
    let (_, repository) = repository();
    let mut original = Log::default();
    original.back_up(&repository, None);
    let mut slower = original.clone().upload(&repository, Verification::Sizes).unwrap();
    let faster = original.back_up(&repository, None).generation;

    assert!(
        slower.finish(ClusterId([1; 16]), Restores::default(), Some("1".parse().unwrap())).is_err()
    );
    assert_eq!(repository.find(None).unwrap(), faster);
    assert_eq!(days(&repository), [1, 2]);
}

#[test]
fn a_backup_that_cannot_be_read_back_prunes_nothing() {
    let (store, repository) = repository();
    let mut log = Log::default();
    log.back_up(&repository, None);
    log.append(1000);
    *store.corrupts.lock() = true;
    let error = log.try_back_up(&repository, Some("1")).unwrap_err();
    assert!(error.to_string().contains("is damaged"), "{error}");
    assert_eq!(days(&repository), [1]);
}

#[test]
fn a_damaged_chunk_is_detected_and_repaired_by_a_backup_that_reads_it() {
    let (store, repository) = repository();
    let mut log = Log::default();
    log.append(100_000);
    let first = log.back_up(&repository, None).generation;
    store.damage_largest();
    assert!(matches!(repository.verify(&first), Err(Error::Damaged { .. })));
    let to = tempfile::tempdir().unwrap();
    assert!(repository.restore(&first, to.path(), &mut |_| {}).is_err());
    assert!(to.path().join(logmill_log::backup::INCOMPLETE).exists());

    log.upload(&repository, Verification::Contents)
        .unwrap()
        .finish(ClusterId([1; 16]), Restores::default(), None)
        .unwrap();
    repository.restore(&first, to.path(), &mut |_| {}).unwrap();
    let again = repository.restore(&first, to.path(), &mut |_| {}).unwrap_err();
    assert!(again.to_string().contains("is not empty"), "{again}");
}

#[test]
fn archived_chunks_are_stored_again() {
    for verification in [Verification::Sizes, Verification::Contents] {
        let (store, repository) = repository();
        let mut log = Log::default();
        log.append(100_000);
        let first = log.back_up(&repository, None).generation;
        store.archive(|_, bytes| bytes > 50_000);
        assert!(repository.verify(&first).unwrap_err().to_string().contains("is archived"));

        let mut upload = log.upload(&repository, verification).unwrap();
        let second =
            upload.finish(ClusterId([1; 16]), Restores::default(), None).unwrap().generation;
        assert_eq!(second.series, first.series);
        assert_eq!(restored(&repository, &second), log.sealed());
        assert_eq!(restored(&repository, &first), log.sealed());
    }
}

#[test]
fn an_unchanged_file_is_not_reused_once_it_is_archived() {
    let (store, repository) = repository();
    let mut log = Log::default();
    let mut upload = log.upload(&repository, Verification::Sizes).unwrap();
    upload.begin_file("segment", Some("1")).unwrap();
    upload.write(&vec![7; 100_000]).unwrap();
    upload.end_file().unwrap();
    upload.finish(ClusterId([1; 16]), Restores::default(), None).unwrap();

    let mut reuse = || log.upload(&repository, Verification::Sizes).unwrap().reuse("segment", "1");
    assert_eq!(reuse(), Some(100_000));
    store.archive(|_, bytes| bytes > 50_000);
    assert_eq!(reuse(), None);
}

#[test]
fn the_newest_backup_is_restored_although_all_older_objects_are_archived() {
    let (store, repository) = repository();
    let mut log = Log::default();
    log.append(100_000);
    log.back_up(&repository, None);
    log.back_up(&repository, None);
    store.archive(|name, _| !name.ends_with("00000002.json"));

    let repository = Repository::create_in(store, "memory".to_owned()).unwrap();
    log.try_back_up(&repository, None).unwrap();
    assert_eq!(restored(&repository, &repository.find(None).unwrap()), log.sealed());
}

#[test]
fn a_url_names_no_endpoint_and_no_credentials() {
    for url in [
        "s3://id:hunter2@b/p",
        "https://id:hunter2@b/p",
        "s3://b/p?endpoint=hunter2",
        "s3://b/p#hunter2",
        "s3://hunter2:9000/p",
        "az://c@hunter2.example/p",
        "s3://../hunter2",
    ] {
        let error = Location::parse(url).unwrap_err().to_string();
        assert!(!error.contains("hunter2"), "{error}");
    }
    assert!(Location::parse("gs://my_bucket.1/münchen/a@b").is_ok());
}

#[test]
fn a_removal_keeps_the_chunks_of_other_generations() {
    let (store, repository) = repository();
    let mut log = Log::default();
    let generations = [(); 3].map(|()| {
        log.append(100_000);
        log.back_up(&repository, None).generation
    });
    assert!(repository.remove(&generations[2]).is_err(), "the newest");
    generations[..2].iter().for_each(|generation| repository.remove(generation).unwrap());
    assert_eq!(restored(&repository, &generations[2]), log.sealed());

    repository.remove(&generations[2]).unwrap();
    assert_eq!(store.objects.lock().len(), 1, "only the format remains");
}

#[test]
fn the_first_backup_after_a_long_pause_keeps_the_one_before() {
    let (_, repository) = repository();
    let mut log = Log::default();
    for pause_days in [0, 0, 100] {
        log.day += pause_days;
        log.back_up(&repository, None);
    }
    assert_eq!(days(&repository), [2, 103]);
}

#[test]
fn a_damaged_generation_expires_with_the_next_one() {
    let (store, repository) = repository();
    let mut log = Log::default();
    log.back_up(&repository, Some("2"));
    log.back_up(&repository, None);
    for (name, bytes) in &mut *store.objects.lock() {
        if name.ends_with("00000001.json") {
            *bytes = flipped(bytes);
        }
    }

    log.try_back_up(&repository, None).unwrap();
    assert_eq!(repository.generations().unwrap().unreadable.len(), 1);
    log.back_up(&repository, None);
    assert!(repository.generations().unwrap().unreadable.is_empty());
    assert_eq!(days(&repository), [3, 4]);
}

#[test]
fn an_interrupted_removal_of_a_series_can_be_repeated() {
    let (store, repository) = repository();
    let series = Log::default().back_up(&repository, None).generation.series;
    *store.changes_left.lock() = Some(1);
    repository.remove_series(&series).unwrap_err();
    let listing = repository.generations().unwrap();
    assert_eq!((listing.generations.len(), listing.series), (0, vec![series.clone()]));

    *store.changes_left.lock() = None;
    repository.remove_series(&series).unwrap();
    assert_eq!(store.objects.lock().len(), 1, "only the format remains");
}

#[test]
fn a_new_series_of_the_same_log_keeps_its_retention() {
    let (_, repository) = repository();
    Log::default().back_up(&repository, Some("365d"));
    let moved = Log { day: 1, ..Log::default() }.back_up(&repository, None).generation;
    assert_eq!((moved.number, moved.keep.to_string()), (1, "365d".to_owned()));
}

#[test]
fn a_repository_survives_the_loss_of_its_marker() {
    let dir = tempfile::tempdir().unwrap();
    let location = Location::Directory(dir.path().to_owned());
    let mut log = Log::default();
    log.back_up(&Repository::create(&location, None).unwrap(), None);
    std::fs::remove_file(dir.path().join("logmill-backups.json")).unwrap();

    assert_eq!(days(&Repository::open(&location, None).unwrap()), [1]);
    assert_eq!(
        log.back_up(&Repository::create(&location, None).unwrap(), None).generation.number,
        2
    );
}
