//! A repair covers all records of the faulty version or says that it does not, and the console can
//! finish it.

use logmill_client::World;
use logmill_tests::{Broker, Cluster, ObjectStore, Receiver, Reply, guest, read_all, until};
use logmill_wire::ops;

use super::form::Form;
use crate::PROGRAM;
use crate::e2e::console::open;

const WARNING: &str = "also handled records before the range";

async fn deploy(broker: &Broker, name: &str, flags: &str) {
    broker.deploy(name, World::Consumer, &guest("stream").await, flags).await;
}

/// Produces each script with a command of its own, so that each has another append time.
async fn send(broker: &Broker, scripts: &[&str]) {
    for script in scripts {
        broker.logmill(&["produce", "in", script, "--key", "k"]).await.ok();
    }
}

/// Waits until a page has this text, and returns the page.
async fn shows(broker: &Broker, path: &str, text: &str) -> String {
    let page = async || Some(open(broker, path).await.body).filter(|page| page.contains(text));
    until(&format!("{path} shows {text}"), page).await
}

/// Submits a form that starts a repair, and applies that. Returns the path of its page.
async fn apply(broker: &Broker, form: Form) -> String {
    let path = form.follow(broker).await;
    Form::open(broker, &path, "Apply repair").await.follow(broker).await;
    shows(broker, &path, "The repair is applied").await;
    path
}

/// Starts a broker whose module `m` is right in version 1 and faulty in version 2. That begins with
/// a backlog, and writes a wrong output before it first fails. Version 3 is the fix.
async fn with_fault() -> Broker {
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, "m", "--on in --out out --max-attempts 1").await;
    send(&broker, &["old say monday; new say changed"]).await;
    broker.settled("m").await;
    broker.run("module pause m").await.ok();
    send(&broker, &["old say 4600; new say 1000"]).await;
    deploy(&broker, "m", "--config tag=faulty").await;
    send(&broker, &["old reject; say 200"]).await;
    broker.settled("m").await;
    deploy(&broker, "m", "--config fixed=1").await;
    broker
}

const REPAIRED: [&str; 3] = ["k monday", "k 1000", "k 200"];

#[tokio::test]
async fn a_repair_from_dead_letters_starts_where_the_faulty_version_did() {
    let broker = with_fault().await;
    let form = Form::open(&broker, "/dead-letters/m", "Preview repair").await;
    assert!(form.value("from").starts_with('@'), "{form:?}");
    let path = apply(&broker, form).await;
    assert_eq!(broker.corrected_in_order("out").await, REPAIRED);
    assert!(!open(&broker, &path).await.body.contains(WARNING));
}

#[tokio::test]
async fn a_repair_that_starts_too_late_names_the_start_of_the_faulty_version() {
    let broker = with_fault().await;
    let mut start = String::new();
    for from in ["latest", "2"] {
        let result = broker.run(&format!("replay m --from {from} --apply --yes")).await.ok();
        let (_, warning) = result.stdout.rsplit_once(&format!("version 2 {WARNING}")).unwrap();
        start = warning.split('`').nth(1).unwrap().to_owned();
    }
    assert_eq!(broker.corrected_in_order("out").await, ["k monday", "k 4600", "k 200"]);

    // The console proposes the same start.
    assert!(open(&broker, "/replays/2").await.body.contains(WARNING));
    let again = Form::open(&broker, "/replays/2", "Preview again").await;
    assert_eq!(format!("--from {}", again.value("from")), start);

    for start in [start.as_str(), "--from latest"] {
        let result = broker.run(&format!("replay m {start} --apply --yes")).await.ok();
        assert!(!result.stdout.contains(WARNING), "{result}");
    }
    assert_eq!(broker.corrected_in_order("out").await, REPAIRED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_start_of_a_version_is_its_oldest_record_in_any_shard() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 1, 2).await;
    let broker = &cluster.brokers[&0];
    broker.run("topic create in --partitions 2").await.ok();
    for partition in ["1", "0"] {
        broker.logmill(&["produce", "in", "0 none", "--partition", partition]).await.ok();
    }
    let flags = "--on in --from earliest";
    broker.deploy("m", World::Consumer, &guest("scripted").await, flags).await;
    broker.described("m", |found| found.counts.done == 2).await;

    let since = ops::ReplaySince { name: "m".parse().unwrap(), version: 1 };
    let start = broker.admin().await.call(since).await.unwrap();
    let records = read_all(&broker.client().await, "in").await;
    let oldest = records.iter().map(|record| record.append_ts).min();
    assert_eq!((Some(start.from), start.is_cut), (oldest, false));
}

