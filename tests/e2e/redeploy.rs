//! Redeploying changes only the given settings.

use std::path::Path;

use logmill_client::{DeploymentStatus, SettingChange, World};
use logmill_tests::{Broker, guest};

use crate::PROGRAM;

const SCRIPTED: &str = "scripted";

fn change(setting: &str, before: Option<&str>, after: Option<&str>) -> SettingChange {
    let text = |value: Option<&str>| value.map(str::to_owned);
    SettingChange { setting: setting.to_owned(), before: text(before), after: text(after) }
}

/// The module's configuration, as shown by `module describe`.
async fn config(broker: &Broker) -> Vec<String> {
    let settings = broker.describe("c").await.settings;
    settings.config.iter().map(|(name, value)| format!("{name}={value}")).collect()
}

#[tokio::test]
async fn a_deploy_changes_only_the_given_settings() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let deploy = async |flags: &str| broker.deploy("c", World::Consumer, &component, flags).await;
    let first = deploy("--on in --out out --config tag=eu --config region=north").await;
    assert_eq!((first.previous_version, first.changed), (None, vec![]));
    let second = deploy("--config tag=us --max-attempts 3").await;
    assert_eq!((second.version, second.previous_version), (2, Some(1)));
    let changed = [
        change("config.tag", Some("eu"), Some("us")),
        change("max_attempts", Some("5"), Some("3")),
        change("retry_for_ms", Some("3600000"), Some("0")),
    ];
    assert_eq!(second.changed, changed);
    assert_eq!(config(&broker).await, ["tag=us", "region=north"]);
    let third = deploy("--remove-config region --config new=1").await;
    let changed =
        [change("config.new", None, Some("1")), change("config.region", Some("north"), None)];
    assert_eq!(third.changed, changed);
    assert_eq!(config(&broker).await, ["tag=us", "new=1"]);
    let unknown =
        broker.try_deploy("c", World::Consumer, &component, "--remove-config region").await;
    unknown.rejected(1, "cannot unset region: its config has tag, new");
    // The list of topics is always complete.
    let fourth = deploy("--on other --out a --out b=out --yes").await;
    let names: Vec<&str> = fourth.changed.iter().map(|changed| changed.setting.as_str()).collect();
    assert_eq!(names, ["on", "out"]);
    let settings = broker.describe("c").await.settings;
    assert_eq!((settings.on.len(), settings.out.len(), settings.config.len()), (1, 2, 2));
}

/// Deploys a project whose file has this configuration.
async fn deploy_file(broker: &Broker, component: &Path, config: &str, flags: &[&str]) -> String {
    let dir = tempfile::tempdir().unwrap();
    let text = format!(
        "name = \"c\"\nworld = \"consumer\"\ncomponent = {component:?}\n[deploy]\non = [\"in\"]\n{config}"
    );
    std::fs::write(dir.path().join("logmill.toml"), text).unwrap();
    let mut args = vec!["module", "deploy", dir.path().to_str().unwrap()];
    args.extend(flags);
    broker.logmill(&args).await.ok().stdout
}

#[tokio::test]
async fn the_project_file_has_the_whole_config_and_flags_change_single_values() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    deploy_file(&broker, &component, "[deploy.config]\ntag = \"eu\"\nregion = \"north\"", &[])
        .await;
    let report = deploy_file(&broker, &component, "[deploy.config]\ntag = \"us\"", &[]).await;
    assert!(report.contains("config.region: north -> (none)"), "{report}");
    assert_eq!(config(&broker).await, ["tag=us"]);
    let flags = ["--config", "region=south", "--remove-config", "tag"];
    deploy_file(&broker, &component, "[deploy.config]\ntag = \"us\"", &flags).await;
    assert_eq!(config(&broker).await, ["region=south"]);
    // Removing the table removes the config.
    deploy_file(&broker, &component, "", &[]).await;
    assert!(config(&broker).await.is_empty());
    // From then on, the file leaves the config to the flags.
    deploy_file(&broker, &component, "", &["--config", "region=south"]).await;
    let report = deploy_file(&broker, &component, "", &[]).await;
    assert!(report.starts_with("nothing changed: c version 5"), "{report}");
    assert_eq!(config(&broker).await, ["region=south"]);
}

#[tokio::test]
async fn an_identical_deploy_creates_no_version_and_does_not_resume() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 2).await;
    let deploy = async |flags: &str| broker.deploy("c", World::Consumer, &component, flags).await;
    let flags = "--on in --out out --config tag=eu";
    let first = deploy(flags).await;
    broker.running("c").await;
    for same in [flags, "", "--config tag=eu", "--max-attempts 5 --retry-for 1h"] {
        let again = deploy(same).await;
        assert_eq!((again.version, again.previous_version), (1, Some(1)), "{same}");
        assert_eq!((again.changed, &again.start), (vec![], &first.start), "{same}");
    }
    broker.run("module pause c").await.ok();
    assert_eq!(deploy(flags).await.changed, []);
    assert_eq!(broker.describe("c").await.state, DeploymentStatus::Paused);
    broker.run("module resume c").await.ok();
    let paused = deploy("--paused").await;
    assert_eq!(paused.changed, [change("state", Some("running"), Some("paused"))]);
    let described = broker.describe("c").await;
    assert_eq!((described.state, described.active_version), (DeploymentStatus::Paused, 1));
    // A new version also resumes the deployment.
    let second = deploy("--config tag=us").await;
    assert_eq!((second.version, second.changed.len()), (2, 2));
    broker.running("c").await;
}

#[tokio::test]
async fn a_rollback_recreates_deleted_output_and_dead_letter_topics() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 2).await;
    let deploy = async |flags: &str| broker.deploy("c", World::Consumer, &component, flags).await;
    deploy("--on in --out old --dlq old.dead").await;
    deploy("--out new --dlq new.dead").await;
    broker.run("topic delete old --yes").await.ok();
    broker.run("topic delete old.dead --yes").await.ok();
    broker.run("module rollback c").await.ok();
    let admin = broker.admin().await;
    for (topic, partitions) in [("old", 2), ("old.dead", 1)] {
        let described = admin.topic(topic.parse().unwrap()).await.unwrap();
        assert_eq!(described.partitions.len(), partitions, "{topic}");
    }
}
