//! A module's state and its claims of idempotency keys, as one run of a lane sees them.
//!
//! An *invocation* passes one record or timer to the module, and a *run* is a sequence of
//! invocations that share a commit. An invocation sees the durable state, the changes of earlier
//! invocations, and its own. Its changes are *kept*, and join the run's commit, if its outcome
//! allows. If a run fails or its commit is rejected, its changes are discarded and its claimed keys
//! are released.
//!
//! An *entry* is a named value in the state of a record key, which only a stream module has. While
//! a record waits for an unsafe [HTTP call](crate::calls), its claimed keys are *reserved* for it.
//! That call is *pinned* once it may have had an effect.

mod backend;
mod claims;
mod due;
mod http_calls;
mod layouts;
mod read_ahead;
mod rearmed;
mod state;
mod table;

use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{LaneId, PartitionId, Timestamp, TopicName};
use logmill_state::database::Database;
use logmill_state::fingerprints::Fingerprint;
use logmill_state::internal::{DecisionsRecord, RecordPosition};
use logmill_state::store::{LaneState, StateChanges};
use logmill_state::views::Views;
use logmill_state::views::catalog::CatalogCopy;
use logmill_wasm::{Claim, Failure, StateLimitExceeded};
use logmill_wire::Decision;

use super::stream::{StreamCall, StreamContext};
use crate::lanes::claims::{Claims, HeldKeys};
use crate::lanes::deployment_store::DeploymentStore;
use crate::limits::STATE_TABLE_IDLE_BYTES;
use crate::requests::descent::Descent;
use backend::StreamScope;
use claims::ClaimBuffer;
use read_ahead::UsedNames;
use table::Table;

pub use claims::{CALL_FULL, ClaimCheck, ClaimWait};
pub use due::{DueEntries, DueEntry, to_timer};
pub use http_calls::{AwaitedCall, CallRules, CallScope, RunEnd};
pub use state::{ReadError, StateAhead, StateBuffer};

/// The claims of idempotency keys as a module invocation sees them. Lanes and replays implement
/// this differently.
pub trait CallClaims: Send + 'static {
    /// Starts the invocation for a record, and releases the keys of the previous one that were not
    /// kept.
    fn begin(&mut self, record: RecordPosition, now: Timestamp);

    /// Lets the current record claim again the keys that were committed for it when it became a
    /// dead letter with a pinned HTTP call.
    fn pass_own_claims(&mut self) {}

    /// Returns whether a host has refused a call with this key, which derives from a claim. A replay
    /// sends no such call.
    fn is_used_up(&self, _call_key: Fingerprint) -> bool {
        false
    }

    /// Claims the idempotency key that the deployment's settings declare for the record.
    fn claim_declared(&mut self, key: Bytes) -> ClaimCheck;

    /// Claims a key that the module has requested.
    fn claim(&mut self, key: Bytes) -> Result<Claim, StateLimitExceeded>;

    /// Returns the condition to wait for, after a claim could not be decided because another lane
    /// holds its key, or because there is no memory for it.
    fn take_wait(&mut self) -> ClaimWait;
}

/// The state of a lane and the claims of its deployment, as the lane keeps them between its runs.
pub(crate) struct LaneStore {
    db: Arc<Database>,
    id: LaneId,
    /// The durable state.
    pub(crate) state: Arc<LaneState>,
    /// The changes of the runs that are not durable yet.
    pub(crate) ahead: StateAhead,
    /// The cache of recently used state keys with their latest values, including all changes,
    /// durable or not. A run takes it for its duration, as it does `used` and `due`.
    table: Table,
    used: UsedNames,
    pub(crate) due: DueEntries,
    pub(crate) claims: Arc<Claims>,
}

/// The state and the claims during a run of a live lane.
pub(crate) type RunStore = Buffered<ClaimBuffer>;

/// The state changes and the claims that a run adds to its commit.
#[derive(Debug, Default)]
pub(crate) struct WriteSet {
    pub(crate) state: Arc<StateChanges>,
    /// The size of the module's state after the changes, in bytes.
    pub(crate) state_bytes: u64,
    /// The idempotency keys that the run has claimed; `None` if there are none.
    pub(crate) claims: Option<HeldKeys>,
}

