//! The server's settings and their validation.
//!
//! Settings come from the defaults, a TOML file, environment variables (`LOGMILL_` and the key in
//! uppercase), and flags. Each source overrides the ones before. The comments on the fields of
//! [`Config`] are also the text of the JSON Schema and of the reference.
//!
//! A *shard* is a log with one owning broker. The log is written to *journal files*, which the
//! *cleaner* rewrites into *segments*, and the *scrubber* checks for corruption. A *module* is a
//! user's WebAssembly program, and a *deployment* a named handler of records, such as a module or a
//! queue.

mod environment;

use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use bytesize::ByteSize;
use figment::Figment;
use figment::providers::{Format, Serialized, Toml};
use figment::value::{Dict, Value};
use logmill_backup::Location;
use logmill_engine::{BackupOptions, Budgets, StateBudget};
use logmill_http::ConsoleMode;
use logmill_kafka::split_host;
use logmill_model::limits::{PARTITIONS_MAX, SHARDS_MAX};
use logmill_model::{BackupRetention, BudgetKind, as_ms, format_duration, parse_duration};
use logmill_platform::MemoryUse;
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Serialize};
use serde_with::{DeserializeFromStr, SerializeDisplay};

use crate::http_client::Proxy;
use crate::limits::SizeRange;
use crate::listeners::LISTENERS;
use crate::{Error, limits};
use environment::Environment;

