//! The end of the demo: repairs the consumer's whole history, and checks what its readers end up with.

use std::collections::HashMap;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use logmill_client::{Admin, Client};
use logmill_model::{Correction, CorrectionKind, DeploymentName, StartPosition, TopicName};
use logmill_wire::{
    RepairChoices, ReplayDescription, ReplayId, ReplayMode, ReplayRequest, ReplayState,
};
use serde::Serialize;
use serde_json::Value;

use super::check;
use crate::Result;

/// Interval for polling the state of a repair.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The result of the repair.
#[derive(Debug, Serialize)]
pub(super) struct Repaired {
    /// The records that were replayed.
    pub(super) records: u64,
    /// The outputs that were retracted and added again with the right team.
    pub(super) corrected_outputs: u64,
    /// The topic with the corrections.
    pub(super) corrections: TopicName,
}

/// Repairs a deployment, and checks that its outputs with their corrections all name the `team`.
pub(super) async fn repair(client: &Client, name: &DeploymentName, team: &str) -> Result<Repaired> {
    let admin = client.admin();
    let all = ReplayRequest::new(name.clone(), StartPosition::Earliest);
    let id = admin.replay(ReplayRequest { mode: ReplayMode::Repair, ..all }).await?.replay;
    wait_for(&admin, id, ReplayState::Ready).await?;
    admin.confirm_repair(id, RepairChoices::default()).await?;
    let done = wait_for(&admin, id, ReplayState::Done).await?;

    let corrections = done.corrections_topic().context("the repair has no corrections")?.clone();
    let outputs = Vec::from_iter(admin.deployment(name.clone()).await?.settings.outputs().cloned());
    for (value, count) in corrected_values(client, &outputs, &corrections).await? {
        let output: Value = serde_json::from_slice(&value)?;
        ensure!(
            count == 0 || (count > 0 && output["team"] == team),
            "a wrong output is left: {output}"
        );
    }

    let corrected_outputs = done.repair.unwrap_or_default().counts.outputs_retracted;
    Ok(Repaired { records: done.counts.records, corrected_outputs, corrections })
}

/// Waits until the broker has stopped working on a repair, which must then be in this state.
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

/// How often a reader has each value once it has applied the corrections to the outputs.
async fn corrected_values(
    client: &Client,
    outputs: &[TopicName],
    corrections: &TopicName,
) -> Result<HashMap<Bytes, i64>> {
    let mut counts = HashMap::new();
    for topic in outputs {
        for value in
            check::read(client, topic).await?.into_iter().filter_map(|found| found.record.value)
        {
            *counts.entry(value).or_default() += 1;
        }
    }
    for found in check::read(client, corrections).await? {
        let correction =
            Correction::from_record(&found.record).context("a correction is invalid")?;
        if let Some(value) = correction.content.and_then(|record| record.value) {
            *counts.entry(value).or_default() +=
                if correction.kind == CorrectionKind::Add { 1 } else { -1 };
        }
    }
    Ok(counts)
}
