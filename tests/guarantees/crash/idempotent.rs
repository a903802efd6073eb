//! Batches are stored exactly once when producers retry after dropped acks, lost connections and
//! broker kills.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use logmill_client::Offset;
use logmill_model::{ProducerIdentity, RecordBatch};
use logmill_tests::ledger::{self, Fate, Ledger, Sent};
use logmill_tests::{Broker, DataDir, RawConnection, RawStream, Rng, encoded, rounds};
use logmill_wire::{
    Accepts, Ack, Append, AppendBatch, ErrorCode, Frame, Message as _, ProduceOpen, Request,
    Response, StreamKind, ops,
};

use crate::PROGRAM;

const TOPIC: &str = "t";
const PARTITIONS: u32 = 3;
const IN_FLIGHT: usize = 16;

/// A batch without an accepted ack.
struct PendingBatch {
    number: u64,
    /// Number of earlier batches in its partition.
    index: u64,
    first_sequence: u64,
    batch: RecordBatch,
    /// The base offset in an ack that was dropped.
    dropped_ack: Option<Offset>,
}

/// A producer without the client library. It drops one ack in ten and retries forever.
struct RetryingProducer {
    id: u64,
    identity: ProducerIdentity,
    rng: Rng,
    /// Unacknowledged batches by partition, in order, and the next sequence of each partition.
    pending: BTreeMap<u32, Vec<PendingBatch>>,
    next: BTreeMap<u32, u64>,
    /// Number of batches per partition.
    batch_counts: BTreeMap<u32, u64>,
    number: u64,
    acked: HashMap<ledger::BatchId, Sent>,
    dropped: u64,
    /// Number of acks marked as duplicates.
    duplicates: u64,
}

async fn connect(broker: &Broker) -> RawConnection {
    let connection = RawConnection::connect(broker.connection(), logmill_wire::ALPN).await.unwrap();
    connection.hello(broker.token()).await;
    connection
}

async fn register(broker: &Broker, name: &str) -> ProducerIdentity {
    let request =
        Request::ProducerRegister(ops::ProducerRegister { name: Some(name.parse().unwrap()) });
    let frame = Frame::Open(StreamKind::Control, request.to_bytes().unwrap());
    let connection = connect(broker).await;
    let Some(Frame::Reply(bytes)) = connection.open(&frame).await.next(Accepts::REPLY).await else {
        panic!("no identity")
    };
    match Response::from_bytes(&bytes) {
        Ok(Response::Producer(identity)) => identity,
        other => panic!("{other:?}"),
    }
}

async fn produce_stream(connection: &RawConnection, identity: ProducerIdentity) -> RawStream {
    let producer = Some(identity);
    let open = ProduceOpen { topic: TOPIC.parse().unwrap(), partition: None, producer };
    let frame = Frame::Open(StreamKind::Produce, open.to_bytes().unwrap());
    let mut stream = connection.open(&frame).await;
    assert!(matches!(stream.next(Accepts::REPLY).await, Some(Frame::Reply(_))));
    stream
}

impl RetryingProducer {
    async fn new(broker: &Broker, id: u64, rng: Rng) -> Self {
        let identity = register(broker, &format!("p{id}")).await;
        let (pending, next, batch_counts) = Default::default();
        let (acked, number, dropped, duplicates) = Default::default();
        Self { id, identity, rng, pending, next, batch_counts, number, acked, dropped, duplicates }
    }

    /// Sends on one connection until it has received `acks` acks. Returns false if the connection
    /// is lost.
    async fn work(&mut self, broker: &Broker, acks: u64) -> bool {
        let connection = connect(broker).await;
        let mut stream = produce_stream(&connection, self.identity).await;
        let mut request = 0;
        let mut waiting = BTreeMap::new();
        let pending: Vec<(u32, u64)> = self
            .pending
            .iter()
            .flat_map(|(to, all)| all.iter().map(|batch| (*to, batch.number)))
            .collect();
        for (partition, number) in pending {
            request += 1;
            if !self.send(&mut stream, request, partition, number).await {
                return false;
            }
            waiting.insert(request, (partition, number));
        }
        for _ in 0..acks {
            while waiting.len() < IN_FLIGHT {
                let Some(partition) = self.add() else { break };
                request += 1;
                if !self.send(&mut stream, request, partition, self.number).await {
                    return false;
                }
                waiting.insert(request, (partition, self.number));
            }
            let ack = match stream.next(Accepts::ACKS).await {
                Some(Frame::Ack(ack)) => ack,
                Some(Frame::Fault(fault)) if fault.code == ErrorCode::Unknown => return false,
                Some(other) => panic!("{other:?}"),
                None => return false,
            };
            let (partition, number) =
                waiting.remove(&ack.request).expect("ack for an unknown request");
            if self.handle_ack(partition, number, &ack) {
                continue;
            }
            // The ack was dropped, so retry the batch after the others in flight.
            request += 1;
            if !self.send(&mut stream, request, partition, number).await {
                return false;
            }
            waiting.insert(request, (partition, number));
        }
        true
    }

