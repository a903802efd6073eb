//! Consumer groups.

use std::collections::BTreeMap;

use logmill_model::GroupName;
use logmill_wire::{ErrorCode, GroupDescription, GroupReset, Mode, MovedOffset, ops};

use crate::{Admin, Error};

impl Admin {
    /// Lists all groups, by name.
    pub async fn groups(&self) -> Result<Vec<GroupDescription>, Error> {
        let mut groups = self.call(ops::GroupLs).await?;
        for group in &mut groups {
            self.fill_end_offsets(group).await?;
        }
        Ok(groups)
    }

    /// Describes a group: its members and their progress.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown group.
    pub async fn group(&self, group: GroupName) -> Result<GroupDescription, Error> {
        let mut group = self.call(ops::GroupDescribe { group }).await?;
        self.fill_end_offsets(&mut group).await?;
        Ok(group)
    }

    /// Fills in the end offsets and lag of partitions outside the shard that stores the groups.
    async fn fill_end_offsets(&self, group: &mut GroupDescription) -> Result<(), Error> {
        let mut topics = BTreeMap::new();
        for entry in group.partitions.iter_mut().filter(|entry| entry.shard.is_some()) {
            if !topics.contains_key(&entry.topic) {
                let found = match self.topic(entry.topic.clone()).await {
                    Ok(found) => found.partitions,
                    // It was deleted a moment ago.
                    Err(error) if error.code() == Some(ErrorCode::UnknownTopic) => Vec::new(),
                    Err(error) => return Err(error),
                };
                topics.insert(entry.topic.clone(), found);
            }
            if let Some(found) = topics[&entry.topic].get(entry.partition as usize) {
                entry.end = found.end;
                entry.lag =
                    entry.committed.unwrap_or_default().max(found.start).distance_to(found.end);
            }
        }
        Ok(())
    }

    /// Resets the offsets of a group without members. A dry run only reports what would change.
    ///
    /// # Errors
    /// [`Error::Rejected`]: bad request if the group has members, unknown topic, offset out of range,
    /// confirmation required.
    pub async fn reset_group(&self, reset: GroupReset) -> Result<Vec<MovedOffset>, Error> {
        self.call(ops::GroupReset(reset)).await
    }

    /// Deletes a group without members.
    ///
    /// # Errors
    /// [`Error::Rejected`]: unknown group, bad request if the group has members.
    pub async fn delete_group(&self, group: GroupName) -> Result<(), Error> {
        self.call(ops::GroupDelete { group, mode: Mode::Force }).await
    }
}
