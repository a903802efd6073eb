//! Finds the late records that a replay admits.
//!
//! A late record has missed its window. Holding the watermark back for it would change the time of every later timer. So the
//! recorded clocks stay, and the record is [inserted](crate::replay::events) before the watermark passes its event time.
//!
//! A replay admits the records that the replayed version's grace covers, those that an earlier repair has admitted, and with
//! `--admit-late` all others.

use logmill_model::{Timestamp, serialize_as_array};
use logmill_state::database::Database;
use logmill_state::internal::RecordPosition;

use crate::replay::Result;
use crate::spill::{SpillMap, key_of};

/// A record that is handled where it would have been on time.
#[derive(Debug, Clone, Copy)]
pub(in crate::replay) struct LateRecord {
    pub(in crate::replay) event_ts: Timestamp,
    /// Orders the records that have one event time by their arrival.
    sequence: u64,
    pub(in crate::replay) position: RecordPosition,
    /// Whether no earlier repair has admitted it.
    pub(in crate::replay) is_new: bool,
}

serialize_as_array!(LateRecord [event_ts, sequence, position, is_new]);

/// The late records of one lane.
pub(in crate::replay) struct LateRecords {
    /// The records to insert, by event time and sequence.
    admitted: SpillMap<LateRecord>,
    /// The positions of those records.
    positions: SpillMap<()>,
    /// The records that earlier repairs have admitted.
    admitted_earlier: SpillMap<()>,
    count: u64,
    admits_all: bool,
    /// The grace of the replayed version, in milliseconds.
    grace_ms: u64,
    /// The lane's watermark before the first replayed commit.
    first_watermark: Timestamp,
    /// The lane's highest watermark so far, and the grace of the version that has set it.
    watermark: Option<(Timestamp, u64)>,
    /// The [`history_ts`](logmill_state::internal::DecisionsRecord::history_ts) of the commits with these records. A reset
    /// begins the watermarks anew, so only the records since the last one are admitted.
    pub(in crate::replay) history_ts: Timestamp,
    /// The number of records that would be admitted if the replay began earlier, and the lowest of their event times.
    pub(in crate::replay) before_start: Option<(u64, Timestamp)>,
    /// The highest watermark that an event time can have caused which a correction has since lowered or retracted.
    wrong_watermark: Timestamp,
    /// The number of records that are not admitted, and that may have been late only because of such an event time.
    pub(in crate::replay) behind_wrong_watermark: u64,
}

impl LateRecords {
    pub(super) fn new(db: &Database, grace_ms: u64, admits_all: bool) -> Self {
        Self {
            admitted: SpillMap::new(db),
            positions: SpillMap::new(db),
            admitted_earlier: SpillMap::new(db),
            count: 0,
            admits_all,
            grace_ms,
            first_watermark: Timestamp::ZERO,
            watermark: None,
            history_ts: Timestamp::ZERO,
            before_start: None,
            wrong_watermark: Timestamp::ZERO,
            behind_wrong_watermark: 0,
        }
    }

    /// Whether the replay inserts a record because it is late.
    pub(super) fn is_admitted(&self, record: RecordPosition) -> Result<bool> {
        Ok(self.positions.get(&key_of(record))?.is_some())
    }

    /// Notes a record that an earlier repair has admitted.
    pub(super) fn add_earlier(&self, record: RecordPosition) -> Result<()> {
        self.admitted_earlier.insert(&key_of(record), &())
    }

    /// Begins a commit, before which the lane had this watermark. `grace_ms` is the grace of the commit's version.
    pub(super) fn begin_commit(
        &mut self,
        db: &Database,
        history_ts: Timestamp,
        watermark: Timestamp,
        grace_ms: u64,
    ) {
        if self.watermark.is_none() || history_ts != self.history_ts {
            self.admitted = SpillMap::new(db);
            self.before_start = None;
            self.wrong_watermark = Timestamp::ZERO;
            self.behind_wrong_watermark = 0;
            self.history_ts = history_ts;
            self.first_watermark = watermark;
            self.watermark = Some((watermark, grace_ms));
        }
    }

