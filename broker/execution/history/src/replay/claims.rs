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
//! - A claim that was made with content which a correction has superseded is *void*. Otherwise a record whose key was corrected
//!   would be a duplicate of the retracted one. So the claims of corrected records are decided again, as are their duplicates.
//!   A repair releases the void claims, so that the lanes do not drop a later record for them.
//!
//! - A claim that an earlier version made for a record, and that the replayed one does not make, is *obsolete*. A repair keeps
//!   it, since a later repair with another version may rely on it. It reports such claims, and the records that they block.
//!
//! Looking a key up may read days of history, which takes longer than a call may. So a call is optimistic: it gets the
//! recorded result, or else the key, and the lookup follows the call. If another record turns out to own the key, the
//! call is *contested*, and is made again. Because the first call gets the recorded results, an unchanged module fails in
//! the same way as it did in the lane.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{ConsumerSpec, Correction, RecordSource, Timestamp, TopicId};
use logmill_runtime::lanes::call::Consumer;
use logmill_runtime::lanes::claims::HELD_OVERHEAD_BYTES;
use logmill_runtime::lanes::store::{CALL_FULL, CallClaims, ClaimCheck, ClaimWait};
use logmill_runtime::limits::CLAIMS_CALL_BYTES_MAX;
use logmill_state::database::Database;
use logmill_state::fingerprints::Fingerprint;
use logmill_state::internal::{RecordPosition, RecordedAttempt, RecordedClaim, StoredKey};
use logmill_state::keys::KeyWindow;
use logmill_wasm::{CancelFlag, Claim, StateLimitExceeded};
use logmill_wire::Decision;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Result;
use super::compare::RecordedDetails;
use super::history::{HistoryReader, RecordedCommit, takes_effect};
use super::inputs::{CorrectedInputs, CorrectionLookup};
use super::job::Job;
use crate::spill::{SpillMap, key_of};
use crate::{Error, StateError};

/// A record that took effect with an idempotency key, and the time when it did.
pub(super) type Claimant = (RecordPosition, Timestamp);

/// The owners of all idempotency keys, as one replayed version sees them. All its lanes share this.
#[derive(Default)]
pub(super) struct SharedClaims {
    /// The version's idempotency window.
    pub(super) window_ms: u64,
    /// The numbers of the versions with other idempotency settings. Their recorded results say nothing about the keys
    /// that the broker would claim for the replayed version.
    incomparable_versions: BTreeSet<u32>,
    inputs: Arc<CorrectedInputs>,
    /// The replay repeats the attempts from this time on.
    since: Timestamp,
    /// Extracts the key that the broker claims for a record. `None` if only the module claims keys.
    consumer: Option<Consumer>,
    index: Mutex<ClaimantIndex>,
    /// The keys that the replay has claimed, by time and hash. Changed only while the index is locked.
    new: SpillMap<NewClaim>,
    /// The keys of the failed records that were found to be no probable duplicates, by time and hash. A lane that takes
    /// one of them outdates that finding. Changed only while the index is locked.
    watched: SpillMap<NewClaim>,
    /// The corrected records whose claims the replay has decided again.
    reevaluated: SpillMap<()>,
    /// The records that are still duplicates of a replaced record in another partition, by hash and duplicate. Each value is
    /// the hash and that claimant.
    duplicates_of_replaced: SpillMap<(u64, RecordPosition)>,
    /// The unexpired claims of corrected records, which may have to be released. They are [listed](Self::find_live_corrected) once.
    live_corrected: SpillMap<(Fingerprint, Claimant)>,
    /// The obsolete claims, by hash and record. Changed only while the index is locked.
    obsolete: SpillMap<Claimant>,
    /// The hash of each key that a replayed call has found taken, and that call, by hash and record. Changed only while the
    /// index is locked.
    found_taken: SpillMap<(u64, Claimant)>,
}

