//! IDs, offsets and timestamps, each as its own type.
//!
//! The *catalog* is the internal topic `_catalog`, which holds the definitions of topics and
//! deployments. Their IDs derive from the offsets of the catalog records that created them. An
//! *internal topic* stores the broker's own state.

use std::fmt;

use derive_more::Display;
use serde::{Deserialize, Serialize};
use serde_with::{DeserializeFromStr, SerializeDisplay};

use crate::Error;

/// Defines a wrapper of a `u64` that counts upward, and is serialized as a plain number.
macro_rules! quantity {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        #[derive(Display, Serialize, Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub u64);

        impl $name {
            /// The zero value.
            pub const ZERO: Self = Self(0);

            /// Returns the sum of this value and `n`, or `None` if it overflows a `u64`.
            #[must_use]
            pub fn checked_add(self, n: u64) -> Option<Self> {
                self.0.checked_add(n).map(Self)
            }

            /// Returns this value plus one.
            ///
            /// # Panics
            /// If the value is 2⁶⁴ − 1. At a million per second, reaching it takes half a million
            /// years.
            #[must_use]
            pub fn next(self) -> Self {
                Self(self.0.checked_add(1).expect("u64 counter overflowed"))
            }
        }
    };
}

quantity! {
    /// The position of a record in its partition, starting at 0. Offsets are never reused.
    Offset
}
quantity! {
    /// A commit sequence number (CSN): the position of a commit in the log. It starts at 1 and has
    /// no gaps.
    Csn
}
quantity! {
    /// Identifies the start of the broker after which a log entry was written. It increases by one
    /// with each start.
    Epoch
}
quantity! {
    /// A point in time, in milliseconds since the Unix epoch.
    Timestamp
}

impl Offset {
    /// Returns the number of offsets in `self..end`, which is 0 if `end` is before `self`.
    pub fn distance_to(self, end: Self) -> u64 {
        end.0.saturating_sub(self.0)
    }
}

impl Timestamp {
    /// Returns the time `ms` milliseconds later. Saturates at the largest timestamp.
    #[must_use]
    pub fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }

    /// Returns the time `ms` milliseconds earlier. Saturates at the Unix epoch.
    #[must_use]
    pub fn minus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_sub(ms))
    }

    /// Returns the milliseconds from this time to `later`, or 0 if `later` is earlier.
    pub fn ms_until(self, later: Self) -> u64 {
        later.0.saturating_sub(self.0)
    }
}

/// The ID of a topic: the offset of the catalog record that created the topic, plus
/// [`TopicId::FIRST_USER`]. Lower IDs belong to internal topics.
///
/// The ID is known before the commit that creates the topic, because that commit requires the
/// catalog to end at a certain offset. IDs are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TopicId(pub u64);

