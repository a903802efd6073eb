//! Tests what prevents a deletion, and which losses a deletion reports.

use logmill_wire::ErrorCode::{BadRequest, TopicInUse};
use logmill_wire::ImpactKind::{DeletesRecords, DeletesResource, DeletesTopic};

use super::fixture::Fixture;
use super::requests::{cron, queue, request, router, stream, topic};
use crate::{DeploymentMeasure, TopicMeasure};

#[test]
fn a_topic_that_a_deployment_uses_cannot_be_deleted() {
    let fixture = Fixture::new(&[
        stream("s").on("in").out(&["out"]).with("tables", ["rates"]),
        router("r").on("routed").with("unrouted.alternate", "rest"),
        queue("q").on("s.timers"),
    ]);
    fixture.assert_rejected(
        TopicInUse,
        &[
            (request("topic_delete", "in"), "in use by deployment s"),
            (request("topic_delete", "out"), "in use by deployment s"),
            (request("topic_delete", "rates"), "in use by deployment s"),
            (request("topic_delete", "s.dlq"), "in use by deployment s"),
            (request("topic_delete", "rest"), "in use by deployment r"),
            (request("module_delete", "s"), "topic s.timers is in use by deployment q"),
        ],
    );
}

#[test]
fn only_a_manual_deletion_takes_the_topic_from_a_route_or_cron_entry() {
    let fixture = Fixture::new(&[
        topic("late").owner("prod"),
        topic("ticks").owner("prod"),
        queue("q").on("t").route_to("late"),
        cron("c", "ticks"),
    ]);
    let prune = |name| request("topic_delete", name).owner("prod");
    fixture.assert_rejected(TopicInUse, &[(prune("late"), "in use by deployment q")]);
    fixture.assert_rejected(BadRequest, &[(prune("ticks"), "a cron entry still produces")]);
    fixture.assert_impact(
        DeletesTopic,
        &[
            (request("topic_delete", "late"), "records that are routed to it"),
            (request("topic_delete", "ticks"), "make cron entry c fail"),
        ],
    );
}

#[test]
fn deleting_a_topic_reports_its_stored_and_pending_records() {
    for (measure, text) in [
        (TopicMeasure::Records, "delete topic t and its 2 records"),
        (TopicMeasure::Delayed, "cancel 2 delayed records"),
        (TopicMeasure::InTransit, "that other shards are still forwarding"),
    ] {
        let mut fixture = Fixture::new(&[topic("t")]);
        fixture.set_topic_measure("t", measure, 2);
        fixture.assert_impact(DeletesTopic, &[(request("topic_delete", "t"), text)]);
    }
}

#[test]
fn deleting_a_deployment_reports_its_backlog_and_the_effects_on_its_topics() {
    let mut fixture = Fixture::new(&[
        stream("s").on("in"),
        topic("work").with("policy.remove_processed", true),
        queue("q").on("work"),
    ]);
    fixture.set_deployment_measure("q", DeploymentMeasure::Lag("work".parse().unwrap()), 3);
    fixture.assert_impacts(
        &request("module_delete", "s"),
        &[
            (DeletesResource, "its cursors, module state, idempotency keys and versions"),
            (DeletesTopic, "delete topic s.timers"),
        ],
    );
    fixture.assert_impacts(
        &request("module_delete", "q"),
        &[
            (DeletesResource, "delete queue q, and abandon its 3 unprocessed records"),
            (DeletesRecords, "let topic work, which removes processed records"),
        ],
    );
}

#[test]
fn a_topic_is_deleted_after_its_reader_whatever_the_order_of_the_commands() {
    let fixture = Fixture::new(&[queue("q").on("t")]);
    let plan = fixture.plan(&[request("topic_delete", "t"), request("module_delete", "q")]);
    let order: Vec<_> = plan.unwrap().steps.iter().map(|step| step.index).collect();
    assert_eq!(order, [1, 0]);
}

#[test]
fn one_change_cannot_create_and_delete_a_resource() {
    for change in [
        [topic("x"), request("topic_delete", "x")],
        [queue("x").on("t"), request("module_delete", "x")],
    ] {
        Fixture::new(&[]).assert_last_rejected(&change, BadRequest, "both create and delete x");
    }
}