/// A key that a replayed call has claimed.
#[derive(Serialize, Deserialize)]
struct NewClaim {
    key: Bytes,
    source: KeySource,
    claimant: Claimant,
}

/// Who has chosen an idempotency key.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum KeySource {
    /// The broker has extracted it from the record, as the deployment declares.
    Declared,
    Module,
}

/// An idempotency key that is looked up.
#[derive(Clone, Copy)]
struct LookupKey {
    fingerprint: Fingerprint,
    source: KeySource,
}

impl NewClaim {
    fn lookup_key(&self) -> LookupKey {
        LookupKey { fingerprint: Fingerprint::from_key(&self.key), source: self.source }
    }
}

/// The records that took effect with a key.
#[derive(Default)]
struct Claimants {
    valid: Vec<RecordPosition>,
    /// The records whose claim of the key a correction has made void.
    invalidated: Vec<RecordPosition>,
}

/// Finds the owners of a key.
#[derive(Default)]
struct ClaimantIndex {
    /// By [`Fingerprint::hash`], the owners whose claims in a lane have left the window.
    expired: SpillMap<Vec<Claimant>>,
    /// By [`Fingerprint::hash`], the owners that got their key from this replay or from an earlier repair.
    replayed: SpillMap<Vec<Claimant>>,
    /// The keys that corrected records have claimed with their new content, by hash and record.
    reclaimed: SpillMap<()>,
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
    stop: CancelFlag,
}

