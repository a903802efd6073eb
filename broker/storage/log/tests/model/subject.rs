//! A real log on a faulty disk. Operations run as the engine does them, and every result is
//! compared with the reference.

use std::time::Duration;

use logmill_log::faulty::FaultyStorage;
use logmill_log::{
    Cleaned, CleanerInputs, Durability, Error, Log as _, NewEntry, Settings, StoredBatch, Throttle,
};
use logmill_model::internal::{SegmentsRecord, StartRecord};
use logmill_model::{
    Compression, Csn, Offset, PartitionId, Record, RecordBatch, Timestamp, TopicId,
};

use super::operation::{CommitShape, Crash, Operation, PARTITIONS, Read, Views};
use super::reference::{Cleaning, Reference, Violation};
use crate::harness::{self, Running, mix, stored};

/// How long tombstones stay, in milliseconds; a commit takes one.
const TOMBSTONES_KEPT: u64 = 30;
const COMPACTED: u32 = PARTITIONS - 1;

pub(crate) struct Subject {
    storage: FaultyStorage,
    settings: Settings,
    running: Running,
    reference: Reference,
    in_flight: u64,
    /// A job of the cleaner that was not committed.
    prepared: Option<Cleaned>,
    /// How the machine dies when the planned fault happens.
    planned: Option<Crash>,
}

/// Whether the broker was restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Broker {
    Same,
    Restarted,
}

fn settings() -> Settings {
    Settings {
        segment_bytes: 128 * 1024,
        compaction_bytes: 1024 * 1024,
        tombstones_kept: Duration::from_millis(TOMBSTONES_KEPT),
        ..harness::settings()
    }
}

fn time_of(csn: Csn) -> Timestamp {
    Timestamp(1000 + csn.0)
}

impl Subject {
    /// Runs all operations on a new log, checks it, closes it, and checks it again.
    pub(crate) fn run(storage: FaultyStorage, operations: &[Operation]) -> Result<(), Violation> {
        let settings = settings();
        let running = Running::open(&storage, settings.clone()).map_err(message)?;
        let mut reference = Reference::default();
        reference.compact(PartitionId::CATALOG);
        reference.compact(PartitionId::SEGMENTS);
        let prepared = None;
        let planned = None;
        let mut subject =
            Self { storage, settings, running, reference, in_flight: 0, prepared, planned };
        for (nth, operation) in operations.iter().enumerate() {
            subject.apply(operation).map_err(|what| format!("at operation {nth}: {what}"))?;
        }
        let end = subject.settle().and_then(|_| {
            // Only recovery can determine what a failing disk holds.
            if subject.planned.is_none() { subject.read_all() } else { Ok(()) }
        });
        end.and_then(|()| subject.close()).map_err(|what| format!("at the end: {what}"))
    }

    fn apply(&mut self, operation: &Operation) -> Result<(), Violation> {
        match operation {
            Operation::Append(commits) => {
                commits.iter().for_each(|commit| self.append(commit));
                Ok(())
            }
            Operation::Settle => self.settle().map(drop),
            Operation::Read(read) => self.read(read),
            Operation::Trim { partition, to } => self.trim(*partition, *to),
            Operation::Forget { partition } => self.forget(*partition),
            Operation::Clean { jobs, views } => self.clean(*jobs, *views),
            Operation::Prepare(views) => self.prepare(*views),
            Operation::Install => self.install().map(drop),
            Operation::Discard => {
                let prepared = self.prepared.take();
                prepared.into_iter().for_each(|cleaned| self.running.cleaner.discard(cleaned));
                Ok(())
            }
            Operation::Close => self.close(),
            Operation::Crash(crash) => self.crash(crash),
            Operation::DieAt { operation, crash } => {
                self.storage.stop_at_operation(*operation, crash.seed);
                self.planned = Some(crash.clone());
                Ok(())
            }
            Operation::FailSync { sync, crash } => {
                self.storage.fail_sync(*sync);
                self.planned = Some(crash.clone());
                Ok(())
            }
        }
    }

