//! Private queues are deleted with their tokens.

use logmill_engine::clock::Clock;
use logmill_engine::{Command, Engine, NewToken, Options, QueueDeclaration};
use logmill_model::{DeploymentName, PrivateKind, Right, Rights, TokenName, TopicPattern};
use logmill_wire::ops;

use super::{Bench, settings};
use crate::harness::changes::Changes;
use crate::harness::{options, until};

async fn create_token(bench: &Bench, name: &str, hash: u8, ttl_ms: Option<u64>) {
    let new = NewToken {
        name: name.parse().unwrap(),
        hash: Some([hash; 32]),
        scram: None,
        rights: Rights::new([Right::Produce], TopicPattern::all()),
        read_state: Vec::new(),
        ttl_ms,
        access_key: None,
        replace: false,
        owner: None,
    };
    bench.engine.change(Command::CreateToken(new.into())).await.unwrap();
}

/// Declares a private queue of a token, or of the operator.
async fn declare(bench: &Bench, token: Option<&str>) -> DeploymentName {
    let token: Option<TokenName> = token.map(|name| name.parse().unwrap());
    let name: DeploymentName =
        PrivateKind::ServerNamed.name("seed", token.as_ref()).parse().unwrap();
    let declaration = QueueDeclaration::new(name.clone());
    let declared = bench.engine.declare_queue(declaration, None);
    Box::pin(declared).await.unwrap();
    name
}

/// Declares a private queue of a token that is not stored, as a crash after a revocation leaves it.
async fn declare_orphan(bench: &Bench, token: &str) -> DeploymentName {
    let token: TokenName = token.parse().unwrap();
    let name: DeploymentName = PrivateKind::ServerNamed.name("seed", Some(&token)).parse().unwrap();
    let declaration = QueueDeclaration::new(name.clone());
    let declared = bench.engine.declare_queue(declaration, None);
    // The maintenance may delete the queue before the declaration returns.
    drop(Box::pin(declared).await);
    name
}

fn has_topic(bench: &Bench, queue: &DeploymentName) -> bool {
    bench.engine.topics().describe(&queue.as_str().parse().unwrap()).is_ok()
}

async fn wait_for_deletion(bench: &Bench, queue: &DeploymentName) {
    until("the queue is deleted", || !has_topic(bench, queue)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_queue_is_deleted_when_its_token_expires_or_is_missing() {
    let bench = Bench::new(settings()).await;
    create_token(&bench, "lasting", 1, None).await;
    create_token(&bench, "short", 2, Some(10_000)).await;
    create_token(&bench, "revoked", 3, None).await;
    let kept = [declare(&bench, Some("lasting")).await, declare(&bench, None).await];
    let expiring = declare(&bench, Some("short")).await;
    let revoked = declare(&bench, Some("revoked")).await;
    bench
        .engine
        .force(ops::TokenRevoke { name: "revoked".parse().unwrap(), owner: None })
        .await
        .unwrap();
    assert!(!has_topic(&bench, &revoked));

    // A declaration that was authorized before the revocation.
    let late = declare_orphan(&bench, "revoked").await;
    wait_for_deletion(&bench, &late).await;

    bench.mock_clock.advance(20_000);
    wait_for_deletion(&bench, &expiring).await;
    assert!(kept.iter().all(|queue| has_topic(&bench, queue)));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_token_inherits_no_queue_from_an_expired_one() {
    let bench = Bench::new(settings()).await;
    create_token(&bench, "app", 1, Some(10_000)).await;
    let queue = declare(&bench, Some("app")).await;
    bench.mock_clock.advance(20_000);
    create_token(&bench, "app", 2, None).await;
    assert!(!has_topic(&bench, &queue));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_queues_of_anonymous_clients_are_kept_only_while_those_have_access() {
    let mut bench = Bench::new(settings()).await;
    bench.engine.shutdown().await.unwrap();
    let clock = Clock::new(Box::new(bench.mock_clock.clone()));
    let defaults = options(&bench.storage, bench.modules.path());
    let single_user = Options { clock, create_topics: true, allow_anonymous: true, ..defaults };
    bench.engine = Engine::open(single_user).await.unwrap();
    let queue = declare(&bench, Some("anonymous")).await;
    // The second deletion proves that the check of the first one is complete.
    for token in ["first", "second"] {
        let orphan = declare_orphan(&bench, token).await;
        wait_for_deletion(&bench, &orphan).await;
    }
    assert!(has_topic(&bench, &queue));

    bench.restart().await;
    wait_for_deletion(&bench, &queue).await;
    bench.engine.shutdown().await.unwrap();
}
