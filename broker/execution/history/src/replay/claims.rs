//! The idempotency keys that a replayed module sees.
//!
//! A record *claims* an idempotency key when it takes effect, and is then the key's *claimant*. For
//! the length of the idempotency *window*, the key is *taken*, and other records with it are
//! duplicates. A key is either *declared*, which means that the broker extracts it from the record,
//! or is chosen by the module.
//!
//! **Problem.** If a repair makes a failed payment succeed, and the customer has meanwhile paid
//! again with the same key, the payment must not count twice. So a replay cannot decide claims in
//! the order of time, as a lane does.
//!
//! **Approach.** An attempt that took effect in the lane gets its recorded results. For any other
//! attempt, **a key is taken if another record took effect with it within the window, before or
//! after**. There are three special cases:
//!
//! - A sender may have given up on a failed record, and sent it again after the window. So a failed
//!   record is a *probable duplicate*, and is not repaired, if any later record took effect with
//!   its key, or a repair has given the key to another.
//! - A claim is *invalidated* if a correction has superseded the content with which it was made.
//!   Otherwise a record whose key was corrected would be a duplicate of the retracted one. So the
//!   claims of corrected records are *reevaluated*, as are their duplicates. A repair releases the
//!   invalidated claims, so that the lanes do not drop a later record because of them.
//! - A claim is [obsolete] if an earlier version made it for a record, and the replayed version does
//!   not. Once it is freed, it counts as invalidated.
//!
//! Looking a key up may read days of history, which takes longer than a call may. So claims are
//! optimistic: a call gets the recorded result, or else *tentatively* gets the key, and the lookup
//! follows the call. If the key turns out to be taken, the call has a *conflict*, and is made
//! again. Because the first call gets the recorded results, an unchanged module fails in the same
//! way as it did in the lane.
//!
//! In this file, a *call* is one invocation of the module, not an HTTP request. A *corrected*
//! record is one that has a correction, and a *replaced* record is one that its correction gives
//! new content. *The index* is the `ClaimantIndex`, whose lock all lanes of a version share.

mod declared;
mod obsolete;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{
    Correction, DeploymentSpec, FailureReason, RecordSource, Timestamp, TopicId, serialize_as_array,
};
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
use super::events::Attempt;
use super::history::{HistoryReader, RecordedCommit, is_dead_letter, takes_effect};
use super::inputs::{CorrectedInputs, CorrectionLookup};
use super::job::Job;
use crate::spill::{SpillMap, key_of};
use crate::{Error, StateError};
use declared::DeclaredKeys;
use obsolete::{ClaimFate, FoundTaken, ObsoleteClaim, ObsoleteClaims};

/// A record that claims an idempotency key, and the time at which it does.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Claimant {
    pub(super) record: RecordPosition,
    pub(super) time: Timestamp,
}

serialize_as_array!(Claimant [record, time]);

impl Claimant {
    /// Whether the claim was made less than `window_ms` before or after `time`.
    fn is_within(&self, window_ms: u64, time: Timestamp) -> bool {
        self.time.0.abs_diff(time.0) < window_ms
    }
}

/// The claims of all idempotency keys, as one replayed version sees them. The replays of all lanes
/// with that version share one value.
#[derive(Default)]
pub(super) struct SharedClaims {
    /// The version's idempotency window, in milliseconds.
    pub(super) window_ms: u64,
    declared: DeclaredKeys,
    inputs: Arc<CorrectedInputs>,
    /// The time from which the replay repeats attempts.
    since: Timestamp,
    index: Mutex<ClaimantIndex>,
    /// The keys that the replay has claimed, by time and hash. Changed only while the index is locked.
    new: SpillMap<NewClaim>,
    /// The keys of the failed records that were found not to be probable duplicates, by time and
    /// hash. If a lane claims one of them later, the repair's result is outdated. Changed only
    /// while the index is locked.
    watched: SpillMap<NewClaim>,
    /// The set of corrected records whose claims the replay has reevaluated.
    reevaluated: SpillMap<()>,
    /// The duplicates whose claimant is a replaced record in another partition, whose new content
    /// may no longer claim the key. Maps the key's hash and the duplicate to the key's hash and the
    /// claimant.
    duplicates_of_replaced: SpillMap<(u64, RecordPosition)>,
    /// The claims of corrected records that are still within the lanes' window, and that may have
    /// to be released. [`find_live_corrected`](Self::find_live_corrected) fills it once.
    live_corrected: SpillMap<(Fingerprint, Claimant)>,
    /// The claims that earlier repairs have made within the replay's range, by record and hash:
    /// the hash of each key, and the time of its claim.
    of_repairs: SpillMap<(u64, Timestamp)>,
    pub(super) obsolete: ObsoleteClaims,
}

