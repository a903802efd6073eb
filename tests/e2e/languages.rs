//! Modules in Python, TypeScript and JavaScript: new projects and the examples.
//!
//! A component takes about a minute to build and compile, so each language builds one, unless `LOGMILL_SOAK` is set.
//! The unit tests of the examples run in `.ci/sdks`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use logmill_tests::expected::{Expected, outputs};
use logmill_tests::{
    Broker, CommandResult, Setup, caches, example, read_all, require, search_path, soaks, text,
};
use serde_json::Value;
use tempfile::TempDir;
use tokio::process::Command;

use crate::PROGRAM;

/// Extends the consumer template. For the value `probe`, it outputs the time and two random values.
const PYTHON_PROBE: &str = r#"
import csv, random, time, uuid
from datetime import datetime, timedelta
from zoneinfo import ZoneInfo

from logmill import Done, Output

from app import Greeter

class Probe(Greeter):
    def handle(self, message):
        if message.text != "probe":
            return super().handle(message)
        # These import modules or read files on first use.
        summer = datetime.strptime("1 Jul 2024", "%d %b %Y").replace(tzinfo=ZoneInfo("Europe/Prague"))
        assert summer.utcoffset() == timedelta(hours=2)
        assert "\u010d".encode("cp1250") == b"\xe8"
        assert list(csv.reader(['a,"b,c"'])) == [["a", "b,c"]]
        print("handled")
        return Done(Output(f"{time.time_ns() // 1000000} {uuid.uuid4()} {random.random()}"))
"#;

/// Like [`PYTHON_PROBE`], for both TypeScript and JavaScript. For `forget`, it does not await a failure.
const NODE_PROBE: &str = r#"
import { Verdict } from "@logmill/module";
import Greeter from "./index.js";

export class Probe extends Greeter {
  handle(message) {
    if (message.text() === "forget") [1].forEach(async () => { await 0; throw new Error("lost"); });
    if (message.text() !== "probe") return super.handle(message);
    console.log("handled");
    return Verdict.done({ value: `${Date.now()} ${crypto.randomUUID()} ${Math.random()}` });
  }
}
"#;

/// The project's test runner bundles the SDK, whose frames must still be told from the author's.
const TRACE_TEST: &str = r#"
import { TestDriver } from "@logmill/module/testing";
import { expect, test } from "vitest";
import Greeter from "./index.js";

test("a failure has the author's line", async () => {
  const driver = new TestDriver(Greeter, { on: ["names"] });
  const { detail } = await driver.send("names", { value: new Uint8Array([0xff]) });
  expect(detail).toMatch(/^.* \(src\/index.js:\d+\)\n/);
  expect(detail).not.toContain("vendor");
});
"#;

