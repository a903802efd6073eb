//! Buffers the idempotency keys that a run claims, on top of the claims of its deployment.
//!
//! An *invocation* passes one record to the module, and a *run* is a sequence of invocations that
//! share a commit. A claimed key is *held* until that commit is durable. While a record waits for
//! an unsafe HTTP call, its keys are *reserved* for it instead.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{Offset, PartitionId, RecordSource, Timestamp};
use logmill_state::database::Database;
use logmill_state::fingerprints::Fingerprint;
use logmill_state::internal::{DecisionsRecord, RecordPosition};
use logmill_wasm::{Claim, StateLimitExceeded};

use super::CallClaims;
use crate::lanes::claims::{ClaimLookup, ClaimTime, Claims, HeldKeys};
use crate::limits::{CLAIMS_CALL_BYTES_MAX, CLAIMS_RECORDED_MAX};

/// The error for an invocation that claims more bytes of keys than it may.
pub const CALL_FULL: StateLimitExceeded = StateLimitExceeded {
    what: "keys claimed in one call",
    bytes_max: CLAIMS_CALL_BYTES_MAX as u64,
};

/// Whether a record is the first one with its idempotency key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClaimCheck {
    First,
    Duplicate,
    /// The result is not known until this condition is met.
    Waits(ClaimWait),
}

/// The condition that a record waits for before it can claim a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ClaimWait {
    /// The record of another lane that holds this key must be settled.
    Key(Fingerprint),
    /// The memory budget for keys is exhausted, so old claims must expire.
    Room,
}

/// The idempotency keys that the current run and its current invocation have claimed.
pub(crate) struct ClaimBuffer {
    claims: Arc<Claims>,
    db: Arc<Database>,
    /// The first partition of the lane, which identifies it.
    lane: PartitionId,
    /// The keys that are held for the run and for the current invocation.
    held: HeldKeys,
    /// The position of the current record.
    record: RecordPosition,
    time: ClaimTime,
    /// Whether the current record may claim again the keys that were committed for this same record
    /// when it became a dead letter after an HTTP call that may have had an effect. See
    /// [`CallClaims::pass_own_claims`].
    passes_own_claims: bool,
    /// The condition to wait for, after a claim could not be decided because another lane holds its
    /// key, or because there is no memory for it.
    wait: Option<ClaimWait>,
    /// The results of the module's claims in the current invocation: the hash of each key, and the
    /// record that had already claimed it, if any.
    results: Vec<(u64, Option<RecordPosition>)>,
}

impl ClaimBuffer {
    pub(super) fn new(claims: Arc<Claims>, db: Arc<Database>, lane: PartitionId) -> Self {
        let held = HeldKeys::none(Arc::clone(&claims), lane);
        let record = RecordPosition { partition: lane, offset: Offset::ZERO };
        Self {
            db,
            lane,
            held,
            record,
            time: ClaimTime::default(),
            passes_own_claims: false,
            wait: None,
            results: Vec::new(),
            claims,
        }
    }

    /// Sets the [arrival](ClaimTime::arrival) of the record whose invocation begins next.
    pub(crate) fn set_arrival(&mut self, arrival: Timestamp) {
        self.time.arrival = arrival;
    }

    pub(super) fn deployment_claims(&self) -> &Arc<Claims> {
        &self.claims
    }

    /// Releases the keys of the current invocation, and forgets the results of its claims.
    pub(super) fn release(&mut self) {
        self.held.release_invocation_keys();
        self.results.clear();
    }

    /// Releases the keys of the current invocation, but keeps the results of its claims for its
    /// decision.
    pub(super) fn release_keys(&mut self) {
        self.held.release_invocation_keys();
    }

    /// Adds the current invocation's keys to `reserved`. They stay held until the run is durable,
    /// but are not committed.
    pub(super) fn reserve_invocation_keys(&mut self, reserved: &mut Vec<Fingerprint>) {
        let known: HashSet<Fingerprint> = reserved.iter().copied().collect();
        reserved.extend(
            self.held.reserve_invocation_keys().into_iter().filter(|key| !known.contains(key)),
        );
    }

