//! The state and claims that a replayed module sees: a copy that is discarded with the replay.
//!
//! A record may reclaim a key that it claimed itself. A live replay uses the deployment's claims,
//! so that no other record with the key is also handled.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{Offset, PartitionId, RecordSource, Timestamp, TopicName};
use logmill_state::internal::ClaimRecord;
use logmill_state::views::keyed_state::{KeyedState, SharedKeyedState};
use logmill_wasm::{Claim, StateLimitExceeded};
use logmill_wire::Decision;

use crate::Error;
use crate::lanes::claims::{
    ClaimLookup, Claims, Fingerprint, HELD_OVERHEAD_BYTES, HeldKeys, Table,
};
use crate::lanes::store::{
    Buffered, CALL_FULL, CallClaims, CallStore, ClaimCheck, ClaimWait, Kept, StateAhead,
    StateBuffer, kept,
};
use crate::limits::{CLAIMS_CALL_BYTES_MAX, EXPIRE_MAX};

/// Finds the record whose claim is at an offset of `_claims`, and when it was committed. None if
/// retention has removed it.
pub(crate) type FindClaim =
    Box<dyn FnMut(Offset) -> Result<Option<(ClaimRecord, Timestamp)>, Error> + Send>;

/// The store of a replay on one partition.
pub(crate) type ReplayStore = CallStore<ReplayClaims>;

/// The partition that is replayed.
#[derive(Debug, Clone)]
pub(crate) struct Source {
    pub(crate) topic: TopicName,
    pub(crate) partition: PartitionId,
}

/// The claims visible to a replay.
pub(crate) struct ReplayClaims {
    source: Source,
    /// The claims of the deployment, and their records; None for a module without one.
    deployment: Option<(Arc<Claims>, FindClaim)>,
    /// The keys that this replay has claimed.
    own: OwnClaims,
    /// The current record, and the time when it is handled.
    offset: Offset,
    now: Timestamp,
    wait: Option<ClaimWait>,
    /// A failed read of a claim, which invalidates the outcome of the current record.
    error: Option<Error>,
    /// The recorded claim result for the next record's idempotency key, if any.
    recorded: Option<ClaimCheck>,
    /// Whether the next record has no side effects. A live replay then claims no keys for it.
    is_silent: bool,
    /// Whether a claim or a change of the state was kept: later records depend on it.
    has_changed: bool,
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
    owners: VecDeque<Offset>,
    next: u64,
    /// The keys that the current call has claimed, and their size in bytes.
    call: Vec<Fingerprint>,
    call_bytes: usize,
}

impl ReplayStore {
    /// Creates a store with private claims, starting from `state`.
    pub(crate) fn new(
        state: KeyedState,
        source: Source,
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
        Self::with(state, source, deployment, own)
    }

    /// Creates a store for a live replay.
    pub(crate) fn live(
        state: KeyedState,
        source: Source,
        claims: Arc<Claims>,
        find: FindClaim,
    ) -> Self {
        let own = OwnClaims::Live(HeldKeys::for_replay(Arc::clone(&claims), source.partition));
        Self::with(state, source, Some((claims, find)), own)
    }

    fn with(
        state: KeyedState,
        source: Source,
        deployment: Option<(Arc<Claims>, FindClaim)>,
        own: OwnClaims,
    ) -> Self {
        let lane = Arc::new(SharedKeyedState::default());
        lane.restore(state);
        let claims = ReplayClaims {
            source,
            deployment,
            own,
            offset: Offset::ZERO,
            now: Timestamp::ZERO,
            wait: None,
            error: None,
            recorded: None,
            is_silent: false,
            has_changed: false,
        };
        Self::from_parts(StateBuffer::new(lane, StateAhead::default()), claims)
    }

    /// Sets the claim result that the next record's declared key had when it was first handled.
    pub(crate) fn expect(&self, recorded: Option<ClaimCheck>) {
        self.lock().claims.recorded = recorded;
    }

    /// Sets whether the next record only changes the copy of the state.
    pub(super) fn set_silent(&self, is_silent: bool) {
        self.lock().claims.is_silent = is_silent;
    }

