//! Requests and responses of outgoing webhooks.

use crate::Mode;
use logmill_model::{
    Backoff, DeploymentName, Order, Owner, Rate, RecordSelection, Secret, StartPosition, Timestamp,
    TopicName, Update,
};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

/// A request to create a webhook: its whole specification.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CreateWebhook {
    /// Its name, which must be unique among deployments.
    pub name: DeploymentName,
    /// The topics whose records it sends.
    pub on: Vec<TopicName>,
    /// The destination URL.
    pub url: String,
    /// The filter that selects the records; absent sends all.
    pub filter: Option<DeploymentName>,
    /// An expression that selects the records, before the filter does.
    #[serde(rename = "where")]
    pub expression: Option<String>,
    /// Whether the URL may resolve to a private, loopback or link-local address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_private: bool,
    /// The start position; defaults to the end of each topic.
    pub from: Option<StartPosition>,
    /// Failed attempts until a record is dead-lettered.
    pub max_attempts: Option<u32>,
    /// How long a failed record waits for its next attempt.
    pub backoff: Option<Backoff>,
    /// Which records are blocked by a record awaiting retry.
    pub order: Option<Order>,
    /// How often a request may start; absent is no limit.
    pub rate: Option<Rate>,
    /// How many requests may await their response at once, from 1 to 64.
    pub concurrency: Option<u32>,
    /// The time for a request and its response, in milliseconds; at most five minutes.
    pub timeout_ms: Option<u64>,
    /// Headers of each request; at most 32.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<WebhookHeader>,
    /// Whether to pause it. False does not resume an existing webhook.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// As [`DeployRequest::owner`](crate::DeployRequest::owner).
    pub owner: Option<Owner>,
    /// As [`DeployRequest::shard_offset`](crate::DeployRequest::shard_offset).
    pub shard_offset: Option<u16>,
}

/// A request to change a webhook. Absent settings and its signing secret stay.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlterWebhook {
    /// The webhook.
    pub name: DeploymentName,
    /// The destination URL. With another scheme, host or port, the webhook loses private-network
    /// access, and `headers` must set or remove each secret header.
    pub url: Option<String>,
    /// Allows the URL to resolve to a private, loopback or link-local address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_private: bool,
    /// The records that it sends. It replaces both the expression and the filter.
    pub selection: Option<RecordSelection>,
    /// Failed attempts until a record is dead-lettered.
    pub max_attempts: Option<u32>,
    /// How long a failed record waits for its next attempt.
    pub backoff: Option<Backoff>,
    /// Sets or removes the limit on how often a request may start.
    pub rate: Option<Update<Rate>>,
    /// Sets or removes the limit on how many requests may await their response at once.
    pub concurrency: Option<Update<u32>>,
    /// The time for a request and its response, in milliseconds; at most five minutes.
    pub timeout_ms: Option<u64>,
    /// Headers to set or remove. The others stay.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<WebhookHeader>,
    /// The accepted impacts. A new selection that drops waiting records is an impact.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub mode: Mode,
}

impl AlterWebhook {
    /// A request that changes nothing.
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
    /// Its name, in any letter case.
    pub name: String,
    /// Its value: UTF-8 without control characters, at most 8 KiB. Absent removes the header.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<Secret>,
    /// Whether the value is stored encrypted and never returned, which needs the right `admin` on all
    /// topics. The values of `authorization` and `cookie` always are.
    #[serde(default, rename = "secret", skip_serializing_if = "std::ops::Not::not")]
    pub is_secret: bool,
}

/// A webhook with its new secret, which is returned only once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WebhookSecret {
    /// The webhook.
    pub name: DeploymentName,
    /// Its active version.
    pub version: u32,
    /// The secret for verifying signatures, as text: `whsec_…`.
    pub secret: Secret,
    /// Until when requests are signed with the previous secret too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previous_until: Option<Timestamp>,
}
