//! One shard's steps of an *erasure* of record keys. [`logmill_state::erasure`] lists them.
//!
//! [`hide`](Deletion::hide) and [`close`](Deletion::close) both stop the lanes of the affected
//! deployments. A lane holds records that it has read ahead, and is the only writer of its state
//! while it runs. Stopping also puts each step between two commits of every lane, where a replay
//! can repeat it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use logmill_model::Timestamp;
use logmill_model::limits::DEAD_LETTERS_MAX;
use logmill_model::{
    CommitClass, DeploymentId, DeploymentName, LaneId, Offset, PartitionId, World, as_ms,
};
use logmill_runtime::lanes::deployment_store::DeploymentStore;
use logmill_state::database::CatalogChange;
use logmill_state::database::repairs::history_holds;
use logmill_state::delivery::Delivery;
use logmill_state::erasure::{self, ErasedSearch, ModuleSurvey, Survey, SurveyQuery, Work};
use logmill_state::internal::{ErasedKeys, ErasureRecord, ErasureScope, RecordPosition};
use logmill_state::limits::OPEN_CHANGES_MAX;
use logmill_state::store::LaneState;
use logmill_state::views::cursors::LaneCursor;
use logmill_state::views::erasures::Erasure;
use logmill_wire::{ErasureId, ErasurePhase, ErasureStatus};

use super::Deletion;
use crate::dead_letters::purge_open;
use crate::reconciler::{Starts, run_to_completion};
use crate::{Error, StateError};

/// The offset up to which each partition has been searched for an erasure's dead letters and
/// delayed records.
type Searched = BTreeMap<PartitionId, Offset>;

impl Deletion {
    /// Finds what an erasure would remove from this shard. `unforwarded` returns the first offset of
    /// a forwarding queue that has not arrived in its shard.
    pub(crate) async fn survey(
        &self,
        query: &SurveyQuery,
        unforwarded: &(dyn Fn(PartitionId) -> Offset + Sync),
    ) -> Result<Survey, Error> {
        let mut survey = Survey::of_log(&self.db, query, unforwarded).await?;
        for (id, name) in self.modules_with_state(&query.erasure.scope) {
            let store =
                self.reconciler.supervisor.get(&name).map(|running| running.deployment_store(id));
            match store.filter(|store| store.is_ready()) {
                Some(store) => self.survey_state(&store, query, &mut survey).await?,
                // Loading a state may take minutes, which a preview does not wait for.
                None => {
                    survey.modules.insert(id, ModuleSurvey::UNKNOWN);
                    let lanes = self.db.views.lanes_of(id);
                    if query.finds_work && lanes.iter().any(|(_, cursor)| has_calls(cursor)) {
                        survey.unchecked.insert(Work::Calls(id));
                    }
                }
            }
        }
        Ok(survey)
    }

    /// Adds the state and the HTTP calls of one module to a survey.
    async fn survey_state(
        &self,
        store: &DeploymentStore,
        query: &SurveyQuery,
        survey: &mut Survey,
    ) -> Result<(), Error> {
        let id = store.deployment();
        let erasure = Arc::new(query.erasure.clone());
        let mut module = ModuleSurvey::default();
        for (_, state) in store.all() {
            let found = ErasedState::find(state, id, &erasure).await?;
            module.entries += (found.entries.len() - found.timers) as u64;
            module.timers += found.timers as u64;
            module.has_shared_state |= found.has_plain_keys;

            let is_waiting = |record: &RecordPosition| {
                let cursor =
                    self.db.views.cursor(LaneId { deployment: id, source: record.partition });
                cursor.is_some_and(|cursor| {
                    cursor
                        .parked_records
                        .get(record.offset)
                        .is_some_and(|parked| parked.calls.is_some())
                })
            };
            if query.finds_work {
                let waiting = found.calls.iter().filter(|(record, _)| is_waiting(record)).count();
                survey.add_work(Work::Calls(id), waiting as u64);
            }
        }
        survey.modules.insert(id, module);
        Ok(())
    }

    /// Begins an erasure in this shard, or widens the scope of an open one. Afterward, no record
    /// with its keys can be read until it is [closed](Self::close).
    pub(crate) async fn hide(&self, id: ErasureId, record: ErasureRecord) -> Result<(), Error> {
        let this = self.clone();
        run_to_completion(async move {
            let is_needed = || {
                let known = this.db.views.lock_erasures().get(id).cloned();
                known.is_none_or(|known| {
                    known.is_open() && !known.record.scope.includes(&record.scope)
                })
            };
            if !is_needed() {
                return Ok(());
            }
            let hide = async {
                if is_needed() {
                    erasure::hide(&this.db, id, record.clone()).await?;
                }
                Ok(())
            };
            this.while_stopped(&record.scope, Box::pin(hide)).await
        })
        .await
    }

