//! Wakes a stream module's lane when something that its watermark depends on has changed, and wakes
//! the lanes that depend on it.
//!
//! In a pipeline of stream modules, a lane's *writers* are the lanes that write its sources, and
//! its *readers* are those that read its outputs. A reader can follow the *upstream* watermark of
//! its writers.
//!
//! A lane's *output watermark* is the event time before which it will write no more outputs. The
//! upstream watermark is the lowest among those of the writers.
//!
//! The watermark of an *idle* lane, which receives no records, advances continuously with the wall
//! clock. So it is committed only on demand: each lane tells its writers the next watermark that it
//! or one of its own readers *awaits*.

use std::sync::Arc;

use futures_util::future::{BoxFuture, select_all};
use itertools::Itertools as _;
use logmill_model::{EventTime, LaneId, PartitionId, Timestamp, TopicName};
use logmill_state::database::Database;
use logmill_state::database::watermarks::{IdleWatermark, TopicSignals};
use tokio::sync::watch;

use super::TIMERS;
use super::upstream::{Upstream, is_followed, slowest_writer_among};
use crate::lanes::call::LaneContext;
use crate::limits::WATERMARK_DELAY;

/// A lane's connections to its writers and readers. Only a stream module with event time has any.
pub(in crate::lanes) struct Links {
    lane: LaneId,
    /// The source topics whose upstream watermark the lane follows, each with the channels through
    /// which the topic's writers and readers signal each other.
    sources: Vec<(TopicName, Arc<TopicSignals>)>,
    /// The lane's output topics, each with the channels through which the topic's writers and
    /// readers signal each other.
    outputs: Vec<(TopicName, Arc<TopicSignals>)>,
    /// The awaited watermark that the lane last reported to its writers.
    awaited: Option<Timestamp>,
    /// The idle watermark that the lane last reported to its readers; `None` if it is not idle.
    idle: Option<IdleWatermark>,
}

/// The channels that signal a change which may affect a lane's watermark.
#[derive(Default)]
pub(in crate::lanes) struct Changes(Vec<Box<dyn Watched>>);

/// How the upstream watermark of a lane continues without new records.
pub(in crate::lanes) enum Outlook {
    /// All writers are idle, so the upstream watermark advances with the wall clock like this.
    Idle(IdleWatermark),
    /// The upstream watermark stops at this time, which is the lowest watermark of the writers that
    /// are not idle.
    UpTo(Timestamp),
}

impl Links {
    /// Connects a lane to its writers and readers. Also returns the channels on which the lane must
    /// watch for changes.
    pub(in crate::lanes) fn new(
        db: &Database,
        lane: LaneId,
        context: &LaneContext,
    ) -> (Self, Changes) {
        let mut links =
            Self { lane, sources: Vec::new(), outputs: Vec::new(), awaited: None, idle: None };
        let mut changes = Changes::default();
        let spec = context.stream.as_ref().map(|stream| &stream.spec);
        let Some(spec) = spec.filter(|spec| !spec.event_time.is_none()) else {
            return (links, changes);
        };

        let signals = |topic: &TopicName| (topic.clone(), db.watermarks.of(topic));
        if let Some(settings) = db.views.catalog().settings(&context.spec().deployment) {
            links.outputs.extend(settings.outputs().map(signals));
        }
        // A reset may have changed the lane's watermark.
        links.announce();

        let sources = &context.inputs[TIMERS + 1..];
        if let Some(activities) = &context.activities {
            changes.add(activities.subscribe());
            // The records of an open transaction cannot be read, but keep a partition from being
            // idle.
            sources.iter().for_each(|input| changes.add(db.views.watch(input.source)));
        } else if spec.event_time == EventTime::Upstream {
            links.sources.extend(sources.iter().map(|input| &input.topic).dedup().map(signals));
            links.sources.iter().for_each(|(_, source)| changes.add(source.writers.subscribe()));
        } else {
            return (links, changes);
        }

        links.outputs.iter().for_each(|(_, output)| changes.add(output.awaited.subscribe()));
        // The catalog defines the writers, and the readers in other shards.
        if !links.sources.is_empty() || db.directory.shard_count() > 1 {
            changes.add(db.views.watch(PartitionId::CATALOG));
        }
        (links, changes)
    }

