//! Liveness, readiness and metrics. **Without a token, these expose no names, records or secrets**, so
//! remote health checks and Prometheus may use them without TLS.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::AUTHORIZATION;
use logmill_model::DiskLevel;
use logmill_service::{Caller, NotReady, Permission, Phase, Unavailable, metrics};
use utoipa::openapi::path::OperationBuilder;
use utoipa::openapi::{ResponseBuilder, SecurityRequirement};

use super::{Endpoint, Failure, guard};
use crate::openapi::Routes;
use crate::openapi::describe::{
    ACCESS_ERRORS, BEARER, TEXT, content, errors, operation, requires, response,
};
use crate::openapi::schemas::string;

/// The tag that groups the monitoring operations in the `OpenAPI` document.
pub(crate) const TAG: &str = "Monitoring";

/// Returns the monitoring routes.
pub(super) fn routes() -> Routes<Arc<Endpoint>> {
    Routes::new()
        .get("/healthz", || async { "ok\n" }, describe_health())
        .get("/readyz", readyz, describe_readiness())
        .get("/metrics", render, describe_metrics())
}

fn describe_health() -> OperationBuilder {
    let text = "Succeeds while the process runs, also during recovery. Use it as a liveness probe.";
    operation(TAG, "getHealth", "Check liveness", text)
        .security(SecurityRequirement::default())
        .response("200", text_response("The process is running.", "ok\n"))
}

fn describe_readiness() -> OperationBuilder {
    let text = "Reports whether the broker serves clients. Use it as a readiness probe.";
    let ready = "The broker is ready. The body also reports a disk that is short of space.";
    let not_ready = "The broker is not ready, for example during recovery or shutdown.";
    let reason = format!("not ready: {}\n", NotReady::Recovering);
    operation(TAG, "getReadiness", "Check readiness", text)
        .security(SecurityRequirement::default())
        .response("200", text_response(ready, "ready\n"))
        .response("503", text_response(not_ready, &reason))
}

fn describe_metrics() -> OperationBuilder {
    let text = "Returns metrics in the Prometheus text format. Series with the names of topics, \
                groups or deployments need a token that may monitor the broker.";
    let described = operation(TAG, "getMetrics", "Get metrics", text)
        .security(SecurityRequirement::default())
        .security(requires(BEARER))
        .response("200", text_response("The metrics.", "logmill_ready 1\n"));
    errors(described, &ACCESS_ERRORS)
}

fn text_response(text: &str, example: &str) -> ResponseBuilder {
    response(text).content(TEXT, content(string(), Some(example.into())))
}

/// Returns how full the disk is if the broker is ready, and otherwise the reason why it is not.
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
    let service = endpoint.started.get().map(|started| Arc::clone(&started.service));
    Ok(metrics::collect::scrape(service, caller).await?)
}

/// Authenticates a request for metrics. Returns the caller if it may read the series that are
/// labeled with names of topics, groups or deployments, and `None` if it gets only the others. An
/// invalid or insufficient token is an error.
///
/// The connection does not count against the connection limit, so that a broker at that limit can
/// be monitored.
async fn authorize(endpoint: &Endpoint, request: Request) -> Result<Option<Caller>, Failure> {
    // A broker without a shard has neither tokens to check nor deployments to report.
    let Some(started) = endpoint.started.get() else { return Ok(None) };
    let Some(shard) = started.service.local_shards().into_iter().next() else { return Ok(None) };

    let visitor = guard::visitor(started, &request);
    let headers = request.into_parts().0.headers;
    if !headers.contains_key(AUTHORIZATION) {
        let anonymous = visitor.ok().and_then(|visitor| visitor.peer.anonymous(&shard));
        return Ok(anonymous.filter(|caller| caller.identity().principal().may_monitor()));
    }

    let visitor = visitor?;
    let token = visitor.bearer_token(&headers)?;
    let caller = visitor.peer.authenticate(&shard, None, token).await?;
    caller.authorize("metrics", &Permission::Monitor)?;
    Ok(Some(caller))
}