/// A key that a replayed call has claimed.
#[derive(Serialize, Deserialize)]
struct NewClaim {
    key: Bytes,
    source: KeySource,
    claimant: Claimant,
}

/// The origin of an idempotency key.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum KeySource {
    /// The broker has extracted the key from the record, as the deployment declares.
    Declared,
    /// The module has chosen the key.
    Module,
}

/// An idempotency key whose claimants are looked up.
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

/// The records that took effect with one key within the window.
#[derive(Default)]
struct Claimants {
    /// The records whose claim still counts.
    valid: Vec<RecordPosition>,
    /// The records whose claim a correction has invalidated.
    invalidated: Vec<RecordPosition>,
}

/// Finds the claimants of a key: among the lanes' claims, and among those of this replay and of
/// earlier repairs.
#[derive(Default)]
struct ClaimantIndex {
    /// The claims that the lanes have made and whose idempotency window has since ended, by the
    /// [hash](Fingerprint::hash) of the key.
    expired: SpillMap<Vec<Claimant>>,
    /// The claims that this replay or an earlier repair has made, by the [hash](Fingerprint::hash)
    /// of the key.
    replayed: SpillMap<Vec<Claimant>>,
    /// The set of keys that records have claimed in this replay, by hash and record. It shows which
    /// claims are valid although their record was corrected, or took effect in another attempt. It
    /// omits the keys that a call got from its recorded attempt.
    reclaimed: SpillMap<()>,
    /// The claims of the deployment's lanes. `None` if no key is taken at first: in
    /// `logmill module test`, and when a version that is not deployed yet is tried on a copy of the
    /// current state.
    deployment: Option<DeploymentClaims>,
}

/// The claims that the deployment's lanes have made. Those within the window are in memory, and
/// older ones are read from the lanes' recorded commits.
struct DeploymentClaims {
    db: Arc<Database>,
    /// The claims within the window; `None` if the deployment was deleted.
    live: Option<Arc<KeyWindow>>,
    /// Reads the lanes' commits, from the first one whose claims are not in the index yet.
    history: HistoryReader,
    stop: CancelFlag,
}

