//! The power is cut at every sync of a history: nothing acknowledged or read is lost. Without
//! syncs, the same run reports a loss.

use logmill_log::faulty::FaultyStorage;

use crate::harness::power_cuts::{SEEDS, cut_everywhere};

#[test]
fn a_power_cut_at_any_sync_loses_nothing_acknowledged_or_read() {
    let cuts = cut_everywhere(&|_| {}).unwrap();
    assert!(cuts > SEEDS * 50, "{cuts} cuts");
}

#[test]
fn the_same_run_without_syncs_reports_a_loss() {
    cut_everywhere(&FaultyStorage::switch_off_data_syncs).unwrap_err();
    cut_everywhere(&FaultyStorage::switch_off_dir_syncs).unwrap_err();
}
