//! Deploying and operating stream modules: their lanes, their timers topic and their description.

use logmill_client::{Deployed, World};
use logmill_tests::{Broker, CommandResult, Connector, guest, scrape, until};

use super::fixture::{Fixture, timed};
use crate::PROGRAM;

async fn try_deploy(broker: &Connector, name: &str, flags: &str) -> CommandResult {
    broker.try_deploy(name, World::Consumer, &guest("stream").await, flags).await
}

async fn deploy(broker: &Connector, name: &str, flags: &str) -> Deployed {
    try_deploy(broker, name, flags).await.ok().json_line()
}

async fn partitions(broker: &Connector, topic: &str) -> usize {
    broker.admin().await.topic(topic.parse().unwrap()).await.unwrap().partitions.len()
}

#[tokio::test]
async fn lanes_follow_the_sources_which_grow_only_to_multiples() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("a", 4).await;
    broker.create_topic("b", 6).await;
    let deployed = deploy(&broker, "s", "--on a b new").await;
    assert_eq!(deployed.start.len(), 12, "the timers partitions are not listed");
    assert_eq!((partitions(&broker, "new").await, partitions(&broker, "s.timers").await), (2, 2));
    broker.run("produce a v --key k").await.ok();
    assert_eq!(broker.settled("s").await.stream_lanes.len(), 2);

    broker.run("topic alter a --partitions 5 --yes").await.rejected(1, "multiple of 2, not 5");
    broker.run("topic alter a --partitions 8 --yes").await.ok();
    broker.run("produce a v --key k").await.ok();
    assert_eq!(broker.settled("s").await.counts.done, 2);

    try_deploy(&broker, "s", "--lanes 1").await.rejected(1, "fixed at 2");
    let plain = guest("scripted").await;
    broker.try_deploy("s", World::Consumer, &plain, "").await.rejected(1, "is a stream module");
    deploy(&broker, "s", "--on a --yes").await;
    broker.run("topic alter b --partitions 7").await.ok();
    broker.run("module rollback s").await.rejected(1, "multiple of 2, not 7");
}

#[tokio::test]
async fn text_calls_it_a_stream_module_and_json_has_its_world() {
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, "s", "--on in").await;
    let described = broker.run("module describe s").await.ok();
    assert!(described.stdout.starts_with("s, a stream module, version 1"), "{described}");
    for line in ["module ls", "status"] {
        let listed = broker.run(line).await.ok();
        let is_row = |row: &str| row.split_whitespace().take(2).eq(["s", "stream"]);
        assert!(listed.stdout.lines().any(is_row), "{listed}");
    }
    let listed: serde_json::Value = broker.run("module ls -o json").await.ok().json_line();
    assert_eq!(listed["world"], "consumer");
}

#[tokio::test]
async fn the_timers_topic_belongs_to_its_module() {
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, "s", "--on in").await;
    for line in
        ["produce s.timers v", "produce s.timers v --delay 5m", "topic delete s.timers --yes"]
    {
        broker.run(line).await.rejected(1, "holds the timers of a stream module");
    }
    assert!(!broker.run("export").await.ok().stdout.contains("s.timers"));

    broker.run("module delete s --yes").await.ok();
    assert!(!broker.has_topic("s.timers").await);
}

#[tokio::test]
async fn timers_need_the_right_to_read_state_and_tables_the_right_to_consume() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("rates", 1).await;
    let flags = "--on shop.in --table rates";
    let deployer = broker.with_token("deployer", "--grant deploy:topic:shop.*").await;
    try_deploy(&deployer, "shop.s", flags).await.rejected(1, "consume right on topic rates");
    let grants = "--grant deploy:topic:shop.* --grant consume:topic:rates";
    deploy(&broker.with_token("reader", grants).await, "shop.s", flags).await;
    broker.run("topic delete rates --yes").await.rejected(1, "in use by deployment shop.s");

    let grants = "--grant consume:topic:* --grant read-state:topic:other";
    let consumer = broker.with_token("consumer", grants).await;
    let denial = "deployment shop.s or its topics (missing grants: read-state:topic:shop.in)";
    consumer.run("consume shop.s.timers").await.rejected(1, denial);
    let grants = "--grant consume:topic:* --grant read-state:topic:shop.*";
    broker.with_token("auditor", grants).await.run("consume shop.s.timers").await.ok();
}