impl SharedClaims {
    /// Creates the claims of a version with these `settings` and this idempotency window. `inputs`
    /// has the corrections of its sources.
    pub(super) fn new(
        job: &Job,
        settings: &DeploymentSpec,
        window_ms: u64,
        inputs: Arc<CorrectedInputs>,
    ) -> Result<Self> {
        let Job { db, record, store, stop, .. } = job;
        let since = record.order.since;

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
            declared: DeclaredKeys::new(db.views.catalog(), &record.name, settings),
            inputs,
            since,
            index: Mutex::new(index),
            new: SpillMap::new(db),
            watched: SpillMap::new(db),
            reevaluated: SpillMap::new(db),
            duplicates_of_replaced: SpillMap::new(db),
            live_corrected: SpillMap::new(db),
            of_repairs: SpillMap::new(db),
            obsolete: ObsoleteClaims::new(db, window_ms),
        })
    }

    /// Creates the claims for a module that runs without a deployment, so that no key is taken at
    /// first.
    pub(super) fn empty(window_ms: u64) -> Self {
        Self { window_ms, ..Self::default() }
    }

    /// Adds a claim of an earlier repair, by the [hash](Fingerprint::hash) of its key.
    pub(super) fn add_earlier(&self, hash: u64, claimant: Claimant) -> Result<()> {
        self.obsolete.remove(hash, claimant.record)?;
        if claimant.time >= self.since {
            let [topic, partition, offset] = key_of(claimant.record);
            self.of_repairs.insert(&[topic, partition, offset, hash], &(hash, claimant.time))?;
        }
        self.index.lock().add(hash, claimant)
    }

    /// Notes that an earlier repair has freed an obsolete claim of the key with this hash.
    pub(super) fn add_released(&self, hash: u64, claimant: Claimant) -> Result<()> {
        let fate = ClaimFate::Released;
        self.obsolete.add(&ObsoleteClaim { hash, claimant, fate, is_of_failure: false })
    }

    /// Passes each key that the replay has claimed to `visit`, with its claimant.
    ///
    /// # Errors
    ///
    /// [`Error::Outdated`] if a lane has claimed one of the keys for another record since.
    pub(super) fn for_each_new(
        &self,
        mut visit: impl FnMut(Bytes, Claimant) -> Result<()>,
    ) -> Result<()> {
        for claim in self.new.values(&[]) {
            let claim = claim?;
            let Claimant { record, time } = claim.claimant;
            let claimants = self.index.lock().find(self, claim.lookup_key(), time)?;
            if claimants.valid.iter().any(|other| *other != record) {
                return Err(Error::Outdated);
            }
            visit(claim.key, claim.claimant)?;
        }
        Ok(())
    }

    /// Records that the replay has reevaluated a corrected record: it has made an attempt with the
    /// new content, or has left out a retracted record.
    pub(super) fn note_reevaluated(&self, record: RecordPosition) -> Result<()> {
        self.reevaluated.insert(&key_of(record), &())
    }

    /// Collects the claims of corrected records that are still within the lanes' window, as
    /// candidates for release. The lanes must have read those records.
    pub(super) fn find_live_corrected(&self) -> Result<()> {
        if self.inputs.is_empty() {
            return Ok(());
        }
        let live = self.index.lock().deployment.as_ref().and_then(|claims| claims.live.clone());
        let Some(live) = live else { return Ok(()) };

        let mut corrections = CorrectionLookup::new(Arc::clone(&self.inputs));
        for (StoredKey { fingerprint, record, time }, number) in live.scan().zip(0..) {
            if time >= self.since && corrections.get(record)?.is_some() {
                self.live_corrected.insert(&[number], &(fingerprint, Claimant { record, time }))?;
            }
        }
        Ok(())
    }

    /// Passes each key to `visit` that a repair must release: the lanes consider it taken, but its
    /// claim is freed, or its claimant no longer claims it after its correction.
    pub(super) fn for_each_invalidated(
        &self,
        mut visit: impl FnMut(Fingerprint) -> Result<()>,
    ) -> Result<()> {
        if let Some(DeploymentClaims { db, live: Some(live), .. }) = &self.index.lock().deployment {
            self.obsolete.for_each_live(live, db.entry_time(), &mut visit)?;
        }

        for claim in self.live_corrected.values(&[]) {
            let (fingerprint, claimant) = claim?;
            let record = claimant.record;
            let index = self.index.lock();
            let live_claimant = index
                .deployment
                .as_ref()
                .and_then(|claims| claims.live_claimant(fingerprint, claims.db.entry_time()));

            // An added record that is retracted has no attempt in the replay.
            let is_reevaluated = self.reevaluated.get(&key_of(record))?.is_some()
                || (Correction::is_added_id(record.offset)
                    && self.inputs.get(record)?.is_some_and(|added| added.content().is_none()));

            // A stored claim does not show whether its key was declared or chosen by the module.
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

    /// Counts the records that have stayed duplicates, although the corrected content of their
    /// claimant no longer claims the key.
    pub(super) fn false_duplicates(&self) -> Result<u64> {
        let mut count = 0;
        for duplicate in self.duplicates_of_replaced.values(&[]) {
            let (hash, claimant) = duplicate?;
            let is_reclaimed =
                self.index.lock().reclaimed.get(&claim_key(hash, claimant))?.is_some();
            if !is_reclaimed && self.reevaluated.get(&key_of(claimant))?.is_some() {
                count += 1;
            }
        }
        Ok(count)
    }

    /// Checks that no failed record which the repair lets take effect has become a probable
    /// duplicate since it was replayed.
    ///
    /// # Errors
    ///
    /// [`Error::Outdated`] if a lane has claimed the key of such a record for another one.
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

    /// Finds the records that took effect with a key less than a window before or after the time
    /// `now`.
    fn find(
        &mut self,
        version: &SharedClaims,
        key: LookupKey,
        now: Timestamp,
    ) -> Result<Claimants> {
        let window_end = now.plus_ms(version.window_ms);
        let mut candidates = self.replayed_claimants(key.fingerprint)?;
        candidates.extend(self.lane_claimants(version, key.fingerprint, now, window_end)?);

        let mut claimants = Claimants::default();
        for claimant in candidates {
            if !claimant.is_within(version.window_ms, now) {
                continue;
            }
            if self.is_invalidated(version, key, claimant)? {
                claimants.invalidated.push(claimant.record);
            } else {
                claimants.valid.push(claimant.record);
            }
        }
        Ok(claimants)
    }

    /// Whether a record's claim of a key is invalidated: it is freed, a correction has retracted the
    /// record, or its new content is not known to claim that key.
    fn is_invalidated(
        &self,
        version: &SharedClaims,
        key: LookupKey,
        Claimant { record, time }: Claimant,
    ) -> Result<bool> {
        if version.obsolete.is_freed(key.fingerprint.hash(), record)? {
            return Ok(true);
        }
        let Some(corrected) = version.inputs.get(record)? else { return Ok(false) };
        let Some(content) = corrected.content() else { return Ok(true) };
        Ok(match key.source {
            KeySource::Declared if version.declared.are_declared() => {
                version.declared.replayed(record.partition.topic, &content) != Some(key.fingerprint)
            }
            // Only the module knows which keys the new content claims.
            _ => {
                time >= version.since
                    && self.reclaimed.get(&claim_key(key.fingerprint.hash(), record))?.is_none()
            }
        })
    }

    /// Whether a lane has let another record take effect with a key, at any time after `own` was
    /// handled.
    fn is_taken_later_in_lane(
        &mut self,
        version: &SharedClaims,
        key: LookupKey,
        own: Claimant,
    ) -> Result<bool> {
        for other in self.lane_claimants(version, key.fingerprint, own.time, Timestamp(u64::MAX))? {
            let is_later = other.record != own.record && other.time > own.time;
            if is_later && !self.is_invalidated(version, key, other)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns records that have claimed a key in a lane. The result includes at least all claims
    /// from a window before the time `now` up to the time `until`.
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

/// Returns the [`SpillMap`] key for a record's claim of the idempotency key with this hash.
fn claim_key(hash: u64, record: RecordPosition) -> [u64; 4] {
    let [topic, partition, offset] = key_of(record);
    [hash, topic, partition, offset]
}

impl DeploymentClaims {
    /// Returns the claimant that the lanes' in-memory window has for a key at the time `now`.
    fn live_claimant(&self, key: Fingerprint, now: Timestamp) -> Option<Claimant> {
        let claim = self.live.as_ref()?.get(key, now)?;
        Some(Claimant { record: claim.record, time: claim.time })
    }

    /// Reads further commits of the lanes, and adds their claims to `expired`. Stops at the time
    /// `until`, or at the first claims that are still within the lanes' window.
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
            let is_comparable = version.declared.is_comparable(commit.decisions.version);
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
                    let claimant = Claimant { record: attempt.position, time: commit.append_ts };
                    expired.update(&[hash], |claimants| claimants.push(claimant))?;
                }
            }
        }
        Ok(())
    }

    /// Returns the hash of the declared key that a recorded attempt claimed, or `None` if it had
    /// none. Commits do not record that key, so it is extracted from the record again.
    fn declared_key(
        &mut self,
        version: &SharedClaims,
        commit: &RecordedCommit,
        attempt: &RecordedAttempt<'_>,
    ) -> Result<Option<u64>> {
        if !version.declared.are_declared() || commit.is_timer(attempt) {
            return Ok(None);
        }
        let stored = self.history.record(attempt.dead_letter.unwrap_or(attempt.position))?;
        let source = attempt.position.partition.topic;
        let key = stored.and_then(|stored| version.declared.replayed(source, &stored.record));
        Ok(key.map(Fingerprint::hash))
    }
}

