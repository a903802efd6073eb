//! Collecting windows and lists, with timers that fail.

use super::*;

/// The start, the end, whether it is late, and the time and index of each record.
type Collected = (u64, u64, bool, Vec<(u64, u64)>);

fn redrive(driver: &mut TestDriver<Module>) {
    for _ in 0..1000 {
        let mut timers = dead_letters(driver);
        timers.retain(|input| matches!(input, Input::Timer(_)));
        if timers.is_empty() {
            return;
        }
        timers.into_iter().rev().for_each(|timer| driver.retry(timer));
    }
    panic!("timers keep failing");
}

#[test]
fn collecting_windows_equal_their_model_across_redrives() {
    for seed in 0..150 {
        let mut below = numbers(seed);
        let (late, size) = (POLICIES[below(3) as usize], 1 + below(20));
        let slide = [None, Some(size), Some(1 + below(size))][seed as usize % 3];
        let windows = move || match slide {
            Some(slide) => Collecting::<(u64, u64)>::hopping("w", ms(size), ms(slide)).late(late),
            None => Collecting::sessions("w", ms(size)).late(late),
        };
        let handle =
            move |message: Message| windows().add((message.create_time_ms, bit(&message)?));
        let on_timer = move |timer: Timer| {
            windows().close(&timer, |window| match (timer.attempt, window.end_ms % 7) {
                (1, 0..3) => Ok(Verdict::dead_letter("bug")),
                _ => {
                    emit(&(window.start_ms, window.end_ms, window.is_late, window.value.to_vec()?))
                }
            })
        };
        let mut driver = driver(&["in"], handle, on_timer).with_grace(ms(below(20)));
        let mut expected = Vec::<Collected>::new();
        for index in 0..60 {
            let (time, watermark) = (20 + index * (seed % 5) + below(40), driver.watermark_ms());
            let is_start =
                |start: &u64| slide.map_or(*start == time, |slide| start.is_multiple_of(slide));
            for start in (time + 1 - size..=time).filter(is_start) {
                let mut new = (start, start + size, start + size <= watermark, vec![(time, index)]);
                let merges = |old: &mut Collected| {
                    old.1 > watermark.max(time)
                        && if slide.is_some() { old.0 == start } else { old.0 < time + size }
                };
                for old in expected.extract_if(.., merges) {
                    new = (
                        new.0.min(old.0),
                        new.1.max(old.1),
                        false,
                        sorted([old.3, new.3].concat()),
                    );
                }
                expected.extend((!new.2 || late == Late::Emit).then_some(new));
            }
            driver.send("in", record("k", time, index));
            if below(20) == 0 {
                redrive(&mut driver);
            }
        }
        driver.advance_watermark(1000);
        redrive(&mut driver);
        assert_eq!(sorted(values::<Collected, _>(&mut driver)), sorted(expected), "seed {seed}");
        assert_eq!(driver.entries("k"), BTreeMap::new(), "seed {seed}");
    }
}

/// With the longest key, deleting 1,000 entries is twice the changes of a call.
#[test]
fn large_windows_and_lists_are_deleted_in_steps_that_may_fail() {
    const WINDOWS: Collecting<u64> = Collecting::hopping("w", ms(2000), ms(1000));
    const LIST: ListState<u64> = ListState::new("list");
    let handle = |message: Message| {
        LIST.push(&bit(&message)?)?;
        WINDOWS.add(bit(&message)?)
    };
    let mut driver = driver(&["in"], handle, |timer| match timer.attempt {
        1 => Ok(Verdict::dead_letter("bug")),
        _ if LIST.owns(&timer) => LIST.resume(&timer),
        _ => WINDOWS.close(&timer, |window| {
            assert!(window.value.to_vec()?.into_iter().eq(0..1000));
            let length = LIST.len()?;
            LIST.clear()?;
            emit(&length)
        }),
    });
    let key = "k".repeat(4096);
    (0..1000).for_each(|index| driver.send("in", record(&key, index / 10, index)));
    driver.advance_watermark(2000);
    redrive(&mut driver);
    assert_eq!(values::<u64, _>(&mut driver), [1000, 0]);
    assert_eq!(driver.entries(key), BTreeMap::new());
}

#[test]
fn a_window_cannot_be_dropped() {
    const WINDOWS: Collecting<()> = Collecting::tumbling("w", ms(10));
    let on_timer = |timer| WINDOWS.close(&timer, |_| Ok(Verdict::drop("small")));
    let mut driver = driver(&["in"], |_| WINDOWS.add(()), on_timer);
    driver.send("in", record("k", 0, ""));
    driver.advance_watermark(10);
    assert_eq!(reasons(&mut driver), ["error"]);
}
