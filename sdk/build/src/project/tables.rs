//! The tables of a project file, `logmill.toml`, and their keys.
//!
//! A row that starts with `..` includes a group of keys from [`settings`](super::settings), where most settings
//! of deployments and topics are declared together with their flags. The doc comments of tables and keys are for
//! users: they are the descriptions in the file's JSON Schema and in its reference. The macro
//! [`table!`](keys::table) explains the syntax of a row.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::path::PathBuf;

use logmill_model::{
    CronName, DeploymentName, ExchangeKind, FailureAction, FanOutSubscriber, Grant, KafkaSettings,
    OutputGrant, Pointer, RepeatRule, TokenName, TopicName, TopicPolicy, Unrouted, WebhookScheme,
    World,
};

use super::form::{ByHost, Context, Definitions, Form, Located, or};
use super::keys::{self, Keys, table};
use super::scalars::{
    Binary, ByteRate, Command, ConfigValue, Millis, ModuleSecret, Partitions, PointerText,
    ProjectText, Size, SubscriptionArn, TopicText, WebhookKey, WebhookSecret,
};
use super::settings::{
    BindingConditions, ConsumerSettings, HttpSettings, ModuleLimitSettings, QueueDeliverySettings,
    QueueMessageSettings, QueueSettings, StreamSettings, WebhookDeliverySettings,
    WebhookLimitSettings,
};
use super::syntax::{FileText, Invalid, Node, check_keys};
use crate::EntryPoint;
use crate::values::{SecretSource, WebhookHeaderValue};

table! {
    /// The resources that a project file declares. Values are written as on the command line, and paths
    /// are relative to the file. `${VARIABLE}` or `${VARIABLE:-default}` in a string is replaced by an
    /// environment variable, and `$${` is a literal `${`. A number or boolean may be such a string.
    Declarations: Default {
        /// The project that owns the resources: 1 to 100 characters from `A-Z a-z 0-9 . _ -`. Required by
        /// `logmill plan` and `logmill apply`. Default: the top-level `name` of a file with one module.
        "project" project: Option<String> as Option<ProjectText> = None;
        /// In a cluster, the shard of partition 0 of the project's topics, modulo the shard count. It cannot change, and does not
        /// apply to topics with `remove_processed`, AMQP exchanges or SNS topics. Default: `0` for a new topic.
        "shard_offset" shard_offset: Option<u16> = None;
        /// The records that `logmill dev` produces and, without `test`, `logmill module test` passes to the modules.
        "input" input: Option<Input> = None;
        /// The steps that `logmill module test` runs instead of `input`. Default: none.
        "test" test: Option<Test> = None;
        /// The topics, each in a `[[topic]]` table.
        "topic" topics: Vec<Located<Topic>> = Vec::new();
        /// The modules, each in a `[[module]]` table. A single module may be declared at the top level instead.
        "module" modules: Vec<Located<ModuleDeclaration>> = Vec::new();
        /// The work queues, each in a `[[queue]]` table.
        "queue" queues: Vec<Located<Queue>> = Vec::new();
        /// The bindings, each in a `[[binding]]` table.
        "binding" bindings: Vec<Located<Binding>> = Vec::new();
        /// The outgoing webhooks, each in a `[[webhook]]` table.
        "webhook" webhooks: Vec<Located<Webhook>> = Vec::new();
        /// The cron entries, each in a `[[cron]]` table.
        "cron" crons: Vec<Located<Cron>> = Vec::new();
        /// The access tokens, each in a `[[token]]` table.
        "token" tokens: Vec<Located<Token>> = Vec::new();
    }
}

