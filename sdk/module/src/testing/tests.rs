//! Tests of the host and the driver. The scenarios compare further rules with the broker.

use std::time::Duration;

use super::{Call, TestDriver, TestHost};
use crate::http::Response;
use crate::log::Level;
use crate::prelude::*;

/// A consumer whose handler is a function.
struct Handler(fn(Message) -> Result<Verdict>);

impl Consumer for Handler {
    fn init(_: &Config) -> Result<Self> {
        Err("the tests create it".into())
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        self.0(message)
    }
}

fn driver(handle: fn(Message) -> Result<Verdict>) -> TestDriver<Handler> {
    let mut driver = TestDriver::for_consumer(Handler(handle), ["in"]);
    driver.respond("*", Ok(Response::new(200, "ok")));
    driver
}

fn only_call(driver: &mut TestDriver<Handler>) -> Call {
    let [call] = driver.take_calls().try_into().unwrap();
    call
}

#[test]
fn only_the_last_run_has_effects() {
    let mut driver = driver(|_| {
        info!("started");
        let runs = state::get("runs").unwrap_or_default();
        state::set("runs", [runs, b"x".to_vec()].concat());
        http::post("https://example.com/log").send();
        http::get("https://example.com/a").fetch("a")?;
        http::get("https://example.com/b").fetch("b")?;
        Ok(Verdict::done([]))
    });
    driver.send("in", Message::new(""));
    assert_eq!(only_call(&mut driver).fetches.len(), 2);
    let host = driver.host();
    assert_eq!((host.log().len(), host.requests().len()), (1, 1));
    assert_eq!(host.state()["runs"], b"x");
}

#[test]
fn a_retry_builds_a_pinned_call_from_the_same_time_and_random_bytes() {
    let mut driver = driver(|message| {
        let body = format!("{} {}", clock::now_ms(), random::uuid());
        http::post("https://example.com/charges").body(body).fetch("charge")?;
        if message.attempt == 1 {
            return Ok(Verdict::retry("once"));
        }
        Ok(Verdict::done([Output::new().value(clock::now_ms().to_string())]))
    });
    driver.send("in", Message::new(""));
    let failed = only_call(&mut driver).input;
    driver.advance(Duration::from_secs(1));
    driver.retry(failed);
    assert_eq!(only_call(&mut driver).fetches, []);
    assert_eq!(driver.take_outputs(), [Output::new().value(driver.now_ms().to_string())]);
}

#[test]
fn a_consumer_has_a_state_for_each_source() {
    let handler = Handler(|_| {
        let is_set = state::get("seen").is_some();
        state::set("seen", "");
        Ok(Verdict::done([Output::new().value(is_set.to_string())]))
    });
    let mut driver = TestDriver::for_consumer(handler, ["a", "b"]);
    for topic in ["a", "b", "a"] {
        driver.send(topic, Message::new(""));
    }
    let expected = ["false", "false", "true"].map(|text| Output::new().value(text));
    assert_eq!(driver.take_outputs(), expected);
}

#[test]
fn a_call_takes_the_oldest_unused_response_and_then_the_last_one_again() {
    let host = TestHost::new();
    host.respond("page-*", Ok(Response::new(200, "")));
    host.respond("page-*", Ok(Response::new(404, "")));
    let status = |name| http::get("https://example.com").fetch(name).unwrap().status;
    assert_eq!(["page-1", "page-2", "page-3"].map(status), [200, 404, 404]);
    assert_eq!(host.fetches().len(), 3);
}

#[test]
#[should_panic(expected = "call \"price\" has no response")]
fn a_call_without_a_response_fails_the_test() {
    let _host = TestHost::new();
    let _result = http::get("https://example.com").fetch("price");
}

#[test]
fn a_host_applies_until_it_is_dropped() {
    let host = TestHost::new().at_ms(5).with_seed(1);
    warn!("odd: {}", 3);
    let first = random::bytes(8);
    assert_eq!(clock::now_ms(), 5);
    host.set_now_ms(6);
    assert_eq!(clock::now_ms(), 6);
    assert_eq!(host.take_log(), [(Level::Warn, "odd: 3".to_owned())]);
    assert_eq!(host.log(), []);
    assert_ne!(random::bytes(8), first);
    drop(host);
    assert_eq!(clock::now_ms(), 0);
    warn!("discarded");
    let host = TestHost::new().with_seed(1);
    assert_eq!((host.log(), random::bytes(8)), (vec![], first));
}

#[test]
fn a_host_keeps_state_until_it_is_dropped() {
    state::set("discarded", "x");
    let by = Position { topic: "t".to_owned(), partition: 1, offset: 2 };
    let host = TestHost::new().with_state("a", "1").with_claimed("old", by.clone());
    assert_eq!(state::get("discarded"), None);
    assert_eq!(state::get_text("a").unwrap().as_deref(), Some("1"));
    state::set("b", [0xff]);
    assert!(state::get_text("b").is_err());
    state::delete("a");
    assert_eq!(host.state().into_iter().collect::<Vec<_>>(), [("b".to_owned(), vec![0xff])]);
    assert_eq!(idempotency::claim_key("old"), Claim::Seen(by));
    assert_eq!(idempotency::claim_key("new"), Claim::First);
    assert_eq!(idempotency::claim_key("new"), Claim::First);
    assert_eq!(host.claims(), ["new"]);
    drop(host);
    assert_eq!(state::get("b"), None);
    assert_eq!(idempotency::claim_key("old"), Claim::First);
}

#[test]
#[should_panic(expected = "an empty key was claimed")]
fn an_empty_key_is_rejected() {
    let _claim = idempotency::claim_key("");
}

#[test]
fn a_rejection_with_retry_after_stands_for_a_call_whose_tries_ran_out() {
    for (status, is_response) in [(403, false), (202, true)] {
        let host = TestHost::new();
        host.respond("a", Ok(Response::new(status, "").with_header("Retry-After", "1")));
        assert_eq!(http::get("https://example.com").fetch("a").is_ok(), is_response, "{status}");
    }
}

#[test]
#[should_panic(expected = "supply the plain body")]
fn a_compressed_response_cannot_be_supplied() {
    let response = Response::new(200, "x").with_header("content-encoding", "gzip");
    TestHost::new().respond("a", Ok(response));
}
