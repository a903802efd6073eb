//! Resets a deployment: moves the cursors of its lanes to another position, so that they reprocess
//! or skip records.
//!
//! An *impact* is a consequence, such as repeated HTTP requests, that the request's mode must
//! accept. A stream module's lane also has a cursor in its *home*, a partition of the module's
//! timers topic, which stores the lane's clocks.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use logmill_catalog::planner::declarations::require_queue;
use logmill_catalog::planner::processed_losses;
use logmill_catalog::settings::MANUAL_PAUSE_REASON;
use logmill_model::{
    CommitClass, DeploymentName, DesiredState, LaneId, Offset, OnExpired, PartitionId,
    StartPosition, World,
};
use logmill_runtime::rules::wait::WaitReason;
use logmill_state::database::{CatalogChange, Database};
use logmill_state::delivery::{Delivery, DeliveryChanges};
use logmill_state::internal::{SegmentsRecord, StartRecord};
use logmill_state::views::catalog::CatalogCopy;
use logmill_state::views::cursors::LaneCursor;
use logmill_wire::ops::QueueSeek;
use logmill_wire::{Impact, ImpactKind, Mode, MovedLane, ResetRequest};

use crate::deployments::Reports;
use crate::reconciler::{Reconciler, Starts, run_to_completion};
use crate::{CatalogError, Error, Principal, StateError};

/// The maximum number of cursors that one commit moves. Each takes up to 800 bytes.
const MOVES_MAX: usize = 2000;

/// The planned move of a lane's cursor.
struct Move {
    lane: LaneId,
    /// The cursor before the move.
    cursor: LaneCursor,
    /// The changes that move the cursor, to be committed.
    changes: DeliveryChanges,
    /// The move as it is reported to the client.
    moved: MovedLane,
    /// Whether the cursor is in the timers topic of a stream module. Such moves are not reported to
    /// the client.
    is_home: bool,
}

impl Move {
    /// The number of offsets that the lane has already read and will read again.
    fn repeated(&self) -> u64 {
        self.cursor.record.next.0.saturating_sub(self.moved.to.0)
    }
}

/// Returns the moves that are reported to the client: those in the deployment's sources.
fn source_moves(moves: Vec<Move>) -> Vec<MovedLane> {
    moves.into_iter().filter(|planned| !planned.is_home).map(|planned| planned.moved).collect()
}

/// The handle for moving the cursors of this shard's lanes.
#[derive(Clone)]
pub struct Cursors {
    pub(crate) db: Arc<Database>,
    pub(crate) reconciler: Reconciler,
    pub(crate) reports: Reports,
}

impl Cursors {
    /// Locks a deployment, and runs `change` while its lanes are stopped.
    pub(super) async fn while_stopped<T>(
        &self,
        name: &DeploymentName,
        change: BoxFuture<'_, Result<T, Error>>,
    ) -> Result<T, Error> {
        let _control = self.reconciler.supervisor.control.lock(name).await;
        self.reconciler.while_stopped(&[name.clone()].into(), &Starts::new(), change).await
    }

    /// Moves a deployment's cursors: all of them, or those in one topic or partition. Returns the
    /// moves.
    ///
    /// Pending retries are discarded, and their records are reprocessed when the cursor reaches
    /// them. Redriven records that were not handled yet become open dead letters again. Counts are
    /// kept.
    ///
    /// A stream module is reset as a whole, with its state, timers and clocks. If that is
    /// interrupted, the module stays paused until a reset completes.
    ///
    /// # Errors
    /// Nothing has changed after [`CatalogError::UnknownDeployment`], [`Error::ResetRejected`],
    /// [`StateError::OffsetOutOfRange`], [`StateError::Quarantined`] or
    /// [`CatalogError::ConfirmationRequired`]. After any other error, some lanes may have moved;
    /// repeating the request moves the others.
    pub async fn reset(&self, request: ResetRequest) -> Result<Vec<MovedLane>, Error> {
        if request.mode != Mode::Force {
            let moves = self.plan_moves(&request).await?;
            if request.mode == Mode::DryRun {
                return Ok(source_moves(moves));
            }
            Box::pin(self.check_impacts(&request, &moves)).await?;
        }

        let this = self.clone();
        run_to_completion(async move {
            this.while_stopped(&request.name, Box::pin(this.move_lanes(&request))).await
        })
        .await
    }

