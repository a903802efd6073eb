//! The erasures of record keys that one replay must repeat.
//!
//! **Problem.** A replay cannot leave out the records of an erased key. A module may have shared
//! state, claims and table rows among keys, so the results of other keys would change. But nothing
//! that a replay reports or writes may bring the key back.
//!
//! **Approach.** Until their removal begins, a replay reads the erased records and runs the module
//! on them. Each lane deletes the keys' state when it passes the erasure's *cutoff*, as the real lane
//! did. Before that, it discards every outcome of the keys, and every output that has one of them.
//!
//! **Invariant.** A key that returns after the cutoff is replayed like any other, from empty state.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{Csn, DeploymentId, PartitionId, Timestamp, TopicName};
use logmill_state::database::Database;
use logmill_state::internal::StateKey;
use logmill_state::views::Views;
use logmill_state::views::erasures::Erasure;

use super::history::StoredRecord;

/// The closed erasures that affect a deployment, and whose records are not being removed yet. It
/// stays valid while a replay runs, since each new erasure restarts the replay.
///
/// Many methods take the commit that a lane's replay has `passed`. An erasure is *ahead* of the
/// replay if its cutoff is later than that commit.
pub(super) struct ErasedHistory {
    views: Arc<Views>,
    pub(super) deployment: DeploymentId,
    /// The erasures, sorted by their cutoffs.
    erasures: Vec<Arc<Erasure>>,
    by_key: HashMap<Bytes, Vec<Arc<Erasure>>>,
}

impl ErasedHistory {
    pub(super) fn new(db: &Database, deployment: DeploymentId) -> Self {
        let is_repeated =
            |erasure: &&Arc<Erasure>| !erasure.is_open() && erasure.is_in_history_of(deployment);
        let mut erasures = Vec::from_iter(db.views.erasures().all().filter(is_repeated).cloned());
        erasures.sort_by_key(|erasure| erasure.end_csn());

        let mut by_key = HashMap::<_, Vec<_>>::new();
        for erasure in &erasures {
            for key in erasure.record.keys.plain() {
                by_key.entry(key.clone()).or_default().push(Arc::clone(erasure));
            }
        }
        Self { views: Arc::clone(&db.views), deployment, erasures, by_key }
    }

    /// Returns the erasures that are ahead of a replay, in the order of their cutoffs.
    pub(super) fn ahead(&self, passed: Csn) -> &[Arc<Erasure>] {
        &self.erasures[self.erasures.partition_point(|erasure| erasure.end_csn() <= passed)..]
    }

    /// Returns the last cutoff before `time`, for an event that belongs to no commit.
    pub(super) fn passed_at(&self, time: Timestamp) -> Csn {
        let mut cutoffs = self.erasures.iter().filter_map(|erasure| erasure.cutoff);
        cutoffs.rfind(|cutoff| cutoff.time < time).map_or(Csn::ZERO, |cutoff| cutoff.csn)
    }

    /// Whether an erasure that is ahead deletes what the deployment derives from this record key.
    /// Nothing may then be reported or written for the key's records and timers.
    pub(super) fn erases_cause(&self, key: Option<&[u8]>, passed: Csn) -> bool {
        self.with_key(key).any(|erasure| passed < erasure.end_csn() && self.is_reader(erasure))
    }

    /// Whether an erasure that is ahead deletes a key of the deployment's state.
    pub(super) fn erases_state(&self, state_key: &[u8], passed: Csn) -> bool {
        !self.erasures.is_empty()
            && self.erases_cause(StateKey::record_key(state_key).as_deref(), passed)
    }

    /// Whether an output with this key must be left out, whichever record has caused it, because an
    /// erasure that is ahead removes it from its topic.
    ///
    /// The *last values* of a compacted topic are compared by their keys, whatever their causes. So
    /// one with an erased key is left out even if its topic is not erased.
    pub(super) fn erases_output(
        &self,
        topic: &str,
        key: Option<&[u8]>,
        is_last_value: bool,
        passed: Csn,
    ) -> bool {
        self.with_key(key).filter(|erasure| passed < erasure.end_csn()).any(|erasure| {
            let topic = topic.parse::<TopicName>().ok();
            let id = topic.and_then(|name| Some(self.views.catalog().topic(&name)?.id));
            id.is_some_and(|id| erasure.record.scope.topics.contains(&id))
                || (is_last_value && self.is_reader(erasure))
        })
    }

    /// Whether an erasure has hidden a record of a partition from the deployment's lanes. If
    /// `passed` is set, the erasures that are still ahead of it are ignored.
    pub(super) fn hides(
        &self,
        partition: PartitionId,
        stored: &StoredRecord,
        passed: Option<Csn>,
    ) -> bool {
        let envelope = &stored.envelope;
        self.with_key(logmill_model::RecordView::key(&stored.record)).any(|erasure| {
            // A record that a correction has added has a time, but no commit.
            let is_earlier = erasure.cutoff.is_some_and(|cutoff| {
                envelope.csn < cutoff.csn && envelope.append_ts <= cutoff.time
            });
            is_earlier
                && erasure.record.scope.covers(partition)
                && passed.is_none_or(|passed| erasure.end_csn() <= passed)
        })
    }

    /// Whether the deployment reads one of an erasure's topics, and so loses its state under the keys.
    pub(super) fn is_reader(&self, erasure: &Erasure) -> bool {
        erasure.record.scope.readers.contains(&self.deployment)
    }

    fn with_key(&self, key: Option<&[u8]>) -> impl Iterator<Item = &Arc<Erasure>> {
        key.and_then(|key| self.by_key.get(key)).into_iter().flatten()
    }
}
