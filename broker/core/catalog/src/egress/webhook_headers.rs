//! Validates the headers that are configured for an outgoing webhook, and names the contexts in
//! which its secrets are encrypted.

use std::collections::BTreeSet;

use http::HeaderValue;
use http::header::HeaderName;
use logmill_model::{DeploymentName, Idempotency, WebhookSettings};

use super::access::is_own;

/// The header of Standard Webhooks that identifies a message across retries.
pub const ID: HeaderName = HeaderName::from_static("webhook-id");
/// The header of Standard Webhooks with the time of an attempt.
pub const TIMESTAMP: HeaderName = HeaderName::from_static("webhook-timestamp");
/// The header of Standard Webhooks with the signatures of a request.
pub const SIGNATURE: HeaderName = HeaderName::from_static("webhook-signature");

/// The maximum number of headers that can be configured for a webhook.
const HEADERS_MAX: usize = 32;
/// The maximum length of the name of a webhook's header, in bytes.
const NAME_BYTES_MAX: usize = 256;
/// The maximum length of the value of a webhook's header, in bytes.
const VALUE_BYTES_MAX: usize = 8 * 1024;

/// Why a webhook cannot have a header. The message never quotes a value, which may be a secret.
#[derive(Debug, thiserror::Error)]
pub enum InvalidHeader {
    #[error("a webhook must have at most {HEADERS_MAX} headers, got {0}")]
    TooMany(usize),
    #[error("bad header name {0:?}; use at most {NAME_BYTES_MAX} letters, digits and hyphens")]
    Name(String),
    #[error("header {0} is set by the broker; leave it out")]
    Own(HeaderName),
    #[error("the value of header {0} must be UTF-8 without control characters, and at most 8 KiB")]
    Value(HeaderName),
    #[error("header {0} is specified twice; combine its values")]
    Duplicate(HeaderName),
}

/// Parses the name of a header for a webhook.
///
/// # Errors
/// [`InvalidHeader::Name`] if the name is malformed or too long, and [`InvalidHeader::Own`] if the broker sets that
/// header itself.
pub fn parse_name(text: &str) -> Result<HeaderName, InvalidHeader> {
    let name = match HeaderName::from_bytes(text.as_bytes()) {
        Ok(name) if text.len() <= NAME_BYTES_MAX => name,
        _ => return Err(InvalidHeader::Name(text.chars().take(NAME_BYTES_MAX).collect())),
    };
    if is_own(&name) || name == Idempotency::HEADER || [ID, TIMESTAMP, SIGNATURE].contains(&name) {
        return Err(InvalidHeader::Own(name));
    }
    Ok(name)
}

/// Parses the value of the webhook's header `name`.
///
/// # Errors
/// [`InvalidHeader::Value`] if the value is too long, is not UTF-8, or has control characters.
pub fn parse_value(name: &HeaderName, value: &[u8]) -> Result<HeaderValue, InvalidHeader> {
    let is_short_text = value.len() <= VALUE_BYTES_MAX && std::str::from_utf8(value).is_ok();
    match HeaderValue::from_bytes(value) {
        Ok(value) if is_short_text => Ok(value),
        _ => Err(InvalidHeader::Value(name.clone())),
    }
}

/// Checks the number and the names of the headers of a webhook, or of a request that changes them.
pub(crate) fn check_names(names: &[&str]) -> Result<(), InvalidHeader> {
    if names.len() > HEADERS_MAX {
        return Err(InvalidHeader::TooMany(names.len()));
    }
    let mut seen = BTreeSet::new();
    for text in names {
        let name = parse_name(text)?;
        if !seen.insert(name.to_string()) {
            return Err(InvalidHeader::Duplicate(name));
        }
    }
    Ok(())
}

/// Checks the headers of a webhook, except for the encrypted values.
pub(crate) fn check(settings: &WebhookSettings) -> Result<(), InvalidHeader> {
    let plain = settings.headers.iter().map(|(name, _)| name.as_str());
    let secret = settings.secret_headers.iter().map(|header| header.name.as_str());
    check_names(&plain.chain(secret).collect::<Vec<_>>())?;
    for (name, value) in &settings.headers {
        parse_value(&parse_name(name)?, value.as_bytes())?;
    }
    Ok(())
}

/// Returns the context in which the secrets of the webhook `name` are encrypted. A secret decrypts
/// only in the same context.
pub fn purpose(name: &DeploymentName) -> String {
    format!("outgoing-webhook/{name}")
}

/// Returns the context in which the value of a webhook's secret header is encrypted. It includes
/// the URL's origin, so the value cannot be sent to another host.
pub fn header_purpose(name: &DeploymentName, url: &::url::Url, header: &str) -> String {
    format!("{} {} {header}", purpose(name), url.origin().ascii_serialization())
}
