//! The rows of the console.

use logmill_tests::{Connector, http};

use super::Access::{Administrator, Authenticated, Public};
use super::fixture::{Fixture, OWN};
use super::http::{Authorization, Request};
use super::{Row, Statuses};

const FORM: (&str, &str) = ("content-type", "application/x-www-form-urlencoded");
const PAGE: Statuses =
    Statuses { allowed: "200", foreign: "403", revoked: "303 sign-in", anonymous: "303 sign-in" };

pub(super) async fn rows(fixture: &Fixture) -> Vec<Row> {
    let repair = fixture.empty_repair(OWN).await;
    let replay = fixture.paused_replay(OWN).await;
    let replay = |action: &str| format!("/replays/{replay}{action}");
    let deployment = |action: &str, form: &str| {
        let path = format!("/deployments/acme.worker/{action}");
        post(&path, form, &format!("module.{action}")).audited()
    };
    let dead_letters = |path: &str, form: &str, operation: &str| {
        post(&format!("/dead-letters/acme.worker/{path}"), form, operation)
            .denied_as("module.describe")
    };
    let mut sign_in = Request::new("POST /sign-in", "", Authorization::Form);
    sign_in.headers.push(FORM);
    let signed_in = Statuses { allowed: "303", revoked: "401", anonymous: "401", ..PAGE };
    vec![
        // A tenant is redirected to its topics.
        get("/", "status").access(Administrator).statuses(|statuses| statuses.foreign = "303"),
        get("/cluster", "status").access(Administrator),
        get("/topology", "topic.ls").access(Authenticated).shows("acme.worker"),
        get("/topics", "topic.ls").access(Authenticated).shows("acme.in"),
        get("/topics/acme.in", "topic.describe").shows("acme.worker"),
        post("/topics/acme.in", "key=&value=new+none", "produce"),
        get("/topics/acme.in/search", "fetch").shows("acme.in"),
        get("/topics/acme.in/0/0", "fetch").shows("acme-payload"),
        get("/timeline?key=k", "timeline").access(Authenticated).shows("acme-payload"),
        get("/groups", "group.ls").access(Authenticated).shows("acme.readers"),
        get("/groups/acme.readers", "group.describe").shows("acme.in"),
        post("/groups/acme.readers", r#"topic=acme.in&to=latest&accepted=[{"kind":"skips_records","resource":"acme.readers"}]"#, "group.reset").audited(),
        get("/replays", "replay.ls").access(Authenticated).shows("acme.worker"),
        get(&replay(""), "replay.show").shows("acme.worker"),
        post(&replay("/cancel"), "", "replay.set").audited(),
        post("/replays", "name=acme.worker&mode=shadow", "replay.start").audited(),
        post(&format!("/replays/{repair}/confirm"), "", "replay.confirm").audited(),
        get("/dead-letters", "module.ls").access(Authenticated).shows("acme.worker"),
        get("/dead-letters/acme.worker", "dlq.ls").denied_as("module.describe"),
        get("/dead-letters/acme.worker/0/3", "dlq.ls")
            .denied_as("module.describe")
            .shows("acme-payload"),
        dead_letters("0/3/edit", "value=new+none", "dlq.edit")
            .audited_as(&["dlq.edit", "dlq.redrive"]),
        dead_letters("0/4/redrive", "", "dlq.redrive").audited(),
        dead_letters("0/5/purge", "", "dlq.purge").audited(),
        // It selects no dead letters: later rows need them.
        dead_letters("purge", "until=1", "dlq.ls"),
        get("/deployments", "module.ls").access(Authenticated).shows("acme.worker"),
        get("/deployments/acme.worker", "module.describe").shows("acme.out"),
        get("/state", "module.ls").access(Authenticated).shows("acme.worker"),
        get("/deployments/acme.worker/state", "state.read"),
        deployment("pause", ""),
        deployment("resume", ""),
        deployment("limits", "deadline=3000"),
        post("/deployments/acme.worker/rollback", "to=1", "catalog.apply").denied_as("module.rollback").audited_as(&["module.rollback"]),
        sign_in.into_row("", signed_in).access(Authenticated),
        get("/sign-in", "").access(Public),
        post("/sign-out", "", "")
            .access(Public)
            .statuses(|statuses| statuses.allowed = "303 sign-in"),
        get("/assets/console.css", "").access(Public),
        get("/assets/console.js", "").access(Public),
        get("/assets/idiomorph.js", "").access(Public),
        get("/assets/uplot.css", "").access(Public),
        get("/assets/uplot.js", "").access(Public),
    ]
}

fn get(path: &str, operation: &str) -> Row {
    Request::new(&format!("GET {path}"), "", Authorization::Cookie).into_row(operation, PAGE)
}

fn post(path: &str, form: &str, operation: &str) -> Row {
    let mut request = Request::new(&format!("POST {path}"), form, Authorization::Cookie);
    request.headers.push(FORM);
    request.into_row(operation, Statuses { allowed: "303", ..PAGE })
}

/// Returns the session cookie of a token.
pub(super) async fn sign_in(broker: &Connector, token: &str) -> String {
    let response =
        http(broker, "POST /sign-in", &[FORM], format!("token={token}").as_bytes()).await;
    let (_, cookie) = response.head.split_once("set-cookie: ").unwrap();
    cookie.split(';').next().unwrap().to_owned()
}
