//! The scenarios of all clients. Each step is a call and its expected result.

use logmill_client::World;
use logmill_tests::{Broker, Setup, guest};
use serde_json::json;

use super::Driver;
use crate::PROGRAM;

/// Checks steps such as `"flush" { "topic": "t" } => null;`.
macro_rules! steps {
    ($driver:expr; $($call:literal { $($arguments:tt)* } => $expected:tt;)*) => {$(
        let request = json!({ "call": $call, $($arguments)* });
        assert_eq!($driver.call(&request).await, json!($expected), "{:.300}", request.to_string());
    )*};
}

/// Runs all scenarios. `setup` starts the broker again.
pub(super) async fn run(broker: Broker, setup: &Setup, mut driver: Driver) {
    Box::pin(producing(&mut driver)).await;
    Box::pin(subscribing(&broker, &mut driver)).await;
    Box::pin(working(&mut driver)).await;
    Box::pin(modules(&broker, &mut driver)).await;
    Box::pin(erasing(&mut driver)).await;
    Box::pin(restarting(broker, setup, &mut driver)).await;
}

async fn producing(driver: &mut Driver) {
    let first = json!({"partition": 0, "offset": 0, "duplicate": false});
    let duplicate = json!({"partition": 0, "offset": 0, "duplicate": true});
    steps! { driver;
        "createTopic" { "name": "orders", "partitions": 3, "dedupeWindowMs": 3_600_000 } => 3;
        "createTopic" { "name": "orders" } => {"code": "topic exists", "retryable": false};
        "send" { "topic": "orders", "value": "a", "partition": 0, "idempotencyKey": "o-1" } => first;
        "send" { "topic": "orders", "value": "b", "partition": 1, "idempotencyKey": "o-1" } => duplicate;
        "send" { "topic": "orders", "value": null, "key": "k", "partition": 0, "headers": {"h": "é"} }
            => {"partition": 0, "offset": 1, "duplicate": false};
        "send" { "topic": "orders", "value": "c", "partition": 3 } => {"code": null, "retryable": false};
        "send" { "topic": "orders", "value": "x".repeat(2 << 20) }
            => {"code": "record too large", "retryable": false};
        "subscribe" { "topic": "orders", "untilEnd": true } => null;
        "read" { "count": 9 } => ["a idempotency-key=o-1", "k null h=é"];
    }
}

async fn subscribing(broker: &Broker, driver: &mut Driver) {
    broker.create_topic("numbers", 1).await;
    broker
        .deploy("keep", World::Filter, &guest("scripted").await, "--on numbers --config keep=keep")
        .await;
    steps! { driver;
        "enqueue" { "topic": "numbers", "values": ["1", "2", "3 keep", "4"] } => null;
        "flush" { "topic": "numbers" } => null;
        "subscribe" { "topic": "numbers", "untilEnd": true, "where": "value == 2 || value > 3" } => null;
        "read" { "count": 9 } => ["2", "4"];
        "subscribe" { "topic": "numbers", "untilEnd": true, "filter": "keep" } => null;
        "read" { "count": 9 } => ["3 keep"];
        "subscribe" { "topic": "numbers", "start": 1, "end": 3 } => null;
        "read" { "count": 9 } => ["2", "3 keep"];
        // The last record counts only with a commit.
        "subscribe" { "topic": "numbers", "group": "g" } => null;
        "read" { "count": 2 } => ["1", "2"];
        "close" {} => null;
        "subscribe" { "topic": "numbers", "group": "g" } => null;
        "read" { "count": 2 } => ["2", "3 keep"];
        "commit" {} => null;
        "close" {} => null;
        "subscribe" { "topic": "numbers", "group": "g" } => null;
        "read" { "count": 1 } => ["4"];
        "close" {} => null;
    }
}

async fn working(driver: &mut Driver) {
    steps! { driver;
        "createTopic" { "name": "jobs" } => 1;
        "createQueue" { "name": "q", "on": ["jobs"] } => 1;
        "enqueue" { "topic": "jobs", "values": ["done", "reject", "retry", "throw"] } => null;
        "work" { "queue": "q", "count": 6 }
            => ["done 1", "reject 1", "retry 1", "retry 2", "throw 1", "throw 2"];
        "deadLetters" { "name": "q" } => ["reject: rejected, open"];
        "redrive" { "name": "q" } => 1;
        "work" { "queue": "q", "count": 1 } => ["reject 1"];
        "deadLetters" { "name": "q" } => ["reject: rejected, redriven", "reject: rejected, open"];
        "work" { "queue": "missing", "count": 1 } => {"code": "unknown deployment", "retryable": false};
    }
}

