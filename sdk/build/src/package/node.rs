//! The `node_modules` of a TypeScript or JavaScript package, which npm installs.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Deserialize;

use super::install::{Reason, STAMP};
use super::version::Required;
use super::{Environment, command};
use crate::entry_point::Ecosystem;
use crate::{Error, Options};

const DIR: &str = "node_modules";
/// The package name of Logmill's module SDK for Node.js, on which every module must depend.
const SDK: &str = "@logmill/module";
/// The SDK's script that builds a module into a component, relative to the package's root.
const BUILDER: &str = "node_modules/@logmill/module/bin/build.mjs";
const NODE: Required = Required { name: "Node.js", version: (20, 0) };
const NPM: Required = Required { name: "npm", version: (7, 0) };

/// The `node_modules` of a TypeScript or JavaScript package.
pub(super) struct NodeModules {
    root: PathBuf,
    /// The paths of the dependencies that are installed from a local directory or archive.
    local: Vec<PathBuf>,
}

/// The parts of a `package.json` that determine what to install.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Manifest {
    dependencies: BTreeMap<String, String>,
    dev_dependencies: BTreeMap<String, String>,
}

impl NodeModules {
    /// Describes the installation of the package at `root`, given the `text` of its `package.json`.
    /// The package must depend on the module SDK.
    pub(super) fn new(root: &Path, text: &str) -> Result<Self, Error> {
        let invalid = |what: String| Error::not_module(root.join(Ecosystem::Node.manifest()), what);
        let Manifest { mut dependencies, dev_dependencies } =
            serde_json::from_str(text).map_err(|error| invalid(format!("is invalid: {error}")))?;
        dependencies.extend(dev_dependencies);
        if !dependencies.contains_key(SDK) {
            return Err(invalid(format!(
                "does not depend on {SDK}; declare it as in a project that `logmill module new` creates"
            )));
        }

        let local = dependencies.values().filter_map(|source| {
            let is_path = source.starts_with(['.', '/']);
            if is_path { Some(source.as_str()) } else { source.strip_prefix("file:") }
        });
        Ok(Self { root: root.to_owned(), local: local.map(PathBuf::from).collect() })
    }
}

impl Environment for NodeModules {
    fn dir(&self) -> &'static str {
        DIR
    }

    fn manifests(&self) -> Vec<PathBuf> {
        let manifest = Ecosystem::Node.manifest();
        // A local dependency is an archive or a directory.
        let local = self.local.iter().flat_map(|path| [path.clone(), path.join(manifest)]);
        local.chain([manifest.into()]).collect()
    }

    fn lock_files(&self) -> &'static [&'static str] {
        &["package-lock.json", "npm-shrinkwrap.json", "yarn.lock"]
    }

    fn records(&self) -> Vec<PathBuf> {
        vec![Path::new(DIR).join(".package-lock.json")]
    }

    /// Returns no paths: npm's links are relative, so the installation can move with its package.
    fn location(&self) -> Vec<PathBuf> {
        Vec::new()
    }

    fn is_usable(&self) -> bool {
        self.root.join(BUILDER).is_file()
    }

    fn prepare(&self, reason: Reason, options: &Options<'_>) -> Result<Command, Error> {
        NODE.check(command("node", &self.root, options))?;
        NPM.check(command("npm", &self.root, options))?;

        // npm would keep a package that is partly unpacked.
        let dir = self.root.join(DIR);
        if reason == Reason::Unfinished
            && let Err(error) = clear(&dir)
            && error.kind() != ErrorKind::NotFound
        {
            return Err(Error::io("failed to remove", dir, error));
        }

        let mut npm = command("npm", &self.root, options);
        // The toolchain is a development dependency, which NODE_ENV=production would omit.
        npm.args(["install", "--no-audit", "--no-fund", "--include=dev"]);
        Ok(npm)
    }

    fn builder(&self, options: &Options<'_>) -> Result<Command, Error> {
        NODE.check(command("node", &self.root, options))?;
        if !self.is_usable() {
            let what = format!("is missing; check the source of {SDK} in package.json");
            return Err(Error::not_module(self.root.join(BUILDER), what));
        }
        let mut node = command("node", &self.root, options);
        node.arg(BUILDER);
        Ok(node)
    }
}

/// Removes all packages from the `node_modules` at `dir`. The stamp that marks the installation as
/// unfinished stays, so that the next build continues after an interruption.
fn clear(dir: &Path) -> io::Result<()> {
    if dir.is_symlink() {
        return fs::remove_file(dir);
    }
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else if entry.file_name() != STAMP {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clearing_keeps_the_stamp() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("package")).unwrap();
        fs::write(dir.path().join(STAMP), "").unwrap();
        clear(dir.path()).unwrap();
        assert!(dir.path().join(STAMP).exists());
        assert!(!dir.path().join("package").exists());
    }

    #[test]
    fn a_path_is_a_local_dependency_without_a_scheme() {
        let text = r#"{"dependencies": {"@logmill/module": "file:sdk", "a": "../a", "b": "1"}}"#;
        let modules = NodeModules::new(Path::new("/project"), text).unwrap();
        assert_eq!(modules.local, [Path::new("sdk"), Path::new("../a")]);
    }
}
