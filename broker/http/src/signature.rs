//! Verifies webhook signatures. Pure: the key, the request and the time are arguments.
//!
//! | scheme | signed | idempotency key | headers of the record |
//! |---|---|---|---|
//! | GitHub | the body | `X-GitHub-Delivery` | `event`: `X-GitHub-Event` |
//! | Standard Webhooks | id, time and body; the time is at most 5 minutes off | `webhook-id` | |

use axum::http::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use logmill_model::{Header, Secret, Timestamp, WebhookScheme};
use ring::hmac;

const GITHUB_SIGNATURE: &str = "x-hub-signature-256";
const GITHUB_DELIVERY: &str = "x-github-delivery";
const GITHUB_EVENT: &str = "x-github-event";
const STANDARD_SIGNATURE: &str = "webhook-signature";
const STANDARD_ID: &str = "webhook-id";
const STANDARD_TIME: &str = "webhook-timestamp";
/// The allowed clock skew.
const TOLERANCE_MS: u64 = 5 * 60 * 1000;
/// A request may carry several signatures while the sender rotates its secret.
const SIGNATURES_MAX: usize = 16;

/// Record metadata from a signed request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Delivery {
    /// The delivery ID, which is stable across retries.
    pub(super) id: HeaderValue,
    pub(super) headers: Vec<Header>,
}

/// Why a signed request is denied.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidSignature {
    #[error("missing header {0}")]
    MissingHeader(&'static str),
    #[error("X-Hub-Signature-256 must be sha256= followed by 64 hex digits")]
    Malformed,
    #[error(
        "the signature does not match; set the sender's secret again with `logmill topic alter --webhook-secret`"
    )]
    Mismatch,
    #[error("form bodies are not supported; set the webhook's content type to application/json")]
    FormBody,
    #[error("webhook-timestamp must be in seconds")]
    TimestampFormat,
    #[error("the timestamp is more than 5 minutes off; check the clocks of both machines")]
    ClockSkew,
}

/// Whether a request has a signature of any scheme.
pub(super) fn is_signed(headers: &HeaderMap) -> bool {
    headers.contains_key(GITHUB_SIGNATURE) || headers.contains_key(STANDARD_SIGNATURE)
}

/// Verifies a signature.
pub(super) fn verify(
    scheme: WebhookScheme,
    key: &Secret,
    headers: &HeaderMap,
    body: &[u8],
    now: Timestamp,
) -> Result<Delivery, InvalidSignature> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, key.expose());
    match scheme {
        WebhookScheme::GitHub => github(&key, headers, body),
        WebhookScheme::Standard => standard(&key, headers, body, now),
    }
}

fn github(key: &hmac::Key, headers: &HeaderMap, body: &[u8]) -> Result<Delivery, InvalidSignature> {
    let signature = text(headers, GITHUB_SIGNATURE)?.strip_prefix("sha256=").and_then(from_hex);
    let signature = signature.ok_or(InvalidSignature::Malformed)?;
    hmac::verify(key, body, &signature).map_err(|_| InvalidSignature::Mismatch)?;
    let kind = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    if kind.starts_with(b"application/x-www-form-urlencoded") {
        return Err(InvalidSignature::FormBody);
    }
    text(headers, GITHUB_DELIVERY)?;
    let event = Header::new("event", text(headers, GITHUB_EVENT)?.to_owned());
    Ok(Delivery { id: headers[GITHUB_DELIVERY].clone(), headers: vec![event] })
}

fn standard(
    key: &hmac::Key,
    headers: &HeaderMap,
    body: &[u8],
    now: Timestamp,
) -> Result<Delivery, InvalidSignature> {
    let id = text(headers, STANDARD_ID)?;
    let time = text(headers, STANDARD_TIME)?;
    let seconds: u64 = time.parse().map_err(|_| InvalidSignature::TimestampFormat)?;
    let signed = [id.as_bytes(), b".", time.as_bytes(), b".", body].concat();
    let signatures = text(headers, STANDARD_SIGNATURE)?.split(' ').take(SIGNATURES_MAX);
    let mut signatures = signatures
        .filter_map(|signature| BASE64_STANDARD.decode(signature.strip_prefix("v1,")?).ok());
    if !signatures.any(|signature| hmac::verify(key, &signed, &signature).is_ok()) {
        return Err(InvalidSignature::Mismatch);
    }
    if seconds.saturating_mul(1000).abs_diff(now.0) > TOLERANCE_MS {
        return Err(InvalidSignature::ClockSkew);
    }
    Ok(Delivery { id: headers[STANDARD_ID].clone(), headers: Vec::new() })
}

