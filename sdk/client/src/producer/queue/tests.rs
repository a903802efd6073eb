//! Tests of the queue: which batches are sent when, and in which order.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use logmill_model::{Csn, Epoch, Offset, ShardId, Timestamp};
use logmill_wire::Ack;
use proptest::prelude::*;

use super::*;

mod idempotent;

/// Six of these tests' records fill a batch.
fn options() -> ProducerOptions {
    ProducerOptions {
        batch_bytes: 200,
        in_flight: 3,
        buffer_bytes: 1 << 20,
        ..ProducerOptions::default()
    }
}

fn record(value: usize) -> Record {
    Record { value: Some(value.to_string().into()), ..Record::default() }
}

fn only(frame: &Outgoing) -> &Part {
    let [only] = &frame.parts[..] else { panic!("{frame:?} is not one batch") };
    only
}

fn values(frame: &Outgoing) -> Vec<usize> {
    let batch = only(frame).batch.plain().unwrap();
    let value = |record: Record| String::from_utf8(record.value.unwrap().to_vec()).unwrap();
    batch.to_records().map(|(_, record)| value(record).parse().unwrap()).collect()
}

fn ack(frame: &Outgoing, base: u64) -> Ack {
    Ack {
        request: frame.request,
        base_offset: Offset(base),
        append_ts: Timestamp(1),
        csn: Csn(1),
        epoch: Epoch(1),
        partition: only(frame).partition,
        shard: ShardId(0),
        is_duplicate: false,
        duplicates: Vec::new(),
    }
}

/// The outcome of a record so far, if any.
fn outcome(handle: &DeliveryHandle) -> Option<Result<crate::Ack, Error>> {
    let mut context = Context::from_waker(Waker::noop());
    match pin!(handle.wait()).poll(&mut context) {
        Poll::Ready(outcome) => Some(outcome),
        Poll::Pending => None,
    }
}

fn push(queue: &mut Queue, target: Target, value: usize) -> (DeliveryHandle, Due) {
    queue.push(target, &record(value), 1).unwrap()
}

/// The permits that the queue has released. These tests don't acquire any.
fn released(queue: &Queue) -> usize {
    queue.room.available_permits() - options().buffer_bytes
}

#[test]
fn a_batch_is_sent_if_its_group_is_idle_and_fills_otherwise() {
    let mut queue = Queue::new(1, &options());
    assert_eq!(push(&mut queue, Target::RoundRobin, 0).1, Due::Now);
    let first = queue.next_batch().unwrap();
    assert_eq!(values(&first), [0]);
    for value in 1..=4 {
        assert_eq!(push(&mut queue, Target::RoundRobin, value).1, Due::Later);
    }
    assert_eq!(queue.next_batch(), None, "a batch that is not full waits for the one before");
    queue.handle_response(first.request, Ok(ack(&first, 0))).unwrap();
    assert_eq!(released(&queue), 1);
    let second = queue.next_batch().unwrap();
    assert_eq!(values(&second), [1, 2, 3, 4]);
    queue.handle_response(second.request, Ok(ack(&second, 1))).unwrap();
    assert_eq!(released(&queue), 1 + 4);
}

/// The group was idle when the first of seven records came; a full batch was sent since.
#[test]
fn a_partial_batch_waits_for_the_full_one_before_it() {
    let mut queue = Queue::new(1, &options());
    for value in 0..7 {
        let _ticket = push(&mut queue, Target::RoundRobin, value);
    }
    let full = queue.next_batch().unwrap();
    assert_eq!(values(&full), [0, 1, 2, 3, 4, 5]);
    assert_eq!(queue.next_batch(), None);
    queue.handle_response(full.request, Ok(ack(&full, 0))).unwrap();
    assert_eq!(values(&queue.next_batch().unwrap()), [6]);
}

#[test]
fn full_batches_are_sent_immediately_up_to_the_limit() {
    let mut queue = Queue::new(1, &options());
    let dues: Vec<_> = (0..40).map(|value| push(&mut queue, Target::RoundRobin, value).1).collect();
    assert!(dues.iter().filter(|due| **due == Due::Now).count() > 3, "{dues:?}");
    let sent: Vec<_> = std::iter::from_fn(|| queue.next_batch()).collect();
    assert_eq!(sent.len(), 3, "the maximum in flight");
    let first: Vec<_> = sent.iter().flat_map(values).collect();
    assert_eq!(first, (0..first.len()).collect::<Vec<_>>());
    queue.handle_response(sent[0].request, Ok(ack(&sent[0], 0))).unwrap();
    assert!(queue.next_batch().is_some());
    assert_eq!(queue.next_batch(), None);
}

