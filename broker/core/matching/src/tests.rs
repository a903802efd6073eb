//! Compares matchers with a simple reference (A39).

use std::time::{Duration, Instant};

use logmill_model::{Header, Record, RecordBatch};
use proptest::prelude::*;
use proptest::test_runner::{Config, TestRunner};

use super::*;

/// A naive implementation of RabbitMQ's documented semantics.
fn matches_words(pattern: &[&str], words: &[&str]) -> bool {
    match pattern {
        [] => words.is_empty(),
        ["#", rest @ ..] => (0..=words.len()).any(|skipped| matches_words(rest, &words[skipped..])),
        [first, rest @ ..] => words.split_first().is_some_and(|(word, words)| {
            (*first == "*" || first == word) && matches_words(rest, words)
        }),
    }
}

fn words(text: &str) -> Vec<&str> {
    if text.is_empty() { Vec::new() } else { text.split('.').collect() }
}

fn matches(conditions: &RecordConditions, record: &Record) -> bool {
    let key = record.key.as_ref().map_or("", |key| str::from_utf8(key).unwrap());
    let pattern = conditions.pattern.as_deref();
    let has = |(name, value): &(String, String)| {
        record.headers.iter().any(|header| header.name == *name && header.value == value.as_bytes())
    };
    let found = conditions.headers.iter().filter(|header| has(header)).count();
    let wanted = if conditions.any { 1 } else { conditions.headers.len() };
    pattern.is_none_or(|pattern| matches_words(&words(pattern), &words(key))) && found >= wanted
}

/// Direct, fanout and topic bindings, with and without headers: 20,000 random cases; with
/// `LOGMILL_SOAK`, a million, and as many more as fit into its seconds.
#[test]
fn a_matcher_agrees_with_a_simple_one() {
    let seconds = std::env::var("LOGMILL_SOAK").map_or(0, |text| text.parse::<u64>().unwrap());
    let end = Instant::now() + Duration::from_secs(seconds);
    let rounds_min = if seconds > 0 { 50 } else { 1 };
    let word = || prop::sample::select(vec!["a", "b", "", "ab"]);
    let key = prop::option::of(prop::collection::vec(word(), 0..7));
    let part = prop_oneof![2 => word(), 1 => Just("*"), 1 => Just("#")];
    let pattern = prop::option::of(prop::collection::vec(part, 0..6));
    let header = || (prop::sample::select(vec!["x", "y"]), prop::sample::select(vec!["1", "2"]));
    let headers = || prop::collection::vec(header(), 0..4);
    let conditions = (pattern, headers(), any::<bool>()).prop_map(|(pattern, headers, any)| {
        let text = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        RecordConditions {
            pattern: pattern.map(|words| words.join(".")),
            any: any && !headers.is_empty(),
            headers: headers.into_iter().map(text).collect(),
            ..RecordConditions::default()
        }
    });
    let cases = (key, headers(), prop::collection::vec(conditions, 20));
    for _ in (0..).take_while(|round| *round < rounds_min || Instant::now() < end) {
        // A runner cannot be reused after its configured number of cases.
        let config = Config { cases: 1000, failure_persistence: None, ..Config::default() };
        let mut runner = TestRunner::new(config);
        let result = runner.run(&cases, |(key, headers, conditions)| {
            let record = Record {
                key: key.map(|words| words.join(".").into()),
                headers: headers
                    .into_iter()
                    .map(|(name, value)| Header::new(name, value))
                    .collect(),
                ..Record::default()
            };
            let batch = RecordBatch::from_records([&record]).unwrap().plain().unwrap();
            let input = MatchInput::new(batch.iter().next().unwrap());
            for conditions in conditions {
                let matcher = Matcher::new(&conditions).unwrap();
                let matched = matcher.matches("t", &input);
                prop_assert_eq!(matched, Ok(matches(&conditions, &record)), "{:?}", conditions);
            }
            Ok(())
        });
        result.unwrap();
    }
}

#[test]
fn a_literal_key_has_no_wildcards_and_may_be_empty() {
    let literal = |key: &str| {
        Matcher::new(&RecordConditions { key: Some(key.to_owned()), ..Default::default() })
    };
    for (wanted, key, expected) in [
        ("a.*", Some("a.*"), true),
        ("a.*", Some("a.b"), false),
        ("a#", Some("a#"), true),
        ("#", None, false),
        ("", Some(""), true),
        ("", None, true),
        ("", Some("a"), false),
    ] {
        let record = Record { key: key.map(Into::into), ..Record::default() };
        let batch = RecordBatch::from_records([&record]).unwrap().plain().unwrap();
        let input = MatchInput::new(batch.iter().next().unwrap());
        assert_eq!(literal(wanted).unwrap().matches("t", &input), Ok(expected), "{wanted} {key:?}");
    }
    assert!(literal(&"k".repeat(KEY_BYTES_MAX + 1)).is_err());
}
