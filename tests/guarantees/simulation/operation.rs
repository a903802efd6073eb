//! The operations of a run, and their text: one JSON value per line.
//!
//! Every list is valid, so that any part of a failing one can be left out: an operation on something
//! that does not exist does nothing.

use logmill_model::{
    ForeignName, IdempotencyScope, PlacementRequest, ShardId, TopicLabels, TopicName, is_default,
};
use serde::{Deserialize, Serialize};

/// The number of topics, `t0` and so on. Records only move to topics with higher numbers.
pub(crate) const TOPICS: usize = 4;

// Time advances in multiples of 100 ms, and these are none, so nothing happens exactly at a deadline.
pub(crate) const DEDUPE_MS: u64 = 10_050;
pub(crate) const TTL_MS: u64 = 6_050;
pub(crate) const QUEUE_TTL_MS: u64 = 4_050;
pub(crate) const RECORD_TTL_MS: u64 = 2_050;
pub(crate) const RETENTION_MS: u64 = 12_050;
pub(crate) const DELAY_MS: u64 = 3_050;
pub(crate) const BACKOFF_MS: u64 = 1_050;
pub(crate) const LEASE_MS: u64 = 2_050;
pub(crate) const CLAIM_MS: u64 = 20_050;
pub(crate) const CRON_MS: u64 = 10_000;
pub(crate) const GRACE_MS: u64 = 1_050;
pub(crate) const IDLE_MS: u64 = 5_050;
pub(crate) const EXPIRES_MS: u64 = 12_050;

/// The number of keys that a lane's state can have under the tight limit.
pub(crate) const STATE_KEYS: usize = 2;

/// The expression of a queue or binding that selects. It can be decided for any value, JSON or not.
pub(crate) const CONDITION: &str = "key < 'd' || value == null";

/// The filter policy of a binding, for the value. It matches no value that is not JSON.
pub(crate) const FILTER_POLICY: &str = r#"{"price":[{"numeric":[">",400]}],"count":[2]}"#;

/// The worker whose leases belong to a session.
pub(crate) const SESSION_WORKER: u32 = 2;

/// The constant header of a binding.
pub(crate) const VIA_HEADER: &str = "via";

/// The names that the clients of other protocols give the topics. Two differ only in their kind, and the last
/// one needs a hash.
const FOREIGN_TOPICS: [ForeignName<'static>; TOPICS] = [
    ForeignName::Exchange("celery"),
    ForeignName::Queue("celery"),
    ForeignName::Topic("orders:new.dlq"),
    ForeignName::Queue("заказы, которые не удалось обработать"),
];
/// The namespace of all foreign names.
pub(crate) const NAMESPACE: &str = "/shop";

/// One step of a client, an operator or the environment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Operation {
    /// Runs the list on a cluster, or with other topics. It does nothing unless it comes first.
    Shards(Layout),
    Produce {
        topic: usize,
        records: Vec<Input>,
    },
    Delay {
        topic: usize,
        record: Input,
    },
    /// Cancels the oldest delayed record of a client.
    Cancel,
    /// Creates the topic's cron entry, or deletes it for `None`.
    Cron {
        topic: usize,
        record: Option<Input>,
    },
    Alter {
        topic: usize,
        policy: Policy,
    },
    AddPartition {
        topic: usize,
    },
    /// Deletes a topic and creates it again.
    Recreate {
        topic: usize,
    },
    /// Reads a few records as a group, and commits.
    Consume {
        topic: usize,
    },
    /// Commits the end of each partition as the group.
    CatchUp {
        topic: usize,
    },
    Create {
        name: String,
        spec: Spec,
    },
    /// Deploys the next revision; rotates the secret of a webhook.
    Deploy {
        name: String,
    },
    Rollback {
        name: String,
    },
    Pause {
        name: String,
    },
    /// Resumes, and skips records that retention has removed.
    Resume {
        name: String,
    },
    Delete {
        name: String,
    },
    Seek {
        name: String,
        to: Target,
    },
    /// Sets a state limit that fits [`STATE_KEYS`] keys, or lifts it.
    LimitState {
        name: String,
        tight: bool,
    },
    Receive {
        name: String,
        max: u32,
        #[serde(default, skip_serializing_if = "is_default")]
        worker: u32,
        #[serde(default, skip_serializing_if = "is_default")]
        key_runs: bool,
    },
    /// Receives in the queue's session until that has `credit` unsettled records. Opens one if there is none.
    Deliver {
        name: String,
        credit: u32,
    },
    CloseSession {
        name: String,
    },
    /// Lists leases as an operator, and releases them.
    Release {
        name: String,
        only: Leases,
    },
    /// Settles a lease, counted from the newest. Unless it may be `late`, only current leases count.
    Settle {
        name: String,
        lease: usize,
        late: bool,
        answer: Answer,
    },
    /// Acks all current leases.
    AckAll {
        name: String,
    },
    /// Redrives an open dead letter, counted from the oldest.
    Redrive {
        name: String,
        letter: usize,
    },
    Edit {
        name: String,
        letter: usize,
        value: String,
    },
    /// Replays all records of a consumer as a dry run.
    Replay {
        name: String,
    },
    /// Repairs a consumer from its first record, without emitting.
    Repair {
        name: String,
    },
    /// Sends an operation as `logmill apply` would, if it [has that form](Self::is_declarative). What it
    /// creates has an owner. It replaces a cron entry in place, and the settings of a webhook but not its
    /// secret. A deployment keeps its pause, and loses its state limit.
    Apply(Box<Self>),
    Stream(StreamOperation),
    /// Restarts with so little memory for module state that it goes to the cache, and has checkpoints.
    Spill,
    /// Deletes the cache of module state before the next start.
    DeleteCache,
    Receiver(Health),
    Advance {
        ms: u64,
    },
    /// Gives the cleaner a reason to rewrite files, which compacts them.
    Clean,
    Backup,
    Restore,
    /// Shuts down and starts again, one shard after another.
    Restart,
    /// Kills a shard during the next operation, at this change of its disk or soon after the operation.
    Crash {
        at: u64,
        power_cut: bool,
        #[serde(default, skip_serializing_if = "is_default")]
        shard: u16,
    },
}

