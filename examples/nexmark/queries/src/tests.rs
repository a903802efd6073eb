//! Cases that the generator's events rarely have. `check.py` compares all queries with their SQL.

use logmill_module::testing::{EventTime, TestDriver};
use serde_json::Value;

use crate::Nexmark;
use crate::prelude::*;

fn driver(config: &[(&str, &str)], sources: &[&'static str]) -> TestDriver<Nexmark> {
    let module = Nexmark::init(&config.iter().copied().collect()).expect("the config is valid");
    TestDriver::new(module, sources.iter().copied()).with_event_time(EventTime::CreateTime)
}

fn event(time_ms: u64, value: &Value) -> Message {
    Message::new(value.to_string()).with_key("1").with_create_time_ms(time_ms)
}

fn bid(time_ms: u64, price: u64) -> Message {
    let bid = json!({
        "auction": 1, "bidder": 2, "price": price, "channel": "", "url": "", "date_time": time_ms, "extra": "",
    });
    event(time_ms, &bid)
}

#[test]
fn the_winning_bid_may_arrive_before_its_auction() {
    let mut driver = driver(&[("stage", "q9")], &["auction", "bid"]);
    for (time_ms, price) in [(99, 900), (100, 500), (150, 400), (201, 800)] {
        driver.send("bid", bid(time_ms, price));
    }
    let auction = json!({
        "id": 1, "item_name": "", "seller": 3, "category": 10, "date_time": 100, "expires": 200,
    });
    driver.send("auction", event(100, &auction));
    driver.send("auction", Message::new("").with_create_time_ms(1000));
    let [sale] = &driver.take_outputs()[..] else { unreachable!("one auction has closed") };
    let Json(sale) = Json::<Sale>::decode(sale.value.as_ref().expect("a value")).expect("a sale");
    assert_eq!(sale.price, 500);
}

#[test]
fn only_a_lower_bid_of_the_same_window_is_no_candidate() {
    let mut driver = driver(&[("stage", "q7.candidates")], &["bid"]);
    // The last window has the same slot as the first.
    for (time_ms, price, candidates) in [(0, 5, 1), (1, 4, 0), (2, 5, 1), (160_000, 1, 1)] {
        driver.send("bid", bid(time_ms, price));
        assert_eq!(driver.take_outputs().len(), candidates, "at {time_ms}");
    }
}

#[test]
fn an_injected_failure_affects_only_the_first_attempt() {
    let mut driver = driver(&[("stage", "q17"), ("fail_one_in", "1")], &["bid"]);
    driver.send("bid", bid(0, 5));
    assert!(driver.take_outputs().is_empty() && driver.entries("1").is_empty());
    let failed = driver.take_calls().remove(0);
    driver.retry(failed.input);
    assert_eq!(driver.take_outputs().len(), 1);
}
