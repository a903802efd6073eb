//! Exchanges credentials for a [`Caller`], and detects their revocation.

use std::fmt::Display;
use std::net::SocketAddr;
use std::sync::Arc;

use logmill_engine::{CatalogError, Error, Principal, Token};
use logmill_model::{Right, Rights, Secret, TokenName, TopicName, WebhookScheme};
use logmill_wire::{ErrorCode, Fault, Protocol};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use subtle::{Choice, ConstantTimeEq as _};
use tokio::time::{Instant, sleep};

use crate::admission::Account;
use crate::audit::Audit;
use crate::caller::Caller;
use crate::memory::MemoryBudget;
use crate::service::Service;
use crate::shard::Shard;
use crate::{Result, limits, metrics};

/// The principal of an audit entry for a request without valid credentials.
pub(crate) const UNAUTHENTICATED: &str = "-";

/// The SHA-256 of a token. The broker does not store tokens themselves.
pub type TokenHash = [u8; 32];

/// Hashes a token.
pub fn hash_token(token: &str) -> TokenHash {
    Sha256::digest(token).into()
}

/// Generates a token of 64 hexadecimal digits.
///
/// # Errors
/// Internal, if the operating system provides no random numbers.
pub fn random_token() -> Result<String> {
    let mut random = [0; limits::TOKEN_BYTES];
    getrandom::fill(&mut random)
        .map_err(|error| Fault::new(ErrorCode::Internal, error.to_string()))?;
    Ok(hex::encode(random))
}

/// A connection, which may not have authenticated yet.
#[derive(Clone)]
pub struct Peer {
    /// The service that it is connected to.
    pub service: Arc<Service>,
    /// The client's protocol.
    pub protocol: Protocol,
    /// The remote address.
    pub address: SocketAddr,
    /// The memory budget for requests, before it is [charged to an account](Caller::requests).
    pub(crate) requests: MemoryBudget,
    /// The memory budget for unsent responses.
    pub responses: MemoryBudget,
    /// The memory budget for module uploads.
    pub uploads: MemoryBudget,
    /// The memory for a body whose signature is not verified yet.
    pub unverified: MemoryBudget,
}

/// The proof of a caller's identity.
#[derive(Clone)]
pub(crate) enum Credential {
    Operator(TokenHash),
    Token(Token),
    /// Valid for one request to this topic.
    Signature(Token, TopicName),
}

/// A [`Credential`] as one broker presents it to another.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Proof {
    /// The hash with which the receiver finds the token; None for anonymous access.
    Token(Option<TokenHash>),
    /// The sender has verified a webhook signature for this topic.
    Signature(TopicName),
}

/// An AWS access key that a request names. It proves nothing until the signature is verified.
pub struct AccessKey {
    caller: Caller,
    secret: Secret,
}

impl AccessKey {
    /// Returns the key's caller if `verify` accepts the signature.
    ///
    /// # Errors
    /// Those of `verify`.
    pub fn verify<E>(self, verify: impl FnOnce(&Secret) -> Result<(), E>) -> Result<Caller, E> {
        verify(&self.secret)
            .inspect_err(|_| self.caller.peer().authentication_failed(self.caller.home()))?;
        Ok(self.caller)
    }
}

impl Peer {
    /// Authenticates with a token, which is empty for anonymous access. `name`, if the protocol has a user
    /// name, must be that of the token.
    ///
    /// # Errors
    /// Unauthenticated.
    pub async fn authenticate(
        &self,
        shard: &Arc<Shard>,
        name: Option<&str>,
        token: &str,
    ) -> Result<Caller> {
        self.authenticate_hash(shard, name, (!token.is_empty()).then(|| hash_token(token))).await
    }

