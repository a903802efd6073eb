//! The rows of the native protocol.

use bytes::Bytes;
use logmill_model::{Offset, RecordBatch, Secret, StartPosition, WebhookScheme};
use logmill_tests::{Connector, RawConnection, encoded, guest, record};
use logmill_wire::{
    ALPN, Accepts, Change, DeadLetterEdit, DeployRequest, ErasureRequest, Frame, FrameType,
    Message, Mode, Produce, ProduceOpen, QueuePoll, Response, StreamKind, SubscribeOpen,
    TopicPartition, Upload, ops,
};
use serde_json::{Value, json};

use super::Access::{Administrator, Authenticated};
use super::fixture::{Fixture, OWN, add_group, cron, delay};
use super::{Outcome, Row, Statuses};

const RESPONSES: Accepts = Accepts::new(&[
    FrameType::Reply,
    FrameType::Fault,
    FrameType::Ack,
    FrameType::Data,
    FrameType::Progress,
]);

pub(super) async fn rows(fixture: &Fixture) -> Vec<Row> {
    let replay = fixture.paused_replay(OWN).await;
    add_group(&fixture.broker, "acme.native", "acme.in").await;
    let module = std::fs::read(guest("scripted").await).unwrap();
    let worker = |op: &str, mut parameters: Value| {
        parameters["name"] = "acme.worker".into();
        control(op, parameters)
    };
    let partition = TopicPartition { topic: "acme.in".parse().unwrap(), partition: 0 };
    let edit =
        DeadLetterEdit { name: "acme.worker".parse().unwrap(), partition: 0, offset: Offset(2) };
    let mut deploy = DeployRequest::new("acme.worker".parse().unwrap(), fixture.digest);
    deploy.patch.max_attempts = Some(3);
    let webhook = ops::TopicWebhook {
        topic: "acme.new".parse().unwrap(),
        webhook: Some((WebhookScheme::GitHub, Secret::new("secret"))),
        mode: Mode::default(),
        owner: None,
    };
    let erasure = ErasureRequest {
        keys: vec!["nobody".into()],
        topics: vec!["acme.events".parse().unwrap()],
        mode: Mode::Force,
        ..ErasureRequest::default()
    };
    let none = || json!({});
    let rights = |right: &str| json!({"name": "new", "allow": [right], "topic": "*"});
    let mut rows = vec![
        stream("produce", Request::produce("acme.in")),
        stream("fetch", Request::subscribe("acme.in")).shows("acme-payload"),
        upload("module.upload", None, module).access(Authenticated),
        upload("dlq.edit", Some(edit), b"new none".to_vec()).audited(),
        control("topic.create", json!({"topic": "acme.new", "partitions": 1})).audited(),
        control("topic.alter", json!({"topic": "acme.new", "partitions": 2})).audited(),
        typed(webhook).audited(),
        control("topic.ls", none()).access(Authenticated).shows("acme.in"),
        control("topic.describe", json!({"topic": "acme.in"})),
        control("topic.delete", json!({"topic": "acme.new"})).audited(),
        control("producer.register", none()).access(Authenticated),
        control("status", none()).access(Administrator).shows("globex.in"),
        needs_cluster(control("cluster.status", none())).access(Administrator),
        needs_cluster(control("cluster.drain", json!({"broker": "1"})))
            .access(Administrator)
            .audited(),
        control("backup", json!({"to": fixture.backup.path()})).access(Administrator).audited(),
        control("clean", none()).access(Administrator).audited(),
        control("audit.ls", json!({"max": 100})).access(Administrator).shows("topic.delete"),
        control("token.create", rights("produce")).access(Administrator).audited(),
        control("token.alter", rights("consume")).access(Administrator).audited(),
        control("token.ls", none()).access(Authenticated).shows("acme.*"),
        control("token.revoke", json!({"name": "new"})).access(Administrator).audited(),
        control("trace", json!({"topic": "acme.in", "partition": 0, "offset": 0}))
            .shows("acme.out"),
        control("timeline", json!({"key": "k"})).access(Authenticated).shows("acme.worker"),
        worker("trace.of", json!({"from": "earliest"})),
        control("replay.ls", none()).access(Authenticated).shows("acme.worker"),
        control("replay.show", json!({"replay": replay, "examples": true})).shows("acme.worker"),
        control("replay.set", json!({"replay": replay, "state": "canceled"})).audited(),
        worker("dlq.ls", json!({"partition": 0, "from": 0, "max": 10})),
        worker("dlq.redrive", json!({"partition": 0, "offsets": [0]})).audited(),
        worker("dlq.purge", json!({"partition": 0, "offsets": [1]})).audited(),
        control("module.ls", none()).access(Authenticated).shows("acme.worker"),
        worker("module.describe", none()).shows("acme.out"),
        worker("module.versions", none()),
        worker("module.download", json!({"digest": fixture.digest, "offset": 0})),
        worker("module.diff", json!({"from": 1, "to": 2})),
        worker("state.read", none()),
        worker(
            "state.wait",
            json!({"record": {"topic": "acme.in", "partition": 0, "offset": 0}, "wait_ms": 0}),
        ),
        worker("module.logs", json!({"max": 10})),
        typed(ops::ModuleDeploy(deploy.into())).audited(),
        worker("module.rollback", none()).audited(),
        worker("module.limits", json!({"deadline_ms": 2000})).audited(),
        worker("module.pause", none()).audited(),
        worker("module.resume", none()).audited(),
        worker("replay.stages", json!({"from": "earliest"})).shows("acme.worker"),
        worker("replay.since", json!({"version": 1})),
        worker("replay.start", json!({"from": "earliest", "mode": "shadow"})).audited(),
        bad_request(worker("module.advance", json!({"to": 1, "mode": "force"}))).audited(),
        worker("module.reset", json!({"to": "latest", "mode": "dry_run"})),
        worker("module.reset", json!({"to": "latest", "mode": "force"})).audited(),
        control(
            "webhook.create",
            json!({"name": "acme.hook", "on": ["acme.events"], "url": "https://example.com"}),
        )
        .audited(),
        control("webhook.alter", json!({"name": "acme.hook", "headers": []})).audited(),
        control("webhook.rotate", json!({"name": "acme.hook"})).audited(),
        typed(ops::ErasureStart(erasure)).audited(),
        control("erasure.ls", none()).access(Authenticated),
        control("module.delete", json!({"name": "acme.hook"})).audited(),
    ];
    rows.extend(
        [queue_rows(), apply_rows(fixture), repair_rows(fixture).await].into_iter().flatten(),
    );
    rows.extend(group_rows(&partition).into_iter().chain(schedule_rows(fixture).await));
    rows
}

