//! Tests owners, whole specifications, and the plans that compare them with existing resources.

mod requests;

use std::sync::Arc;

use bytes::Bytes;
use logmill_engine::{
    AccessKey, CatalogError, Command, Engine, Error, NewToken, Options, SecretsKey,
};
use logmill_log::faulty::FaultyStorage;
use logmill_model::{
    DeploymentName, DeploymentPatch, LabelChange, ModuleDigest, Owner, Record, RecordBatch,
    RecordConditions, RecordSelection, Right, Rights, Secret, StartPosition, TopicLabels,
    TopicPolicy, WebhookScheme, World,
};
use logmill_wire::ops::{self, TokenCreate, TopicCreate};
use logmill_wire::{
    Change, ChangeReport, DeployRequest, Deployed, DeploymentStatus, Impact, Mode, TopicSpec,
};
use tempfile::TempDir;

use crate::harness::changes::Changes;
use crate::harness::{options, topic};
use crate::rules::STATEFUL;

struct Bench {
    storage: FaultyStorage,
    modules: TempDir,
    engine: Engine,
}

async fn open(storage: &FaultyStorage, modules: &TempDir) -> Engine {
    let options = Options {
        create_topics: true,
        http_client: Some(crate::webhooks::silent_receiver()),
        secrets_key: Some(Arc::new(SecretsKey::new(&[7; 32]))),
        ..options(storage, modules.path())
    };
    Engine::open(options).await.unwrap()
}

impl Bench {
    async fn new() -> Self {
        let storage = FaultyStorage::default();
        let modules = tempfile::tempdir().unwrap();
        let engine = open(&storage, &modules).await;
        Self { storage, modules, engine }
    }

    async fn restart(&mut self) {
        self.engine.shutdown().await.unwrap();
        self.engine = open(&self.storage, &self.modules).await;
    }

    async fn deploy(&self, request: &DeployRequest) -> Result<Deployed, Error> {
        self.engine.deploy(request.clone()).await
    }

    async fn plan(&self, request: &DeployRequest) -> Result<ChangeReport, Error> {
        self.engine.dry_run(ops::ModuleDeploy(request.clone().into())).await
    }

    async fn plan_topic(&self, request: &TopicSpec) -> Result<ChangeReport, Error> {
        self.engine.dry_run(Change::TopicDefine(request.clone().into())).await
    }

    async fn produce(&self) {
        let batch = RecordBatch::from_records([&Record::default()]).unwrap();
        self.engine.topics().produce(&topic(), 0, batch).await.unwrap().await.unwrap();
    }
}

fn name() -> DeploymentName {
    "d".parse().unwrap()
}

pub(crate) fn owner(environment: &str) -> Owner {
    Owner { project: "shop".parse().unwrap(), environment: environment.parse().unwrap() }
}

pub(crate) fn changed(plan: &ChangeReport) -> Vec<&str> {
    plan.changed.iter().map(|change| change.setting.as_str()).collect()
}

fn reading(source: &str) -> DeploymentPatch {
    DeploymentPatch { on: Some(vec![source.parse().unwrap()]), ..DeploymentPatch::default() }
}

