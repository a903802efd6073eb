//! An authenticated client, and its checks on one shard.

pub(crate) mod attempts;

use std::sync::{Arc, OnceLock};

use futures_util::future::BoxFuture;
use logmill_engine::{Engine, Error, MissingGrants, Principal, Removal, StateError};
use logmill_model::internal::ResourceName;
use logmill_model::{Right, ShardId, TopicName};
use logmill_wire::{Effect, ErrorCode, Fault};
use parking_lot::Mutex;

use crate::admission::Account;
use crate::audit::{Audit, removal_detail};
use crate::credential::{Credential, Proof};
use crate::memory::MemoryBudget;
use crate::peer::Peer;
use crate::permission::Permission;
use crate::quota::Throttle;
use crate::service::Service;
use crate::shard::Shard;
use crate::{Result, metrics};
use attempts::Attempt;

/// An operation in progress.
pub(crate) type Work<T> = BoxFuture<'static, Result<T>>;

/// An authenticated client. Clones are cheap.
#[derive(Clone)]
pub struct Caller {
    identity: Arc<Identity>,
    pinned: Option<Arc<Shard>>,
    is_read_only: bool,
    /// Whether its operations cover only the local part of a spread topic or deployment.
    is_part: bool,
    attempt: Option<Arc<Mutex<Attempt>>>,
}

struct Identity {
    peer: Peer,
    home: Arc<Shard>,
    credential: Credential,
    principal: Principal,
    account: Account,
    throttle: Option<Arc<Throttle>>,
}

impl Caller {
    pub(crate) fn new(peer: &Peer, home: &Arc<Shard>, credential: Credential) -> Self {
        let principal = credential.principal();
        let throttle = peer.service.throttles.get(&principal);
        let account = credential.account();
        let identity = Identity {
            peer: peer.assign_to(&account),
            home: Arc::clone(home),
            credential,
            principal,
            account,
            throttle,
        };
        Self {
            identity: Arc::new(identity),
            pinned: None,
            is_read_only: false,
            is_part: false,
            attempt: None,
        }
    }

    /// Denies producing and administrative changes, whatever the token allows.
    #[must_use]
    pub fn read_only(self) -> Self {
        Self { is_read_only: true, ..self }
    }

    /// The caller's connection.
    pub fn peer(&self) -> &Peer {
        &self.identity.peer
    }

    /// The shard that authenticated it. Its connection should close when that shard stops.
    pub fn home(&self) -> &Arc<Shard> {
        &self.identity.home
    }

    /// The caller's name and rights.
    pub fn principal(&self) -> &Principal {
        &self.identity.principal
    }

    /// The account whose connection slots it uses.
    pub fn account(&self) -> &Account {
        &self.identity.account
    }

    /// The memory budget for its requests.
    pub fn requests(&self) -> &MemoryBudget {
        &self.identity.peer.requests
    }

    pub(crate) fn proof(&self) -> Proof {
        self.identity.credential.proof()
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.is_read_only
    }

    #[must_use]
    pub(crate) fn for_part(self) -> Self {
        Self { is_part: true, ..self }
    }

    pub(crate) fn is_part(&self) -> bool {
        self.is_part
    }

    #[must_use]
    pub(crate) fn for_attempt(self, attempt: Arc<Mutex<Attempt>>) -> Self {
        Self { attempt: Some(attempt), ..self }
    }

    pub(crate) fn attempt(&self) -> Option<&Mutex<Attempt>> {
        self.attempt.as_deref()
    }

    pub(crate) fn is_pinned(&self) -> bool {
        self.pinned.is_some()
    }

    pub(crate) fn throttle(&self) -> Option<&Throttle> {
        self.identity.throttle.as_deref()
    }

    /// Waits until its token is revoked or altered, or expires. Unless it was only altered, that is audited
    /// as a denial, since it ends a connection or request.
    pub async fn revoked(&self) -> Fault {
        let fault = self.identity.credential.revoked(&self.peer().service, self.home()).await;
        if fault.code == ErrorCode::Unauthenticated {
            self.peer().deny(self.home(), self.principal().name(), None);
        }
        fault
    }

