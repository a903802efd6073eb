//! Tests the stream library and the test driver; windows and joins against naive models.

mod collecting;
mod layouts;
mod left_joins;
mod sessions;

use std::collections::BTreeMap;
use std::fmt::Debug;

use super::*;
use crate::testing::{Call, EventTime, Input, TestDriver};
use crate::{Claim, Output, idempotency, random};

/// A module of two closures.
struct Module(Box<dyn Fn(Message) -> Result<Verdict>>, Box<dyn Fn(Timer) -> Result<Verdict>>);

impl StreamModule for Module {
    fn init(_: &Config) -> Result<Self> {
        Err("not used".into())
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        self.0(message)
    }

    fn on_timer(&mut self, timer: Timer) -> Result<Verdict> {
        self.1(timer)
    }
}

crate::stream!(Module);

fn driver(
    sources: &[&str],
    handle: impl Fn(Message) -> Result<Verdict> + 'static,
    on_timer: impl Fn(Timer) -> Result<Verdict> + 'static,
) -> TestDriver<Module> {
    TestDriver::new(Module(Box::new(handle), Box::new(on_timer)), sources.iter().copied())
        .with_event_time(EventTime::CreateTime)
}

const fn ms(ms: u64) -> Duration {
    Duration::from_millis(ms)
}

fn record(key: &str, time_ms: u64, value: impl ToString) -> Message {
    Message::new(value.to_string()).with_key(key).with_create_time_ms(time_ms)
}

fn done() -> Result<Verdict> {
    Ok(Verdict::done([]))
}

fn emit(value: &impl Codec) -> Result<Verdict> {
    Ok(Verdict::done([Output::new().value(value.to_bytes()?)]))
}

fn values<T: Codec, M>(driver: &mut TestDriver<M>) -> Vec<T> {
    let outputs = driver.take_outputs();
    outputs.iter().map(|output| T::decode(output.value.as_ref().unwrap()).unwrap()).collect()
}

fn sorted<T: Ord>(mut items: Vec<T>) -> Vec<T> {
    items.sort();
    items
}

fn reasons<M>(driver: &mut TestDriver<M>) -> Vec<&'static str> {
    driver.take_calls().into_iter().filter_map(|call| Some(call.result.err()?.reason)).collect()
}

fn dead_letters<M>(driver: &mut TestDriver<M>) -> Vec<Input> {
    let is_dead = |call: &Call| matches!(call.result, Ok(Verdict::DeadLetter(_)));
    driver.take_calls().into_iter().filter(is_dead).map(|call| call.input).collect()
}

/// Reproducible numbers below a bound.
fn numbers(seed: u64) -> impl FnMut(u64) -> u64 {
    let host = crate::testing::TestHost::new().with_seed(seed);
    let mut numbers = (0..1000).map(|_| random::number()).collect::<Vec<_>>().into_iter();
    drop(host);
    move |bound| numbers.next().unwrap() % bound
}

/// Key, start, end, the set of its records as bits, and whether it is late.
type Closed = (String, u64, u64, u64, bool);

fn emit_window(timer: &Timer, window: Result<Window<u64>>) -> Result<Verdict> {
    let Window { start_ms, end_ms, value, is_late } = window?;
    emit(&(String::decode(&timer.key)?, start_ms, end_ms, value, is_late))
}

fn bit(message: &Message) -> Result<u64> {
    u64::decode(message.value_bytes()?)
}

/// Sends 60 records out of order. `model` gets the key, time, bit and watermark of each, and returns
/// whether it is rejected as late.
fn run_history(
    driver: TestDriver<Module>,
    late: Late,
    below: &mut impl FnMut(u64) -> u64,
    mut model: impl FnMut(&str, u64, u64, u64) -> bool,
) -> Vec<Closed> {
    let grace_ms = below(15);
    let mut driver = driver.with_grace(ms(grace_ms));
    let mut highest_ms = 0_u64;
    for index in 0..60 {
        let key = ["a", "b"][below(2) as usize];
        let time_ms = index * 2 + below(30);
        let is_late = model(key, time_ms, 1 << index, highest_ms.saturating_sub(grace_ms));
        highest_ms = highest_ms.max(time_ms);
        driver.send("in", record(key, time_ms, 1_u64 << index));
        let expected = late.rejection().filter(|_| is_late).unwrap_or(Verdict::Done(Vec::new()));
        assert_eq!(driver.take_calls()[0].result, Ok(expected));
    }
    driver.advance_watermark(u64::MAX);
    assert!(driver.entries("a").is_empty() && driver.entries("b").is_empty());
    sorted(values(&mut driver))
}

