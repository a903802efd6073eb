//! Reads and writes the messages of [gRPC over
//! HTTP/2](https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md) within the broker's
//! memory budgets.
//!
//! This is not Tonic's codec, because that allocates the announced size of a request at once. Here,
//! **a request is charged to a budget as its bytes arrive, and a response until its bytes are
//! sent.**
//!
//! While a call waits, such as for memory, HTTP/2 may buffer up to the call's flow-control
//! *window*. Those bytes are charged to a separate *waiting budget*. A call that cannot get them
//! fails, and its client retries.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use futures_util::{Stream, StreamExt as _, stream};
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use logmill_service::{MemoryBudget, MemoryPermit};
use logmill_task::{Task, spawn_expendable};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use crate::error::{Error, Result};
use crate::limits::{
    FIELDS_MAX, FRAME_DEADLINE, READ_AHEAD_BYTES, REQUEST_BYTES_MAX, STREAM_WINDOW_BYTES,
};

/// The size of the prefix of each gRPC message: a byte for whether it is compressed, and four bytes
/// for its length.
const PREFIX_BYTES: usize = 5;
/// The size in bytes of the chunks that a large response is split into. Each sent chunk shows that
/// the client is reading.
const CHUNK_BYTES: usize = 32 * 1024;
/// A connection that sends no chunk of a pending response for this long counts as stalled.
const STALL_TIME: Duration = Duration::from_secs(2);

/// The HTTP response to a gRPC call, whose body has the messages and then the status.
pub(crate) type Response = http::Response<UnsyncBoxBody<Bytes, Infallible>>;

/// Reads the request messages of one gRPC call from its HTTP body.
pub(crate) struct Requests {
    body: Incoming,
    /// The bytes that have been read from `body`, but not yet returned as a message.
    buffer: BytesMut,
    /// The budget that each request message is charged to.
    budget: MemoryBudget,
    /// The waiting budget of all connections, with one permit per byte.
    waiting: Arc<Semaphore>,
}

impl Requests {
    pub(crate) fn new(body: Incoming, budget: MemoryBudget, waiting: Arc<Semaphore>) -> Self {
        Self { body, buffer: BytesMut::new(), budget, waiting }
    }

    /// Reads and decodes the first request of a streaming call. The result is not charged to a
    /// budget, so use this only for small requests.
    pub(crate) async fn first<M: Message + Default>(&mut self) -> Result<M> {
        let (encoded, _memory) = self.first_encoded(REQUEST_BYTES_MAX).await?;
        decode(encoded)
    }

    /// Reads the encoded request of a unary call, of at most `max` bytes, and returns it with the
    /// permit for its memory. Anything that follows it is discarded without being buffered.
    pub(crate) async fn into_only(mut self, max: usize) -> Result<(Bytes, MemoryPermit)> {
        self.first_encoded(max).await
    }

    /// Awaits `work`, and meanwhile buffers what the client sends. Once that reaches
    /// [`READ_AHEAD_BYTES`], this stops reading, and charges the call's whole window to the waiting
    /// budget.
    ///
    /// # Errors
    /// Unavailable, if the waiting budget is exhausted; canceled, if the client cancels the call.
    pub(crate) async fn pause_for<T>(&mut self, work: impl Future<Output = T>) -> Result<T> {
        let mut work = pin!(work);
        while self.buffer.len() < READ_AHEAD_BYTES as usize {
            let is_open = tokio::select! {
                biased;
                done = &mut work => return Ok(done),
                is_open = self.read() => is_open?,
            };
            if !is_open {
                return Ok(work.await);
            }
        }
        let _window = self.charge_waiting(STREAM_WINDOW_BYTES)?;
        Ok(work.await)
    }

    /// Takes `bytes` from the waiting budget, or fails at once if it lacks them.
    fn charge_waiting(&self, bytes: u32) -> Result<OwnedSemaphorePermit> {
        let charged = Arc::clone(&self.waiting).try_acquire_many_owned(bytes);
        charged.map_err(|_| Error::new(Code::Unavailable, "the broker has no memory for requests"))
    }

    /// Reads the first encoded request like [`next`](Self::next), but fails if the call has none or
    /// it does not start in time.
    async fn first_encoded(&mut self, max: usize) -> Result<(Bytes, MemoryPermit)> {
        timeout(FRAME_DEADLINE, self.read()).await.map_err(|_| too_slow())??;
        self.next(max).await?.ok_or_else(|| Error::invalid("the call has no request"))
    }

