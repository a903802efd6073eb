//! Applies the *rules* of topics to every write: their bindings, dedupe windows and route-only
//! policies.
//!
//! A *binding* copies the records of a topic that match its conditions to another topic. A
//! *route-only* topic passes records to its routers and bindings without storing them. A record
//! that then reaches no topic that stores it is *unrouted*.
//!
//! Each commit that appends to a user's topic passes [`Rules::apply_in_order`]: the commits of
//! producers, delayed records, cron entries, lanes, replays and edits of dead letters. That adds
//! the copies to the same commit, if need be as a [plan](logmill_state::commit::deferred) for later
//! commits, and gives the sequencer the idempotency keys. There are two exceptions:
//!
//! - A lane's append to its own timers topic, to which no other writer may append.
//! - A *direct* produce request, whose topic [only stored](Rules::only_stores) records when they
//!   were received. It gets only its idempotency keys.
//!
//! A time to live needs no step here: it counts from the append, and readers check it.

mod copies;
pub mod deadline;
mod fan_out;
mod missing_dlqs;
pub mod order;
mod planned;
pub(crate) mod queue_policies;
pub mod route_only;
pub mod table;
pub mod wait;

use std::borrow::Cow;
use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_matching::bindings::NoRoute;
use logmill_model::Timestamp;
use logmill_model::limits::SHARED_BATCH_BYTES_MAX;
use logmill_model::{
    DeploymentName, DuplicateRecord, IdempotencyScope, PartitionId, PlainBatch, QueuePolicyParser,
    RecordBatch,
};
use logmill_state::database::Database;
use logmill_state::fingerprints;
use logmill_state::internal::RecordWrite;
use logmill_state::{Append, Rejection};
use parking_lot::{Mutex, RwLock};
use tokio::sync::OwnedSemaphorePermit;

#[cfg(doc)]
use crate::CatalogError;
use crate::limits::INLINE_RECORDS_MAX;
use crate::modules::pool::Pool;
use crate::{Error, StateError};
pub(crate) use copies::report_undelivered;
use copies::{Copier, NotCopied};
pub use copies::{RedriveLetter, RedriveResult};
pub use fan_out::FanOut;
use missing_dlqs::MissingDlqs;
use order::InputOrder;
use route_only::{Copied, Reach};
use table::RoutingTable;

/// Applies the bindings, dedupe windows and route-only policies of a shard's topics to commits.
pub struct Rules {
    db: Arc<Database>,
    /// The threads that evaluate the conditions of bindings.
    pool: Pool,
    /// The newest routing table that was built, which has the compiled bindings of one version of
    /// the catalog. That version may be outdated.
    table: RwLock<Arc<RoutingTable>>,
    /// Held while a table is built, so that each is built once.
    building: Mutex<()>,
    missing_dlqs: MissingDlqs,
}

/// The treatment of a record that a binding fails on, or that a topic's policy for unrouted records
/// rejects. A dead letter, or a failed record that a queue has routed on, is always stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnFailure {
    /// The commit fails with [`Error::RouterRejected`].
    Reject,
    /// The record is stored with the copies that are possible, because its writer cannot take it
    /// back.
    Store,
}

/// The result of adding the copies of bindings to a commit.
struct AddedCopies {
    /// The permit that limits how many batches of copies are in memory; `None` if no binding
    /// applies.
    permit: Option<OwnedSemaphorePermit>,
    /// The number of appends that precede the copies.
    originals: usize,
    /// For each record that may be unrouted, the indexes of the appends that have its copies.
    copied: Vec<Copied>,
}

impl Rules {
    pub fn new(
        db: &Arc<Database>,
        pool: Pool,
        policy_parser: Option<QueuePolicyParser>,
    ) -> Arc<Self> {
        let empty = RoutingTable::new(db.quarantine.everything(), policy_parser);
        let table = RwLock::new(Arc::new(empty.updated(db.views.catalog())));
        let missing_dlqs = MissingDlqs::new();
        Arc::new(Self { db: Arc::clone(db), pool, table, building: Mutex::default(), missing_dlqs })
    }

    /// Returns the routing table of the durable catalog. The first call after a change of the
    /// catalog updates the table, so a binding is in effect from its commit on, and has no state in
    /// which it is not ready.
    pub fn table(&self) -> Arc<RoutingTable> {
        let end = self.db.views.catalog().end();
        let is_current = |table: &RoutingTable| table.catalog.end() >= end;
        let table = Arc::clone(&self.table.read());
        if is_current(&table) {
            return table;
        }

        let _building = self.building.lock();
        let table = Arc::clone(&self.table.read());
        if is_current(&table) {
            return table;
        }
        let built = Arc::new(table.updated(self.db.views.catalog()));
        *self.table.write() = Arc::clone(&built);
        built
    }

