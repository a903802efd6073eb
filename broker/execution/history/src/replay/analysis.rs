//! A first pass over a deployment's history, which finds what a replay must know before it gets there: where it
//! begins and ends in each lane, what became of the records that failed, and what earlier repairs have changed.

use std::collections::{BTreeMap, HashMap};
use std::iter::once;

use itertools::Itertools as _;
use logmill_model::{Csn, DeadLetter, FailureReason, Offset, PartitionId, Timestamp};
use logmill_state::database::Database;
use logmill_state::internal::{RecordPosition, RecordedAttempt, ReplayInput, ReplayLane};
use logmill_state::views::dead_letters::DeadLetterIndex;
use logmill_wire::{DeadLetterStatus, Decision, SkipReason};
use serde::{Deserialize, Serialize};

use super::Result;
use super::amendments::{Amendment, AmendmentKey, RepairEntry, attempt_key, read_entries};
use super::history::{HistoryReader, RecordedCommit, is_dead_letter};
use super::job::Job;
use super::spill::{SpillMap, key_of};
use super::version::Version;

/// An attempt: its commit, and its index there.
pub(super) type Point = (Csn, usize);

pub(super) struct Analysis {
    pub(super) lanes: BTreeMap<PartitionId, LaneAnalysis>,
    /// The last commit that it covers.
    pub(super) end: Csn,
    /// No attempt in the replay is older.
    since: Timestamp,
    history: HistoryReader,
    /// The next offset of each partition with dead letters, and their status when the analysis began.
    letters: BTreeMap<PartitionId, Option<Offset>>,
    marks: DeadLetterIndex,
    /// The number of redriven records and timers that the lanes have settled.
    pub(super) redrives: u64,
}

pub(super) struct LaneAnalysis {
    pub(super) plan: ReplayLane,
    /// `None` if no attempt in its ranges is recorded.
    pub(super) window: Option<Window>,
    /// For each input of the plan, the lowest offset with an attempt.
    pub(super) lowest: Vec<Option<Offset>>,
    /// For each partition, the offset after the highest one with an attempt.
    pub(super) reached: BTreeMap<PartitionId, Offset>,
    /// The offsets of its ranges without an outcome.
    missing: u64,
    /// The records that await a retry, and the commit of their first attempt.
    pub(super) parked: HashMap<RecordPosition, Csn>,
    failures: SpillMap<Vec<FailureHistory>>,
    /// By [`Amendment::key`]. The replay removes those that it has compared.
    pub(super) amendments: SpillMap<Amendment>,
    /// The failed attempts that earlier repairs have left to the lane, with the same keys.
    pub(super) deferred: SpillMap<()>,
}

/// The attempts from the first to the last one in any of a lane's ranges.
pub(super) struct Window {
    pub(super) start: Point,
    /// Exclusive.
    pub(super) end: Point,
    /// The first commit: its offset in `_decisions`, its time, and whether the lane had state before it.
    pub(super) offset: Offset,
    pub(super) time: Timestamp,
    pub(super) had_state: bool,
}

/// The attempts that led to a dead letter, and those of its redrives.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct FailureHistory {
    /// The commit of the first attempt.
    start: Csn,
    /// The commits in which the lane settled it.
    pub(super) ends: Vec<Csn>,
    /// Whether it is a dead letter after the last of them, and after all repairs.
    is_dead_letter: bool,
    /// The commit in which a redrive that has succeeded began.
    pub(super) done_from: Option<Csn>,
    /// Whether it had outputs before a repair made it a dead letter.
    pub(super) had_outputs: bool,
    /// Whether a repair has closed its dead letter, and that was not edited.
    is_repaired_unedited: bool,
    skip: Option<SkipReason>,
    /// Its latest dead letter, if that is retained.
    pub(super) letter: Option<LatestDeadLetter>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct LatestDeadLetter {
    pub(super) position: RecordPosition,
    csn: Csn,
    pub(super) status: DeadLetterStatus,
    pub(super) is_edited: bool,
}

