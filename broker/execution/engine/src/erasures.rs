//! Erases record keys in all shards, and has them remove their deleted data on request.
//!
//! The controller shard plans and authorizes an *erasure*, and commits it. From then on the erasure
//! cannot fail: its [coordinator] repeats each step until every shard has made it, also after a
//! restart. [`logmill_state::erasure`] lists the steps.

mod coordinator;
mod remaining;
mod report;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use logmill_catalog::planner::erasure::{self as planner};
use logmill_model::{GroupName, Offset, PartitionId, Right, ShardId};
use logmill_state::database::Database;
use logmill_state::erasure::{Survey, SurveyQuery};
use logmill_state::internal::{ErasedKeys, ErasureRecord};
use logmill_state::views::erasures::Erasure;
use logmill_wire::{
    CleanProgress, ErasureId, ErasurePhase, ErasureReport, ErasureRequest, ErasureStatus, Mode,
    TypedRequest,
};
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::limits::{
    ERASED_KEYS_PENDING_BYTES_MAX, ERASED_KEYS_PENDING_MAX, ERASURE_WAIT, ERASURES_LISTED_MAX,
    ERASURES_OPEN_MAX,
};
use crate::reconciler::run_to_completion;
use crate::{CatalogError, Deletion, Error, PeerRequest, Principal, Shards};
use report::redact;

/// The handle for erasing record keys, and for requesting full passes. It works only in the
/// controller shard. Clones share their state.
#[derive(Clone)]
pub struct Erasures {
    db: Arc<Database>,
    shards: Shards,
    /// The controller shard's own part of the work.
    deletion: Deletion,
    /// Locked from choosing the ID of an erasure until that is committed.
    starting: Arc<tokio::sync::Mutex<()>>,
    /// What each open erasure waits for, if it is delayed.
    waiting: Arc<Mutex<BTreeMap<ErasureId, String>>>,
}

impl Erasures {
    pub(crate) fn new(db: Arc<Database>, shards: Shards, deletion: Deletion) -> Self {
        Self { db, shards, deletion, starting: Arc::default(), waiting: Arc::default() }
    }

    /// Previews or begins an erasure. Waits up to 20 seconds until all shards have hidden the keys.
    /// If the returned phase is still `hiding`, the erasure continues in the background.
    ///
    /// # Errors
    /// - [`CatalogError::InvalidChange`] for an empty key, or a pattern that matches no topic.
    /// - [`CatalogError::Forbidden`] without the right `admin` on all affected topics.
    /// - [`CatalogError::ConfirmationRequired`] unless the request's mode accepts the impacts.
    /// - [`Error::Unprocessed`] if the keys have unfinished work that the request does not drop.
    /// - [`Error::TooManyErasures`].
    /// - [`StateError::ShardUnavailable`](crate::StateError::ShardUnavailable).
    ///
    /// Nothing has changed in these cases.
    pub async fn start(
        &self,
        principal: &Principal,
        mut request: ErasureRequest,
    ) -> Result<ErasureReport, Error> {
        self.db.directory.require_controller()?;
        self.db.quarantine.require_erasures()?;
        let plan = planner::plan(&self.db.views.catalog(), principal, &request)?;
        let is_preview = request.mode == Mode::DryRun;
        if !is_preview {
            CatalogError::unless_accepted(&request.mode, plan.impacts.clone())?;
        }

        request.keys.sort_unstable();
        request.keys.dedup();
        let record = ErasureRecord {
            created_ts: self.db.clock.now(),
            scope: plan.scope.clone(),
            key_count: u32::try_from(request.keys.len()).expect("the planner limits the keys"),
            // A slice would keep the whole request in memory for as long as the erasure.
            keys: ErasedKeys::Plain(
                request.keys.iter().map(|key| bytes::Bytes::copy_from_slice(key)).collect(),
            ),
        };
        let survey = self
            .survey(SurveyQuery {
                erasure: record.clone(),
                counts_all: is_preview,
                finds_work: is_preview || !request.drop_unprocessed,
                groups: self.group_offsets(&record),
            })
            .await?;
        let mut report = self.report(principal, &plan, &record, &survey, is_preview);
        if is_preview {
            self.add_remaining(principal, &plan.fed, record, &mut report).await;
            return Ok(report);
        }
        if !report.unprocessed.is_empty() {
            return Err(Error::Unprocessed(report.unprocessed));
        }

        let this = self.clone();
        let begun = record.clone();
        let id = run_to_completion(async move { this.begin(begun).await }).await?;
        // The search follows the erasure, since a lane may write the keys until they are hidden. Both
        // must fit into the time that a client waits for a response.
        let wait = if plan.fed.is_empty() { ERASURE_WAIT } else { ERASURE_WAIT / 2 };
        self.wait_until_hidden(id, wait).await;
        self.add_remaining(principal, &plan.fed, record, &mut report).await;
        let erasure =
            self.db.views.lock_erasures().get(id).cloned().ok_or(Error::UnknownErasure(id))?;
        report.erasure = Some(redact(principal, self.own_status(&erasure)));
        Ok(report)
    }

