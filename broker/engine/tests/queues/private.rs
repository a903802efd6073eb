//! Private queues end with their tokens.

use logmill_engine::{NewToken, Principal, QueueDeclaration};
use logmill_model::{DeploymentName, PrivateKind, Right, Rights, TokenName, TopicPattern};

use super::{Bench, settings};

async fn create_token(bench: &Bench, name: &str, hash: u8, ttl_ms: Option<u64>) {
    let new = NewToken {
        name: name.parse().unwrap(),
        hash: Some([hash; 32]),
        scram: None,
        rights: Rights::new([Right::Produce], TopicPattern::all()),
        ttl_ms,
        access_key: None,
        replace: false,
        owner: None,
    };
    bench.engine.tokens().create(new).await.unwrap();
}

/// Declares a private queue of a token, or of the operator.
async fn declare(bench: &Bench, token: Option<&str>) -> DeploymentName {
    let token: Option<TokenName> = token.map(|name| name.parse().unwrap());
    let name: DeploymentName =
        PrivateKind::ServerNamed.name("seed", token.as_ref()).parse().unwrap();
    let declaration = QueueDeclaration::new(name.clone());
    let declared =
        bench.engine.deployments().declare_queue(&Principal::Operator, declaration, None);
    Box::pin(declared).await.unwrap();
    name
}

fn has_topic(bench: &Bench, queue: &DeploymentName) -> bool {
    bench.engine.topics().describe(&queue.as_str().parse().unwrap()).is_ok()
}

async fn wait_for_deletion(bench: &Bench, queue: &DeploymentName) {
    while has_topic(bench, queue) {
        tokio::task::yield_now().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_queue_ends_when_its_token_expires_or_is_missing() {
    let bench = Bench::new(settings()).await;
    create_token(&bench, "lasting", 1, None).await;
    create_token(&bench, "short", 2, Some(10_000)).await;
    create_token(&bench, "revoked", 3, None).await;
    let kept = [declare(&bench, Some("lasting")).await, declare(&bench, None).await];
    let expiring = declare(&bench, Some("short")).await;
    let revoked = declare(&bench, Some("revoked")).await;
    bench.engine.tokens().revoke(&"revoked".parse().unwrap(), None).await.unwrap();
    assert!(!has_topic(&bench, &revoked));

    // A declaration that was authorized before the revocation. The maintenance may delete it before it returns.
    let declaration = QueueDeclaration::new(revoked.clone());
    let late = bench.engine.deployments().declare_queue(&Principal::Operator, declaration, None);
    drop(Box::pin(late).await);
    wait_for_deletion(&bench, &revoked).await;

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
