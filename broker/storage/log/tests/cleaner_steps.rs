//! Cleaning is interrupted at each step by a process crash or power cut. No record may be lost or
//! duplicated.

use crate::cleaning::cuts::{SEEDS, cut_all_cleanings, prepared};
use crate::cleaning::{Broker, SEGMENTS, mix, partition, settings};

#[test]
fn a_cleaning_interrupted_at_any_step_never_loses_or_duplicates_records() {
    let cuts = cut_all_cleanings(&|_| {}).unwrap();
    assert!(cuts > SEEDS * 2 * 15, "{cuts} cuts");
}

/// Recovery removes the leftovers of cleaning, and is itself interrupted.
#[test]
fn recovery_after_an_interrupted_cleaning_can_be_interrupted_anywhere() {
    for seed in 0..SEEDS {
        for nth in 1..60 {
            let (storage, mut broker) = prepared(seed);
            storage.stop_at_operation(1 + mix(seed, nth) % 40, seed);
            let _ = broker.clean();
            let history = broker.stop();
            storage.restart();
            storage.stop_at_operation(nth, mix(seed, nth));
            let mut history = history;
            if let Ok(mut broker) = Broker::open(&storage, settings(), history.clone()) {
                if broker.append_value(partition(2), 9).is_ok() {
                    broker.check().unwrap();
                }
                history = broker.stop();
            }
            storage.power_cut(mix(seed, nth));
            let again = Broker::open(&storage, settings(), history)
                .unwrap_or_else(|error| panic!("seed {seed}, step {nth}: {error}"));
            again.check().unwrap_or_else(|what| panic!("seed {seed}, step {nth}: {what}"));
            assert!(again.count(SEGMENTS) < 200);
        }
    }
}