impl SharedClaims {
    /// Creates the owners for a replay of these inputs.
    pub(super) fn new(
        job: &Job,
        settings: &ConsumerSpec,
        consumer: Consumer,
        inputs: Arc<CorrectedInputs>,
    ) -> Result<Self> {
        let Job { db, record, store, stop, .. } = job;
        let since = record.order.since;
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
            stop: stop.clone(),
        };
        let index = ClaimantIndex {
            expired: SpillMap::new(db),
            replayed: SpillMap::new(db),
            reclaimed: SpillMap::new(db),
            deployment: Some(deployment),
        };
        Ok(Self {
            window_ms,
            incomparable_versions,
            inputs,
            since,
            consumer: if settings.idempotency.is_none() { None } else { Some(consumer) },
            index: Mutex::new(index),
            new: SpillMap::new(db),
            watched: SpillMap::new(db),
            reevaluated: SpillMap::new(db),
            duplicates_of_replaced: SpillMap::new(db),
            live_corrected: SpillMap::new(db),
            obsolete: SpillMap::new(db),
            found_taken: SpillMap::new(db),
        })
    }

    /// Creates the owners for a module that runs without a deployment, so that no key is taken at first.
    pub(super) fn empty(window_ms: u64) -> Self {
        Self { window_ms, ..Self::default() }
    }

    /// Adds a claim of an earlier repair, by the [hash](Fingerprint::hash) of its key.
    pub(super) fn add_earlier(&self, hash: u64, claimant: Claimant) -> Result<()> {
        self.index.lock().add(hash, claimant)
    }

    /// Passes each key that the replay has claimed to `visit`.
    ///
    /// # Errors
    ///
    /// [`Error::Outdated`] if a lane has claimed one of them since.
    pub(super) fn for_each_new(
        &self,
        mut visit: impl FnMut(Bytes, Claimant) -> Result<()>,
    ) -> Result<()> {
        for claim in self.new.values(&[]) {
            let claim = claim?;
            let (record, time) = claim.claimant;
            let claimants = self.index.lock().find(self, claim.lookup_key(), time)?;
            if claimants.valid.iter().any(|other| *other != record) {
                return Err(Error::Outdated);
            }
            visit(claim.key, claim.claimant)?;
        }
        Ok(())
    }

    /// Notes that the replay has made an attempt with the corrected content of a record, or has left out a retracted one.
    pub(super) fn note_reevaluated(&self, record: RecordPosition) -> Result<()> {
        self.reevaluated.insert(&key_of(record), &())
    }

    /// Lists the claims of corrected records that the lanes know. They must have read those records.
    pub(super) fn find_live_corrected(&self) -> Result<()> {
        let live = self.index.lock().deployment.as_ref().and_then(|it| it.live.clone());
        let Some(live) = live.filter(|_| !self.inputs.is_empty()) else { return Ok(()) };
        let mut corrections = CorrectionLookup::new(Arc::clone(&self.inputs));
        for (StoredKey { fingerprint, record, time }, number) in live.scan().zip(0..) {
            if time >= self.since && corrections.get(record)?.is_some() {
                self.live_corrected.insert(&[number], &(fingerprint, (record, time)))?;
            }
        }
        Ok(())
    }

    /// Passes each key to `visit` that the lanes consider taken by a record which, with its correction, no longer claims it.
    pub(super) fn for_each_invalidated(
        &self,
        mut visit: impl FnMut(Fingerprint) -> Result<()>,
    ) -> Result<()> {
        for claim in self.live_corrected.values(&[]) {
            let (fingerprint, claimant @ (record, _)) = claim?;
            let index = self.index.lock();
            let live_claimant = index
                .deployment
                .as_ref()
                .and_then(|it| it.live_claimant(fingerprint, it.db.entry_time()));
            // An added record that is retracted has no attempt in the replay.
            let is_reevaluated = self.reevaluated.get(&key_of(record))?.is_some()
                || (Correction::is_added_id(record.offset)
                    && self.inputs.get(record)?.is_some_and(|it| it.content().is_none()));
            // The claim does not show who has chosen its key.
            let is_invalidated_for =
                |source| index.is_invalidated(self, LookupKey { fingerprint, source }, claimant);
            if live_claimant == Some(claimant)
                && is_reevaluated
                && is_invalidated_for(KeySource::Declared)?
                && is_invalidated_for(KeySource::Module)?
            {
                drop(index);
                visit(fingerprint)?;
            }
        }
        Ok(())
    }

    /// The number of records that have stayed duplicates, although their claimant's new content no longer claims the key.
    pub(super) fn false_duplicates(&self) -> Result<u64> {
        let mut count = 0;
        for duplicate in self.duplicates_of_replaced.values(&[]) {
            let (hash, claimant) = duplicate?;
            let is_reclaimed =
                self.index.lock().reclaimed.get(&claim_key(hash, claimant))?.is_some();
            count += u64::from(!is_reclaimed && self.reevaluated.get(&key_of(claimant))?.is_some());
        }
        Ok(count)
    }

    /// The number of obsolete claims that are still within the window at the time `now`.
    pub(super) fn count_obsolete(&self, now: Timestamp) -> Result<u64> {
        let mut count = 0;
        for claim in self.obsolete.values(&[]) {
            let (_, claimed) = claim?;
            count += u64::from(claimed.plus_ms(self.window_ms) > now);
        }
        Ok(count)
    }

    /// How often a replayed record has found a key taken by an obsolete claim of another record.
    pub(super) fn count_blocked_by_obsolete(&self) -> Result<u64> {
        if self.obsolete.is_empty() {
            return Ok(0);
        }
        let mut count = 0;
        for denial in self.found_taken.values(&[]) {
            let (hash, (record, time)) = denial?;
            for claim in self.obsolete.values(&[hash]) {
                let (claimant, claimed) = claim?;
                if claimant != record && claimed.0.abs_diff(time.0) < self.window_ms {
                    count += 1;
                    break;
                }
            }
        }
        Ok(count)
    }

    /// Checks that no failed record has become a probable duplicate since it was replayed.
    ///
    /// # Errors
    ///
    /// [`Error::Outdated`] if a lane has claimed the key of one.
    pub(super) fn check_watched_keys(&self) -> Result<()> {
        for claim in self.watched.values(&[]) {
            let claim = claim?;
            if self.index.lock().is_taken_later_in_lane(self, claim.lookup_key(), claim.claimant)? {
                return Err(Error::Outdated);
            }
        }
        Ok(())
    }
}

