//! The settings of deployments and topics as users write them: each row declares a key of `logmill.toml` and
//! the flag for the same setting.
//!
//! The settings come in groups. A table of the project file includes a group among its keys, and a command
//! includes it among its flags (with the Cargo feature `clap`). The order of the rows is the order in the help
//! and in an exported file. A field has the name and the type of the field that it sets in the type after `for`,
//! so a new row needs no conversion. `None` means that the user did not give the setting.
//!
//! The text here is for users: a row's doc comment describes the key in the JSON Schema and in the reference of
//! the project file, and `help` describes the flag. Durations are held in milliseconds, and sizes in bytes.
//! The macro `setting_group!` in `keys.rs` explains the syntax of a row.

use logmill_model::{
    Backoff, DedupeScope, DedupeWindow, DeploymentPatch, EventTime, FilterPolicyScope, Idempotency,
    IdempotencyKeys, IdempotencyScope, MisplacedKeys, OnExpired, OnFull, OnUnprocessed, Order,
    Overflow, PolicyChange, Rate, RecordConditions, RecordSize, RetentionLimit, StartPosition,
    TopicName, TopicPolicy, Update,
};

use super::form::{Context, Definitions, Limit, Never, OmitDefault, Set, or};
use super::keys::{self, Keys, setting_group};
use super::scalars::{
    Count, Idle, MaxRecordSize, Millis, Partitions, Size, SizeLimit, TimeLimit, WebhookOrder,
    Window,
};
use super::syntax::{FileText, Invalid, Node};
#[cfg(feature = "clap")]
use crate::values;

setting_group! {
    /// Where a queue starts, and how it leases and retries records.
    QueueDeliverySettings for DeploymentPatch {
        /// The start position, which applies only to a new queue or source: `"earliest"`, `"latest"`, an offset,
        /// a time such as `"@2026-07-01T12:00:00Z"`, or a duration before now such as `"-15m"`. Default: `"earliest"`.
        #[arg(
            long, value_name = "POSITION", allow_hyphen_values = true,
            help = "Start position of a new queue: earliest, latest, an offset, @TIME or -DURATION [default: \
                earliest]",
        )]
        "from" from: Option<StartPosition>;

        /// The duration of a lease, `"1s"` to `"12h"`. Default: `"30s"`.
        #[arg(
            long = "lease", value_name = "D", value_parser = crate::parse_ms,
            help = "Lease duration [default: 30s]",
        )]
        "lease" lease_ms: Option<u64> as Option<Millis>;

        /// How often a record may be leased, over all workers, such as `"14/s"` or `"100/m"`. Default: `"unlimited"`.
        #[arg(
            long, value_name = "RATE|unlimited", value_parser = values::parse_rate_limit,
            help = "How often a record may be leased, over all workers, e.g. 14/s or 100/m [default: \
                unlimited]",
        )]
        "rate" rate: Option<Update<Rate>> as Limit<Rate>;

        /// The number of failed attempts before a record is dead-lettered, or `"unlimited"`. If it is set without
        /// `retry_for`, a worker's failures count too. Default: `5`, for expired leases and lost workers.
        #[arg(
            long, value_name = "N", value_parser = values::parse_count,
            help = "Failed attempts before a record is dead-lettered, or unlimited; without --retry-for, a \
                worker's failures count too [default: 5, for expired leases and lost workers]",
        )]
        "max_attempts" max_attempts: Option<u32> as Option<Count>;

        /// How long a record is retried while workers report failures, at most `"7d"`. Default: `"1h"`, unless
        /// `max_attempts` is set.
        #[arg(
            long = "retry-for", value_name = "D", value_parser = crate::parse_ms,
            help = "How long a record is retried while workers report failures [default: 1h, unless \
                --max-attempts is set]",
        )]
        "retry_for" retry_for_ms: Option<u64> as Option<Millis>;

        /// The delay before a retry, such as `"fixed:1s"` or `"list:1s,10s,1m"`. Default: `"exp:100ms..3m"`.
        #[arg(
            long, value_name = "BACKOFF",
            help = "Delay before a retry: fixed:D, exp:D..D or list:D,D,… [default: exp:100ms..3m]",
        )]
        "backoff" backoff: Option<Backoff>;

        /// With `"key"`, only one record of each key is leased at a time, in order. Default: `"none"`.
        #[arg(
            long, value_name = "key|none",
            help = "With key, only one record of each key is leased at a time, in order [default: none]",
        )]
        "order" order: Option<Order>;
    }
}

