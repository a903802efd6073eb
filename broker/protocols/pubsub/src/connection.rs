//! Serves the HTTP/2 connections of Pub/Sub clients, authenticates each gRPC call, and dispatches
//! it to its method.
//!
//! A connection is *admitted* once one of its calls has authenticated. Until then, the broker
//! closes it after a deadline.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, Method, Request, StatusCode};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use logmill_service::tcp::{self, AdmissionError, TcpClient, TcpProtocol, Visitor};
use logmill_service::{Caller, Peer, Service, Shard};
use logmill_wire::Protocol;
use prost::Message;
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;
use tonic::Code;

use crate::credit::Credits;
use crate::error::{Error, Result};
use crate::grpc::{self, Encoder, Part, Requests, Response};
use crate::{api, limits, publish, pull, settle, subscriptions, topics};

/// Why the broker closed a connection.
#[derive(Debug, thiserror::Error)]
enum Closed {
    #[error("{0}; this port serves only gRPC over HTTP/2")]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    NotAdmitted(#[from] AdmissionError),
    #[error("the client does not read its responses")]
    Stalled,
}

/// The state that all connections of a listener share.
#[derive(Clone)]
struct Shared {
    /// The flow control of all `StreamingPull` calls.
    credits: Arc<Credits>,
    /// The budget for the request bytes that all calls together may buffer while they wait, such as
    /// for memory. It has one permit per byte, up to [`limits::WAITING_BYTES_MAX`].
    waiting_bytes: Arc<Semaphore>,
}

/// Serves the Pub/Sub API on `listener` until the process stops. `tls` has the broker's current TLS
/// configuration.
pub fn serve(
    service: Arc<Service>,
    listener: TcpListener,
    tls: watch::Receiver<Arc<rustls::ServerConfig>>,
) -> BoxFuture<'static, ()> {
    let protocol = TcpProtocol {
        protocol: Protocol::PubSub,
        name: "Pub/Sub",
        tls_hint: "set the client's API endpoint instead of PUBSUB_EMULATOR_HOST",
        alpn: Some(b"h2"),
    };
    let waiting_bytes = Arc::new(Semaphore::new(limits::WAITING_BYTES_MAX as usize));
    let shared = Shared { credits: Arc::default(), waiting_bytes };
    Box::pin(tcp::listen(service, protocol, listener, tls, |client| {
        tcp::serve_at_controller(client, Protocol::PubSub, |client, shard| {
            Box::pin(serve_client(shared, client, shard))
        })
    }))
}

/// The state that the calls of one HTTP/2 connection share.
struct Connection {
    shared: Shared,
    peer: Peer,
    /// The controller shard, which serves all Pub/Sub requests.
    shard: Arc<Shard>,
    /// Tracks whether the connection is admitted, and its deadline until then.
    visitor: Visitor,
    encoder: Encoder,
}

/// Serves one connection until the client leaves, stalls or fails to authenticate in time, or the
/// shard stops.
async fn serve_client(shared: Shared, client: TcpClient, shard: Arc<Shard>) -> Result<(), Closed> {
    let TcpClient { service, stream, origin, visitor, .. } = client;
    let peer = service.peer(Protocol::PubSub, origin.address);
    let encoder = Encoder {
        budget: peer.responses.clone(),
        stalled: Arc::default(),
        progress: Arc::default(),
    };
    let connection = Arc::new(Connection { shared, peer, shard, visitor, encoder });

    let calls = service_fn(|request| {
        let connection = Arc::clone(&connection);
        async move { Ok::<_, Infallible>(connection.respond(request).await) }
    });
    let mut serving = pin!(
        http2::Builder::new(Calls)
            .timer(TokioTimer::new())
            .max_concurrent_streams(limits::STREAMS_MAX)
            .initial_stream_window_size(limits::STREAM_WINDOW_BYTES)
            // Otherwise the calls that wait for memory could block the one that would free it.
            .initial_connection_window_size(limits::STREAMS_MAX * limits::STREAM_WINDOW_BYTES)
            .max_header_list_size(limits::HEADER_BYTES_MAX)
            .keep_alive_interval(limits::PING_INTERVAL)
            .keep_alive_timeout(limits::PING_INTERVAL)
            .serve_connection(TokioIo::new(stream), calls)
    );

    let unauthenticated = async {
        let timed_out = connection.visitor.step(std::future::pending::<()>()).await;
        if connection.visitor.is_admitted() { std::future::pending().await } else { timed_out }
    };
    let result = tokio::select! {
        // Most clients leave without ending HTTP/2 or TLS, so an error after admission is not
        // reported.
        served = &mut serving => return if connection.visitor.is_admitted() { Ok(()) } else { Ok(served?) },
        () = connection.encoder.stalled.notified() => return Err(Closed::Stalled),
        timed_out = unauthenticated => timed_out,
        () = connection.shard.stopping() => Ok(()),
    };

    serving.as_mut().graceful_shutdown();
    // The client retries the calls that are still open.
    let _ = timeout(limits::GOODBYE_DEADLINE, serving).await;
    Ok(result?)
}

