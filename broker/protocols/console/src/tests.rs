//! Renders each page from the responses of a fake broker.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use axum::body::{Body, to_bytes};
use axum::http::header::{CONTENT_TYPE, LOCATION};
use axum::http::{Request as HttpRequest, StatusCode};
use axum::{Extension, Router};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use logmill_model::{
    CorrectedPage, Counts, DeadLetter, DeliverySpec, DeploymentName, FailureReason, Idempotency,
    ModuleDigest, Offset, Order, ReadRecord, ReadRecords, Record, RecordSource, Search,
    SearchFailure, SearchMatch, SearchPage, ShardId, StartPosition, Timestamp, TopicName,
};
use logmill_wire::{
    BrokerStatus, DeadLetterEdit, Impact, ImpactKind, RepairCounts, Request, Response,
    Sharded as _, ops,
};
use serde_json::{Value, json};
use tower::ServiceExt as _;

use crate::{Broker, ErrorResponse, Event, History, SAMPLE_INTERVAL, Visitor, pages};

/// Included in every untrusted string.
const HOSTILE: &str = "<script>alert('x')</script>";
/// The stored name of a window's entry.
const WINDOW: &str = "week/00000001485752400000";

struct FakeBroker {
    visitor: Visitor,
    requests: Mutex<Vec<Request>>,
    /// The status with which describing a topic fails.
    describe_failure: Mutex<Option<StatusCode>>,
    /// The shards that are unavailable, and those that a broadcast has found to be so.
    unavailable: Mutex<BTreeSet<ShardId>>,
    missing: Mutex<BTreeSet<ShardId>>,
}

fn topic(name: &str) -> Value {
    json!({"name": name, "created_ts": 1, "policy": {},
        "partitions": [{"partition": 0, "start": 0, "end": 3, "bytes": 300, "lost": 0}]})
}

fn deployment() -> Value {
    let counts = Counts { done: 9, ..Counts::default() };
    json!({
        "name": "triage", "world": "consumer", "state": "paused", "reason": HOSTILE, "active_version": 2,
        "digest": "0".repeat(64),
        "settings": {"world": "consumer", "on": ["in"], "config": [["k", HOSTILE]], "from": "latest",
            "max_attempts": 5, "backoff": "fixed:1s", "on_failure": "dead-letter", "dlq": "triage.dlq", "out": [],
            "order": Order::default(), "max_parked": DeliverySpec::UNLIMITED,
            "idempotency": Idempotency::None, "idempotency_window_ms": Idempotency::WINDOW_MS,
            "http": {"hosts": ["tax.example:8443"], "assumed": []}},
        "limits": {"memory_bytes": 1 << 26, "deadline_ms": 1000, "max_state_bytes": 8_u64 << 30},
        "sources": ["in"],
        "lanes": [{"topic": "in", "partition": 0, "cursor": 1, "lag": 1204, "parked": 1, "in_flight": 0,
            "state": "lost", "waiting": HOSTILE}],
        "counts": counts, "open_dead_letters": 1,
    })
}

/// The deployment, as a stream module if it is requested as `sessions`.
fn described(name: &str) -> Value {
    let mut deployment = deployment();
    if name == "sessions" {
        deployment["settings"]["stream"] = json!({"lanes": 1, "timers": "triage.timers",
            "event_time": "create-time", "grace_ms": 5000});
        deployment["stream_lanes"] = json!([{"lane": 0, "watermark": 20_000, "next_event_timer": 50_000,
            "watermark_held_by": "in/0, which has no newer records", "is_stalled": false,
            "timer_lag_ms": 0, "table_lag": 0, "future_records": 0, "late_records": 0}]);
    }
    if name == "router" {
        deployment["world"] = json!("router");
    }
    deployment
}

fn replay() -> Value {
    let outcome = |verdict: &str| {
        json!({"verdict": verdict, "detail": HOSTILE,
        "outputs": [{"topic": "out", "key": null, "value": null, "headers": []}]})
    };
    json!({
        "replay": 7, "name": "triage", "mode": "dry-run", "version": 1, "compare": "recorded", "state": "done",
        "created_ts": 1, "elapsed_ms": 5, "skipped": 0, "not_compared": 0,
        "partitions": [{"topic": "in", "partition": 0, "from": 0, "to": 3, "next": 3}],
        "records": 3, "differences": 1, "verdicts": {"done": 2, "retry": 0, "dead_letter": 1, "drop": 0, "duplicate": 0},
        "changes": [{"before": {"verdict": "done"}, "after": {"verdict": "drop"}, "outputs": "vanished", "records": 1,
            "example": {"topic": "in", "partition": 0, "offset": 2}}],
        "examples": [{"topic": "in", "partition": 0, "offset": 2, "before": outcome("done"), "after": outcome("drop")}],
    })
}