async fn modules(broker: &Broker, driver: &mut Driver) {
    let file = guest("stateful").await;
    let ack = |offset: u64| json!({"partition": 0, "offset": offset, "duplicate": false});
    steps! { driver;
        "createTopic" { "name": "in" } => 1;
        "deploy" { "name": "m", "file": file, "on": ["in"], "out": ["out"], "config": {"step": "2"} } => 1;
        "send" { "topic": "in", "value": "0 count eu/a" } => (ack(0));
        "send" { "topic": "in", "value": "1 count us/b" } => (ack(1));
        "send" { "topic": "in", "value": "2 count eu/a" } => (ack(2));
        "state" { "name": "m", "key": "eu/a" } => [4];
        "state" { "name": "m", "key": "other" } => [];
        "scanState" { "name": "m", "prefix": "eu/" } => ["eu/a"];
        "replay" { "name": "m", "mode": "dry-run" } => {"state": "done", "records": 3, "differences": 0};
        "deploy" { "name": "m", "file": file, "config": {"step": "1"} } => 2;
    }
    broker.running("m").await;
    steps! { driver;
        "replay" { "name": "m", "mode": "repair" } => {"state": "done", "records": 3, "differences": 3};
        "state" { "name": "m", "key": "eu/a" } => [2];
        "subscribe" { "topic": "out", "corrected": true } => null;
        "read" { "count": 9 } => ["eu/a eu/a 1", "us/b us/b 1", "eu/a eu/a 2"];
    }
}

async fn erasing(driver: &mut Driver) {
    let ack = |offset: u64| json!({"partition": 0, "offset": offset, "duplicate": false});
    steps! { driver;
        "createTopic" { "name": "people" } => 1;
        "createQueue" { "name": "mailers", "on": ["people"] } => 1;
        "send" { "topic": "people", "key": "ada", "value": "1" } => (ack(0));
        "send" { "topic": "people", "key": "bob", "value": "2" } => (ack(1));
        "previewErasure" { "key": "ada", "topics": ["people"] }
            => {"records": 1, "unprocessed": ["1 record that mailers has not processed"]};
        "erase" { "key": "ada", "topics": ["people"], "confirm": false, "drop": true }
            => {"code": "confirmation required", "retryable": false};
        "erase" { "key": "ada", "topics": ["people"], "confirm": true, "drop": false }
            => {"code": "not processed", "retryable": true};
        "erase" { "key": "ada", "topics": ["people"], "confirm": true, "drop": true } => "hidden";
        "subscribe" { "topic": "people", "untilEnd": true } => null;
        "read" { "count": 9 } => ["bob 2"];
    }
}

/// Each record is stored and read once, although the broker is killed while they are in flight.
async fn restarting(broker: Broker, setup: &Setup, driver: &mut Driver) {
    let values: Vec<String> = (0..3000).map(|number| number.to_string()).collect();
    steps! { driver;
        "createTopic" { "name": "steady" } => 1;
        "subscribe" { "topic": "steady", "group": "steady" } => null;
        "enqueue" { "topic": "steady", "values": values[..1000] } => null;
        "read" { "count": 500 } => (values[..500]);
        "commit" {} => null;
        "enqueue" { "topic": "steady", "values": values[1000..2000] } => null;
    }
    broker.kill().await;
    steps! { driver; "enqueue" { "topic": "steady", "values": values[2000..] } => null; }
    let (broker, ()) = tokio::join!(Broker::start_with(PROGRAM, setup.clone()), async {
        steps! { driver; "flush" { "topic": "steady" } => null; }
    });
    steps! { driver;
        "read" { "count": 2500 } => (values[500..]);
        "close" {} => null;
    }
    assert_eq!(broker.values("steady").await, values);

    // A worker that is waiting for records continues as well.
    let restart = async {
        broker.kill().await;
        let broker = Broker::start_with(PROGRAM, setup.clone()).await;
        broker.produce("jobs", &["later"]).await;
        broker
    };
    tokio::join!(
        async {
            steps! { driver; "work" { "queue": "q", "count": 1 } => ["later 1"]; }
        },
        restart
    );
}
