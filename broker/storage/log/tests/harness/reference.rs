//! One reference for every implementation of [`Log`]: random appends, gaps, trims and held commits, and
//! reads at any offset.

use std::ops::Range;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, LazyLock};

use logmill_log::{
    Durability, EnvelopePage, Error, ExpectedState, Log, LogStore, LogWriter, NewEntry, StoredBatch,
};
use logmill_model::{Csn, Envelope, Offset, PartitionId, ProducerStamp, Timestamp};
use tokio::runtime::{Builder, Runtime};

use super::{DEADLINE, Ends, batch, entry, mix, partition, partitions, stored};

static RUNTIME: LazyLock<Runtime> =
    LazyLock::new(|| Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap());

/// Blocks on a log future.
pub(crate) fn wait<T>(future: impl Future<Output = T>) -> T {
    RUNTIME.block_on(future)
}

/// Everything that was appended, and where partitions were trimmed to.
#[derive(Default)]
struct Reference {
    batches: Vec<StoredBatch>,
    trimmed: Vec<(PartitionId, Offset)>,
}

impl Reference {
    fn start(&self, id: PartitionId) -> Offset {
        let starts = self.trimmed.iter().filter(|(partition, _)| *partition == id);
        starts.map(|(_, start)| *start).max().unwrap_or_default()
    }

    fn end(&self, id: PartitionId) -> Offset {
        let ends = self.batches.iter().filter(|stored| stored.partition == id);
        ends.map(|stored| stored.envelope.end_offset())
            .max()
            .unwrap_or_default()
            .max(self.start(id))
    }

    fn from(&self, id: PartitionId, from: Offset) -> Vec<&StoredBatch> {
        let from = from.max(self.start(id));
        let is_served =
            |stored: &&StoredBatch| stored.partition == id && stored.envelope.end_offset() > from;
        self.batches.iter().filter(is_served).collect()
    }

    /// Whether both offsets lead to the same batch.
    fn is_same(&self, id: PartitionId, a: Offset, b: Offset) -> bool {
        self.from(id, a).first() == self.from(id, b).first()
    }

    fn bytes_from(&self, id: PartitionId, from: Offset) -> u64 {
        self.from(id, from).iter().map(|stored| stored.bytes() as u64).sum()
    }
}

/// A log under test.
pub(crate) struct Subject {
    log: Arc<dyn Log>,
    writer: Box<dyn LogWriter>,
    hold: Box<dyn Fn(bool)>,
    durable: (SyncSender<Csn>, Receiver<Csn>),
    reference: Reference,
    csn: Csn,
}

impl Subject {
    pub(crate) fn new(
        log: Arc<dyn Log>,
        writer: Box<dyn LogWriter>,
        hold: Box<dyn Fn(bool)>,
    ) -> Self {
        let durable = sync_channel(100);
        let reference = Reference::default();
        let csn = Csn::ZERO;
        Self { log, writer, hold, durable, reference, csn }
    }

    /// Appends a commit of up to three batches, some of them after a gap.
    fn append(&mut self, random: u64) {
        self.csn = self.csn.next();
        let csn = self.csn;
        let mut appends = Vec::new();
        for nth in 0..1 + random % 3 {
            let random = mix(random, nth);
            let id = partition(u32::try_from(random % 4).unwrap());
            let gap = if random.is_multiple_of(7) { random % 5 } else { 0 };
            let values = vec![vec![7; usize::try_from(random % 900).unwrap()]; 1 + nth as usize];
            let base = Offset(self.reference.end(id).0 + gap);
            let stored = stored(id, base, csn, batch(&values));
            let stamp = ProducerStamp { id: 1 + random % 9, epoch: 1, first_sequence: csn.0 };
            let producer = (!random.is_multiple_of(3)).then_some(stamp);
            let stored =
                StoredBatch { envelope: Envelope { producer, ..stored.envelope }, ..stored };
            self.reference.batches.push(stored.clone());
            appends.push(stored);
        }
        let durable = self.durable.0.clone();
        let done = Box::new(move |durability| {
            assert_eq!(durability, Durability::Durable);
            durable.send(csn).unwrap();
        });
        let time = Timestamp(1000 + csn.0);
        self.writer.append(NewEntry { csn, time, appends }, done).unwrap();
    }

    fn wait_for(&self, commits: Range<u64>) {
        for csn in commits {
            assert_eq!(self.durable.1.recv().unwrap(), Csn(csn + 1), "in the order of entries");
        }
        assert_eq!(self.log.durable_csn(), self.csn);
    }

