//! Recovers the engine's state from the log: reads the internal topics, and the producers and idempotency
//! keys that the sequencer needs from users' topics.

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

/// The recovered state.
pub struct RecoveredState {
    pub(crate) validator: CommitValidator,
    pub(crate) budgets: Budgets,
    /// The deferred copies that are not written yet.
    pub(crate) plans: Vec<CopyPlan>,
    pub views: DurableViews,
    /// The components that are halted because internal records are lost.
    pub quarantine: Quarantine,
    /// Partitions in the log whose topic was deleted.
    pub deleted: Vec<PartitionId>,
    /// How many bytes of internal topics were read from the log.
    pub read_bytes: u64,
}

/// Opens the log and recovers all state from it.
///
/// # Errors
/// [`Error::Log`] if the data directory cannot be used; nothing in it was changed. [`Error::UnreadableState`].
pub async fn recover(
    store: &dyn LogStore,
    budgets: Budgets,
    on_fatal: OnFatal,
) -> Result<(OpenLog, RecoveredState), Error> {
    let objects = store.objects();
    let (snapshot, opened) = if store.is_shared() {
        // A shared store has its own evidence of lost entries, and clients wait for each round trip.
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

async fn recover_state(
    log: &dyn Log,
    recovered: &Recovered,
    snapshot: Option<Snapshot>,
    budgets: Budgets,
) -> Result<RecoveredState, Error> {
    PartitionId::INTERNAL.iter().for_each(|partition| log.ensure_partition(*partition));
    let partitions = match snapshot {
        Some(snapshot) if snapshot.matches_log(log, recovered.cluster).await => snapshot.partitions,
        _ => Vec::new(),
    };
    let (views, start) = DurableViews::recover(log, &partitions).await?;
    let catalog = views.catalog.snapshot();
    catalog.partitions().for_each(|partition| log.ensure_partition(partition));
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
        // The record that created its topic may be lost.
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
    plans.iter().for_each(|plan| validator.resume(plan, recovered.last_time));
    let read_bytes = start.read_bytes;
    Ok(RecoveredState { validator, budgets, plans, views, quarantine, deleted, read_bytes })
}

/// Adds the producers' batches after the last checkpoint. If some may be lost, forgets all producers: they
/// register again, and no new batch is mistaken for a duplicate.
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
        page.envelopes
            .iter()
            .for_each(|(partition, envelope)| producers.recover(*partition, envelope));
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
