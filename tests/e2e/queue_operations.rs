//! Operating queues: pending leases, releasing, selecting, seeking, and workers over HTTP.

use logmill_engine::clock;
use logmill_model::{Timestamp, World};
use logmill_tests::{Broker, HttpResponse, guest, http, sqs, until};
use logmill_wire::ops::{LeaseFilter, QueuePending};
use serde_json::{Value, json};

use crate::PROGRAM;

/// Starts a broker whose queue `mails` has these values.
async fn start(values: &[&str]) -> Broker {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("jobs", 1).await;
    broker.run("queue create mails --on jobs --lease 1h --backoff fixed:0s").await.ok();
    broker.produce("jobs", values).await;
    broker
}

async fn lines(broker: &Broker, command: &str) -> Vec<Value> {
    broker.run(&format!("{command} -o json")).await.ok().json()
}

/// The field at a JSON pointer of each line.
fn column(lines: &[Value], pointer: &str) -> Value {
    lines.iter().map(|line| line.pointer(pointer).unwrap().clone()).collect()
}

#[tokio::test]
async fn pending_lists_the_worker_age_and_attempt_of_each_lease() {
    let broker = start(&["a", "b", "c"]).await;
    let receive = async |flags| {
        let leased = lines(&broker, &format!("queue receive mails {flags}")).await;
        leased[0]["lease"]["id"].as_str().unwrap().to_owned()
    };
    broker.run(&format!("queue retry mails {}", receive("").await)).await.ok();
    broker.run(&format!("queue extend mails {} 2h", receive("--worker w").await)).await.ok();
    receive("").await;
    let request = json!({"QueueUrl": "mails", "VisibilityTimeout": 3600});
    assert_eq!(sqs(&broker, "ReceiveMessage", &request).await.status, 200);

    let pending = lines(&broker, "queue pending mails").await;
    assert_eq!(column(&pending, "/offset"), json!([0, 1, 2]));
    assert_eq!(column(&pending, "/attempt"), json!([2, 1, 1]));
    for (lease, worker) in pending.iter().zip(["w", "quic://127.0.0.1:", "sqs://127.0.0.1:"]) {
        assert!(lease["worker"].as_str().unwrap().starts_with(worker), "{lease}");
        assert!(lease["age_ms"].as_u64().unwrap() < 600_000, "{lease}");
    }
    for (flags, count) in
        [("--worker w", 1), ("--offset 2", 1), ("--min-age 1h", 0), ("--max 2", 2)]
    {
        let listed = lines(&broker, &format!("queue pending mails {flags}")).await;
        assert_eq!(listed.len(), count, "{flags}");
    }
    broker.run("queue pending mails --partition 7").await.rejected(1, "no such topic or partition");
}

#[tokio::test]
async fn pending_leases_are_paged() {
    let broker = start(&["a", "b", "c"]).await;
    broker.run("queue receive mails --max 3").await.ok();
    let admin = broker.admin().await;
    let queue = "mails".parse().unwrap();
    let request = QueuePending { queue, only: LeaseFilter::default(), after: None, max: 2 };
    let first = admin.call(request.clone()).await.unwrap();
    assert_eq!(first.leases.len(), 2);
    let last = admin.call(QueuePending { after: first.next, ..request }).await.unwrap();
    assert_eq!((last.leases.len(), last.leases[0].offset.0, last.next), (1, 2, None));
}

