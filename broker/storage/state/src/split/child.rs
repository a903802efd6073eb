//! Writes the log of one new shard, or *child*, from that of its *parent*: the old shard that it is
//! split from.
//!
//! | Of its parent's | it gets |
//! |---|---|
//! | topics | its own partitions, and copies of those that its lanes read; all forwarding queues begin empty, at offset 0 |
//! | `_state`, `_decisions` | the batches of its lanes |
//! | `_requests`, `_repairs` | all, for the deployments that it runs |
//! | `_claims`, `_keys` | all, for those deployments and for the topics of which it gets a partition: a key may have changed its partition |
//! | `_producers`, `_tokens`, `_letters`, `_erasures` | all |
//! | `_catalog`, `_cursors`, `_segments`, `__transaction_state` | the newest records that concern it, in a last entry |
//! | other internal topics | all, if it has its parent's number, which is part of the IDs of delayed records; else only the repairs in `_replays` |

use std::collections::{BTreeMap, BTreeSet};

use logmill_catalog::Catalog;
use logmill_log::StoredBatch;
use logmill_model::{
    Compression, Counts, Envelope, LaneId, Offset, PartitionId, Record, RecordBatch, RecordRef,
    ShardId,
};

use super::source::append_new;
use super::{Error, Lanes, Parent, Sink, Split};
use crate::internal::{
    CatalogRecord, CursorRecord, DecisionsRecord, ReplaysRecord, SegmentsRecord, SplitRecord,
    StartRecord, StateRecord, TransactionsRecord,
};
use crate::views::cursors::{Cursors, LaneCursor};
use crate::views::view::View as _;

/// Writes the log of one new shard, and collects the metadata for its last commit.
pub(super) struct Child<'a> {
    split: &'a Split,
    parent: &'a Parent,
    shard: ShardId,
    sink: &'a mut dyn Sink,
    /// The definitions that the new shard needs.
    catalog: Catalog,
    /// The cursors of the lanes that the new shard has taken over so far.
    cursors: Cursors,
    /// The stored start offset of each of the parent's partitions from which retention has removed
    /// records.
    starts: BTreeMap<PartitionId, StartRecord>,
    /// The records for the new shard's `_segments`.
    segments: Vec<SegmentsRecord>,
    /// The partitions that the new shard's lanes read besides their sources: their tables, and the
    /// dead letters that a replay of them needs. It gets local copies of those that it does not own.
    also_read: BTreeSet<PartitionId>,
}

impl<'a> Child<'a> {
    pub(super) fn new(split: &'a Split, shard: ShardId, sink: &'a mut dyn Sink) -> Self {
        let parent = split.parent_of(shard);
        let origin =
            SplitRecord { csn: parent.source.recovered.last_csn, parents: split.parent_count };
        let segments = vec![SegmentsRecord::Split(Some(origin))];
        Self {
            split,
            parent,
            shard,
            sink,
            catalog: catalog_of(split, shard),
            cursors: Cursors::default(),
            starts: BTreeMap::new(),
            segments,
            also_read: BTreeSet::new(),
        }
    }

    /// Writes the whole log: the data of the shard's lanes, its partitions of topics, and then the
    /// internal topics.
    pub(super) async fn write(mut self) -> Result<(), Error> {
        let Self { split, parent, shard, .. } = self;
        parent
            .source
            .scan(PartitionId::SEGMENTS, Offset::ZERO, |_, record| {
                if let SegmentsRecord::Start(id, Some(start)) =
                    SegmentsRecord::decode(record.key.as_deref(), record.value.as_deref())?
                {
                    self.starts.insert(id, start);
                }
                Ok(())
            })
            .await?;

        for lanes in Vec::from_iter(split.deployments_of(parent)) {
            if lanes.heirs.contains(&shard) {
                self.take_over(&lanes).await?;
            }
        }

        for id in Vec::from_iter(self.catalog.topics().flat_map(|(_, topic)| topic.partition_ids()))
        {
            if self.is_local(id) {
                self.copy(id).await?;
            } else if self.also_read.contains(&id) {
                self.copy_remote(id).await?;
            }
        }

        let local =
            self.catalog.topics().filter(|(_, topic)| topic.local_partitions().next().is_some());
        for pages in Vec::from_iter(local.flat_map(|(_, topic)| topic.key_partitions())) {
            self.copy(pages).await?;
        }

        self.restart_receive_cursors();
        for &id in PartitionId::INTERNAL {
            match id {
                PartitionId::CATALOG => self.replace(id, self.catalog.newest().collect()).await?,
                PartitionId::CURSORS => self.replace(id, self.cursors.newest().collect()).await?,
                PartitionId::TRANSACTIONS => self.replace(id, self.transactions()).await?,
                // It is written last, since each copy may add a start offset.
                PartitionId::SEGMENTS => {}
                // The checks have ensured that all its plans are finished.
                PartitionId::COPIES => {}
                PartitionId::PRODUCERS
                | PartitionId::TOKENS
                | PartitionId::DEAD_LETTERS
                | PartitionId::ERASURES => self.copy(id).await?,
                _ if shard == parent.shard => self.copy(id).await?,
                PartitionId::REPLAYS => self.replace(id, self.repairs()).await?,
                _ => {}
            }
        }
        let segments = self.segments.iter().map(SegmentsRecord::encode).collect();
        self.replace(PartitionId::SEGMENTS, segments).await
    }

