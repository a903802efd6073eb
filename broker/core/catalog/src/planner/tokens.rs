//! Creates, alters and revokes the tokens with which clients authenticate. An `owner` parameter is
//! the project that makes the request, if any.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_model::internal::{AccessKeyRecord, ScramVerifiers, TokenRecord};
use logmill_model::{DeploymentName, Owner, Quotas, Right, Rights, Secret, TokenName};
use logmill_wire::ImpactKind;

use crate::Error;
use crate::planner::Planner;
use crate::principal::with_state_grants;
use crate::settings::previous::{changes, join_sorted, present};
use crate::settings::{check_owner, require_owner};

/// A token to create, with the secrets that were generated for it.
#[derive(Debug, Clone)]
pub struct NewToken {
    /// The token's name.
    pub name: TokenName,
    /// The SHA-256 hash of the token's secret. If `None`, the token defines the rights of clients
    /// that present no token.
    pub hash: Option<[u8; 32]>,
    /// The SCRAM verifiers of the token's secret, for SASL authentication.
    pub scram: Option<Box<ScramVerifiers>>,
    /// The token's rights.
    pub rights: Rights,
    /// The modules whose state the token may read. The grants that this takes are added to
    /// `rights`.
    pub read_state: Vec<DeploymentName>,
    /// The token's lifetime in milliseconds from now, or `None` if it never expires.
    pub ttl_ms: Option<u64>,
    /// The access key for AWS-style request signing, if the token has one.
    pub access_key: Option<AccessKey>,
    /// Whether the client has confirmed replacing a valid token of the same name.
    pub replace: bool,
    /// The project and environment that create the token, if any.
    pub owner: Option<Owner>,
}

/// An AWS-style key pair with which a client signs its requests.
#[derive(Debug, Clone)]
pub struct AccessKey {
    /// The access key ID, which is sent with each request.
    pub id: String,
    /// The secret access key.
    pub secret: Secret,
}

/// What a change of a token does to its AWS access key.
#[derive(Debug, Clone, Copy)]
pub(super) enum AccessKeyChange {
    /// The token keeps its key, if it has one.
    Keep,
    /// The token keeps its key, and the change is rejected if it has none.
    Require,
    /// The token loses its key, if it has one.
    Remove,
}

impl Planner<'_> {
    /// Returns all tokens after the changes so far, and loads them on first use.
    fn tokens(&mut self) -> &mut BTreeMap<TokenName, Arc<TokenRecord>> {
        self.tokens.get_or_insert_with(|| self.facts.tokens())
    }

    /// Returns a copy of an existing token, and reports that it exists. Fails if there is none.
    pub(super) fn token(&mut self, name: &TokenName) -> Result<TokenRecord, Error> {
        self.report().exists = true;
        let unknown = || {
            Error::InvalidChange(format!(
                "token {name} does not exist; `logmill token ls` lists them"
            ))
        };
        Ok(TokenRecord::clone(self.tokens().get(name).ok_or_else(unknown)?))
    }

    /// Validates a token's rights, and stores the token in the current step.
    pub(super) fn put_token(&mut self, name: &TokenName, token: TokenRecord) -> Result<(), Error> {
        check(&token.rights)?;
        self.tokens().insert(name.clone(), Arc::new(token.clone()));
        self.step.token = Some((name.clone(), Some(token)));
        Ok(())
    }

    /// Creates a token, or replaces the token of the same name.
    pub(super) fn create_token(&mut self, new: &NewToken) -> Result<(), Error> {
        let NewToken { name, hash, scram, ttl_ms, access_key, owner, .. } = new.clone();
        let rights = with_state_grants(&self.catalog, &new.rights, &new.read_state)?;
        check_new(&name, access_key.is_some(), ttl_ms)?;

        let seal = |AccessKey { id, secret }| {
            self.facts
                .seal(&access_key_purpose(&id), &secret)
                .map(|secret| AccessKeyRecord { id, secret })
        };
        let access_key = access_key.map(seal).transpose()?;

        let created_ts = self.environment.now;
        if self.tokens().get(&name).is_some_and(|old| old.is_valid_at(created_ts)) {
            self.impact(
                ImpactKind::ReplacesToken,
                &name,
                format!("revoke token {name}, which already exists, and disconnect its clients"),
            );
        }
        let expires_ts = ttl_ms.map(|ms| created_ts.plus_ms(ms));
        self.put_token(
            &name,
            TokenRecord { hash, rights, created_ts, expires_ts, access_key, owner, scram },
        )
    }

    /// Replaces the grants and quotas of a token. The grants for reading the state of the modules
    /// in `read_state` are added to `rights`.
    pub(super) fn alter_token(
        &mut self,
        name: &TokenName,
        rights: &Rights,
        read_state: &[DeploymentName],
        key_change: AccessKeyChange,
        owner: Option<&Owner>,
    ) -> Result<(), Error> {
        let token = self.token(name)?;
        check_owner(format_args!("token {name}"), token.owner.as_ref(), owner)?;
        let rights = &with_state_grants(&self.catalog, rights, read_state)?;

        let has_key = token.access_key.is_some();
        let aws = match key_change {
            AccessKeyChange::Keep => has_key,
            AccessKeyChange::Require => true,
            AccessKeyChange::Remove => false,
        };
        if aws && !has_key {
            return Err(Error::InvalidChange(format!(
                "token {name} has no AWS access key, and only a new token can get one; revoke it first, or use another name"
            )));
        }

        self.report().changed = changes(&by_name(&token.rights, has_key), &by_name(rights, aws));
        if self.report().is_unchanged() {
            return check(rights);
        }

        let key = if has_key == aws { "" } else { ", revoke its AWS access key," };
        self.impact(
            ImpactKind::DisconnectsClients,
            name,
            format!(
                "replace the grants and quotas of token {name}{key} and disconnect its clients"
            ),
        );
        let access_key = if aws { token.access_key } else { None };
        self.put_token(name, TokenRecord { rights: rights.clone(), access_key, ..token })
    }

    /// Deletes a token. A project may revoke only its own tokens.
    pub(super) fn revoke_token(
        &mut self,
        name: &TokenName,
        owner: Option<&Owner>,
    ) -> Result<(), Error> {
        require_owner(format_args!("token {name}"), self.token(name)?.owner.as_ref(), owner)?;
        self.impact(
            ImpactKind::DisconnectsClients,
            name,
            format!("revoke token {name} and disconnect its clients"),
        );
        self.tokens().remove(name);
        self.step.token = Some((name.clone(), None));
        Ok(())
    }
}

/// Checks the settings that apply only when a token is created. `aws` tells whether it gets an AWS
/// access key.
fn check_new(name: &TokenName, aws: bool, ttl_ms: Option<u64>) -> Result<(), Error> {
    if aws && *name == TokenName::anonymous() {
        return Err(Error::InvalidChange(format!(
            "token {name} applies to clients without credentials, so it cannot have an AWS access key; use another name"
        )));
    }
    if ttl_ms == Some(0) {
        return Err(Error::InvalidChange(format!(
            "token {name} would expire immediately; its lifetime must be greater than 0"
        )));
    }
    Ok(())
}

/// Returns the context in which the secret of this access key ID is encrypted. It decrypts only in
/// the same context.
pub fn access_key_purpose(access_key: &str) -> String {
    format!("access-key/{access_key}")
}

/// Returns the settings of a token as text, by their JSON names, for comparing two tokens.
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

/// Checks that a token's grants are within the limit, include a right on a topic, and do not
/// restrict `monitor` to some topics.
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
    Err(Error::InvalidChange(problem))
}
