//! Tests of control requests and uploads.

use logmill_model::{
    DiskLevel, LogLevel, ModuleDigest, Offset, PolicyChange, RetentionLimit, ShardId, Timestamp,
    TopicPolicy,
};
use logmill_wire::{
    Fault, Frame, Hello, Message, ModuleLogLine, PartitionDescription, TopicDescription, Welcome,
    ops,
};

use super::*;
use crate::fake_broker::{FakeBroker, Peer, soon, welcome};

/// Replies to one request, and returns it.
async fn respond(peer: &Peer, response: Result<Response, Fault>) -> Request {
    let mut stream = peer.stream().await;
    assert_eq!(stream.kind, StreamKind::Control);
    let request = stream.message();
    assert_eq!(stream.next().await, None, "only the request is sent");
    match response {
        Ok(response) => stream.reply(&response).await,
        Err(fault) => stream.reject(fault).await,
    }
    stream.writer.finish();
    request
}

fn topic() -> TopicDescription {
    TopicDescription {
        name: "t".parse().unwrap(),
        created_ts: Timestamp(1),
        policy: TopicPolicy::default(),
        partitions: vec![PartitionDescription {
            partition: 0,
            start: Offset(0),
            end: Offset(9),
            stable_end: None,
            bytes: 800,
            lost: 0,
        }],
        placement: Default::default(),
        shard: None,
        webhook: None,
        webhook_key: None,
        owner: None,
        shards: Vec::new(),
        kafka_settings: Default::default(),
        labels: Default::default(),
        gateway: None,
        exchange: None,
        corrections: 0,
    }
}

#[tokio::test]
async fn a_download_joins_its_chunks_and_verifies_the_digest() {
    use sha2::{Digest as _, Sha256};

    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let admin = client.admin();
    let digest = ModuleDigest(Sha256::digest("abcd").into());
    let chunk = |text: &'static str| {
        Response::Component(logmill_wire::ComponentChunk { size: 4, bytes: text.into() })
    };
    for (last, is_intact) in [("cd", true), ("cx", false), ("", false)] {
        let downloaded = admin.download("m".parse().unwrap(), digest);
        let responded = async {
            respond(&peer, Ok(chunk("ab"))).await;
            respond(&peer, Ok(chunk(last))).await
        };
        let (downloaded, request) = soon(async { tokio::join!(downloaded, responded) }).await;
        assert!(matches!(request, Request::ModuleDownload(ops::ModuleDownload { offset: 2, .. })));
        assert_eq!(downloaded.ok(), is_intact.then_some(Bytes::from_static(b"abcd")));
    }
}

#[tokio::test]
async fn a_call_sends_one_request_and_expects_its_kind_of_reply() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let admin = client.admin();
    let name = || "t".parse().unwrap();

    let created = admin.create_topic(name(), 3);
    let responded = respond(&peer, Ok(Response::from(topic())));
    let (created, request) = soon(async { tokio::join!(created, responded) }).await;
    assert_eq!(created, Ok(topic()));
    let policy = TopicPolicy::default();
    assert_eq!(
        request,
        Request::TopicCreate(ops::TopicCreate {
            topic: name(),
            partitions: 3,
            policy,
            placement: Default::default(),
            owner: None,
            kafka_settings: Default::default(),
            labels: Default::default(),
            gateway: None,
            exchange: None
        })
    );

    let change =
        PolicyChange { retention_bytes: Some(RetentionLimit::Unlimited), ..Default::default() };
    let altered =
        admin.alter_topic(name(), crate::TopicChange { policy: change, ..Default::default() });
    let responded = respond(&peer, Ok(Response::from(topic())));
    let (altered, request) = soon(async { tokio::join!(altered, responded) }).await;
    assert_eq!(
        (altered, request),
        (
            Ok(topic()),
            Request::TopicAlter(ops::TopicAlter {
                topic: name(),
                change,
                partitions: None,
                mode: Mode::default(),
                owner: None,
                kafka_settings: Default::default(),
                labels: Default::default(),
                gateway: None,
                exchange: None,
                webhook_key: None,
            })
        )
    );

    let listed = admin.topics();
    let responded = respond(&peer, Ok(Response::Topics(vec![topic()])));
    let (listed, request) = soon(async { tokio::join!(listed, responded) }).await;
    assert_eq!((listed, request), (Ok(vec![topic()]), Request::TopicLs(ops::TopicLs)));

    let deleted = admin.delete_topic(name());
    let responded = respond(&peer, Ok(Response::Status(status().into())));
    let (deleted, _) = soon(async { tokio::join!(deleted, responded) }).await;
    assert!(matches!(deleted, Err(Error::Protocol(_))), "{deleted:?}");

    let asked = admin.status();
    let responded = respond(&peer, Ok(Response::Status(status().into())));
    let (asked, request) = soon(async { tokio::join!(asked, responded) }).await;
    assert_eq!((asked, request), (Ok(status()), Request::Status(ops::Status)));
}

