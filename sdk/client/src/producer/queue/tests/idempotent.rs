//! Tests of batches that are resent, against a model of a broker that checks sequences and
//! rejects some batches, while frames and responses are lost at any moment.

use std::collections::BTreeMap;

use logmill_wire::{ErrorCode, Fault};

use super::*;

/// The broker's state, and the messages in flight in both directions.
#[derive(Default)]
struct Model {
    /// The next sequence of each partition, for the current identity.
    next: BTreeMap<u32, u64>,
    /// The base offsets of that identity's batches, by partition and first sequence.
    known: BTreeMap<(u32, u64), u64>,
    logs: BTreeMap<u32, Vec<usize>>,
    frames: VecDeque<Outgoing>,
    responses: VecDeque<(u64, Result<Ack, Error>)>,
    on_the_way_max: BTreeMap<u32, usize>,
}

impl Model {
    /// Handles the oldest frame. May reject it, because of one of its records or as a whole.
    fn judge(&mut self, rejection: Option<u32>) {
        let Some(frame) = self.frames.pop_front() else { return };
        let part = only(&frame);
        let partition = part.partition;
        let first = part.first_sequence.unwrap();
        let next = self.next.entry(partition).or_default();
        let count = u64::from(part.batch.record_count());
        let rejected = |code| Err(Error::from(Fault::new(code, "refused")));
        let response = if let Some(base) = self.known.get(&(partition, first)) {
            Ok(Ack { is_duplicate: true, ..ack(&frame, *base) })
        } else if first > *next {
            rejected(ErrorCode::SequenceGap)
        } else if first < *next {
            panic!("sequence {first} was sent with a gap or as another batch, expected {next}");
        } else if let Some(number) = rejection {
            let index = number.checked_sub(1).map(|index| index % part.batch.record_count());
            Err(Error::from(Fault::new(ErrorCode::RouterRejected, "refused").at_record(index)))
        } else {
            let log = self.logs.entry(partition).or_default();
            let base = log.len() as u64;
            log.extend(values(&frame));
            self.known.insert((partition, first), base);
            *next += count;
            Ok(ack(&frame, base))
        };
        self.responses.push_back((frame.request, response));
    }

    fn lose(&mut self, queue: &mut Queue) {
        self.frames.clear();
        self.responses.clear();
        queue.suspend(InFlightOutcome::Unknown);
    }

    /// Delivers the oldest response.
    fn deliver(&mut self, queue: &mut Queue) {
        let Some((request, response)) = self.responses.pop_front() else { return };
        match queue.handle_response(request, response) {
            Ok(()) => {}
            Err(StreamFailure::Stream(error)) => panic!("{error}"),
            Err(StreamFailure::Identity(error)) => {
                self.lose(queue);
                (self.next, self.known) = Default::default();
                queue.renew(&error);
            }
        }
    }

    fn send(&mut self, queue: &mut Queue) -> bool {
        let Some(frame) = queue.next_batch() else { return false };
        self.frames.push_back(frame);
        let partition = |frame: &Outgoing| only(frame).partition;
        for at in self.frames.iter().map(partition) {
            let count = self.frames.iter().filter(|frame| partition(frame) == at).count();
            let max = self.on_the_way_max.entry(at).or_default();
            *max = count.max(*max);
        }
        true
    }
}

#[derive(Debug, Clone)]
enum Step {
    Push(Target),
    Send,
    Judge(Option<u32>),
    Deliver,
    Lose,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        10 => (0..2_u32).prop_map(|partition| Step::Push(Target::Partition(partition))),
        3 => Just(Step::Push(Target::RoundRobin)),
        10 => Just(Step::Send),
        8 => prop::option::weighted(0.15, 0..4_u32).prop_map(Step::Judge),
        8 => Just(Step::Deliver),
        1 => Just(Step::Lose),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, ..ProptestConfig::default() })]

    #[test]
    fn records_are_stored_at_most_once_in_order_and_acked_ones_are_at_their_offset(
        steps in prop::collection::vec(step(), 0..250),
    ) {
        let options = ProducerOptions { batch_bytes: 70, in_flight: 40, ..options() };
        let mut queue = Queue::new(2, &options);
        let mut broker = Model::default();
        let mut pushed: Vec<(Target, DeliveryHandle)> = Vec::new();
        for step in steps {
            match step {
                Step::Push(target) => {
                    let value = pushed.len();
                    pushed.push((target, push(&mut queue, target, value).0));
                }
                Step::Send => _ = broker.send(&mut queue),
                Step::Judge(rejection) => broker.judge(rejection),
                Step::Deliver => broker.deliver(&mut queue),
                Step::Lose => broker.lose(&mut queue),
            }
        }
        queue.close();
        while !queue.is_settled() {
            while broker.send(&mut queue) {}
            broker.judge(None);
            broker.deliver(&mut queue);
        }
        prop_assert_eq!(released(&queue), pushed.len(), "each record had one permit");
        prop_assert!(broker.on_the_way_max.values().all(|max| *max <= limits::PRODUCER_BATCHES_MAX));
        let mut positions = BTreeMap::new();
        for (partition, log) in &broker.logs {
            for (offset, value) in log.iter().enumerate() {
                let before = positions.insert(*value, (*partition, offset as u64));
                prop_assert_eq!(before, None, "{} is stored twice", value);
            }
            let pushed = &pushed;
            let group = |target| log.iter().filter(move |value| pushed[**value].0 == target);
            prop_assert!(group(Target::Partition(*partition)).is_sorted());
            prop_assert!(group(Target::RoundRobin).is_sorted());
        }
        for (value, (_, handle)) in pushed.iter().enumerate() {
            let position = positions.get(&value).copied();
            match outcome(handle).expect("it is settled") {
                Ok(ack) => prop_assert_eq!(position, Some((ack.partition, ack.offset.0))),
                Err(Error::Rejected { .. }) => prop_assert_eq!(position, None),
                Err(error) => {
                    let is_unregistered = matches!(error, Error::OutcomeUnknown { .. });
                    prop_assert!(is_unregistered, "{}", error);
                }
            }
        }
    }
}

