//! Creates, lists and revokes tokens, and authenticates clients.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::internal::ScramVerifiers;
use logmill_model::{
    CommitClass, Owner, PartitionId, Quotas, RecordBatch, Right, Rights, Secret, TokenDescription,
    TokenName,
};
use logmill_state::database::Database;
use logmill_state::internal::{AccessKeyRecord, TokenRecord, TokensRecord};
use logmill_state::limits::CATALOG_TRIES_MAX;
use logmill_state::secrets_key::Secrets;
use logmill_state::views::tokens::Tokens as TokensView;
use logmill_state::{Append, Commit, Precondition};
use logmill_wire::Plan;
use logmill_wire::ops::TokenPlan;
use tokio::time::{Duration, sleep};

use crate::deployments::Deployments;
use crate::limits::TOKENS_MAX;
use crate::settings::previous::{changes, join_sorted, present};
use crate::settings::{check_owner, require_owner};
use crate::{Error, Token};

/// How often a token that will expire is checked.
const EXPIRY_CHECK: Duration = Duration::from_secs(1);

/// A token to create.
#[derive(Debug, Clone)]
pub struct NewToken {
    /// Its name.
    pub name: TokenName,
    /// The SHA-256 of its secret; without one, these are the rights of clients without a token.
    pub hash: Option<[u8; 32]>,
    /// The SCRAM verifiers of its secret.
    pub scram: Option<Box<ScramVerifiers>>,
    /// The token's rights.
    pub rights: Rights,
    /// When it expires, in milliseconds from now, if ever.
    pub ttl_ms: Option<u64>,
    /// The access key for AWS-style request signing.
    pub access_key: Option<AccessKey>,
    /// Whether it may replace a valid token of this name.
    pub replace: bool,
    /// The project and environment that create it, if any.
    pub owner: Option<Owner>,
}

/// A key that signs requests.
#[derive(Debug, Clone)]
pub struct AccessKey {
    /// The access key id, sent with each request.
    pub id: String,
    /// The secret access key.
    pub secret: Secret,
}

/// Manages and looks up tokens.
pub struct Tokens {
    pub(crate) db: Arc<Database>,
    pub(crate) secrets: Secrets,
    pub(crate) deployments: Deployments,
    /// Whether clients without a token have all rights.
    pub(crate) allow_anonymous: bool,
}

impl Tokens {
    /// Creates a token, or replaces that of the same name.
    ///
    /// # Errors
    /// [`Error::TokenRejected`] if there are too many, if it would expire at once, or if it is the anonymous one with an
    /// access key; [`Error::Quarantined`]; [`Error::Secret`] if its access key cannot be
    /// stored; [`Error::ConfirmationRequired`].
    pub async fn create(&self, new: NewToken) -> Result<TokenDescription, Error> {
        let NewToken { name, hash, scram, rights, ttl_ms, access_key, replace, owner } = new;
        check_new(&name, access_key.is_some(), ttl_ms)?;
        let seal = |AccessKey { id, secret }: AccessKey| {
            let secret = self.secrets.seal(&purpose(&id), &secret)?;
            Ok::<_, Error>(AccessKeyRecord { id, secret })
        };
        let access_key = access_key.map(seal).transpose()?;
        let created_ts = self.db.clock.now();
        let expires_ts = ttl_ms.map(|ms| created_ts.plus_ms(ms));
        let token = TokenRecord { hash, rights, created_ts, expires_ts, access_key, owner, scram };
        self.change_token(&name, |tokens| {
            let existing = tokens.by_name.get(&name);
            if !replace && existing.is_some_and(|token| token.is_valid_at(created_ts)) {
                let consequence = format!(
                    "revoke token {name}, which already exists, and disconnect its clients"
                );
                return Err(Error::ConfirmationRequired { consequence, flag: "--replace" });
            }
            if tokens.by_name.len() >= TOKENS_MAX && !tokens.by_name.contains_key(&name) {
                let text = format!("limit of {TOKENS_MAX} tokens reached; revoke one first");
                return Err(Error::TokenRejected(text));
            }
            Ok(Some(token.clone()))
        })
        .await?;
        Ok(describe(&name, &token))
    }

