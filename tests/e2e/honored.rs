//! Input is honored or rejected, never ignored.

use logmill_tests::{Broker, CommandResult, guest};

use crate::PROGRAM;

/// Deploys `m` from a project file that ends with `settings`.
async fn deploy(broker: &Broker, settings: &str, flags: &str) -> CommandResult {
    let project = tempfile::tempdir().unwrap();
    let text = format!("name = 'm'\ncomponent = {:?}\n{settings}", guest("stateful").await);
    std::fs::write(project.path().join("logmill.toml"), text).unwrap();
    broker.run(&format!("module deploy {} {flags}", project.path().display())).await
}

#[tokio::test]
async fn a_setting_that_is_removed_from_the_project_file_returns_to_its_default() {
    let broker = Broker::start(PROGRAM).await;
    let minimal = "[deploy]\non = ['in']\n";
    deploy(&broker, minimal, "--max-parked 7").await.ok();
    let expected = broker.describe("m").await;
    let more =
        "allow_http = ['example.com']\nout = ['out']\nmax_state = '1MiB'\nconfig = { a = 1 }";
    deploy(&broker, &format!("{minimal}{more}"), "").await.ok();
    for _ in 0..2 {
        deploy(&broker, minimal, "").await.ok();
        let actual = broker.describe("m").await;
        assert_eq!((&actual.settings, actual.limits), (&expected.settings, expected.limits));
        broker.run("module rollback m --to 2").await.ok();
    }
}

#[tokio::test]
async fn the_setup_of_a_project_is_run_or_skipped_explicitly() {
    let broker = Broker::start(PROGRAM).await;
    let settings = "setup = ['topic create extra']\n[deploy]\non = ['in']";
    deploy(&broker, settings, "").await.refused(2, "`setup`");
    for (flag, exists) in [("--skip-setup", false), ("--run-setup", true)] {
        deploy(&broker, settings, flag).await.ok();
        assert_eq!(broker.has_topic("extra").await, exists);
    }
}
