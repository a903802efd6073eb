//! The console's pages reach all data, and tell what has become of it.

use std::collections::BTreeSet;

use logmill_client::World;
use logmill_tests::{Broker, Connector, guest, until};
use serde_json::Value;

use super::{open, submit, target};
use crate::PROGRAM;

/// Produces a record for each number, with the key `k-NUMBER`. The module `scripted` rejects it.
async fn produce_numbered(broker: &Connector, topic: &str, count: usize) {
    let line = |number| format!("{{\"key\":\"k-{number}\",\"value\":\"{number} reject\"}}\n");
    let lines: String = (0..count).map(line).collect();
    let produce =
        format!("produce {topic} --file - --format ndjson --key-from /key --value-from /value");
    let produce: Vec<_> = produce.split(' ').collect();
    broker.logmill_with_stdin(&produce, lines.as_bytes()).await.ok();
}

/// Follows the links with this text from `path` to the last page, and returns all pages.
async fn walk(broker: &Connector, path: &str, link: &str) -> Vec<String> {
    let mut next = Some(path.to_owned());
    let mut pages = Vec::new();
    while let Some(path) = next {
        assert!(pages.len() < 20, "the pages do not end: {path}");
        let page = open(broker, &path).await;
        assert_eq!(page.status, 200, "{path}: {page:?}");
        next = target(&page.body, link);
        pages.push(page.body);
    }
    pages
}

/// Returns the numbers in the keys that some pages list.
fn numbers(pages: &[String]) -> Vec<usize> {
    let cells = pages.iter().flat_map(|page| page.split("<code>k-").skip(1));
    cells.map(|cell| cell.split('<').next().unwrap().parse().unwrap()).collect()
}

/// Checks that the links `there` lead from `path` through `count` keys, and the links `back` return
/// through the same ones.
async fn assert_paged(broker: &Connector, path: &str, [there, back]: [&str; 2], count: usize) {
    let mut pages = walk(broker, path, there).await;
    let listed = numbers(&pages);
    assert_eq!(listed.len(), count, "{path}");
    assert_eq!(BTreeSet::from_iter(listed.clone()), (0..count).collect(), "{path}");

    let last = pages.pop().unwrap();
    let mut pages = walk(broker, &target(&last, back).unwrap(), back).await;
    pages.reverse();
    pages.push(last);
    assert_eq!(numbers(&pages), listed, "{path}");
}

/// Follows a link that downloads records, and returns their keys.
async fn downloaded_keys(broker: &Connector, path: &str, link: &str) -> Vec<String> {
    let file = open(broker, &target(&open(broker, path).await.body, link).unwrap()).await;
    assert!(file.head.contains("content-disposition: attachment"), "{file:?}");
    let lines = file.body.lines().filter(|line| line.starts_with('{'));
    let key =
        |line| serde_json::from_str::<Value>(line).unwrap()["key"].as_str().map(str::to_owned);
    lines.map(|line| key(line).unwrap()).collect()
}

#[tokio::test]
async fn the_records_of_all_partitions_are_paged_both_ways_and_downloaded() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("wide", 40).await;
    produce_numbered(&broker, "wide", 130).await;
    let [earlier, later] = ["Earlier records", "Later records"];
    assert_paged(&broker, "/topics/wide", [earlier, later], 130).await;
    for from in ["earliest", "0", "-1h"] {
        assert_paged(&broker, &format!("/topics/wide?from={from}"), [later, earlier], 130).await;
    }
    let search = ["Search older records", "Search newer records"];
    assert_paged(&broker, "/topics/wide/search?where=true", search, 130).await;

    for path in ["/topics/wide", "/topics/wide/search?where=true"] {
        let listed = numbers(&[open(&broker, path).await.body]);
        let mut expected: Vec<_> = listed.iter().map(|number| format!("k-{number}")).collect();
        let mut downloaded = downloaded_keys(&broker, path, "Download these records").await;
        expected.sort();
        downloaded.sort();
        assert_eq!(downloaded, expected);
    }

    broker.run("produce wide last --partition 39").await.ok();
    let corrected = walk(&broker, "/topics/wide?corrected=yes", "Next").await;
    assert!(corrected.last().unwrap().contains(">39 @ 0<"), "{corrected:?}");
    broker.create_topic("narrow", 1).await;
    produce_numbered(&broker, "narrow", 120).await;
    let oldest_first: Vec<_> = (70..120).map(|number| format!("k-{number}")).collect();
    assert_eq!(
        downloaded_keys(&broker, "/topics/narrow", "Download these records").await,
        oldest_first
    );
    let path = "/topics/narrow?corrected=yes";
    assert_paged(&broker, path, ["Next page", "Previous page"], 120).await;
    let second = target(&open(&broker, path).await.body, "Next page").unwrap();
    assert_eq!(downloaded_keys(&broker, &second, "Download").await, ["k-50"]);
}