    /// Revokes a token. Its clients are disconnected.
    ///
    /// # Errors
    /// [`Error::TokenRejected`] if there is none of this name;
    /// [`Error::InvalidParameter`] if it does not have the given `owner`.
    pub async fn revoke(&self, name: &TokenName, owner: Option<&Owner>) -> Result<(), Error> {
        self.change_token(name, |tokens| {
            let token = existing(tokens, name)?;
            require_owner(format_args!("token {name}"), token.owner.as_ref(), owner)?;
            Ok(None)
        })
        .await
    }

    /// Replaces the grants and quotas of a token, and keeps its secret. Its clients are disconnected. With
    /// `remove_aws`, its access key is revoked.
    ///
    /// # Errors
    /// [`Error::TokenRejected`] if there is none of this name;
    /// [`Error::InvalidParameter`] if it has an owner other than `owner`.
    pub async fn alter(
        &self,
        name: &TokenName,
        rights: &Rights,
        remove_aws: bool,
        owner: Option<&Owner>,
    ) -> Result<(), Error> {
        self.change_token(name, |tokens| {
            let token = existing(tokens, name)?.clone();
            check_owner(format_args!("token {name}"), token.owner.as_ref(), owner)?;
            let access_key = token.access_key.filter(|_| !remove_aws);
            Ok(Some(TokenRecord { rights: rights.clone(), access_key, ..token }))
        })
        .await
    }

    /// Reports what it takes to bring a token to a specification. An expired token still exists.
    ///
    /// # Errors
    /// [`Error::TokenRejected`] if the rights are invalid, or an existing token would need an access key;
    /// [`Error::InvalidParameter`] if it has another owner; [`Error::Secret`]; [`Error::Quarantined`].
    pub fn plan(&self, request: &TokenPlan) -> Result<Plan, Error> {
        let TokenPlan { name, rights, ttl_ms, aws, owner } = request;
        if let Some(why) = self.db.quarantine.tokens() {
            return Err(Error::Quarantined(why.to_owned()));
        }
        check(rights)?;
        let tokens = self.db.views.tokens();
        let Some(token) = tokens.by_name.get(name) else {
            check_new(name, *aws, *ttl_ms)?;
            if *aws {
                self.secrets.key()?;
            }
            return Ok(Plan::default());
        };
        check_owner(format_args!("token {name}"), token.owner.as_ref(), owner.as_ref())?;
        let has_key = token.access_key.is_some();
        if *aws && !has_key {
            return Err(Error::TokenRejected(format!(
                "token {name} has no AWS access key, and only a new token can get one; revoke it first, or use another name"
            )));
        }
        let changed = changes(&by_name(&token.rights, has_key), &by_name(rights, *aws));
        let key = if has_key && !*aws { ", revoke its AWS access key," } else { "" };
        let confirmation = (!changed.is_empty()).then(|| {
            format!("replace the grants and quotas of token {name}{key} and disconnect its clients")
        });
        Ok(Plan { exists: true, changed, confirmation, ..Plan::default() })
    }

