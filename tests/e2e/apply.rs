//! `logmill plan`, `apply` and `export`: a project file is the whole truth for its resources.

use std::path::Path;
use std::process::Stdio;
use std::time::Instant;

use logmill_client::{
    CreateWebhook, DeploymentStatus, Owner, PolicyChange, Right, Rights, Secret, ShardId,
    WebhookHeader, ops,
};
use logmill_model::{Exchange, ExchangeKind, TopicPolicy};
use logmill_tests::kafka::{Api, Connection, fields};
use logmill_tests::{
    Broker, Cluster, CommandResult, Connector, CountFrom, DataDir, KillAt, ObjectStore, Setup,
    Step, Terminal, guest, http, repository, sqs, until, within,
};
use logmill_wire::Mode;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::AsyncReadExt as _;
use tokio::process::Command;

use super::first_minutes::run;
use crate::PROGRAM;

/// The variables of every command. The last two are those that an export refers to.
const VARIABLES: [(&str, &str); 5] = [
    ("SENDER", "hunter2"),
    ("RECEIVER", "hunter3"),
    ("PARTITIONS", "3"),
    ("SECRET_EVENTS", "hunter2"),
    ("SECRET_BILLING_AUTHORIZATION", "Bearer hunter3"),
];

/// Ten resources of every kind. The queue precedes its filter.
const EVERYTHING: &str = r#"
[[topic]]
name = "orders"
partitions = 2
retention_time = "7d"
on_unprocessed = "wait"

[[topic]]
name = "events"
webhook_secret = "github:env:SENDER"

[[topic]]
name = "jobs"

[[queue]]
name = "mails"
on = ["orders"]
filter = "wanted"
lease = "1m"

[[module]]
name = "charge"
world = "consumer"
component = "scripted.wasm"
deploy = { on = ["orders"], out = ["paid"], memory = "32MiB", config = { tag = "a" } }

[[module]]
name = "wanted"
world = "filter"
component = "scripted.wasm"
deploy = { on = ["orders"], config = { keep = "done" } }

[[binding]]
name = "europe"
on = ["orders"]
out = ["orders.eu"]
pattern = "eu.#"

[[webhook]]
name = "billing"
on = ["events"]
url = "http://127.0.0.1:9/hook"
allow_private = true
headers = { authorization = "Bearer env:RECEIVER" }
max_attempts = 2

[[cron]]
name = "yearly"
schedule = "0 3 29 2 *"
out = "jobs"
value = "cleanup"

[[token]]
name = "worker"
grants = ["produce:topic:jobs"]
max_deployments = 3
"#;

/// A directory with the project `shop` and the component `scripted.wasm`.
struct Project(TempDir);

impl Project {
    async fn new(resources: &str) -> Self {
        let project = Self(tempfile::tempdir().unwrap());
        std::fs::copy(guest("scripted").await, project.0.path().join("scripted.wasm")).unwrap();
        project.declare(resources);
        project
    }

    /// Replaces the file. The resources begin on its second line.
    fn declare(&self, resources: &str) {
        let text = format!("project = 'shop'\n{resources}");
        std::fs::write(self.0.path().join("logmill.toml"), text).unwrap();
    }

    async fn run(&self, broker: &Connector, line: &str) -> CommandResult {
        CommandResult::run(&mut command_in(self.0.path(), broker, line), b"").await
    }

    /// Applies these resources with `--prune`, and runs `meanwhile` between the plan and its application.
    /// Cron entries make the plan longer than a pipe holds, so `apply` waits until it is read, as at a prompt.
    async fn apply_around(
        &self,
        broker: &Connector,
        resources: &str,
        meanwhile: impl Future<Output = ()>,
    ) -> CommandResult {
        self.declare(&(crons(72, 16_000) + resources));
        let started = Instant::now();
        let mut command = command_in(self.0.path(), broker, "apply --prune --yes");
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        within("the plan is shown", child.stdout.as_mut().unwrap().read_u8()).await.unwrap();
        meanwhile.await;
        let output = within("the command exits", child.wait_with_output()).await.unwrap();
        CommandResult {
            command: format!("apply {resources}"),
            code: output.status.code(),
            stdout: String::new(),
            stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
            took: started.elapsed(),
        }
    }

    /// Runs a plan that finds differences, which are not an error.
    async fn differences(&self, broker: &Connector, flags: &str) -> CommandResult {
        let plan = self.run(broker, &format!("plan {flags}")).await;
        assert!(plan.code == Some(3) && plan.stderr.is_empty(), "{plan}");
        plan
    }

    /// Checks that the broker has the declared state.
    async fn assert_applied(&self, broker: &Connector, flags: &str) {
        let plan = self.run(broker, &format!("plan {flags}")).await.ok();
        assert!(plan.stdout.starts_with("No changes"), "{plan}");
    }
}

fn command_in(dir: &Path, broker: &Connector, line: &str) -> Command {
    let mut command = PROGRAM.command();
    command.env("LOGMILL_CONNECT", &broker.connection().path).envs(VARIABLES);
    command.current_dir(dir).args(line.split_whitespace());
    command
}

/// All resources with their settings, and the versions of the deployments.
async fn state(broker: &Connector) -> (String, Vec<u32>) {
    let deployments = broker.admin().await.deployments().await.unwrap();
    let versions = deployments.iter().map(|deployment| deployment.active_version).collect();
    (broker.run("export --project any").await.ok().stdout, versions)
}

/// The steps in JSON output, as `ACTION KIND NAME`.
fn steps(result: &CommandResult) -> Vec<String> {
    let mut objects: Vec<Value> = result.json();
    assert!(objects.pop().unwrap()["unchanged"].is_u64(), "the summary is last: {result}");
    let words = |step: &Value| {
        ["action", "kind", "name"].map(|field| step[field].as_str().unwrap()).join(" ")
    };
    objects.iter().map(words).collect()
}

fn token(name: &str, right: &str, keys: &str) -> String {
    format!("[[token]]\nname = '{name}'\ngrants = ['{right}:topic:*']\n{keys}\n")
}

fn module(name: &str, world: &str, deploy: &str) -> String {
    format!(
        "[[module]]\nname = '{name}'\nworld = '{world}'\ncomponent = 'scripted.wasm'\n\
         deploy = {{ {deploy} }}\n"
    )
}

#[tokio::test]
async fn the_expiry_of_a_queue_is_exported_applied_and_removed() {
    let broker = Broker::start(PROGRAM).await;
    let project = Project::new("").await;
    broker.run("queue create q --on t --expires 1h").await.ok();
    broker.run("queue create q --lease 1m").await.ok();
    let exported = state(&broker).await.0;
    assert!(exported.contains("expires = \"1h\"") && !exported.contains("config"), "{exported}");

    broker.run("queue delete q --yes").await.ok();
    std::fs::write(project.0.path().join("logmill.toml"), &exported).unwrap();
    project.run(&broker, "apply --yes").await.ok();
    project.assert_applied(&broker, "").await;
    assert_eq!(state(&broker).await.0, exported);

    for _ in 0..2 {
        broker.run("queue create q --expires never").await.ok();
        assert_eq!(broker.describe("q").await.settings.queue_lifetime().expires_ms, None);
    }
}

#[tokio::test]
async fn labels_are_changed_exported_and_applied() {
    let broker = Broker::start(PROGRAM).await;
    let project = Project::new("").await;
    let created: Value = broker.json("topic create t --label team=billing --label tier=1").await;
    assert_eq!(created["labels"], json!({"team": "billing", "tier": "1"}));
    let altered: Value =
        broker.json("topic alter t --label tier=2 --remove-label team --yes").await;
    assert_eq!(altered["labels"], json!({"tier": "2"}));
    assert!(broker.run("topic describe t").await.ok().stdout.contains("tier=2"));

    std::fs::write(project.0.path().join("logmill.toml"), state(&broker).await.0).unwrap();
    broker.run("topic delete t --yes").await.ok();
    project.run(&broker, "apply --yes").await.ok();
    assert_eq!(broker.json::<Value>("topic describe t").await["labels"], altered["labels"]);
}

