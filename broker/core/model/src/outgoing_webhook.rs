//! Webhooks: deployments without a module that send each record of their topics to a URL.

use serde::{Deserialize, Serialize};

use crate::{DeploymentName, SealedSecret, SubscriberWebhook, Timestamp};

/// The settings of an outgoing webhook.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct WebhookSettings {
    /// Where each record is sent.
    pub url: String,
    /// The keys that sign requests, newest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<WebhookKey>,
    /// The filter that selects the records; None sends all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<DeploymentName>,
    /// An expression that selects the records, before the filter does.
    #[serde(default, rename = "where", skip_serializing_if = "Option::is_none")]
    pub expression: Option<String>,
    /// Whether the URL may resolve to a private, loopback or link-local address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_private: bool,
    /// Headers of each request, as lowercase name and value.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<(String, String)>,
    /// Headers of each request whose values are secret.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secret_headers: Vec<SecretHeader>,
    /// The HTTP subscriber that the webhook sends to, if the webhook is part of a fan-out subscription.
    #[serde(default, rename = "sns", skip_serializing_if = "crate::is_default")]
    pub subscriber: Option<Box<SubscriberWebhook>>,
    /// The name of the format in which a gateway renders its requests, if they are no Standard Webhooks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<String>,
}

impl WebhookSettings {
    /// Whether it is a subscription of another protocol, which determines its requests.
    pub fn is_subscription(&self) -> bool {
        self.format_name().is_some()
    }

    /// The name of the format that renders the webhook's requests; `None` for Standard Webhooks.
    pub fn format_name(&self) -> Option<&str> {
        if self.subscriber.is_some() {
            Some(SubscriberWebhook::FORMAT)
        } else {
            self.format.as_deref()
        }
    }

    /// How an error names what a private address needs. The SNS API replaces it with its own attribute.
    pub const PRIVATE_GRANT: &str = "a grant with --allow-private";
}

/// A header of a webhook's requests whose value is secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretHeader {
    /// Its name, in lowercase.
    pub name: String,
    /// Its value, encrypted for this webhook, header, scheme, host and port. None in descriptions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<SealedSecret>,
}

/// A key that signs requests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WebhookKey {
    /// The key, encrypted.
    pub secret: SealedSecret,
    /// When the key expires, once it has been rotated out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
}