    /// Checks this shard's part of the [reset](Self::reset) of a deployment that is spread over
    /// several shards. Changes nothing.
    ///
    /// # Errors
    /// The errors with which `reset` rejects a request; [`Error::ResetRejected`] also for a reset
    /// to an offset, or of a stream module that is not paused.
    pub async fn check_spread_reset(&self, request: &ResetRequest) -> Result<(), Error> {
        let name = &request.name;
        if matches!(request.to, StartPosition::Offset(_)) {
            return Err(rejected(
                name,
                "an offset requires a single partition; specify the topic and the partition, or use a time",
            ));
        }

        let moves = self.plan_moves(request).await?;
        // A lane that is reset would adopt the clocks of lanes that are not reset yet.
        let is_paused = self.db.views.catalog().existing(name)?.state != DesiredState::Running;
        if !is_paused && moves.iter().any(|planned| planned.is_home) {
            return Err(rejected(
                name,
                "its lanes share their clocks across shards; run `logmill module pause` first, and resume it once the reset has succeeded",
            ));
        }
        Box::pin(self.check_impacts(request, &moves)).await
    }

    /// [Resets](Self::reset) the cursors of a queue.
    ///
    /// # Errors
    /// [`CatalogError::NotAQueue`], or any error of `reset`.
    pub async fn seek(&self, request: QueueSeek) -> Result<Vec<MovedLane>, Error> {
        require_queue(&request.queue, self.db.views.catalog().existing(&request.queue)?.world)?;
        self.reset(request.into()).await
    }

    /// Lists the impacts of a reset's `moves`, and fails with
    /// [`CatalogError::ConfirmationRequired`] unless the request's mode accepts them all.
    async fn check_impacts(&self, request: &ResetRequest, moves: &[Move]) -> Result<(), Error> {
        let ResetRequest { name, to, mode, .. } = request;
        let catalog = self.db.views.catalog();
        let mut impacts = Vec::new();
        let mut add = |kind, text| impacts.push(Impact::new(kind, name, text));
        if request.forgets_state() {
            add(ImpactKind::DeletesState, format!("delete the state and timers of {name}"));
        }
        if request.forgets_claims() {
            add(ImpactKind::DisablesIdempotency, format!("forget the idempotency keys of {name}"));
        }
        match catalog.existing(name)?.world {
            World::Queue => {
                add(ImpactKind::RepeatsRecords, self.describe_seek(request, moves).await?)
            }
            _ => add(
                ImpactKind::SkipsRecords,
                format!(
                    "move cursors of {name} to {to}, and reprocess or skip records, whose dead letters stay open until a redrive closes them as superseded"
                ),
            ),
        }

        impacts.extend(self.resending(request, moves));
        impacts.extend(self.abandoned_calls(request, moves));
        impacts.extend(self.ignored_corrections(moves));
        if *to != StartPosition::Earliest {
            let topics = BTreeSet::from_iter(
                moves.iter().filter(|planned| !planned.is_home).map(|planned| &planned.moved.topic),
            );
            // A client that may reset a deployment sees its sources.
            impacts.extend(processed_losses(
                &catalog,
                &Principal::Operator,
                topics,
                "the skipped records that no other reader needs",
            ));
        }
        Ok(CatalogError::unless_accepted(mode, impacts)?)
    }

    /// Returns the impact of discarding the HTTP calls that unfinished records of the moved lanes
    /// have made, or `None` if there are no such records.
    fn abandoned_calls(&self, request: &ResetRequest, moves: &[Move]) -> Option<Impact> {
        let cursors = moves.iter().filter_map(|planned| self.db.views.cursor(planned.lane));
        let records: usize = cursors.map(|cursor| cursor.parked_records.with_calls().count()).sum();
        let text = format!(
            "abandon the HTTP calls of unfinished records of {} ({records}), although the calls may have had effects",
            request.name
        );
        (records > 0).then(|| Impact::new(ImpactKind::AbandonsCalls, &request.name, text))
    }

