//! Completes the events of one page of a key's timeline: adds the previous values of state, the
//! writers of records, the texts of failures and the pending work.
//!
//! This takes further reads, so it is done only for the events that are returned, within its own
//! limits of bytes and time. A *gap* is a sentence that tells the user what the page lacks.
//! *Decisions* are the outcomes that each commit of a lane records.
//! An event's *pending work* is the deployments that have not handled its record, timer or HTTP
//! request yet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use logmill_model::{Csn, DeploymentName, LaneId, Offset, PartitionId, RecordSource, Timestamp};
use logmill_runtime::modules::failures::RecentFailure;
use logmill_state::database::peers::Source as Link;
use logmill_state::internal::{DecisionsRecord, RecordPosition};
use logmill_wire::{
    TimelineCause, TimelineChange, TimelineFailure, TimelineKind, TimelineOmission, TimelineValue,
    TimelineWriter, TracedSource, TracedVerdict, Waiting,
};

use super::read::{Budget, Cursor, Stop};
use super::scope::{Scope, Source};
use super::{Place, Search, Stage, TimelinePart};
use crate::backward::ScanQuota;
use crate::limits::{TIMELINE_EARLIER_BYTES_MAX, TIMELINE_LOOKUP_TIME_MAX};
use crate::trace::forwarded::Lineage;
use crate::trace::{envelope_at, find_in_commit};
use crate::{Error, StateError};

