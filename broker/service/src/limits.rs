//! The limits of the server, and the relations between them. Limits that operators may change are
//! fields of [`Config`](crate::Config).

use std::time::Duration;

use bytesize::ByteSize;
use logmill_model::limits::{BATCH_BYTES_MAX, COMMIT_BYTES_MAX, MODULE_BYTES_MAX};

/// Minimum and maximum size of a journal file.
pub const JOURNAL_FILE_BYTES: (ByteSize, ByteSize) = (ByteSize::mib(1), ByteSize::gib(1));
/// Minimum and maximum disk space to keep free. Commits in flight may need the minimum.
pub const RESERVE_BYTES: (ByteSize, ByteSize) = (ByteSize::mib(64), ByteSize::tib(1));
/// Minimum and maximum size of a segment.
pub const SEGMENT_BYTES: (ByteSize, ByteSize) = (ByteSize::mib(1), ByteSize::gib(1));
/// Minimum and maximum bytes per second of the cleaner.
pub const CLEANER_PACE: (ByteSize, ByteSize) = (ByteSize::mib(1), ByteSize::tib(1));
/// Minimum and maximum bytes per second of the scrubber, unless it is off.
pub const SCRUBBER_PACE: (ByteSize, ByteSize) = (ByteSize::kib(64), ByteSize::tib(1));

/// Time for the handshake and the hello.
pub const HELLO_DEADLINE: Duration = Duration::from_secs(5);
/// How long a client of Kafka's waits for a new owner of the log.
pub const OWNER_WAIT: Duration = Duration::from_secs(10);
/// How long a shard waits for a token that another one may have created.
pub const TOKEN_WAIT: Duration = Duration::from_millis(2500);
/// How long a failure to open a shard is reported. It is tried more often.
pub const FAILURE_SHOWN: Duration = Duration::from_secs(15);
/// Idle time after which a connection is closed.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How often the broker pings an idle client, so that subscribers of a quiet topic stay connected.
pub const KEEP_ALIVE: Duration = Duration::from_secs(10);
/// Interval between resets of connections from before the broker's start. A thousand clients are
/// reset within a second. Each reset is smaller than the packet that it answers.
pub const RESET_INTERVAL: Duration = Duration::from_millis(1);
/// Time for a frame or request, from its header to its last byte.
pub const FRAME_DEADLINE: Duration = Duration::from_secs(30);
/// Time for a client to receive an answer.
pub const REPLY_DEADLINE: Duration = Duration::from_secs(30);
/// Time limit of a shutdown.
pub const SHUTDOWN_DEADLINE: Duration = Duration::from_secs(10);
/// Part of the shutdown for finishing what runs.
pub const SETTLE_DEADLINE: Duration = Duration::from_secs(7);
/// Part of the shutdown for sending the last answers.
pub const GOODBYE_DEADLINE: Duration = Duration::from_secs(1);
/// Part of that for a client to confirm them, plus some round trips. A client that has vanished
/// never does.
pub const LAST_ANSWERS_WAIT: Duration = Duration::from_millis(100);
/// Round trips that are added to [`LAST_ANSWERS_WAIT`].
pub const LAST_ANSWERS_ROUND_TRIPS: u32 = 8;
/// Part of the shutdown for closing connections. A client that misses it learns from the next start
/// that the connection is closed.
pub const CLOSE_DEADLINE: Duration = Duration::from_millis(100);

/// Maximum handshakes at once.
pub const HANDSHAKES_MAX: usize = 256;
/// Handshakes at once from which on clients must prove their address.
pub const HANDSHAKES_BEFORE_RETRY: usize = 64;
/// Maximum connection attempts in the queue.
pub const INCOMING_MAX: usize = 256;
/// Maximum buffered bytes of one connection attempt.
pub const INCOMING_BYTES_MAX: u64 = 16 * 1024;
/// Maximum buffered bytes of all connection attempts.
pub const INCOMING_BYTES_TOTAL_MAX: u64 = 2 * 1024 * 1024;
/// Maximum bytes in flight, each way, before the hello is accepted.
pub const HELLO_WINDOW_BYTES: u32 = 16 * 1024;
/// Maximum streams before the hello is accepted: the one of the hello.
pub const HELLO_STREAMS_MAX: u32 = 1;