impl FailureHistory {
    /// Whether its dead letter is gone, and may have been purged or edited.
    pub(super) fn is_forgotten(&self) -> bool {
        !self.ends.is_empty() && self.letter.is_none() && !self.is_repaired_unedited
    }

    /// Why its attempts are not repeated. Only a repair has to leave a pending redrive to the lane.
    pub(super) fn skip(&self, is_repair: bool) -> Option<SkipReason> {
        self.skip.or_else(|| {
            match self.letter.filter(|_| self.is_dead_letter).map(|letter| letter.status) {
                Some(DeadLetterStatus::Purged) => Some(SkipReason::Purged),
                Some(DeadLetterStatus::Redriven) if is_repair => Some(SkipReason::Unsettled),
                _ => None,
            }
        })
    }
}

impl Analysis {
    /// Reads the earlier repairs, and prepares the replay's versions with the keys that they have claimed.
    pub(super) fn new(job: &Job) -> Result<(Self, Vec<Version>)> {
        let Job { db, record, .. } = job;
        let mut since = record.created_ts;
        // No decision is older than its record.
        for input in record.order.lanes.iter().flat_map(|lane| &lane.inputs) {
            let first = RecordPosition { partition: input.source, offset: input.from };
            let first = HistoryReader::new(job, Offset::ZERO, Offset::ZERO).first_from(first)?;
            since = first.map_or(since, |(_, stored)| since.min(stored.envelope.append_ts));
        }
        let versions = once(&record.version).chain(&record.baseline);
        let versions: Vec<_> =
            versions.map(|version| Version::new(job, version, since)).try_collect()?;
        let lanes =
            record.order.lanes.iter().map(|plan| (plan.source, LaneAnalysis::new(db, plan)));
        let lanes = BTreeMap::from_iter(lanes);
        for (_, repair) in db.views.replays().repairs_of(record.deployment) {
            let is_relevant = repair.applied_ts >= since.minus_ms(versions[0].owners.window_ms);
            let mut next = repair.amendments.start;
            while is_relevant && next < repair.amendments.end {
                for entry in read_entries(job, &mut next)? {
                    match entry {
                        RepairEntry::Outcome(lane, amendment) => {
                            lanes.get(&lane).map_or(Ok(()), |lane| {
                                lane.amendments.insert(
                                    &amendment.key,
                                    &Amendment { retracted: Vec::new(), ..*amendment },
                                )
                            })
                        }
                        RepairEntry::Deferred(lane, key) => {
                            lanes.get(&lane).map_or(Ok(()), |lane| lane.deferred.insert(&key, &()))
                        }
                        RepairEntry::Claim(key, owner) => versions
                            .iter()
                            .try_for_each(|version| version.owners.index.lock().add(key, owner)),
                    }?;
                }
            }
        }
        let catalog = db.views.catalog();
        let dlq =
            catalog.settings(&record.name).and_then(|settings| catalog.topic(settings.dlq()?));
        let letters = dlq
            .iter()
            .flat_map(|topic| topic.local_partitions())
            .map(|partition| (partition, None))
            .collect();
        let history = HistoryReader::since(job, since)?;
        let marks = DeadLetterIndex::clone(&db.views.dead_letters());
        Ok((Self { lanes, end: Csn::ZERO, since, history, letters, marks, redrives: 0 }, versions))
    }

