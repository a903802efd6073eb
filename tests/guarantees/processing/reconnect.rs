//! Clients recover when their broker is killed, stopped, or unreachable.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use logmill_client::{Client, SubscribeOptions, Subscriber, World};
use logmill_tests::{
    Broker, Link, Quality, Rng, Setup, Terminal, guest, pause, read_all, record, soak, text, until,
    within,
};

use crate::PROGRAM;

/// The shortest outage counts, because the machine may be busy with other tests.
#[tokio::test]
async fn a_producer_gets_its_ack_within_a_second_of_a_restart() {
    let setup = Setup::at_one_address();
    let mut broker = Broker::start_with(PROGRAM, setup.clone()).await;
    broker.create_topic("t", 1).await;
    let client = broker.client().await;
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    producer.send(record("k", "first")).await.unwrap().wait().await.unwrap();
    let mut waits = Vec::new();
    for _ in 0..3 {
        broker.kill().await;
        let sent = producer.send(record("k", "while it was away")).await.unwrap();
        broker = Broker::start_with(PROGRAM, setup.clone()).await;
        let ready = Instant::now();
        within("the ack arrives", sent.wait()).await.unwrap();
        waits.push(ready.elapsed());
    }
    eprintln!("from ready to the first ack: {waits:?}");
    assert!(waits.iter().min() < Some(&Duration::from_secs(1)), "{waits:?}");
    assert_eq!(read_all(&client, "t").await.len(), 4, "the same client reads all records");
}

/// The offsets that a subscription has read, by partition.
type Read = Arc<Mutex<BTreeMap<u32, Vec<u64>>>>;

fn read_in_background(mut subscriber: Subscriber) -> Read {
    let read = Read::default();
    let into = Arc::clone(&read);
    tokio::spawn(async move {
        while let Some(record) = subscriber.next().await {
            let record = record.unwrap();
            into.lock().unwrap().entry(record.partition).or_default().push(record.offset.0);
        }
    });
    read
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscriptions_resume_without_gaps_or_duplicates_when_the_broker_is_killed() {
    let component = guest("scripted").await;
    let setup = Setup::at_one_address();
    let mut broker = Broker::start_with(PROGRAM, setup.clone()).await;
    broker.create_topic("t", 3).await;
    broker.deploy("fizz", World::Filter, &component, "--on t --config keep=fizz").await;
    broker.running("fizz").await;
    let client = broker.client().await;
    let options = SubscribeOptions::new("t".parse().unwrap());
    let all = read_in_background(client.subscribe(options.clone()).await.unwrap());
    let filtered = options.credit(4096).filter("fizz".parse().unwrap());
    let filtered = read_in_background(client.subscribe(filtered).await.unwrap());
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    for round in 0..4_u64 {
        for number in 0..500_u64 {
            let word = if number % 3 == 0 { "fizz" } else { "-" };
            let value = format!("{round}-{number} {word}");
            // The flush returns the outcome.
            let _ticket = producer.send(record(&number.to_string(), value)).await.unwrap();
        }
        if round < 3 {
            broker.kill().await;
            broker = Broker::start_with(PROGRAM, setup.clone()).await;
        }
        within("all records are acked", producer.flush()).await.unwrap();
    }
    let mut every = BTreeMap::new();
    let mut fizz = BTreeMap::new();
    for stored in read_all(&broker.client().await, "t").await {
        let is_fizz = text(&stored.record).ends_with("fizz");
        every.entry(stored.partition).or_insert_with(Vec::new).push(stored.offset.0);
        if is_fizz {
            fizz.entry(stored.partition).or_insert_with(Vec::new).push(stored.offset.0);
        }
    }
    assert_eq!(every.values().map(Vec::len).sum::<usize>(), 2000);
    for (read, expected) in [(all, every), (filtered, fizz)] {
        until("all records are read", async || {
            let read = read.lock().unwrap();
            let count =
                |offsets: &BTreeMap<u32, Vec<u64>>| offsets.values().map(Vec::len).sum::<usize>();
            (count(&read) >= count(&expected)).then_some(())
        })
        .await;
        assert_eq!(*read.lock().unwrap(), expected);
    }
}

#[tokio::test]
async fn followers_of_a_topic_or_a_log_continue_after_a_kill_and_a_stop() {
    let component = guest("scripted").await;
    let mut broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 2).await;
    broker.deploy("m", World::Consumer, &component, "--on t").await;
    let follow = |command: &str| {
        let line = format!("logmill {command} -f --connect {}", broker.connection().path);
        Terminal::start(PROGRAM, broker.data().path(), &line)
    };
    let mut records = follow("consume t");
    let mut lines = follow("module logs m");
    for outage in ["none", "kill", "stop"] {
        // The next broker uses another port, which is in its connection file.
        broker = match outage {
            "kill" => Broker::start_on(PROGRAM, &broker.kill().await).await,
            "stop" => Broker::start_on(PROGRAM, &broker.terminate().await.2).await,
            _ => broker,
        };
        broker.running("m").await;
        broker.logmill(&["produce", "t", &format!("1 log after-{outage}")]).await.ok();
        records.wait_for_line(&[&format!("after-{outage}")]).await;
        lines.wait_for_line(&[&format!("after-{outage}")]).await;
    }
}

/// Interrupts the link until the client notices, or for `LOGMILL_SOAK` seconds.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_record_is_lost_or_duplicated_over_a_lossy_migrating_and_partitioned_link() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 2).await;
    let ms = Duration::from_millis;
    let quality = Quality { loss: 5, delay: ms(40), jitter: ms(20) };
    let link = Link::to(&broker, quality, Rng::new()).await;
    let client = within("a connection", Client::connect(link.options())).await.unwrap();
    let subscriber = client.subscribe(SubscribeOptions::new("t".parse().unwrap())).await.unwrap();
    let read = read_in_background(subscriber);
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    let send = async |from: u64| {
        for number in from..from + 100 {
            // The flush returns the outcome.
            let _ticket = producer.send(record("", number.to_string())).await.unwrap();
        }
    };
    for part in 0..3 {
        send(part * 100).await;
        within("all records are acked", producer.flush()).await.unwrap();
        link.change_addresses();
    }
    link.set_cut(true);
    send(300).await;
    send(400).await;
    send(500).await;
    let cut = Instant::now();
    within("the client reconnects", link.newcomer()).await;
    eprintln!("the partition was noticed after {:?}", cut.elapsed());
    // A soak interrupts it for longer.
    let rest = soak().saturating_sub(cut.elapsed());
    pause(rest).await;
    link.set_cut(false);
    let healed = Instant::now();
    within("all records are acked", producer.flush()).await.unwrap();
    let count = || read.lock().unwrap().values().map(Vec::len).sum::<usize>();
    until("all records are read", async || (count() >= 600).then_some(())).await;
    eprintln!("all records were acked and read {:?} after the partition", healed.elapsed());
    assert!(healed.elapsed() < Duration::from_secs(10), "{:?}", healed.elapsed());
    let mut expected = BTreeMap::new();
    for stored in read_all(&broker.client().await, "t").await {
        expected.entry(stored.partition).or_insert_with(Vec::new).push(stored.offset.0);
    }
    assert_eq!(*read.lock().unwrap(), expected);
    assert_eq!(count(), 600);
}
