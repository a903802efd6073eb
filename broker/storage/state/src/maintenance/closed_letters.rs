//! Removes each closed dead letter once its source no longer retains the original record.
//!
//! **Problem.** A dead letter is a copy of a record. While it is open it must stay, because it is
//! unfinished work. Once it is redriven or purged, keeping it would only defeat the retention of its
//! source, which may be a privacy limit.
//!
//! **Approach.** Open and closed dead letters alternate in their topic, so moving its start is not
//! enough. A pass marks each such dead letter as removed in `_letters`. From then on the shared reader
//! omits it, and the next full pass deletes its bytes, as it does those of erased records.
//!
//! **A dead letter stays while the broker still needs it:** until its redrive has an outcome, the
//! deployments that read its topic have passed it, and a repair that reads it is committed. A
//! redrive also makes it an input in its module's history, without which replays would compute a
//! wrong state. So the retention of its source then counts from the redrive.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use logmill_catalog::Catalog;
use logmill_model::{
    CommitClass, DeadLetter, HttpOutput, Offset, PartitionId, Record, RecordBatch, RecordOrigin,
    Timestamp, World,
};
use logmill_wire::DeadLetterStatus;
use tokio_util::sync::CancellationToken;

use crate::database::Database;
use crate::database::repairs::history_holds;
use crate::internal::{RecordPosition, StatusBlock};
use crate::limits::DEAD_LETTERS_TRIES_MAX;
use crate::{Commit, Error};

/// The size of each read of dead letters, in bytes.
const READ_BYTES: usize = 256 << 10;

/// Runs a pass every `interval`, until `stop` is canceled.
pub async fn run(db: Arc<Database>, interval: Duration, stop: CancellationToken) {
    let mut sweep = Sweep::default();
    loop {
        let Some(result) = stop.run_until_cancelled(sweep.pass(&db)).await else { return };
        if let Err(error) = result {
            tracing::warn!(%error, "failed to remove closed dead letters; will retry");
        }
        if stop.run_until_cancelled(tokio::time::sleep(interval)).await.is_none() {
            return;
        }
    }
}

/// Removes all closed dead letters that are due, without waiting for the next periodic pass.
///
/// # Errors
/// Any error of a read or a commit.
pub async fn apply_now(db: &Database) -> Result<(), Error> {
    Box::pin(Sweep::default().pass(db)).await
}

/// What earlier passes have read, by partition and block. It only saves reading the dead letters
/// again, and has at most two small entries for each closed one.
#[derive(Default)]
struct Sweep(BTreeMap<(PartitionId, u64), BlockFindings>);

/// What is known about the closed dead letters of one block.
#[derive(Default)]
struct BlockFindings {
    /// The statuses as of the last read.
    statuses: StatusBlock,
    /// For each source partition, the oldest original that it still retained.
    retained: Vec<Original>,
    /// The dead letters whose originals are gone, and that are not removed yet.
    due: BTreeSet<Offset>,
    /// For each dead letter that was redriven to a module, a time that is not before its redrive,
    /// and how long replays may need it from then on, in milliseconds.
    replayable: BTreeMap<Offset, (Timestamp, u64)>,
    /// No dead letter of the block was redriven after this time.
    redriven_ts: Timestamp,
}

/// The record that a dead letter is a copy of.
struct Original {
    record: RecordOrigin,
    /// The deployment that has made the record, if it is an HTTP request.
    requester: Option<String>,
}

impl Sweep {
    /// Removes the dead letters that are due. A block that fails does not hold up the others.
    async fn pass(&mut self, db: &Database) -> Result<(), Error> {
        if db.quarantine.everything().or_else(|| db.quarantine.dead_letters()).is_some() {
            return Ok(());
        }
        let statuses = Arc::clone(&db.views.dead_letters());
        let catalog = db.views.catalog();
        let mut known = std::mem::take(&mut self.0);

        let mut result = Ok(());
        for (key @ (partition, _), block, redriven_ts) in statuses.blocks() {
            if catalog.topic_name(partition.topic).is_none()
                || catalog.forwarded_to(partition).is_some()
            {
                continue;
            }
            let mut findings = known.remove(&key).unwrap_or_default();
            findings.redriven_ts = redriven_ts;
            match findings.update(db, key, block).await {
                Ok(()) => {
                    result = result.and(remove(db, partition, &mut findings).await);
                    self.0.insert(key, findings);
                }
                Err(error) => result = Err(error),
            }
        }
        result
    }
}