/// Returns a required header.
fn text<'a>(headers: &'a HeaderMap, name: &'static str) -> Result<&'a str, InvalidSignature> {
    let found = headers.get(name).and_then(|value| value.to_str().ok());
    found.filter(|text| !text.is_empty()).ok_or(InvalidSignature::MissingHeader(name))
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    let digits = text.as_bytes();
    if digits.len() != 64 || !digits.iter().all(u8::is_ascii_hexdigit) {
        return None;
    }
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok();
    digits.chunks(2).map(byte).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(all: &[(&'static str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in all {
            headers.insert(*name, value.parse().unwrap());
        }
        headers
    }

    /// The example from GitHub's documentation.
    #[test]
    fn githubs_own_example_is_accepted() {
        let key = Secret::new("It's a Secret to Everybody");
        let signature = "sha256=757107ea0eb2509fc211221cce984b8a37570b6d7586c22c46f4379c8b043e17";
        let all = [(GITHUB_SIGNATURE, signature), (GITHUB_DELIVERY, "d-1"), (GITHUB_EVENT, "push")];
        let verify = |all: &[(&'static str, &str)], body: &[u8]| {
            verify(WebhookScheme::GitHub, &key, &headers(all), body, Timestamp(0))
        };
        let delivery = verify(&all, b"Hello, World!").unwrap();
        assert_eq!(
            (delivery.id.as_bytes(), delivery.headers),
            (&b"d-1"[..], vec![Header::new("event", "push")])
        );
        assert!(verify(&all, b"Hello, World?").unwrap_err().to_string().contains("does not match"));
        assert!(
            verify(&all[..2], b"Hello, World!").unwrap_err().to_string().contains(GITHUB_EVENT)
        );
        assert!(
            verify(&all[1..], b"Hello, World!").unwrap_err().to_string().contains(GITHUB_SIGNATURE)
        );
        for bad in ["sha256=", "sha1=757107ea", "757107ea", &signature.replace('7', "x")] {
            assert!(
                verify(&[(GITHUB_SIGNATURE, bad), all[1], all[2]], b"Hello, World!").is_err(),
                "{bad}"
            );
        }
        let form = [all[0], all[1], all[2], ("content-type", "application/x-www-form-urlencoded")];
        assert!(
            verify(&form, b"Hello, World!").unwrap_err().to_string().contains("application/json")
        );
    }

    /// The example from the Standard Webhooks libraries.
    #[test]
    fn the_example_of_standard_webhooks_is_accepted_within_five_minutes() {
        let secret = Secret::new("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw");
        let key = WebhookScheme::Standard.key(&secret).unwrap();
        let all = |signature: &str| {
            headers(&[
                (STANDARD_ID, "msg_p5jXN8AQM9LWM0D4loKWxJek"),
                (STANDARD_TIME, "1614265330"),
                (STANDARD_SIGNATURE, signature),
            ])
        };
        let verify = |signature: &str, ms: u64| {
            let now = Timestamp(1_614_265_330_000 + ms - TOLERANCE_MS);
            let body = br#"{"test": 2432232314}"#;
            verify(WebhookScheme::Standard, &key, &all(signature), body, now)
        };
        let signature = "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=";
        let several = format!("v1,AAAA v2,x {signature}");
        for good in [signature, &several] {
            assert_eq!(verify(good, 0).unwrap().id, "msg_p5jXN8AQM9LWM0D4loKWxJek");
            assert!(verify(good, 2 * TOLERANCE_MS).is_ok());
        }
        assert!(
            verify(signature, 2 * TOLERANCE_MS + 1).unwrap_err().to_string().contains("5 minutes")
        );
        for bad in
            ["v1,AAAA", "", "v1a,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=", &signature[3..]]
        {
            assert!(verify(bad, TOLERANCE_MS).is_err(), "{bad}");
        }
    }
}
