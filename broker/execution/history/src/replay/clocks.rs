//! Simulates the clocks of a stream module's lane where none are recorded: in a module test, and
//! for records in a replay that the lane has not handled. Does no IO.
//!
//! The two clocks are the *processing time*, which follows the wall clock, and the *watermark*,
//! which follows the event times of the records. A timer is due once the clock of its domain has
//! passed it.
//!
//! The lane's *inputs* are the partitions that it reads. A *former source* is a topic that was
//! removed from the module's sources. A *call* is one invocation of the module.

use logmill_model::{Clocks, EventTime, Offset, Timestamp, TopicId};
use logmill_runtime::lanes::call::{Call, Consumer};
use logmill_runtime::lanes::stream::StreamContext;
use logmill_runtime::lanes::stream::watermarks::{Followed, LaneActivities, Watermarks};
use logmill_state::delivery::Delivery;
use logmill_state::views::cursors::LaneCursor;

/// The clocks of a simulated lane that handles each record when it is appended, and whose watermark
/// does not depend on any other lane. If the event time is `upstream`, meaning that the watermark
/// follows the modules that write the sources, it does not move, since their past watermarks are
/// unknown.
pub(super) struct LaneClocks {
    context: StreamContext,
    clocks: Clocks,
    /// The delivery state of each input partition, except those of former sources. It is used only
    /// for the highest event time of each.
    inputs: Vec<Delivery>,
    /// The lane's watermark logic. `None` until the clocks first advance, which counts as the
    /// lane's start.
    watermarks: Option<Watermarks>,
    activities: LaneActivities,
}

impl LaneClocks {
    /// Creates clocks at time zero, or returns `None` if the consumer is not a stream module. The
    /// partitions of `former_sources` must be the last of the consumer's inputs, and do not affect
    /// the watermark.
    pub(super) fn new(consumer: &Consumer, former_sources: &[TopicId]) -> Option<Self> {
        let cursor = LaneCursor::new(1, Offset::ZERO);
        let inputs = consumer
            .inputs
            .iter()
            .take_while(|input| !former_sources.contains(&input.source.topic));
        Some(Self {
            context: consumer.stream.clone()?,
            clocks: Clocks::default(),
            inputs: inputs
                .map(|input| Delivery::load(input.policy.clone(), &cursor, Timestamp::ZERO))
                .collect(),
            watermarks: None,
            activities: LaneActivities::new(1),
        })
    }

    pub(super) fn current(&self) -> Clocks {
        self.clocks
    }

    pub(super) fn has_event_time(&self) -> bool {
        self.context.spec.event_time != EventTime::None
    }

    /// Returns the watermark that the lane would have if sources without any record did not hold it
    /// back. Returns `None` if nothing has moved the watermark.
    pub(super) fn watermark_origin(&self) -> Option<Timestamp> {
        let lowest = self.inputs.iter().filter_map(|input| input.cursor().event_ts).min();
        let current = Some(self.clocks.watermark).filter(|watermark| *watermark > Timestamp::ZERO);
        current.max(lowest.map(|lowest| lowest.minus_ms(self.context.spec.grace_ms)))
    }

    /// Returns the current value of the watermark if it advances together with the processing time,
    /// and otherwise `None`.
    fn moving_watermark(&self) -> Option<Timestamp> {
        match self.watermarks.as_ref().and_then(|watermarks| watermarks.followed) {
            Some(Followed::Clock(watermark, _)) => Some(watermark),
            _ if !self.has_event_time() => Some(self.clocks.processing),
            _ => None,
        }
    }

    /// Raises the clocks to at least these values, which were recorded or which a test sets.
    pub(super) fn raise(&mut self, recorded: Clocks) {
        self.clocks = self.clocks.latest(recorded);
    }

    /// Advances the processing time, which is also the watermark of a deployment without event time.
    pub(super) fn advance_processing_time(&mut self, now: Timestamp) -> Clocks {
        let watermark = if self.has_event_time() { Timestamp::ZERO } else { now };
        self.raise(Clocks::new(now, watermark));
        self.clocks
    }

    /// Advances the processing time to `now`, and the watermark as far as the event times allow.
    /// The lane must have seen all records that were appended before `now`.
    pub(super) fn advance(&mut self, now: Timestamp) -> Clocks {
        let Clocks { processing: now, watermark, .. } = self.advance_processing_time(now);
        if !self.context.reads_event_time() {
            return self.clocks;
        }

        let start = || Watermarks::new(&self.context.spec, self.inputs.len(), now);
        let watermarks = self.watermarks.get_or_insert_with(start);
        for (input, delivery) in self.inputs.iter().enumerate() {
            watermarks.observe(input, delivery, None, delivery.cursor().next, now);
        }
        let activity = watermarks.activity(&self.inputs, watermark);
        watermarks.followed = self.activities.report(0, activity, now);
        self.clocks = watermarks.advance(&self.inputs, self.clocks);
        self.clocks
    }

    /// Returns the next processing time at which a source becomes idle, or a timer or entry becomes
    /// due. `next_due` has the earliest due time in processing time, and then in event time.
    pub(super) fn next_wakeup(&self, next_due: [Option<Timestamp>; 2]) -> Option<Timestamp> {
        let [processing_due, event_due] = next_due;
        let now = self.clocks.processing;

        // The processing time at which the watermark reaches the due event time.
        let watermark_arrival = match (event_due, self.moving_watermark()) {
            (Some(due), Some(watermark)) => Some(now.plus_ms(watermark.ms_until(due))),
            _ => None,
        };

        // A timer fires once its clock has passed it.
        let fire_times =
            processing_due.into_iter().chain(watermark_arrival).map(|due| due.plus_ms(1));
        let idle_times = self.watermarks.iter().flat_map(Watermarks::idle_times);
        fire_times.chain(idle_times).filter(|time| *time > now).min()
    }

    /// Raises the highest event time of a call's input partition to the event time of its record.
    pub(super) fn note_event_time(&mut self, call: &Call) {
        if let Some((input, time)) = self.inputs.get_mut(call.at.input).zip(call.watermark_time()) {
            input.raise_event_time(time);
        }
    }

    /// Records that the lane has read the record of a call: notes its event time, and keeps its
    /// partition from becoming idle.
    pub(super) fn note_read(&mut self, call: &Call) {
        self.note_event_time(call);
        if let Some(watermarks) = &mut self.watermarks
            && call.watermark_time().is_some()
        {
            watermarks.note_active(call.at.input, self.clocks.processing);
        }
    }
}
