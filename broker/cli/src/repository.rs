//! Reads a backup repository in this process, since its broker may no longer exist.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use logmill_backup::{Error, Generation, Location, Repository};

use crate::quantity::format_bytes;
use crate::{Result, cluster, terminal};

/// Parses the argument for a repository: a directory, which may be relative, or a URL.
pub(crate) fn parse_location(text: &str) -> Result<Location, String> {
    if text.contains("://") {
        return Location::parse(text).map_err(|error| error.to_string());
    }
    let path = std::path::absolute(text).map_err(|error| error.to_string())?;
    let path = path.to_str().ok_or("the path must be UTF-8")?;
    Location::parse(path).map_err(|error| error.to_string())
}

/// Opens the repository at `location`, and passes it to `work` on a blocking thread.
pub(crate) async fn with_repository<T: Send + 'static>(
    location: &Location,
    work: impl FnOnce(&Repository) -> Result<T, Error> + Send + 'static,
) -> Result<T> {
    let location = location.clone();
    let working = move || work(&Repository::open(&location, cluster::CONNECT_STORE)?);
    Ok(logmill_task::blocking(working).await.context("reading the backup was canceled")??)
}

/// Writes the files of a generation to the directory `to`, and shows the progress.
pub(crate) async fn unpack(from: &Location, generation: &Generation, to: &Path) -> Result<()> {
    let line = terminal::spinner("restoring");
    let (generation, to) = (generation.clone(), to.to_owned());
    with_repository(from, move |repository| {
        let total = format_bytes(generation.bytes);
        let mut show = |done| line.set_message(format!("{} of {total}", format_bytes(done)));
        repository.restore(&generation, &to, &mut show)
    })
    .await
}

/// Fails if `dir`, which a command expects to be a data directory, is a backup repository.
pub(crate) fn require_no_repository(dir: &Path) -> Result<()> {
    if Repository::is_in(dir) {
        let dir = dir.display();
        bail!(
            "{dir} is a backup repository, not a data directory; check it with `logmill backup verify {dir}`, or restore it with `logmill restore {dir} --data DIR`"
        );
    }
    Ok(())
}

/// A generation that is unpacked in a temporary directory, from which a cluster is restored.
/// Dropping it removes the directory.
pub(crate) struct Unpacked(PathBuf);

impl Unpacked {
    /// Unpacks a generation below the directory `parent`, in place of what an earlier attempt has
    /// left there.
    pub(crate) async fn new(
        from: &Location,
        generation: &Generation,
        parent: &Path,
    ) -> Result<Self> {
        let unpacked = Self(parent.join("restoring-backup"));
        unpacked.remove();
        unpack(from, generation, &unpacked.0).await?;
        Ok(unpacked)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    /// Removes the directory, if it exists.
    fn remove(&self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0)
            && error.kind() != std::io::ErrorKind::NotFound
        {
            tracing::warn!(path = %self.0.display(), %error, "failed to remove the copy of the backup");
        }
    }
}

impl Drop for Unpacked {
    fn drop(&mut self) {
        self.remove();
    }
}