    /// Wakes the lane's readers, because its output watermark may have changed.
    pub(in crate::lanes) fn announce(&self) {
        self.outputs.iter().for_each(|(_, output)| output.announce());
    }

    /// Returns the earliest time at or after the lane's `watermark` that one of its readers awaits.
    /// A reader in another shard always awaits `watermark` itself.
    pub(in crate::lanes) fn next_awaited(
        &self,
        db: &Database,
        watermark: Timestamp,
    ) -> Option<Timestamp> {
        let catalog = db.views.catalog();
        let times = self.outputs.iter().filter_map(|(name, output)| {
            if catalog.topic(name).is_some_and(|topic| !topic.is_local())
                && is_followed(&db.views, name)
            {
                return Some(watermark);
            }
            output.awaited.borrow().iter().map(|(at, _)| *at).find(|at| *at >= watermark)
        });
        times.min()
    }

    /// Determines how the lane's upstream watermark continues if no new records arrive.
    pub(in crate::lanes) fn outlook(&self, db: &Database) -> Outlook {
        let mut slowest_idle = None;
        let mut slowest_busy = None;
        for (topic, source) in &self.sources {
            let idle = source.writers.borrow();
            slowest_idle = idle.values().copied().chain(slowest_idle).min();
            let unless_idle = |lane, at| (!idle.contains_key(&lane)).then_some(at);
            let busy = match slowest_writer_among(db, topic, &unless_idle) {
                Upstream::NoWriter if !idle.is_empty() => None,
                Upstream::At(watermark, _) => Some(watermark.at),
                Upstream::NoWriter | Upstream::WithoutEventTime(_) => Some(Timestamp::ZERO),
            };
            slowest_busy = busy.into_iter().chain(slowest_busy).min();
        }
        match (slowest_busy, slowest_idle) {
            (None, Some(idle)) => Outlook::Idle(idle),
            (busy, _) => Outlook::UpTo(busy.unwrap_or_default()),
        }
    }

    /// Asks the lane's idle writers to commit their watermarks once these pass `awaited`. `None`
    /// withdraws the request.
    pub(in crate::lanes) fn set_awaited(&mut self, awaited: Option<Timestamp>) {
        let before = std::mem::replace(&mut self.awaited, awaited);
        if before == awaited {
            return;
        }
        for (_, source) in &self.sources {
            source.awaited.send_modify(|all| {
                if let Some(before) = before {
                    all.remove(&(before, self.lane));
                }
                all.extend(awaited.map(|at| (at, self.lane)));
            });
        }
    }

    /// Tells the lane's readers how its output watermark advances with the wall clock, or with
    /// `None` that it does not.
    pub(in crate::lanes) fn set_idle(&mut self, idle: Option<IdleWatermark>) {
        let before = std::mem::replace(&mut self.idle, idle);
        if before == idle {
            return;
        }
        for (_, output) in &self.outputs {
            output.writers.send_modify(|all| {
                all.remove(&self.lane);
                all.extend(idle.map(|idle| (self.lane, idle)));
            });
        }
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        self.set_awaited(None);
        self.set_idle(None);
        self.announce();
    }
}

impl Changes {
    fn add(&mut self, watched: impl Watched + 'static) {
        self.0.push(Box::new(watched));
    }

    /// Forgets the changes so far. Call this before reading the values that they affect, so that no
    /// change is missed.
    pub(in crate::lanes) fn clear(&mut self) {
        self.0.iter_mut().for_each(|watched| watched.clear());
    }

    /// Waits for a change, but at least for [`WATERMARK_DELAY`]. Never returns if there is nothing
    /// to watch.
    pub(in crate::lanes) async fn wait(&mut self) {
        if self.0.is_empty() {
            return std::future::pending().await;
        }
        tokio::time::sleep(WATERMARK_DELAY).await;
        select_all(self.0.iter_mut().map(|watched| watched.wait())).await;
    }
}

/// A watch channel with any type of value.
trait Watched: Send + Sync {
    fn clear(&mut self);
    fn wait(&mut self) -> BoxFuture<'_, ()>;
}

impl<T: Send + Sync> Watched for watch::Receiver<T> {
    fn clear(&mut self) {
        self.mark_unchanged();
    }

    fn wait(&mut self) -> BoxFuture<'_, ()> {
        // Only the channel of a deleted source closes, which halts the lane.
        Box::pin(async { drop(self.changed().await) })
    }
}
