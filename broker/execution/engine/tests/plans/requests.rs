//! Tests requests with several changes: their dry runs, their order, their size and their quotas.
#![expect(clippy::disallowed_methods, reason = "tests may spawn tasks directly")]

use std::collections::BTreeSet;
use std::num::NonZeroU64;

use bytes::Bytes;
use logmill_engine::{
    ApplyError, Binding, CatalogError, Command, Engine, Error, NewToken, Outcome, Principal,
    QueueDeclaration, RemoveIf, Token, WaitReason,
};
use logmill_model::{
    DeploymentPatch, Idempotency, ModuleDigest, Quotas, Record, RecordBatch, Right, Rights, Secret,
    StartPosition, TopicPolicy, WebhookScheme, World,
};
use logmill_wire::{
    AlterWebhook, Change, CreateWebhook, CronEntry, DeployRequest, DeploymentStatus, Mode,
    TopicSpec, ops,
};
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use tokio::task::JoinSet;

use super::{Bench, changed, reading};
use crate::harness::changes::Changes;
use crate::rules::STATEFUL;

const DAY_MS: u64 = 86_400_000;
/// The tenant has no right on the last one.
const TOPICS: &[&str] = &["a.t", "a.u", "a.v", "b.t"];
const NAMES: &[&str] = &["a.x", "a.y", "a.z", "b.x"];

fn tenant(quotas: Quotas) -> Principal {
    let rights =
        Rights { quotas, ..Rights::new([Right::Admin, Right::Deploy], "a.*".parse().unwrap()) };
    Principal::Token(Token::transient("tenant".parse().unwrap(), rights))
}

fn topic(name: &str, partitions: u32, policy: TopicPolicy) -> Command {
    let (kafka_settings, labels, exchange, placement, webhook, owner) = Default::default();
    let topic = name.parse().unwrap();
    Change::TopicDefine(Box::new(TopicSpec {
        webhook_key: None,
        topic,
        partitions,
        policy,
        kafka_settings,
        labels,
        gateway: None,
        exchange,
        placement,
        webhook,
        owner,
    }))
    .into()
}

fn deploy(request: DeployRequest) -> Command {
    ops::ModuleDeploy(Box::new(DeployRequest { complete: true, ..request })).into()
}

fn queue(name: &str, source: &str) -> Command {
    deploy(DeployRequest::queue(name.parse().unwrap(), None, reading(source)))
}

fn binding(name: &str, source: &str, destination: &str) -> Command {
    let binding =
        Binding::new(name.parse().unwrap(), source.parse().unwrap(), destination.parse().unwrap());
    Command::Bind(binding.into(), Box::default(), None)
}

fn webhook(name: &str, source: &str) -> Box<CreateWebhook> {
    Box::new(CreateWebhook {
        name: name.parse().unwrap(),
        on: vec![source.parse().unwrap()],
        from: Some(StartPosition::Latest),
        ..crate::webhooks::request()
    })
}

fn cron(name: &str, topic: &str) -> Box<CronEntry> {
    Box::new(CronEntry {
        name: name.parse().unwrap(),
        topic: topic.parse().unwrap(),
        expression: "0 0 29 2 *".to_owned(),
        timezone: "UTC".to_owned(),
        record: Record { value: Some(vec![0; 6000].into()), ..Record::default() },
        missed: None,
        owner: None,
    })
}

fn token(name: &str) -> Command {
    let mut hash = [0; 32];
    hash[..name.len()].copy_from_slice(name.as_bytes());
    Command::CreateToken(Box::new(NewToken {
        name: name.parse().unwrap(),
        hash: Some(hash),
        scram: None,
        rights: Rights::all(),
        read_state: Vec::new(),
        ttl_ms: None,
        access_key: None,
        replace: false,
        owner: None,
    }))
}

fn delete(name: &str) -> Command {
    ops::ModuleDelete { name: name.parse().unwrap(), owner: None, discards_messages: false }.into()
}

fn delete_topic(name: &str) -> Command {
    ops::TopicDelete { topic: name.parse().unwrap(), owner: None }.into()
}

