//! The clocks of a stream module under test, by the rules of a lane that reads each record at once.

use logmill_model::{Clocks, Offset, StreamSpec, Timestamp};
use logmill_state::delivery::Delivery;
use logmill_state::views::cursors::LaneCursor;

use crate::lanes::call::Call;
use crate::lanes::spec::LaneSpec;
use crate::lanes::stream::watermarks::{Followed, LaneActivities, Watermarks};
use crate::lanes::stream::{StreamContext, TIMERS};
use crate::limits::EVENT_TIME_AHEAD_MS;

pub(super) struct TestClocks {
    pub(super) current: Clocks,
    pub(super) spec: StreamSpec,
    reads_event_time: bool,
    watermarks: Watermarks,
    /// By input: its cursor, and when it becomes idle.
    deliveries: Vec<Delivery>,
    idle_times: Vec<Timestamp>,
}

impl TestClocks {
    pub(super) fn new(context: &StreamContext, inputs: &[LaneSpec], now: Timestamp) -> Self {
        let cursor = LaneCursor::new(0, Offset::ZERO);
        let delivery = |input: &LaneSpec| Delivery::load(input.policy.clone(), &cursor, now);
        let mut clocks = Self {
            current: Clocks::default(),
            spec: context.spec.clone(),
            reads_event_time: context.reads_event_time(),
            watermarks: Watermarks::new(&context.spec, inputs.len(), now),
            deliveries: inputs.iter().map(delivery).collect(),
            idle_times: vec![now.plus_ms(context.spec.idle_ms); inputs.len()],
        };
        clocks.advance_time(now);
        clocks
    }

    /// Accounts for a record of a source that was handled.
    pub(super) fn arrive(&mut self, call: &Call) {
        let now = self.current.processing;
        let delivery = &mut self.deliveries[call.at.input];
        delivery.skip_to(call.at.offset.next());
        self.idle_times[call.at.input] = now.plus_ms(self.spec.idle_ms);
        if let Some(times) = call.stream.as_ref().filter(|times| times.invalid.is_none())
            && self.reads_event_time
            && times.event_ts <= now.plus_ms(EVENT_TIME_AHEAD_MS)
        {
            delivery.raise_event_time(times.event_ts);
        }
        self.advance_time(now);
    }

    /// Sets the processing time, and moves the watermark as far as the sources allow.
    pub(super) fn advance_time(&mut self, now: Timestamp) {
        self.current.processing = now;
        if self.spec.event_time.is_none() {
            return self.advance_watermark(now);
        }
        for (input, delivery) in self.deliveries.iter().enumerate().skip(TIMERS + 1) {
            self.watermarks.observe(input, delivery, None, delivery.cursor().next, now);
        }
        let activity = self.watermarks.activity(&self.deliveries, self.current.watermark);
        self.watermarks.followed = LaneActivities::new(1).report(0, activity, now);
        self.advance_watermark(self.watermarks.target(&self.deliveries));
    }

    pub(super) fn advance_watermark(&mut self, to: Timestamp) {
        self.current.watermark = self.current.watermark.max(to);
    }

    /// The next processing time at which a source becomes idle, or a clock passes its earliest due time.
    pub(super) fn next_wakeup(&self, next_due: [Option<Timestamp>; 2]) -> Option<Timestamp> {
        let [processing, event] = next_due;
        let now = self.current.processing;
        let moving_watermark = match self.watermarks.followed {
            Some(Followed::Clock(watermark)) => Some(watermark),
            _ => self.spec.event_time.is_none().then_some(now),
        };
        let event = event.zip(moving_watermark).map(|(at, from)| now.plus_ms(from.ms_until(at)));
        let due = processing.into_iter().chain(event).map(|at| at.plus_ms(1));
        due.chain(self.idle_times.iter().copied()).filter(|time| *time > now).min()
    }
}
