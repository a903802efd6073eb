//! The test driver's copy of the broker's checks of a verdict, its outputs and its HTTP requests.
//! They run in the broker's order, so that both report the same failure.
//!
//! The broker stores a request as a record, so the limits of a record also apply to requests.

use std::fmt;

use super::Failure;
use crate::http::{HeaderValue, Request};
use crate::stream::as_ms;
use crate::{Output, Retry, Verdict};

/// The limit on the total size of the outputs and requests of one handler call.
const CALL_BYTES_MAX: usize = 34 << 20;
/// The most outputs of one handler call, and separately the most requests.
const CALL_RECORDS_MAX: usize = 262_144;
const VALUE_BYTES_MAX: usize = 16 << 20;
/// The limit on the encoded size of a record without its value.
const METADATA_BYTES_MAX: usize = (1 << 20) + (64 << 10);
/// The encoded size of a record besides its key, value and headers.
const RECORD_OVERHEAD_BYTES: usize = 28;
/// The encoded size of a header besides its name and value.
const HEADER_OVERHEAD_BYTES: usize = 6;
const HEADERS_MAX: usize = 992;
const HEADER_NAME_BYTES_MAX: usize = 65_535;
const URL_BYTES_MAX: usize = 8 << 10;
/// The longest delay that a retry verdict may request: 7 days.
const RETRY_MS_MAX: u64 = 7 * 86_400_000;
/// The longest delay of an output's delivery: 365 days.
const DELAY_MS_MAX: u64 = 365 * 86_400_000;
/// The request headers that a module must not set, because they belong to the connection or the
/// broker sets them.
const OWN_HEADERS: [&str; 8] = [
    "connection",
    "content-length",
    "expect",
    "host",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// The reason that an output or an HTTP request is invalid. Its text is written to follow a prefix
/// such as `output 0`.
#[derive(Debug)]
pub(super) enum Problem {
    DelayTooLong,
    EmptyIdempotencyKey,
    TooLarge { bytes: usize },
    MetadataTooLarge { bytes: usize },
    TooManyHeaders,
    HeaderNameTooLong,
    ReservedHeader { name: String },
    BadMethod { method: String },
    BadUrl,
    BadHeaderName { name: String },
    BrokerHeader { name: String },
    ControlCharacter { name: String },
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::DelayTooLong => f.write_str("has a delay of more than 365 days"),
            Self::EmptyIdempotencyKey => f.write_str("has an empty idempotency key"),
            Self::TooLarge { bytes } => {
                write!(f, "has {bytes} bytes, at most {VALUE_BYTES_MAX} are allowed")
            }
            Self::MetadataTooLarge { bytes } => {
                write!(f, "has {bytes} bytes besides its value, at most {METADATA_BYTES_MAX} are allowed")
            }
            Self::TooManyHeaders => write!(f, "has more than {HEADERS_MAX} headers"),
            Self::HeaderNameTooLong => f.write_str("has a header name longer than 65,535 bytes"),
            Self::ReservedHeader { name } => {
                write!(f, "has the header {name:?}, which is reserved for the broker")
            }
            Self::BadMethod { method } => write!(f, "bad method {method:?}"),
            Self::BadUrl => f.write_str(
                "bad URL; use https://HOST/PATH of at most 8 KiB, without spaces, user name or password",
            ),
            Self::BadHeaderName { name } => write!(f, "bad header name {name:?}"),
            Self::BrokerHeader { name } => {
                write!(f, "header {name} is set by the broker; leave it out")
            }
            Self::ControlCharacter { name } => write!(f, "header {name} has a control character"),
        }
    }
}

impl std::error::Error for Problem {}

/// The settings against which the result of one handler call is checked.
pub(super) struct Checks<'a> {
    /// The aliases and topics that the deployment grants as outputs, or `None` if it grants all.
    pub(super) granted: Option<&'a [String]>,
    pub(super) now_ms: u64,
}

