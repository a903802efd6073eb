//! The `--header` flag of webhooks.

use anyhow::{Context as _, bail};
use logmill_model::Secret;
use logmill_wire::WebhookHeader;

use crate::{Result, usage};

/// Parses `NAME=VALUE` or `NAME: VALUE`. If the last word of the value is `env:VARIABLE` or `file:PATH`,
/// reads a secret from there. Errors never quote the value.
pub(super) fn read(text: &str) -> Result<WebhookHeader> {
    let Some((name, value)) = text.split_once(['=', ':']) else {
        return Err(usage("--header must be NAME=VALUE, such as 'authorization=Bearer env:TOKEN'"));
    };
    let value = value.trim();
    let (prefix, last) = value.split_at(value.rfind(' ').map_or(0, |space| space + 1));
    let secret = match last.split_once(':') {
        Some(("env", variable)) => Some(std::env::var(variable).ok().with_context(|| {
            format!("cannot read the secret of header {name}: the variable {variable} is not set, or is not UTF-8")
        })?),
        Some(("file", path)) => Some(
            std::fs::read_to_string(path)
                .with_context(|| format!("cannot read the secret of header {name} in {path}"))?,
        ),
        _ => None,
    };
    let value = match secret.as_deref().map(|secret| secret.trim_end_matches(['\r', '\n'])) {
        Some("") => bail!("the secret of header {name} in {last} is empty"),
        Some(secret) => format!("{prefix}{secret}"),
        None => value.to_owned(),
    };
    Ok(WebhookHeader {
        name: name.to_owned(),
        value: Some(Secret::new(value)),
        is_secret: secret.is_some(),
    })
}
