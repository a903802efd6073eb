//! Builds modules in Python, TypeScript and JavaScript.
//!
//! A *package* is a directory with a `pyproject.toml` or `package.json`, and an *entry point* is
//! the source file of a module in it. The SDK of each language has a *builder*, which turns an
//! entry point into a component and lists the paths that the result depends on.
//!
//! This file installs the builder and the other dependencies into the package, runs the builder,
//! and caches its result. **If nothing has changed, no process is started.** Builds of one package
//! wait for each other, since they share its installation; builds of different packages do not.

mod cache;
mod install;
mod node;
mod python;
mod version;

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::digest::{Digests, digests};
use crate::entry_point::Ecosystem;
use crate::target_dir::{self, BuildLock};
use crate::{Built, EntryPoint, Error, Options, process};
use cache::{CachedBuild, FileTime};
use install::Reason;

/// The environment variable that tells a builder where to cache its *bases*: interpreters with a
/// package's dependencies, which take long to build. A component is a base followed by a section
/// with the package's own source.
const BASE_DIR_VARIABLE: &str = "LOGMILL_BASE_DIR";

/// The installed dependencies of a package: a virtual environment or `node_modules`. Paths are
/// relative to the package's root, unless they are absolute.
trait Environment {
    /// Returns the directory that holds the installation.
    fn dir(&self) -> &'static str;
    /// Returns the files that declare the dependencies, including the manifests of local
    /// dependencies.
    fn manifests(&self) -> Vec<PathBuf>;
    /// Returns the names of the lock files that the package may have. An installation may write
    /// them.
    fn lock_files(&self) -> &'static [&'static str];
    /// Returns the files in which the package manager records what is installed.
    fn records(&self) -> Vec<PathBuf>;
    /// Returns the absolute paths that an installation is tied to. It must be replaced if they
    /// change.
    fn location(&self) -> Vec<PathBuf>;
    /// Returns whether the program that starts the builder exists.
    fn is_usable(&self) -> bool;
    /// Checks the interpreter, and returns the command that installs the dependencies. It may first
    /// replace the installation's directory.
    fn prepare(&self, reason: Reason, options: &Options<'_>) -> Result<Command, Error>;
    /// Returns the command that runs the builder, without the arguments for a particular build.
    fn builder(&self, options: &Options<'_>) -> Result<Command, Error>;
}

/// A package whose dependencies are installed, and that is locked against other builds.
struct Package {
    root: PathBuf,
    /// The entry point to build, relative to the package's root.
    entry: EntryPoint,
    environment: Box<dyn Environment>,
    _lock: BuildLock,
}

/// Installs the dependencies of the package that contains an entry point, unless they are current.
/// `dir` is the module's directory.
pub(crate) fn install(dir: &Path, entry: &EntryPoint, options: &Options<'_>) -> Result<(), Error> {
    Package::open(dir, entry, options).map(drop)
}

/// Builds an entry point into a component, unless the cache has a current one. `dir` is the
/// module's directory.
pub(crate) fn build(dir: &Path, entry: &EntryPoint, options: &Options<'_>) -> Result<Built, Error> {
    let package = Package::open(dir, entry, options)?;
    let Package { root, entry, environment, .. } = &package;
    let mut dependencies = digests(root, environment.manifests());
    dependencies.extend(digests(root, environment.lock_files()));
    dependencies.extend(digests(root, environment.records()));
    let cache_dir = target_dir::choose(root, options)?.join(target_dir::PACKAGES);
    let cached = CachedBuild::new(&cache_dir, root, entry, dependencies)?;

    // Files of the installation are not reported as inputs, since only a package manager is
    // expected to change them.
    let installation = root.join(environment.dir());
    let report = |inputs: &Digests| {
        for input in inputs.keys().filter(|input| !input.starts_with(&installation)) {
            options.input(input);
        }
    };
    if let Some((built, inputs)) = cached.load() {
        report(&inputs);
        return Ok(built);
    }

    let mut builder = environment.builder(options)?;
    // The start time comes from the file system of the sources if possible, since its clock may
    // differ from this machine's.
    let started = FileTime::now(&installation)
        .or_else(|_| FileTime::now(&cache_dir))
        .map_err(|error| Error::io("failed to write to", &cache_dir, error))?;

    let outputs = cached.outputs();
    builder.arg(entry.to_string());
    builder.arg("--out").arg(&outputs.component).arg("--inputs").arg(&outputs.inputs);
    builder.env(BASE_DIR_VARIABLE, &cache_dir);
    let finished = process::run(&mut builder, options, |_| ())
        .map_err(|error| Error::io("failed to run", builder.get_program(), error))?;

    let inputs = cached.read_inputs(&outputs, started);
    if let Ok(inputs) = &inputs {
        report(&inputs.digests);
    }
    if !finished.success {
        return Err(Error::Builder { file: root.join(entry.file()), output: finished.output });
    }
    if !finished.output.trim().is_empty() {
        options.note(&finished.output);
    }
    cached.store(&outputs, inputs?)
}

impl Package {
    /// Finds and locks the package of an entry point, and brings its installed dependencies up to
    /// date.
    fn open(dir: &Path, entry: &EntryPoint, options: &Options<'_>) -> Result<Self, Error> {
        options.input(&dir.join(entry.file()));
        let (root, entry) = entry.locate(dir)?;
        options.input_tree(&root);
        let lock = BuildLock::on_directory(&root, options)?;

        let manifest = root.join(entry.ecosystem.manifest());
        let text = std::fs::read(&manifest)
            .and_then(logmill_model::decode_text)
            .map_err(|error| Error::io("failed to read", &manifest, error))?;
        let environment: Box<dyn Environment> = match entry.ecosystem {
            Ecosystem::Python => Box::new(python::VirtualEnvironment::new(&root, &text)?),
            Ecosystem::Node => Box::new(node::NodeModules::new(&root, &text)?),
        };

        for manifest in environment.manifests() {
            options.input_tree(&root.join(manifest));
        }
        install::update(&root, environment.as_ref(), options)?;
        Ok(Self { root, entry, environment, _lock: lock })
    }
}

/// Returns a command for `program` that runs in the package's `root`, with the `PATH` of the
/// options.
fn command(program: impl AsRef<Path>, root: &Path, options: &Options<'_>) -> Command {
    let mut command = process::command(program.as_ref());
    command.current_dir(root);
    if let Some(path) = &options.search_path {
        command.env("PATH", path);
    }
    command
}