impl Operation {
    /// Whether [`Apply`](Self::Apply) sends it differently.
    pub(crate) fn is_declarative(&self) -> bool {
        matches!(
            self,
            Self::Cron { record: Some(_), .. }
                | Self::Alter { .. }
                | Self::AddPartition { .. }
                | Self::Recreate { .. }
                | Self::Create { .. }
                | Self::Deploy { .. }
        )
    }
}

/// The shards of a run, and the topics that each has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Layout {
    /// With 1, the broker is standalone.
    pub(crate) shards: u16,
    pub(crate) topics: [Place; TOPICS],
    /// The sources and dead letters of the stream module. Its other topics are in the controller shard.
    pub(crate) streams: Place,
    /// The seed by which requests with forwarded records fail, if they do.
    pub(crate) link_faults: Option<u64>,
    /// Whether the topics have foreign names instead of `t0` and so on. Reports still use those.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) foreign_names: bool,
    /// The topics that store no records. They never have another policy, nor a group.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) route_only: [bool; TOPICS],
    /// The scope of all dedupe windows and claims.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) scope: IdempotencyScope,
}

/// Where the partitions of a topic are, and so the lanes of the deployments on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Place {
    /// Not spread, with this shard offset.
    In(u16),
    /// Over all shards, from this offset on.
    Spread(u16),
}

impl Place {
    pub(crate) const FIRST: Self = Self::In(0);

    /// The shard of partition 0.
    pub(crate) fn home(self) -> ShardId {
        let (Self::In(offset) | Self::Spread(offset)) = self;
        ShardId(offset)
    }

    pub(crate) fn is_spread(self) -> bool {
        matches!(self, Self::Spread(_))
    }

    pub(crate) fn shard_of(self, partition: u32, shards: u16) -> ShardId {
        match self {
            Self::In(offset) => ShardId(offset % shards),
            Self::Spread(offset) => ShardId((partition as u16 + offset) % shards),
        }
    }
}

impl From<Place> for PlacementRequest {
    fn from(place: Place) -> Self {
        Self { shard_offset: Some(place.home().0), spread: Some(place.is_spread()) }
    }
}

impl Default for Layout {
    fn default() -> Self {
        Self {
            shards: 1,
            topics: [Place::FIRST; TOPICS],
            streams: Place::FIRST,
            link_faults: None,
            foreign_names: false,
            route_only: [false; TOPICS],
            scope: IdempotencyScope::Topic,
        }
    }
}

impl Layout {
    pub(crate) fn is_per_key(self) -> bool {
        self.scope == IdempotencyScope::Key
    }

    pub(crate) fn topic_name(self, topic: usize) -> TopicName {
        match self.foreign_names {
            true => FOREIGN_TOPICS[topic].topic(NAMESPACE),
            false => format!("t{topic}").parse().unwrap(),
        }
    }

    /// A topic keeps its foreign name in a label.
    pub(crate) fn labels(self, topic: usize) -> TopicLabels {
        let label = || ("original".to_owned(), format!("{:?}", FOREIGN_TOPICS[topic]));
        TopicLabels(self.foreign_names.then(label).into_iter().collect())
    }

    pub(crate) fn is_cluster(self) -> bool {
        self.shards > 1
    }

    pub(crate) fn all_shards(self) -> Vec<ShardId> {
        self.shards_of(Place::Spread(0))
    }

    pub(crate) fn shards_of(self, place: Place) -> Vec<ShardId> {
        match place {
            Place::In(shard) => vec![ShardId(shard)],
            Place::Spread(_) => {
                (0..self.shards).map(|at| place.shard_of(at.into(), self.shards)).collect()
            }
        }
    }

