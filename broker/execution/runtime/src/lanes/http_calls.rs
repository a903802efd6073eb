//! Connects a module's lane to the [pending HTTP calls](PendingCalls) of its deployment.
//!
//! A record's *history* lists the [HTTP calls](crate::calls) that its handler has made, and is kept
//! in the lane's state. It is *obsolete* once the record is finished. While a record waits for an
//! unsafe HTTP call, the idempotency keys that it has claimed are *reserved* for it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use logmill_catalog::egress::access::HttpAccess;
use logmill_model::{LaneId, PartitionId, Restores};
use logmill_state::database::Database;
use logmill_state::delivery::LaneDelivery as _;
use logmill_state::internal::{CallHistory, CallStart, RecordPosition};
use logmill_state::store::DiskReads;
use logmill_state::views::Views;
use tokio::sync::{Mutex, watch};
use tokio::time::Instant;

use super::Lane;
use super::deployment_store::DeploymentStore;
use super::run::HttpCallUpdate;
use crate::StateError;
use crate::calls::outgoing::OutgoingCall;
use crate::calls::pending::{LaneInbox, PendingCalls, StartChange};
use crate::calls::sweep::ObsoleteHistory;
use crate::limits::{
    CALLING_RECORDS_MAX, CALLING_RECORDS_RESUME, OBSOLETE_HISTORIES_DELAY,
    OBSOLETE_HISTORIES_PER_RUN,
};

/// Loads the pending HTTP calls and the reserved idempotency keys of all lanes of a deployment,
/// once each time that they start. No lane may run before that, since a record of any lane may have
/// reserved the key of another lane's record.
#[derive(Default)]
pub(crate) struct HttpCallsLoader {
    /// The partitions that each lane reads. A lane's first partition identifies its state.
    lanes: Vec<Vec<PartitionId>>,
    /// The current value for [`CallHistory::basis`]. The lanes restart when it changes.
    pub(super) basis: u64,
    /// The restores of the shard. They change only before its lanes start.
    pub(super) restores: Restores,
    /// Held while one lane loads the calls for all.
    loading: Mutex<()>,
    is_loaded: watch::Sender<bool>,
}

impl HttpCallsLoader {
    pub(crate) fn new(lanes: Vec<Vec<PartitionId>>, basis: u64, restores: Restores) -> Self {
        Self { lanes, basis, restores, ..Self::default() }
    }

    /// Waits until one of the lanes has loaded the HTTP calls.
    pub(crate) async fn wait(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.is_loaded.subscribe().wait_for(|is_loaded| *is_loaded).await;
    }

    /// Loads the HTTP calls from the recovered state, unless another lane already has.
    pub(super) async fn load(
        &self,
        db: &Database,
        store: &DeploymentStore,
        access: &HttpAccess,
    ) -> Result<(), StateError> {
        let _loading = self.loading.lock().await;
        if *self.is_loaded.borrow() {
            return Ok(());
        }

        let now = db.clock.now();
        let mut awaited = Vec::new();
        let mut reserved = Vec::new();
        for inputs in &self.lanes {
            let lane = inputs[0];
            let state = store.lane(lane);
            for (record, start) in
                inputs.iter().flat_map(|input| records_with_calls(&db.views, store, *input))
            {
                // The lane reports a missing history when its record is due.
                let Some(stored) =
                    state.get(&CallHistory::key(record), &mut DiskReads::default())?
                else {
                    continue;
                };
                let history = CallHistory::decode(&stored)?;
                reserved.extend(history.reserved_claims.iter().map(|key| (*key, record)));
                let since = history.awaited().map_or(now, |call| call.now.min(now));
                if let Some(mut call) = OutgoingCall::new(lane, &state, record, &history, since) {
                    call.inherit(start);
                    call.account_for(&self.restores, &history, access);
                    call.is_outdated = history.basis != self.basis;
                    awaited.push(call);
                }
                tokio::task::coop::consume_budget().await;
            }
        }

        store.claims(db).replace_reserved(reserved);
        store.calls.reload(awaited, |host| access.hosts.contains(host));
        self.is_loaded.send_replace(true);
        Ok(())
    }
}

/// Returns the parked records of a partition that have made HTTP calls, each with whether the call
/// that it awaits may have begun.
fn records_with_calls(
    views: &Views,
    store: &DeploymentStore,
    partition: PartitionId,
) -> Vec<(RecordPosition, Option<CallStart>)> {
    let lane = LaneId { deployment: store.deployment(), source: partition };
    let Some(cursor) = views.cursor(lane) else { return Vec::new() };
    let records = cursor.parked_records.with_calls();
    records
        .map(|(offset, parked)| {
            (RecordPosition { partition, offset }, parked.call_start.as_deref().copied())
        })
        .collect()
}

