//! Tests the layouts that states, windows and joins declare, which the broker compares between
//! versions. They are stored, so their words must stay as they are.

use super::*;

/// Returns the layouts that a handler declares, each in one line.
fn declared_by(handle: impl Fn(Message) -> Result<Verdict> + 'static) -> Vec<String> {
    layout::declared();
    driver(&["in"], handle, |_| done()).send("in", record("a", 10, ""));
    layout::declared().iter().map(|layout| layout.trim_end().replace('\n', "; ")).collect()
}

#[test]
fn each_kind_declares_its_lengths_and_types_once() {
    let layouts = declared_by(|message| {
        for _ in 0..2 {
            ValueState::<Vec<(u64, String)>>::new("a").get()?;
        }
        assert_eq!(MapState::<String, f64>::new("b").iter().count(), 0);
        ListState::<bool>::new("c").len()?;
        for verdict in [
            Tumbling::<u64>::new("d", ms(5), |a, b| a + b).in_processing_time().add(1),
            Hopping::<u64>::new("e", ms(6), ms(3), |a, b| a + b).add(1),
            Sessions::<u64>::new("f", ms(7), |a, b| a + b).add(1),
            Collecting::<()>::sessions("g", ms(8)).add(()),
            IntervalJoin::<u64, ()>::new("h", ms(1), Duration::MAX, |_| Ok(None)).left(&message, 1),
            AsOfJoin::<u64, ()>::new("i", |_| Ok(None)).right(&message, ()),
        ] {
            assert_eq!(verdict, done());
        }
        done()
    });
    let expected = [
        "kind: value; type of value: list; type of value[]: tuple of 2; type of value[].0: number; type of value[].1: text",
        "kind: map; type of key: text; type of value: number",
        "kind: list; type of value: boolean",
        "kind: tumbling windows; size: 5 ms; clock: processing time; type of value: number",
        "kind: hopping windows; size: 6 ms; slide: 3 ms; clock: event time; type of value: number",
        "kind: sessions; gap: 7 ms; clock: event time; type of value: number",
        "kind: collecting sessions; gap: 8 ms; clock: event time; type of value: nothing",
        "kind: interval join; bound before: 1 ms; bound after: none; type of left: number; type of right: nothing",
        "kind: as-of join; type of left: number; type of right: nothing",
    ];
    assert_eq!(layouts, expected);
}

#[test]
fn declarations_that_differ_only_in_a_type_or_a_length_are_told_apart() {
    let layouts = declared_by(|_| {
        ValueState::<u64>::new("a").get()?;
        ValueState::<String>::new("a").get()?;
        for size in [5, 6, 5] {
            assert_eq!(Tumbling::<u64>::new("b", ms(size), |a, b| a + b).add(1), done());
        }
        done()
    });
    assert_eq!(layouts.len(), 4, "{layouts:?}");
}

#[test]
fn a_window_that_does_not_end_where_its_length_says_is_not_closed() {
    let windows = |size| Tumbling::<u64>::new("w", ms(size), |a, b| a + b);
    let close = move |timer| emit(&windows(60).close(&timer)?.value);
    let mut driver = driver(&["in"], move |_| windows(10).add(1), close);
    driver.send("in", record("a", 15, ""));
    driver.send("in", record("a", 25, ""));
    assert_eq!(reasons(&mut driver), ["error"]);
    assert_eq!(driver.take_outputs(), []);
}
