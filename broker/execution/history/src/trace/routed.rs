//! Links the records that a queue has routed to the failed ones that they stem from.

use logmill_model::{DeathHistory, Envelope, Offset, PartitionId, Record};
use logmill_state::database::peers::Source;
use logmill_wire::Decision;

use super::forwarded::Lineage;
use super::{read_record, source_at};
use crate::Error;
use crate::limits::TRACE_EQUAL_MAX;

impl Lineage<'_> {
    /// Reads a record if it has a history of deaths. Reads nothing if no queue has a route.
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

    /// The source of a copy of a record that a queue has routed to a route-only topic, which did not store it.
    /// That is the only record with its value and creation time that has failed in its commit.
    pub(super) async fn failed_source(
        &self,
        envelope: &Envelope,
        copy: &Record,
    ) -> Result<Option<Source>, Error> {
        let db = &self.traces.db;
        let catalog = db.views.catalog();
        let commit = (envelope.csn, envelope.append_ts);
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
            // One that was removed may be the source.
            if found.is_none_or(|(_, record)| {
                record.value == copy.value && record.create_ts == copy.create_ts
            }) {
                equal.push(position);
            }
        }
        let [position] = equal[..] else { return Ok(None) };
        Ok(Some(source_at(db, &catalog, position, (queue, decisions.version))))
    }
}
