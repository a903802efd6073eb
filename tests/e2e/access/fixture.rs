//! A broker with two tenants, each of which has every kind of resource.

use logmill_client::{Admin, World};
use logmill_model::{DeliverAt, Grant, ModuleDigest, Right, Rights, ScheduleId, StartPosition};
use logmill_tests::golden::Credentials;
use logmill_tests::{Broker, Connector, DataDir, Setup, guest, record};
use logmill_wire::{
    CronEntry, DeployRequest, ReplayId, ReplayMode, ReplayRequest, ReplayState, ScheduleRequest,
    ops,
};
use serde_json::json;

use super::{console, quic};
use crate::PROGRAM;

/// The tenant whose resources the rows use. Its names and payloads start with this.
pub(super) const OWN: &str = "acme";
/// The other tenant.
pub(super) const FOREIGN: &str = "globex";

pub(super) struct Fixture {
    pub(super) broker: Broker,
    pub(super) admin: Admin,
    /// An empty directory.
    pub(super) backup: DataDir,
    /// The module of `acme.worker`.
    pub(super) digest: ModuleDigest,
    pub(super) administrator: Principal,
    /// Has all rights on the topics of [`OWN`].
    pub(super) owner: Principal,
    /// Had all rights.
    pub(super) revoked: Principal,
}

/// A token in the form of each protocol. The default is anonymous.
#[derive(Default)]
pub(super) struct Principal {
    pub(super) name: String,
    pub(super) credentials: Option<Credentials>,
    pub(super) cookie: String,
}

impl Principal {
    async fn create(broker: &Connector, admin: &Admin, name: &str, topics: &str) -> Self {
        let mut rights = Rights::new([Right::Admin], topics.parse().unwrap());
        // The name of an SNS topic cannot have a dot.
        if let Some(tenant) = topics.strip_suffix(".*") {
            rights.grants.push(Grant::on_topics(
                Right::Admin,
                format!("topic..{tenant}-*").parse().unwrap(),
            ));
        }
        Self::with_rights(broker, admin, name, rights).await
    }

    async fn with_rights(broker: &Connector, admin: &Admin, name: &str, rights: Rights) -> Self {
        let create = ops::TokenCreate {
            name: name.parse().unwrap(),
            rights,
            read_state: Vec::new(),
            ttl_ms: None,
            aws: true,
            replace: false,
            owner: None,
        };
        let created = admin.call(create).await.unwrap();
        Self {
            name: name.to_owned(),
            cookie: console::sign_in(broker, &created.token).await,
            credentials: serde_json::from_value(json!(created)).unwrap(),
        }
    }

    pub(super) fn token(&self) -> &str {
        self.credentials.as_ref().map_or("", |credentials| &credentials.token)
    }
}

impl Fixture {
    pub(super) async fn start() -> Self {
        let broker =
            Broker::start_with(PROGRAM, Setup::default().with_amqp().with_pubsub_and_redis()).await;
        let admin = broker.admin().await;
        add_tenant(&broker, FOREIGN).await;
        let digest = add_tenant(&broker, OWN).await;
        let administrator = Principal::create(&broker, &admin, "root", "*").await;
        let owner = Principal::create(&broker, &admin, "owner", &format!("{OWN}.*")).await;
        let revoked = Principal::create(&broker, &admin, "revoked", "*").await;
        admin.revoke_token("revoked".parse().unwrap()).await.unwrap();
        let fixture =
            Self { broker, admin, backup: DataDir::new(), digest, administrator, owner, revoked };
        fixture.paused_replay(FOREIGN).await;
        fixture.delayed_record(FOREIGN).await;
        fixture
    }

    /// Creates a token with all rights on the topics of a tenant.
    pub(super) async fn principal(&self, name: &str, tenant: &str) -> Principal {
        Principal::create(&self.broker, &self.admin, name, &format!("{tenant}.*")).await
    }

