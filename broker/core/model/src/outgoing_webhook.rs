//! Outgoing webhooks: deployments without a module that send each record of their source topics to
//! a URL.
//!
//! By default, requests follow the Standard Webhooks specification. A gateway can supply another
//! *format* for the push subscriptions of its protocol.

use serde::{Deserialize, Serialize};

use crate::{DeploymentName, SealedSecret, SubscriberWebhook, Timestamp};

/// The URL of an outgoing webhook, and how it selects records and builds its requests.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct WebhookSettings {
    /// The URL that each record is posted to.
    pub url: String,
    /// The keys that sign the webhook's requests, newest first. There are several for a while after
    /// a rotation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub keys: Vec<WebhookKey>,
    /// The deployed filter module that selects the records to send, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub filter: Option<DeploymentName>,
    /// A CEL expression that must be true for a record to be sent. It applies before the filter.
    #[serde(default, rename = "where", skip_serializing_if = "Option::is_none")]
    pub expression: Option<String>,
    /// Whether the URL may resolve to a private, loopback or link-local address.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub allow_private: bool,
    /// The headers of each request, as pairs of a lowercase name and a value.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<(String, String)>,
    /// The headers of each request whose values are secret, and are stored encrypted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub secret_headers: Vec<SecretHeader>,
    /// The SNS subscriber that the webhook sends to, if the webhook implements an SNS subscription
    /// over HTTP.
    #[serde(default, rename = "sns", skip_serializing_if = "crate::is_default")]
    pub subscriber: Option<Box<SubscriberWebhook>>,
    /// The name of the format in which a gateway renders the webhook's requests, or `None` for
    /// Standard Webhooks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub format: Option<String>,
}

impl WebhookSettings {
    /// Returns whether the webhook implements a subscription of another protocol, which determines
    /// the format of its requests.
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

    /// The phrase with which an error message says how to allow a private address. The SNS gateway
    /// replaces it with the name of its own attribute.
    pub const PRIVATE_GRANT: &str = "a grant with --allow-private";
}

/// A header of a webhook's requests whose value is secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretHeader {
    /// The name of the header, in lowercase.
    pub name: String,
    /// The value of the header, encrypted for this webhook, header, scheme, host and port. It is
    /// `None` in the descriptions that clients get.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub value: Option<SealedSecret>,
}

/// A key that signs the requests of an outgoing webhook.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WebhookKey {
    /// The signing key, encrypted.
    pub secret: SealedSecret,
    /// When the key stops being used, if a rotation has replaced it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
}