    /// Describes the erasure with this ID, or the newest 1,000, oldest first. A principal sees the
    /// erasures of the topics that it administers.
    ///
    /// # Errors
    /// [`Error::UnknownErasure`].
    pub async fn list(
        &self,
        principal: &Principal,
        id: Option<ErasureId>,
    ) -> Result<Vec<ErasureStatus>, Error> {
        self.db.directory.require_controller()?;
        let erasures = self.visible(principal, id);
        if let Some(id) = id
            && erasures.is_empty()
        {
            return Err(Error::UnknownErasure(id));
        }

        let mut statuses: BTreeMap<ErasureId, ErasureStatus> =
            erasures.iter().map(|erasure| (erasure.id, self.own_status(erasure))).collect();
        let others = Vec::from_iter(self.all_shards().skip(1));
        let ids = Vec::from_iter(statuses.keys().copied());
        let asking =
            others.iter().map(|shard| self.call(*shard, PeerRequest::erasures(ids.clone())));
        for (shard, response) in others.iter().zip(join_all(asking).await) {
            match response {
                Ok(theirs) => {
                    for status in theirs {
                        statuses.entry(status.id).and_modify(|merged| merged.merge(status));
                    }
                }
                // That shard has hidden the keys if this one has, but may not have removed them.
                Err(error) => {
                    let waiting =
                        Some(format!("a response from shard {shard}: {}", error.redacted()));
                    for status in
                        statuses.values_mut().filter(|status| status.phase > ErasurePhase::Hiding)
                    {
                        status.phase = ErasurePhase::Hidden;
                        status.waiting.clone_from(&waiting);
                    }
                }
            }
        }
        Ok(statuses.into_values().map(|status| redact(principal, status)).collect())
    }

    /// Requests a full pass in each shard, and returns at once. `passes` has the shards and numbers
    /// of an earlier response, whose progress is then reported instead.
    ///
    /// # Errors
    /// [`Error::InvalidParameter`] if `passes` is not from an earlier response;
    /// [`StateError::ShardUnavailable`](crate::StateError::ShardUnavailable).
    pub async fn clean(&self, passes: &[(ShardId, u64)]) -> Result<Vec<CleanProgress>, Error> {
        self.db.directory.require_controller()?;
        if !passes.is_empty() && !passes.iter().map(|(shard, _)| *shard).eq(self.all_shards()) {
            return Err(Error::InvalidParameter(
                "`passes` must list each shard once, in order".to_owned(),
            ));
        }

        let request = |shard: ShardId| {
            let pass = passes.get(usize::from(shard.0)).map(|(_, pass)| *pass);
            self.call(shard, PeerRequest::clean(pass))
        };
        let responses = try_join_all(self.all_shards().map(request)).await?;
        Ok(responses.into_iter().map(|progress| *progress).collect())
    }

    /// Iterates over the IDs of all shards, beginning with the controller shard.
    fn all_shards(&self) -> impl DoubleEndedIterator<Item = ShardId> + use<> {
        (0..self.db.directory.shard_count()).map(ShardId)
    }

