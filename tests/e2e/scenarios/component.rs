//! The conformance module of a language, built and compiled once, and its deployments.

use std::path::PathBuf;

use logmill_engine::ModuleTest;
use logmill_tests::manual_clock::ManualClock;
use logmill_tests::{Broker, CommandResult, Setup, repository};
use serde::Deserialize;
use serde_json::Value;
use tempfile::TempDir;

use super::scenario::Scenario;
use crate::PROGRAM;

#[derive(Deserialize)]
pub(super) struct Component {
    /// Its project.
    #[serde(skip)]
    pub(super) dir: PathBuf,
    pub(super) path: PathBuf,
}

/// A new broker with the deployment `conformance`, at the time at which a module test starts.
pub(super) struct Deployment {
    pub(super) broker: Broker,
    pub(super) clock: ManualClock,
}

impl Component {
    pub(super) async fn build(language: &str) -> Self {
        let dir = repository().join("tests/scenarios").join(language);
        let built = PROGRAM.run(&["module", "build", dir.to_str().unwrap(), "-o", "json"]).await;
        Self { dir, ..built.ok().json_line() }
    }

    /// Creates a project with these settings of `[deploy]`.
    pub(super) fn project(&self, settings: &Value) -> TempDir {
        let project = tempfile::tempdir().unwrap();
        let text = format!(
            "name = 'conformance'\ncomponent = {:?}\ndeploy = {}\ntest.file = 'test.ndjson'\nexpect.file = 'expected.ndjson'\n",
            self.path,
            inline_toml(settings)
        );
        std::fs::write(project.path().join("logmill.toml"), text).unwrap();
        project
    }

    /// Returns the results of `module test`, as the text of their file.
    pub(super) async fn module_test(&self, scenario: &Scenario) -> String {
        let project = self.project(&scenario.settings);
        let dir = project.path();
        std::fs::copy(scenario.dir.join("test.ndjson"), dir.join("test.ndjson")).unwrap();
        let mut command = PROGRAM.command();
        command.args(["module", "test", "--update"]).arg(dir);
        CommandResult::run(&mut command, b"").await.ok();
        std::fs::read_to_string(dir.join("expected.ndjson")).unwrap()
    }
}

impl Deployment {
    pub(super) async fn start(component: &Component, settings: &Value) -> Self {
        let clock = ManualClock::at(ModuleTest::START);
        let setup = Setup { variables: vec![clock.variable()], ..Setup::default() };
        let broker = Broker::start_with(PROGRAM, setup).await;
        let project = component.project(settings);
        broker.logmill(&["module", "deploy", project.path().to_str().unwrap()]).await.ok();
        broker.running("conformance").await;
        Self { broker, clock }
    }
}

/// Apart from objects, the settings have the same syntax in JSON and TOML.
fn inline_toml(value: &Value) -> String {
    let Some(fields) = value.as_object() else { return value.to_string() };
    let fields = fields.iter().map(|(name, value)| format!("{name:?} = {}", inline_toml(value)));
    format!("{{ {} }}", fields.collect::<Vec<_>>().join(", "))
}
