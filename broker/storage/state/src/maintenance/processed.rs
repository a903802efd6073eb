//! Removes the records that all readers of a topic have processed, if its policy has
//! `remove_processed`. With `allow_discards`, it removes only those among them that clients have
//! discarded, up to the first one that is not.
//!
//! The *readers* are the lanes of deployments, and consumer groups. Tables, replays and redriven
//! dead letters also keep records from being removed, but do not cause a removal.
//!
//! **No reader is left before the new start of a partition.** A pass computes the starts a second
//! time while it blocks [new holds](crate::database::StartHolds::hold_starts) and changes of the
//! catalog, and commits them before it unblocks either.

use std::collections::{HashMap, HashSet};

use logmill_catalog::{Catalog, Role, TopicSet};
use logmill_model::{GroupName, LaneId, Offset, PartitionId, ShardId, TopicId, TopicName};

use super::Pass;
use crate::Error;
use crate::database::transactions::pending_partition;
use crate::database::{Database, Reader, Trimmer};
use crate::limits::STARTS_MAX;
use crate::views::Views;

/// A function that returns each consumer group with each topic that its members currently subscribe
/// to.
pub type Subscriptions = dyn Fn() -> Vec<(GroupName, TopicName)> + Send + Sync;

/// Runs one pass: moves the start of each partition that has processed records. Commits nothing if
/// there is none.
///
/// # Errors
/// Any error of the commit.
pub async fn pass(db: &Database, subscriptions: &Subscriptions) -> Result<Pass, Error> {
    let mut planned = Vec::from_iter(starts(db, subscriptions, &HashSet::new()));
    if planned.is_empty() {
        return Ok(Pass::Complete);
    }
    let is_partial = planned.len() > STARTS_MAX;
    planned.truncate(STARTS_MAX);
    // This may read from disk, so it precedes the lock, for which changes of the catalog wait.
    let mut records = db.trimmer.start_records(&planned).await;

    let (_exclusive, held) = db.holds.begin_removal().await;
    let allowed = starts(db, subscriptions, &held);
    records.retain(|(partition, start)| {
        start.offset > db.log.start_offset(*partition)
            && allowed.get(partition).is_some_and(|limit| start.offset <= *limit)
    });
    if records.is_empty() {
        return Ok(Pass::Held);
    }
    db.committer.commit(Trimmer::starts_commit(records)?).await?;
    Ok(if is_partial { Pass::Partial } else { Pass::Complete })
}

/// The records of one partition that must be kept, as far as a pass has found so far.
struct Needed {
    /// The first offset that is still needed.
    from: Offset,
    /// Whether the records before the first needed one may be removed, because the partition has a
    /// reader, or clients have discarded them. A partition without either keeps all records.
    is_given_up: bool,
}

/// The partitions whose processed records a pass may remove, each with the records that it must
/// keep.
struct Candidates(HashMap<PartitionId, Needed>);

impl Candidates {
    /// Notes a reader of a partition that has processed the records before `offset`.
    fn read_from(&mut self, partition: PartitionId, offset: Offset) {
        if let Some(needed) = self.0.get_mut(&partition) {
            needed.from = needed.from.min(offset);
            needed.is_given_up = true;
        }
    }

    /// Keeps the records of a partition from `offset` on, without causing the removal of earlier
    /// ones.
    fn keep_from(&mut self, partition: PartitionId, offset: Offset) {
        if let Some(needed) = self.0.get_mut(&partition) {
            needed.from = needed.from.min(offset);
        }
    }

    /// Accounts for the lanes that read the partitions, for modules that use them as tables, and
    /// for redriven dead letters.
    fn add_deployments(&mut self, db: &Database, catalog: &Catalog) {
        for source in Vec::from_iter(self.0.keys().copied()) {
            let Some(topic) = catalog.topic_name(source.topic) else { continue };
            let readers = catalog.users_in(topic, &[Role::Reader, Role::Timers]);
            for reader in readers.filter_map(|(name, _)| catalog.deployment(name)) {
                let lane = LaneId { deployment: reader.id, source };
                let Some(cursor) = db.views.cursor(lane) else { continue };
                let is_known = db.quarantine.lane(lane).is_none() && !cursor.is_unknown();
                self.read_from(
                    source,
                    if is_known { cursor.low_watermark() } else { Offset::ZERO },
                );
            }
            // A lane that is reset copies its tables again from their start.
            if catalog.has_user(topic, Role::Table) {
                self.keep_from(source, Offset::ZERO);
            }
        }
        for redriven in db.views.cursors().dead_letters() {
            self.keep_from(redriven.partition, redriven.offset);
        }
    }

