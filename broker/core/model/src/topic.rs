//! Topic policies: how long a topic keeps records, what happens when a partition is full, and when
//! the topic itself is deleted.
//!
//! A *route-only* topic stores no records: its routers and bindings copy them to other topics. A
//! *dedupe window* is the time within which a topic stores only one record per idempotency key. A
//! *client's queue* is a queue that an AMQP or SQS client declared; it reads a topic that has its
//! name.

use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::limits::{VALUE_BYTES_DEFAULT, VALUE_BYTES_MAX};
use crate::{DeploymentId, Error, IdempotencyScope, named_enum};

/// How long a route-only topic keeps the empty batches that stand for its records, in milliseconds.
const ROUTE_ONLY_RETENTION_MS: u64 = 60_000;

/// The settings that decide which records a topic stores, and for how long. The default keeps
/// everything.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TopicPolicy {
    /// How long after its append a record is removed, in milliseconds, or `None` for no limit.
    pub retention_time_ms: Option<u64>,
    /// The size limit of each partition, in bytes of its batches, or `None` for no limit. Retention
    /// keeps at least this much.
    pub retention_bytes: Option<u64>,
    /// Whether to keep only the newest record of each key.
    pub compact: bool,
    /// Whether records only pass the topic's routers and bindings, and are not stored in it. They still
    /// take offsets.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub route_only: bool,
    /// The policy for a partition that reaches `retention_bytes`.
    pub on_full: OnFull,
    /// Whether the limits wait for the deployments that read the topic, or `None` if nobody has
    /// chosen. The limits then do not wait, so a request that gives the topic both a limit and
    /// such a deployment must choose.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_unprocessed: Option<OnUnprocessed>,
    /// Whether to also remove the records that all deployments and consumer groups of the topic have
    /// processed. A topic without such readers keeps its records.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub remove_processed: bool,
    /// Whether producers may mark records as discarded, for protocols that delete single records. Only
    /// readers that opt in skip such a record. It is removed once no earlier record is left and all
    /// readers have processed it.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub allow_discards: bool,
    /// The dedupe window in milliseconds, or `None` for no deduplication. A record is not stored if
    /// one with the same idempotency key was appended less than this long ago.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub dedupe_window_ms: Option<u64>,
    /// Which records the dedupe window compares.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub dedupe_scope: IdempotencyScope,
    /// How long after its append a record may still be delivered to a deployment, in milliseconds,
    /// or `None` for no limit.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// The policy for a record that expires before a consumer has handled it.
    #[serde(skip_serializing_if = "crate::is_default")]
    pub on_expired: OnExpired,
    /// The maximum size of a record's value that producers may send, in bytes, up to 16 MiB. `None`
    /// means 1 MiB. The limit does not apply to outputs, copies, dead letters and other records
    /// that the broker has already accepted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_record_bytes: Option<u64>,
    /// The `cleanup.policy` that a Kafka client configured, so that it can be reported back. It has
    /// no effect on the log.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kafka_cleanup: Option<KafkaCleanup>,
}

/// When the broker deletes a topic by itself. It never does so while another resource uses the
/// topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TopicLifetime {
    /// The topic is deleted only on request, unless it is an
    /// [auto-delete](crate::Exchange::auto_delete) exchange.
    #[default]
    Independent,
    /// The topic is deleted with the deployment that created it: a queue with a limited lifetime,
    /// or a part of an SNS subscription over HTTP.
    OwnedBy(DeploymentId),
    /// The topic is deleted with the client's queue of the same name, which created it or took it
    /// over.
    Queue,
    /// The topic belongs to a client's queue that no longer exists, or does not exist yet. It is
    /// deleted with the last SNS subscription to it, and the next queue of that name may take it
    /// over.
    Vacant,
    /// The topic is deleted with the last deployment that refers to it, if it is empty then.
    WhileReferenced,
    /// A client has deleted the topic, but deployments that implement its subscriptions still need
    /// its records. It is deleted with the last deployment that uses it.
    Draining,
}

