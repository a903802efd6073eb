//! `examples/payments` in TypeScript. The page test of its tutorial runs the Python version.
//!
//! The broker is `logmill dev`, which shares compiled code with `module test`, so the component is
//! built and compiled once. That is also why the tutorial's bug is not deployed.

mod aging;
mod cluster;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use logmill_tests::{
    CommandResult, Connector, example, repository, require, search_path, until, within,
};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

use crate::PROGRAM;

const SECRET: &str = "whsec_tutorial";

#[tokio::test]
#[ignore = "long; needs npm, python3 and curl"]
async fn long_running_the_typescript_service_bills_its_customers() {
    let project = Project::build().await;
    let mut shell = Command::new("sh");
    shell
        .args(["-c", "npm test && npm run typecheck"])
        .current_dir(&project.dir)
        .env("PATH", search_path());
    CommandResult::run(shell.kill_on_drop(true), b"").await.ok();

    let mut shop = Box::pin(Shop::start(&project)).await;
    Box::pin(assert_orders_are_charged_once(&mut shop)).await;
    Box::pin(assert_only_signed_payments_count(&shop)).await;
    Box::pin(assert_history_is_reproducible(&shop.broker)).await;
    Box::pin(assert_a_failed_order_is_charged_only_by_a_redrive(&mut shop)).await;
}

#[test]
fn the_project_files_differ_only_in_their_entry() {
    let read = |path: &str| fs::read_to_string(example("payments").join(path)).unwrap();
    let python = read("python/logmill.toml");
    assert_eq!(python.replace("app.py", "src/index.ts"), read("typescript/logmill.toml"));
}

#[test]
fn the_bug_of_the_tutorial_applies_to_the_sources() {
    let page = fs::read_to_string(repository().join("broker/docs/tutorial-payments.md")).unwrap();
    let diffs: Vec<_> = page.split("```diff\n").skip(1).collect();
    // The last two undo the first two.
    assert_eq!(diffs.len(), 4);
    for (diff, file) in diffs.into_iter().zip(["python/app.py", "typescript/src/index.ts"]) {
        let lines = diff.lines().take_while(|line| *line != "```");
        let before: Vec<_> = lines.filter_map(|line| line.strip_prefix([' ', '-'])).collect();
        let source = fs::read_to_string(example("payments").join(file)).unwrap();
        assert!(source.contains(&before.join("\n")), "{file} has no {before:?}");

        // The page shows a stack with the number of the changed line.
        let changed = diff.lines().find_map(|line| line.strip_prefix('-')).unwrap();
        let line = source.lines().position(|line| line == changed).unwrap() + 1;
        let frames =
            [format!("line {line}, in on_payment"), format!("onPayment (src/index.ts:{line})")];
        assert!(frames.iter().any(|frame| page.contains(frame.as_str())), "{file}:{line}");
    }
}

async fn assert_orders_are_charged_once(shop: &mut Shop) {
    // The response includes the order, and a repeated request does not add it again.
    for _attempt in 0..2 {
        assert_eq!(shop.balance("bob", Some("o-1")).await, -2000);
    }
    for (customer, order) in [("ada", "o-2"), ("cy", "o-3"), ("dee", "o-4")] {
        shop.balance(customer, Some(order)).await;
    }

    let mut charged = BTreeMap::new();
    let mut repeated = BTreeMap::new();
    // Three charges with two requests each, one that is declined, and one webhook with two deliveries.
    for _line in 0..9 {
        let line = shop.provider.next_line().await;
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["charged", order, key] => {
                assert_eq!(charged.insert(order.to_owned(), key.to_owned()), None, "{line}");
            }
            ["repeated", order, key] => {
                repeated.insert(order.to_owned(), key.to_owned());
            }
            ["declined", order, _] => assert_eq!(order, "o-4"),
            _ => assert!(line.starts_with("webhook o-2 "), "{line}"),
        }
    }
    assert_eq!(charged.len(), 3, "{charged:?}");
    assert_eq!(charged, repeated);

    for (order, status) in [("o-2", "paid"), ("o-3", "canceled"), ("o-4", "declined")] {
        shop.wait_for_result(order, status).await;
    }
    for customer in ["ada", "cy", "dee"] {
        assert_eq!(shop.balance(customer, None).await, 0, "{customer}");
    }
}

