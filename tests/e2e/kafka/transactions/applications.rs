//! Exactly-once applications give exact results through kills of their processes and of the broker.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use logmill_client::World;
use logmill_tests::{
    Broker, Cluster, ObjectStore, Setup, guest, record, require_python, require_python_in, until,
    within,
};
use tempfile::TempDir;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use super::super::address;
use crate::PROGRAM;

const RECORDS: usize = 240;
const KEYS: usize = 12;
/// A process pauses after this many records, which is within its third transaction.
const PAUSE_AFTER: usize = 50;
/// The scripts exit on errors, such as a lost group membership.
const STARTS_MAX: usize = 12;

/// A script, and its current process.
struct Application {
    python: PathBuf,
    script: &'static str,
    directory: TempDir,
    process: Option<Child>,
    starts: usize,
}

impl Application {
    fn new(python: PathBuf, script: &'static str) -> Self {
        Self { python, script, directory: TempDir::new().unwrap(), process: None, starts: 0 }
    }

    fn start(&mut self, brokers: &str, pause_after: usize) -> &mut Child {
        self.starts += 1;
        assert!(self.starts <= STARTS_MAX, "{} keeps failing", self.script);
        let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("e2e/kafka/transactions");
        let mut command = Command::new(&self.python);
        command.arg(scripts.join(self.script)).arg(brokers).arg(pause_after.to_string());
        command.current_dir(self.directory.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
        self.process.insert(command.kill_on_drop(true).spawn().unwrap())
    }

    /// Starts it, and waits until it pauses in a transaction.
    async fn run_until_paused(&mut self, brokers: &str) {
        loop {
            let process = self.start(brokers, PAUSE_AFTER);
            let mut lines = BufReader::new(process.stdout.as_mut().unwrap()).lines();
            while let Some(line) = within("it pauses", lines.next_line()).await.unwrap() {
                if line == "paused" {
                    return;
                }
            }
        }
    }

    async fn kill(&mut self) {
        self.process.take().unwrap().kill().await.unwrap();
    }

    /// Ends its pause, or starts it again if it has exited.
    fn keep_running(&mut self, brokers: &str) {
        let process = self.process.as_mut().unwrap();
        drop(process.stdin.take());
        if process.try_wait().unwrap().is_some() {
            self.start(brokers, 0);
        }
    }
}

/// Creates the topics, the input, and a module that copies `out` to `seen`.
async fn prepare(broker: &Broker) {
    broker.run("token create anonymous --allow admin --topic *").await.ok();
    for topic in ["in", "out", "seen", "counts"] {
        broker.create_topic(topic, 3).await;
    }
    let flags = "--on out --out seen --from earliest";
    broker.deploy("watch", World::Consumer, &guest("scripted").await, flags).await;
    let client = broker.client().await;
    let producer = client.producer("in".parse().unwrap()).await.unwrap();
    for number in 0..RECORDS {
        let input = record(&format!("k{}", number % KEYS), number.to_string());
        // The flush returns the outcome.
        let _ticket = producer.send(input).await.unwrap();
    }
    within("all records are acked", producer.flush()).await.unwrap();
}

/// Kills each application in a transaction, and returns their successors, which are paused in another.
async fn interrupt(brokers: &str) -> [Application; 2] {
    let run = async |python: PathBuf, script: &'static str| {
        let mut application = Application::new(python, script);
        application.run_until_paused(brokers).await;
        application.kill().await;
        application.run_until_paused(brokers).await;
        application
    };
    let (first, second) = tokio::join!(
        run(require_python("confluent_kafka"), "loop.py"),
        run(require_python_in("quix"), "quix.py"),
    );
    [first, second]
}

/// Lets the applications finish, and checks that each input has exactly one result in each topic.
async fn finish(broker: &Broker, brokers: &str, mut applications: [Application; 2]) {
    let copied: Vec<_> = (0..RECORDS).map(|number| format!("{number} done")).collect();
    let counted: Vec<_> =
        (0..RECORDS).map(|number| format!("{number} {}", number / KEYS + 1)).collect();
    for (topic, mut expected) in [("out", copied.clone()), ("counts", counted), ("seen", copied)] {
        let mut found = until(&format!("{topic} is complete"), async || {
            for application in &mut applications {
                application.keep_running(brokers);
            }
            Some(broker.values(topic).await).filter(|values| values.len() >= RECORDS)
        })
        .await;
        found.sort();
        expected.sort();
        assert_eq!(found, expected, "{topic}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs confluent-kafka and quixstreams"]
async fn results_are_exact_through_kills_on_a_standalone_broker() {
    let setup = Setup::at_one_address();
    let broker = Broker::start_with(PROGRAM, setup.clone()).await;
    Box::pin(prepare(&broker)).await;
    let brokers = address(&broker);
    let applications = Box::pin(interrupt(&brokers)).await;
    let data = broker.kill().await;
    let broker = Broker::start_with(PROGRAM, Setup { data, ..setup }).await;
    Box::pin(finish(&broker, &brokers, applications)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; needs confluent-kafka and quixstreams"]
async fn long_running_results_are_exact_through_kills_on_three_shards() {
    let addresses =
        |cluster: &Cluster| cluster.brokers.values().map(address).collect::<Vec<_>>().join(",");
    let mut cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 3).await;
    Box::pin(prepare(&cluster.brokers[&0])).await;
    let applications = Box::pin(interrupt(&addresses(&cluster))).await;
    let coordinator = cluster.owner().await;
    cluster.kill_and_restart(coordinator).await;
    for shard in 0..3 {
        cluster.owner_of(shard).await;
    }
    Box::pin(finish(cluster.other(coordinator), &addresses(&cluster), applications)).await;
}
