//! Computes the watermark of a lane from the watermarks of its *inputs*, which are the partitions
//! that it reads. Performs no IO.
//!
//! An input's watermark is its highest event time minus the grace period, or the *upstream*
//! watermark of the modules that write it. An input is *idle* once it has had no records for the
//! deployment's idle time, and *busy* otherwise. The lane's watermark is the lowest among its busy
//! inputs.
//!
//! A lane whose inputs are all idle follows the slowest busy lane. If all lanes are idle, the
//! highest watermark advances with the wall clock.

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

/// A lane's observations about the event times and the idleness of its inputs.
#[derive(Debug, Clone)]
pub struct Watermarks {
    has_event_time: bool,
    /// By how many milliseconds an input's watermark trails its highest event time.
    grace_ms: u64,
    /// The time without records after which an input is idle, in milliseconds; 0 if inputs never
    /// become idle.
    idle_ms: u64,
    /// The observations for each input, by index. The one for the timers partition is unused.
    inputs: Vec<InputTime>,
    /// The watermark that the lane follows while all its partitions are idle.
    pub followed: Option<Followed>,
}

/// A lane's last observation of one input.
#[derive(Debug, Clone)]
struct InputTime {
    /// The end offset of the partition when the lane last observed it.
    end: Offset,
    observed_ts: Timestamp,
    /// When the lane last read a record that can advance the watermark, or when it started.
    active_ts: Timestamp,
    /// The watermark of the modules that write the partition, when the lane last observed it.
    /// `None` unless the lane follows that watermark.
    upstream: Option<OutputWatermark>,
    /// An upstream watermark that the input reaches once the lane has read far enough.
    pending: Option<PendingWatermark>,
}

/// An upstream watermark that applies to an input once the lane has read it up to `offset`.
#[derive(Debug, Clone, Copy)]
struct PendingWatermark {
    offset: Offset,
    watermark: Timestamp,
}

/// The watermark that a lane adopts while all its inputs are idle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Followed {
    /// The watermark of the slowest busy lane.
    Busy(Timestamp),
    /// All lanes are idle, so the watermark advances with the wall clock. The fields are its
    /// current value and the rule by which it advances.
    Clock(Timestamp, IdleWatermark),
}

/// Whether each lane of a deployment is busy or idle, by lane index.
#[derive(Debug)]
pub struct LaneActivities(watch::Sender<Vec<Activity>>);

impl Watermarks {
    /// Starts to observe a lane's inputs. Each counts as having had a record at `now`, so that the
    /// time in which the lane did not run makes no partition idle.
    pub fn new(spec: &StreamSpec, inputs: usize, now: Timestamp) -> Self {
        let input = InputTime {
            end: Offset::ZERO,
            observed_ts: now,
            active_ts: now,
            upstream: None,
            pending: None,
        };
        Self {
            has_event_time: !spec.event_time.is_none(),
            grace_ms: spec.grace_ms,
            idle_ms: spec.idle_ms,
            inputs: vec![input; inputs],
            followed: None,
        }
    }

    /// Notes the `end` offset and the `upstream` watermark of an input at time `now`. `upstream`
    /// must have been read before `end`.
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

