//! Who asks: a visitor that nobody has checked, and a client with its rights.

use std::ops::Deref;
use std::sync::Arc;

use axum::Extension;
use axum::extract::Request;
use axum::http::Uri;
use axum::http::header::{AUTHORIZATION, HeaderMap};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use logmill_engine::{BrokerView, Error as EngineError};
use logmill_model::TopicName;
use logmill_wire::{ErrorCode, Fault};

use super::connections::Peer;
use super::{Exposure, Failure, Started};
use crate::access::Access;
use crate::broker::Broker;
use crate::memory_budget::MemoryBudget;
use crate::process::{Owner, Process};
use crate::{admission, fault};

/// Who sends a request. Nobody has checked that.
#[derive(Clone)]
pub(crate) struct Visitor {
    pub(crate) process: Arc<Process>,
    peer: Arc<Peer>,
    exposure: Exposure,
    /// What it asks for.
    uri: Uri,
}

/// A visitor whose rights are known.
#[derive(Clone)]
pub(crate) struct Client {
    pub(crate) access: Access,
    visitor: Visitor,
}

impl Deref for Client {
    type Target = Visitor;

    fn deref(&self) -> &Visitor {
        &self.visitor
    }
}

/// The layer of all paths that need a token.
pub(super) async fn authenticate(
    Extension(visitor): Extension<Visitor>,
    mut request: Request,
    next: Next,
) -> Response {
    match visitor.sign_in(request.headers()).await {
        Ok(client) => {
            request.extensions_mut().insert(client);
            next.run(request).await
        }
        Err(failure) => failure.into_response(),
    }
}

impl Visitor {
    pub(super) fn new(started: &Started, peer: Arc<Peer>, uri: Uri) -> Self {
        let Started { process, exposure, .. } = started;
        Self { process: Arc::clone(process), peer, exposure: *exposure, uri }
    }

    /// Finds the rights of its token, and admits it. Without a token, they are those of `anonymous`.
    ///
    /// # Errors
    /// If the token is not accepted, or as [`admit`](Self::admit).
    pub(crate) async fn sign_in(&self, headers: &HeaderMap) -> Result<Client, Failure> {
        let token = match headers.get(AUTHORIZATION).map(|it| it.to_str().unwrap_or_default()) {
            None => "",
            Some(value) => match value.split_once(' ') {
                Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token.trim(),
                _ => {
                    let text = "unknown authorization; send `Authorization: Bearer TOKEN`";
                    return Err(Fault::new(ErrorCode::Unauthenticated, text).into());
                }
            },
        };
        self.sign_in_as(token).await
    }

    /// The same, with this token.
    ///
    /// # Errors
    /// If the token is not accepted, or as [`admit`](Self::admit).
    pub(crate) async fn sign_in_as(&self, token: &str) -> Result<Client, Failure> {
        let access = Access::find(&*self.any_shard().await?, token).await;
        let access = access.ok_or_else(|| match token {
            "" => {
                let text = "this path needs a token; send `Authorization: Bearer TOKEN`, with the one in the broker's connection.json or one of `logmill token create`";
                Fault::new(ErrorCode::Unauthenticated, text)
            }
            _ => fault::unknown_token(),
        })?;
        self.admit(access)
    }

    /// Makes it a client with these rights.
    ///
    /// # Errors
    /// As [`stay`](Self::stay).
    pub(crate) fn admit(&self, access: Access) -> Result<Client, Failure> {
        self.stay()?;
        Ok(Client { access, visitor: self.clone() })
    }

    /// Gives its connection a place among those of clients, so that it isn't ended for new ones.
    ///
    /// # Errors
    /// If there are too many clients.
    pub(crate) fn stay(&self) -> Result<(), Failure> {
        self.peer.admit(&self.process)
    }

    /// The memory for what it sends.
    pub(crate) fn memory(&self) -> &MemoryBudget {
        &self.peer.memory(&self.process).0
    }

    /// The memory for its answers.
    pub(crate) fn answers(&self) -> &MemoryBudget {
        &self.peer.memory(&self.process).1
    }

    /// The memory for a body that must be read before its signature can be verified.
    pub(super) fn unauthenticated_memory(&self) -> MemoryBudget {
        self.process.unauthenticated_memory.of_client(admission::host(self.peer.address.ip()))
    }

    /// Whether its requests come through a proxy.
    pub(super) fn is_behind_proxy(&self) -> bool {
        self.exposure.is_behind_proxy
    }

    /// Whether it is on this machine.
    pub(super) fn is_local(&self) -> bool {
        self.peer.arrival.is_loopback && !self.is_behind_proxy()
    }

    /// Whether nobody on the way can read what it sends.
    pub(super) fn is_private(&self) -> bool {
        self.is_tls() || self.is_behind_proxy()
    }

    /// Whether its connection has TLS.
    pub(super) fn is_tls(&self) -> bool {
        self.peer.arrival.is_tls
    }

    /// A shard that is here: each knows all tokens.
    async fn any_shard(&self) -> Result<Arc<Broker>, Failure> {
        let shard = self.process.first_shard();
        if let Some(broker) = self.process.shard(shard).filter(|it| !it.is_stopping()) {
            return Ok(broker);
        }
        match self.process.owner(shard).await {
            Some(Owner::Here(broker)) if broker.is_stopping() => Err(fault::shutting_down().into()),
            Some(Owner::Here(broker)) => Ok(broker),
            Some(Owner::Elsewhere(owner)) => Err(self.elsewhere(&owner, "the log")),
            None => {
                let text = "no broker owns the log at the moment; try again";
                Err(Fault::new(ErrorCode::NotOwner, text).into())
            }
        }
    }

    /// The shard that has a topic.
    ///
    /// # Errors
    /// If it isn't here: then they name the broker that has it.
    pub(crate) async fn shard_of(&self, topic: &TopicName) -> Result<Arc<Broker>, Failure> {
        if let Some(broker) = self.process.shard_of(topic) {
            return Ok(broker);
        }
        let any = self.any_shard().await?;
        match any.engine.located(EngineError::UnknownTopic(topic.clone())) {
            EngineError::OtherShard { shard, .. } => match self.process.owner(shard).await {
                Some(Owner::Here(broker)) => Ok(broker),
                Some(Owner::Elsewhere(owner)) => {
                    Err(self.elsewhere(&owner, &format!("topic {topic}")))
                }
                None => Err(EngineError::NoAnswer(shard).into()),
            },
            // It may be created on demand.
            _ => Ok(any),
        }
    }

    /// Names the broker that has something, and sends the client there if it can reach it.
    fn elsewhere(&self, owner: &BrokerView, what: &str) -> Failure {
        let address = &owner.address.http;
        let text = format!("{what} is at another broker, {address}; send the request there");
        let fault = Fault::new(ErrorCode::NotOwner, text);
        if self.exposure.is_behind_proxy || address.is_empty() {
            return fault.into();
        }
        let scheme = if self.peer.arrival.is_tls { "https" } else { "http" };
        let path = self.uri.path_and_query().map_or("/", |path| path.as_str());
        Failure::elsewhere(&format!("{scheme}://{address}{path}"), fault)
    }
}
