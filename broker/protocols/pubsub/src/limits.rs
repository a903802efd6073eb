//! The limits of the Pub/Sub API. Those for which no reason is given are
//! [Google's](https://cloud.google.com/pubsub/quotas). Sizes are in bytes.
//!
//! A *call* is a gRPC call, which is one HTTP/2 stream.

use std::ops::RangeInclusive;
use std::time::Duration;

pub(crate) use logmill_service::limits::*;

const DAY_MS: u64 = 24 * 3_600_000;

/// The maximum number of concurrent calls on one connection.
pub(crate) const STREAMS_MAX: u32 = 128;
/// The HTTP/2 flow-control window of a call. Its client may send this much per round trip, so
/// HTTP/2 buffers this much while the broker does not read the call.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 1024 * 1024;
/// How much the broker reads of a call's requests while that call waits, such as for memory. Beyond
/// it, the broker stops reading, and the call's whole flow-control window counts toward
/// [`WAITING_BYTES_MAX`].
pub(crate) const READ_AHEAD_BYTES: u32 = 64 * 1024;
/// The maximum number of bytes that the waiting calls of all connections buffer: enough for all
/// calls of one connection. Further calls fail, and their clients retry.
pub(crate) const WAITING_BYTES_MAX: u32 = STREAMS_MAX * (STREAM_WINDOW_BYTES + READ_AHEAD_BYTES);
/// Maximum size of the headers of a call.
pub(crate) const HEADER_BYTES_MAX: u32 = 16 * 1024;
/// The interval of the pings that detect a dead client, and how long it has to respond.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum size of a `PublishRequest`.
pub(crate) const PUBLISH_BYTES_MAX: usize = 10 * 1024 * 1024;
/// Maximum size of a request that may have ack IDs: `Acknowledge`, `ModifyAckDeadline` or one of a
/// `StreamingPull`.
pub(crate) const REQUEST_BYTES_MAX: usize = 1024 * 1024;
/// Maximum size of a request that has neither messages nor ack IDs. It is small, because
/// [`FIELDS_MAX`] does not count the fields of nested settings.
pub(crate) const SETTINGS_BYTES_MAX: usize = 64 * 1024;
/// The maximum number of top-level fields in a request, since a decoded field takes far more memory
/// than an encoded one.
pub(crate) const FIELDS_MAX: usize = 32 * 1024;
/// Maximum messages of a `PublishRequest` or a `PullResponse`.
pub(crate) const MESSAGES_MAX: usize = 1000;
/// Maximum size of a message's data.
pub(crate) const DATA_BYTES_MAX: u64 = 10_000_000;
/// Maximum attributes of a message.
pub(crate) const ATTRIBUTES_MAX: usize = 100;
/// Maximum size of an attribute's name.
pub(crate) const ATTRIBUTE_NAME_BYTES_MAX: usize = 256;
/// Maximum size of an attribute's value, and of an ordering key.
pub(crate) const ATTRIBUTE_VALUE_BYTES_MAX: usize = 1024;
/// Maximum size of a filter.
pub(crate) const FILTER_BYTES_MAX: usize = 256;
/// Maximum opening parentheses of a filter, which bounds the recursion of its parser.
pub(crate) const FILTER_GROUPS_MAX: usize = 32;
/// The messages of a `PublishRequest` are split into commits of at most this size, unless a single
/// message is larger.
pub(crate) const COMMIT_BYTES: usize = logmill_model::limits::COMMIT_BYTES / 2;
/// A `PullResponse` gets no further messages once it has this size. By default, gRPC clients accept
/// 4 MiB.
pub(crate) const PULL_BYTES: usize = 2 * 1024 * 1024;
/// How long a `Pull` waits for a message. An idle `StreamingPull` polls its subscription at the
/// same interval, which keeps that from expiring as unused.
pub(crate) const PULL_WAIT: Duration = Duration::from_secs(10);
/// The maximum number of unacknowledged messages that the broker tracks for all `StreamingPull`
/// calls with flow control. Beyond it, a stream gets more messages only while it has none
/// outstanding.
pub(crate) const OUTSTANDING_MAX: usize = 1_000_000;
/// The default and the maximum size of a page of a list.
pub(crate) const PAGE_SIZE_MAX: usize = 1000;
/// The range of an acknowledgment deadline, in seconds.
pub(crate) const ACK_DEADLINE_SECONDS: RangeInclusive<i32> = 10..=600;
/// How long the webhook of a push subscription waits for a response, in seconds.
pub(crate) const PUSH_DEADLINE_SECONDS: i32 = 30;
/// The range of `max_delivery_attempts`.
pub(crate) const DELIVERY_ATTEMPTS: RangeInclusive<i32> = 5..=100;
/// The range of a backoff, in milliseconds.
pub(crate) const BACKOFF_MS: RangeInclusive<u64> = 0..=600_000;
/// The range of a message retention, in milliseconds.
pub(crate) const RETENTION_MS: RangeInclusive<u64> = 600_000..=31 * DAY_MS;
/// The default message retention of a subscription, in milliseconds. It is also the least time for
/// which a topic keeps its messages, so that the topic can serve such a subscription.
pub(crate) const RETENTION_MS_DEFAULT: u64 = 7 * DAY_MS;
/// The range of the time after which an unused subscription is deleted, in milliseconds.
pub(crate) const EXPIRATION_MS: RangeInclusive<u64> = DAY_MS..=3650 * DAY_MS;
/// The default time after which an unused pull subscription is deleted, in milliseconds.
pub(crate) const EXPIRATION_MS_DEFAULT: u64 = 31 * DAY_MS;