    /// Whether a topic stores its records, and is known to have no binding or router.
    pub fn only_stores(&self, topic: &logmill_model::TopicName) -> bool {
        let table = self.table();
        !table.has_routes(topic)
            && !table.catalog.is_route_only(topic)
            && self.db.peers.is_current()
            && table.catalog.topic(topic).is_none_or(|topic| !topic.is_routed_elsewhere())
    }

    /// Appends to `appends` the copies that bindings make of their records, and adds the
    /// idempotency keys of all records. Removes the records from appends to route-only topics.
    ///
    /// Returns the permit that limits how many batches of copies are in memory, if there are
    /// bindings, and the [`Reach`], with which the caller counts the unrouted records once they are
    /// committed.
    ///
    /// # Errors
    /// Fails with [`Error::RouterNotReady`] while a binding on the way cannot copy, with
    /// [`Error::RouterRejected`] if one rejects a record, with [`CatalogError::TimersTopic`] for an
    /// append to a timers topic, and with [`StateError::ShuttingDown`]. Also fails while this
    /// shard's catalog is out of date, or if a batch cannot be decompressed. The appends must not
    /// be committed then.
    pub async fn apply(
        &self,
        table: &Arc<RoutingTable>,
        appends: &mut Vec<Append>,
        on_failure: OnFailure,
    ) -> Result<(Option<OwnedSemaphorePermit>, Reach), Error> {
        self.apply_in_order(table, appends, on_failure, InputOrder::default()).await
    }

    /// Applies the rules as [`apply`](Self::apply) does, to produced batches that are followed by
    /// the outputs of routers. Only the produced batches keep their indexes in `appends`. `order`
    /// is the order in which the producer gave its records.
    ///
    /// # Errors
    /// Fails as [`apply`](Self::apply) does.
    pub async fn apply_in_order(
        &self,
        table: &Arc<RoutingTable>,
        appends: &mut Vec<Append>,
        on_failure: OnFailure,
        order: InputOrder,
    ) -> Result<(Option<OwnedSemaphorePermit>, Reach), Error> {
        for append in &*appends {
            if let Some(topic) = table.catalog.topic_name(append.partition.topic) {
                table.catalog.require_no_timers(topic)?;
                self.db.peers.require_current()?;
            }
        }

        add_keys(table, appends).await?;
        let AddedCopies { permit, originals, copied } =
            self.add_copies(table, appends, on_failure, order).await?;
        let reach = Reach::new(&table.catalog, &appends[..originals], copied);

        route_only::omit_records(&table.catalog, appends);
        for append in appends {
            append.awaits_routing = table.catalog.is_routed_on_arrival(append.partition);
        }
        Ok((permit, reach))
    }

    /// Checks whether the bindings of a record's topic can make all their copies of it, and returns
    /// the first failure if not. A dead letter would be stored without such a copy.
    ///
    /// # Errors
    /// Fails with [`StateError::ShuttingDown`] at shutdown.
    pub(crate) async fn missing_copy(&self, write: &RecordWrite) -> Result<Option<NoRoute>, Error> {
        let table = self.table();
        let Some(binding) = table.first_of(&write.topic).map(|(name, _)| name.clone()) else {
            return Ok(None);
        };
        let write = write.clone();
        self.pool.run(Some(binding), move || copies::missing(&table, &write)).await?
    }

    /// Appends the copies that bindings make of the records in `appends`, with their idempotency
    /// keys.
    async fn add_copies(
        &self,
        table: &Arc<RoutingTable>,
        appends: &mut Vec<Append>,
        on_failure: OnFailure,
        mut order: InputOrder,
    ) -> Result<AddedCopies, Error> {
        let mut table = Cow::Borrowed(table);
        // Each further round follows a binding's getting its dead-letter topic, which happens once.
        loop {
            let Some((name, permits)) = table.first_binding(appends)? else {
                let originals = appends.len();
                return Ok(AddedCopies { permit: None, originals, copied: Vec::new() });
            };
            let permit = Arc::clone(permits).acquire_owned().await;
            let permit = permit.map_err(|_| StateError::ShuttingDown)?;

            let count = copies::move_merged_last(&table, appends, &order);
            let mut all = std::mem::take(appends);
            let (shared, now) = (Arc::clone(&table), self.db.clock.now());
            let copy = move || {
                let copied = append_copies(&shared, &mut all, count, &order, on_failure, now);
                (all, order, copied)
            };
            let copied;
            (*appends, order, copied) = self.pool.run(Some(name.clone()), copy).await?;
            match copied {
                Ok(copied) => {
                    add_keys(&table, &mut appends[count..]).await?;
                    return Ok(AddedCopies { permit: Some(permit), originals: count, copied });
                }
                Err(NotCopied::NeedsDlq(binding)) => {
                    drop(permit);
                    table = Cow::Owned(Box::pin(self.add_dlq(binding)).await?);
                }
                Err(NotCopied::Failed(error)) => return Err(error),
            }
        }
    }