table! {
    /// Test input: a file of JSON values or CSV rows, and JSON pointers to the parts of a record.
    Input {
        /// The path of the file, such as `"input.ndjson"`.
        "file" file: PathBuf;
        /// The topic to produce to, such as `"orders"`.
        "topic" topic: String as TopicText;
        /// The format of the file, as for `logmill produce --format`, such as `"csv"` or `"json"`. Default: `"ndjson"`.
        "format" format: Option<String> = None;
        /// The character that separates the fields of CSV, such as `";"` or `"tab"`. Default: a comma.
        "delimiter" delimiter: Option<String> = None;
        /// A JSON pointer to the key, such as `"/customer/id"`. Default: no key.
        "key" key: Option<String> as Option<PointerText> = None;
        /// A JSON pointer to the value, such as `"/payload"`. Default: the whole line.
        "value" value: Option<String> as Option<PointerText> = None;
        /// Names of headers with JSON pointers to their values, such as `{ event = "/type" }`. Default: none.
        "headers" headers: BTreeMap<String, String> as BTreeMap<String, PointerText> = BTreeMap::new();
        /// A JSON pointer to the idempotency key, such as `"/delivery"`. Default: none.
        "idempotency-key" idempotency_key: Option<String> as Option<PointerText> = None;
    }
}

table! {
    /// A test file. Each line is a record of any topic, an advance of a clock, or the response to an HTTP request.
    Test {
        /// The path of the file, such as `"test.ndjson"`.
        "file" file: PathBuf;
    }
}

table! {
    /// A topic, as `logmill topic create` and `logmill topic alter` configure it.
    Topic checked by Topic::conflict {
        /// The name of the topic: 1 to 200 characters from `A-Z a-z 0-9 . _ -`.
        "name" name: TopicName;
        /// The number of partitions, 1 to 4096. It can only grow. Default: `1`.
        "partitions" partitions: u32 as Partitions = 1;
        /// The policy of the topic, with the keys of [`TopicPolicySettings`](super::settings::TopicPolicySettings). Its
        /// `kafka_cleanup` has no key, and is always `None`.
        ..policy: TopicPolicy;
        /// Topic settings by Kafka's names, such as `{ "compression.type" = "zstd" }`, except for retention,
        /// compaction and the record size. Those that the table omits are reset. Default: the topic keeps its settings.
        "kafka_settings" kafka_settings: Option<KafkaSettings> = None;
        /// Labels, such as `{ team = "billing" }`. Those that the table omits are removed. Default: the topic keeps
        /// its labels.
        "labels" labels: Option<BTreeMap<String, String>> = None;
        /// The name and the settings that only SNS, Pub/Sub or Redis clients see, as `logmill export` writes them.
        /// Default: the topic keeps them.
        "gateway" gateway: Option<Gateway> = None;
        /// In a cluster, the shard of partition 0, modulo the shard count. It cannot change. Default: that of the project.
        "shard_offset" shard_offset: Option<u16> = None;
        /// With `false`, a cluster keeps all partitions in one shard. It cannot change. Default: `true`, unless the
        /// topic or a deployment that reads it needs a single shard.
        "spread" spread: Option<bool> = None;
        /// Accepts webhooks over HTTP that are signed with a secret, such as `"stripe:env:STRIPE_SECRET"`: the
        /// scheme (`github`, `gitlab`, `shopify`, `slack`, `standard`, `stripe` or `svix`), then `env:VARIABLE` or
        /// `file:PATH` on the machine that applies the file. Default: `"off"`.
        "webhook_secret" webhook_secret: Option<(WebhookScheme, SecretSource)> as WebhookSecret = None;
        /// Takes the record key of a signed webhook from this JSON pointer into its body, such as `"/customer"`.
        /// Required with `dedupe_scope = "key"`. Default: `"off"`, so the URL chooses the key.
        "webhook_key" webhook_key: Option<Pointer> as WebhookKey = None;
        /// Makes the topic `exchange..NAME` an AMQP exchange, such as `{ type = "fanout" }`. Default: the topic keeps
        /// these settings.
        "exchange" exchange: Option<ExchangeSettings> = None;
    }
}

