//! The state and claims that a replayed module sees: a copy that is discarded with the replay.
//!
//! A record may reclaim a key that it claimed itself. A live replay uses the deployment's claims,
//! so that no other record with the key is also handled. Otherwise, a claim returns its recorded result, and
//! is recomputed only if the attempt has none for the key.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use logmill_catalog::Catalog;
use logmill_log::StoredBatch;
use logmill_model::{
    Csn, DeploymentId, DeploymentSpec, Offset, PartitionId, RecordSource, Timestamp, TopicName,
};
use logmill_runtime::lanes::claims::{
    ClaimLookup, Claims, Fingerprint, HELD_OVERHEAD_BYTES, HeldKeys, Table, claim_at,
};
use logmill_runtime::lanes::store::{
    CALL_FULL, CallClaims, CallStore, ClaimCheck, ClaimWait, Kept, ReadError, StateBuffer, kept,
};
use logmill_runtime::limits::{CLAIMS_CALL_BYTES_MAX, EXPIRE_MAX};
use logmill_state::database::Database;
use logmill_state::internal::{RecordPosition, RecordedAttempt, RecordedClaim};
use logmill_state::store::{LaneState, StateUnavailable};
use logmill_wasm::{Claim, StateLimitExceeded};
use logmill_wire::Decision;
use tokio::runtime::Handle;

use super::history::Change;
use crate::limits::REPLAY_CHANGES_BYTES;
use crate::{Error, StateError};

/// Finds the claim at an offset of `_claims`. None if retention has removed it.
pub(crate) type FindClaim = Box<dyn FnMut(Offset) -> Result<Option<FoundClaim>, Error> + Send>;

/// A durable claim: the record that made it, and its commit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FoundClaim {
    record: RecordPosition,
    csn: Csn,
    append_ts: Timestamp,
}

/// The store of a replay on one lane.
#[derive(derive_more::Deref)]
pub(crate) struct ReplayStore(CallStore<ReplayClaims>);

/// An input of the lane that is replayed.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    pub(crate) topic: TopicName,
    pub(crate) partition: PartitionId,
}

/// The topics of the records that have claimed keys.
struct Topics {
    /// The inputs of the lane; at least one.
    sources: Vec<Source>,
    /// Has the sources of other lanes and versions. `None` in a module test.
    db: Option<Arc<Database>>,
}

/// The claims visible to a replay.
pub(crate) struct ReplayClaims {
    topics: Topics,
    /// The copy of the state, and the size of the changes that are not applied to it yet.
    state: Arc<LaneState>,
    unapplied_bytes: usize,
    /// Gets the keys of the changes that are applied.
    changed_keys: Option<Arc<LaneState>>,
    /// The keys of the changes since [`ReplayStore::watch_keys`].
    watched_keys: Option<Vec<Bytes>>,
    /// The claims of the deployment, and their records; None for a module without one.
    deployment: Option<(Arc<Claims>, FindClaim)>,
    /// The keys that this replay has claimed.
    own: OwnClaims,
    /// The current record, and the time when it is handled.
    record: RecordPosition,
    now: Timestamp,
    /// The commit that recorded the current attempt, if any.
    commit: Option<Csn>,
    wait: Option<ClaimWait>,
    /// A failed read of a claim, which invalidates the outcome of the current record.
    error: Option<Error>,
    /// The recorded claim result for the next record's idempotency key, if any.
    recorded: Option<ClaimCheck>,
    repeated: RepeatedClaims,
    /// Whether a key was kept that the lane is not known to have kept in that attempt.
    has_new_claims: bool,
    /// Whether the next record has no side effects. A live replay then claims no keys for it.
    is_silent: bool,
    /// Whether a claim or a change of the state was kept: later records depend on it.
    has_changed: bool,
}

/// The recorded results of the module's claims in the attempt that is being repeated. The default has none.
#[derive(Default)]
pub(crate) struct RepeatedClaims {
    results: Vec<RecordedClaim>,
    /// Whether the attempt kept its keys.
    were_kept: bool,
    /// Whether a key that was new then is new again, even if this version has claimed it earlier.
    are_binding: bool,
}

