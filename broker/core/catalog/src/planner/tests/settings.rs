//! Tests the rules for the settings of a single resource.

use logmill_wire::ErrorCode::{BadRequest, DeploymentRejected};
use logmill_wire::ImpactKind::ReplacesSettings;
use serde_json::json;

use super::fixture::Fixture;
use super::requests::{
    HOUR_MS, MIB, alter_topic, binding, consumer, filter, queue, request, rollback, router, stream,
    token, topic,
};

#[test]
fn a_topic_has_a_bounded_number_of_partitions_that_never_shrinks() {
    let fixture = Fixture::new(&[topic("t").with("partitions", 2)]);
    let create = |count: u32| request("topic_create", "u").with("partitions", count);
    let resize = |count: u32| alter_topic("t").with("partitions", count);
    fixture.assert_accepted(&[create(1), create(4096), resize(2), resize(4096)]);
    fixture.assert_rejected(
        BadRequest,
        &[
            (create(0), "partition count must be between 1 and 4096, got 0"),
            (create(4097), "partition count must be between 1 and 4096, got 4097"),
            (resize(4097), "partition count must be between 1 and 4096, got 4097"),
            (resize(1), "cannot remove partitions from topic t"),
        ],
    );
}

#[test]
fn the_settings_of_a_queue_must_be_in_range() {
    let fixture = Fixture::new(&[queue("q").on("t")]);
    fixture.assert_accepted(&[
        queue("q").with("lease_ms", 1000),
        queue("q").with("lease_ms", 12 * HOUR_MS),
        queue("q").with("max_message_bytes", MIB),
    ]);
    fixture.assert_rejected(
        DeploymentRejected,
        &[
            (queue("q").with("lease_ms", 999), "lease must be between 1s and 12h"),
            (queue("q").with("lease_ms", 20 * HOUR_MS), "between 1s and 12h, got 20h"),
            (queue("q").with("expires_ms.set", 999), "expires must be at least 1s"),
            (queue("q").with("max_message_bytes", MIB + 1), "between 1 KiB and 1 MiB"),
            (queue("q").with("max_parked", 0), "max parked must be at least 1"),
            (queue("q").with("order", "partition"), "must be key or none"),
            (queue("q").with("policy.set", "{"), "invalid policy"),
            (queue("q").with("config", [("a", "1")]), "only modules have a config"),
        ],
    );
}

#[test]
fn the_settings_of_a_module_must_be_in_range() {
    let fixture = Fixture::new(&[consumer("m").on("t"), filter("f").on("t")]);
    let large = "x".repeat(64 * 1024);
    fixture.assert_rejected(
        DeploymentRejected,
        &[
            (consumer("m").with("http_concurrency.set", 65), "between 1 and 64, got 65"),
            (consumer("m").with("http_timeout_ms", HOUR_MS), "between 1ms and 5m, got 1h"),
            (consumer("m").with("http_max_attempts", 0), "between 1 and 10000, got 0"),
            (consumer("m").with("rate.set", "1/s"), "--rate does not apply to a consumer"),
            (consumer("m").with("memory_bytes", 1024), "between 64 KiB and 4 GiB"),
            (consumer("m").with("deadline_ms", 0), "between 1ms and 60s"),
            (consumer("m").with("deadline_ms", 60_001), "between 1ms and 60s"),
            (consumer("m").with("max_state_bytes", 0), "at least 1 byte"),
            (consumer("m").with("max_attempts", 0), "max attempts must be between 1 and"),
            (consumer("m").with("order", "none"), "must be partition or key"),
            (consumer("m").with("idempotency_window_ms", 0), "between 1ms and 365d"),
            (consumer("m").with("config", [("a", &large)]), "config must be at most 65536"),
            (consumer("m").with("annotations.a", &large), "annotations and policies must be"),
            (consumer("m").with("allow_http", ["https://a.com/"]), "use HOST or HOST:PORT"),
            (filter("f").with("max_state_bytes", 1), "applies only to consumers"),
        ],
    );
}

