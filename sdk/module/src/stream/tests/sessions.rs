//! Sessions under each of their names, with timers that fail.

use super::*;

/// The start, the end, the text of its records in the order of reduction, and whether it is late.
type Session = (u64, u64, String, bool);

/// The first attempt of each timer fails. A record without a value moves the latest session to its
/// slot, where earlier versions of this crate stored it.
fn session_driver(gap: u64, late: Late) -> TestDriver<Module> {
    let sessions = move || Sessions::new("s", ms(gap), |a: String, b| a + &b).late(late);
    let handle = move |message: Message| {
        if !message.value_bytes()?.is_empty() {
            return sessions().add(message.text()?.to_owned());
        }
        if let Some(value) = keyed::get("s/last") {
            let (_, end, _) = <(u64, u64, String)>::decode(&value)?;
            let due = Due::timer(TimeDomain::Event, end - 1);
            keyed::set(&format!("s/{:020}", end - end % gap), value, Some(due));
            keyed::delete("s/last");
        }
        done()
    };
    driver(&["in"], handle, move |timer| {
        let Window { start_ms, end_ms, value, is_late } = sessions().close(&timer)?;
        assert_eq!(timer.at_ms, end_ms - 1);
        match (timer.attempt, end_ms % 2) {
            (1, 0) => Ok(Verdict::retry("busy")),
            (1, _) => Ok(Verdict::dead_letter("bug")),
            _ => emit(&(start_ms, end_ms, value, is_late)),
        }
    })
}

fn repeat_failed_timers(driver: &mut TestDriver<Module>) {
    for call in driver.take_calls() {
        if matches!(call.input, Input::Timer(Timer { attempt: 1, .. })) {
            driver.retry(call.input);
        }
    }
}

#[test]
fn sessions_equal_their_model_across_failures_and_layouts() {
    for seed in 0..100 {
        let mut below = numbers(seed);
        let late = POLICIES[below(3) as usize];
        let gap = 1 + below(12);
        let disorder = [1, 30, 400][below(3) as usize];
        let mut driver = session_driver(gap, late).with_grace(ms([0, 20, 1000][below(3) as usize]));
        let mut expected = Vec::<Session>::new();
        for index in 0..80 {
            let time = index * 3 + below(disorder);
            let text = format!("{index},").repeat(if below(20) == 0 { 1000 } else { 1 });
            let watermark = driver.watermark_ms();
            let touches = |old: &mut Session| old.1 > watermark.max(time) && old.0 < time + gap;
            let mut new = (time, time + gap, text.clone(), time + gap <= watermark);
            for old in sorted(expected.extract_if(.., touches).collect()).into_iter().rev() {
                new = (new.0.min(old.0), new.1.max(old.1), old.2 + &new.2, false);
            }
            expected.extend((!new.3 || late == Late::Emit).then_some(new));
            driver.send("in", record("k", time, text));
            match below(10) {
                0 => driver.send("in", record("k", time, "")),
                1 => repeat_failed_timers(&mut driver),
                _ => {}
            }
        }
        driver.advance_watermark(u64::MAX);
        repeat_failed_timers(&mut driver);
        assert_eq!(sorted::<Session>(values(&mut driver)), sorted(expected), "seed {seed}");
        assert!(driver.entries("k").is_empty(), "seed {seed}");
    }
}

#[test]
fn a_record_within_the_latest_session_reads_no_other_entry() {
    const VISITS: Sessions<u64> = Sessions::new("s", ms(10), |a, b| a + b);
    let handle = |_| {
        let verdict = VISITS.add(1);
        keyed::set("s/9", "fails a scan", None);
        verdict
    };
    let mut driver = driver(&["in"], handle, |_| done());
    for time_ms in [5, 14, 23, 6] {
        driver.send("in", record("k", time_ms, ""));
    }
    assert_eq!(driver.entries("k")["s/last"], b"5|33|4");
}

#[test]
fn a_new_session_does_not_rewrite_a_large_one() {
    let mut driver = session_driver(10, Late::DeadLetter).with_grace(ms(100));
    for time_ms in [10, 30] {
        driver.send("in", record("k", time_ms, "x".repeat((1 << 20) - "10|20|".len())));
    }
    assert_eq!(driver.entries("k").len(), 2);
}
