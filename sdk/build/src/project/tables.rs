//! The tables of a project file and their keys. The comments are also the descriptions in its JSON Schema.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::path::PathBuf;

use logmill_model::{
    Backoff, CronName, DedupeScope, DeploymentName, EventTime, ExchangeKind, FailureAction,
    FilterPolicyScope, Grant, Idempotency, IdempotencyScope, KafkaSettings, MisplacedKeys,
    OnExpired, OnFull, Order, OutputGrant, Overflow, Pointer, Rate, SnsSubscriber, StartPosition,
    TokenName, TopicName, Unrouted, WebhookScheme, World,
};

use super::form::{self, Form, Located, or, table};
use super::scalars::{
    Binary, ByteRate, Command, ConfigValue, Count, Idle, Millis, ModuleSecret, Partitions,
    PointerText, ProjectText, Size, SizeLimit, SubscriptionArn, TimeLimit, TopicText, WebhookKey,
    WebhookOrder, WebhookSecret, Window,
};
use super::tree::{Invalid, Node};
use super::variables::Variables;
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
    /// Test input: a file with one JSON value per line, and JSON pointers to the parts of a record.
    Input {
        /// The path of the file, such as `"input.ndjson"`.
        "file" file: PathBuf;
        /// The topic to produce to, such as `"orders"`.
        "topic" topic: String as TopicText;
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
        /// Removes records that are older than this duration, such as `"7d"`. Default: `"unlimited"`.
        "retention_time" retention_time_ms: Option<u64> as TimeLimit = None;
        /// The maximum size of each partition, such as `"10GiB"`. Default: `"unlimited"`.
        "retention_bytes" retention_bytes: Option<u64> as SizeLimit = None;
        /// Whether to keep only the newest record of each key. Default: `false`.
        "compact" compact: bool = false;
        /// Whether records only pass the topic's routers and bindings, and are not stored in it. Default: `false`.
        "route_only" route_only: bool = false;
        /// The action when a partition reaches `retention_bytes`: `"drop-oldest"`, or `"reject"` new records.
        /// Default: `"drop-oldest"`.
        "on_full" on_full: OnFull = OnFull::default();
        /// Whether to remove the records that all deployments and consumer groups of the topic have processed.
        /// Default: `false`.
        "remove_processed" remove_processed: bool = false;
        /// Whether Redis clients that may write and read the topic can delete and trim its entries. Default: `false`.
        "allow_discards" allow_discards: bool = false;
        /// Stores records with the same `idempotency-key` header only once within this duration, such as
        /// `"5m"`. Default: `"off"`.
        "dedupe_window" dedupe_window_ms: Option<u64> as Window = None;
        /// Which records the dedupe window compares: all of the `"topic"`, or those with the same record `"key"`.
        /// Only `"key"` lets a cluster spread the topic. Default: `"topic"`.
        "dedupe_scope" dedupe_scope: IdempotencyScope = IdempotencyScope::Topic;
        /// Does not deliver records that are older than this duration, such as `"10m"`. Default: `"unlimited"`.
        "ttl" ttl_ms: Option<u64> as TimeLimit = None;
        /// The action for an expired record: `"drop"` or `"dead-letter"`. Default: `"drop"`.
        "on_expired" on_expired: OnExpired = OnExpired::default();
        /// The largest value of a record that producers may send, up to `"16MiB"`. Default: `"1MiB"`.
        "max_record_size" max_record_bytes: Option<u64> as Option<Size> = None;
        /// Topic settings by Kafka's names, such as `{ "compression.type" = "zstd" }`, except for retention,
        /// compaction and the record size. Those that the table omits are reset. Default: the topic keeps its settings.
        "kafka_settings" kafka_settings: Option<KafkaSettings> = None;
        /// Labels, such as `{ team = "billing" }`. Those that the table omits are removed. Default: the topic keeps
        /// its labels.
        "labels" labels: Option<BTreeMap<String, String>> = None;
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
        /// The start position, which applies only when the queue is created: `"earliest"`, `"latest"`, an offset,
        /// a time such as `"@2026-07-01T12:00:00Z"`, or a duration before now such as `"-15m"`. Default: `"earliest"`.
        "from" from: Option<StartPosition> = None;
        /// The duration of a lease, `"1s"` to `"12h"`. Default: `"30s"`.
        "lease" lease_ms: Option<u64> as Option<Millis> = None;
        /// How often a record may be leased, over all workers, such as `"14/s"` or `"100/m"`. Default: no limit.
        "rate" rate: Option<Rate> = None;
        /// The number of failed attempts before a record is dead-lettered, or `"unlimited"`. Default: `5`.
        "max_attempts" max_attempts: Option<u32> as Option<Count> = None;
        /// The delay before a retry, such as `"fixed:1s"` or `"list:1s,10s,1m"`. Default: `"exp:100ms..30s"`.
        "backoff" backoff: Option<Backoff> = None;
        /// With `"key"`, only one record of each key is leased at a time, in order. Default: `"none"`.
        "order" order: Option<Order> = None;
        /// With `"drop"`, failed records are dropped and counted, and the queue has no dead-letter topic.
        /// Default: `"dead-letter"`.
        "on_failure" on_failure: Option<FailureAction> = None;
        /// The dead-letter topic. It is created if it is missing. Default: `"NAME.dlq"`.
        "dlq" dlq: Option<TopicName> = None;
        /// Routes rejected, expired and exhausted records through this topic, instead of a dead-letter topic. They
        /// are dropped while it does not exist. Default: none.
        "route_to" route_to: Option<TopicName> = None;
        /// Routes them through this AMQP exchange instead, such as `{ name = "failed" }`. The name `""` stands for
        /// the queue that their key names. Default: none.
        "route_exchange" route_exchange: Option<ExchangeName> = None;
        /// Replaces the key of the routed records. Default: they keep their key.
        "route_key" route_key: Option<String> = None;
        /// The name of the queue in the history of the routed records. Default: `name`.
        "route_alias" route_alias: Option<String> = None;
        /// Expires records this long after their append, for this queue only, such as `"30s"`. Default: never.
        "ttl" ttl_ms: Option<u64> as Option<Millis> = None;
        /// Delivers the records with a higher priority first, from 0 up to this one, which is at most 255. Default: `0`,
        /// which ignores priorities.
        "max_priority" max_priority: Option<u8> = None;
        /// The number of records that may wait in each partition. Default: no limit.
        "max_length" max_length: Option<u64> = None;
        /// At `max_length`, `"drop-head"` fails the first record, and `"reject-publish"` rejects new ones.
        /// `"reject-publish-dlx"` also routes the rejected messages of AMQP clients. Default: `"drop-head"`.
        "overflow" overflow: Option<Overflow> = None;
        /// Whether only one worker at a time gets records. Default: `false`.
        "single_active_consumer" single_active_consumer: Option<bool> = None;
        /// Whether a queue with a route drops expired records, and routes only those that fail. Default: `false`.
        "drop_expired" drop_expired: bool = false;
        /// Whether a lease lasts until it is settled, as in a Redis consumer group, unless its worker asks for a duration.
        /// Default: `false`.
        "unlimited_leases" unlimited_leases: bool = false;
        /// Whether it skips the records that clients have discarded from its topics. Default: `false`.
        "skip_discarded" skip_discarded: bool = false;
        /// Deletes the queue after this time without workers, at least `"1s"`. Default: never.
        "expires" expires_ms: Option<u64> as Option<Millis> = None;
        /// `true` pauses the queue, and `false` resumes it. Default: it starts running, and a later pause is kept.
        "paused" paused: Option<bool> = None;
        /// Delivers each record no earlier than this long after its append, such as `"5s"`. Default: `"0s"`.
        "delay" delay_ms: u64 as Millis = 0;
        /// The delay of an SQS, SNS or AMQP message whose sender chooses none, like the `DelaySeconds` of a
        /// standard SQS queue. Default: `"0s"`.
        "default_delay" default_delay_ms: u64 as Millis = 0;
        /// An SQS access policy in JSON, which selects the SNS topics that may send to the queue. Default: all.
        "policy" policy: Option<String> = None;
        /// The size of the largest SQS or SNS message that the queue accepts, `"1KiB"` to `"1MiB"`. Default: `"1MiB"`.
        "max_message_size" max_message_bytes: Option<u64> as Option<Size> = None;
        /// Whether the deduplication IDs of a FIFO queue apply to the whole `"queue"`, or to each `"key"`, which is
        /// the message group. Default: `"queue"`.
        "dedupe_scope" dedupe_scope: DedupeScope = DedupeScope::Queue;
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
        /// The exact key that a record must have, such as `"eu"`; `*` and `#` are ordinary characters. Default: any key.
        "key" key: Option<String> = None;
        /// A pattern for the dot-separated words of the key, such as `"*.eu.#"`: `*` matches one word, and `#` any
        /// number. Default: any key.
        "pattern" pattern: Option<String> = None;
        /// Headers that a record must have, such as `{ region = "eu" }`. To repeat a name, write a list of pairs:
        /// `[["region", "eu"], ["region", "uk"]]`. Default: none.
        "headers" headers: Vec<(String, String)> = Vec::new();
        /// Whether one of the `headers` is enough. Default: `false`.
        "any" any: bool = false;
        /// A CEL expression that must be true, such as `"value.amount > 100"`. Default: none.
        "where" expression: Option<String> = None;
        /// A filter policy of Amazon SNS that must accept the record, such as `'{"region": ["eu"]}'`. Default: none.
        "filter_policy" filter_policy: Option<String> = None;
        /// What `filter_policy` applies to: `"MessageAttributes"` (the headers) or `"MessageBody"` (the value).
        /// Default: `"MessageAttributes"`.
        "filter_policy_scope" filter_policy_scope: FilterPolicyScope = FilterPolicyScope::MessageAttributes;
        /// Headers that are set on each copy, such as `{ via = "europe" }`. Default: none.
        "set_headers" set_headers: Vec<(String, String)> = Vec::new();
        /// The policy for a record that matches no binding of its topic: `"keep"` it, or `"refuse"` its batch.
        /// Default: `"keep"`.
        "unrouted" unrouted: Option<Unrouted> = None;
        /// The topic for records that match no binding of their topic, instead of `unrouted`. Default: none.
        "alternate" alternate: Option<TopicName> = None;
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
    /// The subscription of a queue to an SNS topic, as `logmill export` writes it. Only an administrator can apply it.
    Subscription {
        /// The ARN of the subscription, from which the name and the source of its binding derive.
        "arn" subscriber: SnsSubscriber as SubscriptionArn;
        /// The ARN of the queue.
        "endpoint" endpoint: String;
        /// The queue of each topic in `to`: the subscribed one, and then any dead-letter queue.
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
        /// Restricts it to one of the topics `exchange..NAME` and `NAME`, so that the other needs no right.
        /// Default: either.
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
        /// The start position, which applies only when the webhook is created: `"earliest"`, `"latest"`, an offset,
        /// a time such as `"@2026-07-01T12:00:00Z"`, or a duration before now such as `"-15m"`. Default: `"latest"`.
        "from" from: Option<StartPosition> = None;
        /// The number of failed attempts before a record is dead-lettered. Default: `16`.
        "max_attempts" max_attempts: Option<u32> = None;
        /// The delay before a retry, such as `"fixed:1s"` or `"list:1s,10s,1m"`. Default: `"exp:1s..1h"`.
        "backoff" backoff: Option<Backoff> = None;
        /// Whether a record that awaits a retry blocks its `"partition"` or only its `"key"`. Default: `"key"`.
        "order" order: Option<Order> as Option<WebhookOrder> = None;
        /// How often a request may start, including retries, such as `"14/s"` or `"100/m"`. Default: no limit.
        "rate" rate: Option<Rate> = None;
        /// How many requests may await their response at once, 1 to 64. With a `timeout` above `"30s"`, at most 32 do.
        /// Default: `64`.
        "concurrency" concurrency: Option<u32> = None;
        /// The time for a request and its response, at most `"5m"`. Default: `"30s"`.
        "timeout" timeout_ms: Option<u64> as Option<Millis> = None;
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
        /// Whether the token also has an access key and a secret key for SQS clients. They cannot be added to an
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
        /// The start position, which applies only to the first deployment: `"earliest"`, `"latest"`, an offset, a
        /// time such as `"@2026-07-01T12:00:00Z"`, or a duration before now such as `"-15m"`. Consumers only.
        /// Default: `"latest"`.
        "from" from: Option<StartPosition> = None;
        /// The number of failed attempts before a record is dead-lettered. Consumers only. Default: `5`.
        "max_attempts" max_attempts: Option<u32> = None;
        /// The delay before a retry, such as `"fixed:1s"` or `"list:1s,10s,1m"`. Consumers only.
        /// Default: `"exp:100ms..30s"`.
        "backoff" backoff: Option<Backoff> = None;
        /// Whether a record that awaits a retry blocks its `"partition"` or only its `"key"`. Consumers only.
        /// Default: `"partition"`, and `"key"` for a stream module.
        "order" order: Option<Order> = None;
        /// The maximum number of parked records per partition with `order = "key"`. Consumers only.
        /// Default: `"unlimited"`.
        "max_parked" max_parked: Option<u32> as Option<Count> = None;
        /// The dead-letter topic. It is created if it is missing. Consumers only. Default: `"NAME.dlq"`.
        "dlq" dlq: Option<TopicName> = None;
        /// Skips records whose idempotency key was already handled. The key is in `"header:NAME"`, `"key"` or
        /// `"json:/pointer"`. Consumers only. Default: `"none"`.
        "idempotency" idempotency: Option<Idempotency> = None;
        /// How long idempotency keys are kept, at most `"365d"`. Consumers only. Default: `"24h"`.
        "idempotency_window" idempotency_window_ms: Option<u64> as Option<Millis> = None;
        /// Which records share their idempotency keys: all (`"topic"`), or those with the same record `"key"`. Only
        /// `"key"` lets a cluster spread the module. Consumers only. Default: `"topic"`.
        "idempotency_scope" idempotency_scope: Option<IdempotencyScope> = None;
        /// How long superseded values of the module's state are kept for replays, such as `"1d"`. Consumers only.
        /// Default: the broker's state history.
        "state_history" state_history_ms: Option<u64> as Option<Millis> = None;
        /// The number of lanes, which must divide the partition count of every source and cannot change. Stream
        /// modules only. Default: the greatest common divisor of these counts at the first deployment.
        "lanes" lanes: Option<u32> as Option<Partitions> = None;
        /// The source of a record's event time: `"create-time"`, `"header:NAME"`, `"json:/pointer"`, or `"upstream"`
        /// for the watermarks of the stream modules that write the sources. Stream modules only. Default: `"none"`.
        "event_time" event_time: Option<EventTime> = None;
        /// How far a partition's watermark stays behind its highest event time, such as `"4s"`. Requires an
        /// `event_time` other than `"upstream"`. Default: `"0s"`.
        "grace" grace_ms: Option<u64> as Option<Millis> = None;
        /// The time without new records after which a partition no longer holds the watermark, such as `"1m"`.
        /// Requires an `event_time` other than `"upstream"`. Default: `"never"`.
        "idle" idle_ms: Option<u64> as Option<Idle> = None;
        /// The topics whose latest value per key the module may look up, such as `["rates"]`. They are created if
        /// they are missing, except for AMQP exchanges and SNS topics. Stream modules only. Default: none.
        "tables" tables: Option<Vec<TopicName>> = None;
        /// The policy for a record whose key belongs to another lane: `"halt"` the lane, `"dead-letter"` the record,
        /// or `"allow"` it. Stream modules only. Default: `"halt"`.
        "misplaced_keys" misplaced_keys: Option<MisplacedKeys> = None;
        /// The hosts that the module may send HTTP requests to, such as `["api.example.com", "127.0.0.1:8080"]`.
        /// A host without a port grants only ports 80 and 443. Consumers only. Default: none.
        "allow_http" allow_http: Option<Vec<String>> = None;
        /// Whether those hosts may resolve to private, loopback and link-local addresses. Consumers only.
        /// Default: `false`.
        "allow_private" allow_private: Option<bool> = None;
        /// Secrets for the headers of HTTP requests, such as `{ token = "env:API_TOKEN" }`: `env:VARIABLE` or
        /// `file:PATH` on the broker's machine, with mode 600. Consumers only. Default: none.
        "secrets" secrets: Option<BTreeMap<String, String>> as Option<BTreeMap<String, ModuleSecret>> = None;
        /// How often an HTTP request may start, over all hosts and including retries, such as `"100/m"`. Consumers only.
        /// Default: no limit.
        "http_rate" http_rate: Option<Rate> = None;
        /// How many HTTP requests may await their response at once, 1 to 64. With an `http_timeout` above `"30s"`, at
        /// most 32 do. Consumers only. Default: 64 for each host.
        "http_concurrency" http_concurrency: Option<u32> = None;
        /// The time for an HTTP request and its response, at most `"5m"`. Consumers only. Default: `"30s"`.
        "http_timeout" http_timeout_ms: Option<u64> as Option<Millis> = None;
        /// The number of failed attempts before an HTTP request is given up. Consumers only. Default: `16`.
        "http_max_attempts" http_max_attempts: Option<u32> = None;
        /// The policy for a record without a route: `"keep"` it, or `"refuse"` its batch. Routers only.
        /// Default: `"keep"`.
        "unrouted" unrouted: Option<Unrouted> = None;
        /// The topic for records without a route and records that the router fails on, instead of `unrouted`.
        /// Routers only. Default: none.
        "alternate" alternate: Option<TopicName> = None;
        /// The memory limit per instance. Default: `"64MiB"`.
        "memory" memory_bytes: Option<u64> as Option<Size> = None;
        /// The time limit per call. Default: `"1s"`.
        "deadline" deadline_ms: Option<u64> as Option<Millis> = None;
        /// The limit on module state per lane. A lane halts when it is reached. Consumers only. Default: `"8GiB"`.
        "max_state" max_state_bytes: Option<u64> as Option<Size> = None;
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
    fn conflict(&self) -> Option<String> {
        self.policy().check().err().map(|error| error.to_string())
    }
}

impl Token {
    fn conflict(&self) -> Option<String> {
        let what = "the token has no rights; add `grants` or `read_state`";
        (self.grants.is_empty() && self.read_state.is_empty()).then(|| what.to_owned())
    }
}

impl Queue {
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

const TWO_POLICIES: &str = "`unrouted` cannot be combined with `alternate`; choose one";

impl Binding {
    fn conflict(&self) -> Option<String> {
        if self.any && self.headers.is_empty() {
            return Some(
                "`any` has no effect without `headers`; add them, or remove it".to_owned(),
            );
        }
        (self.unrouted.is_some() && self.alternate.is_some()).then(|| TWO_POLICIES.to_owned())
    }
}

impl Deploy {
    fn conflict(&self) -> Option<String> {
        (self.unrouted.is_some() && self.alternate.is_some()).then(|| TWO_POLICIES.to_owned())
    }
}

impl ModuleDeclaration {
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
