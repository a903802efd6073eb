//! The idempotency keys that a replayed module sees.
//!
//! If a repair makes a failed payment succeed, and the customer has meanwhile paid again with the same key, the payment
//! must not count twice. So a replay cannot decide claims in the order of time, as a lane does:
//!
//! - An attempt that took effect in the lane gets its recorded results.
//! - For any other attempt, **a key is taken if another record took effect with it within the window, before or after**.
//! - A sender may have given up on a failed record, and sent it again after the window. So a failed record is a *probable
//!   duplicate*, and is not repaired, if any later record took effect with its key, or a repair has given the key to another.
//!
//! Looking a key up may read days of history, which takes longer than a call may. So a call is optimistic: it gets the
//! recorded result, or else the key, and the lookup follows the call. If another record turns out to own the key, the
//! call is *contested*, and is made again. Because the first call gets the recorded results, an unchanged module fails in
//! the same way as it did in the lane.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{ConsumerSpec, RecordSource, Timestamp, TopicId};
use logmill_runtime::lanes::call::Consumer;
use logmill_runtime::lanes::claims::HELD_OVERHEAD_BYTES;
use logmill_runtime::lanes::store::{CALL_FULL, CallClaims, ClaimCheck, ClaimWait};
use logmill_runtime::limits::CLAIMS_CALL_BYTES_MAX;
use logmill_state::database::Database;
use logmill_state::fingerprints::Fingerprint;
use logmill_state::internal::{RecordPosition, RecordedAttempt, RecordedClaim};
use logmill_state::keys::KeyWindow;
use logmill_wasm::{CancelFlag, Claim, StateLimitExceeded};
use logmill_wire::Decision;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Result;
use super::compare::OriginalAttempt;
use super::history::{HistoryReader, RecordedCommit, takes_effect};
use super::job::Job;
use super::spill::SpillMap;
use crate::{Error, StateError};

/// A record that took effect with an idempotency key, and the time when it did.
pub(super) type ClaimOwner = (RecordPosition, Timestamp);

/// The owners of all idempotency keys, as one replayed version sees them. All its lanes share this.
#[derive(Default)]
pub(super) struct ClaimOwners {
    /// The version's idempotency window.
    pub(super) window_ms: u64,
    /// The numbers of the versions with other idempotency settings. Their recorded results say nothing about the keys
    /// that the broker would claim for the replayed version.
    incomparable_versions: BTreeSet<u32>,
    index: Mutex<OwnerIndex>,
    /// The keys that the replay has claimed, by time and hash. Changed only while the index is locked.
    new: SpillMap<NewClaim>,
    /// The keys of the failed records that were found to be no probable duplicates, by time and hash. A lane that takes
    /// one of them outdates that finding. Changed only while the index is locked.
    watched: SpillMap<NewClaim>,
}

/// A key that a replayed call has claimed.
#[derive(Serialize, Deserialize)]
struct NewClaim {
    key: Bytes,
    owner: ClaimOwner,
}

/// Finds the owners of a key.
#[derive(Default)]
struct OwnerIndex {
    /// By [`Fingerprint::hash`], the owners whose claims in a lane have left the window.
    expired: SpillMap<Vec<ClaimOwner>>,
    /// By [`Fingerprint::hash`], the owners that got their key from this replay or from an earlier repair.
    replayed: SpillMap<Vec<ClaimOwner>>,
    /// `None` in a module test and in a trial.
    deployment: Option<DeploymentClaims>,
}

/// The claims that the deployment's lanes have made. Recent ones are in memory, and older ones are read from decisions.
struct DeploymentClaims {
    db: Arc<Database>,
    /// The claims within the window; `None` if the deployment was deleted.
    live: Option<Arc<KeyWindow>>,
    /// Positioned at the first commit whose claims are not in the index yet.
    history: HistoryReader,
    /// Extracts the key that the broker claims for a record. `None` if only the module claims keys.
    consumer: Option<Consumer>,
    stop: CancelFlag,
}