        let Some(upstream) = upstream else {
            time.pending = None;
            return;
        };
        // A pending watermark is kept until it is reached, since a busy lane may never be at the
        // end.
        let next = delivery.cursor().next;
        time.pending = Some(match time.pending {
            Some(PendingWatermark { offset, watermark })
                if watermark == upstream.at || (next < offset && offset < end) =>
            {
                PendingWatermark { offset, watermark: watermark.min(upstream.at) }
            }
            _ => PendingWatermark { offset: end, watermark: upstream.at },
        });
    }

    /// Returns the upstream watermark that was stored with a batch of an input when it was written,
    /// but at most the current one. Returns `None` if the batch has none, or if it was appended
    /// before one of the lanes that now write the input started, so that its watermark ignores that
    /// lane.
    pub(crate) fn before_batch(&self, input: usize, envelope: &Envelope) -> Option<Timestamp> {
        let upstream =
            self.inputs[input].upstream.filter(|upstream| upstream.since <= envelope.append_ts)?;
        Some(envelope.watermark?.min(upstream.at))
    }

    /// Notes that the lane has read a record of an input that can advance its watermark.
    pub fn note_active(&mut self, input: usize, now: Timestamp) {
        self.inputs[input].active_ts = now;
    }

    /// Returns when an input was last [active](Self::note_active), or else when the lane started.
    pub(crate) fn active_ts(&self, input: usize) -> Timestamp {
        self.inputs[input].active_ts
    }

    /// Whether the lane has read an input to its end, and it has not been active for the idle time.
    fn is_idle(&self, input: usize, delivery: &Delivery) -> bool {
        let InputTime { end, observed_ts, active_ts, .. } = self.inputs[input];
        self.idle_ms > 0
            && delivery.cursor().next >= end
            && active_ts.ms_until(observed_ts) >= self.idle_ms
    }

    /// Returns the upstream watermark that was observed for an input together with an end offset,
    /// if the lane has read up to that offset, so that the watermark applies.
    pub(crate) fn reached(&self, input: usize, delivery: &Delivery) -> Option<Timestamp> {
        let PendingWatermark { offset, watermark } = self.inputs[input].pending?;
        (offset <= delivery.cursor().next).then_some(watermark)
    }

    /// Returns the time at which each source partition becomes idle if it receives no further
    /// record.
    pub fn idle_times(&self) -> impl Iterator<Item = Timestamp> {
        self.inputs[TIMERS + 1..].iter().map(|input| input.active_ts.plus_ms(self.idle_ms))
    }

    /// Returns when the next input becomes idle if nothing is appended; `None` if no input is about
    /// to.
    pub(crate) fn next_idle_time(&self, inputs: &[impl AsRef<Delivery>]) -> Option<Timestamp> {
        if !self.has_event_time || self.idle_ms == 0 {
            return None;
        }
        let is_quiet = |input: usize| {
            let delivery = inputs[input].as_ref();
            delivery.cursor().next >= self.inputs[input].end && !self.is_idle(input, delivery)
        };
        let quiet = (TIMERS + 1..).zip(self.idle_times()).filter(|(input, _)| is_quiet(*input));
        quiet.map(|(_, time)| time).min()
    }

    /// The watermark of one input; `None` before its first record.
    fn input_watermark(&self, input: usize, delivery: &Delivery) -> Option<Timestamp> {
        let highest = delivery.cursor().event_ts.max(self.reached(input, delivery));
        highest.map(|highest| highest.minus_ms(self.grace_ms))
    }

    /// Returns the lowest watermark among the busy inputs, with the index of that input; `None` if
    /// all are idle.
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

    /// Returns the `clocks` with the watermark advanced as far as the inputs allow. Without event
    /// time, the watermark is the processing time.
    pub fn advance(&self, inputs: &[impl AsRef<Delivery>], clocks: Clocks) -> Clocks {
        let target = if self.has_event_time {
            self.target(inputs)
        } else {
            clocks.get(TimeDomain::Processing)
        };
        Clocks { watermark: clocks.watermark.max(target), ..clocks }
    }

    /// Returns whether the lane is busy or idle, for the other lanes. `watermark` is its current
    /// watermark.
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
    /// Creates the activities of this many lanes. A lane counts as busy until it reports otherwise.
    pub fn new(lanes: u32) -> Self {
        Self(watch::Sender::new(vec![Activity::Busy(Timestamp::ZERO); lanes as usize]))
    }

    /// Returns the index and the last reported activity of each lane.
    pub fn all(&self) -> Vec<(u32, Activity)> {
        (0..).zip(self.0.borrow().iter().copied()).collect()
    }

    /// Records the activities of some lanes, each given with its index, and notifies the
    /// subscribers if any has changed.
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

    /// Returns a channel that signals each change of any lane's activity.
    pub(super) fn subscribe(&self) -> watch::Receiver<Vec<Activity>> {
        self.0.subscribe()
    }

    /// Records the activity of a lane. If the lane is idle, returns the watermark that it should
    /// follow, if there is one.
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

        if let Some(slowest) = slowest {
            return Some(Followed::Busy(slowest));
        }
        let highest = highest?;
        let current = highest.plus_ms(since.ms_until(now));
        Some(Followed::Clock(current, IdleWatermark::new(highest, since)))
    }
}
