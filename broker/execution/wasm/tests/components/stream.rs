//! Entries, tables and clocks of a stream module reach the backend of its call, and timers reach the
//! module.

use std::time::Duration;

use logmill_model::{FailureReason, Verdict, World};
use logmill_wasm::{Called, Failure, Limits, Module, StateError};

use crate::backend::Fake;
use crate::support::{Guest, component, importing_text, limits, start, with_init};
use crate::{RETURN_ERR, compiled};

const IMPORTS: &str = r#"
    (import "logmill:module/lane-state@1.0.0" "get" (func $state (param i32 i32 i32)))
    (import "logmill:module/keyed-state@1.0.0" "get" (func $get (param i32 i32 i32)))
    (import "logmill:module/keyed-state@1.0.0" "set" (func $set (param i32 i32 i32 i32 i32 i32 i64)))
    (import "logmill:module/keyed-state@1.0.0" "delete" (func $delete (param i32 i32)))
    (import "logmill:module/keyed-state@1.0.0" "scan" (func $scan (param i32 i32 i32 i32 i32 i32 i32)))
    (import "logmill:module/keyed-state@1.0.0" "get-clocks" (func $clocks (param i32)))
    (import "logmill:module/keyed-state@1.0.0" "lookup" (func $row (param i32 i32 i32 i32 i32)))"#;
const NAME: &str = "(i32.const 600) (i32.const 4)";
const VALUE: &str = "(i32.const 610) (i32.const 5)";
const PERMANENT: &str = "(i32.const 0) (i32.const 0) (i64.const 0)";
const NO_AFTER: &str = "(i32.const 0) (i32.const 0) (i32.const 0)";
/// The address at which host functions return lists.
const RESULT: &str = "(i32.const 96)";
const DONE: &str = "(i32.const 0)";

/// A stream module with these bodies of `handle` and `on-timer`.
fn text(handle: &str, on_timer: &str) -> String {
    let items = format!(
        r#"(data (i32.const 600) "name") (data (i32.const 610) "value")
        (func (export "logmill:module/timers@1.0.0#on-timer")
            (param $key i32) (param $key_length i32) (param $name i32) (param $name_length i32)
            (param $value i32) (param $value_length i32)
            (param $time i32) (param $at i64)
            (param $attempt i32) (param $is_last i32) (param i32 i64) (result i32)
            {on_timer})"#
    );
    importing_text(IMPORTS, &items, handle)
}

fn module(text: &str) -> Module {
    compiled(&component("stream-module", text))
}

fn guest(handle: &str, on_timer: &str) -> Guest {
    start(&module(&text(handle, on_timer)), World::Consumer, limits()).unwrap()
}

/// Returns `drop` with the text whose address and length lie at `address`.
fn drop_text(address: &str) -> String {
    format!(
        "(i32.store8 (i32.const 72) (i32.const 3))
         (i64.store (i32.const 80) (i64.load {address}))
         (i32.const 64)"
    )
}

fn done() -> Result<Called, Failure> {
    Ok(Called::Verdict(Verdict::Done(vec![])))
}

/// A call of each function of `keyed-state` that reads the backend.
fn reads() -> [String; 3] {
    [
        format!("(call $get {NAME} {RESULT})"),
        format!("(call $row {NAME} {VALUE} {RESULT})"),
        format!("(call $scan {NAME} {NO_AFTER} (i32.const 1) {RESULT})"),
    ]
}

#[test]
fn a_consumer_that_exports_timers_is_a_stream_module() {
    let module = module(&text(DONE, DONE));
    assert!(module.description().is_stream);
    assert_eq!(module.description().worlds, [World::Consumer]);
}

#[test]
fn changes_and_scans_reach_the_backend() {
    let body = format!(
        "(call $set {NAME} {VALUE} {PERMANENT})
         (call $set {NAME} {VALUE} (i32.const 1) (i32.const 0) (i64.const 5))
         (call $set {NAME} {VALUE} (i32.const 2) (i32.const 1) (i64.const 6))
         (call $delete {NAME})
         (call $scan {NAME} {NO_AFTER} (i32.const 7) {RESULT})
         (call $scan {NAME} (i32.const 1) {VALUE} (i32.const -1) {RESULT})
         {DONE}"
    );
    let fake = Fake::new().shared();
    assert_eq!(guest(&body, DONE).call(Some(fake.clone())), done());
    let expected = [
        "set-entry name value None",
        r#"set-entry name value Some(("processing", 5, false))"#,
        r#"set-entry name value Some(("event", 6, true))"#,
        "delete-entry name",
        "scan name None 7",
        r#"scan name Some("value") 1000"#,
    ];
    assert_eq!(fake.lock().requests, expected);
}

#[test]
fn reads_return_the_values_of_the_backend() {
    let [get, row, scan] = reads();
    let first_entry = "(i32.load (i32.const 96))";
    for (read, address, request, expected) in [
        (&get, "(i32.const 100)", "get-entry name", "stored"),
        (&row, "(i32.const 100)", "row name value", "stored"),
        (&scan, first_entry, "scan name None 1", "found"),
        (&scan, "offset=8 (i32.load (i32.const 96))", "scan name None 1", "stored"),
    ] {
        let fake = Fake { value: Some("stored"), ..Fake::new() }.shared();
        let called =
            guest(&format!("{read} {}", drop_text(address)), DONE).call(Some(fake.clone()));
        assert_eq!(called, Ok(Called::Verdict(Verdict::Drop(expected.to_owned()))));
        assert_eq!(fake.lock().requests, [request]);
    }
}

