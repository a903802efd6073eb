//! In a batch, verdicts, limits and blame apply to each record, whatever the guest does.

use std::any::Any;
use std::time::Duration;

use bytes::Bytes;
use logmill_model::{
    Clocks, EncodedRecord, Entry, FailureReason, Header, LogLevel, Offset, Output, OutputOptions,
    OutputRef, Record, RetryRequest, TimeDomain, Timer, Timestamp, TopicName, Verdict, VerdictRef,
    World,
};
use logmill_wasm::{
    Attempt, BatchDriver, Called, CancelFlag, Claim, Failure, Limits, Module, Seed, StateBackend,
    StateError,
};

use crate::backend::Fake;
use crate::compiled;
use crate::support::{Guest, component_with, importing_text, limits, start, start_with, with_init};

const WORLD: &str =
    "include logmill:module/stream-module@1.0.0; include logmill:batch/batch-calls@0.1.0;";
const IMPORTS: &str = r#"
    (import "logmill:batch/batch-source@0.1.0" "settle" (func $next (param i32 i32 i32)))
    (import "logmill:module/lane-state@1.0.0" "get" (func $get (param i32 i32 i32)))
    (import "logmill:module/lane-state@1.0.0" "delete" (func $delete (param i32 i32)))
    (import "logmill:module/keyed-state@1.0.0" "delete" (func $delete_entry (param i32 i32)))
    (import "logmill:module/idempotency@1.0.0" "claim" (func $claim (param i32 i32 i32)))
    (import "logmill:module/http@1.0.0" "send"
        (func $send (param i32 i32 i32 i32 i32 i32 i32 i32)))"#;
/// Settles a record as done, without outputs.
const DONE: &str = "(drop (call $settle (i32.const 0) (i32.const 1)))";
const GET: &str = "(call $get (i32.const 512) (i32.const 2) (i32.const 96))";
const CLAIM: &str = "(call $claim (i32.const 512) (i32.const 2) (i32.const 96))";
/// Sends a request with a body of 1,000 bytes.
const SEND: &str = "(call $send (i32.const 512) (i32.const 2) (i32.const 512) (i32.const 2)
    (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 1000))";
const LOG: &str = "(call $log (i32.const 2) (i32.const 515) (i32.const 5))";
const LOOP: &str = "(loop $forever (br $forever))";
const NONE: [u8; 4] = [0xff; 4];

/// A module whose `handle-batch` has this body. Its `handle` and `on-timer` call `settle`.
/// `$settle` returns the length of the next attempt, whose address it leaves at 128.
fn text(body: &str) -> String {
    let items = format!(
        r#"(func $settle (param i32 i32) (result i32)
            (call $next (local.get 0) (local.get 1) (i32.const 128)) (i32.load (i32.const 132)))
        (func (export "logmill:batch/batch-handler@0.1.0#handle-batch")
            (param $records i32) (param $length i32)
            {body})
        (func (export "logmill:module/timers@1.0.0#on-timer")
            (param i32 i32 i32 i32 i32 i32 i32 i64 i32 i32 i32 i64) (result i32)
            {DONE} (i32.const 0))"#
    );
    importing_text(IMPORTS, &items, &format!("{DONE} (i32.const 0)"))
}

fn module(text: &str) -> Module {
    compiled(&component_with(WORLD, text))
}

fn guest(body: &str, limits: Limits) -> Guest {
    start(&module(&text(body)), World::Consumer, limits).unwrap()
}

/// Writes `bytes` to the address 65536, which zeros follow.
fn store(bytes: &[u8]) -> String {
    let store =
        |(byte, at): (&u8, u32)| format!("(i32.store8 (i32.const {at}) (i32.const {byte}))");
    bytes.iter().zip(65_536..).map(store).collect()
}

/// Settles a record with the `length` bytes at 65536.
fn settle_stored(length: usize) -> String {
    format!("(drop (call $settle (i32.const 65536) (i32.const {length})))")
}

fn settle(verdict: &[u8]) -> String {
    format!("{} {}", store(verdict), settle_stored(verdict.len()))
}