impl ClaimOwners {
    /// Creates the owners for a replay whose attempts were all made `since` a time.
    pub(super) fn new(
        job: &Job,
        settings: &ConsumerSpec,
        consumer: Consumer,
        since: Timestamp,
    ) -> Result<Self> {
        let Job { db, record, store, stop, .. } = job;
        let window_ms = settings.idempotency_window_ms;

        let mut incomparable_versions = BTreeSet::new();
        for (number, version) in db.views.catalog().stored_versions(&record.name) {
            if let Some(other) = version.settings.consumer()
                && (other.idempotency != settings.idempotency
                    || other.idempotency_scope != settings.idempotency_scope)
            {
                incomparable_versions.insert(number);
            }
        }

        let deployment = DeploymentClaims {
            db: Arc::clone(db),
            live: db.keys.claims(store.deployment()),
            history: HistoryReader::since(job, since.minus_ms(window_ms))?,
            consumer: if settings.idempotency.is_none() { None } else { Some(consumer) },
            stop: stop.clone(),
        };
        let index = OwnerIndex {
            expired: SpillMap::new(db),
            replayed: SpillMap::new(db),
            deployment: Some(deployment),
        };
        Ok(Self {
            window_ms,
            incomparable_versions,
            index: Mutex::new(index),
            new: SpillMap::new(db),
            watched: SpillMap::new(db),
        })
    }

    /// Creates the owners for a module that runs without a deployment, so that no key is taken at first.
    pub(super) fn empty(window_ms: u64) -> Self {
        Self { window_ms, ..Self::default() }
    }

    /// Adds a claim of an earlier repair, by the [hash](Fingerprint::hash) of its key.
    pub(super) fn add_earlier(&self, hash: u64, owner: ClaimOwner) -> Result<()> {
        self.index.lock().add(hash, owner)
    }

    /// Passes each key that the replay has claimed to `visit`.
    ///
    /// # Errors
    ///
    /// [`Error::Outdated`] if a lane has claimed one of them since.
    pub(super) fn each_new(
        &self,
        mut visit: impl FnMut(Bytes, ClaimOwner) -> Result<()>,
    ) -> Result<()> {
        for claim in self.new.values(&[]) {
            let NewClaim { key, owner: (record, time) } = claim?;
            let owners = self.index.lock().find(self, Fingerprint::from_key(&key), time)?;
            if owners.iter().any(|other| *other != record) {
                return Err(Error::Outdated);
            }
            visit(key, (record, time))?;
        }
        Ok(())
    }

    /// Checks that no failed record has become a probable duplicate since it was replayed.
    ///
    /// # Errors
    ///
    /// [`Error::Outdated`] if a lane has claimed the key of one.
    pub(super) fn check_watched_keys(&self) -> Result<()> {
        for claim in self.watched.values(&[]) {
            let NewClaim { key, owner } = claim?;
            if self.index.lock().is_taken_later_in_lane(self, Fingerprint::from_key(&key), owner)? {
                return Err(Error::Outdated);
            }
        }
        Ok(())
    }
}

impl OwnerIndex {
    fn add(&self, hash: u64, owner: ClaimOwner) -> Result<()> {
        self.replayed.update(&[hash], |owners| owners.push(owner))
    }

    fn replayed_owners(&self, key: Fingerprint) -> Result<Vec<ClaimOwner>> {
        Ok(self.replayed.get(&[key.hash()])?.unwrap_or_default())
    }

    /// The records that took effect with a key less than a window before or after the time `now`.
    fn find(
        &mut self,
        version: &ClaimOwners,
        key: Fingerprint,
        now: Timestamp,
    ) -> Result<Vec<RecordPosition>> {
        let mut owners = self.replayed_owners(key)?;
        owners.extend(self.lane_owners(version, key, now, now.plus_ms(version.window_ms))?);
        owners.retain(|(_, time)| time.0.abs_diff(now.0) < version.window_ms);
        Ok(owners.into_iter().map(|(record, _)| record).collect())
    }

