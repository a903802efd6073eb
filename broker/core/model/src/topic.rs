//! Topic policies: how long records are kept, and what happens when a partition is full.

use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::limits::{VALUE_BYTES_DEFAULT, VALUE_BYTES_MAX};
use crate::{DeploymentId, Error, IdempotencyScope, named_enum};

/// How long a route-only topic keeps the empty batches that stand for its records, in ms.
const ROUTE_ONLY_RETENTION_MS: u64 = 60_000;

/// A topic's policy. The default keeps everything.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TopicPolicy {
    /// Removes records that were appended longer ago than this, in ms. None: no limit.
    pub retention_time_ms: Option<u64>,
    /// The minimum size that each partition retains, in bytes of its batches. None: no limit.
    pub retention_bytes: Option<u64>,
    /// Whether to keep only the newest record of each key.
    pub compact: bool,
    /// Whether records only pass the topic's routers and bindings, and are not stored in it. They still
    /// take offsets.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub route_only: bool,
    /// The policy for a partition that reaches `retention_bytes`.
    pub on_full: OnFull,
    /// Whether to also remove the records that all deployments and consumer groups of the topic have
    /// processed. A topic without such readers keeps its records.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub remove_processed: bool,
    /// Whether producers may discard records. Only readers that opt in skip them, and they are removed once no
    /// earlier record is left and all readers have processed them.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub allow_discards: bool,
    /// Does not store a record if one with the same idempotency key was appended less than this
    /// long ago, in ms. None: no deduplication.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dedupe_window_ms: Option<u64>,
    /// Which records the dedupe window compares.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub dedupe_scope: IdempotencyScope,
    /// How long after their append records can be handled, in ms. None: no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// The policy for a record that expires before a consumer has handled it.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub on_expired: OnExpired,
    /// The largest value of a record that producers may send, in bytes, up to 16 MiB. None: 1 MiB. It does not
    /// apply to outputs, copies, dead letters and other records that the broker has already accepted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_record_bytes: Option<u64>,
    /// How a Kafka client configured compaction. It has no effect on the log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kafka_cleanup: Option<KafkaCleanup>,
}

/// When the broker deletes a topic without a request for that. It never does while anything else uses the topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopicLifetime {
    /// Never, unless it is an [auto-delete](crate::Exchange::auto_delete) exchange.
    #[default]
    Independent,
    /// With the deployment that has created it: a queue that has a lifetime, or a part of an HTTP subscription.
    OwnedBy(DeploymentId),
    /// With the client's queue of its name, which has created it or taken it over.
    Queue,
    /// With the last subscription to it. It has outlived or precedes a client's queue of its name, and the next one
    /// may take it over.
    Vacant,
    /// With the last deployment that refers to it, if it is empty.
    WhileReferenced,
    /// With the last deployment that uses it. A client has deleted it, but its subscriptions keep their messages.
    Draining,
}

impl TopicLifetime {
    /// Whether the topic exists for a client's queue of its name, which may be missing.
    pub fn is_for_queue(self) -> bool {
        matches!(self, Self::Queue | Self::Vacant)
    }
}

/// The part of Kafka's `cleanup.policy` that the other settings of a compacted topic cannot express.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KafkaCleanup {
    /// `compact`: the limits are stored and reported, but apply only once `delete` is added.
    Compact {
        /// `retention.ms`; None is unlimited.
        inactive_time_ms: Option<u64>,
        /// `retention.bytes`; None is unlimited.
        inactive_bytes: Option<u64>,
    },
    /// `compact,delete`: limits apply as soon as they are set.
    CompactAndDelete,
}

named_enum! {
    /// The policy for expired records.
    #[derive(Default)]
    OnExpired as "on-expired" {
        /// It is dropped, and counted.
        #[default]
        Drop = "drop",
        /// It becomes a dead letter.
        DeadLetter = "dead-letter",
    }
}

named_enum! {
    /// The policy for full partitions.
    #[derive(Default)]
    OnFull {
        /// Remove the oldest records.
        #[default]
        DropOldest = "drop-oldest",
        /// Reject new records until retention or a larger limit frees space.
        Reject = "reject",
    }
}

impl std::str::FromStr for OnFull {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        crate::find_by_name("on-full", &Self::ALL, Self::as_str, text)
            .map_err(|error| policy(error.to_string()))
    }
}

