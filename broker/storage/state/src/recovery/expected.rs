//! Derives what a log must contain from the other *objects* (files) that are stored next to it, so
//! that opening the log can detect missing data.
//!
//! For example, a snapshot names a commit that was durable, so a log that ends earlier has lost
//! acknowledged records.

use logmill_log::{ExpectedState, Objects};

use crate::module_objects::{self, digest_of};
use crate::views::snapshot::{self, Snapshot};

/// Returns what the log must contain, according to the snapshot and the modules that are stored
/// next to it.
pub async fn expected_state(objects: &dyn Objects) -> ExpectedState {
    expected_state_with(objects, snapshot::load(objects).await.as_ref()).await
}

/// Like [`expected_state`], with the snapshot already loaded; `None` if there is no valid one.
pub(crate) async fn expected_state_with(
    objects: &dyn Objects,
    snapshot: Option<&Snapshot>,
) -> ExpectedState {
    ExpectedState {
        catalog: snapshot.map(Snapshot::catalog).unwrap_or_default(),
        entry: snapshot.and_then(Snapshot::expected_entry),
        journal_proof: journal_proof(objects).await,
        ..ExpectedState::default()
    }
}

/// Returns the path of a stored snapshot or module, if there is any. Only a broker that had a log
/// writes those, so their presence proves that the log must exist.
async fn journal_proof(objects: &dyn Objects) -> Option<String> {
    for dir in [snapshot::DIRECTORY, module_objects::DIRECTORY] {
        // Errors are reported later, when the objects are needed.
        let names = objects.list(dir).await.unwrap_or_default();
        let is_ours = |name: &&String| **name == snapshot::NAME || digest_of(name).is_some();
        if let Some(name) = names.iter().find(is_ours) {
            return Some(format!("{dir}/{name}"));
        }
    }
    None
}
