//! Publishes this shard's contents, and copies the tokens from those of the controller shard, so that clients
//! can authenticate while that has no owner.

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

/// How long to wait after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often a shard publishes its offsets, if they have changed.
const OFFSETS_INTERVAL: Duration = Duration::from_secs(5);

/// The offsets of each partition of each topic.
type Offsets = BTreeMap<TopicName, BTreeMap<u32, Range<Offset>>>;

/// Publishes this shard's contents and follows those of the others until the engine stops.
pub async fn run(db: Arc<Database>, stop: CancellationToken) {
    let Directory { shard, epoch, cluster, .. } = &db.directory;
    let Some(cluster) = cluster else { return };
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

/// The offsets that the controller shard needs for the lag of groups.
fn published_offsets(db: &Database) -> Offsets {
    let mut offsets = Offsets::new();
    if !db.directory.is_controller() {
        let catalog = db.views.catalog();
        for (id, range) in db.log.partitions() {
            if let Some(topic) = catalog.topic_name(id.topic)
                && catalog.forwarded_to(id).is_none()
                && id.number() == id.index
            {
                offsets.entry(topic.clone()).or_default().insert(id.index, range);
            }
        }
    }
    offsets
}

fn own_contents(db: &Database, offsets: Offsets) -> ShardContents {
    let catalog = db.views.catalog();
    let mut contents = ShardContents { offsets, ..ShardContents::default() };
    if db.directory.is_controller() {
        let modules = catalog.deployments_in(DeploymentSet::Modules);
        contents
            .modules
            .extend(modules.filter_map(|(name, _)| catalog.active_version(name)?.digest));
        let tokens = db.views.tokens();
        contents
            .tokens
            .extend(tokens.by_name.iter().map(|(name, token)| (name.clone(), (**token).clone())));
        if db.directory.shard_count() > 1 {
            contents.revision = catalog.end();
        }
    }
    contents
}

/// Replicates the controller shard's tokens.
async fn copy_tokens(db: &Database, known: &Contents) -> Result<(), Error> {
    let Some(controller) = known.get(&ShardId::CONTROLLER) else { return Ok(()) };
    let own = db.views.tokens();
    let is_new =
        |(name, token): &(&_, &_)| own.by_name.get(name).is_none_or(|current| **current != **token);
    let new = controller.tokens.iter().filter(is_new);
    let new = new.map(|(name, token)| TokensRecord(name.clone(), Some(token.clone())));
    let revoked = own.by_name.keys().filter(|name| !controller.tokens.contains_key(name));
    let revoked = revoked.map(|name| TokensRecord(name.clone(), None));
    let records: Vec<_> = new.chain(revoked).map(|record| record.encode()).collect();
    for batch in RecordBatch::pack(records)? {
        let appends = vec![Append::new(PartitionId::TOKENS, batch)];
        let class = CommitClass::Housekeeping;
        db.committer.commit(Commit { appends, class, ..Commit::default() }).await?;
    }
    Ok(())
}
