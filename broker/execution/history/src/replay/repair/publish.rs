//! Writes the corrections, emitted outputs and dead letters of a committed repair, while the lanes run. Each commit
//! also moves the repair's position in its amendments, so everything is written once.

use std::sync::atomic::Ordering::Relaxed;

use logmill_model::{Correction, CorrectionKind, Timestamp, TopicName};
use logmill_runtime::rules::OnFailure;
use logmill_runtime::rules::wait::is_permanent;
use logmill_state::delivery::RecordWrite;
use logmill_state::internal::{DecisionsRecord, RepairPhase, RepairRecord, ReplaysRecord};

use crate::replay::amendments::{Amendment, RepairEntry, read_entries, veto_key};
use crate::replay::history::is_dead_letter;
use crate::replay::job::Job;
use crate::replay::outputs::RecordedOutput;
use crate::replay::pending_commit::PendingCommit;
use crate::replay::spill::SpillMap;
use crate::replay::{Result, rejected};
use crate::{Error, StateError};

/// What an amendment leads to.
enum Item<'a> {
    Retract(&'a RecordedOutput),
    Add(&'a RecordWrite),
    /// Its dead letter, and its verdict for traces.
    Verdict,
}

struct Publisher<'a> {
    job: &'a Job,
    topic: TopicName,
    vetoes: SpillMap<()>,
}

pub(super) fn publish(job: &Job, mut repair: RepairRecord) -> Result<()> {
    let topic = job.db.views.catalog().corrections_of(&job.record.name).cloned();
    let topic = topic.ok_or_else(|| rejected("its corrections topic is missing"))?;
    let publisher = Publisher { job, topic, vetoes: SpillMap::new(&job.db) };
    let emits = job.current().choices.is_some_and(|choices| choices.emit == Some(true));
    let mut next = repair.amendments.end;
    while emits && next < repair.swap.start {
        read_entries::<[u64; 3]>(job, &mut next)?
            .iter()
            .try_for_each(|veto| publisher.vetoes.insert(veto, &()))?;
    }
    while let RepairPhase::Publishing(page, written) = repair.phase {
        let mut next = page;
        let entries =
            if page < repair.amendments.end { read_entries(job, &mut next)? } else { Vec::new() };
        let after = if next < repair.amendments.end {
            RepairPhase::Publishing(next, 0)
        } else {
            RepairPhase::Complete
        };
        let commit = |emits, on_failure| {
            let (mut pending, rest) = publisher.collect(&entries, written, emits)?;
            let phase = rest.map_or(after, |written| RepairPhase::Publishing(page, written));
            pending.records.push(ReplaysRecord::Repair(
                job.id,
                Some(RepairRecord { phase, ..repair.clone() }),
            ));
            pending.commit(job, None, on_failure).map(|()| phase)
        };
        repair.phase = match commit(emits, OnFailure::Reject) {
            // This output alone is never accepted. Its correction says that it was not emitted.
            Err(Error::State(StateError::Rejected(rejection))) if is_permanent(&rejection) => {
                tracing::warn!(replay = %job.id, %rejection, "an output of a repair is only a correction");
                job.wait(job.records.update(job.id, |record| {
                    record.repair.get_or_insert_default().counts.not_accepted += u64::from(emits)
                }))?;
                job.outcomes_max.store(1, Relaxed);
                commit(false, OnFailure::Store)?
            }
            phase => phase?,
        };
    }
    Ok(())
}

impl Publisher<'_> {
    /// Fills a commit with the items of a page from this index on. Also returns the index of the rest, if any.
    fn collect(
        &self,
        entries: &[RepairEntry],
        from: usize,
        emits: bool,
    ) -> Result<(PendingCommit, Option<usize>)> {
        let amendments = entries.iter().filter_map(|entry| match entry {
            RepairEntry::Outcome(lane, amendment) => Some((*lane, &**amendment)),
            _ => None,
        });
        let items = amendments.flat_map(|(lane, amendment)| {
            let items = amendment
                .retracted
                .iter()
                .map(Item::Retract)
                .chain(amendment.added.iter().map(Item::Add));
            items.chain([Item::Verdict]).map(move |item| (lane, amendment, item))
        });
        let (job, now) = (self.job, self.job.db.clock.now());
        let mut pending = PendingCommit::default();
        for (index, (lane, amendment, item)) in items.enumerate().skip(from) {
            let keyless = amendment.cause.offset.unwrap_or_default().0;
            let correction = |kind, destination, is_emitted, deliver_at, content| {
                let (cause, repair) = (amendment.cause.clone(), Some(job.id.0));
                let correction = Correction {
                    kind,
                    destination,
                    cause,
                    repair,
                    is_emitted,
                    deliver_at,
                    content,
                };
                RecordWrite::new(self.topic.clone(), correction.to_record(), 1)
            };
            match item {
                Item::Retract(RecordedOutput { destination, record, deliver_at, .. }) => {
                    pending.push(
                        correction(
                            CorrectionKind::Retract,
                            destination.clone(),
                            false,
                            *deliver_at,
                            record.clone(),
                        ),
                        keyless,
                    );
                }
                Item::Add(write @ RecordWrite { topic, record, deliver_at, .. }) => {
                    let veto = || {
                        amendment
                            .veto(write)
                            .map_or(Ok(None), |veto| self.vetoes.get(&veto_key(lane, veto)))
                    };
                    let is_emitted = emits && amendment.is_first_effect && veto()?.is_none();
                    pending.push(
                        correction(
                            CorrectionKind::Add,
                            topic.to_string(),
                            is_emitted,
                            *deliver_at,
                            Some(record.clone()),
                        ),
                        keyless,
                    );
                    if is_emitted {
                        pending.push(
                            RecordWrite {
                                deliver_at: deliver_at.filter(|due| *due > now),
                                ..write.clone()
                            },
                            keyless,
                        );
                    }
                }
                Item::Verdict => self.add_verdict(&mut pending, amendment, now),
            }
            if pending.end_outcome(job) {
                return Ok((pending, Some(index + 1)));
            }
        }
        Ok((pending, None))
    }

    fn add_verdict(&self, pending: &mut PendingCommit, amendment: &Amendment, now: Timestamp) {
        let changed =
            amendment.outcome.decision.filter(|decision| Some(*decision) != amendment.replaced);
        let Some((offset, decision)) = amendment.cause.offset.zip(changed) else { return };
        if let Some(letter) = &amendment.dead_letter
            && !amendment.replaced.is_some_and(is_dead_letter)
        {
            pending.push(RecordWrite::clone(letter), offset.0);
        }
        let all = &mut pending.decisions;
        let index = all
            .iter()
            .position(|decisions| decisions.source == amendment.partition)
            .unwrap_or_else(|| {
                let decisions =
                    DecisionsRecord::new(amendment.partition, self.job.record.version.number, now);
                all.push(DecisionsRecord { replay: Some(self.job.id.0), ..decisions });
                all.len() - 1
            });
        all[index].push(offset, 1, decision, &[], None);
    }
}
