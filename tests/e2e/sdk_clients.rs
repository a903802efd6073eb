//! The clients of Rust, Python and Node.js pass the same scenarios, through restarts of the broker.
//!
//! A *driver* makes the calls of a scenario with one client. Calls and results are JSON.

mod rust;
mod scenarios;

use std::path::PathBuf;
use std::process::Stdio;

use logmill_tests::{
    Broker, CommandResult, DataDir, Setup, repository, require, require_python, search_path, within,
};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use super::tunnel::proxy::{Kind, Proxied, Sockets};
use crate::PROGRAM;

#[tokio::test]
async fn the_rust_client_passes_the_scenarios() {
    let broker = Broker::start(PROGRAM).await;
    let driver = Driver::Rust(Box::new(rust::Calls::new(broker.client().await)));
    let setup = Setup::on(broker.data());
    scenarios::run(broker, &setup, driver).await;
}

#[tokio::test]
#[ignore = "needs python3"]
async fn the_blocking_python_client_passes_the_scenarios() {
    let broker = Broker::start(PROGRAM).await;
    let driver = Driver::start(python(broker.data()).arg("driver.py"));
    let setup = Setup::on(broker.data());
    scenarios::run(broker, &setup, driver).await;
}

#[tokio::test]
#[ignore = "needs python3"]
async fn the_asyncio_client_passes_the_scenarios() {
    let broker = Broker::start(PROGRAM).await;
    let driver = Driver::start(python(broker.data()).args(["driver.py", "asyncio"]));
    let setup = Setup::on(broker.data());
    scenarios::run(broker, &setup, driver).await;
}

#[tokio::test]
#[ignore = "needs node"]
async fn the_node_client_passes_the_scenarios() {
    let broker = Broker::start(PROGRAM).await;
    let driver = Driver::start(node(broker.data()).arg("driver.mjs"));
    let setup = Setup::on(broker.data());
    scenarios::run(broker, &setup, driver).await;
}

#[tokio::test]
#[ignore = "needs python3"]
async fn the_python_client_passes_its_own_tests() {
    let broker = Broker::start(PROGRAM).await;
    let mut pytest = python(broker.data());
    pytest.args(["-m", "pytest", "-q", "-p", "no:cacheprovider", "--import-mode=importlib"]);
    pytest.args(["-p", "logmill_client"]);
    CommandResult::run(pytest.envs(guests().await), b"").await.ok();
}

#[tokio::test]
#[ignore = "needs node"]
async fn the_node_client_passes_its_own_tests() {
    let broker = Broker::start(PROGRAM).await;
    let mut tests = node(broker.data());
    tests.args(["--test", "client.test.mjs", "testing.test.mjs"]);
    CommandResult::run(tests.envs(guests().await), b"").await.ok();
}

#[tokio::test]
#[ignore = "long; needs python3"]
async fn long_running_the_testing_guide_works_in_python() {
    follow_testing_guide("python").await;
}

#[tokio::test]
#[ignore = "long; needs python3 and node"]
async fn long_running_the_testing_guide_works_in_typescript() {
    require("node");
    follow_testing_guide("ts").await;
}

/// Runs the examples of the book's guide to testing in a new project. `LOGMILL_CONNECT` names a
/// directory without a broker, so the examples pass only if they use their temporary one.
async fn follow_testing_guide(language: &str) {
    let no_broker = DataDir::new();
    CommandResult::run(python(&no_broker).args(["guide.py", language]), b"").await.ok();
}

/// Returns the environment variables that name the components which the clients' own tests deploy.
async fn guests() -> [(&'static str, PathBuf); 2] {
    [
        ("STATEFUL_MODULE", logmill_tests::guest("stateful").await),
        ("STREAM_MODULE", logmill_tests::guest("stream").await),
    ]
}

#[tokio::test]
#[ignore = "needs python3, nginx and strace"]
async fn the_python_client_passes_the_scenarios_through_nginx() {
    scenarios_pass_through(Kind::Nginx, python, "driver.py").await;
}

#[tokio::test]
#[ignore = "needs node, sshd and strace"]
async fn the_node_client_passes_the_scenarios_through_ssh() {
    scenarios_pass_through(Kind::Ssh, node, "driver.mjs").await;
}

#[tokio::test]
#[ignore = "long; needs python3, node, nginx, HAProxy, sshd and strace"]
async fn long_running_each_client_passes_the_scenarios_through_each_proxy() {
    for kind in Kind::ALL {
        scenarios_pass_through(kind, python, "driver.py").await;
        scenarios_pass_through(kind, node, "driver.mjs").await;
    }
}

/// Runs a driver that knows only the address of a proxy, and checks that it opens no UDP socket.
async fn scenarios_pass_through(kind: Kind, interpreter: fn(&DataDir) -> Command, script: &str) {
    let Proxied { broker, setup, proxy } = Box::pin(Proxied::start(kind)).await;
    let sockets = Sockets::new();
    let mut traced = sockets.trace(interpreter(broker.data()).arg(script).envs(proxy.variables()));
    Box::pin(scenarios::run(broker, &setup, Driver::start(&mut traced))).await;
    sockets.assert_only_tcp();
}

/// The interpreter, with the client's wheel installed.
fn python(data: &DataDir) -> Command {
    let mut python = command(require_python("logmill_client"), "python/tests", data);
    python.env("PYTHONDONTWRITEBYTECODE", "1").env("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1");
    python
}

fn node(data: &DataDir) -> Command {
    command(require("node"), "node/test", data)
}

fn command(program: PathBuf, dir: &str, data: &DataDir) -> Command {
    let mut command = Command::new(program);
    command.current_dir(repository().join("sdk/bindings").join(dir)).kill_on_drop(true);
    command.env("LOGMILL_CONNECT", data.path()).env("PATH", search_path());
    // A temporary broker of the clients runs this program, and uses the caches that all tests share.
    command.env("LOGMILL", PROGRAM.path()).env("XDG_CACHE_HOME", logmill_tests::caches::home());
    command
}

enum Driver {
    Rust(Box<rust::Calls>),
    Process(Box<(Child, Lines<BufReader<ChildStdout>>)>),
}

impl Driver {
    fn start(command: &mut Command) -> Self {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        Self::Process(Box::new((child, lines)))
    }

    async fn call(&mut self, request: &Value) -> Value {
        let result = Box::pin(async {
            let (child, lines) = match self {
                Self::Rust(calls) => return calls.call(request).await,
                Self::Process(process) => &mut **process,
            };
            let line = format!("{request}\n");
            child.stdin.as_mut().unwrap().write_all(line.as_bytes()).await.unwrap();
            let response = lines.next_line().await.unwrap().expect("the driver is running");
            serde_json::from_str(&response).unwrap()
        });
        within(&format!("the call {} returns", request["call"]), result).await
    }
}
