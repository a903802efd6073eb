//! A cluster with the longest write interval.

use logmill_tests::{Cluster, ObjectStore, within};
use logmill_wire::{Disposition, QueuePoll};

use crate::PROGRAM;

/// Each loop makes more commits in a row than its deadline has write intervals.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_and_backlogs_do_not_wait_for_the_write_interval() {
    let cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    let cluster = cluster.add_balanced(&[&["--store-write-interval-ms", "1000"]], 2).await;
    let broker = &cluster.brokers[&0];
    let create = async {
        for number in 0..40 {
            broker.run(&format!("queue create q{number} --on t{number}")).await.ok();
        }
    };
    within("the queues are created", Box::pin(create)).await;
    broker.produce("t0", &["job"; 50]).await;
    let admin = broker.admin().await;
    let poll = QueuePoll { wait_ms: 20_000, max: 1, ..QueuePoll::new("q0".parse().unwrap()) };
    let work = async {
        for _ in 0..50 {
            let leases = admin.poll_queue(poll.clone()).await.unwrap().records.unwrap().leases;
            let answers = vec![(leases[0].id, Disposition::Ack)];
            admin.poll_queue(QueuePoll { answers, max: 0, ..poll.clone() }).await.unwrap();
        }
    };
    within("the backlog is processed", Box::pin(work)).await;
}
