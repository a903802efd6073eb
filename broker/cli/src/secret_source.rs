//! Reads the secrets that flags name as `env:VARIABLE` or `file:PATH`. Errors never quote a secret.

use anyhow::{Context as _, bail};
use logmill_build::values::SecretSource;

use crate::Result;

/// Reads the secret, without trailing newlines. Errors name it as the secret of `owner`.
pub(crate) fn read(source: &SecretSource, owner: &str) -> Result<String> {
    let (text, place) = match source {
        SecretSource::Variable(name) => {
            // A `VarError` would quote the value.
            let text = std::env::var(name).ok().with_context(|| {
                    format!("cannot read the secret of {owner}: the variable {name} is not set, or is not UTF-8")
                })?;
            (text, format!("the variable {name}"))
        }
        SecretSource::File(path) => {
            let place = path.display().to_string();
            let text = std::fs::read(path)
                .and_then(logmill_model::decode_text)
                .with_context(|| format!("cannot read the secret of {owner} in {place}"))?;
            (text, place)
        }
    };
    let secret = text.trim_end_matches(['\r', '\n']);
    if secret.is_empty() {
        bail!("the secret of {owner} in {place} is empty");
    }
    Ok(secret.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_read_without_its_bom_and_newline_and_must_not_be_empty() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        let read = |content: &str| {
            std::fs::write(&path, content).unwrap();
            read(&SecretSource::File(path.clone()), "header a")
        };
        assert_eq!(read("\u{feff}hunter2\r\n").unwrap(), "hunter2");
        assert!(read("\n").unwrap_err().to_string().ends_with("is empty"));
    }
}