impl RepeatedClaims {
    /// For a replay, which shows the consequences if its version claims a key earlier than the lane did.
    pub(crate) fn for_replay(attempt: &RecordedAttempt<'_>) -> Self {
        let were_kept = kept(attempt.decision) != Kept::Nothing;
        Self { results: attempt.claims.to_vec(), were_kept, are_binding: false }
    }

    /// For a rebuild, in which the results always apply.
    pub(crate) fn for_rebuild(attempt: &RecordedAttempt<'_>) -> Self {
        Self { are_binding: true, ..Self::for_replay(attempt) }
    }

    fn find(&self, key: Fingerprint) -> Option<&RecordedClaim> {
        self.results.iter().find(|claim| claim.key == key.hash())
    }
}

enum OwnClaims {
    /// Visible only to this replay.
    Private(PrivateClaims),
    /// Committed as the deployment's claims.
    Live(HeldKeys),
}

/// The keys that records of a replay have claimed.
struct PrivateClaims {
    window_ms: u64,
    /// `None` until the first claim, whose time is the table's base.
    table: Option<Table>,
    /// The records of the claims in the table, oldest first, and the number of the next one.
    owners: VecDeque<RecordPosition>,
    next: u64,
    /// The keys that the current call has claimed, and their size in bytes.
    call: Vec<Fingerprint>,
    call_bytes: usize,
}

impl ReplayStore {
    /// Creates a store with private claims, for a lane with these inputs. It changes `state`, which must be
    /// private.
    pub(crate) fn new(
        state: Arc<LaneState>,
        sources: Vec<Source>,
        deployment: Option<(Arc<Claims>, FindClaim)>,
        window_ms: u64,
    ) -> Self {
        let own = OwnClaims::Private(PrivateClaims {
            window_ms,
            table: None,
            owners: VecDeque::new(),
            next: 0,
            call: Vec::new(),
            call_bytes: 0,
        });
        Self::with(state, sources, deployment, own)
    }

    /// Creates a store for a live replay.
    pub(crate) fn live(
        state: Arc<LaneState>,
        sources: Vec<Source>,
        claims: Arc<Claims>,
        find: FindClaim,
    ) -> Self {
        let own = OwnClaims::Live(HeldKeys::for_replay(Arc::clone(&claims), sources[0].partition));
        Self::with(state, sources, Some((claims, find)), own)
    }

    fn with(
        state: Arc<LaneState>,
        sources: Vec<Source>,
        deployment: Option<(Arc<Claims>, FindClaim)>,
        own: OwnClaims,
    ) -> Self {
        let buffer = StateBuffer::new(Arc::clone(&state));
        let claims = ReplayClaims {
            record: RecordPosition { partition: sources[0].partition, offset: Offset::ZERO },
            topics: Topics { sources, db: None },
            state,
            unapplied_bytes: 0,
            changed_keys: None,
            watched_keys: None,
            deployment,
            own,
            now: Timestamp::ZERO,
            commit: None,
            wait: None,
            error: None,
            recorded: None,
            repeated: RepeatedClaims::default(),
            has_new_claims: false,
            is_silent: false,
            has_changed: false,
        };
        Self(CallStore::from_parts(buffer, claims))
    }

    /// Names the records of topics that the lane does not read, with the catalog of `db`. Denies claims if
    /// the sources are spread there.
    pub(crate) fn with_topics_of(self, db: &Arc<Database>) -> Self {
        let source = self.lock().claims.topics.sources[0].partition;
        self.lock().set_layout(db, source);
        self.lock().claims.topics.db = Some(Arc::clone(db));
        self
    }

    /// Lets every key that the deployment has claimed appear unclaimed.
    pub(super) fn hide_deployment_claims(&self) {
        self.lock().claims.deployment = None;
    }

