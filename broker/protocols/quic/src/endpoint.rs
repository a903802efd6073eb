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
            Some(result) = connections.join_next() => log_failure(result),
            incoming = endpoint.accept() => match incoming {
                Some(incoming) => admit(&service, &windows, incoming, &mut connections),
                None => break,
            },
        }
    }
    endpoint.set_server_config(None);
    while let Some(result) = connections.join_next().await {
        log_failure(result);
    }
}

fn admit(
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
                debug!(%peer, %error, "failed to request address validation");
            }
        }
        AdmissionDecision::Refuse(reason) => {
            debug!(%peer, reason, "connection rejected");
            metrics::connection_refused(reason);
            incoming.refuse();
        }
    }
}

fn log_failure(result: Result<(), JoinError>) {
    if let Err(error) = result {
        error!(%error, "connection task failed");
    }
}
