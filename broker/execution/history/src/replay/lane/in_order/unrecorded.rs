//! Replays the records that have no recorded outcome, in the order of their commits.
//!
//! Those from before the lane began come first, and their state is discarded, since the lane did not have
//! it. Those of a source that the lane does not read go between the recorded attempts. All others follow
//! the last recorded attempt. Those of a former source are left out.

use logmill_model::{Csn, EncodedRecord, Envelope, Offset};
use logmill_runtime::lanes::call::Call;
use logmill_state::delivery::InputOffset;
use logmill_state::internal::{InputPosition, RecordPosition, ReplayInput, ReplayRange};
use logmill_state::store::state_before;

use super::InOrder;
use super::remaining::Remaining;
use crate::Error;
use crate::replay::clocks::LaneClocks;
use crate::replay::history::{History, StoredRecord};
use crate::replay::lane::LaneReplay;
use crate::replay::lane::differences::{Before, Subject};
use crate::replay::runner::{Keys, key_hash};

/// The range of a source.
pub(super) struct Input {
    pub(super) range: ReplayRange,
    /// Whether its records are compared and written.
    pub(super) is_selected: bool,
    /// Whether it has been removed from the deployment.
    is_former: bool,
    /// The offsets that have had no outcome so far.
    pub(super) remaining: Remaining,
    /// Where the lane began to read it; `None` if it never has.
    began: Option<Offset>,
    /// The first remaining record, once it was read.
    head: Option<(Offset, StoredRecord)>,
}

impl Input {
    /// `lowest` is the lowest offset of the range at which an attempt is recorded.
    pub(super) fn new(
        input: &ReplayInput,
        lowest: Option<Offset>,
        is_selected: bool,
        is_former: bool,
    ) -> Self {
        let range = input.range();
        let began = lowest.into_iter().chain(input.cursor).min();
        let remaining = Remaining::new(range.from..range.to);
        Self { range, is_selected, is_former, remaining, began, head: None }
    }

    /// The progress before the first record.
    pub(super) fn start(&self) -> InputPosition {
        let ReplayRange { source, from, .. } = self.range;
        InputPosition { source, next: from, unrecorded: from }
    }

    /// Whether the next offset is from before the lane began.
    fn is_earlier(&self) -> bool {
        self.remaining.first().is_some_and(|first| Some(first.start) < self.began)
    }

    /// Reads the first remaining record, and drops the offsets before it.
    fn read_head(&mut self, history: &mut History) -> Result<(), Error> {
        while self.head.is_none()
            && let Some(first) = self.remaining.first()
        {
            let position = RecordPosition { partition: self.range.source, offset: first.start };
            self.head = history.first_from(position)?.filter(|(offset, _)| *offset < first.end);
            self.remaining.skip_to(self.head.as_ref().map_or(first.end, |(offset, _)| *offset));
        }
        Ok(())
    }
}