fn queue(patch: DeploymentPatch) -> DeployRequest {
    let request = DeployRequest::queue(name(), None, patch);
    DeployRequest { complete: true, owner: Some(owner("prod")), ..request }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_complete_deploy_restores_defaults_and_keeps_the_pause() {
    let bench = Bench::new().await;
    let annotations = [("sqs.tag.team".to_owned(), Some("1".to_owned()))].into();
    let from = Some(StartPosition::Latest);
    let patch = DeploymentPatch { annotations, from, max_attempts: Some(9), ..reading("t") };
    bench.deploy(&DeployRequest::queue(name(), Some(5000), patch)).await.unwrap();
    bench.engine.pause(&name()).await.unwrap();

    let request = queue(DeploymentPatch { from: Some(StartPosition::Earliest), ..reading("t") });
    let plan = bench.plan(&request).await.unwrap();
    let restored = ["annotations.sqs.tag.team", "lease_ms", "max_attempts", "retry_for_ms"];
    assert_eq!(changed(&plan), restored);
    assert_eq!(plan.impacts, []);
    assert_eq!(bench.deploy(&request).await.unwrap().changed, plan.changed);
    assert!(bench.plan(&request).await.unwrap().is_unchanged());
    assert_eq!(bench.deploy(&request).await.unwrap().version, 2);
    let found = bench.engine.reports().describe(&name()).unwrap();
    assert!(found.settings.annotations.is_empty());
    assert_eq!((found.state, found.owner), (DeploymentStatus::Paused, None));
    bench.engine.resume(&name()).await.unwrap();
    assert!(bench.plan(&request).await.unwrap().is_unchanged());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deployment_keeps_its_owner_and_rejects_another() {
    let mut bench = Bench::new().await;
    let request = queue(reading("t"));
    assert!(!bench.plan(&request).await.unwrap().exists);
    bench.deploy(&request).await.unwrap();
    let foreign = DeployRequest { owner: Some(owner("staging")), ..request };
    for error in
        [bench.plan(&foreign).await.unwrap_err(), bench.deploy(&foreign).await.unwrap_err()]
    {
        assert!(error.to_string().contains("environment prod of project shop"), "{error}");
    }
    bench.deploy(&DeployRequest::queue(name(), Some(5000), reading("t"))).await.unwrap();
    bench
        .engine
        .change(ops::ModuleRollback { name: name(), to: None, mode: Mode::default() })
        .await
        .unwrap();
    bench.restart().await;
    assert_eq!(bench.engine.reports().describe(&name()).unwrap().owner, Some(owner("prod")));
    assert_eq!(bench.engine.topics().describe(&topic()).unwrap().owner, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plan_reports_impacts_and_rejections() {
    let bench = Bench::new().await;
    bench.deploy(&queue(reading("t"))).await.unwrap();
    let moved = queue(reading("u"));
    let idle = bench.plan(&moved).await.unwrap().impacts;
    assert_eq!(Impact::join(&idle), "remove the source t from d");
    bench.produce().await;
    let planned = bench.plan(&moved).await.unwrap().impacts;
    assert!(
        planned[0].key == idle[0].key && planned[0].text.contains("records (1)"),
        "{planned:?}"
    );
    let error = bench.deploy(&moved).await.unwrap_err();
    assert!(
        matches!(&error, Error::Catalog(CatalogError::ConfirmationRequired(impacts)) if *impacts == planned),
        "{error}"
    );

    let selecting = |expression: &str| {
        let filter = Some("missing".parse().unwrap());
        let selection = Some(RecordSelection { expression: Some(expression.to_owned()), filter });
        queue(DeploymentPatch { selection, ..reading("t") })
    };
    let error = bench.plan(&selecting("key == 'k'")).await.unwrap_err();
    assert!(error.to_string().contains("missing"), "{error}");
    assert_ne!(bench.plan(&selecting("key ==")).await.unwrap_err().to_string(), error.to_string());
    let binding = DeployRequest::binding(name(), RecordConditions::default(), reading("t"));
    assert!(bench.plan(&binding).await.unwrap_err().to_string().contains("d is a queue"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_module_is_planned_before_its_upload_and_can_be_downloaded() {
    let bench = Bench::new().await;
    let module = |digest| DeployRequest {
        world: Some(World::Consumer),
        patch: reading("t"),
        complete: true,
        ..DeployRequest::new(name(), digest)
    };
    let other = ModuleDigest([1; 32]);
    assert!(!bench.plan(&module(other)).await.unwrap().exists);
    let digest =
        bench.engine.components().upload(Bytes::from_static(STATEFUL)).await.unwrap().digest;
    bench.deploy(&module(digest)).await.unwrap();
    bench.engine.pause(&name()).await.unwrap();
    assert!(bench.plan(&module(digest)).await.unwrap().is_unchanged());
    assert_eq!(changed(&bench.plan(&module(other)).await.unwrap()), ["digest"], "it stays paused");

    let size = STATEFUL.len() as u64;
    let rest = bench.engine.components().download(&name(), digest, 10).await.unwrap();
    assert!(rest.size == size && rest.bytes[..] == STATEFUL[10..]);
    assert!(bench.engine.components().download(&name(), digest, size + 1).await.is_err());
    assert!(bench.engine.components().download(&name(), other, 0).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_is_compared_with_its_specification() {
    let mut bench = Bench::new().await;
    let policy = TopicPolicy::default();
    let secret = |text: &'static str| Some((WebhookScheme::GitHub, Secret::new(text)));
    let desired = || TopicSpec {
        topic: topic(),
        partitions: 2,
        policy,
        kafka_settings: Default::default(),
        labels: Default::default(),
        gateway: None,
        placement: Default::default(),
        webhook: secret("first"),
        webhook_key: None,
        owner: Some(owner("prod")),
        exchange: None,
    };
    assert_eq!(bench.plan_topic(&desired()).await.unwrap(), ChangeReport::default());
    let request =
        TopicCreate { owner: Some(owner("prod")), ..TopicCreate::new(topic(), 2, policy) };
    bench.engine.change(request).await.unwrap();
    let plan = bench.plan_topic(&desired()).await.unwrap();
    assert!(changed(&plan) == ["webhook_secret"] && plan.impacts.is_empty(), "{plan:?}");
    bench.engine.change(Change::TopicDefine(desired().into())).await.unwrap();
    bench.restart().await;
    assert!(bench.plan_topic(&desired()).await.unwrap().is_unchanged());

    let shorter = TopicPolicy { retention_time_ms: Some(3_600_000), ..policy };
    for (request, setting, is_destructive) in [
        (TopicSpec { partitions: 3, ..desired() }, "partitions", false),
        (TopicSpec { policy: shorter, ..desired() }, "retention_time_ms", true),
        (TopicSpec { webhook: secret("second"), ..desired() }, "webhook_secret", true),
        (TopicSpec { webhook: None, ..desired() }, "webhook_secret", true),
    ] {
        let plan = bench.plan_topic(&request).await.unwrap();
        assert_eq!((changed(&plan), !plan.impacts.is_empty()), (vec![setting], is_destructive));
    }
    for request in [
        TopicSpec { partitions: 1, ..desired() },
        TopicSpec {
            placement: logmill_model::PlacementRequest { shard_offset: Some(1), spread: None },
            ..desired()
        },
        TopicSpec { owner: Some(owner("staging")), ..desired() },
    ] {
        assert!(bench.plan_topic(&request).await.is_err(), "{request:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_is_compared_by_its_grants_and_changed_in_place() {
    let bench = Bench::new().await;
    let tokens = bench.engine.tokens();
    let rights = Rights::new([Right::Produce], "a".parse().unwrap());
    let desired = |grant: &str, aws| {
        Change::TokenDefine(Box::new(TokenCreate {
            name: "app".parse().unwrap(),
            rights: Rights {
                grants: vec![grant.parse().unwrap()],
                ..Rights::new([], "*".parse().unwrap())
            },
            read_state: Vec::new(),
            ttl_ms: None,
            aws,
            replace: false,
            owner: Some(owner("prod")),
        }))
    };
    let new = NewToken {
        name: "app".parse().unwrap(),
        hash: Some([1; 32]),
        scram: None,
        rights,
        read_state: Vec::new(),
        ttl_ms: None,
        access_key: Some(AccessKey { id: "id".to_owned(), secret: Secret::new("key") }),
        replace: false,
        owner: Some(owner("prod")),
    };
    let engine = &bench.engine;
    engine.change(Command::CreateToken(new.into())).await.unwrap();
    assert!(tokens.list()[0].aws);
    assert!(engine.dry_run(desired("produce:topic:a", true)).await.unwrap().is_unchanged());
    let other = desired("consume:topic:a", false);
    assert_eq!(changed(&engine.force(other.clone()).await.unwrap().report), ["aws", "grants"]);
    assert!(engine.dry_run(other).await.unwrap().is_unchanged());
    assert!(tokens.grant(Some(&[1; 32])).is_some() && tokens.access_key("id").unwrap().is_none());
    assert_eq!(tokens.list()[0].owner, Some(owner("prod")));
    assert!(engine.dry_run(desired("consume:topic:a", true)).await.is_err());
}

#[tokio::test(flavor = "multi_thread")]
async fn labels_are_stored_planned_and_changed() {
    let bench = Bench::new().await;
    let policy = TopicPolicy::default();
    let only = |name: &str| TopicLabels([(name.to_owned(), "1".to_owned())].into());
    let labels = || bench.engine.topics().describe(&topic()).unwrap().labels;
    let request = TopicCreate { labels: only("a"), ..TopicCreate::new(topic(), 1, policy) };
    bench.engine.change(request).await.unwrap();
    assert_eq!(labels(), only("a"));
    let desired = |labels| TopicSpec {
        topic: topic(),
        partitions: 1,
        policy,
        kafka_settings: Default::default(),
        labels,
        gateway: None,
        placement: Default::default(),
        webhook: None,
        webhook_key: None,
        owner: None,
        exchange: None,
    };
    assert!(bench.plan_topic(&desired(LabelChange::default())).await.unwrap().changed.is_empty());
    let plan = bench.plan_topic(&desired(only("b").into_change())).await.unwrap();
    assert_eq!(plan.changed.len(), 2);
    assert!(plan.impacts[0].text.starts_with("remove a from the labels"));
    let unchanged = policy.as_change();
    bench.engine.alter_topic(&topic(), &unchanged).await.unwrap();
    assert_eq!(labels(), only("a"));
    bench
        .engine
        .force(ops::TopicAlter { labels: only("b").into_change(), ..ops::TopicAlter::new(topic()) })
        .await
        .unwrap();
    assert_eq!(labels(), only("b"));
}