    /// Sets the watermark at which the replay begins, if the lane has made no commit since.
    pub(super) fn begin_without_commit(&mut self, history_ts: Timestamp, watermark: Timestamp) {
        self.history_ts = history_ts;
        self.first_watermark = watermark;
    }

    /// Notes a watermark that a version with this grace has reached. A deploy does not lower the watermark, so the old grace
    /// applies until the new version has raised it.
    pub(super) fn note_watermark(&mut self, watermark: Timestamp, grace_ms: u64) {
        if self.watermark.is_none_or(|(highest, _)| highest < watermark) {
            self.watermark = Some((watermark, grace_ms));
        }
    }

    /// How far the replayed version's watermark would lag behind the recorded one, in milliseconds.
    fn added_grace_ms(&self) -> u64 {
        self.watermark.map_or(0, |(_, grace_ms)| self.grace_ms.saturating_sub(grace_ms))
    }

    /// Notes an event time that the lane has seen with this grace, and that a correction has lowered or retracted.
    pub(super) fn note_wrong_event_time(&mut self, event_ts: Timestamp, grace_ms: u64) {
        self.wrong_watermark = self.wrong_watermark.max(event_ts.minus_ms(grace_ms));
    }

    /// Whether it matters if a record that arrives at this watermark is late, so that its event time must be read.
    pub(super) fn needs_event_time(
        &self,
        record: RecordPosition,
        watermark: Timestamp,
    ) -> Result<bool> {
        Ok(self.added_grace_ms() > 0
            || watermark <= self.wrong_watermark
            || self.admits_regardless_of_grace(record)?)
    }

    pub(super) fn admits_regardless_of_grace(&self, record: RecordPosition) -> Result<bool> {
        Ok(self.admits_all || self.was_admitted(record)?)
    }

    /// Whether any record is admitted regardless of the grace.
    pub(super) fn admits_any_regardless_of_grace(&self) -> bool {
        self.admits_all || !self.admitted_earlier.is_empty()
    }

    fn was_admitted(&self, record: RecordPosition) -> Result<bool> {
        Ok(self.admitted_earlier.get(&key_of(record))?.is_some())
    }

    /// Accounts for a record that the lane has first attempted at this watermark.
    pub(super) fn add_record(
        &mut self,
        position: RecordPosition,
        event_ts: Timestamp,
        watermark: Timestamp,
    ) -> Result<()> {
        let is_covered = event_ts.plus_ms(self.added_grace_ms()) >= watermark;
        if event_ts >= watermark {
            return Ok(());
        }
        if !is_covered && !self.admits_regardless_of_grace(position)? {
            self.behind_wrong_watermark += u64::from(watermark <= self.wrong_watermark);
            return Ok(());
        }
        // If an earlier repair has admitted it, the replay's first state has its effect.
        if event_ts < self.first_watermark && !self.was_admitted(position)? {
            let (count, lowest) = self.before_start.get_or_insert((0, event_ts));
            *count += 1;
            *lowest = event_ts.min(*lowest);
        }
        self.admit(position, event_ts)
    }

    /// Inserts a record before the watermark passes its event time, unless that precedes the replay.
    pub(super) fn admit(&mut self, position: RecordPosition, event_ts: Timestamp) -> Result<()> {
        if event_ts < self.first_watermark {
            return Ok(());
        }
        self.count += 1;
        self.positions.insert(&key_of(position), &())?;
        let is_new = !self.was_admitted(position)?;
        let record = LateRecord { event_ts, sequence: self.count, position, is_new };
        self.admitted.insert(&[event_ts.0, self.count], &record)
    }

    /// The record that follows another in the order of event time, or else the first.
    pub(in crate::replay) fn after(
        &self,
        record: Option<&LateRecord>,
    ) -> Result<Option<LateRecord>> {
        let start = record.map_or([0, 0], |record| [record.event_ts.0, record.sequence + 1]);
        self.admitted.first_from(&start)
    }
}
