//! Tests that readers see only durable data: every batch and end that was read before a power cut still
//! exists after it, byte for byte. The power is cut at one sync after another.
#![expect(clippy::disallowed_methods, reason = "tests may spawn tasks directly")]

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_engine::{Ack, Engine, Error, Options, Subscribe};
use logmill_log::StoredBatch;
use logmill_log::faulty::FaultyStorage;
use logmill_model::{Offset, Record, RecordBatch, StartPosition, TopicPolicy};
use parking_lot::Mutex;
use tempfile::TempDir;

use crate::harness::{options, topic};

const PARTITIONS: u32 = 3;
const PRODUCERS: u64 = 3;
const BATCHES: u64 = 40;
const SEEDS: u64 = 8;

/// Everything that readers and producers have seen.
#[derive(Default)]
struct Shown {
    /// Batches, by partition and base offset.
    batches: BTreeMap<(u32, Offset), StoredBatch>,
    /// Ends, by partition; all of them, once the topic was described.
    ends: BTreeMap<u32, Offset>,
    acked: Vec<(u32, Offset, RecordBatch)>,
}

type SharedShown = Arc<Mutex<Shown>>;

async fn open(storage: &FaultyStorage, modules: &TempDir) -> Result<Engine, Error> {
    let retention_interval = std::time::Duration::from_secs(1);
    Engine::open(Options { retention_interval, ..options(storage, modules.path()) }).await
}

fn describe(engine: &Engine, shown: &SharedShown) {
    // Hold the lock, so that no reader records a higher end in between.
    let mut shown = shown.lock();
    let Ok(described) = engine.topics().describe(&topic()) else { return };
    for partition in described.partitions {
        let end = shown.ends.entry(partition.partition).or_default();
        assert!(*end <= partition.end, "the end of a partition moved back");
        *end = partition.end;
    }
}

/// Reads a partition until reading fails.
async fn follow(engine: Engine, partition: u32, shown: SharedShown) {
    let wanted = Subscribe {
        topic: topic(),
        partition,
        from: StartPosition::Earliest,
        filter: None,
        corrected: None,
    };
    let Ok(mut subscription) = engine.topics().subscribe(wanted).await else { return };
    while let Ok(chunk) = subscription.next(3000).await {
        let mut shown = shown.lock();
        let seen = shown.ends.entry(partition).or_default();
        *seen = (*seen).max(chunk.end);
        for batch in chunk.batches {
            shown.batches.insert((partition, batch.envelope.base_offset), batch);
        }
    }
}

async fn produce(engine: Engine, producer: u64, shown: SharedShown) -> Result<(), Error> {
    let mut waiting = Vec::new();
    for number in 0..BATCHES {
        let partition =
            u32::try_from((producer + number * number) % u64::from(PARTITIONS)).unwrap();
        let value =
            |index| format!("{producer}/{number}/{index}").repeat(1 + (number % 15) as usize * 5);
        let record = |index| Record { value: Some(value(index).into()), ..Record::default() };
        let records: Vec<Record> = (0..1 + number % 4).map(record).collect();
        let batch = RecordBatch::from_records(&records).unwrap();
        let ack = engine.topics().produce(&topic(), partition, batch.clone()).await?;
        waiting.push((partition, batch, ack));
        if number % 3 == producer % 3 {
            for (partition, batch, ack) in waiting.drain(..) {
                let Ack { base_offset, .. } = ack.await?;
                shown.lock().acked.push((partition, base_offset, batch));
            }
            describe(&engine, &shown);
        }
    }
    Ok(())
}

