//! The clocks of a stream module's lane where none are recorded: in a replay or a module test. Pure.

use logmill_model::{Clocks, EventTime, Offset, Timestamp, TopicId};
use logmill_runtime::lanes::call::{Call, Consumer};
use logmill_runtime::lanes::stream::StreamContext;
use logmill_runtime::lanes::stream::watermarks::{Followed, LaneActivities, Watermarks};
use logmill_state::delivery::Delivery;
use logmill_state::views::cursors::LaneCursor;

/// The clocks of a lane that handles each record when it is appended, and has no other lanes to follow.
/// Past upstream watermarks are unknown, so with `upstream` the watermark does not move.
pub(super) struct LaneClocks {
    context: StreamContext,
    clocks: Clocks,
    /// By input, without the former sources. They hold only the event times.
    inputs: Vec<Delivery>,
    /// `None` before the first record, whose time is that of the lane's start.
    watermarks: Option<Watermarks>,
    activities: LaneActivities,
}

impl LaneClocks {
    /// `None` unless the consumer is a stream module.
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

    /// The watermark, if the sources that have had no record did not hold it. `None` if nothing has moved it.
    pub(super) fn watermark_origin(&self) -> Option<Timestamp> {
        let lowest = self.inputs.iter().filter_map(|input| input.cursor().event_ts).min();
        let current = Some(self.clocks.watermark).filter(|watermark| *watermark > Timestamp::ZERO);
        current.max(lowest.map(|lowest| lowest.minus_ms(self.context.spec.grace_ms)))
    }

    /// The time that the watermark follows, if that advances with the processing time.
    fn moving_watermark(&self) -> Option<Timestamp> {
        match self.watermarks.as_ref().and_then(|watermarks| watermarks.followed) {
            Some(Followed::Clock(watermark, _)) => Some(watermark),
            _ => (!self.has_event_time()).then_some(self.clocks.processing),
        }
    }

    /// Follows clocks that were recorded, or that a test sets.
    pub(super) fn raise(&mut self, recorded: Clocks) {
        self.clocks = self.clocks.latest(recorded);
    }

    /// Advances the processing time, which is also the watermark of a deployment without event time.
    pub(super) fn advance_processing_time(&mut self, now: Timestamp) -> Clocks {
        let watermark = if self.has_event_time() { Timestamp::ZERO } else { now };
        self.raise(Clocks::new(now, watermark));
        self.clocks
    }

    /// Advances both clocks to a time before which no further record was appended.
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

    /// The next processing time at which a source becomes idle, or a clock passes its earliest due time.
    pub(super) fn next_wakeup(&self, next_due: [Option<Timestamp>; 2]) -> Option<Timestamp> {
        let [processing, event] = next_due;
        let now = self.clocks.processing;
        let event = event.zip(self.moving_watermark());
        let event = event.map(|(at, from)| now.plus_ms(from.ms_until(at)));
        let due = processing.into_iter().chain(event).map(|at| at.plus_ms(1));
        let idle = self.watermarks.iter().flat_map(Watermarks::idle_times);
        due.chain(idle).filter(|time| *time > now).min()
    }

    /// Accounts for the event time of a record.
    pub(super) fn note_event_time(&mut self, call: &Call) {
        if let Some((input, time)) = self.inputs.get_mut(call.at.input).zip(call.watermark_time()) {
            input.raise_event_time(time);
        }
    }

    /// Accounts for a record without a recorded outcome, which may also keep its partition from being idle.
    pub(super) fn note_read(&mut self, call: &Call) {
        self.note_event_time(call);
        if let Some(watermarks) = &mut self.watermarks
            && call.watermark_time().is_some()
        {
            watermarks.note_active(call.at.input, self.clocks.processing);
        }
    }
}