#[test]
fn the_clocks_are_those_of_the_backend() {
    let body = "
        (call $clocks (i32.const 96))
        (if (i64.ne (i64.load (i32.const 96)) (i64.const 11)) (then unreachable))
        (if (i64.ne (i64.load (i32.const 104)) (i64.const 22)) (then unreachable))
        (if (i64.ne (i64.load (i32.const 112)) (i64.const 33)) (then unreachable))
        (i32.const 0)";
    assert_eq!(guest(body, DONE).call(Some(Fake::new().shared())), done());
}

#[test]
fn a_timer_reaches_the_module() {
    let on_timer = "
        (if (i32.ne (local.get $attempt) (i32.const 2)) (then unreachable))
        (call $delete (local.get $key) (local.get $key_length))
        (call $set (local.get $name) (local.get $name_length)
            (local.get $value) (local.get $value_length)
            (i32.const 2) (local.get $time) (local.get $at))
        (i32.const 0)";
    let fake = Fake::new().shared();
    assert_eq!(guest("unreachable", on_timer).fire(fake.clone()), done());
    let expected = ["delete-entry key", r#"set-entry timeout order Some(("event", 800, true))"#];
    assert_eq!(fake.lock().requests, expected);
}

#[test]
fn a_timer_fails_like_a_record() {
    for (on_timer, reason, is_lost) in [
        (RETURN_ERR, FailureReason::Error, false),
        ("unreachable", FailureReason::Trap, true),
        ("(loop $again (br $again)) unreachable", FailureReason::Deadline, true),
    ] {
        let limits = Limits { deadline_ms: 50, ..limits() };
        let mut guest = start(&module(&text(DONE, on_timer)), World::Consumer, limits).unwrap();
        assert_eq!(guest.fire(Fake::new().shared()).unwrap_err().reason, reason);
        assert_eq!(guest.instance.is_lost(), is_lost);
    }
}

#[test]
fn init_cannot_use_entries_tables_or_their_clocks() {
    let others = [
        format!("(call $set {NAME} {VALUE} {PERMANENT})"),
        format!("(call $delete {NAME})"),
        format!("(call $clocks {RESULT})"),
    ];
    for call in reads().into_iter().chain(others) {
        let module = module(&with_init(&text(DONE, DONE), &call));
        let failure = start(&module, World::Consumer, limits()).err().unwrap();
        assert!(failure.detail.starts_with("init: calls `"), "{failure}");
        assert!(failure.detail.contains("only `handle` and `on-timer` may use"), "{failure}");
    }
}

#[test]
fn invalid_arguments_fail_the_attempt_before_the_backend() {
    let long = "(i32.const 1000) (i32.const 1025)";
    let limit = FailureReason::StateLimit;
    for (call, reason) in [
        (format!("(call $get {long} {RESULT})"), limit),
        (format!("(call $delete {long})"), limit),
        (format!("(call $set {long} {VALUE} {PERMANENT})"), limit),
        (format!("(call $set {NAME} (i32.const 1000) (i32.const 1048577) {PERMANENT})"), limit),
        (format!("(call $scan {long} {NO_AFTER} (i32.const 1) {RESULT})"), limit),
        (format!("(call $scan {NAME} (i32.const 1) {long} (i32.const 1) {RESULT})"), limit),
        (format!("(call $row {NAME} (i32.const 1000) (i32.const 4097) {RESULT})"), limit),
        (format!("(call $scan {NAME} {NO_AFTER} (i32.const 0) {RESULT})"), FailureReason::Trap),
    ] {
        let fake = Fake::new().shared();
        let body = format!("(drop (memory.grow (i32.const 20))) {call} {DONE}");
        let failure = guest(&body, DONE).call(Some(fake.clone())).unwrap_err();
        assert_eq!(failure.reason, reason, "{call}: {failure}");
        assert!(fake.lock().requests.is_empty(), "{call}");
    }
}

#[test]
fn an_error_of_the_backend_stops_the_call() {
    let reason = FailureReason::MissingKey;
    let failure = Failure { reason, detail: "has no key".to_owned(), instance_lost: false };
    for read in reads().into_iter().chain([format!("(call $state {NAME} {RESULT})")]) {
        let module = module(&text(&format!("{read} {DONE}"), DONE));
        let call = |error: StateError| {
            let mut guest = start(&module, World::Consumer, limits()).unwrap();
            let called = guest.call(Some(Fake { error: Some(error), ..Fake::new() }.shared()));
            assert!(guest.instance.is_lost());
            called
        };
        assert_eq!(call(StateError::Unavailable), Ok(Called::StateUnavailable));
        let failed = call(failure.clone().into()).unwrap_err();
        assert!(failed.reason == reason && failed.instance_lost, "{failed}");
        assert!(failed.detail.starts_with("has no key"), "{failed}");
    }
}

#[test]
fn disk_time_does_not_count_towards_the_deadline() {
    let body = format!(
        "(loop $again
            (call $get {NAME} {RESULT})
            (local.set $n (i32.add (local.get $n) (i32.const 1)))
            (br_if $again (i32.lt_u (local.get $n) (i32.const 30))))
         {DONE}"
    );
    let limits = Limits { deadline_ms: 50, ..limits() };
    let mut guest = start(&module(&text(&body, DONE)), World::Consumer, limits).unwrap();
    let slow = |disk_time| Fake { read_time: Duration::from_millis(10), disk_time, ..Fake::new() };
    assert_eq!(guest.call(Some(slow(Some(Duration::ZERO)).shared())), done());
    let failure = guest.call(Some(slow(None).shared())).unwrap_err();
    assert_eq!(failure.reason, FailureReason::Deadline);
}