const POLICIES: [Late; 3] = [Late::DeadLetter, Late::Drop, Late::Emit];

#[test]
fn tumbling_and_hopping_windows_equal_their_model() {
    for seed in 0..300 {
        let mut below = numbers(seed);
        let late = POLICIES[below(3) as usize];
        let slide = 1 + below(8);
        let size = slide + below(20) * below(2);
        let tumbling = move || Tumbling::new("w", ms(size), |a, b| a + b).late(late);
        let hopping = move || Hopping::new("w", ms(size), ms(slide), |a, b| a + b).late(late);
        let driver = if size == slide && below(2) == 0 {
            let close = move |timer| emit_window(&timer, tumbling().close(&timer));
            driver(&["in"], move |message| tumbling().add(bit(&message)?), close)
        } else {
            let close = move |timer| emit_window(&timer, hopping().close(&timer));
            driver(&["in"], move |message| hopping().add(bit(&message)?), close)
        };
        let mut windows = BTreeMap::<(String, u64), u64>::new();
        let mut expected = Vec::new();
        let actual = run_history(driver, late, &mut below, |key, time, bit, watermark| {
            let mut is_late = true;
            for end in (time + 1..=time + size).filter(|end| end % slide == size % slide) {
                if end > watermark {
                    *windows.entry((key.to_owned(), end)).or_default() += bit;
                    is_late = false;
                } else if late == Late::Emit {
                    expected.push((key.to_owned(), end.saturating_sub(size), end, bit, true));
                }
            }
            is_late
        });
        for ((key, end), bits) in windows {
            expected.push((key, end.saturating_sub(size), end, bits, false));
        }
        assert_eq!(actual, sorted(expected), "seed {seed}");
    }
}

#[test]
fn sessions_equal_their_model() {
    for seed in 0..300 {
        let mut below = numbers(seed);
        let late = POLICIES[below(3) as usize];
        let gap = 1 + below(10);
        let sessions = move || Sessions::new("s", ms(gap), |a, b| a + b).late(late);
        let close = move |timer| emit_window(&timer, sessions().close(&timer));
        let driver = driver(&["in"], move |message| sessions().add(bit(&message)?), close);
        let mut expected = Vec::<Closed>::new();
        let actual = run_history(driver, late, &mut below, |key, time, bit, watermark| {
            let mut new = (key.to_owned(), time, time + gap, bit, false);
            let touches = |old: &mut Closed| {
                old.0 == key && old.2 > watermark && old.1 < time + gap && old.2 > time
            };
            for old in expected.extract_if(.., touches) {
                new = (new.0, new.1.min(old.1), new.2.max(old.2), new.3 + old.3, false);
            }
            let is_late = new.2 <= watermark;
            new.4 = is_late;
            expected.extend((!is_late || late == Late::Emit).then_some(new));
            is_late
        });
        assert_eq!(actual, sorted(expected), "seed {seed}");
    }
}

#[test]
fn panes_may_contain_separators() {
    const HOPS: Hopping<String> = Hopping::new("h", ms(30), ms(10), |a, b| a + &b);
    for text in [";1|", "\\", "\\;1|;"] {
        let close = |timer| emit(&HOPS.close(&timer)?.value);
        let mut driver = driver(&["in"], move |_| HOPS.add(text.to_owned()), close);
        for time_ms in [5, 15, 25, 26, 6, 16] {
            driver.send("in", record("k", time_ms, ""));
        }
        let panes = Vec::<(u64, String)>::decode(&driver.entries("k")["h/00000000000000000030"]);
        assert_eq!(panes.unwrap(), [30, 40, 50].map(|last_ms| (last_ms, text.repeat(2))));
    }
}

