//! Builds real projects like those of `logmill module new`: outside the repository, with the SDK
//! included, in the shared target directory.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use logmill_build::project::{Module, Source};
use logmill_build::{DeploymentPatch, Error, Options, World, build, build_module};

const CONSUMER: &str = r#"
use logmill_module::prelude::*;

struct Copy;

impl Consumer for Copy {
    fn init(_config: &Config) -> Result<Self> {
        Ok(Self)
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        let text = message.text()?;
        Ok(Verdict::done([Output::new().value(text)]))
    }
}

logmill_module::consumer!(Copy);
"#;

const ROUTER: &str = r#"
struct Dice;

impl Router for Dice {
    fn init(_config: &Config) -> Result<Self> {
        Ok(Self)
    }

    fn route(&mut self, _message: Message) -> Result<Vec<Output>> {
        Ok(vec![Output::to(if random::number() % 2 == 0 { "even" } else { "odd" })])
    }
}

logmill_module::router!(Dice);
"#;

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn options() -> Options<'static> {
    let target_dir = Some(repository().join("target/projects"));
    Options { target_dir, may_install: &crate::announce_installation, ..Options::default() }
}

/// Creates a project with this library in its own directory. It uses the repository's lock file, so
/// that no other versions are downloaded.
fn project(name: &str, library: &str, manifest: &str) -> PathBuf {
    project_in(name, name, library, manifest)
}

fn project_in(dir: &str, name: &str, library: &str, manifest: &str) -> PathBuf {
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(dir);
    // Only the crate's own directory, like its package.
    copy_dir(&repository().join("sdk/module"), &dir.join("vendor/logmill/sdk/module"));
    fs::create_dir_all(dir.join("src")).unwrap();
    fs::write(dir.join("src/lib.rs"), library).unwrap();
    fs::copy(repository().join("Cargo.lock"), dir.join("Cargo.lock")).unwrap();
    let manifest = format!(
        "[package]\nname = \"{name}\"\nedition = \"2024\"\n{manifest}\n\
         [dependencies]\nlogmill-module = {{ path = \"vendor/logmill/sdk/module\" }}\n[workspace]\n"
    );
    fs::write(dir.join("Cargo.toml"), manifest).unwrap();
    dir
}

/// Copies a directory, following symbolic links.
fn copy_dir(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let copy = to.join(entry.file_name());
        if entry.path().is_dir() {
            copy_dir(&entry.path(), &copy);
        } else {
            fs::copy(entry.path(), copy).unwrap();
        }
    }
}

const CDYLIB: &str = "[lib]\ncrate-type = [\"cdylib\"]";

fn imports(component: &Path) -> Vec<String> {
    let bytes = fs::read(component).unwrap();
    let decoded = wit_component::decode(&bytes).unwrap();
    let wit_component::DecodedWasm::Component(resolve, world) = decoded else {
        unreachable!("a component was built")
    };
    let imports = resolve.worlds[world].imports.keys();
    imports.map(|key| resolve.name_world_key(key)).collect()
}

#[test]
fn a_component_imports_only_what_it_calls() {
    let dir = project("test-consumer", CONSUMER, CDYLIB);
    let built = build(&dir, &options()).unwrap();
    assert_eq!(built.worlds, [World::Consumer]);
    assert_eq!(built.bytes, fs::metadata(&built.path).unwrap().len());
    assert!(built.bytes < 64 * 1024, "{} bytes", built.bytes);
    assert_eq!(built.digest.len(), 64);
    let imports = imports(&built.path);
    let allowed = [
        "logmill:module/types@1.0.0",
        "logmill:module/host@1.0.0",
        "logmill:batch/batch-source@0.1.0",
    ];
    assert!(imports.iter().all(|import| allowed.contains(&import.as_str())), "{imports:?}");

    let again = build(&dir, &options()).unwrap();
    assert_eq!(again, built, "the same sources make the same bytes");
}

#[test]
fn one_component_may_be_a_consumer_and_a_router() {
    let dir = project("test-both", &format!("{CONSUMER}{ROUTER}"), CDYLIB);
    let built = build(&dir, &options()).unwrap();
    assert_eq!(built.worlds, [World::Consumer, World::Router]);
    assert!(imports(&built.path).contains(&"logmill:module/host@1.0.0".to_owned()));
}

#[test]
fn a_failed_build_shows_cargos_errors() {
    let dir = project("test-broken", "pub fn broken() -> u8 { \"text\" }", CDYLIB);
    let error = build(&dir, &options()).unwrap_err();
    assert!(matches!(error, Error::Compile { .. }), "{error}");
    let text = error.to_string();
    assert!(text.contains("mismatched types") && text.contains("src/lib.rs:1:"), "{text}");
    assert!(!text.contains("Compiling"), "{text}");
}

