//! Left interval joins and as-of joins.

use super::*;

/// The index of a left record, and that of its partner or 0.
type Row = (u64, u64);

const INTERVAL: IntervalJoin<u64, u64> =
    IntervalJoin::new("interval", ms(2), ms(5), paired).unmatched(unmatched);
const AS_OF: AsOfJoin<u64, u64> = AsOfJoin::new("as-of", paired).unmatched(unmatched);

fn paired(pair: Pair<'_, u64, u64>) -> Result<Option<Output>> {
    let row = (*pair.left, *pair.right).to_bytes()?;
    Ok((!pair.right.is_multiple_of(5)).then(|| Output::new().value(row)))
}

fn unmatched(record: Unmatched<'_, u64>) -> Result<Option<Output>> {
    Ok(Some(Output::new().value((*record.left, 0).to_bytes()?)))
}

/// The first attempt of a timer at 1000 fails.
fn join_driver(is_as_of: bool) -> TestDriver<Module> {
    let handle = move |message: Message| match (is_as_of, message.topic == "left") {
        (true, true) => AS_OF.left(&message, bit(&message)?),
        (true, false) => AS_OF.right(&message, bit(&message)?),
        (false, true) => INTERVAL.left(&message, bit(&message)?),
        (false, false) => INTERVAL.right(&message, bit(&message)?),
    };
    let on_timer = move |timer: Timer| match (timer.at_ms, timer.attempt) {
        (1000, 1) => Ok(Verdict::dead_letter("bug")),
        _ if is_as_of => AS_OF.resume(&timer),
        _ => INTERVAL.resume(&timer),
    };
    driver(&["left", "right"], handle, on_timer).with_grace(ms(30))
}

#[test]
fn left_joins_equal_their_models() {
    for seed in 0..100 {
        let (mut below, is_as_of) = (numbers(seed), seed % 2 == 0);
        let mut driver = join_driver(is_as_of);
        let mut sides = [Vec::new(), Vec::new()];
        for index in 1..80 {
            let (side, time) = (below(2) as usize, index * 2 + below(30));
            driver.send(["left", "right"][side], record("k", time, index));
            sides[side].push((time, index));
        }
        driver.advance_watermark(500);
        let mut expected = Vec::<Row>::new();
        for &(time, left) in &sides[0] {
            let rights = sides[1].iter();
            let mut partners: Vec<_> = match is_as_of {
                true => rights.filter(|right| right.0 <= time).max().into_iter().collect(),
                false => {
                    rights.filter(|right| time <= right.0 + 2 && right.0 <= time + 5).collect()
                }
            };
            partners.retain(|right| right.1 % 5 != 0);
            expected.extend(partners.is_empty().then_some((left, 0)));
            expected.extend(partners.iter().map(|right| (left, right.1)));
        }
        assert_eq!(sorted(values::<Row, _>(&mut driver)), sorted(expected), "seed {seed}");
        assert_eq!(driver.entries("k").len(), usize::from(is_as_of), "seed {seed}");
    }
}

#[test]
fn a_pair_in_a_later_step_of_a_scan_is_a_match() {
    let mut driver = join_driver(false);
    (0..1001).for_each(|_| driver.send("right", record("k", 10, 5)));
    driver.send("right", record("k", 11, 2));
    driver.send("left", record("k", 10, 1));
    driver.advance_watermark(500);
    assert_eq!(values::<Row, _>(&mut driver), [(1, 2)]);
    // In a broker, the step must be due before the partners, since the watermark may pass them meanwhile.
    let last = driver.take_calls().pop().unwrap().input;
    assert!(matches!(last, Input::Timer(Timer { at_ms: ..10, .. })), "{last:?}");
}

#[test]
fn a_redriven_timer_has_its_result_or_is_late() {
    for (is_as_of, time, versions, expected) in [
        (false, 995, &[][..], &[(1, 0)][..]),
        (true, 1000, &[900], &[(1, 2)]),
        (true, 1000, &[1100], &[(1, 0)]),
        (true, 1000, &[900, 1100], &[]),
    ] {
        let mut driver = join_driver(is_as_of);
        driver.send("left", record("k", time, 1));
        versions.iter().for_each(|time| driver.send("right", record("k", *time, 2)));
        driver.advance_watermark(2000);
        let timer = dead_letters(&mut driver).remove(0);
        driver.retry(timer);
        assert_eq!(values::<Row, _>(&mut driver), expected);
        assert_eq!(dead_letters(&mut driver).len(), 1 - expected.len());
    }
}
