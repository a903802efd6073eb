//! Finds the histories of HTTP calls that no record needs any longer, which are called *obsolete*.
//!
//! A lane deletes the history of a record that it has finished. But nothing tells it when a dead
//! letter is purged or expires, or when a reset discards a waiting record, and a crash loses its
//! list. So a background task regularly *sweeps*: it compares the stored histories with the parked
//! records and the open dead letters.
//!
//! Only the lane writes its state, so the task passes its findings there. The lane deletes a
//! history only if that is unchanged and its record is not parked.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use logmill_model::{
    DeadLetter, DeploymentId, DeploymentName, LaneId, Offset, PartitionId, RecordBatch, TopicName,
};
use logmill_state::database::Database;
use logmill_state::internal::{CallHistory, CallStage, RecordPosition, StateKey};
use logmill_state::store::{DiskReads, LaneState};
use logmill_wire::DeadLetterStatus;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::xxh3_64;

use super::pending::PendingCalls;
use crate::StateError;
use crate::limits::{CALL_SWEEP_EVERY, CALL_SWEEP_PAGE, READ_BYTES_MAX};

/// The pause between two sweeps is at least this many times as long as the last sweep took.
const REST_FACTOR: u32 = 100;

/// A history of HTTP calls that a lane may delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ObsoleteHistory {
    pub(crate) record: RecordPosition,
    /// The hash of the history's stored value when it was found to be obsolete.
    hash: u64,
}

impl ObsoleteHistory {
    pub(crate) fn new(record: RecordPosition, stored: &[u8]) -> Self {
        Self { record, hash: xxh3_64(stored) }
    }

    /// Whether the history's `stored` value is still the one that was found to be obsolete.
    pub(crate) fn is_unchanged(&self, stored: &[u8]) -> bool {
        self.hash == xxh3_64(stored)
    }
}

/// The background task that finds the obsolete HTTP call histories of one deployment.
pub(crate) struct Sweep {
    pub(crate) db: Arc<Database>,
    pub(crate) deployment: DeploymentId,
    pub(crate) name: DeploymentName,
    /// The state of each lane, with the lane's first partition, which identifies it.
    pub(crate) lanes: Vec<(PartitionId, Arc<LaneState>)>,
    pub(crate) calls: Arc<PendingCalls>,
    /// Whether the deployment may call any host, so that further histories can arise.
    pub(crate) may_call: bool,
}

/// Histories that may be obsolete, by the positions of their records. Each comes with the first
/// partition of its lane.
type Candidates = HashMap<RecordPosition, (PartitionId, ObsoleteHistory)>;

impl Sweep {
    /// Sweeps until it is canceled, or until the deployment can have no more histories.
    pub(crate) async fn run(self) {
        loop {
            let started = Instant::now();
            match self.sweep().await {
                Ok(0) if !self.may_call => return,
                Ok(_) => {}
                Err(error) => {
                    tracing::warn!(deployment = %self.name, %error, "cannot look for obsolete call histories; it will be retried");
                }
            }
            sleep(CALL_SWEEP_EVERY.max(started.elapsed() * REST_FACTOR)).await;
        }
    }

    /// Passes the obsolete histories to their lanes. Returns the number of all stored histories,
    /// obsolete or not.
    async fn sweep(&self) -> Result<usize, StateError> {
        let mut obsolete = Candidates::new();
        let mut dead_lettered = BTreeMap::<TopicName, Candidates>::new();
        let mut histories = 0;
        for (lane, state) in &self.lanes {
            histories += self.scan(*lane, state, &mut obsolete, &mut dead_lettered).await?;
        }
        // The histories are read first, so their dead letters are already in the log.
        for (topic, mut candidates) in dead_lettered {
            if self.remove_open(&topic, &mut candidates).await? {
                obsolete.extend(candidates);
            }
        }

        let mut by_lane = BTreeMap::<PartitionId, Vec<ObsoleteHistory>>::new();
        for (lane, history) in obsolete.into_values() {
            by_lane.entry(lane).or_default().push(history);
        }
        for (lane, histories) in by_lane {
            self.calls.inbox(lane).set_obsolete(histories);
        }
        Ok(histories)
    }

