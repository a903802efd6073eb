//! Runs repairs, and reads their corrections.

use futures_util::future::BoxFuture;
use logmill_client::{ConsumedRecord, SubscribeOptions};
use logmill_model::{Correction, CorrectionKind, Record, RequestCorrection, StartPosition};
use logmill_wire::{
    RepairChoices, RepairSummary, ReplayDescription, ReplayId, ReplayMode, ReplayRequest,
    ReplayState,
};
use serde_json::Value;

use crate::{Broker, Connector, read_all, text, until};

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

    /// The corrections of a topic, each as `add VALUE`, `retract VALUE` or `replace OLD with NEW`. A replacement that changes
    /// only the place of its record is `move VALUE`. Content that is no longer retained is `?`.
    pub async fn corrections(&self, topic: &str) -> Vec<String> {
        let records = self.corrections_records(topic).await;
        records.iter().map(|consumed| describe(&consumed.record)).collect()
    }

    /// The corrections of a deployment's HTTP requests, each as `retract` or `add`, a space and the body.
    pub async fn request_corrections(&self, name: &str) -> Vec<String> {
        let mut described = Vec::new();
        for consumed in self.corrections_records(&format!("{name}.requests")).await {
            let RequestCorrection { kind, content, .. } =
                RequestCorrection::from_record(&consumed.record).unwrap();
            described.push(format!("{kind} {}", content.as_ref().map_or("?", text)));
        }
        described
    }

    async fn corrections_records(&self, corrected: &str) -> Vec<ConsumedRecord> {
        let topic = format!("{corrected}.corrections");
        if !self.has_topic(&topic).await {
            return Vec::new();
        }
        read_all(&self.client().await, &topic).await
    }

    /// The corrected view of a topic. The records of each partition are in their order.
    pub async fn corrected_records(&self, topic: &str) -> Vec<ConsumedRecord> {
        let options = SubscribeOptions::new(topic.parse().unwrap()).corrected();
        let mut view = self.client().await.subscribe(options).await.unwrap();
        let mut records = Vec::new();
        while let Some(record) = view.next().await {
            records.push(record.unwrap());
        }
        records
    }

    /// The values in the corrected view of a topic, in the order of each partition.
    pub async fn corrected_in_order(&self, topic: &str) -> Vec<String> {
        let records = self.corrected_records(topic).await;
        records.iter().map(|consumed| text(&consumed.record).to_owned()).collect()
    }

    /// The sorted values in the corrected view of a topic.
    pub async fn corrected(&self, topic: &str) -> Vec<String> {
        let mut values = self.corrected_in_order(topic).await;
        values.sort();
        values
    }
}

impl Broker {
    /// Runs a command that repairs a pipeline, and kills the broker and the command once it has begun to repair a stage.
    pub async fn kill_during_repair(self, line: &str, stage: &str) {
        let admin = self.admin().await;
        let last_repair = async || {
            let replays = admin.replays().await.unwrap().into_iter();
            replays
                .filter(|replay| replay.name.as_str() == stage)
                .max_by_key(|replay| replay.replay)
        };
        let earlier = last_repair().await.map(|replay| replay.replay);
        // Either the preview or the confirmed part is interrupted.
        let waits_for_confirmation = earlier.is_some_and(|replay| replay.0.is_multiple_of(2));
        let has_begun = async || {
            let replay = last_repair().await.filter(|replay| Some(replay.replay) != earlier)?;
            (!waits_for_confirmation || replay.choices.is_some() || replay.state.has_ended())
                .then_some(())
        };
        tokio::select! {
            result = self.run(line) => drop(result.ok()),
            () = until("the repair has begun", has_begun) => {}
        }
        self.kill().await;
    }
}

fn describe(record: &Record) -> String {
    let Correction { kind, content, old_value, .. } = Correction::from_record(record).unwrap();
    let value = content.as_ref().map_or("?", text);
    let old = old_value.as_deref().map_or_else(|| "?".into(), String::from_utf8_lossy);
    match kind {
        CorrectionKind::Replace if old == value => format!("move {value}"),
        CorrectionKind::Replace => format!("replace {old} with {value}"),
        CorrectionKind::Add | CorrectionKind::Retract => format!("{kind} {value}"),
    }
}
