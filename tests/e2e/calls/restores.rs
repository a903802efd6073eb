//! A restored broker is held, and after its release it repeats only the calls that their hosts would
//! recognize. The provider's ledger judges each case.

use logmill_tests::{Broker, Cluster, Connector, DataDir, ObjectStore, START_TIME_VARIABLE, Setup};

use super::provider::Provider;
use super::{deploy, deploy_without_rule, pay, pay_one};
use crate::PROGRAM;

const SECRETS_KEY: &str = "server/secrets.key";
const DAY_MS: u64 = 24 * 3_600_000;

/// Makes a backup, and returns its repository.
pub(super) async fn back_up(broker: &Connector) -> DataDir {
    let repository = DataDir::new();
    broker.run(&format!("backup {}", repository.path().display())).await.ok();
    repository
}

/// Replaces a broker with one that is restored from this repository, and released.
pub(super) async fn restore(broker: Broker, repository: &DataDir) -> Broker {
    let (original, data) = (broker.kill().await, DataDir::held_from(repository.path()));
    std::fs::create_dir(data.path().join("server")).unwrap();
    std::fs::copy(original.path().join(SECRETS_KEY), data.path().join(SECRETS_KEY)).unwrap();
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.run("release").await.ok();
    broker
}

/// Returns the repository of a backup with one unprocessed payment, which its original has then charged.
async fn charged_after_its_backup(provider: &Provider, rule: &str) -> DataDir {
    let broker = Broker::start(PROGRAM).await;
    let address = provider.receiver.address;
    deploy_without_rule(&broker, address, &format!("--http-repeat {address}={rule}")).await;
    broker.run("module pause payer").await.ok();
    pay_one(&broker, "1 100").await;
    let repository = back_up(&broker).await;
    broker.run("module resume payer").await.ok();
    assert_eq!(broker.settled("payer").await.counts.done, 1);
    repository
}

#[tokio::test]
async fn a_restored_broker_sends_nothing_until_it_is_released_even_after_a_kill() {
    let provider = Provider::start("idempotency-key").await;
    let repository = charged_after_its_backup(&provider, "header:Idempotency-Key,24h").await;
    let broker = Broker::start_on(PROGRAM, &DataDir::held_from(repository.path())).await;
    broker.run("module resume payer").await.ok();
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;

    assert_eq!(broker.values("payments").await, ["1 100"]);
    // A deploy returns once its lanes have been started, if they are.
    deploy(&broker, provider.receiver.address, "--config token=any").await;
    broker.run("replay payer --from earliest").await.rejected(1, "logmill release");
    let status = broker.run("status").await.ok().stdout;
    assert!(status.contains("`logmill release`"), "{status}");
    assert!(status.contains("payer has 1 record to process"), "{status}");
    assert_eq!(broker.describe("payer").await.counts.calls, 0);

    broker.run("release").await.ok();
    assert_eq!(broker.settled("payer").await.counts.done, 1);
    assert_eq!(provider.charges(), ["1 100"]);
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    pay_one(&broker, "2 200").await;
    assert_eq!(broker.settled("payer").await.counts.done, 2);
}

#[tokio::test]
async fn unfinished_work_of_an_old_backup_needs_consent_also_after_a_second_restore() {
    let provider = Provider::start("idempotency-key").await;
    let repository = charged_after_its_backup(&provider, "header:Idempotency-Key,24h").await;
    provider.forget_keys();
    let later = logmill_engine::clock::now().plus_ms(2 * DAY_MS).0.to_string();
    let start = async |repository: &DataDir| {
        let variables = vec![(START_TIME_VARIABLE.to_owned(), later.clone())];
        let setup = Setup { variables, ..Setup::on(&DataDir::held_from(repository.path())) };
        let broker = Broker::start_with(PROGRAM, setup).await;
        broker.run("clock accept --yes").await.ok();
        broker.run("release").await.ok();
        broker
    };
    let second = back_up(&*start(&repository).await).await;

    let broker = start(&second).await;
    broker.run("module resume payer").await.ok();
    pay(&broker, [("bob".to_owned(), "2 200".to_owned())]).await;
    let counts = broker.settled("payer").await.counts;
    assert_eq!((counts.done, counts.dead_lettered), (1, 1));
    assert_eq!(provider.charges(), ["1 100", "2 200"]);
    assert!(broker.run("dlq show payer").await.ok().stdout.contains("call-uncertain"));
}

#[tokio::test]
async fn a_cluster_repeats_a_call_under_the_rule_never_only_if_the_original_was_idle() {
    let provider = Provider::start("none").await;
    let repository = charged_after_its_backup(&provider, "never").await;
    let from = format!("--restore-from={}", repository.path().display());
    for (release, charges) in [("release", 1), ("release --original-was-idle", 2)] {
        let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
        cluster.add(0, &DataDir::new(), &["--shards=2", &from]).await;
        cluster.owner_of(1).await;
        let broker = &cluster.brokers[&0];
        assert!(broker.run("status").await.ok().stdout.contains("`logmill release`"));
        broker.run(release).await.ok();
        assert!(!broker.run("status").await.ok().stdout.contains("`logmill release`"));
        broker.run("module resume payer").await.ok();
        broker.settled("payer").await;
        assert_eq!(provider.charges().len(), charges, "{release}");
    }
}