    fn is_local(&self, partition: PartitionId) -> bool {
        self.split.shard_of(partition) == Some(self.shard)
    }

    /// Copies the cursors, module state and history of the lanes that the new shard takes over from
    /// one deployment.
    async fn take_over(&mut self, lanes: &Lanes<'_>) -> Result<(), Error> {
        let id = lanes.record.id;
        let mut cursors = self.cursors_of(lanes);
        let histories =
            cursors.values_mut().filter_map(|cursor| cursor.record.history_start.as_deref_mut());
        let in_decisions = histories.map(|start| &mut start.decisions).collect();
        let shard = self.shard;
        let mut read = BTreeSet::new();
        self.copy_part(PartitionId::decisions_of(id), in_decisions, |record| {
            let decisions = DecisionsRecord::decode(record.value)?;
            let is_own = lanes.shard_of(decisions.source) == shard;
            if is_own && !decisions.dead_letters.is_empty() {
                read.extend(
                    decisions.attempts().filter_map(|attempt| Some(attempt.dead_letter?.partition)),
                );
            }
            Ok(is_own)
        })
        .await?;

        self.copy_part(PartitionId::state_of(id), Vec::new(), |record| {
            Ok(lanes.shard_of(StateRecord::decode(record.key, None)?.source) == shard)
        })
        .await?;
        for partition in [
            PartitionId::claims_of(id),
            PartitionId::keys_of(id),
            PartitionId::requests_of(id),
            PartitionId::repairs_of(id),
        ]
        .into_iter()
        .flatten()
        {
            self.copy(partition).await?;
        }

        let tables =
            self.catalog.settings(lanes.name).into_iter().flat_map(|settings| settings.tables());
        read.extend(
            tables
                .filter_map(|name| self.catalog.topic(name))
                .flat_map(|table| table.partition_ids()),
        );
        self.also_read.extend(read);
        self.cursors.by_lane.extend(cursors);
        Ok(())
    }

    /// Returns the cursors that the new shard gets for one deployment.
    fn cursors_of(&self, lanes: &Lanes<'_>) -> BTreeMap<LaneId, LaneCursor> {
        let id = lanes.record.id;
        let inputs =
            self.catalog.settings(lanes.name).into_iter().flat_map(|settings| settings.inputs());
        // Each lane starts with a new cursor, since the parent has none for the partitions that a
        // dead-letter topic has gained.
        let mut cursors: BTreeMap<_, _> = self
            .catalog
            .lanes(id, inputs)
            .into_iter()
            .map(|lane| (lane, LaneCursor::new(1, Offset::ZERO)))
            .collect();
        for (lane, mut cursor) in self.parent.views.cursors.snapshot().lanes_of(id) {
            if lanes.shard_of(lane.source) != self.shard {
                // Each shard sends the HTTP requests of its own lanes, and so gets that cursor, but
                // only one keeps its counts.
                if !lane.source.topic.is_internal() {
                    continue;
                }
                cursor.record.counts = Counts::default();
            }
            if let Some(progress) = &mut cursor.record.stream {
                for (table, _) in
                    progress.tables.iter_mut().filter(|(table, _)| !self.is_local(*table))
                {
                    *table = PartitionId::new(table.topic, table.number()).table_copy();
                }
                progress.tables.sort_unstable();
            }
            cursors.insert(lane, cursor);
        }
        cursors
    }

