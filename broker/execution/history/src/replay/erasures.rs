//! Keeps the replays of a shard in step with its *erasures* of record keys, and removes the records
//! and state that replays quote once those have expired.
//!
//! A replay stores its first differences as *examples*, and a repair's summary has more of them.
//! They quote records, outputs and state, so they must not outlive those.
//!
//! A replay of an affected deployment does not run while an erasure is *open*, that is, before its
//! cutoff is known. When it continues, it repeats the erasure at the cutoff (see `erased.rs`).

use std::sync::Arc;

use logmill_catalog::Principal;
use logmill_model::{Right, Timestamp};
use logmill_state::erasure;
use logmill_state::internal::{ErasureScope, ReplayRecord};
use logmill_state::views::erasures::Erasure;
use logmill_wire::ReplayId;

use super::{Replays, Result, plan, rejected};

impl Replays {
    /// Runs `change` while the replays that an erasure with this scope affects are stopped, and none
    /// can start. A committed repair keeps running, since it must publish its corrections.
    ///
    /// The caller must hold the locks of the affected deployments, which keeps a repair from being
    /// committed.
    pub async fn while_stopped_in<T>(
        &self,
        scope: &ErasureScope,
        change: impl Future<Output = T>,
    ) -> T {
        let _guard = self.control.lock().await;
        let mut affected = self.ids_where(|record| self.is_affected(record, scope));
        affected.retain(|id| self.db.views.replays().repair(*id).is_none());
        for id in &affected {
            self.stop(*id).await;
        }
        self.indexes.clear();

        let result = change.await;
        for id in affected {
            self.start(id);
        }
        result
    }

    /// Removes the examples of all replays that an erasure with this scope affects. Fails those that
    /// may not read its records, unless they are confirmed repairs. The replays must be stopped.
    ///
    /// # Errors
    /// Any error of a commit.
    pub async fn close_erasure(&self, scope: &ErasureScope) -> Result<()> {
        for id in self.ids_where(|record| self.is_affected(record, scope)) {
            self.records.remove_examples(id).await?;
        }

        let must_fail = |record: &ReplayRecord| {
            let may_continue = record.may_read_erased || record.choices.is_some();
            !record.state.has_ended() && !may_continue && self.is_affected(record, scope)
        };
        let why = rejected(
            "keys were erased from its inputs, and replaying them needs the right `admin`",
        );
        for id in self.ids_where(must_fail) {
            self.records.end(id, Some(&why)).await?;
        }
        Ok(())
    }

    /// Removes the examples of the replays that ended before their deployment's state history
    /// begins, or whose deployment was deleted.
    ///
    /// # Errors
    /// Any error of a commit.
    pub async fn remove_expired_examples(&self) -> Result<()> {
        let has_expired = |record: &ReplayRecord| {
            let is_deleted = self.db.views.catalog().deployment_name(record.deployment).is_none();
            record.ended_ts.is_some_and(|ended_ts| {
                is_deleted || ended_ts < self.db.state_history.configured_since(record.deployment)
            })
        };
        for id in self.ids_where(has_expired) {
            self.records.remove_examples(id).await?;
        }
        Ok(())
    }

    /// Keeps all replays from ever reading the records of the erasures that no repair in this shard
    /// needs any more, and returns those erasures. Fails the unfinished replays that would.
    ///
    /// # Errors
    /// Any error of a read or a commit.
    pub async fn end_erased_histories(&self) -> Result<Vec<Arc<Erasure>>> {
        let _guard = self.control.lock().await;
        let removable = erasure::removable(&self.db);
        erasure::end_histories(&self.db, &removable).await?;

        let unfinished = |record: &ReplayRecord| !record.state.has_ended();
        for id in self.ids_where(unfinished) {
            let replays = self.db.views.replays();
            let Some(record) = replays.record(id).filter(|_| replays.repair(id).is_none()) else {
                continue;
            };
            if let Err(error) = self.require_history(&record).await {
                self.stop(id).await;
                self.records.end(id, Some(&error)).await?;
            }
        }
        Ok(removable)
    }

