//! Verifies incoming webhooks, and extracts their record metadata. Pure: the key, the request and
//! the time are arguments.
//!
//! A *provider* is a service that sends webhooks, such as GitHub, and a *delivery* is one of its
//! requests. The *credential header* of a delivery holds its signatures or its secret token.
//!
//! | Concern | File |
//! |---|---|
//! | what each provider signs and sends | `signature/providers.rs` |
//! | Slack's body formats and handshakes | `signature/slack.rs` |
//!
//! # Add a provider
//!
//! Add a [`WebhookScheme`], a row in `signature/providers.rs`, the provider's example in
//! `signature/tests.rs`, and its setup in `broker/docs/protocols/http.md`.

mod providers;
mod slack;

use std::collections::{BTreeMap, BTreeSet};

use axum::http::header::{HeaderMap, HeaderValue};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use logmill_model::{Header, Pointer, Secret, Timestamp, WebhookScheme};
use ring::{digest, hmac};
use serde_json::value::RawValue;
use subtle::ConstantTimeEq as _;

/// The maximum difference between a signed timestamp and the broker's clock: 5 minutes, the default
/// of every provider's library.
const TOLERANCE_MS: u64 = 5 * 60 * 1000;

/// Alternative names of a request header. The first one that is present counts.
type Names = &'static [&'static str];

/// How a provider authenticates and describes its deliveries.
#[derive(Debug)]
pub(super) struct Provider {
    /// The header with the signatures or the token.
    credential: Names,
    proof: Proof,
    /// Other headers that each delivery must have.
    required: &'static [Names],
    /// Where a delivery has its ID, which is stable across retries and becomes the idempotency key.
    id: Source,
    /// The name of each header that the record gets, and where a delivery has its value. Headers
    /// without a value are omitted.
    headers: &'static [(&'static str, Source)],
    body: Body,
    /// Whether the provider interprets a response body, so that a successful response must have
    /// none.
    pub(super) needs_empty_ack: bool,
}

/// How the credential header proves that a delivery comes from the provider.
#[derive(Debug)]
enum Proof {
    /// The header holds the shared secret itself.
    Token,
    /// The header holds signatures made with the shared secret.
    Signatures(Signatures),
}

/// The format of a credential header with HMAC-SHA-256 signatures, of which one must match. A
/// header has several signatures while the secret is being rotated.
#[derive(Debug)]
struct Signatures {
    /// The characters that separate the items of the credential header; empty if it has only one
    /// item.
    separators: &'static [char],
    /// The prefix of an item that is a signature. Other items are metadata, or use other
    /// algorithms.
    prefix: &'static str,
    encoding: Encoding,
    /// The parts that precede the body in the signed message.
    preamble: &'static [Part],
}

#[derive(Debug, Clone, Copy)]
enum Encoding {
    Hex,
    Base64,
}

/// A part of the signed message. Timestamps are in seconds since 1970, and must be within
/// [`TOLERANCE_MS`] of the broker's clock.
#[derive(Debug, Clone, Copy)]
enum Part {
    /// Literal text.
    Text(&'static str),
    /// The value of a request header.
    Header(Names),
    /// The value of a request header that holds a timestamp.
    TimeHeader(Names),
    /// A timestamp in the credential header: the rest of the item that has this prefix.
    TimeItem(&'static str),
}

/// Where to find a piece of metadata, such as the ID or the event type, in a delivery.
#[derive(Debug, Clone, Copy)]
enum Source {
    /// In a request header.
    Header(Names),
    /// In the record's JSON value, at the first of these JSON pointers that has a non-empty value.
    Json(&'static [&'static str]),
}

/// How the body of a delivery becomes the record's value.
#[derive(Debug, Clone, Copy)]
enum Body {
    Unchanged,
    /// The body is stored unchanged, but a URL-encoded form is rejected, since the provider can
    /// send JSON instead.
    NotForm,
    /// The body is converted from one of Slack's formats to JSON.
    Slack,
}

/// The content of an authenticated delivery, from which its record is built.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Delivery {
    /// The idempotency key. Some deliveries of Slack and GitLab have none.
    pub(super) id: Option<HeaderValue>,
    pub(super) headers: Vec<Header>,
    pub(super) value: Bytes,
    /// The response body, if the request only checks the endpoint and must not be stored.
    pub(super) handshake: Option<String>,
}

