//! Builds requests in their JSON form, so that a test names only the fields that matter to it.

use std::fmt;

use logmill_model::{ModuleDigest, Record, Secret};
use logmill_wire::{CronEntry, ops};
use serde::Serialize;
use serde_json::{Value, json};

use crate::planner::Command;
use crate::planner::tokens::{AccessKey, NewToken};

pub(super) const HOUR_MS: u64 = 3_600_000;
pub(super) const MIB: u64 = 1 << 20;

/// An uploaded module that exports a consumer, a router and a filter.
pub(super) const PLAIN_MODULE: ModuleDigest = ModuleDigest([1; 32]);
/// An uploaded stream module.
pub(super) const STREAM_MODULE: ModuleDigest = ModuleDigest([2; 32]);

/// A change with the operation and field names of [`logmill_wire::Change`].
#[derive(Clone)]
pub(super) struct Request {
    operation: &'static str,
    fields: Value,
}

impl fmt::Debug for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.operation, self.fields)
    }
}

impl Request {
    /// Sets a field. Dots separate the names of nested fields, as in `policy.compact`.
    pub(super) fn with(mut self, path: &str, value: impl Serialize) -> Self {
        let mut field = &mut self.fields;
        for name in path.split('.') {
            field = &mut field[name];
        }
        *field = json!(value);
        self
    }

    /// Sets the only source of a deployment.
    pub(super) fn on(self, source: &str) -> Self {
        self.with("on", [source])
    }

    /// Sets the outputs of a deployment.
    pub(super) fn out(self, topics: &[&str]) -> Self {
        let outputs: Vec<_> = topics.iter().map(|topic| json!({"topic": topic})).collect();
        self.with("out", outputs)
    }

    /// Makes a queue route its failed records to a topic.
    pub(super) fn route_to(self, topic: &str) -> Self {
        self.with("route.set.target.topic", topic)
    }

    /// Sends the request on behalf of an environment of the project `shop`.
    pub(super) fn owner(self, environment: &str) -> Self {
        self.with("owner.project", "shop").with("owner.environment", environment)
    }

    pub(super) fn to_command(&self) -> Command {
        if self.operation != "token_create" {
            let change = json!({self.operation: self.fields});
            return Command::Change(serde_json::from_value(change).unwrap());
        }

        // Creating a token is not a `Change`, because the broker first generates its secrets.
        let token: ops::TokenCreate = serde_json::from_value(self.fields.clone()).unwrap();
        let access_key = AccessKey { id: "id".to_owned(), secret: Secret::new("secret") };
        Command::CreateToken(Box::new(NewToken {
            name: token.name,
            hash: Some([0; 32]),
            scram: None,
            rights: token.rights,
            read_state: token.read_state,
            ttl_ms: token.ttl_ms,
            access_key: token.aws.then_some(access_key),
            replace: token.replace,
            owner: token.owner,
        }))
    }
}

/// An operation on the resource with this name, as in `request("module_delete", "m")`.
pub(super) fn request(operation: &'static str, name: &str) -> Request {
    let key = if operation.starts_with("topic_") { "topic" } else { "name" };
    Request { operation, fields: json!({key: name}) }
}

/// Defines a topic as a project file does: an omitted setting gets its default.
pub(super) fn topic(name: &str) -> Request {
    request("topic_define", name).with("partitions", 1)
}

pub(super) fn alter_topic(name: &str) -> Request {
    request("topic_alter", name)
}

/// Creates or changes a deployment as a command does: an omitted setting keeps its value.
fn deploy(name: &str, world: &str) -> Request {
    request("module_deploy", name).with("world", world).with("paused", false)
}

pub(super) fn queue(name: &str) -> Request {
    deploy(name, "queue")
}

pub(super) fn binding(name: &str) -> Request {
    deploy(name, "binding")
}

pub(super) fn consumer(name: &str) -> Request {
    deploy(name, "consumer").with("digest", PLAIN_MODULE)
}

pub(super) fn router(name: &str) -> Request {
    deploy(name, "router").with("digest", PLAIN_MODULE)
}

pub(super) fn filter(name: &str) -> Request {
    deploy(name, "filter").with("digest", PLAIN_MODULE)
}

pub(super) fn stream(name: &str) -> Request {
    deploy(name, "consumer").with("digest", STREAM_MODULE)
}

pub(super) fn rollback(name: &str) -> Request {
    request("module_rollback", name)
}

/// Defines a webhook as a project file does.
pub(super) fn webhook(name: &str) -> Request {
    request("webhook_define", name).with("url", "https://example.com/")
}

/// Defines a daily cron entry whose record has 4,000 bytes.
pub(super) fn cron(name: &str, topic: &str) -> Request {
    let entry = CronEntry {
        name: name.parse().unwrap(),
        topic: topic.parse().unwrap(),
        expression: "0 3 * * *".to_owned(),
        timezone: "UTC".to_owned(),
        record: Record { value: Some("v".repeat(4000).into()), ..Record::default() },
        missed: None,
        owner: None,
    };
    Request { operation: "cron_define", fields: json!(entry) }
}

/// Creates a token that may produce to all topics.
pub(super) fn token(name: &str) -> Request {
    request("token_create", name).with("allow", ["produce"]).with("topic", "*")
}

/// Replaces the rights of a token with one right on all topics.
pub(super) fn alter_token(name: &str, right: &str) -> Request {
    request("token_alter", name).with("allow", [right]).with("topic", "*")
}
