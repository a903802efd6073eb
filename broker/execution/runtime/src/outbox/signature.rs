//! Signs requests as [Standard Webhooks](https://www.standardwebhooks.com) defines it.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use logmill_model::Secret;
use ring::hmac;

/// The prefix of a signing secret's text form. The base64-encoded key follows it.
const PREFIX: &str = "whsec_";

/// Parses the key of a signing secret. Returns `None` if the secret is malformed.
pub(super) fn key_of(secret: &Secret) -> Option<hmac::Key> {
    let text = std::str::from_utf8(secret.expose()).ok()?;
    let key = BASE64_STANDARD.decode(text.strip_prefix(PREFIX)?).ok()?;
    Some(hmac::Key::new(hmac::HMAC_SHA256, &key))
}

/// Returns the value of the signature header for a message with this `id`, Unix time in `seconds`
/// and `body`. It has one signature for each of the `keys`.
pub(super) fn sign<'k>(
    keys: impl Iterator<Item = &'k hmac::Key>,
    id: &str,
    seconds: u64,
    body: &[u8],
) -> String {
    let signatures = keys.map(|key| {
        let mut context = hmac::Context::with_key(key);
        context.update(format!("{id}.{seconds}.").as_bytes());
        context.update(body);
        format!("v1,{}", BASE64_STANDARD.encode(context.sign()))
    });
    signatures.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signatures_match_the_specification() {
        // From the tests of the specification's own libraries.
        let secret = Secret::new("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw");
        let key = key_of(&secret).unwrap();
        let id = "msg_p5jXN8AQM9LWM0D4loKWxJek";
        let body = br#"{"test": 2432232314}"#;
        let signature = sign([&key].into_iter(), id, 1_614_265_330, body);
        assert_eq!(signature, "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE=");
        let both = sign([&key, &key].into_iter(), id, 1_614_265_330, body);
        assert_eq!(both, format!("{signature} {signature}"));
    }

    #[test]
    fn a_malformed_secret_has_no_key() {
        assert!(key_of(&Secret::new("whsec_!")).is_none());
    }
}
