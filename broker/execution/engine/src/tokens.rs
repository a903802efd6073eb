//! Lists tokens, and authenticates clients.

use std::sync::Arc;

use logmill_catalog::planner::tokens::access_key_purpose;
use logmill_model::internal::ScramVerifiers;
use logmill_model::{PartitionId, Rights, Secret, TokenDescription, TokenName};
use logmill_state::database::Database;
use logmill_state::internal::{AccessKeyRecord, TokenRecord};
use logmill_state::secrets_key::Secrets;
use tokio::time::{Duration, sleep};

use crate::{Error, Token};

/// How often a token that will expire is checked.
const EXPIRY_CHECK: Duration = Duration::from_secs(1);

/// Looks up tokens.
pub struct Tokens {
    pub(crate) db: Arc<Database>,
    pub(crate) secrets: Secrets,
    /// Whether clients without a token have all rights.
    pub(crate) allow_anonymous: bool,
}

impl Tokens {
    /// Whether a token of this name is stored, even if it has expired.
    #[must_use]
    pub fn exists(&self, name: &TokenName) -> bool {
        self.db.views.tokens().by_name.contains_key(name)
    }

    /// The tokens, by name.
    #[must_use]
    pub fn list(&self) -> Vec<TokenDescription> {
        let tokens = self.db.views.tokens();
        tokens.by_name.iter().map(|(name, token)| describe(name, token)).collect()
    }

    /// The token with this hash, or the anonymous one. None if it is missing or expired, and always
    /// while part of `_tokens` is lost, since any token may have been revoked.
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

    /// The token and secret for an access key id. None as for [`grant`](Self::grant).
    ///
    /// # Errors
    /// [`Secret`](crate::StateError::Secret).
    pub fn access_key(&self, id: &str) -> Result<Option<(Token, Secret)>, Error> {
        let tokens = self.db.views.tokens();
        let found = tokens.find_access_key(id);
        let Some((token, key)) = found.and_then(|token| Some((token, token.access_key.as_ref()?)))
        else {
            return Ok(None);
        };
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

    /// The name of the token with this hash, even if it has expired or was recently revoked.
    #[must_use]
    pub fn identify(&self, hash: &[u8; 32]) -> Option<TokenName> {
        self.db.views.tokens().identify(|token| token.hash.as_ref() == Some(hash))
    }

    /// The same as [`identify`](Self::identify), for an access key id.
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

    /// Whether a token is still accepted, with the same rights.
    #[must_use]
    pub fn is_valid(&self, token: &Token) -> bool {
        self.grant(token.token.hash.as_ref()).is_some_and(|current| current.token == token.token)
    }

    /// Whether the secret of a token is still accepted, possibly with other rights.
    pub fn accepts_secret(&self, token: &Token) -> bool {
        self.grant(token.token.hash.as_ref()).is_some()
    }

    /// Waits until a token was revoked or replaced, or has expired.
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