    /// Scans the histories of one lane. Of those whose records are not parked, adds the ones with a
    /// dead letter to `dead_lettered`, by dead-letter topic, and the others to `obsolete`. Returns
    /// the number of all the lane's histories.
    async fn scan(
        &self,
        lane: PartitionId,
        state: &LaneState,
        obsolete: &mut Candidates,
        dead_lettered: &mut BTreeMap<TopicName, Candidates>,
    ) -> Result<usize, StateError> {
        let end = StateKey::prefix_end(&CallHistory::KEY_PREFIX).expect("the prefix has an end");
        let mut after = CallHistory::KEY_PREFIX.to_vec();
        let mut histories = 0;
        loop {
            let range = (Bound::Excluded(&after[..]), Bound::Excluded(&end[..]));
            let page =
                state.scan(range, CALL_SWEEP_PAGE, READ_BYTES_MAX, &mut DiskReads::default())?;
            let Some((last, _)) = page.last() else { return Ok(histories) };
            after = last.to_vec();
            histories += page.len();

            for (key, value) in &page {
                let Some(record) = CallHistory::record_of(key) else { continue };
                if self.is_parked(record) {
                    continue;
                }
                let candidates = match CallHistory::decode(value)?.stage {
                    CallStage::DeadLetter(topic) => dead_lettered.entry(topic).or_default(),
                    CallStage::Waiting | CallStage::Retrying | CallStage::Finished => {
                        &mut *obsolete
                    }
                };
                candidates.insert(record, (lane, ObsoleteHistory::new(record, value)));
            }
            yield_now().await;
        }
    }

    fn is_parked(&self, record: RecordPosition) -> bool {
        let lane = LaneId { deployment: self.deployment, source: record.partition };
        let cursor = self.db.views.cursor(lane);
        cursor.is_some_and(|cursor| cursor.parked_records.get(record.offset).is_some())
    }

    /// Removes the candidates whose records have an open dead letter in `topic`. Returns `false` if
    /// a part of the topic cannot be read yet, so that no candidate is known to be obsolete.
    async fn remove_open(
        &self,
        topic: &TopicName,
        candidates: &mut Candidates,
    ) -> Result<bool, StateError> {
        let catalog = self.db.views.catalog();
        let Some(topic) = catalog.topic(topic) else { return Ok(true) };
        for index in 0..topic.partitions {
            let mut partition = PartitionId::new(topic.id, index);
            // A split may have moved the partition to another shard, and left a copy.
            if catalog.forwarded_to(partition).is_some() {
                partition = partition.table_copy();
            }
            // The end is read again each time, because an edit closes a dead letter and appends
            // another.
            let mut next = Offset::ZERO;
            while !candidates.is_empty() {
                next = next.max(self.db.log.start_offset(partition));
                if next >= self.db.log.end_offset(partition) {
                    break;
                }
                let from = RecordPosition { partition, offset: next };
                let Some(end) = self.remove_open_from(from, candidates).await? else {
                    return Ok(false);
                };
                next = end;
            }
        }
        Ok(true)
    }

    /// Reads some dead letters from a position on, and removes the candidates for which one is
    /// open. Returns the next offset to read, or `None` if an open transaction hides the dead
    /// letters.
    async fn remove_open_from(
        &self,
        from: RecordPosition,
        candidates: &mut Candidates,
    ) -> Result<Option<Offset>, StateError> {
        let batches = self.db.reader.read(from.partition, from.offset, READ_BYTES_MAX).await?;
        let catalog = self.db.views.catalog();
        for stored in &batches {
            let records = stored.batch.decompressed()?;
            for record in &records {
                let offset =
                    RecordBatch::offset_at(stored.envelope.base_offset, record.offset_delta);
                let position = RecordPosition { offset, ..from };
                if self.db.views.dead_letters().status(position) != DeadLetterStatus::Open {
                    continue;
                }

                let letter = DeadLetter::from_record(&record.to_record(records.bytes()));
                if let Some(DeadLetter { deployment, source, .. }) = letter
                    && deployment == self.name.as_str()
                    && let Some(topic) =
                        source.topic.parse().ok().and_then(|name| catalog.topic(&name))
                {
                    let partition = PartitionId::new(topic.id, source.partition);
                    candidates.remove(&RecordPosition { partition, offset: source.offset });
                }
            }
        }
        Ok(batches.last().map(|last| last.envelope.end_offset()))
    }
}
