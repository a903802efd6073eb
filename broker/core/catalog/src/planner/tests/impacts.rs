//! Tests which changes of settings need confirmation, and how their impacts are described.

use logmill_wire::ImpactKind::{
    BreaksKeyAffinity, ChangesTime, DeletesRecords, DeletesState, DisablesIdempotency,
    RejectsRecords, RemapsKeys, SkipsRecords,
};
use logmill_wire::{ErrorCode, Impact, Mode};
use serde_json::json;

use super::fixture::Fixture;
use super::requests::{HOUR_MS, MIB, alter_topic, consumer, queue, router, stream, topic};
use crate::{DeploymentMeasure, TopicMeasure};

#[test]
fn a_policy_that_keeps_fewer_records_needs_confirmation() {
    let fixture = Fixture::new(&[topic("t").with("policy.retention_time_ms", 2 * HOUR_MS)]);
    let alter = |change| alter_topic("t").with("change", change);
    fixture.assert_accepted(&[
        alter(json!({"retention_time_ms": 3 * HOUR_MS})),
        alter(json!({"retention_time_ms": "unlimited"})),
        alter(json!({"retention_bytes": MIB, "on_full": "reject"})),
    ]);
    fixture.assert_impact(
        DeletesRecords,
        &[
            (alter(json!({"retention_time_ms": HOUR_MS})), "shorten the retention time"),
            (alter(json!({"retention_bytes": MIB})), "retain fewer bytes of topic t"),
            (alter(json!({"compact": true})), "all but the latest record of each key"),
            (alter(json!({"remove_processed": true})), "that all its readers have processed"),
            (topic("t").with("policy.route_only", true), "store no new ones"),
        ],
    );
}

#[test]
fn a_definition_names_each_loss_of_a_topic_once() {
    let define = |policy| topic("t").with("policy", policy);
    let before = json!({"retention_time_ms": 720 * HOUR_MS, "dedupe_window_ms": HOUR_MS});
    let fixture = Fixture::new(&[define(before)]);
    for (policy, kind, text) in [
        (json!({"retention_time_ms": HOUR_MS}), DeletesRecords, "shorten the retention time"),
        (json!({"retention_bytes": MIB}), DeletesRecords, "retain fewer bytes"),
        (json!({"ttl_ms": HOUR_MS}), SkipsRecords, "older than the ttl"),
        (json!({"compact": true}), DeletesRecords, "the latest record of each key"),
    ] {
        let expected = [(kind, text), (DisablesIdempotency, "shorten the dedupe window")];
        fixture.assert_impacts(&define(policy), &expected);
    }
}

#[test]
fn expiring_records_sooner_needs_confirmation() {
    let ttl = |ms: u64, action: &str| {
        topic("t").with("policy.ttl_ms", ms).with("policy.on_expired", action)
    };
    let mut fixture = Fixture::new(&[topic("t")]);
    fixture.assert_impact(
        SkipsRecords,
        &[
            (ttl(HOUR_MS, "drop"), "drop the unprocessed records of topic t"),
            (ttl(HOUR_MS, "dead-letter"), "older than the new ttl"),
        ],
    );

    fixture.apply(&[ttl(HOUR_MS, "dead-letter")]);
    fixture.assert_accepted(&[ttl(2 * HOUR_MS, "dead-letter"), topic("t")]);
    fixture.assert_impact(SkipsRecords, &[(ttl(HOUR_MS, "drop"), "drop the unprocessed")]);
}

#[test]
fn detecting_fewer_duplicates_needs_confirmation() {
    let fixture = Fixture::new(&[
        topic("t").with("policy.dedupe_window_ms", HOUR_MS),
        consumer("m").on("t").with("idempotency", "key").with("idempotency_window_ms", HOUR_MS),
    ]);
    fixture.assert_accepted(&[
        alter_topic("t").with("change.dedupe_window_ms", 2 * HOUR_MS),
        consumer("m").with("idempotency_window_ms", 2 * HOUR_MS),
    ]);
    let stops = "stop skipping the duplicates that m detects by the idempotency source key";
    let forgets = "shorten the idempotency window of m and forget its older keys";
    fixture.assert_impact(
        DisablesIdempotency,
        &[
            (alter_topic("t").with("change.dedupe_window_ms", 1), "forget its older keys"),
            (alter_topic("t").with("change.dedupe_window_ms", "off"), "forget its older keys"),
            (alter_topic("t").with("change.dedupe_scope", "key"), "change the dedupe scope"),
            (consumer("m").with("idempotency", "header:id"), stops),
            (consumer("m").with("idempotency", "none"), stops),
            (consumer("m").on("t").with("complete", true), stops),
            (consumer("m").with("idempotency_window_ms", 1), forgets),
            (consumer("m").with("idempotency_scope", "key"), "change the idempotency scope"),
        ],
    );
}

#[test]
fn a_module_that_changes_the_scope_of_a_topic_with_keys_needs_confirmation() {
    let per_key = |name, source| {
        let module = consumer(name).on(source).with("idempotency", "header:idempotency-key");
        module.with("idempotency_scope", "key")
    };
    let mut fixture = Fixture::new(&[topic("plain"), topic("unused"), per_key("m", "scoped")]);
    for name in ["plain", "scoped"] {
        fixture.set_topic_measure(name, TopicMeasure::WithExplicitKeys, 1);
    }
    fixture.assert_impact(
        DisablesIdempotency,
        &[
            (per_key("new", "plain"), "scope of topic plain to key"),
            (alter_topic("scoped").with("change.dedupe_window_ms", 1 << 30), "scoped to topic"),
        ],
    );
    let impacts = [(SkipsRecords, "remove the source"), (DisablesIdempotency, "scoped to topic")];
    fixture.assert_impacts(&consumer("m").on("unused"), &impacts);
    for request in [per_key("new", "unused"), per_key("new", "scoped")] {
        fixture.assert_impacts(&request, &[]);
    }
}

