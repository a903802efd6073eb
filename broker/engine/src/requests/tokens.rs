//! Creates, lists and revokes tokens, and finds the rights of clients.

use std::sync::Arc;

use logmill_model::internal::{AccessKeyRecord, TokenRecord, TokensRecord};
use logmill_model::{
    Append, Commit, CommitClass, DeploymentName, PartitionId, Precondition, RecordBatch, Rights,
    Secret, Timestamp, TokenDescription, TokenName, TopicName,
};
use tokio::time::{Duration, sleep};

use crate::limits::{CATALOG_TRIES_MAX, TOKENS_MAX};
use crate::views::tokens::Tokens;
use crate::views::view::ViewCopy;
use crate::{Engine, Error};

/// How often a token that will expire is checked.
const EXPIRY_CHECK: Duration = Duration::from_secs(1);

/// A token to create.
#[derive(Debug, Clone)]
pub struct NewToken {
    /// Its name.
    pub name: TokenName,
    /// The SHA-256 of its secret; without one, these are the rights of clients without a token.
    pub hash: Option<[u8; 32]>,
    /// What it allows.
    pub rights: Rights,
    /// When it expires, in milliseconds from now, if ever.
    pub lasts_ms: Option<u64>,
    /// For clients that sign their requests as those of AWS do.
    pub access_key: Option<AccessKey>,
    /// Whether it may replace a valid token of this name.
    pub replace: bool,
}

/// A key that signs requests.
#[derive(Debug, Clone)]
pub struct AccessKey {
    /// Its id, which requests name.
    pub id: String,
    /// What signs them.
    pub secret: Secret,
}

/// A token that a client has shown.
#[derive(Debug, Clone)]
pub struct Grant {
    name: TokenName,
    token: Arc<TokenRecord>,
}

impl Grant {
    /// All rights, for clients without a token.
    fn anonymous() -> Self {
        let (hash, rights) = (None, Rights::all());
        let (created_ts, expires_ts, access_key) = (Timestamp::ZERO, None, None);
        let token = TokenRecord { hash, rights, created_ts, expires_ts, access_key };
        Self { name: TokenName::anonymous(), token: Arc::new(token) }
    }

    /// The token's name.
    #[must_use]
    pub fn name(&self) -> &TokenName {
        &self.name
    }

    /// What it allows.
    #[must_use]
    pub fn rights(&self) -> &Rights {
        &self.token.rights
    }
}

impl Engine {
    /// Creates a token, or replaces that of the same name.
    ///
    /// # Errors
    /// [`Error::TokenRefused`] if there are too many; [`Error::Quarantined`]; [`Error::Secret`] if its access key can't be
    /// stored; [`Error::ConfirmationRequired`].
    pub async fn create_token(&self, new: NewToken) -> Result<TokenDescription, Error> {
        let NewToken { name, hash, rights, lasts_ms, access_key, replace } = new;
        let seal = |AccessKey { id, secret }: AccessKey| {
            let secret = self.seal(&purpose(&id), &secret)?;
            Ok::<_, Error>(AccessKeyRecord { id, secret })
        };
        let access_key = access_key.map(seal).transpose()?;
        let created_ts = self.services().clock.now();
        let expires_ts = lasts_ms.map(|ms| created_ts.plus_ms(ms));
        let token = TokenRecord { hash, rights, created_ts, expires_ts, access_key };
        let record = TokensRecord(name.clone(), Some(token.clone()));
        self.change_tokens(&record, |tokens| {
            let existing = tokens.by_name.get(&name);
            if !replace
                && existing.is_some_and(|token| token.expires_ts.is_none_or(|end| created_ts < end))
            {
                let consequence = format!(
                    "revoke token {name}, which already exists, and disconnect its clients"
                );
                return Err(Error::ConfirmationRequired { consequence, flag: "--replace" });
            }
            if tokens.by_name.len() >= TOKENS_MAX && !tokens.by_name.contains_key(&name) {
                let text = format!("there are {TOKENS_MAX} tokens; revoke one first");
                return Err(Error::TokenRefused(text));
            }
            Ok(())
        })
        .await?;
        Ok(describe(&name, &token))
    }

    /// Revokes a token. Its clients are disconnected.
    ///
    /// # Errors
    /// [`Error::TokenRefused`] if there is none of this name.
    pub async fn revoke_token(&self, name: &TokenName) -> Result<(), Error> {
        let record = TokensRecord(name.clone(), None);
        self.change_tokens(&record, |tokens| match tokens.by_name.contains_key(name) {
            true => Ok(()),
            false => Err(Error::TokenRefused(format!(
                "token {name} does not exist; `logmill token ls` lists them"
            ))),
        })
        .await
    }

