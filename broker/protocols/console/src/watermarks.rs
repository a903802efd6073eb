//! Explains the clocks of a stream module's lanes, and what its timers are waiting for. Does no IO.
//!
//! Each lane has two clocks: the *watermark*, which follows the event times of its records, and the
//! *processing time*, which follows the wall clock. A timer fires once its clock has passed it.

use askama::Template;
use logmill_model::Timestamp;
use logmill_wire::{DeploymentDescription, StreamLaneDescription};

use crate::paging::{Address, Pager};
use crate::{ErrorResponse, text};

/// The maximum number of lanes on one page. Stalled lanes come first, and then those with the
/// lowest watermark.
const LANES_MAX: usize = 50;
/// The difference from the broker's clock below which a processing time counts as current, in
/// milliseconds. The two are not read at the same instant.
const CURRENT_MS: u64 = 1000;

/// The section of a deployment's page that shows the clocks of its lanes. It renders itself as
/// HTML.
#[derive(Template)]
#[template(path = "watermarks.html")]
pub(crate) struct Watermarks {
    has_event_time: bool,
    /// How far the watermark stays behind the event times, as text. Empty without a grace period.
    grace: String,
    rows: Vec<Row>,
    pager: Pager,
}

/// One lane's clocks, and its next timer on each of them.
struct Row {
    lane: StreamLaneDescription,
    watermark: Cell,
    event_timer: Cell,
    processing_time: Cell,
    processing_timer: Cell,
}

/// A table cell with a time and a note. The note says how far a lane's clock is from the broker's
/// current time, or how far a timer is from being due.
struct Cell {
    time: String,
    note: String,
}

impl Watermarks {
    /// Builds the section, or returns `None` unless the deployment is a stream module.
    pub(crate) fn new(
        deployment: &DeploymentDescription,
        now: Timestamp,
        address: &Address,
    ) -> Result<Option<Self>, ErrorResponse> {
        let Some(stream) = deployment.settings.stream() else { return Ok(None) };
        let has_event_time = !stream.event_time.is_none();
        let mut lanes = deployment.stream_lanes.clone();
        lanes.sort_by_key(|lane| (!lane.is_stalled, lane.watermark));
        let pager = address.slice("clocks", &mut lanes, LANES_MAX)?;
        let row = |lane: StreamLaneDescription| {
            // Without event time, event-time timers follow the processing time.
            let event_clock = if has_event_time { lane.watermark } else { lane.processing_time };
            Row {
                watermark: Cell::from_clock(lane.watermark, now),
                event_timer: Cell::from_timer(lane.next_event_timer, event_clock),
                processing_time: Cell::from_processing_time(lane.processing_time, now),
                processing_timer: Cell::from_timer(lane.next_processing_timer, Some(now)),
                lane,
            }
        };
        let rows = lanes.into_iter().map(row).collect();
        let grace =
            if stream.grace_ms > 0 { text::duration(&stream.grace_ms) } else { String::new() };
        Ok(Some(Self { has_event_time, grace, rows, pager }))
    }
}

impl Cell {
    fn from_clock(clock: Option<Timestamp>, now: Timestamp) -> Self {
        let note = match clock {
            None => "has not moved yet".to_owned(),
            Some(at) if at > now => format!("{} ahead", text::duration(&now.ms_until(at))),
            Some(at) => format!("lag {}", text::duration(&at.ms_until(now))),
        };
        Self::new(clock, note)
    }

    fn from_processing_time(clock: Option<Timestamp>, now: Timestamp) -> Self {
        match clock {
            Some(at) if at.0.abs_diff(now.0) < CURRENT_MS => Self::new(clock, "current".to_owned()),
            _ => Self::from_clock(clock, now),
        }
    }

    /// Describes a timer's due time, and how far its `clock` still has to advance.
    fn from_timer(due: Option<Timestamp>, clock: Option<Timestamp>) -> Self {
        let note = match (due, clock) {
            (None, _) => String::new(),
            (Some(_), None) => "waits for a first watermark".to_owned(),
            (Some(due), Some(clock)) if due <= clock => "due".to_owned(),
            (Some(due), Some(clock)) => format!("{} to go", text::duration(&clock.ms_until(due))),
        };
        Self::new(due, note)
    }

    fn new(time: Option<Timestamp>, note: String) -> Self {
        Self { time: time.as_ref().map_or_else(|| "–".to_owned(), text::time), note }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_processing_time_lags_only_by_a_second_or_more() {
        let note = |at| Cell::from_processing_time(Some(Timestamp(at)), Timestamp(60_000)).note;
        assert_eq!([59_990, 60_010, 20_000].map(note), ["current", "current", "lag 40 seconds"]);
    }
}
