//! Every input has exactly one outcome while the broker is repeatedly killed under load.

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
    lifetime: Duration,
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
        let lifetime = Duration::from_secs(2);
        let ahead = AHEAD_MIN.max(inputs / 10);
        Self { inputs, lifetime, ahead, settled_max }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_input_has_one_outcome_with_a_kill_every_two_seconds() {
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
        producing.spawn(produce(sender, ids, rng.fork(), watched.clone(), plan.ahead));
    }
    let started = Instant::now();
    let mut kills = 0;
    while !run_round(&broker, plan, &settled, &mut rng).await {
        broker.kill().await;
        kills += 1;
        assert!(kills < KILLS_MAX, "no progress: {:?}", *settled.borrow());
        broker = Broker::start_on(PROGRAM, &data).await;
    }
    while let Some(produced) = producing.join_next().await {
        produced.unwrap();
    }
    let took = started.elapsed();
    let summary = inputs.check(&broker, "c").await;
    eprintln!("{} inputs, {kills} kills, {took:?}", summary.found);
    assert_eq!((summary.acked as u64, summary.unknown), (plan.inputs, 0));
    assert!(kills > 2, "only {kills} kills");
    rebuilt(broker, &["c"]).await;
}

/// A producer that reconnects to the next broker and retries unacknowledged inputs.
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
    mut settled: watch::Receiver<u64>,
    ahead: u64,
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

/// Lets a broker run for its lifetime. Returns whether all inputs have an outcome.
async fn run_round(
    broker: &Broker,
    plan: SoakPlan,
    settled: &watch::Sender<u64>,
    rng: &mut Rng,
) -> bool {
    let end = Instant::now() + plan.lifetime;
    let enough = *settled.borrow() + rng.between(1, plan.settled_max);
    let admin = broker.admin().await;
    let mut ticks = tokio::time::interval(Duration::from_millis(10));
    loop {
        ticks.tick().await;
        let found = admin.deployment("c".parse().unwrap()).await.unwrap();
        let Counts { done, dropped, dead_lettered, .. } = found.counts;
        let now = done + dropped + dead_lettered;
        settled.send_replace(now);
        let is_running = found.state == DeploymentStatus::Running;
        if now == plan.inputs && is_running && found.lanes.iter().all(|lane| lane.lag == 0) {
            return true;
        }
        if Instant::now() >= end || (plan.settled_max < plan.inputs && now >= enough) {
            return false;
        }
    }
}