#[tokio::test]
async fn state_and_timers_need_a_right_on_former_sources_and_tables() {
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, "shop.s", "--on shop.in hidden.in --table hidden.table").await;
    deploy(&broker, "shop.s", "--on shop.in --table shop.table --yes").await;
    // Each reads the timers of the other.
    deploy(&broker, "shop.t", "--on shop.in --table shop.s.timers").await;
    deploy(&broker, "shop.s", "--table shop.t.timers").await;
    let lines = ["shop.s", "shop.t"]
        .map(|name| [format!("consume {name}.timers"), format!("module state {name} ls")]);
    for (name, grant, is_allowed) in [
        ("source", "consume:topic:hidden.in", false),
        ("table", "consume:topic:hidden.table", false),
        ("consumer", "consume:topic:hidden.*", true),
        ("reader", "read-state:topic:hidden.*", true),
        ("owner", "deploy:topic:hidden.*", true),
    ] {
        let grants = format!("--grant admin:topic:shop.* --grant {grant}");
        let token = broker.with_token(name, &grants).await;
        for line in lines.as_flattened() {
            let result = token.run(line).await;
            assert!(!result.stderr.contains("hidden"), "{result}");
            if is_allowed {
                result.ok();
            } else {
                result.rejected(1, "former sources or tables");
            }
        }
    }
}

#[tokio::test]
async fn all_missing_grants_for_state_are_listed_without_revealing_topics() {
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, "s", "--on in former --out out --table rates").await;
    deploy(&broker, "s", "--on in --out out --table rates --yes").await;
    let read = "module state s ls";
    let grants = "read-state:deployment:s read-state:topic:former read-state:topic:in \
                  read-state:topic:out read-state:topic:rates";
    let list = format!("missing grants: {grants}");
    let producer =
        broker.with_token("producer", "--allow produce --grant consume:deployment:s").await;
    producer.run(read).await.rejected(1, &format!("({list})"));

    // The first sees only one of the topics, and the second does not see the deployment.
    for (name, flags) in [
        ("web", "--grant produce:topic:in --grant consume:deployment:s"),
        ("other", "--allow produce --grant consume:deployment:other"),
    ] {
        let token = broker.with_token(name, flags).await;
        let denied = token.run(read).await;
        assert!(!denied.stderr.contains("read-state:"), "{denied}");
        assert_eq!(
            denied.stderr.replace("deployment s,", "deployment none,"),
            token.run("module state none ls").await.stderr
        );
        denied.rejected(1, "`logmill audit` lists the missing grants");
        until("the audit log has the grants", async || {
            let log = broker.run("audit -o json").await.ok().stdout;
            log.lines().any(|line| line.contains(name) && line.contains(&list)).then_some(())
        })
        .await;
    }

    let flags = format!("--grant {}", grants.replace(' ', " --grant "));
    broker.running("s").await;
    broker.with_token("reader", &flags).await.run(read).await.ok();

    // One flag grants exactly these.
    broker.with_token("short", "--read-state s").await.run(read).await.ok();
    let tokens = broker.admin().await.tokens().await.unwrap();
    let [reader, short] = ["reader", "short"]
        .map(|name| &tokens.iter().find(|token| token.name.as_str() == name).unwrap().rights);
    assert_eq!(short, reader);
    broker.run("token create other2 --read-state none").await.rejected(1, "unknown deployment");
    broker.run("queue create q --on in").await.ok();
    broker.run("token create other2 --read-state q").await.rejected(1, "has no state");

    // It takes no other right away.
    let both = broker.with_token("both", "--allow consume --topic in --read-state s").await;
    both.run(read).await.ok();
    both.run("queue receive q").await.ok();
    for right in ["deploy", "read-state"] {
        let line = format!("token create other2 --allow {right} --topic other --read-state s");
        broker.run(&line).await.rejected(1, "first name all its deployments");
    }
}

#[tokio::test]
async fn only_a_reset_of_the_whole_module_moves_its_clocks_back() {
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, "s", "--on in --event-time create-time --grace 0s").await;
    broker.run("produce in v --key k").await.ok();
    assert!(broker.settled("s").await.stream_lanes[0].watermark.is_some());
    try_deploy(&broker, "s", "--event-time none").await.rejected(2, "never goes back");

    broker.run("module pause s").await.ok();
    for flags in ["", " --forget-state --topic in"] {
        let line = format!("module reset s --to earliest --yes{flags}");
        broker.run(&line).await.rejected(1, "reset as a whole");
    }
    let reset = broker.run("module reset s --to earliest --forget-state --yes").await.ok();
    assert!(!reset.stdout.contains("s.timers"), "{reset}");
    assert_eq!(broker.describe("s").await.stream_lanes[0].watermark, None);
    broker.run("module resume s").await.ok();
    assert_eq!(broker.settled("s").await.counts.done, 2);
}

