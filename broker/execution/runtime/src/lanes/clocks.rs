//! Finds out when a stream module's lane has work without a new record: a timer, a watermark or a table.
//!
//! A lane without work sleeps until its next deadline, or until something that it depends on changes.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_all;
use itertools::Itertools as _;
use logmill_model::{EventTime, Offset, PartitionId, TimeDomain, Timestamp};
use logmill_state::delivery::LaneDelivery as _;
use logmill_state::internal::StreamProgress;

use super::Lane;
use super::driver::LaneDriver;
use super::run::Observation;
use super::status::StreamStatus;
use super::stream::TIMERS;
use super::stream::links::Outlook;
use super::stream::upstream::{Upstream, slowest_writer};
use super::stream::watermarks::Followed;
use crate::limits::{IDLE_WATERMARK_STEP_MS, TABLE_DELAY, TRANSIT_CHECK, TRANSIT_REPORTED_MS};

impl Lane {
    /// The progress of a stream module's lane, durable or not. `None` before its first run.
    pub(super) fn progress(&self) -> Option<&StreamProgress> {
        self.home().delivery.cursor().stream.as_deref()
    }

    /// Looks at the ends of the sources, at upstream watermarks and at the other lanes.
    pub(super) fn observe(&mut self) {
        let Some(context) = &self.context.stream else { return };
        self.changes.clear();
        let watermark =
            self.progress().map(|progress| progress.clocks.watermark).unwrap_or_default();
        let table_lag = self
            .unread_tables()
            .iter()
            .map(|(_, unread)| unread.start.distance_to(unread.end))
            .sum();
        let next_due = self.store.due.next_times().map(|at| at.filter(|at| *at > Timestamp::ZERO));
        let mut status = StreamStatus { next_due, table_lag, ..StreamStatus::default() };
        let accepts_new = self.accepts_new();
        let now = self.db.clock.now();
        if let Some(transit) = &self.context.transit {
            self.arrived = transit.arrived();
            let held = self.next_timer().filter(|at| (self.arrived.before..now).contains(at));
            let is_reported = held
                .is_some_and(|at| at > Timestamp::ZERO && at.ms_until(now) >= TRANSIT_REPORTED_MS);
            status.timers_held_by = self.arrived.slowest.filter(|_| is_reported);
        }
        if let Some(watermarks) =
            self.watermarks.as_mut().filter(|_| !context.spec.event_time.is_none())
        {
            // A partition is not idle while a shard may have records for it.
            let now =
                if self.arrived.is_stale { Timestamp::ZERO } else { now.min(self.arrived.before) };
            let sources = self.drivers.iter().enumerate().skip(TIMERS + 1);
            for (topic, inputs) in &sources.chunk_by(|(_, driver)| &driver.spec.topic) {
                let writer = (context.spec.event_time == EventTime::Upstream)
                    .then(|| slowest_writer(&self.db, topic));
                let upstream = if let Some(Upstream::At(watermark, _)) = writer {
                    Some(watermark)
                } else {
                    None
                };
                for (input, driver) in inputs {
                    // Not the stable end: the records in and behind an open transaction are still to come.
                    let end = self.db.log.end_offset(driver.id.source);
                    watermarks.observe(input, &driver.delivery, upstream, end, now);
                }
            }
            if let Some(activities) = &self.context.activities {
                let activity = watermarks.activity(&self.drivers, watermark);
                watermarks.followed =
                    activities.report(self.drivers[TIMERS].id.source.index, activity, now);
            }
            if accepts_new && let Some(Followed::Clock(_, idle)) = watermarks.followed {
                status.idle_watermark = Some(idle);
            }
            let straggler = watermarks.lowest(&self.drivers);
            status.watermark_straggler = straggler.map(|(_, input)| self.drivers[input].id.source);
        }
        if context.spec.event_time == EventTime::Upstream {
            let mut awaited = self.links.next_awaited(&self.db, watermark);
            match self.links.outlook(&self.db) {
                Outlook::Idle(idle) => {
                    status.idle_watermark = accepts_new.then_some(idle);
                    // A processing-time timer sees the watermark too, so that is committed one step before it.
                    let seen =
                        self.next_timer().map(|at| idle.at(at).minus_ms(IDLE_WATERMARK_STEP_MS));
                    awaited =
                        awaited.into_iter().chain(seen.filter(|seen| *seen >= watermark)).min();
                }
                // Idle writers must keep up with busy ones.
                Outlook::UpTo(busy) if busy > watermark => awaited = Some(watermark),
                Outlook::UpTo(_) => {}
            }
            self.links.set_awaited(awaited.into_iter().chain(self.next_event_timer()).min());
        }
        let holds_output =
            |driver: &LaneDriver| driver.delivery.open_records() > 0 || driver.has_unread();
        self.links
            .set_idle(status.idle_watermark.filter(|_| !self.drivers.iter().any(holds_output)));
        if let Some(transit) = &self.context.transit
            && self.is_held(now)
        {
            transit.request();
        }
        self.home().status.set_stream(status);
    }

