//! `logmill module new`: creates a project ready to build, test and deploy.
//!
//! The project includes the module SDK and the WIT package in `vendor/logmill`, so it needs neither
//! the repository nor a published package. The manifest of a Rust project is a workspace root, so it may
//! be inside another workspace.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::{Context as _, ensure};
use itertools::Itertools as _;
use logmill_log::storage::is_unused;

use crate::error::message;
use crate::{Result, Session, embedded, project, terminal, usage};

/// The directory in a new project that gets a copy of the SDK and the WIT package.
const VENDOR_DIR: &str = "vendor/logmill";

/// Create a module project ready to build, test and deploy
///
/// For Python, TypeScript and JavaScript, it also installs the toolchain into the project's `.venv` or `node_modules`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  logmill module new greeter --world consumer\n  logmill dev greeter"
)]
pub(crate) struct Args {
    /// Directory to create; its name becomes the project's name
    dir: PathBuf,
    /// Kind of module
    #[arg(long, default_value = "consumer", value_name = "consumer|stream|router|filter")]
    world: Kind,
    /// Language of the module
    #[arg(long, default_value = "rust", value_enum)]
    lang: Lang,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Lang {
    Rust,
    #[value(alias = "py")]
    Python,
    #[value(alias = "typescript")]
    Ts,
    #[value(alias = "javascript")]
    Js,
}

/// The properties of a new project that depend on its language.
struct Layout {
    /// The language's directory in `broker/cli/templates`. It has a subdirectory `common`, and one
    /// for each kind of module.
    templates: &'static str,
    /// The directory of the SDK in the repository.
    sdk: &'static str,
    /// The source file that `logmill.toml` names as the module's `entry`, or `None` for Rust.
    entry: Option<&'static str>,
    /// The command that runs the unit tests in the project's directory.
    unit_tests: &'static str,
}

impl Lang {
    fn layout(self) -> Layout {
        match self {
            Self::Rust => Layout {
                templates: "rust",
                sdk: embedded::RUST_SDK,
                entry: None,
                unit_tests: "cargo test",
            },
            Self::Python => Layout {
                templates: "python",
                sdk: "sdk/python",
                entry: Some("app.py"),
                unit_tests: ".venv/bin/pytest",
            },
            Self::Ts => Layout {
                templates: "typescript",
                sdk: "sdk/typescript",
                entry: Some("src/index.ts"),
                unit_tests: "npm test",
            },
            Self::Js => Layout {
                templates: "javascript",
                sdk: "sdk/typescript",
                entry: Some("src/index.js"),
                unit_tests: "npm test",
            },
        }
    }
}

/// The kind of module that a template has. A stream module is a consumer that also exports timers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    Consumer,
    Stream,
    Router,
    Filter,
}

#[derive(Debug, thiserror::Error)]
#[error("invalid kind of module {0:?}; use consumer, stream, router or filter")]
struct InvalidKind(String);

impl Kind {
    const ALL: [Self; 4] = [Self::Consumer, Self::Stream, Self::Router, Self::Filter];

    fn as_str(self) -> &'static str {
        match self {
            Self::Consumer => "consumer",
            Self::Stream => "stream",
            Self::Router => "router",
            Self::Filter => "filter",
        }
    }
}

impl FromStr for Kind {
    type Err = InvalidKind;

    fn from_str(text: &str) -> std::result::Result<Self, InvalidKind> {
        let found = Self::ALL.into_iter().find(|kind| kind.as_str() == text);
        found.ok_or_else(|| InvalidKind(text.to_owned()))
    }
}

impl Args {
    pub(super) fn run(self, session: &mut Session) -> Result<()> {
        let name = project_name(&self.dir)?;
        require_empty(&self.dir)?;
        for (path, content) in files(&name, self.world, self.lang) {
            write(&self.dir.join(path), &content)?;
        }

        // Install the dependencies now, so that the unit tests and the editor's type checks work at
        // once.
        let installed = project::install_dependencies(&project::load(&self.dir)?.modules[0]);
        if let Err(error) = &installed {
            terminal::note(&format!("warning: {}", message(error).unwrap_or_default()));
        }

        let shown = self.dir.display().to_string();
        let kind = self.world.as_str();
        let noun = if self.world == Kind::Stream { "stream module" } else { kind };
        let created = serde_json::json!({"dir": self.dir, "name": name, "world": kind});
        session.output.json(&created)?;
        let steps = next_steps(&shown, self.lang, installed.is_ok());
        session.output.lines(format_args!("created {shown}, a {noun}. Next:\n{steps}"))
    }
}

