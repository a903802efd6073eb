//! Administration of topics.

use logmill_model::{PolicyChange, Secret, TopicName, TopicPolicy, WebhookScheme};
use logmill_wire::{TopicDescription, ops};

use crate::{Admin, Error, Mode};

/// A change of a topic, for [`Admin::alter_topic`]. The default changes nothing.
#[derive(Debug, Clone, Default)]
pub struct TopicChange {
    /// The settings to change; the others are kept.
    pub policy: PolicyChange,
    /// The new partition count, or `None` to keep it. The count can only grow. Producers use new
    /// partitions once they are reopened.
    pub partitions: Option<u32>,
    /// The impacts that the change may have, such as deleted records or keys that move to other
    /// partitions.
    pub mode: Mode,
}

impl Admin {
    /// Creates a topic that keeps all its records.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the topic exists already, or the request is invalid.
    pub async fn create_topic(
        &self,
        topic: TopicName,
        partitions: u32,
    ) -> Result<TopicDescription, Error> {
        self.create_topic_with(topic, partitions, TopicPolicy::default()).await
    }

    /// Creates a topic with the settings in `policy`, such as its retention.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the topic exists already, or the request is invalid.
    pub async fn create_topic_with(
        &self,
        topic: TopicName,
        partitions: u32,
        policy: TopicPolicy,
    ) -> Result<TopicDescription, Error> {
        self.call(ops::TopicCreate::new(topic, partitions, policy)).await
    }

    /// Changes a topic's policy, its partition count, or both.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the topic does not exist or is in use, if the change is invalid, or
    /// if its mode does not accept the impacts. Nothing has changed then.
    pub async fn alter_topic(
        &self,
        topic: TopicName,
        change: TopicChange,
    ) -> Result<TopicDescription, Error> {
        let TopicChange { policy: change, partitions, mode } = change;
        let request = ops::TopicAlter {
            topic,
            change,
            partitions,
            mode,
            owner: None,
            kafka_settings: Default::default(),
            labels: Default::default(),
            gateway: None,
            exchange: None,
            webhook_key: None,
        };
        self.call(request).await
    }

    /// Sets the scheme and secret that verify webhooks sent to the topic over HTTP. `None` removes
    /// them.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the topic does not exist, if the request is invalid, or if another
    /// secret is set and `mode` does not accept replacing it.
    pub async fn set_webhook(
        &self,
        topic: TopicName,
        webhook: Option<(WebhookScheme, Secret)>,
        mode: Mode,
    ) -> Result<TopicDescription, Error> {
        self.call(ops::TopicWebhook { topic, webhook, mode, owner: None }).await
    }

    /// Lists all topics, by name.
    pub async fn topics(&self) -> Result<Vec<TopicDescription>, Error> {
        self.call_all(ops::TopicLs).await
    }

    /// Describes a topic.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the topic does not exist.
    pub async fn topic(&self, topic: TopicName) -> Result<TopicDescription, Error> {
        self.call(ops::TopicDescribe { topic }).await
    }

    /// Deletes a topic with its records.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the topic does not exist, or is in use.
    pub async fn delete_topic(&self, topic: TopicName) -> Result<(), Error> {
        self.call(ops::TopicDelete { topic, owner: None }).await
    }
}