/// Runs until the power is cut at the `nth` sync; returns whether it was.
async fn run(storage: &FaultyStorage, modules: &TempDir, nth: u64, shown: &SharedShown) -> bool {
    storage.stop_at_sync(nth);
    let Ok(engine) = open(storage, modules).await else { return true };
    let created = engine.topics().create(&topic(), PARTITIONS, TopicPolicy::default()).await;
    describe(&engine, shown);
    let follow = |partition| follow(engine.clone(), partition, Arc::clone(shown));
    let readers: Vec<_> = (0..PARTITIONS).map(|index| tokio::spawn(follow(index))).collect();
    let produce = |producer| produce(engine.clone(), producer, Arc::clone(shown));
    let producers: Vec<_> = (0..PRODUCERS).map(|index| tokio::spawn(produce(index))).collect();
    let mut cut = created.is_err();
    for producer in producers {
        cut |= producer.await.unwrap().is_err();
    }
    describe(&engine, shown);
    if !cut {
        storage.stop_at_sync(1);
    }
    // The disk has failed: the engine notices, and writes nothing more.
    let _ = engine.shutdown().await;
    readers.into_iter().for_each(|reader| reader.abort());
    cut
}

async fn check(storage: &FaultyStorage, modules: &TempDir, shown: &Shown) -> Result<(), String> {
    let engine = open(storage, modules).await.map_err(|error| error.to_string())?;
    let mut there = Shown::default();
    if !shown.ends.is_empty() {
        let described = engine.topics().describe(&topic()).map_err(|error| error.to_string())?;
        for partition in described.partitions {
            let seen = shown.ends.get(&partition.partition).copied().unwrap_or_default();
            if partition.end < seen {
                return Err(format!(
                    "partition {} ended at {seen}, now at {}",
                    partition.partition, partition.end
                ));
            }
            let wanted = Subscribe {
                topic: topic(),
                partition: partition.partition,
                from: StartPosition::Earliest,
                filter: None,
                corrected: None,
            };
            let mut subscription = engine.topics().subscribe(wanted).await.unwrap();
            while subscription.position() < partition.end {
                let chunk = subscription.next(1 << 20).await.map_err(|error| error.to_string())?;
                let batches = chunk.batches.into_iter();
                let placed =
                    batches.map(|batch| ((partition.partition, batch.envelope.base_offset), batch));
                there.batches.extend(placed);
            }
        }
    }
    for (position, batch) in &shown.batches {
        if there.batches.get(position) != Some(batch) {
            return Err(format!("the batch read at {position:?} is missing or changed"));
        }
    }
    for (partition, offset, batch) in &shown.acked {
        if there.batches.get(&(*partition, *offset)).map(|stored| &stored.batch) != Some(batch) {
            return Err(format!(
                "the batch acknowledged at {partition}/{offset} is missing or changed"
            ));
        }
    }
    engine.shutdown().await.map_err(|error| error.to_string())
}

/// Cuts the power at every sync of some runs, and returns the first failed check as an error. Returns the
/// numbers of power cuts and of batches that were read.
async fn cut_everywhere(prepare: impl Fn(&FaultyStorage)) -> Result<(u64, usize), String> {
    let modules = tempfile::tempdir().unwrap();
    let mut cuts = 0;
    let mut read = 0;
    for seed in 0..SEEDS {
        for nth in 1.. {
            let storage = FaultyStorage::new();
            let shown = SharedShown::default();
            prepare(&storage);
            let cut = run(&storage, &modules, nth, &shown).await;
            storage.power_cut(seed << 32 | nth);
            let shown = std::mem::take(&mut *shown.lock());
            check(&storage, &modules, &shown)
                .await
                .map_err(|what| format!("seed {seed}, sync {nth}: {what}"))?;
            read += shown.batches.len();
            if !cut {
                break;
            }
            cuts += 1;
        }
    }
    Ok((cuts, read))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everything_that_a_reader_has_seen_exists_after_a_power_cut() {
    let (cuts, read) = cut_everywhere(|_| {}).await.unwrap();
    assert!(cuts > 20 * SEEDS, "only {cuts} cuts");
    assert!(read > 100, "the readers saw only {read} batches");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_syncs_the_same_check_fails() {
    cut_everywhere(FaultyStorage::switch_off_data_syncs).await.unwrap_err();
    cut_everywhere(FaultyStorage::switch_off_dir_syncs).await.unwrap_err();
}
