//! Makes dead letters of the records that a binding cannot decide, and copies them when they are
//! redriven.
//!
//! Such a dead letter is a copy whose headers include a provenance. So it is in the commit of its
//! record, and is omitted if that is a duplicate.

use std::collections::BTreeSet;

use logmill_matching::MatchInput;
use logmill_matching::bindings::{
    Destination, Destinations, Redriven, RouteFailures, redrive_destinations,
};
use logmill_model::{
    DeadLetter, DeathHistory, DeploymentName, PartitionId, Record, RecordBatch, RecordIndex,
    RecordRef, Timestamp, TopicName,
};
use logmill_state::Append;

use super::{Copier, NotCopied, Source};
use crate::Error;
use crate::modules::pool::yield_if_preempted;
use crate::rules::table::RoutingTable;

/// Where a commit has a record and its copies, by their index in [`Destinations::found`]. Only dead
/// letters need that, so it is empty without any.
pub(super) struct Positions(Vec<Option<(PartitionId, RecordIndex)>>);

impl Positions {
    /// Begins with the position `own` of the record itself, which goes to `partition`.
    pub(super) fn new(
        destinations: &Destinations<'_>,
        partition: PartitionId,
        own: RecordIndex,
    ) -> Self {
        let count = if destinations.undecided.is_empty() { 0 } else { destinations.found.len() };
        let mut positions = Self(vec![None; count]);
        positions.set(0, partition, own);
        positions
    }

    pub(super) fn set(&mut self, at: usize, partition: PartitionId, record: RecordIndex) {
        if let Some(position) = self.0.get_mut(at) {
            *position = Some((partition, record));
        }
    }
}

/// A dead letter of a binding that is to be redriven.
#[derive(Debug, Clone)]
pub struct RedriveLetter {
    /// The topic in which the binding got the record.
    pub source: TopicName,
    /// The dead letter, with its provenance.
    pub record: Record,
    /// The hops of the dead letter, which are one more than those of its record.
    pub hops: u8,
    /// Whether to copy it even to a topic that may get its record on another path.
    pub accepts_duplicates: bool,
}

/// What a redrive does with a dead letter of a binding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RedriveResult {
    /// The binding has decided the record, and any copies are in the commit.
    Decided,
    /// The dead letter must stay open, for this reason.
    Refused(String),
    /// The commit has no room for more copies.
    NoRoom,
}

