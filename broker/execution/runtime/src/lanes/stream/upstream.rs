//! Passes watermarks from stream modules to those that read their outputs.
//!
//! A lane's *output watermark* is the event time before which it will write no more outputs. The
//! *writers* of a topic are the deployments that have it as an output, and its *upstream watermark*
//! is the lowest output watermark among their lanes.
//!
//! A lane commits its output watermark together with the outputs that precede it. So a reader that
//! notes the upstream watermark, and then the end of its partition, has reached that watermark once
//! it has read up to that end.
//!
//! A reader that is behind needs the watermarks of the past. So each output batch is
//! [stamped](stamp) with the upstream watermark of its topic, whether or not the topic has a
//! reader. A reader may advance to the watermark on its next batch before it handles that batch.
//!
//! Another shard sends the watermark of its lanes after the outputs that precede it have arrived.

use std::collections::HashMap;

use logmill_catalog::dependencies::follows_upstream;
use logmill_catalog::{Catalog, DeploymentSet};
use logmill_model::internal::ResourceName;
use logmill_model::{DeploymentName, LaneId, ShardId, Timestamp, TopicName};
use logmill_state::Append;
use logmill_state::database::Database;
use logmill_state::database::peers::OutputWatermark;
pub use logmill_state::database::peers::Upstream;
use logmill_state::views::Views;

/// Given a local lane and its durable output watermark, returns the watermark to use for that lane,
/// or `None` to ignore the lane.
type Counted<'a> = &'a dyn Fn(LaneId, Timestamp) -> Option<Timestamp>;

/// Stamps each append to a local partition of an ordinary topic with the upstream watermark of that
/// topic.
///
/// `own` is the proposing lane, with its output watermark as of its previous commit. That commit
/// may not be durable yet, but this one is conditional on it.
pub fn stamp(db: &Database, appends: &mut [Append], own: Option<(LaneId, Timestamp)>) {
    let catalog = db.views.catalog();
    let counted = |lane, durable| match own {
        Some((own_lane, watermark)) if own_lane == lane => Some(watermark),
        _ => Some(durable),
    };
    let find = |topic| match slowest_writer_among(db, catalog.topic_name(topic)?, &counted) {
        Upstream::At(watermark, _) => Some(watermark.at),
        Upstream::WithoutEventTime(_) | Upstream::NoWriter => None,
    };

    let mut by_topic = HashMap::new();
    for append in appends {
        let topic = append.partition.topic;
        if !topic.is_internal() && catalog.forwarded_to(append.partition).is_none() {
            append.watermark = *by_topic.entry(topic).or_insert_with(|| find(topic));
        }
    }
}

/// Returns the upstream watermark of a topic over all shards, with the deployment that holds it
/// back.
pub fn slowest_writer(db: &Database, topic: &TopicName) -> Upstream {
    slowest_writer_among(db, topic, &|_, durable| Some(durable))
}

/// Returns the upstream watermark of a topic as [`slowest_writer`] does, but lets `counted` replace
/// or ignore the watermark of each local lane.
pub(super) fn slowest_writer_among(
    db: &Database,
    topic: &TopicName,
    counted: Counted<'_>,
) -> Upstream {
    let local = slowest_local_among(db, topic, counted);
    if db.directory.cluster.is_none() {
        return local;
    }
    let catalog = db.views.catalog();
    let Some(id) = catalog.topic(topic).map(|topic| topic.id) else {
        return Upstream::NoWriter;
    };
    db.definitions.with_catalog(|all| {
        let reported = db.peers.upstream.lock();
        let mut slowest = local;
        for name in writers(all, topic) {
            let shards = all.shards_of(&ResourceName::Deployment(name.clone()));
            for shard in shards.iter().filter(|shard| **shard != db.directory.shard) {
                let report =
                    reported.get(&(id, *shard)).filter(|report| **report != Upstream::NoWriter);
                let unknown = || Upstream::At(OutputWatermark::default(), name.clone());
                slowest = slower(slowest, report.cloned().unwrap_or_else(unknown));
            }
        }
        slowest
    })
}

/// The deployments that have a topic as an output.
fn writers<'a>(
    catalog: &'a Catalog,
    topic: &'a TopicName,
) -> impl Iterator<Item = &'a DeploymentName> {
    let writers = catalog
        .targeting(topic)
        .filter(move |(_, settings)| settings.outputs().any(|output| output == topic));
    writers.map(|(name, _)| name)
}

/// Combines the upstream watermarks of two sets of writers. The lower watermark wins, and a writer
/// without event time wins over any watermark.
pub fn slower(one: Upstream, other: Upstream) -> Upstream {
    match (one, other) {
        (Upstream::At(one, first), Upstream::At(other, second)) => {
            let (at, name) = (one.at, first).min((other.at, second));
            Upstream::At(OutputWatermark { at, since: one.since.max(other.since) }, name)
        }
        (Upstream::NoWriter, other) | (Upstream::At(..), other @ Upstream::WithoutEventTime(_)) => {
            other
        }
        (one, _) => one,
    }
}

/// Returns the upstream watermark of a topic among the lanes of this shard, with the deployment
/// that holds it back.
pub fn slowest_local_writer(db: &Database, topic: &TopicName) -> Upstream {
    slowest_local_among(db, topic, &|_, durable| Some(durable))
}

fn slowest_local_among(db: &Database, topic: &TopicName, counted: Counted<'_>) -> Upstream {
    let catalog = db.views.catalog();
    let mut slowest = Upstream::NoWriter;
    for name in writers(&catalog, topic) {
        let Some((record, version)) = catalog.deployment(name).zip(catalog.active_version(name))
        else {
            continue;
        };
        if !record.shards.contains(&db.directory.shard) {
            continue;
        }

        let stream = version.settings.stream().filter(|stream| !stream.event_time.is_none());
        let Some(timers) = stream.and_then(|stream| catalog.topic(&stream.timers)) else {
            return Upstream::WithoutEventTime(name.clone());
        };

        let lanes =
            timers.local_partitions().map(|source| LaneId { deployment: record.id, source });
        for lane in lanes {
            let progress =
                db.views.cursor(lane).and_then(|cursor| cursor.record.stream).unwrap_or_default();
            if let Some(at) = counted(lane, progress.output_watermark) {
                let watermark =
                    OutputWatermark { at, since: progress.started_ts.unwrap_or_default() };
                slowest = slower(slowest, Upstream::At(watermark, name.clone()));
            }
        }
    }
    slowest
}

/// Returns the output topics of the stream modules that run in `shard` and use event time.
pub fn timed_outputs(catalog: &Catalog, shard: ShardId) -> impl Iterator<Item = &TopicName> {
    catalog
        .deployments_in(DeploymentSet::Modules)
        .filter(move |(_, record)| record.shards.contains(&shard))
        .filter_map(|(name, _)| catalog.settings(name))
        .filter(|settings| settings.stream().is_some_and(|stream| !stream.event_time.is_none()))
        .flat_map(|settings| settings.outputs())
}

/// Whether a stream module of any shard takes its watermark from the writers of a topic.
pub fn is_followed(views: &Views, topic: &TopicName) -> bool {
    let catalog = views.catalog();
    catalog.readers_of(topic).any(|(_, reader)| follows_upstream(reader))
}