/// Maximum datagram on loopback, in bytes. Elsewhere the path's limit is discovered.
pub const LOOPBACK_MTU: u16 = 4096;

/// Maximum open streams of a client: requests, producers and subscriptions together.
pub const STREAMS_MAX: u32 = 256;
/// The value of [`STREAMS_MAX`] for quinn. It returns closed streams in eighths, so that a client
/// would otherwise wait for the last ones.
pub const STREAMS_CREDIT: u32 = STREAMS_MAX + STREAMS_MAX / 8 + HELLO_STREAMS_MAX;
/// Maximum bytes in flight to the broker on one stream.
pub const STREAM_WINDOW_BYTES: u32 = 2 * 1024 * 1024;
/// Minimum window of each client, each way, in bytes.
pub const WINDOW_BYTES_MIN: u32 = 64 * 1024;
/// Larger windows, while there is memory: the largest that fits is used.
pub const WINDOW_BYTES: [u32; 3] = [4 * 1024 * 1024, 1024 * 1024, 256 * 1024];

/// Maximum frames of a produce stream without an ack.
pub const PRODUCE_FRAMES_MAX: usize = 1024;
/// Answers are buffered up to this many bytes.
pub const ANSWERS_BYTES: usize = 16 * 1024;
/// Maximum bytes of a client's produce frames that are being read or wait for an ack.
pub const PRODUCE_CLIENT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum decompressed bytes of all clients that are being validated.
pub const DECOMPRESSED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Batches of up to this decompressed size are validated on the reading task, since that takes
/// microseconds.
pub const DECOMPRESS_INLINE_BYTES_MAX: usize = 32 * 1024;
/// Maximum bytes of one read of a subscription, except a single larger batch.
pub const CHUNK_BYTES_MAX: usize = 1024 * 1024;
/// Minimum of the same, while other subscriptions of the client are blocked.
pub const CHUNK_BYTES_MIN: usize = 16 * 1024;
/// Maximum bytes of modules that are being received, of all clients.
pub const UPLOAD_BYTES_MAX: usize = 2 * MODULE_BYTES_MAX;
/// Maximum modules that are compiled at once. Each takes a few times its size.
pub const COMPILING_MAX: usize = 2;
/// Maximum requests at once that take long.
pub const SLOW_REQUESTS_MAX: usize = 2;
/// The niceness of their threads.
pub const SLOW_REQUEST_NICENESS: i32 = 10;
/// Maximum requests with a large answer that one client has at once.
pub const LARGE_ANSWERS_MAX: usize = 4;
/// Larger answers count for [`ANSWER_BYTES_MAX`].
pub const LARGE_ANSWER_BYTES: usize = 64 * 1024;
/// Maximum bytes of large answers that clients have not received, of all clients.
pub const ANSWER_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Time limit of an upload.
pub const UPLOAD_DEADLINE: Duration = Duration::from_secs(600);

