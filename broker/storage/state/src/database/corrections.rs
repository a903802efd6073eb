//! Reports how many corrections a partition has, and whether all corrections for a topic have
//! arrived.
//!
//! A *repair* reprocesses a deployment's past input. It writes each output that has changed as a
//! *correction* to the topic `TOPIC.corrections`. Each shard commits its part of a repair
//! separately, and *delivers* its corrections afterward: it writes them, and forwards those that
//! belong to other shards.

use std::collections::BTreeSet;
use std::sync::Arc;

use logmill_model::{DeploymentId, Offset, PartitionId, ShardId, TopicName};
use logmill_wire::ReplayId;
use serde::{Deserialize, Serialize};

use super::Reader;
use super::peers::{PeerRequest, Peers};
use crate::Error;
use crate::internal::RepairPhase;

/// One shard's progress with the repairs that write corrections for a topic.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct CorrectionsDelivery {
    /// Whether the shard has yet to write or forward corrections of a repair that it has committed.
    pub has_undelivered: bool,
    /// The repairs with corrections for the topic that the shard has committed.
    pub committed: BTreeSet<ReplayId>,
    /// The unfinished repairs, of any topic, that the shard may still commit.
    pub uncommitted: BTreeSet<ReplayId>,
}

impl CorrectionsDelivery {
    /// Whether, given the progress of all `shards`, the corrections of each repair have arrived
    /// either from all of them or from none.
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
    /// Returns the end offset of the partition that has the corrections for a local partition. It
    /// is zero if there have never been any.
    pub fn end_offset(&self, partition: PartitionId) -> Offset {
        match self.reader.views.catalog().corrections_partition(partition) {
            Some(corrections) => self.reader.log.end_offset(corrections),
            None => Offset::ZERO,
        }
    }

    /// Returns the source topics of a consumer with corrections that no repair has applied to the
    /// consumer's lanes in this shard.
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

    /// Returns this shard's progress with the repairs that write corrections for a topic.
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

        // The forwarding queues are read last, since a repair counts as complete once its
        // corrections are in them.
        let catalog = self.reader.views.catalog();
        if let Some((_, corrections)) = catalog.corrections_of(topic) {
            delivery.has_undelivered |= corrections.partition_ids().any(|partition| {
                catalog.forwarded_to(partition).is_some()
                    && !self.reader.log.ends(partition).is_empty()
            });
        }
        delivery
    }

    /// Checks that every shard has delivered the corrections that committed repairs have for a
    /// topic. A reader of the topic with its corrections then sees either all or none of each
    /// repair's corrections, unless that repair has failed in some shards. The repair `except` may
    /// be uncommitted in some shards.
    ///
    /// # Errors
    /// [`Error::CorrectionsPending`] if corrections are still on their way;
    /// [`Error::ShardUnavailable`] if a shard does not respond.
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
