//! Webhooks: each record is the body of a signed HTTP request to one URL.
//!
//! By default, requests follow [Standard Webhooks](https://www.standardwebhooks.com). A webhook can
//! instead name another [*format*](super::format).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HeaderName};
use http::{HeaderMap, HeaderValue, Method};
use logmill_catalog::egress::url;
use logmill_catalog::egress::webhook_headers::{
    ID, SIGNATURE, TIMESTAMP, header_purpose, parse_name, parse_value, purpose,
};
use logmill_model::{
    DeploymentName, DeploymentSpec, Record, Secret, SecretHeader, Timestamp, WebhookSettings,
};
use logmill_state::secrets_key::{Secrets, SecretsKeyError};
use ring::hmac;
use serde::de::IgnoredAny;

use super::format::{WebhookDelivery, WebhookFormat};
use super::gate::Gate;
use super::masking::Masker;
use super::{BoxError, HttpRequest, Outbox, SetupError, cloud_events, signature};
use crate::limits::RESPONSE_QUOTED_BYTES_MAX;
use crate::spans::trace_headers;

/// The URL, keys and headers from which a running webhook builds its requests.
pub struct Webhook {
    url: ::url::Url,
    /// The keys that sign requests, each with the time at which it expires, if it does.
    keys: Vec<(hmac::Key, Option<Timestamp>)>,
    /// Whether the URL may lead to a private, loopback or link-local address.
    allow_private: bool,
    /// The configured headers. The values of secret ones are flagged as sensitive.
    headers: HeaderMap,
    /// The format that replaces Standard Webhooks, if the webhook names one.
    format: Option<Box<dyn WebhookFormat>>,
    timeout: Duration,
    pub(super) gate: Gate,
    pub(super) masker: Arc<Masker>,
}

/// Decrypts the value of a secret header of the webhook `name`, which is bound to its `url`.
///
/// # Errors
/// Fails if the value is missing, or cannot be decrypted with the broker's key.
pub fn unseal_header(
    secrets: &Secrets,
    name: &DeploymentName,
    url: &::url::Url,
    header: &SecretHeader,
) -> Result<Secret, SecretsKeyError> {
    let value = header.value.as_ref().ok_or(SecretsKeyError::Damaged)?;
    secrets.unseal(&header_purpose(name, url, &header.name), value)
}

impl Webhook {
    /// Creates a running webhook from its settings, and decrypts its secrets.
    ///
    /// # Errors
    /// Returns the reason why the webhook cannot run, and how to fix that.
    pub fn new(
        name: &DeploymentName,
        spec: &DeploymentSpec,
        settings: &WebhookSettings,
        outbox: &Outbox,
    ) -> Result<Self, SetupError> {
        let WebhookSettings { url, keys, allow_private, .. } = settings;
        let url = url::parse(url)?;

        let unreadable = |why| SetupError::Decrypt(name.clone(), why);
        let keys = keys.iter().map(|key| {
            let secret = outbox.secrets.unseal(&purpose(name), &key.secret).map_err(unreadable)?;
            let bad = || SetupError::BadSecret(name.clone());
            Ok((signature::key_of(&secret).ok_or_else(bad)?, key.until))
        });
        let keys = keys.collect::<Result<_, SetupError>>()?;

        let mut headers = HeaderMap::new();
        for (header, value) in &settings.headers {
            let header = parse_name(header)?;
            let value = parse_value(&header, value.as_bytes())?;
            headers.insert(header, value);
        }
        for sealed in &settings.secret_headers {
            let secret = unseal_header(&outbox.secrets, name, &url, sealed).map_err(unreadable)?;
            let header = parse_name(&sealed.name)?;
            let mut value = parse_value(&header, secret.expose())?;
            value.set_sensitive(true);
            headers.insert(header, value);
        }

        let gate = outbox.hosts.gate(&url::host_of(&url));
        let format = match settings.format_name() {
            None => None,
            Some(wanted) => {
                let found = outbox.formats.iter().find(|factory| factory.name() == wanted);
                let factory = found.ok_or_else(|| SetupError::UnknownFormat(wanted.to_owned()))?;
                Some(factory.create(name, spec).map_err(SetupError::Format)?)
            }
        };
        let timeout = Duration::from_millis(spec.http_limits().effective_timeout_ms());
        let masker = Arc::new(Masker::new(secrets_of(&headers)));
        let allow_private = *allow_private;
        Ok(Self { url, keys, allow_private, headers, format, timeout, gate, masker })
    }

