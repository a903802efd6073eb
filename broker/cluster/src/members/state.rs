//! A broker's view of its peers and its own shards.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use logmill_model::internal::ShardContents;
use logmill_model::{Csn, ShardId};
use object_store::ObjectMeta;

use super::{DIRECTORY, Found, Heartbeat};
use crate::assignment::{self, ContentsVersion, Member, Plan, READ_LEASE, Seen};
use crate::bucket::{Bucket, read};
use crate::ownership::Ownership;

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) me: Member,
    /// Incremented when `me` changes.
    pub(super) revision: u64,
    pub(super) others: BTreeMap<u32, Seen>,
    /// The last seen heartbeat object of each peer.
    pub(super) objects: BTreeMap<u32, ObjectMeta>,
    pub(super) shards: BTreeMap<ShardId, Wanted>,
    /// The newest entry of each shard, when this broker last owned it.
    pub(super) newest: BTreeMap<ShardId, u64>,
    /// The newest contents of each shard that this broker knows.
    pub(super) versions: BTreeMap<ShardId, ContentsVersion>,
    /// Contents of owned shards that are not yet published.
    pub(super) unpublished: BTreeMap<ShardId, ShardContents>,
    /// Start of the last successful heartbeat, by [`boot_ms`].
    pub(super) last_heartbeat: Duration,
}

/// A shard that this broker owns or claims.
#[derive(Debug)]
pub(super) struct Wanted {
    pub(super) ownership: Arc<Ownership>,
    /// When ownership began, by [`boot_ms`].
    pub(super) since: Option<Duration>,
    /// When the claim or ownership was first published, by [`boot_ms`].
    pub(super) published_at: Option<Duration>,
    /// Whether ownership is published. The shard is only opened afterwards, or a broker that has
    /// just started might take it too.
    pub(super) is_announced: bool,
    /// Whether a former owner may still be serving reads.
    pub(super) is_taken_over: bool,
    /// Whether the shard moves to another broker once released.
    pub(super) is_moving: bool,
}

impl State {
    /// The newest entry of each shard that this broker has owned.
    pub(super) fn newest(&mut self) -> BTreeMap<ShardId, u64> {
        for (shard, wanted) in self.shards.iter().filter(|(_, wanted)| wanted.since.is_some()) {
            let newest = self.newest.entry(*shard).or_default();
            *newest = wanted.ownership.newest().max(*newest);
        }
        self.newest.clone()
    }

    /// Marks a contents version as published. Returns the previous version.
    pub(super) fn published(
        &mut self,
        shard: ShardId,
        version: ContentsVersion,
    ) -> Option<ContentsVersion> {
        if self.versions.get(&shard) == Some(&version) {
            self.unpublished.remove(&shard);
        }
        self.revision += 1;
        self.me.contents.insert(shard, version)
    }

    /// Records the peers' heartbeats.
    pub(super) fn see(&mut self, found: Found, now: Duration) {
        // A peer whose object was deleted times out like any other.
        self.others.retain(|id, seen| found.contains_key(id) || !seen.is_dead(now));
        self.objects.retain(|id, _| found.contains_key(id));
        for (id, (object, member)) in found {
            let is_changed = self.objects.get(&id) != Some(&object);
            self.objects.insert(id, object);
            if let Some(member) = member {
                self.me.shards.extend(&member.shards);
                self.others.insert(id, Seen { member, changed: now });
            } else if is_changed && let Some(seen) = self.others.get_mut(&id) {
                seen.changed = now;
            }
        }
    }

    /// Renews the read lease of each owned shard, unless a peer disputes it.
    pub(super) fn confirm(&mut self, begin: Duration, published: &Member, now: Duration) {
        for (shard, wanted) in &mut self.shards {
            if published.owns.contains(shard) || published.claims.contains(shard) {
                wanted.published_at.get_or_insert(now);
            }
            if !published.owns.contains(shard) {
                continue;
            }
            wanted.is_announced = true;
            match assignment::is_disputed(*shard, &self.others, now) {
                false => wanted.ownership.confirm(begin, READ_LEASE),
                true => wanted.ownership.dispute(),
            }
        }
    }

    /// Applies a plan: takes and claims its shards.
    pub(super) fn follow(&mut self, plan: Plan, bucket: &Bucket, now: Duration) {
        let Plan { owns, claims } = plan;
        self.shards.retain(|shard, wanted| {
            wanted.since.is_some() || owns.contains(shard) || claims.contains(shard)
        });
        for shard in owns.union(&claims) {
            let wanted = self.shards.entry(*shard).or_insert_with(|| Wanted {
                ownership: Arc::new(Ownership::unconfirmed(&bucket.shard_location(*shard))),
                since: None,
                published_at: None,
                is_announced: false,
                is_taken_over: false,
                is_moving: false,
            });
            if owns.contains(shard) && wanted.since.is_none() {
                wanted.since = Some(now);
                wanted.is_taken_over =
                    self.others.values().any(|peer| peer.member.owns.contains(shard));
            }
        }
        for (shard, wanted) in &mut self.shards {
            wanted.is_moving |= wanted.since.is_some() && !owns.contains(shard);
        }
        // A moving shard stays owned until it is released.
        let owns = self
            .shards
            .iter()
            .filter(|(_, wanted)| wanted.since.is_some())
            .map(|(shard, _)| *shard)
            .collect();
        if (&self.me.owns, &self.me.claims) != (&owns, &claims) {
            (self.me.owns, self.me.claims) = (owns, claims);
            self.revision += 1;
        }
    }
}

/// The highest CSN that any broker has published for a shard.
pub(crate) async fn last_published_csn(
    bucket: &Bucket,
    shard: ShardId,
) -> Result<Csn, object_store::Error> {
    let store = bucket.store();
    let dir = bucket.path(DIRECTORY);
    let objects: Vec<_> = store.list(Some(&dir)).try_collect().await?;
    let read = objects.iter().map(|object| read(&*store, &object.location));
    let mut newest = 0;
    for json in join_all(read).await {
        let beat = json?.and_then(|json| {
            serde_json::from_slice::<Heartbeat>(&json)
                .inspect_err(|error| tracing::warn!(%error, "failed to decode a heartbeat"))
                .ok()
        });
        newest =
            newest.max(beat.and_then(|beat| beat.newest.get(&shard).copied()).unwrap_or_default());
    }
    Ok(Csn(newest))
}
