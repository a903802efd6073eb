//! The QUIC endpoint: accepts or rejects connections.

use std::sync::Arc;

use logmill_service::{Service, metrics};
use quinn::{Endpoint, Incoming};
use tokio::task::{JoinError, JoinSet};
use tracing::{Instrument, debug, error, info_span};

use crate::connection;
use crate::transport::WindowBudget;
use logmill_service::admission::AdmissionDecision;

/// Accepts connections until the broker stops, then waits until all clients have disconnected.
pub async fn accept(service: Arc<Service>, endpoint: Endpoint, windows: WindowBudget) {
    let windows = Arc::new(windows);
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            biased;
            () = service.ending() => break,
            Some(ended) = connections.join_next() => report(ended),
            incoming = endpoint.accept() => match incoming {
                Some(incoming) => decide(&service, &windows, incoming, &mut connections),
                None => break,
            },
        }
    }
    endpoint.set_server_config(None);
    while let Some(ended) = connections.join_next().await {
        report(ended);
    }
}

fn decide(
    service: &Arc<Service>,
    windows: &Arc<WindowBudget>,
    incoming: Incoming,
    connections: &mut JoinSet<()>,
) {
    let peer = incoming.remote_address();
    match service.admission.decide(peer.ip(), incoming.remote_address_validated()) {
        AdmissionDecision::Handshake(permit) => {
            let span = info_span!("connection", %peer);
            let served =
                connection::serve(Arc::clone(service), Arc::clone(windows), incoming, permit);
            connections.spawn(served.instrument(span));
        }
        AdmissionDecision::Prove => {
            // Cannot fail: the address is not validated yet.
            if let Err(error) = incoming.retry() {
                debug!(%peer, %error, "can't request a proof of the address");
            }
        }
        AdmissionDecision::Refuse(reason) => {
            debug!(%peer, reason, "connection refused");
            metrics::connection_refused(reason);
            incoming.refuse();
        }
    }
}

fn report(ended: Result<(), JoinError>) {
    if let Err(error) = ended {
        error!(%error, "a connection's task failed");
    }
}