/// Defines the constants and lookups for the IDs and partitions of internal topics, from the table
/// in `internal/topics.rs`.
macro_rules! ids {
    (
        broker { $($(#[$doc:meta])* $id:literal $ID:ident $name:literal $view:ident: $View:ident,)* }
        consumer { $($(#[$own_doc:meta])* $own_id:literal $OWN:ident $own_name:literal $of:ident compacted: $compacted:literal,)* }
        log { $($(#[$log_doc:meta])* $log_id:literal $LOG:ident $log_name:literal,)* }
    ) => {
        impl TopicId {
            $($(#[$doc])* pub const $ID: Self = Self($id);)*
            $($(#[$own_doc])* pub const $OWN: Self = Self($own_id);)*
            $($(#[$log_doc])* pub const $LOG: Self = Self($log_id);)*

            /// The names of internal topics.
            pub(crate) const INTERNAL_NAMES: &[&str] = &[$($name,)* $($own_name,)* $($log_name,)*];

            /// Returns the name of an internal topic, or `None` for a user's topic.
            pub(crate) fn internal_name(self) -> Option<&'static str> {
                match self.0 {
                    $($id => Some($name),)*
                    $($own_id => Some($own_name),)*
                    $($log_id => Some($log_name),)*
                    _ => None,
                }
            }

            /// Returns whether this is an internal topic with a partition for each consumer
            /// deployment.
            pub fn is_per_consumer(self) -> bool {
                matches!(self, $(Self::$OWN)|*)
            }

            /// Returns whether this is an internal topic that keeps only the newest record of each
            /// key.
            pub fn is_compacted(self) -> bool {
                match self {
                    $(Self::$OWN => $compacted,)*
                    $(Self::$LOG => false,)*
                    _ => self.is_internal(),
                }
            }
        }

        impl PartitionId {
            $(#[doc = concat!("The only partition of `", $name, "`.")]
            pub const $ID: Self = Self::new(TopicId::$ID, 0);)*
            $(#[doc = concat!("The only partition of `", $log_name, "`.")]
            pub const $LOG: Self = Self::new(TopicId::$LOG, 0);)*

            /// The partitions of internal topics that always exist, in the order in which recovery
            /// reads them.
            pub const INTERNAL: &[Self] = &[$(Self::$ID,)* $(Self::$LOG,)*];

            $(#[doc = concat!("Returns the partition of `", $own_name, "` that belongs to a deployment, or `None` if its ID exceeds 32 bits.")]
            pub fn $of(deployment: DeploymentId) -> Option<Self> {
                Some(Self::new(TopicId::$OWN, u32::try_from(deployment.0).ok()?))
            })*

            /// Iterates over the partitions of internal topics that belong to a consumer
            /// deployment.
            pub(crate) fn for_consumer(deployment: DeploymentId) -> impl Iterator<Item = Self> {
                [$(Self::$of(deployment)),*].into_iter().flatten()
            }
        }
    };
}
crate::internal_topics!(ids);

impl TopicId {
    /// The lowest ID that a user's topic can have. Lower IDs are reserved for internal topics.
    pub const FIRST_USER: u64 = 32;

    /// Returns whether this is one of the broker's internal topics.
    pub fn is_internal(self) -> bool {
        self.0 < Self::FIRST_USER
    }
}

/// Displays an internal topic by its name, and a user's topic as `t` and its ID.
impl fmt::Display for TopicId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.internal_name() {
            Some(name) => f.write_str(name),
            None => write!(f, "t{}", self.0),
        }
    }
}

/// Identifies one partition of one topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
#[display("{topic}/{index}")]
pub struct PartitionId {
    /// The ID of the topic that the partition belongs to.
    pub topic: TopicId,
    /// The partition's number in its topic, starting at 0.
    pub index: u32,
}

crate::serialize_as_array!(PartitionId [topic, index]);

impl PartitionId {
    /// Returns the offset of the catalog record that created the topic or deployment to which this
    /// partition belongs. Returns `None` for the internal partitions that always exist.
    pub fn created_at(self) -> Option<Offset> {
        if self.topic.is_per_consumer() {
            return Some(Offset(self.index.into()));
        }
        self.topic.0.checked_sub(TopicId::FIRST_USER).map(Offset)
    }

    /// Returns the partition of `_keys` that holds the idempotency keys of a topic, or `None` for
    /// an internal topic. As for a deployment, its number is the offset of the catalog record that
    /// created the topic.
    pub fn keys_of_topic(topic: TopicId) -> Option<Self> {
        Self::keys_of(DeploymentId(topic.0.checked_sub(TopicId::FIRST_USER)?))
    }

    /// Returns the partition of `_claims` that holds the explicit idempotency keys of a topic, or
    /// `None` for an internal topic. It has the same number as the topic's partition of `_keys`.
    pub fn claims_of_topic(topic: TopicId) -> Option<Self> {
        Self::claims_of(DeploymentId(topic.0.checked_sub(TopicId::FIRST_USER)?))
    }

    /// Returns the ID of partition `index` of `topic`.
    pub const fn new(topic: TopicId, index: u32) -> Self {
        Self { topic, index }
    }
}

/// The ID of a deployment: the offset of the catalog record that created it. IDs are never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[derive(Display)]
#[serde(transparent)]
#[display("d{_0}")]
pub struct DeploymentId(pub u64);

impl DeploymentId {
    /// The bit that is set in the IDs that [`forwarder`](Self::forwarder) returns.
    const FORWARDER: u64 = 1 << 63;

    /// Iterates over the deployment's partitions of `_claims` and `_keys`, which store its claims.
    pub fn claim_partitions(self) -> impl Iterator<Item = PartitionId> {
        PartitionId::claims_of(self).into_iter().chain(PartitionId::keys_of(self))
    }

    /// Returns the pseudo-deployment that owns the cursors with which a shard tracks the records of
    /// `topic` that `shard` forwards to it. No real deployment has such an ID.
    pub fn forwarder(shard: ShardId, topic: TopicId) -> Self {
        Self(Self::FORWARDER | u64::from(shard.0) << 47 | topic.0)
    }

    /// Returns whether this is the ID of a [forwarder](Self::forwarder), rather than of a real
    /// deployment.
    pub fn is_forwarder(self) -> bool {
        self.0 >= Self::FORWARDER
    }
}

/// Identifies a *lane*: one deployment on one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[derive(Display)]
#[display("{deployment}@{source}")]
pub struct LaneId {
    /// The deployment that the lane belongs to.
    pub deployment: DeploymentId,
    /// The partition that the lane consumes.
    pub source: PartitionId,
}

/// The number of a *shard*: one of the logs of a cluster, which has a single owner. A standalone
/// broker has only shard 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[derive(Display)]
#[serde(transparent)]
pub struct ShardId(pub u16);

impl ShardId {
    /// The *controller shard*, which always exists. It commits all definitions, and stores consumer
    /// groups, tokens and modules.
    pub const CONTROLLER: Self = Self(0);
}

/// Defines an ID of `$bytes` bytes whose text form is hexadecimal. The parse error is the variant
/// of [`Error`] with the same name.
macro_rules! hex_id {
    ($(#[$doc:meta])* $name:ident $bytes:literal) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(derive_more::Debug, Display, SerializeDisplay, DeserializeFromStr)]
        #[debug("{}({})", stringify!($name), hex::encode(self.0))]
        #[display("{}", hex::encode(self.0))]
        pub struct $name(pub [u8; $bytes]);

        impl std::str::FromStr for $name {
            type Err = Error;

            fn from_str(text: &str) -> Result<Self, Error> {
                let bytes = hex::FromHex::from_hex(text);
                bytes.map(Self).map_err(|_| Error::$name(text.to_owned()))
            }
        }
    };
}

hex_id! {
    /// The ID of a cluster: 128 random bits, created with the data directory.
    ClusterId 16
}
hex_id! {
    /// The SHA-256 of a WebAssembly module, which identifies it. Its text form has 64 hexadecimal
    /// digits.
    ModuleDigest 32
}
