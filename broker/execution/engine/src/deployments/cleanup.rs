//! Deletes the state of removed lanes, so that a recreated lane starts without state.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{
    DeploymentId, DeploymentName, DeploymentSpec, LaneId, PartitionId, StartPosition, TopicName,
    World,
};
use logmill_state::store::DiskReads;
use logmill_wire::DeployRequest;

use crate::Error;
use crate::deployments::Deployments;
use crate::lanes::deployment_store::DeploymentStore;
use crate::settings::ResolvedSettings;

/// The keys that are read and deleted at once.
const DELETED_KEYS_MAX: usize = 4096;
/// The bytes of these keys and their values.
const DELETED_BYTES_MAX: usize = 4 << 20;

/// Requires confirmation to change a binding: the request replaces all of its settings, and records
/// that it misses meanwhile are never copied.
pub(super) fn confirm_replacement(
    request: &DeployRequest,
    plan: &ResolvedSettings,
) -> Result<(), Error> {
    match replacement(&request.name, plan).filter(|_| !request.confirmed) {
        Some(consequence) => Err(Error::ConfirmationRequired { consequence, flag: "--yes" }),
        None => Ok(()),
    }
}

/// Describes the replacement of a binding. None for other changes.
pub(super) fn replacement(name: &DeploymentName, plan: &ResolvedSettings) -> Option<String> {
    let previous = plan.previous.as_ref().filter(|_| plan.settings.world() == World::Binding)?;
    let changed: Vec<_> = previous.changed.iter().map(|change| change.setting.as_str()).collect();
    let changed = changed.join(", ");
    Some(format!("replace the existing binding {name} and change its settings ({changed})"))
}

impl Deployments {
    /// Prepares a stopped deployment for a version with these settings, and perhaps another state limit.
    /// Unless it is `confirmed`, fails if the change would lose state, records, claims or dead letters,
    /// or halt a lane.
    pub(super) async fn prepare_version(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
        max_state_bytes: Option<u64>,
        confirmed: bool,
    ) -> Result<(), Error> {
        self.clear_state(name).await?;
        if confirmed {
            return Ok(());
        }
        let mut losses = self.version_losses(name, settings, max_state_bytes).await?;
        losses.extend(self.backlog_loss(name, settings));
        if losses.is_empty() {
            return Ok(());
        }
        Err(Error::ConfirmationRequired { consequence: losses.join(", and "), flag: "--yes" })
    }

    /// Describes the removal of the records that a topic's first reader skips. The messages of a deleted queue
    /// do not count: they were given up with that queue.
    pub(super) fn backlog_loss(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
    ) -> Option<String> {
        let from = settings.delivery()?.from;
        if from == StartPosition::Earliest {
            return None;
        }
        let catalog = self.db.views.catalog();
        let has_reader = |topic: &TopicName| {
            catalog.readers_of(topic).any(|(_, other)| other.world().has_lanes())
        };
        let topic = settings.on.iter().find(|topic| {
            let record = catalog.topic(topic).filter(|record| record.policy.remove_processed);
            record.is_some_and(|record| {
                record.queue_deleted_ts.map(StartPosition::after) != Some(from)
                    && self.db.describe(topic, record).records() > 0
            }) && !has_reader(topic)
        })?;
        Some(format!(
            "remove the records of {topic} before the start position of {name}, since the topic removes processed records and no other deployment reads it"
        ))
    }