#[tokio::test]
async fn an_operator_releases_leases_by_worker_by_record_or_all() {
    let broker = start(&["a", "b", "c", "d"]).await;
    broker.run("queue receive mails --max 2 --worker dead").await.ok();
    broker.run("queue receive mails --max 2 --worker alive").await.ok();
    broker.run("queue release mails --all").await.rejected(2, "add --yes");
    broker.run("queue release mails --worker typo").await.rejected(1, "no lease matches");
    for (flags, left) in
        [("--worker dead", json!([2, 3])), ("--offset 3", json!([2])), ("--all --yes", json!([]))]
    {
        broker.run(&format!("queue release mails {flags}")).await.ok();
        assert_eq!(column(&lines(&broker, "queue pending mails").await, "/offset"), left);
    }
    let again = lines(&broker, "queue receive mails --max 10").await;
    assert_eq!(column(&again, "/lease/attempt"), json!([1, 1, 1, 1]));
    let audit = lines(&broker, "audit").await;
    let is_logged = |entry: &Value| {
        entry["operation"] == "queue.release" && entry["detail"] == r#"released=2 worker="dead""#
    };
    assert!(audit.iter().any(is_logged), "{audit:?}");
}

#[tokio::test]
async fn seeking_to_a_time_redelivers_later_records_once_it_is_confirmed() {
    let broker = start(&["old"]).await;
    let old = lines(&broker, "queue receive mails").await;
    let time = Timestamp(old[0]["append_ts"].as_u64().unwrap() + 1);
    until("the clock has advanced", async || (clock::now() > time).then_some(())).await;
    broker.produce("jobs", &["new"]).await;
    let new = lines(&broker, "queue receive mails").await;
    broker.run(&format!("queue ack mails {}", new[0]["lease"]["id"].as_str().unwrap())).await.ok();

    let seek = format!("queue reset mails --to @{}", time.to_rfc3339());
    broker.run(&seek).await.rejected(2, "again (up to 1) and revoke leases (1)");
    assert_eq!(lines(&broker, "queue pending mails").await.len(), 1);
    broker.run(&format!("{seek} --yes")).await.ok();
    assert!(lines(&broker, "queue pending mails").await.is_empty());
    let again = lines(&broker, "queue receive mails --max 10").await;
    assert_eq!(column(&again, "/value"), json!(["new"]));
}

/// Starts a broker whose queue `mails` has one dead letter, of a record that has expired.
async fn start_with_expired_record() -> Broker {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create jobs --partitions 1 --ttl 1s --on-expired dead-letter").await.ok();
    broker.run("queue create mails --on jobs").await.ok();
    broker.produce("jobs", &["a"]).await;
    broker.described("mails", |queue| queue.open_dead_letters == 1).await;
    broker
}

#[tokio::test]
async fn a_seek_warns_of_expired_records_and_reopened_dead_letters() {
    let broker = start_with_expired_record().await;
    broker.run("dlq redrive mails").await.ok();
    for text in [
        "expire instead of being delivered and are dead-lettered",
        "back into open dead letters (1)",
        "leave its dead letters open (1)",
    ] {
        broker.run("queue reset mails --to earliest").await.rejected(2, text);
    }
}

#[tokio::test]
async fn a_redrive_delivers_a_record_with_two_dead_letters_once() {
    let broker = start_with_expired_record().await;
    broker.run("queue reset mails --to earliest --yes").await.ok();
    broker.described("mails", |queue| queue.open_dead_letters == 2).await;
    for command in ["dlq redrive mails --dry-run", "dlq redrive mails"] {
        let report = lines(&broker, command).await.remove(0);
        let counts = (&report["redriven"], &report["superseded"]);
        assert_eq!(counts, (&json!(1), &json!(1)), "{report}");
    }
    assert_eq!(broker.describe("mails").await.open_dead_letters, 0);
    assert_eq!(lines(&broker, "queue receive mails --max 10").await.len(), 1);
}

#[tokio::test]
async fn a_dead_letter_stays_open_until_its_record_is_settled_again() {
    let broker = start(&["a"]).await;
    let receive = async || {
        let received = lines(&broker, "queue receive mails --wait 10s").await;
        received[0]["lease"]["id"].as_str().unwrap().to_owned()
    };
    let lease = receive().await;
    broker.run(&format!("queue reject mails {lease} invalid")).await.ok();
    broker.run("queue reset mails --to earliest --yes").await.ok();
    let lease = receive().await;
    broker.run("dlq redrive mails --offset 0").await.rejected(1, "leased to a worker");
    broker.run(&format!("queue release mails {lease}")).await.ok();
    broker.run("dlq redrive mails --offset 0").await.rejected(1, "already pending in its lane");

    let lease = receive().await;
    broker.run(&format!("queue ack mails {lease}")).await.ok();
    let report = lines(&broker, "dlq redrive mails").await.remove(0);
    assert_eq!((&report["redriven"], &report["superseded"]), (&json!(0), &json!(1)), "{report}");
    assert_eq!(broker.describe("mails").await.open_dead_letters, 0);
}