#[tokio::test]
async fn a_plan_and_a_second_apply_change_nothing() {
    let broker = Broker::start(PROGRAM).await;
    let project = Project::new(EVERYTHING).await;
    let empty = state(&broker).await;
    let plan = project.differences(&broker, "").await;
    for line in [
        "+ create queue mails\n    on = [\"orders\"], filter = \"wanted\", lease = \"1m\"\n",
        r#"url = "http://127.0.0.1:9/…", headers = {"authorization":"…"}"#,
        r#"memory = "32MiB", config = {"tag":"a"}"#,
        "Plan: 10 to create",
    ] {
        assert!(plan.stdout.contains(line), "{line}: {plan}");
    }
    let plan = project.differences(&broker, "-o json").await;
    assert_eq!(
        plan.json::<Value>()[0]["settings"],
        json!({"partitions": 2, "retention_time": "7d", "on_unprocessed": "wait"})
    );
    assert!(!plan.stdout.contains("/hook") && !plan.stdout.contains("hunter"), "{plan}");
    assert_eq!(state(&broker).await, empty);

    let applied = project.run(&broker, "apply").await.ok();
    assert!(applied.stdout.contains("whsec_") && !applied.stdout.contains("hunter"), "{applied}");
    for name in ["mails", "charge", "wanted", "europe", "billing"] {
        assert_eq!(broker.describe(name).await.state, DeploymentStatus::Running, "{name}");
    }
    let before = state(&broker).await;
    let audit = until("the last step is audited", async || {
        let audit = broker.run("audit").await.ok().stdout;
        audit.contains("token.create").then_some(audit)
    })
    .await;
    project.assert_applied(&broker, "--prune").await;
    assert!(steps(&project.run(&broker, "apply --prune -o json").await.ok()).is_empty());
    assert_eq!(state(&broker).await, before);
    assert_eq!(broker.run("audit").await.ok().stdout, audit);
}