    /// Whether a lane has let another record take effect with a key, at any time after this one was handled.
    fn is_taken_later_in_lane(
        &mut self,
        version: &ClaimOwners,
        key: Fingerprint,
        (record, handled): ClaimOwner,
    ) -> Result<bool> {
        let owners = self.lane_owners(version, key, handled, Timestamp(u64::MAX))?;
        Ok(owners.iter().any(|(other, time)| *other != record && *time > handled))
    }

    /// The owners that got a key in a lane. They include all from a window before the time `now` up to the time `until`.
    fn lane_owners(
        &mut self,
        version: &ClaimOwners,
        key: Fingerprint,
        now: Timestamp,
        until: Timestamp,
    ) -> Result<Vec<ClaimOwner>> {
        let mut live_owner = None;
        if let Some(deployment) = &mut self.deployment {
            // In this order, a claim that leaves the window in between is not missed.
            live_owner = deployment.live_owner(key, now);
            deployment.read_expired(version, &self.expired, until)?;
        }

        let mut owners = self.expired.get(&[key.hash()])?.unwrap_or_default();
        owners.extend(live_owner);
        Ok(owners)
    }
}

impl DeploymentClaims {
    fn live_owner(&self, key: Fingerprint, now: Timestamp) -> Option<ClaimOwner> {
        let claim = self.live.as_ref()?.get(key, now)?;
        Some((claim.record, claim.time))
    }

    /// Adds the claims that have left the live window to `expired`, as far as they were made `until` a time.
    fn read_expired(
        &mut self,
        version: &ClaimOwners,
        expired: &SpillMap<Vec<ClaimOwner>>,
        until: Timestamp,
    ) -> Result<()> {
        let Some(live) = &self.live else { return Ok(()) };
        let until = until.min(self.db.entry_time().minus_ms(live.window_ms()));
        while let Some(commit) =
            self.history.next_commit(None, |envelope| envelope.append_ts <= until)?
        {
            if self.stop.is_canceled() {
                return Err(StateError::ShuttingDown.into());
            }
            let is_comparable = !version.incomparable_versions.contains(&commit.decisions.version);
            for attempt in
                commit.decisions.attempts().filter(|attempt| takes_effect(attempt.decision))
            {
                let declared =
                    if is_comparable { self.declared_key(&commit, &attempt)? } else { None };
                let acquired = attempt.claims.iter().filter(|claim| claim.claimant().is_none());
                for hash in acquired.map(|claim| claim.key).chain(declared) {
                    expired
                        .update(&[hash], |all| all.push((attempt.position, commit.append_ts)))?;
                }
            }
        }
        Ok(())
    }

    /// The hash of the key that the broker claimed in an attempt. Decisions omit it, since it follows from the record.
    fn declared_key(
        &mut self,
        commit: &RecordedCommit,
        attempt: &RecordedAttempt<'_>,
    ) -> Result<Option<u64>> {
        let Some(consumer) = &self.consumer else { return Ok(None) };
        if commit.is_timer(attempt) {
            return Ok(None);
        }
        let stored = self.history.record(attempt.dead_letter.unwrap_or(attempt.position))?;
        let key = stored.and_then(|stored| consumer.claimed_key(&stored.record));
        Ok(key.map(|key| Fingerprint::from_key(&key).hash()))
    }
}

/// Which of the keys that a call has claimed are looked up after it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClaimLookup {
    /// The call takes effect. All its keys are looked up, and it acquires them unless one is taken.
    Acquire,
    /// The call has no effect, but all its keys are looked up, to find out whether its record is a duplicate.
    AllKeys,
    /// The call has no effect, and keys that were free in the lane's attempt count as free.
    UnrecordedKeys,
}

/// The claims of one version's calls in one lane.
pub(super) struct ReplayClaims {
    pub(super) owners: Arc<ClaimOwners>,
    /// Names the topic of a key's owner for the module.
    topic_name: Box<dyn Fn(TopicId) -> String + Send>,
    /// The current record, and the time at which it is handled.
    call: Option<ClaimOwner>,
    recorded: RecordedResults,
    /// The keys that the current call has got without a lookup.
    tentative: HashMap<Fingerprint, TentativeClaim>,
    /// The size of those keys, in bytes.
    tentative_bytes: usize,
    /// The keys that lookups have found taken during the current attempt, with their owners.
    taken: HashMap<Fingerprint, RecordPosition>,
    /// Whether any key was acquired, so that later records depend on earlier ones.
    pub(super) has_new: bool,
}

