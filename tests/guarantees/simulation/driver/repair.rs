//! Repairs among all other features. One whose effects the model cannot predict is canceled after its preview;
//! the scenarios `shards/repair.rs` and `shards/ledger.rs` apply those too, and check their results.

use std::time::Instant;

use logmill_model::{Offset, StartPosition};
use logmill_service::ops;
use logmill_tests::{DEADLINE, pause};
use logmill_wire::{
    DeadLetterStatus, RepairChoices, RepairCounts, ReplayDescription, ReplayId, ReplayMode,
    ReplayRequest, ReplayState, SkipReason,
};

use super::Driver;
use super::deployments::parsed;
use crate::broker::clock;
use crate::feature::Feature;
use crate::model::deployments::Letter;
use crate::model::lanes::LaneId;
use crate::model::stream::NAME;
use crate::operation::Kind;
use crate::violation::{Checked, ensure};

pub(crate) fn changes(described: &ReplayDescription) -> RepairCounts {
    described.repair.as_ref().map(|repair| repair.counts).unwrap_or_default()
}

/// Whether a repair lists the record of a dead letter as a failure that stands.
fn is_withheld(described: &ReplayDescription, letter: &Letter) -> bool {
    let skipped = described.repair.iter().flat_map(|repair| &repair.skipped);
    skipped.filter(|records| records.reason == SkipReason::Withheld).any(|records| {
        letter.lane == LaneId::Partition(records.partition)
            && records.offsets.iter().any(|range| range.contains(&Offset(letter.offset)))
    })
}

/// Whether a dry run or a repair has ended without finding a difference.
pub(crate) fn finds_nothing(described: &ReplayDescription) -> bool {
    described.state.has_finished()
        && described.counts.differences == 0
        && changes(described) == RepairCounts::default()
}

impl Driver {
    pub(super) async fn repair_consumer(&mut self, name: &str) -> Checked {
        let Some(spec) = self.spec(name).filter(|spec| spec.kind == Kind::Consumer) else {
            return Ok(());
        };
        let Some(preview) = self.preview_consumer(name).await? else { return Ok(()) };
        self.mark(spec.on, Feature::Repair);
        let deployment = &self.model.deployments[name];
        let counts = changes(&preview);
        if deployment.versions.len() == 1 && !deployment.has_edits {
            // It also closes the dead letters of records that are duplicates by now.
            let dead_letters_closed = if spec.claims { counts.dead_letters_closed } else { 0 };
            let expected = RepairCounts { dead_letters_closed, ..RepairCounts::default() };
            ensure!(
                counts == expected,
                "a repair with the same module changes nothing",
                "{preview:?}"
            );
        }
        let was_fixed = deployment.versions.values().any(|revision| revision % 2 == 1);
        let may_fail = was_fixed && !deployment.is_odd();
        ensure!(
            counts.new_failures == 0 || may_fail,
            "only a faulty revision fails anew",
            "{preview:?}"
        );
        self.check_standing_failures(name, &preview)?;
        if preview.state.has_finished() {
            return self.adopt_closed_letters(name, &preview).await;
        }

        let revives = counts.dead_letters_closed + counts.claims > 0;
        let lacks_letters =
            self.model.topics[spec.dlq].may_remove() && deployment.counts.dead_lettered > 0;
        // The model accounts for each stored record, and cannot predict new last values or dead letters.
        let requests = counts.requests_added + counts.requests_retracted;
        let writes =
            counts.new_failures + counts.dead_letters_updated + counts.last_values + requests;
        let replaces_delayed = counts.outputs_retracted > 0 && self.has_delayed_outputs(name);
        if writes > 0 || replaces_delayed || lacks_letters || (revives && spec.claims) {
            return self.cancel_repair(&preview).await;
        }
        self.apply_repair(preview.replay).await?;
        let verdicts = preview.counts.changes.iter().filter(|change| change.before != change.after);
        self.deployment(name).repaired_verdicts = verdicts.map(|change| change.records).sum();
        self.adopt_closed_letters(name, &preview).await?;
        // The next snapshot reads the state even if the deployment is paused.
        self.needs_audit = true;
        if let Some(again) = self.preview_consumer(name).await? {
            ensure!(finds_nothing(&again), "a repeated repair finds no difference", "{again:?}");
        }
        Ok(())
    }

