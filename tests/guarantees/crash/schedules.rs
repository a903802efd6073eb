//! Each delayed record is delivered once, whenever the broker is killed.

use std::collections::BTreeMap;
use std::time::Duration;

use logmill_client::{DeliverAt, Header, Record, ScheduleRequest};
use logmill_tests::{Broker, DataDir, Rng, Setup, rounds, until};

use crate::PROGRAM;

/// Number of records per round.
const RECORDS: u64 = 200;
/// Maximum delay, in milliseconds.
const DELAY_MS_MAX: u64 = 400;

fn request(id: u64, delay_ms: u64) -> ScheduleRequest {
    let mut record = Record { value: Some(id.to_string().into()), ..Record::default() };
    // Every other record has an idempotency key and is retried until it is acked.
    if id.is_multiple_of(2) {
        record.headers.push(Header::new("idempotency-key", id.to_string()));
    }
    let deliver = DeliverAt::Delay(delay_ms);
    ScheduleRequest { topic: "t".parse().unwrap(), partition: None, record, deliver }
}

/// Schedules records until the broker exits. Returns whether each one was acked.
async fn delay(broker: &Broker, ids: Vec<u64>, mut rng: Rng) -> BTreeMap<u64, bool> {
    let mut sent = BTreeMap::new();
    let Ok(client) = broker.try_client().await else { return sent };
    for ids in ids.chunks(20) {
        let requests = ids.iter().map(|id| (*id, request(*id, rng.between(0, DELAY_MS_MAX))));
        let admin = client.admin();
        let sending = requests.map(|(id, request)| {
            let admin = admin.clone();
            tokio::spawn(async move { (id, admin.schedule(request).await.is_ok()) })
        });
        for sending in sending.collect::<Vec<_>>() {
            let (id, is_acked) = sending.await.unwrap();
            sent.insert(id, is_acked);
        }
        if broker.has_exited() {
            break;
        }
    }
    client.close().await;
    sent
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delayed_records_are_delivered_exactly_once_across_kills() {
    let mut rng = Rng::new();
    let data = DataDir::new();
    let mut sent = BTreeMap::<u64, bool>::new();
    let mut retries = Vec::new();
    for round in rounds(6) {
        if rng.once_in(4) {
            let moment = rng.time_up_to(Duration::from_millis(60));
            Broker::start_and_kill(PROGRAM, Setup::on(&data), moment).await;
        }
        let broker = Broker::start_on(PROGRAM, &data).await;
        if round == 0 {
            broker.create_topic("t", 3).await;
        }
        let ids = std::mem::take(&mut retries).into_iter();
        let ids: Vec<u64> = ids.chain(round * RECORDS..(round + 1) * RECORDS).collect();
        let lifetime = rng.time_up_to(Duration::from_millis(1200));
        let delaying = delay(&broker, ids.clone(), rng.fork());
        // The kill interrupts it.
        let acks = tokio::time::timeout(lifetime, delaying).await;
        broker.kill().await;
        match acks {
            Ok(acks) => {
                let unacked = acks.iter().filter(|(id, is_acked)| !**is_acked && *id % 2 == 0);
                retries.extend(unacked.map(|(id, _)| *id));
                sent.extend(acks);
            }
            // Any of them may have been stored. Only those with a key are safe to retry.
            Err(_) => retries.extend(ids.into_iter().filter(|id| id % 2 == 0)),
        }
    }
    let broker = Broker::start_on(PROGRAM, &data).await;
    sent.extend(delay(&broker, retries, rng.fork()).await);
    let is_empty = async || {
        let waiting = broker.admin().await.schedules(None, 1).await.unwrap();
        (waiting.total == 0).then_some(())
    };
    until("all records are delivered", is_empty).await;
    let mut stored = BTreeMap::<u64, u32>::new();
    for value in broker.values("t").await {
        *stored.entry(value.parse().unwrap()).or_default() += 1;
    }
    let twice: Vec<_> = stored.iter().filter(|(_, count)| **count > 1).collect();
    assert!(twice.is_empty(), "delivered twice: {twice:?}");
    let acked = sent.iter().filter(|(_, is_acked)| **is_acked);
    let lost: Vec<_> = acked.clone().filter(|(id, _)| !stored.contains_key(id)).collect();
    assert!(lost.is_empty(), "lost: {lost:?}");
    assert!(acked.count() as u64 > RECORDS, "too little load");
}
