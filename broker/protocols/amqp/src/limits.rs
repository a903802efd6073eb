//! The limits of AMQP connections. Sizes are in bytes.

use std::time::Duration;

pub(crate) use logmill_service::limits::*;

/// Maximum open channels of a connection.
pub(crate) const CHANNELS_MAX: u16 = 2047;
/// Maximum size of a frame, including its header and end marker.
pub(crate) const FRAME_BYTES_MAX: u32 = 128 * 1024;
/// The lowest frame limit that a client may choose, and the limit during the handshake.
pub(crate) const FRAME_BYTES_MIN: u32 = 4096;
/// The heartbeat interval that the broker proposes, in seconds.
pub(crate) const HEARTBEAT_SECONDS: u16 = 60;
/// How long a client has to close its socket after `connection.close-ok`.
pub(crate) const LINGER: Duration = Duration::from_secs(3);
/// Maximum consumers of a connection.
pub(crate) const CONSUMERS_MAX: usize = 16_384;
/// The maximum size of the messages whose frames are still arriving on a connection: enough for
/// three channels with messages of the largest size.
pub(crate) const INCOMPLETE_BYTES_MAX: usize = 3 * logmill_model::limits::RECORD_BYTES_MAX;
/// A connection submits its buffered messages without waiting for more once they have this many
/// bytes.
pub(crate) const BUFFERED_BYTES_MAX: usize = 512 * 1024;
/// A connection submits its buffered messages without waiting for more once they have this many
/// destinations, or need this many commits.
pub(crate) const BUFFERED_DESTINATIONS_MAX: usize = 64;
/// The maximum number of a connection's message batches that are not durable yet. The same limit
/// applies to its batches of acknowledgments.
pub(crate) const IN_FLIGHT_MAX: usize = 16;
/// The longest TTL of a message, and idle time of a queue, in milliseconds: ten years, as in
/// RabbitMQ.
pub(crate) const EXPIRY_MS_MAX: u64 = 315_360_000_000;
/// How many *native exchanges* a connection remembers having declared, in order to reject queues
/// with their names. A native exchange is an ordinary topic that acts as an exchange.
pub(crate) const NATIVE_EXCHANGES_MAX: usize = 1024;
/// A connection's consumers pause while its send buffer has this many bytes.
pub(crate) const UNSENT_DELIVERY_BYTES_MAX: usize = 256 * 1024;
/// A consumer that waits this long for room in the send buffer stops counting as ready for messages
/// until it continues. Otherwise, it would keep the messages of its queue from expiring.
pub(crate) const UNSENT_DELIVERY_WAIT: Duration = Duration::from_millis(500);
/// A connection is not read while its send buffer has this many bytes, not counting deliveries.
pub(crate) const UNSENT_REPLY_BYTES_MAX: usize = 1024 * 1024;
/// How long a publish or settlement is retried after a transient error. A blocked connection
/// retries without a limit.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between the retries of a receive or a settlement, and the shortest one for a publish.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The longest delay between the retries of a publish.
pub(crate) const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// If the broker does not read a connection for at least this long, the consumer timeouts of its
/// deliveries are postponed by that time. A connection that is blocked, such as by a full disk,
/// pauses at least this long.
pub(crate) const STALL_MIN: Duration = RETRY_INTERVAL;