    /// Checks that a repair lets failures stand only for reasons that the model knows too.
    fn check_standing_failures(&self, name: &str, preview: &ReplayDescription) -> Checked {
        let deployment = &self.model.deployments[name];
        let spec = deployment.spec;
        let remaining = preview.repair.as_ref().map(|repair| repair.remaining).unwrap_or_default();
        let has_group = !self.model.topics[spec.to].committed.is_empty();
        let has_reader = self.model.deployments.values().any(|other| other.spec.on == spec.to);
        ensure!(
            (remaining.withheld_for_requests == 0 || spec.http)
                && (remaining.withheld_for_readers == 0 || has_group || has_reader)
                && (remaining.probable_duplicates == 0 || spec.claims),
            "a failure stands only if its repair would need an action in the past",
            "{preview:?}"
        );
        Ok(())
    }

    /// `None` if the repair has failed for a documented reason.
    async fn preview_consumer(&self, name: &str) -> Checked<Option<ReplayDescription>> {
        let reason = match self.preview(name).await {
            Ok(preview) if preview.state != ReplayState::Failed => return Ok(Some(preview)),
            Ok(preview) => preview.reason.unwrap_or_default(),
            Err(violation) => violation.to_string(),
        };
        let deployment = &self.model.deployments[name];
        let may_lack_history = [deployment.spec.on, deployment.spec.dlq]
            .into_iter()
            .any(|topic| self.model.topics[topic].may_remove());
        // The right last value of a key is unknown if it has several writers.
        let may_change_last_values = self.model.topics[deployment.spec.to].policy.compact
            && (deployment.versions.len() > 1 || deployment.has_edits);
        ensure!(
            (may_lack_history && reason.contains("earliest possible start"))
                || (may_change_last_values && reason.contains("several lanes or deployments"))
                || (deployment.has_state_limit && reason.contains("state limit")),
            "a repair fails only for a documented reason",
            "{name}: {reason}"
        );
        Ok(None)
    }

    /// Confirms a repair, and follows it through the planned crash.
    async fn apply_repair(&mut self, replay: ReplayId) -> Checked {
        let choices = RepairChoices::default();
        // In a cluster, the request would wait for the shard that has stopped.
        if !self.model.layout.is_cluster() {
            self.arm_crash();
        }
        let confirmed =
            self.broker.call(ops::ReplayConfirm { replay, choices: choices.clone() }).await;
        let is_confirmed = self.unless_crashed(confirmed)?.is_some();
        self.crash_if_planned().await?;
        if !is_confirmed && self.wait_for_replay(replay).await?.state == ReplayState::Ready {
            self.broker.call(ops::ReplayConfirm { replay, choices: choices.clone() }).await?;
        }
        let described = self.wait_for_replay(replay).await?;
        ensure!(described.state.has_finished(), "a confirmed repair completes", "{described:?}");
        Ok(())
    }