    /// Continues up to the commit `end`.
    pub(super) fn advance(&mut self, job: &Job, end: Csn) -> Result<()> {
        self.end = end;
        // A repair must see every redrive.
        let reads_all = job.record.order.is_open_ended || job.is_repair();
        while (reads_all || self.lanes.values().any(|lane| lane.missing > 0))
            && let Some(commit) = self.history.next_commit(None, |envelope| envelope.csn <= end)?
        {
            job.check()?;
            let Some(lane) = self.lanes.get_mut(&commit.decisions.source) else { continue };
            for (index, attempt) in commit.decisions.attempts().enumerate() {
                let is_repeated = lane.locate(&commit, index, &attempt);
                lane.follow(commit.csn, attempt_key(&commit, index), &attempt, is_repeated)?;
                self.redrives += u64::from(
                    attempt.is_redriven && !matches!(attempt.decision, Decision::Retried(_)),
                );
                for (written, _) in
                    attempt.outputs.iter().filter(|_| is_dead_letter(attempt.decision))
                {
                    self.letters.entry(commit.decisions.written[*written as usize]).or_default();
                }
            }
        }
        for window in
            self.lanes.values_mut().filter_map(|lane| lane.window.as_mut()).filter(|_| reads_all)
        {
            window.end = (end, usize::MAX);
        }
        match self.lanes.values().any(|lane| !lane.failures.is_empty()) {
            true => self.read_letters(job),
            false => Ok(()),
        }
    }

    /// Finds the latest dead letter of each failed record. An edit appends one without a decision.
    fn read_letters(&mut self, job: &Job) -> Result<()> {
        let catalog = job.db.views.catalog();
        let stream = job.record.version.version.settings.stream();
        let timers = stream.and_then(|stream| catalog.topic(&stream.timers));
        for (&partition, next) in &mut self.letters {
            let mut offset = match *next {
                Some(next) => next,
                None if catalog.forwarded_to(partition).is_some() => Offset::ZERO,
                None => job.wait(job.db.log.offset_at(partition, self.since))?,
            };
            while let Some((found, stored)) =
                self.history.first_from(RecordPosition { partition, offset })?
                && stored.envelope.csn <= self.end
            {
                job.check()?;
                offset = found.next();
                let provenance = DeadLetter::from_record(&stored.record.to_record());
                if let Some(DeadLetter { source, source_topic_id, deployment, edited_from, .. }) =
                    provenance
                    && deployment == job.record.name.as_str()
                    && let Some(topic) =
                        source.topic.parse().ok().and_then(|name| catalog.topic(&name))
                    && source_topic_id == Some(topic.identity())
                {
                    let input = PartitionId::new(topic.id, source.partition);
                    let home = stream.zip(timers).map(|(stream, timers)| {
                        PartitionId::new(timers.id, stream.lane_of(input.index))
                    });
                    let Some(lane) = self.lanes.get(&home.unwrap_or(input)) else { continue };
                    let (position, csn) =
                        (RecordPosition { partition, offset: found }, stored.envelope.csn);
                    let letter = LatestDeadLetter {
                        position,
                        csn,
                        status: self.marks.status(position),
                        is_edited: edited_from.is_some(),
                    };
                    let record = RecordPosition { partition: input, offset: source.offset };
                    lane.failures.update(&key_of(record), |all| {
                        if let Some(failed) = all.iter_mut().rfind(|failed| failed.ends[0] <= csn) {
                            failed.letter =
                                failed.letter.filter(|other| other.csn > csn).or(Some(letter));
                        }
                    })?;
                }
            }
            *next = Some(offset);
            self.history.shrink();
        }
        Ok(())
    }

    /// Whether a dead letter was redriven, edited or purged since the analysis began.
    pub(super) fn has_new_marks(&self, db: &Database) -> bool {
        let current = db.views.dead_letters();
        self.letters.keys().any(|&partition| {
            let (start, end) = (db.log.start_offset(partition), Offset(u64::MAX));
            current.marked(partition, start, end) != self.marks.marked(partition, start, end)
        })
    }
}

impl LaneAnalysis {
    fn new(db: &Database, plan: &ReplayLane) -> Self {
        Self {
            plan: plan.clone(),
            window: None,
            lowest: vec![None; plan.inputs.len()],
            reached: BTreeMap::new(),
            missing: plan.inputs.iter().map(|input| input.from.distance_to(input.to)).sum(),
            parked: HashMap::new(),
            failures: SpillMap::new(db),
            amendments: SpillMap::new(db),
            deferred: SpillMap::new(db),
        }
    }