impl InOrder<'_> {
    /// Replays the records from before the lane began.
    pub(super) fn replay_earlier(&mut self) -> Result<(), Error> {
        while let Some(next) = self.next_record(Input::is_earlier, |_| true)? {
            self.replay_record(next, false)?;
        }
        self.inputs.iter_mut().for_each(|input| input.head = None);
        Ok(())
    }

    /// Replays the next records of the sources that the lane does not read, while their batches are `due`.
    pub(super) fn replay_new_sources(
        &mut self,
        is_due: impl Fn(&Envelope) -> bool,
    ) -> Result<(), Error> {
        while let Some(next) = self.next_record(|input| input.began.is_none(), &is_due)? {
            self.replay_record(next, true)?;
        }
        Ok(())
    }

    /// Where nothing is recorded, begins with the lane's last state, unless the records are older than that.
    pub(super) fn load_latest_state(&mut self) -> Result<(), Error> {
        let LaneReplay { job, id, .. } = self.lane;
        let inputs = || self.inputs.iter().filter(|input| !input.is_former);
        let is_needed = inputs().next().is_some() && !inputs().any(Input::is_earlier);
        let last = self.order.decisions_end.0.checked_sub(1).filter(|_| is_needed);
        let Some(last) = last else { return Ok(()) };
        let Some(((csn, _), _)) = job.wait(job.decision_at(Offset(last)))? else { return Ok(()) };
        let (before, time) = (Csn(csn.0 + 1), job.record.created_ts);
        self.lane.restart(|| Ok(job.wait(state_before(&job.db, id, before, time))?.0))
    }

    /// Replays all remaining records. Without an end, timers then fire up to the start of the replay.
    pub(super) fn replay_rest(&mut self) -> Result<(), Error> {
        self.reports_timers = self.plan.selects_timers;
        if let Some(clocks) = self.clocks.as_ref().map(LaneClocks::current) {
            self.finish_open_timers(clocks)?;
        }
        while let Some(next) = self.next_record(|_| true, |_| true)? {
            self.replay_record(next, false)?;
        }
        let now = self.lane.job.record.created_ts;
        match self.clocks.as_mut().filter(|_| self.order.is_open_ended) {
            Some(lane) => {
                let clocks = lane.advance(now);
                self.fire_due(Keys::All, clocks, now, Before::Unknown)
            }
            None => Ok(()),
        }
    }

    /// Takes the record that was committed first among some inputs, if its batch `is_due`. Returns it with
    /// the index of its input.
    fn next_record(
        &mut self,
        is_included: impl Fn(&Input) -> bool,
        is_due: impl Fn(&Envelope) -> bool,
    ) -> Result<Option<(usize, Offset, StoredRecord)>, Error> {
        let mut first = None::<(Envelope, usize)>;
        for index in 0..self.inputs.len() {
            let input = &self.inputs[index];
            if input.is_former || !is_included(input) {
                continue;
            }
            if let Some(remaining) = input.remaining.first()
                && input.head.is_none()
                && input.is_selected
                && remaining.start >= self.lane.position.inputs[index].next
            {
                let partition = input.range.source;
                self.check_retained(RecordPosition { partition, offset: remaining.start })?;
            }
            let input = &mut self.inputs[index];
            input.read_head(&mut self.history)?;
            if let Some((_, stored)) = &input.head
                && is_included(input)
                && first.is_none_or(|(first, _)| stored.envelope.csn < first.csn)
            {
                first = Some((stored.envelope, index));
            }
        }
        let Some((_, index)) = first.filter(|(envelope, _)| is_due(envelope)) else {
            return Ok(None);
        };
        let input = &mut self.inputs[index];
        let Some((offset, stored)) = input.head.take() else { return Ok(None) };
        input.remaining.take(offset);
        Ok(Some((index, offset, stored)))
    }

    /// Runs a record to its final outcome. `is_between` recorded attempts, it has their watermark.
    fn replay_record(
        &mut self,
        (index, offset, stored): (usize, Offset, StoredRecord),
        is_between: bool,
    ) -> Result<(), Error> {
        let position = RecordPosition { partition: self.inputs[index].range.source, offset };
        let is_repeated = offset < self.lane.position.inputs[index].unrecorded;
        let mut attempts = self.open.remove(&position).unwrap_or_default();
        // A stream module needs its clocks.
        if is_repeated && self.is_stateless && self.clocks.is_none() {
            return Ok(());
        }
        self.lane.job.pace()?;
        let StoredRecord { envelope, record } = stored;
        let now = envelope.append_ts.max(attempts.first_ts.unwrap_or_default());
        let clocks = self.clocks.as_mut().map(|lane| match is_between {
            true => lane.advance_processing_time(now),
            false => lane.advance(now),
        });
        match (clocks, record.key.as_deref()) {
            (Some(clocks), _) if !is_between => {
                self.fire_due(Keys::All, clocks, now, Before::Unknown)?
            }
            (Some(clocks), Some(key)) if !self.held_keys()(key_hash(key)) => {
                self.fire_due(Keys::Only(key), clocks, now, Before::NotFired)?;
            }
            _ => {}
        }
        for (version, (runner, run)) in self.lane.runners().zip(&mut attempts.runs).enumerate() {
            let input = runner.input_of(position.partition).filter(|_| !run.is_over());
            let Some(input) = input else { continue };
            let at = InputOffset { input, offset };
            let call = Call::new(at, &envelope, EncodedRecord::new(&record), now);
            let call = runner.consumer.with_clocks(call, clocks.unwrap_or_default());
            let mut call = run.resume(call, attempts.first_ts);
            runner.store.set_commit(None);
            runner.store.expect(None);
            run.attempt(runner, &mut call, None, true)?;
            if let Some(lane) = self.clocks.as_mut().filter(|_| version == 0) {
                lane.note_read(&call);
            }
        }
        if !is_repeated && self.inputs[index].is_selected {
            let progress = &mut self.lane.position.inputs[index];
            progress.unrecorded = offset.next();
            progress.next = progress.next.max(offset.next());
            self.report(Subject::stored(position, None), attempts, Before::Unknown)?;
        }
        self.lane.commit_if_due()
    }
}