#[tokio::test]
async fn every_kind_changes_in_place_and_an_omitted_key_is_its_default() {
    let broker = Broker::start(PROGRAM).await;
    let project = Project::new(EVERYTHING).await;
    let created: Vec<Value> = project.run(&broker, "apply -o json").await.ok().json();
    let token = created.iter().find_map(|step| step["token"].as_str()).unwrap();
    broker.produce("orders", &["1 done", "2 done"]).await;
    let cursors = async || {
        Vec::from_iter(broker.settled("charge").await.lanes.iter().map(|lane| lane.cursor))
    };
    let before = cursors().await;

    let mut text = EVERYTHING.replace("eu.#", "uk.#").replace("0 3 29", "0 4 29");
    for key in [
        "retention_time = \"7d\"",
        "webhook_secret = \"github:env:SENDER\"",
        "lease = \"1m\"",
        "memory = \"32MiB\", ",
        "max_attempts = 2",
        "max_deployments = 3",
    ] {
        text = text.replace(key, "");
    }
    project.declare(&text);
    let plan = project.differences(&broker, "").await;
    for line in [
        "Plan: 0 to create, 8 to change",
        "~ change topic orders\n    retention_time: 7d → unlimited\n",
        "webhook_secret: github → off\n    ! destructive",
        "lease: 1m → 30s",
        "memory: 32MiB → 64MiB",
        "pattern: eu.# → uk.#",
        "max_attempts: 2 → 16",
        "schedule: 0 3 29 2 * → 0 4 29 2 *",
        "max_deployments: 3 → (none)",
    ] {
        assert!(plan.stdout.contains(line), "{line}: {plan}");
    }
    project.run(&broker, "apply --yes").await.ok();
    project.assert_applied(&broker, "").await;

    assert_eq!(cursors().await, before);
    assert_eq!(broker.describe("charge").await.counts.done, 2);
    assert_eq!(broker.values("orders").await.len(), 2);
    let admin = broker.admin().await;
    let changed = admin.compare_versions("billing".parse().unwrap(), 1, 2).await.unwrap();
    let changed = Vec::from_iter(changed.iter().map(|change| change.setting.as_str()));
    assert_eq!(changed, ["max_attempts"], "the secrets are kept");
    let bearer = format!("Bearer {token}");
    let headers = [("authorization", bearer.as_str())];
    let posted = http(&broker, "POST /topics/jobs/records", &headers, br#"{"value":"v"}"#).await;
    assert_eq!(posted.status, 200);
}

#[tokio::test]
async fn environments_give_brokers_different_settings() {
    let project = Project::new(
        "[[topic]]\nname = 't'\n[env.staging]\n[env.prod.topic.t]\npartitions = '${PARTITIONS}'",
    )
    .await;
    for (environment, partitions) in [("staging", 1), ("prod", 3)] {
        let broker = Broker::start(PROGRAM).await;
        let mut command = PROGRAM.command();
        command.env("LOGMILL_CONNECT", &broker.connection().path).env("LOGMILL_ENV", environment);
        command.envs(VARIABLES).arg("apply").arg(project.0.path());
        CommandResult::run(&mut command, b"").await.ok();
        let topic = broker.admin().await.topic("t".parse().unwrap()).await.unwrap();
        assert_eq!(topic.partitions.len(), partitions);
        assert_eq!(topic.owner.unwrap().to_string(), format!("shop/{environment}"));
        project.assert_applied(&broker, &format!("--env {environment}")).await;
        project.run(&broker, "apply --env qa").await.rejected(1, "no environment \"qa\"");
    }
}

#[tokio::test]
async fn one_unconfirmed_step_prevents_all_changes() {
    let broker = Broker::start(PROGRAM).await;
    let topic = "[[topic]]\nname = 'a'\nretention_time = '7d'\non_unprocessed = 'wait'\n";
    let queue = "[[queue]]\nname = 'q'\non = ['a', 'b']\n";
    let project = Project::new(&format!("{topic}{queue}")).await;
    project.run(&broker, "apply").await.ok();
    let before = state(&broker).await;
    for (resources, consequence) in [
        (topic.replace("7d", "1d") + queue, "shorten the retention time of topic a"),
        (topic.to_owned() + &queue.replace(", 'b'", ""), "remove the source b"),
        (topic.to_owned(), "delete queue q"),
    ] {
        project.declare(&format!("[[topic]]\nname = 'new'\n{resources}"));
        project.run(&broker, "apply --prune").await.rejected(2, consequence);
        assert_eq!(state(&broker).await, before);
    }
}

#[tokio::test]
async fn a_plan_names_each_loss_of_a_topic_once() {
    let broker = Broker::start(PROGRAM).await;
    let topic = |keys: &str| format!("[[topic]]\nname = 't'\n{keys}");
    let project = Project::new(&topic("retention_time = '30d'\ndedupe_window = '1h'")).await;
    project.run(&broker, "apply").await.ok();
    broker.run("produce t a --idempotency-key k").await.ok();
    project.declare(&topic("retention_time = '2h'\ndedupe_window = '10m'"));
    let refused = project.run(&broker, "apply").await.rejected(2, "shorten the dedupe window");
    for loss in ["shorten the retention time", "shorten the dedupe window"] {
        assert_eq!(refused.stdout.matches(loss).count(), 1, "{refused}");
    }
}

#[tokio::test]
async fn an_invalid_project_is_reported_with_its_place_and_changes_nothing() {
    let broker = Broker::start(PROGRAM).await;
    let project = Project::new("").await;
    let empty = state(&broker).await;
    let queue = |keys: &str| format!("[[queue]]\nname = 'q'\non = ['t']\n{keys}");
    let binding =
        |on: &str, to: &str| format!("[[binding]]\nname = 'b'\non = ['{on}']\nout = ['{to}']\n");
    let exchange = "[[topic]]\nname = 'exchange..x'\nroute_only = true";
    let router = module("r", "router", "on = ['q.dlq'], out = ['u']");
    for (resources, expected) in [
        (queue("leese = '1s'"), "logmill.toml:7:1: "),
        (queue("lease = '${UNSET}'"), "logmill.toml:7:"),
        (queue("lease = '20h'"), "logmill.toml:5:8: queue q: "),
        (queue("config = { 'queue.ttl_ms' = '1000' }"), "unknown key `config`"),
        (queue("from = 999"), "queue q: offset out of range"),
        (token("anonymous", "produce", "aws = true"), "cannot have an AWS access key"),
        (token("brief", "produce", "expires = '0s'"), "would expire immediately"),
        (queue("filter = 'none'"), "logmill.toml:5:8: queue q: unknown deployment"),
        (queue(&router), "router"),
        (module("m", "consumer", "on = ['t'], config = { init = 'fail' }"), "init failed"),
        ("[[topic]]\nname = 'u'\nwebhook_secret = 'github:env:UNSET'".into(), "UNSET is not set"),
        (
            "[[cron]]\nname = 'c'\nschedule = '0 3 * * *'\nout = 'u'".into(),
            "no [[topic]] table declares",
        ),
    ] {
        project.declare(&format!("[[topic]]\nname = 't'\n{resources}"));
        project.run(&broker, "apply --yes").await.rejected(1, expected);
        assert_eq!(state(&broker).await, empty);
    }
    broker
        .run("token create anonymous --allow produce --topic * --aws")
        .await
        .rejected(1, "access key");
    broker
        .run("token create brief --allow produce --topic * --expires 0s")
        .await
        .rejected(1, "immediately");
    broker.create_topic("t", 1).await;
    project.declare(&queue("from = 1"));
    project.run(&broker, "plan").await.rejected(1, "offset out of range");

    // A predeclared exchange needs no table.
    project.declare(&(binding("exchange..x", "exchange..amq.topic") + exchange));
    project.run(&broker, "apply --yes").await.ok();
}

#[tokio::test]
async fn prune_deletes_only_what_this_project_and_environment_created() {
    let broker = Broker::start(PROGRAM).await;
    let project =
        Project::new("[[topic]]\nname = 'staged'\n[env.staging.topic.staged]\npartitions = 2")
            .await;
    project.run(&broker, "apply --env staging").await.ok();
    let fewer =
        "topic staged, which belongs to shop/staging: bad request: cannot remove partitions";
    project.run(&broker, "apply").await.rejected(1, fewer);
    project.declare("[[topic]]\nname = 'staged'\npartitions = 3");
    project.run(&broker, "apply").await.rejected(1, "belongs to shop/staging");
    let other = "project = 'other'\n[[topic]]\nname = 'foreign'";
    std::fs::write(project.0.path().join("logmill.toml"), other).unwrap();
    project.run(&broker, "apply").await.ok();
    broker.create_topic("adopted", 1).await;
    let more = "[[topic]]\nname = 'adopted'\npartitions = 2\n[[topic]]\nname = 'recreated'";
    project.declare(&format!("{EVERYTHING}{more}"));
    project.run(&broker, "apply").await.ok();
    broker.run("topic delete recreated --yes").await.ok();
    broker.create_topic("recreated", 1).await;
    broker.produce("jobs", &["a", "b"]).await;

    project.declare("");
    let plan = project.run(&broker, "plan").await.ok();
    assert!(plan.stderr.contains("queue mails is no longer declared"), "{plan}");
    broker.run("queue create theirs --on jobs").await.ok();
    project.run(&broker, "apply --prune --yes").await.rejected(1, "in use by deployment theirs");
    broker.run("queue delete theirs --yes").await.ok();
    project.declare("[[queue]]\nname = 'new'\non = ['jobs']");
    project.run(&broker, "apply --prune --yes").await.rejected(1, "in use by deployment new");
    project.declare("");
    broker.run("consume jobs --group readers").await.ok();
    let losses =
        "topic jobs and its 2 records, and discard the offsets of 1 consumer group (readers)";
    let refused = project.run(&broker, "apply --prune").await.rejected(2, losses);
    assert!(refused.stdout.contains("this will delete queue mails\n"), "{refused}");
    let pruned = project.run(&broker, "apply --prune --yes -o json").await.ok();
    assert_eq!(steps(&pruned).len(), 10, "{pruned}");
    project.assert_applied(&broker, "--prune").await;
    for topic in ["staged", "foreign", "adopted", "recreated", "paid"] {
        assert!(broker.has_topic(topic).await, "{topic}");
    }
    assert!(!broker.has_topic("orders").await);
}

#[tokio::test]
async fn only_the_result_of_a_project_must_be_valid() {
    let broker = Broker::start(PROGRAM).await;
    let writer =
        |topic: &str| module("writer", "consumer", &format!("on = ['a'], out = ['{topic}']"));
    let router =
        |topic: &str| module("router", "router", &format!("on = ['{topic}'], out = ['z']"));
    let project = Project::new(&writer("b")).await;
    project.run(&broker, "apply").await.ok();
    project.declare(&(router("b") + &writer("c")));
    let applied = project.run(&broker, "apply -o json").await.ok();
    assert_eq!(steps(&applied), ["create module router", "change module writer"]);
    project.declare(&router("c"));
    project.run(&broker, "apply --yes").await.rejected(1, "add --prune");
    let applied = project.run(&broker, "apply --prune --yes -o json").await.ok();
    assert_eq!(steps(&applied), ["change module router", "delete module writer"]);
}

#[tokio::test]
async fn a_filter_gets_users_in_the_apply_that_pauses_it() {
    let broker = Broker::start(PROGRAM).await;
    let filter = module("f", "filter", "on = ['t'], config = { keep = 'done' }, paused = true");
    let queue = |name: &str| format!("[[queue]]\nname = '{name}'\non = ['t']\nfilter = 'f'\n");
    let project = Project::new(&(queue("a") + &filter)).await;
    let applied = project.run(&broker, "apply -o json").await.ok();
    assert_eq!(steps(&applied), ["create module f", "create queue a"]);
    assert_eq!(broker.describe("f").await.state, DeploymentStatus::Paused);
    project.assert_applied(&broker, "").await;

    broker.run("module resume f").await.ok();
    project.declare(&(queue("a") + &queue("b") + &filter));
    let applied = project.run(&broker, "apply -o json").await.ok();
    assert_eq!(steps(&applied), ["change module f", "create queue b"]);
    project.assert_applied(&broker, "").await;
}

#[tokio::test]
async fn more_partitions_need_confirmation_if_the_topic_has_records() {
    let broker = Broker::start(PROGRAM).await;
    let topic = |partitions: u32| format!("[[topic]]\nname = 't'\npartitions = {partitions}\n");
    let project = Project::new(&topic(1)).await;
    project.run(&broker, "apply").await.ok();
    project.declare(&topic(2));
    project.run(&broker, "apply").await.ok();
    broker.produce("t", &["a"]).await;
    project.declare(&(topic(4) + "[[queue]]\nname = 'q'\non = ['t']\norder = 'key'"));
    project.run(&broker, "apply").await.rejected(2, "remap the keys of topic t");
    project.run(&broker, "apply --yes").await.ok();
    project.assert_applied(&broker, "").await;
}

#[tokio::test]
async fn a_start_offset_is_rejected_if_the_plan_adds_partitions() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    broker.produce("t", &["a", "b"]).await;
    let before = state(&broker).await;
    let topic = "[[topic]]\nname = 't'\npartitions = 2\n";
    let queue = "[[queue]]\nname = 'q'\non = ['t']\nfrom = 1\n";
    let webhook = "[[webhook]]\nname = 'w'\non = ['t']\nfrom = 1\n\
                   url = 'http://127.0.0.1:9/'\nallow_private = true";
    let project = Project::new("").await;
    for reader in [queue, webhook] {
        project.declare(&format!("{topic}{reader}"));
        for line in ["plan", "apply --yes"] {
            project.run(&broker, line).await.rejected(1, "offset out of range");
        }
        assert_eq!(state(&broker).await, before);
    }
    // The offset applies only to a new deployment.
    project.declare(queue);
    project.run(&broker, "apply").await.ok();
    project.declare(&format!("{topic}{queue}lease = '1m'"));
    project.run(&broker, "apply --yes").await.ok();
}