fn status() -> BrokerStatus {
    BrokerStatus {
        version: "0.1.0".into(),
        cluster: "c".into(),
        epoch: 1,
        uptime_ms: 2,
        journal_bytes: 3,
        disk_free_bytes: 4,
        disk: logmill_model::DiskUsage::default(),
        disk_level: DiskLevel::Full,
        durable_csn: 5,
        open_dead_letters: 6,
        clock_jump: None,
        clock_unconfirmed: None,
        held: None,
        corrupt: Vec::new(),
        unreadable_webhook_secrets: Vec::new(),
        unreadable_access_keys: Vec::new(),
        backups: None,
        panics: Vec::new(),
        waiting_replays: Vec::new(),
        retention_holds: Vec::new(),
        history_holds: Vec::new(),
        deletion: Vec::new(),
        stalled_shards: Vec::new(),
        open_transactions: Vec::new(),
        budgets: Vec::new(),
        backup: None,
        topics: vec![topic()],
        deployments: Vec::new(),
        forwarding: Vec::new(),
    }
}

#[tokio::test]
async fn a_log_query_has_a_sequence_and_a_wait() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let line = ModuleLogLine {
        sequence: 8,
        ts: Timestamp(1),
        level: LogLevel::Info,
        topic: None,
        partition: None,
        offset: None,
        attempt: None,
        text: "hi".into(),
    };
    let query = LogQuery { after: Some(7), max: 10, wait: Duration::from_millis(1500) };
    let admin = client.admin();
    let name = || "triage".parse().unwrap();
    let asked = admin.module_logs(name(), query);
    let responded = respond(&peer, Ok(Response::Log(vec![line.clone()])));
    let (lines, request) = soon(async { tokio::join!(asked, responded) }).await;
    assert_eq!(lines, Ok(vec![line]));
    let expected = Request::ModuleLogs(ops::ModuleLogs {
        name: name(),
        after: Some(7),
        max: 10,
        wait_ms: 1500,
    });
    assert_eq!(request, expected);
}

#[tokio::test]
async fn a_rejection_has_the_code_and_flags_of_the_fault() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let fault = Fault::new(ErrorCode::UnknownTopic, "no topic t");
    let admin = client.admin();
    let asked = admin.topic("t".parse().unwrap());
    let (asked, _) = soon(async { tokio::join!(asked, respond(&peer, Err(fault))) }).await;
    let error = asked.unwrap_err();
    assert_eq!(error.code(), Some(ErrorCode::UnknownTopic));
    assert!(!error.is_retryable() && error.has_no_side_effects());
    assert_eq!(error.to_string(), "unknown topic: no topic t");
}

/// The connection is lost after the request was read.
#[tokio::test]
async fn an_interrupted_change_has_an_unknown_outcome_but_a_query_does_not() {
    let broker = FakeBroker::start();
    for change in [true, false] {
        let once = broker.options().retry_for(Duration::ZERO);
        let (client, peer) = broker.connect_with(once).await;
        let admin = client.admin();
        let name = || "t".parse().unwrap();
        let asked = async {
            if change {
                admin.delete_topic(name()).await
            } else {
                admin.topic(name()).await.map(drop)
            }
        };
        let lose = async {
            let _stream = peer.stream().await;
            peer.close(ErrorCode::ShuttingDown.number(), "SIGTERM");
        };
        let (asked, ()) = soon(async { tokio::join!(asked, lose) }).await;
        let error = asked.unwrap_err();
        assert_eq!(error.has_no_side_effects(), !change, "{error}");
        assert_eq!(error.is_retryable(), !change, "{error}");
        assert!(error.to_string().contains("shutting down: SIGTERM"), "{error}");
    }
}

#[tokio::test]
async fn an_interrupted_query_is_retried_on_a_new_connection() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let admin = client.admin();
    let serve = async {
        let _unanswered = peer.stream().await;
        peer.close(0, "");
        let peer = broker.accept_client().await;
        respond(&peer, Err(Fault::new(ErrorCode::ShuttingDown, "SIGTERM"))).await;
        (respond(&peer, Ok(Response::from(topic()))).await, peer)
    };
    let (asked, (request, _peer)) =
        soon(async { tokio::join!(admin.topic("t".parse().unwrap()), serve) }).await;
    assert_eq!(
        (asked, request),
        (Ok(topic()), Request::TopicDescribe(ops::TopicDescribe { topic: topic().name }))
    );
}

