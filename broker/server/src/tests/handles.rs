//! The service layer without listeners. Those also close the connections of a revoked token or a lost
//! shard a moment later, which would hide a missing check.

use std::sync::Arc;

use logmill_engine::{Engine, Options};
use logmill_log::MemoryStore;
use logmill_model::{
    DeploymentPatch, Offset, Right, Rights, ShardId, StartPosition, TopicName, TopicPolicy,
};
use logmill_service::{
    Binding, BindingEnds, Caller, Credit, Phase, Polled, Produce, Queue, QueueDeclaration,
    QueueSession, Service, SessionRole, Shard, TopicReader, hash_token,
};
use logmill_wire::{DeployRequest, Disposition, ErrorCode, Fault, Protocol, SettleOutcome, ops};
use tempfile::TempDir;
use tokio::sync::watch;

use super::support::{batch, soon};

/// A service with the topic `t` and the queue `q`, and a tenant that has both open.
struct Fixture {
    store: MemoryStore,
    operator: Caller,
    tenant: Caller,
    /// A token that may only produce.
    producer: Caller,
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
        service.set_shard(ShardId::CONTROLLER, Some(Arc::clone(&shard)));
        service.set_operator_tokens(vec![hash_token("secret")]);
        let peer = service.peer(Protocol::Quic, "127.0.0.1:1".parse().unwrap());

        let operator = peer.authenticate(&shard, None, "secret").await.unwrap();
        let policy = TopicPolicy::default();
        let create = ops::TopicCreate {
            topic: topic(),
            partitions: 1,
            policy,
            placement: Default::default(),
            owner: None,

            kafka_settings: Default::default(),
            labels: Default::default(),
            gateway: None,
            exchange: None,
        };
        operator.call(create).await.unwrap();
        let patch = DeploymentPatch { on: Some(vec![topic()]), ..DeploymentPatch::default() };
        let queue = DeployRequest::queue("q".parse().unwrap(), None, patch);
        operator.call(ops::ModuleDeploy(queue.into())).await.unwrap();
        let mut callers = Vec::new();
        for (name, allow) in
            [("tenant", vec![Right::Produce, Right::Consume]), ("producer", vec![Right::Produce])]
        {
            let token = ops::TokenCreate {
                name: name.parse().unwrap(),
                rights: Rights::new(allow, "*".parse().unwrap()),
                read_state: Vec::new(),
                ttl_ms: None,
                aws: false,
                replace: false,
                owner: None,
            };
            let token = operator.call(token).await.unwrap().token;
            callers.push(peer.authenticate(&shard, None, &token).await.unwrap());
        }

        let producer = callers.pop().unwrap();
        let tenant = callers.pop().unwrap();
        let reader = tenant.reader(&topic()).unwrap();
        let queue = tenant.queues().open("q".parse().unwrap(), None).unwrap();
        Self {
            store,
            operator,
            tenant,
            producer,
            reader,
            queue,
            _phase: sender,
            _directory: directory,
        }
    }

    async fn produce(&self, values: &[&str]) {
        let writer = self.producer.writer(&topic()).unwrap();
        let appended = Box::pin(writer.append(vec![Produce::new(0, batch(values))].into())).await;
        Box::pin(appended.unwrap()).await.unwrap();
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
    assert_eq!(writer.append(Vec::new().into()).await.err().map(|fault| fault.code), denied);
    assert!(writer.try_append_together(&[Produce::new(0, batch(&["a"]))]).await.is_none());
}