/// The results that the lane got in the current attempt. Empty if it did not make that attempt.
#[derive(Default)]
struct RecordedResults {
    /// For the key that the broker claims. `None` if the lane's version had other idempotency settings.
    declared: Option<ClaimCheck>,
    /// For the keys that the module claimed itself.
    by_module: Vec<RecordedClaim>,
    /// Whether the attempt took effect, so that the keys that were free are its own.
    took_effect: bool,
}

struct TentativeClaim {
    key: Bytes,
    prior: PriorResult,
}

/// What the lane's attempt shows about a key, if it did not find it taken.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PriorResult {
    Free,
    /// The lane did not claim this key.
    Unknown,
}

impl ReplayClaims {
    pub(super) fn new(
        owners: Arc<ClaimOwners>,
        topic_name: impl Fn(TopicId) -> String + Send + 'static,
    ) -> Self {
        Self {
            owners,
            topic_name: Box::new(topic_name),
            call: None,
            recorded: RecordedResults::default(),
            tentative: HashMap::new(),
            tentative_bytes: 0,
            taken: HashMap::new(),
            has_new: false,
        }
    }

    /// Begins an attempt. Its calls get the results of the `original` one, if the lane has made it.
    pub(super) fn expect(&mut self, original: Option<&OriginalAttempt>) {
        self.taken.clear();
        let recorded = &mut self.recorded;
        recorded.declared = None;
        recorded.by_module.clear();
        recorded.took_effect = false;
        let Some(original) = original else { return };

        if !self.owners.incomparable_versions.contains(&original.commit.decisions.version) {
            recorded.declared = Some(match original.decision {
                Decision::Duplicate => ClaimCheck::Duplicate,
                _ => ClaimCheck::First,
            });
        }
        recorded.by_module.extend(&original.claims);
        recorded.took_effect = takes_effect(original.decision);
    }

    /// Looks up the keys of a call that has ended. Returns whether another record owns one. The call must then be made
    /// again, and will find that key taken.
    pub(super) fn is_contested(&mut self, lookup: ClaimLookup) -> Result<bool> {
        let Some((record, now)) = self.call else { return Ok(false) };
        if self.tentative.is_empty() {
            return Ok(false);
        }

        // The lock keeps two lanes from acquiring one key.
        let mut index = self.owners.index.lock();
        let taken_before = self.taken.len();
        let mut free = Vec::new();
        for (&fingerprint, TentativeClaim { key, prior }) in &self.tentative {
            if lookup == ClaimLookup::UnrecordedKeys && *prior == PriorResult::Free {
                continue;
            }
            let owners = index.find(&self.owners, fingerprint, now)?;
            if owners.is_empty() {
                free.push((fingerprint.hash(), key));
            } else if !owners.contains(&record) {
                self.taken.insert(fingerprint, owners[0]);
            }
        }
        if self.taken.len() > taken_before {
            return Ok(true);
        }

        if lookup == ClaimLookup::Acquire {
            for (hash, key) in free {
                index.add(hash, (record, now))?;
                let claim = NewClaim { key: key.clone(), owner: (record, now) };
                self.owners.new.insert(&[now.0, hash], &claim)?;
                self.has_new = true;
            }
        }
        Ok(false)
    }