#[test]
fn batches_without_keys_are_distributed_over_partitions() {
    let mut queue = Queue::new(3, &options());
    let mut partitions = Vec::new();
    for value in 0..7 {
        let (handle, _) = push(&mut queue, Target::RoundRobin, value);
        let frame = queue.next_batch().unwrap();
        partitions.push(only(&frame).partition);
        queue.handle_response(frame.request, Ok(ack(&frame, 0))).unwrap();
        assert!(outcome(&handle).is_some());
    }
    assert_eq!(partitions, [0, 1, 2, 0, 1, 2, 0]);
}

#[test]
fn a_complete_batch_is_sent_after_earlier_records() {
    let mut queue = Queue::new(1, &options());
    let _ticket = push(&mut queue, Target::RoundRobin, 0);
    let first = queue.next_batch().unwrap();
    let _ticket = push(&mut queue, Target::Partition(0), 1);
    let batch = RecordBatch::from_records([&record(2), &record(3)]).unwrap();
    let _ticket = queue.push_batch(0, batch, None, 100).unwrap();
    let _ticket = push(&mut queue, Target::RoundRobin, 4);
    let second = [queue.next_batch().unwrap(), queue.next_batch().unwrap()];
    assert_eq!(second.each_ref().map(values), [vec![1], vec![2, 3]]);
    queue.handle_response(second[0].request, Ok(ack(&second[0], 1))).unwrap();
    queue.handle_response(first.request, Ok(ack(&first, 0))).unwrap();
    assert_eq!(queue.next_batch(), None, "a batch of its group is still in flight");
    assert_eq!(released(&queue), 2);
    queue.handle_response(second[1].request, Ok(ack(&second[1], 2))).unwrap();
    assert_eq!(released(&queue), 2 + 100);
    assert_eq!(values(&queue.next_batch().unwrap()), [4]);
}

#[test]
fn a_response_without_a_request_is_a_protocol_violation() {
    let mut queue = Queue::new(2, &options());
    let (handle, _) = push(&mut queue, Target::Partition(1), 0);
    let frame = queue.next_batch().unwrap();
    assert!(matches!(
        queue.handle_response(7, Ok(ack(&frame, 0))),
        Err(StreamFailure::Stream(Error::Protocol(_)))
    ));
    let elsewhere = Ack { partition: 0, ..ack(&frame, 0) };
    assert!(matches!(
        queue.handle_response(frame.request, Ok(elsewhere)),
        Err(StreamFailure::Stream(Error::Protocol(_)))
    ));
    assert!(matches!(outcome(&handle), Some(Err(Error::Protocol(_)))));
    assert!(matches!(
        queue.handle_response(frame.request, Ok(ack(&frame, 0))),
        Err(StreamFailure::Stream(Error::Protocol(_)))
    ));
}

#[test]
fn a_failure_distinguishes_sent_from_unsent_records() {
    let mut queue = Queue::new(1, &options());
    let (sent, _) = push(&mut queue, Target::RoundRobin, 0);
    let frame = queue.next_batch().unwrap();
    let unsent: Vec<_> =
        (1..10).map(|value| push(&mut queue, Target::RoundRobin, value).0).collect();
    assert_eq!(queue.outstanding().len(), 3, "one sent, one full, one open");
    let error = Error::Disconnected { code: None, reason: "gone".into() };
    queue.fail(&error);
    assert!(matches!(outcome(&sent), Some(Err(Error::OutcomeUnknown { .. }))));
    for handle in unsent {
        assert_eq!(outcome(&handle), Some(Err(error.clone())));
    }
    assert_eq!(queue.push(Target::RoundRobin, &record(0), 1).unwrap_err(), error);
    assert_eq!(queue.next_batch(), None);
    assert!(queue.outstanding().is_empty());
    assert!(queue.handle_response(frame.request, Ok(ack(&frame, 0))).is_err());
}