impl BlockFindings {
    /// Reads the dead letters that were closed since the last call, or all closed ones if a retained
    /// original has gone.
    async fn update(
        &mut self,
        db: &Database,
        (partition, block): (PartitionId, u64),
        statuses: &StatusBlock,
    ) -> Result<(), Error> {
        if self.retained.iter().any(|original| original.is_gone(db)) {
            self.statuses = StatusBlock::default();
            self.retained.clear();
        }
        if self.statuses == *statuses {
            return Ok(());
        }

        let is_open =
            |statuses: &StatusBlock, offset| statuses.status(offset) == DeadLetterStatus::Open;
        let is_closed =
            |offset: &Offset| !is_open(statuses, *offset) && !statuses.is_removed(*offset);
        self.due.retain(is_closed);
        self.replayable.retain(|offset, _| is_closed(offset));
        let closed = StatusBlock::offsets(block).filter(is_closed);
        let mut unread: BTreeSet<Offset> =
            closed.filter(|offset| is_open(&self.statuses, *offset)).collect();
        while let Some(&from) = unread.first() {
            let end = self.read(db, partition, from, &unread).await?;
            unread = unread.split_off(&end.max(from.next()));
        }
        self.statuses = statuses.clone();
        Ok(())
    }

    /// Makes one read at `from`, and notes those of the `wanted` dead letters that it returns.
    /// Returns the offset at which the read has ended.
    async fn read(
        &mut self,
        db: &Database,
        partition: PartitionId,
        from: Offset,
        wanted: &BTreeSet<Offset>,
    ) -> Result<Offset, Error> {
        let batches = match db.reader.read(partition, from, READ_BYTES).await {
            Ok(batches) => batches,
            Err(Error::OffsetOutOfRange { start, .. }) => return Ok(start),
            Err(Error::CorruptRange(range)) => return Ok(range.to),
            Err(error) => return Err(error),
        };
        for stored in &batches {
            let Ok(records) = stored.batch.decompressed() else { continue };
            for (delta, record) in records.to_records() {
                let offset = RecordBatch::offset_at(stored.envelope.base_offset, delta);
                if wanted.contains(&offset)
                    && let Some(original) = Original::of(&record)
                {
                    self.note(db, offset, original);
                    let status =
                        db.views.dead_letters().status(RecordPosition { partition, offset });
                    if status == DeadLetterStatus::Redriven
                        && let Some(ms) = replayable_ms(db, &record)
                    {
                        self.replayable.entry(offset).or_insert((self.redriven_ts, ms)).1 = ms;
                    }
                }
            }
        }
        tokio::task::yield_now().await;
        Ok(batches.last().map_or(from, |last| last.envelope.end_offset()))
    }

    /// Notes the `original` of the closed dead letter at `offset`.
    fn note(&mut self, db: &Database, offset: Offset, original: Original) {
        if original.is_gone(db) {
            self.due.insert(offset);
            return;
        }
        match self.retained.iter_mut().find(|known| known.is_in_partition_of(&original)) {
            Some(known) if known.record.source.offset <= original.record.source.offset => {}
            Some(known) => *known = original,
            None => self.retained.push(original),
        }
    }
}

impl Original {
    /// Finds the original of a dead letter. In a chain of dead letters, that is the record that
    /// failed first, unless it is a request, whose deployment the chain does not name.
    fn of(record: &Record) -> Option<Self> {
        let letter = DeadLetter::from_record(record)?;
        let requester = (letter.source.topic == HttpOutput::TOPIC).then_some(letter.deployment);
        let own = RecordOrigin {
            source: letter.source,
            append_ts: letter.source_append_ts,
            topic_id: letter.source_topic_id,
        };
        let first = RecordOrigin::from_record(record);
        let first = first.filter(|first| first.source.topic != HttpOutput::TOPIC);
        Some(Self { record: first.unwrap_or(own), requester })
    }

    fn is_in_partition_of(&self, other: &Self) -> bool {
        let (own, others) = (&self.record.source, &other.record.source);
        (&own.topic, own.partition, &self.requester)
            == (&others.topic, others.partition, &other.requester)
    }

