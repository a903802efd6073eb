//! Keeps a broker from joining a cluster in which another [release](Release) is running.

use std::collections::BTreeMap;

use object_store::ObjectMeta;
use tokio::time::{Instant, sleep};

use super::Members;
use crate::Error;
use crate::assignment::{DEAD_AFTER, HEARTBEAT_INTERVAL, Member};
use crate::release::Release;

impl Members {
    /// Fails if a live broker has another release than this one. If a heartbeat has another, this
    /// waits until its broker would count as dead, since the brokers' clocks cannot be compared.
    pub(crate) async fn require_same_release(&self) -> Result<(), Error> {
        let first = self.other_releases().await?;
        if first.is_empty() {
            return Ok(());
        }

        tracing::info!("waiting to see whether the brokers of another release have stopped");
        let deadline = Instant::now() + DEAD_AFTER + HEARTBEAT_INTERVAL;
        while Instant::now() < deadline {
            sleep(HEARTBEAT_INTERVAL).await;
            for (id, (object, member)) in self.other_releases().await? {
                if first.get(&id).is_none_or(|(earlier, _)| *earlier != object) {
                    return Err(Error::OtherRelease {
                        address: member.address.quic,
                        found: member.release.to_string(),
                        own: Release::own().to_string(),
                    });
                }
            }
        }
        Ok(())
    }

    /// Returns the heartbeats of the other brokers that have another release, by broker ID.
    async fn other_releases(&self) -> Result<BTreeMap<u32, (ObjectMeta, Member)>, Error> {
        // No heartbeat is known yet, so the poll reads all.
        let polled = self.poll_peers().await;
        let (heartbeats, _) = polled.map_err(|error| Error::store(self.bucket.url(), error))?;

        let mut found = BTreeMap::new();
        for (id, heartbeat) in heartbeats {
            if let Some(member) = heartbeat.member
                && member.release != Release::own()
            {
                found.insert(id, (heartbeat.object, member));
            }
        }
        Ok(found)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use object_store::memory::InMemory;
    use object_store::path::Path;

    use super::*;
    use crate::Bucket;

    #[tokio::test(start_paused = true)]
    async fn only_a_live_broker_of_another_release_prevents_a_start() {
        let other_format = Release { format: Release::own().format - 1, ..Release::own() };
        let other_version = Release { version: "0.0".to_owned(), ..Release::own() };
        for (release, is_live, may_start) in [
            (Release::own(), true, true),
            (other_format.clone(), false, true),
            (other_format, true, false),
            (other_version, true, false),
        ] {
            let bucket =
                Bucket::in_store(Arc::new(InMemory::new()), Path::default(), "memory:", false);
            let bucket = Arc::new(bucket.await.unwrap());
            let peer = Members::new(Arc::clone(&bucket), 1, None).await.unwrap();
            let member = Member { release, ..Member::default() };
            peer.write(0, &member, 0).await.unwrap();
            let beating = async {
                let beats = if is_live { 100 } else { 0 };
                let mut interval = tokio::time::interval(HEARTBEAT_INTERVAL);
                for beat in 1..=beats {
                    interval.tick().await;
                    peer.write(beat, &member, 0).await.unwrap();
                }
            };

            let starting = Members::new(Arc::clone(&bucket), 2, None).await.unwrap();
            let (result, ()) = tokio::join!(starting.require_same_release(), beating);
            assert_eq!(result.is_ok(), may_start, "{member:?}: {result:?}");
        }
    }
}
