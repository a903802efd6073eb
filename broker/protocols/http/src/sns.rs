//! `/sns`: the Amazon SNS API. `logmill_sns` handles the requests on the owner of shard 0.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE};
use axum::http::{Method, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Extension, Router};
use logmill_model::as_uuid;
use logmill_service::{Resource, Route, hash_token, random_token};
use logmill_sns::{Api, Error, Kind};
use logmill_sqs::{Client, NotificationRenderer, Signature};
use logmill_wire::Protocol;

use super::body::charged;
use super::client::Visitor;
use super::forwarding::forward;
use super::sqs;

const PATH: &str = "/sns";
const XML: &str = "text/xml";

/// Adds the SNS routes to the SQS routes in `sqs`. A client may use one endpoint for both APIs, so
/// a request that is signed for SNS is handled as such even at an SQS path.
pub(super) fn routes(sqs: Router) -> Router {
    let api = Arc::new(Api::default());
    let sqs = sqs.route_layer(from_fn_with_state(Arc::clone(&api), divert));
    let own = Router::new()
        .route("/sns", post(serve))
        .route("/sns/", post(serve).get(serve))
        .route("/sns/{certificate}", get(certificate));
    own.with_state(api).merge(sqs)
}

/// Whether the sender of a request expects errors in the format of SNS.
pub(super) fn is_addressed(request: &Request) -> bool {
    sqs::is_under(request.uri().path(), PATH)
        || Signature::service(request.headers()) == Some("sns")
}

/// Middleware that handles an SNS request that was sent to an SQS path, and passes on all other
/// requests.
async fn divert(
    state: State<Arc<Api>>,
    visitor: Extension<Visitor>,
    renderer: Extension<NotificationRenderer>,
    request: Request,
    next: Next,
) -> Response {
    let is_sns = request.method() == Method::POST && is_addressed(&request);
    if is_sns { serve(state, visitor, renderer, request).await } else { next.run(request).await }
}

async fn serve(
    State(api): State<Arc<Api>>,
    Extension(visitor): Extension<Visitor>,
    Extension(renderer): Extension<NotificationRenderer>,
    request: Request,
) -> Response {
    let visitor = visitor.speaking(Protocol::Sns);
    Box::pin(handle(&api, &visitor, renderer, request))
        .await
        .unwrap_or_else(|error| error_response(&error))
}

async fn handle(
    api: &Api,
    visitor: &Visitor,
    renderer: NotificationRenderer,
    request: Request,
) -> Result<Response, Error> {
    let shard = match visitor.locate(&Resource::Controller).await? {
        Route::Local(shard) => shard,
        Route::Remote(forwarded) => return Ok(forward(visitor, forwarded, request).await?),
    };

    let (head, body) = request.into_parts();
    let url = format!("{}{PATH}", sqs::origin(visitor, &head.headers));
    let query = head.uri.query().unwrap_or_default();
    // Any web page can cause a GET request, so an unsigned one never gets the rights of anonymous clients.
    let response = if head.method != Method::POST && !head.headers.contains_key(AUTHORIZATION) {
        let request = logmill_sns::Request::decode(query, b"")?;
        api.follow_link(&visitor.peer, &shard, &url, &renderer, request).await?
    } else {
        let sqs::Authenticated { caller, region, body, memory: _memory } =
            sqs::authenticate(visitor, &shard, &head, body).await?;
        let request = logmill_sns::Request::decode(query, &body)?;
        let client = Client { caller, url, region, trace: sqs::trace_of(&head), renderer };
        api.handle(&client, request).await?
    };

    let id = request_id();
    let xml = response.to_xml(&id).into_bytes();
    let mut memory = visitor.peer.responses.permit();
    memory.grow(xml.len(), 0).await;
    Ok(([(CONTENT_TYPE, XML)], [(sqs::REQUEST_ID, id)], charged(xml, memory)).into_response())
}

/// Serves the certificate that verifies the signatures of SNS messages. The request needs no
/// credentials.
async fn certificate(
    Extension(visitor): Extension<Visitor>,
    Extension(renderer): Extension<NotificationRenderer>,
    request: Request,
) -> Response {
    let visitor = visitor.speaking(Protocol::Sns);
    find_certificate(&visitor, &renderer, request)
        .await
        .unwrap_or_else(|error| error_response(&error))
}

async fn find_certificate(
    visitor: &Visitor,
    renderer: &NotificationRenderer,
    request: Request,
) -> Result<Response, Error> {
    if let Route::Remote(forwarded) = visitor.locate(&Resource::Any).await? {
        return Ok(forward(visitor, forwarded, request).await?);
    }
    let name = request.uri().path().rsplit('/').next().unwrap_or_default().to_owned();
    match renderer.find_certificate(&name).await? {
        Some(found) => Ok(([(CONTENT_TYPE, "application/x-pem-file")], found.pem).into_response()),
        None => Err(Error::new(
            Kind::NotFound,
            "no such certificate; use the SigningCertURL of a message",
        )),
    }
}

pub(super) fn error_response(error: &Error) -> Response {
    let status = StatusCode::from_u16(error.status()).unwrap_or(StatusCode::BAD_REQUEST);
    let id = request_id();
    let xml = error.to_xml(&id);
    (status, [(CONTENT_TYPE, XML)], [(sqs::REQUEST_ID, id)], xml).into_response()
}

/// Returns a random UUID as the ID of a request. The ID only labels a response, so it falls back to
/// a constant if the system has no random numbers.
fn request_id() -> String {
    as_uuid(&hash_token(&random_token().unwrap_or_default()))
}
