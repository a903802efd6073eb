//! Runs the operator's guides verbatim, in a temporary root, on free ports and without systemd.
//! Also checks the deployment files in `broker/deploy`.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use logmill_client::World;
use logmill_tests::{Broker, CommandResult, DataDir, Setup, guest, repository, require, until};

use crate::PROGRAM;

/// Stubs for commands that would change this machine or start the broker. A reload runs the unit's
/// `ExecReload`.
const STUBS: [(&str, &str); 5] = [
    ("useradd", ""),
    ("chown", ""),
    ("docker", ""),
    (
        "systemctl",
        r#"[ "$1" != reload ] || eval "$(sed -n 's|^ExecReload=/bin/||p' etc/systemd/system/logmill.service)""#,
    ),
    ("logmill", r#"exec "$PROGRAM" "$@""#),
];
const START: &str = "systemctl enable --now logmill\n";
/// The arguments that systemd and the container pass to `logmill`.
const SERVE: [&str; 3] = ["serve", "--config", "/etc/logmill/broker.toml"];

/// A file of `broker/deploy`.
fn file(name: &str) -> String {
    fs::read_to_string(repository().join("broker/deploy").join(name)).unwrap()
}

/// The blocks of shell commands of a page in `broker/docs/operations`, in order.
fn blocks(name: &str) -> Vec<String> {
    let page = fs::read_to_string(repository().join("broker/docs/operations").join(name)).unwrap();
    let blocks = page.split("\n```sh\n").skip(1);
    blocks.map(|block| format!("{}\n", block.split_once("\n```").unwrap().0)).collect()
}

/// Runs a script in this directory, with the stubs on its `PATH`.
async fn sh(root: &Path, script: &str, broker: Option<&Broker>) -> CommandResult {
    let mut sh = PROGRAM.wrapped(&["sh", "-ec", script, "sh"].map(str::to_owned));
    let path = format!("{}:{}", root.join("bin").display(), std::env::var("PATH").unwrap());
    sh.current_dir(root).env("PATH", path).env("PROGRAM", PROGRAM.path());
    sh.env("MAINPID", broker.map(|broker| broker.id().to_string()).unwrap_or_default());
    CommandResult::run(&mut sh, b"").await.ok()
}

#[tokio::test]
#[ignore = "needs openssl and curl"]
async fn the_operators_guide_sets_up_a_broker_on_the_network() {
    require("openssl");
    require("curl");
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::new();
    let root = dir.path();
    for dir in ["bin", "etc/systemd/system", "usr/local/bin"] {
        fs::create_dir_all(root.join(dir)).unwrap();
    }
    for (name, body) in STUBS {
        let path = root.join("bin").join(name);
        fs::write(&path, format!("#!/bin/sh\n{body}\n")).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
    }
    let script =
        blocks("production.md").concat() + &blocks("backup.md")[0] + &blocks("upgrade.md")[0];
    let data_path = data.path().to_str().unwrap();
    let root_path = root.to_str().unwrap();
    let script = script
        .replace("/var/lib/logmill-backup", &format!("{root_path}/backup"))
        .replace("/var/lib/logmill", data_path)
        .replace("/usr/local/", &format!("{root_path}/usr/local/"))
        .replace("/etc/", &format!("{root_path}/etc/"))
        .replace("target/release/logmill", PROGRAM.path())
        .replace("broker/deploy", repository().join("broker/deploy").to_str().unwrap())
        .replace("broker.example.com", "localhost");
    let (before, after) = script.split_once(START).unwrap();
    sh(root, &format!("{before}{START}"), None).await;

    let settings = fs::read_to_string(root.join("etc/logmill/broker.toml")).unwrap();
    // Without its public addresses, the broker uses free ports.
    let settings: String =
        settings.split_inclusive('\n').filter(|line| !line.contains("\"0.0.0.0:")).collect();
    let config = Some(settings.replace("/etc/", &format!("{root_path}/etc/")));
    let broker = Broker::start_with(PROGRAM, Setup { config, ..Setup::on(&data) }).await;
    let port = |address: &str| format!("localhost:{}", address.rsplit_once(':').unwrap().1);
    let connection = broker.connection();
    let after = after
        .replace("localhost:7460", &port(&connection.address))
        .replace("localhost:7461", &port(connection.http.as_ref().unwrap()));
    let result = sh(root, &after, Some(&broker)).await;
    for shown in ["hello", "ready", "orders", "backed up"] {
        assert!(result.stdout.contains(shown), "{shown} is not in {result}");
    }
    until("the broker has the new certificate", async || {
        broker.stderr().contains("certificate and tokens reloaded").then_some(())
    })
    .await;
    // Tokens can be created only once, so their commands join only the second run.
    let again =
        after.replace("logmill topic create orders\n", "") + &blocks("access-control.md").concat();
    sh(root, &again, Some(&broker)).await;
}

#[test]
#[ignore = "needs systemd-analyze"]
fn systemd_accepts_the_unit() {
    let unit = file("logmill.service");
    let command = format!("\nExecStart=/usr/local/bin/logmill {}\n", SERVE.join(" "));
    assert!(unit.contains(&command), "missing line:{command}");
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("logmill.service");
    fs::write(&path, unit.replace("/usr/local/bin/logmill", PROGRAM.path())).unwrap();
    let output =
        Command::new(require("systemd-analyze")).arg("verify").arg(&path).output().unwrap();
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
}

/// Expands a systemd system call set into strace's syntax, which ignores calls that this machine
/// lacks.
fn system_calls(set: &str) -> Vec<String> {
    let output =
        Command::new(require("systemd-analyze")).args(["syscall-filter", set]).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    let names = text.lines().skip(1).map(str::trim);
    let names = names.filter(|name| !name.is_empty() && !name.starts_with('#'));
    let calls = names.flat_map(|name| match name.starts_with('@') {
        true => system_calls(name),
        false => vec![format!("?{name}")],
    });
    calls.collect()
}

#[tokio::test]
#[ignore = "needs strace and systemd-analyze"]
async fn a_broker_needs_no_system_call_that_the_unit_forbids() {
    let unit = file("logmill.service");
    let set = unit.lines().find_map(|line| line.strip_prefix("SystemCallFilter=")).unwrap();
    require("strace");
    let allowed = system_calls(set);
    let dir = tempfile::tempdir().unwrap();
    let trace = dir.path().join("trace");
    let wrapper = ["strace", "-f", "--seccomp-bpf", "-qqq", "-e", "signal=none", "-o"];
    let mut wrapper = wrapper.map(str::to_owned).to_vec();
    let forbidden = format!("trace=!{}", allowed.join(","));
    wrapper.extend([trace.to_str().unwrap().to_owned(), "-e".to_owned(), forbidden]);
    let broker = Broker::start_with(
        PROGRAM,
        Setup { wrapper, has_own_code_cache: true, ..Setup::default() },
    )
    .await;
    let component = guest("scripted").await;
    broker.deploy("m", World::Consumer, &component, "--on in --out out --from earliest").await;
    broker.run("produce in done").await.ok();
    broker.settled("m").await;
    let backup = dir.path().join("backup");
    broker.logmill(&["backup", backup.to_str().unwrap()]).await.ok();
    drop(broker);
    assert_eq!(fs::read_to_string(trace).unwrap(), "", "these calls fail under systemd");
}

#[tokio::test]
async fn the_dockerfile_health_check_works() {
    let dockerfile = file("Dockerfile");
    let check = dockerfile.split("\nHEALTHCHECK ").nth(1).unwrap();
    let check = check.split("CMD ").nth(1).unwrap().lines().next().unwrap();
    let broker = Broker::start(PROGRAM).await;
    let (_, port) = broker.connection().http.as_ref().unwrap().rsplit_once(':').unwrap();
    let command: Vec<String> = serde_json::from_str(&check.replace("7461", port)).unwrap();
    let is_healthy =
        || Command::new(&command[0]).args(&command[1..]).output().unwrap().status.success();
    assert!(is_healthy());
    broker.terminate().await;
    assert!(!is_healthy());
}

#[test]
fn the_dockerfile_matches_the_repository() {
    let dockerfile = file("Dockerfile");
    let manifest = fs::read_to_string(repository().join("Cargo.toml")).unwrap();
    let version = manifest.lines().find_map(|line| line.strip_prefix("rust-version = "));
    let compiler = format!("\nFROM rust:{}-", version.unwrap().trim_matches('"'));
    assert!(dockerfile.contains(&compiler), "missing line:{compiler}");
    let command = format!("\nCMD {}\n", serde_json::to_string(&SERVE).unwrap().replace(',', ", "));
    assert!(dockerfile.contains(&command), "missing line:{command}");
    let build = " cargo build --release --locked --bin logmill &&";
    assert!(dockerfile.contains(build), "the image must ship the default features, which CI tests");
    let copied = dockerfile.lines().filter_map(|line| line.strip_prefix("COPY "));
    for copied in copied.filter(|args| !args.starts_with("--from")) {
        let (source, _) = copied.split_once(' ').unwrap();
        assert!(repository().join(source).exists(), "{source} does not exist");
    }
}
