//! The errors of building a component.

use std::io;
use std::path::PathBuf;

use crate::World;
use crate::project::{DEFAULT_ENVIRONMENT, Location};

/// An error from loading or building a project. The message suggests a fix.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The Rust crate can't become a module.
    #[error("{} {what}", path.display())]
    NotModule {
        /// The crate's directory or manifest.
        path: PathBuf,
        /// The problem and how to fix it.
        what: String,
    },
    /// Cargo is not installed.
    #[error("cannot find cargo; install Rust and open a new terminal, so that it is in PATH")]
    NoCargo,
    /// The standard library for WebAssembly is missing and could not be installed.
    #[error(
        "the Rust target wasm32-unknown-unknown is missing{tried}; run `{}`, or on Debian as root `{}`",
        crate::toolchain::RUSTUP_COMMAND,
        crate::toolchain::APT_COMMAND
    )]
    NoTarget {
        /// The failed installation attempts, in parentheses, or empty.
        tried: String,
    },
    /// Cargo could not build the project.
    #[error("failed to build {}; cargo output:\n{output}", dir.display())]
    Compile {
        /// The project.
        dir: PathBuf,
        /// The end of cargo's output.
        output: String,
    },
    /// The project file names a world that the component doesn't export.
    #[error(
        "the module {module} is a {world} in logmill.toml, but its component exports {}",
        exported.iter().map(|world| world.as_str()).collect::<Vec<_>>().join(", ")
    )]
    OtherWorld {
        /// The module.
        module: String,
        /// The world in the project file.
        world: World,
        /// The exported worlds.
        exported: Vec<World>,
    },
    /// The project's own build command failed.
    #[error("failed to build module {module}: `{command}` failed; output:\n{output}")]
    BuildCommand {
        /// The module.
        module: String,
        /// The command.
        command: String,
        /// The end of its output.
        output: String,
    },
    /// The directory has no project file.
    #[error("{} has no logmill.toml; specify the directory of a module or an example", dir.display())]
    NoProjectFile {
        /// The directory.
        dir: PathBuf,
    },
    /// The project file is invalid.
    #[error("{}:{location}: {what}", file.display())]
    ProjectFile {
        /// The project file.
        file: PathBuf,
        /// The location of the problem.
        location: Location,
        /// The problem.
        what: String,
    },
    /// The project file does not declare the selected environment.
    #[error(
        "{} has no environment {name:?}; add [env.{name}], or use one of: {}",
        file.display(),
        environments(declared)
    )]
    UnknownEnvironment {
        /// The project file.
        file: PathBuf,
        /// The selected environment.
        name: String,
        /// The environments of the file.
        declared: Vec<String>,
    },
    /// A file can't be read or written, or a program can't be started.
    #[error("{what} {}: {source}", path.display())]
    Io {
        /// The failed operation.
        what: &'static str,
        /// The file or program.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
}

/// Lists the environments that can be selected.
fn environments(declared: &[String]) -> String {
    let others = declared.iter().map(String::as_str).filter(|name| *name != DEFAULT_ENVIRONMENT);
    std::iter::once(DEFAULT_ENVIRONMENT).chain(others).collect::<Vec<_>>().join(", ")
}

impl Error {
    pub(crate) fn not_module(path: impl Into<PathBuf>, what: impl Into<String>) -> Self {
        Self::NotModule { path: path.into(), what: what.into() }
    }

    pub(crate) fn io(what: &'static str, path: impl Into<PathBuf>, source: io::Error) -> Self {
        Self::Io { what, path: path.into(), source }
    }
}