#[tokio::test]
async fn a_long_key_and_a_long_value_are_shown_whole_and_downloaded() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let key = format!("{}the-end", "k".repeat(500));
    let value = format!("{}<b>a  b", "€".repeat(50_000));
    submit(&broker, "/topics/in", &format!("key={key}&value={value}")).await;

    let pages = walk(&broker, "/topics/in/0/0", "Next").await;
    assert!(pages[0].contains(&format!("<code>{key}</code>")));
    assert_eq!(pages.concat().matches('€').count(), 50_000);
    assert!(pages[2].contains("a  b</pre>") && !pages[2].contains("<b>a"), "{}", pages[2]);
    assert!(target(&pages[2], "Previous").unwrap().ends_with("part=2"));

    for (part, expected) in [("key", key), ("value", value)] {
        let file = open(&broker, &format!("/topics/in/0/0?download={part}")).await;
        assert!(file.head.contains("content-type: application/octet-stream"), "{}", file.head);
        assert_eq!(file.body, expected);
    }
    open(&broker, "/topics/in/0/0?download=other").await.rejected(400, "no download");
    let producer = broker.with_token("producer", "--allow produce").await;
    assert_eq!(open(&producer, "/topics/in/0/0?download=value").await.status, 403);
}

#[tokio::test]
async fn module_state_is_paged_both_ways_and_downloaded() {
    let broker = Broker::start(PROGRAM).await;
    super::add_users(&broker).await;
    let key = open(&broker, "/deployments/users/state?key=anna&entry=cart").await;
    let file = open(&broker, &target(&key.body, "Download").unwrap()).await;
    assert_eq!(file.body, r#"{"items":2}"#);

    let script: Vec<_> = (0..150).map(|number| format!("set k-{number} 1")).collect();
    broker.logmill(&["produce", "clicks", &script.join(";"), "--key", "many"]).await.ok();
    broker.described("users", |status| status.counts.done == 3).await;
    let path = "/deployments/users/state?key=many";
    assert_paged(&broker, path, ["Next page", "Previous page"], 150).await;
}

#[tokio::test]
async fn all_dead_letters_are_reached_and_their_cause_and_fate_are_told() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 3).await;
    let flags = "--on in --out out --from earliest --max-attempts 1";
    broker.deploy("m", World::Consumer, &component, flags).await;
    produce_numbered(&broker, "in", 120).await;
    broker.described("m", |status| status.open_dead_letters == 120).await;

    let links = ["Earlier dead letters", "Later dead letters"];
    assert_paged(&broker, "/dead-letters/m", links, 120).await;
    let keys = downloaded_keys(&broker, "/dead-letters/m", "Download these dead letters").await;
    assert_eq!(keys.len(), 50);
    let overview = open(&broker, "/").await.body;
    let (_, problem) = overview.split_once("120 open in m.dlq").unwrap();
    assert!(problem.split("View records").next().unwrap().contains("rejected: "), "{problem}");

    let first = "/dead-letters/m/0/0";
    let shown = async |path: &str, text: &str| {
        let page = async || Some(open(&broker, path).await.body).filter(|page| page.contains(text));
        until(text, page).await
    };
    submit(&broker, &format!("{first}/redrive"), "").await;
    let page = shown(first, "and failed again").await;
    assert!(!page.contains("no action is needed"), "{page}");
    let second = target(&page, "its new dead letter").unwrap();
    broker.deploy("m", World::Consumer, &component, "--config fixed=yes").await;
    submit(&broker, &format!("{second}/redrive"), "").await;
    shown(&second, "no action is needed").await;
}