setting_group! {
    /// The general settings of a queue, such as expiry, priorities and its maximum length.
    QueueSettings for DeploymentPatch {
        /// Expires records this long after their append, for this queue only, such as `"30s"`. Default: `"unlimited"`.
        #[arg(
            long = "ttl", value_name = "D", value_parser = values::parse_queue_ttl,
            help = "Expire records this long after their append, for this queue only; or `unlimited`",
        )]
        "ttl" ttl_ms: Option<Update<u64>> as Limit<Millis>;

        /// Delivers the records with a higher priority first, from 0 up to this one, which is at most 255. Default: `0`,
        /// which ignores priorities.
        #[arg(
            long, value_name = "N",
            help = "Deliver records with a higher header `priority` first, up to this one; 0 ignores \
                priorities",
        )]
        "max_priority" max_priority: Option<u8>;

        /// The number of records that may wait in each partition. Default: `"unlimited"`.
        #[arg(
            long, value_name = "N", value_parser = values::parse_max_length,
            help = "Records that may wait in each partition, or unlimited [default: unlimited]",
        )]
        "max_length" max_length: Option<Update<u64>> as Limit<u64>;

        /// The policy at `max_length`: `"drop-head"` fails the record that would be delivered next,
        /// and `"reject-publish"` rejects new ones. `"reject-publish-dlx"` also sends the rejected
        /// messages of AMQP clients to `route_to` or `route_exchange`. Default: `"drop-head"`.
        #[arg(
            long, value_name = "drop-head|reject-publish|reject-publish-dlx",
            help = "At --max-length, fail the first record or reject new ones [default: drop-head]",
        )]
        "overflow" overflow: Option<Overflow>;

        /// Whether only one worker at a time gets records. Default: `false`.
        #[arg(
            long, value_name = "true|false", num_args = 0..=1, require_equals = true,
            default_missing_value = "true",
            help = "Give records to one worker at a time",
        )]
        "single_active_consumer" single_active_consumer: Option<bool>;

        /// Whether a queue with `route_to` or `route_exchange` drops expired records, and routes
        /// only those that fail. Default: `false`.
        #[arg(skip)]
        "drop_expired" drop_expired: Option<bool> as OmitDefault<bool>;

        /// Whether a lease lasts until it is settled, as in a Redis consumer group, unless its worker asks for a duration.
        /// Default: `false`.
        #[arg(skip)]
        "unlimited_leases" unlimited_leases: Option<bool> as OmitDefault<bool>;

        /// Whether it skips the records that clients have discarded from its topics. Default: `false`.
        #[arg(skip)]
        "skip_discarded" skip_discarded: Option<bool> as OmitDefault<bool>;

        /// Deletes the queue after this time without workers, at least `"1s"`. Default: `"never"`.
        #[arg(
            long = "expires", value_name = "D|never", value_parser = values::parse_queue_expiry,
            help = "Delete the queue, and the topics that this command creates, after this time without \
                workers",
        )]
        "expires" expires_ms: Option<Update<u64>> as Limit<Millis, Never>;
    }
}

setting_group! {
    /// A queue's delays, and its limits on SQS and SNS messages. These settings have no flags.
    QueueMessageSettings for DeploymentPatch {
        /// Delivers each record no earlier than this long after its append, such as `"5s"`. Default: `"0s"`.
        #[arg(skip)]
        "delay" delay_ms: Option<u64> as OmitDefault<Millis>;

        /// The delay of an SQS, SNS or AMQP message whose sender chooses none, like the `DelaySeconds` of a
        /// standard SQS queue. Default: `"0s"`.
        #[arg(skip)]
        "default_delay" default_delay_ms: Option<u64> as OmitDefault<Millis>;

        /// An SQS access policy in JSON, which selects the SNS topics that may send to the queue. Default: all.
        #[arg(skip)]
        "policy" policy: Option<Update<String>> as Option<Set<String>>;

        /// The size of the largest SQS or SNS message that the queue accepts, `"1KiB"` to `"1MiB"`. Default: `"1MiB"`.
        #[arg(skip)]
        "max_message_size" max_message_bytes: Option<u64> as Option<Size>;

        /// Whether the deduplication IDs of a FIFO queue apply to the whole `"queue"`, or to each `"key"`, which is
        /// the message group. Default: `"queue"`.
        #[arg(skip)]
        "dedupe_scope" dedupe_scope: Option<DedupeScope> as OmitDefault<DedupeScope>;
    }
}

