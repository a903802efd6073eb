//! The module state and the claims, as a run sees them.
//!
//! A call sees the durable state, the changes of earlier records in the run, and its own. Its
//! changes join the run's commit if its outcome allows. If a run fails or is rejected, its changes
//! are discarded and its claimed keys are released.

mod backend;
mod claims;
mod due;
mod state;

use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{LaneId, Offset, PartitionId, Timestamp, TopicName};
use logmill_state::database::Database;
use logmill_state::internal::{DecisionsRecord, RecordPosition, StateKey};
use logmill_state::store::{LaneState, StateChanges};
use logmill_state::views::catalog::CatalogCopy;
use logmill_wasm::{Claim, Failure, SharedStateBackend, StateLimitExceeded};
use logmill_wire::Decision;
use parking_lot::{Mutex, MutexGuard};

use super::stream::StreamCall;
use crate::Error;
use crate::lanes::claims::{Claimants, Claims, HeldKeys, ReadClaims};
use crate::lanes::deployment_store::DeploymentStore;
use claims::ClaimBuffer;
use state::Layer;

pub use claims::{CALL_FULL, ClaimCheck, ClaimWait};
pub use due::{DueEntries, DueEntry, to_timer};
pub use state::{ReadError, StateAhead, StateBuffer};

/// The claims that a module call sees.
pub trait CallClaims: Send + 'static {
    /// Starts a record, releasing the keys of the previous one that were not kept.
    fn begin(&mut self, record: RecordPosition, now: Timestamp);

    /// Claims the idempotency key of the record.
    fn claim_declared(&mut self, key: Bytes) -> ClaimCheck;

    /// Claims a key for the module.
    fn claim(&mut self, key: Bytes) -> Result<Claim, StateLimitExceeded>;

    /// Returns the wait condition after a call was aborted at a claim.
    fn take_wait(&mut self) -> ClaimWait;
}

/// The state of a lane, and the claims of its deployment.
pub(crate) struct LaneStore {
    db: Arc<Database>,
    id: LaneId,
    /// The durable state.
    pub(crate) state: Arc<LaneState>,
    pub(crate) ahead: StateAhead,
    /// Includes all changes, durable or not. A run borrows it.
    pub(crate) due: DueEntries,
    pub(crate) claims: Arc<Claims>,
    read_claims: Arc<ReadClaims>,
}

/// The state and the claims that a module uses during a call.
pub struct CallStore<C>(Arc<Mutex<Buffered<C>>>);

/// The store of a run.
pub(crate) type RunStore = CallStore<ClaimBuffer>;

/// The changes of a run.
#[derive(Debug, Default)]
pub(crate) struct WriteSet {
    pub(crate) state: Arc<StateChanges>,
    /// The size of the module's state after the changes.
    pub(crate) state_bytes: u64,
    /// `None` if the run claimed no keys.
    pub(crate) claims: Option<HeldKeys>,
}

pub struct Buffered<C> {
    pub state: StateBuffer,
    pub claims: C,
    /// The key and clocks of the current call, in a stream module.
    stream: Option<StreamCall>,
    /// The removal of the entry whose timer is firing. It is kept whatever the outcome.
    removal: Option<Layer>,
    /// Why the current call was aborted at a read.
    read_error: Option<ReadError>,
    /// Whether the deployment also runs in other shards.
    is_spread: bool,
    /// For the layout of the sources; None in a module test.
    catalog: Option<Arc<CatalogCopy>>,
    /// Under the key scope: the fingerprint of the current record's key, or why the record cannot claim.
    scope: Option<Result<u128, Failure>>,
}

/// Which changes of a record are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kept {
    All,
    Claims,
    Nothing,
}

impl LaneStore {
    pub(crate) fn new(
        db: &Arc<Database>,
        deployment_store: &DeploymentStore,
        id: LaneId,
        window_ms: u64,
    ) -> Self {
        let state = deployment_store.lane(id.source);
        let claims = deployment_store.claims(window_ms);
        let (ahead, due, read_claims) = Default::default();
        Self { db: Arc::clone(db), id, state, ahead, due, claims, read_claims }
    }

    pub(crate) fn run(&mut self) -> RunStore {
        let read_claims = Arc::clone(&self.read_claims);
        let claimants = Claimants::new(Arc::clone(&self.db), self.id.deployment, read_claims);
        let claims = ClaimBuffer::new(Arc::clone(&self.claims), claimants, self.id.source);
        let due = std::mem::take(&mut self.due);
        let state = StateBuffer::new(Arc::clone(&self.state), self.ahead.clone(), due);
        let store = RunStore::from_parts(state, claims);
        store.set_layout(&self.db, self.id.source);
        store
    }

    /// Discards the changes that are not durable.
    pub(crate) fn reload(&mut self) {
        self.ahead = StateAhead::default();
        self.due = DueEntries::default();
    }

    /// Reads a claim that the call of a record needs.
    pub(super) async fn read_claim(
        &mut self,
        record: Offset,
        position: Offset,
    ) -> Result<(), Error> {
        let read_claims = Arc::make_mut(&mut self.read_claims);
        read_claims.read(&self.db, self.id.deployment, record, position).await
    }
}

impl<C: CallClaims> CallStore<C> {
    pub fn from_parts(state: StateBuffer, claims: C) -> Self {
        let (stream, removal, read_error, is_spread, catalog, scope) = Default::default();
        Self(Arc::new(Mutex::new(Buffered {
            state,
            claims,
            stream,
            removal,
            read_error,
            is_spread,
            catalog,
            scope,
        })))
    }