    /// Keeps the changes of a record, as far as its outcome allows.
    pub(crate) fn settle(&self, decision: Decision) {
        let mut buffered = self.lock();
        let Buffered { state, claims } = &mut *buffered;
        let kept = kept(decision);
        if kept == Kept::All && state.is_changed() {
            claims.has_changed = true;
            state.apply();
        }
        let keeps_claims = !(claims.is_silent && claims.is_live());
        if kept != Kept::Nothing && keeps_claims {
            claims.has_changed |= claims.keep();
        }
        // Release the keys that were not kept.
        claims.release();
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

    /// Takes the keys that a live replay has to commit.
    pub(super) fn take_claims(&self) -> Option<HeldKeys> {
        let mut buffered = self.lock();
        let source = buffered.claims.source.partition;
        let (claims, _) = buffered.claims.deployment.as_ref()?;
        let none = HeldKeys::for_replay(Arc::clone(claims), source);
        let OwnClaims::Live(held) = &mut buffered.claims.own else { return None };
        held.release_call();
        let held = std::mem::replace(held, none);
        (!held.is_empty()).then_some(held)
    }
}

impl CallClaims for ReplayClaims {
    fn begin(&mut self, offset: Offset, now: Timestamp) {
        self.release();
        (self.offset, self.now, self.wait) = (offset, now, None);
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

    fn claim(&mut self, key: &str) -> Result<Claim, StateLimitExceeded> {
        match self.try_claim(Bytes::copy_from_slice(key.as_bytes())) {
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
                if let Some(offset) = own.owner(fingerprint, self.now) {
                    return Claim::Seen(self.source.record(offset));
                }
                let now = self.now;
                let deployment = self.deployment.as_mut();
                let owner = deployment
                    .and_then(|(claims, find)| find(claims.claimed(fingerprint, now)?).transpose());
                let owner = owner.transpose().unwrap_or_else(|error| {
                    self.error = Some(error);
                    None
                });
                let is_earlier = |(claim, at): &(ClaimRecord, Timestamp)| match claim.source {
                    source if source == self.source.partition => claim.offset < self.offset,
                    _ => *at <= now,
                };
                match owner.filter(is_earlier) {
                    Some((owner, _)) => Claim::Seen(self.source.claimant(&owner)),
                    None => {
                        own.call.push(fingerprint);
                        own.call_bytes += HELD_OVERHEAD_BYTES + key.len();
                        Claim::First
                    }
                }
            }
            OwnClaims::Live(held) => match held.try_claim(key, self.offset, self.now).1 {
                ClaimLookup::First | ClaimLookup::Own => Claim::First,
                ClaimLookup::Earlier(offset) => Claim::Seen(self.source.record(offset)),
                ClaimLookup::Seen(position) => match self.find(position) {
                    Some((owner, _))
                        if (owner.source, owner.offset) == (self.source.partition, self.offset) =>
                    {
                        Claim::First
                    }
                    Some((owner, _)) => Claim::Seen(self.source.claimant(&owner)),
                    None => Claim::Seen(self.source.record(self.offset)),
                },
                ClaimLookup::Held => {
                    self.wait = Some(ClaimWait::Key(fingerprint));
                    Claim::Busy
                }
                ClaimLookup::Full => Claim::Busy,
            },
        }
    }

    fn find(&mut self, position: Offset) -> Option<(ClaimRecord, Timestamp)> {
        let (_, find) = self.deployment.as_mut()?;
        find(position).unwrap_or_else(|error| {
            self.error = Some(error);
            None
        })
    }

    /// Keeps the keys of the call; returns whether there are any.
    fn keep(&mut self) -> bool {
        match &mut self.own {
            OwnClaims::Private(own) => own.keep(self.offset, self.now),
            OwnClaims::Live(held) => held.keep() > 0,
        }
    }
}

impl Source {
    fn record(&self, offset: Offset) -> RecordSource {
        RecordSource { topic: self.topic.to_string(), partition: self.partition.index, offset }
    }