    /// Stores the token that `plan` returns for the current tokens; None revokes it.
    ///
    /// The private queues and bindings that it may no longer have are deleted at once. The maintenance
    /// would do that too, but a new token must not inherit those of a revoked or expired one of its name.
    async fn change_token(
        &self,
        name: &TokenName,
        plan: impl Fn(&TokensView) -> Result<Option<TokenRecord>, Error>,
    ) -> Result<(), Error> {
        if let Some(why) = self.db.quarantine.tokens() {
            return Err(Error::Quarantined(why.to_owned()));
        }
        let mut conflict = Error::ShuttingDown;
        for _ in 0..CATALOG_TRIES_MAX {
            let tokens = self.db.views.tokens();
            let token = plan(&tokens)?;
            token.iter().try_for_each(|token| check(&token.rights))?;
            let now = self.db.clock.now();
            let is_new = token.as_ref().is_some_and(|new| new.is_valid_at(now))
                && !tokens.by_name.get(name).is_some_and(|old| old.is_valid_at(now));
            let batch = RecordBatch::from_records([&TokensRecord(name.clone(), token).encode()])?;
            let end = Precondition::EndOffset { partition: PartitionId::TOKENS, end: tokens.end() };
            let commit = Commit {
                appends: vec![Append::new(PartitionId::TOKENS, batch)],
                preconditions: vec![end],
                class: CommitClass::Housekeeping,
            };
            if is_new {
                Box::pin(self.deployments.delete_private_orphans_of(name, now)).await?;
            }
            match self.db.commit(commit).await {
                Ok(_) => {
                    let now = self.db.clock.confirmed_now();
                    if let Err(error) =
                        Box::pin(self.deployments.delete_private_orphans_of(name, now)).await
                    {
                        tracing::warn!(token = %name, %error, "failed to delete the private queues of a token; retrying");
                    }
                    return Ok(());
                }
                // A concurrent change won.
                Err(error @ Error::Rejected(_)) => conflict = error,
                Err(error) => return Err(error),
            }
        }
        Err(conflict)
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
    /// [`Error::Secret`].
    pub fn access_key(&self, id: &str) -> Result<Option<(Token, Secret)>, Error> {
        let tokens = self.db.views.tokens();
        let keys =
            tokens.by_name.values().filter_map(|token| Some((token, token.access_key.as_ref()?)));
        let Some((token, key)) = keys.into_iter().find(|(_, key)| key.id == id) else {
            return Ok(None);
        };
        let grant = self.grant(token.hash.as_ref());
        let secret = self.secrets.unseal(&purpose(id), &key.secret)?;
        Ok(grant.map(|grant| (grant, secret)))
    }

    /// The unexpired tokens whose access key cannot be decrypted.
    pub(crate) fn unreadable_access_keys(&self) -> Vec<TokenName> {
        let is_unreadable =
            |key: &AccessKeyRecord| self.secrets.unseal(&purpose(&key.id), &key.secret).is_err();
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

/// Checks the settings that apply only when a token is created.
fn check_new(name: &TokenName, aws: bool, ttl_ms: Option<u64>) -> Result<(), Error> {
    if aws && *name == TokenName::anonymous() {
        return Err(Error::TokenRejected(format!(
            "token {name} applies to clients without credentials, so it cannot have an AWS access key; use another name"
        )));
    }
    if ttl_ms == Some(0) {
        return Err(Error::TokenRejected(format!(
            "token {name} would expire immediately; its lifetime must be greater than 0"
        )));
    }
    Ok(())
}

/// The purpose that an access key's secret is sealed for.
fn purpose(access_key: &str) -> String {
    format!("access-key/{access_key}")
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

/// Each setting as text, by its JSON name.
fn by_name(rights: &Rights, aws: bool) -> BTreeMap<String, String> {
    let Quotas { bytes_per_second, deployments, module_memory_bytes } = rights.quotas;
    present([
        ("grants", Some(join_sorted(rights.all_grants().map(|grant| grant.to_string())))),
        ("bytes_per_second", bytes_per_second.map(|max| max.to_string())),
        ("deployments", deployments.map(|max| max.to_string())),
        ("module_memory_bytes", module_memory_bytes.map(|max| max.to_string())),
        ("aws", Some(aws.to_string())),
    ])
}

fn existing<'a>(tokens: &'a TokensView, name: &TokenName) -> Result<&'a TokenRecord, Error> {
    let unknown = || {
        Error::TokenRejected(format!("token {name} does not exist; `logmill token ls` lists them"))
    };
    Ok(tokens.by_name.get(name).ok_or_else(unknown)?)
}

fn check(rights: &Rights) -> Result<(), Error> {
    let problem = if rights.grants.len() > Rights::GRANTS_MAX {
        format!(
            "a token must have at most {} grants, got {}",
            Rights::GRANTS_MAX,
            rights.grants.len()
        )
    } else if !Right::ALL.into_iter().any(|right| rights.has(right)) {
        "a token must have a right on a topic; other grants only restrict names".to_owned()
    } else if rights.restricts_monitor() {
        "the right monitor applies to the whole broker; grant it as monitor:topic:*".to_owned()
    } else {
        return Ok(());
    };
    Err(Error::TokenRejected(problem))
}