/// The state, claims and HTTP calls that a module uses during its invocations. Changes are buffered
/// until the outcome of an invocation is known.
pub struct Buffered<C> {
    pub state: StateBuffer,
    pub claims: C,
    pub calls: CallScope,
    /// What the current invocation descends from; `None` if nothing that it causes can lead to an HTTP
    /// request. The caller sets it before each invocation.
    pub descent: Option<Descent>,
    /// The record key, clocks and tables of the current invocation; `None` unless the module is a
    /// stream module.
    stream: Option<StreamScope>,
    /// A reused buffer for the state key of an entry.
    entry_key: Vec<u8>,
    /// A reused buffer for the stored value of an entry.
    entry_value: Vec<u8>,
    used: UsedNames,
    /// The error of the state read that aborted the current invocation, if one did.
    read_error: Option<ReadError>,
    /// Whether the deployment also runs in other shards.
    is_spread: bool,
    /// The catalog, to check which partition a record key belongs in; `None` in a module test.
    catalog: Option<Arc<CatalogCopy>>,
    /// If idempotency is per record key: the fingerprint of the current record's key, which is
    /// combined with each key that the module claims, or why the record cannot claim any. Otherwise
    /// `None`.
    scope: Option<Result<u128, Failure>>,
    /// The topic whose name precedes each key that the module claims for the current record, if any.
    key_topic: Option<TopicName>,
    /// Whether the module may claim no key, since nobody has chosen if its sources share them.
    needs_keys_choice: bool,
}

/// The effect of one invocation on the idempotency keys that are reserved for its record.
#[derive(Debug, Default)]
pub(crate) struct ReservedClaims {
    /// The keys that are reserved after the invocation.
    pub(crate) reserved: Vec<Fingerprint>,
    /// The keys that are no longer reserved.
    pub(crate) released: Vec<Fingerprint>,
    /// Whether the released keys become free, instead of being committed.
    pub(crate) are_given_up: bool,
    /// The size of the keys that are committed, in bytes.
    pub(crate) bytes: usize,
}

/// Which changes of an invocation join the run's commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kept {
    /// The state changes and the claims.
    All,
    /// Only the claims.
    Claims,
    Nothing,
}

impl LaneStore {
    pub(crate) fn new(db: &Arc<Database>, deployment_store: &DeploymentStore, id: LaneId) -> Self {
        let state = deployment_store.lane(id.source);
        let claims = deployment_store.claims(db);
        Self {
            db: Arc::clone(db),
            id,
            state,
            ahead: StateAhead::default(),
            table: Table::default(),
            used: UsedNames::default(),
            due: DueEntries::default(),
            claims,
        }
    }

    /// Creates the store of the next run, which takes the lane's cache of state keys until
    /// [`end_run`](Self::end_run).
    pub(crate) fn run(&mut self) -> RunStore {
        let claims =
            ClaimBuffer::new(Arc::clone(&self.claims), Arc::clone(&self.db), self.id.source);
        let due = std::mem::take(&mut self.due);
        let table = std::mem::take(&mut self.table);
        let state = StateBuffer::resume(Arc::clone(&self.state), self.ahead.clone(), table, due);
        let mut store = RunStore::new(state, claims);
        store.used = std::mem::take(&mut self.used);
        store.set_layout(&self.db.views, self.id.source);
        store
    }

    /// Takes back the cache of state keys from a run. The run's changes must then be committed, or
    /// the store reloaded.
    pub(crate) fn end_run(&mut self, store: RunStore) {
        self.table = store.state.table;
        self.due = store.state.due;
        self.used = store.used;
    }

    /// Frees the lane's cache of state keys before the lane waits, if it uses much memory and all
    /// changes are durable.
    pub(crate) fn shrink(&mut self) {
        if self.ahead.is_empty() && self.table.memory() > STATE_TABLE_IDLE_BYTES {
            self.table = Table::default();
        }
    }

    /// Discards the changes that are not durable.
    pub(crate) fn reload(&mut self) {
        self.ahead = StateAhead::default();
        self.table = Table::default();
        self.due = DueEntries::default();
    }
}

