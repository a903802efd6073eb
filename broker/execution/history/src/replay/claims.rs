//! The claims that a replayed module sees.
//!
//! An attempt that took effect gets its recorded results. For any other, **a key is taken if another record took
//! effect with it within the window, before or after**. A failed attempt is first repeated with its recorded results,
//! so that an unchanged module fails again.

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
use logmill_state::internal::{RecordPosition, RecordedClaim};
use logmill_state::keys::KeyWindow;
use logmill_wasm::{CancelFlag, Claim, StateLimitExceeded};
use logmill_wire::Decision;
use parking_lot::Mutex;

use super::Result;
use super::compare::OriginalAttempt;
use super::history::{HistoryReader, takes_effect};
use super::job::Job;
use super::spill::SpillMap;
use crate::{Error, StateError};

/// A record that took effect with a key, and when.
pub(super) type ClaimOwner = (RecordPosition, Timestamp);

/// The owners of the idempotency keys, for one version in all lanes.
#[derive(Default)]
pub(super) struct ClaimOwners {
    pub(super) window_ms: u64,
    /// The versions with other idempotency settings, whose recorded results say nothing about this one's keys.
    others: BTreeSet<u32>,
    pub(super) index: Mutex<Index>,
    /// The keys that the replay has claimed. Changed only while the index is locked.
    new: SpillMap<(Bytes, ClaimOwner)>,
}

#[derive(Default)]
pub(super) struct Index {
    /// By [`Fingerprint::hash`]: the owners that the deployment's table lacks.
    known: SpillMap<Vec<ClaimOwner>>,
    /// `None` in a module test.
    deployment: Option<Deployment>,
}

/// The claims of the deployment. Those within its window are in memory; older ones are read from its history.
struct Deployment {
    db: Arc<Database>,
    /// None if the deployment was deleted.
    claims: Option<Arc<KeyWindow>>,
    history: HistoryReader,
    /// Extracts the keys that the broker claims, if it does.
    consumer: Option<Consumer>,
    stop: CancelFlag,
}

impl ClaimOwners {
    /// For a replay whose attempts were made `since` a time.
    pub(super) fn new(
        job: &Job,
        settings: &ConsumerSpec,
        consumer: Consumer,
        since: Timestamp,
    ) -> Result<Self> {
        let Job { db, record, store, stop, .. } = job;
        let window_ms = settings.idempotency_window_ms;
        let catalog = db.views.catalog();
        let differs = |other: &ConsumerSpec| {
            (&other.idempotency, other.idempotency_scope)
                != (&settings.idempotency, settings.idempotency_scope)
        };
        let others = catalog
            .stored_versions(&record.name)
            .filter(|(_, version)| version.settings.consumer().is_some_and(differs));
        let deployment = Deployment {
            db: Arc::clone(db),
            claims: db.keys.claims(store.deployment()),
            history: HistoryReader::since(job, since.minus_ms(window_ms))?,
            consumer: (!settings.idempotency.is_none()).then_some(consumer),
            stop: stop.clone(),
        };
        let index = Index { known: SpillMap::new(db), deployment: Some(deployment) };
        Ok(Self {
            window_ms,
            others: others.map(|(number, _)| number).collect(),
            new: SpillMap::new(db),
            index: Mutex::new(index),
        })
    }

    /// Without a deployment.
    pub(super) fn empty(window_ms: u64) -> Self {
        Self { window_ms, ..Self::default() }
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
            let (key, (record, time)) = claim?;
            let owners = self.index.lock().find(self, Fingerprint::from_key(&key), time)?;
            if owners.iter().any(|other| *other != record) {
                return Err(Error::Outdated);
            }
            visit(key, (record, time))?;
        }
        Ok(())
    }
}

impl Index {
    pub(super) fn add(&self, key: u64, owner: ClaimOwner) -> Result<()> {
        self.known.update(&[key], |owners| owners.push(owner))
    }

    /// The records that took effect with a key less than a window from a time.
    fn find(
        &mut self,
        all: &ClaimOwners,
        key: Fingerprint,
        now: Timestamp,
    ) -> Result<Vec<RecordPosition>> {
        let latest = self
            .deployment
            .as_mut()
            .map(|one| one.owner(all, &self.known, key, now))
            .transpose()?;
        let owners = self.known.get(&[key.hash()])?.into_iter().flatten().chain(latest.flatten());
        let within = owners.filter(|(_, time)| time.0.abs_diff(now.0) < all.window_ms);
        Ok(within.map(|(record, _)| record).collect())
    }
}

