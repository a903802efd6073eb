//! An authenticated client, together with the shards in which its requests may run.
//!
//! A *shard* is a log with one owning broker; a *local* shard is one that this broker owns. By
//! default, a request runs in the local shard that has its resource, or is forwarded to the broker
//! that has it. A *pinned* caller uses a single shard. A *spread* topic or deployment has a *part* in
//! each of several shards. An *attempt* is one run of a request that is repeated after a conflict.
//!
//! [`Caller`] does little itself. Each feature adds one method that returns its handle, such as
//! [`Caller::writer`] or [`Caller::metadata`].

pub(crate) mod attempts;

use std::sync::Arc;

use logmill_model::ShardId;
use logmill_wire::Effect;

use crate::Result;
use crate::credential::Credential;
use crate::identity::Identity;
use crate::peer::Peer;
use crate::permission::Permission;
use crate::shard::Shard;
use attempts::Attempt;

/// An authenticated client: the entry point for all of its requests. Clones are cheap.
#[derive(Clone)]
pub struct Caller {
    identity: Arc<Identity>,
    /// The only shard that the caller uses, or `None` if it may use any.
    pinned: Option<Arc<Shard>>,
    /// Whether the caller's operations cover only one shard's part of a spread topic or deployment,
    /// because another shard coordinates them.
    is_part: bool,
    attempt: Attempt,
}

impl Caller {
    pub(crate) fn new(peer: &Peer, home: &Arc<Shard>, credential: Credential) -> Self {
        Self {
            identity: Arc::new(Identity::new(peer, home, credential)),
            pinned: None,
            is_part: false,
            attempt: Attempt::default(),
        }
    }

    /// The client's connection, rights and quota.
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Denies producing and administrative changes, whatever the token allows.
    #[must_use]
    pub fn read_only(mut self) -> Self {
        Arc::make_mut(&mut self.identity).is_read_only = true;
        self
    }

    /// Restricts the caller to one shard, for clients that route their own requests. A request for
    /// another shard then fails with an error that names that shard.
    #[must_use]
    pub fn pinned(self, shard: Arc<Shard>) -> Self {
        Self { pinned: Some(shard), ..self }
    }

    pub(crate) fn is_pinned(&self) -> bool {
        self.pinned.is_some()
    }

    /// Makes each operation cover only the part of a spread resource in the shard that runs it, so
    /// that the operation is not sent to all parts again.
    #[must_use]
    pub(crate) fn for_part(self) -> Self {
        Self { is_part: true, ..self }
    }

    pub(crate) fn is_part(&self) -> bool {
        self.is_part
    }

    /// The local shards in which the caller's requests may run. Never empty: if this broker serves
    /// no shard any more, it is the shard that authenticated the client.
    pub(crate) fn local_shards(&self) -> Vec<Arc<Shard>> {
        if let Some(shard) = &self.pinned {
            return vec![Arc::clone(shard)];
        }
        let mut shards = self.identity.peer().service.local_shards();
        if shards.is_empty() {
            shards.push(Arc::clone(self.identity.home()));
        }
        shards
    }

    /// Checks a permission ahead of an operation: before a large upload, or for a dry run. A denial
    /// is audited and counted under the name `operation`.
    ///
    /// # Errors
    /// Unauthenticated, forbidden.
    pub fn authorize(&self, operation: &'static str, permission: &Permission<'_>) -> Result<()> {
        let shard = self.local_shards().swap_remove(0);
        let authorized = self.identity.authorize(&shard, operation, Effect::Read, permission);
        authorized.or_else(|fault| self.identity.count(operation, Err(fault)))
    }

    /// The attempt in which the caller's lookups are recorded.
    pub(crate) fn attempt(&self) -> &Attempt {
        &self.attempt
    }

    /// Runs a request, and repeats it up to a limit while concurrent changes invalidate its lookups
    /// of topics, queues and bindings. Returns the output of the last run.
    ///
    /// The request must use the caller that it is given, make at most one change, with
    /// [`Metadata::change`](crate::Metadata::change) or a [`Topology`](crate::Topology), and have no
    /// effect before that change.
    pub async fn retry_on_conflict<F: Future>(&self, request: impl Fn(Self) -> F) -> F::Output {
        // The other shards' copies of the catalog may lag behind the controller's.
        let caller = match self.identity.peer().service.shard(ShardId::CONTROLLER) {
            Some(controller) => self.clone().pinned(controller),
            None => self.clone(),
        };
        attempts::repeat_while_conflicting(move |attempt| {
            request(Self { attempt, ..caller.clone() })
        })
        .await
    }
}
