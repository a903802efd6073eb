//! What readers may see, and must see in the end, given what the producers were told.

use std::collections::{BTreeMap, BTreeSet};

use crate::model::topics::Content;
use crate::violation::{Checked, Violation, ensure};

/// The topics that get each committed record.
pub(super) const TOPICS: [&str; 3] = ["in", "copies", "out"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fate {
    Open,
    /// Its commit was requested, but has no response.
    Unknown,
    Committed,
    /// Also if it was fenced or has expired, or if its producer has given it up.
    Aborted,
}

/// A transaction, or a record without one.
#[derive(Debug)]
pub(super) struct Transaction {
    pub(super) fate: Fate,
    /// Not after the time at which the broker began it.
    pub(super) began_ms: u64,
    /// The IDs of all that was sent. They begin with the index of the transaction and a hyphen.
    pub(super) records: BTreeSet<String>,
    pub(super) offsets: BTreeSet<String>,
}

#[derive(Default)]
pub(super) struct Model {
    pub(super) transactions: Vec<Transaction>,
    /// The IDs in each partition when it was last read.
    partitions: BTreeMap<(&'static str, u32), Vec<String>>,
    /// The IDs that the queue has delivered.
    delivered: BTreeSet<String>,
}

/// An output has the ID of its input.
fn id_of(record: &Content) -> String {
    record.value.split([' ', '/']).next().unwrap_or_default().to_owned()
}

impl Model {
    /// Returns the index of a new transaction.
    pub(super) fn begin(&mut self, fate: Fate, began_ms: u64) -> usize {
        let (records, offsets) = (BTreeSet::new(), BTreeSet::new());
        self.transactions.push(Transaction { fate, began_ms, records, offsets });
        self.transactions.len() - 1
    }

    /// Returns the IDs of new records.
    pub(super) fn add_records(&mut self, index: usize, count: u64) -> Vec<String> {
        let records = &mut self.transactions[index].records;
        let first = records.len() as u64;
        let ids: Vec<_> = (first..first + count).map(|at| format!("{index}-{at}")).collect();
        records.extend(ids.iter().cloned());
        ids
    }

    /// Gives a transaction this fate, if it is open.
    pub(super) fn close(&mut self, index: usize, fate: Fate) {
        let transaction = &mut self.transactions[index];
        if transaction.fate == Fate::Open {
            transaction.fate = fate;
        }
    }

    /// Whatever is visible decides an unknown outcome.
    fn see(&mut self, place: &str, id: &str) -> Checked {
        let at = format!("{id} in {place}");
        let index = id.split('-').next().and_then(|index| index.parse::<usize>().ok());
        let found = index.and_then(|index| self.transactions.get_mut(index));
        let Some(transaction) =
            found.filter(|found| found.records.contains(id) || found.offsets.contains(id))
        else {
            return Err(Violation::new("each record has a cause", at));
        };
        let fate = transaction.fate;
        let may_show = matches!(fate, Fate::Unknown | Fate::Committed);
        ensure!(may_show, "only committed transactions are visible", "{at} is {fate:?}");
        transaction.fate = Fate::Committed;
        Ok(())
    }

    /// Checks all that a committed reader gets from a partition.
    pub(super) fn see_partition(
        &mut self,
        topic: &'static str,
        partition: u32,
        records: &[Content],
    ) -> Checked {
        let at = format!("{topic}/{partition}");
        let ids: Vec<_> = records.iter().map(id_of).collect();
        ids.iter().try_for_each(|id| self.see(&at, id))?;
        let distinct: BTreeSet<_> = ids.iter().collect();
        ensure!(distinct.len() == ids.len(), "a record arrives once", "{at}: {ids:?}");
        // A partition has one key.
        let is_counted =
            records.iter().zip(1_u64..).all(|(record, count)| record.count == Some(count));
        ensure!(topic != "out" || is_counted, "state is exact", "{at}: {records:?}");
        let known = self.partitions.entry((topic, partition)).or_default();
        ensure!(ids.starts_with(known), "a visible record stays", "{at}: {known:?}, then {ids:?}");
        *known = ids;
        Ok(())
    }

    pub(super) fn see_delivery(&mut self, record: &Content) -> Checked {
        let id = id_of(record);
        self.see("the queue", &id)?;
        self.delivered.insert(id);
        Ok(())
    }

    /// Checks the committed offsets of a transaction's group. No other transaction can hold them back.
    pub(super) fn see_offsets(&mut self, index: usize, ids: &BTreeSet<String>) -> Checked {
        ids.iter().try_for_each(|id| self.see("its group", id))?;
        let transaction = &self.transactions[index];
        ensure!(
            transaction.fate != Fate::Committed || transaction.offsets == *ids,
            "a committed transaction has all its offsets",
            "{ids:?} of {transaction:?}"
        );
        Ok(())
    }

    /// Fails while a record of a committed transaction has not arrived everywhere.
    pub(super) fn check_complete(&self) -> Checked {
        let ids_in = |topic: &str| -> BTreeSet<String> {
            let own = self.partitions.iter().filter(|(key, _)| key.0 == topic);
            own.flat_map(|(_, ids)| ids.iter().cloned()).collect()
        };
        let topics = TOPICS.into_iter().map(|topic| (topic, ids_in(topic)));
        for (place, ids) in topics.chain([("the queue", self.delivered.clone())]) {
            let committed = self.transactions.iter().filter(|known| known.fate == Fate::Committed);
            let missing: Vec<_> =
                committed.flat_map(|known| known.records.difference(&ids)).collect();
            let rule = "a committed transaction has all its records";
            ensure!(missing.is_empty(), rule, "{place} lacks {missing:?}");
        }
        Ok(())
    }
}
