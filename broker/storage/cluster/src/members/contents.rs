//! Exchanges the *contents* of shards between brokers: the facts that a shard publishes to the
//! others, such as its tokens and end offsets.
//!
//! The owner of a shard writes its contents to the object `contents/SHARD-EPOCH.json`, and
//! announces the new version in its heartbeat. The other brokers read the object when they see that
//! version. Some stores allow only one write of an object per second, so changes that follow each other
//! more quickly are written together. Only a change of the tokens never waits, so that a revocation is not
//! delayed; if the store refuses that write, it is repeated.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use futures_util::stream::FuturesUnordered;
use logmill_log::Contents;
use logmill_model::internal::ShardContents;
use logmill_model::{Epoch, ShardId, Timestamp};
use object_store::path::Path;
use object_store::{ObjectStoreExt as _, PutPayload};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

use super::{FAST_POLL_INTERVAL, Members};
use crate::assignment::{ContentsVersion, HEARTBEAT_INTERVAL};
use crate::bucket::read;

/// How long the task that exchanges contents waits for a change, before it checks whether this
/// broker's `Members` has been dropped, so that it must exit.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The newest contents of each shard that this broker knows.
#[derive(Debug, Default)]
pub(super) struct KnownContents {
    pub(super) contents: watch::Sender<Arc<Contents>>,
    /// Wakes the exchange task, because contents need to be written or read.
    pub(super) changed: Notify,
}

fn path(members: &Members, shard: ShardId, epoch: Epoch) -> Path {
    members.bucket.path(&format!("contents/{}-{}.json", shard.0, epoch.0))
}

impl Members {
    /// Sets new contents for a shard that this broker owns in `epoch`. They apply locally at once,
    /// and are published in the background.
    pub(super) fn update_contents(&self, shard: ShardId, epoch: Epoch, contents: ShardContents) {
        let known = Arc::clone(&self.contents.contents.borrow());
        let mut state = self.state.lock();
        if known.get(&shard).is_none_or(|known| known.tokens != contents.tokens) {
            state.next_contents_writes.remove(&shard);
        }
        let number = state.versions.get(&shard).map_or(0, |version| version.number) + 1;
        state.versions.insert(shard, ContentsVersion { epoch, number });
        state.unpublished.insert(shard, contents.clone());
        drop(state);
        self.cache_contents(shard, contents);
        self.contents.changed.notify_one();
    }

    /// Replaces this broker's copy of a shard's contents, and notifies its watchers.
    fn cache_contents(&self, shard: ShardId, contents: ShardContents) {
        self.contents.contents.send_modify(|all| {
            Arc::make_mut(all).insert(shard, contents);
        });
    }

    /// The exchange task: writes this broker's contents and reads those of its peers, until
    /// `members` is dropped.
    pub(super) async fn follow_contents(members: Weak<Self>) {
        let mut is_failing = false;
        while let Some(members) = members.upgrade() {
            let exchange = async {
                members.write_contents().await?;
                members.read_contents().await
            };
            let result = exchange.await;
            if let Err(error) = &result
                && !is_failing
            {
                tracing::warn!(%error, "failed to exchange shard contents; retrying");
            }
            is_failing = result.is_err();

            let wait = if is_failing { FAST_POLL_INTERVAL } else { IDLE_TIMEOUT };
            let mut until = Instant::now() + wait;
            if !is_failing {
                let state = members.state.lock();
                let postponed = state
                    .unpublished
                    .keys()
                    .filter_map(|shard| state.next_contents_writes.get(shard));
                until = postponed.copied().fold(until, Instant::min);
            }
            let known = Arc::clone(&members.contents);
            drop(members);
            // Time out to check whether `members` still exists.
            let _ = timeout_at(until, known.changed.notified()).await;
        }
    }

