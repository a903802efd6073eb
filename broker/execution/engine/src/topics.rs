//! The handle for topics. This file describes them, and creates them on first use; its submodules
//! write, read and search their records.

mod joint;
pub(crate) mod produce;
pub(crate) mod read;
mod search;
pub(crate) mod subscribe;
pub(crate) mod webhooks;

use std::sync::Arc;

use logmill_model::{ForeignName, TopicName, TopicPolicy};
use logmill_runtime::supervisor::Supervisor;
use logmill_state::database::Database;
use logmill_state::internal::TopicRecord;
use logmill_state::secrets_key::Secrets;
use logmill_wire::ops::TopicCreate;
use logmill_wire::{Mode, TopicDescription};

#[cfg(doc)]
use crate::StateError;
use crate::executor::Executor;
use crate::{CatalogError, Error, Principal};

/// The handle for describing topics, and for writing and reading their records.
#[derive(Clone)]
pub struct Topics {
    pub(crate) db: Arc<Database>,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) secrets: Secrets,
    pub(crate) executor: Executor,
    /// Whether producing to or reading from a missing topic creates it.
    pub(crate) topics_on_demand: bool,
    /// Whether a protocol that creates topics on first use may do so.
    pub(crate) create_topics: bool,
    /// The partition count of a topic that is created on first use.
    pub(crate) default_partitions: u32,
}

impl Topics {
    /// Creates a topic, durably.
    ///
    /// # Errors
    /// [`CatalogError::TopicExists`], [`Error::InvalidParameter`]; [`StateError::Invalid`] if the policy's settings
    /// conflict.
    pub async fn create(
        &self,
        name: &TopicName,
        partitions: u32,
        policy: TopicPolicy,
    ) -> Result<TopicDescription, Error> {
        let request = TopicCreate::new(name.clone(), partitions, policy);
        self.executor.apply_one(&Principal::Operator, request, Mode::Force).await?;
        self.describe(name)
    }

    /// Makes the checks that reading `topics` needs beyond the right to consume them. A timers or
    /// corrections topic reveals module state, which needs further grants, and the topic of an
    /// exclusive queue is only for the connection that owns it.
    ///
    /// # Errors
    /// [`CatalogError::Forbidden`].
    pub fn authorize_read<'a>(
        &self,
        principal: &Principal,
        topics: impl IntoIterator<Item = &'a TopicName>,
    ) -> Result<(), Error> {
        let catalog = self.db.views.catalog();
        for topic in topics {
            principal.authorize_exclusive(&catalog, [topic])?;
            principal.authorize_state_topics(&catalog, [topic])?;
            // A shard that only stores corrections lacks the modules that their module reads from,
            // so also check against the catalog of the whole cluster.
            self.db
                .definitions
                .with_catalog(|all| principal.authorize_state_topics(all, [topic]))?;
        }
        Ok(())
    }

    /// Returns whether `name` is the name of an exclusive queue, which one connection owns, and of
    /// the topic that was created with it.
    #[must_use]
    pub fn is_exclusive(&self, name: &str) -> bool {
        name.parse::<TopicName>()
            .is_ok_and(|topic| logmill_catalog::is_exclusive(&self.db.views.catalog(), &topic))
    }

    /// Describes the topics that have partitions in this shard, sorted by name.
    #[must_use]
    pub fn list(&self) -> Vec<TopicDescription> {
        let catalog = self.db.views.catalog();
        let topics =
            catalog.topics().filter(|(_, topic)| topic.shards().contains(&self.db.directory.shard));
        topics.map(|(name, topic)| self.db.topics.describe(name, topic)).collect()
    }

    /// Returns each topic that has partitions in this shard, with the sum of their end offsets,
    /// sorted by name.
    #[must_use]
    pub fn ends(&self) -> Vec<(TopicName, u64)> {
        let catalog = self.db.views.catalog();
        let topics = catalog.topics().filter_map(|(name, topic)| {
            let ends = topic.local_partitions().map(|id| self.db.log.end_offset(id).0);
            Some((name.clone(), ends.reduce(u64::saturating_add)?))
        });
        topics.collect()
    }

    /// Returns the stored definitions of the topics whose names start with `prefix`, sorted by
    /// name. Does not look at their partitions.
    #[must_use]
    pub fn records_with_prefix(&self, prefix: &str) -> Vec<(TopicName, Arc<TopicRecord>)> {
        let catalog = self.db.views.catalog();
        catalog
            .topics()
            .filter(|(name, _)| name.as_str().starts_with(prefix))
            .map(|(name, topic)| (name.clone(), Arc::clone(topic)))
            .collect()
    }

    /// Describes a topic, with its settings and the offsets of its partitions.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`].
    pub fn describe(&self, name: &TopicName) -> Result<TopicDescription, Error> {
        let topic = self.db.topics.get(name)?;
        Ok(self.db.topics.describe(name, &topic))
    }

    /// Returns whether the topic `name`, if it is missing, is created when a client uses it. AMQP
    /// exchanges and SNS topics never are. The corrections topic of an existing topic always is, so
    /// that a reader can subscribe to it before the first repair.
    pub(crate) fn is_created_on_demand(&self, name: &TopicName) -> bool {
        if let Some(corrected) = name.corrected_topic() {
            return self.db.views.catalog().topic(&corrected).is_some();
        }
        self.topics_on_demand && !ForeignName::needs_declaration(name)
    }

    /// Describes a topic. If it is missing and the broker creates topics on demand, creates it
    /// first.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`].
    pub async fn open(&self, name: &TopicName) -> Result<TopicDescription, Error> {
        match self.describe(name) {
            Err(Error::Catalog(CatalogError::UnknownTopic(_)))
                if self.is_created_on_demand(name) =>
            {
                self.create_with_defaults(name).await
            }
            found => found,
        }
    }

    /// Creates a topic with the default settings, and describes it. If a concurrent request has
    /// created it first, describes that one.
    async fn create_with_defaults(&self, name: &TopicName) -> Result<TopicDescription, Error> {
        // The count is ignored for a corrections topic, which gets the partitions of the corrected
        // one.
        let partitions = if name.corrected_topic().is_some() { 1 } else { self.default_partitions };
        match self.create(name, partitions, TopicPolicy::default()).await {
            Err(Error::Catalog(CatalogError::TopicExists(_))) => self.describe(name),
            created => created,
        }
    }

    /// Returns the number of partitions of a topic that a client is about to use. May create the
    /// topic, as [`open`](Self::open) does.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`].
    pub async fn partition_count(&self, name: &TopicName) -> Result<u32, Error> {
        match self.db.topics.get(name) {
            Ok(topic) => Ok(topic.partitions),
            Err(_) => {
                let topic = self.open(name).await?;
                Ok(u32::try_from(topic.partitions.len()).unwrap_or(u32::MAX))
            }
        }
    }

    /// Returns the stored definition of a topic, with its settings. Does not look at its
    /// partitions.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`].
    pub fn record(&self, name: &TopicName) -> Result<Arc<TopicRecord>, Error> {
        Ok(self.db.topics.get(name)?)
    }

    /// A number that identifies the topic. No other topic has it, not even a deleted one of the same name or
    /// one of another broker.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`].
    pub fn id(&self, name: &TopicName) -> Result<u64, Error> {
        Ok(self.db.topics.get(name)?.identity())
    }
}
