//! Redrives dead letters: sends their records back to their deployment.
//!
//! One commit sets a dead letter's status to redriven and parks its record on the lane that it came
//! from. A running lane commits that itself, between two runs. For a stopped or halted lane, it is
//! committed here, under the lock of the deployment.
//!
//! A dead letter is *superseded* if its lane has processed the record again after a reset; the
//! lane's cursor shows that. A redrive purges such a dead letter instead. A *pinned call* is an
//! HTTP call of the record's handler that may have had an effect, and so must not be repeated
//! unnoticed.

use std::collections::{BTreeMap, BTreeSet};

use logmill_catalog::egress::access::HttpAccess;
use logmill_model::{
    ChangedCalls, DeadLetter, DeploymentName, FailureReason, HttpOutput, LaneId, Offset,
    PartitionId,
};
use logmill_runtime::calls::history::needs_consent;
use logmill_runtime::lanes::driver::DeliveryAccount;
use logmill_runtime::lanes::redrive::{Redrive, redrive};
use logmill_state::corrupt::without_location;
use logmill_state::delivery::{Delivery, DeliveryPolicy, RedriveCandidate, RedriveOutcome};
use logmill_state::internal::{CallHistory, RecordPosition};
use logmill_state::limits::DEAD_LETTERS_TRIES_MAX;
use logmill_state::seed::key_hash;
use logmill_state::store::DiskReads;
use logmill_wire::{DeadLetterStatus, DeadLettersMarked, RepairImpact, SkippedDeadLetters};

use super::consent::{self, PinnedCalls};
use super::find::{DeadLetterEntry, Dlq, Lookup, requested_offsets};
use super::purge::NOT_A_DEAD_LETTER;
#[cfg(doc)]
use crate::CatalogError;
use crate::dead_letters::DeadLetters;
use crate::{Error, StateError};

/// The reason that is reported for not purging a superseded dead letter that has pinned calls. The
/// dead letter may be the only trace of an effect such as a charge: if the record claimed an
/// idempotency key before the reset, it is dropped as a duplicate when it is processed again.
const SUPERSEDED_WITH_CALLS: &str = "a reset has passed its record again, but its pinned calls may have had effects that no output shows; reconcile it with their receiver and purge it, or use `logmill dlq redrive --force`";

/// The reason that is reported for skipping a dead letter if it is unknown whether it is
/// superseded.
const UNCERTAIN: &str = "its record or timer may have been processed again after a reset or a change of sources; if so, purge the dead letter, or else use `logmill dlq redrive --force`";

/// The reason that is reported for skipping a dead letter that has outlasted the idempotency window.
const PAST_WINDOW: &str = "it has failed longer ago than the idempotency window reaches, so it would count twice if its event was sent again; to redrive it anyway, pass --accept probable-duplicates";

/// The options of a request to redrive dead letters.
#[derive(Debug, Default)]
pub struct RedriveOptions {
    /// Whether to return the result without changing anything.
    pub dry_run: bool,
    /// Whether to redrive a dead letter even if its record may have been handled again after a
    /// reset. Otherwise it is purged if that is certain, and skipped if that is unknown or if it
    /// was edited.
    pub force: bool,
    /// The failure reason by which the user has selected the dead letters, if any. HTTP requests
    /// that a repair has withheld (`unsent` or `conflicting`) are redriven only if their reason is
    /// selected.
    pub reason: Option<FailureReason>,
    /// The risks that the user has accepted, such as repeating an HTTP call.
    pub accepted: BTreeSet<RepairImpact>,
    /// How to treat the earlier HTTP calls of a dead letter whose handler has failed to repeat a
    /// pinned call (the reason `call-changed`), or whose call history was deleted. If set, all
    /// other dead letters are skipped.
    pub changed_calls: Option<ChangedCalls>,
}

/// The parts of a dead letter that a redrive needs.
struct RedriveInfo {
    /// The dead letter's headers: its source record, and why it has failed.
    provenance: DeadLetter,
    /// The hash of the record's key, by which the lane orders it.
    key: u64,
    has_pinned_calls: bool,
}

impl From<DeadLetterEntry> for RedriveInfo {
    fn from(dead_letter: DeadLetterEntry) -> Self {
        let DeadLetterEntry { record, provenance, .. } = dead_letter;
        let key = key_hash(record.key.as_deref(), provenance.source.offset);
        Self { provenance, key, has_pinned_calls: DeadLetter::lists_pinned_call(&record) }
    }
}