impl TopicLifetime {
    /// Returns whether the topic exists for the client's queue of the same name, even if that queue
    /// is missing.
    pub fn is_for_queue(self) -> bool {
        matches!(self, Self::Queue | Self::Vacant)
    }
}

/// The part of Kafka's `cleanup.policy` that the other settings of a compacted topic cannot express.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KafkaCleanup {
    /// The policy is `compact`. Retention limits are stored and reported, but apply only once
    /// `delete` is added.
    Compact {
        /// The stored `retention.ms`, or `None` for no limit.
        inactive_time_ms: Option<u64>,
        /// The stored `retention.bytes`, or `None` for no limit.
        inactive_bytes: Option<u64>,
    },
    /// The policy is `compact,delete`, so retention limits apply as soon as they are set.
    CompactAndDelete,
}

named_enum! {
    /// What a consumer does with a record whose TTL has expired.
    #[derive(Default)]
    OnExpired as "on-expired" {
        /// The expired record is dropped and counted.
        #[default]
        Drop = "drop",
        /// The expired record is written to the dead-letter topic.
        DeadLetter = "dead-letter",
    }
}

named_enum! {
    /// What a topic does when a partition reaches its size limit.
    #[derive(Default)]
    OnFull {
        /// Remove the oldest records.
        #[default]
        DropOldest = "drop-oldest",
        /// Reject new records until retention or a larger limit frees space.
        Reject = "reject",
    }
}

named_enum! {
    /// What retention does with a record that is beyond a limit of its topic, but that a deployment
    /// has not processed.
    OnUnprocessed as "on-unprocessed" {
        /// Keep the record until it is processed. A partition whose unprocessed records reach the
        /// size limit rejects new ones.
        Wait = "wait",
        /// Remove the record, so that the deployment loses it.
        Drop = "drop",
    }
}

impl std::str::FromStr for OnFull {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        crate::find_by_name("on-full", &Self::ALL, Self::as_str, text)
            .map_err(|error| policy_error(error.to_string()))
    }
}

impl TopicPolicy {
    /// Returns the policy of a topic that serves as an AMQP exchange: it stores nothing and, as in
    /// RabbitMQ, accepts messages of 16 MiB.
    pub fn for_exchange() -> Self {
        Self { route_only: true, max_record_bytes: Some(VALUE_BYTES_MAX as u64), ..Self::default() }
    }

    /// Returns whether this is the default policy, which keeps everything.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Returns the age at which retention removes a batch, in milliseconds, or `None` if age does
    /// not matter.
    pub fn removed_after_ms(&self) -> Option<u64> {
        if self.route_only { Some(ROUTE_ONLY_RETENTION_MS) } else { self.retention_time_ms }
    }

    /// Returns the size in bytes beyond which retention removes the oldest records of a partition,
    /// or `None` if size removes none.
    pub fn removed_beyond_bytes(&self) -> Option<u64> {
        self.retention_bytes.filter(|_| self.on_full == OnFull::DropOldest)
    }

    /// Returns whether the topic has a limit of age or size that removes records.
    pub fn removes_oldest(&self) -> bool {
        self.retention_time_ms.is_some() || self.removed_beyond_bytes().is_some()
    }

    /// Returns whether the limits of age and size spare the records that a deployment has not
    /// processed.
    pub fn waits_for_deployments(&self) -> bool {
        self.on_unprocessed == Some(OnUnprocessed::Wait)
    }

    /// Returns whether a limit would remove unprocessed records although nobody has chosen that.
    pub fn lacks_choice(&self) -> bool {
        self.removes_oldest() && self.on_unprocessed.is_none()
    }

    /// Returns this policy with [`OnUnprocessed::Drop`] if it [lacks a choice](Self::lacks_choice).
    /// That is how the limits of other systems behave, whose clients cannot choose.
    #[must_use]
    pub fn or_dropping(self) -> Self {
        if self.lacks_choice() {
            Self { on_unprocessed: Some(OnUnprocessed::Drop), ..self }
        } else {
            self
        }
    }