#[test]
fn a_record_bridges_two_sessions() {
    const VISITS: Sessions<u64> = Sessions::new("visit", ms(10), |a, b| a + b);
    let close = |timer| emit_window(&timer, VISITS.close(&timer));
    let mut driver = driver(&["in"], |_| VISITS.add(1), close).with_grace(ms(100));
    for time_ms in [0, 18, 28, 9] {
        driver.send("in", record("k", time_ms, ""));
    }
    assert_eq!(driver.entries("k")["visit/00000000000000000020"], b"0|28|3");
    driver.advance_watermark(38);
    assert_eq!(values::<String, _>(&mut driver), ["k|0|28|3|false", "k|28|38|1|false"]);
}

#[test]
fn windows_of_one_module_tell_their_timers_apart() {
    const EVENT: Tumbling<u64> = Tumbling::new("w", ms(10), |a, b| a + b);
    const WALL: Tumbling<u64> = Tumbling::new("w2", ms(1000), |a, b| a + b).in_processing_time();
    let handle = |_| Ok(EVENT.add(1)?.and(WALL.aggregate(|sum| *sum += 100)?));
    let mut driver = driver(&["in"], handle, |timer| {
        let (own, other) = if EVENT.owns(&timer) { (EVENT, WALL) } else { (WALL, EVENT) };
        assert!(other.close(&timer).is_err());
        emit(&own.close(&timer)?.value)
    });
    for time_ms in [1, 2, 10, 3] {
        driver.send("in", record("k", time_ms, ""));
    }
    driver.advance(ms(999));
    assert_eq!(values::<u64, _>(&mut driver), [2]);
    driver.advance(ms(1));
    assert_eq!(values::<u64, _>(&mut driver), [300], "the late record changed neither");
}

#[test]
fn a_window_is_open_until_its_timer_fires() {
    const SHORT: Tumbling<u64> = Tumbling::new("short", ms(10), |a, b| a + b);
    const LONG: Tumbling<u64> = Tumbling::new("sum", ms(100), |a, b| a + b);
    const HOPS: Hopping<u64> = Hopping::new("sums", ms(200), ms(100), |a, b| a + b);
    let on_timer = |timer: Timer| match timer.owner() {
        "short" => {
            let count = SHORT.close(&timer)?.value;
            Ok(LONG.add(count)?.and(HOPS.add(count)?))
        }
        "sum" => emit(&LONG.close(&timer)?.value),
        _ => emit(&HOPS.close(&timer)?.value),
    };
    let mut driver = driver(&["in"], |_| SHORT.add(1), on_timer);
    for time_ms in [1, 11, 12] {
        driver.send("in", record("k", time_ms, ""));
    }
    // The second short window closes with a watermark that has passed the long ones.
    driver.advance_watermark(1000);
    assert_eq!(values::<u64, _>(&mut driver), [3, 3, 3]);
}

#[test]
fn a_redriven_hopping_window_counts_its_records_once_in_each_window() {
    const HOPS: Hopping<u64> = Hopping::new("h", ms(30), ms(10), |a, b| a + b);
    let mut driver = driver(
        &["in"],
        |message| HOPS.add(bit(&message)?),
        |timer| match (timer.at_ms, timer.attempt) {
            (9, 1) => Ok(Verdict::dead_letter("bug")),
            _ => HOPS.close(&timer).and_then(|window| emit(&(window.end_ms, window.value))),
        },
    );
    driver.send("in", record("k", 5, 1));
    driver.send("in", record("k", 15, 2));
    driver.advance_watermark(20);
    let failed = dead_letters(&mut driver).remove(0);
    driver.retry(failed);
    driver.advance_watermark(u64::MAX);
    assert_eq!(values::<(u64, u64), _>(&mut driver), [(20, 2), (10, 1), (20, 1), (30, 3), (40, 2)]);
}

/// Values are a number and some padding. `fails` selects the timers that become dead letters.
fn join_driver(
    before: u64,
    after: u64,
    late: Late,
    fails: fn(&Timer) -> bool,
) -> TestDriver<Module> {
    let join = move || {
        let pair = |pair: Pair<'_, (u64, Vec<u8>), (u64, Vec<u8>)>| {
            let value = (pair.left.0, pair.right.0, pair.is_late).to_bytes()?;
            Ok(Some(Output::new().value(value).header("padding", pair.left.1.clone())))
        };
        IntervalJoin::new("j", ms(before), ms(after), pair).late(late)
    };
    let handle = move |message: Message| {
        let value = (bit(&message)?, message.header("padding").unwrap_or_default().to_vec());
        if message.topic == "l" {
            join().left(&message, value)
        } else {
            join().right(&message, value)
        }
    };
    driver(&["l", "r"], handle, move |timer| {
        if fails(&timer) { Ok(Verdict::dead_letter("bug")) } else { join().resume(&timer) }
    })
}

