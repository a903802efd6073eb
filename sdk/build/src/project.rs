//! The project file `logmill.toml`: the resources of a project, and how to build and test its
//! modules.
//!
//! [`Declarations`] is everything that the file declares for one *environment*: a named set of
//! overrides, such as `[env.prod]`. [`Project`] is the part that a build or a test needs.

mod convert;
mod display;
mod escape;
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

/// The modules of a directory with a project file, and their test input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Project {
    /// The directory of the project file.
    pub dir: PathBuf,
    /// The project's modules in the order of the file, with unique names. There may be none.
    pub modules: Vec<Module>,
    /// The file of input records for testing the modules, if the project has one.
    pub input: Option<Input>,
    /// The file with the steps of the modules' test, if any. `logmill module test` runs these steps
    /// instead of passing the project's file of input records to the modules.
    pub test: Option<PathBuf>,
    /// Whether the file also declares resources that are not modules.
    pub has_other_resources: bool,
}

/// A module of a project: how to build it, and how to deploy it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Module {
    /// The name of the module's deployment.
    pub name: String,
    /// The module's kind (consumer, router or filter), or `None` to use the only one that its
    /// component exports.
    pub world: Option<World>,
    /// The directory of the module's sources.
    pub dir: PathBuf,
    /// Where the module's component comes from.
    pub source: Source,
    /// The settings in the module's `deploy` table. Configuration and secrets are sorted by name.
    pub deploy: DeploymentPatch,
    /// Whether to deploy the module in the paused state.
    pub paused: bool,
    /// The `shard_offset` of the module's project: in a cluster, the shard of partition 0 of the
    /// topics that it creates.
    pub shard_offset: Option<u16>,
    /// Whether the module is declared in a project file, rather than given as a bare crate or
    /// component.
    pub has_project_file: bool,
    /// The file with the results that the module's test expects, if any.
    pub expect: Option<PathBuf>,
}

/// Where the component of a module comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// Cargo builds the Rust crate in the module's directory.
    Cargo,
    /// An SDK builds this source file in Python, TypeScript or JavaScript, which is relative to the
    /// module's directory.
    Entry(EntryPoint),
    /// The component is this existing file.
    Component(PathBuf),
    /// A shell command creates the component. It is run by `sh -c` in the module's directory.
    Command {
        /// The shell command that builds the component.
        command: String,
        /// The file that the command creates.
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
    /// The errors of `load`, and [`Error::UnknownEnvironment`].
    pub fn load_environment(dir: &Path, environment: &str) -> Result<Self, Error> {
        let text = read(dir)?;
        let mut file = ProjectFile::select(&text, dir, environment)?;
        file.remove(&["project"]);
        let has_other_resources = file.remove(&file::KINDS[1..]);
        let modules = file.declare(&variable)?;
        Ok(Self { has_other_resources, ..Self::new(dir, &modules) })
    }

    /// Extracts the modules and the test input from the `declarations` of the project file in
    /// `dir`. Their paths are joined to `dir`.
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
    /// Reads the project file of a directory, with the environment variables of this process. A
    /// variable that is not UTF-8 counts as unset.
    ///
    /// # Errors
    /// [`Error::NoProjectFile`], [`Error::Io`], and the errors of [`parse`](Self::parse).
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

/// Reads the text of the project file in `dir`. Invalid UTF-8 is reported with its line and column.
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

/// Returns the value of an environment variable of this process, or `None` if it is unset or not
/// UTF-8.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

#[cfg(test)]
mod tests;
