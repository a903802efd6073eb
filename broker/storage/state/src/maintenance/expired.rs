//! Deletes the internal records that have become obsolete, such as the group offsets of a deleted
//! topic. The view of each internal topic finds its own.

use std::sync::Arc;
use std::time::Duration;

use logmill_model::{CommitClass, DeploymentId, Offset, PartitionId, RecordBatch, TopicId};
use tokio_util::sync::CancellationToken;

use crate::database::Database;
use crate::limits::EXPIRED_MAX;
use crate::{Append, Commit, Error};

/// Deletes obsolete internal records every `interval`, until `stop` is canceled.
pub async fn run(db: Arc<Database>, interval: Duration, stop: CancellationToken) {
    // The number of applied commits at the time of the last successful pass. Only a commit can make
    // a record obsolete.
    let mut complete_at = None;
    loop {
        let applied = Some(db.views.applied());
        let deleted = if complete_at == applied { Ok(0) } else { pass(&db).await };
        complete_at = if deleted.is_ok() { applied } else { None };
        let wait = match deleted {
            Ok(deleted) if deleted >= EXPIRED_MAX => Duration::ZERO,
            Ok(_) => interval,
            Err(error) => {
                tracing::warn!(%error, "failed to delete expired internal records; will retry");
                interval
            }
        };
        if stop.run_until_cancelled(tokio::time::sleep(wait)).await.is_none() {
            return;
        }
    }
}

/// Deletes a limited number of obsolete internal records, and returns how many. Such records never
/// change again, so the commits need no preconditions.
///
/// # Errors
/// Any error of a commit.
pub async fn pass(db: &Database) -> Result<usize, Error> {
    if db.quarantine.everything().is_some() {
        // A part of the catalog is lost, so it is unknown which topics were deleted.
        return Ok(0);
    }
    db.catalog_writer.clear_remaining_orphans().await?;

    let catalog = db.views.catalog();
    let start_of = |partition: PartitionId| {
        if partition.topic == TopicId::REQUESTS {
            // This partition has discarded offsets for the HTTP requests that repairs have
            // withdrawn. It exists as long as its deployment.
            catalog.deployment_name(DeploymentId(partition.index.into()))?;
            return Some(db.log.start_offset(partition));
        }
        let topic = catalog.topic_name(partition.topic)?;
        if catalog.forwarded_to(partition).is_some() {
            // The partition is in another shard, so its start is unknown.
            return Some(Offset::ZERO);
        }
        let exists = partition.index < catalog.topic(topic)?.partitions;
        exists.then(|| db.log.start_offset(partition))
    };

    let mut deleted = 0;
    for (partition, records) in db.views.expired(&start_of) {
        let append = Append::new(partition, RecordBatch::from_records(&records)?);
        let class = CommitClass::Housekeeping;
        db.committer.commit(Commit { appends: vec![append], class, ..Commit::default() }).await?;
        deleted += records.len();
    }
    Ok(deleted)
}
