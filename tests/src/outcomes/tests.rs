//! Mutates a correct history in one way at a time, and checks that each mutation is detected.

use logmill_client::{ModuleDigest, Offset, RecordSource};

use super::*;

const MAX_ATTEMPTS: u32 = 3;
const VERBS: [Verb; 8] = [
    Verb::Done(1),
    Verb::Done(2),
    Verb::Drop,
    Verb::Reject,
    Verb::Flaky(2),
    Verb::Fail,
    Verb::Retry,
    Verb::Done(1),
];

type Change = fn(&mut History);

/// Everything that is compared.
struct History {
    order: Order,
    sent: HashMap<u64, Input>,
    inputs: Vec<Found>,
    outputs: Vec<Found>,
    dead_letters: Vec<Found>,
    counts: Counts,
    lag: u64,
}

fn dead_letter(input: &Found, reason: FailureReason, attempts: u32) -> Record {
    let partition = input.partition;
    let offset = Offset(input.offset);
    let source = RecordSource { topic: "in".to_owned(), partition, offset };
    let dead_letter = DeadLetter::new(reason, "", source, "d", 1, ModuleDigest([7; 32]));
    DeadLetter { attempts, ..dead_letter }.attach_to(&input.record)
}

impl History {
    /// Each verb twice, for two keys in two partitions.
    fn correct(order: Order) -> Self {
        let (inputs, outputs, dead_letters) = Default::default();
        let (sent, counts) = Default::default();
        let mut history = Self { order, sent, inputs, outputs, dead_letters, counts, lag: 0 };
        for (id, verb) in (0..16).zip(VERBS.into_iter().cycle()) {
            let partition = u32::try_from(id % 2).unwrap();
            history.add(id, &format!("k{partition}"), verb, partition, 100 + id);
        }
        history
    }

    fn add(&mut self, id: u64, key: &str, verb: Verb, partition: u32, csn: u64) {
        let topic = "in".to_owned();
        let record = record(key, verb.value(id));
        let input = Found { topic, partition, offset: id / 2, csn, record };
        let Expected { dead_letter: expected, counts } = verb.expected(MAX_ATTEMPTS);
        let out = "out".to_owned();
        let dlq = "d.dlq".to_owned();
        for _ in 0..counts.outputs {
            let offset = self.outputs.len() as u64;
            self.outputs.push(Found { topic: out.clone(), partition: 0, offset, ..input.clone() });
        }
        if let Some((reason, attempts)) = expected {
            let record = dead_letter(&input, reason, attempts);
            let offset = self.dead_letters.len() as u64;
            self.dead_letters.push(Found { topic: dlq, partition: 0, offset, csn, record });
        }
        self.counts.add(&counts);
        let acked = Some((partition, input.offset));
        self.sent.insert(id, Input { acked, ..Input::new(key, verb) });
        self.inputs.push(input);
    }

    fn differences(self) -> Vec<String> {
        let mut outcomes = Outcomes {
            deployment: "d".to_owned(),
            source: "in".to_owned(),
            max_attempts: MAX_ATTEMPTS,
            order: self.order,
            inputs: self.sent,
            newest: HashMap::new(),
            differences: Vec::new(),
        };
        self.inputs.iter().for_each(|found| outcomes.add_input(found));
        self.outputs.iter().for_each(|found| outcomes.add_output(found));
        self.dead_letters.iter().for_each(|found| outcomes.add_dead_letter(found));
        outcomes.finish(&self.counts, self.lag)
    }

    fn sent(&mut self, id: u64) -> &mut Input {
        self.sent.get_mut(&id).unwrap()
    }
}

fn index_of(records: &[Found], id: u64) -> usize {
    let begin = format!("{id} ");
    records.iter().position(|found| crate::text(&found.record).starts_with(&begin)).unwrap()
}

#[test]
fn a_correct_history_has_no_difference() {
    for order in [Order::Key, Order::Partition] {
        assert_eq!(History::correct(order).differences(), [""; 0]);
    }
    let mut cut_off = History::correct(Order::Key);
    cut_off.sent(15).acked = None;
    assert_eq!(cut_off.differences(), [""; 0], "an unacknowledged input may be stored");
    let mut lost = History::correct(Order::Key);
    (lost.sent(2).acked, lost.counts.dropped) = (None, 1);
    lost.inputs.remove(2);
    assert_eq!(lost.differences(), [""; 0], "or not");
}