impl<C: CallClaims> Buffered<C> {
    /// Notes how the topic of `source` is partitioned and whether it is spread over shards, so that
    /// claims which this shard cannot decide alone are rejected.
    pub fn set_layout(&mut self, views: &Views, source: PartitionId) {
        let catalog = views.catalog();
        let topic = catalog.topic_name(source.topic).and_then(|name| catalog.topic(name));
        self.is_spread = topic.is_some_and(|topic| topic.is_spread());
        self.catalog = Some(catalog);
    }

    pub(crate) fn is_spread(&self) -> bool {
        self.is_spread
    }

    /// Whether `key` does not belong in this `partition` of `topic`: it hashes to another one, with
    /// the current number of partitions and with every earlier one. Returns `false` if the topic is
    /// unknown.
    pub(crate) fn is_misplaced(&self, topic: &TopicName, partition: u32, key: &[u8]) -> bool {
        let topic = self.catalog.as_ref().and_then(|catalog| catalog.topic(topic));
        topic.is_some_and(|topic| !topic.has_placed(key, partition))
    }

    /// Confines the module's claims for the current record to `topic`, if there is one. With
    /// `needs_choice`, each claim blocks the lane instead.
    #[inline]
    pub(crate) fn set_key_topic(&mut self, topic: Option<&TopicName>, needs_choice: bool) {
        if self.key_topic.as_ref() != topic {
            self.key_topic = topic.cloned();
        }
        self.needs_keys_choice = needs_choice;
    }

    /// Confines the module's claims for the current record to its record key, whose fingerprint is
    /// `scope`. If `scope` is an error, each claim fails the attempt with it.
    pub(crate) fn set_scope(&mut self, scope: Result<u128, Failure>) {
        self.scope = Some(scope);
    }

    /// Starts the invocation for a record with this `key`, and discards any changes of the previous
    /// one that were not kept. If the invocation fires a timer, removes the timer's entry.
    ///
    /// # Errors
    /// Fails if the timer's entry cannot be read.
    pub fn begin(
        &mut self,
        record: RecordPosition,
        now: Timestamp,
        key: Option<&[u8]>,
        stream: Option<(&StreamContext, &StreamCall)>,
    ) -> Result<(), ReadError> {
        self.state.begin();
        self.claims.begin(record, now);
        self.scope = None;

        let Some((context, call)) = stream else {
            self.stream = None;
            return Ok(());
        };
        self.stream.get_or_insert_default().begin(context, call, key, &mut self.entry_key);
        if call.timer.is_none() {
            self.used.begin_record();
        }

        let Some(timer) = call.firing() else { return Ok(()) };
        self.entry_key.extend_from_slice(timer.entry.name.as_bytes());
        self.state.fire(&self.entry_key)
    }

    /// Returns the fingerprint of a key that is about to be claimed, if it would be the invocation's
    /// [first claim](Descent::first_claim).
    #[inline]
    pub(crate) fn first_claim_of(&self, key: &[u8]) -> Option<Fingerprint> {
        let is_first = self.descent.as_ref()?.first_claim.is_none();
        is_first.then(|| Fingerprint::from_key(key))
    }

    /// Notes that the invocation has got the key for which [`first_claim_of`](Self::first_claim_of)
    /// has returned `claim`.
    #[inline]
    pub(crate) fn note_claim(&mut self, claim: Option<Fingerprint>) {
        if let Some(descent) = &mut self.descent {
            descent.first_claim = descent.first_claim.or(claim);
        }
    }

    /// Returns the error of the state read that has aborted an invocation.
    pub(crate) fn take_read_error(&mut self) -> ReadError {
        self.read_error.take().expect("only a failed read makes the state unavailable")
    }
}

impl RunStore {
    /// Prefetches the idempotency keys of the next records.
    pub(super) fn look_ahead(&self, keys: impl Iterator<Item = impl AsRef<[u8]>>) {
        self.claims.deployment_claims().look_ahead(keys);
    }

