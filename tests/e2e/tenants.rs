//! A restricted token cannot reach other topics or secrets through the effects of its requests.

use logmill_client::{ErrorCode, StartPosition, World};
use logmill_model::{DeployRequest, OutputGrant, ReplayRequest};
use logmill_tests::{Broker, Connector, Setup, guest, sqs};
use serde_json::json;

use crate::PROGRAM;

/// A broker with the secret `env:API_KEY`, and a client that may deploy on `a.*`.
async fn start() -> (Broker, Connector) {
    let variables = vec![("API_KEY".to_owned(), "hunter2".to_owned())];
    let broker = Broker::start_with(PROGRAM, Setup { variables, ..Setup::default() }).await;
    let tenant = broker.with_token("a", "--allow deploy --topic a.*").await;
    (broker, tenant)
}

#[tokio::test]
async fn a_replay_candidate_needs_rights_on_its_topics() {
    let (broker, tenant) = start().await;
    broker.create_topic("b.pay", 1).await;
    let own = tenant.deploy("a.m", World::Consumer, &guest("scripted").await, "--on a.in").await;
    let base = DeployRequest::new(own.name.clone(), own.digest);
    let foreign = || "b.pay".parse().unwrap();
    for candidate in [
        DeployRequest { on: Some(vec![foreign()]), ..base.clone() },
        DeployRequest {
            out: Some(vec![OutputGrant { alias: None, topic: foreign() }]),
            ..base.clone()
        },
        DeployRequest { dlq: Some(foreign()), ..base },
    ] {
        let mut replay = ReplayRequest::new(own.name.clone(), StartPosition::Earliest);
        replay.deploy = Some(Box::new(candidate));
        let denied = tenant.admin().await.replay(replay).await.unwrap_err();
        assert_eq!(denied.code(), Some(ErrorCode::Forbidden));
    }
}

#[tokio::test]
async fn an_earlier_version_needs_rights_on_its_topics() {
    let (broker, tenant) = start().await;
    let module = guest("scripted").await;
    broker.deploy("a.m", World::Consumer, &module, "--on b.pay --out a.out").await;
    broker.deploy("a.m", World::Consumer, &module, "--on a.in").await;
    for line in ["module rollback a.m", "replay a.m --version 1 --from earliest --mode shadow"] {
        tenant.run(line).await.refused(1, "no right to deploy on topic b.pay");
    }
    assert!(broker.admin().await.replays().await.unwrap().is_empty());
}

#[tokio::test]
async fn a_replay_hides_recorded_outputs_of_foreign_topics() {
    let (broker, tenant) = start().await;
    let module = guest("scripted").await;
    broker
        .deploy("a.m", World::Consumer, &module, "--on a.in --out b.out --config tag=private")
        .await;
    broker.produce("a.in", &["1 done"]).await;
    broker.settled("a.m").await;
    broker.deploy("a.m", World::Consumer, &module, "--out a.out --unset tag").await;
    let shown = tenant.run("replay a.m --from earliest").await.stdout;
    assert!(shown.contains("are hidden") && !shown.contains("private"), "{shown}");
}

#[tokio::test]
async fn topics_with_derived_names_need_rights() {
    let (broker, tenant) = start().await;
    let module = guest("scripted").await;
    tenant
        .try_deploy("b.orders", World::Consumer, &module, "--on a.in")
        .await
        .refused(1, "b.orders.dlq");
    for line in [
        "queue create b.orders --on a.in",
        "webhook create b.orders --on a.in --url https://example.com",
    ] {
        tenant.run(line).await.refused(1, "b.orders.dlq");
    }
    let suffix = broker.with_token("eu", "--allow admin --topic *-eu").await;
    sqs(&suffix, "CreateQueue", &json!({"QueueName": "jobs-eu"})).await.refused(403, "jobs-eu.dlq");
    suffix.deploy("m", World::Consumer, &module, "--on in-eu --dlq dead-eu").await;
    suffix.run("replay m --from earliest --mode shadow").await.refused(1, "dead-eu.replay-");
}

#[tokio::test]
async fn secrets_and_private_access_are_bound_to_approved_hosts() {
    let (broker, tenant) = start().await;
    let module = guest("stateful").await;
    for (name, grant) in
        [("a.secret", "--secret token=env:API_KEY"), ("a.private", "--allow-private")]
    {
        let deploy = async |client: &Connector, flags: &str| {
            client.try_deploy(name, World::Consumer, &module, flags).await
        };
        deploy(&tenant, "--on a.in --allow-http evil.example").await.ok();
        deploy(&broker, grant).await.refused(1, "evil.example");
        deploy(&broker, &format!("--allow-http old.example {grant}")).await.ok();
        deploy(&broker, "--allow-http api.example").await.ok();
        tenant.run(&format!("module rollback {name}")).await.refused(1, "no right to admin");
        for host in ["evil.example", "api.example:8080"] {
            deploy(&tenant, &format!("--allow-http {host}")).await.refused(1, "no right to admin");
        }
        deploy(&tenant, &format!("--allow-http api.example {grant} --max-attempts 2")).await.ok();
    }
}
