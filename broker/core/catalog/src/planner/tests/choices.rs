//! The start positions and grace periods that a request must choose, and the topics of routes.

use logmill_model::{Offset, StartPosition};
use logmill_wire::ErrorCode::{DeploymentRejected, UnknownTopic};
use logmill_wire::ImpactKind::SkipsRecords;

use super::fixture::Fixture;
use super::requests::{Request, consumer, queue, rollback, stream, topic, webhook};
use crate::TopicMeasure;

/// A broker with the topic `full`, which has two records, and the empty topic `empty`.
fn with_records(setup: &[Request]) -> Fixture {
    let mut fixture = Fixture::new(&[topic("full"), topic("empty")]);
    fixture.apply(setup);
    fixture.set_topic_measure("full", TopicMeasure::Records, 2);
    fixture
}

/// Returns the position at which the new lanes of a request begin.
fn start_of(fixture: &Fixture, request: Request) -> StartPosition {
    let plan = fixture.plan(&[request]).map_err(|(_, error)| error).unwrap();
    plan.steps[0].start.as_ref().unwrap().2
}

#[test]
fn a_source_with_records_requires_a_start_position() {
    let fixture = with_records(&[
        consumer("plain").on("empty"),
        consumer("offset").on("empty").with("from", StartPosition::Offset(Offset::ZERO)),
        webhook("hook").on("empty"),
    ]);
    let both = ["empty", "full"];
    let text = "topic full already has 2 records";
    fixture.assert_rejected(
        DeploymentRejected,
        &[
            (consumer("new").on("full"), text),
            (stream("new").with("on", both), text),
            (webhook("new").on("full"), text),
            (consumer("plain").with("on", both), text),
            (consumer("offset").with("on", both), text),
            (webhook("hook").with("on", both), text),
            (consumer("plain").with("from", StartPosition::Earliest), "keeps its position"),
        ],
    );
}

#[test]
fn new_lanes_skip_records_only_on_request() {
    use StartPosition::{Earliest, Latest};
    let fixture = with_records(&[
        consumer("plain").on("empty"),
        consumer("all").on("empty").with("from", Earliest),
        webhook("hook").on("empty"),
    ]);
    let both = ["empty", "full"];
    for (request, expected) in [
        // Records may arrive between the plan and its commit.
        (consumer("new").on("empty"), Earliest),
        (consumer("new").on("full").with("from", Latest), Latest),
        (queue("new").on("full"), Earliest),
        (consumer("all").with("on", both), Earliest),
        (consumer("all").with("on", both).with("from", Latest), Latest),
        (consumer("plain").with("on", both).with("from", Earliest), Earliest),
        (webhook("hook").with("on", both).with("from", Earliest), Earliest),
    ] {
        let case = format!("{request:?}");
        assert_eq!(start_of(&fixture, request), expected, "{case}");
    }
}

#[test]
fn a_rollback_that_skips_the_records_of_a_source_needs_confirmation() {
    let fixture =
        with_records(&[consumer("m").with("on", ["empty", "full"]), consumer("m").on("empty")]);
    fixture.assert_impact(SkipsRecords, &[(rollback("m"), "after its 2 records")]);
}

#[test]
fn an_event_time_requires_a_grace_period() {
    let timed = |name| stream(name).on("in").with("event_time", "create-time");
    let fixture = Fixture::new(&[
        stream("untimed").on("in"),
        timed("strict").with("grace_ms", 0),
        timed("tolerant").with("grace_ms", 5000),
    ]);
    let text = "requires --grace";
    fixture.assert_rejected(
        DeploymentRejected,
        &[
            (timed("new"), text),
            (timed("untimed"), text),
            (timed("tolerant").with("complete", true), text),
        ],
    );
    fixture.assert_accepted(&[
        stream("new").on("in").with("event_time", "upstream"),
        timed("tolerant").with("max_attempts", 2),
        timed("strict").with("complete", true),
    ]);
}

#[test]
fn the_topic_of_a_new_route_is_created_like_a_dead_letter_topic() {
    let mut fixture = Fixture::new(&[queue("q").on("in").route_to("failed")]);
    assert_eq!(fixture.catalog.topic(&"failed".parse().unwrap()).unwrap().partitions, 1);
    let misspelled = queue("q").route_to("exchange..evnts");
    fixture.assert_rejected(DeploymentRejected, &[(misspelled, "does not exist")]);

    fixture.environment.create_topics = false;
    fixture.assert_rejected(UnknownTopic, &[(queue("q").route_to("faild"), "topic faild")]);
}
