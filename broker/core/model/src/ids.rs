//! Ids and quantities as distinct types.

use std::fmt;

use derive_more::Display;
use serde::{Deserialize, Serialize};
use serde_with::{DeserializeFromStr, SerializeDisplay};

use crate::Error;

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

            /// `self + n`, or `None` past the end of u64.
            #[must_use]
            pub fn checked_add(self, n: u64) -> Option<Self> {
                self.0.checked_add(n).map(Self)
            }

            /// The next value.
            ///
            /// # Panics
            /// Past 2⁶⁴ − 1, which at a million a second takes half a million years.
            #[must_use]
            pub fn next(self) -> Self {
                Self(self.0.checked_add(1).expect("u64 counter overflowed"))
            }
        }
    };
}

quantity! {
    /// The position of a record in its partition, from 0. Never reused.
    Offset
}
quantity! {
    /// A commit sequence number, from 1 and without gaps.
    Csn
}
quantity! {
    /// The number of the broker's start that wrote an entry; each start adds one.
    Epoch
}
quantity! {
    /// Milliseconds since the Unix epoch.
    Timestamp
}

impl Offset {
    /// The number of offsets in `self..end`; 0 if `end` is before `self`.
    pub fn distance_to(self, end: Self) -> u64 {
        end.0.saturating_sub(self.0)
    }
}

impl Timestamp {
    /// Adds milliseconds, saturating.
    #[must_use]
    pub fn plus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_add(ms))
    }

    /// Subtracts milliseconds, saturating.
    #[must_use]
    pub fn minus_ms(self, ms: u64) -> Self {
        Self(self.0.saturating_sub(ms))
    }

    /// Milliseconds from `self` to `later`; 0 if `later` is earlier.
    pub fn ms_until(self, later: Self) -> u64 {
        later.0.saturating_sub(self.0)
    }
}

/// A topic id: the offset of the catalog record that created the topic, plus
/// [`TopicId::FIRST_USER`].
///
/// The id is known before the commit that creates the topic, because that commit expects a certain
/// end of the catalog. It is never reused. Lower ids belong to internal topics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct TopicId(pub u64);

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

            /// The name of an internal topic.
            pub(crate) fn internal_name(self) -> Option<&'static str> {
                match self.0 {
                    $($id => Some($name),)*
                    $($own_id => Some($own_name),)*
                    $($log_id => Some($log_name),)*
                    _ => None,
                }
            }

            /// Whether this is an internal topic with a partition for each consumer.
            pub fn is_per_consumer(self) -> bool {
                matches!(self, $(Self::$OWN)|*)
            }

            /// Whether an internal topic keeps only the newest record of each key.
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

            /// The partitions of internal topics that always exist, in recovery order.
            pub const INTERNAL: &[Self] = &[$(Self::$ID,)* $(Self::$LOG,)*];

            $(#[doc = concat!("The partition of `", $own_name, "` that belongs to a deployment; None beyond 2³² deployments.")]
            pub fn $of(deployment: DeploymentId) -> Option<Self> {
                Some(Self::new(TopicId::$OWN, u32::try_from(deployment.0).ok()?))
            })*

            /// The partitions of internal topics that belong to a consumer.
            pub(crate) fn for_consumer(deployment: DeploymentId) -> impl Iterator<Item = Self> {
                [$(Self::$of(deployment)),*].into_iter().flatten()
            }
        }
    };
}
crate::internal_topics!(ids);

impl TopicId {
    /// The first id of a user's topic.
    pub const FIRST_USER: u64 = 32;

    /// Whether this is one of the broker's internal topics.
    pub fn is_internal(self) -> bool {
        self.0 < Self::FIRST_USER
    }
}

/// Internal topics print their name, user topics their number.
impl fmt::Display for TopicId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.internal_name() {
            Some(name) => f.write_str(name),
            None => write!(f, "t{}", self.0),
        }
    }
}

/// One partition of one topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Display)]
#[display("{topic}/{index}")]
pub struct PartitionId {
    /// The topic.
    pub topic: TopicId,
    /// The partition's number in its topic, from 0.
    pub index: u32,
}

crate::serialize_as_array!(PartitionId [topic, index]);

impl PartitionId {
    /// The offset of the `_catalog` record that created it; None for partitions that always exist.
    pub fn created_at(self) -> Option<Offset> {
        if self.topic.is_per_consumer() {
            return Some(Offset(self.index.into()));
        }
        self.topic.0.checked_sub(TopicId::FIRST_USER).map(Offset)
    }

    /// The partition of `_keys` that belongs to a topic; None for an internal one. Like that of a deployment, it
    /// is numbered by the offset in `_catalog` that created its owner.
    pub fn keys_of_topic(topic: TopicId) -> Option<Self> {
        Self::keys_of(DeploymentId(topic.0.checked_sub(TopicId::FIRST_USER)?))
    }

    /// Partition `index` of `topic`.
    pub const fn new(topic: TopicId, index: u32) -> Self {
        Self { topic, index }
    }
}

/// A deployment id: the offset of the catalog record that created it. Never reused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[derive(Display)]
#[serde(transparent)]
#[display("d{_0}")]
pub struct DeploymentId(pub u64);

impl DeploymentId {
    const FORWARDER: u64 = 1 << 63;

    /// The owner of the cursors with which a shard tracks the forwarding queues of `topic` in `shard`. No deployment has such an ID.
    pub fn forwarder(shard: ShardId, topic: TopicId) -> Self {
        Self(Self::FORWARDER | u64::from(shard.0) << 47 | topic.0)
    }

    /// Whether it is the ID of a [forwarder](Self::forwarder).
    pub fn is_forwarder(self) -> bool {
        self.0 >= Self::FORWARDER
    }
}

/// One deployment on one partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[derive(Display)]
#[display("{deployment}@{source}")]
pub struct LaneId {
    /// The deployment.
    pub deployment: DeploymentId,
    /// The partition it consumes.
    pub source: PartitionId,
}

/// The shard that an entry belongs to; a standalone broker is shard 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
#[derive(Display)]
#[serde(transparent)]
pub struct ShardId(pub u16);

impl ShardId {
    /// The shard that always exists: it commits all definitions, and stores groups, tokens and modules.
    pub const CONTROLLER: Self = Self(0);
}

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
    /// A cluster id: 128 random bits, created with the data directory.
    ClusterId 16
}
hex_id! {
    /// A module's SHA-256, shown as 64 hexadecimal digits.
    ModuleDigest 32
}
