//! Tests which topics and deployments an erasure of record keys applies to, and who may request it.

use std::collections::BTreeSet;

use logmill_model::{DeploymentId, Right, Rights};
use logmill_wire::{ErasureRequest, ErrorCode, Fault};

use super::fixture::Fixture;
use super::requests::{self, binding, consumer, queue, stream, topic};
use crate::planner::erasure::{ErasurePlan, extend, plan};
use crate::{Principal, Token};

fn request(keys: &[&str], patterns: &[&str]) -> ErasureRequest {
    ErasureRequest {
        keys: keys.iter().map(|key| (*key).to_owned().into()).collect(),
        topics: patterns.iter().map(|pattern| pattern.parse().unwrap()).collect(),
        ..ErasureRequest::default()
    }
}

/// Returns a catalog with a pipeline from `a.in` to `b.copy`, and a module that uses `a.in` as a table.
fn pipeline() -> Fixture {
    Fixture::new(&[
        topic("a.in").with("policy.compact", true),
        topic("a.out"),
        topic("b.copy"),
        topic("unrelated"),
        stream("a.s").on("a.in").out(&["a.out"]),
        binding("b.copier").on("a.out").out(&["b.copy"]),
        stream("b.joiner").on("b.orders").with("tables", ["a.in"]),
    ])
}

fn erase(fixture: &Fixture, patterns: &[&str]) -> ErasurePlan {
    plan(&fixture.catalog, &Principal::Operator, &request(&["ada"], patterns)).unwrap()
}

fn topic_names(fixture: &Fixture, plan: &ErasurePlan) -> BTreeSet<String> {
    plan.scope
        .topics
        .iter()
        .map(|id| fixture.catalog.topic_name(*id).unwrap().to_string())
        .collect()
}

fn deployment_names(fixture: &Fixture, ids: &BTreeSet<DeploymentId>) -> Vec<String> {
    ids.iter().map(|id| fixture.catalog.deployment_name(*id).unwrap().to_string()).collect()
}

#[test]
fn an_erasure_covers_derived_topics_and_reports_the_outputs_that_it_misses() {
    let fixture = pipeline();
    let plan = erase(&fixture, &["a.in"]);

    assert_eq!(Vec::from_iter(topic_names(&fixture, &plan)), ["a.in", "a.s.dlq", "a.s.timers"]);
    assert_eq!(deployment_names(&fixture, &plan.scope.readers), ["a.s"]);
    assert_eq!(deployment_names(&fixture, &plan.scope.writers_and_table_users), ["b.joiner"]);
    assert_eq!(Vec::from_iter(plan.missed.iter().map(ToString::to_string)), ["a.out", "b.copy"]);
}

#[test]
fn an_erased_topic_feeds_later_stages_and_their_dead_letters_but_not_its_sources() {
    let fixture = Fixture::new(&[
        topic("a.in"),
        topic("a.out"),
        topic("a.copy"),
        stream("a.s").on("a.in").out(&["a.out"]),
        binding("a.copier").on("a.out").out(&["a.copy"]),
        consumer("a.last").on("a.copy"),
    ]);
    let is_fed =
        |from, topic: &str| erase(&fixture, &[from]).fed.iter().any(|fed| fed.as_str() == topic);
    assert!(["a.out", "a.copy", "a.last.dlq"].into_iter().all(|topic| is_fed("a.in", topic)));
    assert!(!is_fed("a.in", "a.s.dlq") && !is_fed("a.out", "a.in"));
    assert!(erase(&fixture, &["a.*"]).fed.is_empty());
}

#[test]
fn the_sources_of_an_erased_output_are_reported_as_missed() {
    let fixture = pipeline();
    let plan = erase(&fixture, &["b.copy"]);
    assert_eq!(Vec::from_iter(plan.missed.iter().map(ToString::to_string)), ["a.in", "a.out"]);
}

#[test]
fn the_tables_of_a_reader_are_reported_as_missed() {
    let plan = erase(&pipeline(), &["b.orders"]);
    assert_eq!(Vec::from_iter(plan.missed.iter().map(ToString::to_string)), ["a.in"]);
}