#[test]
fn a_record_that_is_too_large_leaves_the_queue_unchanged() {
    let mut queue = Queue::new(1, &options());
    let record =
        Record { value: Some(vec![0; limits::BATCH_BYTES_MAX].into()), ..Record::default() };
    assert!(matches!(queue.push(Target::RoundRobin, &record, 1), Err(Error::Invalid(_))));
    assert!(queue.outstanding().is_empty());
    queue.close();
    assert!(queue.is_settled());
}

#[derive(Debug, Clone)]
enum Step {
    Push(Target),
    PushBatch(u32),
    Send,
    Answer(prop::sample::Index, bool),
}

fn step(partitions: u32) -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (0..partitions).prop_map(|partition| Step::Push(Target::Partition(partition))),
        2 => Just(Step::Push(Target::RoundRobin)),
        1 => (0..partitions).prop_map(Step::PushBatch),
        4 => Just(Step::Send),
        3 => any::<(prop::sample::Index, bool)>().prop_map(|(which, ok)| Step::Answer(which, ok)),
    ]
}

/// Pushes, sends and responds in any order; then sends and responds the rest.
struct Run {
    queue: Queue,
    /// The target of each value, and its handle.
    pushed: Vec<(Target, DeliveryHandle)>,
    out: Vec<Outgoing>,
    /// The values sent to each partition, in order.
    left: Vec<Vec<usize>>,
    permits: usize,
}

impl Run {
    fn push(&mut self, target: Target) {
        let (handle, _) = push(&mut self.queue, target, self.pushed.len());
        self.permits += 1;
        self.pushed.push((target, handle));
    }

    fn push_batch(&mut self, partition: u32) {
        let batch = RecordBatch::from_records([&record(self.pushed.len())]).unwrap();
        let (handle, _) = self.queue.push_batch(partition, batch, None, 5).unwrap();
        self.permits += 5;
        self.pushed.push((Target::Partition(partition), handle));
    }

    fn send(&mut self) -> bool {
        let Some(frame) = self.queue.next_batch() else { return false };
        self.left[only(&frame).partition as usize].extend(values(&frame));
        self.out.push(frame);
        true
    }

    fn respond(&mut self, which: usize, ok: bool) {
        let frame = self.out.remove(which);
        let rejected = || Error::Disconnected { code: None, reason: "refused".into() };
        let response = if ok { Ok(ack(&frame, 0)) } else { Err(rejected()) };
        self.queue.handle_response(frame.request, response).unwrap();
    }
}

proptest! {
    #[test]
    fn every_record_is_sent_once_in_the_order_of_its_group(
        partitions in 1_u32..4,
        steps in prop::collection::vec(step(3), 0..120),
    ) {
        let queue = Queue::new(partitions, &options());
        let left = vec![Vec::new(); partitions as usize];
        let mut run = Run { queue, pushed: Vec::new(), out: Vec::new(), left, permits: 0 };
        for step in steps {
            match step {
                Step::Push(Target::RoundRobin) => run.push(Target::RoundRobin),
                Step::Push(Target::Partition(p)) => run.push(Target::Partition(p % partitions)),
                Step::PushBatch(partition) => run.push_batch(partition % partitions),
                Step::Send => { run.send(); }
                Step::Answer(which, ok) if !run.out.is_empty() => {
                    run.respond(which.index(run.out.len()), ok);
                }
                Step::Answer(..) => {}
            }
            prop_assert!(run.out.len() <= 3);
        }
        run.queue.close();
        while run.send() || !run.out.is_empty() {
            if !run.out.is_empty() {
                run.respond(0, true);
            }
        }
        prop_assert!(run.queue.is_settled());
        prop_assert_eq!(released(&run.queue), run.permits);
        prop_assert!(run.pushed.iter().all(|(_, handle)| outcome(handle).is_some()));
        let mut all: Vec<_> = run.left.concat();
        for left in &run.left {
            let keyless = |value: &&usize| run.pushed[**value].0 == Target::RoundRobin;
            let keyed: Vec<_> = left.iter().filter(|value| !keyless(value)).collect();
            prop_assert!(keyed.is_sorted());
            prop_assert!(left.iter().filter(keyless).is_sorted());
            prop_assert!(partitions > 1 || left.is_sorted());
        }
        all.sort_unstable();
        prop_assert_eq!(all, (0..run.pushed.len()).collect::<Vec<_>>());
    }
}