/// A difference as it is reported, and a change of a correct history that causes it.
const DIFFERENCES: [(&str, Change); 20] = [
    ("input 2 was acked at Some((0, 1)), is at None", |history| {
        history.inputs.remove(2);
        history.counts.dropped -= 1;
    }),
    ("input 4 was acked at Some((0, 3)), is at Some((0, 2))", |history| {
        history.sent(4).acked = Some((0, 3));
    }),
    ("input 10 was stored twice", |history| {
        let again = history.inputs[10].clone();
        history.inputs.push(again);
    }),
    ("in/0@1 matches no input: 2 drop", |history| {
        history.sent.remove(&2);
        history.counts.dropped -= 1;
    }),
    ("in/0@8 matches no input: 17 dome", |history| {
        let record = record("k0", "17 dome");
        history.inputs.push(Found { offset: 8, record, ..history.inputs[0].clone() });
    }),
    ("out/0@70 matches no input: 99 done 1", |history| {
        let record = record("k0", "99 done 1");
        history.outputs.push(Found { offset: 70, record, ..history.outputs[0].clone() });
    }),
    ("out/0@9 matches no input: 15 done 1", |history| {
        history.outputs[9].record.key = Some("k0".into());
    }),
    ("input 1 has (1, 0) outputs and dead letters, not (2, 0)", |history| {
        history.outputs.remove(index_of(&history.outputs, 1));
    }),
    ("input 15 has (2, 0) outputs and dead letters, not (1, 0)", |history| {
        history.outputs.push(history.outputs[index_of(&history.outputs, 15)].clone());
    }),
    ("input 10 has (1, 0) outputs and dead letters, not (0, 0)", |history| {
        history.outputs.insert(index_of(&history.outputs, 12) + 1, history.inputs[10].clone());
    }),
    ("input 3 has (0, 0) outputs and dead letters, not (0, 1)", |history| {
        history.dead_letters.remove(index_of(&history.dead_letters, 3));
    }),
    ("input 14 has (0, 2) outputs and dead letters, not (0, 1)", |history| {
        history
            .dead_letters
            .push(history.dead_letters[index_of(&history.dead_letters, 14)].clone());
    }),
    ("is Some((\"trap\", 3, ", |history| {
        let at = index_of(&history.dead_letters, 5);
        history.dead_letters[at].record = dead_letter(&history.inputs[5], FailureReason::Trap, 3);
    }),
    ("is Some((\"retry\", 4, ", |history| {
        let at = index_of(&history.dead_letters, 6);
        history.dead_letters[at].record = dead_letter(&history.inputs[6], FailureReason::Retry, 4);
    }),
    ("\"in\", Some((0, 9)))), expected", |history| {
        let at = index_of(&history.dead_letters, 6);
        let other = Found { offset: 9, ..history.inputs[6].clone() };
        history.dead_letters[at].record = dead_letter(&other, FailureReason::Retry, 3);
    }),
    ("is None, expected Some((\"error\", 3, ", |history| {
        let at = index_of(&history.dead_letters, 5);
        history.dead_letters[at].record = history.inputs[5].record.clone();
    }),
    ("out/0@99 is out of order", |history| {
        // Both have the same key and the same commit.
        let first = index_of(&history.outputs, 4);
        let second = index_of(&history.outputs, 8);
        history.outputs.swap(first, second);
        history.outputs[second].offset = 99;
        (history.outputs[first].csn, history.outputs[second].csn) = (106, 106);
    }),
    ("input 15 was committed too early", |history| {
        let at = index_of(&history.dead_letters, 13);
        history.dead_letters[at].csn = 116;
    }),
    ("the counts are Counts { done: 9, ", |history| history.counts.done += 1),
    ("with a lag of 3", |history| history.lag = 3),
];

#[test]
fn each_difference_is_found() {
    for (expected, change) in DIFFERENCES {
        let mut history = History::correct(Order::Key);
        change(&mut history);
        let found = history.differences();
        assert!(
            found.iter().any(|difference| difference.contains(expected)),
            "{expected}: {found:#?}"
        );
    }
}

#[test]
fn keys_may_overtake_each_other_only_in_order_of_keys() {
    for (order, differences) in [(Order::Key, 0), (Order::Partition, 1)] {
        let mut history = History::correct(order);
        history.add(16, "other", Verb::Done(1), 0, 1);
        assert_eq!(history.differences().len(), differences);
    }
}

#[test]
fn an_input_that_fails_max_attempts_times_is_dead_lettered() {
    assert_eq!(Verb::Flaky(3).expected(4).counts.outputs, 1);
    assert_eq!(Verb::Flaky(3).expected(3), Verb::Fail.expected(3));
}