    /// Restricts the claims to those that this shard can decide, for a lane with this source.
    pub fn set_layout(&self, db: &Database, source: PartitionId) {
        let catalog = db.views.catalog();
        let topic = catalog.topic_name(source.topic).and_then(|name| catalog.topic(name));
        let mut buffered = self.lock();
        buffered.is_spread = topic.is_some_and(|topic| topic.is_spread());
        buffered.catalog = Some(catalog);
    }

    pub(crate) fn is_spread(&self) -> bool {
        self.lock().is_spread
    }

    /// Whether a record key is in a partition that its hash has never led to.
    pub(crate) fn is_misplaced(&self, topic: &TopicName, partition: u32, key: &[u8]) -> bool {
        let buffered = self.lock();
        let topic = buffered.catalog.as_ref().and_then(|catalog| catalog.topic(topic));
        topic.is_some_and(|topic| !topic.has_placed(key, partition))
    }

    /// Scopes the module's claims for the current record to the fingerprint of its key, or makes them fail.
    pub(crate) fn set_scope(&self, scope: Result<u128, Failure>) {
        self.lock().scope = Some(scope);
    }

    /// Starts a record, discarding any changes of the previous one that were not kept. A timer that is
    /// firing no longer sees its entry.
    pub fn begin(
        &self,
        record: RecordPosition,
        now: Timestamp,
        stream: Option<&StreamCall>,
    ) -> Result<(), ReadError> {
        let mut buffered = self.lock();
        buffered.state.begin();
        buffered.claims.begin(record, now);
        buffered.stream = stream.cloned();
        buffered.removal = None;
        buffered.scope = None;
        if let Some(timer) = stream.and_then(StreamCall::firing) {
            buffered.state.change(StateKey::entry(&timer.key, &timer.entry.name).into(), None)?;
            buffered.removal = Some(buffered.state.save_call());
        }
        Ok(())
    }

    /// Returns the cause after a call was aborted at a read of the state.
    pub(crate) fn take_read_error(&self) -> ReadError {
        self.lock().read_error.take().expect("only a failed read makes the state unavailable")
    }

    /// Claims the idempotency key of the record.
    pub fn claim(&self, key: Bytes) -> ClaimCheck {
        self.lock().claims.claim_declared(key)
    }

    /// Returns the wait condition after a call was aborted at a claim.
    pub fn take_wait(&self) -> ClaimWait {
        self.lock().claims.take_wait()
    }

    /// Whether the record has grown the lane's state beyond a limit.
    pub(crate) fn exceeds(&self, state_bytes_max: u64) -> bool {
        self.lock().state.exceeds(state_bytes_max)
    }

    /// The state and the claims, for the module.
    pub fn shared(&self) -> SharedStateBackend {
        // Not `Arc::clone`, which would need the type of the result.
        self.0.clone()
    }

    pub fn lock(&self) -> MutexGuard<'_, Buffered<C>> {
        self.0.lock()
    }
}

impl RunStore {
    /// Prefetches the idempotency keys of the next records.
    pub(super) fn look_ahead(&self, keys: impl Iterator<Item = impl AsRef<[u8]>>, now: Timestamp) {
        let claims = Arc::clone(self.lock().claims.deployment_claims());
        claims.look_ahead(keys, now);
    }

    /// Drops the changes of the record.
    pub(crate) fn forget(&self) {
        let mut buffered = self.lock();
        buffered.state.begin();
        buffered.claims.release();
    }

    /// Whether the record has changed the state.
    pub(super) fn has_changed_state(&self) -> bool {
        self.lock().state.is_changed()
    }

    /// Keeps the changes that the record's outcome allows, and returns their size in bytes. Adds the results
    /// of its claims to the last of the `decisions`.
    pub(crate) fn settle(
        &self,
        decision: Decision,
        decisions: Option<&mut DecisionsRecord>,
    ) -> usize {
        let mut buffered = self.lock();
        if let Some(decisions) = decisions {
            buffered.claims.record_results(decisions);
        }
        let mut bytes = buffered.settle_state(decision);
        if kept(decision) != Kept::Nothing {
            bytes += buffered.claims.keep();
        }
        buffered.claims.release();
        bytes
    }

    /// Takes the changes of the run.
    pub(crate) fn take(&self) -> WriteSet {
        let mut buffered = self.lock();
        let (state, state_bytes) = buffered.state.take();
        WriteSet { state: Arc::new(state), state_bytes, claims: buffered.claims.take() }
    }
}

pub fn kept(decision: Decision) -> Kept {
    match decision {
        Decision::Done => Kept::All,
        Decision::Dropped => Kept::Claims,
        Decision::Duplicate
        | Decision::TooManyHops
        | Decision::Expired
        | Decision::Retried(_)
        | Decision::DeadLettered(_) => Kept::Nothing,
    }
}

impl<C> Buffered<C> {
    /// Keeps the state changes that the record's outcome allows, and returns their size in bytes.
    pub fn settle_state(&mut self, decision: Decision) -> usize {
        match (kept(decision), self.removal.take()) {
            (Kept::All, _) => {}
            (_, Some(removal)) => self.state.restore_call(removal),
            (_, None) => self.state.begin(),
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
