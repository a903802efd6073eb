//! The console: browser tests, authentication and read-only mode.

use std::process::Command;

use logmill_client::World;
use logmill_tests::{Broker, Setup, guest, http, repository, require, until};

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
    broker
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
async fn sign_in(broker: &Broker) -> String {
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
    broker.run("queue create q --on new").await.ok();
    broker.produce("new", &["a"]).await;
    let cookie = sign_in(&broker).await;
    let headers =
        [("cookie", cookie.as_str()), ("content-type", "application/x-www-form-urlencoded")];
    let page = http(&broker, "POST /deployments/q/rollback", &headers, b"to=1").await;
    assert!(page.body.contains("This will remove the source new"), "{page:?}");
    assert_eq!(broker.describe("q").await.active_version, 2);
    http(&broker, "POST /deployments/q/rollback", &headers, b"to=1&confirmed=true").await;
    assert_eq!(broker.describe("q").await.active_version, 1);
}