/// Which of the keys that a call has claimed are looked up after it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClaimLookup {
    /// The call takes effect. All its keys are looked up, and it acquires them unless one is taken.
    Acquire,
    /// The call has no effect, but all its keys are looked up, to find out whether its record is a duplicate.
    AllKeys,
    /// The call has no effect, and only the keys that the recorded attempt did not find free are
    /// looked up.
    UnrecordedKeys,
}

/// The claims of one version's calls in one lane. It gives each call its keys optimistically, and
/// looks them up afterward.
pub(super) struct ReplayClaims {
    pub(super) shared: Arc<SharedClaims>,
    /// Returns the name of a claimant's topic, which the module sees for a taken key.
    topic_name: Box<dyn Fn(TopicId) -> String + Send>,
    /// The record of the current call, and the time at which it is handled.
    call: Option<Claimant>,
    recorded: RecordedResults,
    /// The keys that the current call has got tentatively, without a lookup.
    tentative: HashMap<Fingerprint, TentativeClaim>,
    /// The memory that the tentative keys count for, in bytes.
    tentative_bytes: usize,
    /// The keys that lookups have found taken during the current attempt, each with its claimant.
    taken: HashMap<Fingerprint, RecordPosition>,
    /// The keys of the current call whose claimant is a replaced record in another partition: the
    /// hash of each key, and that claimant.
    replaced_claimants: Vec<(u64, RecordPosition)>,
    /// The declared key of the current call, if it has one.
    declared_key: Option<Bytes>,
    /// The hashes of the keys that the module has asked for in the current call.
    module_keys: HashSet<u64>,
    /// The hashes of the keys that the current call has found taken, each with its claimant if that
    /// is known.
    found_taken: Vec<(u64, Option<RecordPosition>)>,
    /// Whether any key was acquired or freed, so that later records depend on earlier ones.
    pub(super) has_new: bool,
}

