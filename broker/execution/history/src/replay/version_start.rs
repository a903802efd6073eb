//! Finds where a version of a module began, and whether a repair starts later than that.
//!
//! A faulty version can write wrong results long before it first fails, so a repair must cover all
//! its records. The time of its deployment is not early enough, because the version may have begun
//! with a backlog. Its first decisions show where it began in each partition.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::{DeploymentId, DeploymentName, Offset, PartitionId, Timestamp};
use logmill_state::database::Database;
use logmill_state::internal::{DecisionsRecord, RepairRecord, ReplayRecord};
use logmill_wire::VersionStart;

use super::inputs::skew_ms;
use super::{Result, plan};
use crate::backward::batch_bytes;
use crate::limits::{VERSION_START_BYTES_MAX, VERSION_START_READ_BYTES, VERSION_START_STEPS_MAX};

/// The first records that one version has handled in this shard.
struct FirstRecords<'a> {
    db: &'a Database,
    deployment: DeploymentId,
    version: u32,
    /// When the version was deployed, or zero if it is no longer stored.
    created_ts: Timestamp,
    /// The partitions of the active version's sources, which are those that a repair replays.
    sources: BTreeSet<PartitionId>,
    /// The partitions of a stream module's timers.
    timers: BTreeSet<PartitionId>,
    /// The lowest offset that the version has handled in each of those partitions.
    offsets: BTreeMap<PartitionId, Offset>,
    /// For each lane, whether it had state before the version's first attempt.
    had_state: BTreeMap<PartitionId, bool>,
}

/// Returns the start from which a replay covers the records that a version of the deployment `name`
/// has handled in this shard.
pub(super) async fn find(
    db: &Database,
    name: &DeploymentName,
    version: u32,
) -> Result<VersionStart> {
    FirstRecords::read(db, name, version).await?.start().await
}

/// Returns the start of a possibly faulty version that has also handled records before the range of
/// a repair. `replaced` are the versions other than the active one that have attempts in the range.
///
/// If the range replaces no version's results, it may lie entirely after the fault. The newest
/// other version is then the one in question.
pub(super) async fn before_range(
    db: &Database,
    record: &ReplayRecord,
    mut replaced: BTreeSet<u32>,
) -> Result<Option<VersionStart>> {
    let active = record.version.number;
    for (version, repair) in repairs(db, record.deployment) {
        if repair.applied_ts >= record.order.since {
            replaced.extend(version.filter(|version| *version != active));
        }
    }
    if replaced.is_empty() {
        let stored = db.views.catalog().version_numbers(&record.name);
        replaced.extend(stored.into_iter().rfind(|version| *version != active));
    }

    for version in replaced {
        let first = FirstRecords::read(db, &record.name, version).await?;
        if first.precede(record).await? {
            return Ok(Some(first.start().await?));
        }
    }
    Ok(None)
}

/// Lists the committed repairs of a deployment, each with the version that it ran if that is still
/// known.
fn repairs(db: &Database, deployment: DeploymentId) -> Vec<(Option<u32>, RepairRecord)> {
    let replays = db.views.replays();
    let version = |id| Some(replays.record(id)?.version.number);
    replays.repairs_of(deployment).map(|(id, repair)| (version(id), repair.clone())).collect()
}

impl<'a> FirstRecords<'a> {
    async fn read(db: &'a Database, name: &DeploymentName, version: u32) -> Result<Self> {
        let catalog = db.views.catalog();
        let deployment = catalog.existing(name)?.id;
        let settings = catalog.settings(name);
        let sources = settings.iter().flat_map(|settings| &settings.on);
        let sources = sources.filter_map(|topic| catalog.topic(topic));
        let timers = settings.and_then(|settings| catalog.topic(settings.timers()?));
        let mut first = Self {
            db,
            deployment,
            version,
            created_ts: catalog.version(name, version).map_or(Timestamp::ZERO, |it| it.created_ts),
            sources: sources.flat_map(|topic| topic.local_partitions()).collect(),
            timers: timers.iter().flat_map(|topic| topic.local_partitions()).collect(),
            offsets: BTreeMap::new(),
            had_state: BTreeMap::new(),
        };
        first.read_decisions().await?;

        // A repair has applied its version to its whole range.
        for (_, repair) in repairs(db, deployment).iter().filter(|(ran, _)| *ran == Some(version)) {
            for range in repair.ranges.iter().filter(|range| range.from < range.to) {
                first.add(range.source, range.from);
            }
        }
        Ok(first)
    }

