//! The timeline of a key shows its entries, timers and HTTP requests.

use logmill_client::{TimelineKind, TimelineQuery};
use logmill_tests::{Connector, Receiver, Reply, record, until};

use super::fixture::{Fixture, TIMED, timed};

/// The events of `k`, oldest first.
async fn events(broker: &Connector) -> Vec<TimelineKind> {
    let page = broker.admin().await.timeline(TimelineQuery::new("k")).await.unwrap();
    page.events.into_iter().rev().map(|event| event.kind).collect()
}

fn is_state(kind: &TimelineKind) -> bool {
    matches!(kind, TimelineKind::State { .. } | TimelineKind::TimerFired { .. })
}

#[tokio::test]
async fn entries_and_timers_are_shown_to_those_who_may_read_the_state() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script(&format!("--on in {TIMED}")).await;
    let steps = [
        ("k", 1000, "count n"),
        ("k", 1001, "count n"),
        ("k", 1002, "say a; timer gone event 9000 say never"),
        ("k", 1003, "say b; delete gone"),
        ("k", 1004, "say c; set e v event 2000"),
        ("k", 1005, "say d; timer t event 4000 say fired"),
        ("other", 3000, "count n"),
    ];
    for (key, time_ms, script) in steps {
        fixture.ask("in", timed(key, time_ms, script)).await;
    }
    fixture.send("in", timed("other", 5000, "nothing")).await;
    fixture.outputs(steps.len() + 1).await;

    let mut state = events(&fixture).await;
    state.retain(is_state);
    let expected = [
        "s set n",
        "s set n",
        "s set timer gone",
        "s canceled timer gone",
        "s set e",
        "s set timer t",
        "entry e of s expired",
        "timer t of s fired",
    ];
    assert_eq!(state.iter().map(TimelineKind::summary).collect::<Vec<_>>(), expected);
    let (before, after) = state[1].values();
    assert_eq!([before, after].map(|value| value.unwrap().text()), ["1", "2"]);

    let reader = fixture.with_token("reader", "--allow consume").await;
    let visible = events(&reader).await;
    assert!(!visible.is_empty() && !visible.iter().any(is_state), "{visible:?}");
    let mut records = visible.iter().filter_map(TimelineKind::record);
    assert!(records.all(|record| record.topic != "s.timers"), "{visible:?}");
}

#[tokio::test]
async fn a_request_is_shown_with_its_failure_and_without_its_query() {
    let receiver = Receiver::start(|_, _| Reply::status(410)).await;
    let fixture = Fixture::start(&[("in", 1)]).await;
    let http = receiver.grants();
    fixture.deploy_script(&format!("--on in {http}")).await;
    let script = format!("http {}", receiver.url("/pay?token=hunter2"));
    fixture.send_all("in", [record("other", script.as_str()), record("k", script.as_str())]).await;
    let all = until("the request is dead-lettered", async || {
        let all = events(&fixture).await;
        matches!(all.last(), Some(TimelineKind::DeadLetter { http: true, .. })).then_some(all)
    })
    .await;
    assert_eq!(all.len(), 4, "{all:?}");
    assert_eq!(all[2].summary(), format!("s requested POST {}", receiver.url("/pay")));
    assert!(all[2].notes()[0].contains("responded with 410"), "{all:?}");
    assert_eq!(all[2].notes().last().unwrap(), "no longer pending");
}
