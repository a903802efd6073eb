//! The errors of reading a project and building its modules.

use std::io;
use std::path::PathBuf;

use crate::World;
use crate::project::{DEFAULT_ENVIRONMENT, Location};

/// An error from loading or building a project. The message suggests a fix.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A Rust crate, or a Python or Node.js package, cannot be built into a module.
    #[error("{} {what}", path.display())]
    NotModule {
        /// The directory, manifest or source file that has the problem.
        path: PathBuf,
        /// The problem and how to fix it, as a phrase that follows the path.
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
        /// What was tried to install the target, in parentheses, or an empty string.
        tried: String,
    },
    /// Cargo could not build the project.
    #[error("failed to build {}; cargo output:\n{output}", dir.display())]
    Compile {
        /// The directory of the crate that failed to build.
        dir: PathBuf,
        /// The last lines of Cargo's output.
        output: String,
    },
    /// Python, Node.js or npm is not installed.
    #[error(
        "cannot run {}; install {name} {}.{} or later, and open a new terminal, so that it is in PATH",
        program.display(), required.0, required.1
    )]
    NoInterpreter {
        /// The name of the missing product, such as `Python`.
        name: &'static str,
        /// The program that could not be run.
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
        /// The name of the outdated product, such as `Python`.
        name: &'static str,
        /// The program: a name in `PATH`, or the interpreter of a virtual environment.
        program: PathBuf,
        /// The major and minor version that the program reported.
        found: (u32, u32),
        /// The oldest supported major and minor version.
        required: (u32, u32),
    },
    /// Python lacks the modules that create a virtual environment with pip.
    #[error(
        "{} lacks the module venv or ensurepip; install them, on Debian and Ubuntu with `apt-get install python3-venv`",
        program.display()
    )]
    NoEnsurepip {
        /// The Python interpreter that lacks the modules.
        program: PathBuf,
    },
    /// The build tools of a Python or Node.js package are not installed in it, and the options
    /// forbid installing them.
    #[error(
        "the toolchain is not installed in {}, and {}=1 forbids installing it; unset the variable, or install the project's dependencies yourself, including those for development",
        dir.display(),
        crate::NO_INSTALL_VARIABLE
    )]
    NotInstalled {
        /// The package's `.venv` or `node_modules` directory.
        dir: PathBuf,
    },
    /// pip or npm failed to install the dependencies of a package.
    #[error("failed to install the dependencies into {}; output:\n{output}", dir.display())]
    Install {
        /// The package's `.venv` or `node_modules` directory.
        dir: PathBuf,
        /// The last lines of the package manager's output.
        output: String,
    },
    /// The SDK for Python, TypeScript or JavaScript could not build a module.
    #[error("failed to build {}; output:\n{output}", file.display())]
    Builder {
        /// The source file of the module.
        file: PathBuf,
        /// The last lines of the SDK's error output.
        output: String,
    },
    /// The project file names a world (consumer, router or filter) that the component does not
    /// export.
    #[error(
        "the module {module} is a {world} in logmill.toml, but its component exports {}",
        exported.iter().map(|world| world.as_str()).collect::<Vec<_>>().join(", ")
    )]
    OtherWorld {
        /// The name of the module in the project file.
        module: String,
        /// The world that the project file names.
        world: World,
        /// The worlds that the component exports.
        exported: Vec<World>,
    },
    /// The project's own build command failed.
    #[error("failed to build module {module}: `{command}` failed; output:\n{output}")]
    BuildCommand {
        /// The name of the module in the project file.
        module: String,
        /// The `build` command of the module.
        command: String,
        /// The last lines of the command's error output.
        output: String,
    },
    /// The directory has no project file.
    #[error("{} has no logmill.toml; specify the directory of a module or an example", dir.display())]
    NoProjectFile {
        /// The directory that has no `logmill.toml`.
        dir: PathBuf,
    },
    /// The project file is invalid.
    #[error("{}:{location}: {what}", file.display())]
    ProjectFile {
        /// The path of the project file.
        file: PathBuf,
        /// The line and column of the problem in the file.
        location: Location,
        /// A description of the problem, which never contains the value of a variable.
        what: String,
    },
    /// The project file does not declare the selected environment.
    #[error(
        "{} has no environment {name:?}; add [env.{name}], or use one of: {}",
        file.display(),
        environments(declared)
    )]
    UnknownEnvironment {
        /// The path of the project file.
        file: PathBuf,
        /// The name of the environment that was selected.
        name: String,
        /// The names of the environments that the file declares.
        declared: Vec<String>,
    },
    /// A file cannot be read or written, or a program cannot be started.
    #[error("{what} {}: {source}", path.display())]
    Io {
        /// The operation that failed, such as `failed to read`.
        what: &'static str,
        /// The file or program that the operation was on.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
}

/// Lists the environments that can be selected: `default`, followed by the other `declared` ones.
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