table! {
    /// A work queue, as `logmill queue create` configures it.
    Queue checked by Queue::conflict {
        /// The name of the queue: 1 to 100 characters from `A-Z a-z 0-9 . _ -`. Queues, bindings, webhooks and
        /// modules cannot share a name.
        "name" name: DeploymentName;
        /// The source topics, such as `["orders"]`. They are created if they are missing, except for
        /// AMQP exchanges and SNS topics.
        "on" on: Vec<TopicName>;
        /// Delivers only the records for which this CEL expression is true, such as `"value.amount > 100"`.
        /// Default: all records.
        "where" expression: Option<String> = None;
        /// Delivers only the records that the filter module of this name selects. Default: all records.
        "filter" filter: Option<DeploymentName> = None;
        /// Where the queue starts, and how it leases and retries records.
        ..delivery: QueueDeliverySettings;
        /// With `"drop"`, failed records are dropped and counted, and the queue has no dead-letter topic.
        /// Default: `"dead-letter"`.
        "on_failure" on_failure: Option<FailureAction> = None;
        /// The dead-letter topic. It is created if it is missing. Default: `"NAME.dlq"`.
        "dlq" dlq: Option<TopicName> = None;
        /// Routes rejected, expired and exhausted records through this topic, instead of a dead-letter topic. It is
        /// created if it is missing. Default: none.
        "route_to" route_to: Option<TopicName> = None;
        /// Routes rejected, expired and exhausted records through this AMQP exchange, such as
        /// `{ name = "failed" }`, instead of a dead-letter topic. With the name `""`, each goes to
        /// the queue that its key names. Default: none.
        "route_exchange" route_exchange: Option<ExchangeName> = None;
        /// Replaces the key of the routed records. Default: they keep their key.
        "route_key" route_key: Option<String> = None;
        /// The name of the queue in the history of failures that is added to the records sent to
        /// `route_to` or `route_exchange`. Default: `name`.
        "route_alias" route_alias: Option<String> = None;
        /// The general settings of the queue, such as expiry, priorities and its maximum length.
        ..settings: QueueSettings;
        /// `true` pauses the queue, and `false` resumes it. Default: it starts running, and a later pause is kept.
        "paused" paused: Option<bool> = None;
        /// The queue's delays, and its limits on SQS and SNS messages.
        ..messages: QueueMessageSettings;
        /// The tags and other attributes that only SQS or AMQP clients see, as `logmill export` writes them.
        /// Default: none.
        "annotations" annotations: BTreeMap<String, String> = BTreeMap::new();
    }
}

table! {
    /// A binding, as `logmill binding create` configures it. It copies the records that meet all of its conditions.
    Binding checked by Binding::conflict {
        /// The name of the binding: 1 to 100 characters from `A-Z a-z 0-9 . _ -`. Queues, bindings, webhooks and
        /// modules cannot share a name.
        "name" name: DeploymentName;
        /// The source topics, such as `["orders"]`. They are created if they are missing, except for
        /// AMQP exchanges and SNS topics.
        "on" on: Vec<TopicName>;
        /// The destination topics, such as `["orders.eu"]`. They are created if they are missing, except for
        /// AMQP exchanges and SNS topics.
        "out" out: Vec<TopicName>;
        /// The conditions under which the binding copies a record, and the headers that it sets on the copy.
        ..conditions: BindingConditions;
        /// The policy for a record that matches no binding of its topic: `"keep"` it, or `"refuse"` its batch.
        /// A route-only source, which discards it with `"keep"`, needs this key or `alternate`. Default: `"keep"`.
        "unrouted" unrouted: Option<Unrouted> = None;
        /// The topic for records that match no binding of their topic, instead of `unrouted`. Default: none.
        "alternate" alternate: Option<TopicName> = None;
        /// The dead-letter topic for records for which `where` cannot be decided. Default: `"NAME.dlq"`.
        "dlq" dlq: Option<TopicName> = None;
        /// `true` pauses the binding, and `false` resumes it. Default: it starts running, and a later pause is kept.
        "paused" paused: Option<bool> = None;
        /// The queue that an AMQP client has bound. Unless a project owns the binding, it is deleted with that
        /// queue. Default: none.
        "queue" queue: Option<DeploymentName> = None;
        /// The names and attributes that only AMQP or SNS clients see, as `logmill export` writes them. Default: none.
        "annotations" annotations: BTreeMap<String, String> = BTreeMap::new();
        /// The SNS subscription that the binding implements. Default: none.
        "subscription" subscription: Option<Subscription> = None;
    }
}