    /// Reads the decisions since the version's deployment, until they have covered every source.
    ///
    /// A partition without records would make that read all decisions, so the search is limited.
    /// Lanes work on their backlogs side by side, and a partition that has one shows up early.
    async fn read_decisions(&mut self) -> Result<()> {
        let db = self.db;
        let Some(partition) = PartitionId::decisions_of(self.deployment) else { return Ok(()) };
        let mut next = db.log.offset_at(partition, self.created_ts.minus_ms(skew_ms(db))).await?;
        let mut bytes = 0;
        let mut steps = 0;
        while bytes < VERSION_START_BYTES_MAX
            && steps < VERSION_START_STEPS_MAX
            && !self.sources.iter().all(|source| self.offsets.contains_key(source))
        {
            next = next.max(db.log.start_offset(partition));
            let batches = db.reader.read(partition, next, VERSION_START_READ_BYTES).await?;
            let Some(last) = batches.last() else { break };
            next = last.envelope.end_offset();
            for stored in &batches {
                bytes += batch_bytes(stored);
                for record in stored.batch.plain().iter().flatten() {
                    let decisions = DecisionsRecord::decode(record.value)?;
                    if steps < VERSION_START_STEPS_MAX {
                        steps += self.add_commit(&decisions);
                    }
                }
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Adds the attempts that the version has made in a commit. Returns how many commits and
    /// attempts count toward [`VERSION_START_STEPS_MAX`].
    fn add_commit(&mut self, decisions: &DecisionsRecord) -> usize {
        let mut steps = usize::from(!self.offsets.is_empty());
        if decisions.version == self.version && decisions.replay.is_none() {
            // A redriven record belongs to the version that failed on it.
            for attempt in decisions.attempts().filter(|attempt| !attempt.is_redriven) {
                self.had_state.entry(decisions.source).or_insert(decisions.had_state);
                self.add(attempt.position.partition, attempt.position.offset);
                steps += 1;
            }
        }
        steps
    }

    fn add(&mut self, partition: PartitionId, offset: Offset) {
        if self.sources.contains(&partition) || self.timers.contains(&partition) {
            let lowest = self.offsets.entry(partition).or_insert(offset);
            *lowest = offset.min(*lowest);
        }
    }

    /// Returns the append time of the first retained record at or after an offset.
    async fn time_of(&self, partition: PartitionId, offset: Offset) -> Result<Timestamp> {
        let offset = offset.max(self.db.log.start_offset(partition));
        let batches = self.db.reader.read(partition, offset, 1).await?;
        Ok(batches.first().map_or_else(|| self.db.clock.now(), |first| first.envelope.append_ts))
    }

    /// Whether retention has removed the version's first records, or its first decisions.
    fn are_removed(&self) -> bool {
        let decisions = PartitionId::decisions_of(self.deployment);
        let removed_ts = decisions.and_then(|partition| self.db.views.last_removed_ts(partition));
        self.offsets.iter().any(|(partition, offset)| {
            *offset < self.db.log.start_offset(*partition) || removed_ts >= Some(self.created_ts)
        })
    }

    async fn start(&self) -> Result<VersionStart> {
        let Self { db, deployment, version, .. } = *self;
        let mut from = db.clock.now();
        for (partition, offset) in &self.offsets {
            from = from.min(self.time_of(*partition, *offset).await?);
        }

        let possible = self.earliest_possible();
        let is_cut = from < possible || self.are_removed();
        if is_cut {
            from = plan::workable_start(db, deployment, from.max(possible)).await;
        }
        Ok(VersionStart { version, from, is_cut })
    }

    /// Returns the time before which retention or an erasure has removed records or state.
    fn earliest_possible(&self) -> Timestamp {
        let Self { db, deployment, .. } = *self;
        let erased_until = db.views.lock_erasures().erased_until(deployment);
        let removed = self.sources.iter().filter_map(|source| db.views.last_removed_ts(*source));
        let records = removed.chain(erased_until).max().map(|time| time.plus_ms(1));
        let needs_state = self.had_state.values().any(|had_state| *had_state);
        let state = needs_state.then(|| db.state_history.configured_since(deployment));
        records.max(state).unwrap_or_default()
    }

    /// Whether any of these records precedes the range of a repair, and has not been repaired with
    /// another version since.
    async fn precede(&self, record: &ReplayRecord) -> Result<bool> {
        let mut repaired = Vec::new();
        for (version, repair) in repairs(self.db, self.deployment) {
            if version != Some(self.version) && repair.applied_ts >= self.created_ts {
                repaired.extend(repair.ranges);
            }
        }

        for (&source, &offset) in &self.offsets {
            if repaired.iter().any(|range| range.source == source && range.from <= offset) {
                continue;
            }
            let mut inputs = record.order.lanes.iter().flat_map(|lane| &lane.inputs);
            let planned_from = inputs.find(|input| input.source == source).map(|input| input.from);
            let is_before = match planned_from {
                Some(from) => offset < from,
                None => self.time_of(source, offset).await? < record.order.since,
            };
            if is_before {
                return Ok(true);
            }
        }
        Ok(repaired.is_empty() && self.are_removed())
    }
}
