//! Valid and invalid project files.

use logmill_model::{OutputGrant, Unrouted};

use super::*;

mod errors;
mod export;
mod resources;
mod schema;

/// The value of the variable `SECRET`.
const SECRET: &str = "hunter/2";

/// A file with every key, each with another value than its default.
const EVERYTHING: &str = include_str!("tests/everything.toml");

fn declare(text: &str, environment: &str) -> Result<Declarations, Error> {
    let variables = |name: &str| {
        let all = [("N", "8"), ("YES", "true"), ("REGION", "eu"), ("SECRET", SECRET)];
        all.into_iter().find(|(known, _)| *known == name).map(|(_, value)| value.to_owned())
    };
    Declarations::parse(text, Path::new("/p"), environment, &variables)
}

fn declared(text: &str) -> Declarations {
    declare(text, DEFAULT_ENVIRONMENT).unwrap()
}

fn parse(text: &str) -> Project {
    Project::new(Path::new("/p"), &declared(text))
}

const TRIAGE: &str = r#"
name = "triage"
world = "consumer"
input = { file = "input.ndjson", topic = "github.events", key = "/a/b", value = "/payload", headers = { event = "/event" }, idempotency-key = "/delivery" }
test = { file = "test.ndjson" }
[deploy]
on = ["github.events"]
out = ["issues=issues.opened", "alerts"]
from = "earliest"
max_attempts = 3
order = "key"
max_parked = 7
backoff = "fixed:1s"
dlq = "lost"
idempotency = "header:delivery"
allow_http = ["api.example.com"]
secrets = { token = "env:TOKEN" }
idempotency_window = "48h"
memory = "64MiB"
deadline = "250ms"
paused = true
[deploy.config]
team = "core"
limit = 20
strict = true
[expect]
file = "expected.ndjson"
"#;

#[test]
fn a_file_may_describe_a_single_module() {
    let project = parse(TRIAGE);
    let module = Module {
        shard_offset: None,
        has_project_file: true,
        name: "triage".into(),
        world: Some(World::Consumer),
        dir: "/p".into(),
        source: Source::Cargo,
        deploy: DeploymentPatch {
            max_state_bytes: None,
            on: Some(vec!["github.events".parse().unwrap()]),
            out: Some(vec![
                OutputGrant {
                    alias: Some("issues".into()),
                    topic: "issues.opened".parse().unwrap(),
                },
                OutputGrant { alias: None, topic: "alerts".parse().unwrap() },
            ]),
            config: Some(vec![
                ("limit".into(), "20".into()),
                ("strict".into(), "true".into()),
                ("team".into(), "core".into()),
            ]),
            from: Some("earliest".parse().unwrap()),
            max_attempts: Some(3),
            order: Some("key".parse().unwrap()),
            max_parked: Some(7),
            backoff: Some("fixed:1s".parse().unwrap()),
            dlq: Some("lost".parse().unwrap()),
            idempotency: Some("header:delivery".parse().unwrap()),
            idempotency_window_ms: Some(48 * 3_600_000),
            allow_http: Some(vec!["api.example.com".into()]),
            allow_private: None,
            secrets: Some(vec![("token".into(), "env:TOKEN".into())]),
            unrouted: None,
            memory_bytes: Some(64 << 20),
            deadline_ms: Some(250),
            ..DeploymentPatch::default()
        },
        paused: true,
        expect: Some("/p/expected.ndjson".into()),
    };
    assert_eq!(project.modules, [module]);
    assert_eq!(project.test, Some("/p/test.ndjson".into()));
    assert_eq!(
        project.input,
        Some(Input {
            file: "/p/input.ndjson".into(),
            topic: "github.events".into(),
            format: None,
            delimiter: None,
            key: Some("/a/b".into()),
            value: Some("/payload".into()),
            headers: [("event".into(), "/event".into())].into(),
            idempotency_key: Some("/delivery".into()),
        })
    );
}

#[test]
fn missing_settings_are_none() {
    let project = parse("name = \"a\"");
    assert_eq!(project.input, None);
    let module = &project.modules[0];
    assert_eq!((module.world, &module.deploy), (None, &DeploymentPatch::default()));
}

#[test]
fn a_file_may_describe_several_modules() {
    let project = parse(
        r#"
[[module]]
name = "route"
world = "router"
path = "router"
[module.deploy]
on = ["a"]
unrouted = "refuse"
[[module]]
name = "triage"
path = "consumer"
[module.deploy.config]
team = "core"
[module.expect]
file = "expected.ndjson"
"#,
    );
    let [route, triage] = &project.modules[..] else { unreachable!("two modules are written") };
    assert_eq!((route.world, &*route.dir), (Some(World::Router), Path::new("/p/router")));
    assert_eq!(route.deploy.unrouted, Some(Unrouted::Refuse));
    assert_eq!(triage.deploy.config, Some(vec![("team".into(), "core".into())]));
    assert_eq!(triage.expect.as_deref(), Some(Path::new("/p/expected.ndjson")));
}

#[test]
fn a_component_may_come_from_elsewhere() {
    for (text, source) in [
        ("entry = \"app.py:A\"", Source::Entry("app.py:A".parse().unwrap())),
        ("component = \"a.wasm\"", Source::Component("/p/a.wasm".into())),
        (
            "build = \"make it\"\ncomponent = \"a.wasm\"",
            Source::Command { command: "make it".into(), component: "/p/a.wasm".into() },
        ),
    ] {
        assert_eq!(parse(&format!("name = \"a\"\n{text}")).modules[0].source, source);
    }
}

#[test]
fn errors_name_the_missing_or_bad_file() {
    let dir = tempfile::tempdir().unwrap();
    let error = Project::load(dir.path()).unwrap_err();
    assert!(matches!(error, Error::NoProjectFile { .. }), "{error}");
    std::fs::write(dir.path().join(FILE), "name = 1").unwrap();
    let error = Project::load(dir.path()).unwrap_err().to_string();
    assert!(error.contains("logmill.toml:1:8: "), "{error}");
}

#[test]
fn loading_the_modules_needs_no_variables_of_other_resources() {
    let dir = tempfile::tempdir().unwrap();
    let text = r#"
project = "${LOGMILL_UNSET}"
name = "m"
[[topic]]
name = "t"
partitions = "${LOGMILL_UNSET}"
[env.prod.module.m.deploy]
memory = "${LOGMILL_UNSET}"
"#;
    std::fs::write(dir.path().join(FILE), text).unwrap();
    assert_eq!(Project::load(dir.path()).unwrap().modules[0].name, "m");
    let error = Declarations::load(dir.path(), DEFAULT_ENVIRONMENT).unwrap_err().to_string();
    assert!(error.contains("LOGMILL_UNSET is not set"), "{error}");
    std::fs::write(dir.path().join(FILE), text.replace("partitions", "parts")).unwrap();
    let error = Project::load(dir.path()).unwrap_err().to_string();
    assert!(error.contains("unknown key `parts`"), "{error}");
}

#[test]
fn config_values_keep_their_digits() {
    let unchanged = ["1.10", "1e3", "2026-01-02T03:04:05.60Z"].map(|value| (value, value));
    for (value, text) in unchanged.into_iter().chain([("1_000", "1000"), ("1_000.50", "1000.50")]) {
        for table in [
            format!("[deploy.config] # é\nv = {value} # a comment"),
            format!("[deploy]\nconfig = {{ v = {value} }}"),
        ] {
            let project = parse(&format!("name = 'm'\n{table}"));
            let expected = vec![("v".to_owned(), text.to_owned())];
            assert_eq!(project.modules[0].deploy.config, Some(expected), "{table}");
        }
    }
}
