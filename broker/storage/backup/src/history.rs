//! What a log remembers about its own backups.

use logmill_model::Timestamp;
use serde::{Deserialize, Serialize};

use crate::Upload;

/// The most series that a history has. The one that was used least recently is forgotten.
const SERIES_MAX: usize = 100;

/// The series that a log has written. It is stored next to the log, and **is not part of any
/// backup**. Losing it is safe: the next backup begins a new series.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct History {
    /// Where the log is. A copy of the log's files has this history too, but is somewhere else.
    pub(crate) home: String,
    /// The series, with the most recently used last.
    series: Vec<OwnSeries>,
}

/// A series that the log has written to.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct OwnSeries {
    id: String,
    /// The repository, as it was last named.
    repository: String,
    /// The names that its newest generation can have: that of the last backup that was begun, and
    /// that of the generation before it, in case that backup has failed.
    newest: Vec<String>,
    /// When its last successful backup began.
    completed_ts: Option<Timestamp>,
}

impl History {
    /// Creates the history of the log at `home`, which has made no backup.
    #[must_use]
    pub fn new(home: &str) -> Self {
        Self { home: home.to_owned(), series: Vec::new() }
    }

    /// Decodes the result of [`encode`](Self::encode), for the log at `home`.
    ///
    /// # Errors
    /// The reason why the history cannot be used: it is damaged, or belongs to a log elsewhere.
    pub fn decode(json: &[u8], home: &str) -> Result<Self, String> {
        match serde_json::from_slice::<Self>(json) {
            Ok(history) if history.home == home => Ok(history),
            Ok(other) => Err(format!("the log was copied or moved from {}", other.home)),
            Err(error) => Err(format!("the backup history is damaged: {error}")),
        }
    }

    /// Encodes the history as JSON.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("it has plain fields")
    }

    /// Notes that a backup has begun. Store the history before [finishing](Upload::finish) it.
    pub fn begin(&mut self, upload: &Upload) {
        let position = self.series.iter().position(|own| own.id == upload.series());
        let earlier = position.map(|position| self.series.remove(position));
        self.series.push(OwnSeries {
            id: upload.series().to_owned(),
            repository: upload.place().to_owned(),
            newest: upload.possible_newest(),
            completed_ts: earlier.and_then(|own| own.completed_ts),
        });

        let excess = self.series.len().saturating_sub(SERIES_MAX);
        self.series.drain(..excess);
    }

    /// Notes that the backup that has begun last, at the time `created`, is complete.
    pub fn complete(&mut self, created: Timestamp) {
        if let Some(own) = self.series.last_mut() {
            own.completed_ts = Some(created);
        }
    }

    /// Returns when the last successful backup to this repository began, or to any for `None`.
    #[must_use]
    pub fn last_completed(&self, repository: Option<&str>) -> Option<Timestamp> {
        let is_selected = |own: &&OwnSeries| repository.is_none_or(|place| place == own.repository);
        self.series.iter().filter(is_selected).filter_map(|own| own.completed_ts).max()
    }

    /// Lists the IDs of the log's series, the most recently used first.
    pub(crate) fn series(&self) -> impl Iterator<Item = &str> {
        self.series.iter().rev().map(|own| own.id.as_str())
    }

    /// Returns whether the log has written this generation, as the newest of its series.
    pub(crate) fn has_written(&self, generation: &crate::Generation) -> bool {
        let mut own = self.series.iter().filter(|own| own.id == generation.series);
        own.any(|own| own.newest.contains(&generation.name))
    }
}