impl Deployment {
    /// The owner of a key in the window. Then adds the claims that have left the window to `known`.
    fn owner(
        &mut self,
        owners: &ClaimOwners,
        known: &SpillMap<Vec<ClaimOwner>>,
        key: Fingerprint,
        now: Timestamp,
    ) -> Result<Option<ClaimOwner>> {
        let Some(claims) = &self.claims else { return Ok(None) };
        let owner = claims.get(key, now).map(|claim| (claim.record, claim.time));
        let until =
            self.db.entry_time().minus_ms(claims.window_ms()).min(now.plus_ms(owners.window_ms));
        while let Some(commit) =
            self.history.next_commit(None, |envelope| envelope.append_ts <= until)?
        {
            if self.stop.is_canceled() {
                return Err(StateError::ShuttingDown.into());
            }
            let consumer = self
                .consumer
                .as_ref()
                .filter(|_| !owners.others.contains(&commit.decisions.version));
            for attempt in
                commit.decisions.attempts().filter(|attempt| takes_effect(attempt.decision))
            {
                let is_timer = attempt.clocks.is_some()
                    && attempt.position.partition == commit.decisions.source;
                let mut declared = None;
                if let Some(consumer) = consumer.filter(|_| !is_timer)
                    && let Some(stored) =
                        self.history.record(attempt.dead_letter.unwrap_or(attempt.position))?
                {
                    declared = consumer
                        .claimed_key(&stored.record)
                        .map(|key| Fingerprint::from_key(&key).hash());
                }
                let claimed = attempt.claims.iter().filter(|claim| claim.claimant().is_none());
                for key in claimed.map(|claim| claim.key).chain(declared) {
                    known.update(&[key], |all| all.push((attempt.position, commit.append_ts)))?;
                }
            }
        }
        Ok(owner)
    }
}

/// The claims of one lane's calls.
pub(super) struct ReplayClaims {
    pub(super) owners: Arc<ClaimOwners>,
    /// Names a topic for the module.
    name: Box<dyn Fn(TopicId) -> String + Send>,
    /// The current record, and the time when it is handled.
    call: Option<ClaimOwner>,
    /// The recorded results of the attempt: that of the record's own key, and those of the module's keys.
    declared: Option<ClaimCheck>,
    results: Vec<RecordedClaim>,
    /// Whether the attempt took effect with them.
    are_binding: bool,
    /// The keys that the call has got without a binding result, whether each was free then, and their size in bytes.
    keys: HashMap<Fingerprint, (Bytes, bool)>,
    bytes: usize,
    /// The keys that earlier calls for this attempt have found taken.
    taken: HashMap<Fingerprint, RecordPosition>,
    /// Whether any key was claimed, so that later records depend on earlier ones.
    pub(super) has_new: bool,
}

impl ReplayClaims {
    pub(super) fn new(
        owners: Arc<ClaimOwners>,
        name: impl Fn(TopicId) -> String + Send + 'static,
    ) -> Self {
        let (call, declared, results, are_binding, keys, bytes, taken, has_new) =
            Default::default();
        Self {
            owners,
            name: Box::new(name),
            call,
            declared,
            results,
            are_binding,
            keys,
            bytes,
            taken,
            has_new,
        }
    }

    /// Sets the recorded results for the next calls.
    pub(super) fn expect(&mut self, recorded: Option<&OriginalAttempt>) {
        let comparable = recorded
            .filter(|recorded| !self.owners.others.contains(&recorded.commit.decisions.version));
        self.declared = comparable.map(|recorded| match recorded.decision {
            Decision::Duplicate => ClaimCheck::Duplicate,
            _ => ClaimCheck::First,
        });
        self.results.clear();
        self.taken.clear();
        self.results.extend(recorded.iter().flat_map(|recorded| &recorded.claims));
        self.are_binding = recorded.is_some_and(|recorded| takes_effect(recorded.decision));
    }