impl Checks<'_> {
    /// Checks a verdict and the requests that the handler has queued with `send`. Returns the first
    /// failure that the broker would report.
    pub(super) fn check(&self, verdict: &Verdict, requests: &[Request]) -> Result<(), Failure> {
        let Verdict::Done(outputs) = verdict else {
            check_totals(&[], requests)?;
            return check_retry(verdict);
        };

        check_totals(outputs, requests)?;
        for (index, output) in outputs.iter().enumerate() {
            self.check_grant(output.topic.as_deref())?;
            self.check_output(output)
                .map_err(|problem| invalid(format!("output {index} {problem}")))?;
        }
        for request in requests {
            check_request(request)
                .map_err(|problem| invalid(format!("HTTP request: {problem}")))?;
        }
        Ok(())
    }

    /// Checks that the deployment grants the topic of an output. An output without a topic needs
    /// exactly one grant.
    fn check_grant(&self, name: Option<&str>) -> Result<(), Failure> {
        let Some(granted) = self.granted else { return Ok(()) };
        let problem = match name {
            Some(name) if granted.iter().all(|grant| grant != name) => {
                format!("output to {name:?} is not granted")
            }
            None if granted.len() != 1 => {
                "output without a topic needs exactly one grant".to_owned()
            }
            _ => return Ok(()),
        };
        let detail = format!("{problem}; granted topics: {}", granted.join(", "));
        Err(Failure { reason: "not-granted", detail })
    }

    fn check_output(&self, output: &Output) -> Result<(), Problem> {
        if output.deliver_at_ms.is_some_and(|ms| ms.saturating_sub(self.now_ms) > DELAY_MS_MAX) {
            return Err(Problem::DelayTooLong);
        }
        if output.idempotency_key.as_ref().is_some_and(Vec::is_empty) {
            return Err(Problem::EmptyIdempotencyKey);
        }
        let value_bytes = output.value.as_ref().map_or(0, Vec::len);
        check_record(record_bytes(output), value_bytes, output.headers.len())?;
        for name in output.headers.iter().map(|header| &header.name) {
            if name.len() > HEADER_NAME_BYTES_MAX {
                return Err(Problem::HeaderNameTooLong);
            }
            if name.starts_with("dlq-") || name.starts_with("logmill-") {
                return Err(Problem::ReservedHeader { name: name.clone() });
            }
        }
        Ok(())
    }
}

/// Checks the syntax and the size of a request.
pub(super) fn check_request(request: &Request) -> Result<(), Problem> {
    let host = check_syntax(request)?;
    let size = request_size(request);
    check_record(size.bytes + host.len(), request.body.len(), size.headers)
}

fn invalid(detail: String) -> Failure {
    Failure { reason: "invalid-output", detail }
}

fn check_retry(verdict: &Verdict) -> Result<(), Failure> {
    match verdict {
        Verdict::Retry(Retry { after: Some(after), .. }) if as_ms(*after) > RETRY_MS_MAX => {
            Err(invalid(format!("retry delay must be at most 7 days, got {} ms", as_ms(*after))))
        }
        _ => Ok(()),
    }
}

/// Checks the number and the total size of the outputs and requests of one handler call.
fn check_totals(outputs: &[Output], requests: &[Request]) -> Result<(), Failure> {
    let output_bytes = outputs
        .iter()
        .map(|output| record_bytes(output) + output.topic.as_ref().map_or(0, String::len));
    // The broker does not count the overhead of a request's headers here.
    let request_bytes = requests.iter().map(request_size);
    let request_bytes = request_bytes.map(|size| size.bytes - size.headers * HEADER_OVERHEAD_BYTES);
    let bytes: usize = output_bytes.chain(request_bytes).sum();

    let count = outputs.len().max(requests.len());
    let detail = if count > CALL_RECORDS_MAX {
        format!("a call may have at most {CALL_RECORDS_MAX} outputs or requests, got {count}")
    } else if bytes > CALL_BYTES_MAX {
        format!("outputs and requests must have at most {CALL_BYTES_MAX} bytes, got {bytes}")
    } else {
        return Ok(());
    };
    Err(Failure { reason: "output-limit", detail })
}