impl ClaimantIndex {
    fn add(&self, hash: u64, claimant: Claimant) -> Result<()> {
        self.replayed.update(&[hash], |claimants| claimants.push(claimant))
    }

    fn replayed_claimants(&self, key: Fingerprint) -> Result<Vec<Claimant>> {
        Ok(self.replayed.get(&[key.hash()])?.unwrap_or_default())
    }

    /// The records that took effect with a key less than a window before or after the time `now`.
    fn find(
        &mut self,
        version: &SharedClaims,
        key: LookupKey,
        now: Timestamp,
    ) -> Result<Claimants> {
        let mut all = self.replayed_claimants(key.fingerprint)?;
        all.extend(self.lane_claimants(
            version,
            key.fingerprint,
            now,
            now.plus_ms(version.window_ms),
        )?);

        let mut claimants = Claimants::default();
        for claimant @ (record, time) in all {
            if time.0.abs_diff(now.0) >= version.window_ms {
                continue;
            }
            if self.is_invalidated(version, key, claimant)? {
                claimants.invalidated.push(record);
            } else {
                claimants.valid.push(record);
            }
        }
        Ok(claimants)
    }

    /// Whether a correction has superseded the content with which a record has claimed a key.
    fn is_invalidated(
        &self,
        version: &SharedClaims,
        key: LookupKey,
        (record, time): Claimant,
    ) -> Result<bool> {
        let Some(corrected) = version.inputs.get(record)? else { return Ok(false) };
        let Some(content) = corrected.content() else { return Ok(true) };
        Ok(match (key.source, &version.consumer) {
            (KeySource::Declared, Some(consumer)) => {
                let corrected_key = consumer.claimed_key(&content);
                corrected_key.map(|key| Fingerprint::from_key(&key)) != Some(key.fingerprint)
            }
            // Only the module knows which keys the new content claims.
            _ => {
                time >= version.since
                    && self.reclaimed.get(&claim_key(key.fingerprint.hash(), record))?.is_none()
            }
        })
    }