    /// Sets the claim result that the next record's declared key had when it was first handled.
    pub(crate) fn expect(&self, recorded: Option<ClaimCheck>) {
        self.lock().claims.recorded = recorded;
    }

    /// Sets the recorded results of the module's claims, for all calls until they are set again.
    pub(crate) fn repeat_claims(&self, repeated: RepeatedClaims) {
        self.lock().claims.repeated = repeated;
    }

    /// Sets the commit that recorded the next attempts. They see only the deployment's claims before it.
    pub(crate) fn set_commit(&self, commit: Option<Csn>) {
        self.lock().claims.commit = commit;
    }

    /// Sets whether the next record only changes the copy of the state.
    pub(super) fn set_silent(&self, is_silent: bool) {
        self.lock().claims.is_silent = is_silent;
    }

    /// Keeps the changes of a record, as far as its outcome allows.
    pub(crate) fn settle(&self, decision: Decision) -> Result<(), ReadError> {
        let mut buffered = self.lock();
        let bytes = buffered.settle_state(decision);
        buffered.state.file_postponed();
        let claims = &mut buffered.claims;
        let keeps_claims = !(claims.is_silent && claims.is_live());
        if kept(decision) != Kept::Nothing && keeps_claims {
            claims.has_changed |= claims.keep();
        }
        // Release the keys that were not kept.
        claims.release();
        drop(buffered);
        self.add_changes(bytes)
    }

    /// Sets or deletes a key of the state between calls.
    pub(crate) fn change(&self, key: Bytes, value: Option<Bytes>) -> Result<(), ReadError> {
        let bytes = self.lock().state.change_now(&key, value.as_deref())?;
        self.add_changes(bytes)
    }

    fn add_changes(&self, bytes: usize) -> Result<(), ReadError> {
        if bytes == 0 {
            return Ok(());
        }
        let mut buffered = self.lock();
        buffered.claims.has_changed = true;
        buffered.claims.unapplied_bytes += bytes;
        let is_due = buffered.claims.unapplied_bytes >= REPLAY_CHANGES_BYTES;
        drop(buffered);
        if is_due { self.state().map(drop) } else { Ok(()) }
    }

    /// Applies the pending changes to the copy of the state, and returns it. May write to the disk.
    pub(crate) fn state(&self) -> Result<Arc<LaneState>, ReadError> {
        let mut buffered = self.lock();
        let (changes, _) = buffered.state.take();
        let logged: Vec<Change> = changes.logged().map(|change| change.to_pair()).collect();
        if let Some(keys) = &buffered.claims.changed_keys {
            add_keys(keys, &logged)?;
        }
        if let Some(keys) = &mut buffered.claims.watched_keys {
            keys.extend(logged.iter().map(|(key, _)| Bytes::copy_from_slice(key)));
        }
        buffered.claims.state.restore(logged)?;
        buffered.state.mark_applied();
        buffered.claims.unapplied_bytes = 0;
        Ok(Arc::clone(&buffered.claims.state))
    }

    /// Selects where the keys of the changes are [added](add_keys) when they are applied.
    pub(crate) fn set_changed_keys(&self, keys: Option<Arc<LaneState>>) {
        self.lock().claims.changed_keys = keys;
    }

    /// Begins to collect the keys of the state that the next call changes.
    pub(super) fn watch_keys(&self) -> Result<(), ReadError> {
        self.state()?;
        self.lock().claims.watched_keys = Some(Vec::new());
        Ok(())
    }

    /// Returns the keys that have changed since [`watch_keys`](Self::watch_keys), and stops collecting.
    pub(super) fn take_watched_keys(&self) -> Result<Vec<Bytes>, ReadError> {
        self.state()?;
        Ok(self.lock().claims.watched_keys.take().unwrap_or_default())
    }

    /// Continues with another private state, as after a reset. The claims stay.
    pub(crate) fn replace_state(&self, state: Arc<LaneState>) {
        let mut buffered = self.lock();
        buffered.state = StateBuffer::new(Arc::clone(&state));
        (buffered.claims.state, buffered.claims.unapplied_bytes) = (state, 0);
    }