fn group_rows(partition: &TopicPartition) -> Vec<Row> {
    let group = |op: &str, mut parameters: Value| {
        parameters["group"] = "acme.native".into();
        control(op, parameters)
    };
    vec![
        group("group.commit", json!({"offsets": [[partition, 1]]})),
        group("group.poll", json!({"member": "m", "client": "test", "topics": ["acme.in"]})),
        group("group.describe", json!({})).shows("acme.in"),
        control("group.ls", json!({})).access(Authenticated).shows("acme.native"),
        group("group.leave", json!({"member": "m"})),
        group("group.reset", json!({"topic": "acme.in", "to": "latest", "mode": "force"}))
            .audited(),
        group("group.delete", json!({"mode": "force"})).audited(),
    ]
}

async fn schedule_rows(fixture: &Fixture) -> Vec<Row> {
    let id = fixture.delayed_record(OWN).await;
    vec![
        typed(delay("acme.in", "new none")),
        control("schedule.ls", json!({"max": 10})).access(Authenticated).shows("acme.in"),
        control("schedule.describe", json!({"id": id})).shows("acme-payload"),
        control("schedule.cancel", json!({"id": id})).audited(),
        typed(cron("acme.new", "acme.in", "new none")).audited(),
        control("cron.ls", json!({})).access(Authenticated).shows("acme-payload"),
        control("cron.delete", json!({"name": "acme.yearly"})).audited(),
        control("secrets.status", json!({})).access(Administrator),
        control("secrets.reencrypt", json!({})).access(Administrator).audited(),
        control("release", json!({})).access(Administrator).audited(),
        control("clock.accept", json!({"mode": "force"})).access(Administrator).audited(),
    ]
}

