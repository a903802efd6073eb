//! The module state and the claims, as a run sees them.
//!
//! A call sees the durable state, the changes of earlier records in the run, and its own. Its
//! changes join the run's commit if its outcome allows. If a run fails or is rejected, its changes
//! are discarded and its claimed keys are released.

mod backend;
mod calls;
mod claims;
mod due;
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
use logmill_state::views::catalog::CatalogCopy;
use logmill_wasm::{Claim, Failure, StateLimitExceeded};
use logmill_wire::Decision;

use super::stream::{StreamCall, StreamContext};
use crate::lanes::claims::{Claims, HeldKeys};
use crate::lanes::deployment_store::DeploymentStore;
use crate::limits::STATE_TABLE_IDLE_BYTES;
use backend::StreamScope;
use claims::ClaimBuffer;
use read_ahead::UsedNames;
use table::Table;

pub use calls::{AwaitedCall, CallRules, CallScope, RunEnd};
pub use claims::{CALL_FULL, ClaimCheck, ClaimWait};
pub use due::{DueEntries, DueEntry, to_timer};
pub use state::{ReadError, StateAhead, StateBuffer};

/// The claims that a module call sees.
pub trait CallClaims: Send + 'static {
    /// Starts a record, releasing the keys of the previous one that were not kept.
    fn begin(&mut self, record: RecordPosition, now: Timestamp);

    /// Lets the current record pass the claims that were committed for it when it became a dead letter with a pinned call.
    fn pass_own_claims(&mut self) {}

    /// Claims the idempotency key of the record.
    fn claim_declared(&mut self, key: Bytes) -> ClaimCheck;

    /// Claims a key for the module.
    fn claim(&mut self, key: Bytes) -> Result<Claim, StateLimitExceeded>;

    /// Returns the wait condition after a call has found a key busy.
    fn take_wait(&mut self) -> ClaimWait;
}

/// The state of a lane, and the claims of its deployment.
pub(crate) struct LaneStore {
    db: Arc<Database>,
    id: LaneId,
    /// The durable state.
    pub(crate) state: Arc<LaneState>,
    pub(crate) ahead: StateAhead,
    /// Includes all changes, durable or not. A run borrows it, as it does the next two.
    table: Table,
    used: UsedNames,
    pub(crate) due: DueEntries,
    pub(crate) claims: Arc<Claims>,
}

/// The store of a run.
pub(crate) type RunStore = Buffered<ClaimBuffer>;

/// The changes of a run.
#[derive(Debug, Default)]
pub(crate) struct WriteSet {
    pub(crate) state: Arc<StateChanges>,
    /// The size of the module's state after the changes.
    pub(crate) state_bytes: u64,
    /// `None` if the run claimed no keys.
    pub(crate) claims: Option<HeldKeys>,
}

/// The state and the claims that a module uses during a call.
pub struct Buffered<C> {
    pub state: StateBuffer,
    pub claims: C,
    pub calls: CallScope,
    /// Set in a stream module.
    stream: Option<StreamScope>,
    /// The buffers for the state key and the value of an entry.
    entry_key: Vec<u8>,
    entry_value: Vec<u8>,
    used: UsedNames,
    /// Why the current call was aborted at a read.
    read_error: Option<ReadError>,
    /// Whether the deployment also runs in other shards.
    is_spread: bool,
    /// For the layout of the sources; None in a module test.
    catalog: Option<Arc<CatalogCopy>>,
    /// Under the key scope: the fingerprint of the current record's key, or why the record cannot claim.
    scope: Option<Result<u128, Failure>>,
}

/// What a run has done with the idempotency keys that are reserved for its record.
#[derive(Debug, Default)]
pub(crate) struct ReservedClaims {
    /// The keys that are reserved after the run.
    pub(crate) reserved: Vec<Fingerprint>,
    /// The keys that no longer are.
    pub(crate) released: Vec<Fingerprint>,
    /// Whether the released keys become free, instead of being committed.
    pub(crate) are_given_up: bool,
    /// The size of the keys that are committed, in bytes.
    pub(crate) bytes: usize,
}

/// Which changes of a record are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kept {
    All,
    Claims,
    Nothing,
}

impl LaneStore {
    pub(crate) fn new(db: &Arc<Database>, deployment_store: &DeploymentStore, id: LaneId) -> Self {
        let state = deployment_store.lane(id.source);
        let claims = deployment_store.claims(db);
        let (ahead, table, used, due) = Default::default();
        Self { db: Arc::clone(db), id, state, ahead, table, used, due, claims }
    }

