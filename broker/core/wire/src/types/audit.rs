//! Entries of the audit log, which records administrative changes and denied requests, and the
//! query that selects them.

use logmill_model::{Timestamp, named_enum};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

named_enum! {
    /// The protocol over which a client sent a request.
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

/// The audit log's record of an administrative change or a denied request. It holds no secrets,
/// payloads or module configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditEntry {
    /// When the request started.
    pub ts: Timestamp,
    /// The identity of the client: its token's name, `operator`, or `-` if the credentials are
    /// unknown.
    pub principal: String,
    /// The client's protocol.
    pub protocol: Protocol,
    /// The `IP:PORT` of the connection's peer, which is the proxy if the client uses one.
    pub address: String,
    /// The operation, such as `topic.delete`.
    pub operation: String,
    /// The target of the operation, such as `topic orders`.
    pub resource: String,
    /// The operation's main parameters, as text; may be empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub detail: String,
    /// The operation's outcome: `ok` or the name of an error code. It is `unknown` while the
    /// operation runs, and if the broker stopped before it finished.
    pub result: String,
    /// The number of identical denials before this one that were not logged because of the rate
    /// limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suppressed: Option<u64>,
}

impl AuditEntry {
    /// Whether `name` is the entry's principal, or one of the two parts of `operator:NAME`.
    fn is_by(&self, name: &str) -> bool {
        let parts = self.principal.split_once(':');
        self.principal == name || parts.is_some_and(|(role, own)| role == name || own == name)
    }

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
    /// The earliest time of the entries to return, inclusive.
    pub from: Option<Timestamp>,
    /// The latest time of the entries to return, inclusive.
    pub to: Option<Timestamp>,
    /// The principal, such as a token's name, whose entries to return. An entry of
    /// `operator:NAME` also matches `operator` and `NAME`. `None` selects all.
    pub principal: Option<String>,
    /// The maximum number of entries, up to [`MAX`](Self::MAX).
    pub max: u32,
}

impl AuditQuery {
    /// Maximum number of entries in a response.
    pub const MAX: u32 = 10_000;

    /// Whether the entry is in the query's time range and has its principal.
    pub fn matches(&self, entry: &AuditEntry) -> bool {
        self.from.is_none_or(|from| from <= entry.ts)
            && self.to.is_none_or(|to| entry.ts <= to)
            && self.principal.as_ref().is_none_or(|principal| entry.is_by(principal))
    }
}