/// Checks the limits of one record, given its total encoded size, the size of its value and its
/// number of headers.
fn check_record(bytes: usize, value_bytes: usize, headers: usize) -> Result<(), Problem> {
    if value_bytes > VALUE_BYTES_MAX {
        return Err(Problem::TooLarge { bytes: value_bytes });
    }
    if bytes - value_bytes > METADATA_BYTES_MAX {
        return Err(Problem::MetadataTooLarge { bytes: bytes - value_bytes });
    }
    if headers > HEADERS_MAX {
        return Err(Problem::TooManyHeaders);
    }
    Ok(())
}

/// Returns the encoded size of the record that an output becomes.
fn record_bytes(output: &Output) -> usize {
    let headers = output.headers.iter();
    let headers =
        headers.map(|header| HEADER_OVERHEAD_BYTES + header.name.len() + header.bytes().len());
    let parts = [&output.key, &output.value].into_iter().flatten().map(Vec::len);
    RECORD_OVERHEAD_BYTES + parts.chain(headers).sum::<usize>()
}

/// The size of the record in which the broker stores a request.
struct RequestSize {
    /// The encoded size without the record's key, which is the request's host and port.
    bytes: usize,
    /// The number of the record's headers: the request's own, its method and its URL.
    headers: usize,
}

fn request_size(request: &Request) -> RequestSize {
    let Request { method, url, headers, body, .. } = request;
    let mut sizes = vec!["http-method".len() + method.len(), "http-url".len() + url.len()];
    sizes.extend(headers.iter().map(|(header, value)| match value {
        HeaderValue::Text(text) => header.len() + text.len(),
        HeaderValue::Secret { prefix, name } => {
            "http-secret".len() + format!("{header}: {prefix}${name}").len()
        }
    }));
    let header_bytes = sizes.iter().sum::<usize>() + sizes.len() * HEADER_OVERHEAD_BYTES;
    RequestSize { bytes: RECORD_OVERHEAD_BYTES + body.len() + header_bytes, headers: sizes.len() }
}

/// Checks the method, the URL and the headers of a request, and returns its `HOST:PORT`.
fn check_syntax(request: &Request) -> Result<String, Problem> {
    let method = request.method.as_str();
    if !is_token(method) || matches!(method, "CONNECT" | "TRACE") {
        return Err(Problem::BadMethod { method: method.to_owned() });
    }
    let host = parse_host(&request.url).ok_or(Problem::BadUrl)?;

    for (name, value) in &request.headers {
        if !is_token(name) {
            return Err(Problem::BadHeaderName { name: name.clone() });
        }
        let lower = name.to_ascii_lowercase();
        if OWN_HEADERS.contains(&lower.as_str())
            || lower.starts_with("proxy-")
            || lower.starts_with("http-")
        {
            return Err(Problem::BrokerHeader { name: name.clone() });
        }
        let (HeaderValue::Text(text) | HeaderValue::Secret { prefix: text, .. }) = value;
        if text.bytes().any(|byte| byte.is_ascii_control() && byte != b'\t') {
            return Err(Problem::ControlCharacter { name: name.clone() });
        }
    }
    Ok(host)
}

/// Returns whether a text is an HTTP token, as methods and header names must be.
fn is_token(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "!#$%&'*+-.^_`|~".contains(c);
    !text.is_empty() && text.chars().all(is_allowed)
}

/// Returns the `HOST:PORT` of a URL, or `None` if the broker would reject the URL. The syntax of
/// the host is not checked.
fn parse_host(url: &str) -> Option<String> {
    if url.len() > URL_BYTES_MAX || url.chars().any(|c| c.is_control() || c.is_whitespace()) {
        return None;
    }

    let (scheme, rest) = url.split_once("://")?;
    let default_port = match scheme.to_ascii_lowercase().as_str() {
        "http" => 80,
        "https" => 443,
        _ => return None,
    };

    let authority = rest.split(['/', '?', '#']).next()?;
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !authority.ends_with(']') => (host, port.parse::<u16>().ok()?),
        _ => (authority, default_port),
    };
    if host.is_empty() || host.contains('@') {
        return None;
    }
    Some(format!("{host}:{port}"))
}