impl DeadLetters {
    /// Redrives those of a deployment's dead letters at `offsets`, in one partition of its
    /// dead-letter topic, that are open and whose lanes have capacity. The report says what has
    /// happened to the others.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`Error::LettersRejected`];
    /// [`StateError::UnknownPartition`]; [`StateError::Quarantined`]; [`StateError::DiskFull`].
    pub async fn redrive(
        &self,
        name: &DeploymentName,
        partition: u32,
        offsets: &[Offset],
        options: &RedriveOptions,
    ) -> Result<DeadLettersMarked, Error> {
        let wanted = requested_offsets(offsets)?;
        let dlq = self.dlq_to_change(name, partition)?;
        let _hold = self.db.holds.hold_starts(vec![dlq.topic.clone()]).await;
        if !dlq.deployment.world.has_lanes() {
            return Box::pin(self.redrive_to_binding(&dlq, wanted, options)).await;
        }
        let found = dlq.find(&self.db.reader, wanted, RedriveInfo::from).await?;

        let mut report = DeadLettersMarked::default();
        let mut by_lane = BTreeMap::<_, Vec<_>>::new();
        let mut past_window = BTreeMap::<_, Vec<_>>::new();
        let accepts_duplicates = options.accepted.contains(&RepairImpact::ProbableDuplicates);
        for (offset, found) in found {
            let has_pinned_calls = matches!(&found, Lookup::Letter(info) if info.has_pinned_calls);
            if has_pinned_calls && !options.force && self.would_be_purged(&dlq, offset, &found) {
                SkippedDeadLetters::add(&mut report.skipped, SUPERSEDED_WITH_CALLS, offset);
                continue;
            }
            let calls = self.pinned_calls(&dlq, &found).await?;
            let is_past_window = matches!(&found, Lookup::Letter(info) if dlq.claim_expiry.affects(&info.provenance));
            match self.candidate(&dlq, offset, &found, calls, options) {
                Ok((lane, candidate)) if is_past_window && !accepts_duplicates => {
                    past_window.entry(lane).or_default().push(candidate);
                }
                Ok((lane, candidate)) => by_lane.entry(lane).or_default().push(candidate),
                Err(Skip::NotOpen) => report.not_open += 1,
                Err(Skip::Reason(why)) => {
                    SkippedDeadLetters::add(&mut report.skipped, &why, offset)
                }
            }
        }

        // Purging a superseded dead letter repeats nothing, and so needs no consent.
        for (lane, candidates) in past_window {
            let outcomes = self.preview_lane(&dlq, lane, &candidates);
            for (candidate, outcome) in candidates.into_iter().zip(outcomes) {
                let offset = candidate.position.offset;
                match outcome {
                    RedriveOutcome::Superseded => by_lane.entry(lane).or_default().push(candidate),
                    RedriveOutcome::Accepted => {
                        SkippedDeadLetters::add(&mut report.skipped, PAST_WINDOW, offset);
                    }
                    outcome => add_outcome(&mut report, offset, outcome),
                }
            }
        }

        for (lane, mut candidates) in by_lane {
            // If not all fit, the first ones are accepted.
            candidates.sort_by_key(|candidate| (candidate.source, candidate.position.offset));
            let result = if options.dry_run {
                Ok(self.preview_lane(&dlq, lane, &candidates))
            } else {
                self.redrive_lane(&dlq, lane, &candidates).await
            };
            let outcomes = match result {
                // A rejection would claim that nothing has changed, although earlier lanes have
                // committed. The client retries these, and then gets the error if it persists.
                Err(error)
                    if report.marked + report.superseded > 0
                        && !matches!(error, Error::State(StateError::Unknown)) =>
                {
                    tracing::debug!(%error, "a redrive was applied in part");
                    let why = "its lane could not accept it; try again";
                    for candidate in &candidates {
                        let offset = candidate.position.offset;
                        SkippedDeadLetters::add(&mut report.no_room, why, offset);
                    }
                    continue;
                }
                outcomes => outcomes?,
            };
            for (candidate, outcome) in candidates.iter().zip(outcomes) {
                add_outcome(&mut report, candidate.position.offset, outcome);
            }
        }
        Ok(report)
    }

    /// Finds out from the module's state whether the pinned calls of a dead letter can be repeated.
    async fn pinned_calls(
        &self,
        dlq: &Dlq,
        found: &Lookup<RedriveInfo>,
    ) -> Result<PinnedCalls, Error> {
        let Lookup::Letter(RedriveInfo { provenance, has_pinned_calls: true, .. }) = found else {
            return Ok(PinnedCalls::Repeatable);
        };
        let Ok(lane) = self.lane_of(dlq, provenance) else { return Ok(PinnedCalls::Repeatable) };
        let deployment = self.supervisor.get(&dlq.name);
        let deployment = deployment.ok_or_else(|| self.db.quarantine.no_deployment(&dlq.name))?;
        let store = deployment.deployment_store(dlq.deployment.id);
        store.recover(&self.db).await?;

        let record = RecordPosition { partition: lane.source, offset: provenance.source.offset };
        for (_, state) in store.all() {
            if let Some(stored) = state.get(&CallHistory::key(record), &mut DiskReads::default())? {
                let history = CallHistory::decode(&stored)?;
                let catalog = self.db.views.catalog();
                let access = catalog
                    .settings(&dlq.name)
                    .and_then(|active| HttpAccess::new(active.http()).ok());
                let rule = |host: &str| access.as_ref()?.rule(host);
                let is_uncertain = needs_consent(&history, rule, self.db.clock.now());
                return Ok(if is_uncertain {
                    PinnedCalls::Uncertain
                } else {
                    PinnedCalls::Repeatable
                });
            }
        }
        Ok(PinnedCalls::Lost)
    }

