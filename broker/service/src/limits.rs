//! The limits and timeouts that the protocols share.
//!
//! A *shard* is a log with one owning broker. A *link* is a connection between two brokers, and a
//! *forwarded stream* carries a client's connection over a link.

use std::time::Duration;

use logmill_model::limits::{BATCH_BYTES_MAX, MODULE_BYTES_MAX, SHARED_BATCH_BYTES_MAX};

/// How long a new QUIC connection has for its handshake and its first message, and a stream from
/// another broker for its header.
pub const HELLO_DEADLINE: Duration = Duration::from_secs(5);
/// How long a request waits for its shard to have an owner that this broker can reach.
pub const OWNER_WAIT: Duration = Duration::from_secs(10);
/// How long a write for partitions of other shards waits for room in them, and how long it then
/// waits until those shards have received its records.
pub const FORWARDED_WAIT: Duration = Duration::from_secs(10);
/// How long a page of the console waits for a shard's owner before it omits the shard.
pub const LISTING_WAIT: Duration = Duration::from_secs(2);
/// How long authentication waits for an unknown token, which may be new and not yet replicated to
/// this shard.
pub const TOKEN_WAIT: Duration = Duration::from_millis(2500);
/// How long a failure to open a shard is reported. This is longer than the interval at which
/// opening is retried.
pub const FAILURE_SHOWN: Duration = Duration::from_secs(15);
/// How long a client may pause within a frame or request; see [`TransferDeadline`](crate::TransferDeadline).
pub const FRAME_DEADLINE: Duration = Duration::from_secs(30);
/// How long a client may pause while it receives a response.
pub const REPLY_DEADLINE: Duration = Duration::from_secs(30);
/// The speed at or above which a request or response never times out: 32 kbit/s.
pub const TRANSFER_BYTES_PER_SECOND_MIN: u32 = 4 * 1024;
/// Maximum bytes that wait in the kernel for a TCP client, besides those in flight. With the
/// default of megabytes, the progress of a slow client would show only once in minutes.
pub const UNSENT_SOCKET_BYTES_MAX: u32 = 128 * 1024;
/// How long a shutdown waits for the last responses to be sent.
pub const GOODBYE_DEADLINE: Duration = Duration::from_secs(1);
/// How long a shutdown waits for its QUIC connections to close. A client that misses the close
/// learns of it from the broker's next start.
pub const CLOSE_DEADLINE: Duration = Duration::from_millis(100);

/// Maximum forwarded streams from other brokers that wait for a listener to take them.
pub const FORWARDED_STREAMS_QUEUED_MAX: usize = 64;
/// The default limit of client connections, on a machine that has the memory and the file descriptors.
pub const CONNECTIONS_DEFAULT: usize = 16_000;
/// The bytes of the machine's memory that the default limit of connections requires for each
/// connection.
pub const MEMORY_BYTES_PER_CONNECTION: u64 = 512 * 1024;
/// Minimum number of connection slots that are reserved for administrators, in addition to the
/// limit of client connections.
pub const RESERVED_CONNECTIONS_MIN: usize = 8;
/// File descriptors that clients must leave for the log, caches and outgoing requests.
pub const RESERVED_FILES: usize = 2048;
/// One token may hold at most this many times the connection slots, or the memory, that remain
/// free. With 4, a token always leaves a fifth to the others.
pub const SHARE_WEIGHT: usize = 4;
/// Maximum concurrent QUIC handshakes of clients. The handshakes of links have a separate limit of
/// the same size.
pub const HANDSHAKES_MAX: usize = 256;
/// Maximum connections of each TCP listener that have not authenticated. A low limit on open files
/// reduces it.
pub const VISITORS_MAX: usize = 512;
/// Maximum connections that the kernel queues for a listener. It drops further attempts, which clients
/// repeat only after seconds.
pub const LISTEN_BACKLOG: u32 = 4096;
/// The number of concurrent QUIC handshakes from which new clients must first prove their address
/// with a QUIC retry.
pub const HANDSHAKES_BEFORE_RETRY: usize = 64;
/// Minimum flow-control window of each QUIC client, in each direction, in bytes.
pub const WINDOW_BYTES_MIN: u32 = 64 * 1024;
/// Maximum bytes of a client's produce frames that are being read or wait for an ack. A single frame may
/// exceed it.
pub const PRODUCE_CLIENT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum decompressed bytes of all batches that are being validated at once. It equals the size
/// of the largest batch.
pub const DECOMPRESSED_BYTES_MAX: usize = BATCH_BYTES_MAX;
/// The decompressed size up to which a batch is validated on the task that read it, since that
/// takes only microseconds.
pub const DECOMPRESS_INLINE_BYTES_MAX: usize = 32 * 1024;
/// Minimum size of a read from a partition, in bytes, even while other subscriptions of the client
/// are blocked.
pub const CHUNK_BYTES_MIN: usize = 16 * 1024;
/// Maximum bytes of the uploads and large control requests of all clients together.
pub const UPLOAD_BYTES_MAX: usize = 2 * MODULE_BYTES_MAX;
/// Maximum modules that are compiled at once. Each takes a few times its size in memory.
pub const COMPILING_MAX: usize = 2;
/// Maximum concurrent slow requests, which read much from the disk.
pub const SLOW_REQUESTS_MAX: usize = 2;
/// The Unix niceness of the threads that run slow requests.
pub const SLOW_REQUEST_NICENESS: i32 = 10;
/// Maximum bytes of large responses that the clients of one token have not received.
pub const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The memory for the responses of all clients, in bytes. One token always leaves a fifth of it to
/// the others.
pub const RESPONSE_MEMORY_BYTES: usize = RESPONSE_BYTES_MAX + RESPONSE_BYTES_MAX / SHARE_WEIGHT;
/// How long a TCP client has to authenticate, and the longest pause within a signed HTTP body.
pub const AUTHENTICATION_DEADLINE: Duration = Duration::from_secs(10);
/// Maximum bytes of all HTTP bodies whose signature is not verified yet.
pub const UNAUTHENTICATED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum size of a Kafka request or AMQP frame before authentication, and of the console's sign-in form.
pub const HANDSHAKE_BYTES_MAX: usize = 8 * 1024;
/// Maximum size of a response with records. It may be exceeded by one record.
pub const HTTP_RESPONSE_BYTES_MAX: usize = 1024 * 1024;
/// Maximum size of an SQS request. JSON escapes may triple the size of a message.
pub const SQS_REQUEST_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The number of random bytes in a token.
pub const TOKEN_BYTES: usize = 32;

const _: () = assert!(HANDSHAKES_BEFORE_RETRY < HANDSHAKES_MAX);
const _: () = assert!(SHARED_BATCH_BYTES_MAX * 2 <= PRODUCE_CLIENT_BYTES_MAX);
const _: () = assert!(BATCH_BYTES_MAX * 2 <= RESPONSE_BYTES_MAX);
const _: () = assert!(CLOSE_DEADLINE.as_millis() < GOODBYE_DEADLINE.as_millis());