    /// The offsets of each table partition that the lane has yet to copy, where there are any.
    pub(super) fn unread_tables(&self) -> Vec<(PartitionId, Range<Offset>)> {
        let Some(context) =
            self.context.stream.as_ref().filter(|context| !context.tables.is_empty())
        else {
            return Vec::new();
        };
        let catalog = self.db.views.catalog();
        let topics = context.tables.iter().filter_map(|(name, _)| catalog.topic(name));
        let unread = topics.flat_map(|topic| topic.table_partitions()).map(|partition| {
            (partition, self.table_position(partition)..self.db.views.stable_end(partition))
        });
        unread.filter(|(_, unread)| !unread.is_empty()).collect()
    }

    /// Whether retention has removed table records that the lane has yet to copy.
    pub(super) fn has_lost_table(&self) -> bool {
        let home = self.home();
        self.context.stream.as_ref().is_some_and(|context| {
            let catalog = self.db.views.catalog();
            let tables = &context.spec.tables;
            !self.db.lanes.lost_tables(&catalog, tables, home.id, home.delivery.cursor()).is_empty()
        })
    }

    /// Whether a run would fire a timer, copy a table or advance the watermark, as of the last
    /// [observation](Self::observe).
    pub(super) fn has_stream_work(&self) -> bool {
        let Some((context, watermarks)) =
            self.context.stream.as_ref().zip(self.watermarks.as_ref())
        else {
            return false;
        };
        let Some(progress) = self.progress() else { return self.accepts_new() };
        if !self.unread_tables().is_empty() || context.removed_table(progress).is_some() {
            return true;
        }
        if !self.accepts_new() {
            return false;
        }
        let clocks = progress.clocks.advanced(self.db.clock.now(), self.arrived.before);
        let clocks = watermarks.advance(&self.drivers, clocks);
        if self.store.due.has_due(clocks)
            || progress.advance.is_some_and(|advance| advance.is_due(clocks))
        {
            return true;
        }
        match watermarks.followed {
            // This watermark never rests, so it is committed only for those who wait for it.
            Some(Followed::Clock(..)) => {
                self.next_idle_commit().is_some_and(|at| clocks.watermark >= at)
            }
            _ => !context.spec.event_time.is_none() && clocks.watermark > progress.clocks.watermark,
        }
    }

    /// Whether new records and due entries may be handled.
    pub(super) fn accepts_new(&self) -> bool {
        self.drivers.has_room() && !self.calls.is_saturated
    }

    /// The earliest due time that the wall clock reaches.
    fn next_timer(&self) -> Option<Timestamp> {
        let spec = &self.context.stream.as_ref()?.spec;
        let [processing, event] = self.store.due.next_times();
        let advance = self.progress().and_then(|progress| Some(progress.advance?.requested_ts));
        processing
            .into_iter()
            .chain(advance)
            .chain(event.filter(|_| spec.event_time.is_none()))
            .min()
    }

    /// Asks the other shards before a run, so that its records do not overtake due timers. A lane that is busy has
    /// asked before its last run, and does not wait.
    pub(super) async fn ask_for_arrivals(&self) {
        let Some(transit) = &self.context.transit else { return };
        transit.request();
        if self.read_ahead.is_empty() {
            self.home().stop.run_until_cancelled(transit.wait_for_round()).await;
        }
    }

