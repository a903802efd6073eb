//! Checks that a topic accepts records before a queue's lane adds a dead letter for it to a commit.
//!
//! The sequencer would otherwise reject the whole commit, which would also discard the results of
//! other records.

use logmill_catalog::Catalog;
use logmill_model::{CommitClass, PartitionId, TopicName};
use logmill_state::Rejection;
use logmill_state::commit::is_backlogged;
use logmill_state::database::Database;

use crate::Error;
use crate::rules::table::RoutingTable;
use crate::rules::to_rejection;
use crate::rules::wait::WaitReason;

/// Checks that a topic, and all topics that its bindings lead to, accept records now. Looks them up
/// in the catalog of `table`.
pub(super) fn check_writable(
    db: &Database,
    table: &RoutingTable,
    name: &TopicName,
) -> Result<(), WaitReason> {
    table.check_ready(name).map_err(|error| Error::from(to_rejection(error)))?;
    table.limiting_topics(name).iter().try_for_each(|topic| check_room(db, &table.catalog, topic))
}

/// Checks that a topic exists, and that the disk, its forwarding queues, its partitions and its
/// bounded queues have room.
fn check_room(db: &Database, catalog: &Catalog, name: &TopicName) -> Result<(), WaitReason> {
    if !db.committer.disk_level().admits(CommitClass::Produce) {
        return Err("disk full".to_owned().into());
    }
    let Some(topic) = catalog.topic(name) else {
        let text = format!("topic {name} does not exist; create it to continue");
        return Err(WaitReason::for_topic(name, text));
    };

    if let Some((_, shard)) = topic.queues().find(|(id, _)| is_backlogged(&*db.log, *id)) {
        return Err(Error::from(Rejection::Backlog(shard)).into());
    }

    let is_full = |id: PartitionId| {
        let max = catalog.full_at_bytes(id.topic);
        max.is_some_and(|max| db.log.partition_bytes(id) >= max)
            && !db.waiting_topics.can_make_room(catalog, id)
    };
    if topic.local_partitions().any(is_full) {
        let text = format!(
            "topic {name} is full, and rejects records; raise its limit with `logmill topic alter {name}`"
        );
        return Err(WaitReason::for_topic(name, text));
    }

    if catalog.bounded_queues(topic.id).next().is_some() {
        for partition in topic.local_partitions() {
            let room = db.sequencer.room(partition).map_err(Error::from)?;
            room.map_err(|full| db.views.to_error(full))?;
        }
    }
    Ok(())
}