fn repair() -> Value {
    let counts = RepairCounts { keys_added: 1, new_failures: 1, ..RepairCounts::default() };
    let mut summary = json!(logmill_wire::RepairSummary { counts, ..Default::default() });
    summary["first_failure"] = json!(HOSTILE);
    summary["state_examples"] =
        json!([{"after": {"lane": 0, "key": HOSTILE, "name": HOSTILE, "value": HOSTILE}}]);
    summary["skipped"] = json!([{"topic": "in", "partition": 0, "reason": "purged",
        "offsets": [{"start": 3, "end": 6}, {"start": 9, "end": 10}]}]);
    let mut repair = replay();
    repair["mode"] = json!("repair");
    repair["state"] = json!("ready");
    repair["moved_by"] = json!(3);
    repair["repair"] = summary;
    repair
}

/// Returns the broker's response in its wire format.
fn respond(request: &Request) -> Value {
    use Request as R;
    let (result, value) = match request {
        R::Status(ops::Status) => (
            "status",
            json!({
                "version": "1", "cluster": "c", "epoch": 1, "uptime_ms": 5000, "journal_bytes": 7, "disk_free_bytes": 100,
                "disk": {"used_bytes": 50, "preallocated_bytes": 0, "cleanable_bytes": 0, "reserved_bytes": 10},
                "disk_level": "full", "durable_csn": 9, "open_dead_letters": 1,
                "topics": [topic("in")], "deployments": [deployment()],
            }),
        ),
        R::TopicLs(ops::TopicLs) => ("topics", json!([topic("in")])),
        R::TopicDescribe(ops::TopicDescribe { topic: name }) => ("topic", topic(name.as_str())),
        R::ModuleLs(ops::ModuleLs) => ("deployments", json!([deployment()])),
        R::QueueLs(ops::QueueLs) => ("deployments", json!([])),
        R::ModuleDescribe(op) => ("deployment", described(op.name.as_str())),
        R::ModuleVersions(_) => (
            "versions",
            json!([
                {"version": 2, "digest": "0".repeat(64), "active": true, "created_ts": 5, "note": HOSTILE, "records": 1,
                    "changed": [{"setting": "digest", "before": null, "after": "1"}]},
                {"version": 1, "digest": "0".repeat(64), "active": false, "created_ts": 1, "note": null, "records": 8,
                    "changed": []},
            ]),
        ),
        R::StateRead(_) => (
            "state_page",
            json!({"values": [{"topic": "in", "partition": 0, "key": HOSTILE, "name": HOSTILE,
                "value": HOSTILE, "due": ["event", 1, true]},
                {"lane": 0, "key": "ada", "name": WINDOW, "value": "7"}], "next": "x"}),
        ),
        R::ModuleLogs(_) => (
            "log",
            json!([{"sequence": 0, "ts": 1, "level": "warn", "topic": "in", "partition": 0, "offset": 1,
                "attempt": 1, "text": HOSTILE}]),
        ),
        R::DlqLs(_) => (
            "letters",
            json!({"letters": [{"offset": 0, "event_ts": 19_999, "status": "open", "reason": "rejected",
                "source": {"topic": "in", "partition": 0, "offset": 2}}]}),
        ),
        R::CatalogApply(_) => ("reports", json!([])),
        R::ModuleLimits(_) => (
            "limits",
            json!({"memory_bytes": 64 << 20, "deadline_ms": 1000, "max_state_bytes": 8_u64 << 30}),
        ),
        R::DlqRedrive(_) | R::DlqPurge(_) => ("marked", json!({"marked": 1, "not_open": 0})),
        R::Trace(ops::Trace { offset: Offset(1), .. }) => ("trace", redriven_trace()),
        R::Trace(_) => (
            "trace",
            json!({"sources": [], "waiting": [], "is_whole": true, "attempts": [
                {"deployment": "triage", "version": 1, "attempt": 1, "verdict": "done", "ts": 1,
                    "outputs": [{"topic": "out", "partition": 0, "offset": 4}]}]}),
        ),
        R::Timeline(_) => ("timeline", timeline()),
        R::ReplayLs(ops::ReplayLs) => ("replays", json!([replay()])),
        R::ReplayShow(show) if show.replay.0 == 8 => ("replay", repair()),
        R::ReplayStart(_) | R::ReplayShow(_) | R::ReplayConfirm(_) => ("replay", replay()),
        R::AuditLs(_) => (
            "audit",
            json!([{"ts": 1, "principal": "ci", "protocol": "kafka", "address": "a:1",
                "operation": "group.delete", "resource": HOSTILE, "result": "ok"}]),
        ),
        R::GroupLs(ops::GroupLs) => ("groups", json!([group()])),
        R::GroupDescribe(_) => ("group", group()),
        R::GroupReset(_) => ("moved_offsets", json!([])),
        R::ClusterStatus(ops::ClusterStatus) => (
            "cluster",
            json!({"cluster": "c", "brokers": [{"id": 1, "address": "a:1", "http": "a:2", "shards": [0]}],
                "dead": [{"id": 2, "address": "b:1", "http": "b:2", "silent_ms": 5000}], "unowned_shards": [1]}),
        ),
        _ => ("done", Value::Null),
    };
    if value.is_null() { json!(result) } else { json!({result: value}) }
}