    /// Restricts it to one shard, for clients that route their own requests.
    #[must_use]
    pub fn pinned(self, shard: Arc<Shard>) -> Self {
        Self { pinned: Some(shard), ..self }
    }

    /// Checks a permission ahead of an operation: before a large upload, or for a dry run.
    ///
    /// # Errors
    /// Unauthenticated, forbidden.
    pub fn authorize(&self, operation: &'static str, permission: &Permission<'_>) -> Result<()> {
        let authorized = self.route(|_| true).authorize(operation, Effect::Read, permission);
        authorized.or_else(|fault| self.count(operation, Err(fault)))
    }

    /// A context for each shard that it can reach; at least one.
    pub(crate) fn contexts(&self) -> impl Iterator<Item = Context> {
        let mut shards = self
            .pinned
            .clone()
            .map_or_else(|| self.peer().service.local_shards(), |shard| vec![shard]);
        if shards.is_empty() {
            shards.push(Arc::clone(self.home()));
        }
        shards.into_iter().map(|shard| Context::new(self.clone(), shard))
    }

    /// The shard that has a resource, or else the first one, whose errors name the owner.
    pub(crate) fn route(&self, has: impl Fn(&Engine) -> bool) -> Context {
        let chosen = self.contexts().reduce(|first, next| {
            if !has(first.engine()) && has(next.engine()) { next } else { first }
        });
        chosen.expect("there is at least one context")
    }

    /// A shard that has a part of a resource, or else the first one.
    pub(crate) fn route_to(&self, name: impl Fn() -> ResourceName) -> Context {
        self.route(|engine| engine.shards().has_part(&name()))
    }

    pub(crate) fn count<T>(&self, operation: &'static str, result: Result<T>) -> Result<T> {
        metrics::request(
            operation,
            self.peer().protocol,
            result.as_ref().map_or_else(|fault| fault.code.name(), |_| "ok"),
        );
        result
    }
}

/// A caller on one shard.
#[derive(Clone)]
pub struct Context {
    pub(crate) caller: Caller,
    pub(crate) shard: Arc<Shard>,
    /// What an audited operation has deleted besides its resource, as a part of the entry's detail.
    pub(crate) removed: Option<Arc<OnceLock<String>>>,
}

impl Context {
    pub(crate) fn new(caller: Caller, shard: Arc<Shard>) -> Self {
        Self { caller, shard, removed: None }
    }

    /// Names what was deleted with the operation's resource in its audit entry, even if the operation then fails.
    /// The response cannot carry that, since the caller may not see these names.
    pub(crate) fn audit_removal(&self, removal: &Removal) {
        if let Some(removed) = &self.removed {
            removed.get_or_init(|| removal_detail(removal));
        }
    }

    pub(crate) fn engine(&self) -> &Engine {
        &self.shard.engine
    }

    pub(crate) fn principal(&self) -> &Principal {
        self.caller.principal()
    }

    pub(crate) fn service(&self) -> &Service {
        &self.caller.peer().service
    }

    /// The shard of a partition, if this shard has its topic and another one has the partition.
    pub(crate) fn remote_shard(&self, topic: &TopicName, partition: u32) -> Option<ShardId> {
        let record = self.engine().topics().record(topic).ok()?;
        record.remote_shard(partition).filter(|_| partition < record.partitions)
    }

    /// The caller on the shard of a partition, if it reaches that; or else on this one, whose errors name it.
    pub(crate) fn for_partition(&self, topic: &TopicName, partition: u32) -> Self {
        let id = if self.caller.is_pinned() { None } else { self.remote_shard(topic, partition) };
        let shard = id.and_then(|id| self.service().shard(id));
        let shard = shard.filter(|shard| shard.engine.topics().id(topic).is_ok());
        Self::new(self.caller.clone(), shard.unwrap_or_else(|| Arc::clone(&self.shard)))
    }

    /// Whether a response may show a resource.
    pub(crate) fn allows(&self, permission: Permission<'_>) -> bool {
        permission.check(self.principal(), self.engine()).is_ok()
    }