    /// The record that made a claim. Other topics are named by ID.
    fn claimant(&self, claim: &ClaimRecord) -> RecordSource {
        let topic = match claim.source.topic == self.partition.topic {
            true => self.topic.to_string(),
            false => claim.source.topic.to_string(),
        };
        RecordSource { topic, partition: claim.source.index, offset: claim.offset }
    }
}

impl PrivateClaims {
    fn owner(&self, key: Fingerprint, now: Timestamp) -> Option<Offset> {
        let number = self.table.as_ref()?.get(key, now)?.0;
        let first = self.next - self.owners.len() as u64;
        self.owners.get(usize::try_from(number.checked_sub(first)?).ok()?).copied()
    }

    fn keep(&mut self, offset: Offset, now: Timestamp) -> bool {
        let keys = std::mem::take(&mut self.call);
        if keys.is_empty() {
            return false;
        }
        let since = now.minus_ms(self.window_ms);
        let new = || Table::new(self.window_ms, since, Offset::ZERO);
        let table = self.table.get_or_insert_with(new);
        for key in &keys {
            table.insert(Offset(self.next), now, *key);
            self.owners.push_back(offset);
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
    use logmill_model::{DeploymentId, TopicId};

    use super::*;

    fn source() -> Source {
        let partition = PartitionId::new(TopicId(16), 0);
        Source { topic: "in".parse().unwrap(), partition }
    }

    fn claim_key(store: &ReplayStore, offset: u64, key: &str) -> Claim {
        store.begin(Offset(offset), Timestamp(offset));
        let claim = store.shared().lock().claim(key).unwrap();
        store.settle(Decision::Done);
        claim
    }

    fn seen(offset: u64) -> Claim {
        Claim::Seen(source().record(Offset(offset)))
    }

    #[test]
    fn a_key_is_claimed_once_within_the_window() {
        let store = ReplayStore::new(KeyedState::default(), source(), None, 10);
        assert_eq!(claim_key(&store, 1, "a"), Claim::First);
        assert_eq!(claim_key(&store, 2, "b"), Claim::First);
        assert_eq!((claim_key(&store, 3, "a"), claim_key(&store, 4, "b")), (seen(1), seen(2)));
        assert_eq!(
            (claim_key(&store, 20, "a"), claim_key(&store, 21, "a")),
            (Claim::First, seen(20))
        );
    }

    #[test]
    fn the_claim_limit_of_a_call_applies_to_replays() {
        let claims = Arc::new(Claims::new(DeploymentId(3), 10));
        let live =
            ReplayStore::live(KeyedState::default(), source(), claims, Box::new(|_| Ok(None)));
        let dry = ReplayStore::new(KeyedState::default(), source(), None, 10);
        for store in [dry, live] {
            let shared = store.shared();
            let claim = |key: &str| shared.lock().claim(key);
            for offset in 0..2 {
                store.begin(Offset(offset), Timestamp(1));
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
        held.try_claim("k".into(), Offset(5), Timestamp(5));
        held.keep();
        held.mark_durable(Offset(0), Timestamp(5));
        let find = || -> FindClaim {
            let partition = source().partition;
            Box::new(move |_| {
                let claim = ClaimRecord { source: partition, offset: Offset(5) };
                Ok(Some((claim, Timestamp(5))))
            })
        };
        let live = ReplayStore::live(KeyedState::default(), source(), Arc::clone(&claims), find());
        assert_eq!((claim_key(&live, 5, "k"), claim_key(&live, 4, "k")), (Claim::First, seen(5)));
        assert!(live.take_claims().is_none());
        assert_eq!(
            (claim_key(&live, 6, "new"), claim_key(&live, 7, "new")),
            (Claim::First, seen(6))
        );
        assert!(live.take_claims().is_some());
        // A dry run repeats history: the earlier record had the key to itself.
        let dry = ReplayStore::new(KeyedState::default(), source(), Some((claims, find())), 1000);
        assert_eq!(claim_key(&dry, 6, "k"), seen(5));
        let dry_claims = dry.lock().claims.deployment.take();
        let dry = ReplayStore::new(KeyedState::default(), source(), dry_claims, 1000);
        assert_eq!((claim_key(&dry, 4, "k"), claim_key(&dry, 5, "k")), (Claim::First, seen(4)));
    }
}
