//! Checks the in-memory and file-backed logs against the same reference model.

use std::sync::Arc;

use logmill_log::faulty::FaultyStorage;
use logmill_log::memory::MemoryLog;
use logmill_log::{Error, Log as _, Loss, NewEntry, Opened, open};
use logmill_model::{Csn, Offset, Timestamp};

use crate::harness;
use crate::harness::reference::{Subject, wait};
use crate::harness::{batch, partition, stored};

fn in_memory() -> Subject {
    let log = MemoryLog::default();
    let writer = log.writer();
    let held = log.clone();
    let hold = move |hold: bool| if hold { held.hold() } else { held.release() };
    Subject::new(Arc::new(log), writer, Box::new(hold))
}

/// Files and memory so small that most reads come from the disk.
fn on_files() -> Subject {
    let storage = FaultyStorage::new();
    let opened = open(Arc::new(storage.clone()), harness::settings()).unwrap();
    let Opened { log, journal, .. } = opened;
    let hold = move |hold: bool| if hold { storage.hold_syncs() } else { storage.release_syncs() };
    Subject::new(Arc::new(log), journal, Box::new(hold))
}

#[test]
fn a_log_in_memory_behaves_as_the_reference() {
    harness::seeds(50).for_each(|seed| in_memory().run(seed));
}

#[test]
fn a_log_on_files_behaves_as_the_reference() {
    harness::seeds(50).for_each(|seed| on_files().run(seed));
}

#[test]
fn a_lost_range_in_memory_behaves_like_a_corrupt_file() {
    let log = MemoryLog::default();
    let id = partition(1);
    let mut writer = log.writer();
    let entry = |csn: u64, base| {
        let appends = vec![stored(id, Offset(base), Csn(csn), batch(&[vec![1]]))];
        NewEntry { csn: Csn(csn), time: Timestamp(1000 + csn), appends }
    };
    writer.append(entry(1, 0), Box::new(|_| {})).unwrap();
    log.lose(id, Offset(1)..Offset(4));
    writer.append(entry(2, 4), Box::new(|_| {})).unwrap();
    assert_eq!(wait(log.read(id, Offset(0), 1 << 20)).unwrap().len(), 1, "up to the loss");
    let lost = wait(log.read(id, Offset(2), 1 << 20));
    assert!(matches!(lost, Err(Error::CorruptRange { to: Offset(4), .. })), "{lost:?}");
    assert_eq!(log.losses(id), [Loss { offsets: Offset(1)..Offset(4), is_accepted: false }]);
    assert_eq!(log.count_outside_losses(id, Offset(0)..Offset(5)), 2);
}
