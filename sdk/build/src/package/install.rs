//! Keeps the dependencies of a Python or Node.js package installed.
//!
//! A *stamp* file in the installation records what it was made from. **While a package manager
//! runs, the stamp says that the installation is unfinished**, so that the next build repairs it
//! after a failure or an interruption.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::{Deserialize, Serialize};

use super::Environment;
use crate::digest::{Digests, digests};
use crate::{Error, NO_INSTALL_VARIABLE, Options, component, process};

/// The name of the stamp file in the directory of an installation.
pub(super) const STAMP: &str = ".logmill-install.json";

/// What an installation of dependencies was made from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Stamp {
    /// The absolute paths that the installation is tied to, such as the package's root and its
    /// interpreter.
    location: Vec<PathBuf>,
    /// The digests of the manifests and lock files, or `None` until the installation has succeeded.
    sources: Option<Digests>,
    /// The files in which the package manager recorded the installed packages. More may appear if a
    /// user installs packages by hand, which does not make the installation outdated.
    #[serde(default)]
    records: BTreeSet<PathBuf>,
}

/// Why the dependencies of a package must be installed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    /// There is no stamp: there is no installation, or another tool made it.
    Unknown,
    /// A manifest or lock file has changed, or a package has been removed or replaced.
    Outdated,
    /// The last installation failed or was interrupted, so its files cannot be trusted.
    Unfinished,
    /// The package or its interpreter is no longer where it was.
    Moved,
}

/// Installs the dependencies of the package at `root`, unless they are current. If `options` forbid
/// installing, an existing installation is used as it is.
pub(super) fn update(
    root: &Path,
    environment: &dyn Environment,
    options: &Options<'_>,
) -> Result<(), Error> {
    let dir = root.join(environment.dir());
    let manifests = digests(root, environment.manifests());
    // The manifests count as they were before the installation, and the lock files as it left them.
    let stamp = || {
        let mut sources = digests(root, environment.lock_files());
        sources.extend(manifests.clone());
        let records = environment.records().into_iter().filter(|file| root.join(file).exists());
        Stamp {
            location: environment.location(),
            sources: Some(sources),
            records: records.collect(),
        }
    };

    let reason = match decide(Stamp::read(&dir).as_ref(), &stamp()) {
        None if environment.is_usable() => return Ok(()),
        None => Reason::Unfinished,
        Some(reason) => reason,
    };

    let shown = dir.display();
    if !options.install {
        if !environment.is_usable() {
            return Err(Error::NotInstalled { dir });
        }
        if reason != Reason::Unknown {
            options.note(&format!(
                "{shown} may be out of date, but {NO_INSTALL_VARIABLE}=1 forbids updating it"
            ));
        }
        return Ok(());
    }

    options.note(&match reason {
        Reason::Unknown => format!("installing the toolchain and the dependencies into {shown}"),
        Reason::Outdated => format!("the dependencies have changed; updating {shown}"),
        Reason::Unfinished => format!("{shown} is incomplete; installing it again"),
        Reason::Moved => format!("the project or its interpreter has moved; replacing {shown}"),
    });
    let installer = environment.prepare(reason, options)?;
    Stamp { location: environment.location(), sources: None, records: BTreeSet::new() }
        .write(&dir)?;
    run(installer, &dir, options)?;
    stamp().write(&dir)
}

/// Compares the `recorded` stamp of an installation with the `current` state of its package.
/// Returns why it must be installed again, or `None` if it is current.
fn decide(recorded: Option<&Stamp>, current: &Stamp) -> Option<Reason> {
    match recorded {
        None => Some(Reason::Unknown),
        Some(stamp) if stamp.location != current.location => Some(Reason::Moved),
        Some(Stamp { sources: None, .. }) => Some(Reason::Unfinished),
        Some(stamp) => {
            let is_current =
                stamp.sources == current.sources && stamp.records.is_subset(&current.records);
            (!is_current).then_some(Reason::Outdated)
        }
    }
}

/// Runs one command of the installation into `dir`. A failure becomes [`Error::Install`], with the
/// command's output.
pub(super) fn run(step: Command, dir: &Path, options: &Options<'_>) -> Result<(), Error> {
    let program = PathBuf::from(step.get_program());
    let finished = process::run_merged(step, options)
        .map_err(|error| Error::io("failed to run", program, error))?;
    if finished.success {
        return Ok(());
    }
    Err(Error::Install { dir: dir.to_owned(), output: finished.output })
}

impl Stamp {
    fn read(dir: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(dir.join(STAMP)).ok()?).ok()
    }

    fn write(&self, dir: &Path) -> Result<(), Error> {
        let path = dir.join(STAMP);
        let json = serde_json::to_vec(self)
            .map_err(|error| Error::io("failed to write", &path, io::Error::from(error)))?;
        component::write(&path, &json)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_matching_stamp_avoids_an_installation() {
        let stamp = |location: &str, digest: Option<&str>| Stamp {
            location: vec![location.into()],
            sources: digest.map(|digest| [("manifest".into(), Some(digest.to_owned()))].into()),
            records: BTreeSet::new(),
        };
        let current = stamp("/a", Some("1"));
        for (recorded, reason) in [
            (None, Some(Reason::Unknown)),
            (Some(stamp("/a", Some("1"))), None),
            (Some(stamp("/a", Some("2"))), Some(Reason::Outdated)),
            (Some(stamp("/a", None)), Some(Reason::Unfinished)),
            (Some(stamp("/b", Some("1"))), Some(Reason::Moved)),
            (Some(stamp("/b", None)), Some(Reason::Moved)),
        ] {
            assert_eq!(decide(recorded.as_ref(), &current), reason, "{recorded:?}");
        }
    }
}