    /// Checks that the dead letter at `offset` is open, and that `options` allow redriving it.
    /// Returns its lane and the data that the lane needs to redrive it, or why it is skipped.
    fn candidate(
        &self,
        dlq: &Dlq,
        offset: Offset,
        found: &Lookup<RedriveInfo>,
        calls: PinnedCalls,
        options: &RedriveOptions,
    ) -> Result<(LaneId, RedriveCandidate), Skip> {
        let position = dlq.position(offset);
        let RedriveInfo { provenance, key, .. } = match found {
            Lookup::Letter(dead_letter) => dead_letter,
            Lookup::Unreadable(why) => return Err(Skip::Reason(without_location(why))),
            Lookup::Other => return Err(Skip::Reason(NOT_A_DEAD_LETTER.to_owned())),
        };
        if self.db.views.dead_letters().status(position) != DeadLetterStatus::Open {
            return Err(Skip::NotOpen);
        }

        consent::check(provenance, options.reason, &options.accepted).map_err(Skip::Reason)?;
        let changed_calls = options.changed_calls;
        consent::check_calls(provenance, calls, changed_calls, &options.accepted)
            .map_err(Skip::Reason)?;

        let source = provenance.source.offset;
        let lane = self.lane_of(dlq, provenance)?;
        let since = provenance.superseded_since(options.force);
        let is_edited = provenance.edited_from.is_some();
        let may_repeat_calls = options.accepted.contains(&RepairImpact::RepeatedCalls);
        let candidate = RedriveCandidate {
            source,
            position,
            since,
            is_edited,
            key: *key,
            changed_calls,
            may_repeat_calls,
        };
        Ok((lane, candidate))
    }

    /// Returns whether a redrive would purge a dead letter because its record was processed again
    /// after a reset.
    pub(super) fn is_superseded(&self, dlq: &Dlq, offset: Offset, entry: DeadLetterEntry) -> bool {
        self.would_be_purged(dlq, offset, &Lookup::Letter(RedriveInfo::from(entry)))
    }

    /// Returns whether a redrive with the default options would purge the dead letter `found` as
    /// superseded.
    fn would_be_purged(&self, dlq: &Dlq, offset: Offset, found: &Lookup<RedriveInfo>) -> bool {
        match self.candidate(
            dlq,
            offset,
            found,
            PinnedCalls::Repeatable,
            &RedriveOptions::default(),
        ) {
            Ok((lane, candidate)) => {
                self.preview_lane(dlq, lane, &[candidate]) == [RedriveOutcome::Superseded]
            }
            Err(_) => false,
        }
    }

    /// Returns the lane that a dead letter came from, or why it cannot be redriven there.
    fn lane_of(&self, dlq: &Dlq, provenance: &DeadLetter) -> Result<LaneId, Skip> {
        let db = &self.db;
        let source = &provenance.source;
        if source.topic == HttpOutput::TOPIC {
            let lane = db.views.requests_lane(dlq.deployment.id).map(|(lane, _)| lane);
            let denied = || format!("{} is no longer allowed to send HTTP requests", dlq.name);
            return lane.ok_or_else(|| Skip::Reason(denied()));
        }

        let catalog = db.views.catalog();
        let topic = source.topic.parse().ok().and_then(|name| catalog.topic(&name).cloned());
        let deleted = || {
            Skip::Reason(format!(
                "its source, topic {}, was deleted after the record failed; read the record with `logmill dlq show {}` and produce it again",
                source.topic, dlq.name
            ))
        };
        let topic = topic
            .filter(|topic| provenance.source_topic_id == Some(topic.identity()))
            .ok_or_else(deleted)?;

        let partition = PartitionId::new(topic.id, source.partition);
        let lane = LaneId { deployment: dlq.deployment.id, source: partition };
        let Some(cursor) = db.views.cursor(lane) else {
            let topic = &source.topic;
            let name = &dlq.name;
            return Err(Skip::Reason(format!("topic {topic} is no longer a source of {name}")));
        };
        if let Some(why) = db.quarantine.lane(lane) {
            return Err(Skip::Reason(without_location(why)));
        }
        if db.lanes.lost(dlq.deployment.world, lane, &cursor).is_some() {
            let topic = &source.topic;
            let partition = source.partition;
            return Err(Skip::Reason(format!(
                "the lane on {topic}/{partition} is lost; resume it with `logmill module resume {} --skip-lost`",
                dlq.name
            )));
        }
        if source.offset >= db.log.end_offset(partition) {
            return Err(deleted());
        }
        Ok(lane)
    }