    /// Returns whether the progress of the topic's readers decides which records the topic keeps.
    pub fn follows_readers(&self) -> bool {
        self.remove_processed || self.allow_discards
    }

    /// Returns whether the topic deduplicates across all of its records. One shard must then store
    /// the whole topic.
    pub fn dedupes_topic_wide(&self) -> bool {
        self.dedupe_window_ms.is_some() && self.dedupe_scope == IdempotencyScope::Topic
    }

    /// Returns whether the topic deduplicates only among records with the same record key.
    pub fn dedupes_per_key(&self) -> bool {
        self.dedupe_window_ms.is_some() && self.dedupe_scope == IdempotencyScope::Key
    }

    /// Returns the size in bytes at which a partition rejects new records unless retention can make
    /// room, or `None` if it never rejects any.
    pub fn full_at_bytes(&self) -> Option<u64> {
        let rejects = self.on_full == OnFull::Reject || self.waits_for_deployments();
        self.retention_bytes.filter(|_| rejects)
    }

    /// Returns the maximum size of a record's value that producers may send, in bytes.
    pub fn value_bytes_max(&self) -> usize {
        match self.max_record_bytes {
            Some(bytes) => usize::try_from(bytes).unwrap_or(VALUE_BYTES_MAX),
            None => VALUE_BYTES_DEFAULT,
        }
    }