#[tokio::test]
async fn requests_share_a_commit_only_within_the_quota() {
    let fixture = Fixture::start().await;
    let mut rights = Rights::new(vec![Right::Produce], "*".parse().unwrap());
    rights.quotas.bytes_per_second = 1000.try_into().ok();
    let name = "limited".parse().unwrap();
    let token = ops::TokenCreate {
        name,
        rights,
        read_state: Vec::new(),
        ttl_ms: None,
        aws: false,
        replace: false,
        owner: None,
    };
    let operator = &fixture.operator;
    let token = operator.call(token).await.unwrap().token;
    let caller = operator
        .identity()
        .peer()
        .authenticate(operator.identity().home(), None, &token)
        .await
        .unwrap();
    let writer = caller.writer(&topic()).unwrap();
    let batches = vec![Produce::new(0, batch(&["a"])); 30];
    assert!(writer.try_append_together(&batches).await.is_none());
    // That attempt was not charged.
    assert!(writer.try_append_together(&batches[..20]).await.is_some());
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
            placement: Default::default(),
            owner: None,

            kafka_settings: Default::default(),
            labels: Default::default(),
            gateway: None,
            exchange: None,
        })
    };
    assert_eq!(create("new".parse().unwrap()).await.unwrap_err().code, ErrorCode::Unknown);
    // This one exists, so nothing was committed.
    assert_eq!(create(topic()).await.unwrap_err().code, ErrorCode::ShuttingDown);
}

/// Receives with credit for one record.
async fn receive(session: &QueueSession, wait_ms: u64) -> Result<Polled, Fault> {
    Box::pin(session.receive(Credit { records: 1 }, wait_ms)).await
}

/// Opens a session on a queue by its name.
async fn open_session(caller: &Caller, queue: &str) -> Result<QueueSession, Fault> {
    let queue = caller.queues().open(queue.parse().unwrap(), None)?;
    Box::pin(queue.open_session(SessionRole::Consumer, None)).await
}

fn error_code<T>(result: Result<T, Fault>) -> Option<ErrorCode> {
    result.err().map(|fault| fault.code)
}

fn held_queue() -> QueueDeclaration {
    QueueDeclaration { is_exclusive: true, ..QueueDeclaration::new("t".parse().unwrap()) }
}

#[tokio::test]
async fn a_session_receives_within_its_credit_and_returns_its_records_when_dropped() {
    let fixture = Fixture::start().await;
    fixture.produce(&["a", "b"]).await;
    let session = open_session(&fixture.tenant, "q").await.unwrap();
    let first = receive(&session, 20_000).await.unwrap().records;
    assert_eq!(first.len(), 1);
    assert!(receive(&session, 0).await.unwrap().records.is_empty());
    let outcomes = Box::pin(session.settle(vec![(first[0].0, Disposition::Ack)])).await;
    assert_eq!(outcomes.unwrap(), [SettleOutcome::Done]);
    assert_eq!(receive(&session, 20_000).await.unwrap().records.len(), 1);

    drop(session);

    let session = open_session(&fixture.tenant, "q").await.unwrap();
    let (_, again) = receive(&session, 20_000).await.unwrap().records.remove(0);
    assert_eq!((again.offset, again.attempt), (Offset(1), 2));
}

#[tokio::test]
async fn sessions_and_held_queues_require_their_rights() {
    let fixture = Fixture::start().await;
    let denied = Some(ErrorCode::Forbidden);
    assert_eq!(error_code(open_session(&fixture.producer, "q").await), denied);
    let topology = fixture.tenant.topology().unwrap();
    assert_eq!(error_code(Box::pin(topology.declare_queue(held_queue())).await), denied);
}

#[tokio::test]
async fn a_revoked_token_is_denied_on_its_session_also_while_it_waits() {
    let fixture = Fixture::start().await;
    let session = open_session(&fixture.tenant, "q").await.unwrap();
    let revoke = ops::TokenRevoke { name: "tenant".parse().unwrap(), owner: None };

    let (received, deleted, revoked) = tokio::join!(
        soon(Box::pin(receive(&session, 30_000))),
        soon(Box::pin(session.deleted())),
        Box::pin(fixture.operator.call(revoke)),
    );

    revoked.unwrap();
    let denied = Some(ErrorCode::Unauthenticated);
    assert_eq!([error_code(received), error_code(deleted)], [denied; 2]);
    assert_eq!(error_code(Box::pin(session.settle(Vec::new())).await), denied);
    assert_eq!(error_code(open_session(&fixture.tenant, "q").await), denied);
}

