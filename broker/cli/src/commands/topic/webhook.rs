//! The `--webhook-secret` flag. The secret is never on the command line, where other users could
//! see it.

use std::str::FromStr;

use anyhow::Context as _;
use logmill_model::{Secret, WebhookScheme};
use logmill_wire::TopicDescription;

use crate::secret_source::SecretSource;
use crate::terminal;

/// The source of a sender's secret. `None` removes the secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WebhookFlag(Option<(WebhookScheme, SecretSource)>);

impl FromStr for WebhookFlag {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> crate::Result<Self> {
        if text == "off" {
            return Ok(Self(None));
        }
        let (scheme, source) = text.split_once(':').unwrap_or((text, ""));
        let scheme = WebhookScheme::ALL.into_iter().find(|known| known.as_str() == scheme);
        let scheme = scheme.with_context(|| {
            let schemes = WebhookScheme::ALL.map(WebhookScheme::as_str).join(", ");
            format!("must be off, or start with a scheme and a colon; the schemes are {schemes}")
        })?;
        let source = SecretSource::parse(source)?.with_context(|| {
            format!(
                "other users could read a secret on the command line; use {scheme}:env:NAME or {scheme}:file:PATH"
            )
        })?;
        Ok(Self(Some((scheme, source))))
    }
}

impl WebhookFlag {
    /// Reads the secret, and checks that it fits the scheme.
    pub(super) fn read(self) -> crate::Result<Option<(WebhookScheme, Secret)>> {
        let Some((scheme, source)) = self.0 else { return Ok(None) };
        let secret = Secret::new(source.read("the webhook sender")?);
        scheme.key(&secret)?;
        Ok(Some((scheme, secret)))
    }
}

/// Warns if a topic accepts webhooks but would store their retries.
pub(super) fn warn_without_dedupe_window(topic: &TopicDescription) {
    if topic.webhook.is_some() && topic.policy.dedupe_window_ms.is_none() {
        let name = &topic.name;
        terminal::note(&format!(
            "topic {name} has no dedupe window, so it stores a retried delivery again; set one with `logmill topic alter {name} --dedupe-window 3d`"
        ));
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
