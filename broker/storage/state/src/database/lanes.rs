//! Creates and deletes the cursors of lanes, and measures their lag.

use std::collections::BTreeSet;

use logmill_catalog::Catalog;
use logmill_model::{
    DeploymentId, DeploymentSpec, LaneId, Offset, PartitionId, StartPosition, Timestamp, TopicName,
    World,
};
use logmill_wire::{LostOffsets, StartOffset};

use super::{CatalogChange, Reader};
use crate::internal::{CorrectionsProgress, CursorRecord, CursorsRecord, HistoryStart, Pass};
use crate::views::cursors::{LaneCursor, revision_precondition};
use crate::{CatalogError, Error};

/// Plans the cursors of a deployment's lanes, and compares cursors with the log to find lag and lost records.
pub struct LaneCursors {
    pub(super) reader: Reader,
}

impl LaneCursors {
    /// The offsets that a lane has lost, if its cursor is before a removed record. A cursor that may be
    /// outdated proves nothing. Only a module halts: queues and webhooks skip removed records by themselves.
    pub fn lost(&self, world: World, lane: LaneId, cursor: &LaneCursor) -> Option<LostOffsets> {
        if world != World::Consumer {
            return None;
        }
        let from = cursor.low_watermark();
        let to = self.reader.views.removed_end(lane.source);
        let is_lost =
            from < to && self.reader.quarantine.lane(lane).is_none() && !cursor.is_unknown();
        is_lost.then_some(LostOffsets { from, to })
    }

    /// The offsets of `tables` that retention has removed before a stream module's lane copied them. `cursor`
    /// is that of its partition of the timers topic, `home`. A lane that has never copied a partition has no
    /// rows from it that could be outdated, and begins at its start.
    pub fn lost_tables(
        &self,
        catalog: &Catalog,
        tables: &[TopicName],
        home: LaneId,
        cursor: &CursorRecord,
    ) -> Vec<(PartitionId, LostOffsets)> {
        let progress =
            cursor.stream.as_deref().filter(|_| self.reader.quarantine.lane(home).is_none());
        let Some(progress) = progress else { return Vec::new() };
        let topics = tables.iter().filter_map(|name| catalog.topic(name));
        let lost = topics.flat_map(|topic| topic.table_partitions()).filter_map(|partition| {
            let from = progress.table_position(partition);
            let to = self.reader.views.removed_end(partition);
            (Offset::ZERO < from && from < to).then_some((partition, LostOffsets { from, to }))
        });
        lost.collect()
    }

    /// Creates a cursor for each new lane and deletes those of removed sources. Other lanes keep theirs.
    /// Returns where the lanes of the sources start. Those of a timers topic start at its end.
    pub fn plan(
        &self,
        id: DeploymentId,
        settings: &DeploymentSpec,
        start_offset: impl Fn(PartitionId) -> Offset,
        with_new_topics: &Catalog,
        change: &mut CatalogChange,
    ) -> Result<Vec<StartOffset>, Error> {
        let wanted: BTreeSet<LaneId> =
            with_new_topics.lanes(id, &settings.on).into_iter().collect();
        let homes = BTreeSet::from_iter(with_new_topics.lanes(id, settings.timers()));
        // An existing deployment may have read a partition before, and may still have dead letters from it.
        let exists = self.reader.views.catalog().deployment_name(id).is_some();
        let new_cursor = |source: PartitionId, next: Offset| {
            let end = self.reader.log.end_offset(source);
            let passes = (exists && end > Offset::ZERO)
                .then(|| Pass::forgotten(end, self.reader.clock.now()));
            CursorRecord { passes, ..LaneCursor::new(1, next).record }
        };
        for home in homes.iter().filter(|home| self.reader.views.cursor(**home).is_none()) {
            change.create_cursor(
                *home,
                new_cursor(home.source, self.reader.log.end_offset(home.source)),
            );
        }
        // A source that is added again has decisions from before its removal.
        let history = Some(self.history_start(id))
            .filter(|start| settings.consumer().is_some() && start.decisions > Offset::ZERO);
        let from = settings.delivery().map_or(StartPosition::Latest, |delivery| delivery.from);
        let mut start = Vec::new();
        for lane in &wanted {
            let (cursor, skipped) = match self.reader.views.cursor(*lane) {
                Some(cursor) => (cursor, 0),
                None => {
                    let source = lane.source;
                    let next = start_offset(lane.source);
                    let history_start = history.map(Box::new);
                    let mut cursor = CursorRecord { history_start, ..new_cursor(source, next) };
                    if settings.consumer().is_some() && next > Offset::ZERO {
                        cursor.corrections =
                            Some(Box::new(self.corrections_at_start(source, next, from)));
                    }
                    change.create_cursor(*lane, cursor);
                    let log = &self.reader.log;
                    let skipped = log.count_outside_losses(source, log.start_offset(source)..next);
                    (LaneCursor::new(1, next), skipped)
                }
            };
            let topic = with_new_topics.topic_name(lane.source.topic).cloned();
            let topic = topic.ok_or_else(|| {
                CatalogError::DeploymentRejected("a source topic is missing".into())
            })?;
            start.push(StartOffset { skipped, ..start_of(topic, *lane, &cursor) });
        }
        for (lane, cursor) in self.reader.views.lanes_of(id) {
            if !wanted.contains(&lane) && !homes.contains(&lane) {
                change.end_lane(lane, &cursor);
            }
        }
        Ok(start)
    }