    /// Writes the unpublished contents that are due, and has the next heartbeat announce their
    /// versions. Deletes the objects of this broker's earlier epochs.
    async fn write_contents(&self) -> Result<(), object_store::Error> {
        loop {
            let (shard, version, contents) = {
                let mut state = self.state.lock();
                let now = Instant::now();
                let is_due =
                    |shard| state.next_contents_writes.get(shard).is_none_or(|at| *at <= now);
                let next = state.unpublished.iter().find(|(shard, _)| is_due(*shard));
                let Some((&shard, contents)) = next else { return Ok(()) };
                let contents = contents.clone();
                state.next_contents_writes.insert(shard, now + HEARTBEAT_INTERVAL);
                (shard, state.versions[&shard], contents)
            };

            let json = serde_json::to_vec(&contents).expect("names and numbers");
            let store = self.bucket.store();
            store.put(&path(self, shard, version.epoch), PutPayload::from(json)).await?;
            let before = self.state.lock().published(shard, version);
            self.changed.notify_one();
            if let Some(old) = before.filter(|old| old.epoch < version.epoch) {
                // If this fails, peers still use the newer version.
                let _ = store.delete(&path(self, shard, old.epoch)).await;
            }
        }
    }

    /// Reads the contents for which a heartbeat announces a newer version than this broker has.
    async fn read_contents(&self) -> Result<(), object_store::Error> {
        let mut newest = BTreeMap::<ShardId, ContentsVersion>::new();
        {
            let state = self.state.lock();
            let members = state.others.values().map(|peer| &peer.member).chain([&state.me]);
            for (shard, version) in members.flat_map(|member| &member.contents) {
                let known = newest.entry(*shard).or_default();
                *known = (*known).max(*version);
            }
            newest.retain(|shard, version| {
                state.versions.get(shard).is_none_or(|known| known < version)
            });
        }

        // One after another, the reads of many busy shards would delay revoked tokens by seconds.
        let mut reads = FuturesUnordered::new();
        reads.extend(newest.into_iter().map(|(shard, version)| async move {
            let json = read(&*self.bucket.store(), &path(self, shard, version.epoch)).await;
            json.map(|json| (shard, version, json))
        }));
        while let Some((shard, version, json)) = reads.try_next().await? {
            // A missing object was superseded by a version that a later heartbeat will announce.
            let Some(json) = json else { continue };
            let contents = match serde_json::from_slice(&json) {
                Ok(contents) => contents,
                Err(error) => {
                    tracing::error!(%shard, %error, "failed to decode the contents of a shard; this broker keeps its last known contents and denies its tokens");
                    let known = self.contents.contents.borrow().get(&shard).cloned();
                    expire_tokens(known.unwrap_or_default())
                }
            };
            let is_new = {
                let mut state = self.state.lock();
                let known = state.versions.entry(shard).or_default();
                let is_new = *known < version;
                *known = (*known).max(version);
                is_new
            };
            if is_new {
                self.cache_contents(shard, contents);
            }
        }
        Ok(())
    }
}

/// Makes all tokens in a shard's last `known` contents expire. This is for when its newer contents
/// cannot be decoded, since they may have revoked a token.
fn expire_tokens(mut known: ShardContents) -> ShardContents {
    for token in known.tokens.values_mut() {
        token.expires_ts = Some(Timestamp::ZERO);
    }
    known
}

#[cfg(test)]
mod tests {
    use logmill_model::Rights;
    use logmill_model::internal::TokenRecord;

    use super::*;

    #[test]
    fn undecodable_contents_keep_no_token_that_may_be_revoked() {
        let token = TokenRecord {
            hash: Some([1; 32]),
            rights: Rights::all(),
            created_ts: Timestamp(1),
            expires_ts: None,
            access_key: None,
            owner: None,
            scram: None,
        };
        let tokens = [("app".parse().unwrap(), token)].into();
        let tokens = expire_tokens(ShardContents { tokens, ..ShardContents::default() }).tokens;
        assert!(tokens.values().map(|token| token.expires_ts).eq([Some(Timestamp::ZERO)]));
    }
}
