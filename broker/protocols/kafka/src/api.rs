//! The supported Kafka APIs and versions, and the dispatch of requests to their handlers.
//!
//! An *API key* is the number of a request type. A *flexible* version of an API uses varint lengths
//! and tagged fields (KIP-482).

use bytes::{BufMut, Bytes, BytesMut};

use crate::api_names::name;
use crate::codec::{Field, Malformed, Reader, Writer};
use crate::error::{NONE, UNSUPPORTED_VERSION};
use crate::limits::KAFKA_CONFIGS_BYTES;
use crate::messages::{ApiVersion, ApiVersionsResponse};
use crate::requests;
use crate::session::{Frame, ResponseFuture, Session};

const API_VERSIONS: i16 = 18;
const PRODUCE: i16 = 0;
const METADATA: i16 = 3;
const SYNC_GROUP: i16 = 14;
const SASL_HANDSHAKE: i16 = 17;
const DESCRIBE_CONFIGS: i16 = 32;
const SASL_AUTHENTICATE: i16 = 36;

/// The memory that is charged to a client's budget for each array element of a request, including
/// the element's part of the response.
const ELEMENT_BYTES: usize = 512;
/// The length to which client IDs are truncated, because they become part of group member IDs.
const CLIENT_ID_BYTES_MAX: usize = 255;

/// A request error that has no response and closes the connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Rejected {
    /// The request cannot be decoded, or exceeds a limit.
    #[error(transparent)]
    Malformed(#[from] Malformed),
    /// The broker does not implement this request in this version.
    #[error("unsupported request {} v{version} (API key {key})", name(*key))]
    Unsupported {
        /// The API key.
        key: i16,
        /// The API version.
        version: i16,
    },
    /// A request with this API key arrived before authentication.
    #[error("{} before authentication; use SASL PLAIN or SCRAM with the name and secret of a token", name(*.0))]
    Unauthenticated(i16),
}

/// The fields of a request header that are needed to dispatch the request and to answer it.
struct RequestHeader {
    key: i16,
    version: i16,
    /// The correlation ID, which the response repeats.
    correlation: i32,
}

impl RequestHeader {
    fn unsupported(&self) -> Rejected {
        Rejected::Unsupported { key: self.key, version: self.version }
    }
}

/// Defines `APIS`, `is_flexible` and `dispatch` from rows of the form `KEY handler MIN..=MAX,
/// flexible FIRST_FLEXIBLE_VERSION;`. An API without a flexible version has 99 there.
macro_rules! apis {
    ($($key:literal $name:ident $min:literal..=$max:literal, flexible $flexible:literal;)*) => {
        /// The supported versions of each API.
        const APIS: &[ApiVersion] = &[$(ApiVersion { key: $key, min: $min, max: $max },)*];

        fn is_flexible(key: i16, version: i16) -> bool {
            match key {
                $($key => version >= $flexible,)*
                _ => false,
            }
        }

        async fn dispatch(session: &mut Session, header: RequestHeader, reader: Reader) -> Result<ResponseFuture, Rejected> {
            match header.key {
                PRODUCE => produce(session, header, reader).await,
                $($key => {
                    let request = decode(session, &header, reader).await?;
                    let response = requests::$name(session, header.version, request).await;
                    session.reserve(response.encoded_max()).await;
                    Ok(ready(Frame { bytes: encode_response(&header, &response), memory: session.reserved.take() }))
                })*
                _ => Err(header.unsupported()),
            }
        }
    };
}

