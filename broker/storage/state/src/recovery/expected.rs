//! Derives the expected state of a log from its objects. A snapshot names an entry that was
//! durable, so a log that ends earlier has lost acknowledged records.

use logmill_log::{ExpectedState, Objects};

use crate::module_objects::{self, digest_of};
use crate::views::snapshot::{self, Snapshot};

/// The state that the log must have, according to the objects next to it.
pub async fn expected_state(objects: &dyn Objects) -> ExpectedState {
    expected_state_with(objects, snapshot::load(objects).await.as_ref()).await
}

/// The same as [`expected_state`], with the snapshot already loaded.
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

/// A snapshot or a module: only a broker with a journal leaves one.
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