    /// Whether a lane has let another record take effect with a key, at any time after this one was handled.
    fn is_taken_later_in_lane(
        &mut self,
        version: &SharedClaims,
        key: LookupKey,
        (record, handled): Claimant,
    ) -> Result<bool> {
        for claimant @ (other, time) in
            self.lane_claimants(version, key.fingerprint, handled, Timestamp(u64::MAX))?
        {
            if other != record && time > handled && !self.is_invalidated(version, key, claimant)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The owners that got a key in a lane. They include all from a window before the time `now` up to the time `until`.
    fn lane_claimants(
        &mut self,
        version: &SharedClaims,
        key: Fingerprint,
        now: Timestamp,
        until: Timestamp,
    ) -> Result<Vec<Claimant>> {
        let mut live_claimant = None;
        if let Some(deployment) = &mut self.deployment {
            // In this order, a claim that leaves the window in between is not missed.
            live_claimant = deployment.live_claimant(key, now);
            deployment.read_expired(version, &self.expired, until)?;
        }

        let mut claimants = self.expired.get(&[key.hash()])?.unwrap_or_default();
        claimants.extend(live_claimant);
        Ok(claimants)
    }
}

/// The key of a [`SpillMap`] for a record's claim of the idempotency key with this hash.
fn claim_key(hash: u64, record: RecordPosition) -> [u64; 4] {
    let [topic, partition, offset] = key_of(record);
    [hash, topic, partition, offset]
}

impl DeploymentClaims {
    fn live_claimant(&self, key: Fingerprint, now: Timestamp) -> Option<Claimant> {
        let claim = self.live.as_ref()?.get(key, now)?;
        Some((claim.record, claim.time))
    }

    /// Adds the claims that have left the live window to `expired`, as far as they were made `until` a time.
    fn read_expired(
        &mut self,
        version: &SharedClaims,
        expired: &SpillMap<Vec<Claimant>>,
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
                let declared = if is_comparable {
                    self.declared_key(version, &commit, &attempt)?
                } else {
                    None
                };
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
        version: &SharedClaims,
        commit: &RecordedCommit,
        attempt: &RecordedAttempt<'_>,
    ) -> Result<Option<u64>> {
        let Some(consumer) = &version.consumer else { return Ok(None) };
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
    pub(super) shared: Arc<SharedClaims>,
    /// Names the topic of a key's owner for the module.
    topic_name: Box<dyn Fn(TopicId) -> String + Send>,
    /// The current record, and the time at which it is handled.
    call: Option<Claimant>,
    recorded: RecordedResults,
    /// The keys that the current call has got without a lookup.
    tentative: HashMap<Fingerprint, TentativeClaim>,
    /// The size of those keys, in bytes.
    tentative_bytes: usize,
    /// The keys that lookups have found taken during the current attempt, with their owners.
    taken: HashMap<Fingerprint, RecordPosition>,
    /// The replaced records of other partitions that the current call has found to own its keys, with the hashes of those.
    replaced_claimants: Vec<(u64, RecordPosition)>,
    /// The hashes of the keys that the lane's attempt has acquired for the module, and the current call has not claimed so far.
    unclaimed: Vec<u64>,
    /// The hashes of the keys that the current call has found taken.
    found_taken: Vec<u64>,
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
    source: KeySource,
    prior: PriorResult,
}

/// What the lane's attempt shows about a key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PriorResult {
    Free,
    /// The lane did not claim this key.
    Unknown,
    /// Another record had it. It stays taken unless the claim of that record is void.
    Taken,
}

impl ReplayClaims {
    pub(super) fn new(
        shared: Arc<SharedClaims>,
        topic_name: impl Fn(TopicId) -> String + Send + 'static,
    ) -> Self {
        Self {
            shared,
            topic_name: Box::new(topic_name),
            call: None,
            recorded: RecordedResults::default(),
            tentative: HashMap::new(),
            tentative_bytes: 0,
            taken: HashMap::new(),
            replaced_claimants: Vec::new(),
            unclaimed: Vec::new(),
            found_taken: Vec::new(),
            has_new: false,
        }
    }

    /// Begins an attempt. Its calls get the results of the `details` one, if the lane has made it
    /// with the same content.
    pub(super) fn begin_attempt(&mut self, details: Option<&RecordedDetails>) {
        self.taken.clear();
        let recorded = &mut self.recorded;
        recorded.declared = None;
        recorded.by_module.clear();
        recorded.took_effect = false;
        let Some(details) = details.filter(|details| !details.is_corrected) else { return };

        if !self.shared.incomparable_versions.contains(&details.commit.decisions.version) {
            recorded.declared = Some(match details.decision {
                Decision::Duplicate => ClaimCheck::Duplicate,
                _ => ClaimCheck::First,
            });
        }
        recorded.by_module.extend(&details.claims);
        recorded.took_effect = takes_effect(details.decision);
    }

    /// Looks up the keys of a call that has ended. Returns whether another record owns one. The call must then be made
    /// again, and will find that key taken.
    pub(super) fn detect_conflict(&mut self, lookup: ClaimLookup) -> Result<bool> {
        let Some((record, now)) = self.call else { return Ok(false) };
        for (hash, claimant) in self.replaced_claimants.drain(..) {
            self.shared
                .duplicates_of_replaced
                .insert(&claim_key(hash, record), &(hash, claimant))?;
        }
        if self.tentative.is_empty() {
            return Ok(false);
        }

        // The lock keeps two lanes from acquiring one key.
        let mut index = self.shared.index.lock();
        let taken_before = self.taken.len();
        let mut free = Vec::new();
        for (&fingerprint, TentativeClaim { key, source, prior }) in &self.tentative {
            if lookup == ClaimLookup::UnrecordedKeys && *prior == PriorResult::Free {
                continue;
            }
            let Claimants { valid, invalidated } =
                index.find(&self.shared, LookupKey { fingerprint, source: *source }, now)?;
            match valid.first() {
                Some(_) if valid.contains(&record) => {}
                Some(claimant) => {
                    self.taken.insert(fingerprint, *claimant);
                }
                // The owner is no longer known. The module never learns which record that was.
                None if *prior == PriorResult::Taken && invalidated.is_empty() => {
                    self.taken.insert(fingerprint, record);
                }
                None => free.push((fingerprint, key, *source, invalidated.contains(&record))),
            }
        }
        if self.taken.len() > taken_before {
            return Ok(true);
        }

        if lookup == ClaimLookup::Acquire {
            for (fingerprint, key, source, was_own) in free {
                self.has_new = true;
                if !self.shared.inputs.is_empty() {
                    index.reclaimed.insert(&claim_key(fingerprint.hash(), record), &())?;
                }
                if !was_own {
                    index.add(fingerprint.hash(), (record, now))?;
                    let claim = NewClaim { key: key.clone(), source, claimant: (record, now) };
                    self.shared.new.insert(&[now.0, fingerprint.hash()], &claim)?;
                }
            }
        }
        Ok(false)
    }

    /// Notes the obsolete claims of an attempt that has its final outcome, and the keys that it has found taken.
    pub(super) fn note_outcome(&self, decision: Decision) -> Result<()> {
        let Some(call @ (record, _)) = self.call else { return Ok(()) };
        if self.unclaimed.is_empty() && self.found_taken.is_empty() {
            return Ok(());
        }

        let _index = self.shared.index.lock();
        for hash in &self.found_taken {
            self.shared.found_taken.insert(&claim_key(*hash, record), &(*hash, call))?;
        }
        // A record that fails now keeps its claims on purpose.
        if takes_effect(decision) || decision == Decision::Duplicate {
            for hash in &self.unclaimed {
                self.shared.obsolete.insert(&claim_key(*hash, record), &call)?;
            }
        }
        Ok(())
    }

    /// Whether the failed record of a call that has ended is a probable duplicate. If not, its keys are
    /// [watched](SharedClaims::check_watched_keys) from now on.
    pub(super) fn is_probable_duplicate(&self) -> Result<bool> {
        let Some(claimant @ (record, now)) = self.call else { return Ok(false) };
        let mut index = self.shared.index.lock();
        // Another lane may have acquired a key within the window since this call's lookup. That makes the record a certain
        // duplicate, which the lookup that acquires its keys finds out.
        let is_outside_window = |(other, time): &Claimant| {
            *other != record && time.0.abs_diff(now.0) >= self.shared.window_ms
        };
        for (&fingerprint, TentativeClaim { source, .. }) in &self.tentative {
            let key = LookupKey { fingerprint, source: *source };
            for other in
                index.replayed_claimants(fingerprint)?.into_iter().filter(is_outside_window)
            {
                if !index.is_invalidated(&self.shared, key, other)? {
                    return Ok(true);
                }
            }
            if index.is_taken_later_in_lane(&self.shared, key, claimant)? {
                return Ok(true);
            }
        }

        for (fingerprint, TentativeClaim { key, source, .. }) in &self.tentative {
            let claim = NewClaim { key: key.clone(), source: *source, claimant };
            self.shared.watched.insert(&[now.0, fingerprint.hash()], &claim)?;
        }
        Ok(false)
    }

    /// Returns the owner of a key, if one is known. Otherwise gives the key to the call.
    fn try_claim(
        &mut self,
        key: Bytes,
        source: KeySource,
        prior: PriorResult,
    ) -> Option<RecordPosition> {
        if prior == PriorResult::Free && self.recorded.took_effect {
            return None;
        }
        let fingerprint = Fingerprint::from_key(&key);
        if let Some(claimant) = self.taken.get(&fingerprint) {
            return Some(*claimant);
        }
        if prior == PriorResult::Unknown
            && let Some(claimant) = self.claimant_in_memory(LookupKey { fingerprint, source })
        {
            return Some(claimant);
        }

        let bytes = HELD_OVERHEAD_BYTES + key.len();
        if self.tentative.insert(fingerprint, TentativeClaim { key, source, prior }).is_none() {
            self.tentative_bytes += bytes;
        }
        None
    }

    /// Whether a correction may have freed the key for which the lane found the current record to be a duplicate of `claimant`.
    /// A replaced claimant counts only in the same partition: in another lane, it may not have been replayed yet. If that
    /// one turns out to have lost the key, the repair [reports it](SharedClaims::false_duplicates).
    fn may_have_lost_key(&mut self, hash: u64, claimant: RecordPosition) -> bool {
        match self.shared.inputs.get(claimant) {
            Ok(None) => false,
            Ok(Some(corrected)) => {
                let is_in_lane = self
                    .call
                    .is_some_and(|(own, _)| own.partition.index == claimant.partition.index);
                let may_have_lost = is_in_lane || corrected.content().is_none();
                if !may_have_lost {
                    self.replaced_claimants.push((hash, claimant));
                }
                may_have_lost
            }
            // The lookup that follows the call reports the error.
            Err(_) => true,
        }
    }

    /// Looks a key up during the call if there is no history to read. A module test thus never makes a call twice.
    fn claimant_in_memory(&self, key: LookupKey) -> Option<RecordPosition> {
        let (record, now) = self.call?;
        let mut index = self.shared.index.try_lock()?;
        if index.deployment.is_some() {
            return None;
        }
        // After an error, the lookup that follows the call reports it.
        let claimants = index.find(&self.shared, key, now).ok()?.valid;
        if claimants.contains(&record) { None } else { claimants.first().copied() }
    }
}

impl CallClaims for ReplayClaims {
    fn begin(&mut self, record: RecordPosition, now: Timestamp) {
        self.call = Some((record, now));
        self.tentative.clear();
        self.tentative_bytes = 0;
        self.found_taken.clear();
        self.unclaimed.clear();
        if self.recorded.took_effect {
            let acquired =
                self.recorded.by_module.iter().filter(|claim| claim.claimant().is_none());
            self.unclaimed.extend(acquired.map(|claim| claim.key));
        }
    }

    fn claim_declared(&mut self, key: Bytes) -> ClaimCheck {
        let prior = match self.recorded.declared {
            Some(ClaimCheck::Duplicate) => PriorResult::Taken,
            Some(_) => PriorResult::Free,
            None => PriorResult::Unknown,
        };
        // Only a correction can free a key that was taken.
        let stays_taken = prior == PriorResult::Taken && self.shared.inputs.is_empty();
        let is_duplicate =
            stays_taken || self.try_claim(key.clone(), KeySource::Declared, prior).is_some();

        // Most records need no hash.
        let hash = || Fingerprint::from_key(&key).hash();
        self.unclaimed.retain(|unclaimed| *unclaimed != hash());
        if is_duplicate {
            self.found_taken.push(hash());
            return ClaimCheck::Duplicate;
        }
        ClaimCheck::First
    }

    fn claim(&mut self, key: Bytes) -> Result<Claim, StateLimitExceeded> {
        let hash = Fingerprint::from_key(&key).hash();
        self.unclaimed.retain(|unclaimed| *unclaimed != hash);
        let recorded = self.recorded.by_module.iter().find(|claim| claim.key == hash);
        let claimant = match recorded.map(RecordedClaim::claimant) {
            Some(Some(claimant)) if !self.may_have_lost_key(hash, claimant) => Some(claimant),
            Some(None) => self.try_claim(key, KeySource::Module, PriorResult::Free),
            Some(Some(_)) | None => self.try_claim(key, KeySource::Module, PriorResult::Unknown),
        };
        if claimant.is_some() {
            self.found_taken.push(hash);
        }
        match claimant {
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
        ReplayClaims::new(Arc::new(SharedClaims::empty(10)), |_| "in".to_owned())
    }

    /// Makes a call that succeeds, at the time of its offset.
    fn claim(claims: &mut ReplayClaims, offset: u64, key: &'static str) -> Claim {
        claims.begin_attempt(None);
        claims.begin(at(offset), Timestamp(offset));
        let mut claim = claims.claim(key.into()).unwrap();
        if claims.detect_conflict(ClaimLookup::Acquire).unwrap() {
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
        for (lookup, has_conflict) in
            [(ClaimLookup::UnrecordedKeys, false), (ClaimLookup::Acquire, true)]
        {
            claims.begin(at(1), Timestamp(1));
            assert_eq!(claims.claim_declared("a".into()), ClaimCheck::First);
            assert_eq!(claims.detect_conflict(lookup).unwrap(), has_conflict);
        }
        assert_eq!(claims.claim_declared("a".into()), ClaimCheck::Duplicate);
    }

    #[test]
    fn a_repair_finds_that_a_record_which_still_fails_is_a_duplicate_but_claims_nothing_for_it() {
        let claims = &mut claims();
        claim(claims, 2, "taken");
        for (key, has_conflict) in [("taken", true), ("free", false)] {
            claims.begin_attempt(None);
            claims.recorded.declared = Some(ClaimCheck::First);
            claims.begin(at(1), Timestamp(1));
            assert_eq!(claims.claim_declared(key.into()), ClaimCheck::First);
            assert_eq!(
                claims.detect_conflict(ClaimLookup::AllKeys).unwrap(),
                has_conflict,
                "{key}"
            );
        }
        assert_eq!(claim(claims, 3, "free"), Claim::First);
    }

    #[test]
    fn a_failed_record_is_a_probable_duplicate_if_the_replay_has_given_its_key_to_another() {
        let claims = &mut claims();
        claim(claims, 50, "a");
        for (offset, key, expected) in [(20, "a", true), (80, "a", true), (80, "b", false)] {
            claims.begin_attempt(None);
            claims.begin(at(offset), Timestamp(offset));
            assert_eq!(claims.claim(key.into()), Ok(Claim::First));
            assert!(
                !claims.detect_conflict(ClaimLookup::AllKeys).unwrap(),
                "it is outside the window"
            );
            assert_eq!(claims.is_probable_duplicate().unwrap(), expected, "{key} at {offset}");
        }
    }

    #[test]
    fn a_key_that_another_lane_acquires_between_two_lookups_makes_a_certain_duplicate() {
        let claims = &mut claims();
        let other_lane = &mut ReplayClaims::new(Arc::clone(&claims.shared), |_| "in".to_owned());
        claims.begin(at(1), Timestamp(1));
        assert_eq!(claims.claim("a".into()), Ok(Claim::First));
        assert!(!claims.detect_conflict(ClaimLookup::AllKeys).unwrap());

        assert_eq!(claim(other_lane, 2, "a"), Claim::First);
        assert!(!claims.is_probable_duplicate().unwrap());
        assert!(claims.detect_conflict(ClaimLookup::Acquire).unwrap());
    }

    #[test]
    fn the_claim_limit_of_a_call_applies() {
        let claims = &mut claims();
        claims.begin(at(1), Timestamp(1));
        assert_eq!(claims.claim(vec![0; CLAIMS_CALL_BYTES_MAX].into()), Err(CALL_FULL));
        assert_eq!(claim(claims, 2, "a"), Claim::First);
    }
}