    /// Checks that a replay needs no history from which erased records have been removed.
    pub(super) async fn require_history(&self, record: &ReplayRecord) -> Result<()> {
        let erased_until = self.db.views.lock_erasures().erased_until(record.deployment);
        let Some(erased_until) = erased_until.filter(|time| begins_by(record, *time)) else {
            return Ok(());
        };
        // Without state, each record has the same outcome whether or not others are missing. But a
        // repair also compares the outputs, some of which were removed.
        let has_state =
            plan::has_state(&*self.db.log, record.deployment, &record.version.version.settings);
        if record.hold.is_none() && !has_state {
            return Ok(());
        }
        let why =
            "the records of erased keys have been removed from that part of the history".to_owned();
        Err(plan::suggest_start(&self.db, record.deployment, why, erased_until.plus_ms(1)).await)
    }

    /// Checks that a principal may start a replay whose module gets erased records or state. That
    /// needs the right `admin` on their topics, since the module could copy them to another key.
    ///
    /// Returns whether the principal has that right on all inputs, and so for any later erasure too.
    pub(super) async fn authorize_erased(
        &self,
        principal: &Principal,
        record: &ReplayRecord,
    ) -> Result<bool> {
        let catalog = self.db.views.catalog();
        let settings = &record.version.version.settings;
        let mut inputs = Vec::from_iter(settings.on.iter().chain(settings.tables()));
        // The state may have been derived from the inputs of other versions.
        for (_, version) in catalog.stored_versions(&record.name) {
            inputs.extend(version.settings.on.iter().chain(version.settings.tables()));
        }
        if let Some(deployment) = catalog.deployment(&record.name) {
            inputs.extend(&deployment.former_inputs.topics);
        }
        inputs.retain(|name| !principal.allows(Right::Admin, name));
        if inputs.is_empty() {
            return Ok(true);
        }

        let erasures = self.db.views.erasures();
        let last = erasures
            .all()
            .filter(|erasure| erasure.is_in_history_of(record.deployment))
            .filter_map(|erasure| {
                let is_erased = |name: &&&_| {
                    catalog
                        .topic(name)
                        .is_some_and(|topic| erasure.record.scope.topics.contains(&topic.id))
                };
                let until =
                    erasure.cutoff.map_or_else(|| self.db.entry_time(), |cutoff| cutoff.time);
                Some((until, *inputs.iter().find(is_erased)?))
            })
            .max();
        drop(erasures);

        match last {
            Some((until, topic)) if begins_by(record, until) => {
                let topic = if principal.sees(topic) { topic.as_str() } else { "a former input" };
                let why = format!(
                    "keys were erased from {topic}, and replaying what precedes that needs the right `admin` on it"
                );
                Err(plan::suggest_start(&self.db, record.deployment, why, until.plus_ms(1)).await)
            }
            _ => Ok(false),
        }
    }

    /// Whether an open erasure keeps a replay from running.
    pub(super) fn awaits_erasure(&self, id: ReplayId, record: &ReplayRecord) -> bool {
        let open = Vec::from_iter(self.db.views.lock_erasures().open().cloned());
        self.db.views.replays().repair(id).is_none()
            && open.iter().any(|erasure| self.is_affected(record, &erasure.record.scope))
    }

    /// Whether a replay may read or write the records of an erasure with this scope.
    fn is_affected(&self, record: &ReplayRecord, scope: &ErasureScope) -> bool {
        let catalog = self.db.views.catalog();
        let settings = &record.version.version.settings;
        let mut topics = settings
            .managed_topics()
            .chain(settings.tables())
            .filter_map(|name| catalog.topic(name));
        scope.affects(record.deployment) || topics.any(|topic| scope.topics.contains(&topic.id))
    }

    fn ids_where(&self, is_wanted: impl Fn(&ReplayRecord) -> bool) -> Vec<ReplayId> {
        let replays = self.db.views.replays();
        replays.all().filter(|(_, record, _)| is_wanted(record)).map(|(id, ..)| id).collect()
    }
}

/// Whether a replay repeats any attempt that was made at `time` or earlier.
fn begins_by(record: &ReplayRecord, time: Timestamp) -> bool {
    let order = &record.order;
    let begins_early =
        |begins_at: Option<Timestamp>| begins_at.unwrap_or(order.since).min(order.since) <= time;
    order.lanes.iter().any(|lane| begins_early(lane.begins_at))
}
