//! Installs and builds Python and Node.js packages with `tools/fake`, which records how it is called.

use std::cell::RefCell;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use logmill_build::{Built, Error, Options, Progress, Project, build_module};
use tempfile::TempDir;

const PYPROJECT: &str = r#"
project.dependencies = ["logmill-module"]
dependency-groups.dev = ["logmill-module[build]", "pytest"]
tool.uv.sources.logmill-module = { path = "sdk", editable = true }
"#;
const PACKAGE_JSON: &str = r#"{"dependencies": {"@logmill/module": "file:sdk"}}"#;
const PIP: &str = "pip --editable ./sdk[build] pytest";
const ENTRIES: [&str; 2] = ["app.py", "app.ts"];

/// A project with the manifests of both languages, and the fake tools.
struct Fixture {
    top: TempDir,
    root: PathBuf,
    install: bool,
    notes: RefCell<Vec<String>>,
    /// Those of the last build.
    inputs: RefCell<Vec<PathBuf>>,
}

impl Fixture {
    fn new(entry: &str) -> Self {
        let top = tempfile::tempdir().unwrap();
        let root = top.path().join("project");
        let fixture = Self {
            top,
            root,
            install: true,
            notes: RefCell::default(),
            inputs: RefCell::default(),
        };
        fixture.write("logmill.toml", &format!("name = 'm'\nentry = '{entry}'"));
        fixture.write("pyproject.toml", PYPROJECT);
        fixture.write("package.json", PACKAGE_JSON);
        for file in ["sdk/pyproject.toml", "sdk/package.json", "../calls", "../tools/empty"] {
            fixture.write(file, "");
        }
        fixture.write(entry, "entry\n");
        fixture.write("imported", "one\n");
        for tool in ["python3", "node", "npm"] {
            fixture.add_tool(tool);
        }
        fixture
    }

    fn add_tool(&self, name: &str) {
        let fake = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tools/fake");
        symlink(fake, self.top.path().join("tools").join(name)).unwrap();
    }

    fn write(&self, file: &str, text: &str) {
        let path = self.root.join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn remove(&self, file: &str) {
        fs::remove_file(self.root.join(file)).unwrap();
    }

    fn try_build(&self) -> Result<Built, Error> {
        self.write("../calls", "");
        self.inputs.borrow_mut().clear();
        let progress = |progress: Progress<'_>| match progress {
            Progress::Note(note) => self.notes.borrow_mut().push(note.to_owned()),
            Progress::Input(path) | Progress::InputTree(path) => {
                self.inputs.borrow_mut().push(path.to_owned());
            }
            Progress::Output(_) => {}
        };
        let options = Options {
            target_dir: Some(self.top.path().join("cache")),
            search_path: Some(self.top.path().join("tools").into()),
            install: self.install,
            progress: &progress,
            ..Options::default()
        };
        build_module(&Project::load(&self.root).unwrap().modules[0], &options)
    }

    /// Builds, and returns the text of the component.
    fn build(&self) -> String {
        fs::read_to_string(self.try_build().unwrap().path).unwrap()
    }

    fn error(&self) -> String {
        self.try_build().unwrap_err().to_string()
    }

    fn all_calls(&self) -> String {
        fs::read_to_string(self.top.path().join("calls")).unwrap()
    }

    /// Builds, and returns the calls of the tools, except for version checks.
    fn steps(&self) -> Vec<String> {
        self.build();
        self.all_calls().lines().filter(|call| *call != "version").map(str::to_owned).collect()
    }
}

#[test]
fn an_unchanged_package_starts_no_process() {
    for (entry, first) in [
        ("app.py", &["venv .venv", PIP, "build app.py"][..]),
        ("app.ts", &["npm", "build app.ts"][..]),
    ] {
        let fixture = Fixture::new(entry);
        assert_eq!(fixture.steps(), first);
        assert!(fixture.notes.borrow()[0].starts_with("installing the toolchain"));
        for file in ["test_app.py", "app.test.ts", "expected.ndjson"] {
            fixture.write(file, "new");
        }
        fixture.write("imported", "one\n");
        assert_eq!(fixture.build(), "entry\none\n");
        assert_eq!(fixture.all_calls(), "");
    }
}

