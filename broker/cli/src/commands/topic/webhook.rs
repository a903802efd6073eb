//! The `--webhook-secret` flag. The secret is never on the command line, where other users could
//! see it.

use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context as _, bail};
use logmill_model::{Secret, WebhookScheme};
use logmill_wire::TopicDescription;

use crate::terminal;

/// The source of a sender's secret. `None` removes the secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WebhookFlag(Option<(WebhookScheme, Source)>);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Source {
    Variable(String),
    File(PathBuf),
}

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
        let source = match source.split_once(':') {
            Some(("env", name)) if !name.is_empty() => Source::Variable(name.to_owned()),
            Some(("file", path)) if !path.is_empty() => Source::File(path.into()),
            _ => bail!(
                "other users could read a secret on the command line; use {scheme}:env:NAME or {scheme}:file:PATH"
            ),
        };
        Ok(Self(Some((scheme, source))))
    }
}

impl WebhookFlag {
    /// Reads the secret, stripping trailing newlines.
    pub(super) fn read(self) -> crate::Result<Option<(WebhookScheme, Secret)>> {
        let Some((scheme, source)) = self.0 else { return Ok(None) };
        let text = match &source {
            Source::Variable(name) => std::env::var(name)
                .with_context(|| format!("cannot read the secret in the variable {name}"))?,
            Source::File(path) => std::fs::read(path)
                .and_then(logmill_model::decode_text)
                .with_context(|| format!("cannot read the secret in {}", path.display()))?,
        };
        let text = text.trim_end_matches(['\r', '\n']);
        if text.is_empty() {
            bail!("the secret is empty; copy it from the sender's settings");
        }
        let secret = Secret::new(text.to_owned());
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
        let variable = Source::Variable("S".into());
        assert_eq!(parse("github:env:S"), Ok(WebhookFlag(Some((WebhookScheme::GitHub, variable)))));
        let file = Source::File("a:b".into());
        let standard = WebhookFlag(Some((WebhookScheme::Standard, file)));
        assert_eq!(parse("standard:file:a:b"), Ok(standard));
        for bad in ["", "github", "github:s3cret", "standard:whsec_x", "github:env:", "other:env:S"]
        {
            let error = parse(bad).unwrap_err();
            assert!(!error.contains("s3cret") && !error.contains("whsec_x"), "{error}");
        }
    }
}