    /// Like [`authenticate`](Self::authenticate), with the token's hash. That is no secret, so it
    /// must come from another broker, or from a verified SCRAM proof.
    pub(crate) async fn authenticate_hash(
        &self,
        shard: &Arc<Shard>,
        name: Option<&str>,
        hash: Option<TokenHash>,
    ) -> Result<Caller> {
        // A new token takes a moment to reach the other shards.
        let deadline = Instant::now() + limits::TOKEN_WAIT;
        loop {
            if let Some(hash) = hash.filter(|hash| self.service.accepts(hash)) {
                return Ok(Caller::new(self, shard, Credential::Operator(hash)));
            }
            let found = shard.engine.tokens().grant(hash.as_ref());
            if let Some(token) =
                found.filter(|token| name.is_none_or(|name| name == token.name().as_str()))
            {
                return Ok(Caller::new(self, shard, Credential::Token(token)));
            }
            let is_final = hash.is_none() || shard.engine.require_controller().is_ok();
            if is_final || Instant::now() >= deadline {
                let text = "unknown token: it is invalid, was revoked or has expired; ask the broker's operator for a new one";
                let known = hash.and_then(|hash| shard.engine.tokens().identify(&hash));
                let principal = known.as_ref().map_or(UNAUTHENTICATED, TokenName::as_str);
                self.deny(shard, principal, None);
                return Err(Fault::new(ErrorCode::Unauthenticated, text));
            }
            sleep(limits::TOKEN_WAIT / 10).await;
        }
    }

    /// The caller without a token, if anonymous access is enabled.
    pub fn anonymous(&self, shard: &Arc<Shard>) -> Option<Caller> {
        Some(Caller::new(self, shard, Credential::Token(shard.engine.tokens().grant(None)?)))
    }

    /// Looks up an AWS access key.
    ///
    /// # Errors
    /// Unauthenticated.
    pub fn access_key(&self, shard: &Arc<Shard>, id: &str) -> Result<AccessKey> {
        let text =
            "unknown or revoked access key; create one with `logmill token create NAME --aws`";
        let Some((token, secret)) = shard.engine.tokens().access_key(id)? else {
            // The ID is not secret, so it does not identify the principal.
            let name = shard.engine.tokens().identify_access_key(id);
            self.deny(shard, UNAUTHENTICATED, name.map(|name| format!("token {name}")));
            return Err(Fault::new(ErrorCode::Unauthenticated, text));
        };
        Ok(AccessKey { caller: Caller::new(self, shard, Credential::Token(token)), secret })
    }

    /// Authenticates a webhook delivery with its topic's secret. The caller may only produce to that topic.
    ///
    /// # Errors
    /// Unauthenticated, also if the topic does not exist.
    pub fn authenticate_webhook<T, E: Display>(
        &self,
        shard: &Arc<Shard>,
        topic: &TopicName,
        verify: impl FnOnce(WebhookScheme, &Secret) -> Result<T, E>,
    ) -> Result<(Caller, T)> {
        let invalid = |resource: Option<String>, reason: &dyn Display| {
            self.deny(shard, UNAUTHENTICATED, resource);
            Fault::new(ErrorCode::Unauthenticated, format!("invalid signature: {reason}"))
        };
        let verified = match shard.engine.topics().webhook(topic) {
            Ok(Some((scheme, key))) => verify(scheme, &key)
                .map_err(|error| invalid(Some(format!("topic {topic}")), &error))?,
            Ok(None) | Err(Error::Catalog(CatalogError::UnknownTopic(_))) => {
                let reason = format!(
                    "the topic does not exist or has no webhook secret; set one as `webhook_secret` in its project file if it has one, or else with `logmill topic alter {topic} --webhook-secret`"
                );
                return Err(invalid(None, &reason));
            }
            Err(error) => {
                tracing::warn!(%topic, %error, "failed to verify a webhook signature");
                let text = "cannot verify the signature: failed to read the topic's webhook secret; see the broker's log";
                return Err(Fault::new(ErrorCode::Internal, text));
            }
        };
        Ok((self.webhook_caller(shard, topic)?, verified))
    }

    /// The caller of a webhook delivery whose signature this or another broker has verified.
    pub(crate) fn webhook_caller(&self, shard: &Arc<Shard>, topic: &TopicName) -> Result<Caller> {
        let rights = Rights::new([Right::Produce], topic.as_str().parse()?);
        let token = Token::transient("webhook".parse()?, rights);
        Ok(Caller::new(self, shard, Credential::Signature(token, topic.clone())))
    }

