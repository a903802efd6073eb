//! Finds the dead letter from which a lane read a redriven record, if its decisions do not name it.
//!
//! Old brokers did not record it. It is taken to be the record's last dead letter before the commit that is
//! marked as redriven, since an edit purges the original and appends a copy. That can be wrong if several
//! were redriven.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::{Csn, DeadLetter, DeploymentName, LaneId, Offset, PartitionId, TopicName};
use logmill_state::internal::RecordPosition;
use logmill_state::views::catalog::Catalog;
use logmill_wire::DeadLetterStatus;

use super::{BlockingLog, Reader};
use crate::Error;
use crate::limits::REPLAY_REDRIVEN_MAX;

/// An index of the redriven dead letters of a deployment, for the records from `from` to before `until`.
#[derive(Default)]
pub(super) struct RedrivenLetters {
    from: Option<RecordPosition>,
    until: Option<RecordPosition>,
    /// By record: the commit and the position of its last dead letter.
    letters: BTreeMap<RecordPosition, (Csn, RecordPosition)>,
    /// The next offset to index of each dead-letter partition.
    scanned: BTreeMap<PartitionId, Offset>,
    /// The dead letters of earlier commits are indexed.
    before: Option<Csn>,
}

impl RedrivenLetters {
    /// The dead letter of a record that was attempted in the commit `before`. Commits must not go back.
    pub(super) fn find(
        &mut self,
        log: &BlockingLog,
        lane: LaneId,
        record: RecordPosition,
        before: Csn,
    ) -> Result<Option<RecordPosition>, Error> {
        if self.before != Some(before) {
            self.scan(log, lane, before)?;
        }
        if !self.covers(record) {
            *self = Self { from: Some(record), ..Self::default() };
            self.scan(log, lane, before)?;
        }
        Ok(self.letters.get(&record).map(|(_, letter)| *letter))
    }

    fn covers(&self, record: RecordPosition) -> bool {
        self.from <= Some(record) && self.until.is_none_or(|until| record < until)
    }

    fn scan(&mut self, log: &BlockingLog, lane: LaneId, before: Csn) -> Result<(), Error> {
        let catalog = log.db.views.catalog();
        let deployment = catalog.deployments().find(|(_, record)| record.id == lane.deployment);
        let Some((name, _)) = deployment else { return Ok(()) };
        let marks = log.db.views.dead_letters();
        for partition in dead_letter_partitions(&catalog, name) {
            let mut reader = Reader::default();
            let mut next = self.scanned.get(&partition).copied().unwrap_or_default();
            while let Some((offset, stored)) = reader.first_from(log, partition, next)?
                && stored.envelope.csn < before
            {
                next = offset.next();
                let position = RecordPosition { partition, offset };
                if marks.status(position) == DeadLetterStatus::Redriven
                    && let Some(letter) = DeadLetter::from_record(&stored.record)
                    && let Some(record) = source_of(&letter, &catalog, name)
                {
                    self.insert(record, (stored.envelope.csn, position));
                }
            }
            self.scanned.insert(partition, next);
        }
        self.before = Some(before);
        Ok(())
    }

    fn insert(&mut self, record: RecordPosition, letter: (Csn, RecordPosition)) {
        if self.covers(record) {
            let last = self.letters.entry(record).or_insert(letter);
            *last = letter.max(*last);
        }
        if self.letters.len() > REPLAY_REDRIVEN_MAX {
            self.until = self.letters.pop_last().map(|(record, _)| record);
        }
    }
}

/// The local partitions of the dead-letter topics of all versions of a deployment.
fn dead_letter_partitions(catalog: &Catalog, name: &DeploymentName) -> BTreeSet<PartitionId> {
    let numbers = catalog.version_numbers(name);
    let topics = numbers
        .iter()
        .filter_map(|number| catalog.topic(catalog.version(name, *number)?.settings.dlq()?));
    topics.flat_map(|topic| topic.local_partitions()).collect()
}

/// The record of a dead letter, if this deployment failed on it.
fn source_of(
    letter: &DeadLetter,
    catalog: &Catalog,
    name: &DeploymentName,
) -> Option<RecordPosition> {
    let topic = catalog.topic(&letter.source.topic.parse::<TopicName>().ok()?)?;
    let partition = PartitionId::new(topic.id, letter.source.partition);
    (letter.deployment == name.as_str())
        .then_some(RecordPosition { partition, offset: letter.source.offset })
}
