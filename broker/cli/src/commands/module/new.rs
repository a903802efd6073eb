//! `logmill module new`: creates a project ready to build, test and deploy.
//!
//! The project includes the module SDK and the WIT package in `vendor/logmill`, so it needs neither
//! the repository nor a published crate. The manifest of a Rust project is a workspace root, so it may
//! be inside another workspace.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::str::FromStr;

use anyhow::{Context as _, ensure};
use logmill_log::storage::is_unused;

use crate::{Result, Session, embedded, usage};

/// The directory of the SDK and the WIT package in a project.
const VENDOR_DIR: &str = "vendor/logmill";
const STREAM_TEST: &str = include_str!("../../../templates/stream.test.in");
const MANIFEST: &str = include_str!("../../../templates/Cargo.toml.in");
const BUILD_PYTHON: &str = include_str!("../../../templates/build.sh.in");
const ENTRY_PYTHON: &str = include_str!("../../../templates/entry.py");
const PACKAGE_JSON: &str = include_str!("../../../templates/package.json.in");

/// Create a module project ready to build, test and deploy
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
    Python,
    Js,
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

    /// With `-module`, this is its world in the WIT package.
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

/// The files that differ between the kinds.
struct Template {
    rust: &'static str,
    python: &'static str,
    js: &'static str,
    project: &'static str,
    input: &'static str,
    expected: &'static str,
}

fn template(kind: Kind) -> Template {
    macro_rules! template {
        ($world:literal) => {
            Template {
                rust: include_str!(concat!("../../../templates/", $world, ".rs")),
                python: include_str!(concat!("../../../templates/", $world, ".py")),
                js: include_str!(concat!("../../../templates/", $world, ".js")),
                project: include_str!(concat!("../../../templates/", $world, ".toml.in")),
                input: include_str!(concat!("../../../templates/", $world, ".ndjson")),
                expected: include_str!(concat!("../../../templates/", $world, ".expected.in")),
            }
        };
    }
    match kind {
        Kind::Consumer => template!("consumer"),
        Kind::Stream => template!("stream"),
        Kind::Router => template!("router"),
        Kind::Filter => template!("filter"),
    }
}

impl Args {
    pub(super) fn run(self, session: &mut Session) -> Result<()> {
        let name = project_name(&self.dir)?;
        require_empty(&self.dir)?;
        for (path, content) in files(&name, self.world, self.lang) {
            write(&self.dir.join(path), &content)?;
        }
        let shown = self.dir.display();
        let kind = self.world.as_str();
        let noun = if self.world == Kind::Stream { "stream module" } else { kind };
        let created = serde_json::json!({"dir": self.dir, "name": name, "world": kind});
        session.output.json(&created)?;
        session.output.lines(format_args!(
            "created {shown}, a {noun}. Next:\n  logmill module test {shown}     to run it on its input\n  logmill module deploy {shown}   to deploy it to the running broker, or\n  logmill dev {shown}             to run it on a development broker"
        ))
    }
}

/// The directory's name, which must be valid for a crate and a deployment.
fn project_name(dir: &Path) -> Result<String> {
    let dir = std::path::absolute(dir).context("cannot find the current directory")?;
    let name = dir.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let first = name.bytes().next().is_some_and(|byte| byte.is_ascii_lowercase());
    let rest = |byte: u8| {
        byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'_')
    };
    if first && name.bytes().all(rest) && name.len() <= 64 {
        return Ok(name.to_owned());
    }
    Err(usage(format!(
        "invalid project name {name:?}; must start with a letter and have at most 64 characters from a-z 0-9 - _"
    )))
}

fn require_empty(dir: &Path) -> Result<()> {
    let is_empty = is_unused(dir);
    if is_empty.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
        return Ok(());
    }
    let is_empty = is_empty.with_context(|| format!("cannot use {}", dir.display()))?;
    ensure!(is_empty, "{} is not empty; choose a new directory", dir.display());
    Ok(())
}

fn files(name: &str, kind: Kind, lang: Lang) -> Vec<(PathBuf, Vec<u8>)> {
    let template = template(kind);
    let build = match lang {
        Lang::Rust => "",
        Lang::Python => "build = \"sh build.sh\"\ncomponent = \"module.wasm\"\n",
        Lang::Js => {
            "build = \"[ -d node_modules ] || npm install; npm run build\"\ncomponent = \"module.wasm\"\n"
        }
    };
    let named = |text: &str| {
        let text = text.replace("{{name}}", name).replace("{{world}}", kind.as_str());
        text.replace("{{build}}", build).into_bytes()
    };
    let mut files: Vec<(PathBuf, Vec<u8>)> = vec![
        ("logmill.toml".into(), named(template.project)),
        ("input.ndjson".into(), template.input.into()),
        ("expected.ndjson".into(), named(template.expected)),
    ];
    if kind == Kind::Stream {
        files.push(("test.ndjson".into(), named(STREAM_TEST)));
    }
    let (lang_files, ignored): (&[(&str, &str)], &str) = match lang {
        Lang::Rust => (&[("Cargo.toml", MANIFEST), ("src/lib.rs", template.rust)], "/target\n"),
        Lang::Python => (
            &[("build.sh", BUILD_PYTHON), ("entry.py", ENTRY_PYTHON), ("app.py", template.python)],
            "/.venv\n__pycache__\n/module.wasm\n",
        ),
        Lang::Js => (
            &[("package.json", PACKAGE_JSON), ("app.js", template.js)],
            "/node_modules\n/package-lock.json\n/module.wasm\n",
        ),
    };
    files.extend(lang_files.iter().map(|(path, text)| ((*path).into(), named(text))));
    files.push((".gitignore".into(), format!("{ignored}/.logmill\n").into()));
    // Other languages only need the interface.
    let vendored =
        embedded::SDK.iter().filter(|(path, _)| lang == Lang::Rust || path.starts_with("wit/"));
    let dir = Path::new(VENDOR_DIR);
    files.extend(vendored.map(|(path, text)| (dir.join(path), (*text).into())));
    files
}

/// Writes a Rust project with this source, and with dependencies besides the SDK.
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
        for kind in Kind::ALL {
            let files = files("greeter", kind, Lang::Rust);
            for expected in [
                "Cargo.toml",
                "src/lib.rs",
                "vendor/logmill/sdk/module/Cargo.toml",
                "vendor/logmill/sdk/module/src/lib.rs",
                "vendor/logmill/sdk/module/wit/module.wit",
                "vendor/logmill/wit/module.wit",
            ] {
                assert!(files.iter().any(|(path, _)| path == Path::new(expected)), "{expected}");
            }
            for (path, content) in &files {
                let text = String::from_utf8_lossy(content);
                assert!(!text.contains("{{"), "a name is missing in {}", path.display());
            }
        }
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
