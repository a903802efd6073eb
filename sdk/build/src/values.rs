//! Parses the values that are written the same way in flags and in the project file.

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

/// A text that is not a valid value. The message never quotes a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidValue {
    /// It is not a duration or a size.
    #[error(transparent)]
    Quantity(#[from] InvalidQuantity),
    /// It is neither a quantity nor this word.
    #[error("{0}, or `{1}`")]
    Limit(InvalidQuantity, &'static str),
    /// A rate is zero.
    #[error("the rate must be positive")]
    ZeroRate,
    /// An idle timeout is zero.
    #[error("the idle timeout must be positive, or `never`")]
    ZeroIdle,
    /// It is not a count.
    #[error("must be a whole number or `unlimited`, got {0:?}")]
    Count(String),
    /// The text is not `NAME=VALUE`, or its name is empty.
    #[error("invalid assignment {0:?}; use NAME=VALUE")]
    Assignment(String),
    /// It is not a policy for unrouted records.
    #[error("invalid value {0:?}; use keep or refuse")]
    Unrouted(String),
    /// It is not one of the allowed words.
    #[error(transparent)]
    Name(#[from] UnknownName),
    /// It is an order that only queues have.
    #[error("webhook order must be partition or key")]
    WebhookOrder,
    /// The source of a secret has no variable or path.
    #[error("`{0}` is incomplete; use env:VARIABLE or file:PATH")]
    IncompleteSource(String),
    /// A webhook secret has no known scheme.
    #[error(
        "must be off, or start with a scheme and a colon; the schemes are {}",
        WebhookScheme::ALL.map(WebhookScheme::as_str).join(", ")
    )]
    WebhookScheme,
    /// A webhook secret is given instead of its source.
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

/// Parses a duration, or `off`.
pub fn parse_window(text: &str) -> Result<DedupeWindow, InvalidValue> {
    match text {
        "off" => Ok(DedupeWindow::Off),
        _ => parse_ms(text).map(DedupeWindow::Of).map_err(|why| InvalidValue::Limit(why, "off")),
    }
}

/// Parses the largest size of a record, or `default`.
///
/// # Errors
/// If it is neither.
pub fn parse_record_size(text: &str) -> Result<RecordSize, InvalidValue> {
    match text {
        "default" => Ok(RecordSize::Default),
        _ => {
            parse_bytes(text).map(RecordSize::Of).map_err(|why| InvalidValue::Limit(why, "default"))
        }
    }
}

/// Parses the source of a webhook's record key: a JSON pointer, or `off`.
///
/// # Errors
/// If it is neither.
pub fn parse_webhook_key(text: &str) -> Result<Update<Pointer>, logmill_model::Error> {
    if text == "off" { Ok(Update::Clear) } else { text.parse().map(Update::Set) }
}

/// Parses a positive duration to milliseconds, or `never` to 0.
pub fn parse_idle(text: &str) -> Result<u64, InvalidValue> {
    if text == "never" {
        return Ok(0);
    }
    match parse_ms(text).map_err(|why| InvalidValue::Limit(why, "never"))? {
        0 => Err(InvalidValue::ZeroIdle),
        ms => Ok(ms),
    }
}

/// Parses a number of attempts or parked records, or `unlimited` to [`DeliverySpec::UNLIMITED`].
pub fn parse_count(text: &str) -> Result<u32, InvalidValue> {
    match text {
        "unlimited" => Ok(DeliverySpec::UNLIMITED),
        _ => text.parse().map_err(|_| InvalidValue::Count(text.to_owned())),
    }
}

/// Parses a rate such as `100/m`, or `unlimited`.
///
/// # Errors
/// If it is neither.
pub fn parse_rate_limit(text: &str) -> Result<Update<Rate>, logmill_model::Error> {
    if text == "unlimited" { Ok(Update::Clear) } else { text.parse().map(Update::Set) }
}

/// Parses a number of concurrent requests, or `unlimited`.
///
/// # Errors
/// If it is neither.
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

/// Parses `keep` or `refuse`.
pub fn parse_unrouted(text: &str) -> Result<Unrouted, InvalidValue> {
    match text {
        "keep" => Ok(Unrouted::Keep),
        "refuse" => Ok(Unrouted::Refuse),
        _ => Err(InvalidValue::Unrouted(text.to_owned())),
    }
}

/// Parses `partition` or `key`.
pub fn parse_webhook_order(text: &str) -> Result<Order, InvalidValue> {
    match text.parse::<Order>()? {
        Order::None => Err(InvalidValue::WebhookOrder),
        order => Ok(order),
    }
}

/// Parses `SCHEME:env:VARIABLE` or `SCHEME:file:PATH`. Returns `None` for `off`.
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
    /// Returns `None` if the text starts with neither `env:` nor `file:`.
    pub(crate) fn parse(text: &str) -> Result<Option<Self>, InvalidValue> {
        match text.split_once(':') {
            Some(("env" | "file", "")) => Err(InvalidValue::IncompleteSource(text.to_owned())),
            Some(("env", name)) => Ok(Some(Self::Variable(name.to_owned()))),
            Some(("file", path)) => Ok(Some(Self::File(path.into()))),
            _ => Ok(None),
        }
    }
}

/// The value of a webhook's header. Its last word may be the source of a secret: `Bearer env:TOKEN`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WebhookHeaderValue {
    /// The text before the secret, or the whole value if there is none.
    pub text: String,
    /// The secret that follows the text.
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
        self.secret.as_ref().map_or(Ok(()), |secret| write!(f, "{secret}"))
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