    /// Copies the receive cursors for the new shard's partitions, and resets them to offset 0,
    /// where all forwarding queues begin again. They are kept only because they record how long
    /// forwarded records were in transit. A stream module's lane needs that to fire its timers in
    /// the right order among the records that it has not read yet.
    fn restart_receive_cursors(&mut self) {
        for (lane, cursor) in &self.parent.views.cursors.snapshot().by_lane {
            if lane.deployment.is_forwarder() && self.is_local(lane.source) {
                let record = CursorRecord { next: Offset::ZERO, ..cursor.record.clone() };
                self.cursors.by_lane.insert(*lane, LaneCursor { record, ..cursor.clone() });
            }
        }
    }

    /// Returns the records of the committed repairs of the deployments that the new shard runs.
    fn repairs(&self) -> Vec<Record> {
        let replays = self.parent.views.replays.snapshot();
        let own = self
            .split
            .deployments_of(self.parent)
            .filter(|lanes| lanes.heirs.contains(&self.shard));
        let repairs = own.flat_map(|lanes| replays.repairs_of(lanes.record.id));
        repairs
            .map(|(id, repair)| ReplaysRecord::Repair(id, Some(repair.clone())).encode())
            .collect()
    }

    /// Returns the records of `__transaction_state` that concern the new shard.
    fn transactions(&self) -> Vec<Record> {
        let mut records = Vec::from_iter(self.parent.views.transactions.snapshot().newest());
        records.retain(|record| match TransactionsRecord::decode(record.key.as_deref(), None) {
            Ok(TransactionsRecord::Transaction(..)) => self.shard == ShardId::CONTROLLER,
            Ok(TransactionsRecord::Aborted(range, _)) => self.is_local(range.partition),
            _ => true,
        });
        records
    }

    /// Gives the new shard's partition `to` the start offset of the parent's partition `from`, and
    /// returns that offset.
    fn keep_start(&mut self, from: PartitionId, to: PartitionId) -> Offset {
        let Some(start) = self.starts.get(&from) else { return Offset::ZERO };
        self.segments.push(SegmentsRecord::Start(to, Some(*start)));
        start.offset
    }

    /// Copies a whole partition, with its start offset.
    async fn copy(&mut self, partition: PartitionId) -> Result<(), Error> {
        self.keep_start(partition, partition);
        self.parent.source.copy(partition, self.sink).await
    }

    /// Writes the [local copy](PartitionId::table_copy) of a partition that another shard gets. The
    /// copy has only committed records, and no producers or transactions.
    async fn copy_remote(&mut self, original: PartitionId) -> Result<(), Error> {
        let Parent { source, views, catalog, .. } = self.parent;
        let copy = original.table_copy();
        let from = if catalog.forwarded_to(original).is_some() { copy } else { original };
        self.keep_start(from, copy);
        let transactions = views.transactions.snapshot();
        let mut next = self.sink.end(copy);
        while let Some(mut batches) = source.read(from, &mut next).await? {
            for StoredBatch { partition, envelope, batch } in &mut batches {
                if transactions.index.is_aborted(from, envelope) {
                    *batch = RecordBatch::empty(envelope.last_delta);
                    *envelope = envelope.for_batch(batch);
                }
                *partition = copy;
                envelope.producer = None;
                envelope.transaction = None;
            }
            self.sink.append(batches).await?;
        }
        Ok(())
    }