/// Why a webhook request is denied or rejected. No message contains a secret.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidDelivery {
    #[error("missing header {}", .0.join(" or "))]
    MissingHeader(Names),
    #[error("header {header} has no item of the form {prefix}{placeholder}")]
    Malformed { header: &'static str, prefix: &'static str, placeholder: &'static str },
    #[error(
        "it does not match the topic's secret; set the sender's secret again, as `webhook_secret` in the topic's project file if it has one, or else with `logmill topic alter --webhook-secret`"
    )]
    Mismatch,
    #[error("the timestamp must be in seconds since 1970, got {0:?}")]
    TimestampFormat(String),
    #[error("the timestamp {0} is more than 5 minutes off; check the clocks of both machines")]
    ClockSkew(u64),
    #[error("form bodies are not supported; set the webhook's content type to application/json")]
    FormBody,
    #[error("the body must be a JSON object or a form: {0}")]
    Payload(#[from] serde_json::Error),
    #[error("the delivery ID must not contain control characters")]
    Id,
}

/// Whether a request has the credential header of any provider.
pub(super) fn is_signed(headers: &HeaderMap) -> bool {
    providers::ALL
        .iter()
        .any(|provider| provider.credential.iter().any(|name| headers.contains_key(*name)))
}

/// Maps the name of each credential header to the other request headers that the broker reads from
/// such a delivery. Used for the `OpenAPI` document.
pub(super) fn request_headers() -> BTreeMap<&'static str, BTreeSet<&'static str>> {
    let mut all = BTreeMap::<&'static str, BTreeSet<&'static str>>::new();
    for provider in providers::ALL {
        let mut others: Vec<Names> = provider.required.to_vec();
        for source in provider.headers.iter().map(|(_, source)| *source).chain([provider.id]) {
            if let Source::Header(names) = source {
                others.push(names);
            }
        }
        if let Proof::Signatures(signatures) = &provider.proof {
            others.extend(signatures.preamble.iter().filter_map(|part| match *part {
                Part::Header(names) | Part::TimeHeader(names) => Some(names),
                Part::Text(_) | Part::TimeItem(_) => None,
            }));
        }
        for credential in provider.credential {
            all.entry(*credential).or_default().extend(others.concat());
        }
    }
    all
}

/// Authenticates a delivery, in time that does not depend on how much of its credential is correct.
/// Returns the provider, which can then [`read`](Provider::read) the delivery.
pub(super) fn verify(
    scheme: WebhookScheme,
    key: &Secret,
    headers: &HeaderMap,
    body: &[u8],
    now: Timestamp,
) -> Result<&'static Provider, InvalidDelivery> {
    let (provider, key) = providers::select(scheme, key, headers);
    match &provider.proof {
        Proof::Token => verify_token(&key, require(headers, provider.credential)?)?,
        Proof::Signatures(signatures) => {
            signatures.verify(&key, provider.credential, headers, body, now)?;
        }
    }
    Ok(provider)
}

fn verify_token(secret: &Secret, token: &[u8]) -> Result<(), InvalidDelivery> {
    // Comparing hashes also hides the secret's length.
    let expected = digest::digest(&digest::SHA256, secret.expose());
    let found = digest::digest(&digest::SHA256, token);
    if is_equal(expected.as_ref(), found.as_ref()) {
        Ok(())
    } else {
        Err(InvalidDelivery::Mismatch)
    }
}

/// Compares two byte strings in constant time.
fn is_equal(expected: &[u8], found: &[u8]) -> bool {
    expected.ct_eq(found).into()
}

impl Signatures {
    /// Checks that one signature in the `credential` header matches the signed message, and that
    /// the signed timestamp, if any, is close to `now`.
    fn verify(
        &self,
        key: &Secret,
        credential: Names,
        headers: &HeaderMap,
        body: &[u8],
        now: Timestamp,
    ) -> Result<(), InvalidDelivery> {
        let list = String::from_utf8_lossy(require(headers, credential)?);
        let items: Vec<&str> = list.split(self.separators).map(str::trim).collect();
        let malformed = |prefix, placeholder| InvalidDelivery::Malformed {
            header: credential[0],
            prefix,
            placeholder,
        };

        let mut message = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, key.expose()));
        let mut time = None;
        for part in self.preamble {
            let bytes = match *part {
                Part::Text(text) => text.as_bytes(),
                Part::Header(names) | Part::TimeHeader(names) => require(headers, names)?,
                Part::TimeItem(prefix) => {
                    let item = items.iter().find_map(|item| item.strip_prefix(prefix));
                    item.ok_or_else(|| malformed(prefix, "SECONDS"))?.as_bytes()
                }
            };
            if matches!(part, Part::TimeHeader(_) | Part::TimeItem(_)) {
                time = Some(parse_seconds(bytes)?);
            }
            message.update(bytes);
        }

        let signatures: Vec<Vec<u8>> = items
            .iter()
            .filter_map(|item| self.encoding.decode(item.strip_prefix(self.prefix)?))
            .collect();
        if signatures.is_empty() {
            return Err(malformed(self.prefix, self.encoding.placeholder()));
        }

        message.update(body);
        let expected = message.sign();
        if !signatures.iter().any(|signature| is_equal(expected.as_ref(), signature)) {
            return Err(InvalidDelivery::Mismatch);
        }

        match time {
            Some(seconds) if seconds.saturating_mul(1000).abs_diff(now.0) > TOLERANCE_MS => {
                Err(InvalidDelivery::ClockSkew(seconds))
            }
            _ => Ok(()),
        }
    }
}

