//! Stores the members of consumer groups in the internal topic `_groups`, and loads them at
//! startup.
//!
//! A request changes the members in memory. Its response reveals a generation, an assignment or a
//! departure only once that is durable, so a restart contradicts nothing that a member relies on.
//! Heartbeats write nothing: each session starts again when its member is loaded.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, stream};
use logmill_model::{CommitClass, GroupName, PartitionId, RecordBatch};
use logmill_runtime::supervisor::Supervisor;
use logmill_state::internal::{GenerationRecord, GroupsRecord, MemberRecord};
use logmill_state::views::Views;
use logmill_state::{Append, Commit};

use super::{Classic, Group, Groups, Members, Native};
use crate::Error;

/// How often all groups are checked for expired sessions. A request checks its own group too.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of groups that a pass over all groups saves concurrently.
const SAVES_MAX: usize = 64;
/// The size of the largest batch of membership changes that may use the last reserve of disk space,
/// in bytes.
const RESERVE_BYTES_MAX: usize = 16 << 10;

/// The durable part of a group's membership.
#[derive(Debug, Default)]
pub(super) struct Snapshot {
    /// The group's generation, protocol and leader; `None` unless Kafka clients have joined.
    pub(super) generation: Option<GenerationRecord>,
    /// The members, by member ID.
    pub(super) members: BTreeMap<String, MemberRecord>,
}

/// The progress of saving a group's members.
#[derive(Default)]
pub(super) struct Saved {
    /// All changes before this time are durable; `None` until the first save.
    until: Option<Instant>,
    /// Whether the last save has failed or was canceled. Its commit may still be in flight.
    is_interrupted: bool,
}

/// Periodically removes the members whose sessions have expired, and stores that, so that a restart
/// does not revive them. Returns when a shutdown begins, during which members cannot renew their
/// sessions.
pub(crate) async fn expire_sessions(groups: Arc<Groups>, supervisor: Arc<Supervisor>) {
    while !supervisor.stopping.is_canceled() {
        groups.change_all(|members| members.expire(Instant::now())).await;
        tokio::time::sleep(EXPIRY_INTERVAL).await;
    }
}

impl Members {
    /// Returns whether the group's durable state may have changed since the last call.
    fn take_changed(&mut self) -> bool {
        match self {
            Self::None => false,
            Self::Native(native) => std::mem::take(&mut native.is_changed),
            Self::Classic(classic) => std::mem::take(&mut classic.is_changed),
        }
    }

    fn snapshot(&self) -> Snapshot {
        match self {
            Self::None => Snapshot::default(),
            Self::Native(native) => native.snapshot(),
            Self::Classic(classic) => classic.snapshot(),
        }
    }
}

impl Groups {
    /// Loads the stored members, and starts their sessions.
    pub(super) fn load(&mut self) {
        let now = Instant::now();
        let stored = self.db.views.groups();
        for (name, records) in &stored.members {
            let members = match (records.values().next(), stored.generations.get(name)) {
                (Some(MemberRecord::Classic(_)), Some(generation)) => {
                    Members::Classic(Classic::load(now, generation, records, &self.memory))
                }
                _ => Members::Native(Native::load(now, self.session(), records)),
            };
            let group = Group { members: members.into(), ..Group::default() };
            self.by_name.get_mut().insert(name.clone(), Arc::new(group));
        }
    }

    /// Removes all members after the log was restored from a backup. Their positions may be beyond
    /// the restored records, so they must rejoin and read the committed offsets.
    pub(crate) async fn remove_restored_members(&self) {
        self.change_all(|members| *members = Members::None).await;
    }

    /// Applies `change` to the members of each group in memory, and saves them. A failure is
    /// logged, and the next call repeats that save.
    async fn change_all(&self, change: fn(&mut Members)) {
        let all = self.by_name.lock().clone();
        let save = |(name, group): (GroupName, Arc<Group>)| async move {
            change(&mut group.members());
            if let Err(error) = self.save(&name, &group).await {
                tracing::warn!(group = %name, %error, "failed to store a group's members");
            }
        };
        stream::iter(all).for_each_concurrent(SAVES_MAX, save).await;
    }

    /// Waits until all changes of a group's members so far are durable. Concurrent calls share a write.
    pub(super) async fn save(&self, name: &GroupName, group: &Group) -> Result<(), Error> {
        let called = Instant::now();
        let mut saved = group.saved.lock().await;
        if saved.until > Some(called) || self.db.quarantine.groups().is_some() {
            return Ok(());
        }
        if saved.is_interrupted {
            self.db.sequencer.wait_for_proposed().await;
        }

        let until = Some(Instant::now());
        let snapshot = {
            let mut members = group.members();
            // Always check an empty group: what it stores also depends on its offsets.
            if !(members.take_changed() || members.is_empty() || saved.is_interrupted) {
                return Ok(());
            }
            members.snapshot()
        };

        saved.is_interrupted = true;
        let records = changes(&self.db.views, name, snapshot);
        for batch in RecordBatch::pack(records.iter().map(GroupsRecord::encode))? {
            // Groups must go on while the disk is full, since processing records may free it.
            let is_small = batch.bytes().len() <= RESERVE_BYTES_MAX;
            let class = if is_small { CommitClass::Housekeeping } else { CommitClass::Progress };
            let appends = vec![Append::new(PartitionId::GROUPS, batch)];
            let commit = Commit { appends, class, ..Commit::default() };
            Box::pin(self.db.committer.commit(commit)).await?;
        }
        *saved = Saved { until, is_interrupted: false };
        Ok(())
    }
}

/// Returns the records that turn a group's stored membership into `next`. The generation is kept
/// for as long as the group has members or offsets.
fn changes(views: &Views, name: &GroupName, mut next: Snapshot) -> Vec<GroupsRecord> {
    let groups = views.groups();
    let stored = Snapshot {
        generation: groups.generations.get(name).cloned(),
        members: groups.members.get(name).cloned().unwrap_or_default(),
    };
    let exists = !next.members.is_empty() || groups.by_name.contains_key(name);
    drop(groups);

    if !exists {
        next.generation = None;
    } else if next.generation.is_none() {
        next.generation.clone_from(&stored.generation);
    }
    stored.changes_to(next, name)
}

impl Snapshot {
    /// Returns the records that turn this snapshot of the group `name` into `next`.
    ///
    /// A large group needs several commits, so the order makes each prefix of the records leave a
    /// valid group: no static instance has two members, and the generation is stable only with all
    /// its assignments.
    pub(super) fn changes_to(&self, next: Self, name: &GroupName) -> Vec<GroupsRecord> {
        if self.generation == next.generation && self.members == next.members {
            return Vec::new();
        }

        let mut records = Vec::new();
        if let Some(generation) = next.generation.as_ref().or(self.generation.as_ref()) {
            let unstable = GenerationRecord { is_stable: false, ..generation.clone() };
            records.push(GroupsRecord::Generation(name.clone(), Some(unstable)));
        }
        let has_generation = !records.is_empty();
        for id in self.members.keys().filter(|id| !next.members.contains_key(*id)) {
            records.push(GroupsRecord::Member(name.clone(), id.clone(), None));
        }
        for (id, member) in next.members {
            if self.members.get(&id) != Some(&member) {
                records.push(GroupsRecord::Member(name.clone(), id, Some(member)));
            }
        }
        if has_generation {
            records.push(GroupsRecord::Generation(name.clone(), next.generation));
        }
        records
    }
}
