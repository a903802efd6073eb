//! Reads the secrets that flags name as `env:VARIABLE` or `file:PATH`. Errors never quote a secret.

use std::path::Path;

use anyhow::{Context as _, bail};
use logmill_build::values::SecretSource;

use crate::Result;

/// Reads a secret from its variable or file, without trailing newlines. Fails if it is empty.
/// `owner` describes what the secret is for, as in "the secret of `owner`" in errors.
pub(crate) fn read(source: &SecretSource, owner: &str) -> Result<String> {
    let (text, place) = match source {
        SecretSource::Variable(name) => {
            // A `VarError` would quote the value.
            let Ok(text) = std::env::var(name) else {
                bail!(
                    "cannot read the secret of {owner}: the variable {name} is not set, or is not UTF-8"
                );
            };
            (text, format!("the variable {name}"))
        }
        SecretSource::File(path) => {
            let place = path.display().to_string();
            let text = read_file(path)
                .with_context(|| format!("cannot read the secret of {owner} in {place}"))?;
            (text, place)
        }
    };
    let secret = text.trim_end_matches(['\r', '\n']);
    if secret.trim().is_empty() {
        bail!("the secret of {owner} in {place} is empty");
    }
    Ok(secret.to_owned())
}

/// Reads a text file with a secret. Fails if other users can access it.
fn read_file(path: &Path) -> Result<String> {
    let metadata = std::fs::metadata(path)?;
    // A pipe or terminal, such as /dev/stdin, does not store the secret.
    if metadata.is_file() {
        logmill_server::check_secret_file(path, &metadata)?;
    }
    Ok(std::fs::read(path).and_then(logmill_model::decode_text)?)
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_file_is_read_without_its_bom_and_newline_and_must_not_be_empty() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        let read = |content: &str| {
            std::fs::write(&path, content).unwrap();
            std::fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
            read(&SecretSource::File(path.clone()), "header a")
        };
        assert_eq!(read("\u{feff}hunter2\r\n").unwrap(), "hunter2");
        for blank in ["\n", " \t\n"] {
            assert!(read(blank).unwrap_err().to_string().ends_with("is empty"));
        }
    }

    #[test]
    fn a_file_that_other_users_can_read_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        std::fs::write(&path, "hunter2").unwrap();
        std::fs::set_permissions(&path, Permissions::from_mode(0o644)).unwrap();
        let text = format!("{:#}", read(&SecretSource::File(path), "header a").unwrap_err());
        assert!(text.ends_with("has mode 644; run chmod 600 on it"), "{text}");
    }
}