setting_group! {
    /// Where a consumer module starts, how it retries and deduplicates records, and how long it keeps old state.
    ConsumerSettings for DeploymentPatch {
        /// The start position, which applies only to a new deployment or source: `"earliest"`, `"latest"`, an offset, a
        /// time such as `"@2026-07-01T12:00:00Z"`, or a duration before now such as `"-15m"`. Consumers only.
        /// It is required if such a source has records. Default: none.
        #[arg(
            long, value_name = "POSITION", allow_hyphen_values = true,
            help = "Start position in new sources, required if they have records: earliest, latest, an offset, @TIME \
                or -DURATION, e.g. @2026-07-01T12:00:00Z or -15m. Consumers only",
        )]
        "from" from: Option<StartPosition>;

        /// The number of failed attempts before a record is dead-lettered. If it is set without `retry_for`, the
        /// verdict `retry` counts too. Consumers only. Default: `5`, for exceptions and traps.
        #[arg(
            long, value_name = "N",
            help = "Failed attempts before a record is dead-lettered; without --retry-for, the verdict retry \
                counts too [default: 5, for exceptions and traps]. Consumers only",
        )]
        "max_attempts" max_attempts: Option<u32>;

        /// How long a record is retried while the module returns the verdict `retry`, at most `"7d"`. Consumers only.
        /// Default: `"1h"`, unless `max_attempts` is set.
        #[arg(
            long = "retry-for", value_name = "D", value_parser = crate::parse_ms,
            help = "How long a record is retried while the module returns the verdict retry [default: 1h, \
                unless --max-attempts is set]. Consumers only",
        )]
        "retry_for" retry_for_ms: Option<u64> as Option<Millis>;

        /// The delay before a retry, such as `"fixed:1s"` or `"list:1s,10s,1m"`. Consumers only.
        /// Default: `"exp:100ms..3m"`.
        #[arg(
            long, value_name = "BACKOFF",
            help = "Delay before a retry: fixed:D, exp:D..D or list:D,D,… [default: exp:100ms..3m]. Consumers only",
        )]
        "backoff" backoff: Option<Backoff>;

        /// Whether a record that awaits a retry blocks its `"partition"` or only its `"key"`. Consumers only.
        /// Default: `"partition"`, and `"key"` for a stream module.
        #[arg(
            long, value_name = "partition|key",
            help = "Ordering scope: a record awaiting retry blocks its partition, or only its key [default: \
                partition; key for a stream module]. Consumers only",
        )]
        "order" order: Option<Order>;

        /// The maximum number of parked records per partition with `order = "key"`. Consumers only.
        /// Default: `"unlimited"`.
        #[arg(
            long, value_name = "N", value_parser = values::parse_count,
            help = "Maximum parked records per partition with --order key, or unlimited [default: unlimited]. \
                Consumers only",
        )]
        "max_parked" max_parked: Option<u32> as Option<Count>;

        /// The dead-letter topic. It is created if it is missing. Consumers only. Default: `"NAME.dlq"`.
        #[arg(
            long, value_name = "TOPIC",
            help = "Dead-letter topic [default: NAME.dlq]; created if missing, with one partition. Consumers \
                only",
        )]
        "dlq" dlq: Option<TopicName>;

        /// Skips records whose idempotency key was already handled. The key is in `"header:NAME"`, `"key"` or
        /// `"json:/pointer"`. Consumers only. Default: `"none"`.
        #[arg(
            long, value_name = "WHERE",
            help = "Skip records whose idempotency key was already handled; the key is in header:NAME, key or \
                json:/pointer. Consumers only",
        )]
        "idempotency" idempotency: Option<Idempotency>;

        /// Whether each source has its own idempotency keys (`"per-topic"`), or all have the same (`"shared"`).
        /// Consumers only. Default: none, so a module that claims keys on several sources must choose.
        #[arg(
            long, value_name = "per-topic|shared",
            help = "Whether each source has its own idempotency keys, or all have the same; required to claim \
                keys on several sources. Consumers only",
        )]
        "idempotency_keys" idempotency_keys: Option<IdempotencyKeys>;

        /// How long idempotency keys are kept, at most `"365d"`. Consumers only. Default: `"24h"`.
        #[arg(
            long = "idempotency-window", value_name = "D", value_parser = crate::parse_ms,
            help = "How long idempotency keys are kept, at most 365d [default: 24h]. Consumers only",
        )]
        "idempotency_window" idempotency_window_ms: Option<u64> as Option<Millis>;

        /// Which records share their idempotency keys: all (`"topic"`), or those with the same record `"key"`. Only
        /// `"key"` lets a cluster spread the module. Consumers only. Default: `"topic"`.
        #[arg(
            long, value_name = "topic|key",
            help = "Which records share their idempotency keys: all, or those with the same record key, which \
                lets a cluster spread the module [default: topic]. Consumers only",
        )]
        "idempotency_scope" idempotency_scope: Option<IdempotencyScope>;

        /// How long superseded values of the module's state are kept for replays, such as `"1d"`. Consumers only.
        /// Default: the broker's state history.
        #[arg(
            long = "state-history", value_name = "D", value_parser = crate::parse_ms,
            help = "How long superseded values of module state are kept for replays, e.g. 1d [default: the \
                broker's]. Consumers only",
        )]
        "state_history" state_history_ms: Option<u64> as Option<Millis>;
    }
}

