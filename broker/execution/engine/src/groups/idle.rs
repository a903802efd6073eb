//! Bounds the memory of *idle* consumer groups: those that have no members, and have not committed
//! for [`GROUP_IDLE_MS`].
//!
//! A group that returns without its offsets repeats or skips records, so age alone deletes none. An
//! idle group is deleted in two cases:
//!
//! - It is a group of Kafka clients, and retention has passed all its offsets. Such a client then
//!   follows `auto.offset.reset`, exactly as it does without offsets. A Logmill client would report
//!   the removed records, and so still needs them.
//! - The idle groups exceed [`IDLE_GROUPS_BYTES_MAX`]. The token whose groups use the most loses its
//!   oldest, so that one application's throwaway groups do not displace those of another.

use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;
use std::time::Duration;

use logmill_model::{GroupName, Timestamp};
use logmill_state::database::backlog::Lookup;
use tokio_util::sync::CancellationToken;

use super::Groups;
use crate::Error;
use crate::limits::{GROUP_IDLE_MS, GROUPS_EXPIRED_MAX, IDLE_GROUPS_BYTES_MAX};

/// The time between two checks for idle groups.
const INTERVAL: Duration = Duration::from_secs(600);
/// The memory of a group without its offsets, in bytes.
const GROUP_BYTES: usize = 1024;
/// The memory of a committed offset without its metadata, or of a reader record, in bytes.
const OFFSET_BYTES: usize = 200;

/// What decides whether an idle group is kept.
struct IdleGroup {
    name: GroupName,
    /// The token that the group's memory counts against, if that is known.
    first_committer: Option<String>,
    last_used: Timestamp,
    bytes: usize,
    /// Whether the group's clients would behave the same without its offsets.
    is_obsolete: bool,
}

/// Deletes idle groups until the engine stops.
pub(crate) async fn run(groups: Arc<Groups>, stop: CancellationToken) {
    while stop.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_some() {
        groups.expire_idle(IDLE_GROUPS_BYTES_MAX).await;
        groups.delete_unused_generations().await;
    }
}

impl Groups {
    /// Deletes the idle groups whose offsets no longer matter, and then others until the rest fit
    /// into `bytes_max`.
    pub(crate) async fn expire_idle(&self, bytes_max: usize) {
        let now = self.db.clock.now();
        let names = Vec::from_iter(self.db.views.groups().idle(now, GROUP_IDLE_MS).cloned());
        let mut idle = Vec::new();
        for name in names {
            idle.extend(self.examine(name).await);
            tokio::task::coop::consume_budget().await;
        }
        idle.retain(|group| group.last_used.ms_until(now) > GROUP_IDLE_MS);

        let (mut expired, others): (Vec<_>, Vec<_>) =
            idle.into_iter().partition(|group| group.is_obsolete);
        expired.extend(excess(others, bytes_max));
        expired.truncate(GROUPS_EXPIRED_MAX);
        for IdleGroup { name: group, last_used, is_obsolete, .. } in expired {
            match self.delete_idle(&group, last_used).await {
                Ok(()) if is_obsolete => {
                    tracing::info!(%group, "deleted an idle group whose records are removed");
                }
                Ok(()) => {
                    tracing::warn!(%group, "deleted an idle group, since there are too many");
                }
                Err(Error::GroupInUse(_) | Error::UnknownGroup(_)) => {}
                Err(error) => tracing::warn!(%group, %error, "failed to delete an idle group"),
            }
        }
    }

    /// Examines a group that has not committed for long. Returns `None` if it has members, or cannot
    /// be described.
    async fn examine(&self, name: GroupName) -> Option<IdleGroup> {
        let described = self.describe_in(Lookup::Memory, &name).await.ok()?;
        if !described.members.is_empty() {
            return None;
        }
        let mut partitions = described.partitions.iter();
        let is_overtaken = partitions.all(|at| at.committed.is_none() || at.removed > 0);

        let stored = self.db.views.groups();
        let offsets = stored.by_name.get(&name).into_iter().flat_map(BTreeMap::values);
        let offsets_bytes: usize = offsets.map(|offset| OFFSET_BYTES + offset.metadata.len()).sum();
        let readers = stored.readers.get(&name).map_or(0, BTreeMap::len);
        Some(IdleGroup {
            first_committer: stored.first_committer(&name).map(str::to_owned),
            last_used: stored.last_used(&name)?,
            bytes: GROUP_BYTES + offsets_bytes + readers * OFFSET_BYTES,
            is_obsolete: is_overtaken && readers == 0 && stored.generations.contains_key(&name),
            name,
        })
    }

    /// Deletes the stored generations of groups that have neither offsets nor members. Their last
    /// offsets may also have been deleted with their topic.
    async fn delete_unused_generations(&self) {
        let unused: Vec<GroupName> = {
            let stored = self.db.views.groups();
            let is_unused = |name: &&GroupName| {
                !stored.by_name.contains_key(*name) && !stored.members.contains_key(*name)
            };
            stored.generations.keys().filter(is_unused).take(GROUPS_EXPIRED_MAX).cloned().collect()
        };
        for group in unused {
            if let Err(error) = self.delete_generation(&group).await {
                tracing::warn!(%group, %error, "failed to delete an idle group");
            }
        }
    }
}

/// Chooses the groups to delete so that the others fit into `bytes_max`. Each is the oldest group of
/// the token that then uses the most.
fn excess(mut groups: Vec<IdleGroup>, bytes_max: usize) -> Vec<IdleGroup> {
    let bytes_of = |groups: &[IdleGroup]| groups.iter().map(|group| group.bytes).sum::<usize>();
    let mut total_bytes = bytes_of(&groups);

    groups.sort_unstable_by_key(|group| std::cmp::Reverse(group.last_used));
    let mut newest_first = BTreeMap::<Option<String>, Vec<IdleGroup>>::new();
    for group in groups {
        newest_first.entry(group.first_committer.clone()).or_default().push(group);
    }
    let mut usage: BinaryHeap<_> =
        newest_first.iter().map(|(token, groups)| (bytes_of(groups), token.clone())).collect();

    let mut chosen = Vec::new();
    while total_bytes > bytes_max
        && let Some((bytes, token)) = usage.pop()
        && let Some(oldest) = newest_first.get_mut(&token).and_then(Vec::pop)
    {
        total_bytes -= oldest.bytes;
        usage.push((bytes - oldest.bytes, token));
        chosen.push(oldest);
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_token_that_uses_the_most_loses_its_oldest_groups() {
        let deleted = |bytes_max| {
            let all = [("billing", 1), ("tool", 4), ("tool", 2), ("tool", 3)];
            let groups = all.map(|(token, time)| IdleGroup {
                name: format!("{token}-{time}").parse().unwrap(),
                first_committer: Some(token.to_owned()),
                last_used: Timestamp(time),
                bytes: 10,
                is_obsolete: false,
            });
            let chosen = excess(groups.into(), bytes_max);
            Vec::from_iter(chosen.iter().map(|group| group.name.to_string()))
        };
        assert!(deleted(40).is_empty());
        assert_eq!(deleted(20), ["tool-2", "tool-3"]);
        assert_eq!(deleted(0).len(), 4);
    }
}
