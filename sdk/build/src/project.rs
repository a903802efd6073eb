//! The project file `logmill.toml`: the modules of a directory, and how to deploy them.

mod file;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::{Error, World};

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
    /// How to deploy it.
    pub deploy: Deploy,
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

/// The deploy settings of the file; None where it has none. Values are text as written, except that
/// units are converted.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Deploy {
    /// `on`: the source topics.
    pub on: Option<Vec<String>>,
    /// `out`: the output topics.
    pub out: Option<Vec<Grant>>,
    /// `[deploy.config]`, sorted by name. Numbers and booleans are converted to text.
    #[serde(deserialize_with = "file::config")]
    pub config: Option<Vec<(String, String)>>,
    /// `from`: where to start.
    #[serde(deserialize_with = "file::text")]
    pub from: Option<String>,
    /// `max_attempts`: failed attempts before a record is dead-lettered.
    pub max_attempts: Option<u32>,
    /// `backoff`: the delay before a retry.
    pub backoff: Option<String>,
    /// `order`: which records a pending retry blocks.
    pub order: Option<String>,
    /// `max_parked`: maximum parked records per partition with `order = "key"`.
    pub max_parked: Option<u32>,
    /// `dlq`: the dead-letter topic.
    pub dlq: Option<String>,
    /// `idempotency`: where a record has its idempotency key.
    pub idempotency: Option<String>,
    /// `idempotency_window`: how long idempotency keys are kept, in milliseconds.
    #[serde(rename = "idempotency_window", deserialize_with = "file::ms")]
    pub idempotency_window_ms: Option<u64>,
    /// `allow_http`: hosts that the module may send HTTP requests to.
    pub allow_http: Option<Vec<String>>,
    /// `allow_private`: whether they may be at private addresses.
    pub allow_private: Option<bool>,
    /// `[deploy.secrets]`: where the broker reads secrets for headers, sorted by name.
    #[serde(deserialize_with = "file::config")]
    pub secrets: Option<Vec<(String, String)>>,
    /// `unrouted`: what to do with records without a route.
    #[serde(deserialize_with = "file::unrouted")]
    pub unrouted: Option<String>,
    /// `alternate`: the topic for records without a route.
    pub alternate: Option<String>,
    /// `memory`: memory limit per instance, in bytes.
    #[serde(rename = "memory", deserialize_with = "file::bytes")]
    pub memory_bytes: Option<u64>,
    /// `deadline`: time limit per call, in milliseconds.
    #[serde(rename = "deadline", deserialize_with = "file::ms")]
    pub deadline_ms: Option<u64>,
    /// `max_state`: limit on the module state of a lane, in bytes.
    #[serde(rename = "max_state", deserialize_with = "file::bytes")]
    pub max_state_bytes: Option<u64>,
    /// `paused`: whether to deploy it paused.
    pub paused: Option<bool>,
}

/// An output topic: `[alias=]topic`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(from = "String")]
pub struct Grant {
    /// None: the module uses the topic's name.
    pub alias: Option<String>,
    /// The topic.
    pub topic: String,
}

impl From<String> for Grant {
    fn from(text: String) -> Self {
        match text.split_once('=') {
            Some((alias, topic)) => Self { alias: Some(alias.into()), topic: topic.into() },
            None => Self { alias: None, topic: text },
        }
    }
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
        match std::fs::read_to_string(&path) {
            Ok(text) => {
                file::parse(&text, dir).map_err(|what| Error::ProjectFile { file: path, what })
            }
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                Err(Error::NoProjectFile { dir: dir.to_owned() })
            }
            Err(error) => Err(Error::io("failed to read", path, error)),
        }
    }
}

#[cfg(test)]
mod tests;