    /// Waits until a deadline that the wall clock has reached may no longer be held.
    pub(super) fn wait_for_arrivals(&self) -> impl Future<Output = ()> + use<> {
        let is_due = self.context.transit.is_some() && self.is_held(self.db.clock.now());
        let (transit, known) = (self.context.transit.clone().filter(|_| is_due), self.arrived);
        async move {
            match transit {
                Some(transit) => transit.wait_for_more(known).await,
                None => std::future::pending().await,
            }
        }
    }

    /// The times that bound the clocks of the next run.
    pub(super) fn observation(&self) -> Observation {
        let transit = self.context.transit.as_ref();
        let delays = transit.map(|transit| transit.delays(self.home().id.source.index));
        Observation {
            now: self.observed_ts,
            arrived: self.arrived.before,
            delays: delays.unwrap_or_default(),
        }
    }

    /// The earliest due time that the watermark reaches.
    fn next_event_timer(&self) -> Option<Timestamp> {
        self.store.due.next_times()[TimeDomain::Event as usize]
    }

    /// The next watermark that an idle lane has to commit for its readers.
    fn next_idle_commit(&self) -> Option<Timestamp> {
        let watermark = self.progress()?.clocks.watermark;
        let awaited = self.links.next_awaited(&self.db, watermark)?;
        Some(awaited.plus_ms(1).max(watermark.plus_ms(IDLE_WATERMARK_STEP_MS)))
    }

    /// When time alone gives the lane [work](Self::has_stream_work), or makes a partition idle.
    fn next_deadline(&self) -> Option<Timestamp> {
        let watermarks = self.watermarks.as_ref()?;
        let mut work = [self.next_timer().map(|at| at.plus_ms(1)), None, None];
        if let Some(Followed::Clock(_, idle)) = watermarks.followed {
            work[1] = self.next_event_timer().map(|at| idle.reaches(at.plus_ms(1)));
            work[2] = self.next_idle_commit().map(|at| idle.reaches(at));
        }
        let work = work.into_iter().flatten().filter(|_| self.accepts_new());
        work.chain(watermarks.next_idle_time(&self.drivers)).min()
    }

    /// Whether the next deadline has passed, but other shards may still have records from before it.
    fn is_held(&self, now: Timestamp) -> bool {
        self.next_deadline()
            .is_some_and(|at| at <= now && (at > self.arrived.before || self.arrived.is_stale))
    }

    /// The time until the lane has to look for work again, unless something changes.
    pub(super) fn next_check(&self) -> Option<Duration> {
        let deadline = self.next_deadline()?;
        let now = self.db.clock.now();
        Some(if self.is_held(now) {
            TRANSIT_CHECK
        } else {
            Duration::from_millis(now.ms_until(deadline))
        })
    }

    /// Waits until a table may have rows to copy, but at least for [`TABLE_DELAY`].
    pub(super) fn wait_for_tables(&self) -> impl Future<Output = ()> + use<> {
        let stream = self.context.stream.as_ref().filter(|stream| !stream.tables.is_empty());
        let copied = stream.map(|stream| {
            let catalog = self.db.views.catalog();
            let topics = stream.tables.iter().filter_map(|(name, _)| catalog.topic(name));
            let positions = topics
                .flat_map(|topic| topic.table_partitions())
                .map(|partition| (partition, self.table_position(partition)));
            // A table may get more partitions.
            Vec::from_iter(positions.chain([(PartitionId::CATALOG, catalog.end())]))
        });
        let views = Arc::clone(&self.db.views);
        async move {
            let Some(copied) = copied else { return std::future::pending().await };
            tokio::time::sleep(TABLE_DELAY).await;
            let appends = copied.into_iter().map(|(partition, next)| {
                let mut ends = views.watch(partition);
                Box::pin(async move { drop(ends.wait_for(|end| *end > next).await) })
            });
            select_all(appends).await;
        }
    }

    /// The first offset of a table's partition that the lane has not copied.
    fn table_position(&self, partition: PartitionId) -> Offset {
        self.progress().map_or(Offset::ZERO, |progress| progress.table_position(partition))
    }
}
