//! Probes the links between brokers, to find two failures that the heartbeats in the cluster's
//! object store cannot show.
//!
//! - A broker writes heartbeats, but is unreachable at its address. Each broker probes the two
//!   brokers that follow it in the order of IDs, so each is probed by two others.
//! - A broker is cut off from the store, and cannot see that others have declared it dead and taken
//!   its shards. The response to its probe tells it so.

use std::time::Duration;

use futures_util::future::join_all;
use logmill_engine::{BrokerView, Observation};
use logmill_model::ShardId;
use logmill_wire::{ErrorCode, Fault, Protocol};
use tokio::time::timeout;

use super::messages::{self, Header, Purpose, Receipt};
use crate::Result;
use crate::links::Links;
use crate::service::Service;

/// How long a probed broker has to respond, including the handshake of a new link.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

impl Service {
    /// Probes the next two brokers in the order of IDs, and reports the findings to the cluster.
    /// Does nothing on a standalone broker.
    pub async fn probe_peers(&self) {
        let (Some(cluster), Some(links)) = (&self.cluster, self.forwarding.links.get()) else {
            return;
        };
        let mut brokers = self.brokers();
        let Some(position) = brokers.iter().position(|broker| broker.is_self) else { return };
        brokers.rotate_left(position);
        let sender = brokers[0].id;
        let peers = &brokers[1..brokers.len().min(3)];

        let receipts = join_all(peers.iter().map(|peer| probe(&**links, sender, peer))).await;
        let unreachable = match &receipts[..] {
            [None, Some(_)] => Some(peers[0].id),
            [Some(_), None] => Some(peers[1].id),
            // If no peer responds, the fault may be this broker's own.
            _ => None,
        };
        cluster.observe(Observation::UnreachablePeer(unreachable));
        if receipts.iter().flatten().any(|Receipt(result)| result.is_err()) {
            cluster.observe(Observation::DeclaredDead);
        }
    }

    /// Responds to the probe of the broker with the ID `sender`. Fails if this broker can read the
    /// heartbeats, and considers the sender dead.
    pub(super) fn accept_probe(&self, sender: u32) -> Result<()> {
        let sees_heartbeats = self.cluster.as_ref().is_some_and(|cluster| cluster.is_reachable());
        if sees_heartbeats && self.brokers().iter().all(|broker| broker.id != sender) {
            return Err(Fault::new(ErrorCode::NotOwner, "the sender's heartbeats have stopped"));
        }
        Ok(())
    }
}

/// Probes one broker, and returns its response, or `None` if it is unreachable.
async fn probe(links: &dyn Links, sender: u32, peer: &BrokerView) -> Option<Receipt> {
    let purpose = Purpose::Probe { sender };
    let header = Header { shard: ShardId::CONTROLLER, protocol: Protocol::Quic, purpose };
    let exchange = async {
        let mut stream = links.open(peer, header.purpose.traffic()).await?;
        messages::write(&mut stream, &header).await?;
        messages::read(&mut stream).await
    };
    timeout(PROBE_TIMEOUT, exchange).await.ok()?.ok()
}