    /// Reads the next encoded request, and returns it with the permit for its memory. Returns
    /// `None` once the client has ended its stream.
    ///
    /// Fails if the request exceeds `max` bytes, is compressed or truncated, or arrives too slowly.
    pub(crate) async fn next(&mut self, max: usize) -> Result<Option<(Bytes, MemoryPermit)>> {
        if self.buffer.is_empty() && !self.read().await? {
            return Ok(None);
        }

        let mut memory = self.budget.permit();
        loop {
            // Until the whole prefix has arrived, the length counts as 0.
            let length = match *self.buffer {
                [0, a, b, c, d, ..] => u32::from_be_bytes([a, b, c, d]) as usize,
                [1..=u8::MAX, ..] => return Err(Error::unsupported("compressed requests")),
                _ => 0,
            };
            if length > max {
                return Err(Error::invalid(format!(
                    "Request payload size exceeds the limit: {max} bytes."
                )));
            }

            let arrived = self.buffer.len().min(PREFIX_BYTES + length);
            let missing = PREFIX_BYTES + length - arrived;
            if !memory.try_grow(arrived, missing) {
                let _waiting = self.charge_waiting(READ_AHEAD_BYTES)?;
                self.pause_for(memory.grow(arrived, missing)).await?;
                // More may have arrived meanwhile.
                continue;
            }

            if missing == 0 {
                let mut message = self.buffer.split_to(arrived).freeze();
                message.advance(PREFIX_BYTES);
                // An empty buffer would still keep the message's allocation alive.
                if self.buffer.is_empty() {
                    self.buffer = BytesMut::new();
                }
                return Ok(Some((message, memory)));
            }

            let is_open = tokio::select! {
                read = timeout(FRAME_DEADLINE, self.read()) => read.map_err(|_| too_slow())??,
                () = memory.evicted() => return Err(too_slow()),
            };
            if !is_open {
                return Err(Error::invalid("the request is truncated"));
            }
        }
    }