/// Each change needs the rights of its own operation, also in a dry run.
fn apply_rows(fixture: &Fixture) -> Vec<Row> {
    let parsed = |change: Value| serde_json::from_value::<Change>(change).unwrap();
    let deploy = DeployRequest::new("acme.worker".parse().unwrap(), fixture.digest);
    let webhook =
        json!({"name": "acme.planned", "on": ["acme.events"], "url": "https://example.com"});
    let token =
        |right: &str| json!({"token_define": {"name": "planned", "allow": [right], "topic": "*"}});
    let topic = |partitions: u32| json!({"topic_define": {"topic": "acme.planned", "partitions": partitions}});
    let changes = [
        ("topic.create", parsed(topic(1))),
        ("topic.alter", parsed(topic(2))),
        ("topic.delete", parsed(json!({"topic_delete": {"topic": "acme.planned"}}))),
        ("module.deploy", ops::ModuleDeploy(deploy.into()).into()),
        ("webhook.create", parsed(json!({"webhook_define": webhook}))),
        ("webhook.replace", parsed(json!({"webhook_define": webhook}))),
        ("module.delete", parsed(json!({"module_delete": {"name": "acme.planned"}}))),
        ("cron.replace", Change::CronDefine(cron("acme.yearly", "acme.in", "acme-payload none").0)),
        ("token.create", parsed(token("produce"))),
        ("token.alter", parsed(token("consume"))),
        ("token.revoke", parsed(json!({"token_revoke": {"name": "planned"}}))),
    ];
    let mut rows = Vec::new();
    for (operation, change) in changes {
        let row = |mode| {
            let row =
                typed(ops::CatalogApply { changes: vec![change.clone()], mode, shards: None })
                    .denied_as(operation);
            if operation.starts_with("token") { row.access(Administrator) } else { row }
        };
        rows.extend([row(Mode::DryRun), row(Mode::Force).audited_as(&[operation])]);
    }
    rows
}

async fn repair_rows(fixture: &Fixture) -> Vec<Row> {
    let replay = fixture.empty_repair(OWN).await;
    let start = json!({"name": "acme.worker", "from": "latest", "mode": "repair"});
    vec![
        control("replay.confirm", json!({"replay": replay})).audited(),
        control("replay.start", start).audited(),
    ]
}

fn queue_rows() -> Vec<Row> {
    vec![
        typed(ops::QueuePoll(QueuePoll::new("acme.jobs".parse().unwrap()).into()))
            .shows("acme-payload"),
        control("queue.ls", json!({})).access(Authenticated).shows("acme.jobs"),
        control("queue.pending", json!({"queue": "acme.jobs", "max": 10})).shows("quic://"),
        control("queue.release", json!({"queue": "acme.jobs", "mode": "force"})).audited(),
        control("queue.seek", json!({"queue": "acme.jobs", "to": "earliest", "mode": "force"}))
            .audited(),
    ]
}

fn control(op: &str, mut parameters: Value) -> Row {
    parameters["op"] = op.into();
    stream(op, Request::control(parameters))
}

fn typed<O: logmill_wire::Control>(operation: O) -> Row {
    stream(O::NAME, Request::typed(operation))
}

fn upload(operation: &str, edit: Option<DeadLetterEdit>, content: Vec<u8>) -> Row {
    // Without `..`, so that a new kind of upload does not compile here.
    let open = Upload { length: content.len() as u64, edit, schedule: None };
    stream(operation, Request::new(StreamKind::Upload, &open, content.into()))
}

