//! Computes the watermark of a lane from those of its partitions. Pure.
//!
//! A partition's watermark is its highest event time minus the grace, or that of its upstream writers. The
//! lane's is the lowest among the partitions that are not idle. A lane whose partitions are all idle
//! follows the slowest busy lane. If all lanes are idle, the highest watermark advances with the clock.

use logmill_model::{Clocks, Envelope, Offset, StreamSpec, TimeDomain, Timestamp};
use logmill_state::database::peers::{Activity, OutputWatermark};
use logmill_state::database::watermarks::IdleWatermark;
use logmill_state::delivery::Delivery;
use tokio::sync::watch;

use super::TIMERS;
use crate::limits::EVENT_TIME_AHEAD_MS;

/// Whether a record's event time is so far ahead of its append time that it moves no watermark.
pub(crate) fn is_in_future(event_ts: Timestamp, append_ts: Timestamp) -> bool {
    event_ts > append_ts.plus_ms(EVENT_TIME_AHEAD_MS)
}

/// What a lane has observed about the times of its inputs.
#[derive(Debug, Clone)]
pub struct Watermarks {
    has_event_time: bool,
    grace_ms: u64,
    /// 0 for never.
    idle_ms: u64,
    /// By input. The value for the timers is unused.
    inputs: Vec<InputTime>,
    /// The watermark that the lane follows while all its partitions are idle.
    pub followed: Option<Followed>,
}

#[derive(Debug, Clone)]
struct InputTime {
    /// The end of the partition at `observed_ts`.
    end: Offset,
    observed_ts: Timestamp,
    /// When the lane last read a record that can advance the watermark, or when it started.
    active_ts: Timestamp,
    /// The watermark of its writers at `observed_ts`.
    upstream: Option<OutputWatermark>,
    /// An upstream watermark, with the offset up to which the lane must read first.
    mark: Option<(Offset, Timestamp)>,
}

/// The watermark of an idle lane.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Followed {
    /// That of the slowest busy lane.
    Busy(Timestamp),
    /// All lanes are idle, so it advances with the clock.
    Clock(Timestamp, IdleWatermark),
}

/// The activity of a deployment's lanes, by index.
#[derive(Debug)]
pub struct LaneActivities(watch::Sender<Vec<Activity>>);

impl Watermarks {
    /// Starts to observe a lane's inputs at `now`, so that an outage makes no partition idle.
    pub fn new(spec: &StreamSpec, inputs: usize, now: Timestamp) -> Self {
        let input = InputTime {
            end: Offset::ZERO,
            observed_ts: now,
            active_ts: now,
            upstream: None,
            mark: None,
        };
        Self {
            has_event_time: !spec.event_time.is_none(),
            grace_ms: spec.grace_ms,
            idle_ms: spec.idle_ms,
            inputs: vec![input; inputs],
            followed: None,
        }
    }

    /// Notes the end of an input. `upstream` must have been read before `end`.
    pub fn observe(
        &mut self,
        input: usize,
        delivery: &Delivery,
        upstream: Option<OutputWatermark>,
        end: Offset,
        now: Timestamp,
    ) {
        let time = &mut self.inputs[input];
        time.end = end;
        time.observed_ts = now;
        time.upstream = upstream;
        // A mark is kept until it is reached, since a busy lane may never be at the end.
        let next = delivery.cursor().next;
        time.mark = upstream.map(|upstream| match time.mark {
            Some((offset, at)) if at == upstream.at || (next < offset && offset < end) => {
                (offset, at.min(upstream.at))
            }
            _ => (end, upstream.at),
        });
    }

    /// The upstream watermark before a batch of an input, if that accounts for all present writers.
    pub(crate) fn before_batch(&self, input: usize, envelope: &Envelope) -> Option<Timestamp> {
        let upstream =
            self.inputs[input].upstream.filter(|upstream| upstream.since <= envelope.append_ts)?;
        Some(envelope.watermark?.min(upstream.at))
    }

    /// Notes that the lane has read a record of an input that can advance its watermark.
    pub fn note_active(&mut self, input: usize, now: Timestamp) {
        self.inputs[input].active_ts = now;
    }

    /// Whether the lane has read an input to its end, and it has not been active for the idle time.
    fn is_idle(&self, input: usize, delivery: &Delivery) -> bool {
        let InputTime { end, observed_ts, active_ts, .. } = self.inputs[input];
        self.idle_ms > 0
            && delivery.cursor().next >= end
            && active_ts.ms_until(observed_ts) >= self.idle_ms
    }

    /// The upstream watermark that an input has reached, if it may be above its cursor's.
    pub(crate) fn reached(&self, input: usize, delivery: &Delivery) -> Option<Timestamp> {
        let (offset, watermark) = self.inputs[input].mark?;
        (offset <= delivery.cursor().next).then_some(watermark)
    }