setting_group! {
    /// The settings that only a stream module has.
    StreamSettings for DeploymentPatch {
        /// The number of lanes, which must divide the partition count of every source and cannot change. Stream
        /// modules only. Default: the greatest common divisor of these counts at the first deployment.
        #[arg(
            long, value_name = "N",
            help = "Number of lanes; it must divide the partition count of every source, and cannot change \
                [default: the greatest common divisor of these counts]. Stream modules only",
        )]
        "lanes" lanes: Option<u32> as Option<Partitions>;

        /// The source of a record's event time: `"create-time"`, `"header:NAME"`, `"json:/pointer"`, or `"upstream"`
        /// for the watermarks of the stream modules that write the sources. Stream modules only. Default: `"none"`.
        #[arg(
            long, value_name = "WHERE",
            help = "Source of a record's event time: create-time, header:NAME, json:/pointer, upstream or none \
                [default: none]. Stream modules only",
        )]
        "event_time" event_time: Option<EventTime>;

        /// How far a partition's watermark stays behind its highest event time, such as `"4s"`: the disorder that
        /// windows tolerate. It is required with an `event_time` other than `"upstream"`. Default: none.
        #[arg(
            long = "grace", value_name = "D", value_parser = crate::parse_ms,
            help = "How far a partition's watermark stays behind its highest event time, e.g. 4s. \
                Required with an --event-time other than upstream",
        )]
        "grace" grace_ms: Option<u64> as Option<Millis>;

        /// The time without new records after which a partition no longer holds the watermark, such as `"1m"`.
        /// Requires an `event_time` other than `"upstream"`. Default: `"never"`.
        #[arg(
            long = "idle", value_name = "D|never", value_parser = values::parse_idle,
            help = "Time without new records after which a partition no longer holds the watermark, e.g. 1m \
                [default: never]. Requires an --event-time other than upstream",
        )]
        "idle" idle_ms: Option<u64> as Option<Idle>;

        /// The topics whose latest value per key the module may look up, such as `["rates"]`. They are created if
        /// they are missing, except for AMQP exchanges and SNS topics. Stream modules only. Default: none.
        #[arg(
            long = "table", value_name = "TOPIC",
            help = "Topic whose latest value per key the module may look up; may be repeated; created if \
                missing. Stream modules only",
        )]
        "tables" tables: Option<Vec<TopicName>>;

        /// The policy for a record whose key belongs to another lane: `"halt"` the lane, `"dead-letter"` the record,
        /// or `"allow"` it. Stream modules only. Default: `"halt"`.
        #[arg(
            long, value_name = "halt|dead-letter|allow",
            help = "Policy for a record whose key belongs to another lane [default: halt]. Stream modules only",
        )]
        "misplaced_keys" misplaced_keys: Option<MisplacedKeys>;
    }
}