impl Copier<'_> {
    /// Fails if a binding cannot decide a record, and has yet to get its dead-letter topic.
    pub(super) fn require_dlqs(&self, destinations: &Destinations<'_>) -> Result<(), NotCopied> {
        let mut bindings = destinations.failures.without_dlq.iter();
        match bindings.find(|name| self.table.catalog.addable_binding_dlq(name).is_some()) {
            Some(name) => Err(NotCopied::NeedsDlq(name.clone())),
            None => Ok(()),
        }
    }

    /// Returns a record with the provenance of the dead letter at the index `letter` of
    /// [`Destinations::undecided`]. Also returns the position of the record that has failed, if this
    /// commit gives that its offset.
    pub(super) fn provenance(
        &self,
        source: &Source<'_>,
        record: RecordRef<'_>,
        destinations: &Destinations<'_>,
        letter: usize,
        positions: &Positions,
    ) -> (Record, Option<RecordIndex>) {
        let catalog = &self.table.catalog;
        let undecided = &destinations.undecided[letter];
        let failed_in = &destinations.found[undecided.source];
        let position = positions.0[undecided.source];

        let mut provenance = DeadLetter {
            version: catalog.deployment(undecided.binding).map_or(0, |found| found.active_version),
            first_failed_ts: self.now,
            last_failed_ts: self.now,
            source_append_ts: Some(self.now),
            source_topic_id: catalog.topic(failed_in.topic).map(|topic| topic.identity()),
            ..undecided.provenance(failed_in.topic)
        };
        provenance.source.partition = position.map_or(0, |(partition, _)| partition.index);
        let failed = failed_in.headers.set_on(record.to_record(source.records.bytes()));
        let mut dead_letter = provenance.replace_in(&failed);

        let behind = self.behind(undecided.binding, failed_in.topic);
        let is_sibling = |other: &&Destination<'_>| other.dead_letter == failed_in.dead_letter;
        let reached = destinations.found.iter().filter(is_sibling).map(|other| other.topic);
        let mut shared = BTreeSet::new();
        for (at, other) in destinations.undecided.iter().enumerate() {
            let other_in = &destinations.found[other.source];
            if at != letter && is_sibling(&other_in) && shared.len() < behind.len() {
                shared.extend(self.behind(other.binding, other_in.topic).intersection(&behind));
            }
        }
        let reached = reached.filter(|topic| behind.contains(topic));
        DeadLetter::set_copied_to(&mut dead_letter, reached, shared);

        // The offsets of a forwarding queue are not those of its partition.
        let local = position.filter(|(partition, _)| catalog.forwarded_to(*partition).is_none());
        (dead_letter, local.map(|(_, record)| record))
    }

    /// Returns the topics that can get a record which has failed in `source`, when the dead letter of
    /// `binding` is redriven.
    fn behind(&self, binding: &DeploymentName, source: &TopicName) -> BTreeSet<&TopicName> {
        let outputs = self.table.catalog.settings(binding).into_iter().flat_map(|found| &found.out);
        let first = outputs.map(|to| &to.topic).chain(self.table.alternates(source));
        first.flat_map(|topic| self.table.reachable(topic).into_iter().chain([topic])).collect()
    }

    /// Evaluates the current conditions of `binding` for its dead letters. Returns the appends of
    /// their copies, and a result for each of them.
    pub(in crate::rules) fn redrive_all(
        table: &RoutingTable,
        binding: &DeploymentName,
        letters: &[RedriveLetter],
        now: Timestamp,
    ) -> Result<(Vec<Append>, Vec<RedriveResult>), NotCopied> {
        let mut copier = Copier::new(table, &[], now);
        let mut results = Vec::with_capacity(letters.len());
        for letter in letters {
            yield_if_preempted(&|| false);
            results.push(copier.redrive(binding, letter)?);
        }
        Ok((copier.copies.into_appends(&table.catalog), results))
    }

    /// Adds the copies of one dead letter, unless some of them cannot be made.
    fn redrive(
        &mut self,
        binding: &DeploymentName,
        letter: &RedriveLetter,
    ) -> Result<RedriveResult, NotCopied> {
        let table = self.table;
        let topic = &letter.source;
        let is_source =
            table.catalog.settings(binding).is_some_and(|found| found.on.contains(topic));
        let Some(stored) = table.catalog.topic(topic).filter(|_| is_source) else {
            let why = format!("topic {topic} is no longer a source of {binding}");
            return Ok(RedriveResult::Refused(why));
        };
        if self.excess().is_some() {
            return Ok(RedriveResult::NoRoom);
        }
        table.check_ready(topic)?;

        // This append only carries the record to `add`. It is not committed.
        let batch = RecordBatch::from_records([&DeadLetter::original(&letter.record)]);
        let append = Append {
            hops: letter.hops.saturating_sub(1),
            ..Append::new(PartitionId::new(stored.id, 0), batch.map_err(Error::from)?)
        };
        let records = append.batch.decompressed().map_err(Error::from)?;
        let source =
            Source { number: 0, append: &append, records, topic, binding: None, is_merged: false };
        let record = source.records.iter().next().expect("the batch has one record");

        let redriven = Redriven { binding, copied_to: &DeadLetter::copied_to(&letter.record) };
        let is_last = |name: &TopicName| self.is_routed_on_arrival(name, record);
        let input = MatchInput::new(record);
        let destinations = redrive_destinations(table, topic, &input, &is_last, redriven);
        self.require_dlqs(&destinations)?;
        if let Some(why) = obstacle(binding, letter, &destinations) {
            return Ok(RedriveResult::Refused(why));
        }

        let deaths = record.control(DeathHistory::HEADER).and_then(DeathHistory::decode);
        let own = RecordIndex { append: 0, index: 0 };
        self.add(&source, binding, record, own, &destinations, deaths.as_ref())?;
        Ok(RedriveResult::Decided)
    }
}

/// Returns why a dead letter of `binding` that has these `destinations` must stay open, if it must.
fn obstacle(
    binding: &DeploymentName,
    letter: &RedriveLetter,
    destinations: &Destinations<'_>,
) -> Option<String> {
    if let Some(again) = destinations.undecided.iter().find(|found| found.binding == binding) {
        return Some(format!(
            "the condition still cannot be decided: {}; change the binding, or edit the dead letter",
            again.cause
        ));
    }
    let mut copies = destinations.found[1..].iter().filter(|copy| copy.dead_letter.is_none());
    if !letter.accepts_duplicates
        && let Some(copy) =
            copies.find(|copy| DeadLetter::may_be_copied_to(&letter.record, copy.topic))
    {
        return Some(format!(
            "topic {} may also get the record from another binding or its dead letter; to copy it anyway, pass --accept probable-duplicates",
            copy.topic
        ));
    }
    let RouteFailures { missing_copy, rejection, .. } = &destinations.failures;
    missing_copy.as_ref().or(rejection.as_ref()).map(|failure| failure.detail.clone())
}