impl TopicPolicy {
    /// The policy of an AMQP exchange. As in RabbitMQ, it accepts messages of 16 MiB.
    pub fn for_exchange() -> Self {
        Self { route_only: true, max_record_bytes: Some(VALUE_BYTES_MAX as u64), ..Self::default() }
    }

    /// Whether this is the default, which keeps everything.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The age at which retention removes a batch, in ms; None if it never does.
    pub fn removed_after_ms(&self) -> Option<u64> {
        if self.route_only { Some(ROUTE_ONLY_RETENTION_MS) } else { self.retention_time_ms }
    }

    /// Whether the progress of its readers decides which records it keeps.
    pub fn follows_readers(&self) -> bool {
        self.remove_processed || self.allow_discards
    }

    /// Whether it has a dedupe window for the whole topic, which one shard must then store.
    pub fn dedupes_topic_wide(&self) -> bool {
        self.dedupe_window_ms.is_some() && self.dedupe_scope == IdempotencyScope::Topic
    }

    /// Whether it has a dedupe window for each record key.
    pub fn dedupes_per_key(&self) -> bool {
        self.dedupe_window_ms.is_some() && self.dedupe_scope == IdempotencyScope::Key
    }

    /// The size at which a partition rejects new records; None if it never does.
    pub fn full_at_bytes(&self) -> Option<u64> {
        self.retention_bytes.filter(|_| self.on_full == OnFull::Reject)
    }

    /// The largest value of a record that producers may send, in bytes.
    pub fn value_bytes_max(&self) -> usize {
        let bytes = |bytes| usize::try_from(bytes).unwrap_or(VALUE_BYTES_MAX);
        self.max_record_bytes.map_or(VALUE_BYTES_DEFAULT, bytes)
    }

    /// Returns the policy if its settings are compatible.
    ///
    /// # Errors
    /// [`Error::TopicPolicy`] names the conflict.
    pub fn check(self) -> Result<Self, Error> {
        let what = match self {
            Self { retention_time_ms: Some(0), .. } | Self { retention_bytes: Some(0), .. } => {
                "retention limits must be greater than 0, or `unlimited`"
            }
            Self { route_only: true, compact: true, .. }
            | Self { route_only: true, remove_processed: true, .. } => {
                "route-only cannot be combined with compact or remove-processed: the topic stores no records"
            }
            Self { route_only: true, dedupe_window_ms: Some(_), .. } => {
                "route-only cannot be combined with dedupe-window, which needs stored records; set the \
                 window on the topics that store the copies"
            }
            Self { route_only: true, retention_time_ms: Some(_), .. }
            | Self { route_only: true, retention_bytes: Some(_), .. }
            | Self { route_only: true, ttl_ms: Some(_), .. } => {
                "route-only cannot be combined with retention-time, retention-bytes or ttl: the topic \
                 stores no records; set them to `unlimited`"
            }
            Self { on_full: OnFull::Reject, retention_bytes: None, .. } => {
                "on-full reject requires retention-bytes: set a limit with `--retention-bytes`, or add \
                 `--on-full drop-oldest` for a topic without one"
            }
            Self { on_full: OnFull::Reject, compact: true, .. } => {
                "compact cannot be combined with on-full reject: a full topic would also reject the \
                 tombstones that free space"
            }
            Self { remove_processed: true, compact: true, .. } => {
                "remove-processed cannot be combined with compact: it would also remove the newest record \
                 of each key"
            }
            Self { remove_processed: true, dedupe_window_ms: Some(_), .. } => {
                "remove-processed cannot be combined with dedupe-window: the original of a duplicate must \
                 be retained within the window"
            }
            Self { allow_discards: true, route_only, compact, remove_processed, .. }
                if route_only || compact || remove_processed || self.dedupe_window_ms.is_some() =>
            {
                "allow-discards cannot be combined with route-only, compact, remove-processed or dedupe-window"
            }
            Self { max_record_bytes: Some(bytes), .. }
                if !(1..=VALUE_BYTES_MAX as u64).contains(&bytes) =>
            {
                return Err(policy(format!(
                    "max-record-size must be between 1 and {VALUE_BYTES_MAX} bytes (16 MiB), got {bytes}"
                )));
            }
            Self { ttl_ms: Some(0), .. } => "ttl must be greater than 0, or `unlimited`",
            Self { dedupe_window_ms: Some(0), .. } => {
                "dedupe-window must be greater than 0, or `off`"
            }
            Self { dedupe_window_ms: Some(_), compact: true, .. } => {
                "dedupe-window cannot be combined with compact: keys of compacted records would be \
                 forgotten within the window"
            }
            Self { dedupe_window_ms: Some(window), retention_time_ms: Some(kept), .. }
                if window > kept =>
            {
                "dedupe-window must not exceed retention-time: the original of a duplicate must be retained \
                 within the window"
            }
            _ => return Ok(self),
        };
        Err(policy(what))
    }