#[tokio::test]
async fn unselected_records_are_dropped_and_traced_without_a_worker() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create mails --on jobs --where value.n>1").await.ok();
    let [small, large] = [r#"{"n":1}"#, r#"{"n":2}"#];
    broker.produce("jobs", &[small, small, large, small, large]).await;
    broker.described("mails", |queue| queue.counts.dropped == 2).await;
    let trace = broker.run("trace --of mails").await.ok();
    assert!(trace.stdout.contains("drop"), "{trace}");
    // Another change keeps the expression.
    broker.run("queue create mails --lease 1h").await.ok();
    for offset in [2, 4] {
        assert_eq!(
            column(&lines(&broker, "queue receive mails").await, "/offset"),
            json!([offset])
        );
    }
    broker.run("queue create mails --remove-filter").await.ok();
    broker.produce("jobs", &[small]).await;
    assert_eq!(column(&lines(&broker, "queue receive mails").await, "/offset"), json!([5]));
}

#[tokio::test]
async fn a_new_expression_needs_confirmation_and_applies_to_retries() {
    let broker = start(&[r#"{"n":1}"#, r#"{"n":2}"#]).await;
    broker.run("queue receive mails --max 2 --worker w").await.ok();
    broker.run("queue release mails --worker w").await.ok();
    assert_eq!(broker.run("queue create mails --where value.n> --yes").await.code, Some(1));
    broker
        .run("queue create mails --where value.n>1")
        .await
        .rejected(2, "drop the waiting records");
    broker.run("queue create mails --where value.n>1 --yes").await.ok();
    assert_eq!(column(&lines(&broker, "queue receive mails").await, "/offset"), json!([1]));
    assert!(!broker.run("audit -o json").await.ok().stdout.contains("value.n"));
}

#[tokio::test]
async fn a_redriven_record_that_is_not_selected_becomes_a_dead_letter_again() {
    let broker = start(&[r#"{"n":1}"#, r#"{"n":2}"#]).await;
    let received = lines(&broker, "queue receive mails").await;
    let lease = received[0]["lease"]["id"].as_str().unwrap();
    broker.run(&format!("queue reject mails {lease} invalid")).await.ok();
    broker.run("queue create mails --where value.n>1 --yes").await.ok();
    broker.run("dlq redrive mails").await.ok();
    let received = lines(&broker, "queue receive mails --max 10 --wait 10s").await;
    assert_eq!(column(&received, "/offset"), json!([1]));
    broker.described("mails", |queue| queue.open_dead_letters == 1).await;
    let shown = broker.run("dlq show mails").await.ok();
    assert!(shown.stdout.contains("does not match the current expression"), "{shown}");

    broker.run("queue create mails --remove-filter").await.ok();
    broker.run("dlq redrive mails").await.ok();
    let received = lines(&broker, "queue receive mails --wait 10s").await;
    assert_eq!(column(&received, "/offset"), json!([0]));
}

#[tokio::test]
async fn a_filter_module_selects_the_records_of_a_queue_and_cannot_be_deleted() {
    let broker = Broker::start(PROGRAM).await;
    broker
        .deploy("f", World::Filter, &guest("scripted").await, "--on jobs --config keep=keep")
        .await;
    broker.run("queue create mails --on jobs --filter f").await.ok();
    broker.produce("jobs", &["1 none", "2 keep", "3 none"]).await;
    let leased = lines(&broker, "queue receive mails --max 10 --wait 20s").await;
    assert_eq!(column(&leased, "/value"), json!(["2 keep"]));
    broker.run("module delete f --yes").await.rejected(1, "a queue uses filter f");
}

async fn post(broker: &Broker, path: &str, body: &str) -> HttpResponse {
    let bearer = format!("Bearer {}", broker.token());
    let request = format!("POST /queues/{path}");
    http(broker, &request, &[("authorization", &bearer)], body.as_bytes()).await
}

#[tokio::test]
async fn records_are_received_and_settled_over_http() {
    let broker = start(&["a", "b", "c"]).await;
    let leased: Vec<Value> = post(&broker, "mails/receive?max=3&worker=curl", "").await.json(200);
    assert_eq!(column(&leased, "/value"), json!(["a", "b", "c"]));
    assert_eq!(lines(&broker, "queue pending mails --worker curl").await.len(), 3);
    for (index, action, status) in [
        (0, "extend?lease=2h", 200),
        (0, "extend", 200),
        (0, "ack", 200),
        (0, "ack", 409),
        (1, "retry?after=1h&reason=busy", 200),
        (2, "reject?reason=no+address", 200),
    ] {
        let id = leased[index]["lease"]["id"].as_str().unwrap();
        let response = post(&broker, &format!("mails/leases/{id}/{action}"), "").await;
        assert_eq!(response.status, status, "{action}: {response:?}");
        if status == 409 {
            response.rejected(409, r#""code":"lease lost""#);
            response.rejected(409, "already settled");
        }
    }
    assert!(broker.run("dlq show mails -o json").await.ok().stdout.contains("no address"));
    let none = post(&broker, "mails/receive", "").await;
    assert_eq!((none.status, none.body.as_str()), (200, ""), "the retry is delayed");

    let (waited, _) =
        tokio::join!(post(&broker, "mails/receive?wait=20s", ""), broker.produce("jobs", &["d"]));
    assert_eq!(column(&waited.json::<Value>(200), "/value"), json!(["d"]));
    let pending = lines(&broker, "queue pending mails").await;
    assert!(pending[0]["worker"].as_str().unwrap().starts_with("http://127.0.0.1:"));
}

#[tokio::test]
async fn invalid_queue_requests_over_http_are_rejected() {
    let broker = start(&["a"]).await;
    let lease = format!("mails/leases/{}", "A".repeat(75));
    for (path, status, text) in [
        ("mails/receive?max=101", 400, "between 1 and 100"),
        ("mails/receive?wait=1m", 400, "at most 30s"),
        ("mails/receive?worker=", 400, "a worker name"),
        ("mails/receive?group=g", 400, "unknown parameter"),
        ("missing/receive", 404, "missing"),
        (format!("{lease}/ack?after=1s").as_str(), 400, "unknown parameter"),
        (format!("{lease}/extend?lease=soon").as_str(), 400, "invalid lease"),
        (format!("{lease}/nack").as_str(), 404, "unknown action"),
    ] {
        post(&broker, path, "").await.rejected(status, text);
    }
    post(&broker, "mails/receive", "max=2").await.rejected(400, "takes no body");
    assert!(lines(&broker, "queue pending mails").await.is_empty());
}

#[tokio::test]
async fn an_expression_that_fails_on_every_record_is_reported_until_it_is_corrected() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create mails --on jobs --where value.typo>1").await.ok();
    broker.produce("jobs", &[r#"{"n":2}"#]).await;
    broker.described("mails", |queue| queue.counts.dropped == 1).await;
    // This restarts the lanes, and evaluates nothing.
    broker.run("queue reset mails --to latest --yes").await.ok();
    let listed = broker.run("queue ls").await.ok();
    assert!(
        listed.stdout.contains("EXPRESSION FAILURES") && listed.stdout.contains("(last: "),
        "{listed}"
    );
    let status = broker.run("status").await.ok();
    for text in ["dropping: mails: ", "(last: ", "queue reset mails --to earliest"] {
        assert!(status.stdout.contains(text), "{status}");
    }
    broker.run("queue create mails --where value.n>1 --yes").await.ok();
    assert!(!broker.run("status").await.ok().stdout.contains("dropping"));
    broker.run("queue reset mails --to earliest --yes").await.ok();
    assert_eq!(column(&lines(&broker, "queue receive mails").await, "/offset"), json!([0]));
}

#[tokio::test]
async fn seeking_back_warns_of_open_dead_letters() {
    let broker = start(&["a"]).await;
    let leased = lines(&broker, "queue receive mails").await;
    let id = leased[0]["lease"]["id"].as_str().unwrap();
    broker.run(&format!("queue reject mails {id} bad")).await.ok();
    broker.run("queue reset mails --to earliest").await.rejected(2, "dead letters open (1)");
}

#[tokio::test]
async fn the_dead_letter_of_an_expired_record_has_its_last_failure() {
    let broker = start(&["a"]).await;
    let leased = lines(&broker, "queue receive mails").await;
    let id = leased[0]["lease"]["id"].as_str().unwrap();
    broker.run(&format!("queue retry mails {id} --delay 1h --reason overheated")).await.ok();
    broker.run("topic alter jobs --ttl 1s --on-expired dead-letter --yes").await.ok();
    broker.described("mails", |queue| queue.counts.dead_lettered == 1).await;
    for command in ["dlq show mails", "module logs mails"] {
        let shown = broker.run(command).await.ok();
        assert!(shown.stdout.contains("its last attempt failed: retry: overheated"), "{shown}");
    }
    assert_eq!(column(&lines(&broker, "trace --of mails").await, "/attempt"), json!([1, 1]));
    let trace = broker.run("trace jobs 0 0").await.ok();
    assert!(trace.stdout.contains("mails v1: dead-letter (expired)"), "{trace}");
}

#[tokio::test]
async fn sqs_reports_the_retention_of_the_topic() {
    let broker = start(&["a"]).await;
    let retention = async || {
        let request = json!({"QueueUrl": "mails", "AttributeNames": ["MessageRetentionPeriod"]});
        let response = sqs(&broker, "GetQueueAttributes", &request).await.json::<Value>(200);
        response[0]["Attributes"]["MessageRetentionPeriod"].clone()
    };
    assert_eq!(retention().await, "1209600");
    broker.run("topic alter jobs --retention-time 1h --on-unprocessed drop --yes").await.ok();
    assert_eq!(retention().await, "3600");
}

#[tokio::test]
async fn receiving_from_a_webhook_over_http_says_what_it_is() {
    let broker = start(&["a"]).await;
    let create =
        "webhook create hook --on jobs --from latest --url http://127.0.0.1:9/ --allow-private";
    broker.run(create).await.ok();
    post(&broker, "hook/receive", "").await.rejected(404, "hook is a webhook, not a queue");
}

#[tokio::test]
async fn every_kind_of_deployment_has_the_same_verbs() {
    let broker = start(&["a"]).await;
    broker.run("binding create copy --on jobs --out copies").await.ok();
    broker
        .run("webhook create hook --on jobs --from latest --url http://127.0.0.1:1 --allow-private")
        .await
        .ok();
    for (kind, name) in [("queue", "mails"), ("binding", "copy"), ("webhook", "hook")] {
        broker.run(&format!("{kind} pause {name}")).await.ok();
        assert_eq!(lines(&broker, &format!("{kind} describe {name}")).await[0]["state"], "paused");
        if kind != "binding" {
            broker.run(&format!("{kind} reset {name} --to earliest --yes")).await.ok();
            broker.run(&format!("{kind} logs {name} --from -1h")).await.ok();
        }
        broker.run(&format!("{kind} resume {name}")).await.ok();
    }
    broker.run("queue pause hook").await.rejected(2, "use `logmill webhook`");
    broker.run("webhook delete copy --yes").await.rejected(2, "use `logmill binding`");
}
