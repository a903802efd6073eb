//! Tests that the effects of a request stay within the rights and quotas of its token.

use logmill_model::{Right, Rights};
use logmill_wire::ErrorCode::{DeploymentRejected, Forbidden, QuotaExceeded};
use serde_json::json;

use super::fixture::Fixture;
use super::requests::{MIB, consumer, cron, queue, request, rollback, stream, topic, webhook};

/// The right to deploy on the topics `a.*`.
fn tenant() -> Rights {
    Rights::new([Right::Deploy], "a.*".parse().unwrap())
}

#[test]
fn a_deploy_needs_rights_on_each_topic_that_it_uses() {
    let mut fixture = Fixture::new(&[]);
    fixture.authenticate(tenant());
    fixture.assert_accepted(&[stream("a.s").on("a.in").out(&["a.out"])]);
    fixture.assert_rejected(
        Forbidden,
        &[
            (queue("a.q").on("b.in"), "deploy right on topic b.in"),
            (consumer("a.m").on("a.in").out(&["b.out"]), "deploy right on topic b.out"),
            (queue("a.q").on("a.in").route_to("b.late"), "deploy right on topic b.late"),
            (stream("a.s").on("a.in").with("tables", ["rates"]), "consume right on topic rates"),
            // The names of these topics are derived from the name of the deployment.
            (consumer("b.orders").on("a.in"), "deploy right on topic b.orders.dlq"),
            (queue("b.orders").on("a.in"), "deploy right on topic b.orders.dlq"),
            (webhook("b.orders").on("a.in"), "deploy right on topic b.orders.dlq"),
            (stream("b.s").on("a.in").with("dlq", "a.dlq"), "deploy right on topic b.s.timers"),
        ],
    );
}

#[test]
fn a_new_deployment_needs_rights_on_all_that_its_name_occupies() {
    let mut fixture = Fixture::new(&[topic("pay.jobs")]);
    fixture.authenticate(Rights::new([Right::Deploy], "*ads*".parse().unwrap()));
    let reader = |name: &str, source: &str| queue(name).on(source).with("dlq", "ads.dlq");
    fixture.assert_accepted(&[
        reader("ads.workers", "ads.in"),
        reader("pull..ads..s", "feed..ads..t"),
        reader("pull..shop..s", "feed..shop..ads"),
        reader("pull..ads2..s", "feed..ads..t"),
    ]);
    fixture.assert_rejected(
        Forbidden,
        &[
            (reader("pull..pay..s", "feed..ads..t"), "on topic feed..pay..s"),
            (reader("push..pay..s", "ads.in"), "on topic feed..pay..s"),
            (reader("group..pay..g", "ads.in"), "on topic group..pay..g"),
            (reader("queue..pay..q", "ads.in"), "on topic queue..pay..q"),
            (reader("pay.future", "ads.in"), "on topic pay.future"),
            (reader("pay.jobs", "ads.in"), "on topic pay.jobs"),
            (
                consumer("pay.m").on("ads.in").with("dlq", "ads.dlq"),
                "on topic pay.m.requests.corrections",
            ),
        ],
    );
}

#[test]
fn a_denial_does_not_name_the_topics_of_another_tenant() {
    let mut fixture = Fixture::new(&[
        queue("foreign").on("b.in"),
        cron("c", "b.in"),
        queue("a.moved").on("b.in"),
        queue("a.moved").on("a.in"),
        queue("a.dead").on("a.in").with("dlq", "b.dead"),
        queue("a.routed").on("a.in").route_to("b.late"),
    ]);
    fixture.authenticate(tenant());
    fixture.assert_rejected(
        Forbidden,
        &[
            (request("module_pause", "foreign"), "on a topic of deployment foreign;"),
            (request("module_delete", "foreign"), "on a topic of deployment foreign;"),
            (request("cron_delete", "c"), "on a topic of cron entry c;"),
            (rollback("a.moved"), "on a topic of deployment a.moved;"),
            (queue("a.dead"), "on the current dead-letter topic;"),
            (queue("a.routed"), "on the current topic for failed records;"),
        ],
    );
}

#[test]
fn secrets_and_private_access_are_bound_to_the_hosts_that_an_administrator_approved() {
    for (setting, value) in
        [("secrets", json!([["token", "env:API_KEY"]])), ("allow_private", json!(true))]
    {
        let calling = |host: &str| consumer("a.m").on("a.in").with("allow_http", [host]);
        let mut fixture = Fixture::new(&[]);
        fixture.authenticate(tenant());
        fixture.apply(&[calling("evil.example")]);

        fixture.authenticate(Rights::all());
        let inheriting_hosts = consumer("a.m").with(setting, &value);
        fixture.assert_rejected(DeploymentRejected, &[(inheriting_hosts, "evil.example")]);
        fixture.apply(&[calling("old.example").with(setting, &value), calling("api.example")]);

        fixture.authenticate(tenant());
        let same_grants = calling("api.example").with(setting, &value);
        fixture.assert_accepted(&[same_grants.with("max_attempts", 2)]);
        fixture.assert_rejected(
            Forbidden,
            &[
                (rollback("a.m"), "lacks the admin right"),
                (calling("evil.example"), "lacks the admin right"),
                (calling("api.example:8080"), "lacks the admin right"),
            ],
        );
    }
}

#[test]
fn a_quota_applies_to_a_change_as_a_whole() {
    let mut rights = tenant();
    rights.quotas.deployments = Some(2);
    rights.quotas.module_memory_bytes = Some(100 * MIB);
    rights.quotas.bytes_per_second = Some(100.try_into().unwrap());
    let mut fixture = Fixture::new(&[topic("a.in")]);
    fixture.authenticate(rights);

    let queues = ["a.x", "a.y", "a.z"].map(|name| queue(name).on("a.in"));
    let modules = ["a.x", "a.y"].map(|name| consumer(name).on("a.in"));
    let crons = ["x", "y"].map(|name| cron(name, "a.in"));
    for (change, quota) in [
        (&queues[..], "a quota of 2 deployments"),
        (&modules[..], "bytes of module memory"),
        (&crons[..], "100 bytes per second for cron entries"),
    ] {
        fixture.assert_accepted(change);
        fixture.assert_last_rejected(change, QuotaExceeded, quota);
    }
}