    /// The progress of a lane that begins now at the offset `start`, which `from` stands for. One that skips all records needs none of their corrections.
    fn corrections_at_start(
        &self,
        source: PartitionId,
        start: Offset,
        from: StartPosition,
    ) -> CorrectionsProgress {
        let now = self.reader.clock.now();
        let reads_since = match from {
            StartPosition::Time(time) => time,
            StartPosition::Ago(ms) => now.minus_ms(ms),
            StartPosition::Latest => now,
            StartPosition::Earliest | StartPosition::Offset(_) => Timestamp::ZERO,
        };
        let mut progress = CorrectionsProgress {
            start,
            start_ts: now,
            reads_since,
            ..CorrectionsProgress::default()
        };
        if let Some(corrections) = self.reader.views.catalog().corrections_partition(source) {
            let ends = self.reader.log.ends(corrections);
            progress.applied = if from == StartPosition::Latest { ends.end } else { ends.start };
        }
        progress
    }

    /// The start of a history that begins now, for a stopped lane that has handled this many records.
    pub fn history_start(&self, id: DeploymentId) -> HistoryStart {
        let decisions = PartitionId::decisions_of(id)
            .map_or(Offset::ZERO, |partition| self.reader.log.end_offset(partition));
        HistoryStart { decisions, time: self.reader.clock.now() }
    }

    /// How many records of a lane's source have no outcome, without lost ones.
    pub fn lag(&self, lane: LaneId, cursor: &LaneCursor) -> u64 {
        let untouched = cursor.record.next..self.reader.log.end_offset(lane.source);
        cursor.lag(self.reader.log.count_outside_losses(lane.source, untouched))
    }
}

impl CatalogChange {
    pub fn start_lane(&mut self, lane: LaneId, next: Offset) {
        self.create_cursor(lane, LaneCursor::new(1, next).record);
    }

    fn create_cursor(&mut self, lane: LaneId, cursor: CursorRecord) {
        self.cursors.push(CursorsRecord::Cursor(lane, Some(cursor)));
        self.preconditions.push(revision_precondition(lane, None));
    }

    pub fn end_lane(&mut self, lane: LaneId, cursor: &LaneCursor) {
        self.cursors.push(CursorsRecord::Cursor(lane, None));
        self.preconditions.push(revision_precondition(lane, Some(&cursor.record)));
    }
}

/// Where a version continues on a lane.
pub fn start_of(topic: TopicName, lane: LaneId, cursor: &LaneCursor) -> StartOffset {
    let offset = cursor.record.next;
    let parked = cursor.parked();
    StartOffset { topic, partition: lane.source.index, offset, parked, skipped: 0 }
}
