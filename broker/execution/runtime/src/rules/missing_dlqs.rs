//! Gets a dead-letter topic for a binding that was stored without one.
//!
//! Such a binding stays as it is until it cannot decide a record. The writer of that record then
//! waits while the engine, which alone changes the catalog, adds the topic.

use std::sync::Arc;
use std::time::Duration;

use logmill_model::{DeploymentName, PartitionId};
use tokio::sync::{Mutex, mpsc};

use super::Rules;
use super::table::RoutingTable;
use crate::Error;

/// How long a write waits for a dead-letter topic before it fails with an error that is retried.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// The most requests that wait for the engine.
const REQUESTS_MAX: usize = 16;

/// The channel of the names of the bindings that need their dead-letter topics.
pub(super) struct MissingDlqs {
    sender: mpsc::Sender<DeploymentName>,
    receiver: Mutex<mpsc::Receiver<DeploymentName>>,
}

impl MissingDlqs {
    pub(super) fn new() -> Self {
        let (sender, receiver) = mpsc::channel(REQUESTS_MAX);
        Self { sender, receiver: Mutex::new(receiver) }
    }
}

impl Rules {
    /// Waits until a binding needs the dead-letter topic that it lacks, and returns its name. Cancel
    /// safe.
    pub async fn next_missing_dlq(&self) -> DeploymentName {
        let name = self.missing_dlqs.receiver.lock().await.recv().await;
        name.expect("the sender lives as long as the receiver")
    }

    /// Requests the dead-letter topic of `binding`, and returns the first table in which that no
    /// longer waits for it.
    pub(super) async fn add_dlq(
        &self,
        binding: DeploymentName,
    ) -> Result<Arc<RoutingTable>, Error> {
        let mut changes = self.db.views.watch(PartitionId::CATALOG);
        let added = async {
            self.missing_dlqs.sender.send(binding.clone()).await.ok()?;
            loop {
                let table = self.table();
                if table.catalog.addable_binding_dlq(&binding).is_none() {
                    return Some(table);
                }
                changes.changed().await.ok()?;
            }
        };
        let table = tokio::time::timeout(WAIT_MAX, added).await.ok().flatten();
        table.ok_or_else(|| Error::RouterNotReady {
            deployment: binding,
            state: "waiting for a dead-letter topic; if this lasts, give it one with --dlq"
                .to_owned(),
        })
    }
}
