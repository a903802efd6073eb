//! Tells how many corrections a partition has, and whether a topic has got all that repairs have committed.

use std::collections::BTreeSet;
use std::sync::Arc;

use logmill_model::{DeploymentId, Offset, PartitionId, ShardId, TopicName};
use logmill_wire::ReplayId;
use serde::{Deserialize, Serialize};

use super::Reader;
use super::peers::{PeerRequest, Peers};
use crate::Error;
use crate::internal::RepairPhase;

/// How far one shard has come with the repairs that correct a topic.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct CorrectionsDelivery {
    /// Whether it has yet to write or forward corrections of a committed repair.
    pub has_undelivered: bool,
    /// The repairs that it has committed.
    pub committed: BTreeSet<ReplayId>,
    /// The repairs that it may still commit.
    pub uncommitted: BTreeSet<ReplayId>,
}

impl CorrectionsDelivery {
    /// Whether the corrections of each repair have arrived from all shards or from none.
    fn is_complete(shards: &[Self]) -> bool {
        let is_committed_anywhere = |id| shards.iter().any(|shard| shard.committed.contains(id));
        shards.iter().all(|shard| {
            !shard.has_undelivered && !shard.uncommitted.iter().any(is_committed_anywhere)
        })
    }
}

/// Reports which corrections the repairs have written to topics, and which they have yet to deliver.
pub struct Corrections {
    pub(super) reader: Reader,
    pub(super) peers: Arc<Peers>,
    pub(super) shard: ShardId,
}

impl Corrections {
    /// The end of the corrections of a local partition. It is zero if there have never been any.
    pub fn end_offset(&self, partition: PartitionId) -> Offset {
        match self.reader.views.catalog().corrections_partition(partition) {
            Some(corrections) => self.reader.log.end_offset(corrections),
            None => Offset::ZERO,
        }
    }

    /// The sources of a consumer that have corrections which its local lanes lack.
    pub fn stale_sources(&self, deployment: DeploymentId) -> BTreeSet<TopicName> {
        let catalog = self.reader.views.catalog();
        let mut stale = BTreeSet::new();
        for (lane, cursor) in self.reader.views.lanes_of(deployment) {
            if cursor.record.corrections_progress().is_stale(self.end_offset(lane.source)) {
                stale.extend(catalog.topic_name(lane.source.topic).cloned());
            }
        }
        stale
    }

    /// How far this shard has come with the repairs that correct a topic.
    pub fn delivery(&self, topic: &TopicName) -> CorrectionsDelivery {
        let mut delivery = CorrectionsDelivery::default();
        let replays = self.reader.views.replays();
        for (id, repair) in replays.repairs() {
            if repair.corrected_topics.contains(topic) {
                delivery.committed.insert(id);
                delivery.has_undelivered |= repair.phase != RepairPhase::Complete;
            }
        }
        for (id, replay, _) in replays.all() {
            if replay.hold.is_some() && !replay.state.has_ended() && replays.repair(id).is_none() {
                delivery.uncommitted.insert(id);
            }
        }

        // The queues are read last, since a repair is complete once its corrections are in them.
        let catalog = self.reader.views.catalog();
        if let Some((_, corrections)) = catalog.corrections_of(topic) {
            delivery.has_undelivered |= corrections.partition_ids().any(|partition| {
                catalog.forwarded_to(partition).is_some()
                    && !self.reader.log.ends(partition).is_empty()
            });
        }
        delivery
    }

    /// Checks that every shard has delivered the corrections that committed repairs have for a topic, so that its corrected
    /// view has either all or none of each repair's corrections, unless that repair has failed in some shards. The repair `except` may be unfinished.
    ///
    /// # Errors
    /// [`Error::CorrectionsPending`], [`Error::ShardUnavailable`].
    pub async fn require_delivered(
        &self,
        topic: &TopicName,
        except: Option<ReplayId>,
    ) -> Result<(), Error> {
        let shard_count = match self.reader.views.catalog().corrections_of(topic) {
            Some((_, corrections)) => corrections.layout.shard_count.max(1),
            None => return Ok(()),
        };
        let mut shards = Vec::new();
        for shard in (0..shard_count).map(ShardId) {
            let mut delivery = if shard == self.shard {
                self.delivery(topic)
            } else {
                self.peers.call(shard, PeerRequest::corrections_delivery(topic.clone())).await?
            };
            delivery.uncommitted.retain(|id| Some(*id) != except);
            shards.push(delivery);
        }
        if CorrectionsDelivery::is_complete(&shards) {
            Ok(())
        } else {
            Err(Error::CorrectionsPending(topic.clone()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrections_are_incomplete_while_only_some_shards_have_committed_a_repair() {
        let shard = |committed: &[u64], uncommitted: &[u64]| CorrectionsDelivery {
            has_undelivered: false,
            committed: committed.iter().copied().map(ReplayId).collect(),
            uncommitted: uncommitted.iter().copied().map(ReplayId).collect(),
        };
        assert!(CorrectionsDelivery::is_complete(&[shard(&[1], &[2]), shard(&[1], &[2])]));
        assert!(!CorrectionsDelivery::is_complete(&[shard(&[1, 2], &[]), shard(&[1], &[2])]));

        let forwarding = CorrectionsDelivery { has_undelivered: true, ..shard(&[1], &[]) };
        assert!(!CorrectionsDelivery::is_complete(&[shard(&[1], &[]), forwarding]));
    }
}