fn stream(operation: &str, request: Request) -> Row {
    let statuses = Statuses {
        allowed: "ok",
        foreign: "forbidden",
        revoked: "unauthenticated",
        anonymous: "unauthenticated",
    };
    let streams = [StreamKind::Hello, request.kind].map(|kind| format!("QUIC stream {kind:?}"));
    let mut row =
        Row::new(format!("QUIC {operation}"), super::Request::Quic(request), operation, statuses);
    row.covers.extend(streams);
    row
}

/// A standalone broker authorizes the operation, and then rejects it.
fn needs_cluster(row: Row) -> Row {
    bad_request(row)
}

/// The request is authorized, and then rejected.
fn bad_request(row: Row) -> Row {
    Row { result: "bad request", ..row }.statuses(|statuses| statuses.allowed = "bad request")
}

/// Sends a control request with the connector's token, and returns `ok` or the name of the error code.
pub(super) async fn status(client: &Connector, request: Value) -> String {
    Request::control(request).send(client, client.token()).await.status
}

/// One stream on a new connection.
pub(super) struct Request {
    kind: StreamKind,
    open: Bytes,
    content: Bytes,
    pub(super) text: String,
}

impl Request {
    fn new(kind: StreamKind, open: &(impl Message + std::fmt::Debug), content: Bytes) -> Self {
        Self { kind, open: open.to_bytes().unwrap(), content, text: format!("{open:?}") }
    }

    pub(super) fn control(request: Value) -> Self {
        let parsed = serde_json::from_value::<logmill_wire::Request>(request.clone());
        Self::typed(parsed.unwrap_or_else(|error| panic!("{request}: {error}")))
    }

    pub(super) fn typed(operation: impl Into<logmill_wire::Request>) -> Self {
        Self::new(StreamKind::Control, &operation.into(), Bytes::new())
    }

    pub(super) fn produce(topic: &str) -> Self {
        let open = ProduceOpen { topic: topic.parse().unwrap(), partition: None, producer: None };
        let batch = RecordBatch::from_records(&[record("k", "new none")]).unwrap();
        Self::new(StreamKind::Produce, &open, encoded(&Frame::Produce(Produce::new(1, 0, &batch))))
    }

    pub(super) fn subscribe(topic: &str) -> Self {
        let open = SubscribeOpen {
            topic: topic.parse().unwrap(),
            partition: 0,
            from: StartPosition::Earliest,
            filter: None,
            credit: 1 << 20,
            topic_id: None,
            corrected: None,
        };
        Self::new(StreamKind::Subscribe, &open, Bytes::new())
    }

    pub(super) async fn send(&self, broker: &Connector, token: &str) -> Outcome {
        let connection = RawConnection::connect(broker.connection(), ALPN).await.unwrap();
        let ok = |text| Outcome { status: "ok".to_owned(), text };
        let fault = match connection.hello(token).await {
            Frame::Fault(fault) => fault,
            _ => {
                let mut stream = connection.open(&Frame::Open(self.kind, self.open.clone())).await;
                // These fail if the broker has already denied the stream.
                let _ = stream.send.write_all(&self.content).await;
                let _ = stream.send.finish();
                let mut frame = stream.next(RESPONSES).await;
                if matches!(self.kind, StreamKind::Produce | StreamKind::Subscribe)
                    && matches!(frame, Some(Frame::Reply(_)))
                {
                    frame = stream.next(RESPONSES).await;
                }
                match frame.unwrap_or_else(|| panic!("no response to {}", self.text)) {
                    Frame::Fault(fault) => fault,
                    Frame::Reply(bytes) => {
                        return ok(format!("{:?}", Response::from_bytes(&bytes).unwrap()));
                    }
                    frame => return ok(format!("{frame:?}")),
                }
            }
        };
        Outcome { status: fault.code.name().to_owned(), text: fault.text }
    }
}