/// Encodes `bytes` with their length.
fn sized(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_le_bytes()[..], bytes].concat()
}

/// Settles a record as done, with one output whose value has `bytes` zeros.
fn settle_zeros(bytes: u32) -> String {
    let head = [&[0_u8][..], &NONE, &NONE, &bytes.to_le_bytes()].concat();
    format!("{} {}", store(&head), settle_stored(head.len() + bytes as usize + 5))
}

/// Like [`settle_zeros`], with two outputs.
fn settle_two(bytes: u32) -> String {
    let length = 17 + bytes;
    let at = 65_537 + length;
    let second = format!(
        "(i64.store (i32.const {at}) (i64.const -1)) (i32.store offset=8 (i32.const {at}) (i32.const {bytes}))"
    );
    let head = [&[0_u8][..], &NONE, &NONE, &bytes.to_le_bytes()].concat();
    format!("{} {second} {}", store(&head), settle_stored(1 + 2 * length as usize))
}

/// Settles a record as done, with the `length` bytes at `address` as the value of an output.
fn settle_value(address: &str, length: &str) -> String {
    format!(
        "{} (i32.store (i32.const 65545) {length})
         (memory.copy (i32.const 65549) {address} {length})
         (drop (call $settle (i32.const 65536) (i32.add {length} (i32.const 18))))",
        store(&[&[0_u8][..], &NONE, &NONE].concat())
    )
}

/// Each record of a batch. Its header is data, although it has the name of a control.
fn record() -> Record {
    let headers = vec![Header::data("ttl", "5")];
    Record { key: None, value: Some("value".into()), headers, create_ts: Timestamp(900) }
}

/// Keeps what the host reports about a batch.
struct Recorder {
    topic: TopicName,
    record: EncodedRecord,
    /// What the second attempt is at, instead of the record.
    timer: Option<Timer>,
    records: usize,
    state: Fake,
    results: Vec<Result<Verdict, Failure>>,
    /// Each line with the index of its record.
    log: Vec<(usize, String)>,
    stopped: Option<Result<Called, Failure>>,
}

impl BatchDriver for Recorder {
    fn attempt(&self) -> Attempt<'_> {
        let index = self.results.len() as u64;
        Attempt {
            partition: 3,
            offset: Offset(7 + index),
            timer: self.timer.as_ref().filter(|_| index == 1),
            append_ts: Some(Timestamp(950 + index)),
            now: Timestamp(2000 + index),
            event_ts: Timestamp(11),
            clocks: Clocks::new(Timestamp(13), Timestamp(12)),
            ..Attempt::new(&self.topic, &self.record)
        }
    }

    /// The first two records of a batch have the same seed, and the next two another.
    fn seed(&self) -> Seed {
        Seed::fixed(self.results.len() as u64 / 2)
    }

    fn state(&mut self) -> Option<&mut dyn StateBackend> {
        Some(&mut self.state)
    }

    fn log(&mut self, _: LogLevel, text: &str) {
        self.log.push((self.results.len(), text.to_owned()));
    }

    fn settle(&mut self, result: Result<VerdictRef<'_>, Failure>, must_end: bool) -> bool {
        self.results.push(result.map(|verdict| verdict.map(OutputRef::to_output)));
        !must_end && self.results.len() < self.records
    }
}

impl Recorder {
    fn new(records: usize, state: Fake) -> Self {
        Self {
            topic: "events".parse().unwrap(),
            record: EncodedRecord::new(&record()),
            timer: None,
            records,
            state,
            results: Vec::new(),
            log: Vec::new(),
            stopped: None,
        }
    }

    fn run(self, guest: &mut Guest) -> Self {
        let (driver, stopped) = guest.instance.handle_batch(Box::new(self));
        Self { stopped, ..*(driver as Box<dyn Any>).downcast::<Self>().unwrap() }
    }

    /// The outputs of each record. All must be done.
    fn outputs(&self) -> Vec<&[Output]> {
        assert_eq!((self.results.len(), &self.stopped), (self.records, &None));
        let outputs = self.results.iter().map(|result| match result {
            Ok(Verdict::Done(outputs)) => outputs.as_slice(),
            other => panic!("{other:?}"),
        });
        outputs.collect()
    }