    /// Whether retention has removed the record, or its topic was deleted.
    fn is_gone(&self, db: &Database) -> bool {
        let RecordOrigin { source, append_ts, topic_id } = &self.record;
        let catalog = db.views.catalog();
        let is_trimmed = |partition| source.offset < db.log.start_offset(partition);
        if let Some(name) = &self.requester {
            let id = name.parse().ok().and_then(|name| Some(catalog.deployment(&name)?.id));
            return id.and_then(PartitionId::requests_of).is_none_or(is_trimmed);
        }

        let topic = source.topic.parse().ok().and_then(|name| catalog.topic(&name).cloned());
        let Some(topic) = topic.filter(|topic| topic_id.is_none_or(|id| id == topic.identity()))
        else {
            return true;
        };
        let is_old = |append_ts: Timestamp| {
            let kept_ms = topic.policy.removed_after_ms();
            kept_ms.is_some_and(|ms| append_ts.plus_ms(ms) <= db.clock.confirmed_now())
        };
        let partition = PartitionId::new(topic.id, source.partition);
        if !source.has_offset() || catalog.forwarded_to(partition).is_some() {
            return topic.policy.route_only || append_ts.is_some_and(is_old);
        }
        // A topic that removes processed records does so to save space, and not to limit their age.
        is_trimmed(partition) && (!topic.policy.follows_readers() || append_ts.is_some_and(is_old))
    }
}

/// Returns how long after its redrive a replay may need a dead letter, in milliseconds: no replay
/// starts before the state history or the retention of the source. Returns `None` if none reads it.
fn replayable_ms(db: &Database, record: &Record) -> Option<u64> {
    let letter = DeadLetter::from_record(record)?;
    let catalog = db.views.catalog();
    let deployment = catalog.deployment(&letter.deployment.parse().ok()?)?;
    if deployment.world != World::Consumer || letter.source.topic == HttpOutput::TOPIC {
        return None;
    }
    let retention_ms = catalog.topic(&letter.source.topic.parse().ok()?)?.policy.removed_after_ms();
    Some(db.state_history.retained_ms(deployment.id).min(retention_ms.unwrap_or(u64::MAX)))
}

/// Marks those of a block's due dead letters as removed that are no longer needed, and takes them
/// out of the `findings`. Retries after a conflict with another change of a status.
async fn remove(
    db: &Database,
    partition: PartitionId,
    findings: &mut BlockFindings,
) -> Result<(), Error> {
    let BlockFindings { due, replayable, .. } = findings;
    let now = db.clock.confirmed_now();
    let is_replayable = |offset: &Offset| {
        replayable.get(offset).is_some_and(|(since, ms)| since.plus_ms(*ms) > now)
    };

    let mut result = Ok(());
    for _ in 0..DEAD_LETTERS_TRIES_MAX {
        if due.is_empty() {
            return Ok(());
        }
        // The statuses are read before the cursors, which then have each redrive that they show.
        let statuses = Arc::clone(&db.views.dead_letters());
        let needed_from = first_needed(db, &db.views.catalog(), partition);
        let passed = due.range(..needed_from).filter(|offset| !is_replayable(offset));
        let mut removable =
            Vec::from_iter(passed.map(|&offset| RecordPosition { partition, offset }));
        if !removable.is_empty() {
            let redriven: HashSet<RecordPosition> = db.views.cursors().dead_letters().collect();
            removable.retain(|position| {
                statuses.status(*position) != DeadLetterStatus::Open && !redriven.contains(position)
            });
        }
        if removable.is_empty() {
            return Ok(());
        }

        let change = statuses.remove(removable.iter().copied())?;
        let commit = Commit {
            appends: change.appends,
            preconditions: vec![change.precondition],
            class: CommitClass::Housekeeping,
        };
        match db.committer.commit(commit).await {
            Ok(_) => {
                for position in removable {
                    due.remove(&position.offset);
                }
                return Ok(());
            }
            Err(error) if error.is_conflict() => result = Err(error),
            Err(error) => return Err(error),
        }
    }
    result
}

/// Returns the first offset of a dead-letter partition that a repair, or a deployment that reads
/// the topic, still needs.
fn first_needed(db: &Database, catalog: &Catalog, partition: PartitionId) -> Offset {
    let is_held = history_holds(&db.views).iter().any(|hold| hold.includes(partition));
    if is_held || catalog.topic_name(partition.topic).is_none() {
        return Offset::ZERO;
    }
    db.readers.first_unprocessed(catalog, partition).unwrap_or(Offset(u64::MAX))
}