    /// Returns the policy unchanged if its values are in range and do not conflict.
    ///
    /// # Errors
    /// [`Error::TopicPolicy`], with a message about the first problem.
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
                return Err(policy_error(format!(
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
        Err(policy_error(what))
    }

    /// Returns this policy with `change` applied.
    ///
    /// # Errors
    /// [`Error::TopicPolicy`] if the result does not pass [`check`](Self::check).
    pub fn changed(self, change: &PolicyChange) -> Result<Self, Error> {
        self.changed_unchecked(change).check()
    }

    /// Returns this policy with `change` applied. The result may have conflicting settings, which
    /// [`check`](Self::check) reports.
    #[must_use]
    pub fn changed_unchecked(self, change: &PolicyChange) -> Self {
        let limit =
            |change: Option<RetentionLimit>, before| change.map_or(before, RetentionLimit::value);
        let changes_cleanup = change.compact.is_some()
            || change.retention_time_ms.is_some()
            || change.retention_bytes.is_some();
        let kept_cleanup = if changes_cleanup { None } else { self.kafka_cleanup };

        let mut changed = Self {
            retention_time_ms: limit(change.retention_time_ms, self.retention_time_ms),
            retention_bytes: limit(change.retention_bytes, self.retention_bytes),
            compact: change.compact.unwrap_or(self.compact),
            route_only: change.route_only.unwrap_or(self.route_only),
            on_full: change.on_full.unwrap_or(self.on_full),
            on_unprocessed: change.on_unprocessed.or(self.on_unprocessed),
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
            kafka_cleanup: change.kafka_cleanup.or(kept_cleanup),
        };
        // The consent to lose records ends with the last limit, so that a later one asks again.
        if self.removes_oldest() && !changed.removes_oldest() && !changed.waits_for_deployments() {
            changed.on_unprocessed = change.on_unprocessed;
        }
        changed
    }

    /// Returns a change that sets every setting to its value in this policy. If this policy has no
    /// choice for unprocessed records, the change keeps the current one.
    pub fn as_change(self) -> PolicyChange {
        let limit =
            |limit: Option<u64>| limit.map_or(RetentionLimit::Unlimited, RetentionLimit::Of);
        PolicyChange {
            retention_time_ms: Some(limit(self.retention_time_ms)),
            retention_bytes: Some(limit(self.retention_bytes)),
            compact: Some(self.compact),
            route_only: Some(self.route_only),
            on_full: Some(self.on_full),
            on_unprocessed: self.on_unprocessed,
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

fn policy_error(what: impl Into<String>) -> Error {
    Error::TopicPolicy(what.into())
}

/// A change of a [`TopicPolicy`]. A field that is `None` keeps the current setting.
#[skip_serializing_none]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PolicyChange {
    /// The new age at which records are removed, in milliseconds.
    pub retention_time_ms: Option<RetentionLimit>,
    /// The new size limit of each partition, in bytes.
    pub retention_bytes: Option<RetentionLimit>,
    /// Whether the topic is to keep only the newest record of each key.
    pub compact: Option<bool>,
    /// Whether the topic is to pass records to its routers and bindings without storing them.
    pub route_only: Option<bool>,
    /// The new policy for a partition that reaches its size limit.
    pub on_full: Option<OnFull>,
    /// Whether the limits are to wait for the deployments that read the topic.
    pub on_unprocessed: Option<OnUnprocessed>,
    /// Whether the topic is to remove the records that all of its readers have processed.
    pub remove_processed: Option<bool>,
    /// Whether producers are to be allowed to [discard](TopicPolicy::allow_discards) records.
    pub allow_discards: Option<bool>,
    /// The new dedupe window, in milliseconds.
    pub dedupe_window_ms: Option<DedupeWindow>,
    /// Which records the dedupe window is to compare.
    pub dedupe_scope: Option<IdempotencyScope>,
    /// The new time after its append for which a record may be delivered, in milliseconds.
    pub ttl_ms: Option<RetentionLimit>,
    /// The new policy for a record whose TTL has expired.
    pub on_expired: Option<OnExpired>,
    /// The new maximum size of a record's value, in bytes.
    pub max_record_bytes: Option<RecordSize>,
    /// The new `cleanup.policy` to report to Kafka clients, as in [`TopicPolicy::kafka_cleanup`].
    /// If this is `None`, a change of compaction or of a retention limit clears the stored value.
    pub kafka_cleanup: Option<KafkaCleanup>,
}

impl PolicyChange {
    /// Returns whether the change includes a setting that decides which records the topic keeps.
    pub fn sets_retention(&self) -> bool {
        self.retention_time_ms.is_some()
            || self.retention_bytes.is_some()
            || self.on_full.is_some()
            || self.on_unprocessed.is_some()
            || self.compact.is_some()
            || self.remove_processed.is_some()
            || self.allow_discards.is_some()
    }
}

/// Defines an enum for a setting that is either a number or a keyword that stands for no number.
/// The variant `$none` is serialized as its lowercase name, and the variant `Of` as a bare number.
macro_rules! optional {
    ($(#[$doc:meta])* $name:ident $none:ident) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
        #[serde(rename_all = "lowercase")]
        pub enum $name {
            /// The setting has no number. This is the default.
            #[default]
            $none,
            /// The setting has this number of milliseconds or bytes.
            #[serde(untagged)]
            Of(u64),
        }

        impl $name {
            /// Returns the number, or `None` if the setting has none.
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
    /// The length of a dedupe window in milliseconds, or `off`.
    DedupeWindow Off
}
optional! {
    /// A limit in milliseconds or bytes, or `unlimited`.
    RetentionLimit Unlimited
}
optional! {
    /// The maximum size of a record's value in bytes, or `default`.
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
        on_unprocessed: None,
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
    fn only_the_choice_to_wait_outlasts_the_limits() {
        let lifted = TopicPolicy::default().as_change();
        assert_eq!(LIMITED.or_dropping().changed(&lifted), Ok(TopicPolicy::default()));
        let waiting = TopicPolicy { on_unprocessed: Some(OnUnprocessed::Wait), ..LIMITED };
        assert!(waiting.changed(&lifted).unwrap().waits_for_deployments());
        for chosen in [waiting, LIMITED.or_dropping()] {
            assert_eq!(chosen.changed(&LIMITED.as_change()), Ok(chosen));
        }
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
    fn only_a_topic_that_rejects_or_waits_is_ever_full() {
        let waiting = TopicPolicy { on_unprocessed: Some(OnUnprocessed::Wait), ..LIMITED };
        assert_eq!(waiting.full_at_bytes(), Some(1 << 20));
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