    /// The value of each record's first output.
    fn values(&self) -> Vec<Bytes> {
        self.outputs().iter().map(|outputs| outputs[0].value.clone().unwrap()).collect()
    }
}

fn run_with(guest: &mut Guest, records: usize, state: Fake) -> Recorder {
    assert!(guest.instance.supports_batches());
    Recorder::new(records, state).run(guest)
}

fn run(guest: &mut Guest, records: usize) -> Recorder {
    run_with(guest, records, Fake::new())
}

/// How the second of three records fails if the guest runs `code` for it.
fn failure_of_second(code: &str, limits: Limits) -> Failure {
    let mut guest = guest(&format!("{DONE} {LOG} {code}"), limits);
    let recorder = run(&mut guest, 3);
    assert_eq!(recorder.results, [Ok(Verdict::Done(vec![]))], "{code}");
    assert_eq!(recorder.log, [(1, "error".to_owned())]);
    let failure = recorder.stopped.unwrap().unwrap_err();
    assert!(failure.instance_lost && guest.instance.is_lost(), "{failure}");
    failure
}

#[test]
fn attempts_are_encoded_as_the_interface_specifies() {
    let first = settle_value("(local.get $records)", "(local.get $length)");
    let next = settle_value("(i32.load (i32.const 128))", "(i32.load (i32.const 132))");
    let next = format!("(memory.fill (i32.const 65536) (i32.const 0) (i32.const 999)) {next}");
    let entry = Entry { name: "name".to_owned(), value: "v".into() };
    let timer = Timer {
        key: "k".into(),
        entry,
        domain: TimeDomain::Event,
        at: Timestamp(5),
        hops: 0,
        depth: 0,
        lineage: None,
    };
    let recorder = Recorder { timer: Some(timer), ..Recorder::new(3, Fake::new()) };
    let recorder = recorder.run(&mut guest(&format!("{first} {next} {next}"), limits()));
    let encode = |body: &[u8], short: [u32; 6], [offset, created, appended]: [u64; 3]| {
        let long = [offset, created, appended, u64::MAX, 11, 12, 13].map(u64::to_le_bytes);
        [body, short.map(u32::to_le_bytes).as_flattened(), long.as_flattened()].concat()
    };
    let record = [b"valueevents".to_vec(), sized(b"ttl"), sized(b"5")].concat();
    let expected = [
        encode(&record, [0, 5, u32::MAX, 6, 1, 3], [7, 900, 950]),
        encode(b"vkname", [2, 1, 1, 4, 1, 3], [8, 5, 951]),
        encode(&record, [0, 5, u32::MAX, 6, 1, 3], [9, 900, 952]),
    ];
    assert_eq!(recorder.values(), expected);
}

#[test]
fn each_kind_of_verdict_is_decoded_and_keeps_the_instance() {
    let fields = [sized(b"out"), sized(b"k"), sized(b"")].concat();
    let headers = [sized(b"ttl"), sized(b"5"), sized(b"null"), NONE.into()].concat();
    let options = [&[2 | 8][..], &7_u64.to_le_bytes(), &sized(b"id")].concat();
    let verdicts = [
        [&[0_u8][..], &fields, &2_u32.to_le_bytes(), &headers, &options, &[0xff; 12], &[0; 5]]
            .concat(),
        [&[1_u8][..], &9_u64.to_le_bytes(), b"soon"].concat(),
        [&[1_u8][..], &[0xff; 8]].concat(),
        b"\x02bad".to_vec(),
        b"\x03dull".to_vec(),
        b"\x04oops".to_vec(),
    ];
    let output = Output {
        topic: Some("out".to_owned()),
        key: Some("k".into()),
        value: Some(Bytes::new()),
        headers: vec![Header::data("ttl", "5"), Header::null("null")],
        options: OutputOptions {
            deliver_at: Some(Timestamp(7)),
            idempotency_key: Some("id".into()),
            ..OutputOptions::default()
        }
        .boxed(),
    };
    let detail = "oops".to_owned();
    let expected = [
        Ok(Verdict::Done(vec![output, Output::default()])),
        Ok(Verdict::Retry(RetryRequest { after_ms: Some(9), reason: "soon".to_owned() })),
        Ok(Verdict::Retry(RetryRequest { after_ms: None, reason: String::new() })),
        Ok(Verdict::DeadLetter("bad".to_owned())),
        Ok(Verdict::Drop("dull".to_owned())),
        Err(Failure { reason: FailureReason::Error, detail, instance_lost: false }),
    ];
    let body: String = verdicts.iter().map(|verdict| settle(verdict)).collect();
    let mut guest = guest(&body, limits());
    for _ in 0..2 {
        let recorder = run(&mut guest, expected.len());
        assert_eq!(recorder.results, expected);
        assert_eq!(recorder.stopped, None);
    }
}