table! {
    /// What the gateway of SNS, Pub/Sub or Redis stores with a topic that its clients may change or delete.
    Gateway {
        /// The name of the topic in that protocol.
        "name" name: String;
        /// The attributes and tags of the topic, as the JSON text that `logmill export` writes. Default: none.
        "settings" settings: Option<String> = None;
    }
}

table! {
    /// The subscription of a queue to an SNS topic, as `logmill export` writes it. Only an administrator can apply it.
    Subscription {
        /// The ARN of the subscription, from which the name and the source of its binding derive.
        "arn" subscriber: FanOutSubscriber as SubscriptionArn;
        /// The ARN of the queue.
        "endpoint" endpoint: String;
        /// The queue that reads each topic in the binding's `out`: the subscribed one, and then any
        /// dead-letter queue.
        "queues" queues: Vec<DeploymentName>;
        /// Whether the queue gets messages without their JSON envelope. Default: `false`.
        "raw" is_raw: bool = false;
    }
}

table! {
    /// The settings of a topic that is an AMQP exchange. Clients must declare it with the same ones.
    ExchangeSettings {
        /// The type of the exchange: `"direct"`, `"fanout"`, `"topic"` or `"headers"`.
        "type" kind: ExchangeKind;
        /// Whether clients declare it as durable. It survives a restart in any case. Default: `true`.
        "durable" durable: bool = true;
        /// Whether it is deleted with the last binding from it. Requires `route_only`. Default: `false`.
        "auto_delete" auto_delete: bool = false;
        /// Whether AMQP clients reach it only through bindings. Default: `false`.
        "internal" internal: bool = false;
        /// The exchange for the messages that no binding matches, such as `{ name = "rest" }`. Default: none.
        "alternate" alternate: Option<ExchangeName> = None;
    }
}

table! {
    /// An AMQP exchange, which is looked up for each message and may be missing.
    ExchangeName {
        /// The name that AMQP clients use.
        "name" name: String;
        /// Its virtual host. Default: `"/"`.
        "virtual_host" virtual_host: String = "/".to_owned();
        /// The name of an exchange can stand for the topic `exchange..NAME` or `NAME`. This allows
        /// only the given one, so that no right on the other is needed. Default: either.
        "only" only: Option<TopicName> = None;
    }
}

table! {
    /// An outgoing webhook, as `logmill webhook create` configures it.
    Webhook {
        /// The name of the webhook: 1 to 100 characters from `A-Z a-z 0-9 . _ -`. Queues, bindings, webhooks and
        /// modules cannot share a name.
        "name" name: DeploymentName;
        /// The source topics, such as `["orders"]`.
        "on" on: Vec<TopicName>;
        /// The URL that each record is posted to, such as `"https://example.com/hooks/orders"`.
        "url" url: String;
        /// The headers of each request, such as `{ authorization = "Bearer env:TOKEN" }`. A last word `env:VARIABLE`
        /// or `file:PATH` is read on the machine that applies the file, and is stored encrypted; the value of a
        /// `${VARIABLE}` is stored as plain text. Default: none.
        "headers" headers: Vec<(String, WebhookHeaderValue)> = Vec::new();
        /// Sends only the records that the filter module of this name selects. Default: all records.
        "filter" filter: Option<DeploymentName> = None;
        /// Sends only the records for which this CEL expression is true, such as `"value.amount > 100"`.
        /// Default: all records.
        "where" expression: Option<String> = None;
        /// Where the webhook starts, and how it retries records.
        ..delivery: WebhookDeliverySettings;
        /// The limits on the webhook's requests.
        ..limits: WebhookLimitSettings;
        /// Whether the URL may resolve to a private, loopback or link-local address. Default: `false`.
        "allow_private" allow_private: bool = false;
        /// `true` pauses the webhook, and `false` resumes it. Default: it starts running, and a later pause is kept.
        "paused" paused: Option<bool> = None;
    }
}

