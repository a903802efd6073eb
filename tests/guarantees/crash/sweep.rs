//! Kills a broker at its first disk step, the next one at its second, and so on.

use std::collections::BTreeSet;
use std::path::Path;

use logmill_tests::kill_at::LAST_WORDS;
use logmill_tests::ledger::{self, Ledger};
use logmill_tests::{Broker, CountFrom, DataDir, KillAt, Rng, Setup, Step, record, rounds};

use crate::PROGRAM;

/// The ledger's topic.
pub(crate) const TOPIC: &str = "t";
/// A few records of this size fill a file.
const LARGE_BYTES: usize = 60_000;

/// Which steps to kill a broker at.
pub(crate) struct Sweep<'a> {
    /// Each broker starts on a copy of this data directory.
    pub(crate) data: &'a DataDir,
    /// The content of its settings file.
    pub(crate) config: Option<&'a str>,
    /// Only steps on paths with this prefix count.
    pub(crate) path: &'static str,
    /// When the count starts.
    pub(crate) from: CountFrom,
    /// Kills at every nth step.
    pub(crate) every: u64,
}

/// When a broker was killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Killed {
    WhileStarting,
    WhileActing,
}

impl Sweep<'_> {
    /// Kills a broker at one step after another until one finishes `act` first; `check` gets each
    /// data directory. Returns the number of steps.
    pub(crate) async fn run(
        &self,
        mut act: impl AsyncFnMut(&Broker),
        mut check: impl AsyncFnMut(DataDir, Killed),
    ) -> u64 {
        let mut rng = Rng::new();
        let mut steps = 0;
        // Each sweep starts at a random step.
        for _ in rounds(1) {
            steps = self.once(&mut rng, &mut act, &mut check).await;
        }
        steps
    }

    async fn once(
        &self,
        rng: &mut Rng,
        act: &mut impl AsyncFnMut(&Broker),
        check: &mut impl AsyncFnMut(DataDir, Killed),
    ) -> u64 {
        let mut nth = rng.between(1, self.every);
        loop {
            let data = self.data.copy();
            let step = if rng.once_in(2) { Step::AnyTorn } else { Step::Any };
            let kill_at = Some(KillAt { step, path: self.path.to_owned(), nth, from: self.from });
            let setup = Setup { kill_at, ..self.setup(&data) };
            let exited = match Broker::try_start(PROGRAM, setup).await {
                Err(exit) => {
                    assert!(exit.stderr.contains(LAST_WORDS), "{}", exit.stderr);
                    Killed::WhileStarting
                }
                Ok(broker) => {
                    act(&broker).await;
                    if !broker.kill_unless_exited().await {
                        return nth - 1;
                    }
                    Killed::WhileActing
                }
            };
            check(data, exited).await;
            nth += self.every;
        }
    }

    /// The setup for another broker on such a data directory.
    pub(crate) fn setup(&self, data: &DataDir) -> Setup {
        Setup { config: self.config.map(str::to_owned), ..Setup::on(data) }
    }

    /// Checks the ledger on a broker without faults, and adds more batches.
    pub(crate) async fn check(&self, data: &DataDir, round: u64, ledger: &mut Ledger) {
        let broker = Broker::start_with(PROGRAM, self.setup(data)).await;
        ledger.check_all(&broker.client().await, TOPIC).await;
        load(&broker, round, 5, ledger).await;
        ledger.check(&broker.client().await, TOPIC).await;
        broker.kill().await;
    }
}

/// Sends batches until all are acked or the broker exits.
pub(crate) async fn load(broker: &Broker, round: u64, batches: u64, ledger: &mut Ledger) {
    let Ok(client) = broker.try_client().await else { return };
    let Ok(producer) = client.producer(TOPIC.parse().unwrap()).await else { return };
    let numbers = (round << 20..).take(usize::try_from(batches).unwrap());
    let sending = ledger::produce(producer, 1, numbers, Rng::from_seed(round), || {});
    tokio::pin!(sending);
    let sent = tokio::select! {
        sent = &mut sending => sent,
        () = broker.exited() => {
            // Otherwise the client would wait for the next broker.
            client.clone().close().await;
            sending.await
        }
    };
    client.close().await;
    ledger.add(sent);
}

/// The nth large record of a topic: one of a few keys, and a value derived from its number.
pub(crate) fn large(nth: usize) -> (String, Vec<u8>) {
    let mut rng = Rng::from_seed(nth as u64);
    let filler = std::iter::repeat_with(|| rng.number().to_le_bytes()).flatten();
    let value = format!("{nth} ").into_bytes().into_iter().chain(filler);
    (format!("key {}", nth % 12), value.take(LARGE_BYTES).collect())
}

/// Sends large records one by one to a topic with one partition, until the broker exits.
pub(crate) async fn send_large(broker: &Broker, topic: &str, numbers: std::ops::Range<usize>) {
    let sending = async {
        let client = broker.try_client().await?;
        let producer = client.producer(topic.parse().unwrap()).await?;
        for nth in numbers {
            let (key, value) = large(nth);
            producer.send(record(&key, value)).await?.wait().await?;
        }
        client.close().await;
        Ok::<(), logmill_client::Error>(())
    };
    tokio::select! {
        // This fails if the broker is killed.
        _ = sending => {}
        () = broker.exited() => {}
    }
}

/// Waits until `condition` is true of the data directory, or the broker exits.
pub(crate) async fn until_dead_or(
    broker: &Broker,
    description: &str,
    condition: impl Fn(&Path) -> bool,
) {
    let path = broker.data().path().to_owned();
    tokio::select! {
        () = broker.exited() => {}
        () = logmill_tests::until(description, async || condition(&path).then_some(())) => {}
    }
}

/// The names of the journal files in a data directory.
pub(crate) fn journal_files(data: &Path) -> BTreeSet<String> {
    let entries = std::fs::read_dir(data.join("journal")).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.filter(|name| name.ends_with(".journal")).collect()
}