    /// Describes what is lost by activating a version with these settings.
    pub(super) async fn version_losses(
        &self,
        name: &DeploymentName,
        settings: &DeploymentSpec,
        max_state_bytes: Option<u64>,
    ) -> Result<Vec<String>, Error> {
        let catalog = self.db.views.catalog();
        let active = catalog.deployment(name).zip(catalog.active_version(name));
        let Some((record, active)) = active else { return Ok(Vec::new()) };
        let mut losses = Vec::from_iter(self.source_loss(name, record.id, settings).await?);
        losses.extend(self.state_excess(name, max_state_bytes).await?);
        losses.extend(self.history_loss(name, record.id, &active.settings, settings));
        losses.extend(self.clock_change(name, record.id, &active.settings, settings));
        let window = |settings: &DeploymentSpec| Some(settings.consumer()?.idempotency_window_ms);
        let claims = PartitionId::claims_of(record.id);
        if window(settings) < window(&active.settings)
            && claims.is_some_and(|claims| !self.db.log.ends(claims).is_empty())
        {
            losses.push(format!(
                "shorten the idempotency window of {name} and forget its older keys, which a rollback does not undo"
            ));
        }
        if let Some(dlq) = active.settings.dlq().filter(|dlq| Some(*dlq) != settings.dlq())
            && let open @ 1.. = self.dead_letters.count_open_in(&catalog, dlq)
        {
            let may_be_confirmations = active.settings.sns_subscriber().is_some()
                && *dlq == name.dead_letter_topic()
                && catalog.topic(dlq).is_some_and(|topic| topic.partitions == 1);
            if !may_be_confirmations
                || !Box::pin(self.dead_letters.has_only_confirmations(name)).await?
            {
                losses.push(format!(
                    "leave open dead letters ({open}) in the previous dead-letter topic of {name}, where they cannot be listed or redriven"
                ));
            }
        }
        if settings.drops_failed() && !active.settings.drops_failed() {
            losses
                .push(format!("drop the failed records of {name} instead of dead-lettering them"));
        }
        if settings.queue_ttl_ms().unwrap_or(u64::MAX)
            < active.settings.queue_ttl_ms().unwrap_or(u64::MAX)
        {
            losses.push(format!("shorten the TTL of {name}, and expire its older records"));
        }
        let selection = settings.selection();
        if !selection.selects_all() && selection != active.settings.selection() {
            losses.push(format!(
                "replace the selection of {name}, and drop the waiting records that the new one does not match, as they become due" ));
        }
        let lifetime = settings.queue_lifetime();
        let before = active.settings.queue_lifetime();
        if (lifetime.auto_delete && !before.auto_delete)
            || lifetime.expires_ms.unwrap_or(u64::MAX) < before.expires_ms.unwrap_or(u64::MAX)
        {
            losses.push(format!(
                "shorten the lifetime of queue {name}, so that it is deleted with its unprocessed records when it is unused"
            ));
        }
        let is_new = |loss: &String| !losses.iter().any(|own| loss.starts_with(own.as_str()));
        let mut more = self.replica_losses(name, Some(settings), max_state_bytes).await?;
        more.retain(is_new);
        losses.extend(more);
        Ok(losses)
    }

    /// Describes the loss of a shorter state history.
    fn history_loss(
        &self,
        name: &DeploymentName,
        id: DeploymentId,
        before: &DeploymentSpec,
        after: &DeploymentSpec,
    ) -> Option<String> {
        let db = &self.db;
        let after = after.consumer()?.state_history_ms;
        if after == before.consumer()?.state_history_ms
            || db.log.ends(PartitionId::state_of(id)?).is_empty()
        {
            return None;
        }
        let since =
            after.map_or_else(|| db.state_since(), |ms| db.clock.confirmed_now().minus_ms(ms));
        (since > db.state_since_of(id)).then(|| {
            format!("shorten the state history of {name}, so that older records can no longer be replayed")
        })
    }

    /// Describes the effect of another event time on a stream module whose clocks have moved.
    fn clock_change(
        &self,
        name: &DeploymentName,
        id: DeploymentId,
        before: &DeploymentSpec,
        after: &DeploymentSpec,
    ) -> Option<String> {
        let before = &before.stream()?.event_time;
        let after = &after.stream()?.event_time;
        let mut cursors = self.db.views.lanes_of(id).into_iter();
        (before != after && cursors.any(|(_, cursor)| cursor.record.stream.is_some())).then(|| {
            format!(
                "change the event time of {name} from {before} to {after}, although its watermark never goes back and its timers keep their due times, so that records may be late and timers may fire at once"
            )
        })
    }

    /// Describes the effect of lowering the state limit below the state of a lane.
    pub(super) async fn state_excess(
        &self,
        name: &DeploymentName,
        max_state_bytes: Option<u64>,
    ) -> Result<Option<String>, Error> {
        let catalog = self.db.views.catalog();
        let record = catalog.existing(name)?;
        let lowered = max_state_bytes.filter(|max| *max < record.limits.max_state_bytes);
        let Some(max) = lowered else { return Ok(None) };
        let lanes = self.deployment_store(name, record.id).await?.all();
        let largest = lanes.iter().map(|(_, state)| state.bytes()).max();
        Ok(largest.filter(|bytes| *bytes > max).map(|bytes| {
            format!(
                "lower the state limit of {name} to {max} bytes and halt a lane that has {bytes} bytes as soon as its state grows"
            )
        }))
    }

