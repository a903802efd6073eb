//! The project file `logmill.toml`: the resources of a project, and how to build and test its modules.
//!
//! [`Declarations`] is everything that the file declares for one environment. [`Project`] is the part that a
//! build or a test needs.

mod convert;
mod display;
mod file;
mod form;
mod keys;
mod scalars;
pub mod settings;

mod syntax;
mod tables;
mod variables;

use std::path::{Path, PathBuf};

use crate::{DeploymentPatch, EntryPoint, Error, World};
use file::ProjectFile;
use syntax::{FileText, Invalid};

pub use convert::ExportedDeployment;
pub use file::json_schema;
pub use form::Located;
pub use syntax::Location;
pub use tables::{
    Binding, Cron, Declarations, Deploy, ExchangeName, ExchangeSettings, Expect, Gateway, Input,
    ModuleDeclaration, Queue, Subscription, Test, Token, Topic, Webhook,
};
pub use variables::Variables;

/// The name of the project file.
pub const FILE: &str = "logmill.toml";

/// The environment that applies if none is selected. A file need not declare it.
pub const DEFAULT_ENVIRONMENT: &str = "default";

/// A directory with a project file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Project {
    /// The directory.
    pub dir: PathBuf,
    /// Its modules in the order of the file, with unique names. There may be none.
    pub modules: Vec<Module>,
    /// Their test input.
    pub input: Option<Input>,
    /// The file with the steps of their test, which replaces the input in `logmill module test`.
    pub test: Option<PathBuf>,
    /// Whether the file also declares resources that are not modules.
    pub has_other_resources: bool,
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
    /// The `shard_offset` of its project.
    pub shard_offset: Option<u16>,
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
    /// A source file in Python, TypeScript or JavaScript, relative to the module's directory.
    Entry(EntryPoint),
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

impl Project {
    /// Reads the modules and the input of a directory's project file, in the default environment and with the
    /// variables of this process. Variables that only other resources use need not be set.
    ///
    /// # Errors
    /// [`Error::NoProjectFile`], [`Error::ProjectFile`], [`Error::Io`].
    pub fn load(dir: &Path) -> Result<Self, Error> {
        Self::load_environment(dir, DEFAULT_ENVIRONMENT)
    }

    /// Like [`load`](Self::load), with the overrides of an environment.
    ///
    /// # Errors
    /// Those of `load`, and [`Error::UnknownEnvironment`].
    pub fn load_environment(dir: &Path, environment: &str) -> Result<Self, Error> {
        let text = read(dir)?;
        let mut file = ProjectFile::select(&text, dir, environment)?;
        file.remove(&["project"]);
        let has_other_resources = file.remove(&file::KINDS[1..]);
        let modules = file.declare(&variable)?;
        Ok(Self { has_other_resources, ..Self::new(dir, &modules) })
    }

    /// The modules and the input that the project file of `dir` declares, with their paths joined to `dir`.
    pub fn new(dir: &Path, declarations: &Declarations) -> Self {
        let input = declarations.input.clone();
        let Declarations { topics, queues, bindings, webhooks, crons, tokens, .. } = declarations;
        let others =
            [topics.len(), queues.len(), bindings.len(), webhooks.len(), crons.len(), tokens.len()];
        Self {
            dir: dir.to_owned(),
            has_other_resources: others.iter().any(|count| *count > 0),
            modules: declarations
                .modules
                .iter()
                .map(|module| Module {
                    shard_offset: declarations.shard_offset,
                    ..module.module(dir)
                })
                .collect(),
            input: input.map(|input| Input { file: dir.join(input.file), ..input }),
            test: declarations.test.as_ref().map(|test| dir.join(&test.file)),
        }
    }
}

impl Declarations {
    /// Reads the project file of a directory, with the variables of this process. A variable that is not UTF-8
    /// counts as unset.
    ///
    /// # Errors
    /// [`Error::NoProjectFile`], [`Error::Io`], and those of [`parse`](Self::parse).
    pub fn load(dir: &Path, environment: &str) -> Result<Self, Error> {
        Self::parse(&read(dir)?, dir, environment, &variable)
    }

    /// Parses the text of a project file: merges the overrides of `environment`, then replaces the variables.
    /// Paths stay as they are written; `dir` appears only in errors.
    ///
    /// # Errors
    /// [`Error::ProjectFile`], which never contains the value of a variable, and [`Error::UnknownEnvironment`].
    pub fn parse(
        text: &str,
        dir: &Path,
        environment: &str,
        variables: Variables<'_>,
    ) -> Result<Self, Error> {
        ProjectFile::select(text, dir, environment)?.declare(variables)
    }
}

fn read(dir: &Path) -> Result<String, Error> {
    let path = dir.join(FILE);
    let failed = |error: std::io::Error| match error.kind() {
        std::io::ErrorKind::NotFound => Error::NoProjectFile { dir: dir.to_owned() },
        _ => Error::io("failed to read", &path, error),
    };
    let bytes = std::fs::read(&path).map_err(failed)?;
    let first = logmill_model::strip_bom(&bytes).ok().and_then(|text| text.utf8_chunks().next());
    if let Some(chunk) = first.filter(|chunk| !chunk.invalid().is_empty()) {
        let message = "invalid UTF-8; save the file as UTF-8".to_owned();
        let invalid = Invalid { offset: chunk.valid().len(), message };
        return Err(FileText::new(chunk.valid()).report(invalid, dir));
    }
    logmill_model::decode_text(bytes).map_err(failed)
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

#[cfg(test)]
mod tests;
