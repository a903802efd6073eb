//! Passes watermarks from stream modules to those that read their outputs.
//!
//! Each commit of a lane has its output watermark, in the same commit as the outputs before it. So a reader
//! that notes the writers' lowest watermark, and then the end of its partition, has reached that watermark
//! once it has read up to that end.
//!
//! Another shard sends the watermark of its lanes after the outputs before it have arrived.

use logmill_catalog::Catalog;
use logmill_catalog::dependencies::follows_upstream;
use logmill_model::internal::ResourceName;
use logmill_model::{DeploymentName, LaneId, Timestamp, TopicName};
use logmill_state::database::Database;
pub use logmill_state::database::peers::Upstream;

/// Finds the deployment that holds the upstream watermark of a topic, in any shard.
pub fn slowest_writer(db: &Database, topic: &TopicName) -> Upstream {
    slowest_writer_among(db, topic, &|_| true)
}

/// Like [`slowest_writer`], but only some of the local lanes count.
pub(super) fn slowest_writer_among(
    db: &Database,
    topic: &TopicName,
    counts: &dyn Fn(LaneId) -> bool,
) -> Upstream {
    let local = slowest_local_among(db, topic, counts);
    if db.directory.cluster.is_none() {
        return local;
    }
    let catalog = db.views.catalog();
    let Some(id) = catalog.topic(topic).map(|topic| topic.id) else {
        return Upstream::NoWriter;
    };
    let reported = db.peers.upstream.lock();
    let mut slowest = local;
    for name in writers(&catalog, topic) {
        let shards = catalog.shards_of(&ResourceName::Deployment(name.clone()));
        for shard in shards.iter().filter(|shard| **shard != db.shard()) {
            let report =
                reported.get(&(id, *shard)).filter(|report| **report != Upstream::NoWriter);
            let report =
                report.cloned().unwrap_or_else(|| Upstream::At(Timestamp::ZERO, name.clone()));
            slowest = slower(slowest, report);
        }
    }
    slowest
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

fn slower(one: Upstream, other: Upstream) -> Upstream {
    match (&one, &other) {
        (Upstream::At(first, _), Upstream::At(second, _)) if second < first => other,
        (Upstream::NoWriter, _) | (Upstream::At(..), Upstream::WithoutEventTime(_)) => other,
        _ => one,
    }
}

/// Like [`slowest_writer`], for the lanes of this shard.
pub fn slowest_local_writer(db: &Database, topic: &TopicName) -> Upstream {
    slowest_local_among(db, topic, &|_| true)
}

fn slowest_local_among(
    db: &Database,
    topic: &TopicName,
    counts: &dyn Fn(LaneId) -> bool,
) -> Upstream {
    let catalog = db.views.catalog();
    let mut slowest = None::<(Timestamp, &DeploymentName)>;
    for name in writers(&catalog, topic) {
        let Some((record, version)) = catalog.deployment(name).zip(catalog.active_version(name))
        else {
            continue;
        };
        if !record.shards.contains(&db.shard()) {
            continue;
        }
        let stream = version.settings.stream().filter(|stream| !stream.event_time.is_none());
        let Some(timers) = stream.and_then(|stream| catalog.topic(&stream.timers)) else {
            return Upstream::WithoutEventTime(name.clone());
        };
        let lanes =
            timers.local_partitions().map(|source| LaneId { deployment: record.id, source });
        for lane in lanes.filter(|lane| counts(*lane)) {
            let cursor = db.views.cursor(lane);
            let progress = cursor.and_then(|cursor| cursor.record.stream);
            let watermark = progress.map_or(Timestamp::ZERO, |progress| progress.output_watermark);
            slowest = Some(slowest.map_or((watermark, name), |other| other.min((watermark, name))));
        }
    }
    slowest.map_or(Upstream::NoWriter, |(watermark, name)| Upstream::At(watermark, name.clone()))
}

/// Whether a stream module of any shard takes its watermark from the writers of a topic.
pub fn is_followed(db: &Database, topic: &TopicName) -> bool {
    let catalog = db.views.catalog();
    catalog.readers_of(topic).any(|(_, reader)| follows_upstream(reader))
}
