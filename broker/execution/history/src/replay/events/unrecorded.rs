//! Reads the records of a replay's range that have no recorded attempt.
//!
//! A dry run or shadow replay also covers records that the lane has never handled: those from
//! before the deployment began, those of a source that only the replayed version reads, and those
//! that the lane has not reached yet. They are returned in the order of the commits that appended
//! them.
//!
//! A record is *remaining* until the replay has seen an outcome for it, or has returned it from
//! here.

use logmill_model::{Envelope, Offset, PartitionId};
use logmill_runtime::lanes::call::Consumer;
use logmill_state::internal::RecordPosition;

use crate::replay::Result;
use crate::replay::analysis::LaneAnalysis;
use crate::replay::history::{HistoryReader, StoredRecord};
use crate::replay::job::Job;
use crate::replay::offset_set::OffsetSet;

/// Selects the sources from which the next record without a recorded attempt is taken.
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
    /// Whether the record's outcome is reported. Otherwise the record only changes the state.
    pub(super) is_selected: bool,
}

/// The records in a lane's ranges that have had no outcome so far in the replay. Always empty in a repair.
pub(super) struct UnrecordedRecords<'a> {
    job: &'a Job,
    /// The source partition that identifies the lane in the replay's progress.
    lane: PartitionId,
    inputs: Vec<Input>,
}

/// The remaining records of one source partition.
struct Input {
    source: PartitionId,
    /// Whether the replay was requested for this partition, so that its outcomes are reported.
    is_selected: bool,
    /// Whether the partition's topic has been removed from the deployment's sources, so that only
    /// its recorded attempts count.
    is_former: bool,
    remaining: OffsetSet,
    /// The offset at which the lane began to read the partition, or `None` if it never has.
    lane_start: Option<Offset>,
    /// The first remaining record and its offset, once it has been read ahead.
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

    /// Reads the first remaining record into `head`, and drops the remaining offsets that have no
    /// record. Fails if retention has removed a selected record.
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

    /// Whether the replay was requested for this partition, so that its outcomes are reported.
    pub(super) fn is_selected(&self, partition: PartitionId) -> bool {
        self.inputs.iter().any(|input| input.source == partition && input.is_selected)
    }

    /// Removes a record that has a recorded outcome from the remaining ones. Returns `false` if it
    /// is outside the range, or has had an outcome before.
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

    /// Takes the oldest remaining record of these `sources`, if `is_due` accepts the envelope of
    /// its batch.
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
