//! State and claims of a consumer reach the backend of its call, within limits.

use std::sync::Arc;

use logmill_model::{
    CallResponse, FailureReason, Offset, RecordSource, RetryRequest, Verdict, World,
};
use logmill_wasm::{Called, Claim};
use parking_lot::Mutex;

use crate::backend::Fake;
use crate::compiled;
use crate::support::{Guest, component, consumer, importing_text, limits, start};

const IMPORTS: &str = r#"
    (import "logmill:module/lane-state@1.0.0" "get" (func $get (param i32 i32 i32)))
    (import "logmill:module/lane-state@1.0.0" "set" (func $set (param i32 i32 i32 i32)))
    (import "logmill:module/lane-state@1.0.0" "delete" (func $delete (param i32 i32)))
    (import "logmill:module/idempotency@1.0.0" "claim" (func $claim (param i32 i32 i32)))
    (import "logmill:module/http@1.0.0" "fetch"
        (func $fetch (param i32 i32 i32 i32 i32 i32 i32 i32 i32 i32 i32 i32)))"#;
/// Makes the safe call `key` with the method `value`. Its progress is written to 128.
const FETCH: &str = "(call $fetch (i32.const 600) (i32.const 3) (i32.const 610) (i32.const 5)
    (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0)
    (i32.const 1) (i32.const 128))";
const DATA: &str = r#"(data (i32.const 600) "key") (data (i32.const 610) "value")"#;
/// Returns `drop` with the text whose address and length lie at 100.
const DROP_TEXT: &str = "
    (i32.store8 (i32.const 72) (i32.const 3))
    (i32.store (i32.const 80) (i32.load (i32.const 100)))
    (i32.store (i32.const 84) (i32.load (i32.const 104)))
    (i32.const 64)";

fn guest(body: &str) -> Guest {
    let bytes = component("consumer-module", &importing_text(IMPORTS, DATA, body));
    start(&compiled(&bytes), World::Consumer, limits()).unwrap()
}

fn dropped(text: &str) -> Called {
    Called::Verdict(Verdict::Drop(text.to_owned()))
}

#[test]
fn a_consumer_uses_the_state_of_its_call() {
    let mut guest = guest(&format!(
        "(call $set (i32.const 600) (i32.const 3) (i32.const 610) (i32.const 5))
         (call $delete (i32.const 601) (i32.const 2))
         (call $get (i32.const 600) (i32.const 3) (i32.const 96))
         {DROP_TEXT}"
    ));
    let fake = Arc::new(Mutex::new(Fake { value: Some("from before"), ..Fake::new() }));
    assert_eq!(guest.call(Some(fake.clone())), Ok(dropped("from before")));
    assert_eq!(fake.lock().requests, ["set key value", "delete ey", "get key"]);
    // The backend is released after the call.
    assert_eq!(Arc::strong_count(&fake), 1);
}

#[test]
fn a_call_without_state_finds_nothing_and_can_claim_every_key() {
    let mut guest = guest(
        "(call $set (i32.const 600) (i32.const 3) (i32.const 610) (i32.const 5))
         (call $delete (i32.const 600) (i32.const 3))
         (call $get (i32.const 600) (i32.const 3) (i32.const 96))
         (if (i32.load8_u (i32.const 96)) (then unreachable))
         (call $claim (i32.const 600) (i32.const 3) (i32.const 96))
         (if (i32.load8_u (i32.const 96)) (then unreachable))
         (i32.const 0)",
    );
    assert_eq!(guest.handle(), Ok(Verdict::Done(vec![])));
}

#[test]
fn a_claim_returns_the_owner_of_the_key() {
    // The topic of the position, when it is partition 4 and offset 5.
    let mut guest = guest(&format!(
        "(call $claim (i32.const 600) (i32.const 3) (i32.const 128))
         (if (i32.eqz (i32.load8_u (i32.const 128))) (then (return (i32.const 0))))
         (if (i32.ne (i32.load (i32.const 144)) (i32.const 4)) (then unreachable))
         (if (i64.ne (i64.load (i32.const 152)) (i64.const 5)) (then unreachable))
         (i64.store (i32.const 100) (i64.load (i32.const 136)))
         {DROP_TEXT}"
    ));
    let fake = Arc::new(Mutex::new(Fake::new()));
    assert_eq!(guest.call(Some(fake.clone())), Ok(Called::Verdict(Verdict::Done(vec![]))));
    let source = RecordSource { topic: "payments".to_owned(), partition: 4, offset: Offset(5) };
    fake.lock().claim = Claim::Seen(source);
    assert_eq!(guest.call(Some(fake.clone())), Ok(dropped("payments")));
    assert_eq!(fake.lock().requests, ["claim key", "claim key"]);
}

#[test]
fn a_claim_of_a_busy_key_discards_the_call_and_keeps_the_instance() {
    let claim = "(call $claim (i32.const 600) (i32.const 3) (i32.const 96))";
    let mut guest = guest(&format!("{claim} {FETCH} (i32.const 0)"));
    let fake = Arc::new(Mutex::new(Fake { claim: Claim::Busy, ..Fake::new() }));
    assert_eq!(guest.call(Some(fake.clone())), Ok(Called::Busy));
    assert_eq!(fake.lock().requests, ["claim key"], "a discarded run makes no call");

    fake.lock().claim = Claim::First;
    assert!(matches!(guest.call(Some(fake)), Ok(Called::Verdict(_))));
}

