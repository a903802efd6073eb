//! Lists tokens, and authenticates clients by them.
//!
//! A *token* is a named set of rights. A client presents its secret, of which the broker stores
//! only a hash, in the internal topic `_tokens`. A token can also have an AWS *access key*, whose
//! secret is stored encrypted.

use std::sync::Arc;

use logmill_catalog::planner::tokens::access_key_purpose;
use logmill_model::internal::ScramVerifiers;
use logmill_model::{PartitionId, Rights, Secret, TokenDescription, TokenName};
use logmill_state::database::Database;
use logmill_state::internal::{AccessKeyRecord, TokenRecord};
use logmill_state::secrets_key::Secrets;
use tokio::time::{Duration, sleep};

use crate::{Error, Token};

/// How often a wait for a token's invalidation checks whether the token has expired.
const EXPIRY_CHECK: Duration = Duration::from_secs(1);

/// The handle for listing tokens, and for authenticating clients by them.
pub struct Tokens {
    pub(crate) db: Arc<Database>,
    pub(crate) secrets: Secrets,
    /// Whether clients without a token have all rights, unless a token named `anonymous` is stored.
    pub(crate) allow_anonymous: bool,
}

impl Tokens {
    /// Whether a token of this name is stored, even if it has expired.
    #[must_use]
    pub fn exists(&self, name: &TokenName) -> bool {
        self.db.views.tokens().by_name.contains_key(name)
    }

    /// Describes all stored tokens, sorted by name.
    #[must_use]
    pub fn list(&self) -> Vec<TokenDescription> {
        let tokens = self.db.views.tokens();
        tokens.by_name.iter().map(|(name, token)| describe(name, token)).collect()
    }

    /// Returns the valid token whose secret has this `hash`, or the token for anonymous clients if
    /// `hash` is `None`.
    ///
    /// Returns `None` if the token is missing or expired. It always does while part of `_tokens` is
    /// lost, since any token may have been revoked.
    #[must_use]
    pub fn grant(&self, hash: Option<&[u8; 32]>) -> Option<Token> {
        if self.db.quarantine.tokens().is_some() {
            return None;
        }

        let tokens = self.db.views.tokens();
        let Some((name, token)) = tokens.find(hash) else {
            let is_allowed = hash.is_none() && self.allow_anonymous;
            return is_allowed.then(|| Token::transient(TokenName::anonymous(), Rights::all()));
        };
        let is_valid = token.is_valid_at(self.db.clock.now());
        is_valid.then(|| Token { name: name.clone(), token: Arc::clone(token) })
    }

    /// Returns the token that has the AWS access key `id`, and the key's decrypted secret. Returns
    /// `None` if there is no such token, or [`grant`](Self::grant) does not accept it.
    ///
    /// # Errors
    /// [`StateError::Secret`](crate::StateError::Secret) if the secret cannot be decrypted.
    pub fn access_key(&self, id: &str) -> Result<Option<(Token, Secret)>, Error> {
        let tokens = self.db.views.tokens();
        let Some(token) = tokens.find_access_key(id) else { return Ok(None) };
        let Some(key) = &token.access_key else { return Ok(None) };
        let grant = self.grant(token.hash.as_ref());
        let secret = self.secrets.unseal(&access_key_purpose(id), &key.secret)?;
        Ok(grant.map(|grant| (grant, secret)))
    }

    /// The unexpired tokens whose access key cannot be decrypted.
    pub(crate) fn unreadable_access_keys(&self) -> Vec<TokenName> {
        let is_unreadable = |key: &AccessKeyRecord| {
            self.secrets.unseal(&access_key_purpose(&key.id), &key.secret).is_err()
        };
        let now = self.db.clock.now();
        let tokens = self.db.views.tokens();
        let unreadable = tokens.by_name.iter().filter(|(_, token)| {
            token.is_valid_at(now) && token.access_key.as_ref().is_some_and(is_unreadable)
        });
        unreadable.map(|(name, _)| name.clone()).collect()
    }

    /// Returns the name of the token whose secret has this `hash`, even if it has expired or was
    /// recently revoked. This does not authenticate a client.
    #[must_use]
    pub fn identify(&self, hash: &[u8; 32]) -> Option<TokenName> {
        self.db.views.tokens().identify(|token| token.hash.as_ref() == Some(hash))
    }

    /// Returns the name of the token that has the AWS access key `id`, even if it has expired or
    /// was recently revoked.
    #[must_use]
    pub fn identify_access_key(&self, id: &str) -> Option<TokenName> {
        let has_key =
            |token: &TokenRecord| token.access_key.as_ref().is_some_and(|key| key.id == id);
        self.db.views.tokens().identify(has_key)
    }

    /// The hash and SCRAM verifiers of each token of this name, even if it has expired or was recently
    /// revoked. Only [`grant`](Self::grant) decides whether a token is valid.
    #[must_use]
    pub fn scram_verifiers(&self, name: &str) -> Vec<([u8; 32], Box<ScramVerifiers>)> {
        let Ok(name) = name.parse::<TokenName>() else { return Vec::new() };
        let tokens = self.db.views.tokens();
        let named = tokens.named(&name);
        named.into_iter().filter_map(|token| token.hash.zip(token.scram.clone())).collect()
    }

    /// Returns whether a token that a client has authenticated with is still accepted, and is
    /// unchanged.
    #[must_use]
    pub fn is_valid(&self, token: &Token) -> bool {
        self.grant(token.token.hash.as_ref()).is_some_and(|current| current.token == token.token)
    }

    /// Whether the secret of a token is still accepted, possibly with other rights.
    pub fn accepts_secret(&self, token: &Token) -> bool {
        self.grant(token.token.hash.as_ref()).is_some()
    }

    /// Waits until the token `grant` is revoked, replaced or expired.
    pub async fn token_invalidated(&self, grant: &Token) {
        let mut changes = self.db.views.watch(PartitionId::TOKENS);
        loop {
            changes.mark_unchanged();
            if !self.is_valid(grant) {
                return;
            }
            let expiry = async {
                match grant.token.expires_ts {
                    Some(_) => sleep(EXPIRY_CHECK).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                Ok(()) = changes.changed() => {}
                () = expiry => {}
            }
        }
    }
}

/// Describes a stored token for clients, without its secrets.
fn describe(name: &TokenName, token: &TokenRecord) -> TokenDescription {
    TokenDescription {
        name: name.clone(),
        rights: token.rights.clone(),
        created_ts: token.created_ts,
        expires_ts: token.expires_ts,
        aws: token.access_key.is_some(),
        owner: token.owner.clone(),
    }
}