#[test]
fn a_long_reason_is_truncated() {
    let recorder =
        run(&mut guest(&format!("{} {}", store(&[3]), settle_stored(5000)), limits()), 1);
    assert_eq!(recorder.results, [Ok(Verdict::Drop("\0".repeat(1024)))]);
}

#[test]
fn each_record_has_its_own_time_and_random_bytes() {
    let now = format!(
        "(i64.store (i32.const 96) (call $now)) {}",
        settle_value("(i32.const 96)", "(i32.const 8)")
    );
    let times = run(&mut guest(&now.repeat(2), limits()), 2).values();
    assert_eq!(times, [2000_u64, 2001].map(|time| time.to_le_bytes().to_vec()));
    let random = format!(
        "(call $random (i32.const 8) (i32.const 96)) {}",
        settle_value("(i32.load (i32.const 96))", "(i32.const 8)")
    );
    let bytes = run(&mut guest(&random.repeat(3), limits()), 3).values();
    assert_eq!(bytes[0], bytes[1]);
    assert_ne!(bytes[1], bytes[2]);
}

#[test]
fn each_record_has_its_own_log() {
    // The limit has room for one line.
    let limits = Limits { log_bytes: 30, ..limits() };
    let log = run(&mut guest(&format!("{LOG} {LOG} {DONE} {LOG} {DONE}"), limits), 2).log;
    let dropped = "1 lines were truncated or dropped: a call may log 30 bytes";
    let expected = [(0, "error"), (0, dropped), (1, "error")];
    assert_eq!(log, expected.map(|(index, text)| (index, text.to_owned())));
}

#[test]
fn requests_belong_to_their_record_and_count_towards_its_output() {
    let limits = Limits { output_bytes: 1500, ..limits() };
    let body = format!("{SEND} {DONE} {SEND} {} {DONE}", settle(b"\x03"));
    let results = run(&mut guest(&body, limits), 3).results;
    assert!(matches!(&results[0], Ok(Verdict::Done(outputs)) if outputs.len() == 1), "{results:?}");
    assert_eq!(results[1..], [Ok(Verdict::Drop(String::new())), Ok(Verdict::Done(vec![]))]);
    let failure = failure_of_second(&format!("{SEND} {}", settle_zeros(1000)), limits);
    assert_eq!(failure.reason, FailureReason::OutputLimit);
}

/// Together they exceed the output limit and the hostcall fuel.
#[test]
fn each_record_has_its_own_output_limit() {
    let limits = Limits { output_bytes: 1 << 20, ..limits() };
    let body =
        format!("(drop (memory.grow (i32.const 20))) {}", settle_zeros(1_000_000).repeat(40));
    let values = run(&mut guest(&body, limits), 40).values();
    assert!(values.iter().all(|value| value.len() == 1_000_000));
}

#[test]
fn each_record_has_its_own_deadline() {
    let body =
        format!("(loop $next {GET} (br_if $next (call $settle (i32.const 0) (i32.const 1))))");
    let mut guest = guest(&body, Limits { deadline_ms: 50, ..limits() });
    let slow = Fake { read_time: Duration::from_millis(10), ..Fake::new() };
    assert_eq!(run_with(&mut guest, 20, slow).outputs().len(), 20);
}

