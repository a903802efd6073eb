//! Operations on single records: leases and dead letters.

use logmill_model::{Offset, Right};
use logmill_service::{Queue, ops};
use logmill_tests::pause;
use logmill_wire::{
    DeadLetterEdit, DeadLetterStatus, Disposition, LeaseDescription, Mode, SettleOutcome,
};

use std::time::{Duration, Instant};

use super::Driver;
use super::deployments::parsed;
use crate::feature::Feature;
use crate::model::deployments::Letter;
use crate::model::queues::{Poll, Standing, worker_name};
use crate::model::topics::{Content, Position};
use crate::model::writes::{Cause, Write};
use crate::operation::{Answer, Kind, LEASE_MS, Leases, SESSION_WORKER};
use crate::violation::{Checked, ensure};

impl Driver {
    pub(super) fn queue(&self, name: &str) -> Checked<Queue> {
        Ok(self.broker.caller.queues().open(parsed(name), Some(Right::Consume))?)
    }

    pub(super) async fn receive(
        &mut self,
        name: &str,
        max: u32,
        worker: u32,
        key_runs: bool,
    ) -> Checked {
        if self.spec(name).is_none_or(|spec| spec.kind != Kind::Queue) {
            return Ok(());
        }
        let now_ms = self.model.now_ms;
        self.deployment(name).used_ms = now_ms;
        let began = Instant::now();
        loop {
            let polled = if worker == SESSION_WORKER {
                let Some(polled) = Box::pin(self.deliver(name, max)).await? else { return Ok(()) };
                polled
            } else {
                let mut queue = self.queue(name)?;
                queue.worker = Some(worker_name(worker));
                queue.key_runs = key_runs;
                queue.receive(max, 0, None).await?
            };
            let first = self.deployment(name).tickets.len();
            let poll = Poll { worker, run: key_runs.then_some(first) };
            for (id, queued) in &polled.records {
                let lease = LeaseDescription {
                    id: *id,
                    attempt: queued.attempt,
                    offset: queued.offset,
                    append_ts: queued.append_ts,
                };
                self.model.lease(
                    name,
                    polled.partition,
                    &lease,
                    poll,
                    &Content::from(&queued.record).value,
                )?;
            }
            if key_runs {
                self.model.check_runs_complete(name, first, max as usize);
            }
            if !polled.records.is_empty() {
                return Ok(());
            }
            match self.model.check_empty(name) {
                // The lane may be starting, or the record may just have been removed.
                Err(_) if began.elapsed() < self.patience => pause(Duration::from_millis(1)).await,
                empty => return empty,
            }
            self.settle().await?;
        }
    }

    pub(super) async fn release(&mut self, name: &str, only: Leases) -> Checked {
        let Some(spec) = self.spec(name).filter(|spec| spec.kind == Kind::Queue) else {
            return Ok(());
        };
        let listed = self.broker.leases(name, only).await?;
        let release =
            ops::QueueRelease { queue: parsed(name), only: only.into(), mode: Mode::Force };
        let released = self.broker.call(release).await?.released;
        if released > 0 {
            self.mark(spec.on, Feature::Release);
        }
        self.model.release(name, only, &listed, released)
    }

    /// The indexes of the leases that have not ended.
    fn current_tickets(&self, name: &str) -> Vec<usize> {
        let all = 0..self.model.deployments[name].tickets.len();
        all.filter(|ticket| self.model.standing(name, *ticket) == Standing::Current).collect()
    }

    pub(super) async fn answer(
        &mut self,
        name: &str,
        lease: usize,
        late: bool,
        answer: Answer,
    ) -> Checked {
        let Some(queue) = self.model.deployments.get(name) else { return Ok(()) };
        let tickets =
            if late { (0..queue.tickets.len()).collect() } else { self.current_tickets(name) };
        let Some(&ticket) = tickets.iter().rev().cycle().nth(lease) else { return Ok(()) };
        if answer == Answer::Extend && queue.tickets[ticket].is_of_session() {
            return Ok(());
        }
        // The others leave no decision, from which the model could learn an unknown outcome. The end of a session
        // leaves one that it could mistake for that.
        if !matches!(answer, Answer::Release | Answer::Extend) && !queue.has_session {
            self.arm_crash();
        }
        self.settle_ticket(name, ticket, answer).await
    }

    pub(super) async fn ack_all(&mut self, name: &str) -> Checked {
        if self.spec(name).is_some() {
            for ticket in self.current_tickets(name) {
                self.settle_ticket(name, ticket, Answer::Ack).await?;
            }
        }
        Ok(())
    }

    async fn settle_ticket(&mut self, name: &str, ticket: usize, answer: Answer) -> Checked {
        let disposition = match answer {
            Answer::Ack => Disposition::Ack,
            Answer::Retry => Disposition::Retry { after_ms: None, reason: "scripted".to_owned() },
            Answer::Reject => Disposition::Reject { reason: "scripted".to_owned() },
            Answer::Release => Disposition::Release,
            Answer::Extend => Disposition::Extend { lease_ms: LEASE_MS },
        };
        let id = self.deployment(name).tickets[ticket].id;
        let answers = vec![(id, disposition)];
        let session =
            self.sessions.get_mut(name).filter(|session| session.unsettled.contains(&ticket));
        let outcomes = match session {
            Some(session) => {
                let outcomes = Box::pin(session.handle.settle(answers)).await?;
                if !matches!(outcomes[..], [SettleOutcome::Failed(_)]) {
                    session.unsettled.remove(&ticket);
                }
                Ok(outcomes)
            }
            None => self.queue(name)?.settle(answers).await,
        };
        let outcome = self.unless_crashed(outcomes)?.and_then(|mut outcomes| outcomes.pop());
        let has_crashed = self.has_stopped();
        let outcome = outcome.filter(|outcome| *outcome == SettleOutcome::Done || !has_crashed);
        self.model.answer(name, ticket, answer, outcome.as_ref())
    }