/// The results of the claims that the lane recorded for the current attempt. Empty if the lane did
/// not make that attempt, or made it with other content.
#[derive(Default)]
struct RecordedResults {
    /// The result for the declared key. `None` if the lane's version had other idempotency
    /// settings.
    declared: Option<ClaimCheck>,
    /// The results for the keys that the module chose.
    by_module: Vec<RecordedClaim>,
    /// Whether the recorded attempt took effect, so that it has claimed the keys that were free.
    took_effect: bool,
}

/// A key that the current call has got without a lookup.
struct TentativeClaim {
    key: Bytes,
    source: KeySource,
    prior: PriorResult,
}

/// The result that the recorded attempt had for a key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PriorResult {
    /// The key was free.
    Free,
    /// The recorded attempt did not claim this key, or its result does not apply.
    Unknown,
    /// The key was taken. It stays taken unless that claim is invalidated.
    Taken,
    /// The key was free, but the record's claim of it has been freed. It is looked up only if the
    /// call takes effect after all.
    Freed,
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
            declared_key: None,
            module_keys: HashSet::new(),
            found_taken: Vec::new(),
            has_new: false,
        }
    }

    /// Begins an attempt. Its calls get the claim results in `details`, unless the lane did not
    /// make the attempt or a correction has changed its record.
    pub(super) fn begin_attempt(&mut self, details: Option<&RecordedDetails>) {
        self.taken.clear();
        let recorded = &mut self.recorded;
        recorded.declared = None;
        recorded.by_module.clear();
        recorded.took_effect = false;
        let Some(details) = details.filter(|details| !details.is_corrected) else { return };

        if self.shared.declared.is_comparable(details.commit.decisions.version) {
            recorded.declared = Some(match details.decision {
                Decision::Duplicate => ClaimCheck::Duplicate,
                _ => ClaimCheck::First,
            });
        }
        recorded.by_module.extend(&details.claims);
        recorded.took_effect = takes_effect(details.decision);
    }

    /// Looks up the tentative keys of a call that has ended, and claims them for its record if
    /// `lookup` is [`ClaimLookup::Acquire`]. Returns `true` if another record has one of them. The
    /// call must then be made again, and will find that key taken.
    pub(super) fn detect_conflict(&mut self, lookup: ClaimLookup) -> Result<bool> {
        let Some(own) = self.call else { return Ok(false) };
        let Claimant { record, time: now } = own;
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
            if (lookup == ClaimLookup::UnrecordedKeys && *prior == PriorResult::Free)
                || (lookup != ClaimLookup::Acquire && *prior == PriorResult::Freed)
            {
                continue;
            }
            let Claimants { valid, invalidated } =
                index.find(&self.shared, LookupKey { fingerprint, source: *source }, now)?;
            match valid.first() {
                Some(_) if valid.contains(&record) => free.push((fingerprint, key, *source, true)),
                Some(claimant) => {
                    self.taken.insert(fingerprint, *claimant);
                }
                // The claimant is no longer known. The record itself stands in, since the module
                // never learns the claimant of a declared key.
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
                index.reclaimed.insert(&claim_key(fingerprint.hash(), record), &())?;
                let fate = self.shared.obsolete.remove(fingerprint.hash(), record)?;
                if !was_own || fate == Some(ClaimFate::Released) {
                    index.add(fingerprint.hash(), own)?;
                    let claim = NewClaim { key: key.clone(), source, claimant: own };
                    self.shared.new.insert(&[now.0, fingerprint.hash()], &claim)?;
                }
            }
        }
        Ok(false)
    }

    /// Records the keys that a call with this decision has found taken. If the call repeats an
    /// `attempt` and its outcome is final, also records the claims that have become obsolete.
    pub(super) fn note_outcome(
        &mut self,
        attempt: Option<&Attempt>,
        decision: Decision,
    ) -> Result<()> {
        let Some(call) = self.call else { return Ok(()) };
        if !self.found_taken.is_empty() {
            let _index = self.shared.index.lock();
            for &(hash, by) in &self.found_taken {
                self.shared.obsolete.note_taken(&FoundTaken { hash, call, by })?;
            }
        }

        let Some(attempt) = attempt else { return Ok(()) };
        if takes_effect(decision) || decision == Decision::Duplicate {
            // A comparable version has claimed the same declared key, so it need not be extracted.
            let mut hashes = self.earlier_claims(attempt, self.recorded.declared.is_none())?;
            hashes.retain(|hash| !self.module_keys.contains(hash));
            if let Some(key) = self.declared_key.as_ref().filter(|_| !hashes.is_empty()) {
                let declared = Fingerprint::from_key(key).hash();
                hashes.retain(|hash| *hash != declared);
            }
            self.note_obsolete(attempt, &hashes, false)
        } else if is_dead_letter(decision)
            && decision.reason() != Some(FailureReason::UnrecordedCall)
        {
            self.note_obsolete(attempt, &self.earlier_claims(attempt, true)?, true)
        } else {
            Ok(())
        }
    }

    /// Records the obsolete claims of an attempt that the version does not make, because it lacks
    /// the timer, or has finished the record earlier.
    pub(super) fn note_omitted(&mut self, attempt: &Attempt) -> Result<()> {
        self.note_obsolete(attempt, &self.earlier_claims(attempt, true)?, false)
    }

    /// Returns the hashes of the keys that the lane has claimed in an attempt, and of those that
    /// repairs have claimed for its record until then. The lane's declared key is included only
    /// `with_declared`. Returns none for a corrected record, whose claims are reevaluated instead.
    fn earlier_claims(&self, attempt: &Attempt, with_declared: bool) -> Result<Vec<u64>> {
        let mut hashes = Vec::new();
        let Some(recorded) = attempt.recorded.as_ref().filter(|recorded| !recorded.is_corrected)
        else {
            return Ok(hashes);
        };

        if takes_effect(recorded.decision) {
            let acquired = recorded.claims.iter().filter(|claim| claim.claimant().is_none());
            hashes.extend(acquired.map(|claim| claim.key));
            if let Some(stored) = &attempt.stored
                && with_declared
                && attempt.timer.is_none()
            {
                let version = recorded.commit.decisions.version;
                let source = attempt.position.partition.topic;
                let key = self.shared.declared.recorded(version, source, &stored.record);
                hashes.extend(key.map(Fingerprint::hash));
            }
        }
        if !self.shared.of_repairs.is_empty() {
            for claim in self.shared.of_repairs.values(&key_of(attempt.position)) {
                let (hash, time) = claim?;
                hashes.extend((time <= attempt.now).then_some(hash));
            }
        }
        Ok(hashes)
    }

    /// Records an attempt's claims of the keys with these `hashes` as obsolete, except for those
    /// that its record has made in another attempt of this replay.
    fn note_obsolete(
        &mut self,
        attempt: &Attempt,
        hashes: &[u64],
        is_of_failure: bool,
    ) -> Result<()> {
        let Some(recorded) = attempt.recorded.as_ref().filter(|_| !hashes.is_empty()) else {
            return Ok(());
        };
        let fate = if recorded.has_pinned_call {
            ClaimFate::Kept
        } else if recorded.effective.had_requests {
            ClaimFate::KeptUnlessWithdrawn
        } else {
            ClaimFate::Freed
        };

        self.has_new = true;
        let claimant = Claimant { record: attempt.position, time: attempt.now };
        let index = self.shared.index.lock();
        for &hash in hashes {
            if index.reclaimed.get(&claim_key(hash, claimant.record))?.is_none() {
                self.shared.obsolete.add(&ObsoleteClaim { hash, claimant, fate, is_of_failure })?;
            }
        }
        Ok(())
    }

    /// Returns whether the failed record of a call that has ended is a probable duplicate. If not,
    /// its keys are remembered, so that the repair can [check](SharedClaims::check_watched_keys)
    /// that no lane claims one of them later.
    pub(super) fn is_probable_duplicate(&self) -> Result<bool> {
        let Some(claimant) = self.call else { return Ok(false) };
        let now = claimant.time;
        let mut index = self.shared.index.lock();

        // Another lane may have acquired a key within the window since this call's lookup. That
        // makes the record a certain duplicate, which the lookup that acquires its keys finds out.
        let is_outside_window = |other: &Claimant| {
            other.record != claimant.record && !other.is_within(self.shared.window_ms, now)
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

    /// Returns the claimant of a key if the key is known to be taken. Otherwise gives the key to
    /// the current call, tentatively unless the recorded attempt has claimed it.
    fn try_claim(
        &mut self,
        key: Bytes,
        source: KeySource,
        mut prior: PriorResult,
    ) -> Option<RecordPosition> {
        if prior == PriorResult::Free && self.recorded.took_effect {
            let is_freed = |obsolete: &ObsoleteClaims, hash, call: Claimant| {
                obsolete.is_freed(hash, call.record)
            };
            if !self.check_obsolete(&key, is_freed) {
                return None;
            }
            prior = PriorResult::Freed;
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

    /// Applies `check` to the obsolete claims, the hash of `key` and the current call. Without any
    /// such claims, it returns `false` and hashes nothing. After an error it returns `true`, so that
    /// the lookup that follows the call reports it.
    fn check_obsolete(
        &self,
        key: &[u8],
        check: impl FnOnce(&ObsoleteClaims, u64, Claimant) -> Result<bool>,
    ) -> bool {
        let obsolete = &self.shared.obsolete;
        let Some(call) = self.call.filter(|_| !obsolete.is_empty()) else { return false };
        check(obsolete, Fingerprint::from_key(key).hash(), call).unwrap_or(true)
    }

    /// Whether the replay or a correction may have freed a key that `claimant` had when the lane
    /// found the current record to be a duplicate.
    ///
    /// A replaced claimant counts only in the same partition, since another lane may not have
    /// replayed it yet. If such a claimant turns out to have lost the key, the repair [reports
    /// it](SharedClaims::false_duplicates).
    fn may_have_lost_key(&mut self, hash: u64, claimant: RecordPosition) -> bool {
        if self.shared.obsolete.is_freed(hash, claimant).unwrap_or(true) {
            return true;
        }
        match self.shared.inputs.get(claimant) {
            Ok(None) => false,
            Ok(Some(corrected)) => {
                let is_in_lane = self
                    .call
                    .is_some_and(|own| own.record.partition.index == claimant.partition.index);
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

    /// Looks up the claimant of a key during the call, which is possible only if there is no
    /// deployment history to read. A module test thus never makes a call twice.
    fn claimant_in_memory(&self, key: LookupKey) -> Option<RecordPosition> {
        let Claimant { record, time: now } = self.call?;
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
        self.call = Some(Claimant { record, time: now });
        self.tentative.clear();
        self.tentative_bytes = 0;
        self.found_taken.clear();
        self.declared_key = None;
        self.module_keys.clear();
    }

    fn claim_declared(&mut self, key: Bytes) -> ClaimCheck {
        self.declared_key = Some(key.clone());
        let has_freed =
            |obsolete: &ObsoleteClaims, hash, call: Claimant| obsolete.has_freed(hash, call.time);
        let prior = match self.recorded.declared {
            Some(ClaimCheck::Duplicate) if !self.check_obsolete(&key, has_freed) => {
                PriorResult::Taken
            }
            Some(ClaimCheck::Duplicate) | None => PriorResult::Unknown,
            Some(_) => PriorResult::Free,
        };

        // Only a correction can free a key that was taken by a claim which is not obsolete.
        let claimant = if prior == PriorResult::Taken && self.shared.inputs.is_empty() {
            None
        } else {
            let Some(claimant) = self.try_claim(key.clone(), KeySource::Declared, prior) else {
                return ClaimCheck::First;
            };
            Some(claimant)
        };
        self.found_taken.push((Fingerprint::from_key(&key).hash(), claimant));
        ClaimCheck::Duplicate
    }

    fn claim(&mut self, key: Bytes) -> Result<Claim, StateLimitExceeded> {
        let hash = Fingerprint::from_key(&key).hash();
        self.module_keys.insert(hash);

        let recorded = self.recorded.by_module.iter().find(|claim| claim.key == hash).copied();
        let claimant = match recorded {
            None => self.try_claim(key, KeySource::Module, PriorResult::Unknown),
            Some(recorded) => match recorded.claimant() {
                None => self.try_claim(key, KeySource::Module, PriorResult::Free),
                Some(claimant) if self.may_have_lost_key(hash, claimant) => {
                    self.try_claim(key, KeySource::Module, PriorResult::Unknown)
                }
                Some(claimant) => Some(claimant),
            },
        };
        if claimant.is_some() {
            self.found_taken.push((hash, claimant));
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
