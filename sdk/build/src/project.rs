//! The project file `logmill.toml`: the modules of a directory, and how to deploy them.

mod file;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::{DeploymentPatch, Error, World};

/// The name of the project file.
pub const FILE: &str = "logmill.toml";

/// A directory with a project file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Project {
    /// The directory.
    pub dir: PathBuf,
    /// Commands that `logmill dev` runs before it produces the input, without the word `logmill`.
    pub setup: Vec<String>,
    /// Its modules in the order of the file, with unique names. At least one, unless there is a setup.
    pub modules: Vec<Module>,
    /// Their test input.
    pub input: Option<Input>,
}

/// A module of a project.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Module {
    /// The deployment's name.
    pub name: String,
    /// The world to use; None if it exports only one.
    pub world: Option<World>,
    /// Its directory.
    pub dir: PathBuf,
    /// Where its component comes from.
    pub source: Source,
    /// The settings of `[deploy]`. Configuration and secrets are sorted by name.
    pub deploy: DeploymentPatch,
    /// Whether to deploy it paused.
    pub paused: bool,
    /// Whether it comes from a project file, and not from a bare crate or component.
    pub has_project_file: bool,
    /// The file with the expected results of the input.
    pub expect: Option<PathBuf>,
}

/// The source of a component.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// The Rust crate in the module's directory.
    Cargo,
    /// An existing file.
    Component(PathBuf),
    /// A file that a command creates, run by `sh -c` in the module's directory.
    Command {
        /// The command.
        command: String,
        /// The file.
        component: PathBuf,
    },
}

/// The input: a file with one JSON value per line, and JSON pointers to the parts of a record.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Input {
    /// The file.
    pub file: PathBuf,
    /// The topic to produce to.
    pub topic: String,
    /// Pointer to the key.
    pub key: Option<String>,
    /// Pointer to the value; None is the whole line.
    pub value: Option<String>,
    /// Names of headers with pointers to their values.
    #[serde(default)]
    pub headers: BTreeMap<String, String>,
    /// Pointer to the idempotency key.
    pub idempotency_key: Option<String>,
}

impl Project {
    /// Reads the project file of a directory.
    ///
    /// # Errors
    /// [`Error::NoProjectFile`], [`Error::ProjectFile`], [`Error::Io`].
    pub fn load(dir: &Path) -> Result<Self, Error> {
        let path = dir.join(FILE);
        match std::fs::read(&path).and_then(logmill_model::decode_text) {
            Ok(text) => file::parse(&text, dir),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                Err(Error::NoProjectFile { dir: dir.to_owned() })
            }
            Err(error) => Err(Error::io("failed to read", path, error)),
        }
    }
}

#[cfg(test)]
mod tests;