    /// Sends a request to any shard, including this one.
    async fn call<R>(
        &self,
        shard: ShardId,
        request: TypedRequest<PeerRequest, R>,
    ) -> Result<R, Error> {
        if shard != self.db.directory.shard {
            return Ok(self.db.peers.call(shard, request).await?);
        }
        let response = Box::pin(self.shards.serve(request.request)).await?;
        Ok((request.extract)(response).expect("each request has its own kind of response"))
    }

    /// Lists the committed offsets of all consumer groups in the topics of an erasure.
    fn group_offsets(&self, record: &ErasureRecord) -> Vec<(GroupName, PartitionId, Offset)> {
        let mut groups = Vec::new();
        for (group, offsets) in &self.db.views.groups().by_name {
            let erased = offsets.iter().filter(|(partition, _)| record.scope.covers(**partition));
            groups.extend(
                erased.map(|(partition, committed)| (group.clone(), *partition, committed.offset)),
            );
        }
        groups
    }

    /// Surveys all shards for an erasure that has not begun.
    async fn survey(&self, query: SurveyQuery) -> Result<Survey, Error> {
        let query = Box::new(query);
        let surveys =
            self.all_shards().map(|shard| self.call(shard, PeerRequest::survey(query.clone())));
        let mut all = Survey::default();
        for survey in try_join_all(surveys).await? {
            all.merge(*survey);
        }
        Ok(all)
    }

    /// Commits a new erasure in this shard, from which the coordinator takes it over.
    async fn begin(&self, record: ErasureRecord) -> Result<ErasureId, Error> {
        let _starting = self.starting.lock().await;
        let (last_id, open, pending) = {
            let erasures = self.db.views.lock_erasures();
            (erasures.last_id(), erasures.open().len(), erasures.pending())
        };
        if open >= ERASURES_OPEN_MAX {
            let why =
                format!("{open} are still hiding their keys; `logmill erase status` shows why");
            return Err(Error::TooManyErasures(why));
        }
        if pending.keys + u64::from(record.key_count) > ERASED_KEYS_PENDING_MAX
            || pending.key_bytes + record.keys.plain_bytes() > ERASED_KEYS_PENDING_BYTES_MAX
        {
            return Err(Error::TooManyErasures(format!(
                "the records of {} keys with {} bytes are not removed yet, and the limit is \
                 {ERASED_KEYS_PENDING_MAX} keys with {ERASED_KEYS_PENDING_BYTES_MAX} bytes; \
                 `logmill erase status` shows what their removal waits for",
                pending.keys, pending.key_bytes
            )));
        }

        let id = ErasureId(last_id.0 + 1);
        self.deletion.hide(id, record).await?;
        Ok(id)
    }

    /// Waits until an erasure is closed in this shard, and so in all, but not for longer than `wait`.
    async fn wait_until_hidden(&self, id: ErasureId, wait: Duration) {
        let mut changes = self.db.views.watch(PartitionId::ERASURES);
        let is_open =
            || self.db.views.lock_erasures().get(id).is_some_and(|erasure| erasure.is_open());
        let closing = async { while is_open() && changes.changed().await.is_ok() {} };
        timeout(wait, closing).await.unwrap_or(());
    }

    /// Lists the newest erasures that a principal may see, or only the one with this ID.
    fn visible(&self, principal: &Principal, id: Option<ErasureId>) -> Vec<Arc<Erasure>> {
        let catalog = self.db.views.catalog();
        let is_visible = |erasure: &&Arc<Erasure>| {
            let mut topics =
                erasure.record.scope.topics.iter().filter_map(|id| catalog.topic_name(*id));
            principal.allows_everywhere(Right::Admin)
                || topics.any(|topic| principal.allows(Right::Admin, topic))
        };
        let erasures = self.db.views.erasures();
        match id {
            Some(id) => Vec::from_iter(erasures.get(id).filter(is_visible).cloned()),
            None => {
                erasures.all().rev().filter(is_visible).take(ERASURES_LISTED_MAX).cloned().collect()
            }
        }
    }

    /// Returns this shard's progress with an erasure, and what its coordinator waits for.
    fn own_status(&self, erasure: &Erasure) -> ErasureStatus {
        let status = self.deletion.erasure_status(erasure);
        let waiting = self.waiting.lock().get(&erasure.id).cloned();
        ErasureStatus { waiting: waiting.or(status.waiting), ..status }
    }
}
