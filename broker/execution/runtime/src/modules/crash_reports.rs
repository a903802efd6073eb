//! Crash reports: the records that modules were handling when a broker of a cluster crashed.
//!
//! A broker notes these records in its local in-flight file. By the time it restarts, another
//! broker owns its log. It therefore uploads the file's notes next to the log. The next broker to
//! open the log isolates these records as it would after its own crash, so one record cannot crash
//! every broker in turn.

use std::path::Path;

use bytes::Bytes;
use logmill_log::{Error, Objects};

use super::in_flight::{self, InFlight};

const DIRECTORY: &str = "crashes";

/// Uploads a crash report if the previous process with this data directory crashed. Call this
/// before the directory is used again.
///
/// # Errors
/// Fails if the report cannot be written. The next startup retries.
pub async fn report_crash(data_dir: &Path, objects: &dyn Objects) -> Result<(), Error> {
    let notes = in_flight::notes_after_crash(data_dir);
    if !notes.is_empty() {
        // Reports with the same notes are the same report.
        let name = format!("{DIRECTORY}/{:08x}", crc32c::crc32c(&notes));
        objects.put(&name, Bytes::from(notes)).await?;
        tracing::warn!("reported the records that were in flight when this broker crashed");
    }
    in_flight::remove(data_dir);
    Ok(())
}

/// Reads and deletes the crash reports of all brokers, and returns the records that they list.
pub async fn take(objects: &dyn Objects) -> InFlight {
    let mut found = InFlight::new();
    let report = |error: &Error| tracing::warn!(%error, "failed to collect a crash report");
    for name in objects.list(DIRECTORY).await.inspect_err(report).unwrap_or_default() {
        let name = format!("{DIRECTORY}/{name}");
        // An unreadable report is left for the next owner.
        if let Ok(Some(notes)) = objects.get(&name).await.inspect_err(report) {
            for (lane, ranges) in in_flight::decode_notes(&notes) {
                found.entry(lane).or_default().push(ranges);
            }
            // If this process crashes as well, it makes a report of its own.
            objects.delete(&name).await.unwrap_or_else(|error| report(&error));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use logmill_log::MemoryObjects;
    use logmill_model::{DeploymentId, LaneId, Offset, PartitionId, TopicId};

    use super::*;
    use crate::modules::in_flight::InFlightRanges;
    use crate::modules::in_flight::tests::crashed_with;

    #[tokio::test]
    async fn the_next_owner_gets_a_crash_report_once() {
        let data = tempfile::tempdir().unwrap();
        let objects = MemoryObjects::default();
        let source = PartitionId::new(TopicId(36), 3);
        let lane = LaneId { deployment: DeploymentId(7), source };
        let ranges = InFlightRanges { new: Offset(5)..Offset(9), ..InFlightRanges::default() };
        crashed_with(data.path(), lane, &ranges);
        for expected in [vec![(lane, vec![ranges])], vec![]] {
            report_crash(data.path(), &objects).await.unwrap();
            assert_eq!(take(&objects).await.into_iter().collect::<Vec<_>>(), expected);
        }
    }
}
