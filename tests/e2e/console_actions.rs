//! The console's forms, submitted as a browser without JavaScript does: each does what its page has
//! shown, does it once, and keeps its input if it is rejected.

mod form;
mod repair;

use logmill_client::World;
use logmill_tests::{Broker, guest};
use logmill_wire::DeploymentStatus;

use super::console::open;
use crate::PROGRAM;
use form::Form;

/// Starts a broker whose module `m` has one dead letter, and has handled one record.
async fn with_dead_letter() -> Broker {
    let broker = Broker::start(PROGRAM).await;
    let flags = "--on in --out out --max-attempts 1";
    broker.deploy("m", World::Consumer, &guest("scripted").await, flags).await;
    broker.produce("in", &["0 reject", "1 done"]).await;
    broker.settled("m").await;
    broker
}

#[tokio::test]
async fn a_purge_leaves_the_dead_letters_that_its_page_has_not_shown() {
    let broker = with_dead_letter().await;
    let purge = Form::open(&broker, "/dead-letters/m", "Purge 1").await;
    broker.produce("in", &["2 reject", "3 reject"]).await;
    broker.described("m", |found| found.open_dead_letters == 3).await;
    // A lane of another shard may commit a failure whose time precedes the page.
    purge.with("until", &u64::MAX.to_string()).follow(&broker).await;
    assert_eq!(broker.describe("m").await.open_dead_letters, 2);
}

#[tokio::test]
async fn switching_the_version_keeps_a_pause() {
    let broker = with_dead_letter().await;
    broker.deploy("m", World::Consumer, &guest("scripted").await, "--config fixed=yes").await;
    let switch = Form::open(&broker, "/deployments/m", "Switch to 1").await;
    broker.run("module pause m").await.ok();
    let status = async || {
        let found = broker.describe("m").await;
        (found.active_version, found.state == DeploymentStatus::Paused)
    };

    switch.follow(&broker).await;
    assert_eq!(status().await, (1, true));
    broker.run("module rollback m --to 2 --keep-paused").await.ok();
    assert_eq!(status().await, (2, true));
    broker.run("module rollback m").await.ok();
    assert_eq!(status().await, (1, false));
}

#[tokio::test]
async fn a_double_click_produces_once() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let fill = async || Form::open(&broker, "/topics/in", "Produce").await.with("value", "a");
    let form = fill().await;
    let pages = tokio::join!(form.follow(&broker), form.follow(&broker));
    assert_eq!([pages.0, pages.1, form.follow(&broker).await], ["/topics/in/0/0"; 3]);
    assert_eq!(broker.values("in").await, ["a"]);

    // Entering the same value again is no repetition.
    fill().await.follow(&broker).await;
    assert_eq!(broker.values("in").await, ["a", "a"]);
}

#[tokio::test]
async fn a_reset_skips_no_record_that_arrives_during_its_confirmation() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.produce("in", &["read"]).await;
    broker.run("consume in --group g").await.ok();
    broker.produce("in", &["skipped"]).await;

    let reset = Form::open(&broker, "/groups/g", "Reset").await.with("to", "latest");
    let question = reset.submit(&broker).await;
    broker.produce("in", &["kept"]).await;
    Form::find(&question.body, "Confirm").follow(&broker).await;
    let read = broker.run("consume in --group g").await.ok().stdout;
    assert!(read.contains("kept") && !read.contains("skipped"), "{read}");

    let reset = Form::open(&broker, "/groups/g", "Reset").await;
    let question = reset.with("to", "2020-01-31 14:02:09").submit(&broker).await;
    Form::find(&question.body, "Confirm").follow(&broker).await;
    assert!(broker.run("consume in --group g").await.ok().stdout.contains("skipped"));
}

#[tokio::test]
async fn a_rejected_form_keeps_its_input() {
    let broker = with_dead_letter().await;
    let value = "\n</textarea><b>\"a\" & b";
    for (path, button, entered, bad, good) in [
        ("/topics/in", "Produce", ("value", value), ("key", r#"b"\xZZ""#), "k"),
        ("/deployments/m", "Update", ("deadline", "1500"), ("memory", "much"), "64"),
        ("/replays?name=m", "Replay", ("compare", "1"), ("from", "\"soon\""), "-1h"),
        ("/dead-letters/m", "Preview repair", ("accept", "missed-outputs"), ("from", "x"), "-1h"),
        ("/topics/in", "Show", ("partition", "0"), ("from", "noon"), "earliest"),
    ] {
        let form = Form::open(&broker, path, button).await;
        let rejected = form.with(entered.0, entered.1).with(bad.0, bad.1).submit(&broker).await;
        assert_eq!(rejected.status, 400, "{button}: {rejected:?}");
        let again = Form::find(&rejected.body, "Try again");
        assert_eq!([again.value(entered.0), again.value(bad.0)], [entered.1, bad.1], "{button}");
        let corrected = again.with(bad.0, good).submit(&broker).await;
        assert!(corrected.status < 400, "{button}: {corrected:?}");
    }
    assert_eq!(broker.values("in").await.last().unwrap(), value);
}

#[tokio::test]
async fn each_field_accepts_its_placeholder() {
    let broker = with_dead_letter().await;
    broker.run("consume in --group g").await.ok();
    for (path, button) in [
        ("/topics/in", "Search"),
        ("/topics/in", "Show"),
        ("/topics/in/search", "Search"),
        ("/timeline?key=k", "Search"),
        ("/deployments/m", "Update"),
        ("/replays?name=m", "Replay"),
        ("/dead-letters/m", "Dry run"),
        ("/groups/g", "Reset"),
    ] {
        let form = Form::find(&open(&broker, path).await.body, button);
        assert!(!form.placeholders.is_empty(), "{path}");
        for (name, placeholder) in &form.placeholders {
            let response = form.with(name, placeholder).submit(&broker).await;
            let is_accepted =
                response.status < 400 && !response.body.contains("bad\" role=\"alert\"");
            assert!(is_accepted, "{path}, {name}: {response:?}");
        }
    }
}
