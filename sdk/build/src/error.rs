//! The errors of building a component.

use std::io;
use std::path::PathBuf;

use crate::World;
use crate::project::{DEFAULT_ENVIRONMENT, Location};

/// An error from loading or building a project. The message suggests a fix.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The crate or package can't become a module.
    #[error("{} {what}", path.display())]
    NotModule {
        /// Its directory, its manifest or its entry point.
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
    /// Python, Node.js or npm is not installed.
    #[error(
        "cannot run {}; install {name} {}.{} or later, and open a new terminal, so that it is in PATH",
        program.display(), required.0, required.1
    )]
    NoInterpreter {
        /// The name of the product.
        name: &'static str,
        /// The program.
        program: PathBuf,
        /// The oldest supported major and minor version.
        required: (u32, u32),
    },
    /// Python, Node.js or npm is too old.
    #[error(
        "{} is {name} {}.{}, but modules need {}.{} or later; install a newer version{}",
        program.display(), found.0, found.1, required.0, required.1,
        if program.is_absolute() { ", and delete this virtual environment" } else { "" }
    )]
    OldInterpreter {
        /// The name of the product.
        name: &'static str,
        /// The program: a name in `PATH`, or the interpreter of a virtual environment.
        program: PathBuf,
        /// Its major and minor version.
        found: (u32, u32),
        /// The oldest supported one.
        required: (u32, u32),
    },
    /// Python lacks the modules that create a virtual environment with pip.
    #[error(
        "{} lacks the module venv or ensurepip; install them, on Debian and Ubuntu with `apt-get install python3-venv`",
        program.display()
    )]
    NoEnsurepip {
        /// The interpreter.
        program: PathBuf,
    },
    /// The toolchain of a package is missing, and installing it is forbidden.
    #[error(
        "the toolchain is not installed in {}, and {}=1 forbids installing it; unset the variable, or install the project's dependencies yourself, including those for development",
        dir.display(),
        crate::NO_INSTALL_VARIABLE
    )]
    NotInstalled {
        /// The `.venv` or `node_modules`.
        dir: PathBuf,
    },
    /// pip or npm failed.
    #[error("failed to install the dependencies into {}; output:\n{output}", dir.display())]
    Install {
        /// The `.venv` or `node_modules`.
        dir: PathBuf,
        /// The end of the output.
        output: String,
    },
    /// The SDK of its language could not build an entry point.
    #[error("failed to build {}; output:\n{output}", file.display())]
    Builder {
        /// The entry point.
        file: PathBuf,
        /// The end of the builder's error output.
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