setting_group! {
    /// The limits on the HTTP requests of a consumer module.
    HttpSettings for DeploymentPatch {
        /// How often an HTTP request may start, over all hosts and including retries, such as `"100/m"`. Consumers only.
        /// Default: `"unlimited"`.
        #[arg(
            long, value_name = "RATE|unlimited", value_parser = values::parse_rate_limit,
            help = "How often an HTTP request may start, over all hosts and including retries, e.g. 100/m \
                [default: unlimited]. Consumers only",
        )]
        "http_rate" http_rate: Option<Update<Rate>> as Limit<Rate>;

        /// How many HTTP requests may await their response at once, 1 to 64. With an `http_timeout` above `"30s"`, at
        /// most 32 do. Consumers only. Default: 64 for each host.
        #[arg(
            long, value_name = "N|unlimited", value_parser = values::parse_concurrency,
            help = "How many HTTP requests may await their response at once, 1 to 64; unlimited leaves the \
                broker's limit of 64 for each host [default: unlimited]. With an --http-timeout above 30s, at most \
                32 do. Consumers only",
        )]
        "http_concurrency" http_concurrency: Option<Update<u32>> as Limit<u32>;

        /// The time for an HTTP request and its response, at most `"5m"`. Consumers only. Default: `"30s"`.
        #[arg(
            long = "http-timeout", value_name = "D", value_parser = crate::parse_ms,
            help = "Time for an HTTP request and its response, at most 5m [default: 30s]. Consumers only",
        )]
        "http_timeout" http_timeout_ms: Option<u64> as Option<Millis>;

        /// The number of failed attempts before an HTTP request is given up. Consumers only. Default: `16`.
        #[arg(
            long, value_name = "N",
            help = "Failed attempts before an HTTP request is given up [default: 16]. Consumers only",
        )]
        "http_max_attempts" http_max_attempts: Option<u32>;
    }
}

setting_group! {
    /// The limits on a module's memory, time and state.
    ModuleLimitSettings for DeploymentPatch {
        /// The memory limit per instance. Default: `"64MiB"`.
        #[arg(
            long = "memory", value_name = "BYTES", value_parser = crate::parse_bytes,
            help = "Memory limit per instance; it grows with inputs from 512 KiB [default: 64MiB]",
        )]
        "memory" memory_bytes: Option<u64> as Option<Size>;

        /// The limit on the CPU time of one invocation of the module. Default: `"1s"`.
        #[arg(
            long = "deadline", value_name = "D", value_parser = crate::parse_ms,
            help = "CPU time limit per invocation; it grows with inputs from 512 KiB [default: 1s]",
        )]
        "deadline" deadline_ms: Option<u64> as Option<Millis>;

        /// The limit on module state per lane. A lane halts when it is reached. Consumers only. Default: `"8GiB"`.
        #[arg(
            long = "max-state", value_name = "BYTES", value_parser = crate::parse_bytes,
            help = "Module state limit per lane; a lane halts when it is reached [default: 8GiB]. Consumers only",
        )]
        "max_state" max_state_bytes: Option<u64> as Option<Size>;
    }
}

