//! The accept loop of the QUIC endpoint, which starts the handshakes of clients and of *links*, the
//! connections from other brokers.

use std::sync::Arc;

use logmill_service::Service;
use logmill_service::admission::{self, Handshake, Handshakes};
use logmill_task::TaskSet;
use quinn::{Endpoint, Incoming};
use tracing::{Instrument, debug, info_span};

use crate::transport::WindowBudget;
use crate::{LinkAcceptor, connection, limits};

/// Accepts connections until the broker stops, and then waits until all clients have disconnected.
/// `links` is `None` for a standalone broker.
pub async fn accept(
    service: Arc<Service>,
    endpoint: Endpoint,
    windows: WindowBudget,
    links: Option<LinkAcceptor>,
) {
    let listener = Listener {
        service,
        windows: Arc::new(windows),
        links,
        client_handshakes: Handshakes::default(),
        link_handshakes: Handshakes::default(),
    };
    let mut connections = TaskSet::new("QUIC connection");
    loop {
        tokio::select! {
            biased;
            () = listener.service.ending() => break,
            Some(_) = connections.join_next() => {}
            incoming = endpoint.accept() => match incoming {
                Some(incoming) => listener.admit(incoming, &mut connections),
                None => break,
            },
        }
    }
    endpoint.set_server_config(None);
    while connections.join_next().await.is_some() {}
}

struct Listener {
    service: Arc<Service>,
    windows: Arc<WindowBudget>,
    links: Option<LinkAcceptor>,
    client_handshakes: Handshakes,
    link_handshakes: Handshakes,
}

impl Listener {
    /// Spawns the task for a connection attempt, or makes the client validate its address first if
    /// many handshakes are in progress.
    fn admit(&self, incoming: Incoming, connections: &mut TaskSet<()>) {
        let peer = incoming.remote_address();
        let link = self.links.as_ref().and_then(|links| links.config(&incoming));
        let handshakes =
            if link.is_some() { &self.link_handshakes } else { &self.client_handshakes };
        if must_validate_address(handshakes, incoming.remote_address_validated()) {
            // A retry fails only for an address that is already validated.
            if let Err(error) = incoming.retry() {
                debug!(%peer, %error, "failed to request address validation");
            }
            return;
        }
        let slot = Handshake::begin(handshakes, admission::host(peer.ip()), limits::HANDSHAKES_MAX);
        let service = Arc::clone(&self.service);
        let served = connection::serve(service, Arc::clone(&self.windows), incoming, link, slot);
        connections.spawn(served.instrument(info_span!("connection", %peer)));
    }
}

/// Whether a connection attempt must first prove its address with a QUIC Retry. That is required
/// under load, so that forged addresses cannot displace real handshakes.
fn must_validate_address(handshakes: &Handshakes, is_validated: bool) -> bool {
    !is_validated && handshakes.lock().len() >= limits::HANDSHAKES_BEFORE_RETRY
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_unauthenticated_clients_must_validate_their_address() {
        let all = Handshakes::default();
        let _slots: [_; limits::HANDSHAKES_BEFORE_RETRY] = std::array::from_fn(|_| {
            assert!(!must_validate_address(&all, false));
            Handshake::begin(&all, [127, 0, 0, 1].into(), limits::HANDSHAKES_MAX)
        });
        assert!(must_validate_address(&all, false));
        assert!(!must_validate_address(&all, true));
    }
}