    pub(crate) fn run(&mut self) -> RunStore {
        let claims =
            ClaimBuffer::new(Arc::clone(&self.claims), Arc::clone(&self.db), self.id.source);
        let due = std::mem::take(&mut self.due);
        let table = std::mem::take(&mut self.table);
        let state = StateBuffer::resume(Arc::clone(&self.state), self.ahead.clone(), table, due);
        let mut store = RunStore::new(state, claims);
        store.used = std::mem::take(&mut self.used);
        store.set_layout(&self.db, self.id.source);
        store
    }

    /// Takes back what a run has borrowed. Its changes must be committed, or the store reloaded.
    pub(crate) fn end_run(&mut self, store: RunStore) {
        (self.table, self.due, self.used) = (store.state.table, store.state.due, store.used);
    }

    /// Frees a large table before the lane waits, if all changes are durable.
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
    /// Restricts the claims to those that this shard can decide, for a lane with this source.
    pub fn set_layout(&mut self, db: &Database, source: PartitionId) {
        let catalog = db.views.catalog();
        let topic = catalog.topic_name(source.topic).and_then(|name| catalog.topic(name));
        self.is_spread = topic.is_some_and(|topic| topic.is_spread());
        self.catalog = Some(catalog);
    }

    pub(crate) fn is_spread(&self) -> bool {
        self.is_spread
    }

    /// Whether a record key is in a partition that its hash has never led to.
    pub(crate) fn is_misplaced(&self, topic: &TopicName, partition: u32, key: &[u8]) -> bool {
        let topic = self.catalog.as_ref().and_then(|catalog| catalog.topic(topic));
        topic.is_some_and(|topic| !topic.has_placed(key, partition))
    }

    /// Scopes the module's claims for the current record to the fingerprint of its key, or makes them fail.
    pub(crate) fn set_scope(&mut self, scope: Result<u128, Failure>) {
        self.scope = Some(scope);
    }

    /// Starts a record, discarding any changes of the previous one that were not kept. A timer that is
    /// firing no longer sees its entry.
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

    /// Returns the cause after a call was aborted at a read of the state.
    pub(crate) fn take_read_error(&mut self) -> ReadError {
        self.read_error.take().expect("only a failed read makes the state unavailable")
    }
}

impl RunStore {
    /// Prefetches the idempotency keys of the next records.
    pub(super) fn look_ahead(&self, keys: impl Iterator<Item = impl AsRef<[u8]>>) {
        self.claims.deployment_claims().look_ahead(keys);
    }

    /// Prefetches the entries of the next records, which have these keys.
    pub(super) fn read_ahead<'a>(&mut self, keys: impl Iterator<Item = &'a [u8]>) {
        self.state.read_ahead(&mut self.used, keys);
    }

    /// Drops the changes of the record.
    pub(crate) fn forget(&mut self) {
        self.state.begin();
        self.claims.release();
    }

    /// Keeps the changes that the record's outcome allows, and returns their size in bytes. Adds the results
    /// of its claims to the last of the `decisions`.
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

    /// Decides what becomes of the idempotency keys that are reserved for a record with calls. Call it before
    /// [`settle`](Self::settle).
    ///
    /// A record that sends an unsafe call reserves the keys that it has claimed, so that its duplicates are skipped while it
    /// waits. The keys are committed if the record takes effect, or if it fails while that call may have had an effect.
    pub(crate) fn settle_reserved_claims(&mut self, decision: Decision) -> ReservedClaims {
        let history = self.calls.open().expect("the run has calls").history();
        let mut keys = history.reserved_claims.clone();
        let is_pinned_failure =
            matches!(decision, Decision::DeadLettered(_)) && history.has_pinned();
        match decision {
            Decision::Waiting | Decision::Retried(_) => {
                if self.calls.awaited().is_some_and(|call| !call.stored.is_safe) {
                    self.claims.reserve_call(&mut keys);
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

    /// Takes the changes of the run.
    pub(crate) fn take(&mut self) -> WriteSet {
        let (state, state_bytes) = self.state.take();
        WriteSet { state: Arc::new(state), state_bytes, claims: self.claims.take() }
    }
}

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
            stream: None,
            entry_key: Vec::new(),
            entry_value: Vec::new(),
            used: UsedNames::default(),
            read_error: None,
            is_spread: false,
            catalog: None,
            scope: None,
        }
    }

    /// Keeps the state changes that the record's outcome allows, and returns their size in bytes.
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