#[tokio::test]
async fn a_description_names_what_holds_the_watermark() {
    let broker = Broker::start(PROGRAM).await;
    deploy(
        &broker,
        "shop.up",
        "--on busy quiet --out shop.mid --event-time create-time --grace 0s",
    )
    .await;
    deploy(&broker, "shop.down", "--on shop.mid --event-time upstream").await;
    broker.run("produce busy v --key k").await.ok();
    broker.described("shop.up", |found| found.stream_lanes[0].is_stalled).await;
    let status = broker.run("status").await.ok();
    assert!(status.stdout.contains("quiet/0, which has had no records"), "{status}");
    let described = broker.run("module describe shop.up").await.ok();
    assert!(described.stdout.contains("--idle"), "{described}");
    let metric = "logmill_deployment_watermark_lag_seconds{deployment=\"shop.up\"}";
    assert!(scrape(&broker).await.contains(metric));

    broker.run("module pause shop.up").await.ok();
    let down = broker.described("shop.down", |found| found.stream_lanes[0].is_stalled).await;
    let cause = down.stream_lanes[0].watermark_held_by.as_deref().unwrap();
    assert!(cause.contains("shop.up, which writes topic shop.mid and is paused"), "{cause}");
    let tenant = broker.with_token("tenant", "--grant deploy:topic:shop.*").await;
    let redacted = tenant.run("module describe shop.down").await.ok();
    assert!(redacted.stdout.contains("this token cannot access"), "{redacted}");
    assert!(!redacted.stdout.contains("shop.up"), "{redacted}");
}

#[tokio::test]
async fn a_project_grows_a_source_for_its_lanes_and_keeps_them() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 2).await;
    let component = guest("stream").await;
    let dir = tempfile::tempdir().unwrap();
    let apply = async |partitions: u32, lanes: &str| {
        let text = format!(
            "project = 'shop'\n[[topic]]\nname = 'in'\npartitions = {partitions}\n\
             [[module]]\nname = 's'\nworld = 'consumer'\ncomponent = {component:?}\n\
             [module.deploy]\non = ['in']\nevent_time = 'create-time'\ngrace = '0s'\n{lanes}"
        );
        std::fs::write(dir.path().join("logmill.toml"), text).unwrap();
        broker.logmill(&["apply", dir.path().to_str().unwrap()]).await
    };
    apply(6, "lanes = 4").await.rejected(1, "multiple of 4, not 6");
    assert_eq!(partitions(&broker, "in").await, 2);
    apply(4, "lanes = 4").await.ok();
    apply(6, "").await.rejected(1, "multiple of 4, not 6");
    apply(8, "").await.ok();
    let described = broker.describe("s").await;
    assert_eq!((described.active_version, described.stream_lanes.len()), (1, 4));
    assert!(broker.run("export").await.ok().stdout.contains("lanes = 4"));
}

#[tokio::test]
async fn a_check_rejects_a_version_that_cannot_read_the_current_state() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    let flags =
        "--on in --event-time header:time --grace 0s --idempotency header:time --config format=1";
    fixture.deploy_script(&format!("{flags} --max-attempts 1")).await;
    let records = [
        // By now, this one is late and its keys are claimed.
        timed("a", 1, "claim x; window 10; format"),
        timed("b", 20, "format; timer t event 99 format; say fired"),
        timed("c", 21, "fail 1"),
    ];
    fixture.send_all("in", records).await;
    fixture.settled("s").await;
    let effects = async || (fixture.outputs(1).await, fixture.entries("b").await);
    let before = effects().await;
    let component = guest("stream").await;
    let deploy = async |flags| fixture.try_deploy("s", World::Consumer, &component, flags).await;

    for (id, flags) in
        [(1, "--config format=2 --check-last 1h"), (2, "--config format=2 --check-last 1ms")]
    {
        deploy(flags).await.rejected(3, "the new version fails on the current state");
        let checked = fixture.run(&format!("replay describe {id}")).await;
        for expected in
            ["in/0@0, on the current state", "timer \"t\"", "unknown format", "3 differences"]
        {
            assert!(checked.stdout.contains(expected), "{checked}");
        }
    }
    deploy("--config format=1 --max-attempts 1 --grace 1ms --check-last 1h").await.ok();
    assert_eq!(effects().await, before);
}
