//! Creates and deletes the cursors of lanes, and measures their lag.
//!
//! A lane is one deployment on one partition of a source topic, and its *cursor* is its durable
//! position there. A lane of a stream module also has a cursor on its *home*: its partition of the
//! module's timers topic.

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
    /// Returns the offsets that retention has removed before a lane processed them; `None` if there
    /// are none. `world` is the kind of the lane's deployment.
    ///
    /// Only the lane of a consumer module halts at such a loss, so this returns `None` for queues
    /// and webhooks, which skip removed records. It also returns `None` if the cursor may be
    /// outdated because a part of `_cursors` is lost.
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

    /// Returns the offsets of `tables` that retention has removed before a stream module's lane
    /// copied them into its state. `cursor` is the cursor of the lane's `home`.
    ///
    /// A partition that the lane has never copied has no loss: the lane has no rows from it that
    /// could be outdated, and begins at its start.
    pub fn lost_tables(
        &self,
        catalog: &Catalog,
        tables: &[TopicName],
        home: LaneId,
        cursor: &CursorRecord,
    ) -> Vec<(PartitionId, LostOffsets)> {
        let Some(progress) = cursor.stream.as_deref() else { return Vec::new() };
        if self.reader.quarantine.lane(home).is_some() {
            return Vec::new();
        }

        let mut lost = Vec::new();
        for table in tables.iter().filter_map(|name| catalog.topic(name)) {
            for partition in table.table_partitions() {
                let from = progress.table_position(partition);
                let to = self.reader.views.removed_end(partition);
                if Offset::ZERO < from && from < to {
                    lost.push((partition, LostOffsets { from, to }));
                }
            }
        }
        lost
    }

    /// Adds to `change` the cursors that a deployment needs with these settings: creates one for
    /// each new lane, and deletes those of removed sources. Other lanes keep theirs. Returns the
    /// offset at which each lane of a source starts or continues.
    ///
    /// A new lane of a source starts at `start_offset`, and one of the timers topic at its end.
    /// `with_new_topics` is the catalog including the topics that `change` creates.
    ///
    /// # Errors
    /// [`CatalogError::DeploymentRejected`] if a source topic is not in that catalog.
    pub fn plan(
        &self,
        id: DeploymentId,
        settings: &DeploymentSpec,
        start_offset: impl Fn(PartitionId) -> Offset,
        with_new_topics: &Catalog,
        change: &mut CatalogChange,
    ) -> Result<Vec<StartOffset>, Error> {
        let Reader { log, views, clock, .. } = &self.reader;
        let wanted: BTreeSet<LaneId> =
            with_new_topics.lanes(id, &settings.on).into_iter().collect();
        let homes = BTreeSet::from_iter(with_new_topics.lanes(id, settings.timers()));
        let is_consumer = settings.consumer().is_some();

        // An existing deployment may have read a partition before, and may still have dead letters
        // from it. A new one finds those of a deleted namesake, unless it gets a new topic for them.
        let exists = views.catalog().deployment_name(id).is_some();
        let had_dlq = settings.dlq().is_some_and(|dlq| views.catalog().topic(dlq).is_some());
        let new_cursor = |source: PartitionId, next: Offset| {
            let end = log.end_offset(source);
            let passes = if exists {
                (end > Offset::ZERO).then(|| Pass::forgotten(end, clock.now()))
            } else {
                (had_dlq && next < end).then(|| Pass::inherited(next..end, clock.now()))
            };
            CursorRecord { passes, ..LaneCursor::new(1, next).record }
        };
        for &home in &homes {
            if views.cursor(home).is_none() {
                change.create_cursor(home, new_cursor(home.source, log.end_offset(home.source)));
            }
        }

        let history = self.history_start(id);
        let from = settings.delivery().map_or(StartPosition::Latest, |delivery| delivery.from);
        let mut starts = Vec::new();
        for &lane in &wanted {
            let (cursor, skipped) = match views.cursor(lane) {
                Some(cursor) => (cursor, 0),
                None => {
                    let source = lane.source;
                    let next = start_offset(source);
                    let mut cursor = new_cursor(source, next);
                    // A source that is added again has decisions from before its removal.
                    if is_consumer && history.decisions > Offset::ZERO {
                        cursor.history_start = Some(Box::new(history));
                    }
                    if is_consumer && next > Offset::ZERO {
                        cursor.corrections =
                            Some(Box::new(self.corrections_at_start(source, next, from)));
                    }
                    change.create_cursor(lane, cursor);
                    let skipped = log.count_outside_losses(source, log.start_offset(source)..next);
                    (LaneCursor::new(1, next), skipped)
                }
            };
            let topic = with_new_topics.topic_name(lane.source.topic).cloned();
            let topic = topic.ok_or_else(|| {
                CatalogError::DeploymentRejected("a source topic is missing".into())
            })?;
            starts.push(StartOffset { skipped, ..start_of(topic, lane, &cursor) });
        }

        for (lane, cursor) in views.lanes_of(id) {
            if !wanted.contains(&lane) && !homes.contains(&lane) {
                change.end_lane(lane, &cursor);
            }
        }
        Ok(starts)
    }

    /// Returns the initial progress of a new lane through the corrections that repairs have written
    /// for its source. The lane begins at the offset `start`, to which the position `from` was
    /// resolved. A lane that begins at the latest offset skips all existing records, and so needs
    /// none of their corrections.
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

    /// Returns the current end of a deployment's partition of `_decisions`, and the current time. A
    /// lane that is created, or whose module state a reset deletes, stores this as the point at
    /// which its replayable history begins.
    pub fn history_start(&self, id: DeploymentId) -> HistoryStart {
        let decisions = PartitionId::decisions_of(id)
            .map_or(Offset::ZERO, |partition| self.reader.log.end_offset(partition));
        HistoryStart { decisions, time: self.reader.clock.now() }
    }

    /// Counts the records of a lane's source that have no outcome yet. Records that are lost to
    /// damage do not count.
    pub fn lag(&self, lane: LaneId, cursor: &LaneCursor) -> u64 {
        let untouched = cursor.record.next..self.reader.log.end_offset(lane.source);
        cursor.lag(self.reader.log.count_outside_losses(lane.source, untouched))
    }
}

impl CatalogChange {
    /// Adds the creation of a cursor at the offset `next` for a lane. The commit is rejected if the
    /// lane already has a cursor.
    pub fn start_lane(&mut self, lane: LaneId, next: Offset) {
        self.create_cursor(lane, LaneCursor::new(1, next).record);
    }

    fn create_cursor(&mut self, lane: LaneId, cursor: CursorRecord) {
        self.cursors.push(CursorsRecord::Cursor(lane, Some(cursor)));
        self.preconditions.push(revision_precondition(lane, None));
    }

    /// Adds the deletion of a lane's cursor. The commit is rejected if the cursor has changed since
    /// `cursor` was read.
    pub fn end_lane(&mut self, lane: LaneId, cursor: &LaneCursor) {
        self.cursors.push(CursorsRecord::Cursor(lane, None));
        self.preconditions.push(revision_precondition(lane, Some(&cursor.record)));
    }
}

/// Describes for clients where a lane of `topic` continues: the next offset of its cursor, and how
/// many records it has parked.
pub fn start_of(topic: TopicName, lane: LaneId, cursor: &LaneCursor) -> StartOffset {
    let offset = cursor.record.next;
    let parked = cursor.parked();
    StartOffset { topic, partition: lane.source.index, offset, parked, skipped: 0 }
}
