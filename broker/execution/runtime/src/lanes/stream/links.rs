//! Wakes a lane when something that its watermark depends on has changed, and wakes the lanes that depend on it.
//!
//! The watermark of an idle lane never rests, so it is committed only on demand: each lane of a pipeline tells its
//! writers the next time that it or one of its own readers waits for.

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

/// A lane's connections to other lanes. Only a stream module with event time has any.
pub(in crate::lanes) struct Links {
    lane: LaneId,
    /// The sources whose writers it follows.
    sources: Vec<(TopicName, Arc<TopicSignals>)>,
    outputs: Vec<(TopicName, Arc<TopicSignals>)>,
    /// What it has told the writers of its sources.
    awaited: Option<Timestamp>,
    /// What it has told the readers of its outputs.
    idle: Option<IdleWatermark>,
}

/// The changes that may affect the watermark of a lane.
#[derive(Default)]
pub(in crate::lanes) struct Changes(Vec<Box<dyn Watched>>);

/// How the upstream watermark of a lane continues without new records.
pub(in crate::lanes) enum Outlook {
    /// All writers are idle.
    Idle(IdleWatermark),
    /// The lowest watermark of the writers that are not idle.
    UpTo(Timestamp),
}

impl Links {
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
        // A reset may have changed its watermark.
        links.announce();
        let sources = &context.inputs[TIMERS + 1..];
        if let Some(activities) = &context.activities {
            changes.add(activities.subscribe());
            // The records of an open transaction cannot be read, but keep a partition from being idle.
            sources.iter().for_each(|input| changes.add(db.views.watch(input.source)));
        } else if spec.event_time == EventTime::Upstream {
            links.sources.extend(sources.iter().map(|input| &input.topic).dedup().map(signals));
            links.sources.iter().for_each(|(_, source)| changes.add(source.writers.subscribe()));
        } else {
            return (links, changes);
        }
        links.outputs.iter().for_each(|(_, output)| changes.add(output.awaited.subscribe()));
        // It defines the writers, and the readers in other shards.
        if !links.sources.is_empty() || db.directory.shard_count() > 1 {
            changes.add(db.views.watch(PartitionId::CATALOG));
        }
        (links, changes)
    }

    /// Wakes the readers of its outputs, after a commit has become durable.
    pub(in crate::lanes) fn announce(&self) {
        self.outputs.iter().for_each(|(_, output)| output.announce());
    }

    /// The next time that a reader waits for the lane's `watermark` to pass. Readers in other shards always wait.
    pub(in crate::lanes) fn next_awaited(
        &self,
        db: &Database,
        watermark: Timestamp,
    ) -> Option<Timestamp> {
        let catalog = db.views.catalog();
        let times = self.outputs.iter().filter_map(|(name, output)| {
            if catalog.topic(name).is_some_and(|topic| !topic.is_local()) && is_followed(db, name) {
                return Some(watermark);
            }
            output.awaited.borrow().iter().map(|(at, _)| *at).find(|at| *at >= watermark)
        });
        times.min()
    }

    /// Looks at the writers of its sources.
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

    /// Asks idle writers of its sources to commit their watermarks once they pass a time.
    pub(in crate::lanes) fn set_awaited(&mut self, awaited: Option<Timestamp>) {
        let before = std::mem::replace(&mut self.awaited, awaited);
        for (_, source) in self.sources.iter().filter(|_| before != awaited) {
            source.awaited.send_modify(|all| {
                if let Some(before) = before {
                    all.remove(&(before, self.lane));
                }
                all.extend(awaited.map(|at| (at, self.lane)));
            });
        }
    }

    /// Tells its readers whether its output watermark would advance with the clock.
    pub(in crate::lanes) fn set_idle(&mut self, idle: Option<IdleWatermark>) {
        let before = std::mem::replace(&mut self.idle, idle);
        for (_, output) in self.outputs.iter().filter(|_| before != idle) {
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

    /// Forgets the changes so far. Call it before looking at what they affect, so that none is missed.
    pub(in crate::lanes) fn clear(&mut self) {
        self.0.iter_mut().for_each(|watched| watched.clear());
    }

    /// Waits for a change, but at least for [`WATERMARK_DELAY`].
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
        // Only that of a deleted source closes, which halts the lane.
        Box::pin(async { drop(self.changed().await) })
    }
}
