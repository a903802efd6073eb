//! A new version of a module meets the windows and the state of an earlier one.

use logmill_tests::Broker;
use serde_json::{Value, json};

use super::component::{Component, Deployment};

/// The settings of a version with this configuration. The broker's clock stands still, so there are no retries.
fn settings(config: &Value) -> Value {
    json!({
        "on": ["in"], "out": ["out"], "event_time": "header:time", "grace": "0s", "max_attempts": 1,
        "config": config,
    })
}

async fn deploy(broker: &Broker, component: &Component, config: &Value) {
    let project = component.project(&settings(config));
    broker.logmill(&["module", "deploy", project.path().to_str().unwrap()]).await.ok();
    broker.running("conformance").await;
}

/// Produces the commands of one record, and waits for their outcome.
async fn send(broker: &Broker, time_ms: u64, commands: &str) {
    let time = format!("time={time_ms}");
    broker.logmill(&["produce", "in", commands, "--key", "a", "--header", &time]).await.ok();
    broker.settled("conformance").await;
}

pub(super) async fn a_changed_window_or_type_gives_no_wrong_total(component: &Component) {
    let deployment = Deployment::start(component, &settings(&json!({"note": "first"}))).await;
    let broker = &deployment.broker;
    send(broker, 1000, r#"[["tumbling",1],["count.add",5]]"#).await;

    // A version with the same declarations continues, and agrees with the history of the first.
    deploy(broker, component, &json!({"note": "second"})).await;
    send(broker, 1500, r#"[["tumbling",2],["count.add",1]]"#).await;
    broker.assert_needs_no_repair("conformance").await;

    // Its window from 8 to 10 s has the same entry as the open one from 0 to 10 s.
    deploy(broker, component, &json!({"note": "second", "seconds": "2"})).await;
    send(broker, 9000, r#"[["tumbling",4]]"#).await;
    send(broker, 9000, r#"[["count.text"]]"#).await;
    send(broker, 11_000, r#"[["count.add",1]]"#).await;
    broker.described("conformance", |found| found.counts.dead_lettered == 3).await;
    assert_eq!(broker.values("out").await, ["5", "6", "7"]);

    let letters: Vec<Value> = broker.run("dlq show conformance -o json").await.ok().json();
    let size = "\"tumbling\" with the size `10000 ms`, but this version declares `2000 ms`";
    let of_type = "\"count\" with the type of value `number`, but this version declares `text`";
    let mut details =
        Vec::from_iter(letters.iter().map(|it| it["dlq"]["detail"].as_str().unwrap()));
    details.sort_by_key(|detail| detail.contains(size));
    assert_eq!(details.len(), 3);
    for (detail, change) in details.into_iter().zip([of_type, size, size]) {
        assert!(detail.contains(change) && detail.contains("--from earliest --apply"), "{detail}");
    }

    // That repair computes the new windows from all records, and the version then works.
    broker.repair("conformance --from earliest").await;
    send(broker, 12_500, r#"[["tumbling",8]]"#).await;
    send(broker, 20_000, "[]").await;
    let corrected = logmill_tests::until("the last window has closed", async || {
        let corrected = broker.run("consume out --corrected").await;
        Some(corrected.ok().stdout).filter(|text| text.contains("12000..14000 8"))
    })
    .await;
    assert!(corrected.contains("0..2000 3") && corrected.contains("8000..10000 4"), "{corrected}");
}
