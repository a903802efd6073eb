//! `/sqs`: the Amazon SQS API. `logmill_sqs` handles the requests once they are authenticated.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{CONTENT_TYPE, HOST, HeaderMap, HeaderValue};
use axum::http::request::Parts;
use axum::http::{HeaderName, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::routing::post;
use axum::{Extension, Router};
use bytes::Bytes;
use logmill_service::{
    Caller, ForwardedStream, MemoryPermit, Resource, Route, Shard, random_token,
};
use logmill_sqs::{Api, Client, Error, Kind, NotificationRenderer, Signature};
use logmill_wire::Protocol;

use super::body::{charged, receive, receive_signed};
use super::client::{FORWARDED_HOST, Visitor};
use super::forwarding::forward;
use crate::{Failure, limits};

const PATH: &str = "/sqs";
const JSON: &str = "application/x-amz-json-1.0";
const TARGET: &str = "x-amz-target";
const TARGET_PREFIX: &str = "AmazonSQS.";
pub(super) const REQUEST_ID: HeaderName = HeaderName::from_static("x-amzn-requestid");
const QUERY_ERROR: HeaderName = HeaderName::from_static("x-amzn-query-error");
/// The AWS region that is assumed for requests without a signature.
const REGION: &str = "us-east-1";

/// Returns the SQS routes. Clients post to the API's URL or to a queue's URL. `/` is served too,
/// because some clients, such as Celery, cannot be configured with a path.
pub(super) fn routes() -> Router {
    let root = post(serve).fallback(|| async { super::no_such_path() });
    let paths = [PATH, "/sqs/", "/sqs/{*queue}"];
    let methods = post(serve).fallback(|| async { reject_method() });
    let mut routes = Router::new();
    for path in paths {
        routes = routes.route(path, methods.clone());
    }
    routes.route("/", root).with_state(Arc::new(Api::default()))
}

async fn serve(
    State(api): State<Arc<Api>>,
    Extension(visitor): Extension<Visitor>,
    Extension(renderer): Extension<NotificationRenderer>,
    request: Request,
) -> Response {
    let target = request.headers().get(TARGET).and_then(|value| value.to_str().ok());
    let Some(operation) = target.and_then(|value| value.strip_prefix(TARGET_PREFIX)) else {
        return reject_query_protocol();
    };
    let operation = operation.to_owned();
    let result =
        handle(&api, &visitor.speaking(Protocol::Sqs), renderer, &operation, request).await;
    match result {
        Ok(Handled::Here(body)) => with_headers((StatusCode::OK, body).into_response()),
        Ok(Handled::Forwarded(response)) => response,
        Err(error) => error_response(&error),
    }
}

/// Whether the sender of a request expects errors in the format of SQS.
pub(super) fn is_addressed(request: &Request) -> bool {
    let path = request.uri().path();
    is_under(path, PATH) || (path == "/" && request.headers().contains_key(TARGET))
}

/// Whether a path is `root` or one below it.
pub(super) fn is_under(path: &str, root: &str) -> bool {
    path.strip_prefix(root).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

fn reject_method() -> Response {
    let error = Error::new(Kind::Unsupported, "the SQS API accepts only POST requests");
    (StatusCode::METHOD_NOT_ALLOWED, error_response(&error)).into_response()
}

/// Adds the content type and the request ID that all JSON responses of SQS have.
fn with_headers(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(JSON));
    if let Ok(id) = random_token().map(|token| token[..32].to_owned())
        && let Ok(id) = HeaderValue::from_str(&id)
    {
        headers.insert(REQUEST_ID, id);
    }
    response
}

/// The response to an SQS request.
enum Handled {
    /// The request was handled by this broker, which produced this JSON body.
    Here(Bytes),
    /// The request was forwarded to another broker, which sent this response. It may be an error.
    Forwarded(Response),
}

impl Handled {
    async fn forward(
        visitor: &Visitor,
        forwarded: ForwardedStream,
        request: Request,
    ) -> Result<Self, Error> {
        Ok(Self::Forwarded(forward(visitor, forwarded, request).await?))
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        failure.into_fault().into()
    }
}

async fn handle(
    api: &Api,
    visitor: &Visitor,
    renderer: NotificationRenderer,
    operation: &str,
    request: Request,
) -> Result<Handled, Error> {
    // Only a broker with a shard has the tokens, so a broker without one forwards the request
    // unread.
    let shard = match visitor.locate(&Resource::Any).await? {
        Route::Local(shard) => shard,
        Route::Remote(forwarded) => return Handled::forward(visitor, forwarded, request).await,
    };

    let (head, body) = request.into_parts();
    let Authenticated { caller, region, body, memory: _memory } =
        authenticate(visitor, &shard, &head, body).await?;

    if visitor.peer.service.is_clustered()
        && let Some(resource) = Api::resource(operation, &body)
        && let Route::Remote(forwarded) = visitor.locate(&resource).await?
    {
        return Handled::forward(visitor, forwarded, Request::from_parts(head, Body::from(body)))
            .await;
    }

    let url = format!("{}{PATH}", origin(visitor, &head.headers));
    let client = Client { caller, url, region, trace: trace_of(&head), renderer };
    let json = api.handle(&client, operation, &body).await?;

    let mut memory = visitor.peer.responses.permit();
    memory.grow(json.len(), 0).await;
    Ok(Handled::Here(charged(json, memory)))
}

/// Returns the AWS X-Ray trace context of a request, if it has one.
pub(super) fn trace_of(head: &Parts) -> Option<String> {
    head.headers.get("x-amzn-trace-id")?.to_str().ok().map(str::to_owned)
}

/// An authenticated request to the SQS or SNS API.
pub(super) struct Authenticated {
    pub(super) caller: Caller,
    /// The region that the request is signed for.
    pub(super) region: String,
    pub(super) body: Bytes,
    /// Counts the body against the client's memory budget until this permit is dropped.
    pub(super) memory: MemoryPermit,
}

/// Reads the body of a request, and authenticates it by its AWS signature, or else by its bearer
/// token. A request with neither is anonymous, if the broker allows that.
pub(super) async fn authenticate(
    visitor: &Visitor,
    shard: &Arc<Shard>,
    head: &Parts,
    body: Body,
) -> Result<Authenticated, Error> {
    let signature = Signature::read(&head.headers, shard.now())
        .inspect_err(|_| visitor.peer.authentication_failed(shard))?;
    let max = limits::SQS_REQUEST_BYTES_MAX;
    let (caller, (body, memory)) = match &signature {
        Some(signature) => {
            // Look the key up before reading the body, so that only clients with a key can send a
            // large one.
            let key = visitor.peer.access_key(shard, &signature.access_key)?;
            let verify = |body: &[u8]| {
                key.verify(|secret| signature.check(secret, head, body)).map(|caller| (caller, ()))
            };
            let (caller, (), received) = receive_signed(body, max, visitor, verify).await?;
            (caller, received)
        }
        None => {
            let caller = visitor.sign_in(&head.headers).await?;
            let received = receive(body, max, caller.identity().requests()).await?;
            (caller, received)
        }
    };

    let region = signature.map_or_else(|| REGION.to_owned(), |signature| signature.region);
    Ok(Authenticated { caller, region, body, memory })
}

/// Returns the scheme, host and port at which the client reaches this broker.
pub(super) fn origin(client: &Visitor, headers: &HeaderMap) -> String {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let mut host = text(HOST);
    let mut is_tls = client.is_tls();
    if client.is_behind_proxy() {
        host = text(FORWARDED_HOST).or(host);
        is_tls = text(HeaderName::from_static("x-forwarded-proto")) == Some("https");
    }
    let host = host.unwrap_or("localhost");
    format!("{}://{host}", if is_tls { "https" } else { "http" })
}

pub(super) fn error_response(error: &Error) -> Response {
    let status = StatusCode::from_u16(error.status()).unwrap_or(StatusCode::BAD_REQUEST);
    let mut response = (status, error.to_json()).into_response();
    if let Ok(code) = HeaderValue::from_str(&error.query_error()) {
        response.headers_mut().insert(QUERY_ERROR, code);
    }
    with_headers(response)
}

/// Returns an XML error for a request in the old query protocol, which SDKs used until November
/// 2023.
fn reject_query_protocol() -> Response {
    const XML: &str = r#"<?xml version="1.0"?>
<ErrorResponse xmlns="http://queue.amazonaws.com/doc/2012-11-05/"><Error><Type>Sender</Type><Code>AWS.SimpleQueueService.UnsupportedOperation</Code><Message>this broker supports only the SQS JSON protocol; use an SDK from November 2023 or later, such as boto3 1.28.82, AWS SDK for Java 2.21.19 or 1.12.585, for JavaScript 3.447.0, for Go 1.47.7 or v2 1.28.0, or the AWS CLI 1.29.82</Message></Error><RequestId>none</RequestId></ErrorResponse>"#;
    (StatusCode::BAD_REQUEST, [(CONTENT_TYPE, "text/xml")], XML).into_response()
}
