//! Deletes a topic at a set time, its *expiry*.
//!
//! An expiry is a deferred deletion of the topic and its *groups*, the queues with unlimited leases
//! that are named after it. It can therefore be set only by a principal that could delete them now.
//! If another deployment has come to use the topic when the time arrives, the expiry is canceled:
//! otherwise the topic would be deleted unexpectedly whenever that deployment is removed.

use logmill_model::internal::TopicRecord;
use logmill_model::{DeploymentName, Timestamp, TopicId, TopicName};
use logmill_wire::ops;

use crate::Error;
use crate::planner::Planner;

/// A request to set or remove the time at which a topic is deleted.
#[derive(Debug, Clone)]
pub struct TopicExpiry {
    pub topic: TopicName,
    /// The ID that the topic must have. A later topic of the same name is not changed.
    pub id: TopicId,
    /// The time at which the topic is deleted, or `None` for never.
    pub at: Option<Timestamp>,
    /// The conditions on the topic's current expiry. Nothing changes unless all of them hold.
    pub only: Vec<ExpireIf>,
}

impl TopicExpiry {
    /// Returns whether this request can only postpone the topic's existing expiry.
    #[must_use]
    pub fn is_renewal(&self) -> bool {
        self.at.is_some() && self.only.contains(&ExpireIf::Later)
    }
}

/// A condition for changing a topic's expiry. In comparisons, no expiry counts as later than any
/// time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExpireIf {
    /// The topic has no expiry yet.
    Unset,
    /// The topic already has an expiry.
    Set,
    /// The new expiry is later than the current one.
    Later,
    /// The new expiry is earlier than the current one.
    Earlier,
}

impl ExpireIf {
    fn holds(self, current: Option<Timestamp>, new: Option<Timestamp>) -> bool {
        let never = Timestamp(u64::MAX);
        match self {
            Self::Unset => current.is_none(),
            Self::Set => current.is_some(),
            Self::Later => new.unwrap_or(never) > current.unwrap_or(never),
            Self::Earlier => new.unwrap_or(never) < current.unwrap_or(never),
        }
    }
}

impl Planner<'_> {
    /// Sets or removes the expiry of a topic, if the request's conditions hold. The report's
    /// `exists` tells the client whether they did.
    pub(super) fn set_expiry(&mut self, expiry: &TopicExpiry) -> Result<(), Error> {
        let TopicExpiry { topic: name, id, at, only } = expiry;
        let topic = self.topic(name)?;
        if topic.id != *id || !only.iter().all(|condition| condition.holds(topic.expires_ts, *at)) {
            return Ok(());
        }
        if at.is_some() {
            self.check_deletion(name)?;
        }
        self.put_topic(name, TopicRecord { expires_ts: *at, ..topic });
        self.report().exists = true;
        Ok(())
    }

    /// Deletes a topic that has expired by `now`, or cancels its expiry if it is in use.
    pub(super) fn end_expired_topic(
        &mut self,
        name: &TopicName,
        now: Timestamp,
    ) -> Result<(), Error> {
        let expires_ts = self.catalog.topic(name).and_then(|topic| topic.expires_ts);
        if expires_ts.is_none_or(|at| at > now) {
            return Ok(());
        }
        if self.check_deletion(name).is_ok() {
            return self.delete_with_groups(name);
        }
        let kept = TopicRecord { expires_ts: None, ..self.topic(name)? };
        self.put_topic(name, kept);
        Ok(())
    }

    /// Checks that a topic and its groups could be deleted now, by planning the deletion and then
    /// undoing it.
    fn check_deletion(&mut self, name: &TopicName) -> Result<(), Error> {
        let catalog = self.catalog.clone();
        let step = std::mem::take(&mut self.step);
        let result = self.delete_with_groups(name);
        self.catalog = catalog;
        self.step = step;
        result
    }

    /// Deletes the groups of a topic, and then the topic.
    fn delete_with_groups(&mut self, topic: &TopicName) -> Result<(), Error> {
        let is_group = |name: &&DeploymentName| {
            self.catalog.settings(name).is_some_and(|settings| {
                settings.on.len() == 1
                    && settings.queue().is_some_and(|queue| queue.unlimited_leases)
                    && self.is_named_after(name, topic)
            })
        };
        let readers = self.catalog.readers_of(topic).map(|(name, _)| name);
        let groups: Vec<DeploymentName> = readers.filter(is_group).cloned().collect();
        for name in groups {
            self.delete_deployment(&ops::ModuleDelete {
                name,
                owner: None,
                discards_messages: false,
            })?;
        }
        self.delete_topic(&ops::TopicDelete { topic: topic.clone(), owner: None })
    }
}
