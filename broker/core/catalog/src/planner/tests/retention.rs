//! The choice of whether a topic's limits wait for its deployments, and what a change of them deletes.

use itertools::Itertools as _;
use logmill_model::{Offset, OnUnprocessed};
use logmill_wire::ErrorCode::BadRequest;
use logmill_wire::ImpactKind::DeletesRecords;
use serde_json::json;

use super::fixture::Fixture;
use super::requests::{
    HOUR_MS, MIB, Request, alter_topic, binding, consumer, filter, queue, request, rollback,
    router, stream, topic, webhook,
};
use crate::TopicMeasure;

const CHOICES: &str = "--on-unprocessed wait to keep";

fn limited(name: &str) -> Request {
    topic(name).with("policy.retention_time_ms", HOUR_MS)
}

fn choosing(request: Request, choice: &str) -> Request {
    request.with("policy.on_unprocessed", choice)
}

fn readers_of_t() -> [Request; 4] {
    let with_table = stream("d").on("in").with("tables", ["t"]);
    [consumer("d").on("t"), queue("d").on("t"), webhook("d").on("t"), with_table]
}

#[test]
fn whichever_of_a_limit_and_a_deployment_comes_second_needs_the_choice() {
    let sized = topic("t").with("policy.retention_bytes", MIB);
    let timed_and_rejecting =
        limited("t").with("policy.retention_bytes", MIB).with("policy.on_full", "reject");
    for limit in [limited("t"), sized, timed_and_rejecting] {
        for reader in readers_of_t() {
            for [first, second] in [[&limit, &reader], [&reader, &limit]] {
                let fixture = Fixture::new(&[topic("in"), topic("t"), first.clone()]);
                fixture.assert_rejected(BadRequest, &[(second.clone(), CHOICES)]);
            }
            for choice in ["wait", "drop"] {
                let mut fixture = Fixture::new(&[topic("in"), choosing(limit.clone(), choice)]);
                fixture.apply(std::slice::from_ref(&reader));
            }
        }
    }
}

#[test]
fn a_source_that_is_added_or_restored_needs_the_choice() {
    let fixture = Fixture::new(&[consumer("m").on("t"), consumer("m").on("other"), limited("t")]);
    let cases = [(consumer("m").on("t"), CHOICES), (rollback("m"), CHOICES)];
    fixture.assert_rejected(BadRequest, &cases);
}

#[test]
fn one_request_can_resolve_the_choice_in_any_order() {
    let fixture = Fixture::new(&[limited("old"), queue("leaving").on("read")]);
    let requests = [
        choosing(limited("old"), "wait"),
        queue("a").on("old"),
        choosing(limited("new"), "drop"),
        queue("b").on("new"),
        limited("read"),
        request("module_delete", "leaving"),
    ];
    for order in requests.iter().cloned().permutations(requests.len()) {
        assert!(fixture.plan(&order).is_ok(), "{order:?}");
    }
    for order in [limited("new"), queue("b").on("new")].into_iter().permutations(2) {
        assert!(fixture.plan(&order).is_err(), "{order:?}");
    }
}

#[test]
fn what_loses_nothing_or_cannot_choose_needs_no_choice() {
    let rejecting =
        topic("full").with("policy.retention_bytes", MIB).with("policy.on_full", "reject");
    let mut fixture = Fixture::new(&[limited("t"), rejecting]);
    fixture.apply(&[
        queue("q").on("full"),
        binding("b").on("t").out(&["copies"]),
        limited("unsorted"),
        router("r").on("unsorted").out(&["routed"]),
        filter("f").on("t"),
        consumer("writer").on("in").out(&["t"]),
        limited("q.dlq"),
        queue("t").with("queue_topic", json!({})),
    ]);
    // A reader that needed no choice does not make the topic invalid.
    fixture.apply(&[queue("t").with("max_attempts", 3), limited("t").with("partitions", 2)]);
}

#[test]
fn the_limits_of_other_systems_drop_and_a_file_keeps_a_choice_that_it_omits() {
    let fixture = Fixture::new(&[
        queue("sqs").with("queue_topic", json!({"retention_time_ms": HOUR_MS})),
        limited("gateway").with("gateway", json!({"name": "projects/p/topics/t"})),
        queue("native").on("gateway"),
        limited("sqs"),
    ]);
    for name in ["sqs", "gateway"] {
        let policy = fixture.catalog.topic(&name.parse().unwrap()).unwrap().policy;
        assert_eq!(policy.on_unprocessed, Some(OnUnprocessed::Drop), "{name}");
    }
}

#[test]
fn only_shortening_a_topic_that_already_waits_overrides_its_readers() {
    let time_ms = Some(1000);
    let shorten = alter_topic("t").with("change.retention_time_ms", time_ms);
    let starts = |before: &str, request: Request| {
        let mut fixture = Fixture::new(&[choosing(limited("t"), before), queue("q").on("t")]);
        let first_kept = TopicMeasure::FirstKept { partition: 0, time_ms, bytes: None };
        fixture.set_topic_measure("t", first_kept, 7);
        fixture.apply(&[request, alter_topic("t").with("change.retention_time_ms", 2000)]);
        fixture.catalog.topic(&"t".parse().unwrap()).unwrap().confirmed_starts.clone()
    };
    assert_eq!(starts("wait", shorten.clone()), [Offset(7)]);
    assert_eq!(starts("drop", shorten.with("change.on_unprocessed", "wait")), []);
}

#[test]
fn ceasing_to_wait_needs_confirmation() {
    let mut fixture = Fixture::new(&[choosing(limited("t"), "wait"), queue("q").on("t")]);
    let beyond = TopicMeasure::Beyond { time_ms: Some(HOUR_MS), bytes: None, waits: false };
    fixture.set_topic_measure("t", beyond, 20);
    let impacts = [
        (DeletesRecords, "delete unprocessed records"),
        (DeletesRecords, "the oldest records of topic t (20), processed or not"),
    ];
    fixture.assert_impacts(&choosing(limited("t"), "drop"), &impacts);
}
