//! Passes watermarks from stream modules to those that read their outputs.
//!
//! Each commit of a lane has its output watermark, in the same commit as the outputs before it. So a reader
//! that notes the writers' lowest watermark, and then the end of its partition, has reached that watermark
//! once it has read up to that end.

use logmill_model::{DeploymentName, EventTime, LaneId, Timestamp, TopicName};
use logmill_state::database::Database;
use logmill_state::views::catalog::Catalog;

/// The watermark of the deployments that write to a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Upstream {
    /// The lowest output watermark, and its deployment.
    At(Timestamp, DeploymentName),
    /// This writer has no watermark.
    WithoutEventTime(DeploymentName),
    NoWriter,
}

/// Finds the deployment that holds the upstream watermark of a topic.
pub(crate) fn slowest_writer(db: &Database, topic: &TopicName) -> Upstream {
    let catalog = db.views.catalog();
    let mut slowest = None::<(Timestamp, &DeploymentName)>;
    for (name, record) in catalog.deployments() {
        let Some(version) = catalog.active_version(name) else { continue };
        if !version.settings.outputs().any(|output| output == topic) {
            continue;
        }
        let stream = version.settings.stream().filter(|stream| !stream.event_time.is_none());
        let Some(timers) = stream.and_then(|stream| catalog.topic(&stream.timers)) else {
            return Upstream::WithoutEventTime(name.clone());
        };
        for source in timers.partition_ids() {
            let cursor = db.views.cursor(LaneId { deployment: record.id, source });
            let progress = cursor.and_then(|cursor| cursor.record.stream);
            let watermark = progress.map_or(Timestamp::ZERO, |progress| progress.output_watermark);
            slowest = Some(slowest.map_or((watermark, name), |other| other.min((watermark, name))));
        }
    }
    slowest.map_or(Upstream::NoWriter, |(watermark, name)| Upstream::At(watermark, name.clone()))
}

/// Whether another deployment follows the output watermark of this one.
pub(crate) fn has_downstream(catalog: &Catalog, name: &DeploymentName) -> bool {
    let Some(writer) = catalog.active_version(name) else { return false };
    let mut readers = catalog.deployments().filter_map(|(name, _)| catalog.active_version(name));
    readers.any(|reader| {
        reader.settings.stream().is_some_and(|stream| stream.event_time == EventTime::Upstream)
            && writer.settings.outputs().any(|output| reader.settings.on.contains(output))
    })
}