/// The server settings, as in the TOML file. Paths are relative to the working directory.
/// [`Config::new`] has the defaults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// The data directory. It is created if missing, readable only by its owner. Only one process
    /// at a time can use it.
    pub data: PathBuf,
    /// Whether every listener without an explicit address uses a free loopback port instead of its
    /// standard port. The chosen addresses are in `connection.json` in the data directory.
    pub free_ports: bool,
    /// The UDP address for QUIC clients, as `IP:PORT`; port 0 chooses a free port. An address other
    /// than loopback requires `tls_cert`, `tls_key` and `token_file`.
    pub listen: SocketAddr,
    /// The TCP address for the HTTP and SQS APIs, the console and monitoring, as `IP:PORT`; port 0
    /// chooses a free port. On an address other than loopback, all paths except `/healthz`,
    /// `/readyz` and `/metrics` require TLS (`tls_cert` and `tls_key`), `http_behind_proxy` or `allow_plaintext`.
    pub http: SocketAddr,
    /// The access that the web console allows: `full`, `read-only` or `off`. If unset, local users
    /// have full access and remote users have read-only access. The rights of their tokens always
    /// apply.
    #[schemars(with = "Option<String>")]
    pub console: Option<ConsoleMode>,
    /// Whether a TLS-terminating proxy is in front of the HTTP address. If true, requests need no
    /// TLS and may name any host.
    pub http_behind_proxy: bool,
    /// Whether native clients may connect through a WebSocket at the HTTP address, for networks without
    /// UDP. That exposes administration wherever HTTP is reachable. If unset, only connections from this
    /// machine may, which includes forwarded ports, and none with `http_behind_proxy`.
    pub http_tunnel: Option<bool>,
    /// Whether all TCP listeners accept clients without TLS on any address. Only for a private network, such as that of
    /// a Compose file: anyone who can read its traffic gets tokens and records. Clients still authenticate.
    pub allow_plaintext: bool,
    /// The TCP address for Kafka clients, as `IP:PORT`, or `off`; port 0 chooses a free port. An
    /// address other than loopback requires `token_file`, and either `tls_cert` and `tls_key` or `allow_plaintext`.
    #[schemars(with = "String")]
    pub kafka: ListenAddress,
    /// The `HOST:PORT` advertised to Kafka clients, if it differs from their bootstrap address.
    pub kafka_advertise: Option<String>,
    /// The TCP address for AMQP 0-9-1 clients, as `IP:PORT`, or `off`; port 0 chooses a free port. An
    /// address other than loopback requires `token_file`, and either `tls_cert` and `tls_key` or `allow_plaintext`.
    #[schemars(with = "String")]
    pub amqp: ListenAddress,
    /// The TCP address for the gRPC clients of Google Pub/Sub, like `amqp`.
    #[schemars(with = "String")]
    pub pubsub: ListenAddress,
    /// The TCP address for Redis Streams clients, like `amqp`.
    #[schemars(with = "String")]
    pub redis: ListenAddress,
    /// The host advertised to clients and to the other brokers of a cluster. If unset, it is the
    /// address of `listen`. A cluster broker that listens on all addresses requires it.
    pub advertise: Option<String>,
    /// The OTLP/HTTP endpoint of a trace collector, such as `http://127.0.0.1:4318`. If unset,
    /// tracing is disabled.
    pub otlp: Option<String>,
    /// The HTTP proxy for the requests of webhooks and modules: `http[s]://[USER:PASSWORD@]HOST[:PORT]`.
    /// It must allow `CONNECT` to IP addresses. If unset, requests are sent directly.
    pub egress_proxy: Option<String>,
    /// The object store for a cluster's log: `s3://BUCKET/PREFIX`, the same with `gs` or `az`, or
    /// `file:///DIRECTORY`. If unset, the log is in the data directory.
    pub store: Option<String>,
    /// How often a busy shard writes small commits to `store`, in milliseconds; at most 1000. A
    /// longer interval lowers the bill for requests, and adds latency to each step of a pipeline. With 0,
    /// each write starts when the previous one ends. If unset, it is 100, or 0 for a `file://` store.
    pub store_write_interval_ms: Option<u64>,
    /// The number of shards that a new cluster in `store` spreads its topics over, from 1 to 64. With
    /// `restore_from`, it must be a multiple of the backup's, which is the only way to change it. If
    /// unset, it is that of the existing cluster or the backup, or else 1.
    pub shards: Option<u16>,
    /// A stopped broker's data directory, or a directory with backups of which the newest is used, that
    /// seeds an empty `store`. The broker does not start if `store` has a log that was not restored from it.
    /// Remove this setting after the restore. `logmill restore` needs no setting, and can choose a generation.
    pub restore_from: Option<PathBuf>,
    /// The repository for scheduled backups: the absolute path of a directory, or `s3://BUCKET/PREFIX`, the
    /// same with `gs` or `az`. If unset, backups are made only by `logmill backup`. Environment variables such as
    /// `LOGMILL_BACKUP_AWS_ENDPOINT_URL` give it another endpoint and other credentials than `store`.
    pub backup_to: Option<String>,
    /// The time between two backups to `backup_to`; at least 1s. Without `backup_to`, it is the interval that the
    /// alert on the age of backups expects.
    #[schemars(schema_with = "duration_schema")]
    pub backup_every: Period,
    /// The retention of the backups in `backup_to`: a number of generations, or a duration such as `30d`. The
    /// newest is always kept. If unset, it stays as it was, and is 14 days at first.
    #[schemars(schema_with = "retention_schema")]
    pub backup_keep: Option<BackupRetention>,
    /// Whether data of an earlier format is upgraded at startup. Earlier versions then cannot read it, so make a
    /// backup first. In a cluster, all other brokers must be stopped.
    pub upgrade_format: bool,
    /// Whether deploys, shadow replays, and Kafka and Redis clients create missing topics. If false,
    /// a deploy with a missing source, output or dead-letter topic is rejected.
    pub create_topics: bool,
    /// The partition count of a topic that a client creates by using it, or that a Kafka client
    /// creates without a count. Use the same value for all brokers of a cluster.
    pub default_partitions: u32,
    /// The file with the certificate chain (PEM, leaf first). Requires `tls_key`. If unset, a
    /// broker on loopback creates a self-signed certificate. A renewed file is loaded within
    /// 5 s, or on SIGHUP.
    pub tls_cert: Option<PathBuf>,
    /// The file with the private key of the certificate (PEM). It must be readable only by its
    /// owner, or also by its group if root owns it. It is reloaded with the certificate.
    pub tls_key: Option<PathBuf>,
    /// The file of accepted operator tokens. Each line has a hexadecimal SHA-256 hash, as printed by
    /// `printf %s "$TOKEN" | sha256sum`, and then the name under which that operator is audited. `#`
    /// begins a comment. If unset, a broker on loopback creates a token. SIGHUP reloads the file.
    pub token_file: Option<PathBuf>,
    /// The file with the keys for the secrets in the log, one per line, each of 64 hexadecimal digits.
    /// The first encrypts, and all decrypt. The file must be readable only by its owner, or also by
    /// its group if root owns it. If unset, a standalone broker creates one in its data directory.
    /// All brokers of a cluster must use the same keys. Backups exclude them, so keep a copy.
    pub secrets_key: Option<PathBuf>,
    /// The maximum number of client connections of all protocols. A token gets at most four fifths
    /// of those that other tokens do not use, and another 1% (at least 8 connections) is reserved
    /// for administrators. If unset, it is 2,048 for each GiB of the machine's memory, up to
    /// 16,000. The broker lowers it to fit the limit on open files, and logs that.
    pub connections_max: Option<u32>,
    /// The memory for data in flight to and from clients. Half is for batches waiting to become
    /// durable, half for flow-control windows. More memory gives more clients large windows, which
    /// improves throughput over long distances. If unset, it is 1/16 of the memory of the machine or
    /// container, up to 512 MiB.
    #[schemars(schema_with = "size_schema")]
    pub network_memory: Option<ByteSize>,
    /// How often retention removes records, in milliseconds; at least 1.
    pub retention_interval_ms: u64,
    /// How long the history of module state is kept for replays, unless a deployment sets its own `state_history`. Within
    /// this period, every value that a module sets takes disk space; older values are compacted to the latest.
    #[schemars(schema_with = "duration_schema")]
    pub state_history: Period,
    /// The time within which deleted, expired and superseded data leaves the disk or the bucket; at least 1s. Every half
    /// of it, the broker rewrites the files that have such data. `logmill clean` does that at once.
    #[schemars(schema_with = "duration_schema")]
    pub deletion_deadline: Period,
    /// The memory for the state of all modules; at least 1 KiB. State beyond it is read from a cache
    /// in the data directory. More memory makes modules with large state faster. If unset, it is 1/32
    /// of the memory of the machine or container, up to 2 GiB.
    #[schemars(schema_with = "size_schema")]
    pub state_cache_bytes: Option<ByteSize>,
    /// The memory for idempotency keys: 28 bytes for each key that a topic remembers, and for each
    /// claim; at least 1 KiB. One topic, deployment or token may use four fifths of what the others
    /// leave. Beyond that, its new keys are rejected or wait, and none is forgotten. If unset, it is
    /// 1/4 of the memory of the machine or container.
    #[schemars(schema_with = "size_schema")]
    pub key_memory: Option<ByteSize>,
    /// The memory for tracking records that are leased, parked or delayed, or that belong to
    /// aborted transactions; at least 1 KiB. The records themselves stay on disk. One topic,
    /// deployment or token may use four fifths of what the others leave. If unset, it is 1/16 of
    /// the memory of the machine or container.
    #[schemars(schema_with = "size_schema")]
    pub delivery_memory: Option<ByteSize>,
    /// The memory for the members of consumer groups; at least 1 KiB. One token may use four fifths
    /// of what the others leave. In addition, each shard keeps a quarter of this size for
    /// idempotent producers, and a quarter for transactional IDs. If unset, it is 256 MiB, clamped
    /// to between 1/64 and 1/32 of the memory of the machine or container.
    #[schemars(schema_with = "size_schema")]
    pub client_memory: Option<ByteSize>,
    /// A checkpoint of a module's state is written when the changes since the last one exceed both
    /// this and the size of the state; at least 1 KiB. A smaller value shortens restarts and
    /// failovers, but causes more writes.
    #[schemars(schema_with = "size_schema")]
    pub state_checkpoint_bytes: ByteSize,
    /// The size of a journal file, between 1 MiB and 1 GiB. The broker allocates at least three in
    /// advance. Larger files are created less often; smaller ones are removed sooner by retention.
    /// Memory use does not depend on it.
    #[schemars(schema_with = "size_schema")]
    pub journal_file_bytes: ByteSize,
    /// The disk space to keep free, between 64 MiB and 1 TiB. The cleaner needs it on a full disk,
    /// since it rewrites before it removes. With less than this plus a journal file, the broker
    /// rejects records until there is space.
    #[schemars(schema_with = "size_schema")]
    pub reserve_bytes: ByteSize,
    /// The maximum size of a segment, which the cleaner creates from journal files; between 1 MiB
    /// and 1 GiB. Larger segments mean fewer files, but need that much free disk space while they
    /// are written.
    #[schemars(schema_with = "size_schema")]
    pub segment_bytes: ByteSize,
    /// The cleaner's I/O rate limit in bytes per second; at least 1 MiB. The cleaner exceeds it
    /// when it falls behind. A lower rate leaves more disk bandwidth for clients, but reclaims
    /// space later.
    #[schemars(schema_with = "size_schema")]
    pub cleaner_bytes_per_second: ByteSize,
    /// The rate at which the scrubber checks full files for corruption, in bytes per second; 0
    /// disables it, otherwise at least 64 KiB. It waits an hour after each pass. A lower rate
    /// leaves more disk bandwidth for clients, but finds corruption later.
    #[schemars(schema_with = "size_schema")]
    pub scrub_bytes_per_second: ByteSize,
}

