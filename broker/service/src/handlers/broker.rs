//! The operations on the broker itself: its status, its cluster, backups, tokens and the audit log.

use logmill_engine::{Command, Error, NewToken, Principal, StateError, WaitReason};
use logmill_model::{Rights, Secret, TokenName};
use logmill_wire::{Mode, ops};
use serde_json::{Value, json};

use super::{Result, list, parameters};
use crate::authentication::UNAUTHENTICATED;
use crate::context::Context;
use crate::operation::{Cost, Handler, Scope};
use crate::permission::Permission;
use crate::scram::scram_verifiers;
use crate::token::{hash_token, random_token};

/// The length of an AWS access key ID, which some programs check.
const ACCESS_KEY_CHARS: usize = 20;
/// The length of an AWS secret access key, which some programs check.
const SECRET_KEY_CHARS: usize = 40;

impl Handler for ops::Status {
    const COST: Cost = Cost::Large;

    fn permission(&self) -> Permission<'_> {
        Permission::Monitor
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let mut status = list(cx, |cx| async move {
            let format = |reason: &WaitReason| cx.redactor().format_locations(reason);
            let mut status = cx.engine().status_with(&format).await;
            cx.redactor().redact_status(&mut status);
            status
        })
        .await?;

        // A transactional ID may be another tenant's.
        for open in &mut status.open_transactions {
            let is_own =
                cx.engine().transactions().allows_local_topics(cx.principal(), open.producer);
            open.id = open.id.take().filter(|id| is_own && cx.allows(Permission::Transaction(id)));
        }
        Ok(status)
    }
}

impl Handler for ops::ClusterStatus {
    const SCOPE: Scope = Scope::Broker;

    fn permission(&self) -> Permission<'_> {
        Permission::Monitor
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.service().describe_cluster()
    }
}

impl Handler for ops::ClusterDrain {
    const SCOPE: Scope = Scope::Broker;

    fn permission(&self) -> Permission<'_> {
        Permission::Administrator
    }

    fn detail(&self) -> String {
        parameters([json!(self)])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.service().set_drained(&self.broker, !self.undo).await
    }
}

impl Handler for ops::Backup {
    fn permission(&self) -> Permission<'_> {
        Permission::Administrator
    }

    fn detail(&self) -> String {
        let mut request = json!(self);
        // A URL that is rejected may have credentials.
        if self.to.as_deref().is_some_and(|to| logmill_engine::BackupLocation::parse(to).is_err()) {
            request["to"] = json!("(invalid)");
        }
        parameters([request])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().backups().create(self).await
    }
}

impl Handler for ops::SecretsStatus {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Administrator
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        Ok(cx.engine().executor().secrets_keys())
    }
}

impl Handler for ops::SecretsReencrypt {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Administrator
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let executor = cx.engine().executor();
        executor.reencrypt_secrets().await?;
        // Each shard stores its own copy of the secrets. This also waits for those of an earlier request.
        let holders = executor.secret_holders();
        cx.wait_for_replicas(
            holders.iter().flat_map(|name| cx.affected_shards(Some(name))).collect(),
        )
        .await?;
        Ok(executor.secrets_keys())
    }
}

impl Handler for ops::ClockAccept {
    fn permission(&self) -> Permission<'_> {
        Permission::Administrator
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().accept_clock(&self.mode).await
    }
}

impl Handler for ops::Release {
    fn permission(&self) -> Permission<'_> {
        Permission::Administrator
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().release(self.original_was_idle).await
    }
}

impl Handler for ops::AuditLs {
    const COST: Cost = Cost::Large;

    fn permission(&self) -> Permission<'_> {
        Permission::Administrator
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().audit().search(&self.0).await
    }
}

/// Generates the secrets of a new token. Returns the command that stores the token, and the
/// response that shows the secrets to the client.
///
/// Deriving the token's SCRAM verifiers takes milliseconds, and one `apply` may create thousands of
/// tokens. So this work uses a blocking thread: on the async thread, which may be the only one, it
/// would stall every connection.
pub(super) async fn new_token(request: ops::TokenCreate) -> Result<(Command, ops::CreatedToken)> {
    logmill_task::blocking(move || generate_token(request)).await.map_err(StateError::from)?
}

fn generate_token(request: ops::TokenCreate) -> Result<(Command, ops::CreatedToken)> {
    let ops::TokenCreate { name, rights, read_state, ttl_ms, aws, replace, owner } = request;
    check_token_name(&name)?;
    let random = || {
        random_token()
            .map_err(|_| Error::State(StateError::Panicked("no random numbers are available")))
    };

    let token = if name == TokenName::anonymous() { String::new() } else { random()? };
    let hash = (!token.is_empty()).then(|| hash_token(&token));
    let scram = hash.is_some().then(|| Box::new(scram_verifiers(name.as_str(), &token)));
    let key = aws.then_some((
        random()?[..ACCESS_KEY_CHARS].to_uppercase(),
        random()?[..SECRET_KEY_CHARS].to_owned(),
    ));
    let access_key = key
        .clone()
        .map(|(id, secret)| logmill_engine::AccessKey { id, secret: Secret::new(secret) });

    let new = NewToken {
        name: name.clone(),
        hash,
        scram,
        rights,
        read_state,
        ttl_ms,
        access_key,
        replace,
        owner,
    };

    let (access_key, secret_key) = key.unzip();
    Ok((
        Command::CreateToken(Box::new(new)),
        ops::CreatedToken { name, token, access_key, secret_key },
    ))
}

impl Handler for ops::TokenCreate {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Token(&self.name)
    }

    fn detail(&self) -> String {
        token_parameters(json!(self), &self.rights)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let (command, secrets) = new_token(self).await?;
        cx.change(command, Mode::default()).await?;
        Ok(secrets)
    }
}

impl Handler for ops::TokenAlter {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Token(&self.name)
    }

    fn detail(&self) -> String {
        token_parameters(json!(self), &self.rights)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.change(self, Mode::Force).await.map(drop)
    }
}

impl Handler for ops::TokenLs {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Authenticated
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let principal = cx.principal();
        let mut tokens = cx.engine().tokens().list();
        tokens.retain(|token| {
            principal.is_administrator() || token.name.as_str() == principal.name()
        });
        Ok(tokens)
    }
}

impl Handler for ops::TokenRevoke {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Token(&self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.change(self, Mode::Force).await.map(drop)
    }
}

fn check_token_name(name: &TokenName) -> Result<()> {
    if [Principal::Operator.name(), UNAUTHENTICATED].contains(&name.as_str()) {
        return Err(Error::InvalidParameter(format!(
            "the token name {name} is reserved for the audit log; choose another name"
        )));
    }
    Ok(())
}

/// Formats a request that sets a token's rights for the audit log. Omits `allow` and `topic` if
/// they grant nothing, since the default topic pattern `*` would suggest an unrestricted token.
fn token_parameters(mut request: Value, rights: &Rights) -> String {
    if rights.allow.is_empty() {
        request["allow"] = Value::Null;
        request["topic"] = Value::Null;
    }
    parameters([request])
}
