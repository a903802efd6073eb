//! The broker's use of the operating system.

use std::fs;

use logmill_client::World;
use logmill_tests::{Broker, PORTABLE_PROGRAM_NAME, Program, Setup, guest};

use crate::PROGRAM;

#[tokio::test]
async fn a_broker_on_the_portable_fallbacks_runs_a_module_and_recovers() {
    // A hard link must be on the file system of its target.
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let link = dir.path().join(PORTABLE_PROGRAM_NAME);
    fs::hard_link(PROGRAM.path(), &link).unwrap();
    let program = Program::new(link.display().to_string().leak());

    // With an empty cache, the compiler process runs too.
    let component = guest("scripted").await;
    let broker =
        Broker::start_with(program, Setup { has_own_code_cache: true, ..Setup::default() }).await;
    broker.create_topic("in", 1).await;
    broker.create_topic("out", 1).await;
    broker.deploy("c", World::Consumer, &component, "--on in --out out --from earliest").await;
    broker.produce("in", &["0 done"]).await;
    broker.settled("c").await;
    let data = broker.kill().await;
    assert!(!data.path().join("board").exists(), "without a boot ID, there is no in-flight file");

    let broker = Broker::start_on(program, &data).await;
    broker.produce("in", &["1 done"]).await;
    broker.settled("c").await;
    assert_eq!(broker.values("out").await, ["0 done", "1 done"]);
}

#[tokio::test]
async fn a_broker_raises_its_open_file_limit_to_the_hard_limit() {
    let script = r#"ulimit -Sn 256 && ulimit -Hn 1000 && exec "$0" "$@""#;
    let wrapper = ["sh", "-c", script].map(str::to_owned).to_vec();
    let broker = Broker::start_with(PROGRAM, Setup { wrapper, ..Setup::default() }).await;
    let limits = fs::read_to_string(format!("/proc/{}/limits", broker.id())).unwrap();
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
    assert_eq!(line.split_whitespace().collect::<Vec<_>>(), ["1000", "1000", "files"]);
}
