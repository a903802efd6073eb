//! Each of many inputs has exactly one outcome although the broker is killed again and again while
//! they are produced and handled.

use std::time::Duration;

use logmill_client::{Client, Counts, DeploymentStatus, ProducerOptions, World};
use logmill_tests::outcomes::{Inputs, Sender, Verb};
use logmill_tests::{Broker, DataDir, Rng, guest, soak};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::PROGRAM;
use crate::crash::rebuild::rebuilt;

const PARTITIONS: u32 = 4;
const PRODUCERS: u64 = 8;
const KEYS: u64 = 2000;
/// Minimum number of inputs. A soak adds this many per second: 200 seconds make a million.
const INPUTS: u64 = 20_000;
const INPUTS_PER_SECOND: u64 = 5000;
/// How many inputs producers may be ahead of the outcomes, or a tenth of all inputs if that is
/// more. So there is always work, also while producers reconnect.
const AHEAD_MIN: u64 = 10_000;
/// Stops a run without progress.
const KILLS_MAX: u64 = 5000;

/// The parameters of a run.
#[derive(Debug, Clone, Copy)]
struct SoakPlan {
    inputs: u64,
    /// How long each broker runs.
    life: Duration,
    /// How many inputs producers may be ahead.
    ahead: u64,
    /// Kills a broker early once it has handled this many records.
    settled_max: u64,
}

impl SoakPlan {
    fn new() -> Self {
        let inputs = INPUTS.max(soak().as_secs() * INPUTS_PER_SECOND);
        let is_short = inputs == INPUTS;
        let settled_max = if is_short { inputs / 5 } else { inputs };
        let life = Duration::from_secs(2);
        let ahead = AHEAD_MIN.max(inputs / 10);
        Self { inputs, life, ahead, settled_max }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_input_has_one_outcome_although_the_broker_is_killed_every_two_seconds() {
    let plan = SoakPlan::new();
    let mut rng = Rng::new();
    let data = DataDir::new();
    let inputs = Inputs::default();
    let component = guest("scripted").await;
    let mut broker = Broker::start_on(PROGRAM, &data).await;
    broker.create_topic("in", PARTITIONS).await;
    broker.create_topic("out", PARTITIONS).await;
    let flags =
        "--on in --out out --from earliest --order key --max-attempts 3 --backoff fixed:20ms";
    broker.deploy("c", World::Consumer, &component, flags).await;
    let (settled, watched) = watch::channel(0);
    let mut clients = Vec::new();
    let mut producing = JoinSet::new();
    for nth in 0..PRODUCERS {
        let (client, sender) = producer(&broker, &inputs).await;
        clients.push(client);
        let ids = (nth..plan.inputs).step_by(usize::try_from(PRODUCERS).unwrap());
        producing.spawn(produce(sender, ids, rng.fork(), (watched.clone(), plan.ahead)));
    }
    let began = Instant::now();
    let mut kills = 0;
    while !live(&broker, plan, &settled, &mut rng).await {
        broker.kill().await;
        kills += 1;
        assert!(kills < KILLS_MAX, "no progress: {:?}", *settled.borrow());
        broker = Broker::start_on(PROGRAM, &data).await;
    }
    while let Some(produced) = producing.join_next().await {
        produced.unwrap();
    }
    let took = began.elapsed();
    let summary = inputs.check(&broker, "c").await;
    eprintln!("{} inputs, {kills} kills, {took:?}", summary.found);
    assert_eq!((summary.acked as u64, summary.unknown), (plan.inputs, 0));
    assert!(kills > 2, "it was killed {kills} times");
    rebuilt(broker, &["c"]).await;
}

/// A producer that reconnects to the next broker and sends unanswered inputs again.
async fn producer(broker: &Broker, inputs: &Inputs) -> (Client, Sender) {
    let client = broker.client().await;
    let retry_for = Duration::from_secs(120);
    let options = ProducerOptions { retry_for, ..ProducerOptions::default() };
    let producer = client.producer_with("in".parse().unwrap(), options).await.unwrap();
    (client, Sender::new(producer, inputs))
}

async fn produce(
    mut sender: Sender,
    ids: impl Iterator<Item = u64>,
    mut rng: Rng,
    (mut settled, ahead): (watch::Receiver<u64>, u64),
) {
    for id in ids {
        settled.wait_for(|settled| id < settled + ahead).await.unwrap();
        let key = format!("k{}", rng.between(1, KEYS));
        assert!(sender.send(id, &key, verb(&mut rng)).await, "the producer failed");
    }
    sender.finish().await;
}

/// Most inputs succeed, and one in fifty after a failure.
fn verb(rng: &mut Rng) -> Verb {
    match rng.between(1, 1000) {
        1..=20 => Verb::Flaky(u8::try_from(rng.between(1, 2)).unwrap()),
        21..=60 => Verb::Drop,
        61..=65 => Verb::Reject,
        66..=70 => Verb::Fail,
        71..=75 => Verb::Retry,
        76..=95 => Verb::Done(3),
        96..=100 => Verb::Done(0),
        _ => Verb::Done(1),
    }
}

/// Runs a broker for its time; returns whether all inputs have their outcome.
async fn live(
    broker: &Broker,
    plan: SoakPlan,
    settled: &watch::Sender<u64>,
    rng: &mut Rng,
) -> bool {
    let end = Instant::now() + plan.life;
    let enough = *settled.borrow() + rng.between(1, plan.settled_max);
    let admin = broker.admin().await;
    let mut looks = tokio::time::interval(Duration::from_millis(10));
    loop {
        looks.tick().await;
        let found = admin.deployment("c".parse().unwrap()).await.unwrap();
        let Counts { done, dropped, dead_lettered, .. } = found.counts;
        let now = done + dropped + dead_lettered;
        settled.send_replace(now);
        let runs = found.state == DeploymentStatus::Running;
        if now == plan.inputs && runs && found.lanes.iter().all(|lane| lane.lag == 0) {
            return true;
        }
        if Instant::now() >= end || (plan.settled_max < plan.inputs && now >= enough) {
            return false;
        }
    }
}