#[test]
fn the_dead_letters_of_a_deleted_deployment_are_reported_as_missed() {
    let fixture = Fixture::new(&[consumer("m").on("in"), requests::request("module_delete", "m")]);
    assert_eq!(
        Vec::from_iter(erase(&fixture, &["in"]).missed.iter().map(ToString::to_string)),
        ["m.dlq"]
    );
}

#[test]
fn a_topic_that_is_named_like_a_shadow_topic_needs_its_own_right() {
    let fixture = Fixture::new(&[topic("mine"), topic("mine.replay-1")]);
    let rights = Rights::new([Right::Admin], "mine".parse().unwrap());
    let tenant = Principal::Token(Token::transient("tenant".parse().unwrap(), rights));
    let error = plan(&fixture.catalog, &tenant, &request(&["ada"], &["mine"])).unwrap_err();
    assert_eq!(Fault::from(error).code, ErrorCode::Forbidden);
    assert!(topic_names(&fixture, &erase(&fixture, &["mine"])).contains("mine.replay-1"));
}

#[test]
fn a_module_that_has_moved_to_another_source_still_loses_its_state() {
    let fixture = Fixture::new(&[consumer("m").on("old"), consumer("m").on("new")]);
    assert_eq!(deployment_names(&fixture, &erase(&fixture, &["old"]).scope.readers), ["m"]);
}

#[test]
fn a_scope_is_extended_by_the_readers_that_were_created_since() {
    let mut fixture = pipeline();
    let before = erase(&fixture, &["a.in"]).scope;
    fixture.apply(&[queue("late").on("a.in")]);

    let extended = extend(&fixture.catalog, &before);
    assert!(extended.includes(&before) && !before.includes(&extended));
    assert_eq!(extended, erase(&fixture, &["a.in"]).scope);
}

#[test]
fn a_request_without_a_valid_key_or_a_matching_topic_is_rejected() {
    let fixture = pipeline();
    let too_many = vec!["key"; ErasureRequest::KEYS_MAX + 1];
    for (request, expected) in [
        (request(&[], &["a.in"]), "at least one key"),
        (request(&["ada", ""], &["a.in"]), "an empty key"),
        (request(&too_many, &["a.in"]), "at most 1000 keys"),
        (request(&["ada"], &[]), "at least one topic"),
        (request(&["ada"], &["a.in", "typo.*"]), "no topic matches typo.*"),
    ] {
        let error = plan(&fixture.catalog, &Principal::Operator, &request).unwrap_err();
        assert!(error.to_string().contains(expected), "expected {expected:?}, got {error}");
    }
}

#[test]
fn an_erasure_needs_admin_on_its_topics_and_on_all_sources_of_their_readers() {
    let mut fixture = pipeline();
    let token = |right| {
        let rights = Rights::new([right], "a.*".parse().unwrap());
        Principal::Token(Token::transient("tenant".parse().unwrap(), rights))
    };
    let code = |fixture: &Fixture, right, pattern| {
        let planned = plan(&fixture.catalog, &token(right), &request(&["ada"], &[pattern]));
        planned.err().map(Fault::from).map(|fault| {
            assert!(!fault.text.contains("b."), "{fault:?} names another tenant's topic");
            fault.code
        })
    };

    assert_eq!(code(&fixture, Right::Admin, "a.*"), None);
    assert_eq!(code(&fixture, Right::Deploy, "a.*"), Some(ErrorCode::Forbidden));
    assert_eq!(code(&fixture, Right::Admin, "*"), Some(ErrorCode::Forbidden));

    fixture.apply(&[queue("a.q").on("a.out").with("dlq", "unrelated")]);
    assert_eq!(code(&fixture, Right::Admin, "a.out"), Some(ErrorCode::Forbidden));
    assert_eq!(code(&fixture, Right::Admin, "a.in"), None);

    fixture.apply(&[stream("b.both").with("on", ["a.in", "b.orders"])]);
    assert_eq!(code(&fixture, Right::Admin, "a.in"), Some(ErrorCode::Forbidden));
}