/// Time for a Kafka client to authenticate, and for an HTTP client to send a signed body.
pub const AUTHENTICATION_DEADLINE: Duration = Duration::from_secs(10);
/// Maximum bytes of all HTTP bodies whose signature is not verified yet.
pub const UNAUTHENTICATED_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum size of a Kafka request before authentication, and of the console's sign-in form.
pub const HANDSHAKE_BYTES_MAX: usize = 8 * 1024;
/// Maximum Kafka connections that have not authenticated.
pub const KAFKA_HANDSHAKES_MAX: usize = 512;
/// Maximum requests of a Kafka connection before authentication.
pub const KAFKA_HANDSHAKE_REQUESTS_MAX: usize = 16;
/// Maximum size of a request of a Kafka client.
pub const KAFKA_REQUEST_BYTES_MAX: usize = PRODUCE_CLIENT_BYTES_MAX;
/// Maximum requests of a Kafka client that wait for their turn or their answer.
pub const KAFKA_REQUESTS_MAX: usize = 64;
/// Idle time after which a Kafka client is disconnected; it connects again when it needs to.
pub const KAFKA_IDLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum HTTP connections at once that have no accepted request yet: those of monitors, and all that a client opens before
/// its first request.
pub const HTTP_VISITORS_MAX: usize = 512;
/// Maximum lifetime of such a connection.
pub const HTTP_VISIT_MAX: Duration = Duration::from_secs(60);
/// Idle time after which an HTTP client is disconnected. Proxies keep connections for a minute, and should be first.
pub const HTTP_IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// Maximum bytes of an HTTP connection that are buffered, each way, besides bodies.
pub const HTTP_BUFFER_BYTES: usize = 64 * 1024;
/// Maximum bytes of a request with several records. They are one commit.
pub const HTTP_RECORDS_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum bytes of an answer with records, and one record more.
pub const HTTP_ANSWER_BYTES_MAX: usize = 1024 * 1024;
/// Pages of the console that follow the broker at the same time.
pub const FOLLOWED_PAGES_MAX: usize = 100;
/// Maximum records of an answer, and how many there are by default.
pub const HTTP_ANSWER_RECORDS: (usize, usize) = (10_000, 1000);
/// How long a request may wait for records.
pub const HTTP_WAIT_MAX: Duration = Duration::from_secs(60);
/// Maximum bytes of a request to the API of SQS. Escapes in JSON may need three times the bytes of a message.
pub const SQS_REQUEST_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Spans that wait for the collector of traces, and those in one request to it.
pub const SPANS_MAX: usize = 8192;
pub const SPANS_SENT_MAX: usize = 1024;
/// How often histograms are aggregated, so that they don't grow if nobody reads the metrics.
pub const METRICS_UPKEEP: Duration = Duration::from_secs(5);

/// Number of random bytes of a token.
pub const TOKEN_BYTES: usize = 32;
/// Maximum size of token files, PEM files and the like, in bytes.
pub const SMALL_FILE_BYTES_MAX: u64 = 1024 * 1024;

const _: () = assert!(HANDSHAKES_BEFORE_RETRY < HANDSHAKES_MAX);
const _: () = assert!(HELLO_WINDOW_BYTES <= WINDOW_BYTES_MIN);
const _: () = assert!(WINDOW_BYTES_MIN < WINDOW_BYTES[2]);
const _: () = assert!(WINDOW_BYTES[2] < WINDOW_BYTES[1] && WINDOW_BYTES[1] < WINDOW_BYTES[0]);
// One blocked stream must leave room for the client's others.
const _: () = assert!(STREAM_WINDOW_BYTES < WINDOW_BYTES[0]);
const _: () = assert!(BATCH_BYTES_MAX * 2 <= PRODUCE_CLIENT_BYTES_MAX);
const _: () = assert!(BATCH_BYTES_MAX <= DECOMPRESSED_BYTES_MAX);
const _: () = assert!(HTTP_RECORDS_BYTES_MAX <= COMMIT_BYTES_MAX / 2);
const _: () = assert!(
    SETTLE_DEADLINE.as_secs() + 2 * GOODBYE_DEADLINE.as_secs() < SHUTDOWN_DEADLINE.as_secs()
);
const _: () = assert!(CLOSE_DEADLINE.as_millis() < GOODBYE_DEADLINE.as_millis());
const _: () = assert!(KEEP_ALIVE.as_secs() * 2 < IDLE_TIMEOUT.as_secs());

/// How long it may take to reach a receiver of requests.
pub const CONNECT_TIME_MAX: Duration = Duration::from_secs(10);
/// Idle connections that are kept to each receiver, and for how long.
pub const IDLE_CONNECTIONS_MAX: usize = 64;
pub const IDLE_CONNECTION_TIME: Duration = Duration::from_secs(60);
