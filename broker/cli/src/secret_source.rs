//! Reads the secrets that flags name as `env:VARIABLE` or `file:PATH`. Errors never quote a secret.

use std::path::PathBuf;

use anyhow::{Context as _, bail};

use crate::{Result, usage};

/// The location of a secret on the machine that runs the command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SecretSource {
    Variable(String),
    File(PathBuf),
}

impl SecretSource {
    /// Returns `None` if the text starts with neither `env:` nor `file:`.
    pub(crate) fn parse(text: &str) -> Result<Option<Self>> {
        match text.split_once(':') {
            Some(("env" | "file", "")) => {
                Err(usage(format!("`{text}` is incomplete; use env:VARIABLE or file:PATH")))
            }
            Some(("env", name)) => Ok(Some(Self::Variable(name.to_owned()))),
            Some(("file", path)) => Ok(Some(Self::File(path.into()))),
            _ => Ok(None),
        }
    }

    /// Reads the secret, without trailing newlines. Errors name it as the secret of `owner`.
    pub(crate) fn read(&self, owner: &str) -> Result<String> {
        let (text, place) = match self {
            Self::Variable(name) => {
                // A `VarError` would quote the value.
                let text = std::env::var(name).ok().with_context(|| {
                    format!("cannot read the secret of {owner}: the variable {name} is not set, or is not UTF-8")
                })?;
                (text, format!("the variable {name}"))
            }
            Self::File(path) => {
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_needs_a_prefix_and_a_name() {
        assert_eq!(SecretSource::parse("env:A").unwrap(), Some(SecretSource::Variable("A".into())));
        assert_eq!(
            SecretSource::parse("file:a:b").unwrap(),
            Some(SecretSource::File("a:b".into()))
        );
        assert_eq!(SecretSource::parse("https://example.com").unwrap(), None);
        assert!(SecretSource::parse("env:").is_err() && SecretSource::parse("file:").is_err());
    }

    #[test]
    fn a_file_is_read_without_its_bom_and_newline_and_must_not_be_empty() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("secret");
        let read = |content: &str| {
            std::fs::write(&path, content).unwrap();
            SecretSource::File(path.clone()).read("header a")
        };
        assert_eq!(read("\u{feff}hunter2\r\n").unwrap(), "hunter2");
        assert!(read("\n").unwrap_err().to_string().ends_with("is empty"));
    }
}
