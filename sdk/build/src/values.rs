//! Parsers for the values that are written the same way in flags and in the project file.
//!
//! Durations are returned in milliseconds, and sizes in bytes. Every parser returns an error if the
//! text has none of the forms that it describes.

use std::fmt;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::str::FromStr;

use derive_more::Display;
use logmill_model::{
    DedupeWindow, DeliverySpec, Order, Pointer, Rate, RecordSize, RetentionLimit, UnknownName,
    Unrouted, Update, WebhookScheme,
};

use crate::{InvalidQuantity, parse_bytes, parse_ms};

/// Why a text is not a valid value of a flag or key. The message never quotes a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidValue {
    /// The text is not a valid duration or size.
    #[error(transparent)]
    Quantity(#[from] InvalidQuantity),
    /// The text is neither a valid duration or size, nor this keyword.
    #[error("{0}, or `{1}`")]
    Limit(InvalidQuantity, &'static str),
    /// A rate in bytes per second is zero.
    #[error("the rate must be positive")]
    ZeroRate,
    /// An idle timeout is zero.
    #[error("the idle timeout must be positive, or `never`")]
    ZeroIdle,
    /// The text is neither a whole number nor `unlimited`.
    #[error("must be a whole number or `unlimited`, got {0:?}")]
    Count(String),
    /// The text is not `NAME=VALUE`, or its name is empty.
    #[error("invalid assignment {0:?}; use NAME=VALUE")]
    Assignment(String),
    /// The text is not a policy for records without a route.
    #[error("invalid value {0:?}; use keep or refuse")]
    Unrouted(String),
    /// The text is not one of the allowed keywords.
    #[error(transparent)]
    Name(#[from] UnknownName),
    /// The ordering is `none`, which only queues allow.
    #[error("webhook order must be partition or key")]
    WebhookOrder,
    /// The source of a secret is only `env:` or `file:`, without a variable or a path.
    #[error("`{0}` is incomplete; use env:VARIABLE or file:PATH")]
    IncompleteSource(String),
    /// A webhook secret does not start with a known signature scheme.
    #[error(
        "must be off, or start with a scheme and a colon; the schemes are {}",
        WebhookScheme::ALL.map(WebhookScheme::as_str).join(", ")
    )]
    WebhookScheme,
    /// A webhook secret of this scheme is written out, instead of the variable or file that holds
    /// it.
    #[error(
        "other users could read a secret that is written here; use {0}:env:NAME or {0}:file:PATH"
    )]
    InlineSecret(WebhookScheme),
}

/// Parses a name and a value, as in `team=core`. The value may contain equals signs.
pub fn parse_assignment(text: &str) -> Result<(String, String), InvalidValue> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err(InvalidValue::Assignment(text.to_owned())),
    }
}

/// Parses the dedupe window of a topic: a duration, or `off`.
pub fn parse_window(text: &str) -> Result<DedupeWindow, InvalidValue> {
    match text {
        "off" => Ok(DedupeWindow::Off),
        _ => parse_ms(text).map(DedupeWindow::Of).map_err(|why| InvalidValue::Limit(why, "off")),
    }
}

/// Parses the maximum size of a record's value: a size, or `default`.
pub fn parse_record_size(text: &str) -> Result<RecordSize, InvalidValue> {
    match text {
        "default" => Ok(RecordSize::Default),
        _ => {
            parse_bytes(text).map(RecordSize::Of).map_err(|why| InvalidValue::Limit(why, "default"))
        }
    }
}

/// Parses where an incoming webhook's record key is in its body: a JSON pointer, or `off` to remove
/// the setting.
pub fn parse_webhook_key(text: &str) -> Result<Update<Pointer>, logmill_model::Error> {
    if text == "off" { Ok(Update::Clear) } else { text.parse().map(Update::Set) }
}

/// Parses an idle timeout: a positive duration, or `never`, which becomes 0.
pub fn parse_idle(text: &str) -> Result<u64, InvalidValue> {
    if text == "never" {
        return Ok(0);
    }
    match parse_ms(text).map_err(|why| InvalidValue::Limit(why, "never"))? {
        0 => Err(InvalidValue::ZeroIdle),
        ms => Ok(ms),
    }
}

/// Parses a count such as a number of attempts, or `unlimited`, which becomes
/// [`DeliverySpec::UNLIMITED`].
pub fn parse_count(text: &str) -> Result<u32, InvalidValue> {
    match text {
        "unlimited" => Ok(DeliverySpec::UNLIMITED),
        _ => text.parse().map_err(|_| InvalidValue::Count(text.to_owned())),
    }
}

/// Parses a rate such as `100/m`, or `unlimited` to remove the limit.
pub fn parse_rate_limit(text: &str) -> Result<Update<Rate>, logmill_model::Error> {
    if text == "unlimited" { Ok(Update::Clear) } else { text.parse().map(Update::Set) }
}

/// Parses a number of concurrent requests, or `unlimited` to remove the limit.
pub fn parse_concurrency(text: &str) -> Result<Update<u32>, InvalidValue> {
    match parse_count(text)? {
        DeliverySpec::UNLIMITED => Ok(Update::Clear),
        count => Ok(Update::Set(count)),
    }
}

/// Parses a duration, or `unlimited`.
pub fn parse_time_limit(text: &str) -> Result<RetentionLimit, InvalidValue> {
    parse_limit(text, parse_ms)
}