#[test]
fn modules_that_run_together_may_use_half_of_the_memory() {
    let mut fixture = Fixture::new(&[router("first").on("t").with("memory_bytes", 300 * MIB)]);
    fixture.environment.memory_bytes = 1024 * MIB;
    fixture.assert_accepted(&[
        consumer("m").on("t").with("memory_bytes", 512 * MIB),
        router("r").on("t").with("memory_bytes", 212 * MIB),
        router("r").on("other").with("memory_bytes", 512 * MIB),
    ]);
    fixture.assert_rejected(
        DeploymentRejected,
        &[
            (consumer("m").on("t").with("memory_bytes", 513 * MIB), "an instance may use 513"),
            (router("r").on("t").with("memory_bytes", 213 * MIB), "its topic may use 513"),
        ],
    );
}

#[test]
fn a_deployment_needs_a_source_and_distinct_topics() {
    let too_many: Vec<_> = (0..65).map(|number| format!("t{number}")).collect();
    Fixture::new(&[]).assert_rejected(
        DeploymentRejected,
        &[
            (queue("q"), "a source topic is required"),
            (queue("q").with("on", too_many), "at most 64 sources"),
            (queue("q").with("on", ["t", "t"]), "source t is specified twice"),
            (queue("q").on("t").with("dlq", "t"), "both a source and its dead-letter topic"),
            (consumer("m").on("t").out(&["u", "u"]), "output u is specified twice"),
            (binding("b").on("t").out(&["t"]), "both a source and a destination"),
        ],
    );
}

#[test]
fn a_request_must_fit_the_existing_deployment_and_its_module() {
    let fixture = Fixture::new(&[queue("q").on("t")]);
    fixture.assert_rejected(
        DeploymentRejected,
        &[
            (binding("q"), "q is a queue, not a binding"),
            (request("webhook_rotate", "q"), "q is a queue, not a webhook"),
            (request("module_limits", "q").with("deadline_ms", 5), "no module to limit"),
            (queue("q").with("from", "earliest"), "already exists and keeps its position"),
            (queue("q").with("owner_connection", 1), "exclusive cannot change"),
            (rollback("q"), "q has no version before 1"),
            (rollback("q").with("to", 7), "q has no version 7"),
            (stream("s").on("t").with("world", "router"), "exports consumer, not router"),
            (consumer("m").on("t").with("world", json!(null)), "choose one with --world"),
            (consumer("m").on("t").with("digest", json!(null)), "it has no module"),
        ],
    );
}

#[test]
fn an_exchange_keeps_its_type_while_it_has_bindings() {
    let exchange = |kind: &str| {
        topic("exchange..x")
            .with("policy.route_only", true)
            .with("exchange", json!({"type": kind, "durable": true}))
    };
    let mut fixture =
        Fixture::new(&[exchange("topic"), binding("b").on("exchange..x").out(&["t"])]);
    fixture.assert_rejected(BadRequest, &[(exchange("fanout"), "previous type")]);

    fixture.apply(&[request("module_delete", "b")]);
    fixture.assert_impact(ReplacesSettings, &[(exchange("fanout"), "settings of exchange")]);
}

#[test]
fn a_token_must_be_usable() {
    let fixture = Fixture::new(&[queue("q").on("t")]);
    fixture.assert_rejected(
        BadRequest,
        &[
            (token("anonymous").with("aws", true), "cannot have an AWS access key"),
            (token("x").with("lasts_ms", 0), "would expire immediately"),
            (token("x").with("allow", json!([])), "must have a right on a topic"),
            (token("x").with("allow", ["monitor"]).with("topic", "a.*"), "the whole broker"),
            (token("x").with("read_state", ["q"]), "q is not a consumer, so it has no state"),
        ],
    );
}