/// Returns the commands that the user can run next on the project in `dir`, one per line with its
/// purpose. Unless its dependencies are installed, the first command does that.
fn next_steps(dir: &str, lang: Lang, is_installed: bool) -> String {
    let dir = logmill_model::shell_word(dir);
    let mut steps = Vec::new();
    if !is_installed {
        steps.push((format!("logmill module build {dir}"), "to install its dependencies"));
    }
    steps.extend([
        (format!("(cd {dir} && {})", lang.layout().unit_tests), "to run its unit tests"),
        (format!("logmill module test {dir}"), "to run it on its input"),
        (format!("logmill module deploy {dir}"), "to deploy it to the running broker, or"),
        (format!("logmill dev {dir}"), "to run it on a development broker"),
    ]);

    let width = steps.iter().map(|(command, _)| command.chars().count()).max().unwrap_or_default();
    steps.iter().map(|(command, purpose)| format!("  {command:width$}   {purpose}")).join("\n")
}

/// Returns the directory's name as the name of the project. Fails unless it is valid for both a
/// crate and a deployment.
fn project_name(dir: &Path) -> Result<String> {
    let dir = std::path::absolute(dir).context("cannot find the current directory")?;
    let name = dir.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let starts_with_letter = name.bytes().next().is_some_and(|byte| byte.is_ascii_lowercase());
    let is_allowed = |byte: u8| {
        byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'_')
    };
    if starts_with_letter && name.bytes().all(is_allowed) && name.len() <= 64 {
        return Ok(name.to_owned());
    }
    Err(usage(format!(
        "invalid project name {name:?}; must start with a letter and have at most 64 characters from a-z 0-9 - _"
    )))
}

/// Fails unless `dir` is empty or does not exist.
fn require_empty(dir: &Path) -> Result<()> {
    let is_empty = is_unused(dir);
    if is_empty.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        return Ok(());
    }
    let is_empty = is_empty.with_context(|| format!("cannot use {}", dir.display()))?;
    ensure!(is_empty, "{} is not empty; choose a new directory", dir.display());
    Ok(())
}

/// Returns the relative path and content of each file of a new project: the filled-in templates,
/// and the copy of the SDK.
fn files(name: &str, kind: Kind, lang: Lang) -> Vec<(PathBuf, Vec<u8>)> {
    let Layout { templates, sdk, entry, .. } = lang.layout();
    let kind = kind.as_str();
    let entry = entry.map(|file| format!("entry = \"{file}\"\n")).unwrap_or_default();
    let dirs =
        [format!("shared/{kind}"), format!("{templates}/common"), format!("{templates}/{kind}")];
    let own = dirs.iter().flat_map(|dir| embedded::templates(dir)).map(|(path, text)| {
        let text = text.replace("{{name}}", name).replace("{{entry}}", &entry);
        (project_path(path), text.into_bytes())
    });
    let vendored = embedded::sdk(sdk).into_iter();
    let vendored =
        vendored.map(|(path, text)| (Path::new(VENDOR_DIR).join(path), text.as_bytes().to_vec()));
    own.chain(vendored).collect()
}

/// Returns the path that a template file gets in a new project: without the suffix `.in`, and with
/// a dot before `gitignore`. The templates have these other names so that tools ignore them in this
/// repository.
fn project_path(template: &str) -> PathBuf {
    let path = Path::new(template.strip_suffix(".in").unwrap_or(template));
    if path.ends_with("gitignore") { path.with_file_name(".gitignore") } else { path.to_owned() }
}

/// Writes a Rust consumer project to `dir`, with `source` as its `lib.rs`. `dependencies` are lines
/// to add to its `Cargo.toml`, besides the SDK.
pub(crate) fn write_rust_project(
    dir: &Path,
    name: &str,
    source: &str,
    dependencies: &str,
) -> Result<()> {
    for (path, content) in files(name, Kind::Consumer, Lang::Rust) {
        let content = match path.to_str() {
            Some("src/lib.rs") => source.into(),
            Some("Cargo.toml") => {
                let manifest = String::from_utf8_lossy(&content);
                let table = "[dependencies]\n";
                manifest.replace(table, &format!("{table}{dependencies}")).into()
            }
            _ => content,
        };
        write(&dir.join(path), &content)?;
    }
    Ok(())
}