    /// Creates a batch for a random partition, unless that could push an unacknowledged batch out
    /// of the broker's deduplication window.
    fn add(&mut self) -> Option<u32> {
        let partition = u32::try_from(self.rng.between(0, u64::from(PARTITIONS) - 1)).unwrap();
        let index = self.batch_counts.entry(partition).or_default();
        let oldest = self.pending.get(&partition).and_then(|all| all.first());
        if oldest.is_some_and(|oldest| *index - oldest.index >= IN_FLIGHT as u64) {
            return None;
        }
        *index += 1;
        let index = *index - 1;
        self.number += 1;
        let batch = ledger::batch((self.id, self.number));
        let next = self.next.entry(partition).or_default();
        let number = self.number;
        let first_sequence = *next;
        *next += u64::from(batch.record_count());
        let pending = PendingBatch { number, index, first_sequence, batch, dropped_ack: None };
        self.pending.entry(partition).or_default().push(pending);
        Some(partition)
    }

    async fn send(
        &mut self,
        stream: &mut RawStream,
        request: u64,
        partition: u32,
        number: u64,
    ) -> bool {
        let pending = self.pending[&partition].iter().find(|batch| batch.number == number).unwrap();
        let first_sequence = Some(pending.first_sequence);
        let batch = AppendBatch { first_sequence, ..AppendBatch::new(partition, &pending.batch) };
        let frame = Frame::Append(Append { request, batches: vec![batch] });
        stream.send.write_all(&encoded(&frame)).await.is_ok()
    }

    /// Accepts or drops an ack. It must have the same offset as an earlier one for the batch.
    fn handle_ack(&mut self, partition: u32, number: u64, ack: &Ack) -> bool {
        let all = self.pending.get_mut(&partition).unwrap();
        let at = all.iter().position(|batch| batch.number == number).unwrap();
        self.duplicates += u64::from(ack.is_duplicate);
        if let Some(dropped_ack) = all[at].dropped_ack {
            assert_eq!(ack.base_offset, dropped_ack, "a duplicate has the offset of the original");
            assert!(ack.is_duplicate);
        }
        if self.rng.once_in(10) {
            self.dropped += 1;
            all[at].dropped_ack = Some(ack.base_offset);
            return false;
        }
        all.remove(at);
        let fate = Fate::Acked(ack.base_offset);
        self.acked.insert((self.id, number), Sent { partition, fate });
        true
    }

    /// Sends until every batch has an accepted ack.
    async fn finish(&mut self, broker: &Broker) {
        let connection = connect(broker).await;
        let mut stream = produce_stream(&connection, self.identity).await;
        while let Some((partition, number)) =
            self.pending.iter().find_map(|(partition, all)| Some((*partition, all.first()?.number)))
        {
            assert!(self.send(&mut stream, number, partition, number).await);
            let Some(Frame::Ack(ack)) = stream.next(Accepts::ACKS).await else { panic!("no ack") };
            self.handle_ack(partition, number, &ack);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_batch_is_stored_once_despite_dropped_acks_and_kills() {
    let mut rng = Rng::new();
    let data = DataDir::new();
    let mut ledger = Ledger::default();
    let mut producers = Vec::new();
    for round in rounds(6) {
        let broker = Broker::start_on(PROGRAM, &data).await;
        if round == 0 {
            broker.create_topic(TOPIC, PARTITIONS).await;
            for id in 0..3 {
                producers.push(RetryingProducer::new(&broker, id, rng.fork()).await);
            }
        }
        let moment = rng.time_up_to(Duration::from_millis(400));
        let load = async {
            loop {
                let mut is_alive = true;
                for producer in &mut producers {
                    let acks = producer.rng.between(1, 60);
                    is_alive &= producer.work(&broker, acks).await;
                }
                if !is_alive {
                    return;
                }
            }
        };
        // The kill interrupts the load.
        let _ = tokio::time::timeout(moment, load).await;
        broker.kill().await;
    }
    let broker = Broker::start_on(PROGRAM, &data).await;
    for producer in &mut producers {
        producer.finish(&broker).await;
        ledger.add(std::mem::take(&mut producer.acked));
    }
    ledger.check_all(&broker.client().await, TOPIC).await;
    let dropped: u64 = producers.iter().map(|producer| producer.dropped).sum();
    let duplicates: u64 = producers.iter().map(|producer| producer.duplicates).sum();
    let (acked, unknown) = ledger.counts();
    eprintln!("{acked} batches acked, {dropped} acks dropped, {duplicates} duplicates");
    assert_eq!(unknown, 0);
    assert!(acked > 100 && dropped > 10 && duplicates >= dropped, "too little load");

    // Registering the name again fences the previous producer.
    let older = &producers[0];
    let newer = register(&broker, "p0").await;
    assert_eq!((newer.id, newer.epoch), (older.identity.id, older.identity.epoch + 1));
    let mut stream = produce_stream(&connect(&broker).await, older.identity).await;
    let first_sequence = Some(older.next[&0]);
    let batch = AppendBatch { first_sequence, ..AppendBatch::new(0, &ledger::batch((9, 9))) };
    let frame = Frame::Append(Append { request: 1, batches: vec![batch] });
    stream.send.write_all(&encoded(&frame)).await.unwrap();
    let response = stream.next(Accepts::ACKS).await;
    let Some(Frame::Fault(fault)) = response else { panic!("{response:?}") };
    assert_eq!(fault.code, ErrorCode::Fenced);
}
