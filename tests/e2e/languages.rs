//! Modules in Python, TypeScript and JavaScript: new projects and the examples.
//!
//! The new projects use `logmill` from its wheel or npm package, without Rust. A component takes about a minute to
//! build and compile, so each language builds one, unless `LOGMILL_SOAK` is set. The unit tests of the examples run in `.ci/sdks`.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::{MetadataExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Stdio;

use logmill_model::{Record, Timestamp};
use logmill_tests::expected::{Expected, outputs};
use logmill_tests::{
    Broker, CommandResult, Connector, example, read_all, record, repository, require, search_path,
    soaks, text, until,
};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::process::{Child, Command};

use crate::PROGRAM;

/// Extends the consumer template. For the value `probe`, it outputs the time and two random values.
const PYTHON_PROBE: &str = r#"
import csv, io, random, time, uuid
from datetime import datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import fastavro, pydantic
from logmill import Done, Output, json

from app import Greeter

# The import can read the project's files.
assert open("input.ndjson").read() == (Path(__file__).resolve().parent / "input.ndjson").read_text()
assert "class Greeter" in Path("app.py").read_text()
assert [file.name for file in Path(__file__).parent.glob("prob?.py")] == ["probe.py"]

class Order(pydantic.BaseModel):
    cents: pydantic.PositiveInt

class Probe(Greeter):
    def handle(self, message):
        if message.text != "probe":
            return super().handle(message)
        # These import modules or read files on first use.
        summer = datetime.strptime("1 Jul 2024", "%d %b %Y").replace(tzinfo=ZoneInfo("Europe/Prague"))
        assert summer.utcoffset() == timedelta(hours=2)
        assert "\u010d".encode("cp1250") == b"\xe8"
        assert list(csv.reader(['a,"b,c"'])) == [["a", "b,c"]]
        avro = io.BytesIO()
        fastavro.writer(avro, {"type": "long"}, [7], codec="deflate")
        assert list(fastavro.reader(io.BytesIO(avro.getvalue()))) == [7]
        assert json.encode(json.decode('{"cents": "5"}', Order), Order) == b'{"cents":5}'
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

/// Libraries that need `Intl`, Unicode property escapes or built-ins of Node.js. It runs at the top level.
const NODE_LIBRARIES: &str = r#"
import assert from "node:assert";
import { TZDate } from "@date-fns/tz";
import Ajv from "ajv";
import avro from "avsc";
import { DateTime } from "luxon";

const summer = Date.UTC(2030, 6, 1, 12);
assert.strictEqual(new TZDate(summer, "America/New_York").getHours(), 8);
const winter = DateTime.fromMillis(summer, { zone: "Europe/Vienna" }).plus({ months: 6 });
assert.strictEqual(winter.toFormat("cccc HH:mm ZZ"), "Wednesday 14:00 +01:00");
assert.throws(() => winter.setLocale("de").toFormat("cccc"), /has no data for de/);
const isName = new Ajv().compile({ type: "string", pattern: "^\\p{Lu}[^\\P{Ll}]+$" });
assert.deepStrictEqual(["Žofie", "žofie", "Z1"].map((name) => isName(name)), [true, false, false]);
const type = avro.Type.forSchema({ type: "array", items: "string" });
assert.deepStrictEqual(type.fromBuffer(type.toBuffer(["é"])), ["é"]);
"#;

/// The project's test runner bundles the SDK, whose frames must still be told from the author's.
const TRACE_TEST: &str = r#"
import { TestDriver } from "@logmill/module/testing";
import { expect, test } from "vitest";
import Greeter from "./index.js";

test("a failure has the author's line", async () => {
  const driver = new TestDriver(Greeter, { on: ["names"] });
  const { detail } = await driver.send("names", { value: new Uint8Array([0xff]) });
  expect(detail).toMatch(/^the value is not UTF-8 \(src\/index.js:\d+\)$/);
  expect(detail).not.toContain("vendor");
});
"#;