    /// Authorizes producing over HTTP with neither a token nor a signature. A topic with a webhook secret
    /// denies that even if anonymous clients may produce to it: a forger could simply omit the signature.
    ///
    /// # Errors
    /// Unauthenticated.
    pub fn authorize_unsigned(&self, shard: &Arc<Shard>, topic: &TopicName) -> Result<()> {
        if !shard.engine.topics().has_webhook_secret(topic) {
            return Ok(());
        }
        self.deny(shard, UNAUTHENTICATED, Some(format!("topic {topic}")));
        let text = format!(
            "missing signature: topic {topic} has a webhook secret; sign the request, send `Authorization: Bearer TOKEN`, or use `logmill produce`"
        );
        Err(Fault::new(ErrorCode::Unauthenticated, text))
    }

    /// Counts and audits a request without valid credentials.
    pub fn authentication_failed(&self, shard: &Arc<Shard>) {
        self.deny(shard, UNAUTHENTICATED, None);
    }

    /// The same, for a client that has the secret of `principal`, or only claims to have that of `resource`.
    pub(crate) fn deny(&self, shard: &Arc<Shard>, principal: &str, resource: Option<String>) {
        const OPERATION: &str = "authenticate";
        metrics::request(OPERATION, self.protocol, ErrorCode::Unauthenticated.name());
        let resource = resource.unwrap_or_else(|| "the broker".to_owned());
        Audit::new(self, shard, principal, OPERATION, resource).deny(ErrorCode::Unauthenticated);
    }
}

impl Service {
    /// Whether this is an operator token of any broker of the cluster. Compares in constant time.
    fn accepts(&self, hash: &TokenHash) -> bool {
        let found = self
            .operator_tokens
            .borrow()
            .iter()
            .fold(Choice::from(0), |found, known| found | known.ct_eq(hash));
        found.into() || self.cluster.as_ref().is_some_and(|cluster| cluster.accepts(hash))
    }
}

impl Credential {
    pub(crate) fn principal(&self) -> Principal {
        match self {
            Self::Operator(_) => Principal::Operator,
            Self::Token(token) | Self::Signature(token, _) => Principal::Token(token.clone()),
        }
    }

    pub(crate) fn account(&self) -> Account {
        match self {
            Self::Operator(hash) => Account::Operator(*hash),
            Self::Token(token) if token.rights().is_administrator() => {
                Account::Administrator(token.name().clone())
            }
            Self::Token(token) => Account::Token(token.name().clone()),
            Self::Signature(_, topic) => Account::Webhook(topic.clone()),
        }
    }

    pub(crate) fn proof(&self) -> Proof {
        match self {
            Self::Operator(hash) => Proof::Token(Some(*hash)),
            Self::Token(token) => Proof::Token(token.hash()),
            Self::Signature(_, topic) => Proof::Signature(topic.clone()),
        }
    }

    /// Fails if the token was revoked or altered, or has expired.
    pub(crate) fn verify(&self, home: &Shard) -> Result<()> {
        match self {
            // A stopping shard's copy of the tokens is no longer updated.
            Self::Token(_) if home.is_stopping() => Err(Fault::shutting_down()),
            Self::Token(token) if !home.engine.tokens().is_valid(token) => {
                Err(self.invalidated(home))
            }
            // A connection outlives the broker that issued its operator token.
            Self::Operator(_) | Self::Token(_) | Self::Signature(..) => Ok(()),
        }
    }

    pub(crate) async fn revoked(&self, service: &Service, home: &Shard) -> Fault {
        match self {
            Self::Operator(hash) => {
                let mut reloads = service.operator_tokens.subscribe();
                while service.accepts(hash) && reloads.changed().await.is_ok() {}
            }
            Self::Token(token) => home.engine.tokens().token_invalidated(token).await,
            Self::Signature(..) => std::future::pending().await,
        }
        self.invalidated(home)
    }

    /// Clients retry if their token was only altered, and then have its new rights.
    fn invalidated(&self, home: &Shard) -> Fault {
        if matches!(self, Self::Token(token) if home.engine.tokens().accepts_secret(token)) {
            return Fault::new(ErrorCode::RightsChanged, "this token was altered");
        }
        Fault::new(ErrorCode::Unauthenticated, "this token was revoked or has expired")
    }
}