    /// Whether the failed record of a call that has ended is a probable duplicate. If not, its keys are
    /// [watched](ClaimOwners::check_watched_keys) from now on.
    pub(super) fn is_probable_duplicate(&self) -> Result<bool> {
        let Some(owner @ (record, now)) = self.call else { return Ok(false) };
        let mut index = self.owners.index.lock();
        // Another lane may have acquired a key within the window since this call's lookup. That makes the record a certain
        // duplicate, which the lookup that acquires its keys finds out.
        let is_outside_window = |(other, time): &ClaimOwner| {
            *other != record && time.0.abs_diff(now.0) >= self.owners.window_ms
        };
        for &key in self.tentative.keys() {
            if index.replayed_owners(key)?.iter().any(is_outside_window)
                || index.is_taken_later_in_lane(&self.owners, key, owner)?
            {
                return Ok(true);
            }
        }

        for (fingerprint, TentativeClaim { key, .. }) in &self.tentative {
            let claim = NewClaim { key: key.clone(), owner };
            self.owners.watched.insert(&[now.0, fingerprint.hash()], &claim)?;
        }
        Ok(false)
    }

    /// Returns the owner of a key, if one is known. Otherwise gives the key to the call.
    fn try_claim(&mut self, key: Bytes, prior: PriorResult) -> Option<RecordPosition> {
        if prior == PriorResult::Free && self.recorded.took_effect {
            return None;
        }
        let fingerprint = Fingerprint::from_key(&key);
        if let Some(owner) = self.taken.get(&fingerprint) {
            return Some(*owner);
        }
        if prior == PriorResult::Unknown
            && let Some(owner) = self.owner_in_memory(fingerprint)
        {
            return Some(owner);
        }

        let bytes = HELD_OVERHEAD_BYTES + key.len();
        if self.tentative.insert(fingerprint, TentativeClaim { key, prior }).is_none() {
            self.tentative_bytes += bytes;
        }
        None
    }

    /// Looks a key up during the call if there is no history to read. A module test thus never makes a call twice.
    fn owner_in_memory(&self, key: Fingerprint) -> Option<RecordPosition> {
        let (record, now) = self.call?;
        let mut index = self.owners.index.try_lock()?;
        if index.deployment.is_some() {
            return None;
        }
        // After an error, the lookup that follows the call reports it.
        let owners = index.find(&self.owners, key, now).ok()?;
        if owners.contains(&record) { None } else { owners.first().copied() }
    }
}

impl CallClaims for ReplayClaims {
    fn begin(&mut self, record: RecordPosition, now: Timestamp) {
        self.call = Some((record, now));
        self.tentative.clear();
        self.tentative_bytes = 0;
    }

    fn claim_declared(&mut self, key: Bytes) -> ClaimCheck {
        let prior = match self.recorded.declared {
            Some(ClaimCheck::Duplicate) => return ClaimCheck::Duplicate,
            Some(_) => PriorResult::Free,
            None => PriorResult::Unknown,
        };
        match self.try_claim(key, prior) {
            Some(_) => ClaimCheck::Duplicate,
            None => ClaimCheck::First,
        }
    }

    fn claim(&mut self, key: Bytes) -> Result<Claim, StateLimitExceeded> {
        let hash = Fingerprint::from_key(&key).hash();
        let owner = match self.recorded.by_module.iter().find(|claim| claim.key == hash) {
            Some(recorded) => {
                recorded.claimant().or_else(|| self.try_claim(key, PriorResult::Free))
            }
            None => self.try_claim(key, PriorResult::Unknown),
        };
        match owner {
            Some(RecordPosition { partition, offset }) => Ok(Claim::Seen(RecordSource {
                topic: (self.topic_name)(partition.topic),
                partition: partition.index,
                offset,
            })),
            None if self.tentative_bytes > CLAIMS_CALL_BYTES_MAX => Err(CALL_FULL),
            None => Ok(Claim::First),
        }
    }