    /// The partition with this number of the newest topic with its name.
    fn partition(&mut self, index: u32) -> PartitionId {
        let ids = (TopicId::FIRST_USER..).map(|topic| PartitionId::new(TopicId(topic), index));
        let id = ids.into_iter().find(|id| !self.reference.is_forgotten(*id)).unwrap();
        if index == COMPACTED {
            self.reference.compact(id);
        }
        id
    }

    fn append(&mut self, CommitShape(shapes): &CommitShape) {
        let csn = self.reference.newest().next();
        let mut appends = Vec::new();
        for (shape, number) in shapes.iter().zip(mix(csn.0, 1)..) {
            let records = shape.records.iter().zip(0..);
            let records = records.map(|(record, nth)| record.record(mix(number, nth)));
            appends.push((self.partition(shape.partition), records.collect()));
        }
        self.commit(appends);
    }

    fn commit(&mut self, appends: Vec<(PartitionId, Vec<Record>)>) {
        let csn = self.reference.newest().next();
        let mut batches: Vec<StoredBatch> = Vec::new();
        for (id, records) in appends {
            let before = batches.iter().rfind(|batch| batch.partition == id);
            let end = before.map(|batch| batch.envelope.end_offset());
            let end = end.unwrap_or_else(|| self.reference.end(id));
            let compression = match csn.0 % 4 {
                0 => Compression::Lz4,
                1 => Compression::Zstd,
                _ => Compression::None,
            };
            let batch = RecordBatch::from_records(&records).unwrap().compress(compression);
            batches.push(stored(id, end, csn, batch));
        }
        self.reference.append(csn, &batches);
        self.running.append_entry(NewEntry { csn, time: time_of(csn), appends: batches });
        self.in_flight += 1;
    }

    /// Waits for all outcomes, and recovers from a planned failure.
    fn settle(&mut self) -> Result<Broker, Violation> {
        if self.receive_outcomes() {
            return Ok(Broker::Same);
        }
        self.die("an entry is unknown, though nothing failed".to_owned())
    }

    /// Dies as planned.
    fn die(&mut self, why: Violation) -> Result<Broker, Violation> {
        let crash = self.planned.clone().ok_or(why)?;
        self.crash(&crash)?;
        Ok(Broker::Restarted)
    }

    /// Waits for all outcomes; returns whether all are durable.
    fn receive_outcomes(&mut self) -> bool {
        let mut all_durable = true;
        for _ in 0..std::mem::take(&mut self.in_flight) {
            match self.running.next_outcome() {
                (csn, Durability::Durable) => {
                    assert!(all_durable, "an ack after a failure");
                    self.reference.acknowledge(csn);
                }
                (_, Durability::Unknown) => all_durable = false,
            }
        }
        all_durable
    }

    fn trim(&mut self, index: u32, to: u64) -> Result<(), Violation> {
        let id = self.partition(index);
        if self.settle()? == Broker::Restarted {
            return Ok(());
        }
        let start = self.reference.start(id);
        let end = self.reference.end(id);
        let start = StartRecord::at(Offset(start.0 + start.distance_to(end) * to / 1000));
        let record = SegmentsRecord::Start(id, Some(start)).encode();
        self.commit(vec![(PartitionId::SEGMENTS, vec![record])]);
        self.reference.trim(id, start.offset);
        if self.settle()? == Broker::Same {
            self.running.log.trim(id, start.offset);
        }
        Ok(())
    }

    fn forget(&mut self, index: u32) -> Result<(), Violation> {
        let id = self.partition(index);
        let key = id.topic.0.to_le_bytes().into_iter().chain(id.index.to_le_bytes());
        let deleted = Record { key: Some(key.collect()), ..Record::default() };
        let deleted = Record { value: Some("deleted".into()), ..deleted };
        let no_start = SegmentsRecord::Start(id, None).encode();
        self.commit(vec![
            (PartitionId::CATALOG, vec![deleted]),
            (PartitionId::SEGMENTS, vec![no_start]),
        ]);
        self.reference.forget(id);
        if self.settle()? == Broker::Same {
            self.running.log.forget(id);
        }
        Ok(())
    }

    fn clean(&mut self, jobs: u32, views: Views) -> Result<(), Violation> {
        if self.install()? == Broker::Restarted {
            return Ok(());
        }
        for _ in 0..jobs {
            self.prepare(views)?;
            if self.prepared.is_none() || self.install()? == Broker::Restarted {
                break;
            }
        }
        Ok(())
    }