    /// Returns one impact for each topic in which a cursor moves back and that has corrections from
    /// a repair. Lanes read the original records, so they reprocess them without the corrections.
    fn ignored_corrections(&self, moves: &[Move]) -> Vec<Impact> {
        let catalog = self.db.views.catalog();
        let mut topics = BTreeSet::new();
        for planned in moves {
            let moves_back = planned.moved.to < planned.cursor.record.next;
            let has_corrections = catalog
                .corrections_partition(planned.lane.source)
                .is_some_and(|corrections| self.db.log.end_offset(corrections) > Offset::ZERO);
            if moves_back && has_corrections {
                topics.insert(&planned.moved.topic);
            }
        }

        let impact = |topic| {
            let text = format!("read topic {topic} as it was written, without its corrections");
            Impact::new(ImpactKind::IgnoresCorrections, topic, text)
        };
        topics.into_iter().map(impact).collect()
    }

    /// Describes the consequences of resetting a queue, for the client to confirm: how many records
    /// are skipped or delivered again, and what happens to leases and dead letters.
    async fn describe_seek(&self, request: &ResetRequest, moves: &[Move]) -> Result<String, Error> {
        let to = request.to;
        let sum = |count: fn(&Move) -> u64| moves.iter().map(count).sum::<u64>();
        let repeated = sum(Move::repeated);
        let mut consequence = format!(
            "move queue {} to {to}, skip unsettled records (up to {}), deliver records again (up to {repeated}) and revoke leases ({})",
            request.name,
            sum(|lane| lane.moved.to.0.saturating_sub(lane.moved.from.0)),
            sum(|lane| lane.cursor.leases.len() as u64),
        );
        if repeated > 0 {
            consequence += ", except that records past their TTL expire instead of being delivered";
            if self.dead_letters_expired_records(moves) {
                consequence += " and are dead-lettered, even if they were before";
            }
        }

        let reopened = sum(|lane| lane.cursor.dead_letters().count() as u64);
        let open =
            self.reports.report(&request.name, &WaitReason::to_string).await?.open_dead_letters;
        let open = open + reopened;
        let mut effects = vec![consequence];
        if reopened > 0 {
            effects.push(format!(
                "turn redriven, unsettled records back into open dead letters ({reopened})"
            ));
        }
        if repeated > 0 && open > 0 {
            effects.push(format!(
                "leave its dead letters open ({open}), until a redrive closes those whose records were processed again"
            ));
        }
        Ok(effects.join(", and "))
    }

    /// Returns whether any lane that moves back reads a topic whose expired records become dead
    /// letters.
    fn dead_letters_expired_records(&self, moves: &[Move]) -> bool {
        let catalog = self.db.views.catalog();
        moves
            .iter()
            .filter(|lane| lane.moved.to < lane.cursor.record.next)
            .filter_map(|lane| catalog.topic(&lane.moved.topic))
            .any(|topic| topic.policy.on_expired == OnExpired::DeadLetter)
    }

    /// Plans and commits a reset. The deployment's lanes must be stopped.
    async fn move_lanes(&self, request: &ResetRequest) -> Result<Vec<MovedLane>, Error> {
        let catalog = self.db.views.catalog();
        let sources = catalog.active_version(&request.name).map(|version| &version.settings.on);
        let _hold = self.db.holds.hold_starts(sources.cloned().unwrap_or_default()).await;
        let moves = self.plan_moves(request).await?;
        if moves.is_empty() {
            return Ok(Vec::new());
        }

        // The lanes may have advanced since the impacts were first checked.
        let impacts = [self.resending(request, &moves), self.abandoned_calls(request, &moves)];
        CatalogError::unless_accepted(&request.mode, impacts.into_iter().flatten().collect())?;
        if request.forgets_state() {
            // The pause and the deletions cannot be undone, so first check that the later steps are
            // possible.
            self.db.committer.check_space(CommitClass::Progress)?;
            let id = self.reports.deployment_id(&request.name)?;
            self.reconciler.deployment_store(&request.name, id).await?;
        }
        if !moves.iter().any(|planned| planned.is_home) {
            return self.apply_moves(request, moves).await;
        }

        // Resetting a stream module takes several commits, and no lane may run on a part of the old
        // state or clocks. So the module is in the state `Resetting` until the last one.
        let name = &request.name;
        let mut state = self.db.views.catalog().existing(name)?.state.clone();
        if state == DesiredState::Resetting {
            state = DesiredState::Paused { reason: MANUAL_PAUSE_REASON.to_owned() };
        }
        self.reconciler.commit_state(name, DesiredState::Resetting).await?;
        let moved = self.apply_moves(request, moves).await?;
        if !self.db.directory.is_controller() {
            // The controller may have paused or resumed it meanwhile.
            let defined =
                self.db.definitions.with_catalog(|all| Some(all.deployment(name)?.state.clone()));
            state = defined.filter(|defined| *defined != DesiredState::Resetting).unwrap_or(state);
        }
        self.reconciler.commit_state(name, state).await?;
        Ok(moved)
    }