    /// Drops the copies of an open erasure's records that are not read through the shared reader, and
    /// so are not hidden: its delayed records, and the parked records with HTTP calls. Otherwise they
    /// could cause records in another shard after that one's cutoff.
    pub(crate) async fn drop_unhidden(&self, id: ErasureId) -> Result<(), Error> {
        let Some(record) = self.open_erasure(id)? else { return Ok(()) };
        let search = ErasedSearch::new(&self.db.reader, ErasureRecord::clone(&record));
        self.cancel_delayed(&search, Offset::ZERO).await?;

        let mut calling = self.modules_with_state(&record.scope);
        calling.retain(|(module, _)| {
            let lanes = self.db.views.lanes_of(*module);
            record.scope.readers.contains(module)
                && lanes.iter().any(|(_, cursor)| has_calls(cursor))
        });
        if calling.is_empty() {
            return Ok(());
        }
        let unpark = async {
            for (module, name) in &calling {
                let store = self.reconciler.deployment_store(name, *module).await?;
                for (_, state) in store.all() {
                    let found = ErasedState::find(state, *module, &record).await?;
                    self.unpark_calls(*module, &found).await?;
                }
            }
            Ok(())
        };
        self.while_stopped(&record.scope, Box::pin(unpark)).await
    }

    /// Deletes everything that this shard keeps under the keys of an open erasure, and commits its
    /// cutoff. Does nothing if the erasure is closed already. The future must not be dropped.
    pub(crate) async fn close(&self, id: ErasureId) -> Result<(), Error> {
        let Some(record) = self.open_erasure(id)? else { return Ok(()) };
        let search = ErasedSearch::new(&self.db.reader, ErasureRecord::clone(&record));
        // The first search may be long, so only the rest of it is done while the lanes are stopped.
        let mut searched = Searched::new();
        self.drop_undelivered(&record, &search, &mut searched).await?;

        let close = async {
            // A repeated request may have waited for the lanes behind this one.
            if self.open_erasure(id)?.is_none() {
                return Ok(());
            }
            self.drop_undelivered(&record, &search, &mut searched).await?;
            for &reader in &record.scope.readers {
                self.unpark_erased(reader, &search).await?;
            }
            for (module, name) in self.modules_with_state(&record.scope) {
                self.delete_state(module, &name, &record).await?;
            }
            self.reconciler.replays.close_erasure(&record.scope).await?;
            self.clear_logs(id, &record.scope);
            Ok(erasure::close(&self.db, id).await?)
        };
        self.while_stopped(&record.scope, Box::pin(close)).await
    }

    /// Returns this shard's progress with an erasure.
    pub(crate) fn erasure_status(&self, erasure: &Erasure) -> ErasureStatus {
        let record = &erasure.record;
        let removed_by = match (&record.keys, erasure.cutoff) {
            (ErasedKeys::Removed(removed_ts), _) => *removed_ts,
            (_, Some(cutoff)) => self.removed_by(record, cutoff.time),
            (_, None) => self.removed_by(record, self.db.clock.now()),
        };
        ErasureStatus {
            id: erasure.id,
            phase: erasure.phase(),
            created_ts: record.created_ts,
            keys: record.key_count,
            removed_by,
            waiting: self.obstacle(erasure),
        }
    }

    /// Returns the time by which the records of an erasure with this cutoff have left the shard's
    /// storage, unless a repair or a failure delays that.
    pub(crate) fn removed_by(&self, record: &ErasureRecord, cutoff: Timestamp) -> Timestamp {
        let modules = erasure::affected_modules(&self.db, record).into_iter();
        let history_ms = modules.map(|module| self.db.state_history.retained_ms(module)).max();
        cutoff.plus_ms(history_ms.unwrap_or(0)).plus_ms(as_ms(self.deadline))
    }

