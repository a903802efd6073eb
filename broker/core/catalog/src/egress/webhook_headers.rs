//! Validates the headers that are configured for a webhook. Pure.

use std::collections::BTreeSet;

use http::HeaderValue;
use http::header::HeaderName;
use logmill_model::{DeploymentName, WebhookSettings};

use super::access::is_own;

/// The headers of Standard Webhooks.
pub const ID: HeaderName = HeaderName::from_static("webhook-id");
pub const TIMESTAMP: HeaderName = HeaderName::from_static("webhook-timestamp");
pub const SIGNATURE: HeaderName = HeaderName::from_static("webhook-signature");

const HEADERS_MAX: usize = 32;
const NAME_BYTES_MAX: usize = 256;
const VALUE_BYTES_MAX: usize = 8 * 1024;

/// Why a webhook cannot have a header. Never quotes a value, which may be a secret.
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

pub fn parse_name(text: &str) -> Result<HeaderName, InvalidHeader> {
    match HeaderName::from_bytes(text.as_bytes()).ok().filter(|_| text.len() <= NAME_BYTES_MAX) {
        None => Err(InvalidHeader::Name(text.chars().take(NAME_BYTES_MAX).collect())),
        Some(name) if is_own(&name) || [ID, TIMESTAMP, SIGNATURE].contains(&name) => {
            Err(InvalidHeader::Own(name))
        }
        Some(name) => Ok(name),
    }
}

pub fn parse_value(name: &HeaderName, value: &[u8]) -> Result<HeaderValue, InvalidHeader> {
    let is_text = value.len() <= VALUE_BYTES_MAX && std::str::from_utf8(value).is_ok();
    let value = HeaderValue::from_bytes(value).ok().filter(|_| is_text);
    value.ok_or_else(|| InvalidHeader::Value(name.clone()))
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

/// The encryption context of a webhook's secrets.
pub fn purpose(name: &DeploymentName) -> String {
    format!("outgoing-webhook/{name}")
}

/// The encryption context of a secret header, which therefore cannot be sent to another host.
pub fn header_purpose(name: &DeploymentName, url: &::url::Url, header: &str) -> String {
    format!("{} {} {header}", purpose(name), url.origin().ascii_serialization())
}