    /// Commits the planned `moves`, after deleting the lanes' state and claims if the request says
    /// so. Returns the moves to report.
    async fn apply_moves(
        &self,
        request: &ResetRequest,
        moves: Vec<Move>,
    ) -> Result<Vec<MovedLane>, Error> {
        let lanes: Vec<LaneId> = moves.iter().map(|planned| planned.lane).collect();
        if request.forgets_state() {
            self.reconciler.forget_state(&request.name, &lanes).await?;
        }
        // Forget the claims in the first commit, or else the moved lanes would find their records claimed.
        let mut claims = match lanes.first() {
            Some(lane) if request.forgets_claims() => self.truncate_claims(*lane).await,
            _ => Vec::new(),
        };
        for moves in moves.chunks(MOVES_MAX) {
            self.commit_moves(moves, std::mem::take(&mut claims)).await?;
        }
        Ok(source_moves(moves))
    }

    /// Returns the impact of sending HTTP requests again for reprocessed records. `None` if the
    /// deployment sends none, or if no lane moves back.
    fn resending(&self, request: &ResetRequest, moves: &[Move]) -> Option<Impact> {
        let catalog = self.db.views.catalog();
        let sends = catalog.active_version(&request.name).is_some_and(|version| {
            version.settings.webhook().is_some() || !version.settings.http().hosts.is_empty()
        });
        let records: u64 = moves.iter().map(Move::repeated).sum();
        let consequence = format!(
            "reprocess records ({records}) and send their HTTP requests again under new idempotency keys, so receivers will not recognize them as duplicates"
        );
        (sends && records > 0)
            .then(|| Impact::new(ImpactKind::RepeatsRecords, &request.name, consequence))
    }

    /// Returns the records that delete all claims (processed idempotency keys) of the deployment of
    /// `lane`, by moving the start of their partitions to the end. No lane of the deployment may be
    /// running.
    async fn truncate_claims(&self, lane: LaneId) -> Vec<SegmentsRecord> {
        // A page of keys may follow the last commit of a lane.
        self.db.sequencer.wait_for_proposed().await;
        let at_end =
            |id| SegmentsRecord::Start(id, Some(StartRecord::at(self.db.log.end_offset(id))));
        lane.deployment.claim_partitions().map(at_end).collect()
    }

    /// Moves lanes in one commit, together with the `claims` records that forget their deployment's
    /// claims, if there are any. Later commits delete the lanes' parked and leased records, and
    /// turn the redriven ones back into open dead letters.
    async fn commit_moves(&self, moves: &[Move], claims: Vec<SegmentsRecord>) -> Result<(), Error> {
        let plan = |_: &CatalogCopy| {
            let cursors =
                moves.iter().flat_map(|planned| planned.changes.records(planned.lane)).collect();
            let preconditions =
                moves.iter().map(|planned| planned.changes.precondition(planned.lane)).collect();
            let class = CommitClass::Progress;
            let change = CatalogChange {
                cursors,
                preconditions,
                segments: claims.clone(),
                class,
                ..CatalogChange::default()
            };
            Ok((change, ()))
        };
        self.db.catalog_writer.change(plan).await
    }