#[test]
fn denied_memory_is_the_reason_only_for_its_record() {
    let limits = Limits { memory_bytes: 1 << 20, ..limits() };
    let grow = "(drop (memory.grow (i32.const 1000)))";
    let error = settle(b"\x04oops");
    let results = run(&mut guest(&format!("{grow} {DONE} {error}"), limits), 2).results;
    assert_eq!(results[1].as_ref().unwrap_err().reason, FailureReason::Error);
    assert_eq!(failure_of_second(&format!("{grow} {error}"), limits).reason, FailureReason::Memory);
}

#[test]
fn a_guest_that_stops_fails_the_first_unsettled_record() {
    let limits = Limits { deadline_ms: 50, ..limits() };
    assert_eq!(failure_of_second("unreachable", limits).reason, FailureReason::Trap);
    assert_eq!(failure_of_second(LOOP, limits).reason, FailureReason::Deadline);
    let early = failure_of_second("", limits);
    assert_eq!(early.to_string(), "trap: returned from `handle-batch` without settling the record");
}

#[test]
fn outputs_have_the_limits_of_a_single_call() {
    let grow = "(drop (memory.grow (i32.const 1400)))";
    // Zeros are outputs of 17 bytes, or headers of 8.
    let endless_headers = store(&[&[0_u8][..], &[0xff; 16]].concat());
    for (code, expected) in [
        (settle_two(17_900_000), "its limit is 35651584"),
        (settle_stored(1 + 17 * 262_145), "returned 262145 outputs, its limit is 262144"),
        (settle_stored((82 << 20) + 1), "passed more than its limit of output at once"),
        (
            format!("{endless_headers} {}", settle_stored(16 << 20)),
            "passed more than its limit of output at once",
        ),
    ] {
        let limits = Limits { deadline_ms: 60_000, memory_bytes: 128 << 20, ..limits() };
        let failure = failure_of_second(&format!("{grow} {code}"), limits);
        assert_eq!(failure.reason, FailureReason::OutputLimit, "{failure}");
        assert!(failure.detail.contains(expected), "{failure}");
    }
}

#[test]
fn a_malformed_verdict_fails_its_record() {
    let bare = [&[0_u8][..], &[0xff; 12]].concat();
    let one = 1_u32.to_le_bytes();
    for (verdict, expected) in [
        (vec![], "it is truncated"),
        (vec![5], "its kind must be at most 4, got 5"),
        (vec![1, 0, 0], "it is truncated"),
        (vec![0, 0xfe, 0xff, 0xff, 0xff], "it is truncated"),
        (bare.clone(), "it is truncated"),
        ([&bare[..], &NONE].concat(), "it is truncated"),
        ([&bare[..], &[0; 6]].concat(), "it is truncated"),
        ([&bare[..], &[0; 4], &[1]].concat(), "it is truncated"),
        ([&bare[..], &[0; 4], &[16]].concat(), "flag"),
        ([&bare[..], &one, &NONE, &NONE, &[0]].concat(), "a header has no name"),
        ([&bare[..], &one, &sized(b"\xff"), &sized(b"")].concat(), "not UTF-8"),
        ([&[0_u8][..], &sized(b"\xff"), &NONE, &NONE, &[0; 5]].concat(), "not UTF-8"),
        ([&[1_u8][..], &[0xff; 9]].concat(), "not UTF-8"),
        (vec![2, 0xff], "not UTF-8"),
        (vec![3, 0xff], "not UTF-8"),
        (vec![4, 0xff], "not UTF-8"),
    ] {
        let failure = failure_of_second(&settle(&verdict), limits());
        assert_eq!(failure.reason, FailureReason::Trap, "{failure}");
        assert!(failure.detail.contains(expected), "{verdict:?}: {failure}");
    }
    let out_of_bounds = failure_of_second(&settle_stored(1 << 20), limits());
    assert_eq!(out_of_bounds.reason, FailureReason::Trap);
}