#[tokio::test]
async fn a_change_is_sent_on_a_new_connection_if_the_old_one_was_lost_before() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    peer.close(0, "");
    soon(client.connection().closed()).await;
    let admin = client.admin();
    let serve = async {
        let peer = broker.accept_client().await;
        (respond(&peer, Ok(Response::Done)).await, peer)
    };
    let (deleted, (request, _peer)) =
        soon(async { tokio::join!(admin.delete_topic("t".parse().unwrap()), serve) }).await;
    assert_eq!(
        (deleted, request),
        (Ok(()), Request::TopicDelete(ops::TopicDelete { topic: topic().name, owner: None }))
    );
}

#[tokio::test]
async fn uploaded_bytes_arrive_unchanged() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let module: Bytes = (0..1_000_003_u32).map(|n| n.to_le_bytes()[0]).collect();
    let described = ModuleDescription {
        digest: ModuleDigest([7; 32]),
        bytes: module.len() as u64,
        worlds: Vec::new(),
        is_stream: false,
        imports: Vec::new(),
        compile_ms: 12,
    };
    let serve = async {
        let mut stream = peer.stream().await;
        assert_eq!(stream.kind, StreamKind::Upload);
        let Upload { length, edit: None, .. } = stream.message() else { unreachable!("a module") };
        let bytes = soon(stream.reader.rest(length as usize + 1)).await;
        stream.reply(&Response::Module(described.clone())).await;
        stream.writer.finish();
        (length, bytes)
    };
    let admin = client.admin();
    let uploaded = admin.upload(module.clone());
    let (uploaded, (length, bytes)) = soon(async { tokio::join!(uploaded, serve) }).await;
    assert_eq!(uploaded, Ok(described.clone()));
    assert_eq!((length, bytes), (module.len() as u64, module.to_vec()));
}

/// The broker reads only the opening.
#[tokio::test]
async fn an_upload_that_is_rejected_midway_reports_the_reason() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let reject = async {
        let mut stream = peer.stream().await;
        stream.reader.stop();
        stream.reject(Fault::new(ErrorCode::DiskFull, "no room for it")).await;
        stream.writer.finish();
        stream
    };
    let admin = client.admin();
    let uploaded = admin.upload(vec![0; 20_000_000].into());
    let (uploaded, _stream) = soon(async { tokio::join!(uploaded, reject) }).await;
    assert_eq!(uploaded.unwrap_err().code(), Some(ErrorCode::DiskFull));
    let too_large = soon(admin.upload(vec![0; MODULE_BYTES_MAX + 1].into())).await;
    assert_eq!(too_large.unwrap_err().code(), Some(ErrorCode::ModuleRejected));
}

#[tokio::test]
async fn pages_are_joined_to_one_reply() {
    let broker = FakeBroker::start();
    let (client, peer) = broker.connect().await;
    let topics = vec![topic(); 100];
    let admin = client.admin();
    let responded = async {
        let mut stream = peer.stream().await;
        let mut bytes = Response::Topics(topics.clone()).to_bytes().unwrap();
        for page in [1, 0, 700] {
            stream.send(&Frame::Page(bytes.split_to(page))).await;
        }
        stream.send(&Frame::Reply(bytes)).await;
        stream.writer.finish();
    };
    let (listed, ()) = soon(async { tokio::join!(admin.topics(), responded) }).await;
    assert_eq!(listed, Ok(topics));
}

#[tokio::test]
async fn a_request_follows_its_topic_to_another_shard() {
    let broker = FakeBroker::start();
    let (client, first) = broker.connect().await;
    let admin = client.admin();
    let described = admin.topic("t".parse().unwrap());
    let served = async {
        let moved = Fault::new(ErrorCode::OtherShard, "topic t is in shard 3").at_record(Some(3));
        respond(&first, Err(moved)).await;
        let peer = broker.accept().await;
        let mut stream = peer.stream().await;
        let hello: Hello = stream.message();
        stream.reply(&Welcome { shard: hello.shard, ..welcome() }).await;
        stream.writer.finish();
        respond(&peer, Ok(Response::from(topic()))).await;
        (hello.shard, peer)
    };
    let (described, (shard, _peer)) = soon(async { tokio::join!(described, served) }).await;
    assert_eq!((described, shard), (Ok(topic()), ShardId(3)));
}
