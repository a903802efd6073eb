//! The `--header` flag of webhooks.

use logmill_model::Secret;
use logmill_wire::WebhookHeader;

use crate::secret_source::SecretSource;
use crate::{Result, usage};

/// Parses `NAME=VALUE` or `NAME: VALUE`. If the last word of the value is `env:VARIABLE` or `file:PATH`,
/// reads a secret from there. Errors never quote the value.
pub(super) fn read(text: &str) -> Result<WebhookHeader> {
    let Some((name, value)) = text.split_once(['=', ':']) else {
        return Err(usage("--header must be NAME=VALUE, such as 'authorization=Bearer env:TOKEN'"));
    };
    let value = value.trim();
    let (prefix, last) = value.split_at(value.rfind(' ').map_or(0, |space| space + 1));
    let source = SecretSource::parse(last)?;
    let value = match &source {
        Some(source) => prefix.to_owned() + &source.read(&format!("header {name}"))?,
        None => value.to_owned(),
    };
    Ok(WebhookHeader {
        name: name.to_owned(),
        value: Some(Secret::new(value)),
        is_secret: source.is_some(),
    })
}
