//! Keeps the transactional IDs within their memory limit, by evicting *idle* ones, which have no
//! open transaction. Does no IO.
//!
//! An ID's *owner* is the token that registered it. A token that is restricted to some topics also
//! has a quota of its own.
//!
//! An eviction is an early expiry. Producer IDs are never reused, so the producer of an evicted ID
//! cannot begin or end a transaction, even after the ID is registered again.

use std::collections::{BTreeMap, BinaryHeap};

use logmill_model::{TokenName, TransactionalId};
use logmill_state::TransactionError;
use logmill_state::internal::TransactionRecord;
use logmill_state::views::transactions::Transactions;

use crate::limits::{TOKEN_QUOTA_DIVISOR, TRANSACTION_BYTES_MAX};

/// An eviction frees the memory limit divided by this number, in addition to what it needs.
/// Concurrent changes would choose the same IDs and conflict, so most of them must need no
/// eviction.
const HEADROOM_DIVISOR: usize = 64;
/// The most memory over the limit that one commit frees, in bytes. No record grows by more.
const EXCESS_BYTES_MAX: usize = 2 * TRANSACTION_BYTES_MAX;

/// The transactional IDs to evict, each with the current revision of its record.
type Evicted = BTreeMap<TransactionalId, u64>;

/// Chooses the IDs to evict, so that the new `record` of `id` fits into its owner's quota, and into
/// `bytes_max`, the limit for all IDs. Fails with [`TransactionError::Full`] if too few IDs are
/// idle.
pub(super) fn make_room(
    all: &Transactions,
    id: &TransactionalId,
    record: &TransactionRecord,
    bytes_max: usize,
) -> Result<Evicted, TransactionError> {
    let before = all.by_id.get(id);
    let owner = record.owner.as_ref();
    let change = Change { all, id, record };
    let mut evicted = Evicted::new();

    if owner.is_some() && !record.is_unrestricted {
        let owned = before.filter(|before| before.owner == record.owner);
        let quota = bytes_max / TOKEN_QUOTA_DIVISOR;
        evicted = change.fit(owned, all.owned_bytes(owner), quota, [owner]).ok_or(
            TransactionError::Full("open transactions for this token; commit or abort some"),
        )?;
    }

    let more = change
        .fit(before, all.bytes, bytes_max, all.owners())
        .ok_or(TransactionError::Full("open transactions; commit or abort some"))?;
    evicted.extend(more);
    Ok(evicted)
}

/// A planned replacement of the record of one transactional ID, for which memory must be found.
struct Change<'a> {
    /// All stored transactional IDs.
    all: &'a Transactions,
    id: &'a TransactionalId,
    /// The new record of `id`.
    record: &'a TransactionRecord,
}

impl<'a> Change<'a> {
    /// Chooses IDs to evict, so that the IDs of `owners` stay within `max` bytes after the change.
    /// They now take `used` bytes, which includes `charged`, the changed ID's current record, if it
    /// has one that counts here.
    ///
    /// Repeatedly takes the longest-idle ID of the owner with the most memory. Returns `None` if
    /// too few are idle.
    fn fit(
        &self,
        charged: Option<&TransactionRecord>,
        used: usize,
        max: usize,
        owners: impl IntoIterator<Item = Option<&'a TokenName>>,
    ) -> Option<Evicted> {
        let Self { all, id, record } = *self;
        let growth = record
            .memory_bytes()
            .saturating_sub(charged.map_or(0, TransactionRecord::memory_bytes));
        // New IDs get only half of the limit, so that they cannot keep registered ones from
        // growing.
        let max = if charged.is_some() { max } else { max / 2 };
        let excess = (used + growth).saturating_sub(max).min(EXCESS_BYTES_MAX);
        let mut evicted = Evicted::new();
        if growth == 0 || excess == 0 {
            return Some(evicted);
        }

        let mut largest: BinaryHeap<_> =
            owners.into_iter().map(|owner| (all.owned_bytes(owner), owner)).collect();
        let mut idle = BTreeMap::new();
        let mut freed = 0;
        while freed < excess + max / HEADROOM_DIVISOR
            && let Some((bytes, owner)) = largest.pop()
        {
            let candidates = idle.entry(owner).or_insert_with(|| all.idle(owner));
            match candidates.find(|(candidate, _)| *candidate != id) {
                Some((candidate, stored)) => {
                    evicted.insert(candidate.clone(), stored.revision);
                    freed += stored.memory_bytes();
                    largest.push((bytes - stored.memory_bytes(), owner));
                }
                // A token never evicts the IDs of one that uses less memory.
                None if owner == record.owner.as_ref() => break,
                None => {}
            }
        }
        (freed >= excess).then_some(evicted)
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{ClusterId, Offset, Timestamp};
    use logmill_state::internal::TransactionResult::Commit;
    use logmill_state::internal::TransactionState::{self, Complete, Empty, Ongoing, Prepare};
    use logmill_state::internal::TransactionsRecord;
    use logmill_state::views::view::{AppendPoint, View as _};

    use super::*;
    use crate::transactions::transitions::new_id;

    /// The first letter of an ID names its token.
    fn record(id: &str, state: TransactionState, revision: u64) -> TransactionRecord {
        let owner = Some(id[..1].parse().unwrap());
        let new = new_id(7, 100, ClusterId([1; 16]), Timestamp::ZERO);
        TransactionRecord { revision, state, owner, is_unrestricted: true, ..new }
    }

    /// The IDs that a new one evicts if these, from the oldest, fill the memory.
    fn evicted_by(id: &str, stored: &[(&str, TransactionState)]) -> Option<Vec<String>> {
        let mut all = Transactions::default();
        for (revision, (id, state)) in (1..).zip(stored) {
            let at = AppendPoint { offset: Offset(revision), ..AppendPoint::default() };
            let record = Some(Box::new(record(id, *state, revision)));
            all.fold(at, TransactionsRecord::Transaction(id.parse().unwrap(), record));
        }
        let evicted = make_room(&all, &id.parse().unwrap(), &record(id, Empty, 0), 2 * all.bytes);
        Some(evicted.ok()?.keys().map(ToString::to_string).collect())
    }

    #[test]
    fn the_largest_owner_loses_its_longest_idle_ids() {
        let stored = [
            ("a1", Empty),
            ("b5", Ongoing),
            ("b4", Prepare(Commit)),
            ("b3", Complete(Commit)),
            ("b2", Empty),
            ("b1", Empty),
        ];
        for id in ["a9", "b9", "c9"] {
            assert_eq!(evicted_by(id, &stored).unwrap(), ["b2", "b3"], "{id}");
        }
    }

    #[test]
    fn a_token_with_many_open_transactions_does_not_evict_the_ids_of_others() {
        let stored = [("a1", Empty), ("b1", Ongoing), ("b2", Prepare(Commit))];
        assert_eq!(evicted_by("b9", &stored), None);
        assert_eq!(evicted_by("a9", &stored).unwrap(), ["a1"]);
    }
}
