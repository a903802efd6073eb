//! Consumers: the verdicts and outputs of `tests/guests/simulated`, state, claims and replays.

use std::collections::BTreeMap;

use logmill_wire::{
    ReplayDescription, ReplayId, ReplayOutcome, ReplayState, TracedDecision, TracedVerdict,
};

use super::Model;
use super::lanes::{Attempt, Entry, LaneId, Outcome};
use super::timers::Delayed;
use super::topics::Content;
use super::writes::{Cause, Write};
use crate::feature::Feature;
use crate::operation::{CLAIM_MS, DELAY_MS, STATE_KEYS};
use crate::violation::{Checked, ensure};

#[derive(Clone)]
pub(crate) struct Replay {
    pub(crate) id: ReplayId,
    pub(crate) name: String,
}

impl Model {
    pub(super) fn call_module(&mut self, attempt: &Attempt<'_>) -> Checked<Outcome> {
        let Attempt { name, spec, lane, offset, entry, decision } = attempt;
        self.check_turn(name, *lane, *offset)?;
        self.exercised.mark(spec.on, Feature::Modules);
        let deployment = self.deployments.get_mut(*name).unwrap();
        ensure!(
            (decision.version, decision.attempt) == (deployment.version, entry.failures + 1),
            "the active version makes the next attempt",
            "{}",
            attempt.describe()
        );
        let claim = entry.content.identity(self.layout).filter(|_| spec.claims);
        // An attempt that fails claims nothing, so another lane may claim its key before it is stored.
        let has_failed =
            matches!(decision.verdict, TracedVerdict::Retry | TracedVerdict::DeadLetter);
        let is_seen =
            claim.as_ref().and_then(|key| deployment.claims.get(key)).is_some_and(|(ms, by)| {
                let is_concurrent = *ms == self.now_ms && by != lane;
                ms + CLAIM_MS > entry.entered_ms && !(has_failed && is_concurrent)
            });
        if is_seen {
            self.exercised.mark(spec.on, Feature::Claims);
            return Ok(Outcome::Dropped);
        }
        let outcome = match entry.content.value.split(' ').nth(1) {
            Some("drop") => Outcome::Dropped,
            _ if deployment.is_odd() => Outcome::Done,
            Some("reject") => return Ok(Outcome::Rejected),
            Some("fail") => return Ok(Outcome::Failed),
            Some("flaky") if entry.failures == 0 => return Ok(Outcome::Failed),
            _ => Outcome::Done,
        };
        deployment.claims.extend(claim.map(|key| (key, (self.now_ms, *lane))));
        if outcome == Outcome::Done {
            let mut count = 0;
            if spec.state {
                self.exercised.mark(spec.on, Feature::State);
                let has_limit = deployment.has_state_limit;
                let keys = &mut deployment.lane(*lane).state;
                ensure!(
                    !has_limit || keys.len() < STATE_KEYS || keys.contains_key(&entry.content.key),
                    "a lane halts at its state limit",
                    "{}",
                    attempt.describe()
                );
                let state = keys.entry(entry.content.key.clone()).or_default();
                *state += 1;
                count = *state;
            }
            self.emit(name, decision, entry, count);
        }
        Ok(outcome)
    }

    /// Expects the outputs and requests of a record that is done.
    fn emit(&mut self, name: &str, decision: &TracedDecision, source: &Entry, count: u64) {
        let input = &source.content;
        let deployment = self.deployments.get_mut(name).unwrap();
        let spec = deployment.spec;
        let mut words = input.value.splitn(3, ' ');
        let id = words.next().unwrap_or_default();
        let verb = words.next().unwrap_or_default();
        let rest = words.next().map(|rest| format!(" {rest}")).unwrap_or_default();
        let TracedDecision { partition, offset, .. } = decision;
        let revision = deployment.revision;
        let output = |index: u32| {
            let content = Content {
                key: input.key.clone(),
                value: format!("{id}/{name}.{revision}@{partition}.{offset}#{index}{rest}"),
                idempotency_key: input.idempotency_key.clone(),
                data: input.data,
                count: Some(count),
                ..Content::default()
            };
            Write {
                is_exempt: true,
                sequence: Some(format!("{name}/{partition}/{}", input.key)),
                ..Write::new(spec.to, content, Cause::Output)
            }
        };
        let mut first = output(0);
        match verb {
            "call" if spec.http => {
                let Content { key, value, .. } = first.content;
                let content = Content { key, value, ..Content::default() };
                let entry =
                    Entry { is_repeated: source.is_repeated, ..Entry::new(content, self.now_ms) };
                let offset = deployment.requests;
                deployment.requests += 1;
                deployment.lane(LaneId::Requests).add(offset, entry);
            }
            "fan" => self.writes.extend([first, output(1)]),
            "rekey" => {
                first.content.idempotency_key = Some("own".to_owned());
                first.is_exempt = false;
                self.writes.push(first);
            }
            "later" => {
                let write = Write { sequence: None, cause: Cause::Delayed, ..first };
                self.timers.delayed.push(Delayed {
                    write,
                    due_ms: self.now_ms + DELAY_MS,
                    id: None,
                });
            }
            _ => self.writes.push(first),
        }
    }

    pub(super) fn check_state(&self, name: &str, found: &BTreeMap<(u32, String), u64>) -> Checked {
        let mut expected = BTreeMap::new();
        for (id, lane) in &self.deployments[name].lanes {
            if let LaneId::Partition(partition) = id {
                expected.extend(
                    lane.state.iter().map(|(key, count)| ((*partition, key.clone()), *count)),
                );
            }
        }
        ensure!(
            *found == expected,
            "module state is exact",
            "{name}: {found:?} instead of {expected:?}"
        );
        Ok(())
    }

    pub(super) fn observe_replay(&mut self, described: Option<&ReplayDescription>) -> Checked {
        let Some(described) = described.filter(|described| described.state.has_ended()) else {
            return Ok(());
        };
        let Replay { name, .. } = self.replay.take().unwrap();
        let deployment = &self.deployments[&name];
        let source = &self.topics[deployment.spec.on];
        ensure!(
            described.state == ReplayState::Done
                || source.had_retention
                || source.removed_processed,
            "a replay completes",
            "{described:?}"
        );
        let is_complete = !self.topics.iter().any(super::Topic::may_remove);
        ensure!(
            !deployment.is_reproducible || !is_complete || described.counts.differences == 0,
            "a replay of the same module decides the same",
            "{:?}",
            described.examples
        );
        for difference in &described.examples {
            let records = &source.partitions[difference.partition as usize].records;
            let verb = records[&difference.offset.unwrap().0].content.value.split(' ').nth(1);
            let calls = deployment.spec.http && verb == Some("call");
            let shows_request = |outcome: &ReplayOutcome| {
                outcome.verdict.verdict != Some(TracedVerdict::Done)
                    || outcome.outputs.iter().any(|output| output.topic.as_str() == "_requests")
            };
            ensure!(
                !calls || (shows_request(&difference.before) && shows_request(&difference.after)),
                "a difference shows the HTTP request",
                "{difference:?}"
            );
        }
        if described.counts.records > 0 {
            self.exercised.mark(deployment.spec.on, Feature::Replay);
        }
        Ok(())
    }

    pub(super) fn check_replay_idle(&self) -> Checked {
        let running = self.replay.as_ref().map(|replay| &replay.name);
        ensure!(running.is_none(), "a replay ends", "of {running:?}");
        Ok(())
    }
}