#[test]
fn joins_equal_their_model() {
    for seed in 0..300 {
        let mut below = numbers(seed);
        let late = POLICIES[below(3) as usize];
        let reach = [0; 2].map(|_| if below(5) == 0 { u64::MAX } else { below(20) });
        let mut driver = join_driver(reach[1], reach[0], late, |_| false).with_grace(ms(below(20)));
        let mut stored = Vec::<(usize, &str, u64, u64)>::new();
        let mut expected = Vec::new();
        let mut late_ids = Vec::new();
        let mut unbounded_without_pair = 0;
        for id in 0..60 {
            let side = below(2) as usize;
            let key = ["a", "b"][below(2) as usize];
            let time = id * 2 + below(30);
            let watermark = driver.watermark_ms();
            driver.send(["l", "r"][side], record(key, time, id));
            let is_late = time < watermark && reach[1 - side] != u64::MAX;
            if is_late && late != Late::Emit {
                assert_eq!(driver.take_calls().pop().unwrap().result.ok(), late.rejection());
                continue;
            }
            let pairs_before = expected.len();
            for (other_side, _, other_time, other) in stored.iter().filter(|old| old.1 == key) {
                let other_last = other_time.saturating_add(reach[*other_side]);
                let matches = time <= other_last && *other_time <= time.saturating_add(reach[side]);
                if *other_side != side && matches && (!is_late || other_last >= watermark) {
                    expected.push(if side == 0 {
                        (id, *other, is_late)
                    } else {
                        (*other, id, is_late)
                    });
                }
            }
            stored.push((side, key, time, id));
            if is_late && reach[side] == u64::MAX {
                unbounded_without_pair += usize::from(expected.len() == pairs_before);
            } else if is_late {
                late_ids.push(id);
            }
        }
        late_ids.retain(|id| expected.iter().all(|pair| pair.0 != *id && pair.1 != *id));
        assert_eq!(
            sorted::<(u64, u64, bool)>(values(&mut driver)),
            sorted(expected),
            "seed {seed}"
        );
        driver.advance_watermark(u64::MAX);
        let reported = dead_letters(&mut driver).len();
        assert_eq!(reported, late_ids.len() + unbounded_without_pair, "seed {seed}");
        let kept = stored.iter().filter(|old| old.1 == "a" && reach[old.0] == u64::MAX);
        assert_eq!(driver.entries("a").len(), kept.count(), "seed {seed}");
    }
}

#[test]
fn a_hot_key_is_joined_in_steps_before_its_records_expire() {
    for (count, padding) in [(3500, 0), (30, 300_000)] {
        let mut driver = join_driver(0, 10, Late::DeadLetter, |_| false);
        for id in 0..count {
            driver.send("l", record("k", 5, id).with_header("padding", vec![0; padding]));
        }
        driver.send("l", record("other", 100, 0));
        driver.send("r", record("k", 15, 7));
        let expected: Vec<_> = (0..count).map(|id| (id, 7_u64, false)).collect();
        assert_eq!(sorted(values::<(u64, u64, bool), _>(&mut driver)), expected);
        let calls = driver.take_calls();
        assert!(calls.iter().filter(|call| matches!(call.input, Input::Timer(_))).count() >= 3);
        driver.send("r", record("other", 100, 0));
        assert_eq!(driver.entries("k").len(), 0);
    }
}

#[test]
fn records_between_the_steps_of_a_join_are_paired_once() {
    for seed in 0..10 {
        let mut below = numbers(seed);
        let mut driver =
            join_driver(50, 50, Late::DeadLetter, |timer| timer.attempt == 1).with_grace(ms(50));
        let mut failed = Vec::new();
        for id in 0..24 {
            let message = record("k", below(50), id).with_header("padding", vec![0; 300_000]);
            driver.send(["l", "r"][id % 2], message);
            failed.extend(dead_letters(&mut driver));
            if !failed.is_empty() && below(2) == 0 {
                driver.retry(failed.remove(below(failed.len() as u64) as usize));
            }
        }
        assert!(!failed.is_empty());
        for _ in 0..24 {
            failed.extend(dead_letters(&mut driver));
            failed.drain(..).for_each(|input| driver.retry(input));
        }
        let pairs = (0..12_u64).flat_map(|left| (0..12_u64).map(move |right| (left, right)));
        let expected: Vec<_> =
            pairs.map(|(left, right)| (left * 2, right * 2 + 1, false)).collect();
        assert_eq!(sorted::<(u64, u64, bool)>(values(&mut driver)), expected, "seed {seed}");
    }
}

