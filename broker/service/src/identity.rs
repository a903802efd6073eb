//! Who an authenticated client is, and what it may do.
//!
//! An [`Identity`] is the same for all requests of a connection. It knows nothing about where a
//! request runs: that is the job of [`Caller`](crate::Caller). A *shard* is a log with one owning
//! broker, and has its own copy of the tokens and its own audit log.

use std::sync::Arc;

use logmill_engine::{MissingGrants, Principal};
use logmill_model::Right;
use logmill_wire::{Effect, ErrorCode, Fault};

use crate::admission::Account;
use crate::audit::{self, Audit};
use crate::credential::{Credential, Proof};
use crate::memory::MemoryBudget;
use crate::peer::Peer;
use crate::permission::Permission;
use crate::quota::Meter;
use crate::shard::Shard;
use crate::{Result, metrics};

/// An authenticated client's connection, rights and quota.
#[derive(Clone)]
pub struct Identity {
    peer: Peer,
    home: Arc<Shard>,
    credential: Credential,
    principal: Principal,
    account: Account,
    meter: Meter,
    /// Whether producing and administrative changes are denied, whatever the token allows.
    pub(crate) is_read_only: bool,
}

impl Identity {
    pub(crate) fn new(peer: &Peer, home: &Arc<Shard>, credential: Credential) -> Self {
        let principal = credential.principal();
        let meter = Meter::new(peer.protocol, peer.service.throttles.get(&principal));
        let account = credential.account();
        Self {
            peer: peer.assign_to(&account),
            home: Arc::clone(home),
            credential,
            principal,
            account,
            meter,
            is_read_only: false,
        }
    }

    /// The client's connection.
    pub fn peer(&self) -> &Peer {
        &self.peer
    }

    /// The shard that authenticated the client. The connection should close when that shard stops.
    pub fn home(&self) -> &Arc<Shard> {
        &self.home
    }

    /// The client's name and rights.
    pub fn principal(&self) -> &Principal {
        &self.principal
    }

    /// The name under which the client's requests are audited: that of its token, or `operator:NAME`.
    pub fn name(&self) -> &str {
        self.credential.name()
    }

    /// The account to which the client's connections and memory are charged.
    pub fn account(&self) -> &Account {
        &self.account
    }

    /// The memory budget for the client's requests. Only an authenticated connection may use it.
    pub fn requests(&self) -> &MemoryBudget {
        &self.peer.requests
    }

    /// The meter that counts the client's traffic, and holds it to its token's quota.
    pub fn meter(&self) -> &Meter {
        &self.meter
    }

    /// The client's credential in the form in which another broker can check it.
    pub(crate) fn proof(&self) -> Proof {
        self.credential.proof()
    }

    /// Fails if the client has a stored token that was revoked or altered, or has expired, or if
    /// the shard that authenticated it is stopping and can no longer tell. Never fails for an
    /// operator token or a webhook signature.
    pub(crate) fn verify(&self) -> Result<()> {
        self.credential.verify(&self.home)
    }

    /// Waits until the client's token is revoked or altered, or expires, and returns the fault with
    /// which to end the connection or request. Unless the token was only altered, this is audited
    /// as a denial.
    pub async fn revoked(&self) -> Fault {
        let fault = self.credential.revoked(&self.peer.service, &self.home).await;
        if fault.code == ErrorCode::Unauthenticated {
            audit::deny_authentication(&self.peer, &self.home, self.name(), None);
        }
        fault
    }

    /// Checks that the token is still valid and has a permission, according to the definitions in
    /// `shard`. A denial is written to that shard's audit log, under the name `operation`.
    pub(crate) fn authorize(
        &self,
        shard: &Arc<Shard>,
        operation: &'static str,
        effect: Effect,
        permission: &Permission<'_>,
    ) -> Result<()> {
        let mut missing = MissingGrants::default();
        let Err(fault) = self.check(shard, effect, permission, &mut missing) else {
            return Ok(());
        };

        if missing.is_empty() {
            self.audit_denial(shard, operation, permission, &fault);
        } else {
            // The fault may omit the missing grants. Only administrators read the audit log.
            let mut audit = self.audit(shard, operation, permission.to_string());
            audit.prepend_detail(&missing.to_string());
            audit.deny(fault.code);
        }
        Err(fault)
    }

    /// Checks a permission without auditing, and adds the grants that the token lacks to `missing`.
    fn check(
        &self,
        shard: &Shard,
        effect: Effect,
        permission: &Permission<'_>,
        missing: &mut MissingGrants,
    ) -> Result<()> {
        let writes =
            effect == Effect::Admin || matches!(permission, Permission::Topic(Right::Produce, _));
        if writes && self.is_read_only {
            let text = "this console is read-only; start the broker with --console full, or use the command line";
            return Err(Fault::new(ErrorCode::Forbidden, text));
        }
        self.verify()?;
        Ok(permission.check_grants(&self.principal, &shard.engine, missing)?)
    }

    /// Writes a fault to a shard's audit log if its code is forbidden or unauthenticated.
    pub(crate) fn audit_denial(
        &self,
        shard: &Arc<Shard>,
        operation: &str,
        resource: &impl ToString,
        fault: &Fault,
    ) {
        if matches!(fault.code, ErrorCode::Forbidden | ErrorCode::Unauthenticated) {
            self.audit(shard, operation, resource.to_string()).deny(fault.code);
        }
    }

    /// Prepares an entry in a shard's audit log for an operation of this client. Writes nothing yet.
    pub(crate) fn audit(&self, shard: &Arc<Shard>, operation: &str, resource: String) -> Audit {
        Audit::new(&self.peer, shard, self.name(), operation, resource)
    }

    /// Counts a request in the metrics by its result, and returns that result unchanged.
    pub(crate) fn count<T>(&self, operation: &'static str, result: Result<T>) -> Result<T> {
        let outcome = match &result {
            Ok(_) => "ok",
            Err(fault) => fault.code.name(),
        };
        metrics::request(operation, self.peer.protocol, outcome);
        result
    }
}
