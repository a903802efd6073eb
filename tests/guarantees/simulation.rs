//! A model-based test of the whole broker. `tests/guarantees/simulation/README.md` explains it.
//!
//! [`generate`] turns a seed into [operations](operation). The [`driver`] applies each to a [`broker`]
//! in this process, and the [`model`] checks everything that the broker did as a result.

#![expect(clippy::unwrap_used, reason = "the harness fails a test by panicking")]

#[expect(dead_code, reason = "other tests use the other helpers")]
#[path = "../../broker/execution/engine/tests/harness/changes.rs"]
mod changes;
mod simulation {
    pub(crate) mod broker;
    pub(crate) mod driver;
    pub(crate) mod feature;
    pub(crate) mod generate;
    pub(crate) mod model;
    pub(crate) mod operation;
    pub(crate) mod search;
    pub(crate) mod shards;
    pub(crate) mod shrink;
    pub(crate) mod violation;
}

use std::path::PathBuf;

use logmill_tests::{DEADLINE, repository};

use simulation::{
    broker, driver, feature, generate, model, operation, search, shards, shrink, violation,
};

fn simulate(shards: search::Shards) {
    let report = search::run(shards);
    eprintln!("{report}");
    assert!(report.has_passed(), "the simulation failed; see the report above");
}

#[test]
fn random_operations_keep_the_guarantees() {
    simulate(search::Shards::One);
}

#[test]
fn several_shards_keep_the_guarantees() {
    simulate(search::Shards::Several);
}

#[test]
fn busy_shards_keep_the_guarantees_through_outages() {
    let report = shards::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn a_shard_shuts_down_while_it_stops_outdated_replicas() {
    let report = shards::shut_down_while_replicas_stop().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn records_flow_and_failing_modules_stop_without_the_controller_shard() {
    let report = shards::catalog::outage::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn a_shard_that_is_cut_off_stops_and_catches_up() {
    let report = shards::catalog::cut_off::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn a_deploy_and_the_deletion_of_its_topic_never_both_succeed() {
    let report = shards::catalog::deletion::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn temporary_queues_involve_no_unrelated_shard() {
    let report = shards::catalog::temporary::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn splits_keep_dedupe_windows_and_forward_nothing_twice() {
    let report = shards::split::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn a_cluster_gives_the_results_of_one_broker() {
    let report = shards::equivalence::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn growing_topics_lose_and_repeat_nothing() {
    let report = shards::growth::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn bindings_across_shards_copy_exactly_once() {
    let report = shards::bindings::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn a_dedupe_window_in_another_shard_decides_on_the_copies() {
    let report = shards::bindings::windows::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn a_route_only_topic_stores_only_copies_through_outages() {
    let report = shards::route_only::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn copies_keep_the_input_order() {
    let report = shards::route_only::input_order::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn a_large_fan_out_survives_crashes() {
    let report = shards::route_only::fan_out::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn deleting_a_bound_queue_fails_no_producer() {
    let report = shards::churn::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn declared_queues_end_with_their_topics_and_bindings() {
    let report = shards::declared::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn an_alternate_exchange_is_looked_up_by_name() {
    let report = shards::declared::alternates::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn a_subscription_copies_to_the_first_destination_that_has_a_queue() {
    let report = shards::subscribed::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn a_redrive_queue_applies_its_policy_to_dead_letters() {
    let report = shards::subscribed::policies::redrive::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn transactions_are_atomic_on_one_shard() {
    let report = shards::transactions::run(1).err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn transactions_are_atomic_across_shards() {
    let report = shards::transactions::run(3).err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn a_queue_drops_exactly_its_rejected_records() {
    let report = shards::dropping::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn routed_records_are_neither_lost_nor_duplicated() {
    let report = shards::routed::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn removing_processed_records_passes_no_reader() {
    let report = shards::processed::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

#[test]
fn a_group_without_offsets_retains_records() {
    let report = shards::processed::readers::run().err().unwrap_or_default();
    assert!(report.is_empty(), "{report}");
}

/// Runs the lists in `tests/guarantees/simulation/regressions`, or only the file `LOGMILL_OPERATIONS`.
#[test]
fn saved_operations_keep_the_guarantees() {
    let files: Vec<PathBuf> = match std::env::var_os("LOGMILL_OPERATIONS") {
        Some(file) => vec![repository().join(file)],
        None => {
            let saved =
                std::fs::read_dir(repository().join("tests/guarantees/simulation/regressions"));
            saved.unwrap().map(|entry| entry.unwrap().path()).collect()
        }
    };
    let mut failures = Vec::new();
    for file in files {
        let operations = operation::parse(&std::fs::read_to_string(&file).unwrap());
        if let Err(violation) = driver::run(&operations, search::patience(DEADLINE)) {
            failures.push(format!("{}: {violation}", file.display()));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