#[test]
fn an_atomic_append_is_sent_with_nothing_else_in_flight() {
    let mut queue = Queue::new(3, &options());
    let (before, _) = push(&mut queue, Target::Partition(1), 0);
    let first = queue.next_batch().unwrap();
    let batch = |value| RecordBatch::from_records([&record(value)]).unwrap();
    let (handles, _) = queue.push_atomic(vec![(2, batch(1)), (0, batch(2))], 9).unwrap();
    let (_after, _) = push(&mut queue, Target::Partition(2), 3);
    assert_eq!(queue.next_batch(), None, "one is in flight");
    queue.handle_response(first.request, Ok(ack(&first, 0))).unwrap();
    assert!(outcome(&before).is_some());
    let atomic = queue.next_batch().unwrap();
    assert_eq!(queue.next_batch(), None, "an atomic append is in flight");
    // Lost, and sent again with the same sequences.
    queue.suspend(InFlightOutcome::Unknown);
    let again = queue.next_batch().unwrap();
    assert_eq!(again.parts, atomic.parts);
    let partitions: Vec<u32> = again.parts.iter().map(|part| part.partition).collect();
    assert_eq!(partitions, [2, 0]);
    let ack = |partition, base| Ack { request: again.request, partition, ..ack(&first, base) };
    queue.handle_response(again.request, Ok(ack(2, 5))).unwrap();
    assert!(handles.iter().all(|handle| outcome(handle).is_none()));
    assert_eq!(released(&queue), 1);
    queue.handle_response(again.request, Ok(ack(0, 7))).unwrap();
    assert_eq!(released(&queue), 1 + 9);
    assert!(handles.iter().all(|handle| matches!(outcome(handle), Some(Ok(_)))));
    assert_eq!(only(&queue.next_batch().unwrap()).first_sequence, Some(1));
}

#[test]
fn a_fenced_or_expired_producer_reports_unknown_outcomes() {
    let mut queue = Queue::new(1, &options());
    let batch = |value| RecordBatch::from_records([&record(value)]).unwrap();
    let (sent_twice, _) = queue.push_batch(0, batch(0), None, 1).unwrap();
    queue.next_batch().unwrap();
    queue.suspend(InFlightOutcome::Unknown);
    let (sent_once, _) = queue.push_batch(0, batch(1), None, 1).unwrap();
    let first = queue.next_batch().unwrap();
    queue.next_batch().unwrap();
    let unknown = Error::from(Fault::new(ErrorCode::UnknownProducer, "idle"));
    let failure = queue.handle_response(first.request, Err(unknown.clone()));
    assert_eq!(failure, Err(StreamFailure::Identity(unknown.clone())));
    queue.suspend(InFlightOutcome::Unknown);
    queue.renew(&unknown);
    assert_eq!(released(&queue), 1);
    assert!(matches!(outcome(&sent_twice), Some(Err(Error::OutcomeUnknown { .. }))));
    let again = queue.next_batch().unwrap();
    assert_eq!((values(&again), only(&again).first_sequence), (vec![1], Some(0)));
    let fenced = Error::from(Fault::new(ErrorCode::Fenced, "fenced"));
    let failure = queue.handle_response(again.request, Err(fenced.clone()));
    assert_eq!(failure, Err(StreamFailure::Stream(fenced.clone())));
    queue.fail(&fenced);
    let error = outcome(&sent_once).unwrap().unwrap_err();
    assert_eq!((error.code(), error.has_no_side_effects()), (Some(ErrorCode::Fenced), true));
}

#[test]
fn records_before_a_rejected_one_are_resent() {
    let mut queue = Queue::new(1, &options());
    let first = push(&mut queue, Target::RoundRobin, 0).0;
    let alone = queue.next_batch().unwrap();
    let handles: Vec<DeliveryHandle> =
        (1..=4).map(|value| push(&mut queue, Target::RoundRobin, value).0).collect();
    queue.handle_response(alone.request, Ok(ack(&alone, 0))).unwrap();
    let batch = queue.next_batch().unwrap();
    assert_eq!(values(&batch), [1, 2, 3, 4]);
    let rejected = Fault::new(ErrorCode::RouterRejected, "no route").at_record(Some(2));
    queue.handle_response(batch.request, Err(rejected.into())).unwrap();
    let again = queue.next_batch().unwrap();
    assert_eq!((values(&again), only(&again).first_sequence), (vec![1, 2], Some(1)));
    assert!(handles[..2].iter().all(|handle| outcome(handle).is_none()));
    queue.handle_response(again.request, Ok(ack(&again, 1))).unwrap();
    assert_eq!(released(&queue), 1 + 4);
    let offsets =
        [&first, &handles[0], &handles[1]].map(|handle| outcome(handle).unwrap().unwrap().offset.0);
    assert_eq!(offsets, [0, 1, 2]);
    let [rejected_record, later] = [2, 3].map(|at| outcome(&handles[at]).unwrap().unwrap_err());
    assert!(
        !rejected_record.is_retryable() && rejected_record.to_string().ends_with("no route"),
        "{rejected_record}"
    );
    assert!(later.is_retryable() && later.has_no_side_effects(), "{later}");
}
