//! The limits of QUIC connections and streams.
//!
//! A client authenticates with a *hello* on its first stream. A *link* is a connection between two
//! brokers. A *window* is a limit of QUIC's flow control.

use std::time::Duration;

pub(crate) use logmill_service::limits::*;

/// Idle time after which a connection is closed.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the broker pings an idle client, so that subscribers of a quiet topic stay connected.
pub(crate) const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// Minimum interval between the stateless resets of connections that predate a restart. It lets a
/// thousand clients be reset within a second. Each reset is smaller than the packet that caused it.
pub(crate) const RESET_INTERVAL: Duration = Duration::from_millis(1);
/// How long a shutdown waits for a client to acknowledge its last responses, in addition to
/// [`LAST_RESPONSES_ROUND_TRIPS`]. A client that has vanished never acknowledges them.
pub(crate) const LAST_RESPONSES_WAIT: Duration = Duration::from_millis(100);
/// The number of a connection's round trips that a shutdown waits in addition to
/// [`LAST_RESPONSES_WAIT`].
pub(crate) const LAST_RESPONSES_ROUND_TRIPS: u32 = 8;
/// Maximum connection attempts that wait to be accepted.
pub(crate) const INCOMING_MAX: usize = 256;
/// Maximum buffered bytes of one connection attempt.
pub(crate) const INCOMING_BYTES_MAX: u64 = 16 * 1024;
/// Maximum buffered bytes of all connection attempts.
pub(crate) const INCOMING_BYTES_TOTAL_MAX: u64 = 2 * 1024 * 1024;
/// Maximum bytes in flight in each direction before the hello is accepted.
pub(crate) const HELLO_WINDOW_BYTES: u32 = 16 * 1024;
/// Maximum streams before the hello is accepted: only the hello stream.
pub(crate) const HELLO_STREAMS_MAX: u32 = 1;

/// Maximum datagram size on loopback, in bytes. Other paths use MTU discovery.
pub(crate) const LOOPBACK_MTU: u16 = 4096;

/// Maximum open streams of a client: requests, producers and subscriptions together.
pub(crate) const STREAMS_MAX: u32 = 256;
/// The stream limit that is passed to quinn so that a client can open [`STREAMS_MAX`] streams.
/// quinn returns stream credit in eighths, so without headroom a client would wait for its last
/// streams.
pub(crate) const STREAMS_CREDIT: u32 = STREAMS_MAX + STREAMS_MAX / 8 + HELLO_STREAMS_MAX;
/// Maximum bytes in flight to the broker on one stream.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
/// The possible sizes of an authenticated connection's window, in bytes. A connection gets the
/// largest that fits in the memory budget.
pub(crate) const WINDOW_BYTES: [u32; 3] = [4 * 1024 * 1024, 1024 * 1024, 256 * 1024];

/// Maximum unacknowledged frames on a produce stream.
pub(crate) const PRODUCE_FRAMES_MAX: usize = 1024;
/// Maximum frames of a produce stream that share a commit.
pub(crate) const SHARED_FRAMES_MAX: usize = 256;
/// Maximum bytes of the frames that share a commit. More would save little, and make the log's index coarser.
pub(crate) const SHARED_BYTES_MAX: usize = 32 * 1024;
/// The size at which the buffered responses of a produce stream are flushed, even if more are
/// ready.
pub(crate) const RESPONSES_BYTES: usize = 16 * 1024;
/// Maximum bytes of one read of a subscription, except a single larger batch.
pub(crate) const CHUNK_BYTES_MAX: usize = 1024 * 1024;
/// Maximum concurrent requests with a large response per client.
pub(crate) const LARGE_RESPONSES_MAX: usize = 4;
/// The size in bytes above which a response needs memory from the budget for a token's unsent
/// responses, [`RESPONSE_BYTES_MAX`].
pub(crate) const LARGE_RESPONSE_BYTES: usize = 64 * 1024;
/// The size in bytes from which a request needs memory from the budget for uploads and large
/// requests, [`UPLOAD_BYTES_MAX`]. Smaller requests never wait for memory.
pub(crate) const LARGE_REQUEST_BYTES: usize = logmill_wire::limits::REQUEST_BYTES_MAX + 1;
/// The size in bytes of the largest control request that is decoded on an async thread.
pub(crate) const INLINE_REQUEST_BYTES_MAX: usize = 64 * 1024;
/// The most resources in a response that is encoded on an async thread.
pub(crate) const INLINE_ITEMS_MAX: usize = 100;
/// The memory that one byte of a request can take once it is decoded, roughly.
pub(crate) const DECODED_BYTES_PER_BYTE: usize = 32;

/// Time without a packet after which a link between brokers fails, with the requests in flight on it.
/// A broker that is silent for this long has also lost its shards.
pub(crate) const LINK_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a broker pings an idle link.
pub(crate) const LINK_KEEP_ALIVE: Duration = Duration::from_secs(1);
/// Maximum streams on one connection of a link. Further streams get another connection.
pub(crate) const LINK_STREAMS_MAX: u32 = 1024;
/// Maximum unacknowledged bytes on one connection of a link. QUIC also acknowledges bytes that the
/// application has not read, so unread streams do not use this up.
pub(crate) const LINK_SEND_WINDOW_BYTES: u32 = 32 * 1024 * 1024;
/// Maximum unread bytes of a stream that a link carries for a client, in each direction. This
/// allows 130 MB/s with a round trip of 1 ms.
pub(crate) const LINK_CLIENT_WINDOW_BYTES: u32 = 128 * 1024;

const _: () = assert!(SHARED_FRAMES_MAX <= PRODUCE_FRAMES_MAX);
const _: () = assert!(HELLO_WINDOW_BYTES <= WINDOW_BYTES_MIN);
const _: () = assert!(WINDOW_BYTES_MIN < WINDOW_BYTES[2]);
const _: () = assert!(WINDOW_BYTES[2] < WINDOW_BYTES[1] && WINDOW_BYTES[1] < WINDOW_BYTES[0]);
// One blocked stream must leave room for the client's others.
const _: () = assert!(STREAM_WINDOW_BYTES < WINDOW_BYTES[0]);
const _: () = assert!(KEEP_ALIVE.as_secs() * 2 < IDLE_TIMEOUT.as_secs());
