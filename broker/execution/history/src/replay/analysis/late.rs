//! Finds the late records that a replay *admits*: handles where they would have been on time.
//!
//! **Problem.** A record is *late* if its event time was behind the watermark when it arrived, so
//! it has missed its window. Holding the watermark back for it would change the time of every later
//! timer.
//!
//! **Approach.** The recorded clocks stay, and an attempt at the record is
//! [inserted](crate::replay::events) just before the watermark passes its event time.
//!
//! The *grace* is how far a version's watermark stays behind the event times that it has seen. A
//! replay admits the late records that the replayed version's grace covers, those that an earlier
//! repair has admitted, and with `--admit-late` all others.

use logmill_model::{Timestamp, serialize_as_array};
use logmill_state::database::Database;
use logmill_state::internal::RecordPosition;

use crate::replay::Result;
use crate::spill::{SpillMap, key_of};

/// A late record that the replay admits.
#[derive(Debug, Clone, Copy)]
pub(in crate::replay) struct LateRecord {
    pub(in crate::replay) event_ts: Timestamp,
    /// Orders the records that have the same event time by their arrival.
    sequence: u64,
    pub(in crate::replay) position: RecordPosition,
    /// Whether this replay is the first to admit the record, and no earlier repair has.
    pub(in crate::replay) is_new: bool,
}

serialize_as_array!(LateRecord [event_ts, sequence, position, is_new]);

/// The late records that a replay would admit if it began earlier.
#[derive(Clone, Copy)]
pub(in crate::replay) struct LateBeforeStart {
    pub(in crate::replay) count: u64,
    pub(in crate::replay) lowest_event_ts: Timestamp,
}

/// A watermark, and the grace of the version that raised the watermark to it.
#[derive(Clone, Copy)]
struct Watermark {
    time: Timestamp,
    grace_ms: u64,
}

/// The late records of one lane.
pub(in crate::replay) struct LateRecords {
    /// The admitted records, by event time and then by arrival.
    admitted: SpillMap<LateRecord>,
    /// The positions of the admitted records, as a set.
    positions: SpillMap<()>,
    /// The positions of the records that earlier repairs have admitted, as a set.
    admitted_earlier: SpillMap<()>,
    /// The number of records admitted so far, which provides their sequence numbers.
    count: u64,
    /// Whether the replay admits all late records, as with `--admit-late`.
    admits_all: bool,
    /// The grace of the replayed version, in milliseconds.
    grace_ms: u64,
    /// The lane's watermark before the first replayed commit.
    first_watermark: Timestamp,
    /// The lane's highest watermark so far. `None` before the first commit.
    watermark: Option<Watermark>,
    /// The [`history_ts`](logmill_state::internal::DecisionsRecord::history_ts) of the latest
    /// analyzed commit: a time that all commits share until a reset clears the lane's state. Such a
    /// reset restarts the watermark, so only late records since the last one are admitted.
    pub(in crate::replay) history_ts: Timestamp,
    /// The late records that cannot be admitted, because the watermark had passed their event times
    /// before the replay's start. `None` if there are none.
    pub(in crate::replay) before_start: Option<LateBeforeStart>,
    /// The highest watermark that a wrong event time may have caused. An event time is wrong if a
    /// correction has since lowered it, or retracted its record.
    wrong_watermark: Timestamp,
    /// The number of late records that are not admitted, and that may have been late only because a
    /// wrong event time raised the watermark.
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

    /// Remembers a record that an earlier repair has admitted, so that this replay admits it too.
    pub(super) fn add_earlier(&self, record: RecordPosition) -> Result<()> {
        self.admitted_earlier.insert(&key_of(record), &())
    }

    /// Starts the analysis of a commit, before which the lane had this watermark. `grace_ms` is the
    /// grace of the commit's version. If a reset precedes the commit, the records admitted so far
    /// are discarded.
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
            self.watermark = Some(Watermark { time: watermark, grace_ms });
        }
    }

    /// Sets the watermark at which the replay begins, if the lane has made no commit since.
    pub(super) fn begin_without_commit(&mut self, history_ts: Timestamp, watermark: Timestamp) {
        self.history_ts = history_ts;
        self.first_watermark = watermark;
    }

    /// Records a watermark that a version with this grace has reached. A deploy does not lower the
    /// watermark, so the old grace applies until the new version has raised it.
    pub(super) fn note_watermark(&mut self, watermark: Timestamp, grace_ms: u64) {
        if self.watermark.is_none_or(|highest| highest.time < watermark) {
            self.watermark = Some(Watermark { time: watermark, grace_ms });
        }
    }

    /// Returns how far the replayed version's watermark would lag behind the recorded one, in
    /// milliseconds.
    fn added_grace_ms(&self) -> u64 {
        self.watermark.map_or(0, |recorded| self.grace_ms.saturating_sub(recorded.grace_ms))
    }

    /// Records an event time that a correction has since lowered or retracted. `grace_ms` is the
    /// grace of the version that saw it.
    pub(super) fn note_wrong_event_time(&mut self, event_ts: Timestamp, grace_ms: u64) {
        self.wrong_watermark = self.wrong_watermark.max(event_ts.minus_ms(grace_ms));
    }

    /// Whether the analysis must read the event time of a record that arrived at this watermark.
    /// That is unnecessary if the record would be neither admitted nor reported, even if it were
    /// late.
    pub(super) fn needs_event_time(
        &self,
        record: RecordPosition,
        watermark: Timestamp,
    ) -> Result<bool> {
        Ok(self.added_grace_ms() > 0
            || watermark <= self.wrong_watermark
            || self.admits_regardless_of_grace(record)?)
    }

    /// Whether a record is admitted however late it is: because of `--admit-late`, or because an
    /// earlier repair has admitted it.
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

    /// Admits a record if it was late and the replay admits such a record. Otherwise only counts it
    /// for the user, if a wrong event time may have made it late or an earlier start would admit
    /// it. `watermark` is the lane's watermark at the record's first attempt.
    pub(super) fn add_record(
        &mut self,
        position: RecordPosition,
        event_ts: Timestamp,
        watermark: Timestamp,
    ) -> Result<()> {
        if event_ts >= watermark {
            return Ok(());
        }

        let is_covered = event_ts.plus_ms(self.added_grace_ms()) >= watermark;
        if !is_covered && !self.admits_regardless_of_grace(position)? {
            self.behind_wrong_watermark += u64::from(watermark <= self.wrong_watermark);
            return Ok(());
        }

        // If an earlier repair has admitted the record, the replay's initial state has its effect.
        if event_ts < self.first_watermark && !self.was_admitted(position)? {
            let late = self
                .before_start
                .get_or_insert(LateBeforeStart { count: 0, lowest_event_ts: event_ts });
            late.count += 1;
            late.lowest_event_ts = event_ts.min(late.lowest_event_ts);
        }
        self.admit(position, event_ts)
    }

    /// Admits a record, unless the watermark had passed its event time before the replay's start.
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

    /// Returns the admitted record that follows `record` in the order of event time, or the first
    /// one if `record` is `None`.
    pub(in crate::replay) fn after(
        &self,
        record: Option<&LateRecord>,
    ) -> Result<Option<LateRecord>> {
        let start = record.map_or([0, 0], |record| [record.event_ts.0, record.sequence + 1]);
        self.admitted.first_from(&start)
    }
}
