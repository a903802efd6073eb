//! Liveness, readiness and metrics. **Without a token, these expose no names, records or secrets**, so
//! remote health checks and Prometheus may use them without TLS.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::AUTHORIZATION;
use axum::routing::get;
use logmill_model::{DiskLevel, Right};
use logmill_service::{Caller, Fault, NotReady, Permission, Phase, Unavailable, metrics};

use super::{Endpoint, Failure, guard};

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

async fn render(
    State(endpoint): State<Arc<Endpoint>>,
    request: Request,
) -> Result<String, Failure> {
    let caller = authorize(&endpoint, request).await?;
    metrics::ready(ready(&endpoint).is_ok());
    let render = move || {
        if let Some(started) = endpoint.started.get() {
            metrics::poll(&started.service);
            metrics::poll_lags(&started.service);
        }
        let text = metrics::registry().render();
        let Some(caller) = caller else { return metrics::without_names(&text) };
        text + &tokio::runtime::Handle::current().block_on(metrics::render_group_lags(&caller))
    };
    // May read from disk. Fails only during shutdown.
    Ok(tokio::task::spawn_blocking(render).await.map_err(|_| Fault::shutting_down())?)
}

/// Returns the caller if it may read the series with names. It takes no connection slot, so that a
/// broker at its connection limit can be monitored.
async fn authorize(endpoint: &Endpoint, request: Request) -> Result<Option<Caller>, Failure> {
    // A broker without a shard has neither tokens to check nor deployments to report.
    let Some(started) = endpoint.started.get() else { return Ok(None) };
    let Some(shard) = started.service.local_shards().into_iter().next() else { return Ok(None) };
    let visitor = guard::visitor(started, &request);
    let headers = request.into_parts().0.headers;
    if !headers.contains_key(AUTHORIZATION) {
        let anonymous = visitor.ok().and_then(|visitor| visitor.peer.anonymous(&shard));
        return Ok(anonymous.filter(|caller| caller.principal().allows_everywhere(Right::Consume)));
    }
    let visitor = visitor?;
    let token = visitor.bearer_token(&headers).await?;
    let caller = visitor.peer.authenticate(&shard, None, token).await?;
    caller.authorize("metrics", &Permission::Monitor)?;
    Ok(Some(caller))
}
