//! `GET /tunnel`: a WebSocket that carries the QUIC datagrams of a client that cannot use UDP.
//!
//! The broker [relays](relay) the datagrams unchanged to a QUIC endpoint: its own, or that of another
//! broker of the cluster. The token of this request only opens the tunnel. The client authenticates
//! again inside it, and that determines its rights.
//!
//! **A tunnel leads only to a broker's QUIC port**, so it cannot be used to reach anything else.

mod handshakes;
mod relay;

use std::net::SocketAddr;
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::{
    CONNECTION, ORIGIN, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use axum::http::{HeaderMap, HeaderName, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Extension, Router};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use logmill_service::{Caller, Resource, Route, Service, metrics};
use logmill_wire::tunnel::{BROKER_PARAMETER, FINGERPRINT_HEADER, PATH};
use logmill_wire::{ErrorCode, Fault};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use tokio::sync::watch;

use crate::client::Visitor;
use crate::forwarding::forward;
use crate::{Endpoint, Failure};
pub(crate) use handshakes::Handshakes;
use relay::Relay;

/// The constant from which a WebSocket server derives its response (RFC 6455, section 1.3).
const WEBSOCKET_GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// The settings of the tunnel.
pub struct TunnelSettings {
    /// Whether clients may open tunnels. If `None`, only clients on this machine may.
    pub is_enabled: Option<bool>,
    /// The address at which this process reaches its own QUIC endpoint.
    pub quic: SocketAddr,
    /// The fingerprint of this broker's certificate, which changes when that is renewed.
    pub fingerprint: watch::Receiver<String>,
}

/// The QUIC endpoint that a tunnel leads to.
struct Target {
    address: SocketAddr,
    fingerprint: String,
}

pub(super) fn routes(endpoint: &Arc<Endpoint>) -> Router {
    Router::new().route(PATH, get(open)).with_state(Arc::clone(endpoint))
}

/// Accepts the request for a tunnel, and starts its relay.
async fn open(
    State(endpoint): State<Arc<Endpoint>>,
    Extension(visitor): Extension<Visitor>,
    mut request: Request,
) -> Result<Response, Failure> {
    let started = endpoint.started();
    if !started.tunnel.is_enabled.unwrap_or_else(|| visitor.is_local()) {
        let text = "the tunnel is disabled; start the broker with --http-tunnel";
        return Err(Failure::new(StatusCode::NOT_FOUND, Fault::bad_request(text)));
    }
    // Only the owner of a shard knows the tokens.
    if let Route::Remote(forwarded) = visitor.locate(&Resource::Any).await? {
        return Ok(forward(&visitor, forwarded, request).await?);
    }

    let caller = sign_in(&visitor, request.headers()).await?;
    let accept = websocket_accept(request.headers())?;
    let target = find_target(&started.service, &started.tunnel, request.uri().query()).await?;
    let handshake = endpoint.tunnel_handshakes.begin(caller.identity().account())?;
    let relay = Relay::bind(target.address, handshake).map_err(|error| {
        Fault::new(ErrorCode::Overloaded, format!("cannot open a UDP socket: {error}"))
    })?;

    // The audit log and the QUIC listener know the client only by the relay's address.
    let client = visitor.peer.address;
    let principal = caller.identity().name();
    tracing::info!(%client, principal, relay = %relay.address, broker = %target.address, "tunnel opened");

    let upgrade = hyper::upgrade::on(&mut request);
    let stop = endpoint.stop.clone();
    logmill_task::spawn_expendable("tunnel", async move {
        // The connection keeps its slot as long as this task has its visitor.
        let _connection = visitor;
        let _open = metrics::Open::tunnel();
        tokio::select! {
            result = relay.run(upgrade) => {
                if let Err(error) = result {
                    tracing::debug!(%client, %error, "tunnel closed");
                }
            }
            () = revoked(caller) => {}
            () = stop.cancelled() => {}
        }
    });

    let headers = [
        (CONNECTION, "upgrade".to_owned()),
        (UPGRADE, "websocket".to_owned()),
        (SEC_WEBSOCKET_ACCEPT, accept),
        (HeaderName::from_static(FINGERPRINT_HEADER), target.fingerprint),
    ];
    Ok((StatusCode::SWITCHING_PROTOCOLS, headers).into_response())
}

/// Authenticates the request. It needs a token even if anonymous access is enabled, and must not
/// come from any web page.
async fn sign_in(visitor: &Visitor, headers: &HeaderMap) -> Result<Caller, Failure> {
    if headers.contains_key(ORIGIN) {
        let text = "request denied: web pages cannot open a tunnel; send no Origin header";
        return Err(Fault::new(ErrorCode::Forbidden, text).into());
    }
    let token = visitor.bearer_token(headers)?;
    if token.is_empty() {
        visitor.peer.authentication_failed(&visitor.shard(None)?);
        let text = "a tunnel requires a token; send `Authorization: Bearer TOKEN`";
        return Err(Fault::new(ErrorCode::Unauthenticated, text).into());
    }
    visitor.sign_in_as(token).await
}

/// Resolves when the caller's token is revoked or altered. Never resolves once the shard that
/// authenticated the caller has stopped: the tunnel may lead to another shard, whose owner watches
/// the token that was sent inside it.
async fn revoked(caller: Caller) {
    let identity = caller.identity();
    tokio::select! {
        biased;
        () = identity.home().stopping() => {}
        _ = identity.revoked() => return,
    }
    drop(caller);
    std::future::pending().await
}

/// Checks that a request opens a WebSocket, and returns the value of `Sec-WebSocket-Accept` for its
/// response (RFC 6455, section 4.2).
fn websocket_accept(headers: &HeaderMap) -> Result<String, Failure> {
    let has = |name: HeaderName, expected: &str| {
        let lists = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
        lists
            .flat_map(|list| list.split(','))
            .any(|item| item.trim().eq_ignore_ascii_case(expected))
    };
    let is_websocket =
        has(CONNECTION, "upgrade") && has(UPGRADE, "websocket") && has(SEC_WEBSOCKET_VERSION, "13");

    match headers.get(SEC_WEBSOCKET_KEY) {
        Some(key) if is_websocket => {
            let hashed = [key.as_bytes(), WEBSOCKET_GUID].concat();
            Ok(BASE64_STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &hashed)))
        }
        _ => {
            let text = "this path requires a WebSocket of version 13; a proxy must pass on the headers Upgrade and Connection";
            Err(Failure::new(StatusCode::UPGRADE_REQUIRED, Fault::bad_request(text)))
        }
    }
}