#[test]
fn a_guest_that_claims_again_after_a_busy_key_is_stopped() {
    let claim = "(call $claim (i32.const 600) (i32.const 3) (i32.const 96))";
    let mut guest = guest(&format!("{claim} {claim} (i32.const 0)"));
    let fake = Arc::new(Mutex::new(Fake { claim: Claim::Busy, ..Fake::new() }));
    assert_eq!(guest.call(Some(fake.clone())), Ok(Called::Busy));
    assert_eq!(fake.lock().requests, ["claim key"]);
    assert!(guest.instance.is_lost());
}

#[test]
fn a_failure_after_a_busy_claim_is_not_a_failed_attempt() {
    let mut guest = guest("(call $claim (i32.const 600) (i32.const 3) (i32.const 96)) unreachable");
    let fake = Arc::new(Mutex::new(Fake { claim: Claim::Busy, ..Fake::new() }));
    assert_eq!(guest.call(Some(fake)), Ok(Called::Busy));
    assert!(guest.instance.is_lost());
}

#[test]
fn a_call_returns_its_response_and_moves_the_clock() {
    let mut guest = guest(&format!(
        "{FETCH}
         (if (i32.ne (i32.load8_u (i32.const 128)) (i32.const 1)) (then unreachable))
         (if (i32.ne (i32.load16_u (i32.const 132)) (i32.const 402)) (then unreachable))
         (if (i64.ne (call $now) (i64.const 44)) (then unreachable))
         (i64.store (i32.const 100) (i64.load (i32.const 144)))
         {DROP_TEXT}"
    ));
    let response = CallResponse { status: 402, headers: Vec::new(), body: "declined".into() };
    let fake = Fake { call_result: Some(Ok(response)), ..Fake::new() }.shared();
    assert_eq!(guest.call(Some(fake.clone())), Ok(dropped("declined")));
    assert_eq!(fake.lock().requests, ["fetch key value true"]);
}

#[test]
fn a_pending_call_returns_to_the_guest_and_keeps_its_instance() {
    let mut guest = guest(&format!(
        "{FETCH} (if (i32.load8_u (i32.const 128)) (then unreachable)) (i32.const 0)"
    ));
    assert!(guest.call(Some(Fake::new().shared())).is_ok());
    assert!(!guest.instance.is_lost());
}

#[test]
fn full_state_fails_the_attempt() {
    for body in [
        "(call $set (i32.const 600) (i32.const 3) (i32.const 610) (i32.const 5)) (i32.const 0)",
        "(call $delete (i32.const 600) (i32.const 3)) (i32.const 0)",
        "(call $claim (i32.const 600) (i32.const 3) (i32.const 96)) (i32.const 0)",
    ] {
        let fake = Arc::new(Mutex::new(Fake { is_full: true, ..Fake::new() }));
        let failure = guest(body).call(Some(fake)).unwrap_err();
        assert_eq!(failure.reason, FailureReason::StateLimit, "{failure}");
        assert!(failure.detail.contains("limit of 7 bytes of state"), "{failure}");
    }
}

#[test]
fn keys_and_values_have_limits() {
    let grow = "(drop (memory.grow (i32.const 20)))";
    for (call, reason) in [
        ("(call $get (i32.const 600) (i32.const 1025) (i32.const 96))", FailureReason::StateLimit),
        ("(call $delete (i32.const 600) (i32.const 1025))", FailureReason::StateLimit),
        (
            "(call $set (i32.const 600) (i32.const 1025) (i32.const 610) (i32.const 5))",
            FailureReason::StateLimit,
        ),
        (
            "(call $set (i32.const 600) (i32.const 3) (i32.const 1000) (i32.const 1048577))",
            FailureReason::StateLimit,
        ),
        (
            "(call $claim (i32.const 600) (i32.const 1025) (i32.const 96))",
            FailureReason::InvalidOutput,
        ),
    ] {
        let fake = Arc::new(Mutex::new(Fake::new()));
        let mut guest = guest(&format!("{grow} {call} (i32.const 0)"));
        let failure = guest.call(Some(fake.clone())).unwrap_err();
        assert_eq!(failure.reason, reason, "{failure}");
        assert_eq!(fake.lock().requests, Vec::<String>::new());
    }
    // The maximum is accepted.
    let fake = Arc::new(Mutex::new(Fake::new()));
    let mut guest = guest(&format!(
        "{grow} (call $set (i32.const 600) (i32.const 1024) (i32.const 2000) (i32.const 1048576))
         (call $claim (i32.const 600) (i32.const 1024) (i32.const 96)) (i32.const 0)"
    ));
    assert_eq!(guest.call(Some(fake.clone())), Ok(Called::Verdict(Verdict::Done(vec![]))));
    assert_eq!(fake.lock().requests.len(), 2);
}

#[test]
fn an_empty_key_cannot_be_claimed() {
    let body = "(call $claim (i32.const 600) (i32.const 0) (i32.const 96)) (i32.const 0)";
    for memory in [None, Some(Arc::new(Mutex::new(Fake::new())))] {
        let requests = memory.clone();
        let failure = guest(body).call(memory.map(|fake| fake as _)).unwrap_err();
        assert_eq!(failure.reason, FailureReason::MissingKey, "{failure}");
        assert!(failure.detail.contains("claims an empty key"), "{failure}");
        assert!(requests.is_none_or(|fake| fake.lock().requests.is_empty()));
    }
}

#[test]
fn the_requested_delay_of_a_retry_is_returned_unchanged() {
    let body = "
        (i32.store8 (i32.const 72) (i32.const 1))
        (i32.store8 (i32.const 80) (i32.const 1))
        (i64.store (i32.const 88) (i64.const 604800001))
        (i32.const 64)";
    let mut guest = start(&compiled(&consumer(body)), World::Consumer, limits()).unwrap();
    let request = RetryRequest { after_ms: Some(604_800_001), reason: String::new() };
    assert_eq!(guest.handle(), Ok(Verdict::Retry(request)));
}