    /// Prefetches the entries that the next records, which have these keys, will probably use.
    pub(super) fn read_ahead<'a>(&mut self, keys: impl Iterator<Item = &'a [u8]>) {
        self.state.read_ahead(&mut self.used, keys);
    }

    /// Discards the state changes of the current invocation, and releases its claims.
    pub(crate) fn forget(&mut self) {
        self.state.begin();
        self.claims.release();
    }

    /// Keeps the changes that the invocation's `decision` allows, and returns their size in bytes.
    /// Adds the results of its claims to the last of the `decisions`.
    pub(crate) fn settle(
        &mut self,
        decision: Decision,
        decisions: Option<&mut DecisionsRecord>,
    ) -> usize {
        if let Some(decisions) = decisions {
            self.claims.record_results(decisions);
        }
        let mut bytes = self.settle_state(decision);
        if kept(decision) != Kept::Nothing {
            bytes += self.claims.keep();
        }
        self.claims.release();
        bytes
    }

    /// Decides what becomes of the idempotency keys that are reserved for a record with HTTP calls.
    /// Call this before [`settle`](Self::settle).
    ///
    /// A record that sends an unsafe HTTP call reserves the keys that it has claimed, so that its
    /// duplicates are skipped while it waits. The keys are committed if the record takes effect, or
    /// if it fails while that call may have had an effect.
    pub(crate) fn settle_reserved_claims(&mut self, decision: Decision) -> ReservedClaims {
        let history = self.calls.open().expect("the run has calls").history();
        let mut keys = history.reserved_claims.clone();
        let is_pinned_failure =
            matches!(decision, Decision::DeadLettered(_)) && history.has_pinned();
        match decision {
            Decision::Waiting | Decision::Retried(_) => {
                if self.calls.awaited().is_some_and(|call| !call.stored.is_safe) {
                    self.claims.reserve_invocation_keys(&mut keys);
                }
                ReservedClaims { reserved: keys, ..ReservedClaims::default() }
            }
            _ if kept(decision) != Kept::Nothing || is_pinned_failure => {
                if is_pinned_failure {
                    self.claims.release_keys();
                }
                let bytes = self.claims.commit_reserved(&keys);
                ReservedClaims { released: keys, bytes, ..ReservedClaims::default() }
            }
            _ => {
                let are_given_up = !keys.is_empty();
                ReservedClaims { released: keys, are_given_up, ..ReservedClaims::default() }
            }
        }
    }

    /// Stores that the key of a call which has just been refused is used up, whatever becomes of its
    /// record. Call this after [`settle`](Self::settle). Returns the size of the change in bytes.
    pub(crate) fn use_up_refused_key(&mut self) -> usize {
        let key = self.calls.open().and_then(|open| open.refused_key());
        key.map_or(0, |key| self.claims.use_up(key))
    }

    /// Takes the changes of the run.
    pub(crate) fn take(&mut self) -> WriteSet {
        let (state, state_bytes) = self.state.take();
        WriteSet { state: Arc::new(state), state_bytes, claims: self.claims.take() }
    }
}

/// Returns which changes of an invocation are kept, given its decision.
pub fn kept(decision: Decision) -> Kept {
    match decision {
        Decision::Done => Kept::All,
        Decision::Dropped => Kept::Claims,
        Decision::Duplicate
        | Decision::TooManyHops
        | Decision::Expired
        | Decision::Waiting
        | Decision::Retried(_)
        | Decision::DeadLettered(_) => Kept::Nothing,
    }
}

impl<C> Buffered<C> {
    pub fn new(state: StateBuffer, claims: C) -> Self {
        Self {
            state,
            claims,
            calls: CallScope::default(),
            descent: None,
            stream: None,
            entry_key: Vec::new(),
            entry_value: Vec::new(),
            used: UsedNames::default(),
            read_error: None,
            is_spread: false,
            catalog: None,
            scope: None,
            key_topic: None,
            needs_keys_choice: false,
        }
    }

    /// Keeps the state changes that the invocation's `decision` allows, and returns their size in
    /// bytes.
    pub fn settle_state(&mut self, decision: Decision) -> usize {
        if kept(decision) != Kept::All {
            self.state.discard();
        }
        self.state.keep()
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::FailureReason;

    use super::*;

    #[test]
    fn state_is_kept_when_a_record_is_done_and_claims_also_when_it_is_dropped() {
        for (decision, expected) in [
            (Decision::Done, Kept::All),
            (Decision::Dropped, Kept::Claims),
            (Decision::Duplicate, Kept::Nothing),
            (Decision::TooManyHops, Kept::Nothing),
            (Decision::Retried(FailureReason::Error), Kept::Nothing),
            (Decision::DeadLettered(FailureReason::Rejected), Kept::Nothing),
        ] {
            assert_eq!(kept(decision), expected, "{decision:?}");
        }
    }
}
