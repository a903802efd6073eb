//! Signature schemes of incoming webhooks.

use base64::prelude::{BASE64_STANDARD, Engine as _};

use crate::{Error, Secret, named_enum};

named_enum! {
    /// The scheme with which the sender of an incoming webhook signs its requests.
    WebhookScheme {
        /// GitHub: <https://docs.github.com/webhooks/using-webhooks/validating-webhook-deliveries>.
        GitHub = "github",
        /// Standard Webhooks: <https://www.standardwebhooks.com>.
        Standard = "standard",
        /// Svix: <https://docs.svix.com/receiving/verifying-payloads/how-manual>.
        Svix = "svix",
        /// Stripe: <https://docs.stripe.com/webhooks#verify-manually>.
        Stripe = "stripe",
        /// Shopify: <https://shopify.dev/docs/apps/build/webhooks/verify-deliveries>.
        Shopify = "shopify",
        /// Slack: <https://docs.slack.dev/authentication/verifying-requests-from-slack>.
        Slack = "slack",
        /// GitLab, with a secret token or a signing token:
        /// <https://docs.gitlab.com/user/project/integrations/webhooks/>.
        GitLab = "gitlab",
    }
}

/// The prefix of the secrets of Standard Webhooks, Svix and Stripe.
const SECRET_PREFIX: &str = "whsec_";
/// The minimum length of a decoded Standard Webhooks key, in bytes.
const STANDARD_KEY_BYTES_MIN: usize = 16;
/// The maximum length of a webhook secret, in bytes.
const SECRET_BYTES_MAX: usize = 1024;

impl WebhookScheme {
    /// Returns how long after a delivery the provider may send it again, by itself or at a user's
    /// request, in milliseconds. It is the provider's documented period, raised to the next day.
    pub const fn resend_ms(self) -> u64 {
        let days = match self {
            // It retries for 4 hours.
            Self::Shopify => 1,
            // It retries for 24 hours if the app has enabled delayed events.
            Self::Slack => 2,
            // GitHub offers a redelivery for 3 days. The schedule that Standard Webhooks suggests
            // ends after 76 hours. That of Svix ends after 28, but each sender can change it.
            Self::GitHub | Self::Standard | Self::Svix => 4,
            // It lists the deliveries of 7 days, and can resend each.
            Self::GitLab => 8,
            // It retries for 3 days, and `stripe events resend` works for 30.
            Self::Stripe => 31,
        };
        days * 24 * 3_600_000
    }

    /// Derives the key that verifies signatures from a secret, in the form in which the sender
    /// displays it.
    ///
    /// # Errors
    /// [`Error::WebhookSecret`] if the secret is empty, too long, or not in the scheme's format.
    pub fn key(self, secret: &Secret) -> Result<Secret, Error> {
        let bytes = secret.expose();
        if bytes.is_empty() || bytes.len() > SECRET_BYTES_MAX {
            return Err(Error::WebhookSecret("must be between 1 byte and 1 KiB"));
        }
        match self {
            Self::Stripe if !bytes.starts_with(SECRET_PREFIX.as_bytes()) => {
                Err(Error::WebhookSecret(
                    "a Stripe secret must start with whsec_; use the endpoint's signing secret, not an API key",
                ))
            }
            Self::GitHub | Self::Stripe | Self::Shopify | Self::Slack | Self::GitLab => {
                Ok(secret.clone())
            }
            Self::Standard | Self::Svix => {
                let text = std::str::from_utf8(bytes).ok();
                let encoded = text.and_then(|text| text.strip_prefix(SECRET_PREFIX));
                let key = encoded.and_then(|text| BASE64_STANDARD.decode(text).ok());
                let key = key.filter(|key| key.len() >= STANDARD_KEY_BYTES_MIN);
                key.map(Secret::new).ok_or(Error::WebhookSecret(
                    "a Standard Webhooks or Svix secret must be whsec_ followed by at least 16 bytes in base64",
                ))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_gives_the_key_that_its_scheme_uses() {
        let key = |scheme: WebhookScheme, text: &str| {
            scheme.key(&Secret::new(text.to_owned())).map(|key| key.expose().to_vec())
        };
        assert_eq!(key(WebhookScheme::GitHub, "s3cret").unwrap(), b"s3cret");
        let standard = "whsec_MDEyMzQ1Njc4OWFiY2RlZg==";
        assert_eq!(key(WebhookScheme::Standard, standard).unwrap(), b"0123456789abcdef");
        for bad in ["", "MDEyMzQ1Njc4OWFiY2RlZg==", "whsec_", "whsec_MDEy", "whsec_%"] {
            assert!(key(WebhookScheme::Standard, bad).is_err(), "{bad}");
        }
        assert_eq!(key(WebhookScheme::Svix, standard).unwrap(), b"0123456789abcdef");
        assert_eq!(key(WebhookScheme::Stripe, standard).unwrap(), standard.as_bytes());
        assert!(key(WebhookScheme::Stripe, "sk_test_1").is_err());
        assert!(key(WebhookScheme::GitHub, "").is_err());
        assert!(key(WebhookScheme::GitHub, &"x".repeat(1025)).is_err());
    }
}
