//! The file with the key that encrypts secrets in the log.
//!
//! A standalone broker creates it. The brokers of a cluster share a log, so the operator must give
//! them all the same key.
//!
//! The file has one key per line, and `#` begins a comment. The first key encrypts, and all decrypt.

use std::path::PathBuf;
use std::sync::Arc;

use logmill_engine::SecretsKey;
use logmill_service::random_token;

use crate::files::DIRECTORY;
use crate::{Error, Settings, private_file};

/// The name of the key file that a standalone broker creates.
const FILE: &str = "secrets.key";

/// The secrets key, as loaded at startup.
#[derive(Debug)]
pub(crate) struct SecretsKeyFile {
    /// The key, or `None` for a broker of a cluster that was given none.
    pub(crate) key: Option<Arc<SecretsKey>>,
    /// The path and the hexadecimal text of a newly generated key that must still be written.
    /// `None` if the key was read from its file.
    new: Option<(PathBuf, String)>,
}

impl SecretsKeyFile {
    /// Reads the key, or generates one for a standalone broker that has none. Writes nothing.
    pub(crate) fn read(settings: &Settings) -> Result<Self, Error> {
        let (path, found) = match &settings.secrets_key {
            Some(path) => {
                let found = private_file::read_provided(path)?;
                let missing = "does not exist; `openssl rand -hex 32` prints a new secrets key";
                (path.clone(), Some(found.ok_or_else(|| Error::content(path, missing))?))
            }
            None if settings.store.is_some() => return Ok(Self { key: None, new: None }),
            None => {
                let path = settings.data.join(DIRECTORY).join(FILE);
                let found = private_file::read(&path)?;
                (path, found)
            }
        };

        let (text, new) = match found {
            Some(text) => (text, None),
            None => {
                let text =
                    random_token().map_err(|fault| Error::create("secrets key", fault.text))?;
                (text.clone(), Some((path.clone(), text)))
            }
        };

        let key = parse(&text).ok_or_else(|| {
            let problem = "must contain a secrets key of 64 hexadecimal digits on each line; restore the file, since the stored secrets cannot be read without it";
            Error::content(&path, problem)
        })?;
        Ok(Self { key: Some(Arc::new(key)), new })
    }

    /// Writes a newly generated key to its file, and does nothing for an existing key. Call it once
    /// the data directory is locked, and before anything is encrypted with the key.
    pub(crate) fn store(&self) -> Result<(), Error> {
        let Some((path, text)) = &self.new else { return Ok(()) };
        if path.exists() {
            let problem = "was created by another broker at the same time; restart this broker";
            return Err(Error::content(path, problem));
        }
        if let Some(directory) = path.parent() {
            private_file::create_directory(directory)?;
        }
        private_file::write(path, format!("{text}\n").as_bytes())
    }
}

/// Returns the first key in the text of a file, with the others. Returns `None` if there is no key,
/// or a line is invalid.
fn parse(text: &str) -> Option<SecretsKey> {
    let mut keys: Vec<[u8; SecretsKey::BYTES]> = Vec::new();
    for line in text.lines() {
        let content = line.split('#').next().unwrap_or_default().trim();
        if content.is_empty() {
            continue;
        }
        let mut key = [0; SecretsKey::BYTES];
        hex::decode_to_slice(content, &mut key).ok()?;
        if !keys.contains(&key) {
            keys.push(key);
        }
    }

    let mut keys = keys.iter().map(SecretsKey::new);
    Some(keys.next()?.with_others(keys))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::path::Path;

    use super::*;
    use crate::Config;

    fn read(data: &Path, change: impl FnOnce(&mut Config)) -> Result<SecretsKeyFile, Error> {
        let mut config = Config::new(data.to_owned());
        change(&mut config);
        SecretsKeyFile::read(&Settings::check(config).unwrap())
    }

    fn id(file: &SecretsKeyFile) -> Option<String> {
        file.key.as_ref().map(|key| key.id().to_owned())
    }

    #[test]
    fn a_key_is_created_once_and_is_private() {
        let data = tempfile::tempdir().unwrap();
        let path = data.path().join("server/secrets.key");
        let created = read(data.path(), |_| {}).unwrap();
        assert!(!path.exists(), "it is written when the data directory is locked");
        created.store().unwrap();
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let again = read(data.path(), |_| {}).unwrap();
        again.store().unwrap();
        assert_eq!(id(&again), id(&created));
        let text = created.store().unwrap_err().to_string();
        assert!(text.contains("another broker"), "{text}");
        fs::write(&path, "short\n").unwrap();
        let text = read(data.path(), |_| {}).unwrap_err().to_string();
        assert!(text.contains("secrets.key") && text.contains("restore"), "{text}");
    }

    #[test]
    fn the_brokers_of_a_cluster_need_a_key_of_the_operator() {
        let data = tempfile::tempdir().unwrap();
        let store = |config: &mut Config| config.store = Some("s3://b".into());
        assert_eq!(id(&read(data.path(), store).unwrap()), None);
        let path = data.path().join("shared.key");
        let shared = |config: &mut Config| {
            store(config);
            config.secrets_key = Some(path.clone());
        };
        let text = read(data.path(), shared).unwrap_err().to_string();
        assert!(text.contains("openssl rand -hex 32"), "{text}");
        private_file::write(&path, "0F".repeat(32).as_bytes()).unwrap();
        let found = read(data.path(), shared).unwrap();
        assert_eq!(id(&found).as_deref(), Some(SecretsKey::new(&[0x0f; 32]).id()));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(read(data.path(), shared).is_err());
    }
}