/// Queues on the topic `a.in`.
fn queues(names: &[&str]) -> String {
    let queue = |name: &&str| format!("[[queue]]\nname = 'a.{name}'\non = ['a.in']\n");
    names.iter().map(queue).collect::<Vec<_>>().concat()
}

/// Cron entries on the topic `a.in`, which they declare, each with a value of this many bytes.
fn crons(count: usize, bytes: usize) -> String {
    let keys = format!("schedule = '0 3 1 1 *'\nout = 'a.in'\nvalue = '{}'", "v".repeat(bytes));
    let crons = (0..count).map(|number| format!("[[cron]]\nname = 'c{number}'\n{keys}\n"));
    format!("[[topic]]\nname = 'a.in'\n{}", crons.collect::<Vec<_>>().concat())
}

#[tokio::test]
async fn a_plan_that_exceeds_a_limit_as_a_whole_changes_nothing() {
    let broker = Broker::start(PROGRAM).await;
    let tenant = broker.with_token("tenant", "--allow admin --topic a.* --max-deployments 2").await;
    let project = Project::new(&queues(&["x", "y", "z"])).await;
    let before = state(&broker).await;
    for line in ["plan", "apply --yes"] {
        project.run(&tenant, line).await.rejected(1, "queue a.z: quota exceeded");
    }
    assert_eq!(state(&broker).await, before);
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_an_administrator_may_have_any_number_of_tokens_and_cron_entries() {
    let broker = Broker::start(PROGRAM).await;
    let tokens = (0..1001).map(|number| token(&format!("t{number}"), "produce", ""));
    let project = Project::new(&(crons(1001, 1) + &String::from_iter(tokens))).await;
    project.run(&broker, "apply --yes").await.ok();
    assert!(broker.run("token ls").await.ok().stdout.contains("t1000"));
}

#[tokio::test]
async fn any_step_makes_room_in_a_quota() {
    let broker = Broker::start(PROGRAM).await;
    let flags = "--allow admin --topic a.* --max-deployments 2 --max-module-memory 64MiB";
    let tenant = broker.with_token("tenant", flags).await;
    let writer = |memory: &str| {
        module(
            "a.writer",
            "consumer",
            &format!("on = ['a.in'], out = ['a.b'], memory = '{memory}'"),
        )
    };
    let filter =
        module("a.f", "filter", "on = ['a.in'], config = { keep = 'x' }, memory = '32MiB'");
    let project = Project::new(&writer("64MiB")).await;
    project.run(&tenant, "apply").await.ok();
    project.declare(&format!("{filter}{}", writer("32MiB")));
    project.run(&tenant, "apply").await.ok();

    let before = state(&broker).await;
    project.declare(&(queues(&["q"]) + &filter));
    project.run(&tenant, "apply --yes").await.rejected(1, "add --prune");
    assert_eq!(state(&broker).await, before);
    let applied = project.run(&tenant, "apply --prune --yes -o json").await.ok();
    assert_eq!(steps(&applied), ["create queue a.q", "delete module a.writer"]);
}

/// The state after an interruption is that of a project with only the first steps.
#[tokio::test]
async fn an_interrupted_apply_continues_and_owns_everything() {
    let broker = Broker::start(PROGRAM).await;
    let (topics, _) = EVERYTHING.split_once("[[topic]]\nname = \"jobs\"").unwrap();
    let project = Project::new(&topics.replace("webhook_secret", "#")).await;
    project.run(&broker, "apply").await.ok();
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    project.declare(EVERYTHING);
    let continued = steps(&project.run(&broker, "apply -o json").await.ok());
    assert_eq!(continued[..2], ["change topic events", "create topic jobs"]);
    project.assert_applied(&broker, "").await;
    project.declare("");
    assert_eq!(steps(&project.run(&broker, "plan --prune -o json").await).len(), 10);
}

#[tokio::test]
async fn a_pause_and_an_expired_token_are_reported_and_kept() {
    let broker = Broker::start(PROGRAM).await;
    let resources = "[[token]]\nname = 'brief'\ngrants = ['produce:topic:t']\nexpires = '1ms'\n\
                     [[queue]]\nname = 'q'\non = ['t']\n";
    let project = Project::new(resources).await;
    project.run(&broker, "apply").await.ok();
    broker.run("module pause q").await.ok();
    let applied = until("the token has expired", async || {
        let applied = project.run(&broker, "apply -o json").await.ok();
        applied.stderr.contains("token brief expired").then_some(applied)
    })
    .await;
    assert!(steps(&applied).is_empty() && applied.stderr.contains("q stays paused"), "{applied}");
    project.declare(&format!("{resources}paused = false"));
    let applied = project.run(&broker, "apply").await.ok();
    assert!(applied.stdout.contains("paused: true → false"), "{applied}");
    assert_eq!(broker.describe("q").await.state, DeploymentStatus::Running);
}

#[tokio::test]
async fn an_export_matches_its_broker_and_reproduces_it() {
    let broker = Broker::start(PROGRAM).await;
    let project = Project::new(&format!("{EVERYTHING}[env.prod]")).await;
    project.run(&broker, "apply --env prod").await.ok();
    let attributes = json!({"VisibilityTimeout": "45", "DelaySeconds": "5"});
    let queue = json!({"QueueName": "legacy", "Attributes": attributes});
    assert_eq!(sqs(&broker, "CreateQueue", &queue).await.status, 200);
    broker.produce("orders", &["1 done"]).await;
    broker.settled("charge").await;
    broker.run("replay charge --from earliest --shadow").await.ok();

    let printed = broker.run("export").await.ok();
    for absent in ["hunter", "whsec_", ".replay-"] {
        assert!(!printed.stdout.contains(absent), "{printed}");
    }
    for note in ["SECRET_EVENTS", "SECRET_BILLING_AUTHORIZATION", "--dir", "--env prod"] {
        assert!(printed.stderr.contains(note), "{printed}");
    }
    assert!(printed.stdout.contains("# The environment prod owns resources"), "{printed}");
    let exported = Project(tempfile::tempdir().unwrap());
    exported.run(&broker, "export --dir .").await.ok();
    exported.run(&broker, "export --dir .").await.rejected(2, "overwrite");
    let file = std::fs::read_to_string(exported.0.path().join("logmill.toml")).unwrap();
    assert_eq!(file.trim_end(), printed.stdout.trim_end());
    exported.assert_applied(&broker, "--prune").await;
    exported.assert_applied(&broker, "--prune --env prod").await;

    let copy = Broker::start(PROGRAM).await;
    exported.run(&copy, "apply").await.ok();
    assert_eq!(state(&copy).await.0, state(&broker).await.0);
    assert_eq!(copy.describe("charge").await.digest, broker.describe("charge").await.digest);
    assert_eq!(copy.describe("legacy").await.settings.queue().unwrap().default_delay_ms, 5000);

    let retention = |seconds: &str| json!({"QueueUrl": "legacy", "Attributes": {"MessageRetentionPeriod": seconds}});
    assert_eq!(sqs(&copy, "SetQueueAttributes", &retention("600")).await.status, 200);
    let describe = ops::TopicDescribe { topic: "legacy".parse().unwrap() };
    let topic = copy.admin().await.call(describe).await.unwrap();
    assert_eq!(topic.policy.retention_time_ms, Some(600_000));
    copy.run("queue create other --on legacy").await.ok();
    sqs(&copy, "SetQueueAttributes", &retention("60")).await.rejected(400, "does not apply");
}

#[tokio::test]
async fn an_export_never_turns_a_plain_header_into_the_source_of_a_secret() {
    let broker = Broker::start(PROGRAM).await;
    let header = |name: &str, value: &str| WebhookHeader {
        name: name.to_owned(),
        value: Some(Secret::new(value.to_owned())),
        is_secret: false,
    };
    let webhook =
        json!({"name": "w", "on": ["t"], "url": "http://127.0.0.1:9/", "allow_private": true});
    let headers = vec![header("x-a", "see file:/key"), header("x-b", "plain")];
    let webhook = CreateWebhook { headers, ..serde_json::from_value(webhook).unwrap() };
    broker.admin().await.create_webhook(webhook).await.unwrap();
    let exported = broker.run("export").await.ok();
    assert!(exported.stdout.contains("plain") && !exported.stdout.contains("file:"), "{exported}");
    assert!(exported.stderr.contains("not exported: header x-a"), "{exported}");
}

#[tokio::test]
async fn a_restricted_token_applies_a_project_within_its_grants() {
    let broker = Broker::start(PROGRAM).await;
    let tenant = broker.with_token("tenant", "--allow admin --topic a.*").await;
    let own = "[[topic]]\nname = 'a.in'\n[[queue]]\nname = 'a.q'\non = ['a.in']\n".to_owned()
        + &module("a.m", "consumer", "on = ['a.in'], out = ['a.out']");
    let project = Project::new(&format!("{own}[[queue]]\nname = 'b.q'\non = ['b.in']")).await;
    project.run(&tenant, "apply").await.rejected(1, "queue b.q: ");
    assert!(!broker.has_topic("a.in").await);
    project.declare(&own);
    project.run(&tenant, "apply").await.ok();
    project.assert_applied(&tenant, "--prune").await;
    project.declare("");
    project.run(&tenant, "apply --prune --yes").await.ok();
    assert!(!broker.has_topic("a.in").await);
}

#[tokio::test]
async fn changed_outcomes_need_confirmation() {
    let broker = Broker::start(PROGRAM).await;
    let consumer =
        |keys: &str| module("m", "consumer", &format!("on = ['in'], out = ['out']{keys}"));
    let project = Project::new(&consumer("")).await;
    project.run(&broker, "apply --check-last 1h").await.ok();
    broker.produce("in", &["1 done", "2 done"]).await;
    broker.settled("m").await;
    project.declare(&consumer(", max_attempts = 9"));
    project.run(&broker, "apply --check-last 1h").await.ok();
    project.declare(&consumer(", config = { tag = 'z' }"));
    let plan = project.differences(&broker, "--check-last 1h").await;
    assert!(
        plan.stdout.contains("\n    replay ") && plan.stdout.contains("\n    BEFORE"),
        "{plan}"
    );
    let plan = project.differences(&broker, "--check-last 1h -o json").await;
    assert_eq!(steps(&plan), ["change module m"]);
    assert_eq!(plan.json::<Value>()[0]["replay"]["differences"], 2);
    project.run(&broker, "apply --check-last 1h").await.rejected(2, "2 replayed records");
    assert_eq!(broker.describe("m").await.active_version, 2);
    project.run(&broker, "apply --check-last 1h --yes").await.ok();
    assert_eq!(broker.describe("m").await.active_version, 3);

    broker.run("topic alter in --retention-time 1ms --on-unprocessed drop --yes").await.ok();
    broker.starts_at("in", 2).await;
    project.declare(&consumer(", config = { tag = 'y' }"));
    project.run(&broker, "apply --check-last 1h").await.rejected(2, "m unchecked");
}

#[tokio::test]
async fn a_project_spans_the_shards_of_a_cluster() {
    let key = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&key, "0123456789abcdef".repeat(4)).unwrap();
    let cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    let flags = ["--secrets-key", key.path().to_str().unwrap()];
    let cluster = Box::pin(cluster.add_balanced(&[&flags, &flags], 2)).await;
    let broker = &cluster.brokers[&0];
    let text = EVERYTHING.replace("name = \"jobs\"", "name = \"jobs\"\nshard_offset = 0");
    let work = "[[topic]]\nname = 'work'\nremove_processed = true\n";
    let text = format!("shard_offset = 1\n{text}{work}[[queue]]\nname = 'i'\non = ['implicit']\n");
    let project = Project::new(&text).await;
    project.run(broker, "apply").await.ok();
    project.assert_applied(broker, "--prune").await;
    for (name, shard) in [("orders", 1), ("paid", 1), ("implicit", 1), ("jobs", 0), ("work", 0)] {
        let topic = broker.admin().await.topic(name.parse().unwrap()).await.unwrap();
        assert_eq!(topic.shard, Some(ShardId(shard)), "{name}");
    }
    for conflict in [
        format!("{text}[[queue]]\nname = 'q'\non = ['new', 'jobs']"),
        text.replace("shard_offset = 1", "shard_offset = 0"),
    ] {
        project.declare(&format!("{conflict}\n[[topic]]\nname = 'new'"));
        project.run(broker, "apply").await.rejected(1, "shard offset");
        assert!(!broker.has_topic("new").await);
    }
    project.declare("");
    assert_eq!(steps(&project.run(broker, "apply --prune --yes -o json").await.ok()).len(), 12);

    // A quota applies to all shards together.
    let tenant = broker.with_token("tenant", "--allow admin --topic a.* --max-deployments 1").await;
    until("each shard has the token", async || {
        (tenant.run("topic ls").await.code == Some(0)).then_some(())
    })
    .await;
    let far = "[[topic]]\nname = 'a.in'\nshard_offset = 1\n";
    let near = "[[queue]]\nname = 'a.near'\non = ['a.near.in']\n";
    project.declare(&format!("{far}{near}{}", queues(&["x"])));
    project.run(&tenant, "apply").await.rejected(1, "queue a.x: quota exceeded");
    project.declare(&format!("{far}{}", queues(&["x"])));
    project.run(&tenant, "apply").await.ok();
}

