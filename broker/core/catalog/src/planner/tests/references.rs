//! Tests the rules between resources: which topics and filters a deployment may use.

use logmill_wire::ErrorCode::{
    BadRequest, DeploymentRejected, FilterNotReady, UnknownDeployment, UnknownTopic,
};

use super::fixture::Fixture;
use super::requests::{
    HOUR_MS, alter_topic, binding, consumer, cron, filter, queue, request, rollback, router,
    stream, topic, webhook,
};

#[test]
fn a_deploy_does_not_create_exchanges_or_sns_topics() {
    let fixture = Fixture::new(&[]);
    let predeclared = "exchange..amq.topic";
    fixture.assert_accepted(&[binding("b").on("t").out(&[predeclared])]);
    fixture.assert_rejected(
        DeploymentRejected,
        &[
            (binding("b").on("exchange..x").out(&["t"]), "topic exchange..x does not exist"),
            (binding("b").on("t").out(&["topic..n"]), "[[topic]] table with `route_only = true`"),
            (queue("q").on("t").with("dlq", predeclared), "exchange..amq.topic does not exist"),
        ],
    );
}

#[test]
fn without_automatic_creation_only_a_timers_topic_may_be_missing() {
    let mut fixture = Fixture::new(&[topic("t"), topic("m.dlq")]);
    fixture.environment.create_topics = false;
    fixture.assert_accepted(&[stream("m").on("t")]);
    fixture.assert_rejected(
        UnknownTopic,
        &[
            (consumer("m").on("u"), "topic u does not exist"),
            (consumer("m").on("t").out(&["u"]), "topic u does not exist"),
            (queue("q").on("t"), "topic q.dlq does not exist"),
            (cron("c", "u"), "topic u does not exist"),
        ],
    );
}

#[test]
fn only_bindings_and_routers_read_a_route_only_topic() {
    for name in ["relay", "exchange..x"] {
        let fixture = Fixture::new(&[topic(name).with("policy.route_only", true)]);
        let error = |role| {
            format!("topic {name} is route-only and stores no records, so it cannot be {role}")
        };
        let router = router("r").on(name).with("unrouted", "keep");
        fixture.assert_accepted(&[binding("b").on(name).out(&["t"]), router]);
        fixture.assert_rejected(
            DeploymentRejected,
            &[
                (queue("q").on(name), &error("a source")),
                (queue("q").on("t").with("dlq", name), &error("a dead-letter topic")),
                (stream("s").on("t").with("tables", [name]), &error("a table")),
            ],
        );
    }
}

#[test]
fn a_topic_whose_records_are_needed_cannot_become_route_only() {
    let mut fixture = Fixture::new(&[queue("q").on("t"), topic("grouped")]);
    fixture.groups.push("readers".parse().unwrap());
    let route_only = |name| alter_topic(name).with("change.route_only", true);
    fixture.assert_rejected(
        BadRequest,
        &[
            (route_only("t"), "cannot become route-only while a deployment uses it as a source"),
            (route_only("q.dlq"), "cannot become route-only while a deployment uses it as a dead"),
            (route_only("grouped"), "cannot become route-only while a consumer group"),
        ],
    );
}

#[test]
fn a_router_and_a_writer_of_its_topic_are_rejected_in_either_order() {
    let mut fixture = Fixture::new(&[
        consumer("m").on("in").out(&["out"]),
        queue("q").on("in").route_to("failed"),
    ]);
    fixture.assert_rejected(
        DeploymentRejected,
        &[
            (router("r").on("out"), "a router sees only produced records"),
            (router("r").on("m.dlq"), "a router sees only produced records"),
            (router("r").on("failed"), "a router sees only produced records"),
        ],
    );

    fixture.apply(&[consumer("m").out(&["other"]), router("r").on("out").out(&["a"])]);
    fixture.assert_rejected(
        DeploymentRejected,
        &[
            (binding("b").on("t").out(&["out"]), "topic out has a router"),
            (consumer("m").with("dlq", "out"), "topic out has a router"),
            (queue("q").route_to("out"), "topic out has a router"),
            (rollback("m"), "topic out has a router"),
        ],
    );
}

#[test]
fn a_filter_must_run_on_each_source_of_its_users() {
    let filtered = |name: &str| queue("q").on("in").with("selection.filter", name);
    let fixture = Fixture::new(&[
        filter("f").on("other"),
        filter("f").with("on", ["other", "in"]),
        filter("idle").on("in").with("paused", true),
        webhook("w").on("in").with("filter", "f"),
    ]);
    fixture.assert_accepted(&[filtered("f")]);
    fixture.assert_rejected(UnknownDeployment, &[(filtered("none"), "none does not exist")]);
    fixture.assert_rejected(FilterNotReady, &[(filtered("idle"), "idle is paused")]);
    fixture.assert_rejected(
        DeploymentRejected,
        &[
            (filtered("w"), "it is a webhook, not a filter"),
            (filtered("f").on("t"), "it is not deployed on topic t"),
            (filter("f").on("other"), "a webhook uses filter f on topic in;"),
            (rollback("f"), "a webhook uses filter f on topic in;"),
            (request("module_delete", "f"), "a webhook uses filter f on topic in;"),
        ],
    );
}

#[test]
fn a_timers_topic_belongs_to_its_module() {
    let fixture = Fixture::new(&[stream("s").on("in"), topic("taken.timers")]);
    let reserved = "holds the timers of a stream module";
    fixture.assert_accepted(&[queue("q").on("s.timers")]);
    fixture.assert_rejected(
        BadRequest,
        &[
            (cron("c", "s.timers"), reserved),
            (binding("b").on("in").out(&["s.timers"]), reserved),
            (queue("q").on("in").route_to("s.timers"), reserved),
            (alter_topic("s.timers").with("partitions", 2), reserved),
            (alter_topic("s.timers").with("change.retention_time_ms", HOUR_MS), reserved),
            (request("topic_delete", "s.timers"), reserved),
        ],
    );
    fixture.assert_rejected(
        DeploymentRejected,
        &[
            (binding("b").on("s.timers").out(&["copies"]), reserved),
            (stream("taken").on("in"), "taken.timers already exists"),
        ],
    );
}

#[test]
fn a_corrections_topic_stores_each_correction_and_nothing_else() {
    let corrections = || topic("m.requests.corrections");
    let fixture = Fixture::new(&[consumer("m").on("in"), corrections()]);
    fixture.assert_rejected(
        BadRequest,
        &[
            (corrections().with("policy.compact", true), "cannot be compacted"),
            (corrections().with("policy.route_only", true), "cannot be route-only"),
            (corrections().with("policy.dedupe_window_ms", 1), "cannot have a dedupe window"),
            (corrections().with("webhook", ("github", "secret")), "cannot receive webhooks"),
            (binding("b").on("in").out(&["m.requests.corrections"]), "only the broker writes it"),
        ],
    );
}

#[test]
fn a_deployment_reads_a_bounded_number_of_partitions() {
    let wide = |name| topic(name).with("partitions", 4096);
    let reader = || queue("q").with("on", ["a", "b", "c"]);
    let fixture = Fixture::new(&[wide("a"), wide("b")]);
    fixture.assert_last_rejected(&[wide("c"), reader()], DeploymentRejected, "would read 12288");

    let fixture = Fixture::new(&[wide("a"), wide("b"), reader()]);
    fixture.assert_rejected(DeploymentRejected, &[(wide("c"), "would read 12288")]);
}
