//! Requests and responses for outgoing webhooks: deployments that send each record of their topics
//! to a URL, as a signed HTTP request.

use crate::Mode;
use logmill_model::{
    Backoff, DeploymentName, Order, Owner, Rate, RecordSelection, Secret, StartPosition, Timestamp,
    TopicName, Update,
};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

/// A request to create a webhook, with all its settings. An absent setting gets its default.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateWebhook {
    /// The webhook's name, which must be unique among deployments.
    pub name: DeploymentName,
    /// The topics whose records the webhook sends.
    pub on: Vec<TopicName>,
    /// The destination URL.
    pub url: String,
    /// The name of a filter module that selects the records to send. `None` sends all.
    pub filter: Option<DeploymentName>,
    /// A CEL expression that selects the records to send, before the filter module does.
    #[serde(rename = "where")]
    pub expression: Option<String>,
    /// Whether the URL may resolve to a private, loopback or link-local address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_private: bool,
    /// The start position; defaults to the end of each topic.
    pub from: Option<StartPosition>,
    /// The number of failed attempts after which a record becomes a dead letter.
    pub max_attempts: Option<u32>,
    /// How long a failed record waits for its next attempt.
    pub backoff: Option<Backoff>,
    /// Which records are blocked by a record awaiting retry.
    pub order: Option<Order>,
    /// The maximum rate of requests. `None` is no limit.
    pub rate: Option<Rate>,
    /// The maximum number of requests that may await their response at once, from 1 to 64.
    pub concurrency: Option<u32>,
    /// The timeout for a request and its response, in milliseconds; at most five minutes.
    pub timeout_ms: Option<u64>,
    /// The HTTP headers to add to each request; at most 32.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<WebhookHeader>,
    /// Whether to pause the webhook. False does not resume an existing one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// The project and environment that own a new webhook, as in
    /// [`DeployRequest::owner`](crate::DeployRequest::owner).
    pub owner: Option<Owner>,
    /// The shard of partition 0 of each topic that the request creates. It applies only if none of
    /// the webhook's topics exists, as in
    /// [`DeployRequest::shard_offset`](crate::DeployRequest::shard_offset).
    pub shard_offset: Option<u16>,
}

/// A request to change a webhook. Absent settings and the signing secret stay as they are.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlterWebhook {
    /// The name of the webhook to change.
    pub name: DeploymentName,
    /// The destination URL. With another scheme, host or port, the webhook loses private-network
    /// access, and `headers` must set or remove each secret header.
    pub url: Option<String>,
    /// Allows the URL to resolve to a private, loopback or link-local address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_private: bool,
    /// The conditions that select the records to send. They replace both the current expression and
    /// the current filter.
    pub selection: Option<RecordSelection>,
    /// The number of failed attempts after which a record becomes a dead letter.
    pub max_attempts: Option<u32>,
    /// How long a failed record waits for its next attempt.
    pub backoff: Option<Backoff>,
    /// Sets or removes the maximum rate of requests.
    pub rate: Option<Update<Rate>>,
    /// Sets or removes the limit on how many requests may await their response at once.
    pub concurrency: Option<Update<u32>>,
    /// The timeout for a request and its response, in milliseconds; at most five minutes.
    pub timeout_ms: Option<u64>,
    /// Headers to set or remove. The others stay.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<WebhookHeader>,
    /// The destructive effects that the client accepts, such as a new selection that drops waiting
    /// records.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub mode: Mode,
}

impl AlterWebhook {
    /// Creates a request that changes nothing, as a base for the fields to change.
    #[must_use]
    pub fn new(name: DeploymentName) -> Self {
        Self {
            name,
            url: None,
            allow_private: false,
            selection: None,
            max_attempts: None,
            backoff: None,
            rate: None,
            concurrency: None,
            timeout_ms: None,
            headers: Vec::new(),
            mode: Mode::default(),
        }
    }
}

/// Sets or removes a header of a webhook's requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WebhookHeader {
    /// The header's name, in any letter case.
    pub name: String,
    /// The header's value: UTF-8 without control characters, at most 8 KiB. `None` removes the
    /// header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<Secret>,
    /// Whether the value is stored encrypted and never returned, which needs the right `admin` on all
    /// topics. The values of `authorization` and `cookie` always are.
    #[serde(default, rename = "secret", skip_serializing_if = "std::ops::Not::not")]
    pub is_secret: bool,
}

/// The new signing secret of a webhook, which the broker returns only once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WebhookSecret {
    /// The webhook's name.
    pub name: DeploymentName,
    /// The number of the webhook's active version.
    pub version: u32,
    /// The secret for verifying signatures, as text: `whsec_…`.
    pub secret: Secret,
    /// After a rotation, the time until which requests are signed with the previous secret too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_until: Option<Timestamp>,
}
