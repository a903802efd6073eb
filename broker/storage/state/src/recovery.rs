//! Rebuilds a shard's state in memory from its log, at startup.
//!
//! Recovery reads the internal topics into their views, starting from a snapshot if there is a
//! valid one. It then reads what the sequencer needs from the users' topics: the latest sequence
//! numbers of producers, and the latest idempotency keys.

pub mod expected;

use std::collections::HashMap;
use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_log::{ExpectedState, Log, LogStore, OnFatal, OpenLog, Recovered};
use logmill_model::{Offset, PartitionId};

use crate::Error;
use crate::budget::Budgets;
use crate::commit::{CommitValidator, deferred};
use crate::internal::CopyPlan;
use crate::keys::Keys;
use crate::views::producers::Producers;
use crate::views::quarantine::Quarantine;
use crate::views::snapshot::{self, Snapshot};
use crate::views::table::DurableViews;
use expected::expected_state_with;

/// The state that recovery has rebuilt, from which a [`Database`](crate::database::Database) is
/// started.
pub struct RecoveredState {
    pub(crate) validator: CommitValidator,
    pub(crate) budgets: Budgets,
    /// The plans, in `_copies`, of the copies that did not fit their commit and are not completely
    /// written yet.
    pub(crate) plans: Vec<CopyPlan>,
    pub views: DurableViews,
    /// The parts of the shard, such as lanes, that are halted because internal records are lost.
    pub quarantine: Quarantine,
    /// The partitions that are still in the log, although their topic or deployment was deleted.
    pub deleted: Vec<PartitionId>,
    /// How many bytes of internal topics were read from the log.
    pub read_bytes: u64,
}

/// Opens the log in `store`, and recovers all state from it. `on_fatal` is called if the log later
/// fails beyond repair.
///
/// # Errors
/// [`Error::Log`] if the data directory cannot be used, in which case nothing in it was changed;
/// [`Error::UnreadableState`] if an internal record cannot be decoded.
pub async fn recover(
    store: &dyn LogStore,
    budgets: Budgets,
    on_fatal: OnFatal,
) -> Result<(OpenLog, RecoveredState), Error> {
    let objects = store.objects();
    let (snapshot, opened) = if store.is_shared() {
        // A shared object store has its own evidence of lost commits, so the log can be opened
        // without the snapshot. Doing both at once shortens a failover, during which clients wait.
        tokio::join!(snapshot::load(&*objects), store.open(ExpectedState::default(), on_fatal))
    } else {
        let snapshot = snapshot::load(&*objects).await;
        let known = expected_state_with(&*objects, snapshot.as_ref()).await;
        (snapshot, store.open(known, on_fatal).await)
    };
    let opened = opened?;
    let state = recover_state(&*opened.log, &opened.recovered, snapshot, budgets).await?;
    Ok((opened, state))
}

/// Recovers all state from a log that was just opened. Ignores `snapshot` if it does not match the
/// log.
async fn recover_state(
    log: &dyn Log,
    recovered: &Recovered,
    snapshot: Option<Snapshot>,
    budgets: Budgets,
) -> Result<RecoveredState, Error> {
    for partition in PartitionId::INTERNAL.iter() {
        log.ensure_partition(*partition);
    }
    let partitions = match snapshot {
        Some(snapshot) if snapshot.matches_log(log, recovered.cluster).await => snapshot.partitions,
        _ => Vec::new(),
    };
    let (views, start) = DurableViews::recover(log, &partitions).await?;
    let catalog = views.catalog.snapshot();
    for partition in catalog.partitions() {
        log.ensure_partition(partition);
    }
    for (partition, start) in start.starts {
        // If all records of a partition have expired, its start may be the only evidence of its end.
        log.trim(partition, start);
    }

    let quarantine = views.quarantine(&start.losses);
    if let Some(why) = quarantine.everything() {
        tracing::error!(why, "all deployments are halted and the catalog is read-only");
    }
    let existing = PartitionId::INTERNAL.iter().copied().chain(catalog.partitions());
    let ends: HashMap<_, _> =
        existing.map(|partition| (partition, log.end_offset(partition))).collect();
    let deleted = match quarantine.everything() {
        None => log
            .partitions()
            .into_iter()
            .map(|(partition, _)| partition)
            .filter(|partition| !ends.contains_key(partition))
            .collect(),
        // A part of the catalog is lost, and with it perhaps the record that created a partition's
        // topic.
        Some(_) => Vec::new(),
    };

    let are_producers_lost = start.losses.contains_key(&PartitionId::PRODUCERS);
    let mut producers = views.producers.update(Producers::take);
    recover_producers(log, &mut producers, are_producers_lost).await?;
    producers.keep_partitions(|partition| ends.contains_key(&partition));
    producers.limit(budgets.producer_table_bytes());

    let sequenced = Catalog::clone(&catalog);
    let keys = Arc::new(Keys::new(budgets.clone()));
    keys.recover(log, &catalog, recovered.last_time).await?;
    let plans = deferred::unfinished(log, |partition| ends.get(&partition).copied()).await?;
    let mut validator = CommitValidator::recovered(
        sequenced,
        ends,
        start.revisions,
        producers,
        recovered.last_csn,
        recovered.last_time,
    )
    .with_participants(views.transactions.read().participants.clone())
    .with_keys(keys);
    for plan in &plans {
        validator.resume(plan, recovered.last_time);
    }

    let read_bytes = start.read_bytes;
    Ok(RecoveredState { validator, budgets, plans, views, quarantine, deleted, read_bytes })
}

/// Adds the batches that producers have appended after the last checkpoint to their table.
/// `is_lost` says whether a part of `_producers` is unreadable. If any state may be lost, forgets
/// all producers: they register again, and no new batch is mistaken for a duplicate.
async fn recover_producers(
    log: &dyn Log,
    producers: &mut Producers,
    is_lost: bool,
) -> Result<(), Error> {
    if log.end_offset(PartitionId::PRODUCERS) == Offset::ZERO {
        return Ok(());
    }
    let mut next = producers.checkpoint();
    let mut is_complete = true;
    while next < log.durable_csn() {
        let page = log.envelopes_after(next).await?;
        for (partition, envelope) in &page.envelopes {
            producers.recover(*partition, envelope);
        }
        is_complete &= page.is_whole;
        next = page.up_to;
    }
    if !is_complete || is_lost {
        tracing::warn!("producer state may be lost; all producers must re-register");
        producers.forget_all();
    }
    Ok(())
}

#[cfg(test)]
mod tests;
