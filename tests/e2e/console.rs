//! The console: browser tests, authentication and read-only mode.

mod completeness;
mod sessions;

use std::path::Path;
use std::process::Command;

use logmill_client::World;
use logmill_tests::{
    Broker, Connector, HttpResponse, Setup, guest, http, repository, require, until,
};

use crate::PROGRAM;

/// Starts a broker with data for every page: a module at version 2 with dead letters, a group and a
/// queue.
async fn busy_broker() -> Broker {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let flags = "--on in --out out --from earliest --max-attempts 1";
    broker.deploy("triage", World::Consumer, &component, flags).await;
    for value in ["0 done", "1 reject", "2 fail"] {
        broker.logmill(&["produce", "in", value, "--key", "octo-org/repo"]).await.ok();
    }
    broker.described("triage", |status| status.counts.dead_lettered == 2).await;
    // The second version can handle them.
    broker.deploy("triage", World::Consumer, &component, "--config fixed=yes").await;
    broker.run("consume in --group billing").await.ok();
    broker.run("queue create mails --on in").await.ok();
    add_orders(&broker).await;
    add_users(&broker).await;
    add_busy_key(&broker).await;
    add_pipeline(&broker, &component).await;
    // The module reports the unknown command, which makes a failure of several lines.
    broker.create_topic("payments", 1).await;
    let value = "0 KeyError\n\tapp.py:9\n\tapp.py:17";
    broker.logmill(&["produce", "payments", value]).await.ok();
    let flags = "--on payments --from earliest --max-attempts 1";
    broker.deploy("ledger", World::Consumer, &component, flags).await;
    broker.described("ledger", |status| status.counts.dead_lettered == 1).await;
    broker
}

/// Creates the topic `orders`, with amounts from 0 to 119 in three partitions and one record without any.
async fn add_orders(broker: &Broker) {
    broker.create_topic("orders", 3).await;
    let order = |amount: u32| format!("{{\"customer\":\"c{amount}\",\"amount\":{amount}}}\n");
    let mut lines: String = (0..120).map(order).collect();
    lines.push_str("{\"customer\":\"c0\"}\n");
    let produce =
        ["produce", "orders", "--file", "-", "--format", "ndjson", "--key-from", "/customer"];
    broker.logmill_with_stdin(&produce, lines.as_bytes()).await.ok();
}

/// Deploys the stream module `users`, whose key `anna` has a JSON value, a long value and a timer.
async fn add_users(broker: &Broker) {
    broker.create_topic("clicks", 2).await;
    let flags = "--on clicks --out clicks.out --from earliest";
    broker.deploy("users", World::Consumer, &guest("stream").await, flags).await;
    let script = r#"set cart {"items":2};fill notes 5000;timer remind processing +86400000 say hi"#;
    for (key, script) in [("anna", script), ("bob", "set visits 1")] {
        broker.logmill(&["produce", "clicks", script, "--key", key]).await.ok();
    }
    broker.described("users", |status| status.counts.done == 2).await;
}

/// Creates the topic `visits`, with 300 records of the key `busy`.
async fn add_busy_key(broker: &Broker) {
    broker.create_topic("visits", 1).await;
    let lines = "{\"user\":\"busy\"}\n".repeat(300);
    let produce = ["produce", "visits", "--file", "-", "--format", "ndjson", "--key-from", "/user"];
    broker.logmill_with_stdin(&produce, lines.as_bytes()).await.ok();
}

/// Deploys a pipeline of four stages, the last of which may call an API.
async fn add_pipeline(broker: &Broker, component: &Path) {
    broker.create_topic("step.0", 1).await;
    for stage in 1..=4 {
        let api = if stage == 4 { " --allow-http tax.example" } else { "" };
        let flags = format!("--on step.{} --out step.{stage}{api}", stage - 1);
        broker.deploy(&format!("stage-{stage}"), World::Consumer, component, &flags).await;
    }
}

async fn link(broker: &Broker) -> String {
    broker.run("console").await.ok().stdout.trim().to_owned()
}

#[tokio::test]
#[ignore = "needs Chromium and Playwright"]
async fn each_page_and_each_button_works_in_a_browser() {
    let node = require("node");
    let chromium = require("chromium");
    require("playwright-core");
    let modules = repository().join("target/tools/node/node_modules");
    let broker = busy_broker().await;
    let mut browse = Command::new(node);
    browse.arg(repository().join("tests/e2e/console/browse.js")).arg(link(&broker).await);
    browse.env("NODE_PATH", modules).env("CHROMIUM", chromium);
    browse.env("BROKER_PID", broker.id().to_string());
    if let Some(directory) = std::env::var_os("LOGMILL_SCREENSHOTS") {
        browse.env("SCREENSHOTS", directory);
    }
    let browsed = tokio::task::spawn_blocking(move || browse.output().unwrap()).await.unwrap();
    let problems = String::from_utf8_lossy(&browsed.stdout);
    assert!(browsed.status.success(), "{problems}{}", String::from_utf8_lossy(&browsed.stderr));
    until("the fixed records are done", async || {
        let counts = broker.describe("triage").await.counts;
        (counts.done == 4).then_some(())
    })
    .await;
}

