//! Serves the group requests of Kafka clients. Joins and syncs wait for the other members, and
//! respond only once their result is durable.

use std::time::Instant;

use bytes::Bytes;
use logmill_model::GroupName;
use tokio::time::timeout_at;

use super::Group;
use super::classic::Classic;
use super::member::{Join, Joined};
use crate::groups::Groups;
use crate::{Error, MemberError, Principal};

impl Group {
    /// Calls `poll` on behalf of the member `id` until it returns a result, and waits for a change
    /// of the group in between. Each call counts as a heartbeat.
    async fn wait<T>(
        &self,
        id: &str,
        poll: impl Fn(&mut Classic, Instant) -> Result<Option<T>, MemberError>,
    ) -> Result<T, Error> {
        let mut changes = self.changed.subscribe();
        loop {
            changes.mark_unchanged();
            let (result, next) =
                self.change(|classic, now| Ok((poll(classic, now)?, classic.next_poll(now, id)?)))?;
            if let Some(result) = result {
                return Ok(result);
            }
            // On a change or timeout, poll again.
            let _ = timeout_at(next.into(), changes.changed()).await;
        }
    }

    /// Calls `change` with the group's Kafka members and the current time, and wakes the waiting
    /// requests if that affects them. Fails if the group has Logmill members.
    fn change<T>(
        &self,
        change: impl FnOnce(&mut Classic, Instant) -> Result<T, MemberError>,
    ) -> Result<T, Error> {
        let mut members = self.members();
        let classic = members.classic()?;
        let result = change(classic, Instant::now());
        if std::mem::take(&mut classic.needs_wake) {
            self.changed.send_replace(());
        }
        Ok(result?)
    }
}

impl Groups {
    /// Handles Kafka's `JoinGroup`. Waits until the group's next generation has formed and is
    /// durable.
    ///
    /// # Errors
    /// [`Error::Member`].
    pub async fn join(&self, name: &GroupName, join: Join) -> Result<Joined, Error> {
        let group = self.get(name);
        let topics = Vec::from_iter(join.topics());
        let bytes = join.bytes();
        super::memory::check_size(bytes)?;
        // Copy the metadata, because slices would keep the whole request in memory.
        let copied = |(name, metadata): (String, Bytes)| (name, Bytes::copy_from_slice(&metadata));
        let protocols = join.protocols.into_iter().map(copied).collect();
        let join = Join { protocols, ..join };

        let new_id = |client: &str| format!("{client}-{}", self.new_member_id());
        let stored = self.db.views.groups().generations.get(name).map(|stored| stored.generation);
        let id = group.change(|classic, now| {
            self.memory.admit_member(&join.principal, bytes, classic.memory_of(&join.member))?;
            let memory = Some(self.memory.member(&join.principal, bytes));
            classic.continue_after(stored.unwrap_or(0));
            classic.join(now, join, memory, new_id)
        })?;

        // Wait for the commits in flight, since one may delete a reader record.
        drop(group.commits.write().await);
        self.record_reader(name, &group, &topics).await?;
        let joined = group.wait(&id, |classic, now| classic.joined(now, &id)).await?;
        self.save(name, &group).await?;
        Ok(joined)
    }

    /// Handles Kafka's `SyncGroup`: returns a member's assignment once it is durable. The leader
    /// supplies the `assignments` of all members, by member ID.
    ///
    /// # Errors
    /// [`Error::Member`].
    pub async fn sync(
        &self,
        principal: &Principal,
        name: &GroupName,
        (member, generation): (&str, i32),
        assignments: Vec<(String, Bytes)>,
    ) -> Result<Bytes, Error> {
        let group = self.get(name);
        let copied = |(id, assignment): (String, Bytes)| {
            self.memory.admit_assignment(principal, assignment.len())?;
            Ok((id, self.memory.assignment(principal, Bytes::copy_from_slice(&assignment))))
        };
        let assignments =
            assignments.into_iter().map(copied).collect::<Result<_, MemberError>>()?;

        group.change(|classic, now| classic.sync(now, member, generation, assignments))?;
        let assignment =
            group.wait(member, |classic, now| classic.synced(now, member, generation)).await?;
        self.save(name, &group).await?;
        Ok(assignment)
    }

    /// Records a heartbeat from a Kafka member.
    ///
    /// # Errors
    /// [`Error::Member`], for example if the member must rejoin.
    pub fn heartbeat(&self, group: &GroupName, member: &str, generation: i32) -> Result<(), Error> {
        let group = self.get(group);
        group.change(|classic, now| classic.heartbeat(now, member, generation))
    }

    /// Handles Kafka's `LeaveGroup`: durably removes `members`, each given as its member ID, which
    /// may be empty, and its optional instance ID. Returns a result for each.
    ///
    /// # Errors
    /// [`Error::Member`] if the group has Logmill members.
    pub async fn leave_classic(
        &self,
        name: &GroupName,
        members: &[(&str, Option<&str>)],
    ) -> Result<Vec<Result<(), MemberError>>, Error> {
        let group = self.get(name);
        let mut results = Vec::new();
        for (id, instance) in members {
            results.push(group.change(|classic, now| Ok(classic.leave(now, id, *instance)))?);
            tokio::task::coop::consume_budget().await;
        }
        self.save(name, &group).await?;
        Ok(results)
    }
}