#[tokio::test]
#[ignore = "needs python3"]
async fn new_python_projects_pass_their_tests_and_deploy() {
    require("python3");
    let project = Project::new("python").await;
    project.shell(".venv/bin/python -m pip install --quiet mypy==2.5.0").await;
    project.check_kinds(&[".venv/bin/pytest", ".venv/bin/mypy --strict app.py test_app.py"]).await;
    project.check_probe("app.py", "probe.py", PYTHON_PROBE).await;

    project.edit("pyproject.toml", "dependencies = [", r#"dependencies = ["pydantic==2.11.7", "#);
    project.edit("probe.py", "import csv", "import pydantic, csv");
    let failed = project.logmill("module build .").await;
    assert_eq!(failed.code, Some(1), "{failed}");
    for part in ["pydantic", "needs the native extension", "dataclass", "probe.py does not build"] {
        assert!(failed.stderr.contains(part), "{part}: {failed}");
    }
    if soaks() {
        let input = "payments.ndjson --key-from /card";
        Box::pin(assert_expected_outputs("python-scorer", "score", input)).await;
    }
}

#[tokio::test]
#[ignore = "needs npm"]
async fn new_typescript_projects_pass_their_tests_and_deploy() {
    require("npm");
    let project = Project::new("ts").await;
    project.check_kinds(&["npm test", "npm run typecheck"]).await;
    project.check_probe("src/index.ts", "src/probe.ts", NODE_PROBE).await;
}

#[tokio::test]
#[ignore = "needs npm"]
async fn new_javascript_projects_pass_their_tests_and_deploy() {
    require("npm");
    let project = Project::new("js").await;
    project.check_kinds(&["npm test"]).await;
    fs::write(project.dir.join("src/trace.test.js"), TRACE_TEST).unwrap();
    project.shell("npm test").await;
    project.check_probe("src/index.js", "src/probe.js", NODE_PROBE).await;
    if soaks() {
        Box::pin(assert_expected_outputs("js-redactor", "redact", "tickets.ndjson")).await;
    }
}

/// A new project named `m`, with a cache of its own.
struct Project {
    lang: &'static str,
    dir: PathBuf,
    cache: PathBuf,
    _parent: TempDir,
}

impl Project {
    async fn new(lang: &'static str) -> Self {
        let parent = tempfile::tempdir().unwrap();
        let created = PROGRAM.run_in(parent.path(), &["module", "new", "m", "--lang", lang]).await;
        let created = created.ok();
        assert!(created.stderr.contains("installing the toolchain"), "{created}");
        assert!(!created.stderr.contains("warning"), "{created}");
        let dir = parent.path().join("m");
        Self { lang, dir, cache: parent.path().join("cache"), _parent: parent }
    }

    async fn logmill(&self, line: &str) -> CommandResult {
        let mut command = PROGRAM.command();
        command.args(line.split(' ')).current_dir(&self.dir).env("XDG_CACHE_HOME", &self.cache);
        CommandResult::run(&mut command, b"").await
    }

    async fn shell(&self, line: &str) {
        let mut command = Command::new("sh");
        command.args(["-c", line]).current_dir(&self.dir).env("PATH", search_path());
        // Python would use the cached bytecode of a file with the same size and time in seconds.
        command.env("PYTHONDONTWRITEBYTECODE", "1").kill_on_drop(true);
        CommandResult::run(&mut command, b"").await.ok();
    }

    fn edit(&self, file: &str, from: &str, to: &str) {
        let text = fs::read_to_string(self.dir.join(file)).unwrap();
        assert!(text.contains(from), "{file} has no {from:?}");
        fs::write(self.dir.join(file), text.replacen(from, to, 1)).unwrap();
    }

    /// Runs the commands on the template of each kind, in one installation. The consumer's files remain.
    async fn check_kinds(&self, commands: &[&str]) {
        for kind in ["stream", "router", "filter", "consumer"] {
            let other = tempfile::tempdir().unwrap();
            let mut new = PROGRAM.command();
            new.args(["module", "new", "m", "--lang", self.lang, "--world", kind]);
            new.current_dir(other.path()).env("LOGMILL_NO_INSTALL", "1");
            CommandResult::run(&mut new, b"").await.ok();
            let mut copy = Command::new("cp");
            copy.arg("-R").arg(other.path().join("m/.")).arg(&self.dir);
            CommandResult::run(&mut copy, b"").await.ok();

            for line in commands {
                self.shell(line).await;
            }
            if soaks() {
                self.logmill("module test .").await.ok();
                self.deploy().await;
            }
        }
    }

    /// Deploys it on a new broker, which uses the code that `module test` has compiled.
    async fn deploy(&self) -> Broker {
        let code = self.cache.join("logmill/compiled").display().to_string();
        let variables = vec![(caches::CODE_VARIABLE.to_owned(), code)];
        let broker = Broker::start_with(PROGRAM, Setup { variables, ..Setup::default() }).await;
        let data = broker.data().path().display();
        self.logmill(&format!("module deploy . --connect {data}")).await.ok();
        broker.running("m").await;
        broker
    }

    /// Tests and deploys the consumer as the base class of a probe.
    async fn check_probe(&self, template: &str, file: &str, source: &str) {
        fs::write(self.dir.join(file), source).unwrap();
        self.edit("logmill.toml", template, &format!("{file}:Probe"));
        let tested = self.logmill("module test .").await.ok();
        assert!(tested.stdout.contains("3 results as expected"), "{tested}");
        assert!(!tested.stderr.contains("updating"), "{tested}");

        // A build or a compilation replaces its file in the cache.
        let cached = || {
            ["guests/packages", "compiled"].map(|dir| inodes(&self.cache.join("logmill").join(dir)))
        };
        let before = cached();
        assert!(before.iter().all(|files| !files.is_empty()), "{before:?}");
        assert_eq!(self.logmill("module test .").await.ok().stderr, "");
        let checked: Value = self.logmill("module check . -o json").await.ok().json_line();
        assert_eq!(checked["compile_ms"], 0);
        assert_eq!(cached(), before);

        let broker = self.deploy().await;
        assert_host_functions_work(&broker).await;
        if self.lang != "python" {
            assert_an_unhandled_rejection_fails(&broker, file).await;
        }
    }
}

fn inodes(dir: &Path) -> BTreeMap<PathBuf, u64> {
    let files = fs::read_dir(dir).unwrap().map(Result::unwrap);
    files.map(|file| (file.path(), file.metadata().unwrap().ino())).collect()
}

/// The deployed probe has a clock, random numbers and a log.
async fn assert_host_functions_work(broker: &Broker) {
    for _instance in 0..2 {
        broker.run("module resume m").await.ok();
        broker.produce("m.in", &["probe", "probe"]).await;
        let counts = broker.settled("m").await.counts;
        assert_eq!(counts.dead_lettered, 0, "{}", broker.run("module logs m").await);
        broker.run("module pause m").await.ok();
    }
    let mut random = BTreeSet::new();
    let client = broker.client().await;
    let inputs = read_all(&client, "m.in").await;
    for (input, output) in inputs.iter().zip(read_all(&client, "m.out").await) {
        assert_eq!(output.record.create_ts, input.record.create_ts);
        let mut words = text(&output.record).split(' ').map(str::to_owned);
        let now: u64 = words.next().unwrap().parse().unwrap();
        assert!((input.append_ts.0..=output.append_ts.0).contains(&now), "{now}");
        random.extend(words);
    }
    assert_eq!(random.len(), 8, "{random:?}");
    assert!(broker.run("module logs m").await.ok().stdout.contains("handled"));
    assert_eq!(broker.json::<Value>("replay m --from earliest").await["differences"], 0);
}

/// Only the changed engine reports it, so no unit test can cover this.
async fn assert_an_unhandled_rejection_fails(broker: &Broker, file: &str) {
    broker.run("module resume m").await.ok();
    broker.produce("m.in", &["forget"]).await;
    broker.described("m", |module| module.counts.dead_lettered == 1).await;
    let shown = broker.run("dlq show m").await.ok().stdout;
    assert!(shown.contains(&format!("Error: lost ({file}:7)")), "{shown}");
}

/// Deploys an example, and produces its input.
async fn assert_expected_outputs(dir: &str, deployment: &str, input: &str) {
    let dir = example(dir);
    let broker = Broker::start(PROGRAM).await;
    broker.logmill(&["module", "deploy", dir.to_str().unwrap()]).await.ok();
    let source = broker.running(deployment).await.sources[0].to_string();
    broker.run(&format!("produce {source} --file {}/{input}", dir.display())).await.ok();

    let counts = broker.settled(deployment).await.counts;
    let expected = Expected::read(&dir.join("expected.ndjson"));
    assert_eq!(outputs(&broker, deployment).await, expected.outputs);
    let verdicts = |verdict: &str| expected.count(verdict);
    assert_eq!((counts.done, counts.dropped), (verdicts("done"), verdicts("drop")));
    assert_eq!((counts.dead_lettered, counts.retried), (verdicts("dead-letter"), 0));
}