    /// A new token that may only monitor the broker.
    pub(super) async fn monitor(&self, name: &str) -> Principal {
        let rights = Rights::new([Right::Monitor], "*".parse().unwrap());
        Principal::with_rights(&self.broker, &self.admin, name, rights).await
    }

    pub(super) async fn paused_replay(&self, tenant: &str) -> ReplayId {
        let name = format!("{tenant}.worker").parse().unwrap();
        let slow =
            ReplayRequest { rate: Some(1), ..ReplayRequest::new(name, StartPosition::Earliest) };
        let replay = self.admin.replay(slow).await.unwrap().replay;
        self.admin.call(ops::ReplaySet { replay, state: ReplayState::Paused }).await.unwrap();
        replay
    }

    /// A repair that has found no difference, so that confirming it changes nothing.
    pub(super) async fn empty_repair(&self, tenant: &str) -> ReplayId {
        self.broker.run(&format!("replay {tenant}.worker --from latest --apply")).await.ok();
        let mut replays = self.admin.replays().await.unwrap().into_iter();
        replays.rfind(|replay| replay.mode == ReplayMode::Repair).unwrap().replay
    }

    pub(super) async fn delayed_record(&self, tenant: &str) -> ScheduleId {
        self.admin
            .call(delay(&format!("{tenant}.in"), &format!("{tenant}-payload")))
            .await
            .unwrap()
            .id
    }
}

/// Adds the topic `in` with the module `worker`, its dead letters and the group `readers`, the queue `jobs`,
/// and the cron entry `yearly`.
async fn add_tenant(broker: &Broker, tenant: &str) -> ModuleDigest {
    let admin = broker.admin().await;
    let topic = format!("{tenant}.in");
    let worker = format!("{tenant}.worker");
    let payload = format!("{tenant}-payload");
    let flags = format!("--on {topic} --out {tenant}.out --max-attempts 1");
    let deployed = broker.deploy(&worker, World::Consumer, &guest("scripted").await, &flags).await;
    let mut values = vec![format!("{payload} done"), format!("{payload} log {payload}")];
    values.resize(12, format!("{payload} reject"));
    values.resize(60, format!("{payload} none"));
    broker.produce(&topic, &values).await;
    let keyed = format!("{payload} none");
    broker.logmill(&["produce", topic.as_str(), keyed.as_str(), "--key", "k"]).await.ok();
    broker.described(&worker, |worker| worker.counts.dead_lettered == 10).await;
    let digest = deployed.digest.unwrap();
    let mut second = DeployRequest::new(deployed.name, digest);
    second.patch.max_attempts = Some(2);
    admin.deploy(second).await.unwrap();
    broker.settled(&worker).await;
    add_group(broker, &format!("{tenant}.readers"), &topic).await;
    broker.run(&format!("queue create {tenant}.jobs --on {tenant}.jobs")).await.ok();
    broker.produce(&format!("{tenant}.jobs"), &[&payload; 10]).await;
    admin.call(cron(&format!("{tenant}.yearly"), &topic, &payload)).await.unwrap();
    digest
}

/// Creates a group with an offset in a topic.
pub(super) async fn add_group(broker: &Connector, group: &str, topic: &str) {
    let reset = json!({"op": "group.reset", "group": group, "topic": topic, "to": "earliest", "mode": "force"});
    assert_eq!(quic::status(broker, reset).await, "ok");
}

pub(super) fn delay(topic: &str, value: &str) -> ops::ScheduleCreate {
    ops::ScheduleCreate(Box::new(ScheduleRequest {
        topic: topic.parse().unwrap(),
        partition: None,
        record: record("k", value),
        deliver: DeliverAt::Delay(3_600_000),
    }))
}

pub(super) fn cron(name: &str, topic: &str, value: &str) -> ops::CronCreate {
    ops::CronCreate(Box::new(CronEntry {
        name: name.parse().unwrap(),
        topic: topic.parse().unwrap(),
        expression: "0 0 1 1 *".to_owned(),
        timezone: "UTC".to_owned(),
        missed: None,
        record: record("k", value),
        owner: None,
    }))
}