table! {
    /// A cron entry, as `logmill cron create` configures it. It produces a record on a recurring schedule.
    Cron {
        /// The name of the entry: 1 to 100 characters from `A-Z a-z 0-9 . _ -`.
        "name" name: CronName;
        /// The cron expression, such as `"0 3 * * *"`: minute, hour, day, month and weekday, optionally preceded by
        /// seconds.
        "schedule" schedule: String;
        /// The topic to produce to, such as `"jobs"`.
        "out" out: TopicName;
        /// The key of the record: text, or `{ base64 = "/w==" }` for other bytes. Default: no key.
        "key" key: Option<Vec<u8>> as Option<Binary> = None;
        /// The value of the record: text, or `{ base64 = "/w==" }` for other bytes. Default: empty.
        "value" value: Vec<u8> as Binary = Vec::new();
        /// The headers of the record, such as `{ job = "cleanup" }`, with values written like `value`. To repeat a
        /// name, write a list of pairs: `[["tag", "a"], ["tag", "b"]]`. Default: none.
        "headers" headers: Vec<(String, Vec<u8>)> as Vec<(String, Binary)> = Vec::new();
        /// The time zone of the schedule, such as `"Europe/Vienna"`. Default: `"UTC"`.
        "timezone" timezone: String = "UTC".to_owned();
        /// Which of several missed times produce a record after an outage: `"all"`, or only the `"latest"`.
        /// Default: `"all"`.
        "missed" missed: Option<logmill_model::MissedRuns> = None;
    }
}

table! {
    /// An access token, as `logmill token create` configures it. Its secret is never in the file.
    Token checked by Token::conflict {
        /// The name of the token: 1 to 100 characters from `A-Z a-z 0-9 . _ -`. The token `"anonymous"` applies to
        /// clients without a token.
        "name" name: TokenName;
        /// Its rights as `RIGHT:KIND:PATTERN`, such as `["produce:topic:orders.*"]`. The rights are `produce`,
        /// `consume`, `read-state`, `monitor`, `deploy` and `admin`. The kinds are `topic`, `group`, `deployment` and `producer`.
        /// A token needs at least one `topic` grant, or `read_state`. Default: none.
        "grants" grants: Vec<Grant> = Vec::new();
        /// The modules whose state it may read. Each apply grants `read-state` on them, and on the topics that they use.
        /// Default: none.
        "read_state" read_state: Vec<DeploymentName> = Vec::new();
        /// Throttles producing and consuming to this size per second each, per broker, such as `"10MiB"`.
        /// Default: no limit.
        "max_bytes_per_second" max_bytes_per_second: Option<NonZeroU64> as Option<ByteRate> = None;
        /// The number of deployments that the token may manage. Default: 20,000, or no limit for an
        /// administrator.
        "max_deployments" max_deployments: Option<u64> = None;
        /// The sum of the memory limits of those deployments, such as `"1GiB"`. Default: no limit.
        "max_module_memory" max_module_memory: Option<u64> as Option<Size> = None;
        /// The duration after which the token expires, such as `"30d"`. It applies only when the token is created.
        /// Default: it never expires.
        "expires" expires_ms: Option<u64> as Option<Millis> = None;
        /// Whether the token also has an access key and a secret key for SQS and SNS clients. They cannot be added to an
        /// existing token. Default: `false`.
        "aws" aws: bool = false;
    }
}