    fn prepare(&mut self, views: Views) -> Result<(), Violation> {
        if self.prepared.is_some() {
            return Ok(());
        }
        let durable = self.running.log.durable_csn();
        let now = time_of(durable);
        let views = Csn(durable.0.saturating_sub(views.behind));
        let tombstones = Timestamp(now.0.saturating_sub(TOMBSTONES_KEPT));
        self.reference.clean(Cleaning { tombstones, views });
        let reference = &self.reference;
        let is_compacted = |id| reference.is_compacted(id);
        let policies =
            CleanerInputs { now, views_csn: views, is_compacted: &is_compacted, rules: now.into() };
        let Some(job) = self.running.cleaner.plan(&policies) else { return Ok(()) };
        match job.run(&Throttle::new(u64::MAX)) {
            Ok(cleaned) => self.prepared = Some(cleaned),
            Err(error @ Error::Sync { .. }) => return self.die(message(error)).map(drop),
            Err(error) if self.planned.is_some() && is_power_off(&error) => {}
            Err(error) => return Err(message(error)),
        }
        Ok(())
    }

    fn install(&mut self) -> Result<Broker, Violation> {
        let Some(cleaned) = self.prepared.take() else { return Ok(Broker::Same) };
        let records: Vec<Record> = cleaned.records().iter().map(SegmentsRecord::encode).collect();
        if !records.is_empty() {
            self.commit(vec![(PartitionId::SEGMENTS, records)]);
        }
        let broker = self.settle()?;
        if broker == Broker::Same {
            self.running.cleaner.install(cleaned);
        }
        Ok(broker)
    }

    fn read(&mut self, read: &Read) -> Result<(), Violation> {
        let id = self.partition(read.partition);
        let start = self.reference.start(id);
        let end = self.reference.end(id);
        let from = Offset(start.0 + start.distance_to(end) * read.from / 1000);
        let from = from.max(self.running.log.start_offset(id));
        self.read_from(id, from, read.bytes_max).map(drop)
    }