#[test]
fn adding_partitions_needs_confirmation_if_keys_matter() {
    let mut fixture = Fixture::new(&[
        topic("empty"),
        topic("filled"),
        queue("q").on("ordered").with("order", "key"),
        consumer("m").on("counted"),
        stream("s").on("streamed").with("tables", ["table"]),
    ]);
    fixture.set_topic_measure("filled", TopicMeasure::Records, 1);
    fixture.set_deployment_measure("m", DeploymentMeasure::WithState, 1);

    let grow = |name| topic(name).with("partitions", 2);
    fixture.assert_accepted(&[grow("empty"), grow("streamed")]);
    fixture.assert_impact(RemapsKeys, &[(grow("filled"), "remap the keys of topic filled")]);
    fixture.assert_impact(
        BreaksKeyAffinity,
        &[
            (grow("ordered"), "rely on keyed state or per-key order: q"),
            (grow("counted"), "rely on keyed state or per-key order: m"),
            (grow("table"), "rely on keyed state or per-key order: s"),
        ],
    );
}

#[test]
fn a_queue_that_delivers_fewer_records_needs_confirmation() {
    let fixture = Fixture::new(&[queue("q").with("on", ["a", "b"]).with("ttl_ms.set", HOUR_MS)]);
    let bounded = queue("q").with("max_length.set", 10).with("overflow", "drop-head");
    fixture.assert_accepted(&[
        queue("q").with("on", ["a", "b", "c"]),
        queue("q").with("ttl_ms", "clear"),
    ]);
    fixture.assert_impact(
        SkipsRecords,
        &[
            (queue("q").on("a"), "remove the source b from q"),
            (queue("q").with("on_failure", "drop"), "drop the failed records of q"),
            (queue("q").with("ttl_ms.set", 1000), "shorten the TTL of q"),
            (queue("q").with("selection.where", "key == 'k'"), "replace the selection of q"),
            (queue("q").with("expires_ms.set", HOUR_MS), "shorten the lifetime of queue q"),
            (queue("q").with("auto_delete", true), "shorten the lifetime of queue q"),
            (bounded, "lower the maximum length of q"),
        ],
    );
}

#[test]
fn a_router_that_routes_fewer_records_needs_confirmation() {
    let fixture = Fixture::new(&[router("r").on("in").out(&["x", "y"])]);
    let refusing = router("r").with("unrouted", "refuse");
    fixture.assert_accepted(&[router("r").out(&["x", "y", "z"])]);
    fixture.assert_impact(SkipsRecords, &[(router("r").out(&["x"]), "remove the output y")]);
    fixture.assert_impact(RejectsRecords, &[(refusing, "that router r does not route")]);
}

#[test]
fn some_changes_of_a_module_need_confirmation_only_once_it_has_data() {
    use DeploymentMeasure::{
        DeadLetters, LanesAbove, StartedClocks, WithClaims, WithHistoryBeyond,
    };

    for (setting, value, measure, kind, text) in [
        ("dlq", json!("other"), DeadLetters, DeletesRecords, "leave open dead letters (1)"),
        ("max_state_bytes", json!(1024), LanesAbove(1024), RejectsRecords, "halt a lane"),
        ("event_time", json!("create-time"), StartedClocks, ChangesTime, "never goes back"),
        ("idempotency_window_ms", json!(1), WithClaims, DisablesIdempotency, "its older keys"),
        ("state_history_ms", json!(1), WithHistoryBeyond(Some(1)), DeletesState, "state history"),
    ] {
        let mut fixture = Fixture::new(&[stream("s").on("in")]);
        let change = stream("s").with(setting, value).with("grace_ms", 0);
        fixture.assert_impacts(&change, &[]);

        fixture.set_deployment_measure("s", measure, 1);
        fixture.assert_impacts(&change, &[(kind, text)]);
    }
}

#[test]
fn a_change_accepts_only_the_impacts_that_its_own_mode_names() {
    let policy = json!({"retention_time_ms": 2 * HOUR_MS, "dedupe_window_ms": HOUR_MS});
    let fixture = Fixture::new(&[topic("t").with("policy", policy)]);
    let shorten = json!({"retention_time_ms": HOUR_MS, "dedupe_window_ms": HOUR_MS / 2});
    let alter = |mode: Mode| alter_topic("t").with("change", &shorten).with("mode", mode);
    let accepting = |kind, topic| Mode::accepting([&Impact::new(kind, &topic, String::new())]);
    let records = (DeletesRecords, "shorten the retention time");
    let duplicates = (DisablesIdempotency, "shorten the dedupe window");

    fixture.assert_impacts(&alter(Mode::default()), &[records, duplicates]);
    fixture.assert_impacts(&alter(accepting(DeletesRecords, "other")), &[records, duplicates]);
    fixture.assert_impacts(&alter(accepting(DeletesRecords, "t")), &[duplicates]);
    fixture.assert_impacts(&alter(Mode::Force), &[]);
    fixture.assert_rejected(ErrorCode::BadRequest, &[(alter(Mode::DryRun), "catalog.apply")]);
}
