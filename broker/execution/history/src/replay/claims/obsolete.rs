//! The claims that only an earlier version has made.
//!
//! A claim is *obsolete* if an earlier version made it for a record, and the replayed version does
//! not. It would make a duplicate of the record that rightly has the key, so the replay *frees* it,
//! and a repair then releases it in the lanes. It is kept only if an HTTP request of its record may
//! have arrived, since the next record with the key could repeat that effect.
//!
//! A claim is found to be obsolete when its record is replayed, which may be after it has blocked
//! another record. A repair then starts again, with the claim freed from the beginning.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use logmill_model::Timestamp;
use logmill_state::database::Database;
use logmill_state::fingerprints::Fingerprint;
use logmill_state::internal::RecordPosition;
use logmill_state::keys::KeyWindow;
use serde::{Deserialize, Serialize};

use super::{Claimant, claim_key};
use crate::Error;
use crate::replay::Result;
use crate::spill::{SpillMap, key_of};

/// The obsolete claims that a replay has found. While lanes are being replayed, it is changed only
/// under the lock of the index of claimants.
#[derive(Default)]
pub(in crate::replay) struct ObsoleteClaims {
    /// The idempotency window, in milliseconds.
    window_ms: u64,
    /// The claims, by hash and record.
    claims: SpillMap<ObsoleteClaim>,
    /// The keys that replayed calls have found taken, by hash and the call's record.
    found_taken: SpillMap<FoundTaken>,
    /// The freed claims that the lanes had when they were last searched, by hash and record.
    live: SpillMap<(Fingerprint, RecordPosition)>,
    /// Whether a claim was freed since that search.
    needs_search: AtomicBool,
}

/// A claim that the replayed version does not make.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct ObsoleteClaim {
    /// The [hash](Fingerprint::hash) of the key.
    pub(super) hash: u64,
    pub(super) claimant: Claimant,
    pub(super) fate: ClaimFate,
    /// Whether the record fails now. A record that it blocks is then a true duplicate.
    pub(super) is_of_failure: bool,
}

/// Whether an obsolete claim still counts, which depends on the HTTP requests of its record.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ClaimFate {
    /// The record has sent an unsafe call.
    Kept,
    /// The record has made requests without a response, and not all are known to be withdrawn.
    KeptUnlessWithdrawn,
    /// The record has made no request.
    Freed,
    /// The repair withdraws all requests of the record before they arrive.
    FreedByWithdrawal,
    /// An earlier repair has freed the claim, so the lanes no longer have it.
    Released,
}

/// A key that a replayed call has found taken.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct FoundTaken {
    pub(super) hash: u64,
    pub(super) call: Claimant,
    /// The record that has the key, if the call has looked it up.
    pub(super) by: Option<RecordPosition>,
}

/// The numbers of calls that have found a key taken by an obsolete claim of another record.
#[derive(Default)]
pub(in crate::replay) struct Blocked {
    /// The claim is kept.
    pub(in crate::replay) by_kept: u64,
    /// The claim was freed only afterward.
    pub(in crate::replay) by_freed: u64,
}

impl ClaimFate {
    fn is_freed(self) -> bool {
        !matches!(self, Self::Kept | Self::KeptUnlessWithdrawn)
    }

    fn is_freed_by_this_replay(self) -> bool {
        self.is_freed() && self != Self::Released
    }
}