    fn check(&self, random: u64) {
        for id in partitions() {
            let log = &self.log;
            let reference = &self.reference;
            let ends = log.ends(id);
            let start = reference.start(id);
            let end = reference.end(id);
            assert!(ends.start >= start && reference.is_same(id, ends.start, start), "{id}");
            assert_eq!(ends.end, end, "{id}");
            let offset = Offset(ends.start.0 + random % (ends.start.distance_to(end) + 3));
            self.check_read(id, offset, usize::try_from(random % 5000).unwrap());
            assert_eq!(wait(log.read(id, Offset(end.0 + 3), 1)).unwrap(), []);
            if let Some(below) = ends.start.0.checked_sub(1).map(Offset) {
                let read = wait(log.read(id, below, 1));
                assert!(matches!(read, Err(Error::OutOfRange { .. })), "{id}");
                assert_eq!(log.read_tail(id, below, 1), None);
            }
            let entry = wait(log.entry_of(id, offset)).unwrap().map(|entry| entry.csn);
            let batch = reference.from(id, offset).first().map(|stored| stored.envelope);
            let batch = batch.filter(|envelope| envelope.base_offset <= offset);
            assert_eq!(entry, batch.map(|envelope| envelope.csn), "{id} at {offset}");
            let time = Timestamp(1000 + random % (self.csn.0 + 2));
            let from = reference.from(id, start);
            let late = from.iter().find(|stored| stored.envelope.append_ts >= time);
            let late = late.map_or(end, |stored| stored.envelope.base_offset);
            assert!(
                reference.is_same(id, wait(log.offset_at(id, time)).unwrap(), late),
                "{id} at {time}"
            );
            let bytes = random % 9000;
            let retained = wait(log.retained_from(id, bytes)).unwrap();
            let has_enough = reference.bytes_from(id, retained) >= bytes;
            assert!(retained == ends.start || has_enough, "{id} retains {bytes} from {retained}");
            if start == Offset::ZERO {
                assert_eq!(log.partition_bytes(id), reference.bytes_from(id, start), "{id}");
            }
        }
    }

    fn check_read(&self, id: PartitionId, from: Offset, bytes_max: usize) {
        let expected = self.reference.from(id, from);
        let read = wait(self.log.read(id, from, bytes_max)).unwrap();
        assert_eq!(read.is_empty(), expected.is_empty(), "{id} from {from}");
        let tail = self.log.read_tail(id, from, bytes_max);
        for read in [Some(read), tail].iter().flatten() {
            assert!(read.iter().eq(expected.iter().copied().take(read.len())), "{id} from {from}");
            let bytes: usize = read.iter().map(StoredBatch::bytes).sum();
            assert!(read.len() <= 1 || bytes <= bytes_max, "{id}: {bytes} of {bytes_max} bytes");
        }
    }

    pub(crate) fn run(mut self, seed: u64) {
        for step in 0..80 {
            let random = mix(seed, step);
            let before = self.csn.0;
            match random % 8 {
                0 => {
                    let id = partition(u32::try_from(random / 8 % 4).unwrap());
                    let start = self.reference.start(id);
                    let end = self.reference.end(id);
                    let to = Offset(start.0 + random / 32 % (start.distance_to(end) + 2));
                    self.log.trim(id, to);
                    self.reference.trimmed.push((id, to));
                }
                1 => {
                    (self.hold)(true);
                    let ends = self.log.partitions();
                    (0..3).for_each(|nth| self.append(mix(random, nth)));
                    assert_eq!(self.log.partitions(), ends, "held commits are invisible");
                    assert_eq!(self.log.durable_csn(), Csn(before));
                    (self.hold)(false);
                }
                _ => self.append(random),
            }
            self.wait_for(before..self.csn.0);
            self.check(mix(random, 1));
        }
        self.check_envelopes(Csn(seed % 50));
        self.log.forget(partition(0));
        assert_eq!(self.log.ends(partition(0)), Offset::ZERO..Offset::ZERO);
        assert_eq!(wait(self.log.read(partition(0), Offset::ZERO, 1)).unwrap(), []);
        self.writer.close().unwrap();
    }

    fn check_envelopes(&self, after: Csn) {
        let EnvelopePage { envelopes, up_to, is_whole } =
            wait(self.log.envelopes_after(after)).unwrap();
        assert_eq!((up_to, is_whole), (self.csn, true));
        let all = self.reference.batches.iter().map(|stored| (stored.partition, stored.envelope));
        let has_producer = |entry: &(PartitionId, Envelope)| entry.1.producer.is_some();
        let found = envelopes.into_iter().filter(has_producer);
        assert!(all.filter(|entry| entry.1.csn > after && has_producer(entry)).eq(found));
    }
}

/// Checks that a panic of an empty log's writer is reported as fatal.
pub(crate) fn check_panic_of_writer(store: &dyn LogStore) {
    let (report, reported) = sync_channel(1);
    let on_fatal = Arc::new(move |error: &Error| drop(report.try_send(error.clone())));
    let mut opened = wait(store.open(ExpectedState::default(), on_fatal)).unwrap();
    let entry = entry(opened.recovered.last_csn.next(), &mut Ends::default());
    // The writer runs the completion.
    opened.writer.append(entry, Box::new(|_| unreachable!("scripted"))).unwrap();
    let error = reported.recv_timeout(DEADLINE).unwrap();
    assert!(matches!(error, Error::Panicked { task: "writer" }), "{error}");
}
