//! Each payment is charged exactly once, despite duplicates, kills, a deploy and redrives.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logmill_tests::{Broker, Cluster, Connector, DataDir, ObjectStore, Receiver, Reply, until};

use super::{booked, deploy, pay};
use crate::PROGRAM;

const ROUNDS: u64 = 5;
const ACCOUNTS: u64 = 500;
const FLAGS: &str =
    "--idempotency-scope key --max-attempts 2 --backoff fixed:10ms --http-timeout 1s";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_payment_is_charged_once_across_kills() {
    Box::pin(run_standalone(500)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn long_running_ten_thousand_payments_are_charged_once_on_one_broker() {
    Box::pin(run_standalone(10_000)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long"]
async fn long_running_ten_thousand_payments_are_charged_once_on_three_shards() {
    let trial = Trial::start(10_000).await;
    let mut cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 3, 3).await;
    trial.set_up(&cluster.brokers[&0]).await;
    for round in 0..ROUNDS {
        let owner = cluster.owner_of(round as u16 % 3).await;
        trial.play(cluster.other(owner), round).await;
        cluster.kill_and_restart(owner).await;
    }
    Box::pin(trial.check(&cluster.brokers[&0])).await;
}

async fn run_standalone(payments: u64) {
    let trial = Trial::start(payments).await;
    let data = DataDir::new();
    let mut broker = Broker::start_on(PROGRAM, &data).await;
    trial.set_up(&broker).await;
    for round in 0..ROUNDS {
        trial.play(&broker, round).await;
        broker.kill().await;
        broker = Broker::start_on(PROGRAM, &data).await;
    }
    Box::pin(trial.check(&broker)).await;
}

struct Trial {
    payments: u64,
    /// Books the first request with each idempotency key, whatever it then responds.
    bank: Receiver,
}

fn cents(id: u64) -> u64 {
    id % 900 + 1
}

fn payment_id(text: &str) -> u64 {
    text.split(' ').next().unwrap().parse().unwrap()
}

impl Trial {
    async fn start(payments: u64) -> Self {
        let bank =
            Receiver::start(|request, before| match (payment_id(&request.body) % 100, before) {
                (10 | 40 | 70, 0) => Reply::status(500),
                (20 | 50, 0) => Reply::Reset,
                (30, 0) => Reply::Late(Duration::from_secs(2), String::new()),
                _ => booked(&request.body),
            })
            .await;
        Self { payments, bank }
    }

    async fn set_up(&self, broker: &Connector) {
        broker.create_topic("payments", 6).await;
        deploy(broker, self.bank.address, &format!("{FLAGS} --config faulty=yes")).await;
    }

    /// Produces the payments of a round, with duplicates, and returns while their calls are being made.
    async fn play(&self, broker: &Connector, round: u64) {
        let count = self.payments / ROUNDS;
        let new = round * count..(round + 1) * count;
        let duplicates = (0..new.end).filter(|id| id % 23 == round);
        let payment = |id: u64| {
            let bug = if id % 50 == 7 { " throws" } else { "" };
            (format!("account-{}", id % ACCOUNTS), format!("{id} {}{bug}", cents(id)))
        };
        let requests = self.bank.ledger.borrow().len();
        pay(broker, new.chain(duplicates).map(payment)).await;
        if round == 2 {
            // Otherwise the fix could precede every second attempt, and there would be nothing to redrive.
            broker.described("payer", |found| found.open_dead_letters > 0).await;
            deploy(broker, self.bank.address, &format!("{FLAGS} --remove-config faulty")).await;
        }
        if round > 0 {
            broker.run("dlq redrive payer").await.ok();
        }
        self.bank.received(requests + count as usize / 2).await;
    }

    async fn check(&self, broker: &Connector) {
        // Each wait has its own deadline, so only a lack of progress fails the test.
        let mut done = 0;
        while done < self.payments {
            done = until("more payments are done", async || {
                let found = broker.describe("payer").await;
                if found.open_dead_letters > 0 {
                    broker.run("dlq redrive payer").await.ok();
                }
                (found.counts.done > done).then_some(found.counts.done)
            })
            .await;
        }
        let counts = broker.settled("payer").await.counts;
        assert_eq!(counts.done, self.payments);
        assert!(counts.dead_lettered > 0 && counts.dropped > 0, "{counts:?}");

        let mut keys = BTreeMap::<u64, BTreeSet<String>>::new();
        for request in self.bank.ledger.borrow().iter() {
            keys.entry(payment_id(&request.body)).or_default().insert(request.key().to_owned());
        }
        assert!(keys.keys().copied().eq(0..self.payments), "each payment was charged");
        let repeated = Vec::from_iter(keys.iter().filter(|(_, keys)| keys.len() > 1));
        assert!(repeated.is_empty(), "charged twice: {repeated:?}");

        let mut results = until("all outputs have arrived", async || {
            Some(broker.values("results").await).filter(|all| all.len() as u64 >= self.payments)
        })
        .await;
        results.sort_by_key(|result| payment_id(result));
        assert!(results.into_iter().eq((0..self.payments).map(|id| format!("{id} {}", cents(id)))));
    }
}