    /// Applies a change, and checks the result.
    ///
    /// # Errors
    /// [`Error::TopicPolicy`].
    pub fn changed(self, change: &PolicyChange) -> Result<Self, Error> {
        self.changed_unchecked(change).check()
    }

    /// Applies a change. The result may have conflicting settings, which [`check`](Self::check) reports.
    #[must_use]
    pub fn changed_unchecked(self, change: &PolicyChange) -> Self {
        let limit =
            |change: Option<RetentionLimit>, before| change.map_or(before, RetentionLimit::value);
        let keeps_cleanup = change.compact.is_none()
            && change.retention_time_ms.is_none()
            && change.retention_bytes.is_none();
        Self {
            retention_time_ms: limit(change.retention_time_ms, self.retention_time_ms),
            retention_bytes: limit(change.retention_bytes, self.retention_bytes),
            compact: change.compact.unwrap_or(self.compact),
            route_only: change.route_only.unwrap_or(self.route_only),
            on_full: change.on_full.unwrap_or(self.on_full),
            remove_processed: change.remove_processed.unwrap_or(self.remove_processed),
            allow_discards: change.allow_discards.unwrap_or(self.allow_discards),
            dedupe_window_ms: change
                .dedupe_window_ms
                .map_or(self.dedupe_window_ms, DedupeWindow::value),
            dedupe_scope: change.dedupe_scope.unwrap_or(self.dedupe_scope),
            ttl_ms: limit(change.ttl_ms, self.ttl_ms),
            on_expired: change.on_expired.unwrap_or(self.on_expired),
            max_record_bytes: change
                .max_record_bytes
                .map_or(self.max_record_bytes, RecordSize::value),
            kafka_cleanup: change
                .kafka_cleanup
                .or_else(|| self.kafka_cleanup.filter(|_| keeps_cleanup)),
        }
    }

    /// A change that sets every field to this policy's value.
    pub fn as_change(self) -> PolicyChange {
        let limit =
            |limit: Option<u64>| limit.map_or(RetentionLimit::Unlimited, RetentionLimit::Of);
        PolicyChange {
            retention_time_ms: Some(limit(self.retention_time_ms)),
            retention_bytes: Some(limit(self.retention_bytes)),
            compact: Some(self.compact),
            route_only: Some(self.route_only),
            on_full: Some(self.on_full),
            remove_processed: Some(self.remove_processed),
            allow_discards: Some(self.allow_discards),
            dedupe_window_ms: Some(
                self.dedupe_window_ms.map_or(DedupeWindow::Off, DedupeWindow::Of),
            ),
            dedupe_scope: Some(self.dedupe_scope),
            ttl_ms: Some(limit(self.ttl_ms)),
            on_expired: Some(self.on_expired),
            max_record_bytes: Some(
                self.max_record_bytes.map_or(RecordSize::Default, RecordSize::Of),
            ),
            kafka_cleanup: self.kafka_cleanup,
        }
    }
}

fn policy(what: impl Into<String>) -> Error {
    Error::TopicPolicy(what.into())
}