fn parse_seconds(bytes: &[u8]) -> Result<u64, InvalidDelivery> {
    let text = String::from_utf8_lossy(bytes);
    text.parse().map_err(|_| InvalidDelivery::TimestampFormat(text.to_string()))
}

impl Encoding {
    fn decode(self, text: &str) -> Option<Vec<u8>> {
        match self {
            Self::Hex => hex::decode(text).ok(),
            Self::Base64 => BASE64_STANDARD.decode(text).ok(),
        }
    }

    fn placeholder(self) -> &'static str {
        match self {
            Self::Hex => "HEX",
            Self::Base64 => "BASE64",
        }
    }
}

impl Provider {
    /// Whether the signature covers the ID of a delivery.
    pub(super) fn signs_id(&self) -> bool {
        let Proof::Signatures(Signatures { preamble, .. }) = &self.proof else { return false };
        match self.id {
            Source::Json(_) => true,
            Source::Header(id) => {
                preamble.iter().any(|part| matches!(part, Part::Header(names) if *names == id))
            }
        }
    }

    /// Whether a delivery can give its record a header with this name, in any letter case.
    pub(super) fn defines_header(&self, name: &str) -> bool {
        self.headers.iter().any(|(defined, _)| defined.eq_ignore_ascii_case(name))
    }

    /// Extracts the content of a delivery that [`verify`] has accepted. This may parse the whole
    /// body.
    pub(super) fn read(
        &self,
        headers: &HeaderMap,
        body: &Bytes,
    ) -> Result<Delivery, InvalidDelivery> {
        let content_type = find(headers, &["content-type"]).unwrap_or_default();
        let (value, handshake) = match self.body {
            Body::NotForm if content_type.starts_with(b"application/x-www-form-urlencoded") => {
                return Err(InvalidDelivery::FormBody);
            }
            Body::Unchanged | Body::NotForm => (body.clone(), None),
            Body::Slack => {
                let payload = slack::Payload::parse(body)?;
                (payload.to_json()?, payload.handshake())
            }
        };

        for names in self.required {
            require(headers, names)?;
        }

        let id = self.id.extract(headers, &value).map(|id| HeaderValue::from_bytes(&id));
        let id = id.transpose().map_err(|_| InvalidDelivery::Id)?;
        let kept = self
            .headers
            .iter()
            .filter_map(|(name, source)| Some(Header::new(*name, source.extract(headers, &value)?)))
            .collect();
        Ok(Delivery { id, headers: kept, value, handshake })
    }
}

impl Source {
    /// Extracts the metadata from a delivery's `headers` or its record's `value`. Returns `None` if
    /// it is missing or empty, or if a JSON source is given a value that is not JSON.
    fn extract(self, headers: &HeaderMap, value: &[u8]) -> Option<Bytes> {
        match self {
            Self::Header(names) => find(headers, names).map(Bytes::copy_from_slice),
            Self::Json(pointers) => {
                let document: &RawValue = serde_json::from_slice(value).ok()?;
                pointers.iter().find_map(|pointer| {
                    let found = pointer.parse::<Pointer>().ok()?.bytes(document).ok()?;
                    found.filter(|found| !found.is_empty())
                })
            }
        }
    }
}

/// Returns the value of the first header in `names` that is present and not empty.
fn find<'a>(headers: &'a HeaderMap, names: &[&str]) -> Option<&'a [u8]> {
    let values = names.iter().filter_map(|name| headers.get(*name));
    values.map(HeaderValue::as_bytes).find(|value| !value.is_empty())
}

fn require(headers: &HeaderMap, names: Names) -> Result<&[u8], InvalidDelivery> {
    find(headers, names).ok_or(InvalidDelivery::MissingHeader(names))
}

#[cfg(test)]
mod tests;