    /// Keeps all records of the partitions that unfinished replays read.
    fn add_replays(&mut self, views: &Views) {
        let replays = views.replays();
        for (_, replay, _) in replays.all().filter(|(_, replay, _)| !replay.state.has_ended()) {
            let lanes = replay.order.lanes.iter();
            let inputs = lanes.flat_map(|lane| &lane.inputs).map(|input| input.source);
            // The whole partition is kept, since the decisions of a deployment expire with its
            // sources.
            for source in replay.ranges.iter().map(|range| range.source).chain(inputs) {
                self.keep_from(source, Offset::ZERO);
            }
        }
    }

    /// Accounts for consumer groups. A group reads all partitions of a topic in which it has an
    /// offset, or for which `_groups` has a record of its subscription. The subscriptions of its
    /// current `members` count too, because after a topic's policy has changed, that record may not
    /// be written yet.
    fn add_groups(
        &mut self,
        reader: &Reader,
        catalog: &Catalog,
        members: Vec<(GroupName, TopicName)>,
    ) {
        let mut readers: HashSet<(GroupName, TopicId)> = members
            .into_iter()
            .filter_map(|(group, topic)| Some((group, catalog.topic(&topic)?.id)))
            .collect();
        // The pending offsets are read before the committed ones, so that a transaction that
        // commits in between is not missed.
        for (_, transaction) in reader.views.transactions().active() {
            for (group, offsets) in &transaction.groups {
                for pending in offsets {
                    if let Some(partition) = pending_partition(catalog, pending) {
                        self.keep_from(partition, pending.offset.unwrap_or_default());
                        readers.insert((group.clone(), partition.topic));
                    }
                }
            }
        }

        let topics: HashSet<TopicId> = self.0.keys().map(|partition| partition.topic).collect();
        let groups = reader.views.groups();
        for group in groups.names() {
            let read = groups.topics(group).filter(|topic| topics.contains(topic));
            readers.extend(read.map(|topic| (group.clone(), topic)));
        }
        for (group, topic) in readers.iter().filter(|(_, topic)| topics.contains(topic)) {
            let Some(topic) = catalog.topic_name(*topic).and_then(|name| catalog.topic(name))
            else {
                continue;
            };
            for partition in topic.partition_ids() {
                // A Kafka client can commit an offset beyond the end, which proves no processing.
                let committed = groups.committed(group, partition).map(|next| next.offset);
                let valid = committed.filter(|next| *next <= reader.log.end_offset(partition));
                self.read_from(partition, valid.unwrap_or(Offset::ZERO));
            }
        }
    }
}

/// Returns the partitions whose start can move, with their new starts. Skips the `held` topics, in
/// which a consumer is being positioned. Reads only memory, and visits each topic, lane and
/// committed offset once.
fn starts(
    db: &Database,
    subscriptions: &Subscriptions,
    held: &HashSet<TopicName>,
) -> HashMap<PartitionId, Offset> {
    // Only the controller shard knows the groups, and only if their offsets are intact.
    if db.directory.shard != ShardId::CONTROLLER
        || db.quarantine.everything().is_some()
        || db.quarantine.groups().is_some()
        || db.quarantine.require_transactions().is_err()
    {
        return HashMap::new();
    }

    let catalog = db.views.catalog();
    let mut candidates = Candidates(HashMap::new());
    for (name, topic) in catalog.topics_in(TopicSet::RemovingProcessed) {
        if held.contains(name) {
            continue;
        }
        for partition in topic.local_partitions().filter(|id| !db.log.ends(*id).is_empty()) {
            let start = db.log.start_offset(partition);
            let end = db.views.stable_end(partition);
            let needed = if topic.policy.allow_discards {
                // The newest record stays, so that its position and time remain known.
                let first_undiscarded = db.views.discards().of(partition).skip(start);
                let newest = Offset(end.0.saturating_sub(1));
                Needed { from: first_undiscarded.min(newest), is_given_up: true }
            } else {
                Needed { from: end, is_given_up: false }
            };
            if needed.from > start {
                candidates.0.insert(partition, needed);
            }
        }
    }
    if candidates.0.is_empty() {
        return HashMap::new();
    }

    candidates.add_deployments(db, &catalog);
    candidates.add_replays(&db.views);
    candidates.add_groups(&db.reader, &catalog, subscriptions());
    let movable = candidates.0.into_iter().filter(|(partition, needed)| {
        needed.is_given_up && needed.from > db.log.start_offset(*partition)
    });
    movable.map(|(partition, needed)| (partition, needed.from)).collect()
}