/// Signs in, and returns the cookie.
pub(crate) async fn sign_in(broker: &Connector) -> String {
    let form = format!("to=/topics&token={}", broker.token());
    let content_type = [("content-type", "application/x-www-form-urlencoded")];
    let response = http(broker, "POST /sign-in", &content_type, form.as_bytes()).await;
    assert_eq!(response.status, 303, "{response:?}");
    let head = response.head.to_lowercase();
    assert!(head.contains("\r\nlocation: /topics\r\n"), "{head}");
    assert!(head.contains("; httponly; samesite=strict"), "{head}");
    let (_, cookie) = response.head.split_once("logmill-session").unwrap();
    format!("logmill-session{}", cookie.split(';').next().unwrap())
}

#[tokio::test]
async fn the_console_requires_a_session_and_rejects_cross_origin_requests() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let response = http(&broker, "GET /topics/in", &[], b"").await;
    assert_eq!(response.status, 303, "{response:?}");
    assert!(response.head.contains("/sign-in?to=%2Ftopics%2Fin"), "{response:?}");
    let content_type = ("content-type", "application/x-www-form-urlencoded");
    http(&broker, "POST /sign-in", &[content_type], b"token=x")
        .await
        .rejected(401, "Unknown token");
    let cookie = sign_in(&broker).await;
    let forged = format!("{}=AAAA", cookie.split('=').next().unwrap());
    let forged = ("cookie", forged.as_str());
    assert_eq!(http(&broker, "GET /topics/in", &[forged], b"").await.status, 303);
    assert!(!cookie.contains(broker.token()), "pages on other ports can see the cookie");
    let session = ("cookie", cookie.as_str());
    let page = http(&broker, "GET /topics/in", &[session], b"").await;
    assert_eq!(page.status, 200, "{page:?}");
    assert!(page.head.contains("default-src 'none'"), "{page:?}");
    let evil = ("origin", "http://evil.example");
    let produce =
        http(&broker, "POST /topics/in", &[session, content_type, evil], b"key=&value=1").await;
    produce.rejected(403, "web page");
    let produce = http(&broker, "POST /topics/in", &[session, content_type], b"key=&value=1").await;
    assert_eq!(produce.status, 303, "{produce:?}");
    // API paths do not accept cookies.
    http(&broker, "GET /topics/in/records", &[session], b"")
        .await
        .rejected(401, "requires a token");
}

pub(crate) async fn open(client: &Connector, path: &str) -> HttpResponse {
    let cookie = sign_in(client).await;
    http(client, &format!("GET {path}"), &[("cookie", cookie.as_str())], b"").await
}

/// Submits a form.
pub(crate) async fn submit(client: &Connector, path: &str, form: &str) -> HttpResponse {
    let cookie = sign_in(client).await;
    let headers =
        [("cookie", cookie.as_str()), ("content-type", "application/x-www-form-urlencoded")];
    http(client, &format!("POST {path}"), &headers, form.as_bytes()).await
}

/// The target of the link with this text.
fn target(page: &str, text: &str) -> Option<String> {
    let (before, _) = page.split_once(&format!("\">{text}</a>"))?;
    Some(before.rsplit_once('"')?.1.replace("&#38;", "&").replace("&amp;", "&"))
}

