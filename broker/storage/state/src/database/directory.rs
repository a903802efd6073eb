//! A shard's identity in its cluster, and the errors that redirect a request to the shard that
//! serves it.

use std::sync::Arc;

use logmill_log::{Cluster, Contents};
use logmill_model::{Csn, DeploymentId, Epoch, LaneId, PartitionId, ShardId};

use crate::internal::{Delay, ResourceName};
use crate::views::Views;
use crate::{CatalogError, Error};

/// Identifies this shard, and answers questions about the other shards of its cluster.
pub struct Directory {
    pub shard: ShardId,
    /// The epoch that the shard got when it was opened. It grows with each start or change of
    /// owner.
    pub epoch: Epoch,
    /// The connection to the cluster's shared state; `None` in a standalone broker.
    pub cluster: Option<Arc<dyn Cluster>>,
    pub(super) views: Arc<Views>,
}

impl Directory {
    /// Returns the number of shards in the cluster; 1 for a standalone broker.
    pub fn shard_count(&self) -> u16 {
        self.cluster.as_ref().map_or(1, |cluster| cluster.shard_count())
    }

    /// Returns the metadata that each shard has published, as of a second or two ago. It is empty
    /// for a standalone broker.
    pub fn contents(&self) -> Arc<Contents> {
        let cluster = self.cluster.as_ref();
        cluster.map(|cluster| Arc::clone(&cluster.contents().borrow())).unwrap_or_default()
    }

    /// Whether this is the controller shard, which commits all definitions, and stores the consumer
    /// groups and tokens.
    pub fn is_controller(&self) -> bool {
        self.shard == ShardId::CONTROLLER
    }

    /// Returns the other shards that may have parts of the commit `csn`. If the commit precedes the
    /// [split](crate::split) that created this shard, those are the shards that were split from the
    /// same parent; otherwise there are none.
    pub fn siblings_at(&self, csn: Csn) -> Vec<ShardId> {
        let Some(split) = self.views.split().filter(|split| csn <= split.csn) else {
            return Vec::new();
        };
        let all = (0..self.shard_count()).map(ShardId);
        all.filter(|other| {
            *other != self.shard && other.0.abs_diff(self.shard.0).is_multiple_of(split.parents)
        })
        .collect()
    }

    /// Returns summaries of how long the records that other shards have forwarded to these
    /// partitions were in transit.
    pub fn forwarding_delays(
        &self,
        partitions: impl IntoIterator<Item = PartitionId>,
    ) -> Vec<Delay> {
        let mut delays = Vec::new();
        for source in partitions {
            for shard in (0..self.shard_count()).map(ShardId) {
                let deployment = DeploymentId::forwarder(shard, source.topic);
                if let Some(receive_cursor) = self.views.cursor(LaneId { deployment, source }) {
                    delays.extend(receive_cursor.record.delays.unwrap_or_default());
                }
            }
        }
        delays
    }

    /// Converts the error for an unknown topic or deployment into a redirect to the controller
    /// shard, which alone knows all names. Returns other errors, and all errors in the controller
    /// shard, unchanged.
    #[must_use]
    pub fn redirect(&self, error: Error) -> Error {
        let name = match error {
            Error::Catalog(CatalogError::UnknownTopic(name)) if !self.is_controller() => {
                ResourceName::Topic(name)
            }
            Error::Catalog(CatalogError::UnknownDeployment(name)) if !self.is_controller() => {
                ResourceName::Deployment(name)
            }
            _ => return error,
        };
        Error::OtherShard { name: name.to_string(), shard: ShardId::CONTROLLER }
    }

    /// Checks that this is the [controller shard](Self::is_controller).
    ///
    /// # Errors
    /// [`Error::OtherShard`], which redirects the client to the controller shard.
    pub fn require_controller(&self) -> Result<(), Error> {
        if self.is_controller() {
            return Ok(());
        }
        Err(Error::OtherShard { name: "the catalog".to_owned(), shard: ShardId::CONTROLLER })
    }

    /// Checks that this shard has a partition of a topic, or a lane of a deployment. A name that is
    /// not in this shard's catalog passes too.
    ///
    /// # Errors
    /// [`Error::OtherShard`], which redirects the client to the resource's first shard.
    pub fn require_part(&self, name: &ResourceName) -> Result<(), Error> {
        let shards = self.views.catalog().shards_of(name);
        match shards.first() {
            Some(&shard) if !shards.contains(&self.shard) => {
                Err(Error::OtherShard { name: name.to_string(), shard })
            }
            _ => Ok(()),
        }
    }
}
