//! Finds the dead letters that a request names by their offsets, and reads them.
//!
//! A dead letter is a copy of a failed record in a deployment's dead-letter topic, or *DLQ*. Its
//! *provenance*, stored in its headers, names the deployment, the source record and the reason of
//! the failure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use logmill_log::StoredBatch;
use logmill_model::limits::DEAD_LETTERS_MAX;
use logmill_model::{
    DeadLetter, DeliverySpec, DeploymentName, EventTime, Offset, PartitionId, Record, RecordBatch,
    TopicName,
};
use logmill_state::database::Reader;
use logmill_state::internal::{DeploymentRecord, RepairPhase};

use super::window::ClaimExpiry;
use crate::dead_letters::DeadLetters;
use crate::{Error, StateError};

/// One partition of a deployment's dead-letter topic, with the settings of that deployment. The
/// partition may also have other records.
pub(super) struct Dlq {
    /// The name of the deployment.
    pub(super) name: DeploymentName,
    pub(super) deployment: Arc<DeploymentRecord>,
    /// `None` for a binding, which has no lanes.
    pub(super) delivery: Option<DeliverySpec>,
    /// How a stream module extracts the event time of a record; the default for any other
    /// deployment.
    pub(super) event_time: EventTime,
    pub(super) claim_expiry: ClaimExpiry,
    pub(super) topic: TopicName,
    pub(super) partition: PartitionId,
}

/// A stored dead letter.
pub(super) struct DeadLetterEntry {
    pub(super) record: Record,
    pub(super) provenance: DeadLetter,
    /// The number of hops that the record has taken, through modules, bindings and dead-lettering.
    pub(super) hops: u8,
}

/// The result of looking up a dead letter by offset.
pub(super) enum Lookup<T> {
    /// The offset has a dead letter of this deployment. `T` is the part of it that the caller
    /// keeps.
    Letter(T),
    /// The offset has no record, or one that is not a dead letter of this deployment.
    Other,
    /// The batch at the offset is corrupt or cannot be decompressed, for this reason.
    Unreadable(String),
}

impl DeadLetters {
    /// Looks up a partition of a deployment's dead-letter topic. Fails if the deployment has no
    /// such topic.
    pub(super) fn dlq(&self, name: &DeploymentName, partition: u32) -> Result<Dlq, Error> {
        let catalog = self.db.views.catalog();
        let unknown = || self.db.quarantine.no_deployment(name);
        let deployment = catalog.deployment(name).cloned().ok_or_else(unknown)?;
        let version = catalog.active_version(name).cloned().ok_or_else(unknown)?;
        let delivery = version.settings.delivery().cloned();
        let Some(topic) = version.settings.dlq().cloned() else {
            let why = if delivery.is_none() {
                format!("{} {name} has no dead-letter topic", deployment.world)
            } else if version.settings.drops_failed() {
                format!(
                    "queue {name} drops failed records, so it has no dead letters; change that with `logmill queue create {name} --on-failure dead-letter`"
                )
            } else {
                format!(
                    "queue {name} routes failed records, so it has no dead letters; change that with `logmill queue create {name} --remove-route`"
                )
            };
            return Err(Error::LettersRejected(why));
        };

        let partition = self.db.topics.partition(&topic, partition)?;
        let stream = version.settings.stream();
        let event_time = stream.map(|stream| stream.event_time.clone()).unwrap_or_default();
        let claim_expiry = ClaimExpiry::of(&self.db, &catalog, name);
        let name = name.clone();
        Ok(Dlq { name, deployment, delivery, event_time, claim_expiry, topic, partition })
    }

    /// Looks up a partition of a deployment's dead-letter topic, for a request that changes dead
    /// letters. Unlike [`dlq`](Self::dlq), it also fails if corruption may have lost records of the
    /// catalog, or those that store which dead letters are redriven or purged.
    pub(super) fn dlq_to_change(
        &self,
        name: &DeploymentName,
        partition: u32,
    ) -> Result<Dlq, Error> {
        let quarantine = &self.db.quarantine;
        if let Some(why) = quarantine.everything().or_else(|| quarantine.dead_letters()) {
            return Err(StateError::Quarantined(why.to_owned()).into());
        }
        self.dlq(name, partition)
    }