    /// Lets the records take effect whose dead letters a repair has closed. The next snapshot checks the state.
    async fn adopt_closed_letters(&mut self, name: &str, preview: &ReplayDescription) -> Checked {
        let known = self.deployment(name).clone();
        if self.model.topics[known.spec.dlq].may_remove() {
            return Ok(());
        }
        let fixes_all = known.is_odd() && !self.model.topics[known.spec.on].may_remove();
        let is_acted_on = self.is_acted_on(known.spec.to);
        let mut closed = 0;
        for (position, letter) in &known.letters {
            let from = Offset(position.offset);
            let list = ops::DlqLs {
                name: parsed(name),
                partition: position.partition,
                from,
                to: Some(from.next()),
                max: 1,
            };
            let listed = self.broker.call(list).await?.dead_letters;
            let is_closed = listed.iter().any(|found| found.status == DeadLetterStatus::Redriven);
            let records =
                &self.model.topics[position.topic].partitions[position.partition as usize].records;
            let is_expired = records[&position.offset]
                .content
                .letter
                .as_ref()
                .is_some_and(|letter| letter.is_expired);
            let is_skipped = is_expired || letter.is_superseded || letter.lane == LaneId::Requests;
            let is_pending = known.lanes[&letter.lane].pending.contains_key(&letter.offset);
            let stands = is_withheld(preview, letter);
            let is_right = if is_closed {
                !is_skipped && !stands
            } else {
                is_skipped || is_pending || stands || !fixes_all
            };
            ensure!(
                is_right,
                "a repair closes the dead letters that it fixes",
                "{letter:?}: {listed:?}"
            );
            if is_closed {
                // A duplicate or a dropped record has no output.
                let has_output =
                    !known.spec.claims && letter.content.value.split(' ').nth(1) != Some("drop");
                ensure!(
                    !has_output || !is_acted_on,
                    "a failure stands if a reader would miss its output",
                    "{letter:?}: {preview:?}"
                );
                self.deployment(name).repair(*position, letter);
                closed += 1;
            }
        }
        let expected = changes(preview).dead_letters_closed;
        ensure!(closed == expected, "a preview counts the dead letters", "{closed} of {expected}");
        Ok(())
    }

    /// Whether outputs of a consumer still wait for their time. The value of an output names its deployment.
    fn has_delayed_outputs(&self, name: &str) -> bool {
        let tag = format!("/{name}.");
        self.model.timers.delayed.iter().any(|delayed| delayed.write.content.value.contains(&tag))
    }

    /// Whether a queue, a webhook or a binding reads a topic that gets only corrections from a repair.
    fn is_acted_on(&self, topic: usize) -> bool {
        let mut readers = self.model.deployments.values().filter(|other| other.spec.on == topic);
        !self.model.topics[topic].policy.compact
            && readers.any(|it| matches!(it.spec.kind, Kind::Queue | Kind::Webhook | Kind::Binding))
    }

    pub(super) async fn repair_stream(&mut self) -> Checked {
        let preview = self.preview(NAME).await?;
        // A call reports all its changes, so equal outputs mean equal state.
        let may_differ = self.stream().revision > 0 && preview.counts.differences > 0;
        self.mark_stream(Feature::Repair);
        if may_differ && preview.state == ReplayState::Ready {
            return self.cancel_repair(&preview).await;
        }
        let rule = "a repair with the same stream module changes nothing";
        ensure!(finds_nothing(&preview), rule, "{preview:?}");
        Ok(())
    }

    async fn preview(&self, name: &str) -> Checked<ReplayDescription> {
        let request = ReplayRequest {
            mode: ReplayMode::Repair,
            ..ReplayRequest::new(parsed(name), StartPosition::Earliest)
        };
        let started = self.broker.call(ops::ReplayStart(request)).await?;
        self.wait_for_replay(started.replay).await
    }

    async fn cancel_repair(&self, preview: &ReplayDescription) -> Checked {
        self.broker
            .call(ops::ReplaySet { replay: preview.replay, state: ReplayState::Canceled })
            .await?;
        Ok(())
    }

    /// Waits until a replay awaits confirmation or has ended.
    pub(super) async fn wait_for_replay(&self, replay: ReplayId) -> Checked<ReplayDescription> {
        let began = Instant::now();
        loop {
            let described = self.broker.call(ops::ReplayShow { replay, examples: true }).await?;
            if described.state == ReplayState::Ready || described.state.has_ended() {
                return Ok(described);
            }
            ensure!(began.elapsed() < DEADLINE, "a replay ends", "{described:?}");
            clock::skip(clock::TICK).await;
            pause(began.elapsed() / 8).await;
        }
    }
}
