//! Starts, awaits and confirms replays for the language bindings.
//!
//! A *replay* runs a deployment's module over past records again. A *repair* is a replay whose
//! results are applied once it is confirmed.

use std::collections::BTreeSet;
use std::time::Duration;

use logmill_client::{
    Admin, DeploymentName, RepairChoices, RepairImpact, ReplayDescription, ReplayId, ReplayMode,
    ReplayRequest, StartPosition,
};
use serde::Deserialize;

use crate::value::map;
use crate::{Result, Value};

/// The time between two queries of a replay's state while waiting for it.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The arguments for starting a replay. Most are the fields of [`ReplayRequest`].
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Start {
    name: DeploymentName,
    /// The position of the first record to replay, by default the earliest.
    start: Option<StartPosition>,
    /// The position at which the replay ends.
    end: Option<StartPosition>,
    #[serde(default)]
    mode: ReplayMode,
    version: Option<u32>,
    rate: Option<u64>,
    #[serde(default)]
    accept: BTreeSet<RepairImpact>,
    #[serde(default)]
    admit_late: bool,
    #[serde(default)]
    refetch: bool,
}

/// The arguments for confirming a repair.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Confirm {
    id: ReplayId,
    /// The harmful consequences of the repair that the caller accepts.
    #[serde(default)]
    accept: BTreeSet<RepairImpact>,
}

impl From<Start> for ReplayRequest {
    fn from(options: Start) -> Self {
        let Start { name, start, end, mode, version, rate, accept, admit_late, refetch } = options;
        Self {
            to: end,
            mode,
            version,
            rate,
            accept,
            admit_late,
            refetch,
            ..Self::new(name, start.unwrap_or(StartPosition::Earliest))
        }
    }
}

impl Confirm {
    pub(super) async fn run(self, admin: &Admin) -> Result {
        let Self { id, accept } = self;
        Ok(describe(admin.confirm_repair(id, RepairChoices { accept }).await?))
    }
}

/// Waits until a replay has ended, is paused, or is a repair that awaits confirmation. Returns its
/// description.
pub(super) async fn wait(admin: &Admin, id: ReplayId) -> Result {
    let admin = admin.clone().persistent();
    loop {
        let replay = admin.describe_replay(id, false).await?;
        if !replay.state.is_working() {
            return Ok(describe(replay));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Converts the description of a replay for the calling language.
pub(super) fn describe(replay: ReplayDescription) -> Value {
    let summary = replay.repair.clone().unwrap_or_default();
    let impacts = summary.impacts();
    let incomplete = summary.incomplete_reasons(replay.name.as_str());

    let repair = replay.repair.map(|summary| summary.counts).map(|counts| {
        map! {
            keys_added: counts.keys_added,
            keys_changed: counts.keys_changed,
            keys_removed: counts.keys_removed,
            outputs_added: counts.outputs_added,
            outputs_retracted: counts.outputs_retracted,
            requests_added: counts.requests_added,
            requests_retracted: counts.requests_retracted,
            dead_letters_closed: counts.dead_letters_closed,
            new_failures: counts.new_failures,
        }
    });

    map! {
        id: replay.replay.0,
        name: replay.name.as_str(),
        mode: replay.mode.to_string(),
        state: replay.state.to_string(),
        reason: replay.reason,
        records: replay.counts.records,
        skipped: replay.counts.skipped,
        differences: replay.counts.differences,
        topics: Value::list(replay.topics.iter().map(|topic| topic.as_str())),
        repair: repair,
        impacts: Value::list(impacts.iter().map(|(impact, _)| impact.as_str())),
        incomplete: Value::list(incomplete.iter().map(String::as_str)),
        later_stages: Value::list(summary.later_stages()),
    }
}