setting_group! {
    /// Where a webhook starts, and how it retries records.
    WebhookDeliverySettings for DeploymentPatch {
        /// The start position, which applies only to a new webhook or source: `"earliest"`, `"latest"`, an offset,
        /// a time such as `"@2026-07-01T12:00:00Z"`, or a duration before now such as `"-15m"`. It is required if such
        /// a source has records. Default: none.
        #[arg(
            long, value_name = "POSITION", allow_hyphen_values = true,
            help = "Start position, required if a source has records: earliest, latest, an offset, @TIME or -DURATION",
        )]
        "from" from: Option<StartPosition>;

        /// The number of failed attempts before a record is dead-lettered. Default: `16`.
        #[arg(long, value_name = "N", help = "Failed attempts before a record is dead-lettered [default: 16]")]
        "max_attempts" max_attempts: Option<u32>;

        /// The delay before a retry, such as `"fixed:1s"` or `"list:1s,10s,1m"`. Default: `"exp:1s..1h"`.
        #[arg(long, help = "Delay before a retry: fixed:D, exp:D..D or list:D,D,… [default: exp:1s..1h]")]
        "backoff" backoff: Option<Backoff>;

        /// Whether a record that awaits a retry blocks its `"partition"` or only its `"key"`. Default: `"key"`.
        #[arg(
            long, value_name = "partition|key", value_parser = values::parse_webhook_order,
            help = "Ordering scope: a record awaiting retry blocks its partition, or only its key [default: \
                key]",
        )]
        "order" order: Option<Order> as Option<WebhookOrder>;
    }
}

setting_group! {
    /// The limits on the requests of a webhook.
    WebhookLimitSettings for DeploymentPatch {
        /// How often a request may start, including retries, such as `"14/s"` or `"100/m"`. Default: `"unlimited"`.
        #[arg(
            long, value_name = "RATE|unlimited", value_parser = values::parse_rate_limit,
            help = "How often a request may start, including retries, e.g. 14/s or 100/m; unlimited at first",
        )]
        "rate" rate: Option<Update<Rate>> as Limit<Rate>;

        /// How many requests may await their response at once, 1 to 64. With a `timeout` above `"30s"`, at most 32 do.
        /// Default: `64`.
        #[arg(
            long, value_name = "N", value_parser = values::parse_concurrency,
            help = "How many requests may await their response at once, 1 to 64; 64 at first. With a --timeout \
                above 30s, at most 32 do",
        )]
        "concurrency" concurrency: Option<Update<u32>> as Limit<u32>;

        /// The time for a request and its response, at most `"5m"`. Default: `"30s"`.
        #[arg(
            long = "timeout", value_name = "D", value_parser = crate::parse_ms,
            help = "Time for a request and its response, at most 5m; 30s at first",
        )]
        "timeout" timeout_ms: Option<u64> as Option<Millis>;
    }
}

setting_group! {
    /// The conditions under which a binding copies a record, and the headers that it sets on the copy.
    BindingConditions for RecordConditions {
        /// The exact key that a record must have, such as `"eu"`; `*` and `#` are ordinary characters. Default: any key.
        #[arg(
            long, value_name = "KEY", allow_hyphen_values = true,
            help = "Copy records with exactly this key, in which * and # are ordinary characters; may be empty",
        )]
        "key" key: Option<String>;

        /// A pattern for the dot-separated words of the key, such as `"*.eu.#"`: `*` matches one word, and `#` any
        /// number. Default: any key.
        #[arg(
            long, value_name = "PATTERN", allow_hyphen_values = true,
            help = "Copy records whose key matches this dot-separated pattern: * matches one word, # any \
                number",
        )]
        "pattern" pattern: Option<String>;

        /// Headers that a record must have, such as `{ region = "eu" }`. To repeat a name, write a list of pairs:
        /// `[["region", "eu"], ["region", "uk"]]`. Default: none.
        #[arg(
            long = "header", value_name = "N=V", value_parser = values::parse_assignment, allow_hyphen_values = true,
            help = "Copy records with this header; may be repeated",
        )]
        "headers" headers: Vec<(String, String)>;

        /// Whether one of the `headers` is enough. Default: `false`.
        #[arg(long, requires = "headers", help = "Match any of the headers instead of all")]
        "any" any: bool;

        /// A CEL expression that must be true, such as `"value.amount > 100"`. Default: none.
        #[arg(
            long = "where", value_name = "CEL",
            help = "Copy records for which this expression is true, e.g. 'value.amount > 100'",
            long_help = "Copy records for which this expression is true, e.g. 'value.amount > 100'\n\nThe CEL \
                expression can use key, headers, value (as JSON) and topic. Missing fields do not match. \
                A record for which it cannot be decided, such as one with a field of the wrong type, becomes a \
                dead letter.",
        )]
        "where" expression: Option<String>;

        /// A filter policy of Amazon SNS that must accept the record, such as `'{"region": ["eu"]}'`. Default: none.
        #[arg(long, value_name = "JSON", help = "Copy records that this filter policy of Amazon SNS accepts")]
        "filter_policy" filter_policy: Option<String>;

        /// What `filter_policy` applies to: `"MessageAttributes"` (the headers) or `"MessageBody"` (the value).
        /// Default: `"MessageAttributes"`.
        #[arg(
            long, value_name = "SCOPE", default_value_t, hide_default_value = true, requires = "filter_policy",
            help = "What the filter policy applies to: MessageAttributes (the headers) or MessageBody (the \
                value) [default: MessageAttributes]",
        )]
        "filter_policy_scope" filter_policy_scope: FilterPolicyScope;

        /// Headers that are set on each copy, such as `{ via = "europe" }`. Default: none.
        #[arg(
            long = "set-header", value_name = "N=V", value_parser = values::parse_assignment, allow_hyphen_values = true,
            help = "Set this header on each copy, replacing those with the same name; may be repeated",
        )]
        "set_headers" set_headers: Vec<(String, String)>;
    }
}