table! {
    /// A module: how to build, test and deploy it.
    ModuleDeclaration checked by ModuleDeclaration::conflict {
        /// The name of the module's deployment: 1 to 100 characters from `A-Z a-z 0-9 . _ -`. Queues, bindings,
        /// webhooks and modules cannot share a name.
        "name" name: DeploymentName;
        /// The module's world: `"consumer"`, `"router"` or `"filter"`. Default: the only one that it exports.
        "world" world: Option<World> = None;
        /// The module's directory, such as `"triage"`. Required unless there is an `entry` or a `component`.
        "path" path: Option<PathBuf> = None;
        /// The source file of a module in Python (`.py`), TypeScript (`.ts`, `.mts`) or JavaScript (`.js`, `.mjs`),
        /// relative to the module's directory, such as `"app.py"` or `"src/index.ts"`. The module is the file's only
        /// module class or its default export; `"app.py:Ledger"` selects one by name. Its dependencies are those of the
        /// nearest `pyproject.toml` or `package.json`. Cannot be combined with `build` or `component`. Default: none.
        "entry" entry: Option<EntryPoint> = None;
        /// A command that creates `component`, such as `"make component"`. `sh -c` runs it in the module's
        /// directory and replaces its variables. Default: Cargo builds the module, unless there is an `entry`
        /// or a `component`.
        "build" build: Option<String> as Option<Command> = None;
        /// The path of the module's component, such as `"triage.wasm"`. Default: the result of the Cargo build.
        "component" component: Option<PathBuf> = None;
        /// The settings of the module's deployment.
        "deploy" deploy: Deploy = Deploy::default();
        /// The results that `logmill module test` expects for the input. Default: none.
        "expect" expect: Option<Expect> = None;
    }
}

table! {
    /// The settings of a module's deployment, as `logmill module deploy` configures them.
    Deploy: Default checked by Deploy::conflict {
        /// The source topics, such as `["orders"]`. They are created if they are missing, except for
        /// AMQP exchanges and SNS topics.
        "on" on: Option<Vec<TopicName>> = None;
        /// The output topics as `[ALIAS=]TOPIC`, such as `["alerts", "paid=orders.paid"]`. They are created if they
        /// are missing, except for AMQP exchanges and SNS topics. Not for filters. Default: none.
        "out" out: Option<Vec<OutputGrant>> = None;
        /// Where a consumer starts, how it retries and deduplicates records, and how long it keeps old state.
        ..consumer: ConsumerSettings;
        /// The settings that only a stream module has.
        ..stream: StreamSettings;
        /// The hosts that the module may send HTTP requests to, such as `["api.example.com", "127.0.0.1:8080"]`.
        /// A host without a port grants only ports 80 and 443. Consumers only. Default: none.
        "allow_http" allow_http: Option<Vec<String>> = None;
        /// Whether those hosts may resolve to private, loopback and link-local addresses. Consumers only.
        /// Default: `false`.
        "allow_private" allow_private: Option<bool> = None;
        /// Secrets for the headers of HTTP requests, such as `{ token = "env:API_TOKEN" }`: `env:VARIABLE` or
        /// `file:PATH` on the broker's machine, with mode 600. Consumers only. Default: none.
        "secrets" secrets: Option<BTreeMap<String, String>> as Option<BTreeMap<String, ModuleSecret>> = None;
        /// Whether each host may get an unsafe call again that may have arrived, such as
        /// `{ "api.stripe.com" = "header:Idempotency-Key,24h" }`. A rule is `header:NAME,DURATION`,
        /// `json:FIELD,DURATION`, `own,DURATION`, `harmless` or `never`. A host without one gets no unsafe call.
        /// Consumers only. Default: none.
        "http_repeat" http_repeat: Option<BTreeMap<String, RepeatRule>> as Option<ByHost<RepeatRule>> = None;
        /// The limits on the HTTP requests of a consumer.
        ..http: HttpSettings;
        /// The policy for a record without a route: `"keep"` it, or `"refuse"` its batch. Routers only.
        /// A route-only source, which discards it with `"keep"`, needs this key or `alternate`. Default: `"keep"`.
        "unrouted" unrouted: Option<Unrouted> = None;
        /// The topic for records without a route and records that the router fails on, instead of `unrouted`.
        /// Routers only. Default: none.
        "alternate" alternate: Option<TopicName> = None;
        /// The limits on the module's memory, time and state.
        ..limits: ModuleLimitSettings;
        /// `true` pauses the deployment, and with `false`, `logmill apply` resumes it. Default: it starts running,
        /// and a later pause is kept.
        "paused" paused: Option<bool> = None;
        /// The module's configuration, such as `{ team = "core", limit = 20 }`. The module receives each value as
        /// text. Default: none.
        "config" config: Option<BTreeMap<String, String>> as Option<BTreeMap<String, ConfigValue>> = None;
    }
}