    /// Fails if a claim could not be read since the last check.
    pub(crate) fn check(&self) -> Result<(), Error> {
        self.lock().claims.error.take().map_or(Ok(()), Err)
    }

    /// Whether any record has set state or claimed a key.
    pub(crate) fn has_changed(&self) -> bool {
        self.lock().claims.has_changed
    }

    /// Whether a live replay holds uncommitted keys, which block lanes that need them.
    pub(super) fn holds_keys(&self) -> bool {
        matches!(&self.lock().claims.own, OwnClaims::Live(held) if !held.is_empty())
    }

    /// The deployment's claims, if this is a live replay.
    pub(super) fn live_claims(&self) -> Option<Arc<Claims>> {
        let buffered = self.lock();
        let (claims, _) = buffered.claims.deployment.as_ref()?;
        buffered.claims.is_live().then(|| Arc::clone(claims))
    }

    /// Takes the keys that a live replay has to commit.
    pub(super) fn take_claims(&self) -> Option<HeldKeys> {
        let mut buffered = self.lock();
        let source = buffered.claims.topics.sources[0].partition;
        let (claims, _) = buffered.claims.deployment.as_ref()?;
        let none = HeldKeys::for_replay(Arc::clone(claims), source);
        let OwnClaims::Live(held) = &mut buffered.claims.own else { return None };
        held.release_call();
        let held = std::mem::replace(held, none);
        (!held.is_empty()).then_some(held)
    }
}

impl CallClaims for ReplayClaims {
    fn begin(&mut self, record: RecordPosition, now: Timestamp) {
        self.release();
        (self.record, self.now, self.wait) = (record, now, None);
    }

    fn claim_declared(&mut self, key: Bytes) -> ClaimCheck {
        if let Some(recorded) = self.recorded.take() {
            return recorded;
        }
        match self.try_claim(key) {
            Claim::First => ClaimCheck::First,
            Claim::Seen(_) => ClaimCheck::Duplicate,
            Claim::Busy => ClaimCheck::Waits(self.take_wait()),
        }
    }

    fn claim(&mut self, key: Bytes) -> Result<Claim, StateLimitExceeded> {
        match self.try_claim(key) {
            Claim::First if self.call_bytes() > CLAIMS_CALL_BYTES_MAX => Err(CALL_FULL),
            claim => Ok(claim),
        }
    }

    fn take_wait(&mut self) -> ClaimWait {
        self.wait.take().unwrap_or(ClaimWait::Room)
    }
}

impl ReplayClaims {
    /// Releases the keys of the call.
    fn release(&mut self) {
        match &mut self.own {
            OwnClaims::Private(own) => {
                own.call.clear();
                own.call_bytes = 0;
            }
            OwnClaims::Live(held) => held.release_call(),
        }
    }

    /// Size of the current call's keys, in bytes.
    fn call_bytes(&self) -> usize {
        match &self.own {
            OwnClaims::Private(own) => own.call_bytes,
            OwnClaims::Live(held) => held.call_bytes(),
        }
    }

    fn is_live(&self) -> bool {
        matches!(self.own, OwnClaims::Live(_))
    }