    /// Describes what keeps the records of a closed erasure from being removed by the next full pass.
    fn obstacle(&self, erasure: &Erasure) -> Option<String> {
        let cutoff = erasure.cutoff?;
        if let Some(failed) = self.status().failed {
            return Some(format!(
                "a full pass to succeed; the last one has failed: {}",
                failed.reason
            ));
        }
        if erasure.phase() != ErasurePhase::Hidden {
            return None;
        }

        let scope = &erasure.record.scope;
        let mut holds = history_holds(&self.db.views).into_iter();
        if let Some(hold) =
            holds.find(|hold| scope.affects(hold.deployment) && hold.since <= cutoff.time)
        {
            return Some(format!("the end of repair {} of {}", hold.replay, hold.name));
        }
        let history = &self.db.state_history;
        let modules = erasure::affected_modules(&self.db, &erasure.record).into_iter();
        let waiting =
            Vec::from_iter(modules.filter(|module| history.retained_since(*module) <= cutoff.time));
        let longest_ms = waiting.iter().map(|module| history.retained_ms(*module)).max()?;
        let catalog = self.db.views.catalog();
        let names =
            waiting.iter().filter_map(|module| Some(catalog.deployment_name(*module)?.as_str()));
        let until = cutoff.time.plus_ms(longest_ms).to_rfc3339();
        Some(format!(
            "the state history of {} to pass, at {until}",
            Vec::from_iter(names).join(", ")
        ))
    }

    /// Returns the record of an erasure if it is open, and `None` if it is closed.
    fn open_erasure(&self, id: ErasureId) -> Result<Option<Arc<ErasureRecord>>, Error> {
        let erasure =
            self.db.views.lock_erasures().get(id).cloned().ok_or(Error::UnknownErasure(id))?;
        Ok(erasure.is_open().then(|| Arc::clone(&erasure.record)))
    }

    /// Runs `change` while the lanes and the replays that an erasure affects are stopped.
    async fn while_stopped(
        &self,
        scope: &ErasureScope,
        change: BoxFuture<'_, Result<(), Error>>,
    ) -> Result<(), Error> {
        let catalog = self.db.views.catalog();
        let names =
            scope.deployments().filter_map(|id| catalog.deployment_name(id).cloned()).collect();

        let _change = self.reconciler.supervisor.control.begin().await;
        let _locks = self.reconciler.lock(&names).await;
        let without_replays = self.reconciler.replays.while_stopped_in(scope, change);
        self.reconciler.while_stopped(&names, &Starts::new(), Box::pin(without_replays)).await
    }

    /// Empties the logs of the deployments that have handled an erasure's records.
    fn clear_logs(&self, id: ErasureId, scope: &ErasureScope) {
        let catalog = self.db.views.catalog();
        let names = scope.deployments().filter_map(|id| catalog.deployment_name(id));
        for deployment in names.filter_map(|name| self.reconciler.supervisor.get(name)) {
            deployment
                .log
                .clear(self.db.clock.now(), &format!("they may quote the keys of erasure {id}"));
        }
    }

    /// Lists the modules in a scope that have lanes, and so may have state, in this shard.
    fn modules_with_state(&self, scope: &ErasureScope) -> Vec<(DeploymentId, DeploymentName)> {
        let catalog = self.db.views.catalog();
        let with_state = |id| {
            let name = catalog.deployment_name(id)?;
            let record = catalog.deployment(name)?;
            let is_here =
                record.world == World::Consumer && self.reconciler.supervisor.has_lanes_of(record);
            is_here.then(|| (id, name.clone()))
        };
        scope.deployments().filter_map(with_state).collect()
    }

    /// Purges the open dead letters, and cancels the delayed records, that have an erasure's keys
    /// and are not `searched` yet.
    async fn drop_undelivered(
        &self,
        record: &ErasureRecord,
        search: &ErasedSearch,
        searched: &mut Searched,
    ) -> Result<(), Error> {
        let mut next_range = |partition| {
            let ends = self.db.log.ends(partition);
            searched.insert(partition, ends.end).unwrap_or(ends.start)..ends.end
        };

        let catalog = self.db.views.catalog();
        let with_letters =
            record.scope.topics.iter().filter(|id| catalog.is_dead_letter_topic(**id));
        let topics =
            Vec::from_iter(with_letters.filter_map(|id| catalog.topic(catalog.topic_name(*id)?)));
        for partition in Vec::from_iter(topics.iter().flat_map(|topic| topic.local_partitions())) {
            let mut unread = next_range(partition);
            while self.db.views.dead_letters().has_open(partition, unread.clone()) {
                let erased = search.next_in(partition, &mut unread).await?;
                for offsets in erased.chunks(DEAD_LETTERS_MAX) {
                    purge_open(&self.db, partition, offsets).await?;
                }
            }
        }

        self.cancel_delayed(search, next_range(PartitionId::SCHEDULES).start).await
    }

    /// Cancels an erasure's delayed records that are stored at the offset `from` of `_schedules` or later.
    async fn cancel_delayed(&self, search: &ErasedSearch, from: Offset) -> Result<(), Error> {
        for delayed in search.delayed(from).await? {
            self.schedules.cancel_here(delayed.id).await?;
        }
        Ok(())
    }