/// Returns the token in a call's headers, which is its API key or else its bearer token. Empty for
/// anonymous access.
fn token(headers: &HeaderMap) -> Result<&str> {
    let invalid =
        || Error::new(Code::Unauthenticated, "send a token as the API key, or as a bearer token");
    match (headers.get("x-goog-api-key"), headers.get(AUTHORIZATION)) {
        (Some(key), _) => key.to_str().map_err(|_| invalid()),
        (None, Some(value)) => {
            let parts = value.to_str().ok().and_then(|value| value.split_once(' '));
            match parts {
                Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Ok(token),
                _ => Err(invalid()),
            }
        }
        (None, None) => Ok(""),
    }
}

impl Connection {
    /// Returns the response to one HTTP/2 request, and turns any error into a gRPC status.
    async fn respond(&self, request: Request<Incoming>) -> Response {
        let content_type = request.headers().get(CONTENT_TYPE).map(|value| value.as_bytes());
        let is_grpc = matches!(content_type, Some(b"application/grpc" | b"application/grpc+proto"));
        if request.method() != Method::POST || !is_grpc {
            let mut response: Response = Error::unsupported("REST; use gRPC").0.into_http();
            *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
            return response;
        }
        Box::pin(self.call(request)).await.unwrap_or_else(|error| error.0.into_http())
    }

    /// Authenticates a call by its token, and admits the connection. The requests of the returned
    /// caller run only on the controller shard.
    async fn authenticate(&self, headers: &HeaderMap) -> Result<Caller> {
        let token = token(headers)?;
        let caller =
            self.peer.authenticate(&self.shard, None, token).await.map_err(|mut fault| {
                if token.is_empty() {
                    fault.text +=
                        "; this call has no token, as is the case with PUBSUB_EMULATOR_HOST";
                }
                fault
            })?;
        let admitted = self.visitor.admit(&self.peer.service, caller.identity().account());
        admitted.map_err(|error| Error::new(Code::ResourceExhausted, error.to_string()))?;
        Ok(caller.pinned(Arc::clone(&self.shard)))
    }

