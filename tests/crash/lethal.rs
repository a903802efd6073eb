//! A record that repeatedly ends the broker's process becomes a dead letter, and no other record
//! does. A `kill` from outside counts against no record.

use std::collections::BTreeMap;
use std::os::unix::process::ExitStatusExt as _;

use logmill_client::World;
use logmill_tests::{
    Broker, DataDir, Exit, Setup, guest, lethal, read_all, record, text, until, within,
};
use rustix::process::Signal;
use serde_json::Value;

use crate::PROGRAM;

const RECORDS: usize = 40;
const LETHAL: [usize; 2] = [7, 23];
const MAX_ATTEMPTS: u64 = 2;

async fn start(data: &DataDir, variable: &str, text: &str) -> Result<Broker, Exit> {
    let wrapper = vec!["env".to_owned(), format!("{variable}={text}")];
    Broker::try_start(PROGRAM, Setup { wrapper, ..Setup::on(data) }).await
}

/// Whether all records have their outcome; false if a record ended the broker.
async fn settles(broker: &Broker) -> bool {
    let settled = async {
        loop {
            let Ok(client) = broker.try_client().await else { return broker.exited().await };
            let Ok(found) = client.admin().deployment("m".parse().unwrap()).await else {
                return broker.exited().await;
            };
            let is_settled = found.lanes.iter().all(|lane| lane.lag == 0);
            if is_settled && found.counts.done + found.counts.dead_lettered > 0 {
                return;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        () = settled => {}
        () = broker.exited() => return false,
    }
    !broker.has_exited()
}

async fn run(order: &str) {
    let component = guest("scripted").await;
    let data = DataDir::new();
    let start = || start(&data, lethal::VARIABLE, "lethal");
    let broker = start().await.unwrap();
    broker.create_topic("in", 1).await;
    let flags = format!(
        "--on in --out out --from earliest --paused --order {order} --max-attempts {MAX_ATTEMPTS}"
    );
    broker.deploy("m", World::Consumer, &component, &flags).await;
    let producer = broker.client().await.producer("in".parse().unwrap()).await.unwrap();
    for id in 0..RECORDS {
        let what = match LETHAL.iter().position(|it| *it == id) {
            Some(0) => "lethal",
            Some(_) => "lethal overflow",
            None => "done",
        };
        let sent = producer.send(record(&format!("k{}", id % 5), format!("{id} {what}"))).await;
        sent.unwrap().wait().await.unwrap();
    }
    // It ends before or after replying.
    broker.run("module resume m").await;
    let mut exits = vec![broker.exit().await.0];
    let broker = loop {
        match start().await {
            Ok(broker)
                if within("the records are handled or the broker ends", settles(&broker)).await =>
            {
                break broker;
            }
            Ok(broker) => exits.push(broker.exit().await.0),
            // It may also end before it is ready.
            Err(exit) => exits.push(exit),
        }
        assert!(exits.len() < 20, "the broker keeps ending");
    };
    // Each lethal record ends the process once with others in flight, and then in isolation up to
    // the limit.
    let of_each = MAX_ATTEMPTS as usize + 1;
    assert_eq!(exits.len(), LETHAL.len() * of_each);
    // The broker does not handle these signals.
    assert!(exits.iter().all(|it| it.status.signal() == Some(Signal::ABORT.as_raw())));
    let overflows = exits.iter().filter(|it| it.stderr.contains("has overflowed its stack"));
    assert_eq!(overflows.count(), of_each);
    let counts = broker.settled("m").await.counts;
    assert_eq!((counts.done, counts.dead_lettered), (RECORDS as u64 - 2, 2));
    let dead_letters: Vec<Value> = broker.run("dlq show m -o json").await.ok().json();
    let found: BTreeMap<u64, (&str, u64)> = dead_letters
        .iter()
        .map(|it| &it["dlq"])
        .map(|it| {
            let of = it["source"]["offset"].as_u64().unwrap();
            (of, (it["reason"].as_str().unwrap(), it["attempts"].as_u64().unwrap()))
        })
        .collect();
    let expected = LETHAL.map(|id| (id as u64, ("crash", MAX_ATTEMPTS + 1)));
    assert_eq!(found, BTreeMap::from(expected));
    let mut outputs: Vec<usize> = read_all(&broker.client().await, "out")
        .await
        .iter()
        .map(|it| text(&it.record).split_once(' ').unwrap().0.parse().unwrap())
        .collect();
    if order == "partition" {
        assert!(outputs.is_sorted(), "{outputs:?}");
    }
    outputs.sort_unstable();
    let innocent: Vec<usize> = (0..RECORDS).filter(|id| !LETHAL.contains(id)).collect();
    assert_eq!(outputs, innocent, "each once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_records_that_end_the_process_are_dead_lettered_in_partition_order() {
    run("partition").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_records_that_end_the_process_are_dead_lettered_in_key_order() {
    run("key").await;
}

#[tokio::test]
async fn a_slow_record_is_not_dead_lettered_because_the_process_is_killed() {
    let component = guest("scripted").await;
    let data = DataDir::new();
    for kills in 0..4 {
        let broker = start(&data, lethal::STUCK, "slow").await.unwrap();
        if kills == 0 {
            broker.create_topic("in", 1).await;
            broker.logmill(&["produce", "in", "0 done 1 slow"]).await.ok();
            let flags = "--on in --out out --from earliest --max-attempts 2";
            broker.deploy("m", World::Consumer, &component, flags).await;
        }
        until("the record is handled", async || {
            broker.stderr().contains(lethal::STUCK_WORDS).then_some(())
        })
        .await;
        broker.kill().await;
    }
    let broker = Broker::start_on(PROGRAM, &data).await;
    let counts = broker.settled("m").await.counts;
    assert_eq!((counts.done, counts.dead_lettered), (1, 0));
    assert_eq!(read_all(&broker.client().await, "out").await.len(), 1);
}