    /// Builds the request for a record in the webhook's own format, which may take time to sign it.
    /// Returns `None` if the webhook has no such format.
    pub(super) async fn formatted_request(
        &self,
        delivery: WebhookDelivery<'_>,
    ) -> Result<Option<HttpRequest>, BoxError> {
        let Some(format) = &self.format else { return Ok(None) };
        let mut headers = self.headers.clone();
        let body = format.render(delivery, &mut headers).await?;
        // The format may have taken headers from the record, so those that the broker reserves are
        // removed.
        let allowed = headers.iter().filter(|(name, _)| parse_name(name.as_str()).is_ok());
        let allowed = allowed.map(|(name, value)| (name.clone(), value.clone()));
        Ok(Some(self.post(allowed.collect(), body)))
    }

    pub(super) fn retries_client_errors(&self) -> bool {
        self.format.as_ref().is_some_and(|format| format.retries_client_errors())
    }

    /// Builds the request for a record as Standard Webhooks defines it, signed at the time `now`.
    /// `id` is its idempotency key.
    pub(super) fn request(&self, id: &str, record: &Record, now: Timestamp) -> HttpRequest {
        let body = record.value.clone().unwrap_or_default();
        let seconds = now.0 / 1000;
        let mut headers = cloud_events::headers(record);
        if let Some(content_type) = content_type(record) {
            headers.entry(CONTENT_TYPE).or_insert(content_type);
        }
        for header in trace_headers(record) {
            let name = HeaderName::try_from(header.name).expect("it is a constant");
            headers.insert(name, HeaderValue::from_bytes(&header.value).expect("it is plain text"));
        }
        // The configured headers replace those with the same names.
        headers.extend(self.headers.clone());

        let valid = self.keys.iter().filter(|(_, until)| until.is_none_or(|until| now < until));
        let signature = signature::sign(valid.map(|(key, _)| key), id, seconds, &body);
        for (name, value) in [(ID, id), (TIMESTAMP, &seconds.to_string()), (SIGNATURE, &signature)]
        {
            headers.insert(name, HeaderValue::from_str(value).expect("it is plain text"));
        }
        self.post(headers, body)
    }

    fn post(&self, headers: HeaderMap, body: Bytes) -> HttpRequest {
        let url = self.url.clone();
        let allow_private = self.allow_private;
        HttpRequest {
            method: Method::POST,
            url,
            headers,
            body,
            allow_private,
            time_max: self.timeout,
            response_bytes_max: RESPONSE_QUOTED_BYTES_MAX,
            large_bodies: None,
        }
    }
}

/// Returns the secrets that must be masked in each response: the value of each secret header, with
/// and without its first word, such as `Bearer`.
fn secrets_of(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let values = headers.values().filter(|value| value.is_sensitive());
    values.map(HeaderValue::as_bytes).flat_map(|value| {
        let credentials = value.splitn(2, |byte| *byte == b' ').nth(1);
        std::iter::once(value).chain(credentials)
    })
}

/// Returns a record's content type: its `content-type` header, or else a guess from its value.
/// Returns `None` if it has neither.
fn content_type(Record { value, headers, .. }: &Record) -> Option<HeaderValue> {
    let declared =
        headers.iter().rev().find(|header| header.name.eq_ignore_ascii_case("content-type"));
    if let Some(declared) = declared.and_then(|header| HeaderValue::from_bytes(&header.value).ok())
    {
        return Some(declared);
    }

    let value = value.as_ref()?;
    let guessed = if serde_json::from_slice::<IgnoredAny>(value).is_ok() {
        "application/json"
    } else if std::str::from_utf8(value).is_ok() {
        "text/plain; charset=utf-8"
    } else {
        "application/octet-stream"
    };
    Some(HeaderValue::from_static(guessed))
}

#[cfg(test)]
mod tests {
    use logmill_model::Header;

    use super::*;

    #[test]
    fn the_content_type_is_declared_or_sniffed() {
        let header = |value: &'static [u8]| Header {
            role: logmill_model::HeaderRole::Native,
            name: "Content-Type".to_owned(),
            value: Bytes::from_static(value),
        };
        for (value, declared, expected) in [
            (&b"{\"a\": 1}"[..], None, "application/json"),
            (b"hello", None, "text/plain; charset=utf-8"),
            (b"\xff\x00", None, "application/octet-stream"),
            (b"<a/>", Some(&b"application/xml"[..]), "application/xml"),
            (b"{}", Some(b"a\r\nhost: other"), "application/json"),
            (b"{}", Some(b"application/cloudevents+json"), "application/cloudevents+json"),
        ] {
            let headers = declared.map(header).into_iter().collect();
            let record = Record { value: Some(value.into()), headers, ..Record::default() };
            assert_eq!(content_type(&record).unwrap(), expected);
        }
        assert_eq!(content_type(&Record::default()), None, "a tombstone has no value");
    }
}