    fn try_claim(&mut self, key: Bytes) -> Claim {
        let fingerprint = Fingerprint::from_key(&key);
        match &mut self.own {
            OwnClaims::Private(own) => {
                if own.call.contains(&fingerprint) {
                    return Claim::First;
                }
                let recorded = self.repeated.find(fingerprint);
                let private = own.owner(fingerprint, self.now);
                // A record that is handled again after a rebuild is no duplicate of itself.
                let is_own = private == Some(self.record);
                let is_binding = self.repeated.are_binding || !self.has_new_claims || is_own;
                let private = private.filter(|_| recorded.is_none() || !is_binding);
                if let Some(record) = private.or_else(|| recorded.and_then(RecordedClaim::claimant))
                {
                    return Claim::Seen(self.topics.name(record));
                }
                let now = self.now;
                let deployment = self.deployment.as_mut().filter(|_| recorded.is_none());
                let owner = deployment
                    .and_then(|(claims, find)| find(claims.claimed(fingerprint, now)?).transpose());
                let owner = owner.transpose().unwrap_or_else(|error| {
                    self.error = Some(error);
                    None
                });
                let (record, commit) = (self.record, self.commit);
                let is_earlier = |claim: &FoundClaim| match commit {
                    Some(commit) if claim.csn != commit => claim.csn < commit,
                    _ if claim.record.partition == record.partition => claim.record < record,
                    // The replay has its own claims of this commit.
                    Some(_) => false,
                    None => claim.append_ts <= now,
                };
                match owner.filter(is_earlier) {
                    Some(owner) => Claim::Seen(self.topics.name(owner.record)),
                    None => {
                        own.call.push(fingerprint);
                        own.call_bytes += HELD_OVERHEAD_BYTES + key.len();
                        Claim::First
                    }
                }
            }
            OwnClaims::Live(held) => match held.try_claim(key, self.record, self.now).1 {
                ClaimLookup::First | ClaimLookup::Own => Claim::First,
                ClaimLookup::Earlier(record) => Claim::Seen(self.topics.name(record)),
                ClaimLookup::Seen(position) => match self.find(position) {
                    Some(owner) if owner.record == self.record => Claim::First,
                    Some(owner) => Claim::Seen(self.topics.name(owner.record)),
                    None => Claim::Seen(self.topics.name(self.record)),
                },
                ClaimLookup::Held => {
                    self.wait = Some(ClaimWait::Key(fingerprint));
                    Claim::Busy
                }
                ClaimLookup::Full => Claim::Busy,
            },
        }
    }

    fn find(&mut self, position: Offset) -> Option<FoundClaim> {
        let (_, find) = self.deployment.as_mut()?;
        find(position).unwrap_or_else(|error| {
            self.error = Some(error);
            None
        })
    }

    /// Keeps the keys of the call; returns whether there are any.
    fn keep(&mut self) -> bool {
        match &mut self.own {
            OwnClaims::Private(own) => {
                let repeated = &self.repeated;
                let is_new =
                    |key: &Fingerprint| !repeated.were_kept || repeated.find(*key).is_none();
                self.has_new_claims |= own.call.iter().any(is_new);
                own.keep(self.record, self.now)
            }
            OwnClaims::Live(held) => held.keep() > 0,
        }
    }
}

impl Source {
    /// The inputs of the lane whose first input is `home`, for a version with these settings. Sources that do
    /// not exist are omitted. `None` if the topic of `home` was deleted.
    pub(crate) fn from_home(
        catalog: &Catalog,
        settings: &DeploymentSpec,
        home: PartitionId,
    ) -> Option<Vec<Self>> {
        let topic = catalog.topic_name(home.topic)?.clone();
        let mut sources = vec![Self { topic, partition: home }];
        let Some(stream) = settings.stream() else { return Some(sources) };
        for topic in &settings.on {
            let Some(record) = catalog.topic(topic) else { continue };
            let read =
                record.local_partitions().filter(|id| stream.lane_of(id.index) == home.index);
            sources.extend(read.map(|partition| Self { topic: topic.clone(), partition }));
        }
        Some(sources)
    }
}

/// Adds the keys of changes to a private state that serves as a set, which may thus exceed the memory.
pub(crate) fn add_keys(keys: &LaneState, changes: &[Change]) -> Result<(), StateUnavailable> {
    // A copy does not keep a block of the disk cache in memory.
    keys.restore(changes.iter().map(|(key, _)| (Bytes::copy_from_slice(key), Some(Bytes::new()))))
}

