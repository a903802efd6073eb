//! Each input of a consumer has exactly one outcome, whenever the broker is killed.

use std::time::Duration;

use logmill_client::{Counts, World};
use logmill_tests::outcomes::{Inputs, Sender, Verb};
use logmill_tests::{Broker, DataDir, Rng, Setup, guest, rounds};

use crate::PROGRAM;
use crate::crash::rebuild::rebuilt;

const SCRIPTED: &str = "scripted";
const PARTITIONS: u32 = 3;
const KEYS: u64 = 5;
/// Number of inputs per round.
const INPUTS: u64 = 60;
const VERBS: [Verb; 8] = [
    Verb::Done(1),
    Verb::Done(1),
    Verb::Done(2),
    Verb::Drop,
    Verb::Reject,
    Verb::Fail,
    Verb::Retry,
    Verb::Flaky(2),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_input_has_one_outcome_and_ordered_attempts_across_kills() {
    let component = guest(SCRIPTED).await;
    let mut rng = Rng::new();
    let data = DataDir::new();
    let inputs = Inputs::default();
    for round in rounds(6) {
        if rng.once_in(4) {
            let moment = rng.time_up_to(Duration::from_millis(60));
            Broker::start_and_kill(PROGRAM, Setup::on(&data), moment).await;
        }
        let broker = Broker::start_on(PROGRAM, &data).await;
        if round == 0 {
            broker.create_topic("in", PARTITIONS).await;
            let flags = "--on in --out out --from earliest --max-attempts 3 --backoff fixed:5ms";
            broker.deploy("c", World::Consumer, &component, flags).await;
        }
        let before = settled(&broker.describe("c").await.counts);
        let handled = before + rng.between(0, INPUTS);
        let client = broker.client().await;
        let producer = client.producer("in".parse().unwrap()).await.unwrap();
        let sending = tokio::spawn(send(Sender::new(producer, &inputs), round, rng.fork()));
        let working = broker.described("c", |status| settled(&status.counts) >= handled);
        // The kill interrupts both.
        let _ = tokio::time::timeout(Duration::from_millis(2000), working).await;
        broker.kill().await;
        // Otherwise the client would wait for the next broker.
        client.close().await;
        sending.await.unwrap();
    }
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.settled("c").await;
    let summary = inputs.check(&broker, "c").await;
    rebuilt(broker, &["c"]).await;
    assert!(summary.acked as u64 > INPUTS, "too little load: {summary:?}");
}

fn settled(counts: &Counts) -> u64 {
    counts.done + counts.dropped + counts.dead_lettered
}

/// Sends a round's inputs until the broker exits.
async fn send(mut sender: Sender, round: u64, mut rng: Rng) {
    for number in 0..INPUTS {
        let verb = VERBS[rng.between(0, 7) as usize];
        let key = format!("k{}", number % KEYS);
        if !sender.send(round * INPUTS + number, &key, verb).await {
            break;
        }
    }
    sender.finish().await;
}