    /// Redrives `candidates` on their lane, and returns an outcome for each. Retries after
    /// conflicts, and if the lane stops before it responds.
    async fn redrive_lane(
        &self,
        dlq: &Dlq,
        lane: LaneId,
        candidates: &[RedriveCandidate],
    ) -> Result<Vec<RedriveOutcome>, Error> {
        for _ in 0..DEAD_LETTERS_TRIES_MAX {
            match self.try_redrive_lane(dlq, lane, candidates).await {
                Ok(Some(outcomes)) => return Ok(outcomes),
                // The lane was stopped first.
                Ok(None) => {}
                Err(error) if error.is_conflict() => {}
                Err(error) => return Err(error),
            }
        }
        let retry = RedriveOutcome::NoRoom("its lane is not responding".to_owned());
        Ok(vec![retry; candidates.len()])
    }

    /// Returns the outcomes that redriving `candidates` would have, and changes nothing. A full
    /// lane counts as accepting them, because clients wait until it has room.
    fn preview_lane(
        &self,
        dlq: &Dlq,
        lane: LaneId,
        candidates: &[RedriveCandidate],
    ) -> Vec<RedriveOutcome> {
        let Some(mut delivery) = self.load_delivery(dlq, lane) else {
            return vec![RedriveOutcome::Accepted; candidates.len()];
        };
        let outcomes = delivery.redrive(candidates, |_| true, self.db.entry_time()).into_iter();
        outcomes
            .map(|outcome| match outcome {
                RedriveOutcome::NoRoom(_) => RedriveOutcome::Accepted,
                outcome => outcome,
            })
            .collect()
    }

    /// Rebuilds from a lane's durable cursor the state machine that tracks its parked and leased
    /// records, as a copy that is independent of any running lane. Returns `None` if the lane no
    /// longer exists.
    fn load_delivery(&self, dlq: &Dlq, lane: LaneId) -> Option<Delivery> {
        let cursor = self.db.views.cursor(lane)?;
        let policy = DeliveryPolicy::new(dlq.delivery.as_ref()?, 0);
        Some(Delivery::stopped(policy, &cursor))
    }

    /// Tries once to redrive `candidates`: through their lane if it is running, or else by
    /// committing directly. Returns `None` if the lane has stopped or vanished meanwhile.
    async fn try_redrive_lane(
        &self,
        dlq: &Dlq,
        lane: LaneId,
        candidates: &[RedriveCandidate],
    ) -> Result<Option<Vec<RedriveOutcome>>, Error> {
        // While this is locked, the lane cannot be started or stopped.
        let control = self.lock(dlq).await?;
        let redrives = self.supervisor.get(&dlq.name).and_then(|running| running.redrives(lane));
        // A halted lane takes no requests, and loads its cursor again before it continues.
        if let Some(redrives) = redrives
            && !redrives.is_closed()
        {
            drop(control);
            let (request, reply) = Redrive::new(candidates.to_vec());
            // The error holds the request, so its reply would never fail while the error exists.
            if redrives.send(request).await.is_err() {
                return Ok(None);
            }
            return Ok(reply.await.ok().transpose()?);
        }

        let Some(mut delivery) = self.load_delivery(dlq, lane) else { return Ok(None) };
        let mut account = DeliveryAccount::new(&self.db, &dlq.name);
        account.charge(&mut delivery);
        Ok(redrive(&self.db, lane, &mut delivery, candidates).await.map(Some)?)
    }
}

/// Adds the outcome of redriving the dead letter at `offset` to the client's `report`.
fn add_outcome(report: &mut DeadLettersMarked, offset: Offset, outcome: RedriveOutcome) {
    match outcome {
        RedriveOutcome::Accepted => report.marked += 1,
        RedriveOutcome::NotOpen => report.not_open += 1,
        RedriveOutcome::Superseded => report.superseded += 1,
        RedriveOutcome::Uncertain => {
            SkippedDeadLetters::add(&mut report.skipped, UNCERTAIN, offset)
        }
        RedriveOutcome::NoRoom(why) => SkippedDeadLetters::add(&mut report.no_room, &why, offset),
        RedriveOutcome::Busy(why) => SkippedDeadLetters::add(&mut report.busy, why, offset),
    }
}

/// Why a dead letter is not redriven.
enum Skip {
    /// The dead letter was already redriven or purged.
    NotOpen,
    /// Any other reason, as text for the user.
    Reason(String),
}