impl Topics {
    /// Names a record for the module, as a lane does.
    fn name(&self, RecordPosition { partition, offset }: RecordPosition) -> RecordSource {
        let source = self.sources.iter().find(|source| source.partition.topic == partition.topic);
        let topic = match (source, &self.db) {
            (Some(source), _) => source.topic.to_string(),
            (None, Some(db)) => db.views.catalog().display_topic(partition.topic),
            (None, None) => partition.topic.to_string(),
        };
        RecordSource { topic, partition: partition.index, offset }
    }
}

/// Returns a function that reads the claims of a deployment. It blocks.
pub(crate) fn find_claim(db: &Arc<Database>, runtime: &Handle, id: DeploymentId) -> FindClaim {
    let db = Arc::clone(db);
    let runtime = runtime.clone();
    let mut last: Option<StoredBatch> = None;
    Box::new(move |position: Offset| {
        let found = |batch: &StoredBatch| {
            let claim = claim_at(batch, position).ok()?;
            let record = RecordPosition { partition: claim.source, offset: claim.offset };
            Some(FoundClaim {
                record,
                csn: batch.envelope.csn,
                append_ts: batch.envelope.append_ts,
            })
        };
        if let Some(claim) = last.as_ref().and_then(found) {
            return Ok(Some(claim));
        }
        let Some(partition) = PartitionId::claims_of(id) else { return Ok(None) };
        last = match runtime.block_on(db.read(partition, position, 1)) {
            Err(StateError::OffsetOutOfRange { .. }) => None,
            batches => batches?.into_iter().next(),
        };
        Ok(last.as_ref().and_then(found))
    })
}

impl PrivateClaims {
    fn owner(&self, key: Fingerprint, now: Timestamp) -> Option<RecordPosition> {
        let number = self.table.as_ref()?.get(key, now)?.0;
        let first = self.next - self.owners.len() as u64;
        self.owners.get(usize::try_from(number.checked_sub(first)?).ok()?).copied()
    }