fn redriven_trace() -> Value {
    json!({"waiting": [], "is_whole": true, "attempts": [
        {"deployment": "triage", "version": 1, "attempt": 1, "verdict": "dead-letter", "ts": 1, "outputs": []},
        {"deployment": "triage", "version": 1, "attempt": 1, "redriven": true, "verdict": "done", "ts": 2, "outputs": []}]})
}

fn timeline() -> Value {
    let record = json!({"topic": "in", "partition": 0, "offset": 2});
    let value = json!({"data": HOSTILE, "bytes": HOSTILE.len()});
    json!({"from": 0, "to": 60_000, "next": 1000, "gaps": [HOSTILE], "topics": ["in"], "events": [
        {"ts": 5000, "event": "dead-letter", "deployment": "triage", "status": "open", "reason": "error",
            "record": {"topic": "triage.dlq", "partition": 0, "offset": 0},
            "detail": "KeyError: total (app.py:7)\n  at handle (app.py:7)"},
        {"ts": 4000, "event": "attempt", "deployment": "triage", "version": 2, "record": record,
            "attempt": 1, "verdict": "retry", "reason": "error", "detail": HOSTILE},
        {"ts": 3000, "event": "state", "deployment": "triage", "name": HOSTILE, "change": "set",
            "before": value, "after": value, "attempts": 2},
        {"ts": 2500, "event": "timer-fired", "deployment": "triage", "name": WINDOW, "record": record,
            "due_ts": 1, "clock": "event"},
        {"ts": 2000, "event": "record", "record": record, "value": value},
    ]})
}

fn group() -> Value {
    json!({"group": "billing", "state": "empty", "members": [], "partitions":
        [{"topic": "in", "partition": 0, "committed": 1, "end": 3, "lag": 2, "lag_ms": 5000}]})
}