#[test]
#[ignore = "long"]
fn long_running_the_crate_types_of_a_library_do_not_affect_its_optimization() {
    let manifests = [CDYLIB, "[lib]\ncrate-type = [\"cdylib\", \"rlib\"]", ""];
    let sizes = manifests.map(|manifest| {
        let dir = project("test-crate-types", CONSUMER, manifest);
        build(&dir, &options()).unwrap().bytes
    });
    assert_eq!(sizes, [sizes[0]; 3]);
}

#[test]
fn a_library_without_exports_is_an_error() {
    let dir = project("test-program", "fn main() {}", "");
    fs::rename(dir.join("src/lib.rs"), dir.join("src/main.rs")).unwrap();
    let error = build(&dir, &options()).unwrap_err();
    assert!(error.to_string().contains("builds no cdylib"), "{error}");

    for (name, library) in [
        ("test-silent", "//! Exports nothing."),
        ("test-unexported", "pub use logmill_module::prelude::*;"),
    ] {
        let dir = project(name, library, CDYLIB);
        let error = build(&dir, &options()).unwrap_err();
        assert!(error.to_string().contains("exports no consumer, router or filter"), "{error}");
    }
}

fn module(dir: &Path, world: World, source: Source) -> Module {
    Module {
        shard_offset: None,
        has_project_file: false,
        name: "test".to_owned(),
        world: Some(world),
        dir: dir.to_owned(),
        source,
        deploy: DeploymentPatch::default(),
        paused: false,
        expect: None,
    }
}

#[test]
fn a_build_command_may_create_the_component() {
    let dir = project("test-command", CONSUMER, CDYLIB);
    let created = build(&dir, &options()).unwrap();
    let component = dir.join("created.wasm");
    let command = format!("cp {} created.wasm", created.path.display());
    let source = Source::Command { command, component: component.clone() };
    let built = build_module(&module(&dir, World::Consumer, source), &options()).unwrap();
    assert_eq!((built.path, built.digest), (component.clone(), created.digest));

    let source = Source::Component(component.clone());
    let error = build_module(&module(&dir, World::Router, source), &options()).unwrap_err();
    let text = error.to_string();
    assert!(
        text.contains("is a router in logmill.toml, but its component exports consumer"),
        "{text}"
    );

    let source = Source::Command { command: "echo lost >&2; exit 1".to_owned(), component };
    let error = build_module(&module(&dir, World::Consumer, source), &options()).unwrap_err();
    assert!(error.to_string().contains("failed; output:\nlost"), "{error}");
}

/// Writes a file that is older than any build.
fn write_old(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
    fs::File::options()
        .write(true)
        .open(path)
        .unwrap()
        .set_modified(SystemTime::UNIX_EPOCH)
        .unwrap();
}

/// A copy of a project, as `cp -a` or a worktree creates it, with old files. The project has its
/// own dependency, and its output shows where both are from.
fn copy(dir: &str, word: &str) -> PathBuf {
    let library = CONSUMER.replace(
        "Ok(Verdict::done([Output::new().value(text)]))",
        &format!("Ok(Verdict::drop(format!(\"{{text}} library-{word} {{}}\", words::WORD)))"),
    );
    assert_ne!(library, CONSUMER);
    let manifest = format!("{CDYLIB}\n[dependencies.words]\npath = \"words\"");
    let dir = project_in(dir, "test-copied", &library, &manifest);
    write_old(&dir.join("src/lib.rs"), &library);
    let manifest = "[package]\nname = \"words\"\nedition = \"2024\"\n";
    write_old(&dir.join("words/Cargo.toml"), manifest);
    write_word(&dir, word);
    dir
}

fn write_word(dir: &Path, word: &str) {
    let library = format!("pub const WORD: &str = \"dependency-{word}\";");
    write_old(&dir.join("words/src/lib.rs"), &library);
}

/// Builds a copy, and returns which of these words its component contains.
fn words_of(dir: &Path) -> Vec<String> {
    let component = fs::read(build(dir, &options()).unwrap().path).unwrap();
    let has = |word: &String| component.windows(word.len()).any(|part| part == word.as_bytes());
    let words = ["one", "two", "six"];
    let words =
        words.iter().flat_map(|word| [format!("library-{word}"), format!("dependency-{word}")]);
    words.filter(has).collect()
}

#[test]
#[ignore = "long"]
fn long_running_a_component_is_built_from_its_own_directory() {
    let one = copy("test-copy-1", "one");
    let two = copy("test-copy-2", "two");
    for _ in 0..2 {
        assert_eq!(words_of(&one), ["library-one", "dependency-one"]);
        assert_eq!(words_of(&two), ["library-two", "dependency-two"]);
    }
    // Replace a file by an older one of the same size.
    write_word(&two, "six");
    assert_eq!(words_of(&two), ["library-two", "dependency-six"]);
}
