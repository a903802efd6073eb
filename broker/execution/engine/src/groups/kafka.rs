//! Group requests of Kafka clients. Joins and syncs wait for other members.

use std::time::Instant;

use bytes::Bytes;
use logmill_model::GroupName;
use tokio::time::timeout_at;

use super::classic::Classic;
use super::member::{Join, Joined};
use super::memory::Reservation;
use super::{Group, SESSION};
use crate::groups::Groups;
use crate::{Error, MemberError, Principal};

/// Memory overhead of each protocol or topic of a member, in bytes.
const ENTRY_BYTES: usize = 64;

/// An assignment with its memory reservation.
struct Assignment {
    bytes: Vec<u8>,
    _memory: Reservation,
}

impl AsRef<[u8]> for Assignment {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Group {
    /// Calls `poll` until it returns a result. Each call counts as a heartbeat.
    async fn wait<T>(
        &self,
        poll: impl Fn(&mut Classic, Instant) -> Result<Option<T>, MemberError>,
    ) -> Result<T, Error> {
        let mut changes = self.changed.subscribe();
        loop {
            changes.mark_unchanged();
            let next = {
                let mut members = self.members();
                let now = Instant::now();
                let classic = members.classic()?;
                let before = classic.state();
                let result = poll(classic, now);
                if classic.state() != before {
                    self.changed.send_replace(());
                }
                match result? {
                    Some(result) => return Ok(result),
                    None => classic.next_change().unwrap_or(now + SESSION),
                }
            };
            // On a change or timeout, poll again.
            let _ = timeout_at(next.into(), changes.changed()).await;
        }
    }

    /// Changes the members and notifies waiters.
    fn change<T>(
        &self,
        change: impl FnOnce(&mut Classic, Instant) -> Result<T, MemberError>,
    ) -> Result<T, Error> {
        let changed = change(self.members().classic()?, Instant::now());
        self.changed.send_replace(());
        Ok(changed?)
    }
}

impl Groups {
    /// Joins a group with Kafka's protocol. Waits until its next generation has formed.
    ///
    /// # Errors
    /// [`Error::Member`].
    pub async fn join(&self, name: &GroupName, join: Join) -> Result<Joined, Error> {
        let group = self.get(name)?;
        let topics = Vec::from_iter(join.topics());
        // The topics are also kept in parsed form.
        let entries = join.protocols.len() + topics.len();
        let names = join.protocol_type.len() + join.instance.as_ref().map_or(0, String::len);
        let bytes: usize =
            join.protocols.iter().map(|(name, metadata)| name.len() + metadata.len()).sum();
        let memory =
            Some(self.memory.reserve(&join.principal, bytes + names + entries * ENTRY_BYTES)?);
        // Copied, because they would keep the whole request in memory.
        let copied = |(name, metadata): (String, Bytes)| (name, Bytes::copy_from_slice(&metadata));
        let protocols = join.protocols.into_iter().map(copied).collect();
        let join = Join { protocols, ..join };
        let new_id = |client: &str| format!("{client}-{}", self.new_member_id());
        let id = group.change(|classic, now| classic.join(now, join, memory, new_id))?;
        drop(group.commits.write().await);
        self.record_reader(name, &group, &topics).await?;
        group.wait(|classic, now| classic.joined(now, &id)).await
    }

    /// Returns a member's assignment. The leader supplies the assignments of all members.
    ///
    /// # Errors
    /// [`Error::Member`].
    pub async fn sync(
        &self,
        principal: &Principal,
        group: &GroupName,
        (member, generation): (&str, i32),
        assignments: Vec<(String, Bytes)>,
    ) -> Result<Bytes, Error> {
        let group = self.get(group)?;
        let copied = |(id, assignment): (String, Bytes)| {
            let _memory = self.memory.reserve(principal, assignment.len())?;
            Ok((id, Bytes::from_owner(Assignment { bytes: assignment.to_vec(), _memory })))
        };
        let assignments =
            assignments.into_iter().map(copied).collect::<Result<_, MemberError>>()?;
        group.change(|classic, now| classic.sync(now, member, generation, assignments))?;
        group.wait(|classic, now| classic.synced(now, member, generation)).await
    }

    /// Records a heartbeat from a Kafka member.
    ///
    /// # Errors
    /// [`Error::Member`], for example if the member must rejoin.
    pub fn heartbeat(&self, group: &GroupName, member: &str, generation: i32) -> Result<(), Error> {
        let group = self.get(group)?;
        group.change(|classic, now| classic.heartbeat(now, member, generation))
    }

    /// Removes a Kafka member by member ID or instance ID.
    ///
    /// # Errors
    /// [`Error::Member`].
    pub fn leave_classic(
        &self,
        group: &GroupName,
        member: &str,
        instance: Option<&str>,
    ) -> Result<(), Error> {
        self.get(group)?.change(|classic, now| classic.leave(now, member, instance))
    }
}