    /// Removes the erased records from those that a stopped deployment has parked, except the ones
    /// with HTTP calls. Otherwise a new record with the key would wait for their next attempt.
    ///
    /// A worker keeps its lease on an erased record, unless that lease would never end by itself.
    async fn unpark_erased(
        &self,
        reader: DeploymentId,
        search: &ErasedSearch,
    ) -> Result<(), Error> {
        let views = &self.db.views;
        for (lane, cursor) in views.lanes_of(reader).into_iter().chain(views.requests_lane(reader))
        {
            let never_expires = |offset: &Offset| {
                cursor.leases.get(*offset).is_some_and(|leased| leased.lease.is_unlimited())
            };
            let unlimited = cursor.leases.in_source(..).filter(never_expires);
            let in_source = cursor.parked_records.in_source(..).chain(unlimited).collect();
            let mut erased = search.among(lane.source, &in_source).await?;

            // A redriven record is read from its dead letter.
            for (offset, parked) in cursor.parked_records.redriven() {
                let letter = BTreeSet::from([parked.offset]);
                if !search.among(parked.partition, &letter).await?.is_empty() {
                    erased.push(offset);
                }
            }
            self.unpark(lane, &erased).await?;
        }
        Ok(())
    }

    /// Removes parked records from a stopped lane, without counting them as lost.
    async fn unpark(&self, lane: LaneId, offsets: &[Offset]) -> Result<(), Error> {
        for offsets in offsets.chunks(OPEN_CHANGES_MAX) {
            let plan = || {
                let mut change =
                    CatalogChange { class: CommitClass::Housekeeping, ..CatalogChange::default() };
                if let Some(cursor) = self.db.views.cursor(lane) {
                    let changes = Delivery::skip_erased(&cursor, offsets);
                    change.cursors.extend(changes.records(lane));
                    change.preconditions.push(changes.precondition(lane));
                }
                Ok::<_, Error>((change, ()))
            };
            self.db.catalog_writer.change(|_| plan()).await?;
        }
        Ok(())
    }

    /// Unparks the records of a stopped module whose call histories an erasure has `found`.
    async fn unpark_calls(&self, module: DeploymentId, found: &ErasedState) -> Result<(), Error> {
        for (position, _) in &found.calls {
            let lane = LaneId { deployment: module, source: position.partition };
            self.unpark(lane, &[position.offset]).await?;
        }
        Ok(())
    }

    /// Deletes the entries, timers, table rows and call histories of an erasure's keys from the
    /// state of a stopped module.
    async fn delete_state(
        &self,
        module: DeploymentId,
        name: &DeploymentName,
        record: &Arc<ErasureRecord>,
    ) -> Result<(), Error> {
        let store = self.reconciler.deployment_store(name, module).await?;
        for (source, state) in store.all() {
            let found = ErasedState::find(state, module, record).await?;
            // A parked record must never lack its history.
            self.unpark_calls(module, &found).await?;
            let histories = found.calls.into_iter().flat_map(|(_, keys)| keys);
            let deletions = found.entries.into_iter().chain(histories).map(|key| (key, None));
            store.write(&self.db, source, deletions.collect()).await?;
        }
        Ok(())
    }
}

/// What an erasure finds in the state of one lane.
struct ErasedState {
    /// The keys of the entries, timers and table rows that it deletes.
    entries: Vec<bytes::Bytes>,
    /// How many of `entries` are timers.
    timers: usize,
    /// The records whose call histories it deletes, each with the keys of its history.
    calls: Vec<(RecordPosition, Vec<bytes::Bytes>)>,
    /// Whether the lane has state that belongs to no record key, which stays.
    has_plain_keys: bool,
}

impl ErasedState {
    async fn find(
        state: Arc<LaneState>,
        module: DeploymentId,
        record: &Arc<ErasureRecord>,
    ) -> Result<Self, StateError> {
        let record = Arc::clone(record);
        let find = move || {
            let is_reader = record.scope.readers.contains(&module);
            let entries = state.erased_keys(module, &record)?;
            Ok(Self {
                timers: state.count_timers(&entries)?,
                entries,
                calls: if is_reader { state.erased_calls(&record)? } else { Vec::new() },
                has_plain_keys: state.has_plain_keys()?,
            })
        };
        logmill_task::blocking(find).await.map_err(StateError::from)?
    }
}

/// Whether a lane has parked records that have made HTTP calls.
fn has_calls(cursor: &LaneCursor) -> bool {
    cursor.parked_records.with_calls().next().is_some()
}
