//! Exchanges each shard's *contents*, a summary of its metadata, with the other shards of a
//! cluster, through the object store.
//!
//! The contents of the controller shard include the access tokens. Each other shard copies them
//! into its own log, so that clients can authenticate while the controller shard has no owner.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use logmill_catalog::DeploymentSet;
use logmill_log::Contents;
use logmill_model::{CommitClass, Offset, PartitionId, RecordBatch, ShardId, TopicName};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use super::directory::Directory;
use crate::database::Database;
use crate::internal::{ShardContents, TokensRecord};
use crate::{Append, Commit, Error};

/// How long to wait before copying the tokens again after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often a shard publishes the offsets of its partitions, if they have changed.
const OFFSETS_INTERVAL: Duration = Duration::from_secs(5);

/// The range from start to end offset of each partition, by topic and partition number.
type Offsets = BTreeMap<TopicName, BTreeMap<u32, Range<Offset>>>;

/// Publishes this shard's contents whenever they change, and copies the controller shard's tokens,
/// until `stop` is canceled. Does nothing in a standalone broker.
pub async fn run(db: Arc<Database>, stop: CancellationToken) {
    let Directory { shard, epoch, cluster, .. } = &db.directory;
    let Some(cluster) = cluster else { return stop.cancelled().await };

    let mut published = None;
    let mut others = cluster.contents();
    let mut catalog = db.views.watch(PartitionId::CATALOG);
    let mut tokens = db.views.watch(PartitionId::TOKENS);
    let mut offsets = published_offsets(&db);
    let mut ticks = interval(OFFSETS_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        catalog.mark_unchanged();
        tokens.mark_unchanged();
        let contents = own_contents(&db, offsets.clone());
        if published.as_ref() != Some(&contents) {
            cluster.publish(*shard, *epoch, contents.clone());
            published = Some(contents);
        }

        let known = Arc::clone(&others.borrow_and_update());
        let followed = match *shard {
            ShardId::CONTROLLER => Ok(()),
            _ => copy_tokens(&db, &known).await,
        };
        if let Err(error) = &followed {
            tracing::warn!(%error, "failed to sync with the other shards; retrying");
        }

        tokio::select! {
            () = stop.cancelled() => return,
            Ok(()) = catalog.changed() => {}
            Ok(()) = tokens.changed() => {}
            Ok(()) = others.changed() => {}
            _ = ticks.tick(), if *shard != ShardId::CONTROLLER => offsets = published_offsets(&db),
            () = sleep(RETRY_DELAY), if followed.is_err() => {}
        }
    }
}

/// Returns the offsets of this shard's partitions, which the controller shard needs for the lag of
/// consumer groups. The controller shard itself publishes none.
fn published_offsets(db: &Database) -> Offsets {
    let mut offsets = Offsets::new();
    if db.directory.is_controller() {
        return offsets;
    }
    let catalog = db.views.catalog();
    for (id, range) in db.log.partitions() {
        let is_table_copy = id.number() != id.index;
        if let Some(topic) = catalog.topic_name(id.topic)
            && catalog.forwarded_to(id).is_none()
            && !is_table_copy
        {
            offsets.entry(topic.clone()).or_default().insert(id.index, range);
        }
    }
    offsets
}

/// Builds the contents that this shard publishes. Only the controller shard adds more than
/// `offsets`.
fn own_contents(db: &Database, offsets: Offsets) -> ShardContents {
    let catalog = db.views.catalog();
    let mut contents = ShardContents { offsets, ..ShardContents::default() };
    if !db.directory.is_controller() {
        return contents;
    }

    for (name, _) in catalog.deployments_in(DeploymentSet::Modules) {
        contents.modules.extend(catalog.active_version(name).and_then(|version| version.digest));
    }
    for (name, token) in &db.views.tokens().by_name {
        contents.tokens.insert(name.clone(), (**token).clone());
    }
    if db.directory.shard_count() > 1 {
        contents.revision = catalog.end();
    }
    contents
}

/// Commits the changes that make this shard's tokens equal to those in the controller shard's
/// contents. Does nothing if that shard has published none yet.
async fn copy_tokens(db: &Database, known: &Contents) -> Result<(), Error> {
    let Some(controller) = known.get(&ShardId::CONTROLLER) else { return Ok(()) };
    let own = db.views.tokens();
    let mut records = Vec::new();
    for (name, token) in &controller.tokens {
        if own.by_name.get(name).is_none_or(|current| **current != *token) {
            records.push(TokensRecord(name.clone(), Some(token.clone())).encode());
        }
    }
    for name in own.by_name.keys() {
        if !controller.tokens.contains_key(name) {
            records.push(TokensRecord(name.clone(), None).encode());
        }
    }

    for batch in RecordBatch::pack(records)? {
        let appends = vec![Append::new(PartitionId::TOKENS, batch)];
        let class = CommitClass::Housekeeping;
        db.committer.commit(Commit { appends, class, ..Commit::default() }).await?;
    }
    Ok(())
}
