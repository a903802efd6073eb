//! The end of the demo: repairs the consumer's whole history, and checks what its readers end up
//! with.
//!
//! A *repair* runs the fixed module again on past records, and writes *corrections* for the outputs
//! that differ. A topic's *corrected view* is its records with those applied.

use std::time::Duration;

use anyhow::ensure;
use logmill_client::{Admin, Client, SubscribeOptions};
use logmill_model::{DeploymentName, StartPosition, TopicName};
use logmill_wire::{
    RepairChoices, ReplayDescription, ReplayId, ReplayMode, ReplayRequest, ReplayState,
};
use serde::Serialize;
use serde_json::Value;

use crate::Result;

/// Interval for polling the state of a repair.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The result of the repair.
#[derive(Debug, Serialize)]
pub(super) struct Repaired {
    /// The number of records that were replayed.
    pub(super) records: u64,
    /// The number of outputs that the repair has replaced, because their field `team` was wrong.
    pub(super) corrected_outputs: u64,
    /// The topics with the corrections.
    pub(super) corrections: Vec<TopicName>,
}

/// Repairs a deployment, and checks that the corrected views of its outputs all name the `team`.
pub(super) async fn repair(client: &Client, name: &DeploymentName, team: &str) -> Result<Repaired> {
    let admin = client.admin();
    let all = ReplayRequest::new(name.clone(), StartPosition::Earliest);
    let id = admin.replay(ReplayRequest { mode: ReplayMode::Repair, ..all }).await?.replay;
    wait_for(&admin, id, ReplayState::Ready).await?;
    admin.confirm_repair(id, RepairChoices::default()).await?;
    let done = wait_for(&admin, id, ReplayState::Done).await?;

    let settings = admin.deployment(name.clone()).await?.settings;
    for topic in settings.outputs() {
        let mut corrected =
            client.subscribe(SubscribeOptions::new(topic.clone()).corrected()).await?;
        while let Some(found) = corrected.next().await {
            // An alert has no value.
            let Some(value) = found?.record.value else { continue };
            let output: Value = serde_json::from_slice(&value)?;
            ensure!(output["team"] == team, "a wrong output is left: {output}");
        }
    }

    let corrections = Vec::from_iter(done.corrections_topics().into_iter().cloned());
    ensure!(!corrections.is_empty(), "the repair has no corrections");
    let corrected_outputs = done.repair.unwrap_or_default().counts.outputs_retracted;
    Ok(Repaired { records: done.counts.records, corrected_outputs, corrections })
}

/// Waits until the broker has stopped working on a repair. Fails unless that is then in the state
/// `expected`.
async fn wait_for(admin: &Admin, id: ReplayId, expected: ReplayState) -> Result<ReplayDescription> {
    loop {
        let replay = admin.describe_replay(id, false).await?;
        if !replay.state.is_working() {
            let reason = replay.reason.as_deref().unwrap_or_default();
            ensure!(replay.state == expected, "the repair is {}: {reason}", replay.state);
            return Ok(replay);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
