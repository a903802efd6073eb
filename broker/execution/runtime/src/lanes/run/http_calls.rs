//! Maintains the histories of [HTTP calls](crate::calls) during a run.
//!
//! A record's *history* lists the HTTP calls that its handler has made, and is kept in the lane's
//! state. The run opens it before it invokes the module, stores it afterward, and deletes histories
//! that are *obsolete* because their records are finished. While a record waits for an unsafe HTTP
//! call, the idempotency keys that it has claimed are *reserved* for it.

use std::sync::Arc;

use logmill_model::{CommitClass, DeadLetter, EncodedRecord, Error, RepeatRule};
use logmill_state::delivery::{InputOffset, LaneDelivery as _};
use logmill_state::fingerprints::Fingerprint;
use logmill_state::internal::{
    CallHistory, CallPart, CallStage, CallStart, ParkedCalls, ParkedRecord, RecordPosition,
    StoredInput,
};
use logmill_wire::Decision;

use super::Run;
use crate::calls::history::{OpenHistory, Redriven};
use crate::calls::outgoing::OutgoingCall;
use crate::calls::sweep::ObsoleteHistory;
use crate::lanes::call::Call;
use crate::lanes::http_calls::is_at_http_call_limit;
use crate::lanes::store::{ReadError, RunEnd};

/// The changes outside the lane's state that follow from one invocation with HTTP calls, once its
/// commit is durable.
pub(in crate::lanes) struct HttpCallUpdate {
    pub(in crate::lanes) record: RecordPosition,
    /// The HTTP call to send next; `None` if the record waits for none.
    pub(in crate::lanes) next: Option<OutgoingCall>,
    /// The idempotency keys that are reserved for the record from then on.
    pub(in crate::lanes) reserved: Vec<Fingerprint>,
    /// The idempotency keys that are no longer reserved for the record.
    pub(in crate::lanes) released: Vec<Fingerprint>,
    /// The record's history, to be deleted later; `None` unless the record is finished.
    pub(in crate::lanes) obsolete: Option<ObsoleteHistory>,
}

impl Run {
    /// Builds the invocation for a parked record from the copy of the record in its HTTP call
    /// history.
    pub(super) fn invocation_from_history(&mut self, at: InputOffset) -> Result<Call, ReadError> {
        let position = self.context.position(at);
        let StoredInput { record, append_ts, hops, lineage } =
            CallPart::Input.read(position, |key| self.store.state.get(key))?;
        let is_redriven = self.deliveries[at.input]
            .parked_record(at.offset)
            .is_some_and(|parked| parked.place.is_some());
        let (record, dead_letter) = if is_redriven {
            (EncodedRecord::new(&DeadLetter::original(&record)), Some(Box::new(record)))
        } else {
            (EncodedRecord::new(&record), None)
        };
        let now = self.order.now;
        Ok(Call {
            at,
            hops,
            record,
            append_ts,
            lineage,
            dead_letter,
            now,
            failed: None,
            stream: None,
            history: None,
        })
    }

    /// Opens the HTTP call history of a parked record for its next invocation. Returns `None` if
    /// the record has none.
    pub(super) fn open_history(
        &mut self,
        at: InputOffset,
        parked: &ParkedRecord,
    ) -> Result<Option<Arc<OpenHistory>>, ReadError> {
        if parked.is_in_source() {
            return Ok(None);
        }
        let position = self.context.position(at);
        let history = self.store.state.call_history(position)?;
        let missing = |what: &str| Error::Layout { noun: "call history", what: what.to_owned() };

        let open = match (parked.calls, history) {
            (None, None) => return Ok(None),
            (Some(_), None) => return Err(missing("a parked record has lost it").into()),
            (Some(ParkedCalls::Answered(ticket)), Some(history)) => {
                let result = self.context.deployment_store.calls.result(position, ticket);
                OpenHistory::resume(history, result.ok_or_else(|| missing("a result is gone"))?)
            }
            (_, Some(history)) => {
                let consent_ts = parked.may_repeat_calls.then_some(self.order.now);
                OpenHistory::next_attempt(
                    history,
                    Redriven { choice: parked.changed_calls, consent_ts },
                )
            }
        };
        Ok(Some(Arc::new(open)))
    }