#[tokio::test]
async fn a_held_queue_serves_only_its_handle_and_ends_with_it() {
    let fixture = Fixture::start().await;
    let operator = &fixture.operator;
    let held = operator.topology().unwrap();
    assert!(Box::pin(held.declare_queue(held_queue())).await.unwrap().is_created);
    let other = operator.topology().unwrap();
    let locked = Some(ErrorCode::QueueLocked);
    assert_eq!(error_code(Box::pin(other.declare_queue(held_queue())).await), locked);
    assert_eq!(error_code(open_session(operator, "t").await), locked);
    let session = Box::pin(held.open_session(held_queue().name, SessionRole::Consumer));
    let session = session.await.unwrap();
    fixture.produce(&["a"]).await;
    assert_eq!(receive(&session, 20_000).await.unwrap().records.len(), 1);

    drop(held);

    soon(Box::pin(session.deleted())).await.unwrap();
    assert_eq!(error_code(receive(&session, 0).await), Some(ErrorCode::UnknownDeployment));
}

#[tokio::test]
async fn a_restricted_token_binds_its_own_topics_whatever_the_name_of_the_binding() {
    let fixture = Fixture::start().await;
    let operator = &fixture.operator;
    let mut rights = Rights::new([Right::Deploy], "app.*".parse().unwrap());
    rights.grants.push("deploy:deployment:app.*".parse().unwrap());
    let create = ops::TokenCreate {
        name: "app".parse().unwrap(),
        rights,
        read_state: Vec::new(),
        ttl_ms: None,
        aws: false,
        replace: false,
        owner: None,
    };
    let token = operator.call(create).await.unwrap().token;
    let app = operator
        .identity()
        .peer()
        .authenticate(operator.identity().home(), None, &token)
        .await
        .unwrap();
    let topology = app.topology().unwrap();
    let jobs = || QueueDeclaration::new("app.jobs".parse().unwrap());
    Box::pin(topology.declare_queue(jobs())).await.unwrap();
    let events: TopicName = "app.events".parse().unwrap();
    let policy = TopicPolicy { route_only: true, ..TopicPolicy::default() };
    Box::pin(topology.declare_topic(ops::TopicCreate::new(events.clone(), 1, policy)))
        .await
        .unwrap();
    let binding = |source: &str, destination: &str| {
        Binding::new(
            "binding..1".parse().unwrap(),
            source.parse().unwrap(),
            destination.parse().unwrap(),
        )
    };
    let denied = Some(ErrorCode::Forbidden);
    for foreign in [binding("t", "app.jobs"), binding("app.events", "t")] {
        assert_eq!(
            error_code(Box::pin(topology.bind_between(foreign, BindingEnds::default())).await),
            denied
        );
    }
    let own = binding("app.events", "app.jobs");
    assert!(Box::pin(topology.bind_between(own.clone(), BindingEnds::default())).await.unwrap());

    // A token that may not deploy can redeclare, but changes nothing.
    let tenant = fixture.tenant.topology().unwrap();
    assert!(!Box::pin(tenant.declare_queue(jobs())).await.unwrap().is_created);
    assert!(!Box::pin(tenant.bind_between(own.clone(), BindingEnds::default())).await.unwrap());
    assert_eq!(error_code(Box::pin(tenant.unbind(own.name.clone())).await), denied);
    assert!(Box::pin(topology.unbind(own.name)).await.unwrap());
}

#[tokio::test]
async fn a_group_cannot_commit_in_a_route_only_topic() {
    let fixture = Fixture::start().await;
    let events: TopicName = "events".parse().unwrap();
    let policy = TopicPolicy { route_only: true, ..TopicPolicy::default() };
    let topology = fixture.operator.topology().unwrap();
    Box::pin(topology.declare_topic(ops::TopicCreate::new(events.clone(), 1, policy)))
        .await
        .unwrap();
    let group = fixture.tenant.groups().open("group.commit", "g".parse().unwrap()).unwrap();
    assert_eq!(group.committable_partitions(&topic()).unwrap(), 1);
    assert_eq!(error_code(group.committable_partitions(&events)), Some(ErrorCode::BadRequest));
}