    async fn change_tokens(
        &self,
        record: &TokensRecord,
        check: impl Fn(&ViewCopy<Tokens>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let services = self.services();
        if let Some(why) = services.quarantine.tokens() {
            return Err(Error::Quarantined(why.to_owned()));
        }
        let batch = RecordBatch::of([&record.encode()])?;
        let mut refused = Error::ShuttingDown;
        for _ in 0..CATALOG_TRIES_MAX {
            let tokens = services.views.tokens();
            check(&tokens)?;
            let end = Precondition::EndOffset { partition: PartitionId::TOKENS, end: tokens.end() };
            let commit = Commit {
                appends: vec![Append::new(PartitionId::TOKENS, batch.clone())],
                preconditions: vec![end],
                class: CommitClass::Housekeeping,
            };
            match services.commit(commit).await {
                Ok(_) => return Ok(()),
                // Another change was first.
                Err(error @ Error::Refused(_)) => refused = error,
                Err(error) => return Err(error),
            }
        }
        Err(refused)
    }

    /// The tokens, by name.
    #[must_use]
    pub fn tokens(&self) -> Vec<TokenDescription> {
        let tokens = self.services().views.tokens();
        tokens.by_name.iter().map(|(name, token)| describe(name, token)).collect()
    }

    /// The token with this hash, or the one for clients without a token. None if there is none, or if it has expired, and
    /// always while part of the tokens is lost: one of them may have been revoked.
    #[must_use]
    pub fn grant(&self, hash: Option<&[u8; 32]>) -> Option<Grant> {
        let services = self.services();
        if services.quarantine.tokens().is_some() {
            return None;
        }
        let tokens = services.views.tokens();
        let Some((name, token)) = tokens.find(hash) else {
            let is_allowed = hash.is_none() && self.allows_anonymous();
            return is_allowed.then(Grant::anonymous);
        };
        let is_valid = token.expires_ts.is_none_or(|end| services.clock.now() < end);
        is_valid.then(|| Grant { name: name.clone(), token: Arc::clone(token) })
    }

    /// The token with this access key, and what signs its requests. None as for [`grant`](Self::grant).
    ///
    /// # Errors
    /// [`Error::Secret`].
    pub fn access_key(&self, id: &str) -> Result<Option<(Grant, Secret)>, Error> {
        let tokens = self.services().views.tokens();
        let keys = tokens.by_name.values().filter_map(|it| Some((it, it.access_key.as_ref()?)));
        let Some((token, key)) = keys.into_iter().find(|(_, key)| key.id == id) else {
            return Ok(None);
        };
        let grant = self.grant(token.hash.as_ref());
        let secret = self.unseal(&purpose(id), &key.secret)?;
        Ok(grant.map(|grant| (grant, secret)))
    }

    /// Waits until a token was revoked or replaced, or has expired.
    pub async fn grant_ended(&self, grant: &Grant) {
        let services = self.services();
        let mut changes = services.views.watch(PartitionId::TOKENS);
        loop {
            changes.mark_unchanged();
            let now = self.grant(grant.token.hash.as_ref());
            if now.is_none_or(|it| it.token != grant.token) {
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

    /// The topics that a deployment reads and writes, including its dead-letter topic.
    #[must_use]
    pub fn topics_with_dlq(&self, name: &DeploymentName) -> Vec<TopicName> {
        let catalog = self.services().views.catalog();
        let version = catalog.active_version(name).into_iter();
        version.flat_map(|version| version.settings.topics()).cloned().collect()
    }

    /// The topics that any stored version of a deployment reads and writes. Its logs and history may
    /// contain data from all of them.
    #[must_use]
    pub fn topics_of_all_versions(&self, name: &DeploymentName) -> Vec<TopicName> {
        let catalog = self.services().views.catalog();
        let mut topics = Vec::new();
        for number in catalog.version_numbers(name) {
            let Some(version) = catalog.version(name, number) else { continue };
            topics.extend(version.settings.sources_and_outputs().cloned());
        }
        topics
    }

    /// The topics that a deployment reads and writes.
    #[must_use]
    pub fn topics_of(&self, name: &DeploymentName) -> Vec<TopicName> {
        let catalog = self.services().views.catalog();
        let Some(version) = catalog.active_version(name) else { return Vec::new() };
        version.settings.sources_and_outputs().cloned().collect()
    }
}

/// What the secret of an access key is sealed for.
fn purpose(access_key: &str) -> String {
    format!("access-key/{access_key}")
}

fn describe(name: &TokenName, token: &TokenRecord) -> TokenDescription {
    TokenDescription {
        name: name.clone(),
        rights: token.rights.clone(),
        created_ts: token.created_ts,
        expires_ts: token.expires_ts,
    }
}