/// Parses the TTL of a queue's records: a duration, or `unlimited` to remove the TTL.
pub fn parse_queue_ttl(text: &str) -> Result<Update<u64>, InvalidValue> {
    Ok(Update::from(parse_time_limit(text)?.value()))
}

/// Parses how long a queue may be unused: a positive duration, or `never` to remove the limit.
pub fn parse_queue_expiry(text: &str) -> Result<Update<u64>, InvalidValue> {
    match parse_idle(text)? {
        0 => Ok(Update::Clear),
        ms => Ok(Update::Set(ms)),
    }
}

/// Parses the maximum length of a queue: a number of records, or `unlimited` to remove the limit.
pub fn parse_max_length(text: &str) -> Result<Update<u64>, InvalidValue> {
    match parse_count(text)? {
        DeliverySpec::UNLIMITED => Ok(Update::Clear),
        count => Ok(Update::Set(count.into())),
    }
}

/// Parses a size, or `unlimited`.
pub fn parse_size_limit(text: &str) -> Result<RetentionLimit, InvalidValue> {
    parse_limit(text, parse_bytes)
}

/// Parses `unlimited`, or else a quantity with `parse`.
fn parse_limit(
    text: &str,
    parse: fn(&str) -> Result<u64, InvalidQuantity>,
) -> Result<RetentionLimit, InvalidValue> {
    match text {
        "unlimited" => Ok(RetentionLimit::Unlimited),
        _ => {
            parse(text).map(RetentionLimit::Of).map_err(|why| InvalidValue::Limit(why, "unlimited"))
        }
    }
}

/// Parses a positive size, as bytes per second.
pub fn parse_byte_rate(text: &str) -> Result<NonZeroU64, InvalidValue> {
    NonZeroU64::new(parse_bytes(text)?).ok_or(InvalidValue::ZeroRate)
}

/// Parses the policy for records without a route: `keep` or `refuse`.
pub fn parse_unrouted(text: &str) -> Result<Unrouted, InvalidValue> {
    match text {
        "keep" => Ok(Unrouted::Keep),
        "refuse" => Ok(Unrouted::Refuse),
        _ => Err(InvalidValue::Unrouted(text.to_owned())),
    }
}

/// Parses the ordering of a webhook: `partition` or `key`.
pub fn parse_webhook_order(text: &str) -> Result<Order, InvalidValue> {
    match text.parse::<Order>()? {
        Order::None => Err(InvalidValue::WebhookOrder),
        order => Ok(order),
    }
}

/// Parses the secret of an incoming webhook: `SCHEME:env:VARIABLE` or `SCHEME:file:PATH`. Returns
/// `None` for `off`.
pub fn parse_webhook_secret(
    text: &str,
) -> Result<Option<(WebhookScheme, SecretSource)>, InvalidValue> {
    if text == "off" {
        return Ok(None);
    }
    let (scheme, source) = text.split_once(':').unwrap_or((text, ""));
    let scheme = WebhookScheme::ALL.into_iter().find(|known| known.as_str() == scheme);
    let scheme = scheme.ok_or(InvalidValue::WebhookScheme)?;
    let source = SecretSource::parse(source)?.ok_or(InvalidValue::InlineSecret(scheme))?;
    Ok(Some((scheme, source)))
}

/// The location of a secret on the machine that runs the command.
#[derive(Debug, Clone, PartialEq, Eq, Display)]
pub enum SecretSource {
    /// An environment variable: `env:VARIABLE`.
    #[display("env:{_0}")]
    Variable(String),
    /// A file: `file:PATH`.
    #[display("file:{}", _0.display())]
    File(PathBuf),
}

impl SecretSource {
    /// Parses `env:VARIABLE` or `file:PATH`. Returns `None` if the text starts with neither `env:`
    /// nor `file:`.
    pub(crate) fn parse(text: &str) -> Result<Option<Self>, InvalidValue> {
        match text.split_once(':') {
            Some(("env" | "file", "")) => Err(InvalidValue::IncompleteSource(text.to_owned())),
            Some(("env", name)) => Ok(Some(Self::Variable(name.to_owned()))),
            Some(("file", path)) => Ok(Some(Self::File(path.into()))),
            _ => Ok(None),
        }
    }
}

/// The value of a header of an outgoing webhook. Its last word may be the source of a secret, as in
/// `Bearer env:TOKEN`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebhookHeaderValue {
    /// The text before the secret, or the whole value if there is none.
    pub text: String,
    /// The source of the secret that follows the text, if there is one.
    pub secret: Option<SecretSource>,
}

impl FromStr for WebhookHeaderValue {
    type Err = InvalidValue;

    fn from_str(value: &str) -> Result<Self, InvalidValue> {
        let value = value.trim();
        let (prefix, last) = value.split_at(value.rfind(' ').map_or(0, |space| space + 1));
        let secret = SecretSource::parse(last)?;
        let text = if secret.is_some() { prefix } else { value };
        Ok(Self { text: text.to_owned(), secret })
    }
}

impl fmt::Display for WebhookHeaderValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)?;
        match &self.secret {
            Some(secret) => write!(f, "{secret}"),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_needs_a_prefix_and_a_name() {
        assert_eq!(SecretSource::parse("env:A").unwrap(), Some(SecretSource::Variable("A".into())));
        assert_eq!(
            SecretSource::parse("file:a:b").unwrap(),
            Some(SecretSource::File("a:b".into()))
        );
        assert_eq!(SecretSource::parse("https://example.com").unwrap(), None);
        assert!(SecretSource::parse("env:").is_err() && SecretSource::parse("file:").is_err());
    }
}
