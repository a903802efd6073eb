//! Every metric of the broker. The help texts of `/metrics` and the reference in the book come from
//! this table. The engine, the server and the cluster record their metrics by name, and tests check
//! them against it.

/// The labels whose values the broker chooses, and which so reveal no name of a resource. A series
/// with any other label is shown only to a client with a token.
pub const PUBLIC_LABELS: [&str; 8] =
    ["budget", "code", "kind", "le", "op", "protocol", "reason", "result"];

/// The definition of a metric.
#[derive(Debug)]
pub struct Metric {
    /// The metric's name in Prometheus, without the suffixes of a histogram's series.
    pub name: &'static str,
    /// The metric's type in Prometheus.
    pub kind: Kind,
    /// The unit of the metric's values, such as `bytes`, or `state` if they are codes.
    pub unit: &'static str,
    /// The labels of the metric's series, without the `le` of a histogram.
    pub labels: &'static [Label],
    /// The metric's description: one line of plain text.
    pub help: &'static str,
}

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A total since the broker started.
    Counter,
    /// A current value.
    Gauge,
    /// A distribution of durations.
    Histogram,
}

impl Kind {
    /// The type's name in Prometheus's text format.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

/// A label of a metric.
#[derive(Debug, PartialEq, Eq)]
pub struct Label {
    /// The label's name in Prometheus.
    pub name: &'static str,
    /// Whether some series of the metric lack this label.
    pub is_optional: bool,
    /// A description of the label's values, in Markdown.
    pub values: &'static str,
}

impl Label {
    const fn new(name: &'static str, values: &'static str) -> Self {
        Self { name, is_optional: false, values }
    }
}

const CAUSE: Label = Label::new("cause", "`error`, `trap` or `deadline`.");
const CODE: Label = Label::new("code", "The name of an error code, such as `unknown topic`.");
const DEPLOYMENT: Label =
    Label::new("deployment", "The name of a module, queue, binding or webhook.");
const DROP_REASON: Label = Label {
    name: "reason",
    is_optional: true,
    values: "`hops` for records dropped because they passed through too many modules.",
};
const GROUP: Label = Label::new("group", "The name of a consumer group.");
const OPERATION: Label = Label::new("op", "The name of an operation, such as `topic.create`.");
const TRANSACTION_OUTCOME: Label =
    Label::new("outcome", "`committed`, `aborted`, `fenced` or `expired`.");
const OUTCOME: Label = Label::new(
    "outcome",
    "`done`, `dropped`, `duplicates`, `retried`, `dead_lettered`, `lost` or `expired`.",
);
const BUDGET: Label = Label::new("budget", "The setting that limits it, such as `key_memory`.");
const PROTOCOL: Label =
    Label::new("protocol", "`quic`, `http`, `kafka`, `amqp`, `sqs`, `sns`, `pubsub` or `redis`.");
const REFUSAL_REASON: Label = Label::new(
    "reason",
    "`handshake` if the handshake failed, `gone` if the client disconnected, or the name of an \
     error code, such as `overloaded` at the connection limit.",
);
const RESULT: Label = Label::new("result", "`ok`, or the name of an error code.");
const SKIP_REASON: Label = Label::new(
    "reason",
    "`hops`, `output-limit`, `deadline`, `undecidable`, `unrouted`, `missing-queue`, `queue-policy` or `message-size`.",
);
const STORE_KIND: Label = Label::new(
    "kind",
    "`wal` for commits, `table` for the files that they are merged into, `manifest` for the \
     metadata of logs, `heartbeat`, `contents`, `module`, `checkpoint` or `other`.",
);
const STORE_OPERATION: Label = Label::new("op", "`put`, `get`, `head`, `list` or `delete`.");
const STREAM_KIND: Label =
    Label::new("kind", "`hello`, `control`, `produce`, `subscribe` or `upload`.");
const TOPIC: Label = Label::new("topic", "The name of a topic.");

/// Defines `SECTIONS`, and a constant for the name of each metric.
macro_rules! catalog {
    ($($title:literal {
        $($constant:ident = $name:literal, $kind:ident, $unit:literal, [$($label:ident),*],
            $help:literal;)*
    })*) => {
        $($(pub(super) const $constant: &str = $name;)*)*

        /// The metrics by subject, each with its title.
        pub const SECTIONS: &[(&str, &[Metric])] = &[$(($title, &[$(Metric {
            name: $constant,
            kind: Kind::$kind,
            unit: $unit,
            labels: &[$($label),*],
            help: $help,
        }),*])),*];
    };
}

catalog! {
    "Requests and connections" {
        READY = "logmill_ready", Gauge, "state", [],
            "1 if the broker is in service, as reported by /readyz, else 0.";
        CERTIFICATE_EXPIRY = "logmill_certificate_expiry_timestamp_seconds", Gauge, "seconds", [],
            "The Unix time at which the certificate in use expires.";
        REQUESTS = "logmill_requests_total", Counter, "requests", [OPERATION, PROTOCOL, RESULT],
            "Requests, by operation, protocol and result.";
        FORWARDED = "logmill_forwarded_requests_total", Counter, "requests", [PROTOCOL, RESULT],
            "Requests for the shards of other brokers: ok if the owner accepted one, else the reason that it was not sent.";
        FAULTS = "logmill_faults_total", Counter, "errors", [CODE],
            "Errors sent to clients, by code.";
        TASK_PANICS = "logmill_task_panics_total", Counter, "panics", [],
            "Panics of the broker's tasks, and ends of tasks that should have kept running. Each is a bug in Logmill.";
        CONNECTIONS = "logmill_connections", Gauge, "connections", [],
            "Open QUIC connections of clients.";
        CONNECTIONS_TOTAL = "logmill_connections_total", Counter, "connections", [],
            "Accepted QUIC connections.";
        CONNECTIONS_REFUSED = "logmill_connections_refused_total", Counter, "connections", [REFUSAL_REASON],
            "Rejected QUIC connection attempts, by reason.";
        TUNNELS = "logmill_tunnels", Gauge, "connections", [],
            "Open WebSockets that carry the QUIC connection of a client without UDP.";
        STREAMS = "logmill_streams", Gauge, "streams", [STREAM_KIND],
            "Open QUIC streams, by kind.";
        DROPPED_SPANS = "logmill_dropped_spans_total", Counter, "spans", [],
            "Spans dropped because the trace collector was too slow or did not accept them.";
        BUDGET_BYTES = "logmill_budget_bytes", Gauge, "bytes", [BUDGET],
            "The size of a memory budget.";
        BUDGET_USED_BYTES = "logmill_budget_used_bytes", Gauge, "bytes", [BUDGET],
            "The part of a memory budget that is in use.";
        BUDGET_USAGE = "logmill_budget_usage_ratio", Gauge, "ratio", [BUDGET],
            "How much of its share of a memory budget the fullest topic, deployment or token uses. The status warns from 0.75, and admission stops at 1.";
    }
    "Producing and consuming" {
        RECEIVED_FRAMES = "logmill_received_frames_total", Counter, "batches", [PROTOCOL],
            "Valid batches received from producers.";
        RECEIVED_RECORDS = "logmill_received_records_total", Counter, "records", [PROTOCOL],
            "Records received from producers in valid batches.";
        RECEIVED_BYTES = "logmill_received_bytes_total", Counter, "bytes", [PROTOCOL],
            "Bytes of valid batches received from producers.";
        ACKED_FRAMES = "logmill_acked_frames_total", Counter, "batches", [PROTOCOL],
            "Batches acknowledged as durable.";
        ACK_SECONDS = "logmill_ack_seconds", Histogram, "seconds", [PROTOCOL],
            "Time from receiving a batch to its ack.";
        SENT_FRAMES = "logmill_sent_frames_total", Counter, "batches", [PROTOCOL],
            "Batches sent to subscribers and queue workers.";
        SENT_RECORDS = "logmill_sent_records_total", Counter, "records", [PROTOCOL],
            "Records sent to subscribers and queue workers.";
        SENT_BYTES = "logmill_sent_bytes_total", Counter, "bytes", [PROTOCOL],
            "Bytes of batches sent to subscribers and queue workers.";
        DUPLICATE_BATCHES = "logmill_duplicate_batches_total", Counter, "batches", [],
            "Batches that a producer resent, and that were stored once.";
        TRANSACTIONS = "logmill_transactions_total", Counter, "transactions", [TRANSACTION_OUTCOME],
            "Kafka transactions that have ended.";
        TRANSACTION_AGE = "logmill_oldest_transaction_age_seconds", Gauge, "seconds", [],
            "How long the oldest Kafka transaction that blocks readers has been open.";
        ABORTED_RANGES = "logmill_aborted_transaction_ranges", Gauge, "ranges", [],
            "Ranges of aborted records, in the shard that has the most. Each takes 64 bytes of delivery_memory.";
        TRANSACTIONAL_ID_BYTES = "logmill_transactional_id_bytes", Gauge, "bytes", [],
            "Memory of Kafka's transactional IDs. At 1/8 of client_memory, new IDs evict idle ones.";
        DUPLICATE_RECORDS = "logmill_duplicate_records_total", Counter, "records", [],
            "Records that a topic dropped, because it already had their idempotency key.";
        SKIPPED_COPIES = "logmill_skipped_copies_total", Counter, "records", [SKIP_REASON],
            "Records stored without some of the copies that bindings would make, by reason.";
        UNROUTED_RECORDS = "logmill_unrouted_records_total", Counter, "records", [],
            "Records of route-only topics, and failed records that queues route, that reached no storing topic.";
        DELAYED_DELIVERED = "logmill_delayed_delivered_total", Counter, "records", [],
            "Delayed records delivered to their topics.";
        CRON_SKIPS = "logmill_cron_skips_total", Counter, "skips", [],
            "Times that a cron entry skipped one or more missed runs.";
        GROUP_LAG = "logmill_group_lag_records", Gauge, "records", [GROUP, TOPIC],
            "Records after a group's committed offsets, by topic.";
    }
    "Module state" {
        STATE_BYTES = "logmill_deployment_state_bytes", Gauge, "bytes", [DEPLOYMENT],
            "Size of the state of all lanes of a module, as counted for its state limit.";
        STATE_HITS = "logmill_state_cache_hits_total", Counter, "reads", [],
            "Reads of state larger than memory that were answered from memory.";
        STATE_MISSES = "logmill_state_cache_misses_total", Counter, "reads", [],
            "Lookups and scans of state that read the cache on disk.";
        STATE_FLUSHES = "logmill_state_cache_flushes_total", Counter, "flushes", [],
            "Writes of changed state to the cache on disk.";
        STATE_REBUILDS = "logmill_state_cache_rebuilds_total", Counter, "rebuilds", [],
            "Caches of state that were discarded because they failed or did not match the log.";
        STATE_CHECKPOINTS = "logmill_state_checkpoints_total", Counter, "checkpoints", [],
            "Checkpoints of state that were written.";
        STATE_CHECKPOINT_FAILURES = "logmill_state_checkpoint_failures_total", Counter, "failures", [],
            "Checkpoints of state that were corrupt, or could not be written or read.";
    }
    "Deployments" {
        RUNS = "logmill_deployment_runs", Gauge, "state", [DEPLOYMENT],
            "1 if the deployment should run, 0 if it is paused or deleted.";
        LAG_RECORDS = "logmill_deployment_lag_records", Gauge, "records", [DEPLOYMENT],
            "Unhandled records, by deployment.";
        LAG_SECONDS = "logmill_deployment_lag_seconds", Gauge, "seconds", [DEPLOYMENT],
            "Age of the oldest unhandled record, minus the TTL in a queue that only delays records.";
        WATERMARK_LAG = "logmill_deployment_watermark_lag_seconds", Gauge, "seconds", [DEPLOYMENT],
            "How far the lowest watermark of a stream module with event time is behind the broker's clock.";
        TIMER_LAG = "logmill_deployment_timer_lag_seconds", Gauge, "seconds", [DEPLOYMENT],
            "How far the clocks of a stream module have passed the earliest timer that has not fired yet.";
        STALLED_LANES = "logmill_deployment_stalled_lanes", Gauge, "lanes", [DEPLOYMENT],
            "Lanes of a stream module whose watermark is held: by a partition that has had no records, or none for 15 minutes while timers wait, or by an upstream module.";
        LOST_PARTITIONS = "logmill_deployment_lost_partitions", Gauge, "partitions", [DEPLOYMENT],
            "Partitions in which retention has removed unprocessed records. One counts until its module is resumed, or for a day after its queue or webhook has skipped them.";
        HELD_RECORDS = "logmill_deployment_held_records", Gauge, "records", [DEPLOYMENT],
            "Records that topics keep beyond their retention limits, because they wait for the deployment.";
        FULL_PARTITIONS = "logmill_deployment_full_partitions", Gauge, "partitions", [DEPLOYMENT],
            "Partitions that reject producers, because the records that the deployment has not processed have reached the size limit.";
        PARKED = "logmill_deployment_parked_records", Gauge, "records", [DEPLOYMENT],
            "Records that await a retry or the result of an HTTP call, or are blocked by one that does.";
        WAITING_REQUESTS = "logmill_deployment_waiting_requests", Gauge, "requests", [DEPLOYMENT],
            "HTTP requests and calls of a module that have no result yet.";
        HTTP_CALLS = "logmill_http_calls_total", Counter, "calls", [DEPLOYMENT],
            "HTTP calls that modules have made with `fetch`, without the broker's retries.";
        HTTP_FAILED_CALLS = "logmill_http_failed_calls_total", Counter, "calls", [DEPLOYMENT],
            "HTTP calls that have ended without a response.";
        OPEN_DEAD_LETTERS = "logmill_open_dead_letters", Gauge, "records", [],
            "Dead letters that are neither redriven nor purged.";
        QUEUES_ENDED = "logmill_queues_ended_total", Counter, "queues", [],
            "Queues that were deleted because their lifetime had ended.";
        LANE_RECORDS = "logmill_lane_records_total", Counter, "records", [DEPLOYMENT, OUTCOME, DROP_REASON],
            "Handled records, by deployment and outcome.";
        LATE_RECORDS = "logmill_late_records_total", Counter, "records", [DEPLOYMENT],
            "Records that reached a stream module behind its watermark, whatever their outcome.";
        LANE_FAILED_ATTEMPTS = "logmill_lane_failed_attempts_total", Counter, "attempts", [DEPLOYMENT, CAUSE],
            "Failed attempts, by deployment and cause.";
        LANE_OUTPUTS = "logmill_lane_outputs_total", Counter, "records", [DEPLOYMENT],
            "Output records of modules, by deployment.";
        LANE_CALLS = "logmill_lane_calls_total", Counter, "calls", [DEPLOYMENT],
            "Calls of modules, by deployment.";
        LANE_CALL_SECONDS = "logmill_lane_call_seconds", Histogram, "seconds", [DEPLOYMENT],
            "Duration of a module call, measured for the first call of each run.";
        LANE_RUN_SECONDS = "logmill_lane_run_seconds", Histogram, "seconds", [DEPLOYMENT],
            "Duration of a run: the calls that are committed together.";
        LANE_COMMIT_SECONDS = "logmill_lane_commit_seconds", Histogram, "seconds", [DEPLOYMENT],
            "Time from the end of a run to its commit.";
        EXPRESSION_FAILURES = "logmill_expression_failures_total", Counter, "failures", [DEPLOYMENT],
            "Records that lack a field of an expression, or for which it cannot be decided, by deployment.";
    }
    "Cluster" {
        LIVE_BROKERS = "logmill_cluster_live_brokers", Gauge, "brokers", [],
            "Live brokers that this broker sees, including itself. 0 on a standalone broker.";
        DEAD_BROKERS = "logmill_cluster_dead_brokers", Gauge, "brokers", [],
            "Brokers whose heartbeats stopped without a clean shutdown, for about an hour.";
        UNOWNED_SHARDS = "logmill_cluster_unowned_shards", Gauge, "shards", [],
            "Shards that no live broker owns.";
        FORWARDED_RECORDS = "logmill_forwarded_records_total", Counter, "records", [],
            "Records that this broker's shards have forwarded to other shards.";
        FORWARDING_LAG = "logmill_forwarding_lag_records", Gauge, "records", [],
            "Records in the forwarding queues of this broker's shards.";
        FORWARDING_FAILURES = "logmill_forwarding_failing_queues", Gauge, "queues", [],
            "Forwarding queues whose last request has failed. Those of one topic between two shards count as one.";
    }
    "Storage" {
        SYNCS = "logmill_journal_syncs_total", Counter, "syncs", [],
            "Syncs of the journal; each covers all waiting commits.";
        ENTRIES = "logmill_durable_commits_total", Counter, "commits", [],
            "Commits made durable.";
        ENTRY_BYTES = "logmill_durable_bytes_total", Counter, "bytes", [],
            "Bytes of commits made durable.";
        JOURNAL_BYTES = "logmill_journal_bytes", Gauge, "bytes", [],
            "Bytes of the journal's files.";
        DISK_FREE_BYTES = "logmill_disk_free_bytes", Gauge, "bytes", [],
            "Free disk space of the data directory. Absent if the log is on object storage.";
        DISK_LEVEL = "logmill_disk_level", Gauge, "state", [],
            "0: normal; 1: full, writes are rejected; 2: critical, only changes that free space are accepted.";
        CORRUPTIONS = "logmill_corruptions", Gauge, "corruptions", [],
            "Known corruptions of the log.";
        CLEANER_JOBS = "logmill_cleaner_jobs_total", Counter, "jobs", [],
            "Completed cleaner jobs.";
        CLEANER_FAILED = "logmill_cleaner_failed_jobs_total", Counter, "jobs", [],
            "Failed cleaner jobs.";
        CLEANER_BYTES = "logmill_cleaner_bytes_total", Counter, "bytes", [],
            "Bytes read and written by the cleaner.";
        CLEANER_FILES = "logmill_cleaner_removed_files_total", Counter, "files", [],
            "Files removed by the cleaner.";
        CLEANER_SEGMENTS = "logmill_cleaner_segments_total", Counter, "segments", [],
            "Segments created by the cleaner.";
        CLEANER_RECLAIMED = "logmill_cleaner_reclaimed_bytes_total", Counter, "bytes", [],
            "Disk space reclaimed by the cleaner.";
        CLEANER_BACKLOG = "logmill_cleaner_backlog_bytes", Gauge, "bytes", [],
            "Disk space that the cleaner can reclaim.";
        DELETION_AT_RISK = "logmill_deletion_deadline_at_risk", Gauge, "shards", [],
            "Shards whose last full pass has failed, or that have used three quarters of the deletion deadline.";
        DELETION_DUE = "logmill_deletion_deadline_remaining_seconds", Gauge, "seconds", [],
            "The time left until a full pass must be complete, in the shard with the least; negative if it is late.";
        PENDING_ERASURES = "logmill_pending_erasures", Gauge, "erasures", [],
            "Erasures of keys whose records are still in storage.";
    }
    "Backups" {
        BACKUP_AGE = "logmill_backup_age_seconds", Gauge, "seconds", [],
            "Time since the last successful backup began, or since the start if there is none. With backup_to, only backups there count. 0 unless the broker owns shard 0.";
        BACKUP_INTERVAL = "logmill_backup_interval_seconds", Gauge, "seconds", [],
            "The setting backup_every. 0 unless the broker owns shard 0.";
        BACKUP_FAILING = "logmill_backup_failing", Gauge, "state", [],
            "1 if the last backup to backup_to has failed, or could not prune or clean, else 0.";
    }
    "Object store" {
        STORE_REQUESTS = "logmill_store_requests_total", Counter, "requests", [STORE_OPERATION, STORE_KIND],
            "Requests to a cluster's object store, by operation and kind of object. Each step of a multipart upload counts as a put.";
        STORE_ERRORS = "logmill_store_errors_total", Counter, "requests", [STORE_OPERATION],
            "Requests to a cluster's object store that have failed after their retries, or were given up after more than a second. A missing object and a lost race are no errors.";
        STORE_SECONDS = "logmill_store_request_seconds", Histogram, "seconds", [STORE_OPERATION],
            "Time until a cluster's object store responds to a request, including retries.";
        STORE_BYTES = "logmill_store_bytes_total", Counter, "bytes", [STORE_OPERATION, STORE_KIND],
            "Bytes written to and read from a cluster's object store, by operation and kind of object.";
    }
}

/// Returns all metrics.
pub fn all() -> impl Iterator<Item = &'static Metric> {
    SECTIONS.iter().flat_map(|(_, metrics)| *metrics)
}

/// Returns the metric with this name.
#[must_use]
pub fn find(name: &str) -> Option<&'static Metric> {
    all().find(|metric| metric.name == name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn names_are_unique_and_follow_the_conventions_of_prometheus() {
        let mut names = BTreeSet::new();
        for Metric { name, kind, unit, .. } in all() {
            assert!(names.insert(name), "{name}");
            assert_eq!(name.ends_with("_total"), *kind == Kind::Counter, "{name}");
            for base in ["bytes", "seconds"] {
                let has_suffix = name.trim_end_matches("_total").ends_with(base);
                assert_eq!(has_suffix, *unit == base, "{name}");
            }
            // The exporter assigns buckets by this suffix.
            assert!(*kind != Kind::Histogram || name.ends_with("_seconds"), "{name}");
        }
    }
}