    /// Appends the next data from the HTTP body to the buffer. Returns `false` at the end of the
    /// body.
    async fn read(&mut self) -> Result<bool> {
        while let Some(frame) = self.body.frame().await {
            let frame = frame.map_err(|error| Error::new(Code::Cancelled, error.to_string()))?;
            if let Some(data) = frame.data_ref().filter(|data| !data.is_empty()) {
                self.buffer.extend_from_slice(data);
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn too_slow() -> Error {
    Error::new(Code::Unavailable, "the request did not arrive in time")
}

fn malformed(error: impl std::fmt::Display) -> Error {
    Error::invalid(format!("the request is malformed: {error}"))
}

/// Splits an encoded Protocol Buffers message, and returns the field number and the content of each
/// length-delimited field. This bounds the number of fields before a message is decoded.
///
/// # Errors
/// If the message is malformed, or has more than `max` fields of any type.
pub(crate) fn split_fields(mut bytes: &[u8], max: usize) -> Result<Vec<(u32, &[u8])>> {
    let mut fields = Vec::new();
    for _ in 0..=max {
        if bytes.is_empty() {
            return Ok(fields);
        }
        match decode_key(&mut bytes).map_err(malformed)? {
            (number, WireType::LengthDelimited) => {
                let length = decode_varint(&mut bytes).map_err(malformed)?;
                let field =
                    usize::try_from(length).ok().and_then(|length| bytes.split_off(..length));
                fields.push((number, field.ok_or_else(|| malformed("a field is truncated"))?));
            }
            (number, other) => {
                skip_field(other, number, &mut bytes, DecodeContext::default())
                    .map_err(malformed)?;
            }
        }
    }
    Err(Error::invalid(format!("a part of the request has more than {max} values")))
}

/// Decodes a Protocol Buffers message, unless it has more than [`FIELDS_MAX`] top-level fields.
pub(crate) fn decode<M: Message + Default>(bytes: Bytes) -> Result<M> {
    split_fields(&bytes, FIELDS_MAX)?;
    M::decode(bytes).map_err(malformed)
}

/// Encodes the response messages of a connection, and detects a client that does not read them.
#[derive(Clone)]
pub(crate) struct Encoder {
    /// The budget that each response is charged to until it is sent.
    pub(crate) budget: MemoryBudget,
    /// Notified when the client does not read a response while other responses wait for memory. The
    /// connection is then closed.
    pub(crate) stalled: Arc<Notify>,
    /// Notified whenever the connection has sent a full chunk of any response.
    pub(crate) progress: Arc<Notify>,
}

/// The buffer of an encoded response, which holds its memory permit until HTTP/2 has sent all of it
/// and drops it.
struct Unsent {
    bytes: Vec<u8>,
    _memory: MemoryPermit,
    /// The task that reports a stall if the response is not sent.
    _watchdog: Task<()>,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A part of an encoded response. HTTP/2 drops it once it is sent, which reports the connection's
/// progress.
struct Chunk {
    bytes: Bytes,
    progress: Arc<Notify>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Chunk {
    fn drop(&mut self) {
        self.progress.notify_waiters();
    }
}

impl Encoder {
    /// Waits for memory, encodes `message` with its gRPC prefix, and returns the chunks to send.
    pub(crate) async fn encode(&self, message: impl Message) -> Vec<Bytes> {
        let length = message.encoded_len();
        let mut memory = self.budget.permit();
        memory.grow(PREFIX_BYTES + length, 0).await;
        let mut bytes = Vec::with_capacity(PREFIX_BYTES + length);
        bytes.put_u8(0);
        bytes.put_u32(u32::try_from(length).expect("responses are bounded"));
        message.encode(&mut bytes).expect("a vector grows");

        let watchdog =
            spawn_expendable("Pub/Sub watchdog", self.clone().report_stall()).abort_on_drop();
        let mut rest = Bytes::from_owner(Unsent { bytes, _memory: memory, _watchdog: watchdog });
        let mut chunks = Vec::new();
        while rest.len() > CHUNK_BYTES {
            let progress = Arc::clone(&self.progress);
            chunks.push(Bytes::from_owner(Chunk { bytes: rest.split_to(CHUNK_BYTES), progress }));
        }
        chunks.push(rest);
        chunks
    }

    /// Notifies `stalled` once the connection has sent nothing for [`STALL_TIME`] while other
    /// responses need memory.
    async fn report_stall(self) {
        loop {
            let progress = self.progress.notified();
            sleep(STALL_TIME).await;
            tokio::select! {
                biased;
                () = progress => {}
                () = self.budget.stalled() => return self.stalled.notify_one(),
            }
        }
    }
}

/// The next part of a call's response.
pub(crate) enum Part {
    /// The chunks of one message, from [`Encoder::encode`].
    Message(Vec<Bytes>),
    /// The call's final status, which is sent as HTTP trailers.
    End(Result<()>),
}

/// Builds the HTTP response that sends `parts` as they become available. The last part must be
/// [`Part::End`].
pub(crate) fn respond(parts: impl Stream<Item = Part> + Send + 'static) -> Response {
    let frames = parts.map(|part| match part {
        Part::Message(chunks) => chunks.into_iter().map(Frame::data).collect(),
        Part::End(result) => {
            let status = result.map_or_else(|error| error.0, |()| Status::ok(""));
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers).expect("a status is encoded as text");
            vec![Frame::trailers(trailers)]
        }
    });
    let frames = frames.flat_map(stream::iter).map(Ok);
    let mut response = Response::new(StreamBody::new(frames).boxed_unsync());
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    response
}

/// Returns the time that the client allows for a call, from its header `grpc-timeout`. `None` if
/// that is absent or invalid.
pub(crate) fn parse_timeout(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get("grpc-timeout")?.to_str().ok()?;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(digits.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::AcknowledgeRequest;

    #[test]
    fn a_request_with_too_many_fields_is_not_decoded() {
        let request = |count| {
            let ack_ids = vec![String::new(); count];
            AcknowledgeRequest { subscription: String::new(), ack_ids }.encode_to_vec().into()
        };
        assert!(decode::<AcknowledgeRequest>(request(FIELDS_MAX)).is_ok());
        assert!(decode::<AcknowledgeRequest>(request(FIELDS_MAX + 1)).is_err());
        assert!(
            decode::<AcknowledgeRequest>(Bytes::from_static(b"\x12\xff\xff\xff\xff\x0f")).is_err()
        );
    }
}
