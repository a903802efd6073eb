//! Destructive side effects are stated, and the broker requires their confirmation.

use logmill_client::{
    DeploymentPatch, Error, ErrorCode, ImpactKind, Mode, StartPosition, World, ops,
};
use logmill_tests::{Broker, Receiver, Reply, guest};
use logmill_wire::{DeployRequest, DeploymentStatus, ResetRequest};

use crate::PROGRAM;

#[tokio::test]
async fn removing_a_source_with_state_needs_confirmation() {
    let broker = Broker::start(PROGRAM).await;
    let module = guest("stateful").await;
    broker.deploy("m", World::Consumer, &module, "--on other --out out").await;
    let deployed = broker.deploy("m", World::Consumer, &module, "--on payments --yes").await;
    broker.produce("payments", &["1 count n"]).await;
    broker.settled("m").await;

    let warning = "remove the source payments from m and delete its module state";
    broker.try_deploy("m", World::Consumer, &module, "--on payment").await.rejected(2, warning);
    broker.run("module rollback m").await.rejected(2, warning);
    let on = Some(vec!["payment".parse().unwrap()]);
    let request = DeployRequest {
        patch: DeploymentPatch { on, ..DeploymentPatch::default() },
        ..DeployRequest::new(deployed.name, deployed.digest.unwrap())
    };
    let rejected = broker.admin().await.deploy(request).await.unwrap_err();
    assert_eq!(rejected.code(), Some(ErrorCode::ConfirmationRequired));
    broker.produce("payments", &["2 count n"]).await;
    broker.settled("m").await;
    assert_eq!(broker.values("out").await, ["n 1", "n 2"]);

    let confirmed =
        broker.try_deploy("m", World::Consumer, &module, "--on payment --yes").await.ok();
    assert!(confirmed.stderr.contains(warning), "{confirmed}");
}

#[tokio::test]
async fn changing_a_queue_neither_abandons_records_nor_resumes_it() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create q --on jobs").await.ok();
    broker.produce("jobs", &["a"]).await;
    broker.run("module pause q").await.ok();
    broker.run("queue create q --on job").await.rejected(2, "unprocessed records (1)");
    broker.run("queue create q --on job --yes").await.ok();
    assert_eq!(broker.describe("q").await.state, DeploymentStatus::Paused);
}

#[tokio::test]
async fn replacing_a_token_needs_confirmation() {
    let broker = Broker::start(PROGRAM).await;
    let worker = broker.with_token("worker", "--allow consume").await;
    broker.run("token create worker --allow consume --topic *").await.rejected(2, "--replace");
    worker.run("topic ls").await.ok();
    broker.run("token create worker --allow consume --topic * --replace").await.ok();
    worker.run("topic ls").await.rejected(1, "unknown token");
}

#[tokio::test]
async fn resending_http_requests_needs_confirmation() {
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let broker = Broker::start(PROGRAM).await;
    broker
        .run(&format!("webhook create w --on in --allow-private --url {}", receiver.url("/")))
        .await
        .ok();
    broker.produce("in", &["a"]).await;
    broker.settled("w").await;
    let reset = ResetRequest {
        name: "w".parse().unwrap(),
        to: StartPosition::Earliest,
        topic: None,
        partition: None,
        forget_claims: None,
        forget_state: None,
        mode: Mode::default(),
    };
    let rejected = broker.admin().await.reset(reset).await.unwrap_err();
    assert_eq!(rejected.code(), Some(ErrorCode::ConfirmationRequired));
    broker.run("module reset w --to earliest").await.rejected(2, "new idempotency keys");

    // Neither a second rotation nor an unconfirmed rollback revokes a secret.
    broker.run("webhook rotate w").await.ok();
    broker.run("webhook rotate w").await.ok();
    broker.run("module rollback w").await.rejected(2, "discard newer secrets");
    let confirmed = broker.run("module reset w --to earliest --yes").await.ok();
    assert!(confirmed.stderr.contains("new idempotency keys"), "{confirmed}");
    assert_eq!(receiver.received(2).await[1].headers["webhook-signature"].split(' ').count(), 3);
}

#[tokio::test]
async fn a_policy_that_removes_existing_records_needs_confirmation() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    for value in ["a", "b", "c"] {
        broker.produce("t", &[&value.repeat(300_000)]).await;
    }
    broker.run("topic alter t --retention-time 7d --yes").await.ok();
    for (flags, consequence) in [
        ("--retention-time 1ms --partitions 2", "oldest records of topic t (3)"),
        ("--retention-bytes 1", "oldest records of topic t (2)"),
    ] {
        broker.run(&format!("topic alter t {flags}")).await.rejected(2, consequence);
    }
    assert_eq!(broker.admin().await.topic("t".parse().unwrap()).await.unwrap().partitions.len(), 1);
    assert_eq!(broker.values("t").await.len(), 3);
}

