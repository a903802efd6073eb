//! Finds the events of a key in the batches of each kind of partition.

use logmill_log::StoredBatch;
use logmill_model::{DeadLetter, HttpOutput, Record, Timer};
use logmill_runtime::requests::origin::{ORIGIN_HEADER, RequestSource};
use logmill_state::internal::{
    DecisionsRecord, RecordPosition, RecordedAttempt, StateKey, StateRecord, StoredEntry,
};
use logmill_wire::{TimelineChange, TimelineKind, TimelineValue};

use super::read::{Cursor, Stop};
use super::scope::{Consumer, Source};
use super::{Place, Search, Stage};

/// The characters that set a key apart in the name of a value of the `lane-state` interface.
const SEPARATORS: &[u8] = b"/:.|=# ";

impl Search<'_> {
    /// Moves a cursor back, and adds the events that it has passed.
    pub(super) async fn step(&mut self, cursor: &mut Cursor) -> Result<(), Stop> {
        let consumers = &self.scope.consumers;
        let end = cursor.unread.end;
        let mut batches = self.reader.step(cursor).await?;
        while let Some(stored) = batches.pop() {
            match cursor.source {
                Source::Topic => self.add_records(&stored).await?,
                Source::Timers(index) => self.add_timers(&stored, &consumers[index]),
                Source::Decisions(index) => self.add_attempts(&stored, &consumers[index]).await?,
                Source::State(index) => self.add_changes(&stored, &consumers[index]),
                Source::Requests(index) => self.add_requests(&stored, &consumers[index]).await?,
            }
        }
        if matches!(cursor.source, Source::Topic | Source::Timers(_)) {
            self.keys.cover(cursor.partition, cursor.unread.end..end);
        }
        Ok(())
    }

    /// Whether a record in a searched topic has the key. The record may be older than the range.
    async fn has_key(&mut self, position: RecordPosition) -> Result<bool, Stop> {
        let RecordPosition { partition, offset } = position;
        let ends = self.traces.db.log.ends(partition);
        let is_queue = self.scope.catalog.forwarded_to(partition).is_some();
        if is_queue || !self.scope.topics.contains(&partition.topic) || !ends.contains(&offset) {
            return Ok(false);
        }
        if let Some(has_key) = self.keys.get(position) {
            return Ok(has_key);
        }
        let key = self.key;
        let mut cursor = Cursor::around(position, ends.end);
        while cursor.unread.end > offset {
            if self.keys.is_full() {
                return Err(Stop::Exhausted);
            }
            let mut end = cursor.unread.end;
            let batches = self.reader.step(&mut cursor).await?;
            for stored in &batches {
                end = end.max(stored.envelope.end_offset());
                for (found, _) in self.reader.select(stored, |record| record.key == Some(key)) {
                    self.keys.insert(found);
                }
            }
            self.keys.cover(partition, cursor.unread.end..end);
        }
        Ok(self.keys.get(position) == Some(true))
    }

    /// The record that caused an HTTP request, if it has the key.
    async fn cause_of(&mut self, request: &Record) -> Result<Option<RecordPosition>, Stop> {
        let Some(source) = RequestSource::from_request(request) else { return Ok(None) };
        let position = RecordPosition { partition: source.partition, offset: source.offset };
        Ok(self.has_key(position).await?.then_some(position))
    }

    async fn add_records(&mut self, stored: &StoredBatch) -> Result<(), Stop> {
        let key = self.key;
        // The dead letter of an HTTP request has another key than its record.
        let candidates = self.reader.select(stored, |record| {
            record.key == Some(key) || record.control(ORIGIN_HEADER).is_some()
        });
        for (position, record) in candidates {
            if record.key.as_deref() == Some(key) {
                self.keys.insert(position);
            } else if self.cause_of(&record).await?.is_none() {
                continue;
            }
            let kind =
                self.dead_letter(position, &record).unwrap_or_else(|| TimelineKind::Record {
                    record: self.scope.locate(position),
                    value: record.value.as_deref().map(TimelineValue::new),
                    writer: None,
                    waiting: Vec::new(),
                });
            self.add(place(stored, Stage::Record { hops: stored.envelope.hops }, position), kind);
        }
        Ok(())
    }

    /// The event of a record that is a dead letter, and not a copy of one.
    fn dead_letter(&self, position: RecordPosition, record: &Record) -> Option<TimelineKind> {
        let letter = DeadLetter::from_record(record)?.latest();
        let deployment =
            self.scope.owner_of_letter(&letter.deployment, position.partition.topic)?;
        let status = self.traces.db.views.dead_letters().status(position);
        Some(TimelineKind::DeadLetter {
            deployment,
            record: self.scope.locate(position),
            status,
            http: letter.source.topic == HttpOutput::TOPIC,
            edited: letter.edited_from.is_some(),
            reason: letter.reason,
            detail: letter.detail,
        })
    }

    fn add_timers(&mut self, stored: &StoredBatch, consumer: &Consumer<'_>) {
        let key = self.key;
        for (position, record) in self.reader.select(stored, |record| record.key == Some(key)) {
            self.keys.insert(position);
            let Ok(timer) = Timer::try_from(&record) else {
                self.reader.damaged.insert(stored.partition);
                continue;
            };
            let kind = TimelineKind::TimerFired {
                deployment: consumer.name.clone(),
                name: timer.entry.name,
                record: self.scope.locate(position),
                due_ts: timer.at,
                clock: timer.domain,
                waiting: Vec::new(),
            };
            self.add(place(stored, Stage::Timer, position), kind);
        }
    }

    async fn add_attempts(
        &mut self,
        stored: &StoredBatch,
        consumer: &Consumer<'_>,
    ) -> Result<(), Stop> {
        let records = self.reader.select(stored, |_| true);
        for (_, record) in records {
            // A few bytes of decisions can stand for many attempts.
            self.reader.budget.check()?;
            let Ok(decisions) = DecisionsRecord::decode(record.value.as_deref()) else {
                self.reader.damaged.insert(stored.partition);
                continue;
            };
            let attempts: Vec<RecordedAttempt<'_>> = decisions.attempts().collect();
            for (index, found) in attempts.into_iter().enumerate() {
                // Retention may have removed a redriven record, but not its dead letter.
                let has_key = match (self.has_key(found.position).await?, found.dead_letter) {
                    (false, Some(letter))
                        if self.scope.topics.contains(&found.position.partition.topic) =>
                    {
                        self.has_key(letter).await?
                    }
                    (has_key, _) => has_key,
                };
                if !has_key {
                    continue;
                }
                let kind = TimelineKind::Attempt {
                    deployment: consumer.name.clone(),
                    version: decisions.version,
                    record: self.scope.locate(found.position),
                    attempt: found.attempt,
                    verdict: found.decision.into(),
                    reason: found.decision.reason(),
                    detail: None,
                    omitted: None,
                    redriven: found.is_redriven,
                    replay: decisions.replay,
                };
                self.add(Place { index, ..place(stored, Stage::Attempt, found.position) }, kind);
            }
        }
        Ok(())
    }

    /// Adds changes of state. Each also supplies the earlier value of the change that follows it.
    fn add_changes(&mut self, stored: &StoredBatch, consumer: &Consumer<'_>) {
        let records = self.reader.select(stored, |_| true);
        for (position, record) in records {
            let decoded = StateRecord::decode(record.key.as_deref(), record.value.as_deref());
            let Ok(state) = decoded else {
                self.reader.damaged.insert(stored.partition);
                continue;
            };
            let (name, change, after) = match decode_change(&state, self.key) {
                Ok(Some(found)) => found,
                Ok(None) => continue,
                Err(_) => {
                    self.reader.damaged.insert(stored.partition);
                    continue;
                }
            };
            let at = place(stored, Stage::State, position);
            let slot = (stored.partition, state.source, state.key);
            // Compaction or corruption may have removed changes in between.
            if let Some(next) = self.oldest_changes.insert(slot, at)
                && let Some(TimelineKind::State { before, change: next_change, .. }) =
                    self.events.get_mut(&next)
                && next.ts >= self.traces.db.state_history.configured_since(consumer.id)
                && !self.reader.damaged.contains(&stored.partition)
            {
                before.clone_from(&after);
                if (change, *next_change) == (TimelineChange::TimerSet, TimelineChange::Deleted) {
                    *next_change = TimelineChange::TimerCanceled;
                }
            }
            let deployment = consumer.name.clone();
            let kind = TimelineKind::State {
                deployment,
                name,
                change,
                before: None,
                after,
                attempts: 0,
                cause: None,
            };
            self.add(at, kind);
        }
    }

    async fn add_requests(
        &mut self,
        stored: &StoredBatch,
        consumer: &Consumer<'_>,
    ) -> Result<(), Stop> {
        let records = self.reader.select(stored, |_| true);
        for (position, record) in records {
            let Some(cause) = self.cause_of(&record).await? else { continue };
            let request = HttpOutput::from_record(&record).ok().filter(|_| consumer.shows_urls);
            let kind = TimelineKind::Request {
                deployment: consumer.name.clone(),
                record: self.scope.locate(cause),
                request: request.map(|request| without_query(request.line())),
                pending: None,
                failures: Vec::new(),
                omitted: None,
            };
            self.add(place(stored, Stage::Request, position), kind);
        }
        Ok(())
    }
}

