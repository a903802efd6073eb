//! Tests that a project changes no resource of another owner, and deletes only its own.

use logmill_wire::ErrorCode::BadRequest;

use super::fixture::Fixture;
use super::requests::{
    HOUR_MS, Request, alter_token, alter_topic, cron, queue, request, token, topic, webhook,
};

fn resources() -> [Request; 6] {
    [
        topic("t"),
        topic("in"),
        queue("q").on("in"),
        webhook("w").on("in"),
        cron("c", "in"),
        token("worker"),
    ]
}

fn changes() -> [Request; 9] {
    [
        alter_topic("t"),
        alter_topic("t").with("partitions", 2),
        topic("t").with("partitions", 2),
        request("topic_webhook", "t"),
        queue("q").with("lease_ms", HOUR_MS),
        request("module_resume", "q"),
        webhook("w").on("in").with("max_attempts", 2),
        cron("c", "t"),
        alter_token("worker", "consume"),
    ]
}

fn deletions() -> [Request; 4] {
    [
        request("topic_delete", "t"),
        request("module_delete", "q"),
        request("cron_delete", "c"),
        request("token_revoke", "worker"),
    ]
}

fn owned_by_prod() -> Fixture {
    Fixture::new(&resources().map(|resource| resource.owner("prod")))
}

#[test]
fn the_owner_and_manual_commands_may_change_and_delete_a_resource() {
    for request in changes().into_iter().chain(deletions()) {
        owned_by_prod().apply(&[request.owner("prod")]);
    }
    for request in changes().into_iter().chain(deletions()) {
        owned_by_prod().apply(&[request]);
    }
}

#[test]
fn another_environment_may_neither_change_nor_delete_a_resource() {
    let fixture = owned_by_prod();
    for change in changes() {
        let error = "belongs to environment prod of project shop";
        fixture.assert_rejected(BadRequest, &[(change.owner("staging"), error)]);
    }
    for deletion in deletions() {
        let error = "does not belong to environment staging";
        fixture.assert_rejected(BadRequest, &[(deletion.owner("staging"), error)]);
    }
}

#[test]
fn a_project_may_change_a_manual_resource_but_does_not_become_its_owner() {
    let mut fixture = Fixture::new(&resources());
    fixture.apply(&changes().map(|change| change.owner("prod")));
    for deletion in deletions() {
        let error = "does not belong to environment prod";
        fixture.assert_rejected(BadRequest, &[(deletion.owner("prod"), error)]);
    }
}
