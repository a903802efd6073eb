//! Compares the producers with a model that keeps everything, also after a restart.

use std::collections::BTreeMap;

use logmill_model::{Compression, Offset};
use proptest::prelude::*;

use super::*;
use crate::internal::ProducersRecord;

const DAY: u64 = 24 * 3600 * 1000;

fn partition(index: u32) -> PartitionId {
    PartitionId::new(TopicId(32), index)
}

fn stamp(id: u64, epoch: u32, first_sequence: u64) -> ProducerStamp {
    ProducerStamp { id, epoch, first_sequence }
}

fn envelope(producer: ProducerStamp, count: u32, csn: u64, time: u64) -> Envelope {
    Envelope {
        base_offset: Offset(csn * 1000),
        append_ts: Timestamp(time),
        csn: Csn(csn),
        producer: Some(producer),
        last_delta: count - 1,
        records: count,
        bytes: 100,
        crc: 0,
        rewritten: false,
        awaits_routing: false,
        has_lineage: false,
        watermark: None,
        compression: Compression::None,
        hops: 0,
        transaction: None,
    }
}

/// A table with one producer that has sent the batches with these numbers, of two records each.
fn with_batches(numbers: std::ops::Range<u64>) -> (Producers, ProducerIdentity) {
    let mut table = Producers::default();
    let identity = table.register(None, 1, Timestamp(0));
    for n in numbers {
        let stamp = stamp(identity.id, identity.epoch, n * 2);
        assert_eq!(
            table.check_sequence(stamp, 2, partition(0), Timestamp(n)),
            Ok(SequenceCheck::Next)
        );
        table.append(partition(0), stamp, sequenced(stamp, &envelope(stamp, 2, n + 1, n)));
    }
    (table, identity)
}

#[test]
fn all_parts_of_the_last_five_kafka_batches_are_known() {
    for (parts, remembered) in [(1, 16), (4, 20), (37, 185), (100, 185)] {
        let (mut table, identity) = with_batches(0..0);
        let part = |number: u64| stamp(identity.id, KAFKA_EPOCHS, number);
        let total = 20 * parts;
        for number in 0..total {
            let envelope = envelope(part(number), 1, 1 + number / parts, 0);
            table.append(partition(0), part(number), sequenced(part(number), &envelope));
        }
        for number in 0..total {
            let check = table.check_sequence(part(number), 1, partition(0), Timestamp(0));
            let is_known = matches!(check, Ok(SequenceCheck::Known(_)));
            assert_eq!(is_known, number >= total - remembered, "{number} of {total}");
        }
    }
}

#[test]
fn each_chunk_of_a_checkpoint_fits_a_batch() {
    const LARGE: u64 = 1 << 40;
    let (mut table, identity) = with_batches(0..0);
    for index in 0..1024 {
        for number in 0..85 {
            let part = stamp(identity.id, KAFKA_EPOCHS, number);
            let batch = sequenced(part, &envelope(part, 1, LARGE, LARGE));
            table.append(partition(index), part, batch);
        }
    }
    let mut total = 0;
    loop {
        let chunk = table.next_chunk(Csn(LARGE), Timestamp(LARGE));
        let records: Vec<_> = chunk.records.iter().map(ProducersRecord::encode).collect();
        assert!(logmill_model::RecordBatch::from_records(&records).is_ok());
        total += records.len();
        if chunk.is_last {
            break;
        }
    }
    assert!(total > 1024, "{total}");
}

#[test]
fn the_last_sixteen_batches_are_known_with_their_offsets() {
    let (table, identity) = with_batches(0..20);
    let check = |n: u64| {
        table.check_sequence(stamp(1, identity.epoch, n * 2), 2, partition(0), Timestamp(9))
    };
    for n in 4..20 {
        let Ok(SequenceCheck::Known(batch)) = check(n) else { panic!("batch {n}: {:?}", check(n)) };
        assert_eq!((batch.base_offset, batch.csn), (Offset((n + 1) * 1000), Csn(n + 1)));
    }
    for n in 0..4 {
        let producer = 1;
        let partition = partition(0);
        let sequence = n * 2;
        assert_eq!(check(n), Err(Rejection::ExpiredDuplicate { producer, partition, sequence }));
    }
    assert_eq!(check(20), Ok(SequenceCheck::Next));
    let gap = |sequence, last| {
        Err(Rejection::SequenceGap { producer: 1, partition: partition(0), sequence, last })
    };
    assert_eq!(check(21), gap(42, Some(39)));
    // Another batch starts there, but has a different length.
    assert_eq!(
        table.check_sequence(stamp(1, 1, 38), 3, partition(0), Timestamp(9)),
        gap(38, Some(39))
    );
    let elsewhere = table.check_sequence(stamp(1, 1, 5), 1, partition(1), Timestamp(9));
    let last = None;
    let gap = Rejection::SequenceGap { producer: 1, partition: partition(1), sequence: 5, last };
    assert_eq!(elsewhere, Err(gap));
}