fn place(stored: &StoredBatch, stage: Stage, position: RecordPosition) -> Place {
    Place { ts: stored.envelope.append_ts, csn: stored.envelope.csn, stage, index: 0, position }
}

/// The name, the kind and the new value of a change of state.
type Change = (String, TimelineChange, Option<TimelineValue>);

/// Decodes a record of `_state`; `None` if it does not belong to the key.
fn decode_change(state: &StateRecord, key: &[u8]) -> Result<Option<Change>, logmill_model::Error> {
    let (name, is_entry) = match StateKey::decode(&state.key) {
        Some(StateKey::Entry { key: found, name }) if found == key => (name.to_owned(), true),
        Some(StateKey::Plain(name)) if is_named_after(name, key) => (name.to_owned(), false),
        _ => return Ok(None),
    };
    let Some(value) = &state.value else { return Ok(Some((name, TimelineChange::Deleted, None))) };
    if !is_entry {
        return Ok(Some((name, TimelineChange::Set, Some(TimelineValue::new(value)))));
    }
    let StoredEntry { value, due, .. } = StoredEntry::decode(value)?;
    let is_timer = due.is_some_and(|due| due.is_timer);
    let change = if is_timer { TimelineChange::TimerSet } else { TimelineChange::Set };
    let after = TimelineValue {
        due_ts: due.map(|due| due.at),
        clock: due.map(|due| due.domain),
        ..TimelineValue::new(&value)
    };
    Ok(Some((name, change, Some(after))))
}

/// Whether a name is the key, or has it between separators, as in `balance/KEY`. The key is not empty.
fn is_named_after(name: &str, key: &[u8]) -> bool {
    let name = name.as_bytes();
    let is_edge = |byte: Option<&u8>| byte.is_none_or(|byte| SEPARATORS.contains(byte));
    name.windows(key.len()).enumerate().any(|(at, part)| {
        part == key && is_edge(name[..at].last()) && is_edge(name.get(at + key.len()))
    })
}

/// Removes the query from a request line, since it often has credentials.
fn without_query(mut line: String) -> String {
    line.truncate(line.find(['?', '#']).unwrap_or(line.len()));
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_value_belongs_to_a_key_that_is_a_whole_part_of_its_name() {
        for name in ["c-1", "balance/c-1", "c-1:total", "c-12.c-1.x"] {
            assert!(is_named_after(name, b"c-1"), "{name}");
        }
        for name in ["", "c-12", "abc-1", "c-1-2", "balance/c-10"] {
            assert!(!is_named_after(name, b"c-1"), "{name}");
        }
    }
}
