//! Tests the shards of topics and deployments in a cluster.

use logmill_wire::ErrorCode::{BadRequest, DeploymentRejected};
use logmill_wire::ImpactKind::DisablesIdempotency;

use super::fixture::Fixture;
use super::requests::{HOUR_MS, alter_topic, consumer, queue, stream, topic};

/// Three shards, with the topics `near` in shard 0, `far` in shard 1, and `wide` in all.
fn cluster() -> Fixture {
    Fixture::cluster(
        3,
        &[
            topic("near"),
            topic("far").with("placement.shard_offset", 1),
            topic("wide").with("partitions", 3),
        ],
    )
}

#[test]
fn a_new_topic_is_spread_unless_a_setting_needs_one_shard() {
    let new = || topic("t").with("partitions", 4);
    let deduplicated = || new().with("policy.dedupe_window_ms", HOUR_MS);
    for (request, expected) in [
        (new(), vec![0, 1, 2, 0]),
        (new().with("placement.shard_offset", 1), vec![1, 2, 0, 1]),
        (new().with("placement.spread", false), vec![0, 0, 0, 0]),
        (new().with("policy.remove_processed", true), vec![0, 0, 0, 0]),
        (deduplicated(), vec![0, 0, 0, 0]),
        (deduplicated().with("policy.dedupe_scope", "key"), vec![0, 1, 2, 0]),
        // A topic that a deploy creates follows the sources.
        (consumer("m").on("far").out(&["t"]), vec![1]),
        (queue("q").on("wide").with("dlq", "t"), vec![0, 1, 2]),
    ] {
        let case = format!("{request:?}");
        let mut fixture = cluster();
        fixture.apply(&[request]);

        let created = fixture.catalog.topic(&"t".parse().unwrap()).unwrap();
        let shards = (0..created.partitions).map(|index| created.layout.shard_of(index).0);
        assert_eq!(shards.collect::<Vec<_>>(), expected, "{case}");
    }
}

#[test]
fn each_shard_of_a_deployment_needs_a_part_of_its_concurrency() {
    let limited = |source, max| consumer("m").on(source).with("http_concurrency.set", max);
    cluster().assert_accepted(&[limited("wide", 3), limited("far", 1)]);
    cluster().assert_rejected(DeploymentRejected, &[(limited("wide", 2), "--no-spread")]);
}

#[test]
fn the_settings_of_a_topic_must_suit_its_shards() {
    cluster().assert_rejected(
        BadRequest,
        &[
            (topic("far").with("placement.shard_offset", 0), "has another shard offset"),
            (topic("far").with("policy.remove_processed", true), "remove-processed needs"),
            (topic("far").with("policy.allow_discards", true), "allow-discards needs"),
            (alter_topic("wide").with("change.dedupe_window_ms", 1), "a dedupe window needs"),
            (topic("exchange..x").with("placement.spread", true), "SNS topic is not spread"),
        ],
    );
}

#[test]
fn the_settings_of_a_deployment_must_suit_the_shards_of_its_sources() {
    let fixture = cluster();
    let idempotent = || consumer("m").with("idempotency", "header:id");
    let per_key = || idempotent().with("idempotency_scope", "key");
    fixture.assert_accepted(&[
        queue("q").with("on", ["near", "wide"]),
        consumer("m").on("near").out(&["far"]),
        idempotent().on("far"),
        per_key().on("wide"),
    ]);
    fixture.assert_rejected(
        DeploymentRejected,
        &[
            (queue("q").with("on", ["far", "near"]), "must have the same shard offset"),
            (queue("q").on("near").with("dlq", "far"), "the shard offset of the sources"),
            (queue("q").on("far").with("auto_delete", true), "expires or is temporary needs"),
            (queue("q").on("far").with("from", "1"), "starting at an offset needs"),
            (stream("s").on("wide").with("lanes", 1), "must be co-partitioned"),
            (idempotent().on("wide"), "idempotency needs sources that are not spread"),
            (
                per_key().with("on", ["near", "wide"]).with("idempotency_keys", "shared"),
                "must be co-partitioned",
            ),
        ],
    );
}

#[test]
fn growing_a_topic_into_more_shards_respects_the_idempotency_of_its_readers() {
    let mut fixture = cluster();
    let grow = || alter_topic("near").with("partitions", 3);
    fixture.apply(&[consumer("m").on("near").with("idempotency", "header:id")]);
    fixture.assert_rejected(BadRequest, &[(grow(), "uses it: idempotency needs sources")]);

    fixture.apply(&[consumer("m").with("idempotency_scope", "key")]);
    fixture.assert_impact(DisablesIdempotency, &[(grow(), "move keys between the shards")]);
}