// Produce 0 to 2 are advertised but not served: librdkafka 2.0 compresses only if the range starts
// at 0. Later versions of other APIs require topic IDs or the new consumer group protocol.
apis! {
    1 fetch 4..=12, flexible 12;
    2 list_offsets 1..=7, flexible 6;
    3 metadata 0..=12, flexible 9;
    8 offset_commit 0..=8, flexible 8;
    9 offset_fetch 0..=7, flexible 6;
    10 find_coordinator 0..=3, flexible 3;
    11 join_group 0..=9, flexible 6;
    12 heartbeat 0..=4, flexible 4;
    13 leave_group 0..=4, flexible 4;
    14 sync_group 0..=5, flexible 4;
    15 describe_groups 0..=5, flexible 5;
    16 list_groups 0..=5, flexible 3;
    17 sasl_handshake 0..=1, flexible 99;
    19 create_topics 0..=7, flexible 5;
    20 delete_topics 1..=6, flexible 4;
    21 delete_records 0..=2, flexible 2;
    22 init_producer_id 0..=4, flexible 2;
    24 add_partitions_to_txn 0..=3, flexible 3;
    25 add_offsets_to_txn 0..=3, flexible 3;
    26 end_txn 0..=3, flexible 3;
    28 txn_offset_commit 0..=3, flexible 3;
    29 describe_acls 1..=3, flexible 2;
    30 create_acls 1..=3, flexible 2;
    31 delete_acls 1..=3, flexible 2;
    32 describe_configs 0..=4, flexible 4;
    33 alter_configs 0..=2, flexible 2;
    35 describe_log_dirs 0..=4, flexible 2;
    36 sasl_authenticate 0..=2, flexible 2;
    37 create_partitions 0..=3, flexible 2;
    42 delete_groups 0..=2, flexible 2;
    44 incremental_alter_configs 0..=1, flexible 1;
    47 offset_delete 0..=0, flexible 99;
    60 describe_cluster 0..=0, flexible 0;
    61 describe_producers 0..=0, flexible 0;
    65 describe_transactions 0..=0, flexible 0;
    66 list_transactions 0..=1, flexible 0;
    68 consumer_group_heartbeat 0..=1, flexible 0;
    69 consumer_group_describe 0..=1, flexible 0;
}

/// The advertised versions of Produce, which is not in the `apis!` table because its response is
/// deferred.
const PRODUCE_VERSIONS: ApiVersion = ApiVersion { key: PRODUCE, min: 0, max: 11 };
/// The first flexible version of Produce.
const PRODUCE_FLEXIBLE: i16 = 9;

/// The maximum size of any request other than Produce and SyncGroup, which carry records and group
/// assignments.
const REQUEST_BYTES_MAX: usize = 1024 * 1024;

/// Parses a request's header, checks its version, its size and the client's authentication, and
/// dispatches the request.
async fn handle(session: &mut Session, request: Bytes) -> Result<ResponseFuture, Rejected> {
    let size = request.len();
    if std::mem::take(&mut session.expects_raw_credentials) && !is_request(&request) {
        // After SaslHandshake v0, clients send credentials without a request header.
        let bytes = requests::raw_credentials(session, &request).await?;
        return Ok(ready(Frame { bytes, memory: None }));
    }

    let mut reader = Reader { bytes: request, elements: 0, version: 0, is_flexible: false };
    let key = i16::read(&mut reader)?;
    let version = i16::read(&mut reader)?;
    let header = RequestHeader { key, version, correlation: i32::read(&mut reader)? };
    session.client = Option::<String>::read(&mut reader)?.unwrap_or_default();
    session.client.truncate(session.client.floor_char_boundary(CLIENT_ID_BYTES_MAX));
    reader.version = version;

    if key == API_VERSIONS {
        return Ok(ready(Frame { bytes: api_versions(&header), memory: None }));
    }

    let versions = std::iter::once(&PRODUCE_VERSIONS).chain(APIS).find(|api| api.key == key);
    let versions = versions.ok_or_else(|| header.unsupported())?;
    if size > REQUEST_BYTES_MAX && ![PRODUCE, SYNC_GROUP].contains(&key) {
        return Err(Malformed("too large").into());
    }
    let is_old_produce = key == PRODUCE && version < 3;
    if !(versions.min..=versions.max).contains(&version) || is_old_produce {
        return Err(header.unsupported());
    }

    // Metadata reveals nothing before authentication, but its errors show users what is missing.
    if !session.is_authenticated() && ![SASL_HANDSHAKE, SASL_AUTHENTICATE, METADATA].contains(&key)
    {
        session.peer.authentication_failed(&session.home);
        return Err(Rejected::Unauthenticated(key));
    }

    reader.is_flexible = has_tags(key, version);
    reader.skip_tags()?;
    dispatch(session, header, reader).await
}