#[tokio::test]
async fn replacing_a_webhook_secret_needs_confirmation() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let set = async |secret, flags| {
        let file = broker.data().write_secret("secret", secret);
        broker
            .run(&format!("topic alter t --webhook-secret github:file:{} {flags}", file.display()))
            .await
    };
    let altered = set("a", "-o text").await.ok();
    assert!(altered.stdout.contains("webhook-secret   github"), "{altered}");
    set("a", "").await.ok();
    set("b", "").await.rejected(2, "discard the webhook secret");
    broker
        .run("topic alter t --webhook-secret off")
        .await
        .rejected(2, "discard the webhook secret");
    set("b", "--yes").await.ok();
}

#[tokio::test]
async fn expiring_a_backlog_or_shortening_a_dedupe_window_needs_confirmation() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create t --dedupe-window 1h").await.ok();
    broker.produce("t", &["a"]).await;
    broker.run("queue create q --on t").await.ok();
    // Otherwise its backlog would expire.
    broker.run("module pause q").await.ok();
    for (flags, consequence) in [
        ("--ttl 1ms", "drop the unprocessed records of topic t"),
        ("--dedupe-window off", "forget its older keys"),
    ] {
        broker.run(&format!("topic alter t {flags}")).await.rejected(2, consequence);
    }
    for flags in
        ["--dedupe-window 2h", "--ttl 1h --yes", "--ttl 1ms --on-expired dead-letter --yes"]
    {
        broker.run(&format!("topic alter t {flags}")).await.ok();
    }
    broker.run("topic alter t --on-expired drop").await.rejected(2, "drop the unprocessed records");
}

#[tokio::test]
async fn forgetting_claims_or_abandoning_dead_letters_needs_confirmation() {
    let broker = Broker::start(PROGRAM).await;
    let module = guest("scripted").await;
    broker.deploy("m", World::Consumer, &module, "--on in --out out --idempotency key").await;
    for (key, value) in [("a", "1 done"), ("b", "2 reject")] {
        broker.logmill(&["produce", "in", value, "--key", key]).await.ok();
    }
    broker.settled("m").await;
    let moved = broker.try_deploy("m", World::Consumer, &module, "--dlq other").await;
    moved.rejected(2, "leave open dead letters (1)");
    broker.deploy("m", World::Consumer, &module, "--idempotency-window 7d").await;
    broker.run("module rollback m").await.rejected(2, "forget its older keys");
    broker.deploy("m", World::Consumer, &module, "--idempotency-window 1h --dlq other --yes").await;
    broker.deploy("m", World::Consumer, &module, "--idempotency none --yes").await;
}

#[tokio::test]
async fn accepting_the_clock_needs_confirmation() {
    let broker = Broker::start(PROGRAM).await;
    let rejected = broker.admin().await.accept_clock(Mode::default()).await.unwrap_err();
    assert_eq!(rejected.code(), Some(ErrorCode::ConfirmationRequired));
    broker.run("clock accept").await.rejected(2, "permanently delete the records");
    broker.run("clock accept --yes").await.ok();
}

#[tokio::test]
async fn changing_a_queue_reports_the_setting_by_name() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create q --on t").await.ok();
    let changed = broker.run("queue create q --lease 1m").await.ok();
    assert_eq!(changed.stdout, "updated queue q\n  lease_ms: 30000 -> 60000\n");
}

#[tokio::test]
async fn replacing_a_binding_needs_confirmation() {
    let broker = Broker::start(PROGRAM).await;
    for _ in 0..2 {
        broker.run("binding create b --on t --out a").await.ok();
    }
    let other = "binding create b --on t --out c --pattern eu.#";
    broker.run(other).await.rejected(2, "binding b and change its settings (out, pattern)");
    assert_eq!(broker.describe("b").await.active_version, 1);
    broker.run(&format!("{other} --yes")).await.ok();
    assert_eq!(broker.describe("b").await.active_version, 2);
}

#[tokio::test]
async fn deleting_a_topic_states_its_delayed_records_and_cron_entries() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    broker.run("produce t v --delay 1h").await.ok();
    broker.logmill(&["cron", "create", "leap", "--out", "t", "0 0 29 2 *"]).await.ok();
    let effects = "cancel 1 delayed record, and make cron entry leap fail";
    broker.run("topic delete t").await.rejected(2, effects);
    broker.run("group reset g --topic t --to latest --yes").await.ok();
    broker.run("topic delete t").await.rejected(2, "discard the offsets of 1 consumer group (g)");
    assert!(broker.has_topic("t").await);
}

