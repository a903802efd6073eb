//! Creates, alters, deletes and describes topics.

mod exchanges;
pub(crate) mod partitions;
pub(crate) mod placement;
mod plan;
pub(crate) mod produce;
pub(crate) mod read;
mod search;
pub(crate) mod subscribe;
pub(crate) mod webhooks;

use std::sync::Arc;

use logmill_model::{
    CommitClass, ForeignName, KafkaSettings, OnExpired, Owner, PolicyChange, TopicExtras,
    TopicLabels, TopicLifetime, TopicName, TopicPolicy, limits,
};
use logmill_state::database::{CatalogChange, Database};
use logmill_state::internal::{CatalogRecord, TopicRecord};
use logmill_state::maintenance::retention;
use logmill_state::secrets_key::Secrets;
use logmill_wire::TopicDescription;
use logmill_wire::ops::TopicCreate;

use crate::limits::TRANSACTIONAL_PRODUCER;
use crate::rules::route_only;
use crate::settings::check_owner;
use crate::supervisor::Supervisor;
use crate::{Error, Principal};

/// Manages topics, and writes and reads their records.
#[derive(Clone)]
pub struct Topics {
    pub(crate) db: Arc<Database>,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) secrets: Secrets,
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
    /// [`Error::TopicExists`], [`Error::PartitionCount`]; [`Error::Invalid`] if the policy's settings
    /// conflict.
    pub async fn create(
        &self,
        name: &TopicName,
        partitions: u32,
        policy: TopicPolicy,
    ) -> Result<TopicDescription, Error> {
        let (kafka_settings, labels, placement, owner) = Default::default();
        let request = TopicCreate {
            exchange: None,
            topic: name.clone(),
            partitions,
            policy,
            kafka_settings,
            labels,
            placement,
            owner,
        };
        self.create_as(&Principal::Operator, request).await
    }

    /// Creates the topic that a client requests.
    ///
    /// # Errors
    /// As [`create`](Self::create); [`Error::InvalidParameter`] if its settings do not suit its placement;
    /// [`Error::Forbidden`] for an exchange that would divert the messages of a topic without `deploy` on that.
    pub async fn create_as(
        &self,
        principal: &Principal,
        request: TopicCreate,
    ) -> Result<TopicDescription, Error> {
        let TopicCreate {
            topic: name,
            partitions,
            policy,
            kafka_settings,
            labels,
            exchange,
            placement,
            owner,
        } = request;
        check_settings(partitions, policy)?;
        let layout = self.db.directory.layout(placement::choose(&name, &policy, placement)?);
        let kafka_settings = KafkaSettings::default().changed(&kafka_settings)?;
        let labels = TopicLabels::default().changed(&labels.into_change())?;
        let plan = |catalog: &logmill_state::views::catalog::CatalogCopy| {
            if catalog.topic(&name).is_some() {
                return Err(Error::TopicExists(name.clone()));
            }
            let mut change = CatalogChange::default();
            let topic = change.create_topic(catalog, &name, partitions, policy, layout);
            topic.owner.clone_from(&owner);
            topic.kafka_settings.clone_from(&kafka_settings);
            topic.labels.clone_from(&labels);
            topic.exchange.clone_from(&exchange);
            exchanges::check(catalog, principal, &name, &policy, exchange.as_ref())?;
            placement::check(&name, topic)?;
            Ok((change, ()))
        };
        self.db.change_catalog(plan).await?;
        self.describe(&name)
    }

    /// Durably changes the policy of a topic. Settings absent from `requested` are kept.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`]; [`Error::Invalid`] if the settings would conflict;
    /// [`Error::InvalidParameter`] if it has an owner other than `owner`.
    pub async fn alter(
        &self,
        name: &TopicName,
        requested: &PolicyChange,
        owner: Option<&Owner>,
    ) -> Result<TopicDescription, Error> {
        self.configure(name, requested, &TopicExtras::default(), owner).await
    }

    /// Like [`alter`](Self::alter), and changes the topic's Kafka settings and labels in the same commit.
    ///
    /// # Errors
    /// As [`alter`](Self::alter).
    pub async fn configure(
        &self,
        name: &TopicName,
        requested: &PolicyChange,
        extras: &TopicExtras,
        owner: Option<&Owner>,
    ) -> Result<TopicDescription, Error> {
        self.check_route_only(name, requested)?;
        self.db
            .change_catalog(|catalog| {
                let topic = catalog.topic(name).ok_or_else(|| Error::UnknownTopic(name.clone()))?;
                check_owner(format_args!("topic {name}"), topic.owner.as_ref(), owner)?;
                catalog.require_ordinary(name)?;
                let policy = topic.policy.changed(requested)?;
                if policy.route_only && !topic.policy.route_only {
                    route_only::check_unread(catalog, name)?;
                }
                // Allowed on a full disk, since a shorter retention frees space.
                let class = CommitClass::Housekeeping;
                let mut change = CatalogChange { class, ..CatalogChange::default() };
                let kafka_settings = topic.kafka_settings.changed(&extras.kafka_settings)?;
                let labels = topic.labels.changed(&extras.labels)?;
                let exchange = extras.exchange.clone().or_else(|| topic.exchange.clone());
                let mut altered =
                    TopicRecord { policy, kafka_settings, labels, exchange, ..(**topic).clone() };
                placement::check(name, &altered)?;
                // The broker neither deletes nor resets what an operator has configured.
                let is_claimed = match topic.lifetime.is_for_queue() {
                    true => requested.sets_retention() && !extras.for_queue,
                    false => altered != **topic,
                };
                if is_claimed {
                    altered.lifetime = TopicLifetime::Independent;
                }
                if altered != **topic {
                    change.catalog.push(CatalogRecord::Topic(name.clone(), Some(altered)));
                }
                self.supervisor.place(catalog, &mut change, None)?;
                Ok((change, ()))
            })
            .await?;
        self.describe(name)
    }

    /// Checks a change of a topic's policy without applying it.
    ///
    /// # Errors
    /// As [`alter_topic`](Self::alter); [`Error::ConfirmationRequired`] if it would remove existing
    /// records or reject those of transactional producers, and is not `confirmed`.
    pub async fn check_policy_change(
        &self,
        name: &TopicName,
        change: &PolicyChange,
        confirmed: bool,
    ) -> Result<(), Error> {
        let db = &self.db;
        let topic = db.topic(name)?;
        db.views.catalog().require_ordinary(name)?;
        let policy = topic.policy.changed(change)?;
        placement::check(name, &TopicRecord { policy, ..TopicRecord::clone(&topic) })?;
        self.check_route_only(name, change)?;
        if confirmed || policy == topic.policy {
            return Ok(());
        }
        let mut losses = self.local_losses(name, policy).await?;
        for shard in topic.shards().into_iter().filter(|shard| *shard != db.shard()) {
            let more = db.peers.policy_losses(shard, name.clone(), policy).await?;
            losses.extend(more.into_iter().map(|loss| format!("{loss} in shard {shard}")));
        }
        if losses.is_empty() {
            return Ok(());
        }
        Err(Error::ConfirmationRequired { consequence: losses.join(", and "), flag: "--yes" })
    }

    /// Rejects a change that makes a topic route-only while it has readers.
    fn check_route_only(&self, name: &TopicName, change: &PolicyChange) -> Result<(), Error> {
        let is_stored = |topic: Arc<TopicRecord>| !topic.policy.route_only;
        if change.route_only != Some(true) || !self.db.topic(name).is_ok_and(is_stored) {
            return Ok(());
        }
        route_only::check_unread(&self.db.views.catalog(), name)?;
        let id = self.db.topic(name)?.id;
        let has_group = {
            let groups = self.db.views.groups();
            groups.names().any(|group| groups.topics(group).any(|topic| topic == id))
        };
        if has_group {
            return Err(Error::InvalidParameter(format!(
                "topic {name} cannot become route-only while a consumer group has offsets or retains records in it; delete the group first"
            )));
        }
        Ok(())
    }

    /// Describes what this shard's partitions of a topic would lose with a policy.
    pub(crate) async fn local_losses(
        &self,
        name: &TopicName,
        policy: TopicPolicy,
    ) -> Result<Vec<String>, Error> {
        let topic = self.db.topic(name)?;
        let mut losses = Vec::from_iter(self.record_loss(name, policy).await?);
        if topic.policy.dedupe_window_ms.is_none() && policy.dedupe_window_ms.is_some() {
            let producers = self.db.sequencer.producers_of_topic(topic.id, self.db.now())?;
            if producers.iter().any(|id| id & TRANSACTIONAL_PRODUCER != 0) {
                losses.push(format!(
                    "reject the records that transactional Kafka producers write to topic {name}"
                ));
            }
        }
        Ok(losses)
    }

    async fn record_loss(
        &self,
        name: &TopicName,
        policy: TopicPolicy,
    ) -> Result<Option<String>, Error> {
        let db = &self.db;
        let topic = db.topic(name)?;
        let has_records = topic.local_partitions().any(|id| !db.log.ends(id).is_empty());
        if policy.route_only && !topic.policy.route_only {
            return Ok(has_records.then(|| plan::route_only_loss(name)));
        }
        let consequence = match retention::removed_by(db, &topic, &policy).await {
            0 if policy.compact && !topic.policy.compact && has_records => {
                plan::compaction_loss(name)
            }
            0 if policy.remove_processed && !topic.policy.remove_processed && has_records => {
                plan::processed_loss(name)
            }
            0 if has_records && policy.dedupe_window_ms < topic.policy.dedupe_window_ms => {
                plan::dedupe_loss(name)
            }
            0 if self.drops_backlog(&topic, &policy).await => plan::ttl_loss(name),
            0 => return Ok(None),
            records => format!("delete the oldest records of topic {name} ({records})"),
        };
        Ok(Some(consequence))
    }

    /// Whether a deployment would drop an unprocessed record as expired only under the new policy.
    async fn drops_backlog(&self, topic: &TopicRecord, policy: &TopicPolicy) -> bool {
        let drops_after =
            |policy: &TopicPolicy| policy.ttl_ms.filter(|_| policy.on_expired == OnExpired::Drop);
        let before = drops_after(&topic.policy).unwrap_or(u64::MAX);
        let Some(ttl_ms) = drops_after(policy).filter(|ttl_ms| *ttl_ms < before) else {
            return false;
        };
        let catalog = self.db.views.catalog();
        let lanes = catalog.deployments().flat_map(|(_, record)| self.db.views.lanes_of(record.id));
        let lanes: Vec<_> = lanes.filter(|(lane, _)| lane.source.topic == topic.id).collect();
        for (lane, cursor) in lanes {
            let backlog = self.db.backlog(lane.source, cursor.low_watermark()).await;
            if backlog.age_ms(self.db.now()).is_some_and(|age_ms| age_ms >= ttl_ms) {
                return true;
            }
        }
        false
    }

    /// Authorizes reading topics beyond the right to consume them: a timers topic holds module state, and that
    /// of an exclusive queue is for one connection.
    ///
    /// # Errors
    /// [`Error::Forbidden`].
    pub fn authorize_read<'a>(
        &self,
        principal: &Principal,
        topics: impl IntoIterator<Item = &'a TopicName>,
    ) -> Result<(), Error> {
        let catalog = self.db.views.catalog();
        topics.into_iter().try_for_each(|topic| {
            principal.authorize_exclusive(&catalog, [topic])?;
            principal.authorize_timers(&catalog, [topic])
        })
    }

    /// Whether a name is that of an exclusive queue, and of the topic that was created with it.
    #[must_use]
    pub fn is_exclusive(&self, name: &str) -> bool {
        name.parse::<TopicName>()
            .is_ok_and(|topic| crate::principal::is_exclusive(&self.db.views.catalog(), &topic))
    }

    /// The topics that have partitions in this shard, by name.
    #[must_use]
    pub fn list(&self) -> Vec<TopicDescription> {
        let catalog = self.db.views.catalog();
        let topics =
            catalog.topics().filter(|(_, topic)| topic.shards().contains(&self.db.shard()));
        topics.map(|(name, topic)| self.db.describe(name, topic)).collect()
    }

    /// The settings of the topics whose names have a prefix, by name, without reading their partitions.
    #[must_use]
    pub fn records_with_prefix(&self, prefix: &str) -> Vec<(TopicName, Arc<TopicRecord>)> {
        let catalog = self.db.views.catalog();
        catalog
            .topics()
            .filter(|(name, _)| name.as_str().starts_with(prefix))
            .map(|(name, topic)| (name.clone(), Arc::clone(topic)))
            .collect()
    }

    /// One topic.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`].
    pub fn describe(&self, name: &TopicName) -> Result<TopicDescription, Error> {
        let topic = self.db.topic(name)?;
        Ok(self.db.describe(name, &topic))
    }

    /// Whether a missing topic is created when a client uses it. Exchanges and SNS topics never are.
    pub(crate) fn is_created_on_demand(&self, name: &TopicName) -> bool {
        self.topics_on_demand && !ForeignName::needs_declaration(name)
    }

    /// One topic. If it is missing and the broker creates topics on demand, creates it.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`].
    pub async fn open(&self, name: &TopicName) -> Result<TopicDescription, Error> {
        match self.describe(name) {
            Err(Error::UnknownTopic(_)) if self.is_created_on_demand(name) => {
                self.create_with_defaults(name).await
            }
            found => found,
        }
    }

    /// Creates a topic on first use. If a concurrent request has created it, describes that one.
    async fn create_with_defaults(&self, name: &TopicName) -> Result<TopicDescription, Error> {
        match self.create(name, self.default_partitions, TopicPolicy::default()).await {
            Err(Error::TopicExists(_)) => self.describe(name),
            created => created,
        }
    }

    /// The number of partitions of a topic that clients want to use. May create the topic, as
    /// [`open_topic`](Self::open) does.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`].
    pub async fn partition_count(&self, name: &TopicName) -> Result<u32, Error> {
        match self.db.topic(name) {
            Ok(topic) => Ok(topic.partitions),
            Err(_) => {
                let topic = self.open(name).await?;
                Ok(u32::try_from(topic.partitions.len()).unwrap_or(u32::MAX))
            }
        }
    }

    /// The settings of a topic, without reading its partitions.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`].
    pub fn record(&self, name: &TopicName) -> Result<Arc<TopicRecord>, Error> {
        self.db.topic(name)
    }

    /// A number that identifies the topic. No other topic has it, not even a deleted one of the same name or
    /// one of another broker.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`].
    pub fn id(&self, name: &TopicName) -> Result<u64, Error> {
        Ok(self.db.topic(name)?.identity())
    }
}

fn check_settings(partitions: u32, policy: TopicPolicy) -> Result<(), Error> {
    policy.check()?;
    if !(1..=limits::PARTITIONS_MAX).contains(&partitions) {
        return Err(Error::PartitionCount { asked: partitions });
    }
    Ok(())
}