    /// Settles the state changes and claims of an invocation whose record has HTTP calls, and
    /// stores its history. Returns the size of the changes in bytes.
    pub(super) fn settle_with_http_calls(&mut self, call: &Call, decision: Decision) -> usize {
        let record = self.context.position(call.at);
        let claims = self.store.settle_reserved_claims(decision);
        let bytes = claims.bytes + self.store.settle(decision, self.result.decisions.as_mut());
        let bytes = bytes + self.store.use_up_refused_key();

        let reset_ts = self.deliveries[call.at.input].cursor().reset_ts;
        let end = self.context.run_end(call, decision, reset_ts, claims.reserved.clone());
        let end = RunEnd { basis: self.context.calls_loader.basis, ..end };
        let (history, history_bytes) = match self.store.store_history(end) {
            Ok(stored) => stored,
            Err(error) => {
                self.abort(error);
                return bytes;
            }
        };

        let open = self.store.calls.open().expect("the run has calls");
        let described = open.describe_run(&history);
        if described.has_failed {
            self.deliveries[call.at.input].count_failed_call();
        }
        if let Some(decisions) = &mut self.result.decisions {
            decisions.push_calls(described);
        }

        let lane = self.context.spec().source;
        let state = self.context.deployment_store.lane(lane);
        let next = OutgoingCall::new(lane, &state, record, &history, call.now);
        let next = next.map(|mut next| {
            let restores = &self.context.calls_loader.restores;
            next.account_for(restores, &history, &self.context.call_rules.access);
            self.store_start(call, next)
        });
        let is_finished = history.stage == CallStage::Finished;
        // The next record may be a resend of this one, which must find the keys free.
        self.result.frees_claims |= claims.are_given_up;
        self.order.is_over |= claims.are_given_up;
        self.result.http_calls.push(HttpCallUpdate {
            record,
            next,
            reserved: claims.reserved,
            released: claims.released,
            obsolete: is_finished.then(|| ObsoleteHistory::new(record, &history.encode())),
        });
        bytes + history_bytes
    }

    /// Stores with the parked record whether its `next` call [may have
    /// begun](crate::lanes::call_starts), if that matters to its host.
    fn store_start(&mut self, call: &Call, mut next: OutgoingCall) -> OutgoingCall {
        let rule = self.context.call_rules.access.rule(&next.host).filter(|_| !next.is_safe);
        let start = match (next.tries.first, rule) {
            (Some(first), _) => CallStart::Since(first),
            (None, Some(RepeatRule::Never)) => CallStart::Unstarted,
            (None, Some(rule @ RepeatRule::Keyed { .. })) => {
                CallStart::Since(rule.first_try(call.now))
            }
            (None, Some(RepeatRule::Harmless) | None) => return next,
        };
        self.deliveries[call.at.input].set_call_start(call.at.offset, next.ticket, start);
        next.may_start = start != CallStart::Unstarted;
        next
    }

    /// Whether so many records wait for HTTP calls that no new record or timer may be handled.
    #[inline]
    pub(super) fn is_at_http_call_limit(&self) -> bool {
        self.order.has_parked
            && is_at_http_call_limit(
                self.deliveries.calling_records(),
                self.store.state.bytes(),
                self.context.max_state_bytes,
            )
    }

    /// Deletes the histories that are still obsolete. On a full disk, it leaves them to the next
    /// sweep.
    pub(super) fn delete_obsolete_histories(&mut self) {
        let histories = std::mem::take(&mut self.obsolete_histories);
        if !self.disk_level.admits(CommitClass::Produce) {
            return;
        }
        for obsolete in histories {
            match self.delete_if_obsolete(obsolete) {
                Ok(bytes) => self.budget.bytes += bytes,
                Err(error) => return self.abort(error),
            }
        }
    }

    /// Deletes a history, unless its record is parked again or the history has changed since it was
    /// found obsolete. Returns the size of the changes in bytes.
    fn delete_if_obsolete(&mut self, obsolete: ObsoleteHistory) -> Result<usize, ReadError> {
        let record = obsolete.record;
        let input = self.context.inputs.iter().position(|input| input.source == record.partition);
        if input.is_some_and(|input| self.deliveries[input].parked_record(record.offset).is_some())
        {
            return Ok(0);
        }
        match self.store.state.get(&CallHistory::key(record))? {
            Some(stored) if obsolete.is_unchanged(&stored) => {
                self.store.state.delete_call_history(record, &CallHistory::decode(&stored)?)
            }
            _ => Ok(0),
        }
    }

    /// Ends the run without a commit, because a history is only partly written.
    fn abort(&mut self, error: ReadError) {
        self.result.aborted_by = Some(error);
        self.order.is_over = true;
    }
}
