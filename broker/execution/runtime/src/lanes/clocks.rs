//! Finds out when a stream module's lane has work without a new record: a timer to fire, a
//! watermark to advance or a table to copy.
//!
//! A lane without work sleeps until its next deadline, or until something that it depends on
//! changes. Three things complicate that deadline:
//!
//! - In a cluster, a deadline is *held* while other shards may have older records [in
//!   transit](super::stream::transit).
//! - The watermark of an *idle* lane, whose partitions receive no records, can advance with the
//!   wall clock.
//! - A lane can follow the *upstream* watermark of the modules that write its sources. These commit
//!   an idle watermark only when a reader *awaits* it.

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
    /// Returns the clocks and table positions of a stream module's lane, durable or not; `None`
    /// before its first run.
    pub(super) fn progress(&self) -> Option<&StreamProgress> {
        self.home().delivery.cursor().stream.as_deref()
    }

    /// Refreshes what a stream module's lane knows about the ends of its sources, upstream
    /// watermarks, other lanes and records in transit. Publishes its own status and idleness in
    /// turn. Does nothing for other modules.
    pub(super) fn observe(&mut self) {
        let Some(context) = &self.context.stream else { return };
        let has_event_time = !context.spec.event_time.is_none();
        let follows_upstream = context.spec.event_time == EventTime::Upstream;
        self.changes.clear();

        let watermark =
            self.progress().map(|progress| progress.clocks.watermark).unwrap_or_default();
        let table_lag = self
            .unread_tables()
            .iter()
            .map(|(_, unread)| unread.start.distance_to(unread.end))
            .sum();
        // A due time of zero means that it is not known yet.
        let next_due = self.store.due.next_times().map(|at| at.filter(|at| *at > Timestamp::ZERO));
        let mut status = StreamStatus { next_due, table_lag, ..StreamStatus::default() };

        let now = self.db.clock.now();
        if let Some(transit) = &self.context.transit {
            self.arrived = transit.arrived();
            if let Some(timer) = self.next_timer()
                && (self.arrived.before..now).contains(&timer)
                && timer > Timestamp::ZERO
                && timer.ms_until(now) >= TRANSIT_REPORTED_MS
            {
                status.timers_held_by = self.arrived.slowest;
            }
        }
        if has_event_time {
            self.observe_inputs(&mut status, watermark, now);
        }
        if follows_upstream {
            self.observe_upstream(&mut status, watermark);
        }

        // A record that has yet to be handled keeps the output watermark from following the clock.
        let holds_output =
            |driver: &LaneDriver| driver.delivery.open_records() > 0 || driver.has_unread();
        let is_output_held = self.drivers.iter().any(holds_output);
        self.links.set_idle(if is_output_held { None } else { status.idle_watermark });

        if let Some(transit) = &self.context.transit
            && self.is_held(now)
        {
            transit.request();
        }
        self.home().status.set_stream(status);
    }

    /// Notes the end offset and the upstream watermark of each source partition. Reports whether
    /// the lane is busy or idle to the deployment's other lanes, and learns from them which
    /// watermark to follow while it is idle. `watermark` is the lane's current one.
    fn observe_inputs(&mut self, status: &mut StreamStatus, watermark: Timestamp, now: Timestamp) {
        let accepts_new = self.accepts_new();
        let (Some(context), Some(watermarks)) = (&self.context.stream, &mut self.watermarks) else {
            return;
        };
        // A partition is not idle while a shard may have records for it.
        let now =
            if self.arrived.is_stale { Timestamp::ZERO } else { now.min(self.arrived.before) };

        let sources = self.drivers.iter().enumerate().skip(TIMERS + 1);
        for (topic, inputs) in &sources.chunk_by(|(_, driver)| &driver.spec.topic) {
            let mut upstream = None;
            if context.spec.event_time == EventTime::Upstream
                && let Upstream::At(writers, _) = slowest_writer(&self.db, topic)
            {
                upstream = Some(writers);
            }
            for (input, driver) in inputs {
                // Not the stable end: the records in and behind an open transaction are still to
                // come.
                let end = self.db.log.end_offset(driver.id.source);
                watermarks.observe(input, &driver.delivery, upstream, end, now);
            }
        }

        if let Some(activities) = &self.context.activities {
            let activity = watermarks.activity(&self.drivers, watermark);
            let lane = self.drivers[TIMERS].id.source.index;
            watermarks.followed = activities.report(lane, activity, now);
        }
        if accepts_new && let Some(Followed::Clock(_, idle)) = watermarks.followed {
            status.idle_watermark = Some(idle);
        }
        let straggler = watermarks.lowest(&self.drivers);
        status.straggler_active_ts = straggler.map(|(_, input)| watermarks.active_ts(input));
        status.watermark_straggler = straggler.map(|(_, input)| self.drivers[input].id.source);
    }

    /// Tells the lanes that write this lane's sources the next watermark that this lane awaits, or
    /// that a reader of its outputs does. `watermark` is the lane's current one.
    fn observe_upstream(&mut self, status: &mut StreamStatus, watermark: Timestamp) {
        let mut awaited = self.links.next_awaited(&self.db, watermark);
        match self.links.outlook(&self.db) {
            Outlook::Idle(idle) => {
                status.idle_watermark = self.accepts_new().then_some(idle);
                // A processing-time timer sees the watermark too, so that is committed one step
                // before it.
                if let Some(timer) = self.next_timer() {
                    let seen = idle.at(timer).minus_ms(IDLE_WATERMARK_STEP_MS);
                    if seen >= watermark {
                        awaited = earliest(awaited, Some(seen));
                    }
                }
            }
            // Idle writers must keep up with busy ones.
            Outlook::UpTo(busy) if busy > watermark => awaited = Some(watermark),
            Outlook::UpTo(_) => {}
        }
        self.links.set_awaited(earliest(awaited, self.next_event_timer()));
    }

    /// Returns each table partition that has records which the lane has yet to copy, with the
    /// offsets of those records.
    pub(super) fn unread_tables(&self) -> Vec<(PartitionId, Range<Offset>)> {
        let Some(context) = &self.context.stream else { return Vec::new() };
        if context.tables.is_empty() {
            return Vec::new();
        }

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
        let (Some(context), Some(watermarks)) = (&self.context.stream, &self.watermarks) else {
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
            // This watermark advances continuously, so it is committed only when a reader awaits
            // it.
            Some(Followed::Clock(..)) => {
                self.next_idle_commit().is_some_and(|at| clocks.watermark >= at)
            }
            _ => !context.spec.event_time.is_none() && clocks.watermark > progress.clocks.watermark,
        }
    }

    /// Whether the lane may handle new records and timers: it has room to park them, not too many
    /// records wait for HTTP calls, and its module is not failing on every record.
    pub(super) fn accepts_new(&self) -> bool {
        self.drivers.has_room() && !self.http_calls.is_saturated && !self.is_held_by_breaker
    }

    /// Returns the earliest due time that is measured by the wall clock: of a processing-time
    /// entry, of an operator's request to advance the watermark, or of any entry if the deployment
    /// has no event time.
    fn next_timer(&self) -> Option<Timestamp> {
        let spec = &self.context.stream.as_ref()?.spec;
        let [processing, event] = self.store.due.next_times();
        let advance = self.progress().and_then(|progress| Some(progress.advance?.requested_ts));
        let next = earliest(processing, advance);
        if spec.event_time.is_none() { earliest(next, event) } else { next }
    }

    /// Asks the other shards about their records in transit before a run, so that the run's records
    /// do not overtake due timers. A lane that still has batches left from its last run does not
    /// wait for the responses, since it asked before that run too.
    pub(super) async fn ask_for_arrivals(&self) {
        let Some(transit) = &self.context.transit else { return };
        transit.request();
        if self.read_ahead.is_empty() {
            self.home().stop.run_until_cancelled(transit.wait_for_round()).await;
        }
    }

    /// Returns a future that completes when more records have arrived from other shards. It never
    /// completes unless the lane's next deadline is held.
    pub(super) fn wait_for_arrivals(&self) -> impl Future<Output = ()> + use<> {
        let transit = match &self.context.transit {
            Some(transit) if self.is_held(self.db.clock.now()) => Some(Arc::clone(transit)),
            _ => None,
        };
        let known = self.arrived;
        async move {
            match transit {
                Some(transit) => transit.wait_for_more(known).await,
                None => std::future::pending().await,
            }
        }
    }

    /// Returns the times that limit how far the next run may advance the lane's clocks: when the
    /// lane last looked for records, and how far and how late the records of other shards have
    /// arrived.
    pub(super) fn observation(&self) -> Observation {
        let transit = self.context.transit.as_ref();
        let delays = transit.map(|transit| transit.delays(self.home().id.source.index));
        Observation {
            now: self.observed_ts,
            arrived: self.arrived.before,
            delays: delays.unwrap_or_default(),
        }
    }

    /// Returns the earliest due time of an entry that is measured by the watermark.
    fn next_event_timer(&self) -> Option<Timestamp> {
        self.store.due.next_times()[TimeDomain::Event as usize]
    }

    /// Returns the next watermark that an idle lane has to commit for its readers; `None` if no
    /// reader awaits one.
    fn next_idle_commit(&self) -> Option<Timestamp> {
        let watermark = self.progress()?.clocks.watermark;
        let awaited = self.links.next_awaited(&self.db, watermark)?;
        Some(awaited.plus_ms(1).max(watermark.plus_ms(IDLE_WATERMARK_STEP_MS)))
    }

    /// Returns when the passing of time alone gives the lane [work](Self::has_stream_work), or
    /// makes one of its partitions idle.
    fn next_deadline(&self) -> Option<Timestamp> {
        let watermarks = self.watermarks.as_ref()?;
        let mut deadline = watermarks.next_idle_time(&self.drivers);
        if !self.accepts_new() {
            return deadline;
        }

        // An entry is due once its clock is past its time.
        deadline = earliest(deadline, self.next_timer().map(|at| at.plus_ms(1)));
        if let Some(Followed::Clock(_, idle)) = watermarks.followed {
            let event_timer = self.next_event_timer().map(|at| idle.reaches(at.plus_ms(1)));
            let idle_commit = self.next_idle_commit().map(|at| idle.reaches(at));
            deadline = earliest(deadline, earliest(event_timer, idle_commit));
        }
        deadline
    }

    /// Whether the next deadline has passed, but other shards may still have records from before
    /// it.
    fn is_held(&self, now: Timestamp) -> bool {
        self.next_deadline()
            .is_some_and(|at| at <= now && (at > self.arrived.before || self.arrived.is_stale))
    }

    /// Returns the time until a stream module's lane has to look for work again if nothing changes;
    /// `None` if it has no deadline.
    pub(super) fn next_check(&self) -> Option<Duration> {
        let deadline = self.next_deadline()?;
        let now = self.db.clock.now();
        Some(if self.is_held(now) {
            TRANSIT_CHECK
        } else {
            Duration::from_millis(now.ms_until(deadline))
        })
    }

    /// Returns a future that completes when a table may have rows to copy, but not before
    /// [`TABLE_DELAY`]. It never completes if the lane has no tables.
    pub(super) fn wait_for_tables(&self) -> impl Future<Output = ()> + use<> {
        let stream = self.context.stream.as_ref().filter(|stream| !stream.tables.is_empty());
        let copied = stream.map(|stream| {
            let catalog = self.db.views.catalog();
            let topics = stream.tables.iter().filter_map(|(name, _)| catalog.topic(name));
            let positions = topics
                .flat_map(|topic| topic.table_partitions())
                .map(|partition| (partition, self.table_position(partition)));
            // The catalog is watched too, since a table may get more partitions.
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

/// Returns the earlier of two optional times.
fn earliest(one: Option<Timestamp>, other: Option<Timestamp>) -> Option<Timestamp> {
    one.into_iter().chain(other).min()
}
