//! Runs repairs, and reads their corrections.

use std::collections::BTreeMap;

use futures_util::future::BoxFuture;
use logmill_model::{Correction, Record, StartPosition};
use logmill_wire::{
    RepairChoices, RepairSummary, ReplayDescription, ReplayId, ReplayMode, ReplayRequest,
    ReplayState,
};
use serde_json::Value;

use crate::{Connector, read_all, text, until};

impl Connector {
    /// Runs `logmill replay ARGUMENTS --apply --yes`, and returns the changes.
    pub async fn repair(&self, arguments: &str) -> RepairSummary {
        self.run_repair(format!("{arguments} --yes"), 0).await
    }

    /// Like [`repair`](Self::repair), for a repair that must end as incomplete.
    pub async fn incomplete_repair(&self, arguments: &str) -> RepairSummary {
        self.run_repair(format!("{arguments} --yes"), 4).await
    }

    /// Runs `logmill replay ARGUMENTS --apply --dry-run`, which must find differences.
    pub async fn preview_repair(&self, arguments: &str) -> RepairSummary {
        self.run_repair(format!("{arguments} --dry-run"), 3).await
    }

    /// Checks that a repair of a deployment's whole history finds no difference, and is complete.
    pub async fn assert_needs_no_repair(&self, name: &str) {
        self.run(&format!("replay {name} --from earliest --apply --dry-run")).await.ok();
    }

    /// Checks that a repair of a deployment's whole history finds no difference, but is incomplete. Returns its summary.
    pub async fn assert_stays_incomplete(&self, name: &str) -> RepairSummary {
        self.run_repair(format!("{name} --from earliest --dry-run"), 4).await
    }

    fn run_repair(&self, arguments: String, code: i32) -> BoxFuture<'_, RepairSummary> {
        Box::pin(async move {
            let result = self.run(&format!("replay {arguments} --apply -o json")).await;
            assert_eq!(result.code, Some(code), "{result}");
            let replay = ReplayId(result.json_line::<Value>()["replay"].as_u64().unwrap());
            let found = self.admin().await.describe_replay(replay, true).await.unwrap();
            found.repair.unwrap_or_else(|| panic!("no summary: {result}"))
        })
    }

    /// Starts a repair.
    pub async fn start_repair(&self, name: &str, from: StartPosition) -> ReplayId {
        let all = ReplayRequest::new(name.parse().unwrap(), from);
        let request = ReplayRequest { mode: ReplayMode::Repair, ..all };
        self.admin().await.replay(request).await.unwrap().replay
    }

    /// Starts a repair of a deployment's whole history, and waits until it can be confirmed.
    pub async fn prepare_repair(&self, name: &str) -> ReplayId {
        let replay = self.start_repair(name, StartPosition::Earliest).await;
        self.replay_reaches(replay, ReplayState::Ready).await.replay
    }

    /// Confirms a repair that has no impacts, without waiting for its end.
    pub async fn confirm_repair(&self, replay: ReplayId) {
        self.admin().await.confirm_repair(replay, RepairChoices::default()).await.unwrap();
    }

    /// Waits until a replay has this state. Panics if it ends in another.
    pub async fn replay_reaches(&self, replay: ReplayId, state: ReplayState) -> ReplayDescription {
        let admin = self.admin().await;
        until(&format!("replay {replay} is {state}"), async || {
            let found = admin.describe_replay(replay, false).await.unwrap();
            assert!(found.state == state || !found.state.has_ended(), "{found:?}");
            (found.state == state).then_some(found)
        })
        .await
    }

    /// The corrections of a deployment, each as `retract` or `add`, a space and the value or body.
    /// Content that is no longer retained is `?`.
    pub async fn corrections(&self, name: &str) -> Vec<String> {
        let topic = format!("{name}.corrections");
        if !self.has_topic(&topic).await {
            return Vec::new();
        }
        let records = read_all(&self.client().await, &topic).await;
        records.iter().map(|consumed| describe(&consumed.record)).collect()
    }

    /// The sorted values of a deployment's only destination, with its corrections applied.
    pub async fn corrected(&self, name: &str, topic: &str) -> Vec<String> {
        let mut counts = BTreeMap::<String, isize>::new();
        for value in self.values(topic).await {
            *counts.entry(value).or_default() += 1;
        }
        for correction in self.corrections(name).await {
            let (kind, value) = correction.split_once(' ').unwrap();
            *counts.entry(value.to_owned()).or_default() +=
                isize::from(kind == "add") - isize::from(kind == "retract");
        }
        let repeat = |(value, count): (String, isize)| {
            assert!(count >= 0, "{name} retracted {value:?} more often than it wrote it");
            vec![value; count.unsigned_abs()]
        };
        counts.into_iter().flat_map(repeat).collect()
    }
}

fn describe(record: &Record) -> String {
    let Correction { kind, content, .. } = Correction::from_record(record).unwrap();
    format!("{kind} {}", content.as_ref().map_or("?", text))
}