impl Search<'_> {
    /// Completes the events of the page, and adds a gap for whatever cannot be found. `cursors` are
    /// where the search has stopped.
    pub(super) async fn describe(&mut self, cursors: &mut [Cursor]) -> Result<(), Error> {
        self.remove_fired_entries();
        self.find_earlier_values(cursors).await?;
        self.count_attempts();
        self.add_failures();

        self.reader.budget = Budget::new(usize::MAX, TIMELINE_LOOKUP_TIME_MAX);
        let mut events = std::mem::take(&mut self.events);
        for (place, kind) in events.iter_mut().rev() {
            if self.reader.budget.check().is_err() {
                self.gaps.push(format!(
                    "the events up to {} lack their writers, expiries and pending work, because those took too long to look up; request fewer events",
                    place.ts.to_rfc3339()
                ));
                break;
            }
            match self.look_up(*place, kind).await {
                Err(error) if is_unreadable(&error) => self.gaps.push(format!(
                    "an event at {} is incomplete, because related records were removed or are corrupt",
                    place.ts.to_rfc3339()
                )),
                result => result?,
            }
        }
        self.events = events;

        self.gaps.dedup();
        self.report_missing_history();
        Ok(())
    }

    /// Removes the deletion of each fired timer's entry, which belongs to the firing and is not
    /// another event.
    fn remove_fired_entries(&mut self) {
        let mut fired = BTreeSet::new();
        for (place, kind) in &self.events {
            if let TimelineKind::TimerFired { name, .. } = kind {
                fired.insert((place.csn, name.clone()));
            }
        }
        self.events.retain(|place, kind| match kind {
            TimelineKind::State { name, after: None, .. } => {
                !fired.contains(&(place.csn, name.clone()))
            }
            _ => true,
        });
    }

    /// Continues reading `_state` before the page, to find the values that the page's oldest state
    /// changes have replaced.
    async fn find_earlier_values(&mut self, cursors: &mut [Cursor]) -> Result<(), Error> {
        let bytes = TIMELINE_EARLIER_BYTES_MAX.min(self.reader.quota.bytes_max);
        self.reader.budget = Budget::new(bytes, TIMELINE_LOOKUP_TIME_MAX);
        for cursor in cursors {
            cursor.unread.start = Offset::ZERO;
            while !cursor.unread.is_empty() && self.lacks_earlier_value(cursor.partition) {
                match self.step(cursor).await {
                    Ok(()) => {}
                    Err(Stop::Exhausted) => return Ok(()),
                    Err(Stop::Failed(error)) => return Err(*error),
                }
            }
        }
        Ok(())
    }

    /// Whether the page has a change in this partition of `_state` whose previous value has not
    /// been found.
    fn lacks_earlier_value(&self, state: PartitionId) -> bool {
        let mut oldest = self.oldest_changes.values();
        oldest.any(|place| place.position.partition == state && self.events.contains_key(place))
    }

    /// Sets, in the event of each state change, how many of the timeline's attempts in the same
    /// commit have succeeded.
    fn count_attempts(&mut self) {
        let mut handled = BTreeMap::<Csn, u32>::new();
        // The attempts of a commit precede its changes.
        for (place, kind) in &mut self.events {
            match kind {
                TimelineKind::Attempt {
                    verdict: TracedVerdict::Done | TracedVerdict::Drop,
                    ..
                } => *handled.entry(place.csn).or_default() += 1,
                TimelineKind::State { attempts, .. } => {
                    *attempts = handled.get(&place.csn).copied().unwrap_or(0);
                }
                _ => {}
            }
        }
    }

    /// Adds the texts of the failures that the broker still has in memory to their attempts and
    /// requests, unless a dead letter in the page already has the text. If the text of a failed
    /// attempt appears nowhere, its event says why: the caller lacks the right, or the text is no
    /// longer kept.
    fn add_failures(&mut self) {
        let scope = self.scope;
        let mut recent = BTreeMap::<&DeploymentName, Vec<Arc<RecentFailure>>>::new();
        for consumer in &scope.consumers {
            if consumer.shows_attempts
                && (scope.allows)(TimelinePart::Failures(consumer.name))
                && let Some(deployment) = self.traces.supervisor.get(consumer.name)
            {
                recent.insert(consumer.name, deployment.log.failures.all());
            }
        }

        // The texts that dead letters show, and the deployments that have a dead letter, by commit.
        let mut shown_texts = BTreeSet::new();
        let mut dead_letters = BTreeSet::new();
        // Newest first, so the dead letters of a commit precede its attempts.
        for (place, kind) in self.events.iter_mut().rev() {
            let known = kind.deployment().and_then(|name| recent.get(name)).into_iter().flatten();
            let own: Vec<_> =
                known.filter(|failure| failure.position == place.position).cloned().collect();
            match kind {
                TimelineKind::DeadLetter { deployment, detail, .. } => {
                    dead_letters.insert((place.csn, deployment.clone()));
                    shown_texts.insert((place.csn, detail.clone()));
                }
                TimelineKind::Attempt {
                    deployment,
                    attempt,
                    verdict,
                    reason,
                    detail,
                    omitted,
                    ..
                } => {
                    let found = own.iter().rfind(|failure| {
                        (failure.attempt, Some(failure.reason)) == (*attempt, *reason)
                            && failure.ts <= place.ts
                    });
                    *detail = found.map(|failure| failure.detail.clone()).filter(|text| {
                        *verdict != TracedVerdict::DeadLetter
                            || !shown_texts.contains(&(place.csn, text.clone()))
                    });
                    let needs_text = match verdict {
                        TracedVerdict::Retry => true,
                        TracedVerdict::DeadLetter => {
                            !dead_letters.contains(&(place.csn, deployment.clone()))
                        }
                        TracedVerdict::Done
                        | TracedVerdict::Drop
                        | TracedVerdict::Duplicate
                        | TracedVerdict::Waiting
                        | TracedVerdict::Unlisted => false,
                    };
                    *omitted = (needs_text && found.is_none()).then(|| omission(scope, deployment));
                }
                TimelineKind::Request { failures, .. } => {
                    failures.extend(own.iter().map(|failure| TimelineFailure {
                        ts: failure.ts,
                        attempt: failure.attempt,
                        detail: failure.detail.clone(),
                    }));
                }
                _ => {}
            }
        }
    }

    /// Fills in the fields of one event that need a lookup: its writer, its pending work, or the
    /// cause of a state change.
    async fn look_up(&self, place: Place, kind: &mut TimelineKind) -> Result<(), Error> {
        match kind {
            TimelineKind::Record { writer, waiting, .. } => {
                *waiting = self.waiting(place.position);
                // A record without hops came from a producer.
                if place.stage != (Stage::Record { hops: 0 }) {
                    *writer = self.writer(place).await?;
                }
            }
            TimelineKind::TimerFired { waiting, .. } => *waiting = self.waiting(place.position),
            TimelineKind::Request { deployment, pending, failures, omitted, .. } => {
                *pending = self.waiting(place.position).pop();
                let last = failures.last().map(|failure| failure.attempt);
                let failed = last.max(pending.as_ref().map(|pending| pending.attempts));
                let lacks_texts = failed.is_some_and(|failed| failed as usize > failures.len());
                *omitted = lacks_texts.then(|| omission(self.scope, deployment));
            }
            TimelineKind::State { deployment, change, before, attempts, cause, .. } => {
                if *attempts == 0 && self.lacks_decisions(deployment, place).await? {
                    *cause = Some(self.cause_at(deployment, place.ts)?);
                } else if *change == TimelineChange::Deleted
                    && let Some(entry) = before.as_ref()
                    && self.had_expired(deployment, place, entry).await?
                {
                    *change = TimelineChange::Expired;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Lists the visible deployments that have not handled a record, timer or request yet.
    fn waiting(&self, position: RecordPosition) -> Vec<Waiting> {
        let visible = self.scope.consumers.iter().filter(|consumer| consumer.shows_attempts);
        let waiting = visible.filter_map(|consumer| {
            let lane = LaneId { deployment: consumer.id, source: position.partition };
            self.traces.db.views.cursor(lane)?.waiting(consumer.name, position.offset)
        });
        waiting.collect()
    }

    /// Finds the deployment that wrote a record. Returns `None` if it is unknown, or if the caller
    /// may not see it or the record that it read.
    async fn writer(&self, place: Place) -> Result<Option<TimelineWriter>, Error> {
        let RecordPosition { partition, offset } = place.position;
        let allows = self.scope.allows;
        // The events of a page share batches, which each lookup would charge again.
        let quota = ScanQuota::unlimited();
        let lineage = Lineage::new(self.traces, &quota);
        let links = Box::pin(lineage.source(partition, offset)).await?;
        let envelope = envelope_at(&self.traces.db.reader, partition, offset).await?;
        let is_forwarded = envelope.is_some_and(|envelope| envelope.origin().is_some());

        let writer = match links.source {
            Some(Link { topic, traced, .. }) => {
                // `traced.topic` is for display, and may equal the name of another topic.
                if !allows(TimelinePart::Positions(topic.as_ref())) {
                    return Ok(None);
                }
                let TracedSource { deployment, copied, topic, partition, offset, .. } = traced;
                let source = Some(RecordSource { topic, partition, offset });
                Some(TimelineWriter { deployment, copied, source })
            }
            // This shard may not know the writer.
            None if links.is_cut || is_forwarded => None,
            // Routers, replies and delayed outputs have no decisions.
            None => {
                let name = self.scope.only_writer(partition.topic, place.ts).cloned();
                name.map(|deployment| TimelineWriter { deployment, source: None, copied: false })
            }
        };
        Ok(writer.filter(|writer| allows(TimelinePart::Attempts(&writer.deployment))))
    }

    /// Whether the commit of a state change is known to have no decisions of the deployment `name`.
    /// A lane never changes its state without decisions, so a repair or a reset must have made that
    /// change.
    async fn lacks_decisions(&self, name: &DeploymentName, place: Place) -> Result<bool, Error> {
        let db = &self.traces.db;
        let id = self.scope.catalog.deployment(name).map(|record| record.id);
        let Some(partition) = id.and_then(PartitionId::decisions_of) else { return Ok(false) };
        if find_in_commit(&db.reader, partition, place.csn, place.ts, 0).await?.is_some() {
            return Ok(false);
        }
        // Retention may have removed them, unless older ones remain.
        let first = db.log.offset_at(partition, place.ts).await?;
        Ok(first > db.log.start_offset(partition))
    }

    /// Decides whether a repair or a reset has changed a deployment's state at the time `ts`, given
    /// that its lanes have not.
    fn cause_at(&self, name: &DeploymentName, ts: Timestamp) -> Result<TimelineCause, Error> {
        let replays = self.traces.db.views.replays();
        let mut repairs = replays.repairs_of(self.scope.catalog.existing(name)?.id);
        let is_swap = repairs.any(|(_, repair)| {
            repair.applied_ts <= ts && repair.swapped_ts.is_none_or(|end| ts <= end)
        });
        Ok(if is_swap { TimelineCause::Repair } else { TimelineCause::Reset })
    }

    /// Whether a deleted entry had expired: the lane's clocks had reached its due time in the
    /// commit that deleted it.
    async fn had_expired(
        &self,
        name: &DeploymentName,
        place: Place,
        entry: &TimelineValue,
    ) -> Result<bool, Error> {
        let db = &self.traces.db;
        let Some((due_ts, clock)) = entry.due_ts.zip(entry.clock) else { return Ok(false) };
        let id = self.scope.catalog.deployment(name).map(|record| record.id);
        let Some(partition) = id.and_then(PartitionId::decisions_of) else { return Ok(false) };
        let found = find_in_commit(&db.reader, partition, place.csn, place.ts, 0).await?;
        let Some(offset) = found else { return Ok(false) };
        let Some((_, record)) = db.reader.record_at(partition, offset).await? else {
            return Ok(false);
        };

        let stream = DecisionsRecord::decode(record.value.as_deref())?.stream;
        Ok(stream.is_some_and(|stream| stream.swept.unwrap_or(stream.settled).get(clock) >= due_ts))
    }

    /// Adds a gap for each partition with corrupt data, and for each deployment whose state history
    /// begins after the start of the page.
    fn report_missing_history(&mut self) {
        let scope = self.scope;
        let db = &self.traces.db;
        for (partition, source) in &scope.sources {
            if self.reader.damaged.contains(partition) {
                let what = match *source {
                    Source::Topic | Source::Timers(_) => {
                        let topic = scope.catalog.display_topic(partition.topic);
                        format!("{topic}/{}", partition.index)
                    }
                    Source::Decisions(index) | Source::State(index) | Source::Requests(index) => {
                        format!("the history of {}", scope.consumers[index].name)
                    }
                };
                self.gaps.push(format!("corrupt data in {what} was skipped"));
            }

            let Source::State(index) = *source else { continue };
            let consumer = &scope.consumers[index];
            let since = db.state_history.configured_since(consumer.id);
            let versions = scope.versions(consumer.name);
            if self.range.start < since
                && db.log.end_offset(*partition) > Offset::ZERO
                && versions.first().is_some_and(|first| first.created_ts < since)
            {
                self.gaps.push(format!(
                    "{} keeps the changes of its state only since {}",
                    consumer.name,
                    since.to_rfc3339()
                ));
            }
        }
    }
}

/// Returns why the caller does not get the text of one of a deployment's failures: it lacks the
/// right, or the broker no longer has the text.
fn omission(scope: &Scope<'_>, name: &DeploymentName) -> TimelineOmission {
    if (scope.allows)(TimelinePart::Failures(name)) {
        TimelineOmission::NotKept
    } else {
        TimelineOmission::Denied
    }
}

/// Whether an error means only that some records are corrupt or removed, so that the rest of the
/// page can still be returned.
fn is_unreadable(error: &Error) -> bool {
    match error {
        Error::State(
            StateError::Invalid(_)
            | StateError::OffsetOutOfRange { .. }
            | StateError::Unreadable { .. },
        ) => true,
        Error::State(error) => error.corrupt().is_some(),
        _ => false,
    }
}