    fn keep(&mut self, record: RecordPosition, now: Timestamp) -> bool {
        let keys = std::mem::take(&mut self.call);
        if keys.is_empty() {
            return false;
        }
        let since = now.minus_ms(self.window_ms);
        let new = || Table::new(self.window_ms, since, Offset::ZERO);
        let table = self.table.get_or_insert_with(new);
        for key in &keys {
            table.insert(Offset(self.next), now, *key);
            self.owners.push_back(record);
            self.next += 1;
        }
        table.expire(now, EXPIRE_MAX);
        let expired = self.owners.len().saturating_sub(table.len());
        self.owners.drain(..expired);
        true
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::TopicId;
    use logmill_state::internal::DecisionsRecord;

    use super::*;

    fn source() -> Source {
        let partition = PartitionId::new(TopicId(16), 0);
        Source { topic: "in".parse().unwrap(), partition }
    }

    fn at(offset: u64) -> RecordPosition {
        RecordPosition { partition: source().partition, offset: Offset(offset) }
    }

    fn claim_key(store: &ReplayStore, offset: u64, key: &str) -> Claim {
        store.lock().begin(at(offset), Timestamp(offset), None, None).unwrap();
        let claim = store.shared().lock().claim(key).unwrap();
        store.settle(Decision::Done).unwrap();
        claim
    }

    fn seen(offset: u64) -> Claim {
        Claim::Seen(RecordSource { topic: "in".into(), partition: 0, offset: Offset(offset) })
    }

    #[test]
    fn a_key_is_claimed_once_within_the_window() {
        let store = ReplayStore::new(LaneState::in_memory(), vec![source()], None, 10);
        assert_eq!(claim_key(&store, 1, "a"), Claim::First);
        assert_eq!(claim_key(&store, 2, "b"), Claim::First);
        assert_eq!((claim_key(&store, 3, "a"), claim_key(&store, 4, "b")), (seen(1), seen(2)));
        assert_eq!(
            (claim_key(&store, 20, "a"), claim_key(&store, 21, "a")),
            (Claim::First, seen(20))
        );
    }

    #[test]
    fn a_recorded_result_applies_unless_a_replay_has_claimed_the_key_earlier() {
        let mut decisions = DecisionsRecord::new(source().partition, 1, Timestamp::ZERO);
        decisions.push(Offset(1), 1, Decision::Done, &[], None);
        for (key, claimant) in [("a", None), ("b", Some(at(0))), ("c", None)] {
            decisions.push_claim(Fingerprint::from_key(key.as_bytes()).hash(), claimant);
        }
        let attempt = decisions.attempts().next().unwrap();
        let store = ReplayStore::new(LaneState::in_memory(), vec![source()], None, 1000);
        store.repeat_claims(RepeatedClaims::for_replay(&attempt));
        assert_eq!(claim_key(&store, 1, "a"), Claim::First);
        assert_eq!(claim_key(&store, 2, "a"), Claim::First);
        assert_eq!(claim_key(&store, 3, "b"), seen(0));

        store.repeat_claims(RepeatedClaims::default());
        assert_eq!(claim_key(&store, 4, "a"), seen(2));
        assert_eq!(claim_key(&store, 5, "c"), Claim::First);
        store.repeat_claims(RepeatedClaims::for_replay(&attempt));
        assert_eq!(claim_key(&store, 6, "c"), seen(5));
        store.repeat_claims(RepeatedClaims::for_rebuild(&attempt));
        assert_eq!(claim_key(&store, 7, "c"), Claim::First);
    }

    #[test]
    fn the_claim_limit_of_a_call_applies_to_replays() {
        let claims = Arc::new(Claims::new(DeploymentId(3), 10));
        let live = ReplayStore::live(
            LaneState::in_memory(),
            vec![source()],
            claims,
            Box::new(|_| Ok(None)),
        );
        let dry = ReplayStore::new(LaneState::in_memory(), vec![source()], None, 10);
        for store in [dry, live] {
            let shared = store.shared();
            let claim = |key: &str| shared.lock().claim(key);
            for offset in 0..2 {
                store.lock().begin(at(offset), Timestamp(1), None, None).unwrap();
                assert_eq!(claim(&format!("{offset}")), Ok(Claim::First));
                let large = "k".repeat(CLAIMS_CALL_BYTES_MAX);
                assert_eq!(claim(&large), Err(CALL_FULL));
            }
        }
    }

    #[test]
    fn only_the_original_claimant_can_reclaim_a_key() {
        let claims = Arc::new(Claims::new(DeploymentId(3), 1000));
        let mut held = HeldKeys::none(Arc::clone(&claims), source().partition);
        held.try_claim("k".into(), at(5), Timestamp(5));
        held.keep();
        held.mark_durable(Offset(0), Timestamp(5));
        let find = || -> FindClaim {
            let claim = FoundClaim { record: at(5), csn: Csn(9), append_ts: Timestamp(5) };
            Box::new(move |_| Ok(Some(claim)))
        };
        let live =
            ReplayStore::live(LaneState::in_memory(), vec![source()], Arc::clone(&claims), find());
        assert_eq!((claim_key(&live, 5, "k"), claim_key(&live, 4, "k")), (Claim::First, seen(5)));
        assert!(live.take_claims().is_none());
        assert_eq!(
            (claim_key(&live, 6, "new"), claim_key(&live, 7, "new")),
            (Claim::First, seen(6))
        );
        assert!(live.take_claims().is_some());
        // A dry run repeats history: the earlier record had the key to itself.
        let dry =
            ReplayStore::new(LaneState::in_memory(), vec![source()], Some((claims, find())), 1000);
        assert_eq!(claim_key(&dry, 6, "k"), seen(5));
        // Unless it was retried, and claimed the key only after this attempt.
        dry.set_commit(Some(Csn(8)));
        assert_eq!(claim_key(&dry, 7, "k"), Claim::First);
        let dry_claims = dry.lock().claims.deployment.take();
        let dry = ReplayStore::new(LaneState::in_memory(), vec![source()], dry_claims, 1000);
        assert_eq!((claim_key(&dry, 4, "k"), claim_key(&dry, 5, "k")), (Claim::First, seen(4)));
    }
}