#[test]
fn a_name_that_registers_again_gets_the_next_epoch_and_fences_the_old_one() {
    let mut table = Producers::default();
    let name: ProducerName = "billing".parse().unwrap();
    let first = table.register(Some(name.clone()), 1, Timestamp(0));
    let sent = stamp(1, 1, 0);
    table.append(partition(0), sent, sequenced(sent, &envelope(sent, 5, 1, 1)));
    let second = table.register(Some(name), 2, Timestamp(2));
    let other = table.register(None, 3, Timestamp(2));
    assert_eq!((first.id, first.epoch), (1, 1));
    assert_eq!((second.id, second.epoch), (1, 2));
    assert_eq!((other.id, other.epoch), (3, 1));
    let check = |stamp| table.check_sequence(stamp, 5, partition(0), Timestamp(3));
    let fenced = Rejection::Fenced { producer: 1, epoch: 1, current: 2 };
    assert_eq!(check(stamp(1, 1, 0)), Err(fenced));
    assert_eq!(check(stamp(1, 2, 0)), Ok(SequenceCheck::Next));
    assert_eq!(check(stamp(1, 3, 1)), Err(Rejection::UnknownProducer(1)));
    assert_eq!(check(stamp(2, 1, 0)), Err(Rejection::UnknownProducer(2)));
}

#[test]
fn a_client_may_bump_its_epoch_per_partition_and_wrap_sequences_at_31_bits() {
    let mut table = Producers::default();
    let identity = table.register(None, 1, Timestamp(0));
    let last = (1 << 31) - 2;
    for (index, epoch, first) in
        [(0, identity.epoch, last), (1, identity.epoch, 0), (0, identity.epoch + 1, 0)]
    {
        let sent = stamp(identity.id, epoch, first);
        table.append(partition(index), sent, sequenced(sent, &envelope(sent, 5, 1, 1)));
        let next = (first + 5) % (1 << 31);
        let check = |epoch, first| {
            table.check_sequence(
                stamp(identity.id, epoch, first),
                5,
                partition(index),
                Timestamp(3),
            )
        };
        assert_eq!(check(epoch, next), Ok(SequenceCheck::Next));
        assert!(matches!(check(epoch, first), Ok(SequenceCheck::Known(_))));
        assert!(matches!(
            check(epoch, next + 1),
            Err(Rejection::SequenceGap { .. } | Rejection::ExpiredDuplicate { .. })
        ));
        assert_eq!(check(epoch + 1, 0), Ok(SequenceCheck::Next));
    }
    let old =
        table.check_sequence(stamp(identity.id, identity.epoch, 3), 5, partition(0), Timestamp(3));
    assert_eq!(old, Err(Rejection::Fenced { producer: 1, epoch: 1, current: 2 }));
    let again =
        table.check_sequence(stamp(identity.id, 1 << 16, 77), 5, partition(2), Timestamp(3));
    assert_eq!(again, Ok(SequenceCheck::Next), "its topic was created again");
    let other =
        table.check_sequence(stamp(identity.id, identity.epoch, 5), 5, partition(1), Timestamp(3));
    assert_eq!(other, Ok(SequenceCheck::Next));
}

/// Kafka clients treat "duplicate" as an acknowledgment.
#[test]
fn a_kafka_batch_that_was_never_stored_is_not_a_duplicate() {
    let mut table = Producers::default();
    let identity = table.register(None, 1, Timestamp(0));
    let kafka = |epoch: u32, first| stamp(identity.id, (1 << 16) + epoch, first);
    let append = |table: &mut Producers, index, sent| {
        table.append(partition(index), sent, sequenced(sent, &envelope(sent, 5, 1, 1)));
    };
    append(&mut table, 0, kafka(0, 0));
    let check = |table: &Producers, index, sent| {
        table.check_sequence(sent, 5, partition(index), Timestamp(3)).map(drop)
    };
    let is_gap = |result| matches!(result, Err(Rejection::SequenceGap { .. }));
    // After a rejected batch, the client bumps its epoch and resends the rest, newest first.
    assert!(is_gap(check(&table, 0, kafka(1, 10))));
    assert_eq!(check(&table, 0, kafka(1, 0)), Ok(()));
    // The broker has forgotten the producer: it begins with the batch that comes first.
    append(&mut table, 1, kafka(0, 40));
    assert!(is_gap(check(&table, 1, kafka(0, 35))));
}

