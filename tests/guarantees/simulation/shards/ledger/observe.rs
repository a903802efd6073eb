//! Reads the ledger's state, outputs and dead letters from the broker, and compares them with the model.

use std::collections::BTreeMap;

use logmill_model::{FailureReason, HttpOutput, Offset};
use logmill_wire::{DeadLetterStatus, StateRequest, ops};

use super::model::Ledger;
use super::{BALANCES, CORRECTIONS, DEAD_LETTERS, ENTRIES, LANES, NAME};
use crate::operation::Place::Spread;
use crate::shards::{Driver, deployment, read_by_offset};
use crate::violation::{Checked, ensure};

/// An open dead letter.
#[derive(Debug)]
pub(super) struct Letter {
    pub(super) partition: u32,
    pub(super) offset: Offset,
    /// The reason of its latest failure.
    pub(super) reason: FailureReason,
    /// Whether it is an HTTP request. Otherwise it is a payment.
    pub(super) is_request: bool,
    /// The body of the request, or the value of the payment.
    pub(super) value: String,
}

impl Letter {
    pub(super) fn payment_id(&self) -> u64 {
        self.value.split(' ').next().unwrap().parse().unwrap()
    }
}

fn text(bytes: Option<&[u8]>) -> String {
    String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned()
}

pub(super) async fn open_letters(driver: &Driver) -> Checked<Vec<Letter>> {
    let mut letters = Vec::new();
    for partition in 0..LANES {
        let shard = Spread(0).shard_of(partition, driver.machines.len() as u16);
        let engine = driver.engine(shard).unwrap();
        // The closed dead letters of old requests are removed.
        let (end, records) = read_by_offset(&engine, DEAD_LETTERS, partition).await?;
        let list = ops::DlqLs {
            name: deployment(NAME),
            partition,
            from: Offset::ZERO,
            to: Some(Offset(end)),
            max: 1000,
        };
        for listed in driver.call(list).await?.dead_letters {
            if listed.status == DeadLetterStatus::Open {
                letters.push(Letter {
                    partition,
                    offset: listed.offset,
                    reason: listed.latest_reason.unwrap_or(listed.reason).parse().unwrap(),
                    is_request: listed.source.topic == HttpOutput::TOPIC,
                    value: text(records[&listed.offset.0].value.as_deref()),
                });
            }
        }
    }
    Ok(letters)
}

/// The end offsets of all partitions that a repair writes to.
pub(super) async fn ends(driver: &Driver) -> Checked<Vec<u64>> {
    let mut ends = Vec::new();
    for name in [BALANCES, ENTRIES, CORRECTIONS] {
        ends.extend(driver.read_topic(name).await?.iter().map(|partition| partition.end));
    }
    Ok(ends)
}

/// Checks the balances in the state, and the last values of the compacted output.
pub(super) async fn check_balances(driver: &Driver, ledger: &Ledger) -> Checked {
    let expected = ledger.balances();
    let request = StateRequest { unkeyed: true, ..StateRequest::new(deployment(NAME)) };
    let mut state = BTreeMap::new();
    for entry in driver.call(ops::StateRead(Box::new(request))).await?.values {
        state.insert(text(Some(&entry.key)), text(Some(&entry.value)));
    }
    ensure!(
        state == expected,
        "each payment counts once in the state, unless it is reported",
        "{state:?} instead of {expected:?}"
    );

    let mut last_values = BTreeMap::new();
    for partition in driver.read_topic(BALANCES).await? {
        last_values.extend(partition.records.into_iter().map(|record| (record.key, record.value)));
    }
    ensure!(
        last_values == expected,
        "a compacted output has the right last values",
        "{last_values:?} instead of {expected:?}"
    );
    Ok(())
}

/// Checks the uncompacted output together with its corrections.
pub(super) async fn check_entries(driver: &Driver, ledger: &Ledger) -> Checked {
    let mut excess = BTreeMap::<String, i64>::new();
    for (_, record) in driver.read_corrected(ENTRIES).await? {
        *excess.entry(text(record.value.as_deref())).or_default() += 1;
    }
    let of_balances = driver.records_if_any(&format!("{BALANCES}.corrections")).await?;
    ensure!(of_balances.is_empty(), "a compacted output gets no corrections", "{of_balances:?}");
    for entry in ledger.entries() {
        *excess.entry(entry).or_default() -= 1;
    }

    excess.retain(|_, count| *count != 0);
    ensure!(excess.is_empty(), "outputs with their corrections are right", "excess: {excess:?}");
    Ok(())
}

/// Checks that exactly the payments that have neither taken effect nor are duplicates are open dead letters.
pub(super) fn check_failed_payments(letters: &[Letter], ledger: &Ledger) -> Checked {
    let mut found = Vec::new();
    for letter in letters.iter().filter(|letter| !letter.is_request) {
        found.push((letter.payment_id(), letter.reason == FailureReason::ProbableDuplicate));
    }
    found.sort_unstable();
    let expected = Vec::from_iter(ledger.failed());
    ensure!(
        found == expected,
        "exactly the failures that stand stay dead letters",
        "{found:?} instead of {expected:?}, as IDs with whether they are probable duplicates"
    );
    Ok(())
}

/// The reasons of the dead letters of requests, by body.
pub(super) fn request_reasons(letters: &[Letter]) -> Checked<BTreeMap<String, FailureReason>> {
    let mut reasons = BTreeMap::new();
    for letter in letters.iter().filter(|letter| letter.is_request) {
        let other = reasons.insert(letter.value.clone(), letter.reason);
        ensure!(other.is_none(), "a request has one open dead letter", "{letter:?} and {other:?}");
    }
    Ok(reasons)
}