    /// Extends the window to an attempt in one of the ranges. Returns whether its record may have had an earlier one.
    fn locate(
        &mut self,
        commit: &RecordedCommit,
        index: usize,
        attempt: &RecordedAttempt<'_>,
    ) -> bool {
        let RecordPosition { partition, offset } = attempt.position;
        let reached = self.reached.entry(partition).or_default();
        let is_repeated = offset < *reached;
        *reached = offset.next().max(*reached);
        let is_within = |input: &ReplayInput| {
            input.source == partition && (input.from..input.to).contains(&offset)
        };
        if let Some(input) =
            self.plan.inputs.iter().position(is_within).filter(|_| !attempt.is_redriven)
        {
            let start = (commit.csn, index);
            let first = Window {
                start,
                end: start,
                offset: commit.offset,
                time: commit.append_ts,
                had_state: commit.decisions.had_state,
            };
            self.window.get_or_insert(first).end = (commit.csn, index + 1);
            self.lowest[input] =
                Some(self.lowest[input].map_or(offset, |lowest| lowest.min(offset)));
            let is_final = !matches!(attempt.decision, Decision::Retried(_));
            // A reset repeats outcomes, so their number alone proves nothing.
            let is_behind = *reached < self.plan.inputs[input].to;
            self.missing = self.missing.saturating_sub(is_final.into()).max(is_behind.into());
        }
        is_repeated
    }

    /// Follows the retries, dead letters and redrives of a record.
    fn follow(
        &mut self,
        csn: Csn,
        key: AmendmentKey,
        attempt: &RecordedAttempt<'_>,
        is_repeated: bool,
    ) -> Result<()> {
        let RecordedAttempt { position, decision, is_redriven, .. } = *attempt;
        let mut start = if is_repeated { self.parked.remove(&position) } else { None };
        // A reset has ended the earlier attempts.
        if let Some(start) = start.take_if(|_| {
            attempt.attempt == 1
                && !is_redriven
                && decision.reason() != Some(FailureReason::Expired)
        }) {
            let skip = Some(SkipReason::Superseded);
            self.failures.update(&key_of(position), |all| {
                all.push(FailureHistory {
                    start,
                    ends: vec![Csn(csn.0 - 1)],
                    skip,
                    ..FailureHistory::default()
                })
            })?;
        }
        let start = start.unwrap_or(csn);
        if let Decision::Retried(_) = decision {
            self.parked.insert(position, start);
            return Ok(());
        }
        let amended = self.amendments.get(&key)?;
        let ends_dead = amended
            .as_ref()
            .map_or(Some(decision), |amended| amended.outcome.decision)
            .is_some_and(is_dead_letter);
        let has_failed = ends_dead || is_dead_letter(decision) || is_redriven;
        // A record that expires after a reset was not processed again.
        if !has_failed && (!is_repeated || decision == Decision::Expired) {
            return Ok(());
        }
        self.failures.update(&key_of(position), |all| {
            let earlier =
                all.pop_if(|failed| is_redriven && failed.is_dead_letter && failed.skip.is_none());
            for failed in all.iter_mut().filter(|failed| failed.is_dead_letter) {
                failed.skip = Some(SkipReason::Superseded);
            }
            if has_failed {
                let mut failed = earlier
                    .unwrap_or_else(|| FailureHistory { start, ..FailureHistory::default() });
                failed.ends.push(csn);
                failed.is_dead_letter = ends_dead;
                failed.done_from = (is_redriven && decision == Decision::Done).then_some(start);
                failed.is_repaired_unedited =
                    !ends_dead && amended.as_ref().is_some_and(|amended| !amended.is_edited);
                failed.had_outputs |= amended.is_some_and(|amended| !amended.is_first_effect);
                all.push(failed);
            }
        })
    }

    /// The failure that an attempt in this commit is part of.
    pub(super) fn failed(
        &self,
        record: RecordPosition,
        csn: Csn,
    ) -> Result<Option<FailureHistory>> {
        let mut all = self.failures.get(&key_of(record))?.into_iter().flatten();
        Ok(all.find(|failed| failed.start <= csn && Some(&csn) <= failed.ends.last()))
    }
}