/// Changes of a policy; None leaves a setting unchanged.
#[skip_serializing_none]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PolicyChange {
    /// See [`TopicPolicy::retention_time_ms`].
    pub retention_time_ms: Option<RetentionLimit>,
    /// See [`TopicPolicy::retention_bytes`].
    pub retention_bytes: Option<RetentionLimit>,
    /// See [`TopicPolicy::compact`].
    pub compact: Option<bool>,
    /// See [`TopicPolicy::route_only`].
    pub route_only: Option<bool>,
    /// See [`TopicPolicy::on_full`].
    pub on_full: Option<OnFull>,
    /// See [`TopicPolicy::remove_processed`].
    pub remove_processed: Option<bool>,
    /// See [`TopicPolicy::allow_discards`].
    pub allow_discards: Option<bool>,
    /// See [`TopicPolicy::dedupe_window_ms`].
    pub dedupe_window_ms: Option<DedupeWindow>,
    /// See [`TopicPolicy::dedupe_scope`].
    pub dedupe_scope: Option<IdempotencyScope>,
    /// See [`TopicPolicy::ttl_ms`].
    pub ttl_ms: Option<RetentionLimit>,
    /// See [`TopicPolicy::on_expired`].
    pub on_expired: Option<OnExpired>,
    /// See [`TopicPolicy::max_record_bytes`].
    pub max_record_bytes: Option<RecordSize>,
    /// See [`TopicPolicy::kafka_cleanup`]. Without it, a change of compaction or retention clears that.
    pub kafka_cleanup: Option<KafkaCleanup>,
}

impl PolicyChange {
    /// Whether it has a setting that decides which records a topic keeps.
    pub fn sets_retention(&self) -> bool {
        self.retention_time_ms.is_some()
            || self.retention_bytes.is_some()
            || self.on_full.is_some()
            || self.compact.is_some()
            || self.remove_processed.is_some()
            || self.allow_discards.is_some()
    }
}