impl Broker for FakeBroker {
    fn broadcast(&self, request: Request) -> BoxFuture<'_, Result<Vec<Response>, ErrorResponse>> {
        Box::pin(async move {
            self.missing.lock().unwrap().clone_from(&self.unavailable.lock().unwrap());
            Ok(vec![self.dispatch(request).await?])
        })
    }

    fn dispatch(&self, request: Request) -> BoxFuture<'_, Result<Response, ErrorResponse>> {
        Box::pin(async move {
            let failure = *self.describe_failure.lock().unwrap();
            if let (Request::TopicDescribe(_), Some(status)) = (&request, failure) {
                return Err(ErrorResponse::new(status, "failed to describe"));
            }
            let impact = Impact::new(ImpactKind::SkipsRecords, &"billing", HOSTILE.to_owned());
            if matches!(&request, Request::GroupReset(reset) if reset.0.topic.as_str() == "work" && !reset.0.mode.accepts(&impact))
            {
                return Err(ErrorResponse {
                    impacts: vec![impact],
                    ..ErrorResponse::new(StatusCode::PRECONDITION_REQUIRED, "")
                });
            }
            let mut response = respond(&request);
            // A restricted token sees nothing.
            let value = response.as_object_mut().and_then(|map| map.values_mut().next());
            if !self.visitor.is_administrator
                && let Some(Value::Array(list)) = value
            {
                list.clear();
            }
            self.requests.lock().unwrap().push(request);
            Ok(serde_json::from_value(response).unwrap())
        })
    }

    fn has_groups(&self) -> bool {
        !self.missing_shards().contains(&ShardId::CONTROLLER)
    }

    fn missing_shards(&self) -> BTreeSet<ShardId> {
        self.missing.lock().unwrap().clone()
    }

    fn id(&self) -> Option<u32> {
        Some(1)
    }

    fn read<'a>(
        &'a self,
        topic: &'a TopicName,
        partition: u32,
        from: StartPosition,
        max: usize,
    ) -> BoxFuture<'a, Result<ReadRecords, ErrorResponse>> {
        Box::pin(async move {
            let mut record = Record {
                key: Some(HOSTILE.into()),
                value: Some(format!("{{\"a\":\"{HOSTILE}\"}}").into()),
                ..Record::default()
            };
            if topic.as_str() == "triage.dlq" {
                // Partition 7 has the dead letters of HTTP requests.
                let source = if partition == 7 { "_requests" } else { "in" };
                let source = RecordSource { topic: source.into(), partition: 0, offset: Offset(2) };
                let reason = FailureReason::Rejected;
                let digest = ModuleDigest([0; 32]);
                record = DeadLetter::new(reason, HOSTILE, source, "triage", 2, digest)
                    .attach_to(&record);
            }
            let from = if let StartPosition::Offset(offset) = from { offset.0 } else { 0 };
            let record = |offset| ReadRecord {
                offset: Offset(offset),
                append_ts: Timestamp(offset),
                record: record.clone(),
            };
            let records = (from..3).take(max).map(record).collect();
            Ok(ReadRecords { records, next: Offset(3), start: Offset(0), end: Offset(3) })
        })
    }

    fn read_corrected<'a>(
        &'a self,
        topic: &'a TopicName,
        partition: u32,
        from: StartPosition,
        _after: Option<Offset>,
        max: usize,
    ) -> BoxFuture<'a, Result<CorrectedPage, ErrorResponse>> {
        Box::pin(async move {
            let mut records = self.read(topic, partition, from, max).await?.records;
            records[1].offset = logmill_model::Correction::added_id(7);
            Ok(CorrectedPage { records, has_more: true })
        })
    }

    fn search<'a>(
        &'a self,
        _topic: &'a TopicName,
        search: &'a Search,
    ) -> BoxFuture<'a, Result<SearchPage, ErrorResponse>> {
        Box::pin(async move {
            if search.expression.as_deref().is_some_and(|expression| expression.starts_with('<')) {
                return Err(ErrorResponse::bad(format!("invalid expression: 1:1: {HOSTILE}")));
            }
            let (partition, offset) = (1, Offset(2));
            let (key, value) = (Some(Bytes::from(HOSTILE)), Some(Bytes::from(HOSTILE)));
            Ok(SearchPage {
                matches: vec![SearchMatch {
                    partition,
                    offset,
                    append_ts: Timestamp(1),
                    key,
                    value,
                }],
                records: 1204,
                bytes: 1536,
                failures: 3,
                first_failure: Some(SearchFailure { partition, offset, error: HOSTILE.to_owned() }),
                corrupt: 4,
                is_limited: true,
                is_unordered: false,
                next: Some("7.0".parse().unwrap()),
            })
        })
    }

    fn produce<'a>(
        &'a self,
        topic: &'a TopicName,
        _record: Record,
    ) -> BoxFuture<'a, Result<RecordSource, ErrorResponse>> {
        Box::pin(async move {
            Ok(RecordSource { topic: topic.to_string(), partition: 0, offset: Offset(3) })
        })
    }

    fn edit(
        &self,
        _edit: DeadLetterEdit,
        _value: Bytes,
    ) -> BoxFuture<'_, Result<Offset, ErrorResponse>> {
        Box::pin(async move { Ok(Offset(1)) })
    }

    fn warnings(&self) -> Vec<Event> {
        let at = Timestamp(SAMPLE_INTERVAL.as_millis() as u64);
        vec![Event { at, protocol: None, text: HOSTILE.into(), count: 2 }]
    }

    fn history<'a>(&'a self, chart: Option<&'a DeploymentName>) -> BoxFuture<'a, History> {
        Box::pin(async move {
            let mut history = History::default();
            for at in 0..9 {
                let metrics = format!("logmill_received_records_total {}", at * 1000);
                history.add(Timestamp(at * 10_000), &metrics);
            }
            history.excerpt(chart)
        })
    }

    fn now(&self) -> Timestamp {
        Timestamp(60_000)
    }

    fn visitor(&self) -> &Visitor {
        &self.visitor
    }
}

