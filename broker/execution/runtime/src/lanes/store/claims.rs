//! A run's pending claims, layered over those of its deployment.

use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{Offset, PartitionId, Timestamp};
use logmill_state::internal::{DecisionsRecord, RecordPosition};
use logmill_wasm::{Claim, StateLimitExceeded};

use super::CallClaims;
use crate::lanes::claims::{ClaimLookup, Claimants, Claims, Fingerprint, HeldKeys};
use crate::limits::{CLAIMS_CALL_BYTES_MAX, CLAIMS_RECORDED_MAX};

pub const CALL_FULL: StateLimitExceeded = StateLimitExceeded {
    what: "keys claimed in one call",
    bytes_max: CLAIMS_CALL_BYTES_MAX as u64,
};

/// Whether a record with an idempotency key is the first with it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClaimCheck {
    First,
    Duplicate,
    /// Not known yet.
    Waits(ClaimWait),
}

/// The event that a blocked record waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClaimWait {
    /// The record of another lane that holds this key must be settled.
    Key(Fingerprint),
    /// The claim limit is reached, so old claims must expire.
    Room,
    /// The claim at `position` of `_claims` must be read from disk for this record.
    Read { record: Offset, position: Offset },
}

pub(crate) struct ClaimBuffer {
    claims: Arc<Claims>,
    claimants: Claimants,
    /// The first input of the lane.
    lane: PartitionId,
    /// Keys held by the run and by the current call.
    held: HeldKeys,
    /// The current record.
    record: RecordPosition,
    now: Timestamp,
    wait: Option<ClaimWait>,
    /// The results of the module's claims in the current call: the key's hash, and an earlier claimant.
    results: Vec<(u64, Option<RecordPosition>)>,
}

impl ClaimBuffer {
    pub(super) fn new(claims: Arc<Claims>, claimants: Claimants, lane: PartitionId) -> Self {
        let held = HeldKeys::none(Arc::clone(&claims), lane);
        let record = RecordPosition { partition: lane, offset: Offset::ZERO };
        Self {
            claimants,
            lane,
            held,
            record,
            now: Timestamp::ZERO,
            wait: None,
            results: Vec::new(),
            claims,
        }
    }

    pub(super) fn deployment_claims(&self) -> &Arc<Claims> {
        &self.claims
    }

    /// Releases the keys of the call.
    pub(super) fn release(&mut self) {
        self.held.release_call();
        self.results.clear();
    }

    /// Adds the results of the call's claims to its decision, which is the last one.
    pub(super) fn record_results(&self, decisions: &mut DecisionsRecord) {
        for (key, claimant) in &self.results {
            decisions.push_claim(*key, *claimant);
        }
    }

    fn try_claim(&mut self, key: Bytes) -> (Fingerprint, ClaimLookup) {
        let (fingerprint, lookup) = self.held.try_claim(key, self.record, self.now);
        match lookup {
            ClaimLookup::Held => self.wait = Some(ClaimWait::Key(fingerprint)),
            ClaimLookup::Full => self.wait = Some(ClaimWait::Room),
            _ => {}
        }
        (fingerprint, lookup)
    }

    /// Moves the call's keys to the run and returns their size in bytes.
    pub(super) fn keep(&mut self) -> usize {
        self.held.keep()
    }

    /// Takes the keys of the run; None if there are none.
    pub(super) fn take(&mut self) -> Option<HeldKeys> {
        self.held.release_call();
        let none = HeldKeys::none(Arc::clone(&self.claims), self.lane);
        let held = std::mem::replace(&mut self.held, none);
        (!held.is_empty()).then_some(held)
    }
}

impl CallClaims for ClaimBuffer {
    fn begin(&mut self, record: RecordPosition, now: Timestamp) {
        let now = now.max(self.claimants.db.views.time());
        self.release();
        (self.record, self.now, self.wait) = (record, now, None);
    }

    fn claim_declared(&mut self, key: Bytes) -> ClaimCheck {
        match self.try_claim(key).1 {
            ClaimLookup::First | ClaimLookup::Own => ClaimCheck::First,
            ClaimLookup::Earlier(_) | ClaimLookup::Seen(_) => ClaimCheck::Duplicate,
            ClaimLookup::Held | ClaimLookup::Full => ClaimCheck::Waits(self.take_wait()),
        }
    }

    fn claim(&mut self, key: Bytes) -> Result<Claim, StateLimitExceeded> {
        let (fingerprint, lookup) = self.try_claim(key);
        let claimant = match lookup {
            ClaimLookup::First if self.held.call_bytes() > CLAIMS_CALL_BYTES_MAX => {
                return Err(CALL_FULL);
            }
            ClaimLookup::First | ClaimLookup::Own => None,
            ClaimLookup::Earlier(record) => Some(record),
            ClaimLookup::Seen(position) => match self.claimants.record_of(position) {
                Some(record) => Some(record),
                None if self.claimants.is_full() => return Err(CALL_FULL),
                None => {
                    self.wait = Some(ClaimWait::Read { record: self.record.offset, position });
                    return Ok(Claim::Busy);
                }
            },
            ClaimLookup::Held | ClaimLookup::Full => return Ok(Claim::Busy),
        };
        if self.results.len() < CLAIMS_RECORDED_MAX {
            self.results.push((fingerprint.hash(), claimant));
        }
        Ok(claimant
            .map_or(Claim::First, |by| Claim::Seen(self.claimants.name(by.partition, by.offset))))
    }

    fn take_wait(&mut self) -> ClaimWait {
        self.wait.take().expect("only a claim makes a call wait")
    }
}
