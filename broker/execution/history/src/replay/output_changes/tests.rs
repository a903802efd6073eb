//! The corrections that a repair derives from the old and the new outputs of a record.

use super::*;

/// Places all outputs in partition 0, where the cause would have begun to write at offset 100.
#[derive(Default)]
struct FixedPlacement {
    obstacle: Option<Unplaceable>,
}

impl Placement for FixedPlacement {
    fn partition_of(&self, _: &RecordWrite) -> u32 {
        0
    }

    fn first_offset(&mut self, _: &TopicName, _: u32) -> Result<Offset> {
        Ok(Offset(100))
    }

    fn why_unplaceable(&self, _: &TopicName, _: bool) -> Option<Unplaceable> {
        self.obstacle
    }
}

const CAUSE: Cause = Cause {
    repair: 1,
    identity: 7,
    place: LanePlace { time: Timestamp(50), attempts: 3, extra: LanePlace::RECORDED },
    has_moved: false,
};

/// An output such as `a1`, whose first letter is its key.
fn write(value: &'static str) -> RecordWrite {
    let record =
        Record { key: Some(value[..1].into()), value: Some(value.into()), ..Record::default() };
    RecordWrite::new("out".parse().unwrap(), record, 1)
}

/// Outputs that the lane has written from this offset on.
fn written(first_offset: u64, values: &[&'static str]) -> CorrectedOutputs {
    let mut current = Vec::new();
    for (value, offset) in values.iter().zip(first_offset..) {
        current.push(RecordedOutput {
            id: Some(Offset(offset)),
            appended_ts: Some(Timestamp(50)),
            time: Timestamp(50),
            ..write(value).into()
        });
    }
    CorrectedOutputs { current, retracted: Vec::new() }
}

fn change(
    cause: &Cause,
    old: CorrectedOutputs,
    new: &[&'static str],
) -> (CorrectedOutputs, Vec<Correction>) {
    let writes = Vec::from_iter(new.iter().copied().map(write));
    let new = Vec::from_iter(&writes);
    let (outputs, corrections) = correct(cause, old, &new, &mut FixedPlacement::default()).unwrap();
    (outputs, corrections.into_iter().map(|found| found.correction).collect())
}

/// Describes corrections such as `replace 100 a2` and `add a3 before 101`.
fn describe(corrections: &[Correction]) -> Vec<String> {
    let mut lines = Vec::new();
    for Correction { kind, id, place, content, .. } in corrections {
        let value = content.as_ref().and_then(|record| record.value.as_deref()).unwrap();
        let mut words = vec![kind.to_string()];
        if !Correction::is_added_id(*id) {
            words.push(id.to_string());
        }
        words.push(String::from_utf8_lossy(value).into_owned());
        if let Place::Inserted { before, .. } = place {
            words.push(format!("before {before}"));
        }
        lines.push(words.join(" "));
    }
    lines
}

#[test]
fn outputs_are_matched_within_their_key() {
    let (_, corrections) = change(&CAUSE, written(100, &["a1", "b1", "c1"]), &["b1", "a2", "d1"]);
    assert_eq!(describe(&corrections), ["retract 102 c1", "replace 100 a2", "add d1 before 101"]);
    assert_eq!(corrections[1].old_value.as_deref(), Some(&b"a1"[..]));
}

#[test]
fn one_more_output_of_a_key_leaves_the_others_alone() {
    let old = || written(100, &["a1", "a3"]);
    for (new, expected) in [
        (["a0", "a1", "a3"], "add a0 before 100"),
        (["a1", "a2", "a3"], "add a2 before 101"),
        (["a1", "a3", "a4"], "add a4 before 102"),
    ] {
        assert_eq!(describe(&change(&CAUSE, old(), &new).1), [expected]);
    }
}

#[test]
fn repeating_a_repair_corrects_nothing() {
    let new = ["a0", "a2", "b1"];
    for cause in [CAUSE, Cause { has_moved: true, ..CAUSE }] {
        let (outputs, first) = change(&cause, written(200, &["a1", "c1"]), &new);
        assert!(!first.is_empty());
        assert_eq!(change(&cause, outputs, &new).1, []);
    }
}

#[test]
fn a_later_repair_corrects_an_added_output_by_its_id() {
    let (outputs, added) = change(&CAUSE, CorrectedOutputs::default(), &["a1"]);
    let (outputs, replaced) = change(&CAUSE, outputs, &["a2"]);
    let (outputs, retracted) = change(&CAUSE, outputs, &[]);
    let (_, added_again) = change(&CAUSE, outputs, &["a3"]);

    let all = [added, replaced, retracted, added_again].concat();
    let expected =
        ["add a1 before 100", "replace a2 before 100", "retract a2", "add a3 before 100"];
    assert_eq!(describe(&all), expected);
    assert!(all.iter().all(|correction| correction.id == all[0].id));
}

#[test]
fn a_retracted_record_of_the_log_returns_to_its_offset() {
    let (outputs, _) = change(&CAUSE, written(100, &["a1"]), &[]);
    assert_eq!(describe(&change(&CAUSE, outputs, &["a1"]).1), ["add 100 a1"]);
}

#[test]
fn added_outputs_have_different_ids() {
    let ids = |identity| {
        let cause = Cause { identity, ..CAUSE };
        let (_, corrections) = change(&cause, CorrectedOutputs::default(), &["a1", "a1", "b1"]);
        corrections.into_iter().map(|correction| correction.id)
    };
    assert_eq!(ids(1).chain(ids(2)).collect::<HashSet<_>>().len(), 6);
}

#[test]
fn the_unchanged_outputs_of_a_moved_cause_move_with_it() {
    let place = LanePlace { time: Timestamp(20), ..CAUSE.place };
    let moved = Cause { has_moved: true, place, ..CAUSE };
    let (outputs, earlier) = change(&moved, written(200, &["a1"]), &["a1"]);
    assert_eq!(describe(&earlier), ["replace 200 a1 before 100"]);
    assert_eq!((earlier[0].since, earlier[0].time), (Timestamp(20), Timestamp(20)));

    // A reader that applies the move back must begin at the earlier place.
    let (_, back) = change(&CAUSE, outputs, &["a1"]);
    assert_eq!(describe(&back), ["replace 200 a1"]);
    assert_eq!((back[0].since, back[0].time), (Timestamp(20), Timestamp(50)));
}

#[test]
fn an_obstacle_leaves_the_place_unknown() {
    let mut placement = FixedPlacement { obstacle: Some(Unplaceable::Deduplicated) };
    let new = [&write("a2"), &write("c1")];
    let (_, corrections) =
        correct(&CAUSE, written(100, &["a1", "b1"]), &new, &mut placement).unwrap();
    let places = Vec::from_iter(corrections.iter().map(|found| found.correction.place));
    assert_eq!(places, [Place::Unknown(Unplaceable::Deduplicated); 3]);
}