#[tokio::test]
async fn a_project_derives_and_exports_the_placement_of_its_topics() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 1, 2).await;
    let broker = &cluster.brokers[&0];
    let topics = "[[topic]]\nname = 'a.pinned'\npartitions = 4\nspread = false\n\
                  [[topic]]\nname = 'a.far'\nshard_offset = 1\n\
                  [[topic]]\nname = 'a.wide'\npartitions = 4\n";
    let project = Project::new(topics).await;
    project.run(broker, "apply").await.ok();
    let exported = broker.run("export").await.ok();
    let keys = exported
        .stdout
        .lines()
        .filter(|line| line.starts_with("shard_offset") || line.starts_with("spread"));
    assert_eq!(keys.collect::<Vec<_>>(), ["shard_offset = 1", "spread = false"], "{exported}");

    let queue = |name: &str, on: &str| format!("[[queue]]\nname = '{name}'\non = [{on}]\n");
    let new = "[[topic]]\nname = 'a.new'\npartitions = 2\n";
    let wide = queue("a.x", "'a.wide', 'a.new'");
    // A spread queue counts once against the quota.
    let tenant = broker.with_token("tenant", "--allow admin --topic a.* --max-deployments 1").await;
    until("each shard has the token", async || {
        (tenant.run("topic ls").await.code == Some(0)).then_some(())
    })
    .await;
    project.declare(&format!("{topics}{new}{wide}{}", queue("a.y", "'a.far'")));
    project.run(&tenant, "apply").await.rejected(1, "queue a.y: quota exceeded");

    // New topics stay in one shard if they are read with idempotency, or with a topic that does.
    let single = ["joined", "indirect", "claimed"];
    let mut text = format!("{topics}{new}{wide}");
    text.extend(single.map(|name| format!("[[topic]]\nname = '{name}'\npartitions = 2\n")));
    text.push_str(&queue("second", "'indirect', 'joined'"));
    text.push_str(&queue("first", "'joined', 'a.pinned'"));
    text.push_str(&module("once", "consumer", "on = ['claimed'], idempotency = 'header:id'"));
    project.declare(&text);
    project.run(broker, "apply").await.ok();
    project.assert_applied(broker, "").await;
    for name in single.into_iter().chain(["a.new"]) {
        let topic = broker.admin().await.topic(name.parse().unwrap()).await.unwrap();
        assert_eq!(topic.placement.spread, name == "a.new", "{name}");
    }
    Box::pin(check_outputs_with_bindings(broker)).await;
}

