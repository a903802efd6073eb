//! Links a record that a queue has *routed* to the failed record that it stems from.
//!
//! A queue with a dead-letter route republishes each record that fails in it, with a header that
//! lists the record's failures, as RabbitMQ does. A *route-only* topic stores nothing, and only
//! passes its records to its bindings.

use logmill_model::{DeathHistory, Envelope, Offset, PartitionId, Record};
use logmill_state::database::peers::Source;
use logmill_wire::Decision;

use super::forwarded::Lineage;
use super::{CommitId, read_record, source_at};
use crate::Error;
use crate::limits::TRACE_EQUAL_MAX;

impl Lineage<'_> {
    /// Returns the record at this position if a queue has routed it, which its [`DeathHistory`]
    /// header shows, and otherwise `None`. Reads nothing if no queue has a dead-letter route.
    pub(super) async fn routed_record(
        &self,
        partition: PartitionId,
        offset: Offset,
    ) -> Result<Option<Record>, Error> {
        let db = &self.traces.db;
        let catalog = db.views.catalog();
        if !catalog.active_settings().any(|(_, settings)| settings.dead_letter_route().is_some()) {
            return Ok(None);
        }

        let found = read_record(&db.reader, partition, offset, self.quota).await?;
        Ok(found
            .map(|(_, record)| record)
            .filter(|record| record.control(DeathHistory::HEADER).is_some()))
    }

    /// Finds the source of a binding's `copy` of a record that a queue has routed to a route-only
    /// topic, which did not store it.
    ///
    /// The source is the record that failed in the same commit, and that has the copy's value and
    /// create time. Returns `None` unless there is exactly one.
    pub(super) async fn failed_source(
        &self,
        envelope: &Envelope,
        copy: &Record,
    ) -> Result<Option<Source>, Error> {
        let db = &self.traces.db;
        let catalog = db.views.catalog();
        let commit = CommitId::from(envelope);
        let found = self.traces.find_decisions(commit, self.quota, |_| true).await?;
        let Some((queue, decisions)) = found else { return Ok(None) };

        let failed: Vec<_> = decisions
            .attempts()
            .filter(|attempt| matches!(attempt.decision, Decision::DeadLettered(_)))
            .map(|attempt| attempt.position)
            .collect();
        if failed.len() as u64 > TRACE_EQUAL_MAX {
            return Ok(None);
        }

        let mut equal = Vec::new();
        for position in failed {
            let found =
                read_record(&db.reader, position.partition, position.offset, self.quota).await?;
            let may_be_source = match found {
                Some((_, record)) => {
                    record.value == copy.value && record.create_ts == copy.create_ts
                }
                // The record was removed, so it cannot be ruled out.
                None => true,
            };
            if may_be_source {
                equal.push(position);
            }
        }

        let [position] = equal[..] else { return Ok(None) };
        Ok(Some(source_at(db, &catalog, position, queue, decisions.version)))
    }
}
