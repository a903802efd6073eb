//! The flags of `logmill serve`.

use std::net::SocketAddr;
use std::path::PathBuf;

use logmill_server::{ConsoleMode, ListenAddress, Period};
use serde::Serialize;

use crate::quantity::parse_bytes;

/// A flag for each field of [`Config`](logmill_server::Config), under its name.
#[derive(Debug, clap::Args, Serialize)]
pub(super) struct Flags {
    /// Data directory, which every broker requires; created if missing
    #[arg(long, value_name = "D")]
    pub(super) data: Option<PathBuf>,
    /// Use a free loopback port for every listener without an explicit address
    ///
    /// The ports change at each start; the ready line and connection.json list them. Other commands
    /// cannot discover such a broker: pass its data directory to --connect.
    #[arg(
        long,
        value_name = "true|false",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    free_ports: Option<bool>,
    /// QUIC address for clients; port 0 chooses a free port [default: 127.0.0.1:7460]
    #[arg(long, value_name = "A:P")]
    listen: Option<SocketAddr>,
    /// Address for HTTP, SQS and SNS clients, the console, health checks and metrics
    /// [default: 127.0.0.1:7461]
    #[arg(long, value_name = "A:P")]
    http: Option<SocketAddr>,
    /// Console access at the HTTP address [default: full locally, read-only remotely]
    #[arg(long, value_name = "full|read-only|off")]
    console: Option<ConsoleMode>,
    /// Run HTTP behind a TLS-terminating proxy: accept plaintext requests for any host
    #[arg(
        long,
        value_name = "true|false",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    http_behind_proxy: Option<bool>,
    /// Accept native clients without UDP at the HTTP address [default: only from this machine]
    #[arg(
        long,
        value_name = "true|false",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    http_tunnel: Option<bool>,
    /// Accept the clients of all TCP listeners without TLS on any address; only for a private network
    #[arg(
        long,
        value_name = "true|false",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    allow_plaintext: Option<bool>,
    /// Address for Kafka clients, or off [default: 127.0.0.1:7462]
    #[arg(long, value_name = "A:P|off")]
    kafka: Option<ListenAddress>,
    /// Address advertised to Kafka clients, if it differs from their bootstrap address
    #[arg(long, value_name = "HOST:PORT")]
    kafka_advertise: Option<String>,
    /// Address for AMQP 0-9-1 (RabbitMQ) clients, e.g. 127.0.0.1:5672 [default: off]
    #[arg(long, value_name = "A:P|off")]
    amqp: Option<ListenAddress>,
    /// Address for Google Pub/Sub clients, e.g. 127.0.0.1:8085 [default: off]
    #[arg(long, value_name = "A:P|off")]
    pubsub: Option<ListenAddress>,
    /// Address for Redis Streams clients, e.g. 127.0.0.1:6379 [default: off]
    #[arg(long, value_name = "A:P|off")]
    redis: Option<ListenAddress>,
    /// OpenTelemetry collector for module traces, e.g. http://127.0.0.1:4318
    #[arg(long, value_name = "URL")]
    otlp: Option<String>,
    /// HTTP proxy for the requests of webhooks and modules, e.g. http://proxy.example:3128
    #[arg(long, value_name = "URL")]
    egress_proxy: Option<String>,
    /// Object store for the log, shared by all brokers of a cluster: s3://BUCKET/PREFIX, also gs://, az:// and
    /// file:///DIRECTORY
    #[arg(long, value_name = "URL")]
    store: Option<String>,
    /// How often a busy shard writes small commits to --store, in milliseconds; less lowers the
    /// latency and costs more requests [default: 100, or 0 for file://]
    #[arg(long, value_name = "N")]
    store_write_interval_ms: Option<u64>,
    /// Number of shards that a new cluster in --store spreads its topics over, from 1 to 64; with
    /// --restore-from, a multiple of the backup's [default: that of the cluster or backup, or 1]
    #[arg(long, value_name = "N")]
    shards: Option<u16>,
    /// Data directory of a stopped broker, or directory with backups, to restore into an empty --store
    #[arg(long, value_name = "DIR")]
    restore_from: Option<PathBuf>,
    /// Make backups on a schedule, to this absolute directory or s3://BUCKET/PREFIX, also gs:// and az://
    #[arg(long, value_name = "DIR|URL")]
    backup_to: Option<String>,
    /// Time between two backups to --backup-to [default: 1d]
    #[arg(long, value_name = "D")]
    backup_every: Option<Period>,
    /// Retention in --backup-to: a number of generations, or a duration [default: as before, at first 14d]
    #[arg(long, value_name = "N|DURATION")]
    backup_keep: Option<logmill_model::BackupRetention>,
    /// Upgrade data of an earlier format, which earlier versions then cannot read; make a backup first
    #[arg(
        long,
        value_name = "true|false",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    upgrade_format: Option<bool>,
    /// Host advertised to clients and other cluster members
    #[arg(long, value_name = "HOST")]
    advertise: Option<String>,
    /// Certificate chain (PEM, leaf first)
    #[arg(long, value_name = "F")]
    tls_cert: Option<PathBuf>,
    /// Private key of the certificate (PEM), readable only by its owner, or also by its group if
    /// root owns it
    #[arg(long, value_name = "F")]
    tls_key: Option<PathBuf>,
    /// File with the SHA-256 of each accepted token, one per line
    ///
    /// `printf %s "$TOKEN" | sha256sum` prints such a line. Add the operator's name after the hash,
    /// for the audit log. # begins a comment.
    #[arg(long, value_name = "F")]
    token_file: Option<PathBuf>,
    /// File with the key that encrypts secrets in the log, the same for all brokers of a cluster
    ///
    /// `openssl rand -hex 32` generates such a key. A standalone broker creates one in its data
    /// directory. Keep a copy: backups exclude the key, and their secrets cannot be decrypted
    /// without it. Further keys, one per line, only decrypt; see `logmill secrets`.
    #[arg(long, value_name = "FILE")]
    secrets_key: Option<PathBuf>,
    /// Whether deploys, shadow replays, and Kafka and Redis clients create missing topics; `produce`
    /// never does [default: true]
    #[arg(long, value_name = "true|false")]
    create_topics: Option<bool>,
    /// Partitions of a topic that a Kafka client creates without a count [default: 1]
    #[arg(long, value_name = "N")]
    default_partitions: Option<u32>,
    /// Maximum client connections, at most four fifths of them for one token [default: 2048 per GiB
    /// of memory, up to 16000]
    #[arg(long, value_name = "N")]
    connections_max: Option<u32>,
    /// Memory for data in flight to and from clients [default: 1/16 of the memory, up to 512MiB]
    #[arg(long, value_name = "B", value_parser = parse_bytes)]
    network_memory: Option<u64>,
    /// How often retention removes records, in milliseconds [default: 1000]
    #[arg(long, value_name = "N")]
    retention_interval_ms: Option<u64>,
    /// How long superseded values of module state are kept for replays [default: 7d]
    #[arg(long, value_name = "D")]
    state_history: Option<Period>,
    /// The time within which deleted and expired data leaves the disk or the bucket [default: 14d]
    #[arg(long, value_name = "D")]
    deletion_deadline: Option<Period>,
    /// Memory for the state of all modules; the rest is read from disk [default: 1/32 of the memory, up to 2GiB]
    #[arg(long, value_name = "B", value_parser = parse_bytes)]
    state_cache_bytes: Option<u64>,
    /// Memory for the idempotency keys of topics and for claims, at 28 bytes each [default: 1/4 of the memory]
    #[arg(long, value_name = "B", value_parser = parse_bytes)]
    key_memory: Option<u64>,
    /// Memory for tracking leased, parked and delayed records [default: 1/16 of the memory]
    #[arg(long, value_name = "B", value_parser = parse_bytes)]
    delivery_memory: Option<u64>,
    /// Memory for the members of consumer groups [default: 256MiB, clamped to between 1/64 and 1/32 of the memory]
    #[arg(long, value_name = "B", value_parser = parse_bytes)]
    client_memory: Option<u64>,
    /// Minimum changes of a module's state between two checkpoints [default: 64MiB]
    #[arg(long, value_name = "B", value_parser = parse_bytes)]
    state_checkpoint_bytes: Option<u64>,
    /// Size of a journal file; the broker uses at least three [default: 128MiB]
    #[arg(long, value_name = "B", value_parser = parse_bytes)]
    journal_file_bytes: Option<u64>,
    /// Disk space to keep free; with less than this plus a journal file, the broker rejects records
    /// [default: 128MiB]
    #[arg(long, value_name = "B", value_parser = parse_bytes)]
    reserve_bytes: Option<u64>,
    /// Maximum size of a segment, which the cleaner creates from journal files [default: 512MiB]
    #[arg(long, value_name = "B", value_parser = parse_bytes)]
    segment_bytes: Option<u64>,
    /// Cleaner I/O limit in bytes per second, while it keeps up [default: 64MiB]
    #[arg(long, value_name = "B", value_parser = parse_bytes)]
    cleaner_bytes_per_second: Option<u64>,
    /// Bytes per second to scrub for corruption; 0 disables scrubbing [default: 8MiB]
    #[arg(long, value_name = "B", value_parser = parse_bytes)]
    scrub_bytes_per_second: Option<u64>,
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::Args as _;
    use logmill_server::Config;

    use super::*;

    #[test]
    fn every_setting_of_the_file_is_a_flag() {
        let settings = serde_json::to_value(Config::new("d".into())).unwrap();
        let settings: BTreeSet<_> = settings.as_object().unwrap().keys().cloned().collect();
        let command = Flags::augment_args(clap::Command::new("serve"));
        let flags = command.get_arguments().filter_map(clap::Arg::get_long);
        assert_eq!(flags.map(|flag| flag.replace('-', "_")).collect::<BTreeSet<_>>(), settings);
    }
}