/// Bindings, routes and modules reach exchanges and other bindings from any shard.
async fn check_outputs_with_bindings(broker: &Broker) {
    let binding = |name: &str, on: &str, to: &str| {
        format!("[[binding]]\nname = '{name}'\non = ['{on}']\nout = ['{to}']\n")
    };
    broker.run("binding create existing --on a.pinned --out a.far").await.ok();
    let project = Project::new("").await;
    let mut text = module("m", "consumer", "on = ['a.far'], out = ['exchange..amq.topic']");
    text.push_str(&binding("from-exchange", "exchange..amq.fanout", "a.far"));
    for (source, output) in [("b.in", "exchange..amq.direct"), ("c.in", "a.pinned")] {
        let topic = format!("{}[[topic]]\nname = '{source}'\n", binding(source, source, output));
        text.push_str(&format!("{topic}partitions = 4\n"));
    }
    for (name, route) in [("d", "exchange..events"), ("e", "a.pinned")] {
        let queue = format!("[[queue]]\nname = '{name}'\non = ['{name}']\nroute_to = '{route}'\n");
        let topic = format!("{queue}[[topic]]\nname = '{name}'\n");
        text.push_str(&format!("{topic}partitions = 2\n"));
    }
    text.push_str("[[topic]]\nname = 'f'\n[[queue]]\nname = 'f'\non = ['f']\nroute_to = 'a.far'\n");
    // Queues of both shards can route to a new topic that is spread.
    for on in ["a.pinned", "a.far"] {
        text.push_str(&format!("[[queue]]\nname = '{on}'\non = ['{on}']\nroute_to = 'failed'\n"));
    }
    text.push_str("[[topic]]\nname = 'failed'\npartitions = 2\n");
    text.push_str("[[topic]]\nname = 'exchange..events'\nroute_only = true\npartitions = 2\n");
    project.declare(&text);
    project.run(broker, "apply").await.ok();
    project.assert_applied(broker, "").await;
    for exchange in ["topic", "direct"] {
        let flags = format!("--on exchange..amq.{exchange} --out via-{exchange}");
        broker.run(&format!("binding create from-{exchange} {flags}")).await.ok();
    }
    broker.produce("a.far", &["1 done"]).await;
    until("the output has passed the exchange", async || {
        (broker.values("via-topic").await.len() == 1).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_topic_of_corrections_is_pruned_only_with_the_topic_that_it_corrects() {
    let broker = Broker::start(PROGRAM).await;
    let orders = "[[topic]]\nname = 'orders'\n";
    let declared = format!("{orders}[[topic]]\nname = 'orders.corrections'\n");
    let project = Project::new(&declared).await;
    project.run(&broker, "apply").await.ok();

    project.declare(orders);
    project.run(&broker, "apply --prune --yes").await.ok();
    assert!(broker.has_topic("orders.corrections").await);

    project.declare("[[topic]]\nname = 'other'\n");
    project.run(&broker, "apply --prune --yes").await.ok();
    assert!(!broker.has_topic("orders.corrections").await);
}

#[tokio::test]
async fn pruning_a_binding_states_the_chain_of_auto_delete_topics() {
    let broker = Broker::start(PROGRAM).await;
    for topic in ["near", "far"] {
        let policy = TopicPolicy { route_only: true, ..TopicPolicy::default() };
        let exchange = Some(Exchange { auto_delete: true, ..Exchange::new(ExchangeKind::Fanout) });
        let create = ops::TopicCreate {
            exchange,
            ..ops::TopicCreate::new(topic.parse().unwrap(), 1, policy)
        };
        broker.admin().await.call(create).await.unwrap();
    }
    broker.run("binding create chain --on far --out near").await.ok();
    let project = Project::new("[[binding]]\nname = 'b'\non = ['near']\nout = ['out']\n").await;
    project.run(&broker, "apply").await.ok();
    project.declare("[[topic]]\nname = 'other'\n");
    for topic in ["near", "far"] {
        project.run(&broker, "apply --prune").await.rejected(2, &format!("delete topic {topic}"));
    }
    project.run(&broker, "apply --prune --yes").await.ok();
    assert!(!broker.has_topic("far").await);
}

#[tokio::test]
async fn dev_applies_an_edit_without_a_prompt_and_shows_new_secrets() {
    let input = "input = { file = 'in.ndjson', topic = 't' }\n[[topic]]\nname = 't'\n";
    let project = Project::new(input).await;
    let dir = project.0.path();
    std::fs::write(dir.join("in.ndjson"), "1\n").unwrap();
    let mut dev = Terminal::start(PROGRAM, dir, "logmill dev .");
    dev.wait_for_line(&["fed 1 record to"]).await;
    project.declare(&format!(
        "{input}retention_time = '1d'\non_unprocessed = 'wait'\n[[webhook]]\nname = 'w'\non = ['t']\nfrom = 'latest'\n\
         url = 'http://127.0.0.1:9/'\nallow_private = true"
    ));
    dev.wait_for_line(&["changed topic t"]).await;
    dev.wait_for_line(&["whsec_"]).await;
    run(dir, "logmill plan").await;
    assert!(dev.interrupt().await.success());
}

/// The fake builder concatenates the entry point, which is empty, and the file `imported`.
#[tokio::test]
async fn dev_rebuilds_an_entry_point_when_a_file_of_its_package_changes() {
    let top = tempfile::tempdir().unwrap();
    let [tools, package] = ["tools", "package"].map(|name| top.path().join(name));
    std::fs::create_dir(&tools).unwrap();
    let fake = repository().join("sdk/build/tests/tools/fake");
    for tool in ["node", "npm"] {
        std::os::unix::fs::symlink(&fake, tools.join(tool)).unwrap();
    }
    // The project is below its package, and does not contain the file that changes.
    std::fs::create_dir_all(package.join("project")).unwrap();
    let write = |file: &str, bytes: &[u8]| std::fs::write(package.join(file), bytes).unwrap();
    write("package.json", br#"{"dependencies": {"@logmill/module": "file:sdk"}}"#);
    write("app.ts", b"");
    write(
        "project/logmill.toml",
        b"name = 'm'\nworld = 'consumer'\nentry = '../app.ts'\ndeploy.on = ['in']",
    );
    let mut component = std::fs::read(guest("scripted").await).unwrap();
    write("imported", &component);

    let mut command = PROGRAM.command();
    command.args(["dev", "project"]).current_dir(&package);
    command.env("PATH", &tools).env("XDG_CACHE_HOME", top.path().join("cache"));
    let mut dev = Terminal::spawn(&mut command);
    dev.wait_for_line(&["m: running"]).await;
    // An empty custom section with the name `x`.
    component.extend([0, 2, 1, b'x']);
    write(".imported", &component);
    std::fs::rename(package.join(".imported"), package.join("imported")).unwrap();
    dev.wait_for_line(&["version 2"]).await;
    assert!(dev.interrupt().await.success());
    let calls = std::fs::read_to_string(top.path().join("calls")).unwrap();
    let steps: Vec<&str> = calls.lines().filter(|call| *call != "version").collect();
    assert_eq!(steps, ["npm", "build app.ts", "build app.ts"]);
}

#[tokio::test]
async fn kafka_settings_are_kept_unless_the_file_declares_them() {
    let broker = Broker::start(PROGRAM).await;
    let topic = |keys: &str| format!("[[topic]]\nname = 't'\n{keys}\n");
    let project = Project::new(&topic("kafka_settings = { 'segment.ms' = 5 }")).await;
    project.run(&broker, "apply").await.ok();
    project.assert_applied(&broker, "").await;
    broker.run("topic alter t --kafka-setting flush.ms=7").await.ok();

    project.declare(&topic("partitions = 2"));
    project.run(&broker, "apply").await.ok();
    let described = broker.run("topic describe t").await.ok();
    for setting in ["flush.ms=7", "segment.ms=5"] {
        assert!(described.stdout.contains(setting), "{described}");
    }
    let exported = state(&broker).await.0;
    let table = r#"kafka_settings = { "flush.ms" = "7", "segment.ms" = "5" }"#;
    assert!(exported.contains(table), "{exported}");

    project.declare(&topic("partitions = 2\nkafka_settings = { 'segment.ms' = 6 }"));
    let plan = project.differences(&broker, "").await;
    for line in ["kafka_settings.segment.ms: 5 → 6", "this will reset flush.ms of topic t"] {
        assert!(plan.stdout.contains(line), "{line}: {plan}");
    }
    project.run(&broker, "apply --yes").await.ok();
    project.assert_applied(&broker, "").await;
    let altered = broker.run("topic alter t --remove-kafka-setting segment.ms --yes").await.ok();
    assert!(!altered.stdout.contains("kafka-setting"), "{altered}");
}

#[tokio::test]
async fn an_unrelated_change_keeps_the_cleanup_policy_of_kafka() {
    let broker = Broker::start(PROGRAM).await;
    let topic = "[[topic]]\nname = 't'\ncompact = true\n";
    let project = Project::new(topic).await;
    project.run(&broker, "apply").await.ok();
    let mut kafka = Connection::authenticated(&broker, "").await;
    // The resource type is a topic, and the operation is SET.
    let resource = fields().i32(1).raw(&[2]).string("t");
    let request = resource.i32(1).string("retention.ms").raw(&[0]).string("60000").raw(&[0]);
    kafka.call(Api::IncrementalAlterConfigs, 0, &request).await;
    let admin = broker.admin().await;
    let before = admin.topic("t".parse().unwrap()).await.unwrap().policy;
    assert!(before.kafka_cleanup.is_some(), "{before:?}");

    project.declare(&format!("{topic}partitions = 2"));
    project.run(&broker, "apply").await.ok();
    assert_eq!(admin.topic("t".parse().unwrap()).await.unwrap().policy, before);
}

#[tokio::test]
async fn the_broker_checks_the_owner_with_each_change_and_deletion() {
    let broker = Broker::start(PROGRAM).await;
    let project = Project::new(EVERYTHING).await;
    project.run(&broker, "apply").await.ok();
    broker.create_topic("manual", 1).await;
    let before = state(&broker).await;
    let admin = broker.admin().await;
    let owner =
        || Some(Owner { project: "shop".parse().unwrap(), environment: "other".parse().unwrap() });
    let events = || "events".parse().unwrap();
    let worker = || "worker".parse().unwrap();
    let alter = |partitions| ops::TopicAlter {
        topic: events(),
        change: PolicyChange::default(),
        partitions,
        exchange: None,
        mode: Mode::Force,
        owner: owner(),
        kafka_settings: Default::default(),
        labels: Default::default(),
        gateway: None,
        webhook_key: None,
    };
    let webhook =
        ops::TopicWebhook { topic: events(), webhook: None, mode: Mode::Force, owner: owner() };
    let rights = Rights::new([Right::Consume], "*".parse().unwrap());
    let token = ops::TokenAlter {
        name: worker(),
        rights,
        read_state: Vec::new(),
        remove_aws: false,
        owner: owner(),
    };
    for error in [
        admin.call(alter(None)).await.unwrap_err(),
        admin.call(alter(Some(2))).await.unwrap_err(),
        admin.call(webhook).await.unwrap_err(),
        admin.call(token).await.unwrap_err(),
    ] {
        assert!(error.to_string().contains("belongs to environment default"), "{error}");
    }
    let delete = |topic: &str| ops::TopicDelete { topic: topic.parse().unwrap(), owner: owner() };
    let queue = ops::ModuleDelete {
        name: "mails".parse().unwrap(),
        owner: owner(),
        discards_messages: false,
    };
    for error in [
        admin.call(delete("manual")).await.unwrap_err(),
        admin.call(delete("jobs")).await.unwrap_err(),
        admin.call(queue).await.unwrap_err(),
        admin
            .call(ops::CronDelete { name: "yearly".parse().unwrap(), owner: owner() })
            .await
            .unwrap_err(),
        admin.call(ops::TokenRevoke { name: worker(), owner: owner() }).await.unwrap_err(),
    ] {
        assert!(error.to_string().contains("does not belong to environment other"), "{error}");
    }
    assert_eq!(state(&broker).await, before);
}

#[tokio::test]
async fn prune_keeps_a_resource_that_was_recreated_by_hand_after_the_plan() {
    let cron = "[[cron]]\nname = 'x'\nschedule = '@daily'\nout = 'a.in'";
    for (resource, delete, create) in [
        ("[[topic]]\nname = 'x'", "topic delete x --yes", "topic create x"),
        ("[[queue]]\nname = 'x'\non = ['t']", "queue delete x --yes", "queue create x --on t"),
        (cron, "cron delete x --yes", "cron create x --out a.in @daily v"),
        (
            token("x", "produce", "").as_str(),
            "token revoke x --yes",
            "token create x --allow produce --topic *",
        ),
    ] {
        let broker = Broker::start(PROGRAM).await;
        let project = Project::new(&(crons(0, 0) + resource)).await;
        project.run(&broker, "apply").await.ok();
        let recreate = Box::pin(async {
            broker.run(delete).await.ok();
            broker.run(create).await.ok();
        });
        let pruned = project.apply_around(&broker, "", recreate).await;
        pruned.rejected(1, "x does not belong to environment default");
        assert!(state(&broker).await.0.contains("name = \"x\""), "{resource}");
    }
}

#[tokio::test]
async fn apply_neither_changes_nor_resumes_a_resource_that_got_another_owner_after_the_plan() {
    let topic = "[[topic]]\nname = 'x'\npartitions = 1\n";
    let queue = "[[queue]]\nname = 'x'\non = ['t']\npaused = true\nlease = '1m'\n";
    for (resource, old, new) in [(topic, "1", "2"), (queue, "1m", "2m"), (queue, "true", "false")] {
        let broker = Broker::start(PROGRAM).await;
        let project = Project::new(resource).await;
        project.run(&broker, "apply").await.ok();
        let other = Project::new("").await;
        let replace = Box::pin(async {
            other.run(&broker, "apply --prune --yes").await.ok();
            other.declare(&format!("{resource}[env.other]"));
            other.run(&broker, "apply --env other").await.ok();
        });
        let applied = project.apply_around(&broker, &resource.replace(old, new), replace).await;
        applied.rejected(1, "x belongs to environment other");
        assert!(!broker.has_topic("a.in").await, "the earlier steps have no effect either");
        other.assert_applied(&broker, "--env other").await;
    }
}

#[tokio::test]
async fn a_new_origin_of_a_webhook_needs_confirmation_and_a_new_path_is_masked() {
    let broker = Broker::start(PROGRAM).await;
    let project = Project::new(EVERYTHING).await;
    project.run(&broker, "apply").await.ok();
    project.declare(&EVERYTHING.replace("127.0.0.1:9/", "127.0.0.1:10/"));
    project.run(&broker, "apply").await.rejected(2, "another scheme, host or port");

    let harmless = EVERYTHING.replace("/hook", "/hunter4");
    project.declare(&harmless.replace("headers = {", "headers = { x-key = 'hunter5',"));
    let applied = project.run(&broker, "apply").await.ok();
    let is_masked = !applied.stdout.contains("hunter") && !applied.stdout.contains("/hook");
    assert!(is_masked && applied.stdout.contains("(new path or query)"), "{applied}");
}

#[tokio::test]
async fn a_token_that_reads_state_follows_the_topics_of_its_module() {
    let broker = Broker::start(PROGRAM).await;
    let token = "[[token]]\nname = 'web'\nread_state = ['m']\n";
    let declared =
        |out: &str| module("m", "consumer", &format!("on = ['in'], out = [{out}]")) + token;
    let project = Project::new(&declared("'a'")).await;
    project.run(&broker, "apply").await.ok();
    project.assert_applied(&broker, "").await;

    project.declare(&declared("'a', 'b'"));
    let applied = project.run(&broker, "apply --yes -o json").await.ok();
    assert_eq!(steps(&applied), ["change module m", "change token web"]);
    let listed = broker.run("token ls").await.ok().stdout;
    assert!(listed.contains("read-state:topic:b"), "{listed}");
}

#[tokio::test]
async fn a_token_changes_and_deletes_itself_last() {
    let broker = Broker::start(PROGRAM).await;
    let project =
        Project::new(&(token("ci", "consume", "") + &token("other", "produce", ""))).await;
    let own = broker.with_token("ci", "--allow admin").await;
    let applied = project.run(&own, "apply --yes -o json").await.ok();
    assert_eq!(steps(&applied), ["create token other", "change token ci"]);
    project.assert_applied(&broker, "").await;

    project.declare(&(token("admin", "admin", "") + &token("other", "produce", "")));
    let created: Vec<Value> = project.run(&broker, "apply -o json").await.ok().json();
    let path = &own.connection().path;
    let mut file: Value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    file["token"] = created[0]["token"].clone();
    std::fs::write(path, file.to_string()).unwrap();
    project.declare("");
    let pruned = project.run(&own, "apply --prune --yes -o json").await.ok();
    assert_eq!(steps(&pruned), ["delete token other", "delete token admin"]);
    project.assert_applied(&broker, "--prune").await;
}

#[tokio::test]
async fn a_failed_check_of_an_unknown_outcome_is_reported() {
    let setup = Setup::at_one_address();
    let path = "journal/".to_owned();
    let kill_at = Some(KillAt { step: Step::Write, path, nth: 1, from: CountFrom::Armed });
    let broker = Broker::start_with(PROGRAM, Setup { kill_at, ..setup.clone() }).await;
    let own = broker.with_token("ci", "--allow admin").await;
    until("the token is audited", async || {
        broker.run("audit").await.ok().stdout.contains("token.create").then_some(())
    })
    .await;
    let project = Project::new(&token("ci", "consume", "")).await;
    broker.arm();
    // A broker with another certificate makes the check fail without retries.
    let replace = Box::pin(async {
        broker.exit().await;
        Broker::start_with(PROGRAM, Setup { data: DataDir::new(), ..setup }).await
    });
    let (applied, _other) = tokio::join!(project.run(&own, "apply --yes"), replace);
    let error = applied.stderr.lines().last().unwrap();
    assert_eq!(applied.code, Some(1), "{applied}");
    for part in ["the outcome is unknown", "checking the result failed too", "certificate"] {
        assert!(error.contains(part), "{applied}");
    }
}

#[tokio::test]
async fn modules_with_the_same_source_share_one_build() {
    let broker = Broker::start(PROGRAM).await;
    let module = |name: &str, source: &str| {
        format!(
            "[[module]]\nname = '{name}'\nworld = 'consumer'\nbuild = 'echo {source} >> builds'\n\
             component = 'scripted.wasm'\ndeploy = {{ on = ['in'] }}\n"
        )
    };
    let modules = [module("a", "shared"), module("b", "own"), module("c", "shared")];
    let project = Project::new(&modules.concat()).await;
    let builds = project.0.path().join("builds");
    for command in ["apply --yes", "module build .", "module deploy ."] {
        project.run(&broker, command).await.ok();
        assert_eq!(std::fs::read_to_string(&builds).unwrap(), "shared\nown\n", "{command}");
        std::fs::remove_file(&builds).unwrap();
    }
}

#[tokio::test]
async fn a_filter_and_its_user_move_to_another_topic_together() {
    let broker = Broker::start(PROGRAM).await;
    let on = |filter: &str, queue: &str| {
        module("f", "filter", &format!("on = ['{filter}'], config = {{ keep = 'done' }}"))
            + &format!("[[queue]]\nname = 'q'\non = ['{queue}']\nfilter = 'f'\n")
    };
    let project = Project::new(&on("a", "a")).await;
    project.run(&broker, "apply").await.ok();

    let before = state(&broker).await;
    for (resources, culprit) in [(on("b", "a"), "module f: "), (on("a", "b"), "queue q: ")] {
        project.declare(&resources);
        project.run(&broker, "apply --yes").await.rejected(1, culprit);
        assert_eq!(state(&broker).await, before);
    }

    project.declare(&on("b", "b"));
    project.run(&broker, "apply --yes").await.ok();
    project.assert_applied(&broker, "").await;
    broker.produce("b", &["1 done"]).await;
    until("the queue delivers from its new source", async || {
        broker.run("queue receive q").await.stdout.contains("1 done").then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_standalone_broker_checks_a_project_for_a_cluster() {
    let broker = Broker::start(PROGRAM).await;
    let topic = |keys: &str| {
        format!("[[topic]]\nname = 't'\npartitions = 4\n{keys}\n")
            + &module("once", "consumer", "on = ['t'], idempotency = 'header:id'")
    };
    let project = Project::new(&topic("")).await;
    let plan = project.run(&broker, "plan --shards 3").await;
    assert_eq!(plan.code, Some(3), "{plan}");
    assert!(!broker.has_topic("t").await);

    project.declare(&topic("dedupe_window = '1h'"));
    for (line, notes) in [("plan", 0), ("plan --shards 3", 2)] {
        let plan = project.run(&broker, line).await;
        assert_eq!(plan.stderr.matches("confines it to one broker").count(), notes, "{plan}");
    }

    project.declare(&topic("spread = true"));
    project.run(&broker, "apply").await.ok();
    project.assert_applied(&broker, "--shards 1").await;
    project.run(&broker, "plan --shards 3").await.rejected(1, "module once: ");
    project.run(&broker, "plan --shards 0").await.rejected(1, "between 1 and");

    // The topics that its deployments have created here are not those of the cluster.
    let queue = "[[topic]]\nname = 'in'\n[[queue]]\nname = 'q'\non = ['in']";
    project.declare(&format!("shard_offset = 1\n{queue}"));
    broker.run("queue create q --on other").await.ok();
    let plan = project.run(&broker, "plan --shards 3").await;
    assert_eq!(plan.code, Some(3), "{plan}");
}

#[tokio::test]
async fn a_route_does_not_lose_its_topic_unnoticed() {
    let broker = Broker::start(PROGRAM).await;
    let queue = "[[queue]]\nname = 'q'\non = ['q']\nroute_to = 'late'\n";
    let project = Project::new(&format!("{queue}[[topic]]\nname = 'late'")).await;
    project.run(&broker, "apply").await.ok();
    project.declare(queue);
    project.run(&broker, "apply --prune --yes").await.rejected(1, "in use by deployment q");
    broker.run("topic delete late").await.rejected(2, "records that are routed to it");
    broker.run("topic delete late --yes").await.ok();
    let plan = project.run(&broker, "plan").await.ok();
    assert!(plan.stderr.contains("while topic late does not exist"), "{plan}");
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_a_plan_of_many_resources_leaves_the_async_thread_to_other_clients() {
    let reports = tempfile::NamedTempFile::new().unwrap();
    let variable = logmill_tests::long_polls::variable(reports.path().to_str().unwrap(), 1);
    let setup = Setup { variables: vec![variable], ..Setup::default() };
    let broker = Broker::start_with(PROGRAM, setup).await;
    let project = tempfile::tempdir().unwrap();
    let resources = (0..5000).map(|n| {
        format!("[[topic]]\nname = \"t{n}\"\n[[binding]]\nname = \"b{n}\"\non = [\"t{n}\"]\nout = [\"all\"]\n")
    });
    let file = project.path().join("logmill.toml");
    let head = "project = \"many\"\n[[topic]]\nname = \"all\"\n".to_owned();
    std::fs::write(&file, head + &resources.collect::<String>()).unwrap();

    std::fs::write(reports.path(), "").unwrap();
    let before = logmill_tests::cpu_time(broker.id());
    let planned = broker.logmill(&["plan", project.path().to_str().unwrap()]).await;
    assert!(planned.stdout.contains("10001 to create"), "{planned}");
    let total_ms = (logmill_tests::cpu_time(broker.id()) - before).as_millis();

    // Both are CPU times of this run, so their ratio does not depend on the machine.
    let polls = std::fs::read_to_string(reports.path()).unwrap();
    let longest_ms = logmill_tests::long_polls::longest_ms(&polls);
    assert!(longest_ms * 30 < total_ms, "{total_ms} ms in total:\n{polls}");
}