#[tokio::test]
async fn the_console_continues_with_later_stages_and_refetches_their_calls() {
    let last_segment = |target: &str| target.rsplit('/').next().unwrap().to_owned();
    let receiver =
        Receiver::start(move |request, _| Reply::Status(200, "", last_segment(&request.target)))
            .await;
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, "m", "--on in --out mid --max-attempts 1").await;
    let flags = format!("--on mid --out out {}", receiver.grants());
    deploy(&broker, "second", &flags).await;
    deploy(&broker, "sibling", "--on mid --out other").await;
    let fetch = |age, path| format!("{age} forward k fetch {}", receiver.url(path));
    send(&broker, &[&fetch("old", "/wrong"), &fetch("new", "/right"), "old reject"]).await;
    broker.run("module pause sibling").await.ok();
    for name in ["m", "second"] {
        broker.settled(name).await;
    }
    deploy(&broker, "m", "--config fixed=1").await;

    let form = Form::open(&broker, "/dead-letters/m", "Preview repair").await;
    let first = apply(&broker, form).await;
    assert!(
        shows(&broker, &first, "The pipeline is not correct yet").await.contains("it is paused")
    );

    // The call is sent only once the user has seen that it is needed.
    let second =
        Form::open(&broker, &first, "Preview repair of second").await.follow(&broker).await;
    shows(&broker, &second, "safe calls that are new or have changed").await;
    assert_eq!(receiver.received(1).await.len(), 1);
    let again = Form::open(&broker, &second, "Preview repair of second").await;
    assert_eq!(again.value("refetch"), "true");
    let second = apply(&broker, again).await;
    assert_eq!(broker.corrected_in_order("out").await, ["k right"]);

    // The page of a later stage also leads to the stages beside it.
    assert!(open(&broker, &second).await.body.contains("/deployments/sibling"));
}

#[tokio::test]
async fn the_console_admits_late_records() {
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, "m", "--on in --out out --event-time header:time --grace 0s").await;
    for header in ["time=100", "time=5000", "time=200"] {
        broker
            .logmill(&["produce", "in", "window 1000", "--key", "k", "--header", header])
            .await
            .ok();
        broker.settled("m").await;
    }
    broker.described("m", |found| found.open_dead_letters == 1).await;

    let form = Form::open(&broker, "/dead-letters/m", "Preview repair").await;
    apply(&broker, form.with("admit_late", "true")).await;
    assert_eq!(broker.corrected_in_order("out").await, ["k 0:2"]);
}

#[tokio::test]
async fn the_console_sends_a_request_that_a_repair_has_withheld_only_with_consent() {
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, "m", &format!("--on in {}", receiver.grants())).await;
    let script =
        format!("old http {}; new http {}", receiver.url("/wrong"), receiver.url("/right"));
    send(&broker, &[&script]).await;
    receiver.received(1).await;
    deploy(&broker, "m", "--config fixed=1").await;
    let path = apply(&broker, Form::open(&broker, "/replays?name=m", "Preview repair").await).await;
    shows(&broker, &path, "Something remains to be done").await;

    let page = open(&broker, "/dead-letters/m").await.body;
    let (_, link) = page.split_once("?reason=conflicting").unwrap();
    let query = link.split('"').next().unwrap().replace("&amp;", "&");
    let path = format!("/dead-letters/m?reason=conflicting{query}");
    let redrive = Form::open(&broker, &path, "Redrive 1").await;
    redrive.follow(&broker).await;
    assert_eq!(broker.describe("m").await.open_dead_letters, 2);
    redrive.with("conflicting", "conflicting-requests").follow(&broker).await;
    assert_eq!(receiver.received(2).await[1].target, "POST /right");
}