fn console(is_read_only: bool) -> (Router, Arc<FakeBroker>) {
    let name = HOSTILE.to_owned();
    let notice = Some(HOSTILE.to_owned());
    let visitor = Visitor { name, is_read_only, has_session: true, is_administrator: true, notice };
    console_for(visitor)
}

fn console_for(visitor: Visitor) -> (Router, Arc<FakeBroker>) {
    let broker = Arc::new(FakeBroker {
        visitor,
        requests: Mutex::default(),
        describe_failure: Mutex::default(),
        unavailable: Mutex::default(),
        missing: Mutex::default(),
    });
    (pages().layer(Extension(Arc::clone(&broker) as Arc<dyn Broker>)), broker)
}

async fn get(console: &Router, path: &str) -> (StatusCode, String) {
    let request = HttpRequest::get(path).body(Body::empty()).unwrap();
    let response = console.clone().oneshot(request).await.unwrap();
    let status = response.status();
    let body = to_bytes(response.into_body(), 1 << 20).await.unwrap();
    (status, String::from_utf8(body.into()).unwrap())
}

#[tokio::test]
async fn a_deployment_without_lanes_shows_no_counts() {
    let (console, _) = console(false);
    let (_, page) = get(&console, "/deployments/router").await;
    assert!(page.contains(r#"data-as="records">–<"#), "{page}");
}

const PAGES: [&str; 25] = [
    "/",
    "/topology",
    "/topology?focus=triage&steps=1",
    "/topics",
    "/topics/in",
    "/topics/in?from=earliest",
    "/topics/in?corrected=yes",
    "/topics/in/search?key=%3Cscript%3E",
    "/topics/in/search?where=%3Cscript%3E",
    "/state",
    "/deployments/triage/state?key=%3Cscript%3E",
    "/topics/in/0/2",
    "/timeline",
    "/timeline?key=%3Cscript%3E&topics=in",
    "/deployments",
    "/deployments/triage",
    "/deployments/triage/state?prefix=k",
    "/dead-letters",
    "/dead-letters/triage",
    "/dead-letters/triage/0/0",
    "/replays?name=triage",
    "/replays/7",
    "/replays/8",
    "/groups",
    "/groups/billing",
];

#[tokio::test]
async fn pages_escape_untrusted_markup() {
    let (console, _) = console(false);
    for path in PAGES.into_iter().chain(["/cluster"]) {
        let (status, page) = get(&console, path).await;
        assert_eq!(status, StatusCode::OK, "{path}: {page}");
        assert!(!page.contains("<script>"), "{path}");
        // The content security policy forbids them.
        for forbidden in [" style=", " onclick=", "javascript:", "http://", "https://"] {
            assert!(!page.contains(forbidden), "{path} has {forbidden}");
        }
    }
}

#[tokio::test]
async fn pages_with_lists_name_the_unavailable_shards() {
    for path in [
        "/",
        "/topology",
        "/topics",
        "/topics/in",
        "/deployments",
        "/state",
        "/dead-letters",
        "/replays",
        "/groups",
        // The other topic may be in a missing shard.
        "/timeline?key=k&topics=in,other",
    ] {
        let (console, broker) = console(false);
        assert!(!get(&console, path).await.1.contains("unavailable"), "{path}");
        broker.unavailable.lock().unwrap().extend([ShardId(0), ShardId(2)]);
        broker.requests.lock().unwrap().clear();
        let (status, page) = get(&console, path).await;
        assert_eq!(status, StatusCode::OK, "{path}: {page}");
        // Live updates replace only this element.
        let (_, main) = page.split_once("<main").unwrap();
        assert!(main.contains("Incomplete: shards 0, 2 are unavailable."), "{path}: {page}");
        let requests = broker.requests.lock().unwrap();
        let waits = requests.iter().any(|request| matches!(request, Request::GroupLs(_)));
        assert!(!waits, "{path} waits for the controller shard");
    }
}

#[test]
fn the_status_has_the_clock_problems_of_any_shard() {
    let mut status = respond(&Request::Status(ops::Status))["status"].take();
    let mut all: BrokerStatus = serde_json::from_value(status.clone()).unwrap();
    status["clock_jump"] = json!({"wall": 9, "believed": 8});
    status["clock_unconfirmed"] = json!({"last_entry": 7});
    ops::Status.merge(&mut all, serde_json::from_value(status).unwrap());
    assert!(all.clock_jump.is_some() && all.clock_unconfirmed.is_some());
}

#[tokio::test]
async fn the_overview_names_the_source_of_its_warnings() {
    let (console, _) = console(false);
    assert!(get(&console, "/").await.1.contains("Warnings are from broker 1 only."));
}

#[tokio::test]
async fn a_redriven_attempt_is_marked() {
    let (console, _) = console(false);
    let (_, page) = get(&console, "/topics/in/0/1").await;
    // The record's log has a column of attempts too.
    let attempts = page.split("<section").find(|section| section.contains("<h2>Attempts")).unwrap();
    for cell in ["\"attempt\">1</td>", "\"attempt\">1 (redriven)</td>"] {
        assert_eq!(attempts.matches(cell).count(), 1, "{cell}: {page}");
    }
}

#[tokio::test]
async fn each_field_has_a_label_and_each_button_a_name() {
    let (console, _) = console(false);
    for path in PAGES {
        let (_, page) = get(&console, path).await;
        for field in ["<input", "<select", "<textarea"] {
            for (at, _) in page.match_indices(field) {
                let is_hidden = page[at..].starts_with("<input type=\"hidden\"");
                let before = &page[..at];
                let is_labeled = before.rfind("<label") > before.rfind("</label>");
                assert!(
                    is_hidden || is_labeled,
                    "{path}: {}",
                    &page[at..(at + 80).min(page.len())]
                );
            }
        }
        assert!(!page.contains("<button></button>"), "{path}");
    }
}

#[tokio::test]
async fn a_redrive_behind_the_watermark_has_a_warning() {
    let (console, _) = console(false);
    for (name, is_late) in [("triage", false), ("sessions", true)] {
        for path in [format!("/dead-letters/{name}"), format!("/dead-letters/{name}/0/0")] {
            let (_, page) = get(&console, &path).await;
            assert_eq!(page.contains("behind the watermark"), is_late, "{page}");
        }
    }
}

#[tokio::test]
async fn a_repair_has_a_preview_with_its_choices() {
    let (_, page) = get(&console(false).0, "/replays/8").await;
    for text in [
        "moved back, because it was within repair 3",
        "skipped (purged): in/0@3-5, 9",
        "state: 1 added, 0 changed, 0 removed",
        "dead letters: 0 closed, 1 new, 0 still failing",
        "(none)",
        r#"name="accept" value="new-failures" required"#,
    ] {
        assert!(page.contains(text), "{text}: {page}");
    }
}

#[tokio::test]
async fn a_timeline_searches_once_and_says_that_it_is_partial() {
    let (console, broker) = console(false);
    get(&console, "/timeline").await;
    assert!(broker.requests.lock().unwrap().is_empty());
    let (_, page) = get(&console, "/timeline?key=k&topics=in").await;
    assert!(!page.contains("data-live"), "{page}");
    for text in [
        ">KeyError: total (app.py:7)\n  at handle (app.py:7)</pre>",
        "/dead-letters/triage/0/0",
        "the net change of 2 attempts in one commit",
        "This is a partial result",
        "to=%401970-01-01T00%3A00%3A01Z",
        "logmill timeline --topic in k",
    ] {
        assert!(page.contains(text), "{text} is missing: {page}");
    }
    assert_eq!(get(&console, "/timeline?key=k&topics=in,other").await.0, StatusCode::NOT_FOUND);
    for path in ["/topics/in/0/2", "/dead-letters/triage/0/0", "/deployments/triage/state"] {
        assert!(get(&console, path).await.1.contains("/timeline?key=%3Cscript"), "{path}");
    }
}

#[tokio::test]
async fn a_window_is_named_by_its_time() {
    let (console, _) = console(false);
    for path in ["/deployments/triage/state", "/deployments/triage/state?key=k", "/timeline?key=k"]
    {
        let (_, page) = get(&console, path).await;
        assert!(page.contains("week/2017-01-30T05:00:00Z"), "{path}: {page}");
        assert!(!page.contains(WINDOW), "{path}: {page}");
    }
}

#[tokio::test]
async fn a_search_reports_what_it_left_out_and_is_not_live() {
    let (console, _) = console(false);
    let (_, page) = get(&console, "/topics/in/search?where=true&from=-30s").await;
    for expected in [
        "Scanned 1,204 records (1.5 KiB) and reached the limit",
        "cannot be decided for 3 records",
        "Skipped 4 corrupt offsets",
        "href=\"/topics/in/1/2\"",
        "from=%401970-01-01T00%3A00%3A30Z",
        "cursor=7.0",
    ] {
        assert!(page.contains(expected), "{expected}: {page}");
    }
    assert!(!page.contains("data-live"), "{page}");
    assert_eq!(get(&console, "/topics/in?key=k").await.0, StatusCode::SEE_OTHER);
}

#[tokio::test]
async fn the_state_page_does_not_describe_a_deployment_that_is_not_listed() {
    let (console, broker) = console(false);
    let (status, page) = get(&console, "/deployments/unlisted/state").await;
    assert_eq!(status, StatusCode::OK, "{page}");
    assert!(page.contains("<h1>State of unlisted</h1>"), "{page}");
    let all = format!("{:?}", broker.requests.lock().unwrap());
    assert!(!all.contains("ModuleDescribe"), "{all}");
}

#[tokio::test]
async fn a_stream_module_shows_what_its_timers_wait_for() {
    let (console, _) = console(false);
    let (_, page) = get(&console, "/deployments/sessions").await;
    for text in ["lag 40 seconds", "30 seconds to go", "held by in/0", "period of 5 seconds"] {
        assert!(page.contains(text), "{text}: {page}");
    }
    assert!(!get(&console, "/deployments/triage").await.1.contains("Watermark"));
}

#[tokio::test]
async fn the_topology_links_visible_nodes_and_marks_problems() {
    let (console, _) = console(false);
    let (_, page) = get(&console, "/topology").await;
    for text in [
        r#"<a href="/topics/in">"#,
        r#"<a href="/deployments/triage">"#,
        r#"class="deployment bad""#,
        "consumer · paused",
        "lag 1,204",
        "in → triage",
        "triage → tax.example:8443",
        r#"<a href="/topology?focus=tax.example%3A8443">"#,
    ] {
        assert!(page.contains(text), "{text}: {page}");
    }
    // The broker does not list this topic for the visitor.
    assert!(!page.contains("triage.dlq"), "{page}");
    assert_eq!(get(&console, "/topology?focus=triage.dlq").await.0, StatusCode::NOT_FOUND);
    assert!(!get(&console, "/topology?focus=in&steps=0").await.1.contains("triage"));
}

#[tokio::test]
async fn overview_starts_with_problems() {
    let (console, _) = console(false);
    let (_, page) = get(&console, "/").await;
    let at = |text: &str| page.find(text).unwrap_or_else(|| panic!("{text} is missing: {page}"));
    assert!(page.contains("<h1>5 problems need attention</h1>"), "{page}");
    assert!(at("writes are rejected") < at("/deployments/triage/resume"));
    assert!(at("/deployments/triage/resume") < at("Produced"));
    assert!(page.contains("100/s") && page.contains("1,204"), "{page}");
}

#[tokio::test]
async fn a_read_only_console_has_no_buttons_for_changes() {
    let (console, _) = console(true);
    for path in PAGES {
        let (_, page) = get(&console, path).await;
        let forms: Vec<_> = page.split("<form method=\"post\" action=\"").skip(1).collect();
        let allowed = ["/sign-out", "/replays\""];
        for form in forms {
            let is_allowed = allowed.iter().any(|action| form.starts_with(action));
            assert!(is_allowed || form.contains(" disabled"), "{path}: {form}");
        }
    }
}

#[tokio::test]
async fn change_sends_request_and_redirects() {
    for (path, form, to, expected) in [
        ("/deployments/triage/rollback", "to=1", "/deployments/triage", "ModuleRollback"),
        (
            "/deployments/triage/limits",
            "memory=64&deadline=",
            "/deployments/triage",
            "ModuleLimits",
        ),
        (
            "/dead-letters/triage/redrive",
            "reason=&detail=&until=9&oldest=0:0",
            "/dead-letters/triage",
            "DlqRedrive",
        ),
        ("/dead-letters/triage/0/0/edit", "value=x", "/dead-letters/triage/0/1", "DlqRedrive"),
        ("/replays", "name=triage&from=-1h&mode=repair", "/replays/7", "Repair"),
        (
            "/replays/8/confirm",
            "accept=new-failures&accept=unread-state",
            "/replays/8",
            "accept: {NewFailures, UnreadState}",
        ),
        ("/topics/in", "key=a&value=b", "/topics/in/0/3", ""),
        (
            "/replays",
            "name=triage&from=-1h&version=&compare=1&mode=shadow",
            "/replays/7",
            "Version(1)",
        ),
    ] {
        let (console, broker) = console(false);
        let request = HttpRequest::post(path)
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            .body(Body::from(form))
            .unwrap();
        let response = console.oneshot(request).await.unwrap();
        assert_eq!(response.status(), StatusCode::SEE_OTHER, "{path}");
        assert_eq!(response.headers()[LOCATION], to, "{path}");
        let all = format!("{:?}", broker.requests.lock().unwrap());
        assert!(all.contains(expected), "{path}: {all}");
    }
}

#[tokio::test]
async fn a_reset_accepts_only_the_impacts_that_were_shown() {
    for (form, warning) in [
        ("topic=work&to=latest", Some("skips_records")),
        (
            r#"topic=work&to=latest&accepted=[{"kind":"deletes_records","resource":"billing"}]"#,
            Some("This will"),
        ),
        (r#"topic=work&to=latest&accepted=[{"kind":"skips_records","resource":"billing"}]"#, None),
    ] {
        let (console, broker) = console(false);
        let request = HttpRequest::post("/groups/billing")
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            .body(Body::from(form))
            .unwrap();
        let response = console.oneshot(request).await.unwrap();
        let body = to_bytes(response.into_body(), 1 << 20).await.unwrap();
        let page = String::from_utf8_lossy(&body);
        assert!(!page.contains(HOSTILE), "{page}");
        assert!(warning.is_none_or(|text| page.contains(text)), "{form}: {page}");
        let all = format!("{:?}", broker.requests.lock().unwrap());
        assert_eq!(all.contains("GroupReset"), warning.is_none(), "{form}: {all}");
    }
}

#[tokio::test]
async fn only_displayed_dead_letters_are_purged() {
    let (_, page) = get(&console(false).0, "/dead-letters/triage").await;
    assert_eq!(page.matches(r#"name="oldest" value="0:0"#).count(), 2, "{page}");
    for (form, status, is_purged) in [
        ("reason=", 400, false),
        ("reason=&until=9&oldest=0", 400, false),
        ("reason=&until=9&oldest=0:0", 303, true),
        // The page showed only newer dead letters, or those of another partition.
        ("reason=&until=9&oldest=0:1", 303, false),
        ("reason=&until=9&oldest=7:0", 303, false),
    ] {
        let (console, broker) = console(false);
        let request = HttpRequest::post("/dead-letters/triage/purge")
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            .body(Body::from(form))
            .unwrap();
        assert_eq!(console.oneshot(request).await.unwrap().status(), status, "{form}");
        let all = format!("{:?}", broker.requests.lock().unwrap());
        assert_eq!(all.contains("DlqPurge"), is_purged, "{form}: {all}");
    }
}

#[tokio::test]
async fn invalid_name_or_field_is_rejected_with_reason() {
    let (console, _) = console(false);
    for (path, says) in [
        ("/topics/in?from=x", "invalid position"),
        ("/topics/%20", "topic"),
        ("/replays/x", "invalid replay"),
    ] {
        let (status, page) = get(&console, path).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{path}");
        assert!(page.contains(says), "{path}: {page}");
    }
}

#[tokio::test]
async fn a_dead_letter_omits_its_source_only_if_that_is_deleted_or_denied() {
    let (console, broker) = console(false);
    for (failure, expected) in [
        (StatusCode::NOT_FOUND, StatusCode::OK),
        (StatusCode::FORBIDDEN, StatusCode::OK),
        (StatusCode::SERVICE_UNAVAILABLE, StatusCode::SERVICE_UNAVAILABLE),
    ] {
        *broker.describe_failure.lock().unwrap() = Some(failure);
        assert_eq!(get(&console, "/dead-letters/triage/0/0").await.0, expected, "{failure}");
    }
}

#[tokio::test]
async fn an_internal_topic_is_not_linked() {
    let (console, _) = console(false);
    assert!(get(&console, "/dead-letters/triage/0/0").await.1.contains("/topics/in/0/2"));
    let (_, page) = get(&console, "/dead-letters/triage/7/0").await;
    assert!(page.contains("<b>HTTP request ") && !page.contains("_requests"), "{page}");
}

#[tokio::test]
async fn a_restricted_token_is_not_told_that_nothing_exists() {
    let (console, _) = console_for(Visitor::default());
    for path in ["/topics", "/topology", "/deployments", "/groups", "/replays"] {
        let (_, page) = get(&console, path).await;
        assert!(page.contains("are visible to this token"), "{path}: {page}");
        assert!(!page.contains(" yet.") && !page.contains("creates one"), "{path}: {page}");
    }
}
