//! *Retires* brokers that are long gone: removes their heartbeat objects, without losing what those
//! record.
//!
//! A heartbeat records the versions of the facts that its broker's shards have published to the
//! others, the numbers of those shards' newest commits, and the *token hash*: the SHA-256 of the
//! access token that the broker created. Live brokers first copy the former two into their own
//! heartbeats, and the token hash into the name of an object under `retired/`, which is listed only
//! rarely.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Weak;
use std::time::Duration;

use object_store::path::Path;
use object_store::{ObjectStoreExt as _, PutPayload};

use super::{DIRECTORY, Members, decode_drained, decode_name, delete, now};

/// The directory in the bucket whose object names hold the IDs and token hashes of retired brokers.
const RETIRED: &str = "retired";
/// Time without a heartbeat after which a broker is retired.
const RETIRE_AFTER: Duration = Duration::from_secs(3600);
/// The time between two checks for brokers to retire. Each check lists the retired brokers.
const PASS_EVERY: Duration = Duration::from_secs(60);
/// How long a heartbeat object stays after its data was copied, so that every broker has listed the
/// copy of its token hash.
const OVERLAP: Duration = Duration::from_secs(180);

/// The heartbeat objects whose data this broker has copied, each with the time of the copy.
type Copied = BTreeMap<Path, Duration>;

/// Parses the broker ID and the token hash from the name of an object under `retired/`.
fn decode_retired(path: &Path) -> Option<(u32, String)> {
    let (id, hash) = path.filename()?.split_once('-')?;
    Some((id.parse().ok()?, hash.to_owned()))
}

impl Members {
    fn retired_path(&self, id: u32, hash: &str) -> Path {
        self.bucket.path(&format!("{RETIRED}/{id}-{hash}"))
    }

    /// Lists the ID and the token hash of each retired broker.
    pub(super) async fn list_retired(
        &self,
    ) -> Result<BTreeSet<(u32, String)>, object_store::Error> {
        let objects = self.list(RETIRED).await?;
        Ok(objects.iter().filter_map(|object| decode_retired(&object.location)).collect())
    }

    /// The retirement task: periodically retires peers that are long gone, until `members` is
    /// dropped.
    pub(super) async fn retire_peers(members: Weak<Self>) {
        let mut copied = Copied::new();
        loop {
            tokio::time::sleep(PASS_EVERY).await;
            let Some(members) = members.upgrade() else { return };
            if let Err(error) = members.retire(&mut copied, now()).await {
                tracing::warn!(%error, "failed to retire brokers that are gone; retrying");
            }
        }
    }

    /// Makes one pass over the peers that are long gone. Copies the data of a heartbeat on the
    /// first pass, and deletes the object on a pass at least [`OVERLAP`] later.
    async fn retire(&self, copied: &mut Copied, now: Duration) -> Result<(), object_store::Error> {
        let retired = self.list_retired().await?;
        let mut gone = Vec::new();
        {
            let mut state = self.state.lock();
            state.retired.clone_from(&retired);
            for (id, object) in &state.objects {
                if state.others.get(id).is_some_and(|peer| peer.silent(now) >= RETIRE_AFTER) {
                    gone.push(object.location.clone());
                }
            }
        }

        // If this broker was retired, it has now returned.
        for (id, hash) in &retired {
            if *id == self.id {
                delete(&self.bucket, &self.retired_path(*id, hash)).await?;
            }
        }

        copied.retain(|path, _| gone.contains(path));
        for path in gone {
            let Some((id, revision)) = decode_name(&path) else { continue };
            match copied.get(&path).copied() {
                Some(at) if now >= at + OVERLAP => self.remove_objects(id, revision).await?,
                Some(_) => {}
                None => {
                    self.copy_heartbeat(id, &path).await?;
                    copied.insert(path, now);
                }
            }
        }
        Ok(())
    }

    /// Copies everything that must outlast the heartbeat object of the broker `id` at `path`.
    /// Returns once the copies are in the store.
    async fn copy_heartbeat(&self, id: u32, path: &Path) -> Result<(), object_store::Error> {
        let Some(beat) = self.read(path).await? else { return Ok(()) };
        let token = beat.member.address.token.as_deref();
        for (retired, hash) in self.list_retired().await? {
            if retired == id && Some(hash.as_str()) != token {
                delete(&self.bucket, &self.retired_path(id, &hash)).await?;
            }
        }
        if let Some(hash) = token {
            let path = self.retired_path(id, hash);
            self.bucket.store().put(&path, PutPayload::from_static(b"")).await?;
        }

        self.announce(|state| {
            for (shard, csn) in &beat.newest {
                let known = state.newest.entry(*shard).or_default();
                *known = (*known).max(*csn);
            }
            for (shard, version) in &beat.member.contents {
                let known = state.me.contents.entry(*shard).or_default();
                *known = (*known).max(*version);
            }
        })
        .await;
        Ok(())
    }

    /// Deletes all objects of the broker `id`, with its heartbeat of this `revision` last. A
    /// heartbeat with a newer revision is kept, since it means that the broker has returned.
    async fn remove_objects(&self, id: u32, revision: u64) -> Result<(), object_store::Error> {
        let mut objects = self.list(DIRECTORY).await?;
        objects.sort_by_key(|object| decode_name(&object.location));
        for object in objects {
            let path = object.location;
            let is_old = decode_name(&path)
                .is_some_and(|(broker, its_revision)| broker == id && its_revision <= revision);
            if is_old || decode_drained(&path) == Some(id) || path == self.probe_path(id) {
                delete(&self.bucket, &path).await?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use logmill_log::{BrokerAddress, Cluster as _, EssentialTasks};
    use logmill_model::{Csn, Epoch, ModuleDigest, ShardId};
    use object_store::memory::InMemory;

    use super::*;
    use crate::assignment::{ContentsVersion, Member};
    use crate::bucket::Bucket;
    use crate::members::last_published_csn;

    #[tokio::test]
    async fn retiring_a_broker_keeps_its_token_its_contents_and_its_newest_entry() {
        let bucket = Bucket::in_store(Arc::new(InMemory::new()), Path::default(), "memory:", false);
        let bucket = Arc::new(bucket.await.unwrap());
        let (shard, version) = (ShardId(1), ContentsVersion { epoch: Epoch(2), number: 3 });
        let gone = Members::new(Arc::clone(&bucket), 1, None).await.unwrap();
        gone.state.lock().newest.insert(shard, 7);
        let address = BrokerAddress {
            token: Some(ModuleDigest([0xab; 32]).to_string()),
            ..BrokerAddress::default()
        };
        let member = Member { address, contents: [(shard, version)].into(), ..Member::default() };
        gone.write(1, &member, 0).await.unwrap();

        let live = Members::new(Arc::clone(&bucket), 2, None).await.unwrap();
        Arc::clone(&live).join(BrokerAddress::default(), &EssentialTasks::default()).await;
        let mut copied = Copied::new();
        let begin = now();
        for (after, is_kept) in
            [(OVERLAP, true), (RETIRE_AFTER, true), (RETIRE_AFTER + OVERLAP, false)]
        {
            live.retire(&mut copied, begin + after).await.unwrap();
            assert_eq!(live.objects().await.unwrap().newest.contains_key(&1), is_kept);
        }
        assert_eq!(live.state.lock().me.contents.get(&shard), Some(&version));
        assert_eq!(last_published_csn(&bucket, shard).await.unwrap(), Csn(7));
        assert!(Members::new(bucket, 3, None).await.unwrap().accepts(&[0xab; 32]));
    }
}