impl Config {
    /// The default settings for a broker with this data directory.
    #[must_use]
    pub fn new(data: PathBuf) -> Self {
        Self::with_ports(data, |standard| standard)
    }

    /// The default settings, but with every listener on a free loopback port.
    #[must_use]
    pub fn with_free_ports(data: PathBuf) -> Self {
        Self { free_ports: true, ..Self::with_ports(data, |_| 0) }
    }

    /// The default settings, with every listener on loopback. `port` maps a listener's standard
    /// port to the one to use; 0 chooses a free port.
    #[must_use]
    pub fn with_ports(data: PathBuf, port: impl Fn(u16) -> u16) -> Self {
        // Every listener's default address must come from here, so that `free_ports` covers it.
        let address = |standard| SocketAddr::from((Ipv4Addr::LOCALHOST, port(standard)));
        Self {
            data,
            free_ports: false,
            listen: address(7460),
            http: address(7461),
            console: None,
            http_behind_proxy: false,
            http_tunnel: None,
            allow_plaintext: false,
            kafka: ListenAddress::At(address(7462)),
            kafka_advertise: None,
            amqp: ListenAddress::Off,
            pubsub: ListenAddress::Off,
            redis: ListenAddress::Off,
            advertise: None,
            otlp: None,
            egress_proxy: None,
            store: None,
            store_write_interval_ms: None,
            shards: None,
            restore_from: None,
            backup_to: None,
            backup_every: Period(BackupOptions::EVERY),
            backup_keep: None,
            upgrade_format: false,
            create_topics: true,
            default_partitions: 1,
            tls_cert: None,
            tls_key: None,
            token_file: None,
            secrets_key: None,
            connections_max: None,
            network_memory: None,
            retention_interval_ms: 1000,
            state_history: Period(Duration::from_hours(7 * 24)),
            deletion_deadline: Period(logmill_engine::Options::DELETION_DEADLINE),
            state_cache_bytes: None,
            key_memory: None,
            delivery_memory: None,
            client_memory: None,
            state_checkpoint_bytes: ByteSize::b(StateBudget::CHECKPOINT_BYTES),
            journal_file_bytes: ByteSize::mib(128),
            reserve_bytes: ByteSize::mib(128),
            segment_bytes: ByteSize::mib(512),
            cleaner_bytes_per_second: ByteSize::mib(64),
            scrub_bytes_per_second: ByteSize::mib(8),
        }
    }