    fn take_wait(&mut self) -> ClaimWait {
        unreachable!("no claim of a replay is busy")
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{Offset, PartitionId};

    use super::*;

    fn at(offset: u64) -> RecordPosition {
        RecordPosition { partition: PartitionId::new(TopicId(99), 0), offset: Offset(offset) }
    }

    fn claims() -> ReplayClaims {
        ReplayClaims::new(Arc::new(ClaimOwners::empty(10)), |_| "in".to_owned())
    }

    /// Makes a call that succeeds, at the time of its offset.
    fn claim(claims: &mut ReplayClaims, offset: u64, key: &'static str) -> Claim {
        claims.expect(None);
        claims.begin(at(offset), Timestamp(offset));
        let mut claim = claims.claim(key.into()).unwrap();
        if claims.is_contested(ClaimLookup::Acquire).unwrap() {
            claims.begin(at(offset), Timestamp(offset));
            claim = claims.claim(key.into()).unwrap();
        }
        claim
    }

    #[test]
    fn a_key_is_taken_for_other_records_within_the_window_in_both_directions() {
        let claims = &mut claims();
        let seen =
            Claim::Seen(RecordSource { topic: "in".into(), partition: 0, offset: Offset(20) });
        assert_eq!(claim(claims, 20, "a"), Claim::First);
        for offset in [11, 29] {
            assert_eq!(claim(claims, offset, "a"), seen);
        }
        for (offset, key) in [(20, "a"), (21, "b"), (10, "a"), (30, "a")] {
            assert_eq!(claim(claims, offset, key), Claim::First);
        }
    }

    #[test]
    fn a_failed_attempt_keeps_its_result_until_it_succeeds() {
        let claims = &mut claims();
        claim(claims, 2, "a");
        claims.recorded.declared = Some(ClaimCheck::First);
        for (lookup, is_contested) in
            [(ClaimLookup::UnrecordedKeys, false), (ClaimLookup::Acquire, true)]
        {
            claims.begin(at(1), Timestamp(1));
            assert_eq!(claims.claim_declared("a".into()), ClaimCheck::First);
            assert_eq!(claims.is_contested(lookup).unwrap(), is_contested);
        }
        assert_eq!(claims.claim_declared("a".into()), ClaimCheck::Duplicate);
    }

    #[test]
    fn a_repair_finds_that_a_record_which_still_fails_is_a_duplicate_but_claims_nothing_for_it() {
        let claims = &mut claims();
        claim(claims, 2, "taken");
        for (key, is_contested) in [("taken", true), ("free", false)] {
            claims.expect(None);
            claims.recorded.declared = Some(ClaimCheck::First);
            claims.begin(at(1), Timestamp(1));
            assert_eq!(claims.claim_declared(key.into()), ClaimCheck::First);
            assert_eq!(claims.is_contested(ClaimLookup::AllKeys).unwrap(), is_contested, "{key}");
        }
        assert_eq!(claim(claims, 3, "free"), Claim::First);
    }

    #[test]
    fn a_failed_record_is_a_probable_duplicate_if_the_replay_has_given_its_key_to_another() {
        let claims = &mut claims();
        claim(claims, 50, "a");
        for (offset, key, expected) in [(20, "a", true), (80, "a", true), (80, "b", false)] {
            claims.expect(None);
            claims.begin(at(offset), Timestamp(offset));
            assert_eq!(claims.claim(key.into()), Ok(Claim::First));
            assert!(
                !claims.is_contested(ClaimLookup::AllKeys).unwrap(),
                "it is outside the window"
            );
            assert_eq!(claims.is_probable_duplicate().unwrap(), expected, "{key} at {offset}");
        }
    }

    #[test]
    fn a_key_that_another_lane_acquires_between_two_lookups_makes_a_certain_duplicate() {
        let claims = &mut claims();
        let other_lane = &mut ReplayClaims::new(Arc::clone(&claims.owners), |_| "in".to_owned());
        claims.begin(at(1), Timestamp(1));
        assert_eq!(claims.claim("a".into()), Ok(Claim::First));
        assert!(!claims.is_contested(ClaimLookup::AllKeys).unwrap());

        assert_eq!(claim(other_lane, 2, "a"), Claim::First);
        assert!(!claims.is_probable_duplicate().unwrap());
        assert!(claims.is_contested(ClaimLookup::Acquire).unwrap());
    }

    #[test]
    fn the_claim_limit_of_a_call_applies() {
        let claims = &mut claims();
        claims.begin(at(1), Timestamp(1));
        assert_eq!(claims.claim(vec![0; CLAIMS_CALL_BYTES_MAX].into()), Err(CALL_FULL));
        assert_eq!(claim(claims, 2, "a"), Claim::First);
    }
}
