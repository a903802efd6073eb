//! Deletes internal records that have expired. Each view finds its own.

use std::sync::Arc;
use std::time::Duration;

use logmill_model::{CommitClass, DeploymentId, Offset, PartitionId, RecordBatch, TopicId};
use tokio_util::sync::CancellationToken;

use crate::database::Database;
use crate::limits::EXPIRED_MAX;
use crate::{Append, Commit, Error};

/// Deletes expired records until the engine stops.
pub async fn run(db: Arc<Database>, interval: Duration, stop: CancellationToken) {
    // Only a commit makes a record expire.
    let mut complete_at = None;
    loop {
        let applied = Some(db.views.applied());
        let deleted = if complete_at == applied { Ok(0) } else { pass(&db).await };
        complete_at = applied.filter(|_| deleted.is_ok());
        let wait = match deleted {
            Ok(deleted) if deleted >= EXPIRED_MAX => Duration::ZERO,
            Ok(_) => interval,
            Err(Error::ShuttingDown | Error::Unknown) => return,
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

/// Deletes some expired records and returns how many. They never change again, so the commit needs no
/// precondition.
pub async fn pass(db: &Database) -> Result<usize, Error> {
    if db.quarantine.everything().is_some() {
        // It is unknown which topics were deleted.
        return Ok(0);
    }
    db.catalog_writer.clear_remaining_orphans().await?;
    let catalog = db.views.catalog();
    let start_of = |partition: PartitionId| {
        if partition.topic == TopicId::REQUESTS {
            // It has the HTTP requests that repairs have withdrawn.
            catalog.deployment_name(DeploymentId(partition.index.into()))?;
            return Some(db.log.start_offset(partition));
        }
        let topic = catalog.topic_name(partition.topic)?;
        if catalog.forwarded_to(partition).is_some() {
            // It is in another shard.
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
