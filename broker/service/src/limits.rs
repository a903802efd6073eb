//! The limits that the protocols share.

use std::time::Duration;

use logmill_model::limits::{BATCH_BYTES_MAX, MODULE_BYTES_MAX, SHARED_BATCH_BYTES_MAX};

/// Time for the handshake and the hello.
pub const HELLO_DEADLINE: Duration = Duration::from_secs(5);
/// How long a request waits for a shard's owner that this broker can reach.
pub const OWNER_WAIT: Duration = Duration::from_secs(10);
/// How long a request whose records span shards waits for room there, and until they are forwarded.
pub const FORWARDED_WAIT: Duration = Duration::from_secs(10);
/// How long a page of the console waits for a shard's owner before it omits the shard.
pub const LISTING_WAIT: Duration = Duration::from_secs(2);
/// How long a shard waits for a token that another one may have created.
pub const TOKEN_WAIT: Duration = Duration::from_millis(2500);
/// How long a failure to open a shard is reported. Longer than the retry interval.
pub const FAILURE_SHOWN: Duration = Duration::from_secs(15);
/// How long a client may pause within a frame or request; see [`TransferDeadline`](crate::TransferDeadline).
pub const FRAME_DEADLINE: Duration = Duration::from_secs(30);
/// How long a client may pause while it receives a response.
pub const REPLY_DEADLINE: Duration = Duration::from_secs(30);
/// A transfer that is at least this fast never times out: 32 kbit/s.
pub const TRANSFER_BYTES_PER_SECOND_MIN: u32 = 4 * 1024;
/// Maximum bytes that wait in the kernel for a TCP client, besides those in flight. With the default
/// of megabytes, the progress of a slow client would show only once in minutes.
pub const UNSENT_SOCKET_BYTES_MAX: u32 = 128 * 1024;
/// Part of the shutdown for sending the last responses.
pub const GOODBYE_DEADLINE: Duration = Duration::from_secs(1);
/// Part of the shutdown for closing connections. A client that misses it learns from the next start
/// that the connection is closed.
pub const CLOSE_DEADLINE: Duration = Duration::from_millis(100);

/// Maximum tunnels from other brokers that wait for a listener to take them.
pub const TUNNELS_QUEUED_MAX: usize = 64;
/// The default limit of client connections, on a machine that has the memory and the file descriptors.
pub const CONNECTIONS_DEFAULT: usize = 16_000;
/// The default limit allows one connection for this many bytes of the machine's memory.
pub const MEMORY_BYTES_PER_CONNECTION: u64 = 512 * 1024;
/// Minimum number of slots for administrators, in addition to the limit of client connections.
pub const RESERVED_CONNECTIONS_MIN: usize = 8;
/// File descriptors that clients must leave for the log, caches and outgoing requests.
pub const RESERVED_FILES: usize = 2048;
/// A token may hold this multiple of the slots or the memory that remain free, so it leaves a fifth.
pub const SHARE_WEIGHT: usize = 4;
/// Maximum concurrent QUIC handshakes of clients, and separately those of links.
pub const HANDSHAKES_MAX: usize = 256;
/// Maximum connections of an HTTP, Kafka or AMQP listener that have not authenticated.
pub const VISITORS_MAX: usize = 512;
/// Maximum connections that the kernel queues for a listener. It drops further attempts, which clients
/// repeat only after seconds.
pub const LISTEN_BACKLOG: u32 = 4096;
/// The number of concurrent handshakes from which address validation is required.
pub const HANDSHAKES_BEFORE_RETRY: usize = 64;
/// Minimum window of each client, each way, in bytes.
pub const WINDOW_BYTES_MIN: u32 = 64 * 1024;
/// Maximum bytes of a client's produce frames that are being read or wait for an ack. A single frame may
/// exceed it.
pub const PRODUCE_CLIENT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum decompressed bytes of all clients that are being validated: those of the largest batch.
pub const DECOMPRESSED_BYTES_MAX: usize = BATCH_BYTES_MAX;
/// Batches of up to this decompressed size are validated on the reading task, since that takes
/// microseconds.
pub const DECOMPRESS_INLINE_BYTES_MAX: usize = 32 * 1024;
/// Minimum size of a read, even while other subscriptions of the client are blocked.
pub const CHUNK_BYTES_MIN: usize = 16 * 1024;
/// Maximum bytes of uploads and large control requests, of all clients.
pub const UPLOAD_BYTES_MAX: usize = 2 * MODULE_BYTES_MAX;
/// Maximum modules that are compiled at once. Each takes a few times its size.
pub const COMPILING_MAX: usize = 2;
/// Maximum concurrent slow requests.
pub const SLOW_REQUESTS_MAX: usize = 2;
/// The niceness of their threads.
pub const SLOW_REQUEST_NICENESS: i32 = 10;
/// Maximum bytes of large responses that the clients of one token have not received.
pub const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The memory for the responses of all clients, of which a token leaves a fifth.
pub const RESPONSE_MEMORY_BYTES: usize = RESPONSE_BYTES_MAX + RESPONSE_BYTES_MAX / SHARE_WEIGHT;
/// Time for a Kafka or AMQP client to authenticate, and the longest pause within a signed HTTP body.
pub const AUTHENTICATION_DEADLINE: Duration = Duration::from_secs(10);
/// Maximum bytes of all HTTP bodies whose signature is not verified yet.
pub const UNAUTHENTICATED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum size of a Kafka request or AMQP frame before authentication, and of the console's sign-in form.
pub const HANDSHAKE_BYTES_MAX: usize = 8 * 1024;
/// Maximum size of a response with records. It may be exceeded by one record.
pub const HTTP_RESPONSE_BYTES_MAX: usize = 1024 * 1024;
/// Maximum size of an SQS request. JSON escapes may triple the size of a message.
pub const SQS_REQUEST_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Number of random bytes of a token.
pub const TOKEN_BYTES: usize = 32;
const _: () = assert!(HANDSHAKES_BEFORE_RETRY < HANDSHAKES_MAX);
const _: () = assert!(SHARED_BATCH_BYTES_MAX * 2 <= PRODUCE_CLIENT_BYTES_MAX);
const _: () = assert!(BATCH_BYTES_MAX * 2 <= RESPONSE_BYTES_MAX);
const _: () = assert!(CLOSE_DEADLINE.as_millis() < GOODBYE_DEADLINE.as_millis());