#[tokio::test]
async fn a_wrong_name_fails_before_the_prompt() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create q --on t").await.ok();
    broker.run("token create worker --allow consume --topic *").await.ok();
    broker.logmill(&["cron", "create", "leap", "--out", "t", "0 0 29 2 *"]).await.ok();
    for (command, message) in [
        ("token revoke typo", "token typo does not exist"),
        ("token alter typo --allow produce --topic *", "token typo does not exist"),
        ("cron delete typo", "cron entry typo does not exist"),
        ("dlq purge typo", "deployment typo does not exist"),
        ("replay typo --from earliest --apply", "deployment typo does not exist"),
        ("replay q --from earliest --apply", "only consumers, routers and filters can be replayed"),
        ("topic delete t", "in use by deployment q"),
    ] {
        broker.run(command).await.rejected(1, message);
    }
    for command in [
        "token revoke worker",
        "token alter worker --allow produce --topic *",
        "cron delete leap",
        "dlq purge q",
    ] {
        broker.run(command).await.rejected(2, "add --yes");
    }
}

#[tokio::test]
async fn lowering_the_state_limit_below_the_state_needs_confirmation() {
    let broker = Broker::start(PROGRAM).await;
    let module = guest("stateful").await;
    broker.deploy("m", World::Consumer, &module, "--on in --out out").await;
    broker.produce("in", &["1 large 100000"]).await;
    broker.settled("m").await;
    broker.deploy("m", World::Consumer, &module, "--max-state 1MiB").await;

    let warning = "lower the state limit of m to 1024 bytes and halt a lane";
    broker.try_deploy("m", World::Consumer, &module, "--max-state 1KiB").await.rejected(2, warning);
    broker.run("module limits m --max-state 1KiB").await.rejected(2, warning);
    assert_eq!(broker.describe("m").await.limits.max_state_bytes, 1 << 20);
    broker.run("module limits m --max-state 1KiB --yes").await.ok();
    broker.deploy("m", World::Consumer, &module, "--max-attempts 2").await;
}

#[tokio::test]
async fn remapping_keys_needs_confirmation() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create q --on t --order key").await.ok();
    broker.produce("t", &["a"]).await;
    let warning = "remap the keys of topic t";
    broker.run("topic alter t --partitions 3").await.rejected(2, warning);
    let both = format!("latest record of each key in topic t, and {warning}");
    broker.run("topic alter t --partitions 3 --compact").await.rejected(2, &both);
    let confirmed = broker.run("topic alter t --partitions 3 --yes").await.ok();
    assert!(confirmed.stderr.contains(warning), "{confirmed}");
}

#[tokio::test]
async fn a_missing_confirmation_names_the_other_modules_that_it_would_cover() {
    let broker = Broker::start(PROGRAM).await;
    let component = guest("stateful").await;
    let project = tempfile::tempdir().unwrap();
    let deploy = async |source: &str| {
        let modules = ["first", "second"].map(|name| {
            format!(
                "[[module]]\nname = \"{name}\"\npath = \".\"\ncomponent = {component:?}\n\
                 [module.deploy]\non = [\"{source}\"]\nout = [\"out\"]\n"
            )
        });
        std::fs::write(project.path().join("logmill.toml"), modules.concat()).unwrap();
        broker.run(&format!("module deploy {}", project.path().display())).await
    };
    deploy("payments").await.ok();
    broker.produce("payments", &["1 count n"]).await;
    broker.settled("first").await;
    deploy("payment").await.rejected(2, "losses of the modules that follow: second");
}

#[tokio::test]
async fn a_confirmation_covers_only_the_impacts_that_were_reported() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create q --on t").await.ok();
    let admin = broker.admin().await;
    let seek = async |mode| {
        let queue = "q".parse().unwrap();
        admin
            .call(ops::QueueSeek {
                queue,
                to: StartPosition::Latest,
                topic: None,
                partition: None,
                mode,
            })
            .await
    };
    let impacts = async |mode| match seek(mode).await {
        Err(Error::Rejected { impacts, .. }) => impacts,
        other => panic!("{other:?}"),
    };
    let shown = impacts(Mode::default()).await;

    broker.run("topic alter t --remove-processed --yes").await.ok();
    let all = impacts(Mode::accepting(&shown)).await;
    let kinds = Vec::from_iter(all.iter().map(|impact| impact.key.kind));
    assert_eq!(kinds, [ImpactKind::RepeatsRecords, ImpactKind::DeletesRecords]);

    // Quantities may change.
    broker.produce("t", &["a"]).await;
    seek(Mode::DryRun).await.unwrap();
    assert_eq!(broker.describe("q").await.lag(), 1);
    seek(Mode::accepting(&all)).await.unwrap();
    assert_eq!(broker.describe("q").await.lag(), 0);
}
