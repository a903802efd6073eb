//! Loads and builds the modules of a directory or file.
//!
//! A *project* is a directory whose *project file*, `logmill.toml`, declares modules and other
//! resources. An *environment* is a named set of overrides in that file. A *component* is a
//! module's compiled `.wasm` file.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::{Context as _, anyhow, bail};
use logmill_build::project::{DEFAULT_ENVIRONMENT, Input, Module, Source};
use logmill_build::{Built, Options, Progress, Project};
use logmill_model::{DeploymentPatch, EnvironmentName, Header, TopicName};

use crate::mapping::{LineFormat, Mapping};
use crate::{Result, terminal, usage};

/// The flag of every command that deploys from a project file.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct EnvironmentFlag {
    /// Environment of logmill.toml whose overrides apply [default: LOGMILL_ENV, then "default"]
    #[arg(long, value_name = "NAME")]
    pub(crate) env: Option<EnvironmentName>,
}

impl EnvironmentFlag {
    /// Returns the environment from `--env`, or else from `LOGMILL_ENV`, or else the default one.
    pub(crate) fn name(&self) -> Result<EnvironmentName> {
        match (&self.env, std::env::var_os("LOGMILL_ENV")) {
            (Some(name), _) => Ok(name.clone()),
            (None, Some(name)) => {
                name.to_string_lossy().parse().map_err(|why| usage(format!("LOGMILL_ENV: {why}")))
            }
            (None, None) => Ok(DEFAULT_ENVIRONMENT.parse()?),
        }
    }
}

/// Loads the project at `path`: a directory with a project file or a Rust crate, or a component.
/// Fails unless it has at least one module.
pub(crate) fn load(path: &Path) -> Result<Project> {
    load_environment(path, DEFAULT_ENVIRONMENT)
}

/// Loads the project at `path` like [`load`], with the overrides of `environment` if there is a
/// project file.
pub(crate) fn load_environment(path: &Path, environment: &str) -> Result<Project> {
    if path.is_file() {
        let name = path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
        return Ok(single_module_project(path, name, Source::Component(path.to_owned())));
    }
    match Project::load_environment(path, environment) {
        Err(logmill_build::Error::NoProjectFile { .. }) if path.join("Cargo.toml").is_file() => {
            let dir = std::path::absolute(path).context("cannot find the current directory")?;
            let name = dir.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            Ok(single_module_project(path, name, Source::Cargo))
        }
        Err(_) if !path.exists() => {
            let shown = path.display();
            bail!("{shown} does not exist; give a module directory or a .wasm file")
        }
        Ok(project) if project.modules.is_empty() => {
            let shown = path.display();
            bail!("{shown} declares no modules; `logmill apply {shown}` creates its resources")
        }
        loaded => Ok(loaded?),
    }
}

/// Returns a project of one module with default settings, for a path without a project file.
fn single_module_project(path: &Path, name: &str, source: Source) -> Project {
    let module = Module {
        shard_offset: None,
        has_project_file: false,
        name: name.to_owned(),
        world: None,
        dir: path.to_owned(),
        source,
        deploy: DeploymentPatch::default(),
        paused: false,
        expect: None,
    };
    Project {
        dir: path.to_owned(),
        modules: vec![module],
        input: None,
        test: None,
        has_other_resources: false,
    }
}

/// The validated `input` table of a project file: a file of sample records, their topic, and how
/// its lines become records.
pub(crate) struct ProjectInput {
    pub(crate) topic: TopicName,
    pub(crate) file: PathBuf,
    pub(crate) mapping: Mapping,
}

impl ProjectInput {
    pub(crate) fn new(input: &Input) -> Result<Self> {
        let pointer = |text: &Option<String>| text.as_deref().map(parse_input).transpose();
        let key = pointer(&input.key)?;
        let value = pointer(&input.value)?;
        let mut headers = Vec::new();
        for (name, text) in &input.headers {
            headers.push((Header::typed_name(name).to_owned(), parse_input(text)?));
        }

        let format = input.format.as_deref().map(|name| clap::ValueEnum::from_str(name, false));
        let format = format.transpose().map_err(|_| {
            invalid_input("format must be text, lines, ndjson, json, csv or record")
        })?;
        let mapping = Mapping {
            format: LineFormat::choose(format, LineFormat::Ndjson, &input.file)?,
            delimiter: input.delimiter.as_deref().map(parse_input).transpose()?,
            key,
            value,
            headers,
            idempotency_key: pointer(&input.idempotency_key)?,
            fixed_headers: Vec::new(),
        };
        mapping.check().map_err(invalid_input)?;
        Ok(Self { topic: parse_input(&input.topic)?, file: input.file.clone(), mapping })
    }
}

/// Parses a value in the `input` table of a project file.
fn parse_input<T: FromStr<Err: Display>>(text: &str) -> Result<T> {
    text.parse().map_err(invalid_input)
}

