//! Reads the records of a replay's range that have no recorded attempt.
//!
//! A dry run also covers records that the lane has never handled: those from before the deployment began, those of a
//! source that only a candidate reads, and those that the lane has yet to reach. They are returned in the order of
//! their commits.

use logmill_model::{Envelope, Offset, PartitionId};
use logmill_runtime::lanes::call::Consumer;
use logmill_state::internal::RecordPosition;

use crate::replay::Result;
use crate::replay::analysis::LaneAnalysis;
use crate::replay::history::{HistoryReader, StoredRecord};
use crate::replay::job::Job;
use crate::replay::offset_set::OffsetSet;

/// The sources from which [`UnrecordedRecords::take_next`] reads.
#[derive(Clone, Copy)]
pub(super) enum Sources {
    /// Sources whose next record is from before the lane began to read them.
    BeforeLane,
    /// Sources that the lane has never read.
    NeverRead,
    All,
}

/// A record without a recorded attempt.
pub(super) struct UnrecordedRecord {
    pub(super) position: RecordPosition,
    pub(super) stored: StoredRecord,
    /// Whether its outcome is reported. Otherwise it only changes the state.
    pub(super) is_selected: bool,
}

/// The records in a lane's ranges that have had no outcome so far in the replay. Always empty in a repair.
pub(super) struct UnrecordedRecords<'a> {
    job: &'a Job,
    /// The source of the lane, which identifies its progress.
    lane: PartitionId,
    inputs: Vec<Input>,
}

/// One partition of a source.
struct Input {
    source: PartitionId,
    /// Whether the user has asked for this partition.
    is_selected: bool,
    /// Whether its topic has been removed from the deployment, so that only its recorded attempts count.
    is_former: bool,
    remaining: OffsetSet,
    /// The offset at which the lane began to read it; `None` if the lane never has.
    lane_start: Option<Offset>,
    /// The first remaining record, once it was read.
    head: Option<(Offset, StoredRecord)>,
}

impl Input {
    fn is_in(&self, sources: Sources) -> bool {
        match sources {
            Sources::BeforeLane => {
                self.remaining.first().is_some_and(|first| Some(first.start) < self.lane_start)
            }
            Sources::NeverRead => self.lane_start.is_none(),
            Sources::All => true,
        }
    }

    /// Reads the first remaining record into `head`, and skips the offsets that have none.
    fn read_head(
        &mut self,
        job: &Job,
        lane: PartitionId,
        history: &mut HistoryReader,
    ) -> Result<()> {
        while self.head.is_none()
            && let Some(interval) = self.remaining.first()
        {
            let start = RecordPosition { partition: self.source, offset: interval.start };
            self.head = history.first_from(start)?.filter(|(offset, _)| *offset < interval.end);
            let next = self.head.as_ref().map_or(interval.end, |(offset, _)| *offset);
            if self.is_selected && next > interval.start {
                job.check_retained(lane, start)?;
            }
            self.remaining.skip_to(next);
        }
        Ok(())
    }
}

impl<'a> UnrecordedRecords<'a> {
    pub(super) fn new(job: &'a Job, analysis: &LaneAnalysis, consumer: &Consumer) -> Self {
        let mut inputs = Vec::new();
        for (input, lowest_attempted) in analysis.plan.inputs.iter().zip(&analysis.lowest) {
            let is_timers = consumer.stream.is_some() && input.source == analysis.plan.source;
            if job.is_repair() || is_timers || input.from >= input.to {
                continue;
            }
            inputs.push(Input {
                source: input.source,
                is_selected: job.record.ranges.contains(&input.range()),
                is_former: job.record.order.former_sources.contains(&input.source.topic),
                remaining: OffsetSet::new(input.from..input.to),
                lane_start: lowest_attempted.iter().copied().chain(input.cursor).min(),
                head: None,
            });
        }
        Self { job, lane: consumer.spec().source, inputs }
    }

    /// Whether the range has records, and none of them is from before the lane began.
    pub(super) fn are_all_later(&self) -> bool {
        let mut inputs = self.inputs.iter().filter(|input| !input.is_former).peekable();
        inputs.peek().is_some() && !inputs.any(|input| input.is_in(Sources::BeforeLane))
    }

    /// Whether the user has asked for this partition.
    pub(super) fn is_selected(&self, partition: PartitionId) -> bool {
        self.inputs.iter().any(|input| input.source == partition && input.is_selected)
    }

    /// Removes a record that has a recorded outcome. Returns false if it is outside the range, or had one before.
    pub(super) fn remove(
        &mut self,
        record: RecordPosition,
        history: &mut HistoryReader,
    ) -> Result<bool> {
        let RecordPosition { partition, offset } = record;
        let Some(input) = self.inputs.iter_mut().find(|input| input.source == partition) else {
            return Ok(false);
        };
        let was_remaining = input.remaining.take(offset);
        input.remaining.prune(|offset| {
            let first = history.first_from(RecordPosition { partition, offset })?;
            Ok(first.map(|(offset, _)| offset))
        })?;
        Ok(was_remaining)
    }

    /// Takes the record that was committed first among some sources, if its batch `is_due`.
    pub(super) fn take_next(
        &mut self,
        sources: Sources,
        history: &mut HistoryReader,
        is_due: impl Fn(&Envelope) -> bool,
    ) -> Result<Option<UnrecordedRecord>> {
        for input in &mut self.inputs {
            if !input.is_former && input.is_in(sources) {
                input.read_head(self.job, self.lane, history)?;
            }
        }

        let candidates =
            self.inputs.iter_mut().filter(|input| input.head.is_some() && input.is_in(sources));
        let oldest =
            candidates.min_by_key(|input| input.head.as_ref().map(|(_, head)| head.envelope.csn));
        let Some(input) = oldest else { return Ok(None) };
        let Some((offset, stored)) = input.head.take_if(|(_, head)| is_due(&head.envelope)) else {
            return Ok(None);
        };

        input.remaining.take(offset);
        let position = RecordPosition { partition: input.source, offset };
        Ok(Some(UnrecordedRecord { position, stored, is_selected: input.is_selected }))
    }

    /// Forgets the records that were read ahead. A recorded attempt may remove them before the next read.
    pub(super) fn forget_heads(&mut self) {
        for input in &mut self.inputs {
            input.head = None;
        }
    }
}
