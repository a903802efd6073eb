//! Waits until a shard has delivered the records that it committed before an erasure of keys.
//!
//! An erasure applies to the records that a shard commits before its *cutoff*. But some records
//! reach their partition in a later commit than their first: the corrections of a repair, deferred
//! copies, forwarded records, and the rows of a table's copy. If one of those arrived after the
//! cutoff, it would bring the key back.

use logmill_model::{Csn, DeploymentId, Offset, PartitionId};
use logmill_state::erasure::Drained;
use logmill_state::internal::{ErasureScope, RepairPhase};
use logmill_wire::{ErasureId, ReplayId};
use tokio::time::{Instant, sleep};

use super::Shards;
use crate::Error;
use crate::limits::{DRAIN_POLL, DRAIN_WAIT};

impl Shards {
    /// Waits a few seconds until this shard has delivered its earlier records for an open erasure.
    /// `through` is the commit that the response to the previous request has named, if any.
    pub(super) async fn wait_until_drained(
        &self,
        id: ErasureId,
        mut through: Option<Csn>,
    ) -> Result<Drained, Error> {
        let erasure =
            self.db.views.lock_erasures().get(id).cloned().ok_or(Error::UnknownErasure(id))?;
        let scope = &erasure.record.scope;
        let deadline = Instant::now() + DRAIN_WAIT;
        let mut copies_end = None;

        loop {
            // Repairs may cause deferred copies, and both may write to forwarding queues.
            let mut reason = None;
            if through.is_none() {
                reason = self
                    .unpublished_repair(scope)
                    .map(|id| format!("the corrections of repair {id}"));
            }
            if through.is_none() && reason.is_none() {
                let end =
                    *copies_end.get_or_insert_with(|| self.db.log.end_offset(PartitionId::COPIES));
                let has_copies = self.db.log.start_offset(PartitionId::COPIES) < end;
                reason = has_copies.then(|| "the copies that bindings make".to_owned());
            }
            if reason.is_none() {
                let through = *through.get_or_insert_with(|| self.db.log.durable_csn());
                reason = self.unforwarded(scope, through).await?;
            }

            match reason {
                None => break,
                Some(reason) if Instant::now() >= deadline => {
                    return Ok(Drained::Waiting { through, reason });
                }
                Some(_) => sleep(DRAIN_POLL).await,
            }
        }

        self.finish_table_copies(scope).await?;
        Ok(Drained::Done)
    }

    /// Returns a committed repair of an affected deployment that has yet to write its corrections.
    fn unpublished_repair(&self, scope: &ErasureScope) -> Option<ReplayId> {
        let replays = self.db.views.replays();
        let mut repairs = replays.repairs();
        let unpublished = repairs.find(|(_, repair)| {
            scope.affects(repair.deployment) && repair.phase != RepairPhase::Complete
        });
        unpublished.map(|(id, _)| id)
    }

    /// Describes a forwarding queue that still has records from the commit `through` or earlier,
    /// which may reach one of the erased topics.
    async fn unforwarded(
        &self,
        scope: &ErasureScope,
        through: Csn,
    ) -> Result<Option<String>, Error> {
        let catalog = self.db.views.catalog();
        let mut queues = Vec::new();
        for (name, topic) in catalog.distributed() {
            // The bindings of a relay copy its records only once they have arrived.
            if scope.topics.contains(&topic.id) || catalog.is_relay(name) {
                queues.extend(topic.queues().map(|(queue, shard)| (name, queue, shard)));
            }
        }

        for (name, queue, shard) in queues {
            if self.first_commit(queue, self.next(queue)).await?.is_some_and(|csn| csn <= through) {
                return Ok(Some(format!(
                    "the records of {name} that are forwarded to shard {shard}"
                )));
            }
        }
        Ok(None)
    }

    /// Returns the commit of a partition's first batch from an offset on, if there is one.
    async fn first_commit(
        &self,
        partition: PartitionId,
        from: Offset,
    ) -> Result<Option<Csn>, Error> {
        if from >= self.db.log.end_offset(partition) {
            return Ok(None);
        }
        Ok(self.db.reader.read(partition, from, 1).await?.first().map(|stored| stored.envelope.csn))
    }

    /// Waits for the updates of the erased tables' copies that began before the other shards hid
    /// the keys. Later updates no longer get their rows.
    async fn finish_table_copies(&self, scope: &ErasureScope) -> Result<(), Error> {
        let catalog = self.db.views.catalog();
        let has_lanes_here = |id: &DeploymentId| !self.db.views.lanes_of(*id).is_empty();
        let mut tables = self.db.table_copies.compacted();
        for id in scope.deployments().filter(has_lanes_here) {
            let settings = catalog.deployment_name(id).and_then(|name| catalog.settings(name));
            tables.extend(settings.into_iter().flat_map(|settings| settings.tables()).cloned());
        }
        tables.retain(|name| {
            catalog.topic(name).is_some_and(|table| scope.topics.contains(&table.id))
        });
        Ok(self.db.table_copies.update(&tables).await?)
    }
}
