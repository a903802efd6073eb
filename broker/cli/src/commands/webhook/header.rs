//! The `--header` flag of webhooks.

use logmill_build::values::WebhookHeaderValue;
use logmill_model::Secret;
use logmill_wire::WebhookHeader;

use crate::{Result, secret_source, usage};

/// Parses a header given as `NAME=VALUE` or `NAME: VALUE`. If the last word of the value is
/// `env:VARIABLE` or `file:PATH`, replaces it by the secret from there. Errors never quote the
/// value.
pub(super) fn read(text: &str) -> Result<WebhookHeader> {
    let Some((name, value)) = text.split_once(['=', ':']) else {
        return Err(usage("--header must be NAME=VALUE, such as 'authorization=Bearer env:TOKEN'"));
    };
    resolve(name, value.parse::<WebhookHeaderValue>().map_err(usage)?)
}

/// Returns the header `name` with this value. If the value names a secret, reads and appends that,
/// and the header is then stored encrypted.
pub(crate) fn resolve(name: &str, value: WebhookHeaderValue) -> Result<WebhookHeader> {
    let WebhookHeaderValue { text: mut value, secret: source } = value;
    if let Some(source) = &source {
        value += &secret_source::read(source, &format!("header {name}"))?;
    }
    Ok(WebhookHeader {
        name: name.to_owned(),
        value: Some(Secret::new(value)),
        is_secret: source.is_some(),
    })
}