#[test]
fn a_changed_input_is_built_without_an_installation() {
    for entry in ENTRIES {
        let fixture = Fixture::new(entry);
        let built = fixture.try_build().unwrap();
        assert_eq!(fixture.try_build().unwrap(), built);
        fs::write(&built.path, "corrupt").unwrap();
        assert_eq!(fixture.build(), "entry\none\n");
        let installed = match entry {
            "app.py" => ".venv/lib/python3.12/site-packages/new-1.dist-info/RECORD",
            _ => "node_modules/.package-lock.json",
        };
        for file in [entry, "imported", installed] {
            fixture.write(file, "two\n");
            assert_eq!(fixture.steps(), [format!("build {entry}")], "{file}");
        }
        assert_eq!(fixture.build(), "two\ntwo\n");
    }
}

#[test]
fn a_result_keeps_its_component_when_another_build_replaces_the_file() {
    let fixture = Fixture::new("app.ts");
    let new = fixture.try_build().unwrap();
    let cached = fixture.try_build().unwrap();
    fixture.write("imported", "two\n");
    assert_eq!(fixture.build(), "entry\ntwo\n");
    for built in [new, cached] {
        assert_eq!(built.content, b"entry\none\n");
    }
}

#[test]
fn a_changed_manifest_or_lock_file_is_installed() {
    for (entry, installer, files) in [
        ("app.py", PIP, ["pyproject.toml", "sdk/pyproject.toml", "uv.lock"]),
        ("app.ts", "npm", ["package.json", "sdk/package.json", "package-lock.json"]),
    ] {
        let fixture = Fixture::new(entry);
        fixture.build();
        for file in files {
            let text = fs::read_to_string(fixture.root.join(file)).unwrap_or_default();
            fixture.write(file, &format!("{text}\n"));
            assert_eq!(fixture.steps()[0], installer, "{file}");
            assert!(fixture.steps().is_empty(), "{file}");
        }
    }
}

#[test]
fn pip_installs_the_versions_in_a_lock_file() {
    let fixture = Fixture::new("app.py");
    fixture.write("pylock.toml", "packages = 1");
    assert!(fixture.error().contains("pylock.toml is invalid"), "{}", fixture.error());
    fixture.write("pylock.toml", "packages = [{ name = 'pytest', version = '8.0' }]");
    assert!(fixture.steps()[1].starts_with("pip --constraint .venv/constraints.txt "));
    let constraints = fs::read_to_string(fixture.root.join(".venv/constraints.txt")).unwrap();
    assert_eq!(constraints, "pytest==8.0\n");
}

#[test]
fn a_file_that_is_edited_during_a_build_is_built_again() {
    let fixture = Fixture::new("app.py");
    fixture.write("../control/edit-during-build", "");
    assert_eq!(fixture.build(), "entry\none\n");
    fixture.remove("../control/edit-during-build");
    assert_eq!(fixture.build(), "entry\nedited\n");
}

#[test]
fn a_missing_input_counts_when_it_appears_but_its_directory_does_not() {
    let fixture = Fixture::new("app.ts");
    fixture.write("../control/more-inputs", "!../tsconfig.json\n");
    fixture.build();
    assert!(fixture.steps().is_empty());
    fixture.write("../tsconfig.json", "{}");
    assert_eq!(fixture.steps(), ["build app.ts"]);
}

#[test]
fn failed_new_and_cached_builds_report_their_inputs() {
    for entry in ENTRIES {
        let fixture = Fixture::new(entry);
        let root = fixture.root.canonicalize().unwrap();
        let check = || {
            for path in [root.clone(), root.join("sdk"), root.join("imported")] {
                assert!(fixture.inputs.borrow().contains(&path), "{}", path.display());
            }
        };
        fixture.write("../control/fail-build", "");
        fixture.error();
        check();
        fixture.remove("../control/fail-build");
        for _ in 0..2 {
            fixture.build();
            check();
        }
    }
}

#[test]
fn a_removed_package_and_a_changed_setup_file_are_installed() {
    let fixture = Fixture::new("app.py");
    let record = ".venv/lib/python3.12/site-packages/a-1.dist-info/RECORD";
    fixture.write(record, "");
    fixture.write("sdk/setup.cfg", "");
    fixture.build();
    fixture.remove(record);
    assert_eq!(fixture.steps()[0], PIP);
    fixture.write("sdk/setup.cfg", "changed");
    assert_eq!(fixture.steps()[0], PIP);
}

#[test]
fn entry_points_share_the_installation_of_their_package() {
    let fixture = Fixture::new("app.py");
    let first = fixture.try_build().unwrap();
    fixture.write("logmill.toml", "[[module]]\nname = 'n'\npath = 'n'\nentry = 'b.py:B'");
    fixture.write("n/b.py", "other\n");
    assert_eq!(fixture.steps(), ["build n/b.py:B"]);
    assert_eq!(fs::read_to_string(first.path).unwrap(), "entry\none\n");
}

