//! The limits of AMQP connections.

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
/// Maximum bytes of a connection's incomplete messages: those of three channels at the largest size.
pub(crate) const INCOMPLETE_BYTES_MAX: usize = 3 * logmill_model::limits::RECORD_BYTES_MAX;
/// Buffered messages are submitted without waiting for more once they have this many bytes.
pub(crate) const BUFFERED_BYTES_MAX: usize = 512 * 1024;
/// Buffered messages are submitted without waiting for more once they have this many destinations.
pub(crate) const BUFFERED_DESTINATIONS_MAX: usize = 64;
/// Maximum batches of a connection's messages, and of its settlements, that are not durable yet.
pub(crate) const IN_FLIGHT_MAX: usize = 16;
/// The longest TTL of a message, and idle time of a queue, in milliseconds: ten years, as in RabbitMQ.
pub(crate) const EXPIRY_MS_MAX: u64 = 315_360_000_000;
/// Maximum native exchanges whose declaration a connection remembers, in order to reject queues with their
/// names.
pub(crate) const NATIVE_EXCHANGES_MAX: usize = 1024;
/// A connection's consumers pause while its send buffer has this many bytes.
pub(crate) const UNSENT_DELIVERY_BYTES_MAX: usize = 256 * 1024;
/// A consumer that pauses for this long has no credit until it continues, so its queue's messages can expire.
pub(crate) const UNSENT_DELIVERY_WAIT: Duration = Duration::from_millis(500);
/// A connection is not read while its send buffer has this many bytes, not counting deliveries.
pub(crate) const UNSENT_REPLY_BYTES_MAX: usize = 1024 * 1024;
/// How long a publish or settlement is retried after a transient error. A blocked connection retries without
/// a limit.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay between retries.
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The delay between the retries of a publish grows to this.
pub(crate) const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(2);
/// The shortest pause in reading a connection that postpones its consumer timeouts. No block is shorter.
pub(crate) const STALL_MIN: Duration = RETRY_INTERVAL;
