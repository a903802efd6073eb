//! The scrubber does not delay file removal.

use std::time::{Duration, Instant};

use logmill_log::faulty::FaultyStorage;

use crate::cleaning::{Broker, History, files_in, partition, settings};

#[test]
fn the_scrubber_does_not_delay_the_removal_of_obsolete_files() {
    let storage = FaultyStorage::new();
    let mut broker = Broker::open(&storage, settings(), History::default()).unwrap();
    (0..400).for_each(|_| broker.append_value(partition(0), 400).unwrap());
    // This takes minutes.
    let _scrubber = broker.log.scrub(1000).unwrap();
    broker.trim_all(partition(0));
    broker.clean().unwrap();
    let begin = Instant::now();
    while files_in(&storage, "journal/", ".journal").len() > 2 {
        assert!(begin.elapsed() < Duration::from_secs(20), "files are still held");
        std::thread::yield_now();
    }
}