    /// The JSON Schema of the TOML file, with the default of each setting that has one.
    #[must_use]
    pub fn json_schema() -> serde_json::Value {
        let mut schema = SchemaGenerator::default().into_root_schema_for::<Self>().to_value();
        let defaults = serde_json::json!(Self::new(PathBuf::new()));
        for (key, default) in defaults.as_object().into_iter().flatten() {
            if key != "data" && !default.is_null() {
                schema["properties"][key]["default"] = default.clone();
            }
        }
        schema["required"] = serde_json::json!(["data"]);
        schema
    }

    /// The paths of the operator's certificate chain and of its key, or `None` if the server
    /// creates a certificate itself.
    pub(crate) fn certificate(&self) -> Option<(&Path, &Path)> {
        self.tls_cert.as_deref().zip(self.tls_key.as_deref())
    }

    /// The parsed `egress_proxy`.
    pub(crate) fn proxy(&self) -> Result<Option<Proxy>, Error> {
        self.egress_proxy.as_deref().map(Proxy::parse).transpose()
    }

    fn check_otlp(&self) -> Result<(), Error> {
        let is_http = |url: &String| url.starts_with("http://") || url.starts_with("https://");
        if self.otlp.as_ref().is_none_or(is_http) {
            return Ok(());
        }
        let text = "otlp must be the HTTP URL of a collector, such as http://127.0.0.1:4318";
        Err(Error::Config(text.to_owned()))
    }