/// Defines a setting that is a number, or a word for none.
macro_rules! optional {
    ($(#[$doc:meta])* $name:ident $none:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
        #[serde(rename_all = "lowercase")]
        pub enum $name {
            /// None.
            #[default]
            $none,
            /// This value.
            #[serde(untagged)]
            Of(u64),
        }

        impl $name {
            /// The number, if any.
            pub fn value(self) -> Option<u64> {
                match self {
                    Self::$none => None,
                    Self::Of(number) => Some(number),
                }
            }
        }
    };
}

optional! {
    /// A window in ms, or none: a number, or the text `off`.
    DedupeWindow Off
}
optional! {
    /// A limit, or none: a number, or the text `unlimited`.
    RetentionLimit Unlimited
}
optional! {
    /// A size in bytes, or none: a number, or the text `default`.
    RecordSize Default
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITED: TopicPolicy = TopicPolicy {
        kafka_cleanup: None,
        max_record_bytes: None,
        retention_time_ms: Some(1000),
        retention_bytes: Some(1 << 20),
        compact: false,
        route_only: false,
        on_full: OnFull::DropOldest,
        remove_processed: false,
        allow_discards: false,
        dedupe_window_ms: None,
        ttl_ms: None,
        on_expired: OnExpired::Drop,
        dedupe_scope: IdempotencyScope::Topic,
    };

    #[test]
    fn a_change_keeps_the_other_settings() {
        let bytes =
            PolicyChange { retention_bytes: Some(RetentionLimit::Of(5)), ..Default::default() };
        let changed = TopicPolicy { retention_bytes: Some(5), ..LIMITED };
        assert_eq!(LIMITED.changed(&bytes), Ok(changed));
        let off = PolicyChange {
            retention_time_ms: Some(RetentionLimit::Unlimited),
            ..Default::default()
        };
        let changed = TopicPolicy { retention_time_ms: None, ..LIMITED };
        assert_eq!(LIMITED.changed(&off), Ok(changed));
        assert_eq!(LIMITED.changed(&PolicyChange::default()), Ok(LIMITED));
    }

    #[test]
    fn incompatible_settings_are_rejected() {
        let reject = TopicPolicy { on_full: OnFull::Reject, ..LIMITED };
        assert_eq!(reject.check(), Ok(reject));
        for bad in [
            TopicPolicy { retention_time_ms: Some(0), ..LIMITED },
            TopicPolicy { retention_bytes: Some(0), ..LIMITED },
            TopicPolicy { retention_bytes: None, ..reject },
            TopicPolicy { compact: true, ..reject },
            TopicPolicy { remove_processed: true, compact: true, ..LIMITED },
            TopicPolicy { remove_processed: true, dedupe_window_ms: Some(5), ..LIMITED },
            TopicPolicy { dedupe_window_ms: Some(0), ..LIMITED },
            TopicPolicy { ttl_ms: Some(0), ..LIMITED },
            TopicPolicy { max_record_bytes: Some(0), ..LIMITED },
            TopicPolicy { max_record_bytes: Some((16 << 20) + 1), ..LIMITED },
            TopicPolicy { dedupe_window_ms: Some(1001), ..LIMITED },
            TopicPolicy { dedupe_window_ms: Some(5), compact: true, ..LIMITED },
        ] {
            assert!(matches!(bad.check(), Err(Error::TopicPolicy(_))), "{bad:?}");
        }
        let unlimited =
            PolicyChange { retention_bytes: Some(RetentionLimit::Unlimited), ..Default::default() };
        assert!(reject.changed(&unlimited).is_err());
    }

    #[test]
    fn route_only_excludes_the_settings_for_stored_records() {
        let routing = TopicPolicy { route_only: true, ..TopicPolicy::default() };
        assert_eq!(TopicPolicy::default().changed(&routing.as_change()), Ok(routing));
        for bad in [
            TopicPolicy { compact: true, ..routing },
            TopicPolicy { remove_processed: true, ..routing },
            TopicPolicy { dedupe_window_ms: Some(5), ..routing },
            TopicPolicy { retention_time_ms: Some(5), ..routing },
            TopicPolicy { retention_bytes: Some(5), ..routing },
            TopicPolicy { ttl_ms: Some(5), ..routing },
        ] {
            assert!(bad.check().unwrap_err().to_string().contains("route-only"), "{bad:?}");
        }
    }

    #[test]
    fn route_only_has_golden_bytes() {
        let routing = TopicPolicy { route_only: true, ..TopicPolicy::default() };
        let bytes = &b"\xa5\x71retention_time_ms\xf6\x6fretention_bytes\xf6\x67compact\xf4\
                       \x6aroute_only\xf5\x67on_full\x6bdrop-oldest"[..];
        assert_eq!(minicbor_serde::to_vec(routing).unwrap(), bytes);
        assert_eq!(minicbor_serde::from_slice::<TopicPolicy>(bytes).unwrap(), routing);
    }

    #[test]
    fn a_window_is_a_number_or_off() {
        for (window, value) in [(DedupeWindow::Of(5), Some(5)), (DedupeWindow::Off, None)] {
            let bytes = minicbor_serde::to_vec(window).unwrap();
            assert_eq!(minicbor_serde::from_slice::<DedupeWindow>(&bytes).unwrap(), window);
            let change = PolicyChange { dedupe_window_ms: Some(window), ..Default::default() };
            let before = TopicPolicy { dedupe_window_ms: Some(7), ..LIMITED };
            assert_eq!(before.changed(&change).unwrap().dedupe_window_ms, value);
        }
    }

    #[test]
    fn removing_processed_records_has_golden_bytes() {
        let policy = TopicPolicy { remove_processed: true, ..TopicPolicy::default() };
        let bytes = b"\xa5\x71retention_time_ms\xf6\x6fretention_bytes\xf6\x67compact\xf4\
                      \x67on_full\x6bdrop-oldest\x70remove_processed\xf5";
        assert_eq!(minicbor_serde::to_vec(policy).unwrap(), bytes);
        assert_eq!(minicbor_serde::from_slice::<TopicPolicy>(bytes).unwrap(), policy);
    }

    #[test]
    fn only_a_topic_that_rejects_is_ever_full() {
        let reject = TopicPolicy { on_full: OnFull::Reject, ..LIMITED };
        assert_eq!((LIMITED.full_at_bytes(), reject.full_at_bytes()), (None, Some(1 << 20)));
    }

    #[test]
    fn a_limit_is_a_number_or_unlimited() {
        for (limit, bytes) in [
            (RetentionLimit::Of(5), &b"\x05"[..]),
            (RetentionLimit::Unlimited, &b"\x69unlimited"[..]),
        ] {
            assert_eq!(minicbor_serde::to_vec(limit).unwrap(), bytes);
            assert_eq!(minicbor_serde::from_slice::<RetentionLimit>(bytes).unwrap(), limit);
        }
        for bad in [&b"\x20"[..], b"\x64none", b"\xf6"] {
            assert!(minicbor_serde::from_slice::<RetentionLimit>(bad).is_err());
        }
    }
}
