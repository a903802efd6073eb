//! The module state, claims and pending HTTP calls of a deployment's lanes.
//!
//! The state is recovered from the deployment's partition of `_state` before its first lane starts,
//! and stays loaded while lanes are restarted. A *swap* replaces that state with the result of a
//! repair.

pub mod swap;

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use logmill_model::{CallResult, DeploymentId, HttpOutput, PartitionId, Timestamp};
use logmill_state::database::Database;
use logmill_state::internal::{CallHistory, CallPart, RecordPosition};
use logmill_state::store::{DeploymentState, LaneState};

use crate::Error;
use crate::calls::outgoing::OutgoingCall;
use crate::calls::pending::PendingCalls;
use crate::lanes::claims::Claims;
use crate::requests::tries::RequestTries;
use swap::Swaps;

/// The module state and the claims of a deployment.
#[derive(derive_more::Debug)]
pub struct DeploymentStore {
    deployment: DeploymentId,
    state: Arc<DeploymentState>,
    pub swaps: Swaps,
    /// Which of the deployment's unfinished HTTP requests may have reached their receivers.
    pub request_tries: Arc<RequestTries>,
    /// The HTTP calls that the deployment's records wait for.
    pub calls: Arc<PendingCalls>,
    /// Sends an HTTP call that no lane waits for, with the limits of the HTTP sender that was last
    /// started for the deployment; `None` if none has been started.
    #[debug(skip)]
    pub(crate) call_sender: parking_lot::Mutex<Option<SendAlone>>,
    claims: OnceLock<Arc<Claims>>,
}

/// Sends an HTTP call that no lane waits for, and returns its result.
pub(crate) type SendAlone =
    Arc<dyn Fn(OutgoingCall) -> BoxFuture<'static, CallResult> + Send + Sync>;

impl DeploymentStore {
    /// Creates an empty store, to be filled by [`recover`](Self::recover).
    pub fn new(deployment: DeploymentId) -> Self {
        let state = DeploymentState::new(deployment);
        Self {
            deployment,
            swaps: Swaps::default(),
            request_tries: Arc::default(),
            calls: Arc::default(),
            call_sender: parking_lot::Mutex::default(),
            state,
            claims: OnceLock::new(),
        }
    }

    pub fn deployment(&self) -> DeploymentId {
        self.deployment
    }

    /// Sends the safe HTTP call that a record's `history` awaits, for a repair. The call has the
    /// limits, secrets and retries of the deployment's other calls, but is not stored. Returns
    /// `None` if the deployment has not run since the broker started, or if the history awaits no
    /// call.
    pub fn send_safe_call(
        &self,
        record: RecordPosition,
        history: &CallHistory,
        request: &HttpOutput,
    ) -> Option<impl Future<Output = Result<CallResult, Error>> + use<>> {
        let send_alone = self.call_sender.lock().clone()?;
        let state = LaneState::in_memory();
        let call = OutgoingCall::new(record.partition, &state, record, history, Timestamp::ZERO)?;
        let chunks = CallPart::Request(&call.name).chunks(record, request);
        let stored = state.restore(chunks.map(|(key, chunk)| (key.into(), Some(chunk))));
        Some(async move {
            stored?;
            Ok(send_alone(call).await)
        })
    }

    /// Loads the durable state, or rebuilds it after its cache has failed, and completes an
    /// interrupted swap. Does nothing if the state is ready.
    ///
    /// # Errors
    /// Fails as [`DeploymentState::recover`] does.
    pub async fn recover(self: &Arc<Self>, db: &Arc<Database>) -> Result<(), Error> {
        self.state.recover(db).await?;
        self.settle(db).await
    }

    /// Discards the cached state, so that the next [`recover`](Self::recover) rebuilds it from the
    /// log.
    pub async fn discard(&self) {
        self.state.discard().await;
    }

    /// Whether the state is recovered and intact, and is not being swapped.
    pub fn is_ready(&self) -> bool {
        self.state.is_ready() && self.swaps.is_settled()
    }

    /// Returns the state of the lane whose first partition is `source`. The handle stays valid
    /// across recoveries.
    pub fn lane(&self, source: PartitionId) -> Arc<LaneState> {
        self.state.lane(source)
    }

    /// Logs and applies changes to the state of a lane that is not running. A value of `None`
    /// deletes its key.
    ///
    /// # Errors
    /// Fails as [`DeploymentState::write`] does.
    pub async fn write(
        &self,
        db: &Database,
        lane: PartitionId,
        changes: Vec<(Bytes, Option<Bytes>)>,
    ) -> Result<(), Error> {
        Ok(self.state.write(db, lane, changes).await?)
    }

    /// Returns the claimed idempotency keys that the deployment's lanes share.
    pub fn claims(&self, db: &Database) -> Arc<Claims> {
        Arc::clone(
            self.claims.get_or_init(|| Arc::new(Claims::new(db.keys.claims(self.deployment)))),
        )
    }

    /// Returns the states of all lanes that have one, each with the lane's first partition, in
    /// order.
    pub fn all(&self) -> Vec<(PartitionId, Arc<LaneState>)> {
        self.state.all()
    }

    /// Drops the state of a removed lane, once the deletion is durable.
    pub fn forget(&self, source: PartitionId) {
        self.state.forget(source);
    }
}