/// Commands of each kind, on so few names that they often conflict. `level` varies their settings.
fn commands(digest: ModuleDigest) -> impl Strategy<Value = Command> {
    (select(NAMES), select(TOPICS), select(TOPICS), 1..4_u32).prop_flat_map(
        move |(id, on, to, level)| {
            let name = || id.parse().unwrap();
            let source = || on.parse().unwrap();
            let policy = TopicPolicy {
                retention_time_ms: Some(u64::from(level) * DAY_MS),
                on_unprocessed: (level > 1).then_some(logmill_model::OnUnprocessed::Wait),
                ..TopicPolicy::default()
            };
            let memory_bytes = Some(u64::from(level) << 22);
            let idempotency = (level == 1).then(|| "header:id".parse::<Idempotency>().unwrap());
            // The deadline is real time, and the machine may be busy.
            let patch = DeploymentPatch {
                memory_bytes,
                idempotency,
                deadline_ms: Some(60_000),
                from: Some(StartPosition::Latest),
                ..reading(on)
            };
            let secret = Some((WebhookScheme::GitHub, Secret::new(level.to_string())));
            let mode = Mode::default();
            let altered = AlterWebhook { max_attempts: Some(level), ..AlterWebhook::new(name()) };
            let rights = Rights::new([Right::Produce], on.parse().unwrap());
            select(vec![
                topic(on, level, policy),
                ops::TopicCreate::new(source(), 1, policy).into(),
                ops::TopicAlter { partitions: Some(level), ..ops::TopicAlter::new(source()) }
                    .into(),
                ops::TopicWebhook {
                    topic: source(),
                    webhook: secret,
                    mode: mode.clone(),
                    owner: None,
                }
                .into(),
                delete_topic(on),
                Command::RemoveTopic { topic: source(), if_unused: level == 1 },
                queue(id, on),
                deploy(DeployRequest {
                    world: Some(World::Consumer),
                    patch,
                    ..DeployRequest::new(name(), digest)
                }),
                ops::ModuleRollback { name: name(), to: None, mode: mode.clone() }.into(),
                ops::ModuleLimits {
                    name: name(),
                    memory_bytes,
                    deadline_ms: None,
                    max_state_bytes: None,
                    mode,
                }
                .into(),
                ops::ModulePause { name: name() }.into(),
                ops::ModuleResume { name: name(), skip_lost: false, owner: None }.into(),
                delete(id),
                Command::DeclareQueue(QueueDeclaration::new(name()).into(), None),
                Command::RemoveQueue(name(), RemoveIf::default(), None),
                binding(id, on, to),
                Command::Unbind(name(), None),
                ops::WebhookCreate(webhook(id, on)).into(),
                Change::WebhookDefine(webhook(id, on)).into(),
                ops::WebhookAlter(altered.into()).into(),
                ops::WebhookRotate { name: name(), headers: Vec::new() }.into(),
                ops::CronCreate(cron(id, on)).into(),
                Change::CronDefine(cron(id, on)).into(),
                ops::CronDelete { name: id.parse().unwrap(), owner: None }.into(),
                token(id),
                ops::TokenAlter {
                    name: id.parse().unwrap(),
                    rights,
                    read_state: Vec::new(),
                    remove_aws: false,
                    owner: None,
                }
                .into(),
                ops::TokenRevoke { name: id.parse().unwrap(), owner: None }.into(),
            ])
        },
    )
}

/// All definitions, without their IDs, times and secrets.
fn definitions(engine: &Engine) -> Vec<String> {
    let mut all = Vec::new();
    for (name, topic) in engine.topics().records_with_prefix("") {
        all.push(format!(
            "{name} {:?}",
            (topic.partitions, topic.policy, topic.layout, topic.lifetime, topic.webhook.is_some())
        ));
    }
    for found in engine.reports().list(&WaitReason::to_string) {
        let name = &found.name;
        let is_paused = found.state == DeploymentStatus::Paused;
        all.push(format!(
            "{name} {:?}",
            (found.active_version, is_paused, found.limits, found.settings.without_secrets())
        ));
    }
    all.extend(
        engine
            .schedules()
            .crons()
            .iter()
            .map(|cron| format!("{} {}", cron.entry.name, cron.entry.topic)),
    );
    all.extend(
        engine.tokens().list().iter().map(|token| format!("{} {:?}", token.name, token.rights)),
    );
    all
}