#[test]
fn a_build_waits_for_the_lock_of_its_package() {
    let fixture = Fixture::new("app.py");
    let lock = fs::File::open(&fixture.root).unwrap();
    lock.lock().unwrap();
    Fixture::new("app.py").build();
    let waited = RefCell::new(false);
    let progress = |progress: Progress<'_>| {
        if matches!(progress, Progress::Note(note) if note.starts_with("waiting")) {
            waited.replace(true);
            lock.unlock().unwrap();
        }
    };
    let options = Options { install: false, progress: &progress, ..Options::default() };
    let result = build_module(&Project::load(&fixture.root).unwrap().modules[0], &options);
    assert!(matches!(result, Err(Error::NotInstalled { .. })), "{result:?}");
    assert!(*waited.borrow());
}

#[test]
fn a_failed_installation_shows_its_output_and_is_repaired() {
    for entry in ENTRIES {
        let fixture = Fixture::new(entry);
        fixture.write("../control/fail-install", "");
        let error = fixture.error();
        assert!(error.ends_with("explanation on stdout\nerror on stderr"), "{error}");
        fixture.remove("../control/fail-install");
        fixture.write("node_modules/partial", "");
        let steps = fixture.steps();
        match entry {
            "app.py" => assert!(steps[0].starts_with("pip --force-reinstall"), "{steps:?}"),
            _ => assert!(!fixture.root.join("node_modules/partial").exists()),
        }
    }
}

#[test]
fn a_failed_build_shows_the_error_and_is_not_cached() {
    let fixture = Fixture::new("app.ts");
    fixture.build();
    fixture.write("imported", "two\n");
    fixture.write("../control/fail-build", "");
    for _ in 0..2 {
        let error = fixture.error();
        assert!(error.ends_with("app.ts; output:\nerror on stderr"), "{error}");
    }
}

#[test]
fn a_moved_project_gets_a_new_virtual_environment() {
    let mut fixture = Fixture::new("app.py");
    fixture.build();
    let moved = fixture.top.path().join("moved");
    fs::rename(&fixture.root, &moved).unwrap();
    fixture.root = moved;
    assert_eq!(fixture.steps(), ["venv --clear .venv", PIP, "build app.py"]);
}

#[test]
fn a_virtual_environment_without_pip_is_kept() {
    let fixture = Fixture::new("app.py");
    fixture.build();
    fixture.remove(".venv/pip");
    fixture.remove(".venv/.logmill-install.json");
    assert_eq!(fixture.steps(), ["ensurepip", PIP]);
}

#[test]
fn nothing_is_installed_if_that_is_forbidden() {
    for entry in ENTRIES {
        let mut fixture = Fixture::new(entry);
        fixture.install = false;
        assert!(fixture.error().contains("LOGMILL_NO_INSTALL=1 forbids"));
        assert_eq!(fixture.all_calls(), "");

        fixture.install = true;
        fixture.build();
        fixture.install = false;
        fixture.write("pyproject.toml", &format!("{PYPROJECT}\n"));
        fixture.write("package.json", &format!("{PACKAGE_JSON}\n"));
        assert_eq!(fixture.steps(), [format!("build {entry}")]);
        assert!(fixture.notes.borrow().last().unwrap().contains("may be out of date"));
    }
}

#[test]
fn an_unsuitable_interpreter_is_named() {
    for (entry, tool, version, old, missing) in [
        ("app.py", "python3", "Python 3.9.6", "python3 is Python 3.9", "install Python 3.10"),
        ("app.ts", "node", "v16.20.0", "node is Node.js 16.20", "install Node.js"),
    ] {
        let fixture = Fixture::new(entry);
        fixture.write(&format!("../control/version-{tool}"), version);
        assert!(fixture.error().contains(old), "{}", fixture.error());
        fixture.remove(&format!("../tools/{tool}"));
        assert!(fixture.error().contains(missing), "{}", fixture.error());
    }
    let fixture = Fixture::new("app.py");
    fixture.write("../control/no-ensurepip", "");
    assert!(fixture.error().contains("apt-get install python3-venv"));
    assert!(!fixture.root.join(".venv").exists());
}

#[test]
fn a_newer_python_is_found_by_its_versioned_name() {
    let fixture = Fixture::new("app.py");
    fixture.write("../control/version-python3", "Python 3.9.6");
    fixture.add_tool("python3.12");
    assert_eq!(fixture.build(), "entry\none\n");
}
