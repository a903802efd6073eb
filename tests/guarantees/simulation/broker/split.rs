//! Grows stopped shards into more, and checks that an interrupted copy continues to the same log.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_engine::split::{Error, Sink, Source, Split};
use logmill_log::{ExpectedState, LogFuture, LogStore, NewEntry, StoredBatch};
use logmill_model::{Csn, Offset, PartitionId, ShardId, Timestamp};

use super::Machine;
use super::disk::Disk;

/// The batches of a new shard, in the order in which they were written.
#[derive(Default)]
struct Written(Vec<StoredBatch>);

impl Sink for Written {
    fn end(&self, partition: PartitionId) -> Offset {
        let last = self.0.iter().rfind(|stored| stored.partition == partition);
        last.map_or(Offset::ZERO, |stored| stored.envelope.end_offset())
    }

    fn append(&mut self, batches: Vec<StoredBatch>) -> LogFuture<'_, ()> {
        self.0.extend(batches);
        Box::pin(async { Ok(()) })
    }
}

/// Returns the machines of `count` shards. The old ones can be started again.
pub(crate) async fn split(old: &[Machine], count: u16) -> Result<Vec<Machine>, Error> {
    let disk = |machine: &Machine| {
        Disk::new(machine.storage.clone(), machine.data_dir.path(), ShardId::CONTROLLER)
    };
    let mut sources = Vec::new();
    for machine in old {
        sources.push(Source::open(&disk(machine)).await?);
    }
    let split = Split::plan(sources, count, logmill_wasm::list_imports).await?;
    let mut machines = Vec::new();
    for shard in (0..count).map(ShardId) {
        let mut whole = Written::default();
        split.write(shard, &mut whole).await?;
        let mut done = 0;
        for partition in whole.0.chunk_by(|one, next| one.partition == next.partition) {
            for cut in [done + partition.len() / 2, done + partition.len()] {
                let mut continued = Written(whole.0[..cut].to_vec());
                split.write(shard, &mut continued).await?;
                assert!(
                    continued.0 == whole.0,
                    "shard {shard} differs after an interruption at batch {cut}"
                );
            }
            done += partition.len();
        }
        let machine = old[0].for_another_shard();
        store(whole, split.source_of(shard), &disk(&machine)).await?;
        machines.push(machine);
    }
    Ok(machines)
}

/// Writes a journal, in which the entries of other shards are empty.
async fn store(written: Written, parent: &Source, disk: &Disk) -> Result<(), Error> {
    let mut entries = BTreeMap::<Csn, Vec<StoredBatch>>::new();
    for stored in written.0 {
        entries.entry(stored.envelope.csn).or_default().push(stored);
    }
    let mut opened = disk.open(ExpectedState::default(), Arc::new(|_| {})).await?;
    let mut time = Timestamp::ZERO;
    for csn in (1..=parent.recovered.last_csn.next().0).map(Csn) {
        let appends = entries.remove(&csn).unwrap_or_default();
        time = appends.first().map_or(time, |stored| stored.envelope.append_ts);
        opened.writer.append(NewEntry { csn, time, appends }, Box::new(|_| {})).unwrap();
    }
    opened.writer.close()?;
    for name in parent.objects.list("modules").await? {
        let path = format!("modules/{name}");
        disk.objects().put(&path, parent.objects.get(&path).await?.unwrap()).await?;
    }
    Ok(())
}