/// Decodes a request and charges its memory to the client's budget.
async fn decode<T: Field>(
    session: &mut Session,
    header: &RequestHeader,
    mut reader: Reader,
) -> Result<T, Malformed> {
    // The first pass only counts, so that a client that waits for memory holds none.
    let mut counter = reader.clone();
    T::read(&mut counter)?;
    let element_bytes =
        if header.key == DESCRIBE_CONFIGS { KAFKA_CONFIGS_BYTES } else { ELEMENT_BYTES };
    session.request_bytes = counter.elements * element_bytes;
    session.release_response().await;

    T::read(&mut reader)
}

async fn produce(
    session: &mut Session,
    header: RequestHeader,
    reader: Reader,
) -> Result<ResponseFuture, Rejected> {
    let request = decode(session, &header, reader).await?;
    let response = requests::produce(session, request).await;
    let memory = session.reserved.take();
    Ok(Box::pin(async move {
        Some(Frame { bytes: encode_response(&header, &response.await?), memory })
    }))
}

/// Whether this version of an API, including Produce, is flexible and so has tagged fields.
fn has_tags(key: i16, version: i16) -> bool {
    if key == PRODUCE { version >= PRODUCE_FLEXIBLE } else { is_flexible(key, version) }
}

/// Whether a frame is a SaslAuthenticate request rather than raw credentials, judging by its API
/// key.
fn is_request(request: &[u8]) -> bool {
    request.starts_with(&SASL_AUTHENTICATE.to_be_bytes())
}

/// Encodes the response to ApiVersions. If the request's own version is unknown, the response uses
/// version 0 and reports an error.
fn api_versions(header: &RequestHeader) -> Bytes {
    const VERSIONS: ApiVersion = ApiVersion { key: API_VERSIONS, min: 0, max: 3 };
    let is_known = (VERSIONS.min..=VERSIONS.max).contains(&header.version);
    let version = if is_known { header.version } else { 0 };
    let mut apis: Vec<ApiVersion> =
        [&PRODUCE_VERSIONS, &VERSIONS].into_iter().chain(APIS).cloned().collect();
    apis.sort_by_key(|api| api.key);
    let error = if is_known { NONE } else { UNSUPPORTED_VERSION };
    let response = ApiVersionsResponse { error, apis, throttle_ms: 0 };

    // This response header never has tagged fields, so that old clients can read it.
    let mut writer = begin(header, version, version >= 3);
    response.write(&mut writer);
    finish(writer)
}

/// Starts a response, leaving room for the length prefix.
fn begin(header: &RequestHeader, version: i16, is_flexible: bool) -> Writer {
    let mut bytes = BytesMut::with_capacity(64);
    bytes.put_i32(0);
    bytes.put_i32(header.correlation);
    Writer { bytes, version, is_flexible }
}

/// Finishes a response that [`begin`] started, by filling in its length prefix.
fn finish(mut writer: Writer) -> Bytes {
    let length = u32::try_from(writer.bytes.len() - 4).unwrap_or(u32::MAX);
    writer.bytes[..4].copy_from_slice(&length.to_be_bytes());
    writer.bytes.freeze()
}

/// Encodes a response with its header and length prefix.
fn encode_response(header: &RequestHeader, response: &impl Field) -> Bytes {
    let mut writer = begin(header, header.version, has_tags(header.key, header.version));
    writer.bytes.reserve(1 + response.encoded_max());
    writer.end_tags();
    response.write(&mut writer);
    finish(writer)
}

fn ready(frame: Frame) -> ResponseFuture {
    Box::pin(std::future::ready(Some(frame)))
}

impl Session {
    /// Handles a request, given without its length prefix.
    ///
    /// When this returns, any produced records have their place in the order of the log, but the
    /// response may complete later. Responses must be sent in request order.
    ///
    /// # Errors
    /// [`Rejected`] if the request has no response. The connection must then be closed.
    pub async fn handle(&mut self, request: Bytes) -> Result<ResponseFuture, Rejected> {
        handle(self, request).await
    }
}