    fn check_default_partitions(&self) -> Result<(), Error> {
        if (1..=PARTITIONS_MAX).contains(&self.default_partitions) {
            return Ok(());
        }
        Err(Error::Config(format!("default_partitions must be from 1 to {PARTITIONS_MAX}")))
    }

    /// Fails if other machines can reach a listener, unless the operator has provided tokens and a
    /// certificate. For a TCP listener, `allow_plaintext` replaces the certificate.
    fn check_public_listeners(&self) -> Result<(), Error> {
        self.check_listener(self.listen, Transport::Quic)?;
        for listener in LISTENERS {
            if let Some(address) = (listener.address)(self).address() {
                self.check_listener(address, Transport::Tcp)?;
            }
        }
        Ok(())
    }

    fn check_listener(&self, address: SocketAddr, transport: Transport) -> Result<(), Error> {
        if address.ip().is_loopback() {
            return Ok(());
        }
        let is_tcp = transport == Transport::Tcp;
        let lacks_tls = self.certificate().is_none() && !(is_tcp && self.allow_plaintext);
        let mut missing = Vec::new();
        if lacks_tls {
            missing.push("--tls-cert FILE --tls-key FILE");
        }
        if self.token_file.is_none() {
            missing.push("--token-file FILE");
        }
        if missing.is_empty() {
            return Ok(());
        }

        let missing = missing.join(" ");
        let alternative = if lacks_tls && is_tcp {
            "; on a private network, --allow-plaintext replaces the certificate"
        } else {
            ""
        };
        Err(Error::Config(format!(
            "cannot listen on {address}: other machines can reach it; add {missing}, or listen on 127.0.0.1{alternative}"
        )))
    }

    /// Returns the repository of the scheduled backups, if there is a schedule.
    ///
    /// # Errors
    /// [`Error::Config`] if a setting for backups is invalid.
    pub fn backup_location(&self) -> Result<Option<Location>, Error> {
        if self.backup_every.0 < Duration::from_secs(1) {
            return Err(Error::Config(
                "backup_every is too small; set it to 1s or more".to_owned(),
            ));
        }
        match &self.backup_to {
            Some(to) => Location::parse(to)
                .map(Some)
                .map_err(|error| Error::Config(format!("backup_to: {error}"))),
            None if self.backup_keep.is_some() => Err(Error::Config(
                "backup_keep applies only to scheduled backups; also set backup_to".to_owned(),
            )),
            None => Ok(None),
        }
    }

    /// Checks the settings that apply only to a cluster.
    fn check_store(&self) -> Result<(), Error> {
        let text = match (&self.store, self.store_write_interval_ms) {
            (Some(_), _) if self.advertise.is_none() && self.listen.ip().is_unspecified() => {
                "a cluster broker that listens on all addresses must advertise a host; add --advertise HOST"
            }
            (None, Some(_)) => "store_write_interval_ms applies only to a cluster; also set store",
            (_, Some(1001..)) => "store_write_interval_ms is too large; set it to 1000 or less",
            (None, _) if self.shards.is_some() => {
                "shards applies only to a cluster; also set store"
            }
            _ if self.shards.is_some_and(|shards| !(1..=SHARDS_MAX).contains(&shards)) => {
                return Err(Error::Config(format!("shards must be from 1 to {SHARDS_MAX}")));
            }
            _ => return Ok(()),
        };
        Err(Error::Config(text.to_owned()))
    }

    /// The memory for the state of all modules: `state_cache_bytes`, or else the default for this
    /// machine.
    pub fn state_cache(&self) -> ByteSize {
        self.state_cache_bytes.unwrap_or_else(|| ByteSize::b(StateBudget::default_memory_bytes()))
    }