#[tokio::test]
async fn a_search_covers_all_partitions_within_the_rights_of_its_token() {
    let broker = Broker::start(PROGRAM).await;
    add_orders(&broker).await;
    broker.produce("orders", &[r#"{"amount":"12"}"#]).await;
    broker.create_topic("secret", 1).await;
    let reader = broker.with_token("reader", "--allow consume --topic orders").await;
    let mut next = Some("/topics/orders/search?where=value.amount+%3E%3D+10".to_owned());
    let mut pages = String::new();
    for _ in 0..20 {
        let Some(path) = next.take() else { break };
        let page = open(&reader, &path).await;
        assert_eq!(page.status, 200, "{page:?}");
        next = target(&page.body, "Search older records");
        pages.push_str(&page.body);
    }
    assert_eq!(next, None);
    for amount in 0..120 {
        let rows = pages.matches(&format!("<code>c{amount}</code>")).count();
        assert_eq!(rows, usize::from(amount >= 10), "{amount}");
    }
    assert!(pages.contains("The expression cannot be decided for 1 record,"), "{pages}");
    let invalid = open(&reader, "/topics/orders/search?where=value.amount+%3D+3").await;
    assert!(invalid.body.contains("invalid expression: 1:14"), "{invalid:?}");
    assert_eq!(open(&reader, "/topics/secret/search?where=true").await.status, 403);

    let flags = "--allow consume --topic orders --max-bytes-per-second 1024";
    let limited = broker.with_token("limited", flags).await;
    let page = open(&limited, "/topics/orders/search?where=false").await;
    assert!(page.body.contains("reached the limit of one request"), "{page:?}");
}

#[tokio::test]
async fn the_right_to_read_state_suffices_for_the_state_browser() {
    let broker = Broker::start(PROGRAM).await;
    add_users(&broker).await;
    let reader =
        broker.with_token("reader", "--allow read-state --topic clicks* --topic users*").await;
    assert!(open(&reader, "/state").await.body.contains("enter its name"));
    assert!(open(&reader, "/state?name=users").await.head.contains("/deployments/users/state"));
    let keys = open(&reader, "/deployments/users/state?prefix=an").await;
    assert!(keys.body.contains("1 key, 3 values") && !keys.body.contains("bob"), "{keys:?}");
    assert!(!keys.body.contains("href=\"/deployments/users\""), "{keys:?}");
    let key = open(&reader, &target(&keys.body, "<code>anna</code>").unwrap()).await;
    assert!(key.body.contains("processing time (in 2"), "{key:?}");
    let complete = open(&reader, &target(&key.body, "Show the complete value").unwrap()).await;
    assert!(complete.body.contains("1 value, 4.9 KiB"), "{complete:?}");
    assert_eq!(target(&complete.body, "Show the complete value"), None);
    let consumer = broker.with_token("consumer", "--allow consume").await;
    assert_eq!(open(&consumer, "/deployments/users/state?key=anna").await.status, 403);
}

#[tokio::test]
async fn the_console_can_be_read_only_or_disabled() {
    let start = async |mode: &str| {
        let flags = vec!["--console".to_owned(), mode.to_owned()];
        Broker::start_with(PROGRAM, Setup { flags, ..Setup::default() }).await
    };
    let broker = start("read-only").await;
    broker.create_topic("in", 1).await;
    let cookie = sign_in(&broker).await;
    let content_type = ("content-type", "application/x-www-form-urlencoded");
    let headers = [("cookie", cookie.as_str()), content_type];
    let produce = http(&broker, "POST /topics/in", &headers, b"key=&value=1").await;
    produce.rejected(403, "read-only");
    assert_eq!(http(&broker, "GET /topics/in", &headers, b"").await.status, 200);
    let broker = start("off").await;
    http(&broker, "GET /", &[], b"").await.rejected(404, "path not found");
}

#[tokio::test]
async fn a_destructive_rollback_is_confirmed_on_a_second_page() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create q --on old").await.ok();
    broker.run("queue create q --on new --yes").await.ok();
    broker.produce("new", &["a"]).await;
    let cookie = sign_in(&broker).await;
    let headers =
        [("cookie", cookie.as_str()), ("content-type", "application/x-www-form-urlencoded")];
    let page = http(&broker, "POST /deployments/q/rollback", &headers, b"to=1").await;
    assert!(page.body.contains("This will remove the source new"), "{page:?}");
    assert_eq!(broker.describe("q").await.active_version, 2);
    let field = page.body.split_once(r#"name="accepted" value=""#).unwrap().1;
    let form = format!("to=1&accepted={}", field.split('"').next().unwrap().replace("&#34;", "\""));
    http(&broker, "POST /deployments/q/rollback", &headers, form.as_bytes()).await;
    assert_eq!(broker.describe("q").await.active_version, 1);
}

#[tokio::test]
async fn a_repair_is_previewed_and_confirmed_with_its_choices() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.deploy("m", World::Consumer, &component, "--on in --out out").await;
    broker.run("topic alter out --compact --yes").await.ok();
    broker.run("queue create q --on out").await.ok();
    broker.logmill(&["produce", "in", "0 reject", "--key", "k"]).await.ok();
    broker.produce("in", &["1 done"]).await;
    broker.settled("m").await;
    broker.deploy("m", World::Consumer, &component, "--config fixed=yes --config tag=x").await;
    let shows = async |text: &str| {
        let page = async || open(&broker, "/replays/1").await.body.contains(text).then_some(());
        until(text, page).await;
    };

    assert_eq!(submit(&broker, "/replays", "name=m&from=earliest&mode=repair").await.status, 303);
    shows("Apply repair").await;
    shows("dead letters: 1 closed, 0 new, 0 still failing").await;
    submit(&broker, "/replays/1/confirm", "").await.rejected(400, "new records for queue q");
    // The command line leaves a repair ready that it has not started.
    broker.run("replay confirm 1 --accept new-last-values").await.rejected(2, "add --yes");
    assert_eq!(broker.describe("m").await.open_dead_letters, 1);

    assert_eq!(submit(&broker, "/replays/1/confirm", "accept=new-last-values").await.status, 303);
    shows("The repair is applied").await;
    shows("/topics/out.corrections").await;
    assert_eq!(broker.describe("m").await.open_dead_letters, 0);
    broker.run("replay confirm 1 --accept new-failures --yes").await.rejected(2, "other choices");
    let audit = broker.run("audit").await.ok().stdout;
    let is_recorded =
        |line: &str| line.contains("dead_letters_closed=1") && line.contains("new-last-values");
    assert!(audit.lines().any(is_recorded), "{audit}");
}
