//! Control requests and responses.

use bytes::Bytes;
use logmill_model::{PolicyChange, RetentionLimit, StartPosition, TopicName, TopicPolicy};
use logmill_wire::{Frame, Mode, Request, ResetRequest, Response, StreamKind, ops};

use super::support::{Client, Site, audit_entries};

fn topic(name: &str) -> TopicName {
    name.parse().unwrap()
}

#[tokio::test]
async fn topics_are_created_listed_described_and_deleted() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    let created = client.create("a", 3).await;
    assert_eq!((created.name.as_str(), created.partitions.len()), ("a", 3));
    client.create("b", 1).await;
    match client.call(Request::TopicLs(ops::TopicLs)).await {
        Ok(Response::Topics(topics)) => {
            let names: Vec<_> = topics.iter().map(|topic| topic.name.as_str()).collect();
            assert_eq!(names, ["a", "b"]);
        }
        other => panic!("{other:?}"),
    }
    let described =
        client.call(Request::TopicDescribe(ops::TopicDescribe { topic: topic("a") })).await;
    assert_eq!(described, Ok(Response::from(created)));
    let deleted = client
        .call(Request::TopicDelete(ops::TopicDelete { topic: topic("a"), owner: None }))
        .await;
    assert_eq!(deleted, Ok(Response::Done));
    match client.call(Request::Status(ops::Status)).await {
        Ok(Response::Status(status)) => {
            assert_eq!(status.topics.len(), 1);
            assert_eq!(status.epoch, server.engine().epoch().0);
        }
        other => panic!("{other:?}"),
    }
}

fn create(name: &str, partitions: u32) -> Request {
    Request::TopicCreate(ops::TopicCreate {
        topic: topic(name),
        partitions,
        policy: TopicPolicy::default(),
        placement: Default::default(),
        owner: None,

        kafka_settings: Default::default(),
        labels: Default::default(),
        gateway: None,
        exchange: None,
    })
}

fn altered(name: &str, change: PolicyChange) -> Request {
    Request::TopicAlter(ops::TopicAlter {
        topic: topic(name),
        change,
        partitions: None,
        mode: Mode::Force,
        owner: None,
        kafka_settings: Default::default(),
        labels: Default::default(),
        gateway: None,
        exchange: None,
        webhook_key: None,
    })
}

#[tokio::test]
async fn a_bad_request_is_rejected_with_its_code_and_changes_nothing() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    client.create("a", 1).await;
    let before = server.engine().durable_csn();
    let name = || "none".parse().unwrap();
    let unlimited = PolicyChange {
        retention_bytes: Some(RetentionLimit::Unlimited),
        ..PolicyChange::default()
    };
    let zero =
        PolicyChange { retention_time_ms: Some(RetentionLimit::Of(0)), ..PolicyChange::default() };
    let to = StartPosition::Earliest;
    let reset = ResetRequest {
        mode: Mode::Force,
        name: name(),
        to,
        topic: None,
        partition: None,
        forget_claims: None,
        forget_state: None,
    };
    for (request, code) in [
        (create("a", 1), 13),
        (create("b", 0), 2),
        (create("b", 4097), 2),
        (altered("b", unlimited), 11),
        (altered("a", zero), 2),
        (Request::TopicDescribe(ops::TopicDescribe { topic: topic("b") }), 11),
        (Request::TopicDelete(ops::TopicDelete { topic: topic("b"), owner: None }), 11),
        (Request::ModuleDescribe(ops::ModuleDescribe { name: name() }), 30),
        (Request::ModulePause(ops::ModulePause { name: name() }), 30),
        (
            Request::ModuleResume(ops::ModuleResume {
                name: name(),
                skip_lost: false,
                owner: None,
            }),
            30,
        ),
        (
            Request::ModuleResume(ops::ModuleResume { name: name(), skip_lost: true, owner: None }),
            30,
        ),
        (Request::ModuleReset(ops::ModuleReset(reset)), 30),
        (
            Request::ModuleDelete(ops::ModuleDelete {
                name: name(),
                owner: None,
                discards_messages: false,
            }),
            30,
        ),
        (
            Request::ModuleLogs(ops::ModuleLogs {
                name: name(),
                after: None,
                max: 1,
                wait_ms: 30_000,
            }),
            30,
        ),
    ] {
        let fault = client.call(request.clone()).await.unwrap_err();
        assert_eq!(fault.code.number(), code, "{request:?}: {}", fault.text);
        assert!(fault.no_side_effects && fault.request == 0, "{request:?}");
    }
    assert_eq!(
        client.call(Request::ModuleLs(ops::ModuleLs)).await,
        Ok(Response::Deployments(Vec::new()))
    );
    let rejected = [
        ["operator", "topic.create", "topic exists"],
        ["operator", "topic.create", "bad request"],
        ["operator", "topic.create", "bad request"],
        ["operator", "topic.alter", "unknown topic"],
        ["operator", "topic.alter", "bad request"],
        ["operator", "topic.delete", "unknown topic"],
        ["operator", "module.pause", "unknown deployment"],
        ["operator", "module.resume", "unknown deployment"],
        ["operator", "module.resume", "unknown deployment"],
        ["operator", "module.reset", "unknown deployment"],
        ["operator", "module.delete", "unknown deployment"],
    ];
    let entries = audit_entries(&server, 1 + rejected.len()).await;
    assert_eq!(entries[0], ["operator", "topic.create", "ok"]);
    assert_eq!(entries[1..], rejected);
    let audit_commits = 2 * rejected.len() as u64;
    assert_eq!(server.engine().durable_csn().0, before.0 + audit_commits);
}

async fn call_raw(client: &Client, bytes: &[u8]) -> logmill_wire::Fault {
    let mut stream = client.open().await;
    stream.send(&Frame::Open(StreamKind::Control, Bytes::copy_from_slice(bytes))).await;
    let fault = stream.fault().await;
    stream.ends().await;
    fault
}

#[tokio::test]
async fn an_unreadable_request_is_rejected_and_other_streams_continue() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    for (bytes, says) in [
        (&b""[..], "unexpected end of input"),
        (b"\xa0", "op"),
        (b"\xa1\x62op\x64nope", "nope"),
        // {"op": "topic.describe", "topic": "_catalog"}
        (b"\xa2\x62op\x6etopic.describe\x65topic\x68_catalog", "invalid topic name"),
    ] {
        let fault = call_raw(&client, bytes).await;
        assert_eq!(fault.code.number(), 2, "{}", fault.text);
        assert!(fault.text.contains(says), "{}", fault.text);
    }
    let mut garbage = client.open().await;
    garbage.send_bytes(b"no frame at all").await;
    assert_eq!(garbage.fault().await.code.number(), 2);
    let mut again = client.open().await;
    again.send_bytes(&[0x4c, 1, 0, 0, 0, 0, 0, 0]).await;
    let fault = again.fault().await;
    assert_eq!(fault.code.number(), 2, "{}", fault.text);
    client.create("a", 1).await;
}

#[tokio::test]
async fn requests_do_not_wait_for_one_another() {
    let site = Site::new();
    let server = site.start().await;
    let client = site.client(&server).await;
    site.storage.hold_syncs();
    let request = create("slow", 1);
    let mut slow = client.open_with(StreamKind::Control, &request).await;
    assert!(matches!(client.call(Request::TopicLs(ops::TopicLs)).await, Ok(Response::Topics(_))));
    site.storage.release_syncs();
    assert!(matches!(slow.reply().await, Ok(Response::Topic(_))));
}
