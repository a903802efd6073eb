//! Administration of consumer groups.

use std::collections::BTreeMap;

use logmill_model::GroupName;
use logmill_wire::{ErrorCode, GroupDescription, GroupReset, Mode, MovedOffset, ops};

use crate::{Admin, Error};

impl Admin {
    /// Lists all consumer groups, by name.
    pub async fn groups(&self) -> Result<Vec<GroupDescription>, Error> {
        let mut groups = self.call(ops::GroupLs).await?;
        for group in &mut groups {
            self.fill_end_offsets(group).await?;
        }
        Ok(groups)
    }

    /// Describes a consumer group: its members and their progress.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the group does not exist.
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
                    // The topic was deleted a moment ago.
                    Err(error) if error.code() == Some(ErrorCode::UnknownTopic) => Vec::new(),
                    Err(error) => return Err(error),
                };
                topics.insert(entry.topic.clone(), found);
            }

            if let Some(found) = topics[&entry.topic].get(entry.partition as usize) {
                let next = entry.committed.unwrap_or_default().max(found.start);
                entry.end = found.end;
                entry.lag = next.distance_to(found.end);
            }
        }
        Ok(())
    }

    /// Resets the committed offsets of a consumer group that has no members. A dry run only reports
    /// what would change.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the group has members, if a topic does not exist, if an offset is out
    /// of range, or if the request's mode does not accept the impacts.
    pub async fn reset_group(&self, reset: GroupReset) -> Result<Vec<MovedOffset>, Error> {
        self.call(ops::GroupReset(reset)).await
    }

    /// Deletes a consumer group that has no members.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the group does not exist, or has members.
    pub async fn delete_group(&self, group: GroupName) -> Result<(), Error> {
        self.call(ops::GroupDelete { group, mode: Mode::Force }).await
    }
}