/// Returns the broker that the query selects, or this one if it selects none.
async fn find_target(
    service: &Service,
    settings: &TunnelSettings,
    query: Option<&str>,
) -> Result<Target, Failure> {
    let own =
        || Target { address: settings.quic, fingerprint: settings.fingerprint.borrow().clone() };
    let Some(selected) = selected_broker(query.unwrap_or_default())? else { return Ok(own()) };

    let brokers = service.brokers();
    match brokers.iter().find(|broker| broker.address.quic == selected) {
        Some(broker) if broker.is_self => Ok(own()),
        Some(broker) => {
            let address = resolve(&selected, settings.quic).await?;
            Ok(Target { address, fingerprint: broker.address.fingerprint.clone() })
        }
        None if selected == settings.quic.to_string() => Ok(own()),
        None => {
            let text = format!("{selected:?} is not the address of a live broker of this cluster");
            Err(Failure::new(StatusCode::MISDIRECTED_REQUEST, Fault::bad_request(text)))
        }
    }
}

/// Returns the value of the query's only parameter, or `None` for an empty query.
fn selected_broker(query: &str) -> Result<Option<String>, Failure> {
    let parameters: Vec<_> = form_urlencoded::parse(query.as_bytes()).collect();
    match &parameters[..] {
        [] => Ok(None),
        [(name, address)] if name == BROKER_PARAMETER => Ok(Some(address.to_string())),
        _ => Err(Failure::bad(format!("this path accepts only one parameter, {BROKER_PARAMETER}"))),
    }
}

/// Resolves the advertised address of another broker. Prefers the address family of this broker's
/// `own` address, since the brokers of a cluster reach each other with that.
async fn resolve(advertised: &str, own: SocketAddr) -> Result<SocketAddr, Failure> {
    let failed = |reason: &dyn std::fmt::Display| {
        let text = format!("cannot resolve the address {advertised}: {reason}");
        Failure::new(StatusCode::BAD_GATEWAY, Fault::new(ErrorCode::Unavailable, text))
    };
    let found = tokio::net::lookup_host(advertised).await.map_err(|error| failed(&error))?;
    let preferred = found.min_by_key(|address| address.is_ipv4() != own.is_ipv4());
    preferred.ok_or_else(|| failed(&"the host name has no address"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_response_to_an_upgrade_is_that_of_the_rfc() {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            (CONNECTION, "keep-alive, Upgrade"),
            (UPGRADE, "WebSocket"),
            (SEC_WEBSOCKET_VERSION, "13"),
            (SEC_WEBSOCKET_KEY, "dGhlIHNhbXBsZSBub25jZQ=="),
        ] {
            let incomplete = websocket_accept(&headers).unwrap_err();
            assert_eq!(incomplete.status(), StatusCode::UPGRADE_REQUIRED);
            headers.insert(name, value.parse().unwrap());
        }
        assert_eq!(websocket_accept(&headers).unwrap(), "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }

    #[test]
    fn the_query_selects_at_most_one_broker() {
        assert_eq!(selected_broker("").unwrap(), None);
        assert_eq!(selected_broker("broker=%5B::1%5D:7").unwrap().unwrap(), "[::1]:7");
        for invalid in ["shard=1", "broker=a:1&broker=b:1"] {
            assert!(selected_broker(invalid).is_err(), "{invalid}");
        }
    }
}
