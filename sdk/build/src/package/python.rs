//! The virtual environment of a Python package, which pip installs.

mod lock_file;
mod requirements;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::install::{self, Reason};
use super::version::Required;
use super::{Environment, command};
use crate::entry_point::Ecosystem;
use crate::{Error, Options};
use requirements::Requirements;

/// The directory of the virtual environment, relative to the package's root.
const DIR: &str = ".venv";
const INTERPRETER: &str = ".venv/bin/python";
const CONFIGURATION: &str = ".venv/pyvenv.cfg";
/// The constraints file that is generated from the package's lock file, for pip.
const CONSTRAINTS: &str = ".venv/constraints.txt";
const PYTHON: Required = Required { name: "Python", version: (3, 10) };
/// The programs to try if `python3` is missing or too old. Such systems often have a newer Python
/// under one of these names.
const ALTERNATIVES: [&str; 5] =
    ["python3.14", "python3.13", "python3.12", "python3.11", "python3.10"];

/// The virtual environment of a Python package, and the requirements that belong in it.
pub(super) struct VirtualEnvironment {
    root: PathBuf,
    requirements: Requirements,
}

impl VirtualEnvironment {
    /// Describes the environment of the package at `root`, given the `text` of its
    /// `pyproject.toml`.
    pub(super) fn new(root: &Path, text: &str) -> Result<Self, Error> {
        let requirements = Requirements::parse(text).map_err(|invalid| {
            Error::not_module(root.join(Ecosystem::Python.manifest()), invalid.to_string())
        })?;
        Ok(Self { root: root.to_owned(), requirements })
    }

    /// Returns a command that runs the virtual environment's Python.
    fn python(&self, options: &Options<'_>) -> Command {
        command(self.root.join(INTERPRETER), &self.root, options)
    }

    /// Creates the virtual environment with a suitable Python of the system, replacing any existing
    /// one.
    fn create(&self, options: &Options<'_>) -> Result<(), Error> {
        let python = |program: &str| command(program, &self.root, options);
        let program = match PYTHON.check(python("python3")) {
            Ok(()) => "python3",
            Err(error) => ALTERNATIVES
                .into_iter()
                .find(|program| PYTHON.check(python(program)).is_ok())
                .ok_or(error)?,
        };
        require_ensurepip(python(program))?;

        let mut venv = module(python(program), "venv");
        // Never empty a directory that is not a virtual environment.
        if self.root.join(CONFIGURATION).is_file() {
            venv.arg("--clear");
        }
        venv.arg(DIR);
        install::run(venv, &self.root.join(DIR), options)
    }

    /// Returns the versions in the package's lock file as the text of a constraints file for pip.
    /// It is empty without a lock file.
    fn locked_versions(&self) -> Result<String, Error> {
        let mut paths = lock_file::NAMES.iter().map(|name| self.root.join(name));
        let Some(path) = paths.find(|path| path.exists()) else { return Ok(String::new()) };
        let text =
            fs::read_to_string(&path).map_err(|error| Error::io("failed to read", &path, error))?;
        lock_file::constraints(&text)
            .map_err(|error| Error::not_module(path, format!("is invalid: {}", error.message())))
    }

    /// Installs pip into the virtual environment if it has none. uv creates environments without
    /// pip.
    fn add_pip_if_missing(&self, options: &Options<'_>) -> Result<(), Error> {
        if succeeds(module(self.python(options), "pip").arg("--version")) {
            return Ok(());
        }
        require_ensurepip(self.python(options))?;
        install::run(module(self.python(options), "ensurepip"), &self.root.join(DIR), options)
    }
}

impl Environment for VirtualEnvironment {
    fn dir(&self) -> &'static str {
        DIR
    }

    fn manifests(&self) -> Vec<PathBuf> {
        let manifest = Ecosystem::Python.manifest();
        // A local dependency is an archive or a directory.
        let local = self.requirements.local.values();
        let local = local.flat_map(|local| {
            let files = [manifest, "setup.cfg", "setup.py"].map(|name| local.path.join(name));
            files.into_iter().chain([local.path.clone()])
        });
        local.chain([manifest.into()]).collect()
    }

    fn lock_files(&self) -> &'static [&'static str] {
        lock_file::NAMES
    }

    fn records(&self) -> Vec<PathBuf> {
        let children = |dir: PathBuf| {
            fs::read_dir(dir).into_iter().flatten().flatten().map(|child| child.path())
        };
        children(self.root.join(DIR).join("lib"))
            .flat_map(|version| children(version.join("site-packages")))
            .filter(|path| path.extension().is_some_and(|extension| extension == "dist-info"))
            .map(|path| path.join("RECORD"))
            .collect()
    }

    /// Returns the package's root and the real path of its interpreter. Scripts and editable
    /// packages contain absolute paths, and installed packages belong to one version of Python.
    fn location(&self) -> Vec<PathBuf> {
        let interpreter = self.root.join(INTERPRETER).canonicalize();
        [self.root.clone()].into_iter().chain(interpreter).collect()
    }

    fn is_usable(&self) -> bool {
        self.root.join(INTERPRETER).is_file()
    }

    fn prepare(&self, reason: Reason, options: &Options<'_>) -> Result<Command, Error> {
        let constraints = self.locked_versions()?;
        let needs_new_environment = reason == Reason::Moved
            || match PYTHON.check(self.python(options)) {
                Ok(()) => false,
                Err(Error::NoInterpreter { .. }) => true,
                Err(error) => return Err(error),
            };
        if needs_new_environment {
            self.create(options)?;
        }
        self.add_pip_if_missing(options)?;

        let mut pip = module(self.python(options), "pip");
        pip.args(["install", "--disable-pip-version-check", "--no-input"]);
        if reason == Reason::Unfinished && !needs_new_environment {
            pip.arg("--force-reinstall");
        }
        if !constraints.is_empty() {
            let path = self.root.join(CONSTRAINTS);
            fs::write(&path, constraints)
                .map_err(|error| Error::io("failed to write", path, error))?;
            pip.args(["--constraint", CONSTRAINTS]);
        }
        for local in self.requirements.local.values() {
            if self.root.join(&local.path).is_dir() {
                pip.arg("--editable");
            }
            pip.arg(local.argument());
        }
        pip.args(&self.requirements.indexed);
        Ok(pip)
    }

    fn builder(&self, options: &Options<'_>) -> Result<Command, Error> {
        let mut python = self.python(options);
        // The component must not depend on the environment that is active in the user's shell.
        python.env_remove("PYTHONPATH").env_remove("PYTHONHOME");
        python.env("VIRTUAL_ENV", self.root.join(DIR)).env("PYTHONDONTWRITEBYTECODE", "1");
        python.args(["-m", "logmill.build"]);
        Ok(python)
    }
}

/// Adds the arguments that make `python` run the module `name` in isolated mode, in which no file
/// of the project can shadow the standard library.
fn module(mut python: Command, name: &str) -> Command {
    python.args(["-I", "-m", name]);
    python
}

/// Checks that this Python can create virtual environments with pip, which some distributions
/// package separately.
fn require_ensurepip(mut python: Command) -> Result<(), Error> {
    if succeeds(python.args(["-I", "-c", "import ensurepip, venv"])) {
        return Ok(());
    }
    Err(Error::NoEnsurepip { program: python.get_program().into() })
}

fn succeeds(command: &mut Command) -> bool {
    command.output().is_ok_and(|output| output.status.success())
}