    /// Copies the records of a partition for which `is_own` is true. Does nothing if `partition` is
    /// `None`.
    ///
    /// Readers would mistake a gap between batches for lost history. So where a whole batch is left
    /// out, the later ones get lower offsets. `positions` are offsets in this partition that are
    /// stored elsewhere, and are adjusted to match.
    async fn copy_part(
        &mut self,
        partition: Option<PartitionId>,
        mut positions: Vec<&mut Offset>,
        mut is_own: impl FnMut(RecordRef<'_>) -> Result<bool, Error>,
    ) -> Result<(), Error> {
        let Some(partition) = partition else { return Ok(()) };
        let start = self.keep_start(partition, partition);
        let mut next = Offset::ZERO;
        // How many offsets the batches that were left out so far have spanned.
        let mut omitted = 0;
        while let Some(batches) = self.parent.source.read(partition, &mut next).await? {
            let mut kept = Vec::new();
            for StoredBatch { mut envelope, mut batch, .. } in batches {
                envelope.base_offset.0 -= omitted;
                let records = batch.decompressed()?;
                let mut others = Vec::new();
                for record in &records {
                    let delta = record.offset_delta;
                    if !is_own(record)? {
                        others.push(delta);
                    }
                }
                if !others.is_empty() {
                    batch = records
                        .retain(|record| others.binary_search(&record.offset_delta).is_err())
                        .compress_as(batch.codec());
                    if batch.record_count() == 0 {
                        let span = envelope.base_offset.distance_to(envelope.end_offset());
                        omitted += span;
                        for position in &mut positions {
                            position.0 -= span.min(envelope.base_offset.distance_to(**position));
                        }
                        continue;
                    }
                    envelope = envelope.for_batch(&batch);
                }
                kept.push(StoredBatch { partition, envelope, batch });
            }
            append_new(self.sink, kept).await?;
        }

        let end = self.sink.end(partition).max(start);
        for position in positions {
            *position = end.min(*position);
        }
        Ok(())
    }

    /// Writes `records` as the only contents of an internal partition. They continue after the
    /// parent's end offset, since IDs and revisions are derived from offsets.
    async fn replace(&mut self, partition: PartitionId, records: Vec<Record>) -> Result<(), Error> {
        let source = &self.parent.source;
        let mut base_offset = source.log.end_offset(partition);
        let mut batches = RecordBatch::pack(records)?;
        if batches.is_empty() && base_offset > Offset::ZERO {
            batches.push(RecordBatch::empty(0));
        }
        for batch in batches {
            let envelope = Envelope {
                base_offset,
                append_ts: source.recovered.last_time,
                csn: source.recovered.last_csn.next(),
                producer: None,
                last_delta: 0,
                records: 0,
                bytes: 0,
                crc: 0,
                rewritten: false,
                awaits_routing: false,
                has_lineage: false,
                watermark: None,
                compression: Compression::None,
                hops: 0,
                transaction: None,
            }
            .for_batch(&batch);
            base_offset = envelope.end_offset();
            append_new(self.sink, vec![StoredBatch { partition, envelope, batch }]).await?;
        }
        Ok(())
    }
}

/// Builds the catalog of a new shard: the definitions that it would copy from the controller shard,
/// with its share of the parent's counts of processed records.
fn catalog_of(split: &Split, shard: ShardId) -> Catalog {
    let all = &split.layout.catalog;
    let parent = split.parent_of(shard);
    // The delayed records of a parent may be for any of its topics.
    let kept = if shard == parent.shard { &parent.catalog } else { &Catalog::default() };
    let needed =
        all.needed_in(shard, kept, &all.records().map(|record| record.resource()).collect());
    let inherited =
        BTreeMap::from_iter(split.deployments_of(parent).map(|lanes| (lanes.name, lanes)));

    let mut catalog = Catalog::default();
    for mut record in all.records().filter(|record| needed.contains(&record.resource())) {
        match &mut record {
            CatalogRecord::Topic(_, Some(topic)) => topic.layout.here = shard,
            CatalogRecord::Deployment(name, Some(deployment)) => {
                deployment.records_before =
                    inherited.get(&*name).map_or(0, |lanes| records_before(parent, lanes, shard));
            }
            CatalogRecord::Version(name, number, Some(version)) => {
                let is_first = inherited.get(&*name).is_some_and(|lanes| lanes.heirs[0] == shard);
                // Only one of the new shards keeps the count.
                version.records = match parent.catalog.version(name, *number) {
                    Some(old) if is_first => old.records,
                    _ => 0,
                };
            }
            _ => {}
        }
        catalog.apply(&record);
    }
    catalog
}

/// Returns a new shard's share of the parent's count of the records that earlier versions of a
/// deployment have settled. The share never exceeds the counts in the cursors of the shard's own
/// lanes.
fn records_before(parent: &Parent, lanes: &Lanes<'_>, shard: ShardId) -> u64 {
    let total = parent.catalog.deployment(lanes.name).map_or(0, |old| old.records_before);
    let cursors = parent.views.cursors.snapshot().lanes_of(lanes.record.id);
    let settled_below = |end: u16| {
        let below = cursors.iter().filter(|(lane, _)| {
            !lane.source.topic.is_internal() && lanes.shard_of(lane.source).0 < end
        });
        total.min(below.map(|(_, cursor)| cursor.record.counts.settled()).sum())
    };
    settled_below(shard.0 + 1) - settled_below(shard.0)
}
