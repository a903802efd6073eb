//! Entries of the audit log. Field names are those of the CLI's JSON.

use logmill_model::{Timestamp, named_enum};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

named_enum! {
    /// The protocol of a request.
    Protocol {
        /// The native protocol, which the command line uses.
        Quic = "quic",
        /// The HTTP API for records.
        Http = "http",
        /// The Kafka protocol.
        Kafka = "kafka",
        /// AMQP 0-9-1.
        Amqp = "amqp",
        /// The Amazon SQS API.
        Sqs = "sqs",
        /// The Amazon SNS API.
        Sns = "sns",
        /// The gRPC API of Google Cloud Pub/Sub.
        PubSub = "pubsub",
        /// The stream commands of Redis.
        Redis = "redis",
        /// The web console.
        Console = "console",
    }
}

/// An administrative change or a denied request. It holds no secrets, payloads or module configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// When the request started.
    pub ts: Timestamp,
    /// The token's name, `operator`, or `-` if the credentials are unknown.
    pub principal: String,
    /// The client's protocol.
    pub protocol: Protocol,
    /// The peer's `IP:PORT`; that of the proxy, if there is one.
    pub address: String,
    /// The operation, such as `topic.delete`.
    pub operation: String,
    /// Its target, such as `topic orders`.
    pub resource: String,
    /// Its main parameters.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
    /// `ok` or the name of an error code. It is `unknown` while the operation runs, and if the broker
    /// stopped before it finished.
    pub result: String,
    /// The number of equal denials that the rate limit omitted before this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suppressed: Option<u64>,
}

impl AuditEntry {
    /// Describes the operation on one line, without its result.
    pub fn summary(&self) -> String {
        let separator = if self.detail.is_empty() { "" } else { ": " };
        format!("{} on {}{separator}{}", self.operation, self.resource, self.detail)
    }
}

/// Selects entries of the audit log.
#[skip_serializing_none]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuditQuery {
    /// Only entries from this time on.
    pub from: Option<Timestamp>,
    /// Only entries up to and including this time.
    pub to: Option<Timestamp>,
    /// Only entries of this principal.
    pub principal: Option<String>,
    /// The maximum number of entries, up to [`MAX`](Self::MAX).
    pub max: u32,
}

impl AuditQuery {
    /// Maximum number of entries in a response.
    pub const MAX: u32 = 10_000;

    /// Whether the query selects an entry.
    pub fn matches(&self, entry: &AuditEntry) -> bool {
        self.from.is_none_or(|from| from <= entry.ts)
            && self.to.is_none_or(|to| entry.ts <= to)
            && self.principal.as_ref().is_none_or(|principal| *principal == entry.principal)
    }
}
