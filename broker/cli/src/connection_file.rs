//! Connection files that make a broker discoverable, besides the one in its data directory.
//!
//! A *connection file* is a JSON file with everything that a client needs to connect to a broker.
//! Commands search for one if `--connect` is absent.

use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use logmill_server::ConnectionFile;

use crate::Result;

/// A connection file that this process has written. The caller must [`remove`](Self::remove) it
/// when its broker stops.
pub(crate) struct ConnectionFileGuard {
    path: PathBuf,
    file: ConnectionFile,
}

impl ConnectionFileGuard {
    /// Writes `.logmill/connection.json` in `dir`, where commands that run in `dir` or below find
    /// it.
    pub(crate) fn in_project(dir: &Path, file: &ConnectionFile) -> Result<Self> {
        Self::write(dir.join(".logmill").join("connection.json"), file)
    }

    /// Writes a connection file to the user's private runtime directory, where all commands of this
    /// user find it. It is named after the broker's address, so several brokers can coexist.
    pub(crate) fn for_user(file: &ConnectionFile) -> Result<Self> {
        let dir = logmill_client::runtime_dir();
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
        created.with_context(|| format!("cannot create {}", dir.display()))?;
        if !logmill_client::is_private_dir(&dir) {
            bail!("{} is accessible to other users", dir.display());
        }
        Self::write(dir.join(format!("{}.json", file.address)), file)
    }

    fn write(path: PathBuf, file: &ConnectionFile) -> Result<Self> {
        let dir = path.parent().unwrap_or(&path);
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        file.write(&path)?;
        Ok(Self { path, file: file.clone() })
    }

    /// Removes the file and, if it is then empty, its directory. Does nothing if another broker has
    /// replaced the file.
    pub(crate) fn remove(self) {
        let ours = serde_json::to_value(&self.file).ok();
        let current =
            std::fs::read(&self.path).ok().and_then(|text| serde_json::from_slice(&text).ok());
        if ours == current {
            // An error leaves a file that names a stopped broker, which is harmless.
            let _ = std::fs::remove_file(&self.path);
            if let Some(dir) = self.path.parent() {
                let _ = std::fs::remove_dir(dir);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(port: u16) -> ConnectionFile {
        ConnectionFile {
            address: ([127, 0, 0, 1], port).into(),
            listeners: Vec::new(),
            http: ([127, 0, 0, 1], 1).into(),
            fingerprint: "ab".into(),
            server_name: None,
            token: Some("t".into()),
            data: "/d".into(),
        }
    }

    #[test]
    fn a_broker_removes_only_its_own_connection_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(".logmill/connection.json");
        let first = ConnectionFileGuard::in_project(dir.path(), &file(1)).unwrap();
        assert!(path.exists());
        let second = ConnectionFileGuard::in_project(dir.path(), &file(2)).unwrap();
        first.remove();
        assert!(path.exists());
        second.remove();
        assert!(!path.exists() && !path.parent().unwrap().exists());
    }
}
