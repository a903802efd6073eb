//! Each delayed record is delivered once, whenever the broker is killed.

use std::collections::BTreeMap;
use std::time::Duration;

use logmill_client::{DeliverAt, Header, Record, ScheduleRequest};
use logmill_tests::{Broker, DataDir, Rng, Setup, rounds, until};

use crate::PROGRAM;

/// Number of records per round.
const RECORDS: u64 = 200;
/// They fall due within this time, in milliseconds.
const DELAY_MS_MAX: u64 = 400;

fn request(id: u64, delay_ms: u64) -> ScheduleRequest {
    let mut record = Record { value: Some(id.to_string().into()), ..Record::default() };
    // Every other one is sent again until it has an answer.
    if id.is_multiple_of(2) {
        record.headers.push(Header::new("idempotency-key", id.to_string()));
    }
    let deliver = DeliverAt::Delay(delay_ms);
    ScheduleRequest { topic: "t".parse().unwrap(), partition: None, record, deliver }
}

/// Delays records until the broker is gone; returns whether each has an answer.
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
async fn killed_while_records_fall_due_a_broker_loses_none_and_delivers_none_twice() {
    let mut rng = Rng::new();
    let data = DataDir::new();
    let mut sent = BTreeMap::<u64, bool>::new();
    let mut again = Vec::new();
    for round in rounds(6) {
        if rng.once_in(4) {
            let moment = rng.time_up_to(Duration::from_millis(60));
            Broker::start_and_kill(PROGRAM, Setup::on(&data), moment).await;
        }
        let broker = Broker::start_on(PROGRAM, &data).await;
        if round == 0 {
            broker.create_topic("t", 3).await;
        }
        let ids = std::mem::take(&mut again).into_iter();
        let ids: Vec<u64> = ids.chain(round * RECORDS..(round + 1) * RECORDS).collect();
        let life = rng.time_up_to(Duration::from_millis(1200));
        let delaying = delay(&broker, ids.clone(), rng.fork());
        // The kill interrupts it.
        let answers = tokio::time::timeout(life, delaying).await;
        broker.kill().await;
        match answers {
            Ok(answers) => {
                let open = answers.iter().filter(|(id, is_acked)| !**is_acked && *id % 2 == 0);
                again.extend(open.map(|(id, _)| *id));
                sent.extend(answers);
            }
            // Which of them the broker has is not known; those with a key may come again.
            Err(_) => again.extend(ids.into_iter().filter(|id| id % 2 == 0)),
        }
    }
    let broker = Broker::start_on(PROGRAM, &data).await;
    sent.extend(delay(&broker, again, rng.fork()).await);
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
    assert!(acked.count() as u64 > RECORDS, "there was load");
}
