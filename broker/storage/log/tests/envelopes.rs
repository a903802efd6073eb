//! Recovery reads the envelopes of the newest entries.

use logmill_log::Log as _;
use logmill_log::faulty::FaultyStorage;
use logmill_model::{Csn, Envelope, Offset, PartitionId};

use crate::harness::{Running, settings, values};

fn envelopes_after(running: &Running, csn: u64) -> (Vec<(PartitionId, Csn, Offset)>, bool) {
    let page = running.log.envelopes_after(Csn(csn)).unwrap();
    assert_eq!(page.up_to, running.log.durable_csn());
    let shown = |(partition, envelope): &(PartitionId, Envelope)| {
        (*partition, envelope.csn, envelope.base_offset)
    };
    (page.envelopes.iter().map(shown).collect(), page.is_whole)
}

fn check(running: &Running, newest: u64) {
    for csn in [0, 1, 123, newest - 1, newest] {
        let (shown, is_whole) = envelopes_after(running, csn);
        assert!(is_whole);
        let expected = (csn + 1..=newest).flat_map(|csn| {
            values(Csn(csn)).into_iter().map(move |(partition, _)| (partition, Csn(csn)))
        });
        let found: Vec<_> = shown.iter().map(|(partition, csn, _)| (*partition, *csn)).collect();
        assert_eq!(found, expected.collect::<Vec<_>>());
    }
}

#[test]
fn after_any_stop_each_envelope_after_an_entry_is_visited_once_in_order() {
    let storage = FaultyStorage::new();
    let mut running = Running::open(&storage, settings()).unwrap();
    running.run(300, 10);
    running.close().unwrap();
    let mut again = Running::open(&storage, settings()).unwrap();
    check(&again, 300);
    again.run(50, 3);
    again.drop_journal();
    let again = Running::open(&storage, settings()).unwrap();
    assert!(again.recovered.unclean);
    check(&again, again.recovered.last_csn.0);
}