impl ObsoleteClaims {
    pub(super) fn new(db: &Database, window_ms: u64) -> Self {
        Self {
            window_ms,
            claims: SpillMap::new(db),
            found_taken: SpillMap::new(db),
            live: SpillMap::new(db),
            needs_search: AtomicBool::new(false),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.claims.is_empty()
    }

    /// Adds a claim, unless it is already known to be freed.
    pub(super) fn add(&self, claim: &ObsoleteClaim) -> Result<()> {
        if self.is_freed(claim.hash, claim.claimant.record)? { Ok(()) } else { self.store(claim) }
    }

    fn store(&self, claim: &ObsoleteClaim) -> Result<()> {
        self.needs_search.fetch_or(claim.fate.is_freed_by_this_replay(), Relaxed);
        self.claims.insert(&claim_key(claim.hash, claim.claimant.record), claim)
    }

    /// Forgets a claim that its record makes after all. Returns its fate, if it was obsolete.
    pub(super) fn remove(&self, hash: u64, record: RecordPosition) -> Result<Option<ClaimFate>> {
        Ok(self.claims.remove(&claim_key(hash, record))?.map(|claim| claim.fate))
    }

    pub(super) fn note_taken(&self, taken: &FoundTaken) -> Result<()> {
        self.found_taken.insert(&claim_key(taken.hash, taken.call.record), taken)
    }

    /// Whether a record's claim of the key with this hash is freed.
    pub(super) fn is_freed(&self, hash: u64, record: RecordPosition) -> Result<bool> {
        Ok(self.claims.get(&claim_key(hash, record))?.is_some_and(|claim| claim.fate.is_freed()))
    }

    /// Whether a freed claim of the key with this hash was made within a window of `time`.
    pub(super) fn has_freed(&self, hash: u64, time: Timestamp) -> Result<bool> {
        for claim in self.claims.values(&[hash]) {
            let claim = claim?;
            if claim.fate.is_freed() && claim.claimant.is_within(self.window_ms, time) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Frees the claims that the `previous` computation of the same repair has freed.
    pub(in crate::replay) fn inherit(&self, previous: &Self) -> Result<()> {
        previous.freed().try_for_each(|claim| self.add(&claim?))
    }

    fn freed(&self) -> impl Iterator<Item = Result<ObsoleteClaim>> {
        let claims = self.claims.values(&[]);
        claims.filter(|claim| !matches!(claim, Ok(claim) if !claim.fate.is_freed_by_this_replay()))
    }

    /// Frees the claims of the records whose requests are all withdrawn. `withdrawn` maps such a
    /// record to `true`, and one with a retracted request that may have arrived to `false`.
    ///
    /// # Errors
    ///
    /// [`Error::Outdated`] if a request may have arrived since its record's claims were freed.
    pub(in crate::replay) fn apply_withdrawals(&self, withdrawn: &SpillMap<bool>) -> Result<()> {
        if withdrawn.is_empty() {
            return Ok(());
        }
        for claim in self.claims.values(&[]) {
            let claim = claim?;
            match (claim.fate, withdrawn.get(&key_of(claim.claimant.record))?) {
                (ClaimFate::KeptUnlessWithdrawn, Some(true)) => {
                    self.store(&ObsoleteClaim { fate: ClaimFate::FreedByWithdrawal, ..claim })?;
                }
                (ClaimFate::FreedByWithdrawal, Some(false)) => return Err(Error::Outdated),
                _ => {}
            }
        }
        Ok(())
    }

    /// Passes the hash and the claimant of each claim that this replay has freed to `visit`.
    pub(in crate::replay) fn for_each_freed(
        &self,
        mut visit: impl FnMut(u64, Claimant) -> Result<()>,
    ) -> Result<()> {
        self.freed().try_for_each(|claim| claim.and_then(|claim| visit(claim.hash, claim.claimant)))
    }

    /// Passes each key to `visit` that the lanes' `window` has at the time `now` for a freed claim.
    pub(super) fn for_each_live(
        &self,
        window: &KeyWindow,
        now: Timestamp,
        mut visit: impl FnMut(Fingerprint) -> Result<()>,
    ) -> Result<()> {
        // A release needs the whole fingerprint, of which the recorded attempts have only the hash.
        if self.needs_search.swap(false, Relaxed) {
            for key in window.scan() {
                let hash = key.fingerprint.hash();
                if self.is_freed(hash, key.record)? {
                    self.live
                        .insert(&claim_key(hash, key.record), &(key.fingerprint, key.record))?;
                }
            }
        }

        for claim in self.live.values(&[]) {
            let (key, record) = claim?;
            let is_live = window.get(key, now).is_some_and(|live| live.record == record);
            if is_live && self.is_freed(key.hash(), record)? {
                visit(key)?;
            }
        }
        Ok(())
    }

    /// Counts the kept claims that are still within the window at the time `now`.
    pub(in crate::replay) fn count_kept(&self, now: Timestamp) -> Result<u64> {
        let mut count = 0;
        for claim in self.claims.values(&[]) {
            let ObsoleteClaim { claimant, fate, .. } = claim?;
            count += u64::from(!fate.is_freed() && claimant.time.plus_ms(self.window_ms) > now);
        }
        Ok(count)
    }

    /// Counts the replayed calls that an obsolete claim has blocked.
    pub(in crate::replay) fn count_blocked(&self) -> Result<Blocked> {
        let mut blocked = Blocked::default();
        if self.claims.is_empty() {
            return Ok(blocked);
        }

        for taken in self.found_taken.values(&[]) {
            match self.blocker_of(&taken?)? {
                Some(claim) if claim.fate.is_freed() => blocked.by_freed += 1,
                Some(claim) if !claim.is_of_failure => blocked.by_kept += 1,
                _ => {}
            }
        }
        Ok(blocked)
    }

    /// Finds the obsolete claim because of which a call has found a key taken, if there is one.
    fn blocker_of(&self, taken: &FoundTaken) -> Result<Option<ObsoleteClaim>> {
        for claim in self.claims.values(&[taken.hash]) {
            let claim = claim?;
            let record = claim.claimant.record;
            if record != taken.call.record
                && taken.by.is_none_or(|by| by == record)
                && claim.claimant.is_within(self.window_ms, taken.call.time)
            {
                return Ok(Some(claim));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{Offset, PartitionId, TopicId};

    use super::*;

    fn claimant(offset: u64) -> Claimant {
        let partition = PartitionId::new(TopicId(99), 0);
        let record = RecordPosition { partition, offset: Offset(offset) };
        Claimant { record, time: Timestamp(offset) }
    }

    #[test]
    fn a_withdrawal_frees_a_claim_and_is_outdated_once_the_request_may_have_arrived() {
        let obsolete = ObsoleteClaims { window_ms: 10, ..ObsoleteClaims::default() };
        let withdrawn = SpillMap::default();
        for (hash, fate) in [(1, ClaimFate::KeptUnlessWithdrawn), (2, ClaimFate::Kept)] {
            let claimant = claimant(hash);
            obsolete.add(&ObsoleteClaim { hash, claimant, fate, is_of_failure: false }).unwrap();
            obsolete.note_taken(&FoundTaken { hash, call: self::claimant(5), by: None }).unwrap();
            withdrawn.insert(&key_of(claimant.record), &true).unwrap();
        }

        obsolete.apply_withdrawals(&withdrawn).unwrap();
        let Blocked { by_kept, by_freed } = obsolete.count_blocked().unwrap();
        assert_eq!((by_kept, by_freed, obsolete.count_kept(Timestamp(5)).unwrap()), (1, 1, 1));

        withdrawn.insert(&key_of(claimant(1).record), &false).unwrap();
        assert!(matches!(obsolete.apply_withdrawals(&withdrawn), Err(Error::Outdated)));
    }
}
