//! A record that repeatedly crashes the broker is dead-lettered, and no other record is. An
//! external `kill` does not count against any record.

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

/// Waits until all records have an outcome. Returns false if a record crashed the broker.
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
        let verb = match LETHAL.iter().position(|lethal_id| *lethal_id == id) {
            Some(0) => "lethal",
            Some(_) => "lethal overflow",
            None => "done",
        };
        let sent = producer.send(record(&format!("k{}", id % 5), format!("{id} {verb}"))).await;
        sent.unwrap().wait().await.unwrap();
    }
    // The broker may crash before or after it responds.
    broker.run("module resume m").await;
    let mut exits = vec![broker.exit().await.0];
    let broker = loop {
        match start().await {
            Ok(broker)
                if within("the records are handled or the broker exits", settles(&broker))
                    .await =>
            {
                break broker;
            }
            Ok(broker) => exits.push(broker.exit().await.0),
            // It may also crash before it is ready.
            Err(exit) => exits.push(exit),
        }
        assert!(exits.len() < 20, "the broker keeps crashing");
    };
    // Each lethal record crashes the process once with others in flight, and then in isolation up
    // to the attempt limit.
    let exits_per_record = MAX_ATTEMPTS as usize + 1;
    assert_eq!(exits.len(), LETHAL.len() * exits_per_record);
    // The broker does not handle these signals.
    assert!(exits.iter().all(|exit| exit.status.signal() == Some(Signal::ABORT.as_raw())));
    let overflows = exits.iter().filter(|exit| exit.stderr.contains("has overflowed its stack"));
    assert_eq!(overflows.count(), exits_per_record);
    let counts = broker.settled("m").await.counts;
    assert_eq!((counts.done, counts.dead_lettered), (RECORDS as u64 - 2, 2));
    let dead_letters: Vec<Value> = broker.run("dlq show m -o json").await.ok().json();
    let found: BTreeMap<u64, (&str, u64)> = dead_letters
        .iter()
        .map(|dead_letter| &dead_letter["dlq"])
        .map(|dlq| {
            let offset = dlq["source"]["offset"].as_u64().unwrap();
            (offset, (dlq["reason"].as_str().unwrap(), dlq["attempts"].as_u64().unwrap()))
        })
        .collect();
    let expected = LETHAL.map(|id| (id as u64, ("crash", MAX_ATTEMPTS + 1)));
    assert_eq!(found, BTreeMap::from(expected));
    let mut outputs: Vec<usize> = read_all(&broker.client().await, "out")
        .await
        .iter()
        .map(|output| text(&output.record).split_once(' ').unwrap().0.parse().unwrap())
        .collect();
    if order == "partition" {
        assert!(outputs.is_sorted(), "{outputs:?}");
    }
    outputs.sort_unstable();
    let innocent: Vec<usize> = (0..RECORDS).filter(|id| !LETHAL.contains(id)).collect();
    assert_eq!(outputs, innocent, "each record has exactly one output");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_records_that_crash_the_broker_are_dead_lettered_in_partition_order() {
    run("partition").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_records_that_crash_the_broker_are_dead_lettered_in_key_order() {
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