    /// Reads once, from memory if possible; returns where the next read begins, unless nothing was
    /// read.
    fn read_from(
        &mut self,
        id: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Option<Offset>, Violation> {
        let log = &self.running.log;
        let batches = match log.read_tail(id, from, bytes_max) {
            Some(batches) => batches,
            None => log.read(id, from, bytes_max).or_else(|error| self.dead(error))?,
        };
        let next = self.reference.see_read(id, from, &batches);
        let next = next.map_err(|what| format!("{id} from {from}, by {bytes_max}: {what}"))?;
        Ok((!batches.is_empty()).then_some(next))
    }

    /// Reads on a dead machine return nothing.
    fn dead(&self, error: Error) -> Result<Vec<StoredBatch>, Violation> {
        if self.planned.is_some() && is_power_off(&error) {
            Ok(Vec::new())
        } else {
            Err(message(error))
        }
    }

    fn see_ends(&mut self, settled: bool) -> Result<(), Violation> {
        for (id, ends) in self.running.log.partitions() {
            let seen = self.reference.see_ends(id, ends.start, ends.end, settled);
            seen.map_err(|what| format!("{id}: {what}"))?;
        }
        Ok(())
    }

    /// Checks that everything can be read in parts of any size.
    fn read_all(&mut self) -> Result<(), Violation> {
        if let Some(corruption) = self.running.log.corruptions().first() {
            return Err(format!("unexpected corruption: {corruption:?}"));
        }
        self.see_ends(true)?;
        for id in self.reference.partitions() {
            let start = self.reference.start(id);
            let end = self.reference.end(id);
            let log = &self.running.log;
            if log.end_offset(id) != end {
                return Err(format!("{id} ends at {}, not at {end}", log.end_offset(id)));
            }
            if let Some(below) = start.0.checked_sub(1)
                && !matches!(log.read(id, Offset(below), 1), Err(Error::OutOfRange { .. }))
            {
                return Err(format!("{id} reads at {below}, but starts at {start}"));
            }
            for bytes_max in [1, 3000, 1 << 20] {
                let mut next = self.running.log.start_offset(id);
                while let Some(after) = self.read_from(id, next, bytes_max)? {
                    next = after;
                }
                let seen = self.reference.see_all(id, next);
                seen.map_err(|what| format!("{id}, by {bytes_max}: {what}"))?;
            }
            self.look_up(id)?;
        }
        Ok(())
    }

    fn look_up(&self, id: PartitionId) -> Result<(), Violation> {
        let log = &self.running.log;
        let reference = &self.reference;
        for back in [0, 1, 5, 50, 500] {
            let time = time_of(Csn(reference.newest().0.saturating_sub(back)));
            let found = log.offset_at(id, time).map_err(message)?;
            if reference.offset_at(id, time).is_some_and(|expected| expected != found) {
                return Err(format!("{id} is at {found} at {time}"));
            }
        }
        for bytes in [1, 3000, 30_000] {
            let from = log.retained_from(id, bytes);
            let start = log.start_offset(id);
            let is_too_far = !reference.is_compacted(id) && reference.bytes_from(id, from) < bytes;
            if from < start || from > start && is_too_far {
                return Err(format!("{id} from {from} on has less than {bytes} bytes"));
            }
        }
        Ok(())
    }

    fn close(&mut self) -> Result<(), Violation> {
        self.settle()?;
        self.prepared = None;
        if let Err(error) = self.running.close() {
            return self.die(message(error)).map(drop);
        }
        self.storage.restart();
        self.planned = None;
        self.open()
    }

    fn crash(&mut self, crash: &Crash) -> Result<(), Violation> {
        self.running.drop_journal();
        // Commits acknowledged before the crash must survive.
        self.receive_outcomes();
        self.see_ends(false)?;
        (self.planned, self.prepared) = (None, None);
        self.end_of(crash, 0);
        for (at, nth) in crash.starts_cut_at.iter().zip(1..) {
            self.storage.stop_at_operation(*at, mix(crash.seed, nth));
            match Running::open(&self.storage, self.settings.clone()) {
                Ok(running) => {
                    self.running = running;
                    self.reference.recover(self.running.recovered.last_csn)?;
                    self.running.drop_journal();
                }
                Err(error) if is_power_off(&error) => {}
                Err(error) => return Err(format!("start {nth}: {error}")),
            }
            self.end_of(crash, nth);
        }
        self.open()
    }

    fn end_of(&self, crash: &Crash, nth: u64) {
        if crash.power {
            self.storage.power_cut(mix(crash.seed, 100 + nth));
        } else {
            self.storage.restart();
        }
    }

    /// Opens the log, and reapplies the state that it does not store itself.
    fn open(&mut self) -> Result<(), Violation> {
        self.running = Running::open(&self.storage, self.settings.clone()).map_err(message)?;
        self.reference.recover(self.running.recovered.last_csn)?;
        for record in self.internal(PartitionId::SEGMENTS)? {
            let decoded = SegmentsRecord::decode(record.key.as_deref(), record.value.as_deref());
            if let SegmentsRecord::Start(id, Some(start)) =
                decoded.map_err(|error| error.to_string())?
            {
                self.running.log.trim(id, start.offset);
            }
        }
        for record in self.internal(PartitionId::CATALOG)? {
            let key = record.key.unwrap();
            let topic = TopicId(u64::from_le_bytes(key[..8].try_into().unwrap()));
            let index = u32::from_le_bytes(key[8..].try_into().unwrap());
            self.running.log.forget(PartitionId::new(topic, index));
        }
        self.read_all()
    }

    fn internal(&mut self, id: PartitionId) -> Result<Vec<Record>, Violation> {
        let log = &self.running.log;
        let mut records = Vec::new();
        let mut next = log.start_offset(id);
        loop {
            let batches = log.read(id, next, 1 << 20).map_err(message)?;
            let Some(last) = batches.last() else { return Ok(records) };
            next = last.envelope.end_offset();
            for batch in &batches {
                let plain = batch.batch.decompressed().map_err(|error| error.to_string())?;
                records.extend(plain.to_records().map(|(_, record)| record));
            }
        }
    }
}

fn message(error: Error) -> Violation {
    error.to_string()
}

fn is_power_off(error: &Error) -> bool {
    error.to_string().contains("the power is off")
}
