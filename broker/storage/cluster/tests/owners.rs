//! Failover between brokers over a store that drops requests and responses.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, sync_channel};
use std::time::Duration;

use crate::harness::faulty_store::{Faults, FaultyStore};
use crate::log::reference::wait;
use crate::log::{batch, mix, partition, stored};
use logmill_cluster::{Bucket, Ownership, Sizes, SlateStore};
use logmill_log::{
    Durability, Error, ExpectedState, Log, LogStore as _, LogWriter, NewEntry, OpenLog,
};
use logmill_model::{Csn, Offset, PartitionId, ShardId, Timestamp};
use object_store::ObjectStore;
use object_store::memory::InMemory;
use object_store::path::Path;

/// A broker that has the log open, or believes so.
struct Owner {
    log: Arc<dyn Log>,
    writer: Box<dyn LogWriter>,
    csn: Csn,
    end: Offset,
    /// The entries in flight, with their values.
    sent: Vec<(u64, Receiver<Durability>)>,
}

impl Owner {
    fn open(objects: &Arc<dyn ObjectStore>, seed: u64) -> Result<Self, Error> {
        let store = FaultyStore::new(Arc::clone(objects), seed);
        let bucket = Bucket::in_store(Arc::clone(&store) as _, Path::default(), "memory:", false);
        let bucket = Arc::new(wait(bucket).unwrap().with_write_interval(Duration::ZERO));
        store.set(Faults { lost: 50, unanswered: 50 });
        let alone = Arc::new(Ownership::alone("memory:"));
        let small = Sizes {
            tail_bytes: 4 << 10,
            chunk_bytes: 2 << 10,
            slice_bytes: 16 << 10,
            keys_bytes: 1 << 20,
        };
        let store = SlateStore::new(bucket, ShardId(0), alone).with_sizes(small);
        let opened = wait(store.open(ExpectedState::default(), Arc::new(|_| {})))?;
        let OpenLog { log, writer, recovered, .. } = opened;
        let csn = recovered.last_csn;
        let end = log.end_offset(partition(0));
        Ok(Self { log, writer, csn, end, sent: Vec::new() })
    }

    fn append(&mut self, value: u64) {
        let end = self.end;
        self.end = end.next();
        self.append_to(partition(0), end, value);
    }

    fn append_to(&mut self, id: PartitionId, at: Offset, value: u64) {
        self.csn = self.csn.next();
        let records = batch(&[value.to_be_bytes().to_vec()]);
        let appends = vec![stored(id, at, self.csn, records)];
        let (done, durability) = sync_channel(1);
        let done = Box::new(move |outcome| done.send(outcome).unwrap());
        let time = Timestamp(1000 + self.csn.0);
        // Fencing is reported through the durability result.
        let _ = self.writer.append(NewEntry { csn: self.csn, time, appends }, done);
        self.sent.push((value, durability));
    }

    /// Returns the values that became durable, in order.
    fn settle(&mut self) -> Vec<u64> {
        let sent = std::mem::take(&mut self.sent).into_iter();
        let durable = sent.filter(|(_, done)| done.recv().unwrap() == Durability::Durable);
        durable.map(|(value, _)| value).collect()
    }

    fn read(&self) -> Vec<u64> {
        let mut next = Offset::ZERO;
        let mut values = Vec::new();
        while next < self.log.end_offset(partition(0)) {
            for stored in wait(self.log.read(partition(0), next, 1 << 20)).unwrap() {
                next = stored.envelope.end_offset();
                let value = stored.record_at(stored.envelope.base_offset).unwrap().unwrap().value;
                values.push(u64::from_be_bytes(value.unwrap()[..].try_into().unwrap()));
            }
        }
        values
    }
}

/// Random steps of two brokers: each appends, also after the other has taken over.
fn run(seed: u64) {
    let objects: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
    let (mut owners, mut acked, mut value): (Vec<Owner>, Vec<u64>, u64) = Default::default();
    for step in 0..30 {
        let random = mix(seed, step);
        if owners.is_empty() || random.is_multiple_of(5) {
            // A failed open is retried by a later step.
            if let Ok(owner) = Owner::open(&objects, random) {
                owners.push(owner);
            }
            continue;
        }
        let nth = usize::try_from(random / 5).unwrap() % owners.len();
        for _ in 0..=random % 7 {
            value += 1;
            owners[nth].append(value);
        }
        acked.extend(owners[nth].settle());
    }
    let last = (0..20).find_map(|n| Owner::open(&objects, mix(seed, n)).ok());
    let read = last.expect("one of twenty tries succeeds").read();
    let mut left = read.iter();
    for value in &acked {
        assert!(
            left.any(|found| found == value),
            "seed {seed}: {value} is lost or reordered in {read:?}"
        );
    }
    assert!(read.is_sorted_by(|a, b| a < b), "seed {seed}: duplicated or reordered: {read:?}");
}

#[test]
fn acknowledged_entries_survive_failovers() {
    crate::log::seeds(3).for_each(run);
}

#[test]
fn emptied_partition_keeps_its_end_offset_and_later_records() {
    let objects: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
    let open = || (0..20).find_map(|n| Owner::open(&objects, n).ok()).unwrap();
    for round in 0..4 {
        let mut owner = open();
        owner.append(round);
        assert_eq!(owner.settle(), [round]);
        owner.log.trim(partition(0), owner.end);
        if round % 2 == 0 {
            // Either the next record is of the same partition, or only its end is left.
            owner.append(100 + round);
        } else {
            owner.append_to(partition(1), Offset(round), 0);
        }
        assert_eq!(owner.settle().len(), 1);
        let next = open();
        let end = owner.end;
        assert_eq!(next.log.end_offset(partition(0)), end, "round {round}");
        let last = wait(next.log.read(partition(0), Offset(end.0 - 1), 1)).unwrap_or_default();
        assert_eq!(last.len(), usize::from(round % 2 == 0), "round {round}");
    }
}

#[test]
fn log_opens_if_the_previous_owners_clock_was_ahead() {
    let objects: Arc<dyn ObjectStore> = Arc::new(InMemory::new());
    let bucket = Bucket::in_store(Arc::clone(&objects), Path::default(), "memory:", false);
    let alone = || Arc::new(Ownership::alone("memory:"));
    let store = SlateStore::new(Arc::new(wait(bucket).unwrap()), ShardId(0), alone());
    let in_2096 = Timestamp(4_000_000_000_000);
    let open = |store: &SlateStore| {
        let opened = wait(store.open(ExpectedState::default(), Arc::new(|_| {}))).unwrap();
        opened.recovered.epoch.0
    };
    // Only the first owner has such a clock.
    assert_eq!(open(&store.clone().with_clock_from(in_2096)), 1);
    assert_eq!(open(&store), 2);
}