    /// Fails if the caller's token is no longer valid.
    pub(crate) fn verify(&self) -> Result<()> {
        self.caller.identity.credential.verify(self.caller.home())
    }

    /// Authorizes and counts the opening of a handle.
    pub(crate) fn open(self, operation: &'static str, permission: &Permission<'_>) -> Result<Self> {
        self.look_up(operation, permission, || Ok(()))?;
        Ok(self)
    }

    /// Authorizes a lookup, and counts its result.
    pub(crate) fn look_up<T>(
        &self,
        operation: &'static str,
        permission: &Permission<'_>,
        find: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        let authorized = self.authorize(operation, Effect::Read, permission);
        self.caller.count(operation, authorized.and_then(|()| find()))
    }

    /// Converts an error. A missing name may be in another shard, and other tenants' names are removed.
    /// An administrator gets the whole message.
    pub(crate) fn fault(&self, error: Error) -> Fault {
        let error = self.engine().redirect(error);
        let whole = || self.principal().is_administrator().then(|| error.to_string());
        let text = self.redacted_text(&error).or_else(whole);
        let fault = Fault::from(error);
        match text {
            Some(text) => Fault { text: Fault::new(fault.code, text).text, ..fault },
            None => fault,
        }
    }

    /// Returns a result once it is certain that this broker still owned the shard, so no read is stale.
    pub(crate) async fn confirmed<T>(&self, result: Result<T, Error>) -> Result<T> {
        self.engine().confirm().await.and(result).map_err(|error| self.fault(error))
    }

    /// Like [`confirmed`](Self::confirmed), for an operation that is not safe to retry. If it may have
    /// committed before the shard was lost, the fault must not claim that it had no effect.
    pub(crate) async fn confirmed_write<T>(&self, result: Result<T, Error>) -> Result<T> {
        let may_have_committed = !result.as_ref().is_err_and(Error::has_no_side_effects);
        match self.engine().confirm().await {
            Err(Error::State(StateError::ShuttingDown)) if may_have_committed => {
                Err(StateError::Unknown.into())
            }
            confirmed => confirmed.and(result),
        }
        .map_err(|error| self.fault(error))
    }

    /// Awaits a long poll, unless the shard stops or the token is revoked first.
    pub(crate) async fn interruptible<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        tokio::select! {
            biased;
            done = work => self.verify().map(|()| done),
            () = self.shard.stopping() => Err(Fault::shutting_down()),
            fault = self.caller.revoked(), if matches!(self.principal(), Principal::Token(_)) => Err(fault),
        }
    }

    pub(crate) fn authorize(
        &self,
        operation: &'static str,
        effect: Effect,
        permission: &Permission<'_>,
    ) -> Result<()> {
        let writes =
            effect == Effect::Admin || matches!(permission, Permission::Topic(Right::Produce, _));
        let mut missing = MissingGrants::default();
        let authorized = if writes && self.caller.is_read_only {
            let text = "this console is read-only; start the broker with --console full, or use the command line";
            Err(Fault::new(ErrorCode::Forbidden, text))
        } else {
            self.verify().and_then(|()| {
                Ok(permission.check_grants(self.principal(), self.engine(), &mut missing)?)
            })
        };
        authorized.inspect_err(|fault| {
            if missing.is_empty() {
                self.audit_denial(operation, permission, fault);
            } else {
                // The fault may omit the missing grants. Only administrators read the audit log.
                let mut audit = self.audit(operation, permission.to_string());
                audit.prepend_detail(&missing.to_string());
                audit.deny(fault.code);
            }
        })
    }

    /// Logs a fault if it is a denial.
    pub(crate) fn audit_denial(&self, operation: &str, resource: &impl ToString, fault: &Fault) {
        if matches!(fault.code, ErrorCode::Forbidden | ErrorCode::Unauthenticated) {
            self.audit(operation, resource.to_string()).deny(fault.code);
        }
    }

    pub(crate) fn audit(&self, operation: &str, resource: String) -> Audit {
        Audit::new(self.caller.peer(), &self.shard, self.principal().name(), operation, resource)
    }
}
