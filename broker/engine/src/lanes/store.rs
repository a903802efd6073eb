//! The module state and the claims, as a run sees them.
//!
//! A call sees the durable state, the changes of earlier records in the run, and its own. Its
//! changes join the run's commit if its outcome allows. If a run fails or is rejected, its changes
//! are discarded and its claimed keys are released.

mod claims;
mod state;

use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{LaneId, Offset, Timestamp, TopicName};
use logmill_state::database::Database;
use logmill_state::views::keyed_state::{SharedKeyedState, StateChanges};
use logmill_wasm::{Claim, SharedStateBackend, StateBackend, StateLimitExceeded};
use logmill_wire::Decision;
use parking_lot::{Mutex, MutexGuard};

use crate::Error;
use crate::lanes::claims::{Claimants, Claims, HeldKeys, ReadClaims};
use crate::lanes::deployment_store::DeploymentStore;
use claims::ClaimBuffer;

pub(crate) use claims::{CALL_FULL, ClaimCheck, ClaimWait};
pub(crate) use state::{StateAhead, StateBuffer};

/// The claims that a module call sees.
pub(crate) trait CallClaims: Send + 'static {
    /// Starts a record, releasing the keys of the previous one that were not kept.
    fn begin(&mut self, offset: Offset, now: Timestamp);

    /// Claims the idempotency key of the record.
    fn claim_declared(&mut self, key: Bytes) -> ClaimCheck;

    /// Claims a key for the module.
    fn claim(&mut self, key: &str) -> Result<Claim, StateLimitExceeded>;

    /// Returns the wait condition after a call was aborted at a claim.
    fn take_wait(&mut self) -> ClaimWait;
}

/// The state of a lane, and the claims of its deployment.
pub(crate) struct LaneStore {
    db: Arc<Database>,
    id: LaneId,
    topic: TopicName,
    /// The durable state.
    pub(crate) state: Arc<SharedKeyedState>,
    pub(crate) ahead: StateAhead,
    pub(crate) claims: Arc<Claims>,
    read_claims: Arc<ReadClaims>,
}

/// The state and the claims that a module uses during a call.
pub(crate) struct CallStore<C>(Arc<Mutex<Buffered<C>>>);

/// The store of a run.
pub(crate) type RunStore = CallStore<ClaimBuffer>;

/// The changes of a run.
#[derive(Debug, Default)]
pub(crate) struct WriteSet {
    pub(crate) state: Arc<StateChanges>,
    /// The size of the module's state after the changes.
    pub(crate) state_bytes: usize,
    /// `None` if the run claimed no keys.
    pub(crate) claims: Option<HeldKeys>,
}

pub(crate) struct Buffered<C> {
    pub(crate) state: StateBuffer,
    pub(crate) claims: C,
}

/// Which changes of a record are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kept {
    All,
    Claims,
    Nothing,
}

impl LaneStore {
    pub(crate) fn new(
        db: &Arc<Database>,
        deployment_store: &DeploymentStore,
        id: LaneId,
        topic: TopicName,
        window_ms: u64,
    ) -> Self {
        let state = deployment_store.lane(id.source);
        let claims = deployment_store.claims(window_ms);
        let db = Arc::clone(db);
        let ahead = StateAhead::default();
        let read_claims = Arc::default();
        Self { db, id, topic, state, ahead, claims, read_claims }
    }

    pub(crate) fn run(&self) -> RunStore {
        let read_claims = Arc::clone(&self.read_claims);
        let claimants = Claimants::new(Arc::clone(&self.db), self.id.deployment, read_claims);
        let topic = self.topic.clone();
        let source = self.id.source;
        let claims = ClaimBuffer::new(Arc::clone(&self.claims), claimants, topic, source);
        let state = StateBuffer::new(Arc::clone(&self.state), self.ahead.clone());
        RunStore::from_parts(state, claims)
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
    pub(crate) fn from_parts(state: StateBuffer, claims: C) -> Self {
        Self(Arc::new(Mutex::new(Buffered { state, claims })))
    }

    /// Starts a record, discarding any changes of the previous one that were not kept.
    pub(crate) fn begin(&self, offset: Offset, now: Timestamp) {
        let mut buffered = self.lock();
        buffered.state.begin();
        buffered.claims.begin(offset, now);
    }

    /// Claims the idempotency key of the record.
    pub(crate) fn claim(&self, key: Bytes) -> ClaimCheck {
        self.lock().claims.claim_declared(key)
    }

    /// Returns the wait condition after a call was aborted at a claim.
    pub(crate) fn take_wait(&self) -> ClaimWait {
        self.lock().claims.take_wait()
    }

    /// Whether the record has grown the lane's state beyond a limit.
    pub(crate) fn exceeds(&self, state_bytes_max: u64) -> bool {
        self.lock().state.exceeds(state_bytes_max)
    }

    /// The state and the claims, for the module.
    pub(crate) fn shared(&self) -> SharedStateBackend {
        // Not `Arc::clone`, which would need the type of the result.
        self.0.clone()
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Buffered<C>> {
        self.0.lock()
    }
}

impl RunStore {
    /// Prefetches the idempotency keys of the next records.
    pub(super) fn look_ahead<'k>(&self, keys: impl Iterator<Item = &'k [u8]>, now: Timestamp) {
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

    /// Keeps the changes that the record's outcome allows, and returns their size in bytes.
    pub(crate) fn settle(&self, decision: Decision) -> usize {
        let mut buffered = self.lock();
        let bytes = match kept(decision) {
            Kept::All => buffered.state.keep() + buffered.claims.keep(),
            Kept::Claims => buffered.claims.keep(),
            Kept::Nothing => 0,
        };
        buffered.state.begin();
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

pub(crate) fn kept(decision: Decision) -> Kept {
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

impl<C: CallClaims> StateBackend for Buffered<C> {
    fn get(&mut self, key: &str) -> Option<Bytes> {
        self.state.get(key)
    }

    fn set(&mut self, key: &str, value: Bytes) -> Result<(), StateLimitExceeded> {
        self.state.change(key, Some(value))
    }

    fn delete(&mut self, key: &str) -> Result<(), StateLimitExceeded> {
        self.state.change(key, None)
    }

    fn claim(&mut self, key: &str) -> Result<Claim, StateLimitExceeded> {
        self.claims.claim(key)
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