/// Stores a record if only queues read its topic. No lane then changes what a dry run has measured.
async fn produce_unprocessed(engine: &Engine, topic: &str) {
    let topic = topic.parse().unwrap();
    let all = engine.reports().list(&WaitReason::to_string);
    let mut readers = all.iter().filter(|found| found.settings.on.contains(&topic));
    if engine.topics().record(&topic).is_ok()
        && readers.all(|reader| reader.settings.world() == World::Queue)
    {
        let batch = RecordBatch::from_records([&Record::default()]).unwrap();
        engine.topics().produce(&topic, 0, batch).await.unwrap().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_does_what_its_dry_run_reports() {
    let bench = Bench::new().await;
    let engine = &bench.engine;
    let digest = engine.components().upload(Bytes::from_static(STATEFUL)).await.unwrap().digest;
    let quotas = Quotas {
        deployments: Some(2),
        module_memory_bytes: Some(8 << 20),
        bytes_per_second: NonZeroU64::new(150),
    };
    let requests = (
        select(vec![Principal::Operator, tenant(quotas)]),
        prop::collection::vec(commands(digest), 1..4),
        select(TOPICS),
    );
    let mut runner = TestRunner::deterministic();
    let (mut kinds, mut denied, mut over_quota) = (BTreeSet::new(), 0, 0);
    for _ in 0..8 * runner.config().cases {
        let (principal, commands, filled) = requests.new_tree(&mut runner).unwrap().current();
        let apply = |mode| engine.executor().apply(&principal, commands.clone(), mode);
        let before = definitions(engine);
        let mut planned = match apply(Mode::DryRun).await {
            Ok(planned) => planned,
            Err(predicted) => {
                let failure = apply(Mode::Force).await.unwrap_err();
                assert_eq!(format!("{failure:?}"), format!("{predicted:?}"), "{commands:?}");
                assert_eq!(definitions(engine), before, "{commands:?}");
                denied += usize::from(matches!(
                    *failure.error,
                    Error::Catalog(CatalogError::Forbidden { .. })
                ));
                over_quota += usize::from(matches!(
                    *failure.error,
                    Error::Catalog(CatalogError::QuotaExceeded { .. })
                ));
                continue;
            }
        };
        // The protocols of these commands have no confirmations.
        for (command, outcome) in commands.iter().zip(&mut planned) {
            if matches!(
                command,
                Command::RemoveTopic { .. } | Command::RemoveQueue(..) | Command::Unbind(..)
            ) {
                outcome.report.impacts.clear();
            }
        }
        let impacts = Vec::from_iter(planned.iter().flat_map(|outcome| &outcome.report.impacts));
        for withheld in &impacts {
            let others = impacts.iter().copied().filter(|impact| impact.key != withheld.key);
            let failure = apply(Mode::accepting(others)).await.unwrap_err();
            assert!(
                matches!(&*failure.error, Error::Catalog(CatalogError::ConfirmationRequired(all)) if all.contains(withheld)),
                "{failure:?}"
            );
            kinds.insert(withheld.key.kind);
        }
        assert_eq!(definitions(engine), before, "{commands:?}");
        let applied = apply(Mode::accepting(impacts)).await;
        let summary = |Outcome { report, removal, .. }: &Outcome| {
            let version =
                report.deployed.as_ref().map(|deployed| (deployed.version, &deployed.created));
            format!("{:?}", (report.exists, changed(report), &report.impacts, version, removal))
        };
        let applied = applied
            .map(|all| Vec::from_iter(all.iter().map(summary)))
            .map_err(|failure| format!("{failure:?}"));
        assert_eq!(applied, Ok(planned.iter().map(summary).collect()), "{commands:?}");
        produce_unprocessed(engine, filled).await;
    }
    assert!(kinds.len() >= 8 && denied > 0 && over_quota > 0, "{kinds:?}, {denied}, {over_quota}");
    engine.shutdown().await.unwrap();
}

async fn force(engine: &Engine, commands: Vec<Command>) -> Result<Vec<Outcome>, ApplyError> {
    engine.executor().apply(&Principal::Operator, commands, Mode::Force).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_order_of_a_project_does_not_matter() {
    let stored = TopicPolicy::default();
    // The deletions make room in the quota, and only the moved queue leaves its source unread.
    let project = Just(vec![
        delete("a.gone"),
        delete_topic("a.old"),
        delete_topic("a.gone.dlq"),
        topic("a.new", 3, stored),
        topic("a.moved.dlq", 2, stored),
        topic("a.hook.dlq", 2, stored),
        queue("a.moved", "a.new"),
        topic("a.in", 1, TopicPolicy { route_only: true, ..stored }),
        binding("a.copy", "a.in", "a.new"),
        Change::WebhookDefine(webhook("a.hook", "a.new")).into(),
        Change::CronDefine(cron("a.tick", "a.new")).into(),
    ])
    .prop_shuffle();
    let tenant = tenant(Quotas { deployments: Some(3), ..Quotas::default() });
    let mut runner = TestRunner::deterministic();
    let mut results = BTreeSet::new();
    for _ in 0..16 {
        let bench = Bench::new().await;
        let engine = &bench.engine;
        force(engine, vec![queue("a.gone", "a.old"), queue("a.moved", "a.in")]).await.unwrap();
        let commands = project.new_tree(&mut runner).unwrap().current();
        engine.executor().apply(&tenant, commands, Mode::Force).await.unwrap();
        results.insert(definitions(engine));
        engine.shutdown().await.unwrap();
    }
    assert_eq!(results.len(), 1, "{results:#?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rejection_names_the_responsible_command() {
    let bench = Bench::new().await;
    let engine = &bench.engine;
    force(engine, vec![topic("t", 1, TopicPolicy::default())]).await.unwrap();
    let before = definitions(engine);
    for (commands, index) in [
        (vec![queue("q", "u"), topic("u", 0, TopicPolicy::default())], 1),
        (vec![ops::CronCreate(cron("c", "t")).into(), delete_topic("t")], 0),
        (vec![queue("q", "t"), delete("q")], 1),
    ] {
        let failure = force(engine, commands).await.unwrap_err();
        assert_eq!((failure.index, failure.is_partial), (Some(index), false), "{failure:?}");
        assert_eq!(definitions(engine), before);
    }
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_beyond_one_commit_is_applied_completely_with_new_ids() {
    let mut bench = Bench::new().await;
    let names = Vec::from_iter((0..50).map(|number| format!("q{number}")));
    let declare = |name: &String| {
        let mut declaration = QueueDeclaration::new(name.parse().unwrap());
        declaration.patch.annotations.insert("filler".to_owned(), Some("x".repeat(48 << 10)));
        Command::DeclareQueue(declaration.into(), None)
    };
    let invalid = names.iter().map(declare).chain([delete("missing")]);
    force(&bench.engine, invalid.collect()).await.unwrap_err();
    let (mut queues, mut topics) = (BTreeSet::new(), BTreeSet::new());
    for _ in 0..2 {
        assert!(definitions(&bench.engine).is_empty());
        let outcomes = force(&bench.engine, names.iter().map(declare).collect()).await.unwrap();
        bench.restart().await;
        let engine = &bench.engine;
        for (name, outcome) in names.iter().zip(outcomes) {
            let deployed = outcome.report.deployed.unwrap();
            assert_eq!((deployed.name.as_str(), deployed.start.len()), (name.as_str(), 1));
            assert!(queues.insert(engine.queues().state(&deployed.name, None).unwrap().id));
        }
        assert!(
            engine
                .topics()
                .records_with_prefix("")
                .iter()
                .all(|(_, topic)| topics.insert(topic.id))
        );
        // Each topic is already deleted with its queue, perhaps in an earlier commit.
        let deletions = names
            .iter()
            .map(|name| delete(name))
            .chain(names.iter().map(|name| delete_topic(name)));
        force(engine, deletions.collect()).await.unwrap();
    }
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_requests_do_not_exceed_a_quota_together() {
    let bench = Bench::new().await;
    bench.engine.change(topic("a.t", 1, TopicPolicy::default())).await.unwrap();
    // A cron entry counts as a little more than 100 bytes per second.
    let tenant = tenant(Quotas {
        deployments: Some(5),
        bytes_per_second: NonZeroU64::new(350),
        ..Quotas::default()
    });
    let mut requests = JoinSet::new();
    for number in 0..16 {
        let [first, second] = ["x", "y"].map(|part| format!("a.{part}{number}"));
        for commands in [
            vec![queue(&first, "a.t"), queue(&second, "a.t")],
            vec![ops::CronCreate(cron(&first, "a.t")).into()],
        ] {
            let (executor, tenant) = (bench.engine.executor().clone(), tenant.clone());
            requests.spawn(async move { executor.apply(&tenant, commands, Mode::default()).await });
        }
    }
    for failure in requests.join_all().await.into_iter().filter_map(Result::err) {
        assert!(
            matches!(*failure.error, Error::Catalog(CatalogError::QuotaExceeded { .. }))
                && !failure.is_partial,
            "{failure:?}"
        );
    }
    assert_eq!(bench.engine.reports().list(&WaitReason::to_string).len(), 4);
    assert_eq!(bench.engine.schedules().crons().len(), 3);
    bench.engine.shutdown().await.unwrap();
}
