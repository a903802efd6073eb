//! Exchanges a client's credentials for a [`Caller`].
//!
//! A *token* is a secret with rights. *Operator tokens* are configured on the brokers and have all
//! rights. The other tokens are stored in the controller shard, and every other *shard*, a log with
//! one owning broker, has a copy that may lag. Each failed authentication is counted and audited.

use std::fmt::Display;
use std::sync::Arc;

use logmill_engine::{CatalogError, Error, Token};
use logmill_model::{Right, Rights, Secret, TokenName, TopicName, WebhookScheme};
use logmill_wire::{ErrorCode, Fault};
use tokio::time::{Instant, sleep};

use crate::audit::deny_authentication;
use crate::caller::Caller;
use crate::credential::Credential;
use crate::peer::Peer;
use crate::shard::Shard;
use crate::token::{TokenHash, hash_token};
use crate::{Result, limits};

/// The placeholder for the principal in the audit entry of a request without valid credentials.
pub(crate) const UNAUTHENTICATED: &str = "-";

/// An AWS access key that a request names. The request is not authenticated until
/// [`verify`](Self::verify) has checked its signature.
pub struct AccessKey {
    caller: Caller,
    secret: Secret,
}

impl AccessKey {
    /// Passes the key's secret to `verify`, and returns the key's caller if that accepts the
    /// request's signature.
    ///
    /// # Errors
    /// The error of `verify`.
    pub fn verify<E>(self, verify: impl FnOnce(&Secret) -> Result<(), E>) -> Result<Caller, E> {
        if let Err(error) = verify(&self.secret) {
            let identity = self.caller.identity();
            identity.peer().authentication_failed(identity.home());
            return Err(error);
        }
        Ok(self.caller)
    }
}

impl Peer {
    /// Authenticates a client by its token's secret, which is empty for anonymous access. If the
    /// protocol has a user name, `name` must be the name of the token, unless that is an operator
    /// token.
    ///
    /// # Errors
    /// Unauthenticated.
    pub async fn authenticate(
        &self,
        shard: &Arc<Shard>,
        name: Option<&str>,
        token: &str,
    ) -> Result<Caller> {
        let hash = if token.is_empty() { None } else { Some(hash_token(token)) };
        self.authenticate_hash(shard, name, hash).await
    }

    /// Like [`authenticate`](Self::authenticate), with the token's hash, or `None` for anonymous
    /// access. The hash is no secret, so it must come from another broker, or from a verified SCRAM
    /// proof.
    pub(crate) async fn authenticate_hash(
        &self,
        shard: &Arc<Shard>,
        name: Option<&str>,
        hash: Option<TokenHash>,
    ) -> Result<Caller> {
        // A new token takes a moment to reach the other shards.
        let deadline = Instant::now() + limits::TOKEN_WAIT;
        loop {
            if let Some(token) = hash.and_then(|hash| self.service.operator_token(&hash)) {
                return Ok(Caller::new(self, shard, Credential::Operator(token)));
            }
            if let Some(token) = shard.engine.tokens().grant(hash.as_ref())
                && name.is_none_or(|name| name == token.name().as_str())
            {
                return Ok(Caller::new(self, shard, Credential::Token(token)));
            }

            let is_final = hash.is_none() || shard.engine.require_controller().is_ok();
            if is_final || Instant::now() >= deadline {
                let text = "unknown token: it is invalid, was revoked or has expired; ask the broker's operator for a new one";
                let known = hash.and_then(|hash| shard.engine.tokens().identify(&hash));
                let principal = known.as_ref().map_or(UNAUTHENTICATED, TokenName::as_str);
                deny_authentication(self, shard, principal, None);
                return Err(Fault::new(ErrorCode::Unauthenticated, text));
            }
            sleep(limits::TOKEN_WAIT / 10).await;
        }
    }

    /// Returns the caller for a client without a token, or `None` unless anonymous access is
    /// enabled.
    pub fn anonymous(&self, shard: &Arc<Shard>) -> Option<Caller> {
        Some(Caller::new(self, shard, Credential::Token(shard.engine.tokens().grant(None)?)))
    }

    /// Looks up an AWS access key by its ID.
    ///
    /// # Errors
    /// Unauthenticated, if the key is unknown or revoked.
    pub fn access_key(&self, shard: &Arc<Shard>, id: &str) -> Result<AccessKey> {
        let text =
            "unknown or revoked access key; create one with `logmill token create NAME --aws`";
        let Some((token, secret)) = shard.engine.tokens().access_key(id)? else {
            // The ID is not secret, so it does not identify the principal.
            let name = shard.engine.tokens().identify_access_key(id);
            let resource = name.map(|name| format!("token {name}"));
            deny_authentication(self, shard, UNAUTHENTICATED, resource);
            return Err(Fault::new(ErrorCode::Unauthenticated, text));
        };
        Ok(AccessKey { caller: Caller::new(self, shard, Credential::Token(token)), secret })
    }

    /// Authenticates an incoming webhook delivery: `verify` checks its signature with the topic's
    /// scheme and secret. Returns a caller that may only produce to that topic, and the result of
    /// `verify`.
    ///
    /// # Errors
    /// Unauthenticated, also if the topic does not exist or has no secret; internal if the secret
    /// cannot be read.
    pub fn authenticate_webhook<T, E: Display>(
        &self,
        shard: &Arc<Shard>,
        topic: &TopicName,
        verify: impl FnOnce(WebhookScheme, &Secret) -> Result<T, E>,
    ) -> Result<(Caller, T)> {
        let invalid = |resource: Option<String>, reason: &dyn Display| {
            deny_authentication(self, shard, UNAUTHENTICATED, resource);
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

    /// Creates the caller for a webhook delivery whose signature this or another broker has
    /// verified. It may only produce to `topic`.
    pub(crate) fn webhook_caller(&self, shard: &Arc<Shard>, topic: &TopicName) -> Result<Caller> {
        let rights = Rights::new([Right::Produce], topic.as_str().parse()?);
        let token = Token::transient("webhook".parse()?, rights);
        Ok(Caller::new(self, shard, Credential::Signature(token, topic.clone())))
    }

    /// Checks that a topic accepts HTTP requests with neither a token nor a signature. A topic with
    /// a webhook secret denies them even if anonymous clients may produce to it, since a forger
    /// could simply omit the signature.
    ///
    /// # Errors
    /// Unauthenticated.
    pub fn authorize_unsigned(&self, shard: &Arc<Shard>, topic: &TopicName) -> Result<()> {
        if !shard.engine.topics().has_webhook_secret(topic) {
            return Ok(());
        }
        deny_authentication(self, shard, UNAUTHENTICATED, Some(format!("topic {topic}")));
        let text = format!(
            "missing signature: topic {topic} has a webhook secret; sign the request, send `Authorization: Bearer TOKEN`, or use `logmill produce`"
        );
        Err(Fault::new(ErrorCode::Unauthenticated, text))
    }

    /// Counts and audits a request without valid credentials.
    pub fn authentication_failed(&self, shard: &Arc<Shard>) {
        deny_authentication(self, shard, UNAUTHENTICATED, None);
    }
}
