//! Decides who may use a consumer group, and who may move its offsets from outside.
//!
//! Every reader of a group's topics may join it. Resetting or deleting it takes more, since that
//! makes another team's consumers skip or repeat records.
//!
//! Kafka's admin clients reset a group by committing without being members. A consumer that chooses
//! its own partitions sends the same request. So a group remembers the token that first committed
//! for it, and such a commit counts as a reset if it comes from any other token.

use std::time::Instant;

use logmill_model::{GroupName, ResourceKind, Right, TopicName};
use logmill_state::database::transactions::pending_partitions;

use super::{CommittedOffset, Committer, Groups, Members};
#[cfg(doc)]
use crate::CatalogError;
use crate::{Error, Principal};

impl Groups {
    /// Checks that `principal` may use a group in any way. That requires the `consume` right on
    /// every topic in which the group has subscriptions, committed or pending offsets, or a reader
    /// record.
    ///
    /// # Errors
    /// [`CatalogError::Forbidden`].
    pub fn authorize(&self, principal: &Principal, name: &GroupName) -> Result<(), Error> {
        if principal.allows_everywhere(Right::Consume) {
            return Ok(());
        }

        let catalog = self.db.views.catalog();
        let allows =
            |id| catalog.topic_name(id).is_none_or(|topic| principal.allows(Right::Consume, topic));
        let is_admitted = self.find(name).is_none_or(|group| {
            let mut members = group.members();
            members.expire(Instant::now());
            match &*members {
                Members::None => true,
                Members::Native(native) => native.topics().all(allows),
                Members::Classic(classic) => classic.admits(principal),
            }
        });

        let pending = pending_partitions(&self.db.views, name);
        let groups = self.db.views.groups();
        if principal.has(Right::Consume)
            && is_admitted
            && pending.iter().all(|partition| principal.allows(Right::Consume, &partition.topic))
            && groups.topics(name).all(allows)
        {
            return Ok(());
        }
        Err(principal.denial(Right::Consume, &format!("the topics of group {name}")).into())
    }

    /// Checks that `principal` may reset or delete a group's offsets in the `requested` topics. That
    /// requires `deploy` on those and on all of the group's topics, or else `consume` on them and a
    /// grant for the group.
    ///
    /// # Errors
    /// [`CatalogError::Forbidden`].
    pub fn authorize_reset(
        &self,
        principal: &Principal,
        name: &GroupName,
        requested: &[&TopicName],
    ) -> Result<(), Error> {
        if !principal.allows_name(Right::Consume, ResourceKind::Group, name.as_str()) {
            return Err(principal.denial(Right::Consume, &format!("group {name}")).into());
        }

        let mut topics = self.topics_of(name);
        let pending = pending_partitions(&self.db.views, name);
        topics.extend(pending.into_iter().map(|partition| partition.topic));
        let subscribed = self.find(name).and_then(|group| self.subscriptions(&mut group.members()));
        topics.extend(subscribed.into_iter().flatten());
        let mut all = topics.iter().chain(requested.iter().copied());
        if principal.has(Right::Deploy) && all.all(|topic| principal.allows(Right::Deploy, topic)) {
            return Ok(());
        }

        if !principal.restricts(ResourceKind::Group) {
            let resource = format!(
                "the topics of group {name}, or the grant consume:group:{name}, one of which is required to reset or delete the group"
            );
            return Err(principal.denial(Right::Deploy, &resource).into());
        }
        principal.require(Right::Consume, requested.iter().copied())?;
        self.authorize(principal, name)
    }

    /// Checks that `principal` may commit `offsets` for a group that it may use. Returns the group's
    /// first committer, which must be stored with them.
    pub(crate) fn authorize_commit(
        &self,
        principal: &Principal,
        name: &GroupName,
        by: Committer<'_>,
        offsets: &[CommittedOffset],
    ) -> Result<String, Error> {
        let first = self.db.views.groups().first_committer(name).map(str::to_owned);
        let first = first.unwrap_or_else(|| principal.name().to_owned());
        if !by.is_member() && first != principal.name() {
            let topics = Vec::from_iter(offsets.iter().map(|offset| &offset.partition.topic));
            self.authorize_reset(principal, name, &topics)?;
        }
        Ok(first)
    }
}