#[tokio::test]
#[ignore = "long; needs python3"]
async fn long_running_new_python_projects_pass_their_tests_and_deploy() {
    require("python3");
    let project = Project::new("python").await;
    project.shell(".venv/bin/python -m pip install --quiet mypy==2.5.0").await;
    project.check_kinds(&[".venv/bin/pytest", ".venv/bin/mypy --strict app.py test_app.py"]).await;
    let libraries = r#"dependencies = ["fastavro==1.12.1", "pydantic==1.10.26", "#;
    project.edit("pyproject.toml", "dependencies = [", libraries);
    project.check_probe("app.py", "probe.py", PYTHON_PROBE).await;

    project.edit("pyproject.toml", "pydantic==1.10.26", "pydantic==2.11.7");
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

/// Splits a JSON list into its elements. Of all other values, it outputs the median for each minute.
const PYTHON_LARGE_INPUTS: &str = r#"
from datetime import timedelta
from statistics import median_high

from logmill import Collecting, Done, Output, StreamModule

READINGS = Collecting.tumbling("readings", int, size=timedelta(minutes=1))

class Large(StreamModule):
    def handle(self, message):
        value = message.json()
        if isinstance(value, list):
            return Done(*(Output(json=item, key=str(item["id"]), topic="items") for item in value))
        return READINGS.add(value)

    def on_timer(self, timer):
        return READINGS.close(timer, lambda window: Done(Output(json=median_high(window.value), topic="medians")))
"#;

#[tokio::test]
#[ignore = "long; needs python3"]
async fn long_running_python_handles_a_large_record_and_a_large_window_with_the_default_limits() {
    require("python3");
    let project = Project::new("python").await;
    fs::write(project.dir.join("app.py"), PYTHON_LARGE_INPUTS).unwrap();
    let file = fs::read_to_string(project.dir.join("logmill.toml")).unwrap();
    let (module, _) = file.split_once("[deploy]").unwrap();
    let deploy = "[deploy]\non = ['in']\nout = ['items', 'medians']\nevent_time = 'create-time'\ngrace = '0s'\nmax_attempts = 1\n";
    fs::write(project.dir.join("logmill.toml"), [module, deploy].concat()).unwrap();
    let (broker, _dev) = project.deploy().await;
    broker.run("topic alter in --max-record-size 16MiB").await.ok();

    let items = Value::from_iter((0..60_000).map(|id| json!({"id": id, "text": "x".repeat(76)})));
    let readings = (0..90_000).map(|reading| (1, reading.to_string()));
    let producer = broker.client().await.producer("in".parse().unwrap()).await.unwrap();
    for (time_ms, value) in readings.chain([(1, items.to_string()), (3_600_000, "0".to_owned())]) {
        let record = Record { create_ts: Timestamp(time_ms), ..record("k", value) };
        drop(producer.send(record).await.unwrap());
    }
    producer.flush().await.unwrap();
    // An unoptimized broker needs longer for all readings than one wait may take.
    for done in (0..=90_000).step_by(5000) {
        broker.described("m", |module| module.counts.done >= done).await;
    }
    // The window's timer follows the 90,002 records.
    let closed =
        broker.described("m", |module| module.counts.done + module.counts.dead_lettered > 90_002);
    let failures = closed.await.counts.dead_lettered;
    assert_eq!(failures, 0, "{}", broker.run("module logs m").await);
    assert_eq!(broker.values("items").await.len(), 60_000);
    assert_eq!(broker.values("medians").await, ["45000"]);
}

#[tokio::test]
#[ignore = "long; needs npm"]
async fn long_running_new_typescript_projects_pass_their_tests_and_deploy() {
    require("npm");
    let project = Project::new("ts").await;
    project.check_kinds(&["npm test", "npm run typecheck"]).await;
    let install = "npm install --no-audit --no-fund --save-exact";
    project.shell(&format!("{install} @date-fns/tz@1.5.0 ajv@8.21.0 avsc@5.7.9 luxon@3.7.2")).await;
    fs::write(project.dir.join("src/libraries.js"), NODE_LIBRARIES).unwrap();
    project.edit("src/index.ts", "import ", "import \"./libraries.js\"; import ");
    let polyfills = "intl-getcanonicallocales@4.0.1 intl-locale@5.6.0 intl-pluralrules@7.2.1 \
                     intl-numberformat@10.2.1 intl-datetimeformat@8.2.2";
    let failed = project.logmill("module build .").await;
    assert!(failed.stderr.contains("needs a polyfill in a module; run: npm install"), "{failed}");
    project.shell(&format!("{install} {}", polyfills.replace("intl-", "@formatjs/intl-"))).await;
    project.edit("logmill.toml", "[deploy]\n", "[deploy]\nmemory = \"128MiB\"\n");
    project.check_probe("src/index.ts", "src/probe.ts", NODE_PROBE).await;
}

#[tokio::test]
#[ignore = "long; needs npm"]
async fn long_running_new_javascript_projects_pass_their_tests_and_deploy() {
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

/// A new project named `m`, with its own installation of `logmill` and its own cache.
struct Project {
    lang: &'static str,
    dir: PathBuf,
    parent: TempDir,
}

impl Project {
    async fn new(lang: &'static str) -> Self {
        let parent = tempfile::tempdir().unwrap();
        let mut project = Self { lang, dir: parent.path().to_owned(), parent };
        fs::create_dir(project.dir.join("no-rust")).unwrap();
        for program in ["cargo", "rustc", "rustup"] {
            symlink("/bin/false", project.dir.join("no-rust").join(program)).unwrap();
        }
        let install = match lang {
            "python" => "python3 -m venv tool && tool/bin/pip install -q --no-index packages/*.whl",
            _ => "npm install --global --prefix tool --offline ./packages/*.tgz",
        };
        let (script, program) = (repository().join("sdk/package"), PROGRAM.path());
        let package = format!("{script:?} binary packages {program:?} --debug");
        project.shell(&format!("{package} && {install} && rm -r packages")).await;

        let created = project.logmill(&format!("module new m --lang {lang}")).await.ok();
        assert!(created.stderr.contains("installing the toolchain"), "{created}");
        assert!(!created.stderr.contains("warning"), "{created}");
        project.dir.push("m");
        project
    }

    fn path(&self) -> OsString {
        let own = ["no-rust", "tool/bin"].map(|dir| self.parent.path().join(dir));
        std::env::join_paths(own.into_iter().chain(std::env::split_paths(&search_path()))).unwrap()
    }

    fn command(&self, line: &str) -> Command {
        // The wrapper leaves out its last argument, which is the tests' own program.
        let mut command = PROGRAM.wrapped(&["sh".to_owned(), "-c".to_owned(), line.to_owned()]);
        command.current_dir(&self.dir).env("PATH", self.path());
        command.env("XDG_CACHE_HOME", self.parent.path().join("cache"));
        // Python would use the cached bytecode of a file with the same size and time in seconds.
        command.env("PYTHONDONTWRITEBYTECODE", "1");
        command
    }

    async fn logmill(&self, line: &str) -> CommandResult {
        CommandResult::run(&mut self.command(&format!("exec logmill {line}")), b"").await
    }

    async fn shell(&self, line: &str) {
        CommandResult::run(&mut self.command(line), b"").await.ok();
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
                drop(self.deploy().await);
            }
        }
    }

    /// Deploys it on a new `logmill dev`, which uses the code that `module test` has compiled.
    async fn deploy(&self) -> (Connector, Child) {
        let file = self.dir.join(".logmill/connection.json");
        drop(fs::remove_file(&file));
        let mut dev = self.command("exec logmill dev");
        let dev = dev.stdin(Stdio::null()).stdout(Stdio::null()).spawn().unwrap();
        until("the broker is ready", async || file.exists().then_some(())).await;
        self.logmill("module deploy .").await.ok();
        let broker = Connector::new(PROGRAM, &file);
        broker.running("m").await;
        (broker, dev)
    }

    /// Tests, edits and deploys the consumer as the base class of a probe.
    async fn check_probe(&self, template: &str, file: &str, source: &str) {
        fs::write(self.dir.join(file), source.replace("handled", "unedited")).unwrap();
        self.edit("logmill.toml", template, &format!("{file}:Probe"));
        let test = "module test .";
        let tested = self.logmill(test).await.ok();
        assert!(tested.stdout.contains("3 results as expected"), "{tested}");

        // A build or a compilation replaces its file in the cache.
        let cache = self.parent.path().join("cache/logmill");
        let cached = || ["guests/packages", "compiled"].map(|dir| inodes(&cache.join(dir)));
        let before = cached();
        assert!(before.iter().all(|files| !files.is_empty()), "{before:?}");
        assert_eq!(self.logmill(test).await.ok().stderr, "");
        assert_eq!(cached(), before);

        // An edit builds no interpreter, and compiles nothing.
        fs::write(self.dir.join(file), source).unwrap();
        let (broker, _dev) = self.deploy().await;
        let interpreters = |[mut built, compiled]: [BTreeMap<PathBuf, u64>; 2]| {
            built.retain(|path, _| path.to_str().unwrap().contains("/base-"));
            assert!(!built.is_empty());
            [built, compiled]
        };
        assert_eq!(interpreters(cached()), interpreters(before));

        assert_host_functions_work(&broker).await;
        self.shell("logmill produce m.in Ada").await;
        broker.run("module resume m").await.ok();
        broker.settled("m").await;
        assert!(self.logmill("consume m.out").await.ok().stdout.contains("Ada"));
        if self.lang != "python" {
            assert_an_unhandled_rejection_fails(&broker, file).await;
        }
    }
}

/// Those of the regular files.
fn inodes(dir: &Path) -> BTreeMap<PathBuf, u64> {
    let files = fs::read_dir(dir).unwrap().map(Result::unwrap);
    let files = files.filter(|file| file.file_type().unwrap().is_file());
    files.map(|file| (file.path(), file.metadata().unwrap().ino())).collect()
}

/// The deployed probe has a clock, random numbers and a log.
async fn assert_host_functions_work(broker: &Connector) {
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
async fn assert_an_unhandled_rejection_fails(broker: &Connector, file: &str) {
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