setting_group! {
    /// The settings of a topic's policy, such as retention, compaction and deduplication.
    TopicPolicySettings for PolicyChange {
        /// Removes records that are older than this duration, such as `"7d"`. Default: `"unlimited"`.
        #[arg(
            long = "retention-time", value_name = "D", value_parser = values::parse_time_limit, allow_hyphen_values = true,
            help = "Remove records older than this, e.g. 7d; or `unlimited`",
        )]
        "retention_time" retention_time_ms: Option<RetentionLimit> as OmitDefault<TimeLimit>;

        /// The maximum size of each partition, such as `"10GiB"`. Default: `"unlimited"`.
        #[arg(
            long, value_name = "B", value_parser = values::parse_size_limit, allow_hyphen_values = true,
            help = "Maximum size of each partition, e.g. 1GiB; or `unlimited`",
        )]
        "retention_bytes" retention_bytes: Option<RetentionLimit> as OmitDefault<SizeLimit>;

        /// Whether to keep only the newest record of each key. Default: `false`.
        #[arg(
            long, value_name = "true|false", num_args = 0..=1, require_equals = true,
            default_missing_value = "true",
            help = "Keep only the newest record of each key; `--compact=false` turns it off",
        )]
        "compact" compact: Option<bool> as OmitDefault<bool>;

        /// Whether records only pass the topic's routers and bindings, and are not stored in it. Default: `false`.
        #[arg(
            long, value_name = "true|false", num_args = 0..=1, require_equals = true,
            default_missing_value = "true",
            help = "Pass records to the topic's routers and bindings without storing them; `--route-only=false` \
                turns it off",
        )]
        "route_only" route_only: Option<bool> as OmitDefault<bool>;

        /// The action when a partition reaches `retention_bytes`: `"drop-oldest"`, or `"reject"` new records.
        /// Default: `"drop-oldest"`.
        #[arg(
            long, value_name = "drop-oldest|reject",
            help = "When a partition reaches --retention-bytes: drop-oldest, as a new topic does, or reject new records",
        )]
        "on_full" on_full: Option<OnFull> as OmitDefault<OnFull>;

        /// What the retention limits do with records that a deployment has not processed: `"wait"` for it, and reject
        /// producers when those records reach `retention_bytes`, or `"drop"` them. Required if the topic has both a limit
        /// and a deployment. Default: the choice that the topic already has.
        #[arg(
            long, value_name = "wait|drop",
            help = "When a retention limit reaches records that a deployment has not processed: wait for it, and reject \
                producers when the topic is full, or drop them. Required if the topic has both a limit and a deployment",
        )]
        "on_unprocessed" on_unprocessed: Option<OnUnprocessed>;

        /// Whether to remove the records that all deployments and consumer groups of the topic have processed.
        /// Default: `false`.
        #[arg(
            long, value_name = "true|false", num_args = 0..=1, require_equals = true,
            default_missing_value = "true",
            help = "Remove records once all deployments and groups of the topic have processed them; \
                `--remove-processed=false` turns it off",
        )]
        "remove_processed" remove_processed: Option<bool> as OmitDefault<bool>;

        /// Whether Redis clients that may write and read the topic can delete and trim its entries. Default: `false`.
        #[arg(
            long, value_name = "true|false", num_args = 0..=1, require_equals = true,
            default_missing_value = "true",
            help = "Let Redis clients that may write and read the topic delete and trim its entries; \
                `--allow-discards=false` turns it off",
        )]
        "allow_discards" allow_discards: Option<bool> as OmitDefault<bool>;

        /// Stores records with the same `idempotency-key` header only once within this duration, such as
        /// `"5m"`, whoever writes them. Default: `"off"`, with which only the keys of Logmill's clients and of HTTP
        /// requests are compared, for 24 hours.
        #[arg(
            long = "dedupe-window", value_name = "D", value_parser = values::parse_window, allow_hyphen_values = true,
            help = "Store records with the same idempotency-key header only once within this time, e.g. 5m, \
                whoever writes them; `off` compares only the keys of Logmill's clients and HTTP, for 24h",
        )]
        "dedupe_window" dedupe_window_ms: Option<DedupeWindow> as OmitDefault<Window>;

        /// Among which records idempotency keys are compared: all of the `"topic"`, or those with the same record `"key"`.
        /// Only `"key"` lets a cluster spread the topic. Default: `"topic"`.
        #[arg(
            long, value_name = "topic|key",
            help = "Among which records idempotency keys are compared: all, or those with the same record key, which lets \
                a cluster spread the topic",
        )]
        "dedupe_scope" dedupe_scope: Option<IdempotencyScope> as OmitDefault<IdempotencyScope>;

        /// Does not deliver records that are older than this duration, such as `"10m"`. Default: `"unlimited"`.
        #[arg(
            long = "ttl", value_name = "D", value_parser = values::parse_time_limit, allow_hyphen_values = true,
            help = "Do not deliver records older than this to modules, queues and webhooks, e.g. 10m; or \
                `unlimited`",
        )]
        "ttl" ttl_ms: Option<RetentionLimit> as OmitDefault<TimeLimit>;

        /// The action for an expired record: `"drop"` or `"dead-letter"`. Default: `"drop"`.
        #[arg(
            long, value_name = "drop|dead-letter",
            help = "Action for records older than --ttl: drop, as a new topic does, or dead-letter",
        )]
        "on_expired" on_expired: Option<OnExpired> as OmitDefault<OnExpired>;

        /// The largest value of a record that producers may send, up to `"16MiB"`. Default: `"1MiB"`.
        #[arg(
            long = "max-record-size", value_name = "B", value_parser = values::parse_record_size, allow_hyphen_values = true,
            help = "Largest value of a record that producers may send, up to 16MiB; or `default`, which is \
                1MiB",
        )]
        "max_record_size" max_record_bytes: Option<RecordSize> as OmitDefault<MaxRecordSize>;
    }
}

/// A project file declares the whole policy of a topic, as a change of the default policy.
impl Keys for TopicPolicy {
    fn key_names() -> Vec<&'static str> {
        TopicPolicySettings::key_names()
    }

    fn check_values(table: &Node<'_>, file: &FileText<'_>) -> Result<(), Invalid> {
        TopicPolicySettings::check_values(table, file)
    }

    fn read_keys(table: &Node<'_>, context: Context<'_>) -> Result<Self, Invalid> {
        let mut change = PolicyChange::default();
        TopicPolicySettings::read_keys(table, context)?.copy_to(&mut change);
        // The topic's table checks the policy, so that it can point at the key that causes a conflict.
        Ok(Self::default().changed_unchecked(&change))
    }

    fn write_keys(&self, table: &mut toml_edit::Table) {
        TopicPolicySettings::from(&self.as_change()).write_keys(table);
    }

    fn describe_keys(schema: &mut serde_json::Value, definitions: &mut Definitions) {
        TopicPolicySettings::describe_keys(schema, definitions);
    }
}
