//! An installed binary works without the checkout that it was built from.

use std::ffi::OsStr;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use logmill_tests::{Broker, CommandResult, caches, repository, require};

use crate::PROGRAM;

/// Runs a command under strace, and checks that neither it nor its child processes use a path in
/// the checkout, apart from the binary itself and the caches.
async fn run_without_checkout(dir: &Path, args: &[impl AsRef<OsStr>]) -> CommandResult {
    let trace = tempfile::NamedTempFile::new().unwrap();
    let mut wrapper = vec![require("strace").display().to_string()];
    wrapper.extend("-f --seccomp-bpf -qq -s 4096 -e trace=%file -o".split(' ').map(str::to_owned));
    wrapper.push(trace.path().display().to_string());
    let mut command = PROGRAM.wrapped(&wrapper);
    // The harness and Cargo add directories of the checkout to these.
    command.env("PATH", std::env::var_os("PATH").unwrap()).env_remove("LD_LIBRARY_PATH");
    command.env_remove("PWD").env_remove("OLDPWD");
    let cache = tempfile::tempdir().unwrap();
    caches::link_from(cache.path());
    command.env("XDG_CACHE_HOME", cache.path());
    // `languages.rs` installs the toolchains of the other languages.
    if args.iter().any(|arg| arg.as_ref() == "--lang") {
        command.env("LOGMILL_NO_INSTALL", "1");
    }
    let result = CommandResult::run(command.args(args).current_dir(dir), b"").await.ok();

    let calls = fs::read_to_string(trace.path()).unwrap();
    assert!(calls.contains("execve("), "strace recorded nothing: {result}");
    let binary = Path::new(PROGRAM.path()).canonicalize().unwrap();
    let allowed = [PROGRAM.path().into(), binary, caches::projects(), caches::code()];
    let calls = allowed.iter().fold(calls, |calls, path| calls.replace(path.to_str().unwrap(), ""));
    // Resolving a link to a cache visits its parent.
    let calls = calls.replace(&format!("{:?}", repository().join("target")), "");
    let checkout = format!("\"{}/", repository().display());
    let used: Vec<&str> = calls.lines().filter(|call| call.contains(&checkout)).take(10).collect();
    assert!(used.is_empty(), "{} used the checkout: {used:#?}", result.command);
    result
}

#[tokio::test]
#[ignore = "needs strace"]
async fn the_demo_needs_no_checkout() {
    let dir = tempfile::tempdir().unwrap();
    let result = run_without_checkout(dir.path(), &["demo"]).await;
    assert!(result.stdout.contains("3 dead letters were redriven"), "{result}");
    assert_eq!(dir.path().read_dir().unwrap().count(), 0, "the demo left files behind");
}

#[tokio::test]
async fn the_demo_needs_no_other_program_and_no_home_directory() {
    let empty = tempfile::tempdir().unwrap();
    let mut command = PROGRAM.command();
    command.env_clear().env("PATH", empty.path()).env("HOME", "/dev/null");
    let result = CommandResult::run(command.arg("demo").current_dir(&empty), b"").await.ok();
    assert!(result.stdout.contains("3 dead letters were redriven"), "{result}");
}

/// The demo suggests building the sources that it saves.
#[tokio::test]
#[ignore = "long"]
async fn long_running_the_saved_sources_of_the_demo_build() {
    let cache = tempfile::tempdir().unwrap();
    caches::link_from(cache.path());
    let run = async |args: &[&str]| {
        let mut command = PROGRAM.command();
        command.args(args).current_dir(&cache).env("XDG_CACHE_HOME", cache.path());
        CommandResult::run(&mut command, b"").await.ok()
    };
    let demo = run(&["demo"]).await;
    let (_, sources) =
        demo.stdout.lines().find_map(|line| line.split_once("logmill dev ")).unwrap();
    run(&["module", "build", sources]).await;
}

#[tokio::test]
#[ignore = "needs strace"]
async fn a_new_module_needs_no_checkout() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    for lang in ["rust", "python", "ts", "js"] {
        let name = format!("in-{lang}");
        run_without_checkout(dir, &["module", "new", name.as_str(), "--lang", lang]).await;
        assert!(dir.join(name).join("vendor/logmill/wit/module.wit").is_file());
    }
    run_without_checkout(dir, &["module", "build", "in-rust"]).await;
    run_without_checkout(dir, &["module", "test", "in-rust"]).await;

    let broker = Broker::start(PROGRAM).await;
    let data = broker.connection().data.as_ref().unwrap().to_str().unwrap();
    run_without_checkout(dir, &["module", "deploy", "in-rust", "--connect", data]).await;
    broker.running("in-rust").await;
}

#[tokio::test]
#[ignore = "long; needs strace"]
async fn long_running_the_module_benchmark_needs_no_checkout() {
    let dir = tempfile::tempdir().unwrap();
    let args = ["bench", "module", "--records", "100", "--size", "300"];
    run_without_checkout(dir.path(), &args).await;
}

/// The programs in `PATH` pretend that the user is root, and that only `apt-get` can install the target.
#[tokio::test]
async fn a_build_without_a_terminal_installs_no_system_packages() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let installed = dir.join("installed");
    let apt_get = format!("[ \"$1\" = --version ] || : >{installed:?}");
    for (program, script) in [("rustc", "exit 1"), ("id", "echo 0"), ("apt-get", &apt_get)] {
        let path = dir.join(program);
        fs::write(&path, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    fs::write(dir.join("Cargo.toml"), "[package]\nname = 'module'").unwrap();

    let mut command = PROGRAM.command();
    command.args(["module", "build"]).arg(dir).env("PATH", dir).env("XDG_CACHE_HOME", dir);
    CommandResult::run(&mut command, b"").await.rejected(1, "apt-get install rustc-web");
    assert!(!installed.exists(), "apt-get was run");
}
