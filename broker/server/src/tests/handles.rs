//! The service layer without listeners. Those also close the connections of a revoked token or a lost
//! shard a moment later, which would hide a missing check.

use std::sync::Arc;

use logmill_engine::{Engine, Options};
use logmill_log::MemoryStore;
use logmill_model::{
    DeploymentPatch, Offset, Right, Rights, ShardId, StartPosition, TopicName, TopicPolicy,
};
use logmill_service::{Caller, Phase, Queue, Service, Shard, TopicReader, hash_token};
use logmill_wire::{DeployRequest, ErrorCode, Fault, Protocol, ops};
use tempfile::TempDir;
use tokio::sync::watch;

/// A service with the topic `t` and the queue `q`, and a tenant that has both open.
struct Fixture {
    store: MemoryStore,
    operator: Caller,
    tenant: Caller,
    reader: TopicReader,
    queue: Queue,
    _phase: watch::Sender<Phase>,
    _directory: TempDir,
}

fn topic() -> TopicName {
    "t".parse().unwrap()
}

impl Fixture {
    async fn start() -> Self {
        let store = MemoryStore::default();
        let directory = tempfile::tempdir().unwrap();
        let options = Options::new(Arc::new(store.clone()), directory.path().to_owned());
        let engine = Engine::open(options).await.unwrap();
        let (sender, phase) = watch::channel(Phase::Serving);
        let service = Arc::new(Service::new(16, 64 << 20, phase.clone(), None));
        let shard = Arc::new(Shard::new(engine, phase));
        service.set_shard(ShardId::FIRST, Some(Arc::clone(&shard)));
        service.set_operator_tokens(vec![hash_token("secret")]);
        let peer = service.peer(Protocol::Quic, "127.0.0.1:1".parse().unwrap());

        let operator = peer.authenticate(&shard, None, "secret").await.unwrap();
        let policy = TopicPolicy::default();
        let create = ops::TopicCreate {
            topic: topic(),
            partitions: 1,
            policy,
            shard: None,
            owner: None,
            like: None,
            kafka_settings: Default::default(),
            labels: Default::default(),
        };
        operator.call(create).await.unwrap();
        let patch = DeploymentPatch { on: Some(vec![topic()]), ..DeploymentPatch::default() };
        let queue = DeployRequest::queue("q".parse().unwrap(), None, patch);
        operator.call(ops::ModuleDeploy(queue.into())).await.unwrap();
        let token = ops::TokenCreate {
            name: "tenant".parse().unwrap(),
            rights: Rights::new([Right::Produce, Right::Consume], "*".parse().unwrap()),
            ttl_ms: None,
            aws: false,
            replace: false,
            owner: None,
        };
        let token = operator.call(token).await.unwrap().token;

        let tenant = peer.authenticate(&shard, None, &token).await.unwrap();
        let reader = tenant.reader(&topic()).unwrap();
        let queue = tenant.queue("q".parse().unwrap(), None).unwrap();
        Self { store, operator, tenant, reader, queue, _phase: sender, _directory: directory }
    }

    /// The error code of each way to read.
    async fn reads(&self) -> [Option<ErrorCode>; 4] {
        [
            self.tenant.call(ops::TopicDescribe { topic: topic() }).await.err(),
            self.reader.read(0, Offset::ZERO, 1024).await.err(),
            self.queue.receive(1, 0, None).await.err(),
            self.queue.settle(Vec::new()).await.err(),
        ]
        .map(|fault| fault.map(|fault| fault.code))
    }
}

#[tokio::test]
async fn a_revoked_token_is_denied_on_its_open_handles() {
    let fixture = Fixture::start().await;
    let writer = fixture.tenant.writer(&topic()).unwrap();
    assert_eq!(fixture.reads().await, [None; 4]);

    fixture
        .operator
        .call(ops::TokenRevoke { name: "tenant".parse().unwrap(), owner: None })
        .await
        .unwrap();

    let denied = Some(ErrorCode::Unauthenticated);
    assert_eq!(fixture.reads().await, [denied; 4]);
    assert_eq!(writer.append(Vec::new()).await.err().map(|fault| fault.code), denied);
}

#[tokio::test]
async fn a_former_owner_serves_no_reads() {
    let fixture = Fixture::start().await;
    assert_eq!(fixture.reads().await, [None; 4]);

    fixture.store.log.fence();

    let code = Fault::shutting_down().code;
    assert_eq!(fixture.reads().await, [Some(code); 4]);
    assert_eq!(fixture.reader.offset(0, StartPosition::Latest).await.unwrap_err().code, code);
}

#[tokio::test]
async fn a_former_owner_does_not_invite_the_retry_of_a_change_that_it_may_have_committed() {
    let fixture = Fixture::start().await;
    fixture.store.log.fence();
    let create = |topic| {
        let policy = TopicPolicy::default();
        fixture.operator.call(ops::TopicCreate {
            topic,
            partitions: 1,
            policy,
            shard: None,
            owner: None,
            like: None,
            kafka_settings: Default::default(),
            labels: Default::default(),
        })
    };
    assert_eq!(create("new".parse().unwrap()).await.unwrap_err().code, ErrorCode::Unknown);
    // This one exists, so nothing was committed.
    assert_eq!(create(topic()).await.unwrap_err().code, ErrorCode::ShuttingDown);
}
