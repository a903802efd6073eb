//! Tests that paging through a search finds each match once.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use logmill_log::faulty::FaultyStorage;
use logmill_log::{JournalStore, Settings};
use logmill_model::{
    Offset, Record, RecordBatch, Search, SearchCursor, SearchMatch, SearchPage, TopicName,
    TopicPolicy,
};
use logmill_state::testing::stored_batch;
use logmill_wire::{PartitionDescription, TimelineQuery};
use tempfile::TempDir;

use super::scan::{Merge, Scanner};
use crate::{CatalogError, Engine, Error, Options, ScanQuota};

fn topic() -> TopicName {
    "t".parse().unwrap()
}

fn record(number: u64) -> Record {
    let value = format!(r#"{{"n":{number},"padding":"{}"}}"#, "x".repeat(2000));
    let key = format!("k{}", number % 4);
    Record { key: Some(key.into()), value: Some(value.into()), ..Record::default() }
}

/// A topic with the numbers below 300 in three partitions, in batches of 10.
async fn start() -> (Engine, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let store = JournalStore::new(Arc::new(FaultyStorage::new()), Settings::default());
    let options = Options::new(Arc::new(store), directory.path().to_owned());
    let engine = Engine::open(options).await.unwrap();
    engine.topics().create(&topic(), 3, TopicPolicy::default()).await.unwrap();
    for index in 0..30_u32 {
        let records: Vec<Record> = (0..10).map(|at| record(u64::from(index) * 10 + at)).collect();
        let batch = RecordBatch::from_records(&records).unwrap();
        engine.topics().produce(&topic(), index % 3, batch).await.unwrap().await.unwrap();
    }
    (engine, directory)
}

fn matching(expression: &str) -> Search {
    Search { expression: Some(expression.to_owned()), ..Search::default() }
}

fn quota(bytes_max: u64) -> ScanQuota {
    ScanQuota::new(bytes_max as usize, |_| {})
}

async fn pages(engine: &Engine, mut search: Search, bytes_max: u64) -> Vec<SearchPage> {
    let mut pages = Vec::new();
    for _ in 0..=300 {
        let page = engine.topics().search(&topic(), &search, &quota(bytes_max)).await.unwrap();
        search.cursor.clone_from(&page.next);
        pages.push(page);
        if search.cursor.is_none() {
            return pages;
        }
    }
    panic!("the search does not end");
}

fn matches(pages: &[SearchPage]) -> Vec<SearchMatch> {
    pages.iter().flat_map(|page| page.matches.clone()).collect()
}

/// The numbers of the matches, in ascending order.
fn numbers(pages: &[SearchPage]) -> Vec<u64> {
    let number = |found: SearchMatch| {
        found.offset.0 / 10 * 30 + u64::from(found.partition) * 10 + found.offset.0 % 10
    };
    let mut numbers: Vec<u64> = matches(pages).into_iter().map(number).collect();
    numbers.sort_unstable();
    numbers
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pages_have_each_match_once_and_newest_first_under_any_limit() {
    let (engine, _directory) = start().await;
    for bytes_max in [1, 50_000, 150_000, u64::MAX] {
        let pages = pages(&engine, matching("value.n >= 100"), bytes_max).await;
        assert_eq!(numbers(&pages), Vec::from_iter(100..300_u64), "{bytes_max}");
        for (index, page) in pages.iter().enumerate() {
            assert!(page.bytes < bytes_max.saturating_add(2100) && page.matches.len() <= 50);
            let later = matches(&pages[index + 1..]);
            let newest_later = later.iter().map(|found| found.append_ts).max();
            let is_ordered = page.matches.iter().all(|found| Some(found.append_ts) >= newest_later);
            assert!(is_ordered || (page.is_unordered && page.is_limited), "{bytes_max}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn key_partition_and_time_narrow_a_search() {
    let (engine, _directory) = start().await;
    let search = Search { key: Some("k1".into()), partition: Some(1), ..matching("value.n < 45") };
    assert_eq!(numbers(&pages(&engine, search, u64::MAX).await), [13, 17, 41]);
    let all = matches(&pages(&engine, Search::default(), u64::MAX).await);
    let (from, to) = (all[250].append_ts, all[50].append_ts);
    let search = Search { from: Some(from), to: Some(to), ..Search::default() };
    let expected = all.iter().filter(|found| (from..to).contains(&found.append_ts)).count();
    assert_eq!(matches(&pages(&engine, search, u64::MAX).await).len(), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failures_are_counted_and_invalid_requests_are_rejected() {
    let (engine, _directory) = start().await;
    let missing = pages(&engine, matching("value.missing == 1"), u64::MAX).await;
    assert!(missing.iter().all(|page| page.failures == 0 && page.matches.is_empty()));
    let pages = pages(&engine, matching("value.n >= 7 && value.n < 'x'"), u64::MAX).await;
    assert_eq!(pages.iter().map(|page| page.failures).sum::<u64>(), 293);
    assert!(pages[0].first_failure.as_ref().unwrap().error.contains("value.n: wrong type"));
    let invalid = engine.topics().search(&topic(), &matching("value.n = 3"), &quota(1)).await;
    assert!(
        matches!(invalid, Err(Error::Catalog(CatalogError::BadExpression(why))) if why.to_string().starts_with("1:9: "))
    );
    let foreign = Search { cursor: Some("1.1.1.1".parse().unwrap()), ..Search::default() };
    let foreign = engine.topics().search(&topic(), &foreign, &quota(1)).await;
    assert!(matches!(foreign, Err(Error::InvalidParameter(_))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cursor_survives_retention() {
    let (engine, _directory) = start().await;
    for partition in 0..2 {
        engine.topics().delete_records(&topic(), partition, Some(Offset(15))).await.unwrap();
    }
    let cursor = Some(SearchCursor(vec![Offset(18), Offset(10)]));
    let pages = pages(&engine, Search { cursor, ..Search::default() }, u64::MAX).await;
    assert_eq!(numbers(&pages), [35, 36, 37]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timeline_is_charged_like_a_search_and_advances_under_any_quota() {
    let (engine, _directory) = start().await;
    let charged = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&charged);
    let unlimited = ScanQuota::new(usize::MAX, move |bytes| {
        counter.fetch_add(bytes, Ordering::Relaxed);
    });
    let page = engine.topics().search(&topic(), &matching("false"), &unlimited).await.unwrap();
    assert_eq!(charged.swap(0, Ordering::Relaxed) as u64, page.bytes);
    let absent = TimelineQuery::new("absent");
    let timeline =
        Box::pin(engine.traces().timeline(&absent, &|_| true, &unlimited)).await.unwrap();
    assert_eq!((timeline.events.len(), timeline.next), (0, None));
    let all: usize = (0..300).map(|number| 2 + record(number).value.unwrap().len()).sum();
    assert_eq!(charged.load(Ordering::Relaxed), all);
    assert!(page.is_limited || page.bytes == all as u64);

    let mut events = 0;
    let mut next = Some(TimelineQuery::new("k1"));
    for _ in 0..=60 {
        let Some(query) = next.take() else { break };
        let page = Box::pin(engine.traces().timeline(&query, &|_| true, &quota(1))).await.unwrap();
        events += page.events.len();
        next = query.after(&page);
    }
    assert_eq!((events, next), (75, None));
}

#[test]
fn a_scan_passes_gaps_and_ignores_records_outside_its_window() {
    let partition = PartitionDescription {
        partition: 0,
        start: Offset(0),
        end: Offset(501),
        stable_end: None,
        bytes: 0,
        lost: 0,
    };
    let merge = Merge::new(&[partition], &Search::default()).unwrap();
    let mut page = SearchPage::default();
    let mut position = merge.next_position(&page).unwrap();
    let batch = RecordBatch::from_records(&[record(0), record(1)]).unwrap();
    let batches = [9, 500, 600].map(|base| stored_batch(Offset(base), batch.clone()));
    let scanner =
        Scanner { topic: topic(), expression: None, key: None, from: None, bytes_max: u64::MAX };
    // A time slice may end after any record.
    for _ in 0..3 {
        scanner.scan(&batches, Offset(10), &mut position, &mut page);
    }
    let offsets: Vec<u64> = page.matches.iter().map(|found| found.offset.0).collect();
    assert_eq!((offsets, position.before), (vec![500, 10], Offset(10)));
}