table! {
    /// The expected results of a module's test.
    Expect {
        /// The path of the file with the results, such as `"expected.ndjson"`. `logmill module test --update`
        /// writes it.
        "file" file: PathBuf;
    }
}

impl Topic {
    /// Returns a message if the settings of the topic's policy contradict each other.
    fn conflict(&self) -> Option<String> {
        self.policy.check().err().map(|error| error.to_string())
    }
}

impl Token {
    /// Returns a message if the token would have no rights.
    fn conflict(&self) -> Option<String> {
        let what = "the token has no rights; add `grants` or `read_state`";
        (self.grants.is_empty() && self.read_state.is_empty()).then(|| what.to_owned())
    }
}

impl Queue {
    /// Returns a message if the queue's `route_*` keys contradict each other.
    fn conflict(&self) -> Option<String> {
        let what = match (&self.route_to, &self.route_exchange) {
            (Some(_), Some(_)) => "`route_to` cannot be combined with `route_exchange`; choose one",
            (None, None) if self.route_key.is_some() || self.route_alias.is_some() => {
                "`route_key` and `route_alias` require `route_to` or `route_exchange`"
            }
            _ => return None,
        };
        Some(what.to_owned())
    }
}

/// The message for a binding or router that has both keys for records without a route.
const TWO_POLICIES: &str = "`unrouted` cannot be combined with `alternate`; choose one";

impl Binding {
    /// Returns a message if the binding's keys contradict each other, or one has no effect.
    fn conflict(&self) -> Option<String> {
        if self.conditions.any && self.conditions.headers.is_empty() {
            return Some(
                "`any` has no effect without `headers`; add them, or remove it".to_owned(),
            );
        }
        (self.unrouted.is_some() && self.alternate.is_some()).then(|| TWO_POLICIES.to_owned())
    }
}

impl Deploy {
    /// Returns a message if the module has both `unrouted` and `alternate`.
    fn conflict(&self) -> Option<String> {
        (self.unrouted.is_some() && self.alternate.is_some()).then(|| TWO_POLICIES.to_owned())
    }
}

impl ModuleDeclaration {
    /// Returns a message if the module's keys name no way to build it, or contradictory ways.
    fn conflict(&self) -> Option<String> {
        let what = match (&self.build, &self.component, &self.path) {
            (None, None, _) if self.entry.is_some() => return None,
            _ if self.entry.is_some() => {
                "`entry` cannot be combined with `build` or `component`; choose one way to build the module"
            }
            (Some(_), None, _) => {
                "the module has a `build` but no `component`; add the file it creates"
            }
            (None, None, None) => "the module has no `path`, `entry` or `component`; add one",
            _ => return None,
        };
        Some(what.to_owned())
    }
}