fn write(path: &Path, content: &[u8]) -> Result<()> {
    let dir = path.parent().expect("every path is inside the project directory");
    fs::create_dir_all(dir)
        .and_then(|()| fs::write(path, content))
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Failure;

    #[test]
    fn a_project_includes_everything_that_its_build_needs() {
        for (lang, manifest, source) in [
            (Lang::Rust, "Cargo.toml", "src/lib.rs"),
            (Lang::Python, "pyproject.toml", "app.py"),
            (Lang::Ts, "package.json", "src/index.ts"),
            (Lang::Js, "package.json", "src/index.js"),
        ] {
            let sdk = format!("{VENDOR_DIR}/{}", lang.layout().sdk);
            let interface = if lang == Lang::Rust { "src/bindings.rs" } else { "wit/module.wit" };
            for kind in Kind::ALL {
                let files = files("greeter", kind, lang);
                for expected in [
                    manifest,
                    source,
                    ".gitignore",
                    "logmill.toml",
                    "input.ndjson",
                    "expected.ndjson",
                    format!("{sdk}/{manifest}").as_str(),
                    format!("{sdk}/README.md").as_str(),
                    format!("{sdk}/{interface}").as_str(),
                    "vendor/logmill/wit/module.wit",
                ] {
                    let count =
                        files.iter().filter(|(path, _)| path == Path::new(expected)).count();
                    assert_eq!(count, 1, "{expected} in {lang:?} {kind:?}");
                }
                for (path, content) in files.iter().filter(|(path, _)| !path.starts_with("vendor"))
                {
                    let text = String::from_utf8_lossy(content);
                    assert!(!text.contains("{{"), "a name is missing in {}", path.display());
                }
            }
        }
    }

    /// The broker deploys a stream module as a consumer, which it infers from the component. That word
    /// in the project file would seem to contradict `--world stream`.
    #[test]
    fn the_project_file_of_a_stream_module_names_no_world() {
        for lang in [Lang::Rust, Lang::Python, Lang::Ts, Lang::Js] {
            let files = files("clicks", Kind::Stream, lang);
            let found = files.iter().find(|(path, _)| path == Path::new("logmill.toml"));
            let (_, content) = found.unwrap();
            let text = String::from_utf8_lossy(content);
            assert!(!text.contains("world") && !text.contains("consumer"), "{text}");
        }
    }

    #[test]
    fn languages_have_short_and_long_names() {
        for (names, lang) in [
            (["python", "py"], Lang::Python),
            (["ts", "typescript"], Lang::Ts),
            (["js", "javascript"], Lang::Js),
        ] {
            for name in names {
                assert_eq!(<Lang as clap::ValueEnum>::from_str(name, false), Ok(lang));
            }
        }
    }

    #[test]
    fn a_missing_installation_precedes_the_unit_tests() {
        let first = |is_installed| next_steps("m", Lang::Python, is_installed);
        assert!(first(true).starts_with("  (cd m && .venv/bin/pytest)   to run"));
        assert!(first(false).starts_with("  logmill module build m "));
    }

    #[test]
    fn the_next_steps_quote_the_directory() {
        let steps = next_steps("sp ace/m", Lang::Python, false);
        assert!(steps.lines().all(|step| step.contains(" 'sp ace/m' ")), "{steps}");
    }

    #[test]
    fn a_project_is_its_own_workspace() {
        let manifests = files("greeter", Kind::Consumer, Lang::Rust)
            .into_iter()
            .filter(|(path, _)| path.ends_with("Cargo.toml"))
            .map(|(_, content)| String::from_utf8(content).unwrap());
        for manifest in manifests {
            assert!(!manifest.contains("workspace = true"), "{manifest}");
            if manifest.contains("name = \"greeter\"") {
                // The table is empty, since it is the last thing in the file.
                assert!(manifest.ends_with("\n[workspace]\n"), "{manifest}");
            }
        }
    }

    #[test]
    fn a_directory_names_its_project() {
        assert_eq!(project_name(Path::new("/x/my-module_2")).unwrap(), "my-module_2");
        for bad in ["/", "/x/Caps", "/x/1st", "/x/a.b", "/x/-a"] {
            assert!(project_name(Path::new(bad)).unwrap_err().is::<Failure>(), "{bad}");
        }
    }

    #[test]
    fn a_directory_with_files_is_not_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        assert!(require_empty(dir.path()).is_ok());
        assert!(require_empty(&dir.path().join("new")).is_ok());
        fs::create_dir(dir.path().join("lost+found")).unwrap();
        assert!(require_empty(dir.path()).is_ok());
        fs::write(dir.path().join("file"), "").unwrap();
        assert!(require_empty(dir.path()).unwrap_err().to_string().contains("is not empty"));
        assert!(require_empty(&dir.path().join("file")).is_err());
    }
}