    /// When each source becomes idle, unless it is active before.
    pub fn idle_times(&self) -> impl Iterator<Item = Timestamp> {
        self.inputs[TIMERS + 1..].iter().map(|input| input.active_ts.plus_ms(self.idle_ms))
    }

    /// When the next input becomes idle, if nothing is appended.
    pub(crate) fn next_idle_time(&self, inputs: &[impl AsRef<Delivery>]) -> Option<Timestamp> {
        let is_quiet = |input: usize| {
            let delivery = inputs[input].as_ref();
            delivery.cursor().next >= self.inputs[input].end && !self.is_idle(input, delivery)
        };
        let quiet = (TIMERS + 1..).zip(self.idle_times()).filter(|(input, _)| is_quiet(*input));
        quiet.map(|(_, time)| time).min().filter(|_| self.has_event_time && self.idle_ms > 0)
    }

    /// The watermark of one input; `None` before its first record.
    fn input_watermark(&self, input: usize, delivery: &Delivery) -> Option<Timestamp> {
        let highest = delivery.cursor().event_ts.max(self.reached(input, delivery));
        highest.map(|highest| highest.minus_ms(self.grace_ms))
    }

    /// The lowest watermark among the inputs that are not idle, and its input.
    pub(crate) fn lowest(&self, inputs: &[impl AsRef<Delivery>]) -> Option<(Timestamp, usize)> {
        let busy = (TIMERS + 1..inputs.len())
            .filter(|input| !self.is_idle(*input, inputs[*input].as_ref()));
        let watermark = |input: usize| self.input_watermark(input, inputs[input].as_ref());
        busy.map(|input| (watermark(input).unwrap_or_default(), input)).min()
    }

    /// The watermark that the lane may advance to.
    fn target(&self, inputs: &[impl AsRef<Delivery>]) -> Timestamp {
        match (self.lowest(inputs), self.followed) {
            (Some((watermark, _)), _) => watermark,
            (None, Some(Followed::Busy(watermark) | Followed::Clock(watermark, _))) => watermark,
            (None, None) => Timestamp::ZERO,
        }
    }

    /// The `clocks` with the watermark advanced. Without event time, it is the processing time.
    pub fn advance(&self, inputs: &[impl AsRef<Delivery>], clocks: Clocks) -> Clocks {
        let target = if self.has_event_time {
            self.target(inputs)
        } else {
            clocks.get(TimeDomain::Processing)
        };
        Clocks { watermark: clocks.watermark.max(target), ..clocks }
    }

    /// The activity of a lane with this `watermark`.
    pub fn activity(&self, inputs: &[impl AsRef<Delivery>], watermark: Timestamp) -> Activity {
        if let Some((lowest, _)) = self.lowest(inputs) {
            return Activity::Busy(lowest.max(watermark));
        }
        Activity::Idle {
            since: self.idle_times().max().unwrap_or_default(),
            highest: (TIMERS + 1..inputs.len())
                .filter_map(|input| self.input_watermark(input, inputs[input].as_ref()))
                .max(),
        }
    }
}

impl LaneActivities {
    /// A lane counts as busy until it reports otherwise.
    pub fn new(lanes: u32) -> Self {
        Self(watch::Sender::new(vec![Activity::Busy(Timestamp::ZERO); lanes as usize]))
    }

    /// The last activity of each lane.
    pub fn all(&self) -> Vec<(u32, Activity)> {
        (0..).zip(self.0.borrow().iter().copied()).collect()
    }

    /// Records the activities of lanes.
    pub fn update(&self, activities: impl Iterator<Item = (u32, Activity)>) {
        self.0.send_if_modified(|lanes| {
            let mut is_modified = false;
            for (lane, activity) in activities {
                if let Some(known) = lanes.get_mut(lane as usize) {
                    is_modified |= std::mem::replace(known, activity) != activity;
                }
            }
            is_modified
        });
    }

    /// Changes with the activity of any lane.
    pub(super) fn subscribe(&self) -> watch::Receiver<Vec<Activity>> {
        self.0.subscribe()
    }

    /// Records the activity of a lane. If it is idle, returns the watermark to follow.
    pub fn report(&self, lane: u32, activity: Activity, now: Timestamp) -> Option<Followed> {
        self.update([(lane, activity)].into_iter());
        let Activity::Idle { mut since, mut highest } = activity else { return None };
        let mut slowest = None::<Timestamp>;
        for other in self.0.borrow().iter() {
            match *other {
                Activity::Busy(watermark) => {
                    slowest = Some(slowest.map_or(watermark, |slowest| slowest.min(watermark)));
                }
                Activity::Idle { since: other_since, highest: other_highest } => {
                    since = since.max(other_since);
                    highest = highest.max(other_highest);
                }
            }
        }
        let by_clock = highest.map(|highest| {
            Followed::Clock(
                highest.plus_ms(since.ms_until(now)),
                IdleWatermark::new(highest, since),
            )
        });
        slowest.map(Followed::Busy).or(by_clock)
    }
}