    /// Describes the module state and unprocessed records of the lanes that a version with these settings lacks.
    pub(super) async fn source_loss(
        &self,
        name: &DeploymentName,
        id: DeploymentId,
        settings: &DeploymentSpec,
    ) -> Result<Option<String>, Error> {
        let catalog = self.db.views.catalog();
        let mut removed = BTreeSet::new();
        let mut state_bytes = 0;
        let mut lag = 0;
        for (lane, cursor) in self.db.views.lanes_of(id) {
            let topic = catalog.topic_name(lane.source.topic);
            let Some(topic) = topic.filter(|topic| settings.inputs().all(|input| input != *topic))
            else {
                continue;
            };
            removed.insert(topic.as_str());
            state_bytes += self.deployment_store(name, id).await?.lane(lane.source).bytes();
            lag += self.db.lag(lane, &cursor);
        }
        let loss = match (state_bytes, lag) {
            (0, 0) => return Ok(None),
            (0, _) => format!("abandon its unprocessed records ({lag})"),
            (_, 0) => format!("delete its module state ({state_bytes} bytes)"),
            _ => format!(
                "delete its module state ({state_bytes} bytes) and abandon its unprocessed records ({lag})"
            ),
        };
        let removed = Vec::from_iter(removed).join(", ");
        Ok(Some(format!(
            "remove the source {removed} from {name} and {loss}, which a rollback does not undo"
        )))
    }

    /// Deletes the state of a deployment's removed lanes. Must run before lanes are created: a new lane of the
    /// same source would find the old state.
    pub(super) async fn clear_state(&self, name: &DeploymentName) -> Result<(), Error> {
        let Ok(deployment) = self.deployment_id(name) else { return Ok(()) };
        // A new deployment has no removed lanes.
        if self.supervisor.get(name).is_none() {
            return Ok(());
        }
        let deployment_store = self.deployment_store(name, deployment).await?;
        for (source, _) in deployment_store.all() {
            if self.db.views.cursor(LaneId { deployment, source }).is_some() {
                continue;
            }
            self.delete_state(&deployment_store, source).await?;
        }
        Ok(())
    }

    /// Like [`clear_state`](Self::clear_state), after a change that has taken effect.
    pub(super) async fn clear_state_or_warn(&self, name: &DeploymentName) {
        if let Err(error) = self.clear_state(name).await {
            tracing::warn!(deployment = %name, %error, "failed to delete the state of removed lanes; the next deploy will retry");
        }
    }

    /// Deletes the state of these lanes, none of which is running.
    pub(super) async fn forget_state(
        &self,
        name: &DeploymentName,
        lanes: &[LaneId],
    ) -> Result<(), Error> {
        for LaneId { deployment, source } in lanes {
            let deployment_store = self.deployment_store(name, *deployment).await?;
            self.delete_state(&deployment_store, *source).await?;
        }
        Ok(())
    }

    /// Deletes the state of a lane that is not running, a page at a time.
    async fn delete_state(
        &self,
        store: &DeploymentStore,
        source: PartitionId,
    ) -> Result<(), Error> {
        let mut after = None::<Bytes>;
        loop {
            let state = store.lane(source);
            let page = tokio::task::spawn_blocking(move || {
                let start = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                let range = (start, Bound::Unbounded);
                state.scan(range, DELETED_KEYS_MAX, DELETED_BYTES_MAX, &mut DiskReads::default())
            });
            let page = page.await.map_err(|_| Error::ShuttingDown)??;
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            // The index is last, and goes with its entries.
            let deletions = page.into_iter().map(|(key, _)| (key, None)).collect();
            store.write(&self.db, source, deletions).await?;
        }
        store.forget(source);
        Ok(())
    }

    pub(super) fn deployment_id(&self, name: &DeploymentName) -> Result<DeploymentId, Error> {
        let catalog = self.db.views.catalog();
        let record =
            catalog.deployment(name).ok_or_else(|| self.db.quarantine.no_deployment(name))?;
        Ok(record.id)
    }

    /// The recovered state of a deployment.
    pub(super) async fn deployment_store(
        &self,
        name: &DeploymentName,
        id: DeploymentId,
    ) -> Result<Arc<DeploymentStore>, Error> {
        let deployment = self.supervisor.get(name);
        let deployment = deployment.ok_or_else(|| self.db.quarantine.no_deployment(name))?;
        let deployment_store = deployment.deployment_store(id);
        deployment_store.recover(&self.db).await?;
        Ok(deployment_store)
    }
}