#[test]
fn a_producer_expires_after_seven_idle_days() {
    let (table, identity) = with_batches(0..3);
    let check =
        |time| table.check_sequence(stamp(1, identity.epoch, 6), 1, partition(0), Timestamp(time));
    assert_eq!(check(2 + 7 * DAY), Ok(SequenceCheck::Next));
    assert_eq!(check(3 + 7 * DAY), Err(Rejection::UnknownProducer(1)));
}

#[test]
fn a_full_table_evicts_the_producers_that_were_idle_for_longest() {
    let mut table = Producers { bytes_max: 100_000, ..Producers::default() };
    let mut ids = Vec::new();
    for n in 1..2000_u64 {
        ids.push(table.register(None, n, Timestamp(n)).id);
        let sent = stamp(n, 1, 0);
        table.append(partition(0), sent, sequenced(sent, &envelope(sent, 1, n, n)));
        assert!(table.bytes <= table.bytes_max, "{}", table.bytes);
        let bytes: usize = table.by_id.values().map(Producer::bytes).sum();
        assert_eq!(bytes, table.bytes);
    }
    let known = |id: &u64| table.by_id.contains_key(id);
    let first = ids.iter().position(known).unwrap();
    assert!(first > 1000 && ids[first..].iter().all(known), "the oldest ones are evicted");
    // The next checkpoint deletes their records.
    let chunk = table.next_chunk(Csn(2000), Timestamp(2000));
    assert!(chunk.records.contains(&ProducersRecord::Producer(1, None)));
}

/// A model that keeps everything.
#[derive(Debug, Default)]
struct Model {
    producers: BTreeMap<u64, (u32, Option<ProducerName>, u64)>,
    sent: BTreeMap<(u64, u32, PartitionId), Vec<Sent>>,
}

/// First sequence, count and commit of a batch.
type Sent = (u64, u32, u64);

impl Model {
    fn expected(&self, stamp: ProducerStamp, count: u32, to: PartitionId, time: u64) -> String {
        let ProducerStamp { id, epoch, first_sequence: first } = stamp;
        let Some((current, _, last_time)) = self.producers.get(&id) else {
            return "unknown".into();
        };
        if time - last_time > PRODUCER_IDLE_MS || epoch > *current {
            return "unknown".into();
        }
        if epoch < *current {
            return "fenced".into();
        }
        let sent = self.sent.get(&(id, epoch, to)).map_or(&[][..], Vec::as_slice);
        let next = sent.last().map_or(0, |(first, count, _)| first + u64::from(*count));
        let known = &sent[sent.len().saturating_sub(16)..];
        if first == next {
            return "next".into();
        }
        if let Some((.., csn)) = known.iter().find(|batch| (batch.0, batch.1) == (first, count)) {
            return format!("known {csn}");
        }
        if known.first().is_some_and(|oldest| first < oldest.0) {
            "old".into()
        } else {
            "gap".into()
        }
    }
}

fn describe(result: Result<SequenceCheck<'_>, Rejection>) -> String {
    match result {
        Ok(SequenceCheck::Next) => "next".into(),
        Ok(SequenceCheck::Known(batch)) => format!("known {}", batch.csn),
        Err(Rejection::UnknownProducer(_)) => "unknown".into(),
        Err(Rejection::Fenced { .. }) => "fenced".into(),
        Err(Rejection::ExpiredDuplicate { .. }) => "old".into(),
        Err(Rejection::SequenceGap { .. }) => "gap".into(),
        Err(other) => other.to_string(),
    }
}

#[derive(Debug, Clone)]
enum Step {
    Register(Option<u8>),
    /// A batch of `count` records that begins `off_by` sequences from the next one.
    Send {
        producer: u64,
        older_epoch: bool,
        partition: u32,
        off_by: i64,
        count: u32,
    },
    Wait(u64),
    Checkpoint,
    Restart,
}

