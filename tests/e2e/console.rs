//! The console in a real browser, and what it refuses.

use std::process::Command;

use logmill_client::World;
use logmill_tests::{Broker, Setup, guest, http, repository, require, until};

use crate::PROGRAM;

/// A broker on which each page has something to show: a module with dead letters in its second version, a group and a queue.
async fn busy_broker() -> Broker {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let flags = "--on in --out out --from earliest --max-attempts 1";
    broker.deploy("triage", World::Consumer, &component, flags).await;
    for value in ["0 done", "1 reject", "2 fail"] {
        broker.logmill(&["produce", "in", value, "--key", "octo-org/repo"]).await.ok();
    }
    broker.described("triage", |it| it.counts.dead_lettered == 2).await;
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
    let kind = [("content-type", "application/x-www-form-urlencoded")];
    let answer = http(broker, "POST /sign-in", &kind, form.as_bytes()).await;
    assert_eq!(answer.status, 303, "{answer:?}");
    let head = answer.head.to_lowercase();
    assert!(head.contains("\r\nlocation: /topics\r\n"), "{head}");
    assert!(head.contains("; httponly; samesite=strict"), "{head}");
    let (_, cookie) = answer.head.split_once("logmill-session").unwrap();
    format!("logmill-session{}", cookie.split(';').next().unwrap())
}

#[tokio::test]
async fn the_console_is_for_those_who_are_signed_in_and_for_its_own_pages() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let answer = http(&broker, "GET /topics/in", &[], b"").await;
    assert_eq!(answer.status, 303, "{answer:?}");
    assert!(answer.head.contains("/sign-in?to=%2Ftopics%2Fin"), "{answer:?}");
    let kind = ("content-type", "application/x-www-form-urlencoded");
    http(&broker, "POST /sign-in", &[kind], b"token=x").await.rejected(401, "Unknown token");
    let cookie = sign_in(&broker).await;
    let forged = format!("{}=AAAA", cookie.split('=').next().unwrap());
    let forged = ("cookie", forged.as_str());
    assert_eq!(http(&broker, "GET /topics/in", &[forged], b"").await.status, 303);
    assert!(!cookie.contains(broker.token()), "a page of another port may see it");
    let session = ("cookie", cookie.as_str());
    let page = http(&broker, "GET /topics/in", &[session], b"").await;
    assert_eq!(page.status, 200, "{page:?}");
    assert!(page.head.contains("default-src 'none'"), "{page:?}");
    let evil = ("origin", "http://evil.example");
    let produce = http(&broker, "POST /topics/in", &[session, kind, evil], b"key=&value=1").await;
    produce.rejected(403, "web page");
    let produce = http(&broker, "POST /topics/in", &[session, kind], b"key=&value=1").await;
    assert_eq!(produce.status, 303, "{produce:?}");
    // Other paths take no cookies: they are for programs.
    http(&broker, "GET /topics/in/records", &[session], b"")
        .await
        .rejected(401, "requires a token");
}

#[tokio::test]
async fn a_read_only_console_changes_nothing_and_it_can_be_off() {
    let start = async |mode: &str| {
        let flags = vec!["--console".to_owned(), mode.to_owned()];
        Broker::start_with(PROGRAM, Setup { flags, ..Setup::default() }).await
    };
    let broker = start("read-only").await;
    broker.create_topic("in", 1).await;
    let cookie = sign_in(&broker).await;
    let kind = ("content-type", "application/x-www-form-urlencoded");
    let headers = [("cookie", cookie.as_str()), kind];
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
