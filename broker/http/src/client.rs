//! The sender of a request: its connection, its credentials, and redirects to other brokers.

use std::sync::Arc;

use axum::http::Uri;
use axum::http::header::{AUTHORIZATION, HeaderMap};
use logmill_model::{DeploymentName, TopicName};
use logmill_service::{BrokerView, Caller, ErrorCode, Fault, Owner, Peer, Shard};
use logmill_wire::Protocol;

use super::connections::Connection;
use super::{Exposure, Failure, Started};

/// The sender of a request, before authentication.
#[derive(Clone)]
pub(crate) struct Visitor {
    pub(crate) peer: Peer,
    connection: Arc<Connection>,
    exposure: Exposure,
    uri: Uri,
}

impl Visitor {
    pub(super) fn new(started: &Started, connection: Arc<Connection>, uri: Uri) -> Self {
        Self {
            peer: connection.peer(&started.service).clone(),
            connection,
            exposure: started.exposure,
            uri,
        }
    }

    /// Attributes its requests to a protocol on top of HTTP.
    pub(crate) fn speaking(mut self, protocol: Protocol) -> Self {
        self.peer.protocol = protocol;
        self
    }

    /// Authenticates with the bearer token, or anonymously without one.
    pub(crate) async fn sign_in(&self, headers: &HeaderMap) -> Result<Caller, Failure> {
        self.sign_in_as(self.bearer_token(headers).await?).await
    }

    /// Returns the bearer token, which is empty if there is none.
    pub(super) async fn bearer_token<'a>(
        &self,
        headers: &'a HeaderMap,
    ) -> Result<&'a str, Failure> {
        let Some(value) = headers.get(AUTHORIZATION) else { return Ok("") };
        match value.to_str().unwrap_or_default().split_once(' ') {
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Ok(token.trim()),
            _ => {
                self.peer.authentication_failed(&self.locate(None).await?);
                let text = "unsupported authorization scheme; send `Authorization: Bearer TOKEN`";
                Err(Fault::new(ErrorCode::Unauthenticated, text).into())
            }
        }
    }

    /// Authenticates with this token, and admits the connection.
    pub(crate) async fn sign_in_as(&self, token: &str) -> Result<Caller, Failure> {
        let caller = self.peer.authenticate(&self.locate(None).await?, None, token).await;
        let text = "this path requires a token; send `Authorization: Bearer TOKEN` with the token from the broker's connection.json or from `logmill token create`";
        let caller = caller
            .map_err(|fault| if token.is_empty() { Fault::new(fault.code, text) } else { fault })?;
        self.admit()?;
        Ok(caller)
    }

    /// Gives the connection a client slot, so that new connections cannot evict it.
    pub(crate) fn admit(&self) -> Result<(), Failure> {
        self.connection.admit(&self.peer.service)
    }

    /// Whether its requests come through a proxy.
    pub(super) fn is_behind_proxy(&self) -> bool {
        self.exposure.is_behind_proxy
    }

    /// Whether the client is on this machine.
    pub(super) fn is_local(&self) -> bool {
        self.connection.arrival.is_loopback && !self.is_behind_proxy()
    }

    /// Whether the request is encrypted in transit, by the broker or a proxy.
    pub(super) fn is_private(&self) -> bool {
        self.is_tls() || self.is_behind_proxy()
    }

    /// Whether the connection uses TLS.
    pub(super) fn is_tls(&self) -> bool {
        self.connection.arrival.is_tls
    }

    /// Returns the local shard that owns `topic`, or any local shard for `None`. Redirects if
    /// another broker is the owner.
    pub(crate) async fn locate(&self, topic: Option<&TopicName>) -> Result<Arc<Shard>, Failure> {
        match self.peer.service.locate(topic).await? {
            Owner::Here(shard) => Ok(shard),
            Owner::Elsewhere(owner) => Err(self.redirect_to(
                &owner,
                &topic.map_or_else(|| "the log".to_owned(), |topic| format!("topic {topic}")),
            )),
        }
    }

    /// Redirects if another broker owns the queue.
    pub(crate) async fn locate_queue(&self, name: &DeploymentName) -> Result<(), Failure> {
        match self.peer.service.locate_queue(name).await? {
            Owner::Here(_) => Ok(()),
            Owner::Elsewhere(owner) => Err(self.redirect_to(&owner, &format!("queue {name}"))),
        }
    }

    /// Redirects if another broker owns the deployment.
    pub(crate) async fn locate_deployment(&self, name: &DeploymentName) -> Result<(), Failure> {
        match self.peer.service.locate_deployment(name).await? {
            Owner::Here(_) => Ok(()),
            Owner::Elsewhere(owner) => Err(self.redirect_to(&owner, &format!("deployment {name}"))),
        }
    }

    /// Builds an error that names the owner, as a redirect if the client can reach the owner.
    fn redirect_to(&self, owner: &BrokerView, what: &str) -> Failure {
        let address = &owner.address.http;
        let text = format!("{what} is on another broker, {address}; send the request there");
        let fault = Fault::new(ErrorCode::NotOwner, text);
        if self.exposure.is_behind_proxy || address.is_empty() {
            return fault.into();
        }
        let scheme = if self.connection.arrival.is_tls { "https" } else { "http" };
        let path = self.uri.path_and_query().map_or("/", |path| path.as_str());
        Failure::redirect(&format!("{scheme}://{address}{path}"), fault)
    }
}