    /// Validates a reset request, and computes the move of each lane that it selects in this shard.
    /// Changes nothing.
    async fn plan_moves(&self, request: &ResetRequest) -> Result<Vec<Move>, Error> {
        let ResetRequest { name, to, topic, partition, .. } = request;
        if request.forgets_claims() && (topic.is_some() || partition.is_some()) {
            return Err(rejected(
                name,
                "its claims belong to all its lanes; omit the topic and the partition",
            ));
        }
        let catalog = self.db.views.catalog();
        let unknown = || self.db.quarantine.no_deployment(name);
        let record = catalog.deployment(name).ok_or_else(unknown)?;
        if request.forgets_claims() && record.world != World::Consumer {
            return Err(rejected(name, "only consumers claim keys; omit --forget-claims"));
        }
        let timers = catalog.active_version(name).and_then(|version| version.settings.timers());
        if timers.is_some() {
            let why = "the clocks of a stream module never go back, so it is reset as a whole, with its state and timers";
            if topic.is_some() || partition.is_some() {
                return Err(rejected(name, &format!("{why}; omit the topic and the partition")));
            }
            if !request.forgets_state() {
                return Err(rejected(name, &format!("{why}; add --forget-state")));
            }
        }

        let mut moves = Vec::new();
        for (lane, cursor) in self.db.views.lanes_of(record.id) {
            let Some(source) = catalog.topic_name(lane.source.topic) else { continue };
            let index = lane.source.index;
            if topic.as_ref().is_some_and(|topic| topic != source)
                || partition.is_some_and(|partition| partition != index)
            {
                continue;
            }
            if let Some(why) = self.db.quarantine.lane(lane) {
                return Err(StateError::Quarantined(why.to_owned()).into());
            }

            let is_home = timers == Some(source);
            let to = if is_home { StartPosition::Latest } else { *to };
            let to = self.db.reader.position(lane.source, to).await?;
            let topic = source.clone();
            let from = cursor.low_watermark();
            let moved = MovedLane { topic, partition: index, from, to };
            let changes = Delivery::move_cursor(&cursor, |delivery| {
                delivery.reset_to(to);
                if request.forgets_state() {
                    delivery.restart_history(self.db.lanes.history_start(lane.deployment));
                }
                if timers.is_some() {
                    delivery.forget_clocks();
                }
                // Skipping forward keeps the keys of requests that were in flight.
                if to < cursor.record.next {
                    delivery.begin_pass(to..cursor.record.next, self.db.clock.now());
                } else if is_home {
                    delivery.begin_unknown_pass(self.db.clock.now());
                }
            });
            moves.push(Move { lane, cursor, changes, moved, is_home });
        }

        let is_source =
            |topic| catalog.settings(name).is_some_and(|settings| settings.on.contains(topic));
        let has_remote_lanes =
            record.shards.len() > 1 && partition.is_none() && topic.as_ref().is_none_or(is_source);
        match (moves.iter().filter(|planned| !planned.is_home).count(), to) {
            (0, _) if !has_remote_lanes => {
                Err(rejected(name, "it has no such lane; `logmill module describe` shows them"))
            }
            (2.., StartPosition::Offset(_)) if timers.is_some() => {
                Err(rejected(name, "an offset requires a single partition; use a time"))
            }
            (2.., StartPosition::Offset(_)) => Err(rejected(
                name,
                "an offset requires a single partition; specify the topic and the partition",
            )),
            _ => {
                self.require_choices(request, &moves).await?;
                Ok(moves)
            }
        }
    }

    /// Rejects a reset that moves lanes back, unless it says what becomes of the state and the
    /// claims that their records have left. No default is safe: kept state counts those records
    /// twice, and kept claims skip the records that would restore deleted state.
    async fn require_choices(&self, request: &ResetRequest, moves: &[Move]) -> Result<(), Error> {
        let name = &request.name;
        let repeating = moves.iter().filter(|planned| planned.repeated() > 0);
        let lanes = Vec::from_iter(repeating.map(|planned| planned.lane));
        let Some(deployment) = lanes.first().map(|lane| lane.deployment) else { return Ok(()) };
        let has_records = |partition: PartitionId| !self.db.log.ends(partition).is_empty();

        if request.forget_state.is_none()
            && PartitionId::state_of(deployment).is_some_and(has_records)
        {
            let store = self.reconciler.deployment_store(name, deployment).await?;
            if lanes.iter().any(|lane| store.lane(lane.source).bytes() > 0) {
                return Err(rejected(
                    name,
                    "its state already includes the records that it would process again; add --forget-state to start with empty state, or --keep-state to let them change it a second time",
                ));
            }
        }

        if request.forgets_state()
            && request.forget_claims.is_none()
            && deployment.claim_partitions().any(has_records)
        {
            return Err(rejected(
                name,
                "records whose idempotency keys it has claimed would be skipped, and be missing from the new state; add --forget-claims to process them again, or --keep-claims to skip them",
            ));
        }
        Ok(())
    }
}

/// Returns the error that rejects a reset of `deployment` for the reason `what`.
fn rejected(deployment: &DeploymentName, what: &str) -> Error {
    Error::ResetRejected { deployment: deployment.clone(), what: what.to_owned() }
}
