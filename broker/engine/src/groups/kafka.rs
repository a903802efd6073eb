//! Requests of members that speak Kafka's protocol. Some wait for what others do.

use std::time::Instant;

use bytes::Bytes;
use logmill_model::GroupName;
use tokio::time::timeout_at;

use super::classic::Classic;
use super::member::{Join, Joined, MemberError};
use super::memory::Reservation;
use super::{Group, SESSION};
use crate::{Engine, Error, Principal};

/// The memory of a protocol or a topic of a member, without its text.
const ENTRY_BYTES: usize = 64;

/// An assignment with its share of the memory for members.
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
    /// Asks until there is an answer. Meanwhile the member counts as alive.
    async fn wait<T>(
        &self,
        ask: impl Fn(&mut Classic, Instant) -> Result<Option<T>, MemberError>,
    ) -> Result<T, Error> {
        let mut changes = self.changed.subscribe();
        loop {
            changes.mark_unchanged();
            let next = {
                let (mut members, now) = (self.members(), Instant::now());
                let classic = members.classic()?;
                let before = classic.state();
                let answer = ask(classic, now);
                if classic.state() != before {
                    self.changed.send_replace(());
                }
                match answer? {
                    Some(answer) => return Ok(answer),
                    None => classic.next_change().unwrap_or(now + SESSION),
                }
            };
            // An early end: it is time to look again.
            let _ = timeout_at(next.into(), changes.changed()).await;
        }
    }

    /// Changes the members, and tells those that wait.
    fn change<T>(
        &self,
        change: impl FnOnce(&mut Classic, Instant) -> Result<T, MemberError>,
    ) -> Result<T, Error> {
        let changed = change(self.members().classic()?, Instant::now());
        self.changed.send_replace(());
        Ok(changed?)
    }
}

impl Engine {
    /// Joins a group with Kafka's protocol. Waits until its next generation has formed.
    ///
    /// # Errors
    /// [`Error::Member`].
    pub async fn join_group(&self, group: &GroupName, join: Join) -> Result<Joined, Error> {
        let group = self.groups().get(group)?;
        // The topics are also kept in parsed form.
        let entries = join.protocols.len() + join.topics().len();
        let names = join.protocol_type.len() + join.instance.as_ref().map_or(0, String::len);
        let bytes: usize = join.protocols.iter().map(|(name, it)| name.len() + it.len()).sum();
        let room = Some(
            self.groups().memory.reserve(&join.principal, bytes + names + entries * ENTRY_BYTES)?,
        );
        // Copied, because they would keep the whole request in memory.
        let copied = |(name, it): (String, Bytes)| (name, Bytes::copy_from_slice(&it));
        let protocols = join.protocols.into_iter().map(copied).collect();
        let join = Join { protocols, ..join };
        let new_id = |client: &str| format!("{client}-{}", self.new_member_id());
        let id = group.change(|classic, now| classic.join(now, join, room, new_id))?;
        group.wait(|classic, now| classic.joined(now, &id)).await
    }

    /// Gets the assignment of a member; the leader brings those of all members.
    ///
    /// # Errors
    /// [`Error::Member`].
    pub async fn sync_group(
        &self,
        principal: &Principal,
        group: &GroupName,
        (member, generation): (&str, i32),
        assignments: Vec<(String, Bytes)>,
    ) -> Result<Bytes, Error> {
        let group = self.groups().get(group)?;
        let copied = |(id, assignment): (String, Bytes)| {
            let _memory = self.groups().memory.reserve(principal, assignment.len())?;
            Ok((id, Bytes::from_owner(Assignment { bytes: assignment.to_vec(), _memory })))
        };
        let assignments =
            assignments.into_iter().map(copied).collect::<Result<_, MemberError>>()?;
        group.change(|classic, now| classic.sync(now, (member, generation), assignments))?;
        group.wait(|classic, now| classic.synced(now, member, generation)).await
    }

    /// Notes that a member of Kafka's protocol is alive.
    ///
    /// # Errors
    /// [`Error::Member`]: among others, that it has to join again.
    pub fn group_heartbeat(
        &self,
        group: &GroupName,
        member: &str,
        generation: i32,
    ) -> Result<(), Error> {
        let group = self.groups().get(group)?;
        group.change(|classic, now| classic.heartbeat(now, member, generation))
    }

    /// Removes a member of Kafka's protocol, by its id or by that of its instance.
    ///
    /// # Errors
    /// [`Error::Member`].
    pub fn leave_classic_group(
        &self,
        group: &GroupName,
        member: &str,
        instance: Option<&str>,
    ) -> Result<(), Error> {
        self.groups().get(group)?.change(|classic, now| classic.leave(now, member, instance))
    }
}