    /// Evaluates the current conditions of `binding` for some of its dead letters. Returns the
    /// appends of their copies, and a result for each of them.
    ///
    /// # Errors
    /// Fails as [`apply`](Self::apply) does, but rejects no record.
    pub async fn redrive(
        &self,
        binding: &DeploymentName,
        letters: Arc<[RedriveLetter]>,
    ) -> Result<(Vec<Append>, Vec<RedriveResult>), Error> {
        self.db.peers.require_current()?;
        let mut table = self.table();
        loop {
            let (shared, name, letters) =
                (Arc::clone(&table), binding.clone(), Arc::clone(&letters));
            let now = self.db.clock.now();
            let copy = move || Copier::redrive_all(&shared, &name, &letters, now);
            match self.pool.run(Some(binding.clone()), copy).await? {
                Ok((mut appends, results)) => {
                    add_keys(&table, &mut appends).await?;
                    for append in &mut appends {
                        append.awaits_routing =
                            table.catalog.is_routed_on_arrival(append.partition);
                    }
                    return Ok((appends, results));
                }
                Err(NotCopied::NeedsDlq(other)) => table = self.add_dlq(other).await?,
                Err(NotCopied::Failed(error)) => return Err(error),
            }
        }
    }
}

/// Replaces the appends in `all` after the first `count`, which are merged with the copies, by the
/// copies of all their records. Changes nothing if it fails.
fn append_copies(
    table: &RoutingTable,
    all: &mut Vec<Append>,
    count: usize,
    order: &InputOrder,
    on_failure: OnFailure,
    now: Timestamp,
) -> Result<Vec<Copied>, NotCopied> {
    let (copies, copied) = Copier::copy_all(table, all, count, order, on_failure, now)?;
    let mut copies = copies.into_appends(&table.catalog);
    table.tie_to_queues(all, &mut copies);
    let merged = all.split_off(count);
    for copy in &mut copies {
        // Copies that are merged with a router's outputs must not be omitted when a queue is
        // deleted, since the outputs are not.
        if merged.iter().any(|outputs| outputs.partition == copy.partition) {
            copy.ends_with_queue = None;
        }
    }
    all.extend(copies);
    Ok(copied)
}

/// Converts an error of [`Rules::apply`] to the rejection of a deployment's commit.
pub fn to_rejection(error: Error) -> Rejection {
    match error {
        Error::RouterRejected { reason, .. } => Rejection::Unroutable(reason),
        Error::RouterNotReady { deployment, state } => {
            Rejection::BindingNotReady { binding: deployment, state }
        }
        error => Rejection::Blocked(error.to_string()),
    }
}

/// Returns whether the idempotency keys of a partition's records are unique across their topic or
/// only per record key; `None` unless this shard deduplicates them.
fn key_scope(catalog: &Catalog, partition: PartitionId) -> Option<IdempotencyScope> {
    let topic = catalog.deduplicated(partition.topic)?;
    (!topic.is_routed_on_arrival(partition.index)).then_some(topic.policy.dedupe_scope)
}

/// Computes the idempotency keys of each append to a topic with a dedupe window, unless it already
/// has them.
async fn add_keys(table: &RoutingTable, appends: &mut [Append]) -> Result<(), Error> {
    for append in appends {
        if append.keys.is_none()
            && let Some(scope) = key_scope(&table.catalog, append.partition)
        {
            let keys = move |records| Ok(fingerprints::from_batch(records, scope));
            append.keys = Some(with_records(append.batch.clone(), keys).await?);
        }
    }
    Ok(())
}

/// Decompresses a batch and runs `inspect` on its records, on a blocking thread if they are many or
/// large.
///
/// # Errors
/// Fails if the batch cannot be decompressed, if `inspect` fails, or at shutdown.
pub async fn with_records<T: Send + 'static>(
    batch: RecordBatch,
    inspect: impl FnOnce(PlainBatch) -> Result<T, logmill_model::Error> + Send + 'static,
) -> Result<T, Error> {
    let is_small = batch.record_count() <= INLINE_RECORDS_MAX
        && batch.records_bytes() <= SHARED_BATCH_BYTES_MAX;
    let inspect = move || batch.decompressed().and_then(inspect);
    Ok(logmill_task::blocking_if(!is_small, inspect).await.map_err(StateError::from)??)
}

/// Adds the records of a commit that were dropped as duplicates to their metric.
pub fn count_duplicates(duplicates: &[(usize, DuplicateRecord)]) {
    if !duplicates.is_empty() {
        metrics::counter!("logmill_duplicate_records_total").increment(duplicates.len() as u64);
    }
}
