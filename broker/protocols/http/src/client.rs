//! The sender of an HTTP request: its connection, and its authentication.
//!
//! A [`Visitor`] is the sender before authentication. Signing in turns it into a [`Caller`].

use std::sync::Arc;

use axum::http::header::{AUTHORIZATION, HeaderMap, HeaderName};
use logmill_model::TopicName;
use logmill_service::admission::Account;
use logmill_service::{Caller, ErrorCode, Fault, Peer, Resource, Route, Shard};
use logmill_wire::Protocol;

use super::connections::Connection;
use super::{Exposure, Failure, Started};

pub(super) const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");

/// The sender of a request, before authentication.
#[derive(Clone)]
pub(crate) struct Visitor {
    /// The client as the service sees it: its address, protocol and memory budgets.
    pub(crate) peer: Peer,
    pub(super) connection: Arc<Connection>,
    exposure: Exposure,
}

impl Visitor {
    pub(super) fn new(started: &Started, connection: Arc<Connection>) -> Self {
        Self {
            peer: connection.peer(&started.service).clone(),
            connection,
            exposure: started.exposure,
        }
    }

    /// Sets the protocol on top of HTTP, such as SQS, to which the visitor's requests are
    /// attributed.
    pub(crate) fn speaking(mut self, protocol: Protocol) -> Self {
        self.peer.protocol = protocol;
        self
    }

    /// Authenticates with the bearer token in `headers`, or anonymously if there is none.
    pub(crate) async fn sign_in(&self, headers: &HeaderMap) -> Result<Caller, Failure> {
        self.sign_in_as(self.bearer_token(headers)?).await
    }

    /// Returns the bearer token in `headers`, or an empty string if there is no `Authorization`
    /// header. Any other authorization scheme is an error.
    pub(super) fn bearer_token<'a>(&self, headers: &'a HeaderMap) -> Result<&'a str, Failure> {
        let Some(value) = headers.get(AUTHORIZATION) else { return Ok("") };
        match value.to_str().unwrap_or_default().split_once(' ') {
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Ok(token.trim()),
            _ => {
                self.peer.authentication_failed(&self.shard(None)?);
                let text = "unsupported authorization scheme; send `Authorization: Bearer TOKEN`";
                Err(Fault::new(ErrorCode::Unauthenticated, text).into())
            }
        }
    }

    /// Authenticates with `token`, or anonymously if it is empty, and [counts](Self::admit) the
    /// connection against the caller's connection limit.
    pub(crate) async fn sign_in_as(&self, token: &str) -> Result<Caller, Failure> {
        let caller = match self.peer.authenticate(&self.shard(None)?, None, token).await {
            Ok(caller) => caller,
            Err(fault) if token.is_empty() => {
                let text = "this path requires a token; send `Authorization: Bearer TOKEN` with the token from the broker's connection.json or from `logmill token create`";
                return Err(Fault::new(fault.code, text).into());
            }
            Err(fault) => return Err(fault.into()),
        };
        self.admit(caller.identity().account())?;
        Ok(caller)
    }

    /// Counts the connection against the connection limit of `account`, the credential with which
    /// the client has authenticated. From then on, it is no longer closed to make room for new
    /// connections. Fails if the limit is reached.
    pub(crate) fn admit(&self, account: &Account) -> Result<(), Failure> {
        self.connection.admit(&self.peer.service, account)
    }

    /// Whether the broker is configured to receive all HTTP requests through a proxy.
    pub(super) fn is_behind_proxy(&self) -> bool {
        self.exposure.is_behind_proxy
    }

    /// Whether the client is on this machine.
    pub(super) fn is_local(&self) -> bool {
        self.connection.origin.is_loopback && !self.is_behind_proxy()
    }

    /// Whether the request is encrypted in transit, by the broker or a proxy.
    pub(super) fn is_private(&self) -> bool {
        self.is_tls() || self.is_behind_proxy()
    }

    /// Whether the connection uses TLS.
    pub(super) fn is_tls(&self) -> bool {
        self.connection.origin.is_tls
    }

    /// Returns the local shard that has `topic`, or else the first local shard.
    pub(crate) fn shard(&self, topic: Option<&TopicName>) -> Result<Arc<Shard>, Failure> {
        Ok(self.peer.service.local_shard(topic)?)
    }

    /// Returns the route to `resource`: a local shard, or a forwarded stream to the broker that serves it.
    pub(crate) async fn locate(&self, resource: &Resource) -> Result<Route, Fault> {
        self.peer.service.locate(resource, Protocol::Http, self.connection.origin).await
    }
}