    /// Looks up the keys of a call that has ended, since that may take longer than a call may. Returns whether another
    /// record owns one: the call is then to be made again, and will see that. Keys that were free in the recorded
    /// attempt count only if the call `keeps` its keys, or `is_strict`.
    pub(super) fn is_contested(&mut self, keeps: bool, is_strict: bool) -> Result<bool> {
        let Some((record, now)) = self.call.filter(|_| !self.keys.is_empty()) else {
            return Ok(false);
        };
        let mut index = self.owners.index.lock();
        let (mut free, taken) = (Vec::new(), self.taken.len());
        for (fingerprint, (key, _)) in
            self.keys.drain().filter(|(_, (_, was_free))| keeps || is_strict || !was_free)
        {
            let owners = index.find(&self.owners, fingerprint, now)?;
            if owners.is_empty() {
                free.push((fingerprint.hash(), key));
            } else if !owners.contains(&record) {
                self.taken.insert(fingerprint, owners[0]);
            }
        }
        let is_contested = self.taken.len() > taken;
        for (hash, key) in free.into_iter().filter(|_| keeps && !is_contested) {
            index.add(hash, (record, now))?;
            self.owners.new.insert(&[now.0, hash], &(key, (record, now)))?;
            self.has_new = true;
        }
        Ok(is_contested)
    }

    /// Returns the owner of a key, if one is known, or gives the key to the call.
    fn try_claim(&mut self, key: Bytes, was_free: bool) -> Option<RecordPosition> {
        if was_free && self.are_binding {
            return None;
        }
        let fingerprint = Fingerprint::from_key(&key);
        let owner = self.taken.get(&fingerprint).copied().or_else(|| {
            // A module test has nothing to read, so it makes no second call.
            let (record, now) = self.call.filter(|_| !was_free)?;
            let mut index =
                self.owners.index.try_lock().filter(|index| index.deployment.is_none())?;
            let owners = index.find(&self.owners, fingerprint, now).ok()?;
            owners.first().copied().filter(|_| !owners.contains(&record))
        });
        let bytes = HELD_OVERHEAD_BYTES + key.len();
        if owner.is_none() && self.keys.insert(fingerprint, (key, was_free)).is_none() {
            self.bytes += bytes;
        }
        owner
    }
}

impl CallClaims for ReplayClaims {
    fn begin(&mut self, record: RecordPosition, now: Timestamp) {
        self.keys.clear();
        (self.call, self.bytes) = (Some((record, now)), 0);
    }

    fn claim_declared(&mut self, key: Bytes) -> ClaimCheck {
        let is_duplicate = self.declared == Some(ClaimCheck::Duplicate)
            || self.try_claim(key, self.declared.is_some()).is_some();
        if is_duplicate { ClaimCheck::Duplicate } else { ClaimCheck::First }
    }

    fn claim(&mut self, key: Bytes) -> Result<Claim, StateLimitExceeded> {
        let hash = Fingerprint::from_key(&key).hash();
        let recorded =
            self.results.iter().find(|claim| claim.key == hash).map(RecordedClaim::claimant);
        match recorded.flatten().or_else(|| self.try_claim(key, recorded.is_some())) {
            Some(RecordPosition { partition, offset }) => Ok(Claim::Seen(RecordSource {
                topic: (self.name)(partition.topic),
                partition: partition.index,
                offset,
            })),
            None if self.bytes > CLAIMS_CALL_BYTES_MAX => Err(CALL_FULL),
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
        if claims.is_contested(true, false).unwrap() {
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
        claims.declared = Some(ClaimCheck::First);
        for keeps in [false, true] {
            claims.begin(at(1), Timestamp(1));
            assert_eq!(claims.claim_declared("a".into()), ClaimCheck::First);
            assert_eq!(claims.is_contested(keeps, false).unwrap(), keeps);
        }
        assert_eq!(claims.claim_declared("a".into()), ClaimCheck::Duplicate);
    }

    #[test]
    fn the_claim_limit_of_a_call_applies() {
        let claims = &mut claims();
        claims.begin(at(1), Timestamp(1));
        assert_eq!(claims.claim(vec![0; CLAIMS_CALL_BYTES_MAX].into()), Err(CALL_FULL));
        assert_eq!(claim(claims, 2, "a"), Claim::First);
    }
}
