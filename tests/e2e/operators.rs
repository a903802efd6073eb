//! Operators are audited by their names, and the key of the stored secrets can be rotated.

use logmill_client::{Client, ConnectOptions, Trust};
use logmill_engine::clock;
use logmill_tests::golden::Credentials;
use logmill_tests::{Broker, Cluster, DataDir, ObjectStore, Receiver, Reply, Setup, until};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::PROGRAM;

#[tokio::test]
async fn each_operator_is_audited_under_the_name_in_the_token_file() {
    let keys = DataDir::new();
    let line = |token: &str, name: &str| format!("{:x}  {name}\n", Sha256::digest(token));
    let tokens =
        keys.write_secret("tokens", line("one", "ada") + &line("two", "bob") + &line("three", "-"));
    let setup = Setup::default().with_flags(&format!("--token-file {}", tokens.display()));
    let broker = Broker::start_with(PROGRAM, setup).await;
    let run = async |token: &str, line: &str| {
        let mut command = PROGRAM.command();
        command.env("LOGMILL_CONNECT", broker.data().path()).env("LOGMILL_TOKEN", token);
        logmill_tests::CommandResult::run(command.args(line.split(' ')), b"").await.ok()
    };
    for token in ["one", "two", "three"] {
        run(token, &format!("topic create {token}")).await;
    }

    let principals = async |filter: &str| {
        let entries: Vec<Value> = run("one", &format!("audit -o json{filter}")).await.json();
        Vec::from_iter(entries.iter().map(|entry| entry["principal"].as_str().unwrap().to_owned()))
    };
    let unnamed = format!("operator:{:.8}", format!("{:x}", Sha256::digest("three")));
    assert_eq!(principals("").await, ["operator:ada", "operator:bob", &unnamed]);
    assert_eq!(principals(" --principal bob").await, ["operator:bob"]);
    assert_eq!(principals(" --principal operator").await.len(), 3);

    let file = broker.connection();
    let stranger = ConnectOptions::new(&file.address, Trust::Fingerprint(file.fingerprint), "ada");
    Client::connect(stranger).await.unwrap_err();
}

/// A key file, and the secrets that a test has stored under its keys.
struct Secrets {
    dir: DataDir,
    receiver: Receiver,
}

/// The keys of a key file.
const OLD: &str = "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa";
const NEW: &str = "bbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbbb";

impl Secrets {
    async fn new() -> Self {
        Self { dir: DataDir::new(), receiver: Receiver::start(|_, _| Reply::status(200)).await }
    }

    /// Returns the flag for a key file with these keys.
    fn flag(&self, keys: &[&str]) -> String {
        let path =
            self.dir.write_secret(&format!("{:.1}{}.key", keys[0], keys.len()), keys.join("\n"));
        format!("--secrets-key={}", path.display())
    }

    /// Stores an AWS key, and a webhook with a signing secret and a secret header.
    async fn store(&self, broker: &Broker, topic_flags: &str) -> Credentials {
        broker.run(&format!("topic create events {topic_flags}")).await.ok();
        let url = format!("http://{}/", self.receiver.address);
        let flags =
            format!("--on events --url {url} --allow-private --header authorization=hidden");
        broker.run(&format!("webhook create notifier {flags}")).await.ok();
        broker.json("token create app --allow admin --topic q* --aws").await
    }

    /// Checks that the broker can use each secret.
    async fn assert_readable(&self, broker: &Broker, credentials: &Credentials) {
        credentials.sqs(broker, clock::now(), "ListQueues", json!({})).await;
        let count = self.receiver.ledger.borrow().len() + 1;
        broker.produce("events", &["hello"]).await;
        assert_eq!(
            self.receiver.received(count).await[count - 1].headers["authorization"],
            "hidden"
        );
        broker.settled("notifier").await;
    }
}

/// Returns whether each key of `secrets status` is in the key file, and encrypts any secret.
async fn key_uses(broker: &Broker) -> Vec<(bool, bool)> {
    let keys = broker.admin().await.secrets_keys().await.unwrap();
    keys.iter().map(|key| (key.position.is_some(), key.secrets > 0)).collect()
}

#[tokio::test]
async fn the_secrets_key_is_rotated_and_an_earlier_backup_stays_restorable() {
    let secrets = Secrets::new().await;
    let start = async |data: &DataDir, keys: &[&str]| {
        Broker::start_with(PROGRAM, Setup::on(data).with_flags(&secrets.flag(keys))).await
    };
    let broker = start(&DataDir::new(), &[OLD]).await;
    let credentials = secrets.store(&broker, "").await;
    let backup = broker.back_up().await;
    broker.run("secrets reencrypt").await.rejected(1, "has loaded only one key");

    let broker = start(&broker.kill().await, &[NEW, OLD]).await;
    assert_eq!(key_uses(&broker).await, [(true, false), (true, true)]);
    secrets.assert_readable(&broker, &credentials).await;
    broker.run("secrets reencrypt").await.ok();
    assert_eq!(key_uses(&broker).await, [(true, true), (true, false)]);

    let broker = start(&broker.kill().await, &[NEW]).await;
    secrets.assert_readable(&broker, &credentials).await;
    drop(broker);

    let without_old_key = start(&backup, &[NEW]).await;
    assert_eq!(key_uses(&without_old_key).await, [(true, false), (false, true)]);
    assert_ne!(without_old_key.run("secrets reencrypt").await.code, Some(0));
    let restored = start(&without_old_key.kill().await, &[NEW, OLD]).await;
    secrets.assert_readable(&restored, &credentials).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_encrypts_its_secrets_again_once_all_brokers_have_the_new_key() {
    let secrets = Secrets::new().await;
    let cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    let old = secrets.flag(&[OLD]);
    let mut cluster = cluster.add_balanced(&[&[old.as_str()][..]; 2], 2).await;
    let credentials = secrets.store(&cluster.brokers[&0], "--shard-offset 1").await;
    let restart = async |cluster: &mut Cluster, number: usize, keys: &[&str]| {
        let data = cluster.brokers.remove(&number).unwrap().terminate().await.2;
        cluster.add(number, &data, &[&secrets.flag(keys)]).await;
    };

    // Every broker must be able to read the new key before any encrypts with it.
    restart(&mut cluster, 0, &[OLD, NEW]).await;
    restart(&mut cluster, 1, &[NEW, OLD]).await;
    let controller = &cluster.brokers[&cluster.owner().await];
    until("the controller knows the other key", async || {
        controller
            .run("secrets reencrypt")
            .await
            .stderr
            .contains("does not encrypt with")
            .then_some(())
    })
    .await;

    restart(&mut cluster, 0, &[NEW, OLD]).await;
    until("the secrets are encrypted again", async || {
        (cluster.brokers[&1].run("secrets reencrypt").await.code == Some(0)).then_some(())
    })
    .await;
    for number in 0..2 {
        restart(&mut cluster, number, &[NEW]).await;
    }
    for shard in 0..2 {
        cluster.owner_of(shard).await;
    }
    secrets.assert_readable(&cluster.brokers[&cluster.owner().await], &credentials).await;
}
