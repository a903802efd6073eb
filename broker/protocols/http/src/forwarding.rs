//! Serves a request on the broker of a cluster that owns its topic or deployment.
//!
//! The request and its response pass through a [`ForwardedStream`] unchanged, as HTTP/1.1, so the owner verifies tokens
//! and signatures itself. Bodies are streamed, and their framing reveals a truncation.

use std::error::Error as _;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::Extension;
use axum::body::{Body, Bytes, HttpBody};
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::EXPECT;
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::client::conn::http1;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use logmill_service::admission::Account;
use logmill_service::{Fault, ForwardedStream, InFlight, Resource, Route, unknown_outcome};
use logmill_task::{Task, spawn_expendable};
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncWriteExt as _, copy, split};

use crate::client::Visitor;
use crate::connections::incoming::ACCOUNT;
use crate::console::session::session_shard;
use crate::{Endpoint, Failure, body, limits};

/// Middleware that forwards a request to the broker that serves the resource in its path, or that
/// has its console session. Passes the request on if that is this broker.
pub(super) async fn route(
    State(endpoint): State<Arc<Endpoint>>,
    Extension(visitor): Extension<Visitor>,
    request: Request,
    next: Next,
) -> Response {
    let resource = resource(request.uri().path())
        .map(|resource| with_partition(resource, request.uri().query()))
        .or_else(|| session_shard(&endpoint.started().service, &request))
        .unwrap_or(Resource::Any);
    let response = match visitor.locate(&resource).await {
        Ok(Route::Local(_)) => return next.run(request).await,
        Ok(Route::Remote(forwarded)) => forward(&visitor, forwarded, request).await,
        Err(fault) => Err(fault),
    };
    response.unwrap_or_else(|fault| Failure::from(fault).into_response())
}

/// Returns the topic or deployment that an API path names. Returns `None` for other paths, and for
/// an invalid name, which the handler rejects.
fn resource(path: &str) -> Option<Resource> {
    let mut segments = path.split('/').skip(1);
    let collection = segments.next()?;
    let name = percent_decode_str(segments.next()?).decode_utf8().ok()?;
    match (collection, segments.next()?) {
        ("topics", "records") => name.parse().ok().map(Resource::Topic),
        ("queues", "receive" | "leases") | ("modules", "state") => {
            name.parse().ok().map(Resource::Deployment)
        }
        _ => None,
    }
}

/// Narrows a topic resource to the partition that the query names, if any. An invalid partition is
/// left for the handler to reject.
fn with_partition(resource: Resource, query: Option<&str>) -> Resource {
    let mut parameters = form_urlencoded::parse(query.unwrap_or_default().as_bytes());
    let partition = parameters.find(|(name, _)| name == "partition");
    match (resource, partition.and_then(|(_, value)| value.parse::<u32>().ok())) {
        (Resource::Topic(topic), Some(partition)) => Resource::Partition(topic, partition),
        (resource, _) => resource,
    }
}

/// Sends a request through a stream to another broker, and returns that broker's response. If that
/// upgrades the connection to a WebSocket, all further bytes are passed on as well.
///
/// # Errors
/// `BadRequest` if the client's body is incomplete; `Unknown` if the response does not arrive.
pub(super) async fn forward(
    visitor: &Visitor,
    forwarded: ForwardedStream,
    mut request: Request,
) -> Result<Response, Fault> {
    // This broker sends `100 Continue` when it reads the body.
    request.headers_mut().remove(EXPECT);
    let _extension = visitor.connection.extend_visit();
    let client_upgrade = request.extensions_mut().remove::<OnUpgrade>();

    let client = visitor.clone();
    hyper::ext::on_informational(&mut request, move |response| {
        let account = response.headers().get(ACCOUNT);
        if let Some(account) = account.and_then(|value| Account::decode(value.as_bytes())) {
            // At the limit, the connection remains a visitor; the owner has accepted the request.
            let _ = client.admit(&account);
        }
    });

    let failed = |error: hyper::Error| {
        // Only the body of the request has errors of this type.
        match error.source().and_then(|cause| cause.downcast_ref()) {
            Some(cause) => body::incomplete(cause),
            None => unknown_outcome(&error),
        }
    };
    let mut http = http1::Builder::new();
    http.max_buf_size(limits::HTTP_BUFFER_BYTES);
    let (mut sender, connection) =
        http.handshake(TokioIo::new(forwarded.stream)).await.map_err(failed)?;
    // The connection's errors also fail the response or its body, so they can be ignored here.
    let connection = connection.with_upgrades();
    let connection = spawn_expendable("forwarded HTTP request", async { drop(connection.await) })
        .abort_on_drop();

    let mut response = sender.send_request(request).await.map_err(failed)?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS
        && let Some(client_upgrade) = client_upgrade
    {
        let owner_upgrade = hyper::upgrade::on(&mut response);
        // A WebSocket may last for hours, so a shutdown does not wait for it.
        drop(forwarded.in_flight);
        // The connection keeps its slot as long as the task has its visitor.
        let held = (connection, visitor.clone());
        spawn_expendable("forwarded WebSocket", async move {
            if let Err(error) = connect_upgraded(client_upgrade, owner_upgrade).await {
                tracing::debug!(%error, "forwarded WebSocket closed");
            }
            drop(held);
        });
        return Ok(response.map(|_| Body::empty()));
    }
    let held = (connection, forwarded.in_flight);
    Ok(response.map(|body| Body::new(ForwardedBody { body, _held: held })))
}

/// Copies bytes between two upgraded connections, until either is closed.
async fn connect_upgraded(client: OnUpgrade, owner: OnUpgrade) -> io::Result<()> {
    let (client, owner) = tokio::try_join!(client, owner).map_err(io::Error::other)?;
    let (mut from_client, mut to_client) = split(TokioIo::new(client));
    let (mut from_owner, mut to_owner) = split(TokioIo::new(owner));
    tokio::select! {
        copied = copy(&mut from_client, &mut to_owner) => copied?,
        copied = copy(&mut from_owner, &mut to_client) => copied?,
    };
    to_owner.shutdown().await
}

/// The body of the response to a forwarded request. Dropping the body closes the forwarded stream, which
/// cancels the request.
struct ForwardedBody {
    body: Incoming,
    /// Keeps the forwarded stream's connection task running, and the request counted as in flight.
    _held: (Task<()>, InFlight),
}

impl HttpBody for ForwardedBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, hyper::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_paths_of_the_api_name_their_resource() {
        let topic = Some(Resource::Topic("a.b".parse().unwrap()));
        let deployment = Some(Resource::Deployment("a.b".parse().unwrap()));
        for (path, expected) in [
            ("/topics/a.b/records", &topic),
            ("/topics/a%2Eb/records", &topic),
            ("/queues/a.b/receive", &deployment),
            ("/queues/a.b/leases/1/ack", &deployment),
            ("/modules/a.b/state", &deployment),
            ("/modules/a.b/state/%ff", &deployment),
            ("/topics/a%20b/records", &None),
            ("/topics/a.b", &None),
            ("/", &None),
        ] {
            assert_eq!(&resource(path), expected, "{path}");
        }
    }

    /// A route that is missing here would fail on all brokers but one.
    #[test]
    fn every_documented_path_with_a_name_is_routed() {
        let document = serde_json::to_value(crate::openapi()).unwrap();
        let paths = document["paths"].as_object().unwrap().keys();
        for path in paths.filter(|path| path.contains('{')) {
            assert!(resource(&path.replace(['{', '}'], "")).is_some(), "{path}");
        }
    }
}