#[test]
fn entries_keep_their_stored_names_and_values() {
    fn stored<M>(driver: &TestDriver<M>, prefix: &str) -> Vec<String> {
        let entries = driver.entries("k").into_iter().filter(|(name, _)| name.starts_with(prefix));
        entries.map(|(name, value)| format!("{name} {}", value.escape_ascii())).collect()
    }
    const SUMS: Tumbling<u64> = Tumbling::new("t", ms(10), |a, b| a + b);
    const HOPS: Hopping<u64> = Hopping::new("h", ms(20), ms(10), |a, b| a + b);
    let handle = |_| Ok(SUMS.add(1)?.and(HOPS.add(1)?));
    let mut windows = driver(&["in"], handle, |timer| match HOPS.owns(&timer) {
        true => emit(&HOPS.close(&timer)?.value),
        false => done(),
    });
    for time_ms in [5, 6, 15] {
        windows.send("in", record("k", time_ms, ""));
    }
    let expected = ["h/00000000000000000020 20|2;30|1;", "t/00000000000000000020 1"];
    assert_eq!(stored(&windows, ""), expected);
    drop(windows);

    let mut join = join_driver(10, 10, Late::DeadLetter, |_| true);
    (0..=1000).for_each(|_| join.send("l", record("k", 5, 1)));
    join.send("r", record("k", 5, 2));
    let name = "right/00000000000000000005/r/0/0";
    // Offsets sort as text, so 999 is the last.
    let value = "j/left/00000000000000000005/l/0/998|2|";
    assert_eq!(stored(&join, "j/left/")[0], "j/left/00000000000000000005/l/0/0 |1|");
    assert_eq!(stored(&join, "j/right/"), [format!("j/{name} {value}")]);
    let Input::Timer(timer) = dead_letters(&mut join).remove(0) else { unreachable!("a timer") };
    assert_eq!(timer.name, format!("j/resume/{name}"));
    assert_eq!(timer.value, format!("false|{value}").as_bytes());
}

#[test]
fn values_survive_their_encoding() {
    fn check<T: Codec + PartialEq + Debug>(value: &T) {
        assert_eq!(T::decode(&value.to_bytes().unwrap()).as_ref(), Ok(value));
    }
    let mut below = numbers(0);
    for _ in 0..40 {
        let mut bytes =
            || (0..below(5)).map(|_| b"|;\\a\xff"[below(5) as usize]).collect::<Vec<_>>();
        check(&(vec![(bytes(), bytes()), (bytes(), Vec::new())], (), -1_i64, 0.1_f64, bytes()));
    }
    check(&vec![vec![], vec![String::new()]]);
    assert!(<(u64, u64)>::decode(b"1").is_err());
    assert!(Vec::<String>::decode(b"a\\").is_err());
}

#[test]
fn a_value_expires_after_its_last_write() {
    const COUNT: ValueState<u64> = ValueState::new("count").ttl(TimeDomain::Event, ms(10));
    let mut driver = driver(&["in"], |_| emit(&COUNT.update(|count| *count += 1)?), |_| done());
    for time_ms in [100, 0, 110] {
        driver.send("in", record("k", time_ms, ""));
    }
    driver.advance_watermark(120);
    assert_eq!(driver.entries("k")["count"], b"3");
    driver.advance_watermark(121);
    assert_eq!((driver.entries("k").len(), driver.take_calls().len()), (0, 3));
}

