//! The clocks of a stream module under test, and the times at which they make a timer due.

use logmill_model::Timestamp;

use crate::lanes::call::{Call, Consumer};
use crate::replay::clocks::LaneClocks;

pub(super) struct TestClocks {
    pub(super) lane: LaneClocks,
}

impl TestClocks {
    /// `None` unless the consumer is a stream module.
    pub(super) fn new(consumer: &Consumer, now: Timestamp) -> Option<Self> {
        let mut lane = LaneClocks::new(consumer, &[])?;
        lane.advance(now);
        Some(Self { lane })
    }

    /// Accounts for a record of a source that was handled.
    pub(super) fn arrive(&mut self, call: &Call) {
        let now = self.lane.current().processing;
        self.lane.note_read(call);
        self.lane.advance(now);
    }

    /// The next processing time at which a source becomes idle, or a clock passes its earliest due time.
    pub(super) fn next_wakeup(&self, next_due: [Option<Timestamp>; 2]) -> Option<Timestamp> {
        let [processing, event] = next_due;
        let now = self.lane.current().processing;
        let event = event.zip(self.lane.moving_watermark());
        let event = event.map(|(at, from)| now.plus_ms(from.ms_until(at)));
        let due = processing.into_iter().chain(event).map(|at| at.plus_ms(1));
        due.chain(self.lane.idle_times()).filter(|time| *time > now).min()
    }
}