    /// Adds the current invocation's keys, and those that are `reserved` for its record, to the
    /// run's commit. Returns their size in bytes.
    pub(super) fn commit_reserved(&mut self, reserved: &[Fingerprint]) -> usize {
        for key in reserved {
            self.held.try_claim_fingerprint(*key, self.record, self.time);
        }
        self.held.keep()
    }

    /// Adds the key of a refused call to the run's commit as a claim, which outlasts the host's memory
    /// of it. No record is its claimant, so no repair frees it. Returns its size in bytes.
    pub(super) fn use_up(&mut self, call_key: Fingerprint) -> usize {
        let nobody = RecordPosition { offset: RecordSource::NO_OFFSET, ..self.record };
        self.held.try_claim_fingerprint(call_key, nobody, self.time.now.into());
        self.held.keep()
    }

    /// Adds the results of the current invocation's claims to the last of the `decisions`, so that
    /// a replay can repeat them.
    pub(super) fn record_results(&self, decisions: &mut DecisionsRecord) {
        for (key, claimant) in &self.results {
            decisions.push_claim(*key, *claimant);
        }
    }

    fn try_claim(&mut self, key: &[u8]) -> (Fingerprint, ClaimLookup) {
        let (fingerprint, lookup) = self.held.try_claim(key, self.record, self.time);
        match lookup {
            ClaimLookup::Seen(owner) if self.passes_own_claims && owner == self.record => {
                return (fingerprint, ClaimLookup::Own);
            }
            ClaimLookup::Held => self.wait = Some(ClaimWait::Key(fingerprint)),
            ClaimLookup::Full => self.wait = Some(ClaimWait::Room),
            _ => {}
        }
        (fingerprint, lookup)
    }

    /// Adds the current invocation's keys to the run's commit. Returns their size in bytes.
    pub(super) fn keep(&mut self) -> usize {
        self.held.keep()
    }

    /// Takes the keys of the run for its commit; `None` if there are none.
    pub(super) fn take(&mut self) -> Option<HeldKeys> {
        self.held.release_invocation_keys();
        let none = HeldKeys::none(Arc::clone(&self.claims), self.lane);
        let held = std::mem::replace(&mut self.held, none);
        (!held.is_empty()).then_some(held)
    }
}

impl CallClaims for ClaimBuffer {
    fn begin(&mut self, record: RecordPosition, now: Timestamp) {
        let now = now.max(self.db.views.time());
        self.release();
        self.record = record;
        self.time = ClaimTime { arrival: self.time.arrival.min(now), now };
        self.wait = None;
        self.passes_own_claims = false;
    }

    fn pass_own_claims(&mut self) {
        self.passes_own_claims = true;
    }

    fn is_used_up(&self, call_key: Fingerprint) -> bool {
        self.claims.is_taken(call_key, self.time.now)
    }

    fn claim_declared(&mut self, key: Bytes) -> ClaimCheck {
        match self.try_claim(&key).1 {
            ClaimLookup::First | ClaimLookup::Own => ClaimCheck::First,
            ClaimLookup::Seen(_) => ClaimCheck::Duplicate,
            ClaimLookup::Held | ClaimLookup::Full => ClaimCheck::Waits(self.take_wait()),
        }
    }

    fn claim(&mut self, key: Bytes) -> Result<Claim, StateLimitExceeded> {
        let (fingerprint, lookup) = self.try_claim(&key);
        let claimant = match lookup {
            ClaimLookup::First if self.held.invocation_bytes() > CLAIMS_CALL_BYTES_MAX => {
                return Err(CALL_FULL);
            }
            ClaimLookup::First | ClaimLookup::Own => None,
            ClaimLookup::Seen(record) => Some(record),
            ClaimLookup::Held | ClaimLookup::Full => return Ok(Claim::Busy),
        };
        if self.results.len() < CLAIMS_RECORDED_MAX {
            self.results.push((fingerprint.hash(), claimant));
        }
        let Some(RecordPosition { partition, offset }) = claimant else { return Ok(Claim::First) };
        let topic = self.db.views.catalog().display_topic(partition.topic);
        Ok(Claim::Seen(RecordSource { topic, partition: partition.index, offset }))
    }

    fn take_wait(&mut self) -> ClaimWait {
        self.wait.take().expect("only a claim makes a call wait")
    }
}