#[test]
fn a_map_is_scanned_in_the_order_of_its_keys() {
    const MAP: MapState<u64, u64> = MapState::new("m");
    let handle = |_| {
        keyed::set("m", "a neighbor", None);
        keyed::set("m2/1", "another", None);
        (0..2500).rev().try_for_each(|key| MAP.set(&key, &(key * 2)))?;
        assert_eq!((MAP.set_if_absent(&9, &0)?, MAP.get(&9)?), (false, Some(18)));
        MAP.delete(&10);
        assert!(MAP.iter().map(|pair| pair.unwrap().0).eq((0..2500).filter(|key| *key != 10)));
        assert_eq!(MAP.range(9..12).collect::<Result<Vec<_>>>()?, [(9, 18), (11, 22)]);
        assert_eq!(MAP.range(10..=11).collect::<Result<Vec<_>>>()?, [(11, 22)]);
        MAP.set_until(&1, &7, Due::timer(TimeDomain::Event, 0))?;
        done()
    };
    let mut driver = driver(&["in"], handle, |timer| emit(&MAP.fired(&timer)?));
    driver.send("in", record("k", 1, ""));
    assert_eq!(values::<(u64, u64), _>(&mut driver), [(1, 7)]);
}

#[test]
fn a_table_has_the_latest_value_of_each_key() {
    let handle =
        |message: Message| emit(&Table::<u64>::new(message.text()?).get("eur")?.unwrap_or(0));
    let mut driver = driver(&["in"], handle, |_| done()).with_table("rates");
    for value in [Some("3"), None, Some("x")] {
        driver.send("rates", Message { value: value.map(Into::into), ..record("eur", 0, "") });
        driver.send("in", Message::new("rates"));
    }
    driver.send("in", Message::new("other"));
    assert_eq!(reasons(&mut driver), ["error", "not-granted"]);
    assert_eq!(values::<u64, _>(&mut driver), [3, 0]);
}

#[test]
fn timers_fire_by_clock_time_key_and_name() {
    let handle = |_| {
        for (name, at_ms) in [("y", 1), ("x", 1), ("z", 0)] {
            keyed::set(name, "", Some(Due::timer(TimeDomain::Event, at_ms)));
        }
        if keyed::event_time_ms() == 2 {
            keyed::set("wall", "", Some(Due::timer(TimeDomain::Processing, 9)));
        }
        done()
    };
    let mut driver = driver(&["l", "r"], handle, |timer| emit(&(timer.key, timer.name)));
    driver.send("l", record("b", 50, ""));
    driver.send("r", record("b", u64::MAX, ""));
    assert_eq!(driver.watermark_ms(), 0, "a time far in the future moves no watermark");
    driver.send("r", record("a", 2, ""));
    let expected = ["a|wall", "a|z", "b|z", "a|x", "a|y", "b|x", "b|y"];
    assert_eq!(values::<String, _>(&mut driver), expected);
}

#[test]
fn the_driver_fails_attempts_as_the_broker_does() {
    let set = |name: &str, at_ms| {
        keyed::set(name, "", Some(Due::timer(TimeDomain::Processing, at_ms)));
        done()
    };
    let handle = move |message: Message| match message.text()? {
        "large" => {
            (0..3).for_each(|name| keyed::set(&name.to_string(), vec![0; 1 << 20], None));
            done()
        }
        name => set(name, 0),
    };
    let on_timer =
        move |timer: Timer| set(&timer.name, timer.at_ms + u64::from(timer.name == "storm"));
    let mut driver = driver(&["in"], handle, on_timer);
    driver.send("in", Message::new("no key"));
    for value in ["large", "stuck", "storm"] {
        driver.send("in", record("k", 0, value));
    }
    let mut driver = driver.with_event_time(EventTime::Header("time"));
    driver.send("in", record("k", 0, ""));
    let expected =
        ["missing-key", "state-limit", "invalid-output", "invalid-output", "invalid-record"];
    assert_eq!(reasons(&mut driver), expected);
    assert_eq!(driver.entries("k").len(), 0);
}

/// The other SDKs raise an exception for these mistakes, so the scenarios cannot have them.
#[test]
fn the_driver_limits_claims_and_random_bytes() {
    let handle = |message: Message| {
        match message.text()? {
            "random" => assert!(!random::bytes((1 << 20) + 1).is_empty()),
            key => assert_eq!(idempotency::claim_key(key), Claim::First),
        }
        done()
    };
    let mut driver = driver(&["in"], handle, |_| done());
    for value in ["", "k".repeat(1025).as_str(), "random"] {
        driver.send("in", Message::new(value));
    }
    assert_eq!(reasons(&mut driver), ["missing-key", "invalid-output", "trap"]);
}
