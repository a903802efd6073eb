//! Tests the steps around a handler that scans records.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use logmill_engine::{Engine, Error, Options, Principal, WaitReason};
use logmill_log::MemoryStore;
use logmill_model::{
    DeploymentName, DeploymentPatch, Offset, Record, RecordBatch, Right, Rights, ShardId,
    StartPosition, TopicName, TopicPolicy,
};
use logmill_wire::{
    DecisionQuery, DeployRequest, Disposition, Effect, ErrorCode, Mode, Operation, Protocol,
    QueuePoll, ops,
};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::caller::Caller;
use crate::context::Context;
use crate::operation::Handler;
use crate::{Permission, Phase, Service, Shard, hash_token};

struct Fixture {
    operator: Caller,
    _phase: watch::Sender<Phase>,
    _directory: TempDir,
}

impl Fixture {
    async fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let options = Options::new(Arc::new(MemoryStore::default()), directory.path().to_owned());
        let engine = Engine::open(options).await.unwrap();
        let (sender, phase) = watch::channel(Phase::Serving);
        let service = Arc::new(Service::new(16, 64 << 20, phase.clone(), None));
        let shard = Arc::new(Shard::new(engine, phase));
        service.set_shard(ShardId::CONTROLLER, Some(Arc::clone(&shard)));
        service.set_operator_tokens(vec![hash_token("secret")]);
        let peer = service.peer(Protocol::Quic, "127.0.0.1:1".parse().unwrap());
        let operator = peer.authenticate(&shard, None, "secret").await.unwrap();
        Self { operator, _phase: sender, _directory: directory }
    }

    /// Creates a token, and authenticates with it.
    async fn tenant(&self, name: &str, bytes_per_second: Option<NonZeroU64>) -> Caller {
        let mut rights = Rights::new([Right::Consume, Right::Deploy], "*".parse().unwrap());
        rights.quotas.bytes_per_second = bytes_per_second;
        let create = ops::TokenCreate {
            name: name.parse().unwrap(),
            rights,
            read_state: Vec::new(),
            ttl_ms: None,
            aws: false,
            replace: false,
            owner: None,
        };
        let token = self.operator.call(create).await.unwrap().token;
        self.operator
            .identity()
            .peer()
            .authenticate(self.operator.identity().home(), None, &token)
            .await
            .unwrap()
    }
}

/// A scan during which the caller's token is revoked.
#[derive(Clone)]
struct RevokedScan;

impl Operation for RevokedScan {
    const NAME: &'static str = ops::Timeline::NAME;
    type Response = ();

    fn effect(&self) -> Effect {
        Effect::Read
    }
}

impl Handler for RevokedScan {
    const RETURNS_RECORDS: bool = ops::Timeline::RETURNS_RECORDS;

    fn permission(&self) -> Permission<'_> {
        Permission::Authenticated
    }

    async fn run(self, cx: &Context) -> Result<(), Error> {
        let name = cx.principal().name().parse().unwrap();
        ops::TokenRevoke { name, owner: None }.run(cx).await?;
        Ok(())
    }
}

#[tokio::test]
async fn a_token_that_is_revoked_during_a_scan_gets_no_records() {
    let fixture = Fixture::start().await;
    let tenant = fixture.tenant("tenant", None).await;
    tenant.authorize(RevokedScan::NAME, &RevokedScan.permission()).unwrap();
    assert_eq!(tenant.call(RevokedScan).await.unwrap_err().code, ErrorCode::Unauthenticated);
}

/// Creates a topic with one record, and a queue that has delivered it and received its ack.
async fn process_a_record(engine: &Engine, topic: &TopicName, queue: &DeploymentName) {
    let operator = Principal::Operator;
    engine.topics().create(topic, 1, TopicPolicy::default()).await.unwrap();
    let patch = DeploymentPatch { on: Some(vec![topic.clone()]), ..DeploymentPatch::default() };
    let request = DeployRequest::queue(queue.clone(), None, patch);
    engine
        .executor()
        .apply_one(&operator, ops::ModuleDeploy(request.into()), Mode::default())
        .await
        .unwrap();
    let record = Record { value: Some(vec![0_u8; 1000].into()), ..Record::default() };
    let batch = RecordBatch::from_records([&record]).unwrap();
    engine.topics().produce(topic, 0, batch).await.unwrap().await.unwrap();
    let poll = QueuePoll { max: 1, ..QueuePoll::new(queue.clone()) };
    let polled = engine.queues().poll(&operator, poll, &WaitReason::to_string).await.unwrap();
    let answers = vec![(polled.records[0].0, Disposition::Ack)];
    let poll = QueuePoll { max: 0, answers, ..QueuePoll::new(queue.clone()) };
    engine.queues().poll(&operator, poll, &WaitReason::to_string).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn traces_and_decisions_count_against_the_read_quota() {
    /// At one byte per second, the debt of a request lasts far longer than this.
    const WAIT: Duration = Duration::from_millis(100);
    let fixture = Fixture::start().await;
    let topic: TopicName = "t".parse().unwrap();
    let name: DeploymentName = "q".parse().unwrap();
    Box::pin(process_a_record(&fixture.operator.identity().home().engine, &topic, &name)).await;

    let tenant = fixture.tenant("traces", NonZeroU64::new(1)).await;
    let trace = ops::Trace { topic, partition: 0, offset: Offset::ZERO };
    assert_eq!(tenant.call(trace.clone()).await.unwrap().attempts.len(), 1);
    assert!(tenant.identity().meter().throttle().unwrap().consume.blocked_until().is_some());
    assert!(timeout(WAIT, tenant.call(trace)).await.is_err());

    let tenant = fixture.tenant("decisions", NonZeroU64::new(1)).await;
    let from = StartPosition::Earliest;
    let list = ops::TraceOf(DecisionQuery {
        name,
        version: None,
        reason: None,
        from,
        next: None,
        shard: None,
    });
    assert_eq!(tenant.call(list.clone()).await.unwrap().decisions.len(), 1);
    assert!(tenant.identity().meter().throttle().unwrap().consume.blocked_until().is_some());
    assert!(timeout(WAIT, tenant.call(list)).await.is_err());
}