    /// The size of a memory budget: its setting, or else the default for this machine.
    pub fn budget(&self, kind: BudgetKind) -> ByteSize {
        let configured = match kind {
            BudgetKind::Keys => self.key_memory,
            BudgetKind::Delivery => self.delivery_memory,
            BudgetKind::Clients => self.client_memory,
        };
        configured.unwrap_or_else(|| ByteSize::b(Budgets::default_bytes(kind)))
    }

    /// The memory for data in flight to and from clients: `network_memory`, or else the default for
    /// this machine.
    fn network_bytes(&self) -> ByteSize {
        self.network_memory.unwrap_or_else(|| ByteSize::b(MemoryUse::Network.default_bytes()))
    }

    /// Half of the network memory, in bytes. One half is for batches that wait to become durable,
    /// and the other for QUIC's flow-control windows.
    pub(crate) fn half_memory(&self) -> usize {
        usize::try_from(self.network_bytes().as_u64() / 2).unwrap_or(usize::MAX)
    }
}

/// The transport protocol of a listener. QUIC always needs a certificate.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Transport {
    Quic,
    Tcp,
}

/// The JSON Schema of a size: a number of bytes, or a string with a unit.
fn size_schema(_: &mut SchemaGenerator) -> Schema {
    schemars::json_schema!({"type": ["integer", "string"], "format": "size"})
}

/// The JSON Schema of a retention: a count, or a duration with a unit.
fn retention_schema(_: &mut SchemaGenerator) -> Schema {
    schemars::json_schema!({"type": ["integer", "string"]})
}

fn duration_schema(_: &mut SchemaGenerator) -> Schema {
    schemars::json_schema!({"type": "string", "format": "duration"})
}

/// A duration that is written with a unit, such as `36h` or `7d`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[derive(SerializeDisplay, DeserializeFromStr)]
#[display("{}", format_duration(as_ms(*_0)))]
pub struct Period(pub Duration);

impl FromStr for Period {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let ms = parse_duration(text).ok_or("expected a duration such as 36h or 7d")?;
        Ok(Self(Duration::from_millis(ms)))
    }
}

/// The address of a listener that can be disabled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[derive(SerializeDisplay, DeserializeFromStr)]
pub enum ListenAddress {
    /// The listener is disabled.
    #[display("off")]
    Off,
    /// The listener accepts connections on this address.
    At(SocketAddr),
}

impl ListenAddress {
    pub(crate) fn address(self) -> Option<SocketAddr> {
        if let Self::At(address) = self { Some(address) } else { None }
    }
}

impl FromStr for ListenAddress {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        match text {
            "off" => Ok(Self::Off),
            _ => text.parse().map(Self::At).map_err(|_| {
                Error::Config(format!(
                    "invalid address {text:?}; use IP:PORT, such as 127.0.0.1:7462, or off"
                ))
            }),
        }
    }
}

/// A validated [`Config`].
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Deref)]
pub struct Settings(Config);

impl Settings {
    /// Loads and checks the settings. The defaults are overridden by the TOML `file`, then by
    /// `environment`, then by `flags`.
    ///
    /// `environment` holds pairs of name and value, of which only names that begin with `LOGMILL_`
    /// count. The fields of `flags` are named like those of [`Config`], and are `None` for an
    /// absent flag.
    ///
    /// # Errors
    /// [`Error::Config`] if a setting is invalid; [`Error::File`] if the TOML file cannot be read.
    pub fn load(
        file: Option<&Path>,
        environment: impl IntoIterator<Item = (String, String)>,
        flags: &impl Serialize,
    ) -> Result<Self, Error> {
        let mut figment = Figment::new();
        if let Some(path) = file {
            // Figment would treat a missing file as an empty one.
            let failed = |cause| Error::file("read", path, cause);
            // A pipe can be read only once, so its encoding is not checked here.
            if std::fs::metadata(path).map_err(failed)?.is_file() {
                std::fs::read(path).and_then(logmill_model::decode_text).map_err(failed)?;
            }
            figment = figment.merge(Toml::file_exact(path));
        }
        let figment = figment
            .merge(Environment::new(environment))
            .merge(Serialized::defaults(present(flags)?));

        // `free_ports` changes the defaults of other settings, so it is read first. An invalid
        // value is reported below, like that of any other setting.
        let defaults = match figment.extract_inner("free_ports") {
            Ok(true) => Config::with_free_ports(PathBuf::new()),
            Ok(false) | Err(_) => Config::new(PathBuf::new()),
        };
        let mut defaults = present(&defaults)?;
        defaults.remove("data");
        let figment = figment.join(Serialized::defaults(defaults));
        let config = figment.extract().map_err(Error::config)?;
        Self::check(config)
    }