async fn assert_only_signed_payments_count(shop: &Shop) {
    shop.pay("whsec_forged").await.rejected(1, "webhook rejected with 401");
    assert!(shop.pay(SECRET).await.ok().stdout.contains(r#""duplicate":true"#));
    shop.wait_for_result("o-1", "paid").await;
    assert_eq!(shop.balance("bob", None).await, 500);
    assert_eq!(shop.broker.values("payments").await.len(), 2);
}

async fn assert_history_is_reproducible(broker: &Connector) {
    let counts = broker.settled("billing").await.counts;
    assert_eq!(counts.dead_lettered, 0);
    assert_eq!(broker.values("results").await.len(), 4);
    assert_eq!(broker.json::<Value>("replay billing --from earliest").await["differences"], 0);
}

/// A repair that succeeded on the order would start its deadline in the past, and cancel it without ever charging it.
async fn assert_a_failed_order_is_charged_only_by_a_redrive(shop: &mut Shop) {
    let broker = &shop.broker;
    let order = |cents: u32| json!({"id": "o-5", "cents": cents}).to_string();
    broker.logmill(&["produce", "orders", &order(0), "--key", "cy"]).await.ok();
    broker.described("billing", |found| found.open_dead_letters == 1).await;
    let edited = tempfile::NamedTempFile::new().unwrap();
    fs::write(&edited, order(2000)).unwrap();
    broker.run(&format!("dlq edit billing 0 --value-file {}", edited.path().display())).await.ok();
    // A later order of the same customer shows that the deadline has passed.
    shop.balance("cy", Some("o-6")).await;
    shop.wait_for_result("o-6", "canceled").await;

    let summary = broker.incomplete_repair("billing --from earliest").await;
    assert_eq!((summary.remaining.withheld_for_requests, summary.counts), (1, Default::default()));
    broker.run("dlq redrive billing").await.ok();
    let mut charged = Vec::new();
    for _line in 0..8 {
        let line = shop.provider.next_line().await;
        charged.extend(line.strip_prefix("charged ").map(|rest| rest[..3].to_owned()));
        if line.starts_with("repeated o-5") {
            break;
        }
    }
    assert_eq!(charged, ["o-6", "o-5"]);
}

/// The example, with a directory for the broker's data.
struct Project {
    dir: PathBuf,
    scratch: TempDir,
}

impl Project {
    /// Installs the toolchain, and builds and compiles the module, once for all tests.
    async fn build() -> Self {
        static BUILT: tokio::sync::OnceCell<()> = tokio::sync::OnceCell::const_new();
        require("npm");
        let project =
            Self { dir: example("payments/typescript"), scratch: tempfile::tempdir().unwrap() };
        BUILT
            .get_or_init(|| async {
                CommandResult::run(&mut project.logmill(&["module", "test", "."]), b"").await.ok();
            })
            .await;
        project
    }

    fn logmill(&self, args: &[&str]) -> Command {
        let mut command = PROGRAM.command();
        command.args(args).current_dir(&self.dir);
        command
    }
}

/// A broker with the project and its customers, the payment provider, and the web app.
struct Shop {
    broker: Connector,
    provider: Server,
    web_address: String,
    _servers: [Server; 2],
}

impl Shop {
    async fn start(project: &Project) -> Self {
        let scratch = project.scratch.path();
        let mut dev =
            Server::start(project.logmill(&["dev", "--data", "data"]).current_dir(scratch));
        assert!(dev.next_line().await.starts_with("ready"));
        let connection = scratch.join("data/connection.json");
        let broker = Connector::new(PROGRAM, &connection);

        let mut provider = script(&broker, "provider.py", &["serve", "--port", "0"]);
        let mut provider = Server::start(provider.env("WEBHOOK_SECRET", SECRET));
        let mut apply = project.logmill(&["apply", "-o", "json"]);
        apply.env("LOGMILL_CONNECT", &connection).env("WEBHOOK_SECRET", SECRET);
        apply.env("PROVIDER", provider.address().await);
        let steps: Vec<Value> = CommandResult::run(&mut apply, b"").await.ok().json();
        let token = steps.iter().find_map(|step| step["token"].as_str()).unwrap();

        let customers = example("payments").join("customers.ndjson");
        let file = customers.to_str().unwrap();
        broker.logmill(&["produce", "customers", "--file", file, "--key-from", "/id"]).await.ok();
        broker.running("billing").await;

        let mut web =
            Server::start(script(&broker, "web.py", &["--port", "0"]).env("WEB_TOKEN", token));
        let web_address = web.address().await;
        Self { broker, provider, web_address, _servers: [dev, web] }
    }

    /// The balance that the web app shows, after it has placed `order` for 2,000 cents.
    async fn balance(&self, customer: &str, order: Option<&str>) -> i64 {
        let mut curl = Command::new(require("curl"));
        curl.args(["--silent", "--show-error", "--noproxy", "*"]).kill_on_drop(true);
        curl.arg(format!("http://{}/{customer}", self.web_address));
        if let Some(id) = order {
            curl.arg("--data").arg(json!({"id": id, "cents": 2000}).to_string());
        }
        let response: Value = CommandResult::run(&mut curl, b"").await.ok().json_line();
        response["balance"].as_i64().unwrap_or_else(|| panic!("{customer}: {response}"))
    }

    /// Reports a transfer that exceeds Bob's order, signed with `secret`.
    async fn pay(&self, secret: &str) -> CommandResult {
        let mut pay = script(&self.broker, "provider.py", &["pay", "bob", "o-1", "2500"]);
        CommandResult::run(pay.env("WEBHOOK_SECRET", secret), b"").await
    }

    async fn wait_for_result(&self, order: &str, status: &str) {
        let expected = json!({"order": order, "status": status}).to_string();
        until(&expected, async || {
            self.broker.values("results").await.contains(&expected).then_some(())
        })
        .await;
    }
}

/// A command that runs a Python script of the example against `broker`.
fn script(broker: &Connector, name: &str, args: &[&str]) -> Command {
    let address = broker.connection().http.as_deref().unwrap();
    let mut command = Command::new(require("python3"));
    command.arg(example("payments").join(name)).args(args).kill_on_drop(true);
    command.env("BROKER_URL", format!("http://{address}")).env("no_proxy", "*");
    command.env("LOGMILL_CONNECT", &broker.connection().path);
    command
}

/// A background process. It is killed when this is dropped.
struct Server {
    stdout: Lines<BufReader<ChildStdout>>,
    _child: Child,
}

impl Server {
    fn start(command: &mut Command) -> Self {
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().unwrap();
        Self { stdout: BufReader::new(child.stdout.take().unwrap()).lines(), _child: child }
    }

    async fn next_line(&mut self) -> String {
        let line = within("the server prints a line", self.stdout.next_line()).await;
        line.unwrap().expect("the server is running")
    }

    /// Reads the first line of a script.
    async fn address(&mut self) -> String {
        self.next_line().await.strip_prefix("listening on ").unwrap().to_owned()
    }
}