fn invalid_input(why: impl Display) -> anyhow::Error {
    anyhow!("invalid `input` in logmill.toml: {why}")
}

/// The files and directories that builds have read, so that a change of one calls for a rebuild.
#[derive(Debug, Clone, Default)]
pub(crate) struct Inputs {
    /// The single paths that builds depend on ([`Progress::Input`]): files, which may be missing,
    /// and directories of which only the names of the entries matter.
    pub(crate) paths: BTreeSet<PathBuf>,
    /// The source directories that builds depend on with everything below them
    /// ([`Progress::InputTree`]).
    pub(crate) trees: BTreeSet<PathBuf>,
}

impl Inputs {
    pub(crate) fn merge(&mut self, other: Self) {
        self.paths.extend(other.paths);
        self.trees.extend(other.trees);
    }
}

/// The components that one command has built. Modules with the same directory and source share a build.
#[derive(Default)]
pub(crate) struct Builds {
    /// The built components, by the canonical directory and the source of their module.
    components: Vec<((PathBuf, Source), Built)>,
    /// The paths that the builds so far depend on, including failed builds.
    pub(crate) inputs: Inputs,
}

impl Builds {
    /// Builds a module's component and shows the progress, or reuses an earlier build of the same
    /// source.
    pub(crate) async fn component(&mut self, module: &Module) -> Result<Built> {
        // If the directory is missing, the build reports that.
        let dir = module.dir.canonicalize().unwrap_or_else(|_| module.dir.clone());
        let key = (dir, module.source.clone());
        if let Some((_, component)) = self.components.iter().find(|(built, _)| *built == key) {
            component.check_world(module)?;
            return Ok(component.clone());
        }

        let module = module.clone();
        let (built, inputs) = logmill_task::blocking(move || build(&module))
            .await
            .context("the build was canceled")?;
        self.inputs.merge(inputs);
        let component = built?;
        self.components.push((key, component.clone()));
        Ok(component)
    }
}

/// Builds a module's component, and shows the progress.
pub(crate) async fn component(module: &Module) -> Result<Built> {
    Builds::default().component(module).await
}

/// Builds a module's component on this thread, and also returns the paths that the build depends
/// on.
fn build(module: &Module) -> (Result<Built>, Inputs) {
    let title = format!("building {}", module.name);
    with_progress(title, |options| logmill_build::build_module(module, &options))
}

/// Installs the dependencies of a module in Python, TypeScript or JavaScript, and shows the
/// progress.
pub(crate) fn install_dependencies(module: &Module) -> Result<()> {
    let title = format!("preparing {}", module.name);
    with_progress(title, |options| logmill_build::install_dependencies(module, &options)).0
}

/// Runs a build step under a spinner with this title. Returns its result, and the paths that it has
/// reported as inputs.
fn with_progress<T>(
    title: String,
    work: impl FnOnce(Options<'_>) -> Result<T, logmill_build::Error>,
) -> (Result<T>, Inputs) {
    let inputs = RefCell::new(Inputs::default());
    let spinner = terminal::spinner(title);
    let may_install = |command: &str| spinner.suspend(|| may_install(command));
    let progress = |progress: Progress<'_>| match progress {
        Progress::Note(text) => spinner.suspend(|| terminal::note_lines(text)),
        Progress::Output(line) => spinner.set_message(terminal::escaped(line.trim()).into_owned()),
        Progress::Input(path) => {
            inputs.borrow_mut().paths.insert(path.to_owned());
        }
        Progress::InputTree(dir) => {
            inputs.borrow_mut().trees.insert(dir.to_owned());
        }
    };

    let options = Options { may_install: &may_install, progress: &progress, ..Options::default() };
    let result = work(options);
    spinner.finish_and_clear();
    (result.map_err(failure), inputs.take())
}

/// Prompts the user before `command` installs system packages. Returns false if there is no
/// terminal to prompt on.
fn may_install(command: &str) -> bool {
    terminal::is_interactive()
        && terminal::confirm(&format!("This will run `{command}`.")).unwrap_or(false)
}

/// Converts a build error to a one-line error. If it includes a tool's long output, prints that on
/// stderr first.
fn failure(error: logmill_build::Error) -> anyhow::Error {
    let (what, output) = match &error {
        logmill_build::Error::Compile { dir, output } => {
            (format!("{} does not compile", dir.display()), output)
        }
        logmill_build::Error::BuildCommand { module, command, output } => {
            (format!("the module {module} does not build: `{command}` failed"), output)
        }
        logmill_build::Error::Builder { file, output } => {
            (format!("{} does not build", file.display()), output)
        }
        logmill_build::Error::Install { dir, output } => {
            (format!("cannot install the dependencies into {}", dir.display()), output)
        }
        _ => return error.into(),
    };
    terminal::note_lines(output.trim_end());
    anyhow!("{what}; see the output above")
}