fn any_step() -> impl Strategy<Value = Step> {
    let off_by = prop_oneof![6 => Just(0_i64), 2 => -60..0_i64, 1 => 1..4_i64];
    let send = (1..6_u64, prop::bool::weighted(0.1), 0..2_u32, off_by, 1..4_u32).prop_map(
        |(producer, older_epoch, partition, off_by, count)| Step::Send {
            producer,
            older_epoch,
            partition,
            off_by,
            count,
        },
    );
    prop_oneof![
        2 => prop::option::of(0..2_u8).prop_map(Step::Register),
        40 => send,
        1 => prop_oneof![(0..DAY), (6 * DAY..8 * DAY)].prop_map(Step::Wait),
        2 => Just(Step::Checkpoint),
        2 => Just(Step::Restart),
    ]
}

/// The persisted state: `_producers`, and the envelopes of all entries.
#[derive(Default)]
struct Disk {
    topic: Vec<ProducersRecord>,
    envelopes: Vec<(PartitionId, Envelope)>,
}

impl Disk {
    fn rebuilt(&self) -> Producers {
        let mut table = Producers::default();
        self.topic.iter().for_each(|record| table.restore(record.clone()));
        let after = table.checkpoint();
        for (partition, envelope) in
            self.envelopes.iter().filter(|(_, envelope)| envelope.csn > after)
        {
            table.recover(*partition, envelope);
        }
        table
    }

    /// Keeps the last record of each key, as compaction does.
    fn compact(&mut self) {
        let mut last = BTreeMap::new();
        for (at, record) in self.topic.iter().enumerate() {
            last.insert(record.encode().key, at);
        }
        let last: BTreeSet<usize> = last.into_values().collect();
        let records = std::mem::take(&mut self.topic).into_iter().enumerate();
        self.topic =
            records.filter(|(at, _)| last.contains(at)).map(|(_, record)| record).collect();
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn the_table_agrees_with_the_model_also_after_restarts(
        steps in prop::collection::vec(any_step(), 1..300),
    ) {
        let mut table = Producers::default();
        let mut model = Model::default();
        let mut disk = Disk::default();
        let mut csn = 0_u64;
        let mut time = 1_u64;
        let mut ids = 1_u64;
        for step in steps {
            match step {
                Step::Register(name) => {
                    let name: Option<ProducerName> = name.map(|n| format!("n{n}").parse().unwrap());
                    let known = model.producers.iter().find(|(_, (_, known_name, last))| {
                        known_name.is_some() && *known_name == name && time - last <= PRODUCER_IDLE_MS
                    });
                    let expected = known.map_or((ids, 1), |(id, (epoch, ..))| (*id, epoch + 1));
                    let identity = table.register(name.clone(), ids, Timestamp(time));
                    prop_assert_eq!((identity.id, identity.epoch), expected);
                    model.producers.insert(identity.id, (identity.epoch, name, time));
                    (csn, ids) = (csn + 1, ids + 1);
                    disk.topic.push(ProducersRecord::Producer(identity.id, Some(table.by_id[&identity.id].record())));
                }
                Step::Send { producer, older_epoch, partition: index, off_by, count } => {
                    let epoch = model.producers.get(&producer).map_or(1, |state| state.0) - u32::from(older_epoch);
                    let to = partition(index);
                    let sent = model.sent.get(&(producer, epoch, to)).and_then(|batches| batches.last());
                    let next = sent.map_or(0, |(first, count, _)| first + u64::from(*count));
                    let first = next.saturating_add_signed(off_by);
                    let stamp = stamp(producer, epoch, first);
                    let expected = model.expected(stamp, count, to, time);
                    let result = describe(table.check_sequence(stamp, count, to, Timestamp(time)));
                    prop_assert_eq!(&result, &expected);
                    if expected == "next" {
                        csn += 1;
                        let envelope = envelope(stamp, count, csn, time);
                        table.append(to, stamp, sequenced(stamp, &envelope));
                        disk.envelopes.push((to, envelope));
                        model.sent.entry((producer, epoch, to)).or_default().push((first, count, csn));
                        model.producers.get_mut(&producer).unwrap().2 = time;
                    }
                }
                Step::Wait(ms) => time += ms,
                Step::Checkpoint => {
                    let chunk = table.next_chunk(Csn(csn), Timestamp(time));
                    prop_assert!(chunk.is_last);
                    disk.topic.extend(chunk.records);
                    // Entries up to the checkpoint are no longer needed.
                    let checkpoint = table.checkpoint();
                    disk.envelopes.retain(|(_, envelope)| envelope.csn > checkpoint);
                    csn += 1;
                }
                Step::Restart => {
                    disk.compact();
                    table = disk.rebuilt();
                    let bytes: usize = table.by_id.values().map(Producer::bytes).sum();
                    prop_assert_eq!(bytes, table.bytes);
                }
            }
        }
    }
}