    /// Validates a [`Config`] that is already complete.
    ///
    /// # Errors
    /// [`Error::Config`], which names the first invalid setting.
    pub fn check(config: Config) -> Result<Self, Error> {
        let missing = match (&config.tls_cert, &config.tls_key) {
            (None, Some(_)) => Some(("tls_cert", "--tls-cert")),
            (Some(_), None) => Some(("tls_key", "--tls-key")),
            _ => None,
        };
        if let Some((key, flag)) = missing {
            return Err(Error::Config(format!(
                "TLS requires both a certificate chain and a key; also set {key} ({flag} FILE)"
            )));
        }
        if config.kafka_advertise.as_deref().is_some_and(|address| split_host(address).is_none()) {
            let text = "kafka_advertise must be HOST:PORT, such as broker.example:9092";
            return Err(Error::Config(text.to_owned()));
        }

        config.check_otlp()?;
        config.check_default_partitions()?;
        config.proxy()?;
        config.check_store()?;
        config.backup_location()?;
        config.check_public_listeners()?;

        let too_small = |key: &str, min: &dyn Display| {
            Err(Error::Config(format!("{key} is too small; set it to {min} or more")))
        };
        if config.connections_max == Some(0) {
            return too_small("connections_max", &1);
        }
        if config.retention_interval_ms == 0 {
            return too_small("retention_interval_ms", &1);
        }
        if config.deletion_deadline.0 < Duration::from_secs(1) {
            return too_small("deletion_deadline", &"1s");
        }

        let min = ByteSize::b(2 * limits::PRODUCE_CLIENT_BYTES_MAX as u64);
        let max = ByteSize::b(u64::MAX);
        let budget_range = SizeRange { min: limits::BUDGET_BYTES_MIN, max };
        let budgets =
            BudgetKind::ALL.map(|kind| (kind.as_str(), config.budget(kind), budget_range));
        // A rate of 0 turns the scrubber off, and is allowed although it is below the minimum.
        let scrubber = config.scrub_bytes_per_second;
        let scrubber = if scrubber.as_u64() == 0 { limits::SCRUBBER_PACE.min } else { scrubber };
        let sizes = [
            ("network_memory", config.network_bytes(), SizeRange { min, max }),
            ("state_cache_bytes", config.state_cache(), limits::STATE_BYTES),
            ("state_checkpoint_bytes", config.state_checkpoint_bytes, limits::STATE_BYTES),
            ("journal_file_bytes", config.journal_file_bytes, limits::JOURNAL_FILE_BYTES),
            ("reserve_bytes", config.reserve_bytes, limits::RESERVE_BYTES),
            ("segment_bytes", config.segment_bytes, limits::SEGMENT_BYTES),
            ("cleaner_bytes_per_second", config.cleaner_bytes_per_second, limits::CLEANER_PACE),
            ("scrub_bytes_per_second", scrubber, limits::SCRUBBER_PACE),
        ];
        for (key, value, SizeRange { min, max }) in sizes.into_iter().chain(budgets) {
            if value < min {
                return too_small(key, &min);
            }
            if value > max {
                let text = format!("{key} is too large; set it to {max} or less");
                return Err(Error::Config(text));
            }
        }
        Ok(Self(config))
    }
}

/// Serializes a struct to a map of its fields by name, without the fields that are `None`.
fn present(values: &impl Serialize) -> Result<Dict, Error> {
    let values = Value::serialize(values).map_err(Error::config)?;
    let mut values = values.into_dict().unwrap_or_default();
    values.retain(|_, value| !matches!(value, Value::Empty(..)));
    Ok(values)
}

#[cfg(test)]
mod tests;