#[test]
fn an_interrupted_record_is_not_a_failure() {
    for (code, state, expected) in [
        (CLAIM, Fake { claim: Claim::Busy, ..Fake::new() }, Called::Busy),
        (
            GET,
            Fake { error: Some(StateError::Unavailable), ..Fake::new() },
            Called::StateUnavailable,
        ),
    ] {
        let mut guest = guest(&format!("{DONE} {code} {DONE}"), limits());
        let recorder = run_with(&mut guest, 2, state);
        assert_eq!(guest.instance.is_lost(), expected != Called::Busy);
        assert_eq!((recorder.results.len(), recorder.stopped), (1, Some(Ok(expected))));
    }
    let cancel = CancelFlag::default();
    let mut guest = start_with(&module(&text(LOOP)), World::Consumer, limits(), &cancel).unwrap();
    cancel.cancel();
    assert_eq!(run(&mut guest, 1).stopped, Some(Ok(Called::Canceled)));
}

#[test]
fn misbehavior_after_the_end_costs_only_the_instance() {
    for code in [
        DONE,
        GET,
        CLAIM,
        SEND,
        LOOP,
        "unreachable",
        "(call $delete (i32.const 512) (i32.const 2))",
        "(call $delete_entry (i32.const 512) (i32.const 2))",
    ] {
        let limits = Limits { deadline_ms: 50, ..limits() };
        let mut guest = guest(&format!("{DONE} {LOG} {code}"), limits);
        let recorder = run(&mut guest, 1);
        assert_eq!(recorder.results, [Ok(Verdict::Done(vec![]))], "{code}");
        assert_eq!(recorder.stopped, None, "{code}");
        assert!(recorder.log.is_empty() && recorder.state.requests.is_empty(), "{code}");
        assert!(guest.instance.is_lost(), "{code}");
    }
}

#[test]
fn only_a_batch_may_be_settled() {
    let in_init = module(&with_init(&text(DONE), DONE));
    let mut after_batch = guest(DONE, limits());
    assert_eq!(run(&mut after_batch, 1).stopped, None);
    for failure in [
        start(&in_init, World::Consumer, limits()).err().unwrap(),
        after_batch.failure(),
        guest(DONE, limits()).fire(Fake::new().shared()).unwrap_err(),
    ] {
        assert!(failure.detail.contains("calls `settle` outside `handle-batch`"), "{failure}");
        assert!(failure.instance_lost);
    }
}

#[test]
fn a_batch_ends_before_a_leak_fails_an_attempt() {
    let leaking = |first_mib: u32, each_mib: u32| {
        let body = format!(
            "(drop (memory.grow (i32.const {})))
             (loop $next
                (if (i32.eq (memory.grow (i32.const {})) (i32.const -1)) (then (unreachable)))
                (br_if $next (call $settle (i32.const 0) (i32.const 1))))",
            first_mib * 16,
            each_mib * 16
        );
        let mut guest = guest(&body, Limits { memory_bytes: 64 << 20, ..limits() });
        let recorder = run(&mut guest, 100);
        assert_eq!(recorder.stopped, None);
        (recorder.results.len(), guest.instance.needs_replacement())
    };
    assert_eq!(leaking(0, 1), (33, true));
    assert_eq!(leaking(53, 1), (6, true));
    assert_eq!(leaking(63, 0), (100, false));
}

#[test]
fn a_component_with_an_unknown_batch_version_is_called_for_each_record() {
    let source = text("unreachable").replace(&format!("{DONE} (i32.const 0)"), "(i32.const 0)");
    let mut bytes = component_with(WORLD, &source);
    let (known, unknown) = (b"@0.1.0", b"@0.9.0");
    for at in 0..=bytes.len() - known.len() {
        if bytes[at..].starts_with(known) {
            bytes[at..][..known.len()].copy_from_slice(unknown);
        }
    }
    let mut guest = start(&compiled(&bytes), World::Consumer, limits()).unwrap();
    assert!(!guest.instance.supports_batches());
    assert_eq!(guest.handle(), Ok(Verdict::Done(vec![])));
}
