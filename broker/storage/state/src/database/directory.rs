//! A shard's place in its cluster, and the redirects to the shard that serves a request.

use std::sync::Arc;

use logmill_log::{Cluster, Contents};
use logmill_model::{Csn, DeploymentId, Epoch, LaneId, PartitionId, ShardId};

use crate::internal::{Delay, ResourceName};
use crate::views::Views;
use crate::{CatalogError, Error};

/// This shard's view of the cluster, if there is one.
pub struct Directory {
    pub shard: ShardId,
    pub epoch: Epoch,
    pub cluster: Option<Arc<dyn Cluster>>,
    pub(super) views: Arc<Views>,
}

impl Directory {
    /// The number of shards.
    pub fn shard_count(&self) -> u16 {
        self.cluster.as_ref().map_or(1, |cluster| cluster.shard_count())
    }

    /// The contents that all shards have published, a second or two ago; none for a standalone broker.
    pub fn contents(&self) -> Arc<Contents> {
        let cluster = self.cluster.as_ref();
        cluster.map(|cluster| Arc::clone(&cluster.contents().borrow())).unwrap_or_default()
    }

    /// Whether this shard commits the definitions, and stores the groups and tokens.
    pub fn is_controller(&self) -> bool {
        self.shard == ShardId::CONTROLLER
    }

    /// The other shards that may have parts of a commit, because it precedes the [split](crate::split) that created them.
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

    /// How long the records of all other shards took to arrive in these partitions.
    pub fn forwarding_delays(
        &self,
        partitions: impl IntoIterator<Item = PartitionId>,
    ) -> Vec<Delay> {
        let receive_cursors = partitions.into_iter().flat_map(|source| {
            let shards = (0..self.shard_count()).map(ShardId);
            shards.map(move |shard| LaneId {
                deployment: DeploymentId::forwarder(shard, source.topic),
                source,
            })
        });
        receive_cursors
            .filter_map(|lane| self.views.cursor(lane)?.record.delays)
            .flatten()
            .collect()
    }

    /// Converts an unknown-name error into a redirect, since only the controller shard has all names.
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

    /// Checks that this is the [controller](Self::is_controller).
    ///
    /// # Errors
    /// [`Error::OtherShard`].
    pub fn require_controller(&self) -> Result<(), Error> {
        match self.is_controller() {
            true => Ok(()),
            false => Err(Error::OtherShard {
                name: "the catalog".to_owned(),
                shard: ShardId::CONTROLLER,
            }),
        }
    }

    /// Checks that this shard has partitions or lanes of a resource, unless that is unknown.
    ///
    /// # Errors
    /// [`Error::OtherShard`].
    pub fn require_part(&self, name: &ResourceName) -> Result<(), Error> {
        let shards = self.views.catalog().shards_of(name);
        match shards.first().filter(|_| !shards.contains(&self.shard)) {
            Some(shard) => Err(Error::OtherShard { name: name.to_string(), shard: *shard }),
            None => Ok(()),
        }
    }
}
