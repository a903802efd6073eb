//! The `--webhook-secret` flag, which sets the secret that verifies the signatures of a topic's
//! incoming webhooks. The flag names a variable or file, since other users could see a secret on
//! the command line.

use std::str::FromStr;

use logmill_build::values::{InvalidValue, SecretSource, parse_webhook_secret};
use logmill_model::{Secret, WebhookScheme};

use crate::secret_source;

/// The value of `--webhook-secret`: the signature scheme, and where to read the secret. `None`
/// removes the secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WebhookFlag(Option<(WebhookScheme, SecretSource)>);

impl FromStr for WebhookFlag {
    type Err = InvalidValue;

    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        parse_webhook_secret(text).map(Self)
    }
}

impl WebhookFlag {
    /// Reads the secret from its variable or file, and checks that it fits the scheme. Returns
    /// `None` for `off`.
    pub(super) fn read(self) -> crate::Result<Option<(WebhookScheme, Secret)>> {
        let Some((scheme, source)) = self.0 else { return Ok(None) };
        let secret = Secret::new(secret_source::read(&source, "the webhook sender")?);
        scheme.key(&secret)?;
        Ok(Some((scheme, secret)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_never_accepted_inline() {
        let parse = |text: &str| text.parse::<WebhookFlag>().map_err(|error| error.to_string());
        assert_eq!(parse("off"), Ok(WebhookFlag(None)));
        let variable = SecretSource::Variable("S".into());
        assert_eq!(parse("github:env:S"), Ok(WebhookFlag(Some((WebhookScheme::GitHub, variable)))));
        let file = SecretSource::File("a:b".into());
        let standard = WebhookFlag(Some((WebhookScheme::Standard, file)));
        assert_eq!(parse("standard:file:a:b"), Ok(standard));
        for bad in ["", "github", "github:s3cret", "standard:whsec_x", "github:env:", "other:env:S"]
        {
            let error = parse(bad).unwrap_err();
            assert!(!error.contains("s3cret") && !error.contains("whsec_x"), "{error}");
        }
    }
}