    /// Authenticates a gRPC call, and runs the method that its path names.
    async fn call(&self, request: Request<Incoming>) -> Result<Response> {
        let (head, body) = request.into_parts();
        let caller = &self.authenticate(&head.headers).await?;
        let Shared { credits, waiting_bytes } = &self.shared;
        let requests =
            Requests::new(body, caller.identity().requests().clone(), Arc::clone(waiting_bytes));
        // Behind a proxy, concurrent calls of one connection may have different tokens.
        let encoder =
            &Encoder { budget: caller.identity().peer().responses.clone(), ..self.encoder.clone() };

        let path = head.uri.path();
        let method = path.strip_prefix("/google.pubsub.v1.").unwrap_or_default();
        let bytes_max = match method {
            "Subscriber/Acknowledge" | "Subscriber/ModifyAckDeadline" => limits::REQUEST_BYTES_MAX,
            _ => limits::SETTINGS_BYTES_MAX,
        };
        let call = Unary { requests, encoder, bytes_max };

        let response = match method {
            "Publisher/CreateTopic" => call.run(|request| topics::create(caller, request)).await,
            "Publisher/GetTopic" => call.run(|request| topics::get(caller, request)).await,
            "Publisher/UpdateTopic" => call.run(|request| topics::update(caller, request)).await,
            "Publisher/DeleteTopic" => call.run(|request| topics::delete(caller, request)).await,
            "Publisher/ListTopics" => call.run(|request| topics::list(caller, request)).await,
            "Publisher/ListTopicSubscriptions" => {
                call.run(|request| subscriptions::list_of_topic(caller, request)).await
            }
            "Publisher/Publish" => {
                let (request, memory) = call.requests.into_only(limits::PUBLISH_BYTES_MAX).await?;
                let published = Box::pin(publish::publish(caller, request)).await?;
                drop(memory);
                Ok(encoder.encode(published).await)
            }
            "Subscriber/CreateSubscription" => {
                call.run(|request| subscriptions::create(caller, request)).await
            }
            "Subscriber/GetSubscription" => {
                call.run(|request| subscriptions::get(caller, request)).await
            }
            "Subscriber/UpdateSubscription" => {
                call.run(|request| subscriptions::update(caller, request)).await
            }
            "Subscriber/DeleteSubscription" => {
                call.run(|request| subscriptions::delete(caller, request)).await
            }
            "Subscriber/ListSubscriptions" => {
                call.run(|request| subscriptions::list(caller, request)).await
            }
            "Subscriber/ModifyPushConfig" => {
                call.run(|request| subscriptions::modify_push_config(caller, request)).await
            }
            "Subscriber/Seek" => call.run(|request| subscriptions::seek(caller, request)).await,
            "Subscriber/Acknowledge" => {
                call.run(|request| settle::acknowledge(caller, credits, request)).await
            }
            "Subscriber/ModifyAckDeadline" => {
                call.run(|request| settle::modify_deadline(caller, credits, request)).await
            }
            "Subscriber/Pull" => {
                // A pull may wait for long, so it keeps no memory for requests.
                let (request, memory) = call.requests.into_only(bytes_max).await?;
                drop(memory);
                let request = grpc::decode(request)?;
                let deadline = grpc::parse_timeout(&head.headers);
                let pulled = Box::pin(pull::pull(caller, request, deadline)).await?;
                Ok(encoder.encode(pulled).await)
            }
            "Subscriber/StreamingPull" => {
                return Box::pin(pull::stream(caller, credits, call.requests, encoder)).await;
            }
            // The broker has no snapshots or schemas, and all empty lists have the same encoding.
            "Publisher/ListTopicSnapshots"
            | "Subscriber/ListSnapshots"
            | "SchemaService/ListSchemas" => {
                call.run(|()| async { Ok(api::ListSnapshotsResponse::default()) }).await
            }
            _ => Err(Error::unsupported(&format!("the method {path:.100}"))),
        };
        Ok(grpc::respond(stream::iter([Part::Message(response?), Part::End(Ok(()))])))
    }
}

/// A unary gRPC call, which has one request and one response.
struct Unary<'a> {
    requests: Requests,
    encoder: &'a Encoder,
    /// The maximum size of the encoded request, in bytes.
    bytes_max: usize,
}

impl Unary<'_> {
    /// Reads and decodes the request, calls `method`, and returns the chunks of the encoded
    /// response. The request's memory stays reserved while `method` runs.
    async fn run<M: Message + Default, F: Future<Output = Result<impl Message>>>(
        self,
        method: impl FnOnce(M) -> F,
    ) -> Result<Vec<Bytes>> {
        let (request, memory) = self.requests.into_only(self.bytes_max).await?;
        let response = Box::pin(method(grpc::decode(request)?)).await?;
        drop(memory);
        Ok(self.encoder.encode(response).await)
    }
}

/// Runs each call of an HTTP/2 connection in a task of its own.
#[derive(Clone, Copy)]
struct Calls;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Calls {
    fn execute(&self, call: F) {
        logmill_task::spawn_expendable("Pub/Sub call", call);
    }
}
