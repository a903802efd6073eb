//! Finds the events of a key's timeline in the batches of each kind of partition: records, dead
//! letters, fired timers, attempts, state changes and HTTP requests.
//!
//! Batches are read from the newest to the oldest. Attempts and requests name their record only by
//! position, so its key is looked up.
//!
//! *The key* is the record key whose timeline is requested. A *plain value* is a value in a
//! module's state that is not an entry of a stream module.

use logmill_log::StoredBatch;
use logmill_model::{DeadLetter, HttpOutput, Record, Timer};
use logmill_runtime::requests::origin::RequestSource;
use logmill_state::internal::{
    DecisionsRecord, RecordPosition, RecordedAttempt, StateKey, StateRecord, StoredEntry,
};
use logmill_state::views::erasures::Erasure;
use logmill_wire::{TimelineChange, TimelineKind, TimelineValue};

use super::read::{Cursor, Stop};
use super::scope::{Consumer, Source};
use super::{Place, Search, Stage, StateSlot};

/// The characters that may delimit a record key within the name of a plain state value, as in
/// `balance/KEY`.
const SEPARATORS: &[u8] = b"/:.|=# ";

impl Search<'_> {
    /// Moves the backward scan of one partition by one read, and adds the events in the batches
    /// that it has passed.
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

    /// Whether the record at a position has the key. Reads the record unless the search has already
    /// done so, since it may be older than the time range. Returns `false` outside the searched
    /// topics.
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

    /// Returns the position of the record that caused an HTTP request, or `None` unless that record
    /// has the key.
    async fn cause_of(&mut self, request: &Record) -> Result<Option<RecordPosition>, Stop> {
        let Some(source) = RequestSource::from_request(request) else { return Ok(None) };
        let position = RecordPosition { partition: source.partition, offset: source.offset };
        Ok(if self.has_key(position).await? { Some(position) } else { None })
    }

    /// Adds the records of a topic's batch that have the key, and the dead letters of HTTP requests
    /// that such records caused.
    async fn add_records(&mut self, stored: &StoredBatch) -> Result<(), Stop> {
        let key = self.key;
        // The dead letter of an HTTP request has another key than its record.
        let candidates = self.reader.select(stored, |record| {
            record.key == Some(key) || record.control(HttpOutput::ORIGIN_HEADER).is_some()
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

    /// Builds the event of a record that is a dead letter. Returns `None` for any other record,
    /// including a binding's copy of a dead letter.
    fn dead_letter(&self, position: RecordPosition, record: &Record) -> Option<TimelineKind> {
        let failure = DeadLetter::from_record(record)?.latest();
        let deployment =
            self.scope.dead_letter_owner(&failure.deployment, position.partition.topic)?;
        let status = self.traces.db.views.dead_letters().status(position);
        Some(TimelineKind::DeadLetter {
            deployment,
            record: self.scope.locate(position),
            status,
            http: failure.source.topic == HttpOutput::TOPIC,
            edited: failure.edited_from.is_some(),
            reason: failure.reason,
            detail: failure.detail,
        })
    }

    /// Adds the key's fired timers in a batch of a deployment's timers topic.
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

    /// Adds the attempts at records with the key, from a batch of a deployment's recorded
    /// decisions.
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
                let mut has_key = self.has_key(found.position).await?;
                // Retention may have removed a redriven record, but not its dead letter.
                if !has_key
                    && let Some(dead_letter) = found.dead_letter
                    && self.scope.topics.contains(&found.position.partition.topic)
                {
                    has_key = self.has_key(dead_letter).await?;
                }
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

    /// Adds the changes of the key's state in a batch of `_state`. Each change also supplies the
    /// previous value for the next newer change of the same state value.
    fn add_changes(&mut self, stored: &StoredBatch, consumer: &Consumer<'_>) {
        let records = self.reader.select(stored, |_| true);
        if self.is_state_hidden(stored, consumer) {
            return;
        }

        for (position, record) in records {
            let decoded = StateRecord::decode(record.key.as_deref(), record.value.as_deref());
            let Ok(state) = decoded else {
                self.reader.damaged.insert(stored.partition);
                continue;
            };
            let Change { name, change, after } = match decode_change(&state, self.key) {
                Ok(Some(found)) => found,
                Ok(None) => continue,
                Err(_) => {
                    self.reader.damaged.insert(stored.partition);
                    continue;
                }
            };

            let at = place(stored, Stage::State, position);
            let slot =
                StateSlot { partition: stored.partition, lane: state.source, key: state.key };
            // The two changes are linked only if corruption cannot have removed
            // others between them.
            if let Some(next) = self.oldest_changes.insert(slot, at)
                && let Some(TimelineKind::State { before, change: next_change, .. }) =
                    self.events.get_mut(&next)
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

    /// Whether the key's changes in a batch of `_state` must not be shown, although compaction has
    /// not removed them yet: they have left the state history, or the key was erased since.
    fn is_state_hidden(&self, stored: &StoredBatch, consumer: &Consumer<'_>) -> bool {
        let db = &self.traces.db;
        let erases = |erasure: &Erasure| {
            stored.envelope.csn < erasure.end_csn()
                && erasure.record.scope.readers.contains(&consumer.id)
        };
        stored.envelope.append_ts < db.state_history.configured_since(consumer.id)
            || db.views.lock_erasures().any_with_key(self.key, erases)
    }

    /// Adds the HTTP requests in a batch of `_requests` that records with the key have caused.
    async fn add_requests(
        &mut self,
        stored: &StoredBatch,
        consumer: &Consumer<'_>,
    ) -> Result<(), Stop> {
        let records = self.reader.select(stored, |_| true);
        for (position, record) in records {
            let Some(cause) = self.cause_of(&record).await? else { continue };
            let request = match HttpOutput::from_record(&record) {
                Ok(request) if consumer.shows_urls => Some(without_query(request.line())),
                _ => None,
            };
            let kind = TimelineKind::Request {
                deployment: consumer.name.clone(),
                record: self.scope.locate(cause),
                request,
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

/// A change of one state value that belongs to the key.
struct Change {
    /// The name of the entry or plain value.
    name: String,
    change: TimelineChange,
    /// The new value, or `None` if it was deleted.
    after: Option<TimelineValue>,
}

/// Decodes a record of `_state`. Returns `None` unless it changes an entry of the key, or a plain
/// value that is named after the key.
fn decode_change(state: &StateRecord, key: &[u8]) -> Result<Option<Change>, logmill_model::Error> {
    let (name, is_entry) = match StateKey::decode(&state.key) {
        Some(StateKey::Entry { key: found, name }) if found == key => (name.to_owned(), true),
        Some(StateKey::Plain(name)) if is_named_after(name, key) => (name.to_owned(), false),
        _ => return Ok(None),
    };
    let Some(value) = &state.value else {
        return Ok(Some(Change { name, change: TimelineChange::Deleted, after: None }));
    };
    if !is_entry {
        let after = Some(TimelineValue::new(value));
        return Ok(Some(Change { name, change: TimelineChange::Set, after }));
    }

    let StoredEntry { value, due, .. } = StoredEntry::decode(value)?;
    let is_timer = due.is_some_and(|due| due.is_timer);
    let change = if is_timer { TimelineChange::TimerSet } else { TimelineChange::Set };
    let after = TimelineValue {
        due_ts: due.map(|due| due.at),
        clock: due.map(|due| due.domain),
        ..TimelineValue::new(&value)
    };
    Ok(Some(Change { name, change, after: Some(after) }))
}

/// Whether a name equals the key, or contains it between [`SEPARATORS`], as in `balance/KEY`. The
/// key must not be empty.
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