    /// Chooses an open dead letter. Returns its index, and whether retention or compaction may remove it.
    fn letter(&self, name: &str, number: usize) -> Option<(usize, Position, Letter, bool)> {
        let letters = &self.model.deployments.get(name)?.letters;
        let index = number.checked_rem(letters.len())?;
        let (position, letter) = letters[index].clone();
        Some((index, position, letter, self.model.topics[position.topic].may_remove()))
    }

    pub(super) async fn redrive(&mut self, name: &str, number: usize) -> Checked {
        let Some((index, position, letter, may_vanish)) = self.letter(name, number) else {
            return Ok(());
        };
        let redrive = |force| ops::DlqRedrive {
            name: parsed(name),
            partition: position.partition,
            offsets: vec![Offset(position.offset)],
            mode: Mode::Force,
            force,
            reason: None,
            // The model knows which claims have expired, and so what such a redrive does.
            accept: [logmill_wire::RepairImpact::ProbableDuplicates].into(),
            changed_calls: None,
        };
        let mut marked = self.broker.call(redrive(false)).await?;
        if marked.skipped.iter().any(|skipped| skipped.why.contains("--force")) {
            ensure!(
                self.deployment(name).lane(letter.lane).was_sought,
                "only a seek makes a dead letter uncertain",
                "{letter:?}: {marked:?}"
            );
            // The model decides, as an operator would.
            if letter.is_superseded {
                return Ok(());
            }
            marked = self.broker.call(redrive(true)).await?;
        }
        let is_halted = self.is_lost(name).await?;
        let now_ms = self.model.now_ms;
        let deployment = self.deployment(name);
        let source = deployment.spec.on;
        let is_pending = deployment.lane(letter.lane).pending.contains_key(&letter.offset);
        if marked.superseded > 0 {
            ensure!(
                letter.is_superseded,
                "a redrive closes only superseded dead letters",
                "{letter:?}: {marked:?}"
            );
            deployment.letters.remove(index);
            return Ok(());
        }
        if marked.marked == 0 {
            ensure!(
                is_pending || is_halted || may_vanish,
                "an open dead letter can be redriven",
                "{letter:?}: {marked:?}"
            );
            return Ok(());
        }
        ensure!(!letter.is_superseded, "a superseded dead letter is not redriven", "{letter:?}");
        deployment.redrive(index, now_ms);
        self.mark(source, Feature::Redrive);
        self.mark(position.topic, Feature::Redrive);
        Ok(())
    }

    pub(super) async fn edit(&mut self, name: &str, number: usize, value: &str) -> Checked {
        let Some((index, position, mut letter, may_vanish)) = self.letter(name, number) else {
            return Ok(());
        };
        let edit = DeadLetterEdit {
            name: parsed(name),
            partition: position.partition,
            offset: Offset(position.offset),
        };
        let shard = self.model.layout.shard_of(position.topic, position.partition);
        let offset = match self
            .broker
            .call_in(shard, ops::DlqEdit { edit, value: value.to_owned().into() })
            .await
        {
            Err(fault)
                if fault.code.has_no_side_effects()
                    && (may_vanish || self.model.may_block(position.topic)) =>
            {
                return Ok(());
            }
            Err(fault) if letter.is_superseded && fault.text.contains("is superseded") => {
                return Ok(());
            }
            offset => offset?,
        };
        let stored = &self.model.topics[position.topic].partitions[position.partition as usize]
            .records[&position.offset];
        let content = Content { value: value.to_owned(), ..stored.content.clone() };
        value.clone_into(&mut letter.content.value);
        letter.is_edited = true;
        self.model.writes.push(Write {
            acknowledged: Some((position.partition, offset.0)),
            letter: Some((name.to_owned(), letter)),
            ..Write::new(position.topic, content, Cause::Edit)
        });
        let deployment = self.deployment(name);
        deployment.letters.remove(index);
        // A replay uses the new value.
        (deployment.has_edits, deployment.is_reproducible) = (true, false);
        let source = deployment.spec.on;
        self.mark(source, Feature::Edit);
        self.mark(position.topic, Feature::Edit);
        Ok(())
    }

    /// Checks that no dead letter was closed, except by a redrive, an edit or a repair.
    pub(super) async fn check_letters(&self) -> Checked {
        for (name, deployment) in &self.model.deployments {
            let kept = deployment
                .letters
                .iter()
                .filter(|(at, _)| !self.model.topics[at.topic].may_remove());
            for (position, letter) in kept.take(3) {
                let from = Offset(position.offset);
                let list = ops::DlqLs {
                    name: parsed(name),
                    partition: position.partition,
                    from,
                    to: Some(from.next()),
                    max: 1,
                };
                let listed = self.broker.call(list).await?.dead_letters;
                let is_open =
                    listed.first().is_some_and(|found| found.status == DeadLetterStatus::Open);
                ensure!(
                    is_open,
                    "a dead letter stays open",
                    "{name} {position:?}: {letter:?}; {listed:?}"
                );
            }
        }
        Ok(())
    }
}