/// The state about HTTP calls that a lane keeps between its runs.
pub(super) struct LaneHttpCalls {
    /// Receives the results of the lane's HTTP calls.
    pub(super) inbox: Arc<LaneInbox>,
    /// The obsolete histories that have yet to be deleted.
    obsolete: VecDeque<ObsoleteHistory>,
    /// When the obsolete histories get a run of their own, if no other run has deleted them by
    /// then. `None` if there are none.
    delete_at: Option<Instant>,
    /// Whether the lane reads no new records, because too many wait for HTTP calls, or because no
    /// further call is sent before a shutdown.
    pub(super) is_saturated: bool,
    /// The [starts](super::call_starts) that the sender waits for.
    pub(super) requested_starts: Vec<StartChange>,
    /// When the lane next looks for calls that are stored as started, but wait.
    pub(super) check_starts_at: Option<Instant>,
}

impl LaneHttpCalls {
    pub(super) fn new(calls: &PendingCalls, lane: PartitionId) -> Self {
        let inbox = calls.inbox(lane);
        Self {
            inbox,
            obsolete: VecDeque::new(),
            delete_at: None,
            is_saturated: false,
            requested_starts: Vec::new(),
            check_starts_at: None,
        }
    }

    fn add_obsolete(&mut self, histories: impl IntoIterator<Item = ObsoleteHistory>) {
        self.obsolete.extend(histories);
        if !self.obsolete.is_empty() && self.delete_at.is_none() {
            self.delete_at = Some(Instant::now() + OBSOLETE_HISTORIES_DELAY);
        }
    }

    /// Takes the histories that the next run deletes.
    pub(super) fn take_obsolete(&mut self) -> Vec<ObsoleteHistory> {
        let count = self.obsolete.len().min(OBSOLETE_HISTORIES_PER_RUN);
        let taken = self.obsolete.drain(..count).collect();
        if self.obsolete.is_empty() {
            self.delete_at = None;
        }
        taken
    }

    /// Returns the time until the obsolete histories need a run of their own; `None` if there are
    /// none.
    pub(super) fn next_deletion(&self) -> Option<Duration> {
        self.delete_at.map(|at| at.saturating_duration_since(Instant::now()))
    }
}

/// Whether a lane in which `calling` records wait for HTTP calls must finish some of them before it
/// handles new ones.
///
/// Histories count as state. So that waiting records do not fill the state, a lane makes one HTTP
/// call at a time once three quarters of its limit are used.
pub(super) fn is_at_http_call_limit(
    calling: usize,
    state_bytes: u64,
    state_bytes_max: u64,
) -> bool {
    let is_state_scarce = state_bytes > state_bytes_max / 4 * 3;
    calling >= CALLING_RECORDS_MAX || (calling > 0 && is_state_scarce)
}

impl Lane {
    /// Whether the lane has ever made an HTTP call, so that its state may contain histories.
    pub(super) fn has_made_http_calls(&self) -> bool {
        self.drivers.iter().any(|driver| driver.delivery.cursor().counts.calls > 0)
    }

    /// Makes the parked records due whose HTTP calls have got their results, and updates whether
    /// the lane may read new records.
    pub(super) fn collect_results(&mut self) {
        let calling = self.drivers.calling_records();
        // Between the two limits nothing changes, so that each read of the source serves many
        // records.
        if is_at_http_call_limit(calling, self.store.state.bytes(), self.context.max_state_bytes)
            || self.context.deployment_store.calls.is_closed()
        {
            self.http_calls.is_saturated = true;
        } else if calling <= CALLING_RECORDS_RESUME {
            self.http_calls.is_saturated = false;
        }

        if !self.http_calls.inbox.take_news() {
            return;
        }
        for (record, ticket) in self.http_calls.inbox.answered() {
            let mut drivers = self.drivers.iter_mut();
            if let Some(driver) = drivers.find(|driver| driver.id.source == record.partition) {
                driver.delivery.answer_call(record.offset, ticket);
            }
        }
        self.http_calls.requested_starts = self.http_calls.inbox.requested_starts();
        let obsolete = self.http_calls.inbox.take_obsolete();
        self.http_calls.add_obsolete(obsolete);
    }

    /// Applies the HTTP call updates of a commit that has become durable. This must happen before
    /// the commit's idempotency keys are released, or another lane could claim a key that is about
    /// to be reserved.
    pub(super) fn apply_http_call_updates(&mut self, updates: Vec<HttpCallUpdate>) {
        for HttpCallUpdate { record, next, reserved, released, obsolete } in updates {
            self.store.claims.update_reserved(record, &reserved, &released);
            if next.as_ref().is_some_and(|next| next.may_start) {
                self.watch_call_starts();
            }
            self.context.deployment_store.calls.replace(record, next);
            self.http_calls.add_obsolete(obsolete);
        }
    }
}