    /// Locks a deployment for a change of its dead letters, so that no repair decides about them
    /// meanwhile. Returns the lock's guard.
    ///
    /// # Errors
    /// [`StateError::StateNotReady`] while an interrupted repair has yet to finish replacing the
    /// module's state.
    pub(super) async fn lock(&self, dlq: &Dlq) -> Result<impl Send, Error> {
        let control = self.supervisor.control.lock(&dlq.name).await;
        let replays = self.db.views.replays();
        if replays
            .repairs_of(dlq.deployment.id)
            .any(|(_, repair)| repair.phase == RepairPhase::Swapping)
        {
            return Err(StateError::StateNotReady(dlq.name.clone()).into());
        }
        Ok(control)
    }
}

/// Returns a request's offsets sorted and without duplicates. Fails if there are more than
/// [`DEAD_LETTERS_MAX`].
pub(super) fn requested_offsets(offsets: &[Offset]) -> Result<BTreeSet<Offset>, Error> {
    if offsets.len() > DEAD_LETTERS_MAX {
        let what = format!(
            "a request must have at most {DEAD_LETTERS_MAX} offsets, got {}",
            offsets.len()
        );
        return Err(Error::LettersRejected(what));
    }
    Ok(offsets.iter().copied().collect())
}

impl Dlq {
    /// Returns the provenance of `record`, or `None` unless it is a dead letter of this deployment.
    pub(super) fn provenance(&self, record: &Record) -> Option<DeadLetter> {
        DeadLetter::from_record(record)
            .filter(|provenance| provenance.deployment == self.name.as_str())
    }

    /// Checks that no open transaction keeps `offset` from being read. A transaction may have begun
    /// before the topic became a dead-letter topic.
    pub(super) fn require_stable(&self, reader: &Reader, offset: Offset) -> Result<(), Error> {
        match reader.views.first_open(self.partition) {
            Some(first) if first <= offset => Err(Error::LettersRejected(format!(
                "an open transaction blocks {}/{} from offset {first}; try again when it has ended (`logmill status` names it)",
                self.topic, self.partition.index
            ))),
            _ => Ok(()),
        }
    }

    /// Reads the dead letters at the `wanted` offsets, and returns a result for each offset. Since
    /// records may be large, it holds only what `keep` extracts from each.
    pub(super) async fn find<T>(
        &self,
        reader: &Reader,
        mut wanted: BTreeSet<Offset>,
        keep: impl Fn(DeadLetterEntry) -> T,
    ) -> Result<BTreeMap<Offset, Lookup<T>>, Error> {
        let mut found = BTreeMap::new();
        while let Some(offset) = wanted.pop_first() {
            self.require_stable(reader, offset)?;
            let stored = match reader.read(self.partition, offset, 1).await {
                Ok(batches) => batches.into_iter().next(),
                Err(StateError::OffsetOutOfRange { .. }) => None,
                Err(error) => {
                    let what = error.corrupt().map(ToString::to_string).ok_or(error)?;
                    found.insert(offset, Lookup::Unreadable(what));
                    continue;
                }
            };
            found.insert(offset, Lookup::Other);
            let Some(stored) = stored else { continue };

            // Take all wanted offsets that are in this batch.
            let later = wanted.split_off(&stored.envelope.end_offset());
            let mut here = std::mem::replace(&mut wanted, later);
            here.insert(offset);
            self.find_in_batch(&stored, here, &keep, &mut found);
        }
        Ok(found)
    }

    /// Looks up the `wanted` offsets in one batch, and adds a result for each to `found`.
    fn find_in_batch<T>(
        &self,
        stored: &StoredBatch,
        wanted: BTreeSet<Offset>,
        keep: &impl Fn(DeadLetterEntry) -> T,
        found: &mut BTreeMap<Offset, Lookup<T>>,
    ) {
        let records = match stored.batch.decompressed() {
            Ok(records) => records,
            Err(error) => {
                let unreadable = |offset| (offset, Lookup::Unreadable(error.to_string()));
                found.extend(wanted.into_iter().map(unreadable));
                return;
            }
        };

        found.extend(wanted.iter().map(|offset| (*offset, Lookup::Other)));
        for (delta, record) in records.to_records() {
            let offset = RecordBatch::offset_at(stored.envelope.base_offset, delta);
            if wanted.contains(&offset)
                && let Some(provenance) = self.provenance(&record)
            {
                let dead_letter =
                    DeadLetterEntry { record, provenance, hops: stored.envelope.hops };
                found.insert(offset, Lookup::Letter(keep(dead_letter)));
            }
        }
    }
}