    pub(crate) fn shard_of(self, topic: usize, partition: u32) -> ShardId {
        self.topics[topic].shard_of(partition, self.shards)
    }

    /// Whether a topic has the offset of a source, and a partition in each of its shards.
    pub(crate) fn takes_dead_letters(self, topic: usize, source: usize) -> bool {
        self.shards_of(self.topics[topic]).starts_with(&self.shards_of(self.topics[source]))
    }

    pub(crate) fn is_spread(self, topic: usize) -> bool {
        self.topics[topic].is_spread()
    }
}

/// An operation on the one stream module. A `side` is one of its two sources, 0 or 1.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StreamOperation {
    /// Creates the module and its topics.
    Create(StreamSpec),
    Produce {
        side: usize,
        records: Vec<StreamInput>,
    },
    /// Replaces a row of its table.
    Row {
        key: String,
    },
    /// Doubles the partitions of a source, once.
    Grow {
        side: usize,
    },
    /// Deploys the next revision.
    Deploy,
    Pause,
    Resume,
    /// Redrives an open dead letter, counted from the oldest.
    Redrive {
        letter: usize,
    },
    /// Replays everything as a dry run.
    Replay,
    /// Previews a repair of everything.
    Repair,
}

/// The settings of the stream module.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct StreamSpec {
    pub(crate) lanes: u32,
    /// Whether the order is by key. Otherwise it is by partition.
    pub(crate) by_key: bool,
    pub(crate) event_time: bool,
    /// Whether a partition without new records stops holding the watermark.
    pub(crate) idle: bool,
    /// Whether a second module reads its outputs, with its watermark. It needs `event_time`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) follower: bool,
}

/// A record for the stream module.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StreamInput {
    pub(crate) key: String,
    /// Its value after the ID, which `tests/guests/simulated-stream` describes.
    pub(crate) script: String,
    /// How far its event time is behind the clock.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) age_ms: u64,
}

/// A record of a client. `tests/guests/simulated` describes its value.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Input {
    pub(crate) key: String,
    pub(crate) value: String,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) idempotency_key: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) ttl: bool,
    /// Whether it has `ttl` and `deliver-at` as application data, like a record from Kafka or SQS.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) data: bool,
}

/// The rules of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Policy {
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) dedupe: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) ttl: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) dead_letter_expired: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) retention: bool,
    /// Whether the retention waits for deployments.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) waits: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) compact: bool,
    /// Whether a partition that has a record rejects more.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) full: bool,
    /// Whether records are removed once all readers have processed them. The group is always one of those, and
    /// commits only what the model has seen, so no record comes and goes between two snapshots.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) processed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Kind {
    Consumer,
    Queue,
    Webhook,
    Binding,
    Router,
}

impl Kind {
    pub(crate) fn has_lanes(self) -> bool {
        !matches!(self, Self::Binding | Self::Router)
    }
}

/// The settings of a deployment. Each kind ignores those that it does not have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Spec {
    pub(crate) kind: Kind,
    pub(crate) on: usize,
    pub(crate) to: usize,
    pub(crate) dlq: usize,
    pub(crate) attempts: u32,
    /// Whether the order is by key. Otherwise it is by partition, and a queue has none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) by_key: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) state: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) claims: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) http: bool,
    /// Whether the even revisions of a queue or binding have the [`CONDITION`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) selects: bool,
    /// Whether the even revisions of a binding have the [`FILTER_POLICY`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) filters: bool,
    /// Whether a binding copies the records that no binding of its source matches to `dlq`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) alternate: bool,
    /// Whether a binding sets the [`VIA_HEADER`] of its copies to its name.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) sets_header: bool,
    /// When a queue is deleted by the broker.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) lifetime: Option<Lifetime>,
    /// Whether a queue routes its failed records to `dlq`, as ordinary records. It begins at the end of its sources.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) routes: bool,
    /// Whether the records of a queue expire after [`QUEUE_TTL_MS`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) ttl: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Lifetime {
    /// It ends with its first session.
    AutoDelete,
    /// It ends once it was unused for [`EXPIRES_MS`].
    Expires,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Target {
    Earliest,
    Latest,
    /// This many milliseconds ago.
    Ago(u64),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    Ack,
    Retry,
    Reject,
    Release,
    Extend,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Leases {
    All,
    Worker(u32),
    /// Those that began at least this many milliseconds ago.
    MinAge(u64),
}

/// How the HTTP receiver responds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) enum Health {
    /// As the first verb of the body demands.
    #[default]
    Scripted,
    /// It refuses connections.
    Down,
    /// Always with 502.
    BadGateway,
    /// Always with 200.
    Healed,
}

pub(crate) fn print(operations: &[Operation]) -> String {
    operations.iter().map(|operation| serde_json::to_string(operation).unwrap() + "\n").collect()
}

/// Parses a list. Lines that begin with `#` are comments.
pub(crate) fn parse(text: &str) -> Vec<Operation> {
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    lines.map(|line| serde_json::from_str(line).expect(line)).collect()
}
