//! Liveness, readiness and metrics. **These expose no records or secrets**, so remote health checks
//! and Prometheus may use them without TLS.

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;
use logmill_model::DiskLevel;

use super::Endpoint;
use logmill_service::{NotReady, Phase, Unavailable, metrics};

/// Returns the monitoring routes.
pub(super) fn routes(endpoint: Arc<Endpoint>) -> Router {
    Router::new()
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(readyz))
        .route("/metrics", get(render))
        .with_state(endpoint)
}

/// Returns the disk level if the broker is ready, or the reason why it is not.
fn ready(endpoint: &Endpoint) -> Result<DiskLevel, NotReady> {
    if *endpoint.phase.borrow() >= Phase::Stopping {
        return Err(Unavailable::ShuttingDown.into());
    }
    let started = endpoint.started.get();
    started.ok_or(NotReady::Recovering)?.service.ready()
}

async fn readyz(State(endpoint): State<Arc<Endpoint>>) -> (StatusCode, String) {
    match ready(&endpoint) {
        Ok(DiskLevel::Normal) => (StatusCode::OK, "ready\n".to_owned()),
        // Readers and consumers can still work.
        Ok(level) => (StatusCode::OK, format!("ready; the disk is {}\n", level.as_str())),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("not ready: {reason}\n")),
    }
}

async fn render(State(endpoint): State<Arc<Endpoint>>) -> String {
    metrics::ready(ready(&endpoint).is_ok());
    let refresh = move || {
        let Some(started) = endpoint.started.get() else { return String::new() };
        metrics::poll(&started.service);
        metrics::poll_lags(&started.service);
        tokio::runtime::Handle::current().block_on(metrics::render_group_lags(&started.service))
    };
    // May read from disk. Fails only during shutdown.
    let groups = tokio::task::spawn_blocking(refresh).await.unwrap_or_default();
    metrics::registry().render() + &groups
}
